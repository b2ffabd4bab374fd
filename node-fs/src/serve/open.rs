//! Decides whether an identified caller may open a file, records that, and sends the reply.

use std::io;
use std::sync::Arc;

use fuser::{Errno, FileHandle, FopenFlags, OpenFlags, ReplyOpen};
use keyhole_domain::TaskId;
use keyhole_view::window::Access;
use keyhole_view::{Denial, FileState, Ino, ShownFile};

use crate::serve::caller::CallerResolver;
use crate::serve::convert::errno;
use crate::serve::published_view::PublishedView;
use crate::serve::stale_opens::StaleOpens;
use crate::serve::window_gate::WindowGate;

/// An open of a file, for the audit log.
#[derive(Debug, Clone, Copy)]
pub struct OpenedFile<'a> {
    /// The file, with its task, secret and version.
    pub file: &'a ShownFile,
    /// The id of the thread that opened the file.
    pub tid: u32,
    /// The user id of the thread that opened the file.
    pub uid: u32,
    /// Why the open was refused. `None` if the open was allowed.
    pub refused: Option<Denial>,
    /// The cgroup of the container, if the file is in a volume and the open was allowed.
    pub container: Option<&'a str>,
}

/// A function that is called for each open of a known file, before the kernel gets the reply. It is
/// not called if the open fails with ESTALE, because the kernel repeats such an open.
///
/// The function runs on a thread that answers the kernel. So it must not block, and must not use a
/// path under the mount.
pub type OnOpen = Box<dyn Fn(OpenedFile<'_>) + Send + Sync>;

#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) ino: Ino,
    pub(super) flags: OpenFlags,
    pub(super) tid: u32,
    /// On a filesystem that allows idmapped mounts, requests carry no uid.
    pub(super) uid: Option<u32>,
    /// The caller's task.
    pub(super) task: Option<TaskId>,
    /// The caller's cgroup, if the file is in a volume.
    pub(super) container: Option<Arc<str>>,
    pub(super) reply: ReplyOpen,
}

pub struct FileOpener {
    published_view: Arc<PublishedView>,
    callers: Arc<CallerResolver>,
    stale_opens: StaleOpens,
    on_open: OnOpen,
    window_gate: Option<Arc<WindowGate>>,
}

impl FileOpener {
    /// Without a gate, neither a restart nor a reload opens a window.
    pub fn new(
        published_view: Arc<PublishedView>,
        callers: Arc<CallerResolver>,
        on_open: OnOpen,
        window_gate: Option<Arc<WindowGate>>,
    ) -> Arc<Self> {
        let stale_opens = StaleOpens::default();
        Arc::new(Self { published_view, callers, stale_opens, on_open, window_gate })
    }

    /// Returns the request unanswered if only a reload of the caller's unit could allow it.
    pub(super) fn try_answer(&self, request: OpenRequest) -> Option<OpenRequest> {
        let is_in_window = self.is_in_window(&request);
        if let (Ok(false), Some(gate), Some(task)) = (is_in_window, &self.window_gate, request.task)
            && self.published_view.view().open(request.task, request.ino, request.flags.0).is_ok()
            && gate.unit(task).is_some()
        {
            return Some(request);
        }
        self.reply(request, is_in_window);
        None
    }

    pub(super) fn answer(&self, request: OpenRequest) {
        let is_in_window = self.is_in_window(&request);
        self.reply(request, is_in_window);
    }

    fn reply(&self, request: OpenRequest, is_in_window: Result<bool, Errno>) {
        match self.with_handle(request.ino, || self.open(&request, is_in_window?)) {
            Ok(()) => {
                // The content of an inode never changes, so the kernel may keep its cached pages.
                // Nothing is ever written, so the kernel need not send FLUSH.
                let flags = FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH;
                request.reply.opened(FileHandle(request.ino.0), flags);
            }
            Err(errno) => request.reply.error(errno),
        }
    }

    fn is_in_window(&self, request: &OpenRequest) -> Result<bool, Errno> {
        let access = self.published_view.windows().access(&self.published_view.view(), request.ino);
        let Access::RunsAfter(limit) = access else { return Ok(true) };
        let Some((gate, task)) = self.window_gate.as_ref().zip(request.task) else {
            return Ok(false);
        };
        gate.has_started_after(task, request.container.as_deref(), limit)
            .map_err(internal("find the start of a program"))
    }

    fn open(&self, request: &OpenRequest, is_in_window: bool) -> Result<(), Errno> {
        let OpenRequest { ino, flags, tid, task, .. } = *request;
        // The view comes after the window, because a revoked file loses its window.
        let view = self.published_view.view();
        let report_open = |file, refused| {
            let uid = request.uid.or_else(|| self.callers.uid_of(tid)).unwrap_or(u32::MAX);
            let container = request.container.as_deref();
            (self.on_open)(OpenedFile { file, tid, uid, refused, container });
        };
        let file = match (view.open(task, ino, flags.0), view.file(ino)) {
            (Ok(file), _) if !is_in_window => {
                report_open(file, Some(Denial::WindowClosed));
                return Err(errno(Denial::WindowClosed));
            }
            (Ok(_), Some((_, FileState::Retired))) if self.stale_opens.must_retry(tid) => {
                return Err(errno(Denial::Stale));
            }
            (Ok(file), _) => file,
            (Err(denied), known) => {
                if let Some((file, _)) = known
                    && denied != Denial::Stale
                {
                    report_open(file, Some(denied));
                }
                return Err(errno(denied));
            }
        };
        if !self.published_view.values().contains(&file.shown_value()) {
            tracing::error!(secret = %file.value.secret, version = %file.value.version,
                    "cannot open a file: the value of its secret is missing");
            return Err(Errno::EIO);
        }
        self.stale_opens.clear(tid);
        report_open(file, None);
        Ok(())
    }

    /// Counts an open handle, and then asks the view. If the view refuses, the handle is removed
    /// from the count. In the opposite order, the file could be dropped before its handle is
    /// counted.
    pub(super) fn with_handle(
        &self,
        ino: Ino,
        check: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        self.published_view.hold(ino).map_err(internal("count a handle"))?;
        check().inspect_err(|_| self.published_view.release(ino, 1))
    }
}

pub(super) fn internal(doing: &'static str) -> impl FnOnce(io::Error) -> Errno {
    move |error| {
        tracing::error!(%error, "cannot {doing}");
        Errno::EIO
    }
}
