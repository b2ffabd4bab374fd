//! Generates Rust code from the `.proto` files. It uses protox, a compiler written in Rust, so that
//! `protoc` need not be installed.
use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    let mut files: Vec<PathBuf> = std::fs::read_dir(root.join("keyhole/v1"))?
        .map(|entry| entry.map(|e| e.path()))
        .collect::<Result<_, _>>()?;
    files.retain(|path| path.extension().is_some_and(|ext| ext == "proto"));
    files.sort();
    println!("cargo:rerun-if-changed=keyhole/v1");
    let descriptors = protox::compile(&files, [&root])?;
    let mut methods = Vec::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            methods.push(format!("/keyhole.v1.{}/{}", service.name(), method.name()));
        }
    }
    std::fs::write(
        PathBuf::from(std::env::var("OUT_DIR")?).join("methods.rs"),
        format!("&{methods:?}"),
    )?;
    // Some messages are stored on disk. Sorted maps make their encoding deterministic.
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .codec_path("crate::codec::SmallBufferCodec")
        .compile_fds(descriptors)?;

    println!("cargo:rerun-if-changed=kubernetes");
    let kubernetes =
        protox::compile(["kubernetes/csi.proto", "kubernetes/registration.proto"], [&root])?;
    tonic_prost_build::configure().btree_map(".").compile_fds(kubernetes)?;
    Ok(())
}
