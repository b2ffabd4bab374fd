//! The only part of a manager that can decrypt a value or a key of the cluster. To *seal* is to encrypt
//! for storage or for one receiver. `docs/spec/trusted-code.md` is the guide for reviewers.
//!
//! Invariant: nothing that leaves this module gives access to the bytes of a value, of a value key, or of
//! the key that opens those. A value leaves it as an [`OpaqueValue`], or sealed for a recipient whose
//! proof the operation takes. `scripts/check` keeps decryption out of the other modules.

pub mod backup;
mod ca_key;
mod certificates;
mod input;
mod keyring;
mod member_key;
mod node_stream;
mod opaque;
mod token;
mod value;
mod value_key;

pub(crate) use ca_key::CaKey;
pub use certificates::certificate_expiry;
pub use input::input_info;
pub(crate) use input::{InputKey, InputOpener};
pub use keyring::KeyringError;
pub(crate) use keyring::{KeyHolderProof, Keyring};
pub(crate) use member_key::{KeyPurpose, MemberKey, MemberKeyError, seal_key_for_members};
pub(crate) use node_stream::{EntitledValues, NodeSealer};
pub use node_stream::{stream_aad, stream_info};
pub(crate) use opaque::{OpaqueTemplate, OpaqueValue, RenderedValue, TemplateText, WrittenValue};
pub(crate) use token::VerifiedToken;
pub use value::is_authentic;
pub(crate) use value_key::{
    OpeningKey, SealedWrittenValue, SealingKey, first_value_key, next_value_key,
};
