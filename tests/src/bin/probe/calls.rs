//! Makes one system call for each request.

use std::io::IoSliceMut;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;

use keyhole_tests::{DirEntry, EBADF, Errno, FileStat, FsStat, ProbeRequest, ProbeResponse};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{
    self as rfs, Access, AtFlags, CWD, FallocateFlags, FileType, FlockOperation, Mode, OFlags,
    RawDir, RenameFlags, SeekFrom, StatxFlags, Timestamps, XattrFlags, inotify,
};
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::process::{Gid, Uid};
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::raw::{self, Map};
use crate::state::State;

type CallResult = Result<ProbeResponse, Errno>;

fn errno(error: rustix::io::Errno) -> Errno {
    Errno(error.raw_os_error())
}

fn io_errno(error: std::io::Error) -> Errno {
    Errno(error.raw_os_error().unwrap_or(0))
}

fn done(result: rustix::io::Result<()>) -> CallResult {
    result.map(|()| ProbeResponse::Done).map_err(errno)
}

fn io_done(result: std::io::Result<()>) -> CallResult {
    result.map(|()| ProbeResponse::Done).map_err(io_errno)
}

pub(crate) fn perform(state: &mut State, request: ProbeRequest) -> CallResult {
    match request {
        ProbeRequest::Become { .. }
        | ProbeRequest::DropCapabilities
        | ProbeRequest::JoinCgroup(_)
        | ProbeRequest::Unshare(_)
        | ProbeRequest::MountsPrivate
        | ProbeRequest::Bind { .. }
        | ProbeRequest::Remount { .. }
        | ProbeRequest::Chdir(_)
        | ProbeRequest::WriteFile(..)
        | ProbeRequest::Run(..) => configure_process(request),
        ProbeRequest::Forked(request) => {
            raw::forked(move || perform(state, *request).unwrap_or_else(ProbeResponse::Failed))
        }
        ProbeRequest::Threaded(request) => std::thread::scope(|scope| {
            let thread = scope.spawn(|| perform(&mut State::default(), *request));
            thread.join().expect("the thread answers")
        }),
        ProbeRequest::Mmap(fd, len, prot, flags) => {
            let map = Map::new(state.fd(fd)?, len, prot, flags)?;
            Ok(ProbeResponse::Number(state.insert_map(map)))
        }
        ProbeRequest::Peek(map, offset, len) => {
            let map = state.map(map);
            raw::forked(|| ProbeResponse::Bytes(map.peek(offset, len)))
        }
        ProbeRequest::Poke(map, offset, byte) => {
            state.map(map).poke(offset, byte);
            Ok(ProbeResponse::Done)
        }
        ProbeRequest::Listen(_)
        | ProbeRequest::SendFd(..)
        | ProbeRequest::ReceiveFd
        | ProbeRequest::Watch(..)
        | ProbeRequest::Events(..) => handle_ipc(state, request),
        ProbeRequest::Stat(..)
        | ProbeRequest::Statx(_)
        | ProbeRequest::Access(..)
        | ProbeRequest::ListXattr(_)
        | ProbeRequest::GetXattr(..)
        | ProbeRequest::Statfs(_)
        | ProbeRequest::NameToHandle(_)
        | ProbeRequest::Readlink(_)
        | ProbeRequest::List(_)
        | ProbeRequest::Slurp(_) => query_path(request),
        ProbeRequest::Open { .. }
        | ProbeRequest::Close(_)
        | ProbeRequest::Dup(_)
        | ProbeRequest::Read(..)
        | ProbeRequest::Pread(..)
        | ProbeRequest::Readv(..)
        | ProbeRequest::Seek(..)
        | ProbeRequest::Sendfile(..)
        | ProbeRequest::Splice(..)
        | ProbeRequest::Poll(_)
        | ProbeRequest::Flock(..)
        | ProbeRequest::Fstat(_)
        | ProbeRequest::Getdents(..) => query_fd(state, request),
        _ => mutate(state, request),
    }
}

/// Handles the requests that change the process itself, or something outside the mount.
fn configure_process(request: ProbeRequest) -> CallResult {
    match request {
        ProbeRequest::Become { uid, gid, groups } => {
            let groups: Vec<Gid> = groups.into_iter().map(Gid::from_raw).collect();
            let uid = Uid::from_raw(uid);
            let gid = Gid::from_raw(gid);
            rustix::thread::set_thread_groups(&groups).map_err(errno)?;
            rustix::thread::set_thread_res_gid(gid, gid, gid).map_err(errno)?;
            done(rustix::thread::set_thread_res_uid(uid, uid, uid))
        }
        ProbeRequest::DropCapabilities => {
            let none = CapabilitySet::empty();
            let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
            done(rustix::thread::set_capabilities(None, sets))
        }
        ProbeRequest::JoinCgroup(path) => io_done(std::fs::write(path.join("cgroup.procs"), "0")),
        ProbeRequest::Unshare(bits) => raw::unshare(bits).map(|()| ProbeResponse::Done),
        ProbeRequest::MountsPrivate => done(rustix::mount::mount_change(
            "/",
            MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
        )),
        ProbeRequest::Bind { from, to } => done(rustix::mount::mount_bind(from, to)),
        ProbeRequest::Remount { at, flags } => {
            let flags = MountFlags::from_bits_retain(flags as u32) | MountFlags::BIND;
            done(rustix::mount::mount_remount(at, flags, ""))
        }
        ProbeRequest::Chdir(path) => done(rustix::process::chdir(path)),
        ProbeRequest::WriteFile(path, bytes) => io_done(std::fs::write(path, bytes)),
        ProbeRequest::Run(program, args) => {
            let output = Command::new(program).args(args).output().map_err(io_errno)?;
            Ok(ProbeResponse::Exited(output.status.code().unwrap_or(-1), output.stdout))
        }
        other => unreachable!("{other:?} is done elsewhere"),
    }
}

/// Handles the requests that need only a path and change nothing.
fn query_path(request: ProbeRequest) -> CallResult {
    match request {
        ProbeRequest::Slurp(path) => {
            std::fs::read(path).map(ProbeResponse::Bytes).map_err(io_errno)
        }
        ProbeRequest::Stat(path, follow) => {
            let flags = if follow { AtFlags::empty() } else { AtFlags::SYMLINK_NOFOLLOW };
            let stat = rfs::statat(CWD, path, flags).map_err(errno)?;
            Ok(ProbeResponse::Stat(file_stat(&stat)))
        }
        ProbeRequest::Statx(path) => {
            let all = StatxFlags::BASIC_STATS | StatxFlags::BTIME | StatxFlags::MNT_ID;
            let statx = rfs::statx(CWD, path, AtFlags::empty(), all).map_err(errno)?;
            Ok(ProbeResponse::Statx(statx.stx_mask, statx.stx_attributes.bits()))
        }
        ProbeRequest::Access(path, mode) => {
            let access = Access::from_bits_retain(mode);
            done(rfs::accessat(CWD, path, access, AtFlags::EACCESS))
        }
        ProbeRequest::ListXattr(path) => {
            let mut names = vec![0; 4096];
            let len = rfs::listxattr(path, &mut names[..]).map_err(errno)?;
            names.truncate(len);
            Ok(ProbeResponse::Bytes(names))
        }
        ProbeRequest::GetXattr(path, name, size) => get_xattr(&path, &name, size),
        ProbeRequest::Statfs(path) => {
            let stat = rfs::statfs(path).map_err(errno)?;
            Ok(ProbeResponse::Statfs(FsStat {
                magic: stat.f_type,
                counts: [stat.f_blocks, stat.f_bfree, stat.f_bavail, stat.f_files, stat.f_ffree],
                block_size: stat.f_bsize,
                name_max: stat.f_namelen,
                flags: stat.f_flags as u64,
            }))
        }
        ProbeRequest::NameToHandle(path) => {
            raw::name_to_handle(&path).map(|()| ProbeResponse::Done)
        }
        ProbeRequest::Readlink(path) => {
            let link = rfs::readlinkat(CWD, path, Vec::new()).map_err(errno)?;
            Ok(ProbeResponse::Bytes(link.into_bytes()))
        }
        ProbeRequest::List(path) => {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let dir = rfs::openat(CWD, path, flags, Mode::empty()).map_err(errno)?;
            let mut all = Vec::new();
            loop {
                let batch = entries(&dir, 64 * 1024)?;
                if batch.is_empty() {
                    return Ok(ProbeResponse::Entries(all));
                }
                all.extend(batch);
            }
        }
        other => unreachable!("{other:?} is done elsewhere"),
    }
}

fn get_xattr(path: &Path, name: &str, size: usize) -> CallResult {
    if size == 0 {
        let len = rfs::getxattr_query(path, name).map_err(errno)?;
        return Ok(ProbeResponse::Number(len as i64));
    }
    let mut value = vec![0; size];
    let len = rfs::getxattr(path, name, &mut value[..]).map_err(errno)?;
    value.truncate(len);
    Ok(ProbeResponse::Bytes(value))
}

fn file_stat(stat: &rfs::Stat) -> FileStat {
    let time = |seconds: i64, nanos: u64| i128::from(seconds) * 1_000_000_000 + i128::from(nanos);
    FileStat {
        dev: stat.st_dev,
        ino: stat.st_ino,
        mode: stat.st_mode,
        // The widths of this field and of `st_blksize` depend on the architecture.
        nlink: stat.st_nlink as _,
        uid: stat.st_uid,
        gid: stat.st_gid,
        size: stat.st_size,
        blocks: stat.st_blocks,
        block_size: stat.st_blksize as _,
        times: [
            time(stat.st_atime, stat.st_atime_nsec),
            time(stat.st_mtime, stat.st_mtime_nsec),
            time(stat.st_ctime, stat.st_ctime_nsec),
        ],
    }
}

fn entries(dir: impl AsFd, size: usize) -> Result<Vec<DirEntry>, Errno> {
    let mut buffer = vec![MaybeUninit::uninit(); size];
    let mut raw = RawDir::new(dir, &mut buffer);
    let mut found = Vec::new();
    while let Some(entry) = raw.next() {
        let entry = entry.map_err(errno)?;
        found.push(DirEntry {
            name: entry.file_name().to_string_lossy().into_owned(),
            ino: entry.ino(),
            is_dir: entry.file_type() == FileType::Directory,
            offset: entry.next_entry_cookie() as i64,
        });
        if raw.is_buffer_empty() {
            break;
        }
    }
    Ok(found)
}

/// Handles the requests that need a descriptor and change nothing.
fn query_fd(state: &mut State, request: ProbeRequest) -> CallResult {
    match request {
        ProbeRequest::Open { dir, path, flags } => {
            let flags = OFlags::from_bits_retain(flags as u32) | OFlags::CLOEXEC;
            let mode = Mode::from_bits_retain(0o600);
            let fd = match dir {
                Some(dir) => rfs::openat(state.fd(dir)?, path, flags, mode),
                None => rfs::openat(CWD, path, flags, mode),
            };
            Ok(ProbeResponse::Number(state.insert_fd(fd.map_err(errno)?)))
        }
        ProbeRequest::Close(fd) => state.close(fd).map(|()| ProbeResponse::Done),
        ProbeRequest::Dup(fd) => {
            let second = raw::dup(state.fd(fd)?)?;
            Ok(ProbeResponse::Number(state.insert_fd(second)))
        }
        ProbeRequest::Read(fd, len) => {
            let mut bytes = vec![0; len];
            let got = rustix::io::read(state.fd(fd)?, &mut bytes).map_err(errno)?;
            bytes.truncate(got);
            Ok(ProbeResponse::Bytes(bytes))
        }
        ProbeRequest::Pread(fd, len, offset) => {
            let mut bytes = vec![0; len];
            let got = rustix::io::pread(state.fd(fd)?, &mut bytes, offset).map_err(errno)?;
            bytes.truncate(got);
            Ok(ProbeResponse::Bytes(bytes))
        }
        ProbeRequest::Readv(fd, sizes) => {
            let mut parts: Vec<Vec<u8>> = sizes.into_iter().map(|size| vec![0; size]).collect();
            let mut slices: Vec<_> = parts.iter_mut().map(|part| IoSliceMut::new(part)).collect();
            let got = rustix::io::readv(state.fd(fd)?, &mut slices).map_err(errno)?;
            let mut bytes = parts.concat();
            bytes.truncate(got);
            Ok(ProbeResponse::Bytes(bytes))
        }
        ProbeRequest::Seek(fd, offset, whence) => {
            let to = match whence {
                libc::SEEK_SET => SeekFrom::Start(offset as u64),
                libc::SEEK_CUR => SeekFrom::Current(offset),
                libc::SEEK_END => SeekFrom::End(offset),
                libc::SEEK_DATA => SeekFrom::Data(offset as u64),
                _ => SeekFrom::Hole(offset as u64),
            };
            let at = rfs::seek(state.fd(fd)?, to).map_err(errno)?;
            Ok(ProbeResponse::Number(at as i64))
        }
        ProbeRequest::Sendfile(fd, len) => {
            let (reader, writer) = std::io::pipe().map_err(io_errno)?;
            let sent = rfs::sendfile(&writer, state.fd(fd)?, None, len).map_err(errno)?;
            raw::drain(reader, sent).map(ProbeResponse::Bytes)
        }
        ProbeRequest::Splice(fd, len) => raw::splice(state.fd(fd)?, len).map(ProbeResponse::Bytes),
        ProbeRequest::Poll(fd) => {
            let fd = state.fd(fd)?;
            let mut polled = [PollFd::from_borrowed_fd(fd, PollFlags::IN | PollFlags::PRI)];
            rustix::event::poll(&mut polled, Some(&Timespec::default())).map_err(errno)?;
            Ok(ProbeResponse::Number(i64::from(polled[0].revents().bits())))
        }
        ProbeRequest::Flock(fd, bits) => {
            let operation = match bits {
                libc::LOCK_SH => FlockOperation::NonBlockingLockShared,
                libc::LOCK_EX => FlockOperation::NonBlockingLockExclusive,
                _ => FlockOperation::Unlock,
            };
            done(rfs::flock(state.fd(fd)?, operation))
        }
        ProbeRequest::Fstat(fd) => {
            let stat = rfs::fstat(state.fd(fd)?).map_err(errno)?;
            Ok(ProbeResponse::Stat(file_stat(&stat)))
        }
        ProbeRequest::Getdents(fd, size) => {
            entries(state.fd(fd)?, size).map(ProbeResponse::Entries)
        }
        other => unreachable!("{other:?} is done elsewhere"),
    }
}

/// Handles the requests that would change something in the mount.
fn mutate(state: &mut State, request: ProbeRequest) -> CallResult {
    let mode = Mode::from_bits_retain;
    match request {
        ProbeRequest::Write(fd, bytes) => {
            let wrote = rustix::io::write(state.fd(fd)?, &bytes).map_err(errno)?;
            Ok(ProbeResponse::Number(wrote as i64))
        }
        ProbeRequest::Truncate(path, len) => {
            raw::truncate(&path, len).map(|()| ProbeResponse::Done)
        }
        ProbeRequest::Ftruncate(fd, len) => done(rfs::ftruncate(state.fd(fd)?, len)),
        ProbeRequest::Fallocate(fd) => {
            done(rfs::fallocate(state.fd(fd)?, FallocateFlags::empty(), 0, 10))
        }
        ProbeRequest::CopyRange(from, to) => {
            let copied = rfs::copy_file_range(state.fd(from)?, None, state.fd(to)?, None, 10);
            Ok(ProbeResponse::Number(copied.map_err(errno)? as i64))
        }
        ProbeRequest::Chmod(path, bits) => {
            done(rfs::chmodat(CWD, path, mode(bits), AtFlags::empty()))
        }
        ProbeRequest::Fchmod(fd, bits) => done(rfs::fchmod(state.fd(fd)?, mode(bits))),
        ProbeRequest::Chown(path, uid, gid) => {
            let uid = Some(Uid::from_raw(uid));
            let gid = Some(Gid::from_raw(gid));
            done(rfs::chownat(CWD, path, uid, gid, AtFlags::empty()))
        }
        ProbeRequest::Touch(path) => {
            let now = Timespec { tv_sec: 0, tv_nsec: rfs::UTIME_NOW };
            let times = Timestamps { last_access: now, last_modification: now };
            done(rfs::utimensat(CWD, path, &times, AtFlags::empty()))
        }
        ProbeRequest::Mkdir(path) => done(rfs::mkdirat(CWD, path, mode(0o755))),
        ProbeRequest::Rmdir(path) => done(rfs::unlinkat(CWD, path, AtFlags::REMOVEDIR)),
        ProbeRequest::Unlink(path) => done(rfs::unlinkat(CWD, path, AtFlags::empty())),
        ProbeRequest::Rename(from, to, flags) => {
            let flags = RenameFlags::from_bits_retain(flags);
            done(rfs::renameat_with(CWD, from, CWD, to, flags))
        }
        ProbeRequest::Link(from, to) => done(rfs::linkat(CWD, from, CWD, to, AtFlags::empty())),
        ProbeRequest::Symlink(target, name) => done(rfs::symlinkat(target, CWD, name)),
        ProbeRequest::Mkfifo(path) => done(rfs::mknodat(CWD, path, FileType::Fifo, mode(0o600), 0)),
        ProbeRequest::BindSocket(path) => io_done(UnixListener::bind(path).map(drop)),
        ProbeRequest::SetXattr(path, name) => {
            done(rfs::setxattr(path, name, b"x", XattrFlags::empty()))
        }
        ProbeRequest::RemoveXattr(path, name) => done(rfs::removexattr(path, name)),
        ProbeRequest::GetFlags(fd) => {
            raw::flags_ioctl(state.fd(fd)?, false).map(ProbeResponse::Number)
        }
        ProbeRequest::SetFlags(fd) => {
            raw::flags_ioctl(state.fd(fd)?, true).map(ProbeResponse::Number)
        }
        other => unreachable!("{other:?} is done elsewhere"),
    }
}

/// Handles the requests that pass descriptors between processes, and those for inotify.
fn handle_ipc(state: &mut State, request: ProbeRequest) -> CallResult {
    match request {
        ProbeRequest::Listen(path) => {
            state.listener = Some(UnixListener::bind(path).map_err(io_errno)?);
            Ok(ProbeResponse::Done)
        }
        ProbeRequest::SendFd(path, fd) => {
            let socket = UnixStream::connect(path).map_err(io_errno)?;
            raw::send_fd(&socket, state.fd(fd)?).map(|()| ProbeResponse::Done)
        }
        ProbeRequest::ReceiveFd => {
            let listener = state.listener.as_ref().ok_or(EBADF)?;
            let (socket, _) = listener.accept().map_err(io_errno)?;
            let fd = raw::receive_fd(&socket)?;
            Ok(ProbeResponse::Number(state.insert_fd(fd)))
        }
        ProbeRequest::Watch(path, bits) => {
            let flags = inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC;
            let watcher = inotify::init(flags).map_err(errno)?;
            let bits = inotify::WatchFlags::from_bits_retain(bits);
            inotify::add_watch(&watcher, path, bits).map_err(errno)?;
            Ok(ProbeResponse::Number(state.insert_fd(watcher)))
        }
        ProbeRequest::Events(watcher, millis) => {
            let watcher = state.fd(watcher)?;
            let limit = Timespec {
                tv_sec: i64::from(millis / 1000),
                tv_nsec: i64::from(millis % 1000) * 1_000_000,
            };
            let mut polled = [PollFd::from_borrowed_fd(watcher, PollFlags::IN)];
            if rustix::event::poll(&mut polled, Some(&limit)).map_err(errno)? == 0 {
                return Ok(ProbeResponse::Events(Vec::new()));
            }
            let mut buffer = [MaybeUninit::uninit(); 8192];
            let mut reader = inotify::Reader::new(watcher, &mut buffer);
            let mut events = Vec::new();
            // The descriptor does not block. So the loop ends with EAGAIN when there are no more
            // events.
            while let Ok(event) = reader.next() {
                let name = event.file_name().map(|name| name.to_string_lossy().into_owned());
                events.push((event.events().bits(), name.unwrap_or_default()));
            }
            Ok(ProbeResponse::Events(events))
        }
        other => unreachable!("{other:?} is done elsewhere"),
    }
}
