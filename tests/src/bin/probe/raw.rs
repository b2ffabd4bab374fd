//! System calls that have no safe wrapper, such as mmap, fork, truncate by path and sendmsg.

#![expect(unsafe_code, reason = "raw system calls; each block says why it is sound")]

use std::ffi::CString;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use keyhole_tests::{Errno, ProbeResponse};

/// A memory mapping. It is used only through raw pointers, and never as a slice, because its pages
/// may disappear at any time.
pub(crate) struct Map {
    at: *mut u8,
    len: usize,
}

fn last_errno() -> Errno {
    Errno(std::io::Error::last_os_error().raw_os_error().unwrap_or(0))
}

fn c_path(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).expect("test paths have no NUL")
}

impl Map {
    pub(crate) fn new(
        fd: BorrowedFd<'_>,
        len: usize,
        prot: i32,
        flags: i32,
    ) -> Result<Self, Errno> {
        // SAFETY: the kernel chooses the address of the new mapping, so it overlaps no memory in
        // use.
        let at = unsafe { libc::mmap(std::ptr::null_mut(), len, prot, flags, fd.as_raw_fd(), 0) };
        if at == libc::MAP_FAILED { Err(last_errno()) } else { Ok(Self { at: at.cast(), len }) }
    }

    /// Copies bytes out of the mapping. A page that cannot be loaded raises SIGBUS.
    pub(crate) fn peek(&self, offset: usize, len: usize) -> Vec<u8> {
        assert!(offset + len <= self.len, "inside the map");
        // SAFETY: the bytes are inside the mapping, which lives until `Drop`. The read is volatile,
        // because another process may change the bytes.
        (offset..offset + len).map(|at| unsafe { self.at.add(at).read_volatile() }).collect()
    }

    pub(crate) fn poke(&mut self, offset: usize, byte: u8) {
        assert!(offset < self.len, "inside the map");
        // SAFETY: as in `peek`. A test writes only to mappings that it made writable.
        unsafe { self.at.add(offset).write_volatile(byte) };
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: this is our own mapping, and nothing uses it after this.
        unsafe { libc::munmap(self.at.cast(), self.len) };
    }
}

/// Runs `work` in a forked child and returns its answer. The child is a copy of a process with one
/// thread, so it may run any code.
pub(crate) fn forked(work: impl FnOnce() -> ProbeResponse) -> Result<ProbeResponse, Errno> {
    let (mut reader, mut writer) = std::io::pipe().map_err(|_| last_errno())?;
    // SAFETY: this process has one thread, so no other thread can hold a lock at the fork.
    let pid = unsafe { libc::fork() };
    if pid < 0 {
        return Err(last_errno());
    }
    if pid == 0 {
        let response = serde_json::to_vec(&work()).expect("an answer is plain data");
        let written = writer.write_all(&response);
        // SAFETY: `_exit` runs no cleanup, so the child flushes and drops nothing of the parent's.
        unsafe { libc::_exit(i32::from(written.is_err())) };
    }
    drop(writer);
    let mut response = Vec::new();
    reader.read_to_end(&mut response).map_err(|_| last_errno())?;
    let mut status = 0;
    // SAFETY: waits for our own child. The status is written to a local variable.
    unsafe { libc::waitpid(pid, &raw mut status, 0) };
    if libc::WIFSIGNALED(status) {
        return Ok(ProbeResponse::Signal(libc::WTERMSIG(status)));
    }
    Ok(serde_json::from_slice(&response).expect("a child that was not killed answers"))
}

/// unshare(2).
pub(crate) fn unshare(bits: u32) -> Result<(), Errno> {
    // SAFETY: tests unshare only namespaces. The descriptor table and the memory stay shared.
    if unsafe { libc::unshare(bits as i32) } < 0 { Err(last_errno()) } else { Ok(()) }
}

/// truncate(2).
pub(crate) fn truncate(path: &Path, len: u64) -> Result<(), Errno> {
    let path = c_path(path);
    // SAFETY: a NUL-terminated path that outlives the call.
    let result = unsafe { libc::truncate(path.as_ptr(), len as libc::off_t) };
    if result < 0 { Err(last_errno()) } else { Ok(()) }
}

/// name_to_handle_at(2). Returns only whether the file system supports file handles.
pub(crate) fn name_to_handle(path: &Path) -> Result<(), Errno> {
    #[repr(C)]
    struct Handle {
        bytes: u32,
        kind: i32,
        data: [u8; 128],
    }
    let path = c_path(path);
    let mut handle = Handle { bytes: 128, kind: 0, data: [0; 128] };
    let mut mount_id = 0i32;
    // SAFETY: the kernel writes at most `bytes` bytes into `data`, and the id of the mount. Both
    // outlive the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_name_to_handle_at,
            libc::AT_FDCWD,
            path.as_ptr(),
            &raw mut handle,
            &raw mut mount_id,
            0,
        )
    };
    if result < 0 { Err(last_errno()) } else { Ok(()) }
}

/// ioctl FS_IOC_SETFLAGS with no flag, or FS_IOC_GETFLAGS.
pub(crate) fn flags_ioctl(fd: BorrowedFd<'_>, set: bool) -> Result<i64, Errno> {
    let mut flags: libc::c_long = 0;
    let request = if set { libc::FS_IOC_SETFLAGS } else { libc::FS_IOC_GETFLAGS };
    // SAFETY: both requests read or write one long at most, and `flags` outlives the call.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), request, &raw mut flags) };
    if result < 0 { Err(last_errno()) } else { Ok(flags) }
}

/// A second descriptor of the same open file.
pub(crate) fn dup(fd: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    fd.try_clone_to_owned().map_err(|_| last_errno())
}

/// Sends one descriptor over a connected socket.
pub(crate) fn send_fd(socket: &impl AsRawFd, fd: BorrowedFd<'_>) -> Result<(), Errno> {
    let mut byte = [0u8; 1];
    let mut space = [0usize; 8];
    let mut iov = libc::iovec { iov_base: byte.as_mut_ptr().cast(), iov_len: 1 };
    // SAFETY: an all-zero msghdr is valid, and the pointers set below outlive the call. `space` is
    // aligned, and larger than a control message with one descriptor.
    let sent = unsafe {
        let mut message: libc::msghdr = std::mem::zeroed();
        message.msg_iov = &raw mut iov;
        message.msg_iovlen = 1;
        message.msg_control = space.as_mut_ptr().cast();
        message.msg_controllen = libc::CMSG_SPACE(4) as usize;
        let control = libc::CMSG_FIRSTHDR(&raw const message);
        (*control).cmsg_level = libc::SOL_SOCKET;
        (*control).cmsg_type = libc::SCM_RIGHTS;
        (*control).cmsg_len = libc::CMSG_LEN(4) as usize;
        libc::CMSG_DATA(control).cast::<i32>().write_unaligned(fd.as_raw_fd());
        libc::sendmsg(socket.as_raw_fd(), &raw const message, 0)
    };
    if sent < 0 { Err(last_errno()) } else { Ok(()) }
}

/// Receives one descriptor from a connected socket.
pub(crate) fn receive_fd(socket: &impl AsRawFd) -> Result<OwnedFd, Errno> {
    let mut byte = [0u8; 1];
    let mut space = [0usize; 8];
    let mut iov = libc::iovec { iov_base: byte.as_mut_ptr().cast(), iov_len: 1 };
    // SAFETY: as in `send_fd`. The kernel has made the received descriptor for this process, and
    // nothing else owns it.
    unsafe {
        let mut message: libc::msghdr = std::mem::zeroed();
        message.msg_iov = &raw mut iov;
        message.msg_iovlen = 1;
        message.msg_control = space.as_mut_ptr().cast();
        message.msg_controllen = std::mem::size_of_val(&space);
        if libc::recvmsg(socket.as_raw_fd(), &raw mut message, 0) < 0 {
            return Err(last_errno());
        }
        let control = libc::CMSG_FIRSTHDR(&raw const message);
        assert!(!control.is_null(), "a descriptor came with the byte");
        Ok(OwnedFd::from_raw_fd(libc::CMSG_DATA(control).cast::<i32>().read_unaligned()))
    }
}

/// Reads `len` bytes that are already in the pipe.
pub(crate) fn drain(mut pipe: impl Read, len: usize) -> Result<Vec<u8>, Errno> {
    let mut bytes = vec![0; len];
    pipe.read_exact(&mut bytes).map_err(|_| last_errno())?;
    Ok(bytes)
}

/// splice(2) into a new pipe, whose content is returned.
pub(crate) fn splice(fd: BorrowedFd<'_>, len: usize) -> Result<Vec<u8>, Errno> {
    let (reader, writer) = std::io::pipe().map_err(|_| last_errno())?;
    let null = std::ptr::null_mut();
    // SAFETY: no offsets are given, and both descriptors are open.
    let moved = unsafe { libc::splice(fd.as_raw_fd(), null, writer.as_raw_fd(), null, len, 0) };
    if moved < 0 {
        Err(last_errno())
    } else {
        drain(File::from(OwnedFd::from(reader)), moved as usize)
    }
}
