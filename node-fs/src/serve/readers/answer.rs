//! The answer to a manager's question who has which version.
//!
//! Invariant: an answer says what it lacks. A task is `checked` only if all its processes were looked at,
//! and the answer is `complete` only if no task was left out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{HoldKind, SecretId, TaskId, Timestamp, ValueKey};
use keyhole_proto::v1;
use keyhole_view::readers::{HeldValue, Holder, ProcessId};
use keyhole_view::{FileState, ShownFile, TaskRefusal, View};
use keyhole_wire::records::hold_kind_out;
use prost::Message;

use super::ReaderBook;
use super::dead::has_dead_file;
use super::open::{self, FileReferences};
use crate::kernel::clock::now;
use crate::kernel::mountinfo;
use crate::memory::registry::{LiveTasks, Task};
use crate::serve::members::{MemberSearch, TaskMembers};
use crate::serve::view_updater::{UpdaterHandle, standing};

/// A manager takes messages of 1 MiB. The rest is for the ends of programs, and for tasks without files.
const MAX_ANSWER_BYTES: usize = 800 << 10;
/// How many processes of a task are named for each version and way to have it. The others are counted.
const NAMED: usize = 3;
/// With more tasks on the node, one process is named, so that all 4,096 tasks fit into an answer.
const FEW_TASKS: usize = 500;

/// So many tasks without files are listed, each with a reason of this length at most.
const MAX_WITHOUT_FILES: usize = 200;
const MAX_REFUSAL_CHARS: usize = 200;
/// So many services are listed with their last read of one secret.
const MAX_SERVICE_READS: usize = 1000;
/// A new task gets its files within this time.
const USUAL_WAIT_NANOS: u64 = 3_000_000_000;
/// For so long, a lost record is reported as a problem of the node, unless a task reads something.
const RECENT_LOSS_NANOS: u64 = 600_000_000_000;

type PastFiles<'a> = Vec<(&'a ShownFile, FileState)>;

/// The work on one question.
struct Inquiry<'a> {
    book: &'a ReaderBook,
    /// `None` asks for all secrets of which somebody may have another version than the shown one.
    secret: Option<SecretId>,
    question: &'a v1::ReadsQuestion,
    view: &'a View,
    search: &'a mut MemberSearch,
    /// Whether the answer has room for names, and for several processes of each task.
    has_room: bool,
}

impl ReaderBook {
    /// Answers a question. This reads `/proc`.
    pub fn answer(&self, question: &v1::ReadsQuestion, updater: &UpdaterHandle) -> v1::ReadsAnswer {
        // The view comes first. Whoever reads after this moment gets these versions or newer ones.
        let view = updater.published_view().view().clone();
        let tasks = updater.tasks();
        let assignment = updater.assignment();
        let secret = question.secret.parse().ok();
        let has_room = secret.is_some() && tasks.values().count() <= FEW_TASKS;
        let mut inquiry = Inquiry {
            book: self,
            secret,
            question,
            view: &view,
            search: &mut MemberSearch::default(),
            has_room,
        };
        let mut past: BTreeMap<TaskId, PastFiles<'_>> = BTreeMap::new();
        for (file, state) in view.past_files().filter(|(file, _)| inquiry.is_asked(file)) {
            past.entry(file.task).or_default().push((file, state));
        }
        let mut answer =
            v1::ReadsAnswer { question: question.number, complete: true, ..Default::default() };
        let mut bytes = 0;
        'tasks: for task in tasks.values() {
            for mut reads in inquiry.of_task(task, &past.remove(&task.id).unwrap_or_default()) {
                if let Some(secret) = secret {
                    // In this order, because a trial begins before its signal is noted.
                    let assigned = assignment.find(task.id).filter(|it| it.on_rotate.is_some());
                    let news = assigned.map(|it| self.programs.pending(it)).unwrap_or_default();
                    let is_due = news.iter().any(|value: &ValueKey| value.secret == secret);
                    let trial =
                        if is_due { v1::Trial::OfOldProcess } else { self.trials.of(task.id) };
                    reads.set_trial(trial);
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
            None => {
                answer.without_files = without_files(&view, &tasks);
                answer.restarts = self.restart_troubles(&answer.reads, &tasks);
            }
            Some(secret) => answer.service_reads = self.service_reads(secret, &view),
        }
        answer.lost = self.lost_records(&tasks);
        // Last, because a trial that has ended meanwhile has its result by now.
        answer.ends = self.trials.ends(secret);
        answer
    }

    fn lost_records(&self, tasks: &LiveTasks) -> Option<v1::LostRecords> {
        let service_reads = self.services.lost_at();
        let ends = self.trials.lost_at().max(self.trials.exits.lost_at());
        let lost_at = service_reads.max(ends)?;
        let has_read_since = |task: &Arc<Task>| {
            self.readers.lock().table().last_reads(task.id).any(|(_, last)| last.at > lost_at)
        };
        let nanos = |at: Option<Timestamp>| at.map_or(0, |at| at.0);
        Some(v1::LostRecords {
            service_reads_at: nanos(service_reads),
            ends_at: nanos(ends),
            is_recent: now().0.saturating_sub(lost_at.0) < RECENT_LOSS_NANOS
                && self.services.newest() <= Some(lost_at)
                && !tasks.values().any(has_read_since),
        })
    }

    /// One reason for each service. A task that was left alone counts as long as it is among the `outdated`.
    fn restart_troubles(
        &self,
        outdated: &[v1::SecretReads],
        tasks: &LiveTasks,
    ) -> Vec<v1::RestartTrouble> {
        let left = |reads: &v1::SecretReads| {
            let task = tasks.get(&reads.task.parse().ok()?)?;
            Some((
                task.service.clone(),
                format!("a task was not restarted: {}", self.programs.why_left(task.id)?),
            ))
        };
        let stopped = self.programs.stopped().into_iter();
        let stopped = stopped.map(|(service, why)| {
            (service.to_string(), format!("the restarts have stopped: {why}"))
        });
        let all: BTreeMap<String, String> =
            outdated.iter().filter_map(left).chain(stopped).collect();
        let trouble = |(service, why): (String, String)| v1::RestartTrouble {
            service,
            why: why.chars().take(MAX_REFUSAL_CHARS).collect(),
        };
        all.into_iter().take(MAX_WITHOUT_FILES).map(trouble).collect()
    }

    fn service_reads(&self, secret: SecretId, view: &View) -> Vec<v1::ServiceRead> {
        let mut reads = self.services.of(secret);
        // Before a restore, the same numbers were those of other versions.
        reads.retain(|(_, read)| read.incarnation == view.revision().incarnation);
        reads.sort_by_key(|(_, read)| std::cmp::Reverse(read.at));
        let newest = reads.into_iter().take(MAX_SERVICE_READS);
        newest
            .map(|(service, read)| v1::ServiceRead {
                service,
                version: read.version.get(),
                at: read.at.0,
            })
            .collect()
    }
}

impl<'a> Inquiry<'a> {
    fn is_asked(&self, file: &ShownFile) -> bool {
        self.secret.is_none_or(|secret| secret == file.value.secret)
    }

    fn of_task(&mut self, task: &Task, past: &PastFiles<'a>) -> Vec<v1::SecretReads> {
        let mut shown: BTreeMap<SecretId, Vec<HeldValue>> = BTreeMap::new();
        for file in self.view.files(task.id).filter(|file| self.is_asked(file)) {
            shown.entry(file.value.secret).or_default().push(file.held_value());
        }
        // The processes of a task that has lost the file may still have what they have read.
        for secret in self.maybe_read(task.id) {
            shown.entry(secret).or_default();
        }
        let has_read = |secret| self.book.readers.lock().table().last(task.id, secret).is_some();
        let mut doubtful: BTreeSet<SecretId> =
            past.iter().map(|(file, _)| file.value.secret).collect();
        let v1::ReadsQuestion { with_readers, readers_of, .. } = self.question;
        let with_readers = *with_readers
            && (readers_of.is_empty() || readers_of.iter().any(|it| it == task.id.as_str()));
        doubtful.extend(self.secret.filter(|it| with_readers && has_read(*it)));
        let readers = self.book.readers.lock();
        let others =
            shown.iter().filter(|(id, shown)| !readers.table().has_only(task.id, **id, shown));
        doubtful.extend(others.map(|(secret, _)| *secret));
        drop(readers);
        let is_older = self.book.older_than_mount.lock().contains(&task.id);
        doubtful.extend(shown.keys().filter(|_| is_older));

        let mut members = TaskMembers::default();
        let mut holders: BTreeMap<SecretId, Vec<Holder>> = BTreeMap::new();
        if !doubtful.is_empty() {
            let census;
            (members, census) = self.book.count(task, self.secret, self.search);
            // Descriptors come first, because a process may read through one and then close it.
            if let Err(error) =
                self.add_open_files(task, past, is_older, &mut members, &mut holders)
            {
                tracing::warn!(task = %task.id, %error, "cannot see which files its processes have open");
                members.is_complete = false;
            }
            for secret in &doubtful {
                let found = self.book.readers.lock().table().holders(task.id, *secret, &census);
                holders.entry(*secret).or_default().extend(found);
            }
        }
        let reads = shown.into_iter().filter_map(|(secret, shown)| {
            let all = holders.remove(&secret).unwrap_or_default().into_iter();
            let (mut readers, mut holders): (Vec<_>, Vec<_>) =
                all.partition(|holder| shown.contains(&holder.value));
            readers.retain(|_| with_readers);
            holders.extend(self.init_container(task, secret, &shown));
            let checked = members.is_complete || !doubtful.contains(&secret);
            let is_news = self.secret.is_some() || !holders.is_empty() || !checked;
            is_news.then(|| v1::SecretReads {
                shown: shown.iter().map(|value| self.version(*value).0).collect(),
                holders: self.named(holders, &members),
                readers: self.named(readers, &members),
                checked,
                ..self.details(task, secret, &members)
            })
        });
        reads.collect()
    }

    /// Those secrets of the question that a task may have read, whether or not it still shows them.
    fn maybe_read(&self, task: TaskId) -> Vec<SecretId> {
        let readers = self.book.readers.lock();
        let is_unrecorded = readers.table().has_unrecorded(task);
        let Some(secret) = self.secret else {
            let mut secrets: Vec<SecretId> =
                readers.table().last_reads(task).map(|(secret, _)| secret).collect();
            if is_unrecorded {
                let revoked = self.question.revoked.iter();
                secrets.extend(revoked.filter_map(|id| id.parse::<SecretId>().ok()));
            }
            return secrets;
        };
        let has_read = readers.table().last(task, secret).is_some();
        if has_read || is_unrecorded || !self.view.shows(task) { vec![secret] } else { Vec::new() }
    }

    /// The pod as a holder, if its last read was of a version that it no longer shows, and a container
    /// that made this read has exited. Without a record of the containers, one may have.
    fn init_container(&self, task: &Task, secret: SecretId, shown: &[HeldValue]) -> Option<Holder> {
        task.pod()?;
        let last = self.book.readers.lock().table().last(task.id, secret)?.clone();
        if shown.contains(&last.value) {
            return None;
        }
        let containers = self.book.opens.lock().containers(task.id, secret).cloned();
        let has_exited = |container: &String| self.book.workloads.has_exited(container);
        containers.is_none_or(|containers| containers.iter().any(has_exited)).then_some(Holder {
            process: ProcessId::UNKNOWN,
            value: last.value,
            kind: HoldKind::InitContainer,
            at: last.at,
        })
    }

    /// Adds the processes that can still read replaced files. `is_older` says that they may have files of an
    /// earlier mount. If a task has none of those, it never gets any again.
    fn add_open_files(
        &mut self,
        task: &Task,
        past: &PastFiles<'a>,
        is_older: bool,
        members: &mut TaskMembers,
        holders: &mut BTreeMap<SecretId, Vec<Holder>>,
    ) -> std::io::Result<()> {
        if past.is_empty() && !is_older {
            return Ok(());
        }
        let name = |file: &'a ShownFile| open::name(file.target.as_str().as_bytes());
        let past_names: BTreeSet<&[u8]> = past.iter().map(|(file, _)| name(file)).collect();
        let files: Vec<&ShownFile> = self.view.files(task.id).filter(|_| is_older).collect();
        let names: BTreeSet<&[u8]> = files.iter().copied().map(name).collect();
        let mount = &self.book.mount;
        let mut namespaces = BTreeSet::new();
        let mut has_dead = false;
        self.search.visit(task, members, |process| {
            let mut add = |file: &ShownFile, value, kind| {
                let holder = Holder { process, value, kind, at: file.shown };
                holders.entry(file.value.secret).or_default().push(holder);
            };
            let mut references = FileReferences::of(process.pid, &past_names)?;
            if namespaces.insert(mountinfo::number_of(process.pid)) {
                references.add_mounts(process.pid)?;
            }
            for (file, state) in past {
                if let Some(kind) = references.hold(file, *state) {
                    add(file, file.held_value(), kind);
                }
            }
            if is_older && has_dead_file(process.pid, &names, mount)? {
                has_dead = true;
                for file in &files {
                    if has_dead_file(process.pid, &[name(file)].into(), mount)? {
                        add(file, HeldValue::Unrecorded, HoldKind::Open);
                    }
                }
            }
            Ok(())
        })?;
        if is_older && !has_dead && members.is_complete && self.view.shows(task.id) {
            self.book.older_than_mount.lock().remove(&task.id);
        }
        Ok(())
    }

    /// All but the holders. A question about all secrets gets only the ids.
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
            reads.unit = self.book.workloads.unit(task).unwrap_or_default();
            let opens = self.book.opens.lock();
            let reader = opens.containers(task.id, secret).and_then(|all| all.first().cloned());
            drop(opens);
            let container = self.book.workloads.container(task, process, reader.as_deref());
            reads.container = container.unwrap_or_default();
        }
        reads.opens_repeatedly = self.book.opens.lock().is_repeated(task.id, secret);
        if let Some(last) = self.book.readers.lock().table().last(task.id, secret) {
            reads.version = self.version(last.value).0;
            reads.at = last.at.0;
            reads.program.clone_from(&last.program);
        }
        if let Some(told) = self.book.programs.last(task.id) {
            reads.told = told.how.to_string();
            reads.told_at = told.at.0;
        }
        reads
    }

    /// The number of a version, or 0 and the reason why the number is not known.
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

    fn named(&self, holders: Vec<Holder>, members: &TaskMembers) -> Vec<v1::Holder> {
        let mut groups: BTreeMap<(HoldKind, HeldValue), Vec<v1::Holder>> = BTreeMap::new();
        let named = if self.has_room { NAMED } else { 1 };
        for Holder { process, value, kind, at } in holders {
            let group = groups.entry((kind, value)).or_default();
            if let Some(last) = group.get_mut(named - 1) {
                last.more += 1;
                continue;
            }
            let (version, doubt) = self.version(value);
            // It may have executed another program since the read.
            let program = members.processes.get(&process.pid).map(|stat| stat.program.clone());
            group.push(v1::Holder {
                version,
                at: at.0,
                program: program.unwrap_or_default(),
                pid: process.pid,
                open: kind == HoldKind::Open,
                kind: hold_kind_out(kind).into(),
                more: 0,
                doubt: doubt.into(),
            });
        }
        groups.into_values().flatten().collect()
    }
}

/// The processes of a task that can still read a replaced file, by secret.
pub(super) fn open_files(
    book: &ReaderBook,
    view: &View,
    task: &Task,
    members: &mut TaskMembers,
    search: &mut MemberSearch,
) -> BTreeMap<SecretId, Vec<Holder>> {
    let question = &v1::ReadsQuestion::default();
    let mut inquiry = Inquiry { book, secret: None, question, view, search, has_room: false };
    let past = view.past_files().filter(|(file, _)| file.task == task.id).collect();
    let mut holders = BTreeMap::new();
    if let Err(error) = inquiry.add_open_files(task, &past, false, members, &mut holders) {
        tracing::debug!(task = %task.id, %error, "cannot see which files its processes have open");
    }
    holders
}

/// The running tasks that are refused, or have waited for some time.
fn without_files(view: &View, tasks: &LiveTasks) -> Vec<v1::TaskWithoutFiles> {
    let describe = |task: &Arc<Task>| {
        let refusal = match standing(view, task.id) {
            Some(Ok(())) => return None,
            Some(Err(TaskRefusal::ByManager { reason })) => Some(reason),
            Some(Err(refusal)) => Some(refusal.to_string()),
            None if now().0.saturating_sub(task.since.0) < USUAL_WAIT_NANOS => return None,
            None => None,
        };
        let refusal = refusal.map(|text| text.chars().take(MAX_REFUSAL_CHARS).collect());
        Some(v1::TaskWithoutFiles { service: task.service.clone(), refusal })
    };
    tasks.values().filter_map(describe).take(MAX_WITHOUT_FILES).collect()
}
