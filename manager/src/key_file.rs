//! Finds a manager's key file, and replaces the key in it.
//!
//! Invariant: at every moment, the key that opens the store is in the key file `FILE` or in
//! `FILE.next`. Only a locked store has no such files, because the unlock key opens it. A replaced
//! key is overwritten before its file is removed.
use crate::keys::{Kek, KeyError};
use crate::store::SealedStore;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The path of a manager's key file, and the path of the file for the next key.
#[derive(Debug, Clone)]
pub struct KeyFile {
    file: PathBuf,
    next: PathBuf,
}

impl KeyFile {
    /// `file` is the path of the key file. The file for the next key is in the same directory.
    #[must_use]
    pub fn new(file: PathBuf) -> Self {
        // Follow a symbolic link here. A new key has to replace the file to which the link points,
        // and the link has to stay.
        let file = if file.exists() {
            file.canonicalize().unwrap_or(file)
        } else {
            resolve_symlinks(file)
        };
        let mut next = file.clone().into_os_string();
        next.push(".next");
        Self { file, next: next.into() }
    }

    /// The key that opens this store. If a change of keys was interrupted, this may be the next
    /// key.
    pub fn key_for(&self, sealed: &SealedStore) -> Result<Kek, KeyError> {
        let current = Kek::open(&self.file);
        if current.as_ref().is_ok_and(|kek| sealed.opens_with(kek)) || !self.next.exists() {
            return current;
        }
        let next = Kek::open(&self.next)?;
        if !sealed.opens_with(&next) {
            // Neither key opens the store. Return the current key, because later errors should name
            // its file.
            return current;
        }
        if let Err(error) = self.promote_next(sealed) {
            tracing::warn!(
                %error,
                "the database now uses the .next key file; move that file over the current key \
                 file"
            );
        }
        Ok(next)
    }

    /// Whether [`Self::key_for`] would find a key that opens this store. This changes no file.
    pub(crate) fn opens(&self, sealed: &SealedStore) -> Result<bool, KeyError> {
        let opens = |file| Kek::open(file).map(|kek| sealed.opens_with(&kek));
        let current = opens(&self.file);
        if matches!(opens(&self.next), Ok(true)) { Ok(true) } else { current }
    }

    /// The next key. An operator or an earlier attempt may have put a key into the file for it.
    /// Then this key is used. Otherwise, a new key is generated and written to that file.
    pub fn next_key(&self) -> Result<Kek, KeyError> {
        ensure_replaceable(&self.file).map_err(io_error("replace", &self.file))?;
        Kek::open_or_create(&self.next)
    }

    /// `abandoned` is a complete new store that never replaced the current store. If the next key
    /// opens `abandoned`, this destroys the next key. Somebody may have a copy of `abandoned`, so a
    /// later store must have another key. But a key that `current` still needs is kept.
    pub fn discard_abandoned(
        &self,
        abandoned: &SealedStore,
        current: &SealedStore,
    ) -> Result<(), KeyError> {
        if !self.next.exists() {
            return Ok(());
        }
        let next = Kek::open(&self.next)?;
        let used = abandoned.opens_with(&next) && !current.opens_with(&next);
        if used { destroy(&self.next) } else { Ok(()) }
    }

    /// Replaces the current key by the next key, if the next key opens this store. A locked store
    /// needs neither key, so both files are removed. Each key is overwritten before it is replaced
    /// or removed.
    pub fn promote_next(&self, sealed: &SealedStore) -> Result<(), KeyError> {
        if sealed.is_locked() {
            destroy(&self.file)?;
            return destroy(&self.next);
        }
        if self.next.exists() && sealed.opens_with(&Kek::open(&self.next)?) {
            erase(&self.file)?;
            fs::rename(&self.next, &self.file)
                .and_then(|()| sync_parent_dir(&self.file))
                .map_err(io_error("replace", &self.file))?;
        }
        Ok(())
    }
}

/// The target of a symbolic link, even if no file exists there. For example, there is no key file
/// while the store is locked.
pub(crate) fn resolve_symlinks(mut file: PathBuf) -> PathBuf {
    // Stop after 40 links, because the kernel follows no more links either.
    for _ in 0..40 {
        let Ok(target) = fs::read_link(&file) else { break };
        file = parent_dir(&file).join(target);
    }
    file
}

/// Overwrites a key file and removes it, if there is one.
pub(crate) fn destroy(file: &Path) -> Result<(), KeyError> {
    erase(file)?;
    match fs::remove_file(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent_dir(file)).map_err(io_error("erase", file)),
    }
}

/// Overwrites a key file, if there is one.
fn erase(file: &Path) -> Result<(), KeyError> {
    overwrite_with_zeros(file).map_err(io_error("erase", file))
}

fn overwrite_with_zeros(file: &Path) -> io::Result<()> {
    // Check first whether the file can be replaced. Otherwise it could be overwritten, and then
    // the next key could not take its place.
    ensure_replaceable(file)?;
    let mut handle = match OpenOptions::new().write(true).open(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let len = usize::try_from(handle.metadata()?.len()).unwrap_or(0);
    handle.write_all(&vec![0; len])?;
    handle.sync_all()
}

/// Fails if the file is a mount point, as in many containers. Such a file cannot be replaced,
/// because new files in its directory are on another filesystem.
fn ensure_replaceable(file: &Path) -> io::Result<()> {
    let mount_id = |path: &Path| {
        statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::MNT_ID)
            .map(|found| found.stx_mnt_id)
    };
    let (Ok(file_mount), Ok(dir_mount)) = (mount_id(file), mount_id(parent_dir(file))) else {
        return Ok(());
    };
    if file_mount == dir_mount {
        Ok(())
    } else {
        Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            "the file itself is a mount point, so it cannot be replaced: mount its directory \
             instead",
        ))
    }
}

fn parent_dir(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."))
}

fn sync_parent_dir(file: &Path) -> io::Result<()> {
    File::open(parent_dir(file))?.sync_all()
}

fn io_error(doing: &'static str, file: &Path) -> impl FnOnce(io::Error) -> KeyError {
    move |source| KeyError::Io { doing, file: file.display().to_string(), source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Store, StoreIdentity};
    use std::os::unix::fs::PermissionsExt;

    fn identity() -> StoreIdentity {
        StoreIdentity { cluster: "c".into(), manager: "m".into(), member: 1 }
    }

    /// After a crash, either of the two keys may open the store.
    #[test]
    fn the_matching_key_is_found_and_promoted() {
        let dir = tempfile::tempdir().unwrap();
        let key_file = KeyFile::new(dir.path().join("kek"));
        let first = Kek::create(&key_file.file).unwrap();
        let next = key_file.next_key().unwrap();
        let again = key_file.next_key().unwrap();
        let store = |kek: &Kek| {
            let dir = tempfile::tempdir().unwrap();
            Store::create(dir.path(), &identity(), kek).unwrap();
            Store::read_header(dir.path()).unwrap()
        };
        let old = store(&first);
        let new = store(&next);
        assert!(new.opens_with(&again), "the key that is there is kept");
        assert!(!new.opens_with(&first) && !old.opens_with(&next) && !old.is_locked());
        assert!(old.opens_with(&key_file.key_for(&old).unwrap()));
        assert!(key_file.next.exists(), "nothing has changed yet");
        // The crash may have come after the current key was overwritten.
        fs::write(&key_file.file, [0; 74]).unwrap();
        assert!(new.opens_with(&key_file.key_for(&new).unwrap()));
        assert!(!key_file.next.exists());
        assert!(new.opens_with(&Kek::open(&key_file.file).unwrap()));
        let error = key_file.key_for(&old).map(|kek| old.opens_with(&kek));
        assert!(matches!(error, Ok(false)), "the store names the file that does not open it");
        key_file.next_key().unwrap();
        key_file.promote_next(&new).unwrap();
        assert!(
            new.opens_with(&Kek::open(&key_file.file).unwrap()),
            "a key for later changes nothing"
        );
    }

    /// An operator may keep the key on another disk than the store, behind a link. A new key must
    /// replace the file on that disk, and not the link.
    #[test]
    fn a_new_key_replaces_the_symlink_target() {
        let dir = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        let [link, real] = [&dir, &elsewhere].map(|dir| dir.path().join("kek"));
        Kek::create(&real).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let key_file = KeyFile::new(link.clone());
        let next = key_file.next_key().unwrap();
        assert!(elsewhere.path().join("kek.next").exists());
        let store = tempfile::tempdir().unwrap();
        Store::create(store.path(), &identity(), &next).unwrap();
        let sealed = Store::read_header(store.path()).unwrap();
        key_file.promote_next(&sealed).unwrap();
        assert!(link.is_symlink() && sealed.opens_with(&Kek::open(&real).unwrap()));
        // While the store is locked, there is no key file. After a crash, there may be only the
        // file with the next key.
        fs::rename(&real, elsewhere.path().join("kek.next")).unwrap();
        let again = KeyFile::new(link.clone());
        assert!(sealed.opens_with(&again.key_for(&sealed).unwrap()));
        assert!(link.is_symlink() && real.exists());
    }

    #[test]
    fn dangling_symlinks_are_resolved_and_loops_terminate() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("usb")).unwrap();
        for (link, target) in [("kek", "usb/first"), ("usb/first", "second"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, at(link)).unwrap();
        }
        assert_eq!(KeyFile::new(at("kek")).file, at("usb/second"));
        assert_eq!(KeyFile::new(at("none")).file, at("none"));
        assert_eq!(KeyFile::new(at("loop")).file, at("loop"));
    }

    #[test]
    fn a_next_key_that_others_can_read_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let key_file = KeyFile::new(dir.path().join("kek"));
        key_file.next_key().unwrap();
        fs::set_permissions(&key_file.next, fs::Permissions::from_mode(0o644)).unwrap();
        let error = key_file.next_key().map(drop).unwrap_err().to_string();
        assert!(error.contains("kek.next") && error.contains("chmod 600"), "{error}");
    }

    /// If a file is only removed and not overwritten, the disk still has the key.
    #[test]
    fn a_key_is_overwritten_before_its_file_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let key_file = KeyFile::new(dir.path().join("kek"));
        Kek::create(&key_file.file).unwrap();
        let kept = dir.path().join("kept");
        let zeroed = || fs::read(&kept).unwrap().iter().all(|byte| *byte == 0);
        fs::hard_link(&key_file.file, &kept).unwrap();
        destroy(&key_file.file).unwrap();
        assert!(!key_file.file.exists() && zeroed());
        // A key that is replaced by another key must be overwritten, too.
        Kek::create(&key_file.file).unwrap();
        fs::remove_file(&kept).unwrap();
        fs::hard_link(&key_file.file, &kept).unwrap();
        let store = tempfile::tempdir().unwrap();
        Store::create(store.path(), &identity(), &key_file.next_key().unwrap()).unwrap();
        key_file.promote_next(&Store::read_header(store.path()).unwrap()).unwrap();
        assert!(key_file.file.exists() && zeroed());
    }
}
