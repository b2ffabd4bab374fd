//! Replaces a file atomically.
//!
//! Invariant: readers see the old content or all of the new, also after a crash or a power cut.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{self, Path};

use tempfile::NamedTempFile;

/// Creates or replaces the file at `path`. It gets `mode` whatever the umask is. A symbolic link is
/// replaced, not followed.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let path = path::absolute(path)?;
    let dir = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    let mut new = NamedTempFile::new_in(dir)?;
    new.write_all(content)?;
    let file = new.as_file();
    file.set_permissions(Permissions::from_mode(mode))?;
    // The owner, such as a running rotator, must still be able to read a file that root replaces.
    if let Ok(old) = fs::symlink_metadata(&path)
        && rustix::process::geteuid().is_root()
    {
        fchown(file, Some(old.uid()), Some(old.gid()))?;
    }
    file.sync_all()?;
    new.persist(&path)?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_as_a_whole_and_gets_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(&path, b"old", 0o600).unwrap();
        let reader = File::open(&path).unwrap();
        replace(&path, b"new", 0o664).unwrap();
        assert_eq!(reader.metadata().unwrap().mode() & 0o7777, 0o600);
        assert_eq!(io::read_to_string(reader).unwrap(), "old");
        assert_eq!(path.metadata().unwrap().mode() & 0o7777, 0o664);
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }

    #[test]
    fn a_failure_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        replace(&path, b"key", 0o600).unwrap_err();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    #[ignore = "needs root"]
    fn root_keeps_the_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "old").unwrap();
        std::os::unix::fs::chown(&path, Some(1234), Some(5678)).unwrap();
        replace(&path, b"new", 0o600).unwrap();
        let metadata = path.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), (1234, 5678));
    }
}
