//! Passes named descriptors over a unix socket (`SCM_RIGHTS`): from a supervisor to its keeper, and
//! from one keeper to the next.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};

/// A supervisor has about a dozen descriptors.
const MAX_FDS: usize = 32;

pub(super) type OwnedFds = Vec<(String, OwnedFd)>;

/// Sends descriptors in one message. Each name ends with a colon, and an extra colon ensures that
/// the payload is never empty.
pub(super) fn send(socket: impl AsFd, named_fds: &[(String, BorrowedFd<'_>)]) -> io::Result<()> {
    let names: String =
        named_fds.iter().map(|(name, _)| format!("{name}:")).chain([":".to_owned()]).collect();
    let fds: Vec<BorrowedFd<'_>> = named_fds.iter().map(|(_, fd)| *fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(&fds)) {
        return Err(io::Error::other("there are too many descriptors"));
    }
    rustix::net::sendmsg(
        socket,
        &[IoSlice::new(names.as_bytes())],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

/// Receives descriptors. Returns `None` if the other end is closed.
pub(super) fn receive(socket: &UnixStream) -> io::Result<Option<OwnedFds>> {
    let mut names = [0; 4096];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let length = rustix::net::recvmsg(
        socket,
        &mut [IoSliceMut::new(&mut names)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?
    .bytes;
    let fds = control.drain().flat_map(|message| match message {
        RecvAncillaryMessage::ScmRights(fds) => fds.collect(),
        _ => Vec::new(),
    });
    let names = String::from_utf8_lossy(&names[..length]);
    Ok((length > 0).then(|| names.split(':').map(str::to_owned).zip(fds).collect()))
}
