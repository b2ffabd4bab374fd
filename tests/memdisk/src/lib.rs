//! A manager's data directory in memory, which can fail and lose power. The store's tests, the fuzzer and
//! the simulation use it.
//!
//! Invariant: after a power failure, the disk has everything that was flushed. It may also have any
//! sectors of later writes, and any later changes of names.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use keyhole_store::{Disk, DiskFile};
use parking_lot::{Mutex, MutexGuard};

/// A real disk writes a sector of this many bytes completely or not at all.
const SECTOR: usize = 512;

/// The content of each file, by name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The directory `/data`. Clones are the same disk.
#[derive(Clone, Default)]
pub struct MemDisk(Arc<Mutex<State>>);

/// How an operation fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// It has no effect. A flush loses its data, and later flushes succeed without it, as on Linux.
    Io,
    /// It fails because the disk is full.
    Full,
    /// It reports an error, but half of a write is applied, and a directory change takes effect.
    Half,
    /// It and all later operations have no effect, as if the process had been killed before it.
    Dead,
}

/// What a test may inspect or set.
#[derive(Default)]
pub struct State {
    /// After this many more operations, one fails.
    pub fault: Option<(u64, Fault)>,
    /// Whether an operation has failed.
    pub fault_fired: bool,
    /// Whether only the space reserved for commits is left.
    pub nearly_full: bool,
    /// Each operation so far, such as `sync log-1`, if this is `Some`.
    pub trace: Option<Vec<String>>,
    names: BTreeMap<String, Inode>,
    flushed: BTreeMap<String, Inode>,
    unflushed: Vec<NameChange>,
}

type Inode = Arc<Mutex<Content>>;

#[derive(Default)]
struct Content {
    live: Vec<u8>,
    flushed: Vec<u8>,
    unflushed: Vec<(usize, Vec<u8>)>,
}

struct NameChange {
    from: Option<String>,
    to: Option<(String, Inode)>,
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, Inode>) {
        names.retain(|name, _| Some(name) != self.from.as_ref());
        names.extend(self.to.clone());
    }
}

/// Extends `image` with zeros to at least `len` bytes. Avoids `Vec::resize`, which is slow in a
/// build without optimisation.
fn grow_to(image: &mut Vec<u8>, len: usize) {
    image.extend_from_slice(&vec![0; len.saturating_sub(image.len())]);
}

fn write_at(image: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    grow_to(image, at + bytes.len());
    image[at..][..bytes.len()].copy_from_slice(bytes);
}

impl MemDisk {
    /// A disk on which these files are flushed.
    pub fn with_files(files: Files) -> Self {
        let inode = |live: Vec<u8>| {
            Arc::new(Mutex::new(Content { flushed: live.clone(), live, unflushed: Vec::new() }))
        };
        let names: BTreeMap<_, _> =
            files.into_iter().map(|(name, bytes)| (name, inode(bytes))).collect();
        Self(Arc::new(Mutex::new(State { flushed: names.clone(), names, ..State::default() })))
    }

    pub fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    /// All disk operations block while the guard is held.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// What a process would read now.
    pub fn files(&self) -> Files {
        self.state()
            .names
            .iter()
            .map(|(name, file)| (name.clone(), file.lock().live.clone()))
            .collect()
    }

    /// A copy with everything that was written. It does not get later writes of the killed process.
    pub fn after_kill(&self) -> Self {
        Self::with_files(self.files())
    }

    /// A copy after a power failure. `survives` decides for each unflushed sector and name.
    pub fn after_power_loss(&self, mut survives: impl FnMut() -> bool) -> Self {
        let state = self.state();
        let mut names = state.flushed.clone();
        for change in &state.unflushed {
            if survives() {
                change.apply(&mut names);
            }
        }
        let mut files = Files::new();
        for (name, file) in names {
            let file = file.lock();
            let mut image = file.flushed.clone();
            for (start, bytes) in &file.unflushed {
                let mut at = *start;
                let end = start + bytes.len();
                while at < end {
                    let next = (at + 1).next_multiple_of(SECTOR).min(end);
                    if survives() {
                        write_at(&mut image, at, &bytes[at - start..next - start]);
                    }
                    at = next;
                }
            }
            files.insert(name, image);
        }
        Self::with_files(files)
    }

    /// Runs one operation. `work` gets the fault, if this operation has to fail.
    fn operate(
        &self,
        verb: &str,
        name: &str,
        work: impl FnOnce(&mut State, Option<Fault>),
    ) -> io::Result<()> {
        let state = &mut *self.state();
        if let Some(trace) = &mut state.trace {
            trace.push(format!("{verb} {name}"));
        }
        let fault = match &mut state.fault {
            Some((0, Fault::Dead)) => Some(Fault::Dead),
            Some((0, _)) => state.fault.take().map(|(_, fault)| fault),
            Some((after, _)) => {
                *after -= 1;
                None
            }
            None => None,
        };
        state.fault_fired |= fault.is_some();
        work(state, fault);
        match fault {
            None => Ok(()),
            Some(Fault::Full) => Err(io::ErrorKind::StorageFull.into()),
            Some(_) => Err(io::Error::other("the disk failed")),
        }
    }

    fn change_name(&self, verb: &str, name: &str, change: NameChange) -> io::Result<()> {
        self.operate(verb, name, |state, fault| {
            if matches!(fault, None | Some(Fault::Half)) {
                change.apply(&mut state.names);
                state.unflushed.push(change);
            }
        })
    }

    fn find(&self, name: &str) -> io::Result<Inode> {
        self.state().names.get(name).cloned().ok_or(io::ErrorKind::NotFound.into())
    }
}

impl Disk for MemDisk {
    fn path(&self) -> &Path {
        Path::new("/data")
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.state().names.keys().cloned().collect())
    }

    fn open(&self, name: &str, create: bool) -> io::Result<Box<dyn DiskFile>> {
        if create && self.find(name).is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if create {
            let to = Some((name.to_owned(), Inode::default()));
            self.change_name("create", name, NameChange { from: None, to })?;
        }
        Ok(Box::new(MemFile {
            disk: self.clone(),
            name: name.to_owned(),
            content: self.find(name)?,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let to = Some((to.to_owned(), self.find(from)?));
        self.change_name("rename", from, NameChange { from: Some(from.to_owned()), to })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.find(name)?;
        self.change_name("remove", name, NameChange { from: Some(name.to_owned()), to: None })
    }

    fn sync(&self) -> io::Result<()> {
        self.operate("sync", ".", |state, fault| {
            if fault.is_none() {
                state.flushed = state.names.clone();
                state.unflushed.clear();
            }
        })
    }

    fn leave_room(&self, _written: u64) -> io::Result<()> {
        if self.state().nearly_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

struct MemFile {
    disk: MemDisk,
    name: String,
    content: Inode,
}

impl DiskFile for MemFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.content.lock().live.len() as u64)
    }

    fn read(&self, at: u64, bytes: &mut [u8]) -> io::Result<()> {
        let content = self.content.lock();
        let found = content.live.get(at as usize..).and_then(|rest| rest.get(..bytes.len()));
        bytes.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.operate("write", &self.name, |_, fault| {
            let bytes = match fault {
                None => bytes,
                Some(Fault::Half) => &bytes[..bytes.len() / 2],
                Some(_) => return,
            };
            let mut content = self.content.lock();
            write_at(&mut content.live, at as usize, bytes);
            content.unflushed.push((at as usize, bytes.to_vec()));
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.operate("sync", &self.name, |_, fault| {
            let Content { flushed, unflushed, .. } = &mut *self.content.lock();
            match fault {
                None => unflushed.drain(..).for_each(|(at, bytes)| write_at(flushed, at, &bytes)),
                Some(Fault::Dead) => {}
                Some(_) => unflushed.clear(),
            }
        })
    }

    /// Adds only two sectors, because tests copy whole files. So some frames are written over zeros,
    /// and later ones extend the file.
    fn reserve(&self, size: u64) {
        let mut content = self.content.lock();
        let end = (content.live.len() + 2 * SECTOR).min(size as usize);
        grow_to(&mut content.live, end);
        // An empty write at `end` makes the next flush extend the flushed image, too.
        content.unflushed.push((end, Vec::new()));
    }
}
