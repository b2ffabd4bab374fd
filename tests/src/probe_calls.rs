//! Functions for the requests to a probe. Each function returns the result of the system call, or
//! its errno.

use std::path::{Path, PathBuf};

use crate::probe::{Fd, Probe};
use crate::probe_protocol::{DirEntry, Errno, FileStat, FsStat, ProbeRequest, ProbeResponse};

/// Unpacks an answer. Each request has only one kind of answer, so any other kind is a panic.
macro_rules! response {
    ($result:expr, $pattern:pat => $value:expr) => {
        match $result {
            Ok($pattern) => Ok($value),
            Ok(other) => panic!("an answer of the wrong kind: {other:?}"),
            Err(errno) => Err(errno),
        }
    };
}

fn path(path: impl AsRef<Path>) -> PathBuf {
    path.as_ref().to_owned()
}

impl Probe {
    /// Makes a request that returns only success or an errno.
    #[track_caller]
    pub fn call(&self, request: ProbeRequest) -> Result<(), Errno> {
        response!(self.request(&request), ProbeResponse::Done => ())
    }

    /// Moves the probe into a cgroup.
    #[track_caller]
    pub fn join(&self, cgroup: &Path) {
        self.call(ProbeRequest::JoinCgroup(cgroup.to_owned())).expect("root can move itself");
    }

    /// Changes the probe's ids for the rest of its life.
    #[track_caller]
    pub fn become_user(&self, uid: u32, gid: u32, groups: &[u32]) {
        self.call(ProbeRequest::Become { uid, gid, groups: groups.to_vec() })
            .expect("it is root yet");
    }

    /// open(2).
    #[track_caller]
    pub fn open(&self, at: impl AsRef<Path>, flags: i32) -> Result<Fd, Errno> {
        let request = ProbeRequest::Open { dir: None, path: path(at), flags };
        response!(self.request(&request), ProbeResponse::Number(fd) => Fd(fd as i32))
    }

    /// openat(2).
    #[track_caller]
    pub fn openat(&self, dir: Fd, at: impl AsRef<Path>, flags: i32) -> Result<Fd, Errno> {
        let request = ProbeRequest::Open { dir: Some(dir.0), path: path(at), flags };
        response!(self.request(&request), ProbeResponse::Number(fd) => Fd(fd as i32))
    }

    /// open(2) of `/proc/self/fd/N`. This opens the same inode again, without using its name.
    #[track_caller]
    pub fn reopen(&self, fd: Fd, flags: i32) -> Result<Fd, Errno> {
        self.open(format!("/proc/self/fd/{}", fd.0), flags)
    }

    /// close(2).
    #[track_caller]
    pub fn close(&self, fd: Fd) {
        self.call(ProbeRequest::Close(fd.0)).expect("it is open");
    }

    /// read(2).
    #[track_caller]
    pub fn read(&self, fd: Fd, len: usize) -> Result<Vec<u8>, Errno> {
        self.bytes(ProbeRequest::Read(fd.0, len))
    }

    /// pread(2).
    #[track_caller]
    pub fn pread(&self, fd: Fd, len: usize, offset: u64) -> Result<Vec<u8>, Errno> {
        self.bytes(ProbeRequest::Pread(fd.0, len, offset))
    }

    /// Opens a file, reads it to the end and closes it.
    #[track_caller]
    pub fn slurp(&self, at: impl AsRef<Path>) -> Result<Vec<u8>, Errno> {
        self.bytes(ProbeRequest::Slurp(path(at)))
    }

    /// As [`Probe::slurp`], but returns text.
    #[track_caller]
    pub fn text(&self, at: impl AsRef<Path>) -> Result<String, Errno> {
        self.slurp(at).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Makes a request whose answer is bytes.
    #[track_caller]
    pub fn bytes(&self, request: ProbeRequest) -> Result<Vec<u8>, Errno> {
        response!(self.request(&request), ProbeResponse::Bytes(bytes) => bytes)
    }

    /// Makes a request whose answer is a number.
    #[track_caller]
    pub fn number(&self, request: ProbeRequest) -> Result<i64, Errno> {
        response!(self.request(&request), ProbeResponse::Number(number) => number)
    }

    /// stat(2).
    #[track_caller]
    pub fn stat(&self, at: impl AsRef<Path>) -> Result<FileStat, Errno> {
        response!(self.request(&ProbeRequest::Stat(path(at), true)), ProbeResponse::Stat(stat) => stat)
    }

    /// fstat(2).
    #[track_caller]
    pub fn fstat(&self, fd: Fd) -> Result<FileStat, Errno> {
        response!(self.request(&ProbeRequest::Fstat(fd.0)), ProbeResponse::Stat(stat) => stat)
    }

    /// statx(2): the mask and the attribute bits.
    #[track_caller]
    pub fn statx(&self, at: impl AsRef<Path>) -> Result<(u32, u64), Errno> {
        response!(self.request(&ProbeRequest::Statx(path(at))), ProbeResponse::Statx(mask, bits) => (mask, bits))
    }

    /// statfs(2).
    #[track_caller]
    pub fn statfs(&self, at: impl AsRef<Path>) -> Result<FsStat, Errno> {
        response!(self.request(&ProbeRequest::Statfs(path(at))), ProbeResponse::Statfs(stat) => stat)
    }

    /// faccessat(2) with effective ids.
    #[track_caller]
    pub fn access(&self, at: impl AsRef<Path>, mode: i32) -> Result<(), Errno> {
        self.call(ProbeRequest::Access(path(at), mode as u32))
    }

    /// getxattr(2) with a buffer that is large enough.
    #[track_caller]
    pub fn xattr(&self, at: impl AsRef<Path>, name: &str) -> Result<String, Errno> {
        let value = self.bytes(ProbeRequest::GetXattr(path(at), name.to_owned(), 256))?;
        Ok(String::from_utf8_lossy(&value).into_owned())
    }

    /// listxattr(2).
    #[track_caller]
    pub fn xattrs(&self, at: impl AsRef<Path>) -> Result<Vec<String>, Errno> {
        let names = self.bytes(ProbeRequest::ListXattr(path(at)))?;
        let names = String::from_utf8_lossy(&names).into_owned();
        Ok(names.split_terminator('\0').map(str::to_owned).collect())
    }

    /// Every entry of a directory, as getdents64(2) returns it.
    #[track_caller]
    pub fn entries(&self, at: impl AsRef<Path>) -> Result<Vec<DirEntry>, Errno> {
        response!(self.request(&ProbeRequest::List(path(at))), ProbeResponse::Entries(entries) => entries)
    }

    /// One getdents64(2) with a buffer of this many bytes.
    #[track_caller]
    pub fn getdents(&self, fd: Fd, size: usize) -> Result<Vec<DirEntry>, Errno> {
        response!(self.request(&ProbeRequest::Getdents(fd.0, size)), ProbeResponse::Entries(entries) => entries)
    }

    /// The names in a directory, sorted, without `.` and `..`.
    #[track_caller]
    pub fn names(&self, at: impl AsRef<Path>) -> Result<Vec<String>, Errno> {
        let entries = self.entries(at)?.into_iter().map(|entry| entry.name);
        let mut names: Vec<String> = entries.filter(|name| name != "." && name != "..").collect();
        names.sort();
        Ok(names)
    }

    /// mmap(2). Returns a number that stands for the mapping.
    #[track_caller]
    pub fn mmap(&self, fd: Fd, len: usize, prot: i32, flags: i32) -> Result<usize, Errno> {
        self.number(ProbeRequest::Mmap(fd.0, len, prot, flags)).map(|map| map as usize)
    }

    /// Reads from a mapping in a forked child. Returns the bytes, or the signal that killed the
    /// child.
    #[track_caller]
    pub fn peek(&self, map: usize, offset: usize, len: usize) -> ProbeResponse {
        self.request(&ProbeRequest::Peek(map, offset, len)).expect("a map can be looked at")
    }

    /// Runs a program, and returns its exit code and stdout.
    #[track_caller]
    pub fn run(&self, program: impl AsRef<Path>, args: &[&str]) -> Result<(i32, Vec<u8>), Errno> {
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        response!(self.request(&ProbeRequest::Run(path(program), args)), ProbeResponse::Exited(code, out) => (code, out))
    }

    /// The pending inotify events. Waits at most this many milliseconds for the first event.
    #[track_caller]
    pub fn events(&self, watcher: Fd, millis: u32) -> Vec<(u32, String)> {
        let result = self.request(&ProbeRequest::Events(watcher.0, millis));
        response!(result, ProbeResponse::Events(events) => events).expect("the watcher is open")
    }

    /// Creates an inotify descriptor with one watch.
    #[track_caller]
    pub fn watch(&self, at: impl AsRef<Path>, bits: u32) -> Result<Fd, Errno> {
        self.number(ProbeRequest::Watch(path(at), bits)).map(|fd| Fd(fd as i32))
    }

    /// Sends a descriptor to another probe over a unix socket. Returns its number in the other
    /// probe.
    #[track_caller]
    pub fn send_fd(&self, fd: Fd, to: &Self) -> Fd {
        let name = format!("{}-{}-{}", self.pid(), to.pid(), fd.0);
        let socket = self.test_env.dir().join(crate::test_env::SOCKET_DIR).join(name);
        to.call(ProbeRequest::Listen(socket.clone())).expect("a new socket");
        self.call(ProbeRequest::SendFd(socket.clone(), fd.0)).expect("the socket is there");
        let received = to.number(ProbeRequest::ReceiveFd).expect("a descriptor was sent");
        let _ = std::fs::remove_file(socket);
        Fd(received as i32)
    }
}
