//! The store's interface to its data directory. Tests and the simulation use an in-memory disk.
use super::StoreError;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Free space on a store's disk that only the store's commits may use, in bytes. Without this
/// reserve, a full disk could stop an operator from revoking access to a secret. On a disk of less
/// than 512 MiB, an eighth of the disk is reserved.
const COMMIT_RESERVE_BYTES: u64 = 64 << 20;
/// The part of the reserve that even a small snapshot must leave free.
const MIN_RESERVE_BYTES: u64 = 4 << 20;

/// A directory. A power failure may undo any change to its entries since the last [`Disk::sync`].
pub trait Disk: Send + Sync {
    /// The directory's path, for messages.
    fn path(&self) -> &Path;
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens a file for reading and writing. With `create`, the file must not exist yet.
    fn open(&self, name: &str, create: bool) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file, and replaces the file `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Unlinks a file. It stays readable while it is open.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Flushes the directory's entries.
    fn sync(&self) -> io::Result<()>;
    /// Fails if a snapshot of `written` bytes has to stop, to leave room for commits.
    fn leave_room(&self, written: u64) -> io::Result<()>;
}

/// One open file. A power failure may undo the write of any sector since the last [`DiskFile::sync`].
pub trait DiskFile: Send + Sync {
    /// The size in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Fills all of `bytes` from the offset `at`.
    fn read(&self, at: u64, bytes: &mut [u8]) -> io::Result<()>;
    /// Writes all of `bytes` at the offset `at`.
    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()>;
    /// Flushes the content.
    fn sync(&self) -> io::Result<()>;
    /// Tries to extend the file with zeros to `size` bytes. This only makes later flushes faster.
    fn reserve(&self, size: u64);
    /// Whether `metadata` describes this very file, and not a copy.
    fn is_same(&self, _found: &fs::Metadata) -> bool {
        true
    }
}

impl dyn Disk + '_ {
    /// The path of a file, for messages.
    pub(super) fn name(&self, file: &str) -> String {
        self.path().join(file).display().to_string()
    }

    pub(super) fn dir(&self) -> String {
        self.path().display().to_string()
    }

    pub(super) fn open_existing(&self, file: &str) -> io::Result<Box<dyn DiskFile>> {
        self.open(file, false)
    }

    pub(super) fn create_new(&self, file: &str) -> io::Result<Box<dyn DiskFile>> {
        self.open(file, true)
    }

    pub(super) fn names(&self) -> Result<Vec<String>, StoreError> {
        self.list().map_err(|e| StoreError::io("read", &self.dir(), &e))
    }

    /// As [`Disk::sync`], with the path in the error.
    pub(super) fn sync_with_context(&self) -> Result<(), StoreError> {
        self.sync().map_err(|e| StoreError::io("sync", &self.dir(), &e))
    }

    /// As [`Disk::remove`], with the path in the error.
    pub(super) fn remove_with_context(&self, file: &str) -> Result<(), StoreError> {
        self.remove(file).map_err(|e| StoreError::io("remove", &self.name(file), &e))
    }

    /// Renames a file so that a power failure cannot undo it.
    pub(super) fn rename_durably(&self, from: &str, to: &str) -> Result<(), StoreError> {
        self.rename(from, to).map_err(|e| StoreError::io("rename", &self.name(from), &e))?;
        self.sync_with_context()
    }
}

/// A real directory.
pub struct Dir {
    path: PathBuf,
    handle: File,
}

impl Dir {
    /// Locks the directory for this process until the result is dropped.
    pub fn lock(path: &Path) -> Result<Arc<dyn Disk>, StoreError> {
        let dir = path.display().to_string();
        let handle = File::open(path).map_err(|e| StoreError::io("open", &dir, &e))?;
        match handle.try_lock() {
            Ok(()) => Ok(Arc::new(Self { path: path.to_owned(), handle })),
            Err(TryLockError::WouldBlock) => Err(StoreError::InUse { dir }),
            Err(TryLockError::Error(e)) => Err(StoreError::io("lock", &dir, &e)),
        }
    }
}

impl Drop for Dir {
    /// Closing is not enough: a child that another thread is starting shares the lock until its `exec`.
    fn drop(&mut self) {
        let _ = self.handle.unlock();
    }
}

impl Disk for Dir {
    fn path(&self) -> &Path {
        &self.path
    }

    fn list(&self) -> io::Result<Vec<String>> {
        list_dir(&self.path)
    }

    fn open(&self, name: &str, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(create).mode(0o600);
        Ok(Box::new(RealFile(Arc::new(options.open(self.path.join(name))?))))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    fn leave_room(&self, written: u64) -> io::Result<()> {
        // A small snapshot may use half of the reserve. Otherwise a log that has filled the disk
        // could never be compacted.
        let disk = rustix::fs::fstatvfs(&self.handle)?;
        let is_small = written + MIN_RESERVE_BYTES <= disk.f_bavail.saturating_mul(disk.f_frsize);
        if is_small { Ok(()) } else { leave_room(&self.handle) }
    }
}

struct RealFile(Arc<File>);

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, at: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(bytes, at)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, at)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn reserve(&self, size: u64) {
        // Unused blocks must not come out of the reserve, or no snapshot might fit any more.
        let growth = size.saturating_sub(self.size().unwrap_or(0));
        if leave_room_after(&self.0, growth).is_ok() {
            // Some file systems cannot do this.
            let _ = fallocate(&self.0, FallocateFlags::empty(), 0, size);
        }
    }

    fn is_same(&self, metadata: &fs::Metadata) -> bool {
        self.0
            .metadata()
            .is_ok_and(|own| (own.dev(), own.ino()) == (metadata.dev(), metadata.ino()))
    }
}

impl Drop for RealFile {
    /// Closing a removed file frees all its blocks at once, and both the caller and flushes of the
    /// log would wait for that. So a thread frees them in steps.
    fn drop(&mut self) {
        const STEP: u64 = 2 << 20;
        let Ok(metadata) = self.0.metadata() else { return };
        if metadata.nlink() != 0 || metadata.len() <= STEP {
            return;
        }
        let steps = metadata.len() / STEP;
        let file = self.0.clone();
        let free = move || (0..steps).rev().try_for_each(|step| file.set_len(step * STEP));
        let _ = std::thread::Builder::new().name("store-remover".to_owned()).spawn(free);
    }
}

pub(super) fn list_dir(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
}

/// Fails with `StorageFull` if only the reserved space is left on the filesystem of `file`.
pub fn leave_room(file: &File) -> io::Result<()> {
    leave_room_after(file, 0)
}

fn leave_room_after(file: &File, growth: u64) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    let [free, total] = [disk.f_bavail, disk.f_blocks].map(|n| n.saturating_mul(disk.f_frsize));
    if free.saturating_sub(growth) < COMMIT_RESERVE_BYTES.min(total / 8) {
        let reason = "the rest of its disk is reserved for the manager's database";
        return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inherited_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let handle = File::open(&dir).unwrap();
        handle.lock().unwrap();
        let _inherited = handle.try_clone().unwrap();
        let locked = Dir { path: dir.path().to_owned(), handle };
        assert!(matches!(Dir::lock(dir.path()), Err(StoreError::InUse { .. })));
        drop(locked);
        assert!(Dir::lock(dir.path()).is_ok());
    }
}
