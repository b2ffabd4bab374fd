//! The rules of the table, with made-up processes that all start within one clock tick.

use keyhole_domain::LAUNCHER_PROGRAM;

use super::*;

/// A simulated task, whose processes are identified by PID.
struct Scene {
    readers: Readers,
    /// The running processes and their parents.
    parents: BTreeMap<u32, Option<u32>>,
    last_pid: u32,
    at: u64,
}

const TASK: TaskId = TaskId::MIN;
const SECRET: SecretId = SecretId::MIN;
/// The first process.
const MAIN: u32 = 100;

fn id(pid: u32) -> ProcessId {
    ProcessId { pid, start: 7 }
}

fn value(version: u64) -> HeldValue {
    HeldValue::Version { incarnation: 1, version: Version::new(version).unwrap() }
}

impl Scene {
    fn new() -> Self {
        Self { readers: Readers::default(), parents: [(MAIN, None)].into(), last_pid: MAIN, at: 0 }
    }

    fn moment(&self) -> KernelMoment {
        KernelMoment { tick: 7, last_pid: Some(self.last_pid) }
    }

    fn fork(&mut self, parent: u32) -> u32 {
        self.last_pid += 1;
        self.parents.insert(self.last_pid, Some(parent));
        self.last_pid
    }

    fn end(&mut self, pid: u32) {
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
        if !self.readers.repeat(&read, &process) {
            self.readers.apply(&ReadersChange::Read(read, process, self.moment()));
        }
    }

    /// `PW=$(cat pw)`
    fn cat(&mut self, shell: u32, version: u64) {
        let cat = self.fork(shell);
        self.read(cat, version);
        self.end(cat);
    }

    /// The processes that may have a value, and why.
    fn holders_of(&mut self, value: HeldValue) -> Vec<(u32, HoldKind)> {
        let lineage = |parent: Option<u32>| Lineage {
            parent: parent.map(id),
            may_be_orphan: parent.is_none(),
        };
        let living = self.parents.iter().map(|(pid, parent)| (id(*pid), lineage(*parent)));
        let census = ProcessCensus { began: 8, living: living.collect() };
        self.readers.apply(&ReadersChange::Counted(TASK, Some(SECRET), census.clone()));
        let holders = self.readers.holders(TASK, SECRET, &census).into_iter();
        holders
            .filter(|holder| holder.value == value)
            .map(|holder| (holder.process.pid, holder.kind))
            .collect()
    }

    fn old(&mut self) -> Vec<(u32, HoldKind)> {
        self.holders_of(value(1))
    }
}

#[test]
fn the_newest_read_of_a_process_counts_also_after_a_rollback() {
    let mut scene = Scene::new();
    scene.read(MAIN, 1);
    assert_eq!(scene.old(), [(MAIN, HoldKind::Read)]);
    scene.read(MAIN, 2);
    assert_eq!(scene.old(), []);
    assert!(scene.readers.has_only(TASK, SECRET, &[value(2)]));
    scene.read(MAIN, 1);
    assert_eq!(scene.holders_of(value(2)), []);
    scene.end(MAIN);
    assert_eq!(scene.old(), []);
    assert_eq!(scene.readers.last(TASK, SECRET).unwrap().program, "app");
}

#[test]
fn a_worker_has_what_its_parent_had_at_the_fork() {
    let mut scene = Scene::new();
    let before = scene.fork(MAIN);
    scene.read(MAIN, 1);
    let old_worker = scene.fork(MAIN);
    scene.read(MAIN, 2);
    let new_worker = scene.fork(MAIN);
    let grandchild = scene.fork(old_worker);
    assert_eq!(scene.old(), [(old_worker, HoldKind::Fork), (grandchild, HoldKind::Fork)]);
    scene.read(old_worker, 2);
    assert_eq!(scene.old(), [(grandchild, HoldKind::Fork)]);
    scene.end(grandchild);
    assert_eq!(scene.old(), [], "neither {before} nor {new_worker}");
}

#[test]
fn a_daemon_has_what_its_ended_parent_had() {
    let mut scene = Scene::new();
    scene.read(MAIN, 1);
    let between = scene.fork(MAIN);
    let daemon = scene.fork(between);
    scene.end(MAIN);
    scene.end(between);
    assert_eq!(scene.old(), [(daemon, HoldKind::Orphan)]);
    scene.read(daemon, 2);
    assert_eq!(scene.old(), []);
    let next = scene.fork(daemon);
    scene.end(daemon);
    assert_eq!(scene.old(), [], "nobody had it when {next} was started");
}

#[test]
fn a_childs_read_replaces_only_what_came_from_a_child() {
    let mut scene = Scene::new();
    scene.cat(MAIN, 1);
    assert_eq!(scene.old(), [(MAIN, HoldKind::Read)]);
    scene.cat(MAIN, 2);
    assert_eq!(scene.old(), []);
    scene.read(MAIN, 1);
    scene.cat(MAIN, 2);
    assert_eq!(scene.old(), [(MAIN, HoldKind::Read)]);
}

#[test]
fn a_supervisor_has_nothing_while_its_program_runs_and_poisons_no_successor() {
    let mut scene = Scene::new();
    let script = scene.fork(MAIN);
    scene.cat(script, 1);
    assert_eq!(scene.old(), [(script, HoldKind::Read)]);
    scene.end(script);
    let again = scene.fork(MAIN);
    scene.cat(again, 2);
    assert_eq!(scene.old(), []);
}

#[test]
fn the_other_end_of_a_pipe_has_what_was_read_into_it() {
    let mut scene = Scene::new();
    let cat = scene.fork(MAIN);
    let app = scene.fork(MAIN);
    scene.read(cat, 1);
    assert_eq!(scene.old(), [(cat, HoldKind::Read)]);
    scene.end(cat);
    scene.cat(MAIN, 2);
    assert_eq!(scene.old(), [(app, HoldKind::Fork)]);
}

#[test]
fn a_lost_record_shows_until_each_older_process_has_read_or_ended() {
    let mut scene = Scene::new();
    scene.readers.apply(&ReadersChange::Lost(TASK, scene.moment()));
    let child = scene.fork(MAIN);
    scene.read(MAIN, 2);
    scene.fork(MAIN);
    assert!(!scene.readers.has_only(TASK, SECRET, &[value(2)]));
    assert_eq!(scene.holders_of(HeldValue::Unrecorded), [(child, HoldKind::Fork)]);
    scene.end(child);
    assert_eq!(scene.holders_of(HeldValue::Unrecorded), []);
}

#[test]
fn an_unknown_reader_keeps_each_version_until_its_task_ends() {
    let mut scene = Scene::new();
    for version in [1, 2] {
        let at = Timestamp(version);
        let read = Read { task: TASK, secret: SECRET, value: value(version), shown: at, at };
        scene.readers.apply(&ReadersChange::Read(read, Process::UNKNOWN, scene.moment()));
    }
    assert_eq!(scene.old(), [(0, HoldKind::Read)]);
    scene.readers.apply(&ReadersChange::Ended(TASK));
    assert_eq!(scene.old(), []);
}

#[test]
fn what_happens_during_a_census_is_not_forgotten() {
    let mut scene = Scene::new();
    scene.read(MAIN, 1);
    // The census has found only the first process. Then that one forks, and reads again.
    let census = ProcessCensus { began: 7, living: [(id(MAIN), Lineage::UNKNOWN)].into() };
    let child = scene.fork(MAIN);
    scene.read(MAIN, 2);
    scene.readers.apply(&ReadersChange::Counted(TASK, None, census));
    assert_eq!(scene.old(), [(child, HoldKind::Fork)]);
}

#[test]
fn a_start_is_not_guessed_when_the_numbers_wrap_around() {
    let moment = KernelMoment { tick: 7, last_pid: Some(32_767) };
    assert_eq!(moment.follows(ProcessId { pid: 301, start: 7 }), None);
    assert_eq!(moment.follows(ProcessId { pid: 301, start: 8 }), Some(false));
    assert_eq!(moment.follows(ProcessId { pid: 32_767, start: 8 }), Some(true));
}

#[test]
fn a_variable_outlasts_later_reads_also_in_a_daemon() {
    let mut scene = Scene::new();
    scene.read(MAIN, 1);
    scene.read_as(LAUNCHER_PROGRAM, MAIN, 1);
    scene.read(MAIN, 2);
    assert_eq!(scene.old(), [(MAIN, HoldKind::Variable)]);
    let daemon = scene.fork(MAIN);
    scene.end(MAIN);
    scene.read(daemon, 2);
    assert_eq!(scene.old(), [(daemon, HoldKind::Variable)]);
    let successor = scene.fork(daemon);
    scene.read_as(LAUNCHER_PROGRAM, successor, 2);
    scene.end(daemon);
    assert_eq!(scene.old(), []);
}
