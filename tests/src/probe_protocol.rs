//! The protocol between a test and a [`Probe`](crate::Probe), a process that makes system calls on
//! the test's behalf. Each request and each response is one line of JSON.
//!
//! Invariant: one `ProbeRequest` is one system call, or a few that belong together, such as open,
//! read and close. The probe process makes the call, so the response shows what the kernel allows
//! the probe.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ProbeRequest {
    /// Change the process's ids for the rest of its life: setgroups, setresgid, setresuid.
    Become {
        /// Real, effective, saved and file system uid.
        uid: u32,
        /// Real, effective, saved and file system gid.
        gid: u32,
        /// Supplementary groups.
        groups: Vec<u32>,
    },
    /// Keep the ids, but give up every capability for the rest of the process's life.
    DropCapabilities,
    /// Move the process into this cgroup.
    JoinCgroup(PathBuf),
    /// unshare(2) with `CLONE_NEW*` bits. A new pid namespace applies only to later children of the
    /// probe.
    Unshare(u32),
    /// Make `/` and everything below it a private mount, so that later mounts do not appear in
    /// other mount namespaces.
    MountsPrivate,
    /// mount(2) with MS_BIND.
    Bind {
        /// The existing path.
        from: PathBuf,
        /// The mount point.
        to: PathBuf,
    },
    /// mount(2) with MS_BIND | MS_REMOUNT and these flags.
    Remount {
        /// The mount point.
        at: PathBuf,
        /// `MS_*` bits.
        flags: u64,
    },
    /// chdir(2).
    Chdir(PathBuf),
    /// Create or overwrite an ordinary file.
    WriteFile(PathBuf, Vec<u8>),
    /// Run the request in a forked child and return the child's answer.
    Forked(Box<ProbeRequest>),
    /// Run the request on another thread and return its answer.
    Threaded(Box<ProbeRequest>),
    /// Run a program and wait until it exits.
    Run(PathBuf, Vec<String>),

    /// openat(2), relative to `dir` or to the current directory.
    Open {
        /// Directory descriptor.
        dir: Option<i32>,
        /// The path of the file. If it is not absolute, it is relative to `dir`.
        path: PathBuf,
        /// open(2) flags.
        flags: i32,
    },
    /// close(2).
    Close(i32),
    /// dup(2).
    Dup(i32),
    /// read(2).
    Read(i32, usize),
    /// pread(2): length, offset.
    Pread(i32, usize, u64),
    /// readv(2) into buffers of these sizes. The answer has the bytes of all buffers.
    Readv(i32, Vec<usize>),
    /// lseek(2): offset, whence.
    Seek(i32, i64, i32),
    /// Open a file, read it to the end and close it.
    Slurp(PathBuf),
    /// sendfile(2) of at most this many bytes into a pipe. The answer is what the pipe received.
    Sendfile(i32, usize),
    /// splice(2) of at most this many bytes into a pipe. The answer is what the pipe received.
    Splice(i32, usize),
    /// poll(2) for POLLIN | POLLPRI without waiting. The answer is `revents`.
    Poll(i32),
    /// flock(2) with `LOCK_*` bits.
    Flock(i32, i32),

    /// fstatat(2). The flag says whether to follow symbolic links.
    Stat(PathBuf, bool),
    /// fstat(2).
    Fstat(i32),
    /// statx(2) with all basic fields, the birth time and the mount id.
    Statx(PathBuf),
    /// faccessat(2) with the effective ids. The mode is `R_OK`, `W_OK`, `X_OK` or a combination.
    Access(PathBuf, u32),
    /// listxattr(2).
    ListXattr(PathBuf),
    /// getxattr(2): name, and size of the buffer. With size 0 the answer is the length of the
    /// value.
    GetXattr(PathBuf, String, usize),
    /// statfs(2).
    Statfs(PathBuf),
    /// name_to_handle_at(2).
    NameToHandle(PathBuf),
    /// readlink(2).
    Readlink(PathBuf),
    /// Every entry of a directory, including `.` and `..`.
    List(PathBuf),
    /// One getdents64(2) with a buffer of this many bytes.
    Getdents(i32, usize),

    /// write(2).
    Write(i32, Vec<u8>),
    /// truncate(2).
    Truncate(PathBuf, u64),
    /// ftruncate(2).
    Ftruncate(i32, u64),
    /// fallocate(2).
    Fallocate(i32),
    /// copy_file_range(2): from, to.
    CopyRange(i32, i32),
    /// chmod(2).
    Chmod(PathBuf, u32),
    /// fchmod(2).
    Fchmod(i32, u32),
    /// chown(2) to uid and gid.
    Chown(PathBuf, u32, u32),
    /// utimensat(2) that sets the times to now.
    Touch(PathBuf),
    /// mkdir(2).
    Mkdir(PathBuf),
    /// rmdir(2).
    Rmdir(PathBuf),
    /// unlink(2).
    Unlink(PathBuf),
    /// renameat2(2) with flags.
    Rename(PathBuf, PathBuf, u32),
    /// link(2).
    Link(PathBuf, PathBuf),
    /// symlink(2): target, name.
    Symlink(PathBuf, PathBuf),
    /// mknod(2) of a FIFO.
    Mkfifo(PathBuf),
    /// bind(2) of a unix socket.
    BindSocket(PathBuf),
    /// setxattr(2).
    SetXattr(PathBuf, String),
    /// removexattr(2).
    RemoveXattr(PathBuf, String),
    /// ioctl FS_IOC_GETFLAGS.
    GetFlags(i32),
    /// ioctl FS_IOC_SETFLAGS.
    SetFlags(i32),

    /// mmap(2): length, prot, flags. The answer is a number that stands for the mapping.
    Mmap(i32, usize, i32, i32),
    /// Read bytes from a mapping in a forked child: mapping, offset, length. The answer is the
    /// bytes, or the signal that killed the child.
    Peek(usize, usize, usize),
    /// Write one byte to a mapping, in the probe itself: mapping, offset, byte.
    Poke(usize, usize, u8),

    /// Listen on a unix socket.
    Listen(PathBuf),
    /// Connect to a unix socket and send a descriptor through it (SCM_RIGHTS).
    SendFd(PathBuf, i32),
    /// Accept one connection on the listening socket and receive a descriptor.
    ReceiveFd,
    /// Create an inotify descriptor with one watch: path, `IN_*` bits.
    Watch(PathBuf, u32),
    /// Read the pending inotify events. Wait at most this many milliseconds for the first event.
    Events(i32, u32),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeResponse {
    /// The call succeeded and returned nothing.
    Done,
    /// The call failed.
    Failed(Errno),
    /// A descriptor, an offset or a bit mask.
    Number(i64),
    /// Bytes that were read.
    Bytes(Vec<u8>),
    /// The result of stat(2).
    Stat(FileStat),
    /// The result of statx(2): the mask and the attribute bits.
    Statx(u32, u64),
    /// The result of statfs(2).
    Statfs(FsStat),
    /// Entries of a directory.
    Entries(Vec<DirEntry>),
    /// A forked child of the probe was killed by this signal.
    Signal(i32),
    /// The exit code and stdout of a program.
    Exited(i32, Vec<u8>),
    /// inotify events: mask, name.
    Events(Vec<(u32, String)>),
}

/// An errno that is printed by its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Errno(pub i32);

/// The fields of stat(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStat {
    /// `st_dev`.
    pub dev: u64,
    /// `st_ino`.
    pub ino: u64,
    /// `st_mode`, type and permissions.
    pub mode: u32,
    /// `st_nlink`.
    pub nlink: u64,
    /// `st_uid`.
    pub uid: u32,
    /// `st_gid`.
    pub gid: u32,
    /// `st_size`.
    pub size: i64,
    /// `st_blocks`.
    pub blocks: i64,
    /// `st_blksize`.
    pub block_size: i64,
    /// atime, mtime and ctime in nanoseconds since 1970.
    pub times: [i128; 3],
}

/// The fields of statfs(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsStat {
    /// `f_type`.
    pub magic: i64,
    /// `f_blocks`, `f_bfree`, `f_bavail`, `f_files`, `f_ffree`.
    pub counts: [u64; 5],
    /// `f_bsize`.
    pub block_size: i64,
    /// `f_namelen`.
    pub name_max: i64,
    /// `f_flags` (`ST_*`).
    pub flags: u64,
}

/// One entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirEntry {
    pub name: String,
    /// `d_ino`.
    pub ino: u64,
    /// Whether `d_type` is DT_DIR.
    pub is_dir: bool,
    /// `d_off`.
    pub offset: i64,
}

impl fmt::Debug for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = NAMES.iter().find(|(number, _)| *number == self.0).map(|(_, name)| *name);
        match name {
            Some(name) => f.write_str(name),
            None => write!(f, "errno {}: {}", self.0, std::io::Error::from_raw_os_error(self.0)),
        }
    }
}

macro_rules! errnos {
    ($($name:ident)*) => {
        $(
            #[doc = concat!("`", stringify!($name), "`")]
            pub const $name: Errno = Errno(libc::$name);
        )*
        const NAMES: &[(i32, &str)] = &[$((libc::$name, stringify!($name))),*];
    };
}

errnos! {
    EACCES EBADF EBUSY EEXIST EINVAL EIO EISDIR EKEYREVOKED ELOOP ENAMETOOLONG ENODATA ENOENT ENOMEM ENOSYS
    ENOTCONN ENOTDIR ENOTTY ENXIO EOPNOTSUPP EPERM ERANGE EROFS ESTALE ETXTBSY EXDEV
}
