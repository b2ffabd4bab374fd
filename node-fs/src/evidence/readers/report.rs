//! Builds the reply to a manager's poll for who holds which version.
//!
//! Invariant: a reply states what it omits. A task is `checked` only if all its processes were
//! inspected, and the reply is `complete` only if no task was left out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{GrantId, HoldKind, SecretId, TaskId, Timestamp};
use keyhole_proto::v1;
use keyhole_view::readers::{GrantedValues, HeldValue, Holder, ProcessId};
use keyhole_view::{FileState, ShownFile, TaskRefusal, View};
use keyhole_wire::records::hold_kind_to_proto;
use prost::Message;

use super::dead_mounts::has_dead_file;
use super::open_files::{self, FileReferences};
use super::{ReaderTracker, openers, rereads};
use crate::evidence::members::{MemberSearch, TaskMembers};
use crate::kernel::clock::now;
use crate::kernel::mountinfo;
use crate::kernel::process_handle::started_at;
use crate::memory::registry::{LiveTasks, Task};
use crate::serve::view_updater::{UpdaterHandle, task_outcome};

/// A manager accepts messages of up to 1 MiB. The remainder is for exits, and for tasks without
/// files.
const MAX_ANSWER_BYTES: usize = 800 << 10;
/// How many processes of a task are listed per version and [`HoldKind`]. The others are only
/// counted.
const MAX_LISTED_HOLDERS: usize = 3;
/// With more tasks on the node, only one process is listed, so that all 4,096 tasks fit into a
/// reply.
const FEW_TASKS: usize = 500;

/// Limits on the list of tasks without files, and on each reason in it.
const MAX_WITHOUT_FILES: usize = 200;
const MAX_REFUSAL_CHARS: usize = 200;
/// How many services are listed with their last read of one secret.
const MAX_SERVICE_READS: usize = 1000;
/// A new task gets its files within this time.
const USUAL_WAIT_NANOS: u64 = 3_000_000_000;
/// How long a lost record is reported as a problem of the node, unless a task reads something.
const RECENT_LOSS_NANOS: u64 = 600_000_000_000;

type PastFiles<'a> = Vec<(&'a ShownFile, FileState)>;

struct ReportBuilder<'a> {
    tracker: &'a ReaderTracker,
    /// `None` selects all secrets of which somebody may hold a version other than the visible one.
    secret: Option<SecretId>,
    request: &'a v1::ReadsQuestion,
    view: &'a View,
    search: &'a mut MemberSearch,
    /// Whether the answer has room for names, and for several processes of each task.
    has_room: bool,
}

impl ReaderTracker {
    /// Blocks while it reads `/proc`.
    pub fn report(&self, request: &v1::ReadsQuestion, updater: &UpdaterHandle) -> v1::ReadsAnswer {
        self.wait_for_tick_after_last_read();
        // The view comes first. Whoever reads after this moment gets these versions or newer ones.
        let view = updater.published_view().view().clone();
        let tasks = updater.tasks();
        let windows = updater.published_view().windows();
        let secret = request.secret.parse().ok();
        let has_room = secret.is_some() && tasks.values().count() <= FEW_TASKS;
        let mut builder = ReportBuilder {
            tracker: self,
            secret,
            request,
            view: &view,
            search: &mut MemberSearch::default(),
            has_room,
        };
        let mut past: BTreeMap<TaskId, PastFiles<'_>> = BTreeMap::new();
        for (file, state) in view.past_files().filter(|(file, _)| builder.is_requested(file)) {
            past.entry(file.task).or_default().push((file, state));
        }

        let mut answer =
            v1::ReadsAnswer { question: request.number, complete: true, ..Default::default() };
        let edited = secret.zip(request.rereads_of.map(GrantId));
        let mut rereads = match edited {
            Some((secret, grant)) => rereads::find(self, updater, secret, grant),
            None => BTreeMap::new(),
        };
        let mut bytes = 0;
        'tasks: for task in tasks.values() {
            for mut reads in builder.task_reads(task, &past.remove(&task.id).unwrap_or_default()) {
                if secret.is_some() {
                    reads.has_window = windows.has_window(task.id);
                    reads.rereads = rereads.remove(&task.id);
                }
                if let Some((secret, grant)) = edited {
                    reads.openers = openers::find(self, &view, builder.search, task, secret, grant);
                }
                bytes += reads.encoded_len();
                if bytes > MAX_ANSWER_BYTES {
                    answer.complete = false;
                    break 'tasks;
                }
                answer.reads.push(reads);
            }
        }

        match secret {
            None => answer.without_files = without_files(&view, &tasks),
            Some(secret) => answer.service_reads = self.service_reads(secret, &view),
        }
        answer.late_opens = windows.late_opens();
        answer.lost = self.lost_records(&tasks);
        // Last, so that a crash watch that has finished meanwhile has its result included.
        answer.ends = self.exits.sudden_exits(secret);
        answer
    }

    fn lost_records(&self, tasks: &LiveTasks) -> Option<v1::LostRecords> {
        let service_reads = self.service_reads.lost_at();
        let ends = self.exits.lost_at();
        let lost_at = service_reads.max(ends)?;
        let has_read_since = |task: &Arc<Task>| {
            self.readers.lock().table().last_reads(task.id).any(|(_, last)| last.at > lost_at)
        };
        let nanos = |at: Option<Timestamp>| at.map_or(0, |at| at.0);
        Some(v1::LostRecords {
            service_reads_at: nanos(service_reads),
            ends_at: nanos(ends),
            is_recent: now().0.saturating_sub(lost_at.0) < RECENT_LOSS_NANOS
                && self.service_reads.newest() <= Some(lost_at)
                && !tasks.values().any(has_read_since),
        })
    }

    fn service_reads(&self, secret: SecretId, view: &View) -> Vec<v1::ServiceRead> {
        let mut reads = self.service_reads.last_reads(secret);
        // Before a restore, the same version numbers meant other values.
        reads.retain(|(_, read)| read.incarnation == view.revision().incarnation);
        reads.sort_by_key(|(_, read)| std::cmp::Reverse(read.at));
        reads
            .into_iter()
            .take(MAX_SERVICE_READS)
            .map(|(service, read)| v1::ServiceRead {
                service,
                version: read.version.get(),
                at: read.at.0,
            })
            .collect()
    }
}

impl<'a> ReportBuilder<'a> {
    fn is_requested(&self, file: &ShownFile) -> bool {
        self.secret.is_none_or(|secret| secret == file.value.secret)
    }

    fn task_reads(&mut self, task: &Task, past: &PastFiles<'a>) -> Vec<v1::SecretReads> {
        let predates_mount = self.tracker.older_than_mount.lock().contains(&task.id);
        let may_have_old_files = predates_mount || !past.is_empty();
        let files: Vec<_> = match self.secret {
            Some(secret) => self.view.files_of_secret(task.id, secret).collect(),
            // Most tasks have nothing to report, and a node can have 100,000 files.
            None if !may_have_old_files && self.is_up_to_date(task.id) => return Vec::new(),
            None => self.view.files(task.id).collect(),
        };
        let mut shown: BTreeMap<SecretId, GrantedValues> = BTreeMap::new();
        for file in files {
            shown.entry(file.value.secret).or_default().0.push((file.grant, file.held_value()));
        }
        // The processes of a task that has lost the file may still have what they have read.
        for secret in self.maybe_read(task.id) {
            shown.entry(secret).or_default();
        }

        let v1::ReadsQuestion { with_readers, readers_of, .. } = self.request;
        let with_readers = *with_readers
            && (readers_of.is_empty() || readers_of.iter().any(|id| id == task.id.as_str()));
        let mut to_check = self.secrets_to_check(task.id, &shown, past, with_readers);
        if predates_mount {
            to_check.extend(shown.keys());
        }

        let mut members = TaskMembers::default();
        let mut holders: BTreeMap<SecretId, Vec<Holder>> = BTreeMap::new();
        if !to_check.is_empty() {
            let census;
            (members, census) = self.tracker.take_census(task, self.secret, self.search);
            // Descriptors come first, because a process may read through one and then close it.
            if let Err(error) =
                self.add_open_files(task, past, predates_mount, &mut members, &mut holders)
            {
                tracing::warn!(
                    task = %task.id, %error,
                    "cannot list the open files of the task's processes"
                );
                members.is_complete = false;
            }
            for secret in &to_check {
                let found = self.tracker.readers.lock().table().holders(task.id, *secret, &census);
                holders.entry(*secret).or_default().extend(found);
            }
        }

        let mut reads = Vec::new();
        for (secret, shown) in shown {
            let secret_holders = holders.remove(&secret).unwrap_or_default().into_iter();
            let (mut readers, mut holders): (Vec<_>, Vec<_>) =
                secret_holders.partition(|holder| shown.is_current(holder.grant, holder.value));
            if !with_readers {
                readers.clear();
            }
            holders.extend(self.init_container(task, secret, &shown));
            let checked = members.is_complete || !to_check.contains(&secret);
            if self.secret.is_some() || !holders.is_empty() || !checked {
                reads.push(v1::SecretReads {
                    shown: shown.values().map(|value| self.version(value).0).collect(),
                    holders: self.list_holders(holders, &members),
                    readers: self.list_holders(readers, &members),
                    checked,
                    ..self.details(task, secret, &members)
                });
            }
        }
        reads
    }

    fn is_up_to_date(&self, task: TaskId) -> bool {
        self.tracker
            .readers
            .lock()
            .table()
            .is_up_to_date(task, |secret| self.view.files_of_secret(task, secret).collect())
    }

    /// The secrets for which the task's processes have to be inspected.
    fn secrets_to_check(
        &self,
        task: TaskId,
        shown: &BTreeMap<SecretId, GrantedValues>,
        past: &PastFiles<'a>,
        with_readers: bool,
    ) -> BTreeSet<SecretId> {
        let mut secrets: BTreeSet<_> = past.iter().map(|(file, _)| file.value.secret).collect();
        if let Some(secret) = self.secret
            && with_readers
            && self.tracker.readers.lock().table().last_read(task, secret).is_some()
        {
            secrets.insert(secret);
        }
        let readers = self.tracker.readers.lock();
        for (&secret, values) in shown {
            if !readers.table().holds_only(task, secret, values) {
                secrets.insert(secret);
            }
        }
        secrets
    }

    /// The requested secrets that a task may have read, whether or not it still has their files.
    fn maybe_read(&self, task: TaskId) -> Vec<SecretId> {
        let readers = self.tracker.readers.lock();
        let is_unrecorded = readers.table().has_unrecorded(task);
        let Some(secret) = self.secret else {
            let mut secrets: Vec<SecretId> =
                readers.table().last_reads(task).map(|(secret, _)| secret).collect();
            if is_unrecorded {
                let revoked = self.request.revoked.iter();
                secrets.extend(revoked.filter_map(|id| id.parse::<SecretId>().ok()));
            }
            return secrets;
        };
        let has_read = readers.table().last_read(task, secret).is_some();
        if has_read || is_unrecorded || !self.view.shows(task) { vec![secret] } else { Vec::new() }
    }

    /// The pod as a holder, if its last read was of a version that it no longer shows, and a
    /// container that made this read has exited. Without a record of the containers, one may have.
    fn init_container(
        &self,
        task: &Task,
        secret: SecretId,
        shown: &GrantedValues,
    ) -> Option<Holder> {
        task.pod()?;
        let readers = self.tracker.readers.lock();
        let (grant, last) = readers
            .table()
            .last_reads_by_grant(task.id, secret)
            .find(|(grant, last)| !shown.is_current(*grant, last.value))?;
        let last = last.clone();
        drop(readers);
        let containers = self.tracker.opens.lock().containers(task.id, secret).cloned();
        if let Some(containers) = containers
            && !containers.iter().any(|container| self.tracker.workload_names.has_exited(container))
        {
            return None;
        }
        Some(Holder {
            process: ProcessId::UNKNOWN,
            value: last.value,
            grant,
            kind: HoldKind::InitContainer,
            read_at: Some(last.at),
        })
    }

    /// Adds the processes that can still read replaced files. `predates_mount` says that they may
    /// have files of an earlier mount. If a task has none of those, it never gets any again.
    fn add_open_files(
        &mut self,
        task: &Task,
        past: &PastFiles<'a>,
        predates_mount: bool,
        members: &mut TaskMembers,
        holders: &mut BTreeMap<SecretId, Vec<Holder>>,
    ) -> std::io::Result<()> {
        if past.is_empty() && !predates_mount {
            return Ok(());
        }
        let basename = |file: &'a ShownFile| open_files::basename(file.target.as_str().as_bytes());
        let past_names: BTreeSet<&[u8]> = past.iter().map(|(file, _)| basename(file)).collect();
        let files: Vec<&ShownFile> =
            if predates_mount { self.view.files(task.id).collect() } else { Vec::new() };
        let names: BTreeSet<&[u8]> = files.iter().copied().map(basename).collect();

        let mount = &self.tracker.mount;
        let mut namespaces = BTreeSet::new();
        let mut has_dead = false;
        self.search.visit(task, members, |process| {
            let mut add = |file: &ShownFile, value, kind| {
                let holder = Holder {
                    process,
                    value,
                    grant: Some(file.grant),
                    kind,
                    read_at: Some(file.shown),
                };
                holders.entry(file.value.secret).or_default().push(holder);
            };
            let mut references = FileReferences::scan(process.pid, &past_names)?;
            if namespaces.insert(mountinfo::namespace_id(process.pid)) {
                references.add_mounts(process.pid)?;
            }
            for (file, state) in past {
                if let Some(kind) = references.hold_kind(file, *state) {
                    add(file, file.held_value(), kind);
                }
            }
            if predates_mount && has_dead_file(process.pid, &names, mount)? {
                has_dead = true;
                for file in &files {
                    if has_dead_file(process.pid, &[basename(file)].into(), mount)? {
                        add(file, HeldValue::Unrecorded, HoldKind::Open);
                    }
                }
            }
            Ok(())
        })?;

        if predates_mount && !has_dead && members.is_complete && self.view.shows(task.id) {
            self.tracker.older_than_mount.lock().remove(&task.id);
        }
        Ok(())
    }

    /// Everything except the holders. A poll for all secrets gets only the ids.
    fn details(&self, task: &Task, secret: SecretId, members: &TaskMembers) -> v1::SecretReads {
        let mut reads = v1::SecretReads {
            task: task.id.to_string(),
            secret: secret.to_string(),
            ..Default::default()
        };
        if self.secret.is_none() {
            return reads;
        }
        if self.has_room {
            let process = members.processes.keys().next().copied();
            reads.service.clone_from(&task.service);
            reads.unit = self.tracker.workload_names.unit(task).unwrap_or_default();
            let opens = self.tracker.opens.lock();
            let reader = opens.containers(task.id, secret).and_then(|all| all.first().cloned());
            drop(opens);
            let container = self.tracker.workload_names.container(task, process, reader.as_deref());
            reads.container = container.unwrap_or_default();
        }
        reads.opens_repeatedly = self.tracker.opens.lock().is_repeated(task.id, secret);
        if let Some(last) = self.tracker.readers.lock().table().last_read(task.id, secret) {
            reads.version = self.version(last.value).0;
            reads.at = last.at.0;
            reads.program.clone_from(&last.program);
        }
        if let Some(reload) = self.tracker.reload_history.last(task.id) {
            reads.told = reload.how.to_string();
            reads.told_at = reload.at.0;
        }
        reads
    }

    /// The version number, or 0 and the reason why it is unknown.
    fn version(&self, value: HeldValue) -> (u64, v1::Doubt) {
        match value {
            HeldValue::Version { incarnation, version }
                if incarnation == self.view.revision().incarnation =>
            {
                (version.get(), v1::Doubt::None)
            }
            HeldValue::Version { .. } => (0, v1::Doubt::Restored),
            HeldValue::Unrecorded => (0, v1::Doubt::Unrecorded),
        }
    }

    fn list_holders(&self, holders: Vec<Holder>, members: &TaskMembers) -> Vec<v1::Holder> {
        let mut groups: BTreeMap<(HoldKind, HeldValue), Vec<v1::Holder>> = BTreeMap::new();
        let limit = if self.has_room { MAX_LISTED_HOLDERS } else { 1 };
        let mut listed = BTreeSet::new();
        for Holder { process, value, kind, read_at, .. } in holders {
            // A process may have one value from several files.
            if !listed.insert((process, value, kind)) {
                continue;
            }
            let group = groups.entry((kind, value)).or_default();
            if let Some(last) = group.get_mut(limit - 1) {
                last.more += 1;
                continue;
            }
            let (version, doubt) = self.version(value);
            // It may have executed another program since the read.
            let program = members.processes.get(&process.pid).map(|stat| stat.program.clone());
            group.push(v1::Holder {
                version,
                at: read_at.map_or(0, |at| at.0),
                program: program.unwrap_or_default(),
                pid: process.pid,
                open: kind == HoldKind::Open,
                kind: hold_kind_to_proto(kind).into(),
                more: 0,
                doubt: doubt.into(),
                age: self.request.with_readers.then(|| {
                    let started_at = started_at(process);
                    now().0.saturating_sub(read_at.map_or(started_at, |at| at.min(started_at)).0)
                }),
            });
        }
        groups.into_values().flatten().collect()
    }
}

/// The processes of a task that can still read a replaced file, by secret.
pub(super) fn open_file_holders(
    tracker: &ReaderTracker,
    view: &View,
    task: &Task,
    members: &mut TaskMembers,
    search: &mut MemberSearch,
) -> BTreeMap<SecretId, Vec<Holder>> {
    let request = &v1::ReadsQuestion::default();
    let mut builder =
        ReportBuilder { tracker, secret: None, request, view, search, has_room: false };
    let past = view.past_files().filter(|(file, _)| file.task == task.id).collect();
    let mut holders = BTreeMap::new();
    let predates_mount = false;
    let result = builder.add_open_files(task, &past, predates_mount, members, &mut holders);
    if let Err(error) = result {
        tracing::debug!(
            task = %task.id, %error,
            "cannot list the open files of the task's processes"
        );
    }
    holders
}

/// The running tasks that are refused, or have waited for some time.
fn without_files(view: &View, tasks: &LiveTasks) -> Vec<v1::TaskWithoutFiles> {
    tasks
        .values()
        .filter_map(|task| {
            let refusal = match task_outcome(view, task.id) {
                Some(Ok(())) => return None,
                Some(Err(TaskRefusal::ByManager { reason })) => Some(reason),
                Some(Err(refusal)) => Some(refusal.to_string()),
                None if now().0.saturating_sub(task.since.0) < USUAL_WAIT_NANOS => return None,
                None => None,
            };
            let refusal = refusal.map(|text| text.chars().take(MAX_REFUSAL_CHARS).collect());
            Some(v1::TaskWithoutFiles { service: task.service.clone(), refusal })
        })
        .take(MAX_WITHOUT_FILES)
        .collect()
}
