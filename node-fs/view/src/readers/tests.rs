//! The rules of the table, with made-up processes that all start within one clock tick.

use keyhole_domain::LAUNCHER_PROGRAM;

use super::*;

/// A simulated task, whose processes are identified by PID.
struct FakeTask {
    readers: Readers,
    /// The running processes and their parents.
    parents: BTreeMap<u32, Option<u32>>,
    last_pid: u32,
    at: u64,
    /// The file of the next reads.
    source: ReadSource,
}

const TASK: TaskId = TaskId::MIN;
const SECRET: SecretId = SecretId::MIN;
/// The first process.
const MAIN: u32 = 100;
const CURRENT: GrantId = GrantId(1);
const PREVIOUS: GrantId = GrantId(2);

fn source(grant: GrantId, others: &[GrantId]) -> ReadSource {
    ReadSource { grant: Some(grant), other_grants: others.to_vec() }
}

fn one_file(version: u64) -> GrantedValues {
    GrantedValues(vec![(CURRENT, value(version))])
}

fn id(pid: u32) -> ProcessId {
    ProcessId { pid, start: 7 }
}

fn value(version: u64) -> HeldValue {
    HeldValue::Version { incarnation: 1, version: Version::new(version).unwrap() }
}

impl FakeTask {
    fn new() -> Self {
        Self {
            readers: Readers::default(),
            parents: [(MAIN, None)].into(),
            last_pid: MAIN,
            at: 0,
            source: source(CURRENT, &[]),
        }
    }

    fn moment(&self) -> KernelMoment {
        KernelMoment { tick: 7, last_pid: Some(self.last_pid) }
    }

    fn fork(&mut self, parent: u32) -> u32 {
        self.last_pid += 1;
        self.parents.insert(self.last_pid, Some(parent));
        self.last_pid
    }

    fn exit(&mut self, pid: u32) {
        self.parents.remove(&pid);
        for parent in self.parents.values_mut() {
            if *parent == Some(pid) {
                *parent = None;
            }
        }
    }

    fn read(&mut self, pid: u32, version: u64) {
        self.read_as("app", pid, version);
    }

    fn read_as(&mut self, program: &str, pid: u32, version: u64) {
        self.at += 1;
        let ancestors = std::iter::successors(self.parents[&pid], |pid| self.parents[pid]);
        let process = Process {
            id: id(pid),
            program: program.to_owned(),
            ancestors: ancestors.map(id).collect(),
        };
        let shown = Timestamp(version);
        let at = Timestamp(self.at);
        let read = Read { task: TASK, secret: SECRET, value: value(version), shown, at };
        if !self.readers.try_record_repeat(self.source.grant.unwrap(), &read, &process) {
            self.readers.apply(&ReadersChange::Read(
                self.source.clone(),
                read,
                process,
                self.moment(),
            ));
        }
    }

    /// `PW=$(cat pw)`
    fn cat(&mut self, shell: u32, version: u64) {
        let cat = self.fork(shell);
        self.read(cat, version);
        self.exit(cat);
    }

    /// The processes that may have a value, and why.
    fn holders_of(&mut self, value: HeldValue) -> Vec<(u32, HoldKind)> {
        let lineage = |parent: Option<u32>| Lineage {
            parent: parent.map(id),
            may_be_orphan: parent.is_none(),
        };
        let living = self.parents.iter().map(|(pid, parent)| (id(*pid), lineage(*parent)));
        let census = ProcessCensus { began: 8, living: living.collect() };
        self.readers.apply(&ReadersChange::CensusTaken(TASK, Some(SECRET), census.clone()));
        let holders = self.readers.holders(TASK, SECRET, &census).into_iter();
        holders
            .filter(|holder| holder.value == value)
            .map(|holder| (holder.process.pid, holder.kind))
            .collect()
    }

    fn old_holders(&mut self) -> Vec<(u32, HoldKind)> {
        self.holders_of(value(1))
    }

    fn is_up_to_date(&self, shown_version: u64) -> bool {
        self.readers.is_up_to_date(TASK, |_| one_file(shown_version))
    }
}

#[test]
fn task_is_up_to_date_only_after_a_census_finds_no_old_holder() {
    let mut task = FakeTask::new();
    assert!(task.is_up_to_date(1));
    task.read(MAIN, 1);
    let child = task.fork(MAIN);
    task.read(MAIN, 2);
    task.exit(child);
    assert!(!task.is_up_to_date(2));
    assert_eq!(task.old_holders(), []);
    assert!(task.is_up_to_date(2));
}

/// An init container may have copied the value before it exited.
#[test]
fn task_whose_last_read_is_old_is_not_up_to_date_even_without_a_holder() {
    let mut task = FakeTask::new();
    task.read(MAIN, 1);
    task.exit(MAIN);
    assert_eq!(task.old_holders(), []);
    assert!(!task.is_up_to_date(2));
}

#[test]
fn the_newest_read_of_a_process_counts_also_after_a_rollback() {
    let mut task = FakeTask::new();
    task.read(MAIN, 1);
    assert_eq!(task.old_holders(), [(MAIN, HoldKind::Read)]);
    task.read(MAIN, 2);
    assert_eq!(task.old_holders(), []);
    assert!(task.readers.holds_only(TASK, SECRET, &one_file(2)));
    task.read(MAIN, 1);
    assert_eq!(task.holders_of(value(2)), []);
    task.exit(MAIN);
    assert_eq!(task.old_holders(), []);
    assert_eq!(task.readers.last_read(TASK, SECRET).unwrap().program, "app");
}

#[test]
fn a_worker_has_what_its_parent_had_at_the_fork() {
    let mut task = FakeTask::new();
    let before = task.fork(MAIN);
    task.read(MAIN, 1);
    let old_worker = task.fork(MAIN);
    task.read(MAIN, 2);
    let new_worker = task.fork(MAIN);
    let grandchild = task.fork(old_worker);
    assert_eq!(task.old_holders(), [(old_worker, HoldKind::Fork), (grandchild, HoldKind::Fork)]);
    task.read(old_worker, 2);
    assert_eq!(task.old_holders(), [(grandchild, HoldKind::Fork)]);
    task.exit(grandchild);
    assert_eq!(task.old_holders(), [], "neither {before} nor {new_worker}");
}

#[test]
fn daemon_holds_what_its_exited_parent_held() {
    let mut task = FakeTask::new();
    task.read(MAIN, 1);
    let between = task.fork(MAIN);
    let daemon = task.fork(between);
    task.exit(MAIN);
    task.exit(between);
    assert_eq!(task.old_holders(), [(daemon, HoldKind::Orphan)]);
    task.read(daemon, 2);
    assert_eq!(task.old_holders(), []);
    let next = task.fork(daemon);
    task.exit(daemon);
    assert_eq!(task.old_holders(), [], "nobody had it when {next} was started");
}

#[test]
fn a_childs_read_replaces_only_what_came_from_a_child() {
    let mut task = FakeTask::new();
    task.cat(MAIN, 1);
    assert_eq!(task.old_holders(), [(MAIN, HoldKind::Read)]);
    task.cat(MAIN, 2);
    assert_eq!(task.old_holders(), []);
    task.read(MAIN, 1);
    task.cat(MAIN, 2);
    assert_eq!(task.old_holders(), [(MAIN, HoldKind::Read)]);
}

#[test]
fn supervisor_holds_nothing_and_passes_nothing_to_a_restarted_child() {
    let mut task = FakeTask::new();
    let script = task.fork(MAIN);
    task.cat(script, 1);
    assert_eq!(task.old_holders(), [(script, HoldKind::Read)]);
    task.exit(script);
    let again = task.fork(MAIN);
    task.cat(again, 2);
    assert_eq!(task.old_holders(), []);
}

#[test]
fn the_other_end_of_a_pipe_has_what_was_read_into_it() {
    let mut task = FakeTask::new();
    let cat = task.fork(MAIN);
    let app = task.fork(MAIN);
    task.read(cat, 1);
    assert_eq!(task.old_holders(), [(cat, HoldKind::Read)]);
    task.exit(cat);
    task.cat(MAIN, 2);
    assert_eq!(task.old_holders(), [(app, HoldKind::Fork)]);
}

#[test]
fn lost_record_matters_until_each_older_process_has_read_or_exited() {
    let mut task = FakeTask::new();
    task.readers.apply(&ReadersChange::Lost(TASK, task.moment()));
    let child = task.fork(MAIN);
    task.read(MAIN, 2);
    task.fork(MAIN);
    assert!(!task.readers.holds_only(TASK, SECRET, &one_file(2)));
    assert!(!task.is_up_to_date(2));
    assert_eq!(task.holders_of(HeldValue::Unrecorded), [(child, HoldKind::Fork)]);
    task.exit(child);
    assert_eq!(task.holders_of(HeldValue::Unrecorded), []);
}

#[test]
fn an_unknown_reader_keeps_each_version_until_its_task_ends() {
    let mut task = FakeTask::new();
    for version in [1, 2] {
        let at = Timestamp(version);
        let read = Read { task: TASK, secret: SECRET, value: value(version), shown: at, at };
        task.readers.apply(&ReadersChange::Read(
            task.source.clone(),
            read,
            Process::UNKNOWN,
            task.moment(),
        ));
    }
    assert_eq!(task.old_holders(), [(0, HoldKind::Read)]);
    task.readers.apply(&ReadersChange::Ended(TASK));
    assert_eq!(task.old_holders(), []);
}

#[test]
fn what_happens_during_a_census_is_not_forgotten() {
    let mut task = FakeTask::new();
    task.read(MAIN, 1);
    // The census has found only the first process. Then that one forks, and reads again.
    let census = ProcessCensus { began: 7, living: [(id(MAIN), Lineage::UNKNOWN)].into() };
    let child = task.fork(MAIN);
    task.read(MAIN, 2);
    task.readers.apply(&ReadersChange::CensusTaken(TASK, None, census));
    assert_eq!(task.old_holders(), [(child, HoldKind::Fork)]);
}

#[test]
fn start_order_is_unknown_when_pids_wrap_around() {
    let moment = KernelMoment { tick: 7, last_pid: Some(32_767) };
    assert_eq!(moment.is_after_start_of(ProcessId { pid: 301, start: 7 }), None);
    assert_eq!(moment.is_after_start_of(ProcessId { pid: 301, start: 8 }), Some(false));
    assert_eq!(moment.is_after_start_of(ProcessId { pid: 32_767, start: 8 }), Some(true));
}

#[test]
fn a_variable_outlasts_later_reads_also_in_a_daemon() {
    let mut task = FakeTask::new();
    task.read(MAIN, 1);
    task.read_as(LAUNCHER_PROGRAM, MAIN, 1);
    task.read(MAIN, 2);
    assert_eq!(task.old_holders(), [(MAIN, HoldKind::Variable)]);
    let daemon = task.fork(MAIN);
    task.exit(MAIN);
    task.read(daemon, 2);
    assert_eq!(task.old_holders(), [(daemon, HoldKind::Variable)]);
    let successor = task.fork(daemon);
    task.read_as(LAUNCHER_PROGRAM, successor, 2);
    task.exit(daemon);
    assert_eq!(task.old_holders(), []);
}

#[test]
fn each_grant_is_judged_by_its_own_file() {
    let mut task = FakeTask::new();
    let is_current = |task: &mut FakeTask, current, previous| {
        // A census forgets what nobody holds.
        task.old_holders();
        let files = GrantedValues(vec![(CURRENT, value(current)), (PREVIOUS, value(previous))]);
        task.readers.holds_only(TASK, SECRET, &files)
    };
    task.read(MAIN, 2);
    assert!(!is_current(&mut task, 3, 2), "it has version 2 as its current key");
    task.source = source(PREVIOUS, &[CURRENT]);
    task.read(MAIN, 1);
    assert!(is_current(&mut task, 2, 1) && !is_current(&mut task, 3, 1));
    task.source = source(CURRENT, &[PREVIOUS]);
    task.read(MAIN, 3);
    assert!(is_current(&mut task, 3, 1) && !is_current(&mut task, 3, 2));

    task.source = source(CURRENT, &[]);
    assert_eq!(task.old_holders(), [(MAIN, HoldKind::Read)]);
    task.read(MAIN, 4);
    assert_eq!(task.old_holders(), [], "any read replaces the value of a removed file");
}
