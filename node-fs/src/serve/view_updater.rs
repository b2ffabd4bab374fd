//! Changes what callers see in the mount. One thread makes all changes, one after the other.
//!
//! For each change, this thread
//!
//! 1. saves the new state for the next worker,
//! 2. publishes the next view and notifies the kernel,
//! 3. wakes everyone who waits for the change.
//!
//! The saved state has the new assignment and the files of the previous view. From these two, the
//! next worker computes the same new view. Invariant: if a worker is killed during a change, the
//! next worker shows the old view or the new view.

mod files_report;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};

use keyhole_domain::{
    Assignment, Pod, Revision, SecretId, Selection, ServiceId, ServiceName, TaskId, Timestamp,
    ValueKey,
};
use keyhole_view::{OfflineTasks, ShownValue, TaskExit, TaskRefusal, View};
use tokio::sync::{oneshot, watch};

pub use files_report::FilesReport;

use crate::kernel::clock::now;
use crate::memory::registry::{LiveTasks, RegistryError, Task, TaskRegistry};
use crate::memory::state_memfd::{SavedState, StateMemory, TaskState};
use crate::memory::value_memory::Extent;
use crate::memory::values::SealedInMemory;
use crate::serve::caller::CallerResolver;
use crate::serve::published_view::PublishedView;

/// The time between two checks whether the saved state is out of date. Only an idle view updater
/// makes these checks. For example, a sweep may have dropped files that nobody uses any more.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// A complete change of the node's assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignmentChange {
    /// The node's whole assignment from now on.
    pub assignment: Arc<Assignment>,
    /// The values that came with the assignment.
    pub values: Vec<(ValueKey, SealedInMemory)>,
    /// The secrets that services have lost on this node.
    pub revoked: Vec<(ServiceName, BTreeSet<SecretId>)>,
}

impl AssignmentChange {
    /// Merges this change with a newer change. The result has the newer assignment, and the values
    /// from both changes that this assignment needs. The older assignment need not be shown,
    /// because the newer assignment is complete.
    pub fn merge(self, newer: Self) -> Self {
        let mut values: BTreeMap<ValueKey, SealedInMemory> = self.values.into_iter().collect();
        values.extend(newer.values);
        for key in newer.assignment.unreferenced_values(values.keys().copied().collect()) {
            values.remove(&key);
        }
        let revoked = [self.revoked, newer.revoked].concat();
        Self { assignment: newer.assignment, values: values.into_iter().collect(), revoked }
    }

    fn has_incarnation(&self, incarnation: u64) -> bool {
        self.assignment.revision.incarnation == incarnation
    }
}

/// An event for the view updater.
#[derive(Debug)]
enum Event {
    /// The managers sent a change.
    Assigned(AssignmentChange),
    /// A task has to be registered. The result is sent through the `Sender`.
    Registered(Task, oneshot::Sender<Result<(), RegistryError>>),
    /// A registered task has to start although no manager is reachable. The answer says whether it
    /// has files now.
    Offline(TaskId, oneshot::Sender<bool>),
    /// A manager has reported the id of a task's service.
    Identified(TaskId, ServiceId),
    /// The managers refuse a task, for this reason. It stays registered, without files.
    Refused(TaskId, String),
    /// A task has ended. When the task sees no secrets any more, the answer is sent through the
    /// `Sender`.
    Ended(TaskId, oneshot::Sender<Option<Arc<Task>>>),
    /// The node was removed from its cluster. The text is the reason for its tasks.
    Removed(String),
    /// The stream of assignments has ended. The next change will come with all its values.
    Detached,
    /// Subscribes to each published assignment, beginning with the current one.
    Subscribed(Sender<Arc<Assignment>>),
}

/// The view updater is gone. This happens only during shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node's worker is shutting down; try again")]
pub struct UpdaterGone;

/// The assignment and the tasks that are shown now. Other components of the worker can wait until
/// this value changes.
#[derive(Debug, Clone, Default)]
struct PublishedState {
    /// The assignment that the view was made from.
    assignment: Arc<Assignment>,
    /// The live tasks.
    tasks: Arc<LiveTasks>,
    /// The services with files that are not in `assignment`.
    offline_services: BTreeSet<ServiceName>,
    publications: u64,
}

/// A handle to the view updater, for the other components of the worker. Clones share one updater.
#[derive(Debug, Clone)]
pub struct UpdaterHandle {
    events: Sender<Event>,
    published_view: Arc<PublishedView>,
    published: watch::Receiver<PublishedState>,
}

impl UpdaterHandle {
    /// The view that callers see, with its values.
    pub fn published_view(&self) -> &Arc<PublishedView> {
        &self.published_view
    }

    /// Sends a change to the updater. [`UpdaterHandle::next_report`] waits until it is published.
    pub fn assign(&self, change: AssignmentChange) -> Result<(), UpdaterGone> {
        self.events.send(Event::Assigned(change)).map_err(|_| UpdaterGone)
    }

    /// Tells the updater that the stream of assignments has ended. The next change will come with
    /// all its values. So the updater drops the values of tasks that are not on this node any more.
    pub fn detach(&self) {
        // Sending fails only during shutdown. The next worker calls `detach` when it starts.
        let _shutting_down = self.events.send(Event::Detached);
    }

    /// Registers a task. From now on, the processes in the task's cgroup belong to the task.
    pub async fn register(&self, task: Task) -> Result<Result<(), RegistryError>, UpdaterGone> {
        let (done, answer) = oneshot::channel();
        self.events.send(Event::Registered(task, done)).map_err(|_| UpdaterGone)?;
        answer.await.map_err(|_| UpdaterGone)
    }

    /// Ends a task. When this returns, the task sees no secrets any more. `None` if there was no
    /// such task.
    pub async fn end_task(&self, task: TaskId) -> Result<Option<Arc<Task>>, UpdaterGone> {
        let (done, answer) = oneshot::channel();
        self.events.send(Event::Ended(task, done)).map_err(|_| UpdaterGone)?;
        answer.await.map_err(|_| UpdaterGone)
    }

    /// Records the id of a task's service.
    pub fn set_service_id(&self, task: TaskId, service: ServiceId) {
        // Sending fails only during shutdown. Then the task keeps only the name of its service.
        let _shutting_down = self.events.send(Event::Identified(task, service));
    }

    /// Revokes all files of a task that the managers refuse. The task stays listed with this reason
    /// until it ends.
    pub fn refuse(&self, task: TaskId, reason: String) {
        // Sending fails only during shutdown. The next worker claims the task again, and gets the
        // same reason.
        let _shutting_down = self.events.send(Event::Refused(task, reason));
    }

    /// Gives a registered task the files that another task of its service has, or had until
    /// recently. Returns false if there is no such task.
    pub async fn start_offline(&self, task: TaskId) -> Result<bool, UpdaterGone> {
        let (done, answer) = oneshot::channel();
        self.events.send(Event::Offline(task, done)).map_err(|_| UpdaterGone)?;
        answer.await.map_err(|_| UpdaterGone)
    }

    /// Revokes the files of all tasks, because the node was removed from its cluster.
    pub fn revoke_all(&self, reason: String) {
        // Sending fails only during shutdown. The next worker learns of the removal, too.
        let _shutting_down = self.events.send(Event::Removed(reason));
    }

    /// The changes of what callers see, from now on.
    pub fn changes(&self) -> ViewWatch {
        let mut published = self.published.clone();
        published.mark_unchanged();
        ViewWatch(published)
    }

    /// Each assignment that callers see, beginning with the current one. Unlike [`Self::changes`],
    /// this leaves out none, even if they change quickly. Only one component of the worker can call
    /// this.
    pub fn subscribe(&self) -> Receiver<Arc<Assignment>> {
        let (subscriber, shown) = channel();
        // Sending fails only during shutdown, which also closes the receiver.
        let _shutting_down = self.events.send(Event::Subscribed(subscriber));
        shown
    }

    pub fn tasks(&self) -> Arc<LiveTasks> {
        self.published.borrow().tasks.clone()
    }

    /// How many views this worker has published.
    pub fn publications(&self) -> u64 {
        self.published.borrow().publications
    }

    /// The revision that callers see. The kernel already knows about the changes of this revision.
    pub fn revision(&self) -> Revision {
        self.published.borrow().assignment.revision
    }

    /// The assignment that callers see.
    pub fn assignment(&self) -> Arc<Assignment> {
        self.published.borrow().assignment.clone()
    }

    /// Waits until callers see at least this revision.
    pub async fn wait_for_revision(&self, revision: Revision) -> Result<(), UpdaterGone> {
        let mut published = self.published.clone();
        let shown = published.wait_for(|state| state.assignment.revision >= revision).await;
        shown.map(drop).map_err(|_| UpdaterGone)
    }

    /// Waits until the published revision or the offline cache differs from `known`.
    pub async fn next_report(
        &self,
        known: Option<&FilesReport>,
    ) -> Result<FilesReport, UpdaterGone> {
        let is_new = |state: &PublishedState| {
            known.is_none_or(|known| {
                known.revision() != state.assignment.revision
                    || known.offline_services != state.offline_services
            })
        };
        let mut published = self.published.clone();
        let state = published.wait_for(is_new).await.map_err(|_| UpdaterGone)?;
        let offline_services = state.offline_services.clone();
        Ok(FilesReport { assignment: state.assignment.clone(), offline_services })
    }

    /// Waits until the task's files are shown, or until the task is refused with a reason.
    pub async fn wait_for_files(
        &self,
        task: TaskId,
    ) -> Result<Result<(), TaskRefusal>, UpdaterGone> {
        let mut published = self.published.clone();
        loop {
            published.borrow_and_update();
            if let Some(task_outcome) = task_outcome(&self.published_view.view(), task) {
                return Ok(task_outcome);
            }
            published.changed().await.map_err(|_| UpdaterGone)?;
        }
    }
}

/// Reports each change of what callers see.
#[derive(Debug)]
pub struct ViewWatch(watch::Receiver<PublishedState>);

impl ViewWatch {
    /// Waits for the next change.
    pub async fn next(&mut self) -> Result<(), UpdaterGone> {
        self.0.changed().await.map_err(|_| UpdaterGone)
    }
}

/// Whether a task's files are shown, or why the task is refused. `None` while its files have not
/// arrived.
pub fn task_outcome(view: &View, task: TaskId) -> Option<Result<(), TaskRefusal>> {
    match view.refusals().get(&task) {
        Some(refusal) => Some(Err(refusal.clone())),
        None => view.shows(task).then_some(Ok(())),
    }
}

/// Everything that the view updater needs to start.
#[derive(Debug)]
pub struct UpdaterStart {
    /// The state that the last worker left. If there is no such state, this is the default value.
    pub saved: SavedState,
    /// The memory in which the state is saved for the next worker.
    pub memory: StateMemory,
    pub registry: TaskRegistry,
    /// The published view, which already shows `saved` with its values.
    pub published_view: Arc<PublishedView>,
    /// Identifies callers. The updater tells `callers` which cgroups are tasks.
    pub callers: Arc<CallerResolver>,
    /// How long after a task's end another task of its service can start without a manager.
    pub offline_grace: Duration,
}

/// The only component of a worker that changes what callers see.
#[derive(Debug)]
pub struct ViewUpdater {
    published_view: Arc<PublishedView>,
    callers: Arc<CallerResolver>,
    offline_grace: Duration,
    assignment: Arc<Assignment>,
    offline: OfflineTasks,
    registry: TaskRegistry,
    memory: StateMemory,
    mounted: Timestamp,
    worker_starts: u64,
    node: String,
    refused: BTreeMap<TaskId, TaskRefusal>,
    events: Receiver<Event>,
    /// An event that was already taken out of `events`, but has to be handled later.
    peeked: Option<Event>,
    published: watch::Sender<PublishedState>,
    /// The view that was saved last. `None` while the shown view is newer than the saved state.
    saved: Option<Arc<View>>,
    last_maintenance: Instant,
    /// Whether some tasks may have to be stored, and the disk has not failed since the last check.
    storing: bool,
    /// The live tasks, for the other components of the worker. `None` if they have changed.
    tasks: Option<Arc<LiveTasks>>,
    /// The tasks whose saved state may be out of date.
    unsaved: Selection<BTreeSet<TaskId>>,
    /// Gets each assignment that is shown.
    subscriber: Option<Sender<Arc<Assignment>>>,
}

impl ViewUpdater {
    /// Continues from a saved state. When this returns, everything that the last worker showed can
    /// be served. The view does not change until [`ViewUpdater::start`] is called.
    pub fn resume(start: UpdaterStart) -> (Self, UpdaterHandle) {
        let UpdaterStart { saved, memory, registry, published_view, callers, offline_grace } =
            start;
        let (events, receiver) = channel();
        let (published, published_out) = watch::channel(PublishedState::default());
        let handle = UpdaterHandle {
            events,
            published_view: published_view.clone(),
            published: published_out,
        };
        let at = if saved.at == Timestamp::default() { now() } else { saved.at };
        let mut updater = Self {
            published_view,
            callers,
            offline_grace,
            assignment: Arc::new(saved.assignment),
            offline: saved.offline,
            registry,
            memory,
            mounted: saved.mounted,
            worker_starts: saved.worker_starts,
            node: saved.node,
            refused: BTreeMap::new(),
            events: receiver,
            peeked: None,
            published,
            saved: None,
            last_maintenance: Instant::now(),
            storing: true,
            tasks: None,
            unsaved: Selection::All,
            subscriber: None,
        };
        // Use the time of the saved state, because the last worker may already have shown this
        // view. The times of its files must not change.
        updater.show_at(at, Vec::new(), Selection::All);
        (updater, handle)
    }

    /// Starts a thread that handles the events.
    pub fn start(self) -> io::Result<()> {
        std::thread::Builder::new().name("core".to_owned()).spawn(move || self.run())?;
        Ok(())
    }

    /// Runs until nobody can send an event any more.
    fn run(mut self) {
        while let Some(event) = self.next() {
            self.handle_event(event);
        }
    }

    /// Waits for the next event. Until an event comes, the saved state is kept up to date. Returns
    /// `None` when nobody can send an event any more.
    fn next(&mut self) -> Option<Event> {
        if let Some(event) = self.peeked.take() {
            return Some(event);
        }
        match self.events.try_recv() {
            Ok(event) => return Some(event),
            Err(TryRecvError::Disconnected) => return None,
            Err(TryRecvError::Empty) => {}
        }
        loop {
            // Each check looks at all tasks. So if events come quickly, not every event has a
            // check.
            let remaining = MAINTENANCE_INTERVAL.saturating_sub(self.last_maintenance.elapsed());
            if remaining.is_zero() {
                self.maintain();
                self.last_maintenance = Instant::now();
                continue;
            }
            // Writing a file takes milliseconds, so check for an event after each one.
            let remaining = if self.store_next() { Duration::ZERO } else { remaining };
            match self.events.recv_timeout(remaining) {
                Ok(event) => return Some(event),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// Stores one task that is not stored yet. Returns whether there may be more.
    fn store_next(&mut self) -> bool {
        self.storing = self.storing
            && self.registry.store_next().unwrap_or_else(|error| {
                // The disk may still be full. This was logged when the task began.
                tracing::debug!(%error, "still cannot save a task to disk");
                false
            });
        self.storing
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Assigned(change) => {
                let change = self.coalesce(change);
                self.assign(change);
            }
            Event::Registered(task, done) => {
                let id = task.id;
                if self.registry.get(id).is_none() {
                    self.published_view.windows().register(id);
                }
                let added = self.add_to_registry(task);
                self.show_task(id);
                // Sending fails only during shutdown. The saved state already has the task, so the
                // next worker will watch the task's cgroup.
                let _gone = done.send(added);
            }
            Event::Offline(task, done) => {
                let started = self.start_offline(task);
                if started {
                    self.show(Vec::new());
                }
                let _gone = done.send(started);
            }
            Event::Removed(reason) => self.revoke_all(&reason),
            Event::Identified(task, service) => self.set_service_id(task, service),
            Event::Refused(task, reason) => {
                self.refuse(task, reason);
                // The managers' next assignment does not have the task, but may come later.
                Arc::make_mut(&mut self.assignment).tasks.retain(|other| other.id != task);
                self.show_task(task);
            }
            Event::Ended(task, done) => {
                let ended = self.registry.remove(task);
                self.keep_for_offline_start(task, ended.as_deref());
                self.show_task(task);
                if let Some(task) = &ended {
                    self.published_view.unmount_directory(task);
                }
                let _gone = done.send(ended);
            }
            Event::Subscribed(subscriber) => {
                self.subscriber = Some(subscriber);
                self.notify_subscriber();
            }
            Event::Detached => self.drop_ended_tasks(),
        }
    }

    /// Adds a task to the registry, even if its file cannot be written yet.
    fn add_to_registry(&mut self, task: Task) -> Result<(), RegistryError> {
        let id = task.id;
        match self.registry.add(task.clone()) {
            // Only the next start of the node needs the file.
            Err(error @ RegistryError::File { .. }) => {
                tracing::warn!(
                    task = %id, %error,
                    "cannot save the task to disk; starting it anyway, and retrying"
                );
                self.registry.add_unstored(task);
                Ok(())
            }
            added => added,
        }
    }

    fn revoke_all(&mut self, reason: &str) {
        self.offline = OfflineTasks::default();
        // All tasks lose their files at once. So no new task can get the files of another
        // one.
        for task in self.registry.ids().clone() {
            self.refuse(task, reason.to_owned());
        }
        Arc::make_mut(&mut self.assignment).tasks.clear();
        self.show(Vec::new());
    }

    /// Removes the tasks that are no longer registered from the assignment.
    fn drop_ended_tasks(&mut self) {
        let before = self.assignment.tasks.len();
        let assignment = Arc::make_mut(&mut self.assignment);
        assignment.tasks.retain(|task| self.registry.get(task.id).is_some());
        if self.assignment.tasks.len() != before {
            self.show(Vec::new());
        }
    }

    fn set_service_id(&mut self, task: TaskId, service: ServiceId) {
        if self.registry.set_service_id(task, service) {
            let tasks = Arc::new(self.registry.tasks().clone());
            if let Some(cached) = &mut self.tasks {
                *cached = tasks.clone();
            }
            self.published.send_modify(|state| state.tasks = tasks);
            self.saved = None;
            if let Selection::Only(unsaved) = &mut self.unsaved {
                unsaved.insert(task);
            }
        }
    }

    /// Gives a task the files that another task of its service has, or had until recently. Returns
    /// false if there is no such task.
    fn start_offline(&mut self, task: TaskId) -> bool {
        if self.offline_grace.is_zero() {
            return false;
        }
        let Some(service) = self.registry.get(task).map(|task| task.service.clone()) else {
            return false;
        };
        let live = self.registry.ids().clone();
        let account_of = |id| self.registry.get(id)?.pod().map(Pod::full_account);
        let source = self.offline.start(task, &service, &self.assignment, &live, account_of);
        let Some(source) = source else { return false };
        // The new task belongs to the service of these files, even if another service gets its name
        // before the managers learn of the task.
        let id = match self.registry.get(source) {
            Some(source) => source.service_id,
            None => self.offline.service_id(&service),
        };
        if let Some(id) = id {
            self.set_service_id(task, id);
        }
        true
    }

    fn refuse(&mut self, task: TaskId, reason: String) {
        let service = self.registry.get(task).map(|known| known.service.parse());
        // The name or id was checked when the task was added.
        if let Some(Ok(service)) = service {
            self.offline.refuse(task, service, reason);
        }
    }

    /// Remembers the files of an ended task for the next task of its service.
    fn keep_for_offline_start(&mut self, task: TaskId, registered: Option<&Task>) {
        let assigned = self.assignment.find(task);
        let Some(assigned) = assigned.or(self.offline.started(task)).cloned() else { return };
        // Without the registered task, nobody knows whether these are the files of a pod.
        if !self.offline_grace.is_zero()
            && let Some(registered) = registered
        {
            let service = registered.service_id;
            let account = registered.pod().map(Pod::full_account);
            self.offline.record_exit(&assigned, TaskExit { at: now(), service, account });
        }
        self.expire_offline();
    }

    /// Expires the files that were kept for offline starts. Returns whether anything changed.
    fn expire_offline(&mut self) -> bool {
        let grace = u64::try_from(self.offline_grace.as_nanos()).unwrap_or(u64::MAX);
        let since = Timestamp(now().0.saturating_sub(grace));
        self.offline.prune(self.registry.ids(), since)
    }

    /// Merges `change` with the newer changes that already wait. Secrets may change faster than
    /// this node can show the changes. With merged changes, callers are then only one change
    /// behind, not many changes.
    fn coalesce(&mut self, mut change: AssignmentChange) -> AssignmentChange {
        while let Ok(event) = self.events.try_recv() {
            match event {
                Event::Assigned(newer)
                    if newer.has_incarnation(change.assignment.revision.incarnation) =>
                {
                    change = change.merge(newer);
                }
                other => {
                    self.peeked = Some(other);
                    break;
                }
            }
        }
        change
    }

    /// Shows a new assignment.
    ///
    /// All assigned values are kept, even those of a task that has just ended. The reason is that a
    /// later change may use these values without sending them again. When the managers learn of the
    /// task's end, they send a change without the task. Then the task's values are dropped. If no
    /// manager can be reached, [`UpdaterHandle::detach`] drops them.
    ///
    /// Normally, the bytes of a secret's version never change. So a value that is already on this
    /// node stays. But a restore of the cluster from a backup begins a new incarnation. In a new
    /// incarnation, the same version may have other bytes. These bytes are shown in a new file,
    /// which replaces the old file in one step.
    fn assign(&mut self, change: AssignmentChange) {
        let AssignmentChange { assignment, mut values, revoked } = change;
        let incarnation = assignment.revision.incarnation;
        for (key, value) in &mut values {
            if let Some(held) =
                self.published_view.values().get(&ShownValue { incarnation, key: *key })
            {
                // Use the value that is already on this node, and publish it again with the change.
                // Otherwise, the value could lose its last reader and be dropped before the change
                // is shown.
                *value = held;
            }
        }
        if self.assignment.revision.incarnation != incarnation {
            // The same versions may have other values now.
            self.offline = OfflineTasks::default();
        }
        for (service, secrets) in &revoked {
            self.offline.revoke(service, secrets);
        }
        self.assignment = assignment;
        self.offline.reconcile(&self.assignment, self.registry.ids());
        self.show(values);
    }

    fn show(&mut self, values: Vec<(ValueKey, SealedInMemory)>) {
        self.show_at(now(), values, Selection::Only(BTreeSet::new()));
    }

    /// Shows a change of the registry: this task has started or ended.
    fn show_task(&mut self, task: TaskId) {
        self.tasks = None;
        self.show_at(now(), Vec::new(), Selection::Only(BTreeSet::from([task])));
    }

    /// Shows the current assignment to the registered tasks. `at` becomes the time of new files.
    /// `registered` has the tasks that have changed in the registry.
    fn show_at(
        &mut self,
        at: Timestamp,
        values: Vec<(ValueKey, SealedInMemory)>,
        registered: Selection<BTreeSet<TaskId>>,
    ) {
        self.saved = None;
        let assignment = self.offline.merge_into(&self.assignment);
        let shown = self.published_view.assignment();
        let touched = match (registered, shown) {
            (Selection::Only(mut touched), Some(shown)) => {
                touched.extend(shown.changed_tasks(&assignment));
                Selection::Only(touched)
            }
            (Selection::All, _) | (_, None) => Selection::All,
        };
        // The saved state of these tasks has to change now. It has to change again when the new
        // view is there.
        match (&mut self.unsaved, &touched) {
            (Selection::Only(unsaved), Selection::Only(touched)) => unsaved.extend(touched),
            (unsaved, _) => *unsaved = Selection::All,
        }
        if self.save(at, &values) {
            self.unsaved.clone_from(&touched);
        }
        if self.tasks.is_none() {
            self.callers.register(self.registry.by_cgroup().clone());
            self.published_view.set_volumes(self.registry.volumes().clone());
        }
        let incarnation = assignment.revision.incarnation;
        let kept = self.offline.values().into_iter().map(|key| ShownValue { incarnation, key });
        self.published_view.set_retained(kept.collect());
        let live = self.registry.ids();
        self.published_view.publish_with(values, assignment, live, at, touched.as_ref());
        self.log_refusals();
        let tasks =
            self.tasks.get_or_insert_with(|| Arc::new(self.registry.tasks().clone())).clone();
        let publications = self.published.borrow().publications + 1;
        self.published.send_replace(PublishedState {
            publications,
            assignment: self.assignment.clone(),
            tasks,
            offline_services: self.offline.services(),
        });
        self.notify_subscriber();
    }

    fn notify_subscriber(&self) {
        if let (Some(subscriber), Some(shown)) =
            (&self.subscriber, self.published_view.assignment())
        {
            // The receiver is dropped only during shutdown.
            let _closed = subscriber.send(shown);
        }
    }

    fn log_refusals(&mut self) {
        let refused = self.published_view.view().refusals().clone();
        for (task, refusal) in &refused {
            if self.refused.get(task) != Some(refusal) {
                tracing::warn!(%task, %refusal, "the task was rejected, and gets no secrets");
            }
        }
        self.refused = refused;
    }

    fn maintain(&mut self) {
        if self.expire_offline() {
            self.show(Vec::new());
        }
        self.storing = true;
        let shown = self.published_view.view().clone();
        let is_saved = self.saved.as_ref().is_some_and(|saved| Arc::ptr_eq(saved, &shown));
        let is_clean = is_saved && !self.published_view.values().memory().has_dropped();
        if !is_clean && self.save(now(), &[]) {
            self.saved = Some(shown);
        }
    }

    /// What the next worker needs of a task. `None` if the task is gone.
    fn task_state(&self, view: &View, id: TaskId) -> Option<TaskState> {
        let assigned = self.assignment.find(id).cloned();
        let state = TaskState {
            registered: self.registry.get(id).cloned(),
            incarnation: if assigned.is_some() { self.assignment.revision.incarnation } else { 0 },
            assigned,
            shown: view.task_view(id),
        };
        (state != TaskState::default()).then_some(state)
    }

    /// Returns the tasks whose state the next save has to write.
    fn unsaved_tasks(&self, view: &View) -> BTreeSet<TaskId> {
        match &self.unsaved {
            Selection::Only(changed) => changed.clone(),
            Selection::All => {
                let assigned = self.assignment.tasks.iter().map(|task| task.id);
                let task_ids = self.memory.tasks().chain(assigned).chain(view.tasks());
                task_ids.chain(self.registry.ids().iter().copied()).collect()
            }
        }
    }

    /// Saves the current assignment and the shown view for the next worker. Returns whether that
    /// worked.
    fn save(&mut self, at: Timestamp, arriving: &[(ValueKey, SealedInMemory)]) -> bool {
        let view = self.published_view.view().clone();
        let held = self.published_view.values();
        let dropped = held.memory().take_dropped();
        let incarnation = self.assignment.revision.incarnation;
        let arriving: BTreeMap<ShownValue, Extent> = arriving
            .iter()
            .map(|(key, value)| (ShownValue { incarnation, key: *key }, value.extent()))
            .collect();
        let extent = |value: &ShownValue| {
            arriving.get(value).copied().or_else(|| held.get(value).map(|held| held.extent()))
        };

        let tasks = self
            .unsaved_tasks(&view)
            .into_iter()
            .map(|id| (id, self.task_state(&view, id)))
            .collect();
        let offline = self
            .offline
            .tasks()
            .flat_map(|(task, _)| task.grants.iter())
            .map(|grant| ShownValue { incarnation, key: grant.value });
        let past = view.past_values().into_iter().chain(offline);
        let rest = SavedState {
            assignment: Assignment { revision: self.assignment.revision, tasks: Vec::new() },
            values: past.filter_map(|value| Some((value, extent(&value)?))).collect(),
            registered: Vec::new(),
            record: view.past_record(),
            mounted: self.mounted,
            at,
            worker_starts: self.worker_starts,
            node: self.node.clone(),
            offline: self.offline.clone(),
        };

        // If saving fails, the change is shown anyway. A task that loses a secret has to lose it
        // now. The next worker may then learn of this only from a manager.
        if let Err(error) = self.memory.save(&rest, tasks, extent) {
            self.unsaved = Selection::All;
            tracing::error!(%error, "cannot save the state for the next worker");
            held.memory().put_back(dropped);
            return false;
        }
        if let Err(error) = held.memory().reclaim(dropped) {
            tracing::error!(%error, "cannot free the memory of old values");
        }
        self.unsaved = Selection::Only(BTreeSet::new());
        true
    }
}

#[cfg(test)]
mod tests;
