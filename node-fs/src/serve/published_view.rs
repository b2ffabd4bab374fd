//! Holds the current view, the values, and the counts of open handles. The view says which files
//! each task sees. Each change replaces the view by a new view.
//!
//! The order of the steps matters. When a file is opened, first its handle is counted, and then the
//! view is asked. When the view changes, the new view is published first. Then a sweep drops the
//! files that nobody uses any more. Then the kernel is told to drop its cached data of these files.
//! Only after that can the next view be made. Invariant: when [`PublishedView::publish`] returns, a
//! revoked file cannot be opened any more. The kernel then has no cached page of this file.

use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::{ArcSwap, Guard};
use fuser::{INodeNo, Notifier};
use keyhole_domain::{Assignment, Selection, TaskId, Timestamp, ValueKey};
use keyhole_view::{AssignedValues, FileState, Ino, ShownValue, View, ViewChanges, VolumeTasks};
use parking_lot::Mutex;

use crate::memory::handles::HandleCounts;
use crate::memory::registry::Task;
use crate::memory::values::{SealedInMemory, SealedValues};
use crate::serve::mounter::Mounter;
use crate::serve::windows::WindowTable;

/// The published view of a worker. The filesystem and the view updater share it.
#[derive(Debug)]
pub struct PublishedView {
    view: ArcSwap<View>,
    /// Locked while a thread builds a new view. Holds the assignment behind the last view, if any.
    publishing: Mutex<Option<AssignedValues>>,
    handles: HandleCounts,
    values: SealedValues,
    windows: Arc<WindowTable>,
    kernel: OnceLock<Kernel>,
    sweep_requests: OnceLock<SyncSender<()>>,
    /// Changes from before [`PublishedView::connect`], of which the kernel still has to be
    /// notified.
    unnotified: Mutex<ViewChanges>,
    /// Values that are retained although no task has them now.
    retained: Mutex<Retained>,
    /// The live tasks that are volumes.
    volumes: Mutex<VolumeTasks>,
}

#[derive(Debug, Default)]
struct Retained {
    values: BTreeSet<ShownValue>,
    /// Values that were kept until the last change.
    dropped: BTreeSet<ShownValue>,
}

/// The two ways of notifying the kernel of changes.
#[derive(Debug)]
struct Kernel {
    notifier: Notifier,
    mounter: Arc<Mounter>,
}

impl PublishedView {
    /// Begins with `view`: the empty view, or the view that an earlier worker left.
    pub fn new(view: View, handles: HandleCounts, values: SealedValues) -> Arc<Self> {
        Arc::new(Self {
            view: ArcSwap::from_pointee(view),
            publishing: Mutex::default(),
            handles,
            values,
            windows: Arc::default(),
            kernel: OnceLock::new(),
            sweep_requests: OnceLock::new(),
            unnotified: Mutex::default(),
            retained: Mutex::default(),
            volumes: Mutex::default(),
        })
    }

    /// Connects the published view to the kernel, and starts the thread that drops unused files.
    /// Call this once, before the FUSE session runs.
    pub fn connect(self: &Arc<Self>, notifier: Notifier, mounter: Arc<Mounter>) -> io::Result<()> {
        // The channel needs room for only one request, because each sweep looks at everything.
        let (sender, requests) = sync_channel(1);
        // Request the first sweep, which tells the kernel about earlier changes. The sweep may have
        // to wait until the session runs.
        let _first = sender.try_send(());
        let kernel = Kernel { notifier, mounter };
        if self.kernel.set(kernel).is_err() || self.sweep_requests.set(sender).is_err() {
            return Err(io::Error::other("the published view is already connected to the kernel"));
        }
        let published_view = Arc::downgrade(self);
        std::thread::Builder::new()
            .name("sweeper".to_owned())
            .spawn(move || sweep_on_demand(&requests, &published_view))?;
        Ok(())
    }

    /// The current view. A new view can replace it at any moment. The returned guard still refers
    /// to the old view.
    pub fn view(&self) -> Guard<Arc<View>> {
        self.view.load()
    }

    /// The assignment from which the current view was made. `None` before the first one.
    pub(crate) fn assignment(&self) -> Option<Arc<Assignment>> {
        self.publishing.lock().as_ref().map(|last| Arc::clone(last.assignment()))
    }

    /// The values of the files. To publish an assignment, insert its values first. Only the thread
    /// that publishes may insert values.
    pub fn values(&self) -> &SealedValues {
        &self.values
    }

    pub(crate) fn windows(&self) -> &Arc<WindowTable> {
        &self.windows
    }

    /// Sets the values to retain although no task has them, from the next view on.
    pub(crate) fn set_retained(&self, values: BTreeSet<ShownValue>) {
        let mut retained = self.retained.lock();
        let before = std::mem::replace(&mut retained.values, values);
        let dropped: Vec<_> = before.difference(&retained.values).copied().collect();
        retained.dropped.extend(dropped);
    }

    /// Removes those of `values` that nobody needs any more.
    fn forget(&self, assigned: &AssignedValues, values: &BTreeSet<ShownValue>) {
        let unread = self.view().unreferenced_values(assigned, values);
        self.values.remove(&unread.difference(&self.retained.lock().values).copied().collect());
    }

    /// Sets which tasks are volumes, for the next view.
    pub(crate) fn set_volumes(&self, tasks: VolumeTasks) {
        *self.volumes.lock() = tasks;
    }

    /// Shows an assignment to the tasks in `live` from now on. `now` becomes the time of new files.
    ///
    /// Never call this on a thread that answers the kernel. This call asks the kernel to drop
    /// cached pages. The kernel first waits until running reads of these pages are answered. If
    /// this thread has to answer such a read, it waits for itself.
    pub fn publish(
        &self,
        assignment: &Assignment,
        live: &BTreeSet<TaskId>,
        now: Timestamp,
    ) -> ViewChanges {
        self.publish_with([], Arc::new(assignment.clone()), live, now, Selection::All)
    }

    /// Like [`PublishedView::publish`], but also inserts the values that came with the assignment.
    /// A lock is held during the whole call. So no sweep can drop the new values before they are
    /// used.
    ///
    /// `changed` has the tasks that have changed in `assignment` or in `live` since the last call.
    pub fn publish_with(
        &self,
        values: impl IntoIterator<Item = (ValueKey, SealedInMemory)>,
        assignment: Arc<Assignment>,
        live: &BTreeSet<TaskId>,
        now: Timestamp,
        changed: Selection<&BTreeSet<TaskId>>,
    ) -> ViewChanges {
        let mut last = self.publishing.lock();
        let incarnation = assignment.revision.incarnation;
        // At the end, this set has all values that may be unused after this change.
        let mut touched = self.view().past_values();
        touched.extend(std::mem::take(&mut self.retained.lock().dropped));
        for (key, value) in values {
            let shown = ShownValue { incarnation, key };
            self.values.insert_sealed(shown, value);
            touched.insert(shown);
        }
        let tasks = match changed {
            Selection::Only(changed) if last.is_some() => changed,
            _ => live,
        };
        self.windows.prepare(tasks, last.as_ref().map(|last| &**last.assignment()), &assignment);
        let view = self.view();
        let held = |ino| self.handles.is_held(ino);
        let (next, mut changes) = match (last.as_mut(), changed) {
            (Some(assigned), Selection::Only(changed)) => {
                touched.extend(assigned.update(Arc::clone(&assignment), changed));
                view.next_incremental(changed, &assignment, live, now, held)
            }
            (None, _) | (_, Selection::All) => {
                *last = Some(AssignedValues::new(Arc::clone(&assignment)));
                touched.extend(self.values.extents().into_iter().map(|(shown, _)| shown));
                view.next(&assignment, live, now, held)
            }
        };
        self.view.store(Arc::new(next.with_volumes(self.volumes.lock().clone())));
        self.windows.commit(tasks, &assignment, live);
        if let Some((_, swept)) = self.sweep_in_place() {
            merge(&mut changes, swept);
        }
        // The new view already refuses revoked files. So the kernel can now drop its cached data,
        // and unused values can be removed.
        self.notify_kernel(&changes);
        if let Some(last) = &*last {
            self.forget(last, &touched);
        }
        changes
    }

    fn sweep(&self) {
        let last = self.publishing.lock();
        let unnotified = std::mem::take(&mut *self.unnotified.lock());
        self.notify_kernel(&unnotified);
        let Some((before, changes)) = self.sweep_in_place() else { return };
        self.notify_kernel(&changes);
        if let Some(last) = &*last {
            self.forget(last, &before.past_values());
        }
    }

    /// Replaces the current view by a view without unused files. Returns the previous view and the
    /// changes. If nothing has changed, returns `None`.
    fn sweep_in_place(&self) -> Option<(Arc<View>, ViewChanges)> {
        let before = self.view.load_full();
        let (next, changes) = before.sweep(|ino| self.handles.is_held(ino))?;
        self.view.store(Arc::new(next));
        Some((before, changes))
    }

    /// Tells the kernel which cached attributes and pages to drop, and what changed in the tasks'
    /// own directories.
    ///
    /// Do not use FUSE_NOTIFY_INVAL_ENTRY to drop names. It waits for all lookups in the directory.
    /// If this worker is killed meanwhile, it cannot exit before they are answered, and nobody
    /// answers them before it has exited.
    fn notify_kernel(&self, changes: &ViewChanges) {
        let Some(kernel) = self.kernel.get() else {
            return merge(&mut self.unnotified.lock(), changes.clone());
        };
        // Offset 0 means all pages and the attributes. A negative offset means only the attributes.
        let pages = changes.revoked.iter().map(|ino| (ino, 0));
        // The lookups of the root are not counted.
        let directories = changes
            .directories
            .iter()
            .filter(|&&ino| ino == Ino::ROOT || self.handles.is_held(ino));
        let attributes = changes.retired.iter().chain(directories).map(|ino| (ino, -1));
        for (ino, offset) in pages.chain(attributes) {
            if let Err(error) = kernel.notifier.inval_inode(INodeNo(ino.0), offset, 0) {
                tracing::error!(%ino, %error, "cannot make the kernel drop cached data of a file");
            }
        }
        let moves = changes.moves.iter().filter(|change| self.has_own_directory(change.task));
        kernel.mounter.rename(moves.cloned().collect());
    }

    /// Whether the kernel knows the task's own directory: it is mounted, or the task has followed the
    /// link to it.
    pub fn has_own_directory(&self, task: TaskId) -> bool {
        self.handles.is_held(self.view().task_dir_ino(task))
    }

    /// Unmounts the own directory of an ended task, so that its processes see what outsiders see.
    /// The current view must not have the task any more, because the kernel then forgets its files.
    pub(crate) fn unmount_directory(&self, task: &Task) {
        if let Some(kernel) = self.kernel.get()
            && (task.volume().is_some() || self.has_own_directory(task.id))
        {
            kernel.mounter.unmount(task);
            kernel.mounter.forget(task.id);
        }
    }

    /// Waits for the current change, and blocks further ones until the guard is dropped. No thread
    /// then waits in the kernel for this worker's own reply, so the process can exit.
    pub(crate) fn pause(&self) -> impl Drop {
        self.publishing.lock()
    }

    /// Whether the kernel refers to no inode yet, because the filesystem was just mounted.
    pub fn is_new(&self) -> bool {
        self.handles.is_empty()
    }

    fn request_sweep(&self) {
        if let Some(wanted) = self.sweep_requests.get() {
            // If the channel is full, a sweep is already requested and will see this change too.
            let _already_wanted = wanted.try_send(());
        }
    }

    /// Counts one more reference of the kernel: an open handle, or a lookup.
    /// [`PublishedView::release`] removes the reference from the count.
    pub(crate) fn hold(&self, ino: Ino) -> io::Result<()> {
        self.handles.add(ino)
    }

    /// Closes a handle. First calls `answer`, which sends the reply to the kernel. Then removes the
    /// handle from the count.
    ///
    /// This order matters. If a worker dies before it has answered, the kernel sends the request
    /// again to the next worker. In the opposite order, both workers could remove the same handle
    /// from the count. Then another process that has the file open would lose the file.
    pub(crate) fn close(&self, ino: Ino, answer: impl FnOnce()) {
        answer();
        self.release(ino, 1);
    }

    /// Removes references of the kernel from the count. When none is left, a sweep drops the file
    /// if nothing else needs it.
    pub(crate) fn release(&self, ino: Ino, count: u64) {
        if self.handles.remove(ino, count) && self.is_past(ino) {
            self.request_sweep();
        }
    }

    /// Whether a sweep might drop this inode, now that the kernel does not refer to it any more.
    /// The answer is also yes for a directory that a task sees now. In this case, the sweep finds
    /// nothing to drop.
    fn is_past(&self, ino: Ino) -> bool {
        let view = self.view();
        match view.file(ino) {
            Some((_, state)) => state != FileState::Current,
            None => ino != Ino::ROOT && view.attr(ino).is_ok(),
        }
    }
}

/// Runs a sweep, which drops unused files, each time that one is requested.
fn sweep_on_demand(requests: &Receiver<()>, published_view: &Weak<PublishedView>) {
    while requests.recv().is_ok()
        && let Some(published_view) = published_view.upgrade()
    {
        published_view.sweep();
    }
}

fn merge(changes: &mut ViewChanges, more: ViewChanges) {
    changes.retired.extend(more.retired);
    changes.revoked.extend(more.revoked);
    changes.moves.extend(more.moves);
    changes.directories.extend(more.directories);
    // One change may retire a file, and the other change may revoke the same file. Then list the
    // file only as revoked. For a revoked file, the kernel has to drop the pages, not only the
    // attributes.
    let revoked = &changes.revoked;
    changes.retired.retain(|ino| !revoked.contains(ino));
}

#[cfg(test)]
mod tests;
