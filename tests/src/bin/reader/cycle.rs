//! One cycle of a reader: it opens a file, reads it, and checks that the content is right. In some
//! cycles it also checks the listing of the mount and the names of other callers.
//!
//! Invariant: the reader loads the lowest allowed version from [`SharedCounters`] *before* it opens
//! the file. Otherwise a rotation during the open would look like an error.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use keyhole_tests::counters::{
    CURRENT_TASK, LAST_READ_TASK, MIN_SEQUENCES, SharedCounters, decode_task, encode_task,
};
use keyhole_tests::labelled::{self, Label};
use keyhole_tests::reader::{ExpectedView, ReaderSpec, Report};
use rustix::fs::{Access, Advice, CWD, Mode, OFlags};
use rustix::io::Errno;

/// Listings and other callers' names are checked once in this many cycles.
const METADATA_CHECK_INTERVAL: u64 = 64;

pub(crate) struct Cycle<'a> {
    spec: &'a ReaderSpec,
    counters: &'a SharedCounters,
    number: u64,
    /// The last sequence number that this thread saw, for each secret.
    last: Vec<u64>,
    buffer: Vec<u8>,
    pub(crate) report: Report,
}

/// The result of opening and reading a file.
enum ReadOutcome {
    Value(Result<Label, String>),
    Refused(Errno),
}

impl<'a> Cycle<'a> {
    pub(crate) fn new(spec: &'a ReaderSpec, counters: &'a SharedCounters, number: u64) -> Self {
        let files = spec.views.iter().flat_map(|view| &view.files);
        let secrets = files.map(|(_, secret)| *secret as usize + 1).max().unwrap_or(0);
        let last = vec![0; secrets];
        Self { spec, counters, number, last, buffer: Vec::new(), report: Report::default() }
    }

    pub(crate) fn run(&mut self) -> Result<(), String> {
        self.number += 1;
        let task = self.current_task();
        let Some(view) = decode_task(task).and_then(|number| self.spec.views.get(number)) else {
            return self.read_during_move();
        };
        if self.number.is_multiple_of(METADATA_CHECK_INTERVAL) && self.spec.views.len() == 1 {
            self.check_metadata(view)?;
        }
        if view.files.is_empty() {
            return self.check_outsider(view);
        }
        let (path, secret) = &view.files[self.number as usize % view.files.len()];
        let slot = MIN_SEQUENCES + *secret as usize;
        let min_sequence = self.counters.get(slot).max(self.last[*secret as usize]);
        let outcome = self.read(path)?;
        if self.current_task() != task {
            return self.check_read_during_move(outcome);
        }
        self.check_read(path, *secret, min_sequence, outcome)?;
        if self.spec.views.len() > 1 {
            self.counters.set(LAST_READ_TASK, task);
        }
        Ok(())
    }

    /// The reader's current task, as encoded by [`encode_task`].
    fn current_task(&self) -> u64 {
        match self.spec.views.len() {
            1 => encode_task(0, Some(0)),
            _ => self.counters.get(CURRENT_TASK),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.spec.mount.join(name)
    }

    fn open(&mut self, name: &str, flags: OFlags) -> Result<OwnedFd, Errno> {
        self.report.opens += 1;
        rustix::fs::openat(CWD, self.path(name), flags | OFlags::CLOEXEC, Mode::empty())
    }

    fn read(&mut self, name: &str) -> Result<ReadOutcome, String> {
        loop {
            match self.open(name, OFlags::RDONLY) {
                // The node refuses an open with ESTALE if the file was replaced more than a second
                // ago. The kernel then looks up the path again and repeats the open, but only once.
                // So the reader sees ESTALE only if this happens twice in a row. It then tries
                // again.
                Err(Errno::STALE) => self.report.stale += 1,
                Err(errno) => return Ok(ReadOutcome::Refused(errno)),
                Ok(fd) => return self.read_open(name, fd).map(ReadOutcome::Value),
            }
        }
    }

    fn read_open(&mut self, name: &str, fd: OwnedFd) -> Result<Result<Label, String>, String> {
        let failed = |what: &str, error: io::Error| format!("{name}: {what}: {error}");
        let mut file = File::from(fd);
        let size = file.metadata().map_err(|error| failed("fstat", error))?.len();
        if self.spec.cold {
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)
                .map_err(|errno| failed("fadvise", errno.into()))?;
        }
        self.buffer.clear();
        file.read_to_end(&mut self.buffer).map_err(|error| failed("read", error))?;
        self.report.reads += 1;
        if self.buffer.len() as u64 != size {
            return Ok(Err(format!("fstat says {size} bytes, {} were read", self.buffer.len())));
        }
        Ok(labelled::read(&self.buffer))
    }

    fn check_read(
        &mut self,
        path: &str,
        secret: u32,
        min_sequence: u64,
        outcome: ReadOutcome,
    ) -> Result<(), String> {
        let label = match outcome {
            ReadOutcome::Refused(errno) => return Err(format!("open of {path}: {errno}")),
            ReadOutcome::Value(Err(violation)) => {
                return Err(format!("{path} is no whole value: {violation}"));
            }
            ReadOutcome::Value(Ok(label)) => label,
        };
        if label.secret != secret {
            return Err(format!(
                "{path} shows {label:?}, which is not the caller's secret {secret}"
            ));
        }
        if label.sequence < min_sequence {
            return Err(format!(
                "{path} shows {label:?}, but {min_sequence} was delivered or seen before"
            ));
        }
        let last = &mut self.last[secret as usize];
        self.report.changed += u64::from(*last != label.sequence);
        *last = label.sequence;
        Ok(())
    }

    /// Checks a cycle during which the reader was moved to another task. The reader may get a
    /// complete value of any of its tasks, or a refusal.
    fn check_read_during_move(&mut self, outcome: ReadOutcome) -> Result<(), String> {
        self.report.while_moving += 1;
        match outcome {
            ReadOutcome::Refused(Errno::NOENT | Errno::ACCESS) => Ok(()),
            ReadOutcome::Refused(errno) => Err(format!("open while being moved: {errno}")),
            ReadOutcome::Value(Ok(label)) if self.is_granted_to_any_task(label.secret) => Ok(()),
            ReadOutcome::Value(other) => Err(format!("while being moved: {other:?}")),
        }
    }

    fn is_granted_to_any_task(&self, secret: u32) -> bool {
        self.spec.views.iter().flat_map(|view| &view.files).any(|(_, granted)| *granted == secret)
    }

    fn read_during_move(&mut self) -> Result<(), String> {
        let views = &self.spec.views;
        let files = &views[self.number as usize % views.len()].files;
        let Some((path, _)) = files.get(self.number as usize % files.len().max(1)) else {
            return Ok(());
        };
        let path = path.clone();
        match self.read(&path) {
            Ok(outcome) => self.check_read_during_move(outcome),
            // A file that is open keeps its bytes, even if its reader is moved to another task. So
            // no read may fail here.
            Err(violation) => Err(format!("while being moved: {violation}")),
        }
    }

    /// A cycle of a caller without files. For this caller, the files of other callers must not
    /// exist.
    fn check_outsider(&mut self, view: &ExpectedView) -> Result<(), String> {
        let name = view.foreign[self.number as usize % view.foreign.len()].clone();
        match self.open(&name, OFlags::RDONLY) {
            Err(Errno::NOENT) => Ok(()),
            other => Err(format!("{name}, which is another's, was opened: {other:?}")),
        }
    }

    /// Checks the listing, the names of other callers, and access(2). Also opens a file through an
    /// O_PATH descriptor.
    fn check_metadata(&mut self, view: &ExpectedView) -> Result<(), String> {
        self.report.listings += 1;
        let names = sorted_names(&self.spec.mount).map_err(|error| format!("readdir: {error}"))?;
        if names != view.listing {
            return Err(format!("the listing is {names:?} instead of {:?}", view.listing));
        }
        for name in &view.foreign {
            let path = self.path(name);
            let stat = rustix::fs::stat(&path).map(|stat| stat.st_size);
            let access = rustix::fs::access(&path, Access::EXISTS);
            if stat != Err(Errno::NOENT) || access != Err(Errno::NOENT) {
                return Err(format!("{name} is another's: stat {stat:?}, access {access:?}"));
            }
        }
        match view.files.first() {
            Some((path, secret)) => self.check_reopen(&path.clone(), *secret),
            None => Ok(()),
        }
    }

    /// Opens a file with O_PATH, and then opens the descriptor again for reading. The second open
    /// uses the inode and not the name, but has to show a valid value too.
    fn check_reopen(&mut self, name: &str, secret: u32) -> Result<(), String> {
        rustix::fs::access(self.path(name), Access::READ_OK)
            .map_err(|errno| format!("access of {name}: {errno}"))?;
        let fd = self.open(name, OFlags::PATH).map_err(|e| format!("O_PATH of {name}: {e}"))?;
        let file = File::from(fd.try_clone().map_err(|error| error.to_string())?);
        file.metadata().map_err(|error| format!("fstat of O_PATH: {error}"))?;
        drop(file);
        let fd_path = format!("/proc/self/fd/{}", fd.as_raw_fd());
        match self.open(&fd_path, OFlags::RDONLY) {
            // The secret was rotated after the open with O_PATH. A replaced version can be opened
            // for one more second only (S23).
            Err(Errno::STALE) => Ok(()),
            Err(errno) => Err(format!("opening {name} again by its O_PATH descriptor: {errno}")),
            Ok(file) => {
                let min_sequence = self.last[secret as usize];
                let value = self.read_open(name, file)?;
                self.check_read(name, secret, min_sequence, ReadOutcome::Value(value))
            }
        }
    }
}

fn sorted_names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}
