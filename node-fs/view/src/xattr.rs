//! The extended attributes of a file: the name and version of its secret, and where its value comes from.
//!
//! Invariant: only the file's own task sees these attributes. For all other callers the file has
//! none, even if they reach the file through `/proc/PID/fd`.

use crate::{Denial, ShownFile};

/// Name of the attribute that holds the version as a decimal number.
pub const XATTR_VERSION: &str = "user.keyhole.version";
/// Name of the attribute that holds the secret's name.
pub const XATTR_SECRET: &str = "user.keyhole.secret";
/// Name of the attribute that marks a value which no template has rendered. The launcher asks for it.
const XATTR_WRITTEN: &str = "user.keyhole.written";

/// The answer to getxattr(2) and listxattr(2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum XattrAnswer {
    /// The size of the data in bytes, for a caller that asks with size 0.
    Size(u32),
    Data(Vec<u8>),
}

impl XattrAnswer {
    /// The answer for a buffer of `size` bytes. Size 0 queries the length.
    pub(crate) fn new(data: Vec<u8>, size: u32) -> Result<Self, Denial> {
        // The data is always much shorter than 4 GiB, so `u32::MAX` is never used.
        let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
        match size {
            0 => Ok(Self::Size(len)),
            size if size < len => Err(Denial::ShortBuffer),
            _ => Ok(Self::Data(data)),
        }
    }
}

/// Returns the value of an attribute, or `None` if there is no attribute with this name. The file
/// must belong to the caller's task.
pub(crate) fn value(file: &ShownFile, name: &[u8]) -> Option<Vec<u8>> {
    if name == XATTR_VERSION.as_bytes() {
        Some(file.value.version.to_string().into_bytes())
    } else if name == XATTR_SECRET.as_bytes() {
        Some(file.secret.as_str().as_bytes().to_vec())
    } else if name == XATTR_WRITTEN.as_bytes() && file.is_written {
        Some(b"1".to_vec())
    } else {
        None
    }
}

/// The names of a file's attributes, each followed by a NUL byte.
pub(crate) fn names(file: &ShownFile) -> Vec<u8> {
    let names = [XATTR_SECRET, XATTR_VERSION, XATTR_WRITTEN].map(str::as_bytes);
    let present = names.into_iter().filter(|name| value(file, name).is_some());
    present.flat_map(|name| [name, b"\0"].concat()).collect()
}
