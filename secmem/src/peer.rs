//! The groups of a Unix socket's peer. No safe library exposes them.
#![expect(unsafe_code, reason = "getsockopt")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The supplementary groups that the peer had when it connected (`SO_PEERGROUPS`).
pub fn peer_groups(socket: BorrowedFd<'_>) -> io::Result<Vec<u32>> {
    let mut groups = Vec::<libc::gid_t>::new();
    loop {
        let mut bytes = size_of_val(groups.as_slice()) as libc::socklen_t;
        // SAFETY: the kernel writes at most `bytes` bytes to `groups`, which has this size.
        let result = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &raw mut bytes,
            )
        };
        let error = io::Error::last_os_error();
        // Also after ERANGE, `bytes` is the size of the whole list.
        groups.resize(bytes as usize / size_of::<libc::gid_t>(), 0);
        if result == 0 {
            return Ok(groups);
        }
        if error.raw_os_error() != Some(libc::ERANGE) {
            return Err(error);
        }
        // The buffer was too small. Retry with the resized one.
    }
}
