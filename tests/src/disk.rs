//! Simulates disk errors and power failures for a daemon. The daemon is the real, unchanged
//! program.
//!
//! A small library (`disk/shim.c`) is preloaded into the daemon. It counts the operations on files
//! below one directory, and writes them to a trace. It can also let one operation fail, or make all
//! syncs slow. From the trace, a test computes what the disk would contain if the power failed
//! after any of the operations.
//!
//! Invariant: synced bytes survive every power failure. A file name survives if its directory was
//! synced.

mod case;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use crate::test_env::TestEnv;

pub use case::*;

/// A disk writes a sector of this size completely or not at all.
const SECTOR: usize = 512;

/// The operations that a fault can hit, and how they fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// Any operation fails with EIO and has no effect. If a sync fails, the unsynced data of the
    /// file is lost.
    Io,
    /// Any operation that needs space fails with ENOSPC.
    Full,
    /// A write writes half of its bytes, and then fails with EIO.
    Half,
    /// The process is killed just before the operation.
    Kill,
}

/// The operation that is made to fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// How the operation fails.
    pub kind: FaultKind,
    /// The position of the operation among those that the kind applies to, from 0.
    pub at: u64,
}

/// What a power failure leaves of the changes that were not synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Survivors {
    /// No bytes and no names.
    Nothing,
    /// All names, but no bytes. Some file systems write names first.
    Names,
    /// Only the last change of a name, and no bytes. Some file systems write names in any order.
    TheLastName,
    /// Everything, but only about the first half of the last write. This write is cut between two
    /// sectors, because a sector is written completely or not at all.
    AllButATornEnd,
}

impl Survivors {
    pub const ALL: [Self; 4] =
        [Self::Nothing, Self::Names, Self::TheLastName, Self::AllButATornEnd];
}

/// The library that is preloaded into the daemon.
#[derive(Debug)]
pub struct Shim {
    dir: TempDir,
}

impl Shim {
    /// Compiles the library.
    pub fn build() -> Self {
        let shim = Self { dir: tempfile::tempdir().expect("a temporary folder") };
        let source = shim.dir.path().join("shim.c");
        fs::write(&source, include_str!("disk/shim.c")).expect("the folder is ours");
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-O1", "-o"]).args([&shim.library(), &source]);
        assert!(cc.status().expect("a C compiler is there").success(), "{cc:?}");
        shim
    }

    fn library(&self) -> PathBuf {
        self.dir.path().join("shim.so")
    }
}

/// A directory whose file operations are counted and traced.
#[derive(Debug)]
pub struct WatchedDir {
    dir: PathBuf,
    library: PathBuf,
    trace: PathBuf,
    count: PathBuf,
}

impl WatchedDir {
    /// Prepares to watch `dir`, which may be created later. The trace is stored in the directory of
    /// `test_env`.
    pub fn new(shim: &Shim, test_env: &TestEnv, dir: &Path) -> Self {
        let trace = test_env.dir().join("trace");
        let count = test_env.dir().join("count");
        fs::write(&trace, "").expect("the ground is ours");
        fs::write(&count, [0; 24]).expect("the ground is ours");
        Self { dir: dir.to_owned(), library: shim.library(), trace, count }
    }

    /// The environment variables for the daemon that is to be watched.
    pub fn environment(&self, fault: Option<Fault>) -> Vec<(String, String)> {
        let kind = match fault.map(|fault| fault.kind) {
            None => "none",
            Some(FaultKind::Io) => "io",
            Some(FaultKind::Full) => "full",
            Some(FaultKind::Half) => "half",
            Some(FaultKind::Kill) => "kill",
        };
        let text = |path: &Path| path.display().to_string();
        let settings = [
            ("LD_PRELOAD", text(&self.library)),
            ("KHDISK_FOLDER", text(&self.dir)),
            ("KHDISK_TRACE", text(&self.trace)),
            ("KHDISK_COUNT", text(&self.count)),
            ("KHDISK_KIND", kind.to_owned()),
            ("KHDISK_AT", fault.map_or(0, |fault| fault.at).to_string()),
        ];
        settings.map(|(name, value)| (name.to_owned(), value)).to_vec()
    }

    /// The number of operations so far, including failed ones.
    pub fn operations(&self) -> usize {
        self.counter(0) as usize
    }

    /// The number of operations so far that the fault's kind applies to.
    pub fn matching_operations(&self) -> u64 {
        self.counter(1)
    }

    /// Whether the run has reached the operation that has to fail.
    pub fn has_failed(&self, fault: Fault) -> bool {
        self.counter(1) > fault.at
    }

    /// Makes each later sync take this much longer.
    pub fn delay_syncs(&self, by: Duration) {
        let count = fs::File::options().write(true).open(&self.count).expect("it is ours");
        let millis = u64::try_from(by.as_millis()).expect("a short time");
        count.write_all_at(&millis.to_le_bytes(), 16).expect("it is ours");
    }

    fn counter(&self, number: usize) -> u64 {
        let bytes = fs::read(&self.count).expect("it is ours");
        u64::from_le_bytes(bytes[number * 8..][..8].try_into().expect("eight bytes"))
    }

    /// All operations that had an effect, in their order.
    pub fn trace(&self) -> Vec<Operation> {
        let bytes = fs::read(&self.trace).expect("it is ours");
        let mut rest = bytes.as_slice();
        std::iter::from_fn(|| Operation::read(&mut rest)).collect()
    }
}

/// One operation of a trace.
#[derive(Debug, Clone)]
pub struct Operation {
    opcode: char,
    failed: bool,
    inode: u64,
    at: u64,
    first: Vec<u8>,
    second: Vec<u8>,
}

impl Operation {
    fn read(rest: &mut &[u8]) -> Option<Self> {
        let (head, tail) = rest.split_at_checked(40)?;
        let number = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("eight"));
        let (first, tail) = tail.split_at(number(24) as usize);
        let (second, tail) = tail.split_at(number(32) as usize);
        *rest = tail;
        Some(Self {
            opcode: char::from(head[0]),
            failed: head[4] != 0,
            inode: number(8),
            at: number(16),
            first: first.to_vec(),
            second: second.to_vec(),
        })
    }

    fn paths(&self) -> (PathBuf, PathBuf) {
        let path = |bytes: &[u8]| PathBuf::from(String::from_utf8_lossy(bytes).into_owned());
        (path(&self.first), path(&self.second))
    }
}

/// As `Vec::resize`, but faster in an unoptimised build. There, `Vec::resize` copies byte by byte.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    let missing = vec![0; len.saturating_sub(bytes.len())];
    bytes.truncate(len);
    bytes.extend_from_slice(&missing);
}

#[derive(Debug, Clone)]
enum Change {
    Write(u64, Vec<u8>),
    Resize(u64),
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Resize(length) => resize(bytes, *length as usize),
            Self::Write(at, data) => {
                let end = *at as usize + data.len();
                let at = *at as usize;
                resize(bytes, bytes.len().max(end));
                bytes[at..end].copy_from_slice(data);
            }
        }
    }
}

#[derive(Debug, Default)]
struct FileState {
    synced: Vec<u8>,
    unsynced: Vec<Change>,
}

/// Maps each path to a file number, or to `None` for a directory.
type Names = BTreeMap<PathBuf, Option<usize>>;

/// A change of directory entries: `removed` disappears and `added` appears.
#[derive(Debug)]
struct NameChange {
    removed: Option<PathBuf>,
    added: Option<(PathBuf, Option<usize>)>,
}

impl NameChange {
    fn apply(&self, names: &mut Names) {
        if let Some(removed) = &self.removed {
            names.remove(removed);
        }
        names.extend(self.added.clone());
    }

    fn is_in(&self, dir: &Path) -> bool {
        let path = self.removed.as_ref().or(self.added.as_ref().map(|(path, _)| path));
        path.is_some_and(|path| path.parent() == Some(dir))
    }
}

/// The content of the disk after some operations of a trace.
#[derive(Debug, Default)]
pub struct Disk {
    files: Vec<FileState>,
    by_inode: BTreeMap<u64, usize>,
    dirs: BTreeMap<u64, PathBuf>,
    names: Names,
    synced_names: Names,
    /// The last change of a name, if it is not synced yet.
    last_name: Option<NameChange>,
    /// The file that the last operation wrote to or resized. `None` after any other operation.
    last_written: Option<usize>,
}

impl Disk {
    /// The disk after these operations. Before them, the watched directory does not exist.
    pub fn after(operations: &[Operation]) -> Self {
        let mut disk = Self::default();
        for operation in operations {
            disk.apply(operation);
        }
        disk
    }

    /// The disk after these operations. Before them, the disk has this directory as it is now,
    /// completely synced.
    pub fn from_existing(dir: &Path, operations: &[Operation]) -> Self {
        let mut disk = Self::default();
        disk.load(dir);
        disk.synced_names = disk.names.clone();
        for operation in operations {
            disk.apply(operation);
        }
        disk
    }

    fn load(&mut self, dir: &Path) {
        let inode = |path: &Path| fs::metadata(path).expect("it is there").ino();
        self.dirs.insert(inode(dir), dir.to_owned());
        for entry in fs::read_dir(dir).expect("it is a folder") {
            let path = entry.expect("it can be read").path();
            if path.is_dir() {
                self.names.insert(path.clone(), None);
                self.load(&path);
            } else if path.is_file() {
                let file = self.new_file(inode(&path));
                self.files[file].synced = fs::read(&path).expect("it can be read");
                self.names.insert(path, Some(file));
            }
        }
    }

    fn new_file(&mut self, inode: u64) -> usize {
        self.files.push(FileState::default());
        self.by_inode.insert(inode, self.files.len() - 1);
        self.files.len() - 1
    }

    fn apply(&mut self, operation: &Operation) {
        self.last_written = None;
        let (from, to) = operation.paths();
        match operation.opcode {
            'c' => {
                let file = self.new_file(operation.inode);
                self.rename(None, Some((from, Some(file))));
            }
            'd' => {
                // This may also be the watched directory itself. A power failure never removes the
                // name of that directory, because the directory above it is not watched.
                self.dirs.insert(operation.inode, from.clone());
                self.rename(None, Some((from, None)));
            }
            'r' => {
                let file = self.names.get(&from).copied();
                self.rename(Some(from), file.map(|file| (to, file)));
            }
            'l' => {
                let file = self.names.get(&from).copied().expect("what is linked is there");
                self.rename(None, Some((to, file)));
            }
            'u' => self.rename(Some(from), None),
            's' => self.sync(operation),
            'w' => self.change(operation, Change::Write(operation.at, operation.first.clone())),
            't' => self.change(operation, Change::Resize(operation.at)),
            other => panic!("operation {other:?} of the trace is none"),
        }
    }

    fn rename(&mut self, removed: Option<PathBuf>, added: Option<(PathBuf, Option<usize>)>) {
        let change = NameChange { removed, added };
        change.apply(&mut self.names);
        self.last_name = Some(change);
    }

    fn change(&mut self, operation: &Operation, change: Change) {
        let file = *self.by_inode.get(&operation.inode).expect("it was made before");
        self.files[file].unsynced.push(change);
        self.last_written = Some(file);
    }

    fn sync(&mut self, operation: &Operation) {
        if let Some(dir) = self.dirs.get(&operation.inode) {
            if !operation.failed {
                let here = |path: &&PathBuf| path.parent() == Some(dir);
                self.synced_names.retain(|path, _| !here(&path));
                let names = self.names.iter().filter(|(path, _)| here(path));
                self.synced_names.extend(names.map(|(path, file)| (path.clone(), *file)));
                self.last_name = self.last_name.take().filter(|change| !change.is_in(dir));
            }
            return;
        }
        let file = *self.by_inode.get(&operation.inode).expect("it was made before");
        let FileState { synced, unsynced } = &mut self.files[file];
        if operation.failed {
            unsynced.clear();
        }
        for change in unsynced.drain(..) {
            change.apply(synced);
        }
    }

    /// Creates the directory `to` with everything that a power failure leaves of `dir`.
    pub fn lose_power(&self, dir: &Path, to: &Path, survivors: Survivors) {
        let mut names = match survivors {
            Survivors::Nothing | Survivors::TheLastName => self.synced_names.clone(),
            Survivors::Names | Survivors::AllButATornEnd => self.names.clone(),
        };
        if let (Survivors::TheLastName, Some(last)) = (survivors, &self.last_name) {
            last.apply(&mut names);
        }
        create_private_dir(to);
        for (path, file) in &names {
            let Ok(name) = path.strip_prefix(dir) else { continue };
            let has_parents = name
                .ancestors()
                .skip(1)
                .all(|ancestor| ancestor.is_empty() || names.contains_key(&dir.join(ancestor)));
            if name.is_empty() || !has_parents {
                continue;
            }
            match file {
                None => create_private_dir(&to.join(name)),
                Some(file) => write_private_file(&to.join(name), &self.bytes(*file, survivors))
                    .unwrap_or_else(|error| panic!("{}: {error}", path.display())),
            }
        }
    }

    fn bytes(&self, file: usize, survivors: Survivors) -> Vec<u8> {
        let FileState { synced, unsynced } = &self.files[file];
        let mut bytes = synced.clone();
        if survivors == Survivors::AllButATornEnd {
            let mut changes = unsynced.clone();
            if self.last_written == Some(file)
                && let Some(Change::Write(at, data)) = changes.last_mut()
            {
                let torn = (*at as usize + data.len() / 2) / SECTOR * SECTOR;
                data.truncate(torn.saturating_sub(*at as usize));
            }
            for change in &changes {
                change.apply(&mut bytes);
            }
        }
        bytes
    }
}

fn create_private_dir(path: &Path) {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}

fn write_private_file(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    fs::File::options().write(true).create_new(true).mode(0o600).open(path)?.write_all_at(bytes, 0)
}
