//! Reads the files that people name, such as settings, certificates and tokens.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use zeroize::Zeroizing;

/// The limit for a file with certificates, a key or a token.
pub const MAX_CREDENTIAL_BYTES: usize = 4 << 20;

/// Reads a whole file or pipe. A mistyped path may lead to a disk image, so more than `limit` bytes
/// are an error of the kind `FileTooLarge`. The limit is a whole number of MiB.
pub fn read_file(path: &Path, limit: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::new());
    if File::open(path)?.take(limit as u64 + 1).read_to_end(&mut bytes)? > limit {
        let message = format!("it is larger than {} MiB", limit >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused() {
        let error = read_file(Path::new("/dev/zero"), 1 << 20).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than 1 MiB");
        assert!(read_file(Path::new("/dev/null"), 0).unwrap().is_empty());
    }
}
