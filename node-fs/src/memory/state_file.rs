//! The files in which a node keeps its evidence across restarts.
//!
//! A file has a marker, a format number, a SHA-256 checksum and the content in postcard encoding.
//! Invariant: a file that exists but cannot be trusted is reported as lost, and never as empty.

use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use super::registry::replace_file;

const MARKER: &[u8; 8] = b"KEYHOLE\n";

/// The content of a [`StateFile`].
pub trait StateContent: Serialize + DeserializeOwned {
    /// The file's name in the node's data directory.
    const NAME: &str;
    /// The encoding has no field names, so raise this number with each change of the type.
    const FORMAT: u32;

    /// Reads the file that release 0.3 wrote, which has no marker.
    fn from_release_0_3(bytes: &[u8]) -> Option<Self>;

    /// Reads the content of a file with a lower format number.
    fn from_older_format(_format: u32, _body: &[u8]) -> Option<Self> {
        None
    }
}

/// The result of reading a [`StateFile`].
#[derive(Debug, PartialEq, Eq)]
pub enum Stored<T> {
    /// `None` if there is no file.
    Loaded(Option<T>),
    /// The file is damaged or unreadable, or a newer release wrote it.
    Lost,
}

/// One file, which is replaced atomically and has mode 0600.
#[derive(Debug)]
pub struct StateFile<T> {
    path: PathBuf,
    content: PhantomData<fn() -> T>,
}

impl<T: StateContent> StateFile<T> {
    /// The file in this data directory.
    pub fn new(data_dir: &Path) -> Self {
        Self { path: data_dir.join(T::NAME), content: PhantomData }
    }

    /// Reads the file, and logs a loss.
    pub fn load(&self) -> Stored<T> {
        let content = match std::fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Stored::Loaded(None),
            Err(error) => Err(error),
            Ok(bytes) => decode(&bytes)
                .ok_or_else(|| io::Error::other("it is damaged, or from a newer release")),
        };
        match content {
            Ok(content) => Stored::Loaded(Some(content)),
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "cannot read a state file; what it recorded is now unknown");
                Stored::Lost
            }
        }
    }

    /// Replaces the file.
    pub fn save(&self, content: &T) -> io::Result<()> {
        let body = postcard::to_vec(content).map_err(io::Error::other)?;
        let format = T::FORMAT.to_le_bytes();
        replace_file(&self.path, &[&MARKER[..], &format, &Sha256::digest(&body), &body].concat())
    }

    /// Removes the file, if there is one.
    pub fn remove(&self) -> io::Result<()> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

/// Decodes the bytes of a state file. `None` if they cannot be trusted.
pub fn decode<T: StateContent>(bytes: &[u8]) -> Option<T> {
    let Some(rest) = bytes.strip_prefix(MARKER) else {
        return if bytes.is_empty() { None } else { T::from_release_0_3(bytes) };
    };
    let (format, rest) = rest.split_first_chunk()?;
    let (checksum, body) = rest.split_first_chunk::<32>()?;
    if Sha256::digest(body)[..] != *checksum {
        return None;
    }
    match u32::from_le_bytes(*format) {
        format if format == T::FORMAT => decode_exact(body),
        format => T::from_older_format(format, body),
    }
}

/// Decodes postcard, and rejects trailing bytes.
pub(crate) fn decode_exact<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes_exact(bytes).ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Sample(String);

    impl StateContent for Sample {
        const NAME: &str = "sample";
        const FORMAT: u32 = 2;

        fn from_release_0_3(bytes: &[u8]) -> Option<Self> {
            (bytes == b"old").then(|| Self("old".to_owned()))
        }
    }

    #[test]
    fn a_file_is_loaded_whole_or_lost() {
        let directory = tempfile::tempdir().unwrap();
        let file = StateFile::new(directory.path());
        assert_eq!(file.load(), Stored::Loaded(None));
        file.save(&Sample("text".to_owned())).unwrap();
        assert_eq!(file.load(), Stored::Loaded(Some(Sample("text".to_owned()))));
        assert_eq!(file.path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        let whole = std::fs::read(&file.path).unwrap();
        for offset in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[offset] ^= 1;
            for damaged in [&flipped[..], &whole[..offset]] {
                std::fs::write(&file.path, damaged).unwrap();
                assert_eq!(file.load(), Stored::Lost, "{damaged:?}");
            }
        }
        std::fs::write(&file.path, "old").unwrap();
        assert_eq!(file.load(), Stored::Loaded(Some(Sample("old".to_owned()))));
    }
}
