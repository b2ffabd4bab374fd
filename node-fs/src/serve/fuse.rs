//! Answers the kernel's FUSE requests: identifies the caller, asks the view what this caller may
//! see, and sends the reply.
//!
//! The crate `keyhole-view` has the rules about who sees what, and also the errno values.
//! Invariant: only LOOKUP, READLINK, OPENDIR, OPEN and xattr requests give access. The caller of such a
//! request waits for the reply. So no other thread can have the caller's thread id yet. READ needs
//! only an open handle. A LOOKUP is never delayed, because all callers that look up the same name
//! would wait too. Processes whose task has no files yet wait in GETATTR.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, IoctlFlags, KernelConfig, LockOwner, Mode, OpenFlags, Owner,
    PollEvents, PollNotifier, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyOpen, ReplyPoll, ReplyStatfs,
    ReplyStatx, ReplyWrite, ReplyXattr, Request, SecurityContext, SetAttr, StatxMask, WriteFlags,
    XattrFlags,
};
use keyhole_domain::TaskId;
use keyhole_view::{GENERATION, Ino, LookupEntry, StatFs, XattrAnswer, is_setup_process};

use crate::kernel::handover;
use crate::kernel::processes::read_text;
use crate::memory::resend_counts::{ResendCounts, ResendVerdict};
use crate::process::meter::RequestMeter;
use crate::serve::containers::VolumeUsers;
use crate::serve::convert::{attributes, errno, file_type};
use crate::serve::mounter::Mounter;
use crate::serve::open::{FileOpener, OpenRequest, internal};
use crate::serve::published_view::PublishedView;
use crate::serve::waiting::{HeldRequest, WaitingRequests};

/// The filesystem of a node.
pub struct SecretsFilesystem {
    published_view: Arc<PublishedView>,
    containers: Arc<VolumeUsers>,
    mounter: Arc<Mounter>,
    meter: Arc<RequestMeter>,
    resend_counts: ResendCounts,
    waiting: Arc<WaitingRequests>,
    opener: Arc<FileOpener>,
}

impl SecretsFilesystem {
    /// Serves `published_view`, and identifies callers through `containers`. `mounter` may do more
    /// than other callers.
    pub fn new(
        published_view: Arc<PublishedView>,
        containers: Arc<VolumeUsers>,
        mounter: Arc<Mounter>,
        meter: Arc<RequestMeter>,
        resend_counts: ResendCounts,
        waiting: Arc<WaitingRequests>,
        opener: Arc<FileOpener>,
    ) -> Self {
        Self { published_view, containers, mounter, meter, resend_counts, waiting, opener }
    }

    /// Runs a request's handler. A request that has killed too many workers gets `EIO` instead.
    fn answer<T>(
        &self,
        request: &Request,
        handler: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        match self.resend_counts.check(request.request_id().0) {
            ResendVerdict::Serve => handler(),
            ResendVerdict::GiveUp => Err(Errno::EIO),
        }
    }

    fn caller(&self, request: &Request) -> Result<Option<TaskId>, Errno> {
        self.containers.callers().task_of(request.pid()).map_err(internal("identify a caller"))
    }

    /// The task whose files this caller may read, at this inode. If the caller is in a container
    /// that has a volume, also returns the container's cgroup.
    fn reader(
        &self,
        request: &Request,
        ino: Ino,
    ) -> Result<(Option<TaskId>, Option<Arc<str>>), Errno> {
        let view = self.published_view.view();
        let Some(volume) = view.volume_of(ino) else {
            return Ok((self.caller(request)?, None));
        };
        let container = self.containers.admit(request.pid(), volume, view.pod_of(volume));
        let container = container.map_err(internal("identify a container"))?;
        Ok((container.is_some().then_some(volume), container))
    }

    /// The task for whose files this caller has to wait before it enters or lists a directory.
    fn awaited_task(&self, request: &Request, directory: Ino) -> Result<Option<TaskId>, Errno> {
        if !self.published_view.view().may_block_on(directory)
            || self.mounter.is_caller(request.pid())
        {
            return Ok(None);
        }
        let (task, _) = self.reader(request, directory)?;
        // Load the view again: the files may have arrived meanwhile.
        let view = self.published_view.view();
        Ok(task.filter(|task| {
            view.is_awaited(*task)
                && !read_text(request.pid(), "comm").is_ok_and(|name| is_setup_process(&name))
        }))
    }

    fn find_entry(
        &self,
        request: &Request,
        parent: Ino,
        name: &OsStr,
    ) -> Result<LookupEntry, Errno> {
        let name = name.as_bytes();
        let is_mounter = self.mounter.is_caller(request.pid());
        let caller = if is_mounter { None } else { self.caller(request)? };
        let lookup = || {
            let view = self.published_view.view();
            let found = if is_mounter {
                self.mounter.lookup(&view, parent, name)
            } else {
                view.lookup(caller, parent, name)
            };
            found.map_err(errno)
        };
        let mut entry = lookup()?;
        loop {
            let ino = entry.attr.ino;
            self.published_view.hold(ino).map_err(internal("count a lookup"))?;
            // From here on, the inode is counted as used, so it cannot be dropped. But it may have
            // been dropped just before it was counted. So look up the name again. If the name now
            // leads to a newer inode, repeat these steps with the newer one.
            match lookup() {
                Ok(again) if again.attr.ino == ino => return Ok(entry),
                newer => {
                    self.published_view.release(ino, 1);
                    entry = newer?;
                }
            }
        }
    }

    /// Whether this is the mounter, changing a name that it was asked to change. The view has
    /// already changed, so there is nothing else to do.
    fn may_rename(
        &self,
        request: &Request,
        parent: INodeNo,
        from: Option<&OsStr>,
        to: &OsStr,
    ) -> bool {
        let from = match from.map(OsStr::to_str) {
            Some(None) => return false,
            from => from.flatten(),
        };
        self.mounter.is_caller(request.pid())
            && to.to_str().is_some_and(|to| self.mounter.may_rename(Ino(parent.0), from, to))
    }

    fn open_directory(&self, request: &Request, ino: Ino) -> Result<(), Errno> {
        let caller = self.caller(request)?;
        self.opener
            .with_handle(ino, || self.published_view.view().opendir(caller, ino).map_err(errno))
    }

    fn close(&self, request: &Request, ino: INodeNo, reply: ReplyEmpty) {
        match self.answer(request, || Ok(())) {
            Ok(()) => self.published_view.close(Ino(ino.0), || reply.ok()),
            Err(errno) => reply.error(errno),
        }
    }
}

fn reply_xattr(answer: Result<XattrAnswer, Errno>, reply: ReplyXattr) {
    match answer {
        Ok(XattrAnswer::Size(size)) => reply.size(size),
        Ok(XattrAnswer::Data(data)) => reply.data(&data),
        Err(errno) => reply.error(errno),
    }
}

impl Filesystem for SecretsFilesystem {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        handover::request_features(config);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let _serving = self.meter.serving();
        match self.answer(request, || self.find_entry(request, Ino(parent.0), name)) {
            Ok(LookupEntry { attr, name_ttl }) => reply.entry_with_ttls(
                &attr.ttl,
                &name_ttl,
                &attributes(&attr),
                Generation(GENERATION),
            ),
            Err(errno) => reply.error(errno),
        }
    }

    fn forget(&self, _: &Request, ino: INodeNo, count: u64) {
        let _serving = self.meter.serving();
        if Ino(ino.0) != Ino::ROOT {
            self.published_view.release(Ino(ino.0), count);
        }
    }

    fn getattr(&self, request: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let _serving = self.meter.serving();
        let ino = Ino(ino.0);
        let found = self.answer(request, || match self.awaited_task(request, ino)? {
            Some(task) => Ok(Err(task)),
            None => self.published_view.view().attr(ino).map(Ok).map_err(errno),
        });
        match found {
            Ok(Ok(attr)) => reply.attr(&attr.ttl, &attributes(&attr)),
            Ok(Err(task)) => {
                self.resend_counts.forget(request.request_id().0);
                self.waiting.hold(HeldRequest { task, ino, tid: request.pid(), reply });
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let _serving = self.meter.serving();
        let ino = Ino(ino.0);
        let (task, container) = match self.answer(request, || self.reader(request, ino)) {
            Ok(reader) => reader,
            Err(errno) => return reply.error(errno),
        };
        let (tid, uid) = (request.pid(), request.uid());
        let open = OpenRequest { ino, flags, tid, uid, task, container, reply };
        if let Some(undecided) = self.opener.try_answer(open) {
            self.resend_counts.forget(request.request_id().0);
            self.waiting.opens.hold(undecided);
        }
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _serving = self.meter.serving();
        let value = self.answer(request, || {
            let key = self.published_view.view().value_for_read(Ino(ino.0)).map_err(errno)?;
            self.published_view.values().open(&key).or_else(|error| {
                // During this read, the file may have been revoked and its value dropped. In this
                // case, return the error for a revoked file.
                self.published_view.view().value_for_read(Ino(ino.0)).map_err(errno)?;
                tracing::error!(%error, "cannot answer a read");
                Err(Errno::EIO)
            })
        });
        match value {
            Ok(value) => reply.data(value.slice(offset, size)),
            Err(errno) => reply.error(errno),
        }
    }

    fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let _serving = self.meter.serving();
        self.close(request, ino, reply);
    }

    fn opendir(&self, request: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let _serving = self.meter.serving();
        match self.answer(request, || self.open_directory(request, Ino(ino.0))) {
            // The kernel must not cache listings, because different tasks see different names in
            // the root directory.
            Ok(()) => reply.opened(FileHandle(ino.0), FopenFlags::empty()),
            Err(errno) => reply.error(errno),
        }
    }

    fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let _serving = self.meter.serving();
        let filled = self.answer(request, || {
            let caller = self.caller(request)?;
            let view = self.published_view.view();
            for entry in view.readdir(caller, Ino(ino.0), offset) {
                let number = INodeNo(entry.ino.0);
                if reply.add(number, entry.offset, file_type(entry.kind), entry.name) {
                    break;
                }
            }
            Ok(())
        });
        match filled {
            Ok(()) => reply.ok(),
            Err(errno) => reply.error(errno),
        }
    }

    fn releasedir(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let _serving = self.meter.serving();
        self.close(request, ino, reply);
    }

    fn getxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let _serving = self.meter.serving();
        let answer = self.answer(request, || {
            let (caller, _) = self.reader(request, Ino(ino.0))?;
            let view = self.published_view.view();
            view.getxattr(caller, Ino(ino.0), name.as_bytes(), size).map_err(errno)
        });
        reply_xattr(answer, reply);
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let _serving = self.meter.serving();
        let answer = self.answer(request, || {
            let (caller, _) = self.reader(request, Ino(ino.0))?;
            self.published_view.view().listxattr(caller, Ino(ino.0), size).map_err(errno)
        });
        reply_xattr(answer, reply);
    }

    fn statfs(&self, request: &Request, _: INodeNo, reply: ReplyStatfs) {
        let _serving = self.meter.serving();
        match self.answer(request, || Ok(self.published_view.view().statfs())) {
            Ok(StatFs { blocks, files, block_bytes, name_bytes }) => {
                let size = block_bytes;
                reply.statfs(blocks, blocks, blocks, files, files, size, name_bytes, size);
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        let _serving = self.meter.serving();
        let target = self.answer(request, || {
            let caller = self.caller(request)?;
            self.published_view.view().readlink(caller, Ino(ino.0)).map_err(errno)
        });
        match target {
            Ok(target) => reply.data(target.as_bytes()),
            Err(errno) => reply.error(errno),
        }
    }

    /// Rejects every ioctl with `ENOTTY`. Many programs check whether a file that they open is a
    /// terminal. Without this method, each such check would add a line to the log.
    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        _: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    /// After `ENOSYS`, the kernel treats every file as always readable. The default does the same, but
    /// logs a warning.
    fn poll(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: PollEvents,
        _: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    /// After `ENOSYS`, the kernel sends GETATTR instead. As with `poll`, the default logs a warning.
    fn statx(
        &self,
        _: &Request,
        _: INodeNo,
        _: Option<FileHandle>,
        _: StatxMask,
        reply: ReplyStatx,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn access(&self, _: &Request, _: INodeNo, _: AccessFlags, reply: ReplyEmpty) {
        // After this answer, the kernel sends no further ACCESS request. The kernel checks
        // permissions itself, because of the mount option `default_permissions`.
        reply.error(Errno::ENOSYS);
    }

    /// The mounter sets a file's time only to notify watchers, so nothing changes.
    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        _: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        match self.published_view.view().attr(Ino(ino.0)) {
            Ok(attr) if self.mounter.is_caller(request.pid()) => {
                reply.attr(&attr.ttl, &attributes(&attr));
            }
            _ => reply.error(Errno::EROFS),
        }
    }

    fn mknod(
        &self,
        _: &Request,
        _: INodeNo,
        _: &OsStr,
        _: FileType,
        _: Mode,
        _: Mode,
        _: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.error(Errno::EROFS);
    }

    fn mkdir(
        &self,
        _: &Request,
        _: INodeNo,
        _: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.error(Errno::EROFS);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if self.may_rename(request, parent, None, name) {
            reply.ok()
        } else {
            reply.error(Errno::EROFS)
        }
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if self.may_rename(request, parent, None, name) {
            reply.ok()
        } else {
            reply.error(Errno::EROFS)
        }
    }

    fn symlink(
        &self,
        _: &Request,
        _: INodeNo,
        _: &OsStr,
        _: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.error(Errno::EROFS);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if parent == new_parent && self.may_rename(request, parent, Some(name), new_name) {
            reply.ok()
        } else {
            reply.error(Errno::EROFS)
        }
    }

    fn link(&self, _: &Request, _: INodeNo, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        reply.error(Errno::EROFS);
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        reply.error(Errno::EROFS);
    }

    fn create(
        &self,
        _: &Request,
        _: INodeNo,
        _: &OsStr,
        _: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        reply.error(Errno::EROFS);
    }

    fn setxattr(
        &self,
        _: &Request,
        _: INodeNo,
        _: &OsStr,
        _: &[u8],
        _: XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::EROFS);
    }

    fn removexattr(&self, _: &Request, _: INodeNo, _: &OsStr, reply: ReplyEmpty) {
        reply.error(Errno::EROFS);
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: u64,
        _: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::EROFS);
    }

    fn copy_file_range(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: u64,
        _: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        reply.error(Errno::EROFS);
    }
}
