//! The messages that are sent or stored. They are generated from the `.proto` files.

mod codec;

/// The messages and services of the package `keyhole.v1`.
#[expect(
    clippy::large_enum_variant,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    reason = "generated; the .proto files are the documentation"
)]
pub mod v1 {
    tonic::include_proto!("keyhole.v1");
}

/// The Container Storage Interface, with which the kubelet asks for volumes.
#[expect(clippy::allow_attributes, clippy::allow_attributes_without_reason, reason = "generated")]
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// The kubelet's plugin registration API.
#[expect(clippy::allow_attributes, clippy::allow_attributes_without_reason, reason = "generated")]
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

/// The paths of all gRPC methods, such as `/keyhole.v1.Operator/CreateSecret`.
pub const METHODS: &[&str] = include!(concat!(env!("OUT_DIR"), "/methods.rs"));
