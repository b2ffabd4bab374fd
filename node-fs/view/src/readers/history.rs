//! Which process of a task held which value of a secret, and during which period.
//!
//! Invariant: a period only grows. If a process gets a value a second time, its period also covers the
//! time in between.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{HoldKind, LAUNCHER_PROGRAM, Timestamp};
use serde::{Deserialize, Serialize};

use super::{
    HeldValue, Holder, KernelMoment, LastRead, Lineage, Process, ProcessCensus, ProcessId, Read,
};

/// For this many nanoseconds, the same read by the same process changes nothing.
const REPEAT_NANOS: u64 = 1_000_000_000;

/// The task's process tree, shared by all of its secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProcessTree {
    /// Processes started before this moment may have read anything.
    pub(super) unrecorded_until: Option<KernelMoment>,
    /// The running processes and their ancestors, as first seen. A later census may no longer find
    /// the parent.
    lineages: BTreeMap<ProcessId, Lineage>,
}

impl ProcessTree {
    /// Returns whether something has changed.
    pub(super) fn update(&mut self, census: &ProcessCensus) -> bool {
        let before = self.clone();
        for (process, lineage) in &census.living {
            self.lineages.entry(*process).or_insert(*lineage);
        }
        let mut kept = BTreeSet::new();
        for process in self.lineages.keys().filter(|process| census.may_be_running(**process)) {
            let mut next = Some(*process);
            while let Some(process) = next
                && kept.insert(process)
            {
                next = self.lineages.get(&process).and_then(|lineage| lineage.parent);
            }
        }
        self.lineages.retain(|process, _| kept.contains(process));
        if self.unrecorded_until.is_some_and(|until| until.tick < census.began)
            && SecretHistory::default().holders(self, census).is_empty()
        {
            self.unrecorded_until = None;
        }
        *self != before
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = ProcessId> {
        self.lineages.keys().copied()
    }

    fn lineage(&self, process: ProcessId, census: &ProcessCensus) -> Lineage {
        let known = self.lineages.get(&process).or_else(|| census.living.get(&process));
        known.copied().unwrap_or(Lineage::UNKNOWN)
    }
}

/// The time at which the memory of a process matters.
#[derive(Debug, Clone, Copy)]
enum QueryTime {
    /// At any time since this tick, because it may have forked a child that the census missed.
    Since(u64),
    /// When it forked this child.
    Fork(ProcessId),
}

impl QueryTime {
    fn is_definitely_after(self, moment: KernelMoment) -> bool {
        match self {
            Self::Since(tick) => moment.tick < tick,
            Self::Fork(child) => moment.is_after_start_of(child) == Some(false),
        }
    }

    fn is_definitely_before(self, moment: KernelMoment) -> bool {
        matches!(self, Self::Fork(child) if moment.is_after_start_of(child) == Some(true))
    }
}

/// Saved tables of 0.3.0 have an `Option` here, which is encoded like the first two variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Until {
    NextRead,
    Moment(KernelMoment),
    /// The value is in the environment, which no later read replaces.
    Exit,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Period {
    value: HeldValue,
    /// When the value was last read.
    at: Timestamp,
    from: KernelMoment,
    until: Until,
    /// The children that have read the value. The process holds it once one of them has exited, or
    /// if this is empty.
    children: BTreeSet<ProcessId>,
    /// The youngest child that has ever read the value.
    youngest: Option<ProcessId>,
}

/// One period for each value. A list needs less memory than a map, and most have one entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Periods(Vec<Period>);

impl Periods {
    fn begin(&mut self, read: &Read, from: KernelMoment, child: Option<ProcessId>) {
        let Some(period) = self.0.iter_mut().find(|period| period.value == read.value) else {
            let children = child.into_iter().collect();
            self.0.reserve_exact(1);
            self.0.push(Period {
                value: read.value,
                at: read.at,
                from,
                until: Until::NextRead,
                children,
                youngest: child,
            });
            return;
        };
        period.at = read.at;
        if period.until != Until::Exit {
            period.until = Until::NextRead;
        }
        period.youngest =
            period.youngest.into_iter().chain(child).max_by_key(|child| child.start_order());
        if from.tick < period.from.tick {
            period.from = from;
        }
        if !period.children.is_empty() {
            period.children.extend(child);
        }
    }

    fn keep_until_exit(&mut self, value: HeldValue) {
        for period in self.0.iter_mut().filter(|period| period.value == value) {
            period.until = Until::Exit;
        }
    }

    fn close_all(&mut self, moment: KernelMoment) {
        for period in &mut self.0 {
            period.close(moment);
        }
    }

    /// Closes the periods of the values from `child` and from older children.
    fn close_up_to(&mut self, child: ProcessId, moment: KernelMoment) {
        for period in &mut self.0 {
            if period.youngest.is_none_or(|youngest| youngest.start_order() <= child.start_order())
            {
                period.close(moment);
            }
        }
    }

    fn open_periods(&self) -> impl Iterator<Item = &Period> {
        self.0.iter().filter(|period| !matches!(period.until, Until::Moment(_)))
    }

    fn held(&self, when: QueryTime, census: &ProcessCensus) -> impl Iterator<Item = &Period> {
        self.0.iter().filter(move |period| {
            !when.is_definitely_before(period.from)
                && !matches!(period.until, Until::Moment(until) if when.is_definitely_after(until))
                && period.has_reached_process(census)
        })
    }

    /// Attributes the values held at `when` to `process`. Without a `kind`, only environment
    /// variables count.
    fn holders(
        &self,
        process: ProcessId,
        kind: Option<HoldKind>,
        when: QueryTime,
        census: &ProcessCensus,
    ) -> impl Iterator<Item = Holder> {
        self.held(when, census).filter_map(move |period| {
            let kind = if period.until == Until::Exit { HoldKind::Variable } else { kind? };
            Some(Holder {
                process,
                value: period.value,
                grant: None,
                kind,
                read_at: Some(period.at),
            })
        })
    }
}

impl Period {
    fn close(&mut self, moment: KernelMoment) {
        if self.until == Until::NextRead {
            self.until = Until::Moment(moment);
        }
    }

    fn has_reached_process(&self, census: &ProcessCensus) -> bool {
        self.children.is_empty() || self.children.iter().any(|child| !census.may_be_running(*child))
    }
}

/// What a process has obtained through its own reads and those of its descendants.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ProcessMemory {
    own: Periods,
    from_children: Periods,
    /// From this moment, the process no longer holds inherited values.
    first_read: Option<KernelMoment>,
    /// From this moment, it no longer holds what its ancestors got from their children. A start
    /// script that its supervisor restarts thus holds only what its own `cat` has read.
    first_child_read: Option<KernelMoment>,
}

/// The reads of one secret through one grant in one task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SecretHistory {
    pub(super) last: Option<LastRead>,
    /// When the node began to show the newest file that was read.
    pub(super) newest_shown: Timestamp,
    /// Every value that some process in the task may hold.
    circulating: Periods,
    /// Boxed, because a map reserves room for eleven entries at once.
    memories: BTreeMap<ProcessId, Box<ProcessMemory>>,
}

impl SecretHistory {
    pub(super) fn record_read(&mut self, read: &Read, process: &Process, moment: KernelMoment) {
        let program = process.program.clone();
        self.last = Some(LastRead { value: read.value, at: read.at, program });
        self.newest_shown = self.newest_shown.max(read.shown);

        let memory = self.memories.entry(process.id).or_default();
        // Two unidentified readers may be different processes, so neither replaces the other's
        // value.
        if process.id != ProcessId::UNKNOWN {
            memory.own.close_all(moment);
            memory.from_children.close_all(moment);
        }
        memory.own.begin(read, moment, None);
        let is_variable = process.program == LAUNCHER_PROGRAM;
        if is_variable {
            memory.own.keep_until_exit(read.value);
        }
        memory.first_read.get_or_insert(moment);

        let mut child = process.id;
        let mut circulates_from = moment;
        for ancestor in &process.ancestors {
            let memory = self.memories.entry(*ancestor).or_default();
            // A health check that runs `cat` next to a start script must not replace the script's
            // value.
            if child == process.id {
                memory.from_children.close_all(moment)
            } else {
                memory.from_children.close_up_to(child, moment)
            }
            // In `cat pw | app`, the shell forks `app` after `cat`, and perhaps before the read.
            memory.from_children.begin(read, child.start_moment(), Some(child));
            memory.first_child_read.get_or_insert(moment);
            circulates_from = child.start_moment();
            child = *ancestor;
        }

        self.circulating.begin(read, circulates_from, None);
        if is_variable {
            self.circulating.keep_until_exit(read.value);
        }
    }

    pub(super) fn repeat(&mut self, read: &Read, process: &Process) -> bool {
        if process.program == LAUNCHER_PROGRAM || read.shown > self.newest_shown {
            return false;
        }
        let (Some(memory), Some(last)) = (self.memories.get(&process.id), &mut self.last) else {
            return false;
        };
        let is_recent = memory.own.open_periods().any(|period| {
            period.value == read.value && read.at.0.wrapping_sub(period.at.0) < REPEAT_NANOS
        });
        if !is_recent
            || last.value != read.value
            || memory.from_children.open_periods().next().is_some()
        {
            return false;
        }
        last.at = read.at;
        last.program.clone_from(&process.program);
        true
    }

    pub(super) fn values(&self) -> impl Iterator<Item = HeldValue> {
        self.circulating.0.iter().map(|period| period.value)
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = ProcessId> {
        self.memories.keys().copied()
    }

    /// Forgets exited processes without running descendants, and values that nobody holds. Returns
    /// whether there were any.
    pub(super) fn prune(&mut self, process_tree: &ProcessTree, census: &ProcessCensus) -> bool {
        let before = self.memories.len() + self.circulating.0.len();
        let holders = self.holders(process_tree, census);
        let held: BTreeSet<HeldValue> = holders.iter().map(|holder| holder.value).collect();
        self.circulating.0.retain(|period| held.contains(&period.value));
        self.memories.retain(|process, _| {
            census.may_be_running(*process) || process_tree.lineages.contains_key(process)
        });
        for memory in self.memories.values_mut() {
            memory.own.0.retain(|period| held.contains(&period.value));
            memory.from_children.0.retain(|period| held.contains(&period.value));
            for period in &mut memory.from_children.0 {
                if period.has_reached_process(census) {
                    period.children.clear();
                }
            }
        }
        before != self.memories.len() + self.circulating.0.len()
    }

    pub(super) fn holders(
        &self,
        process_tree: &ProcessTree,
        census: &ProcessCensus,
    ) -> Vec<Holder> {
        let tracked = self.processes().filter(|process| census.may_be_running(*process));
        let living: BTreeSet<ProcessId> = census.living.keys().copied().chain(tracked).collect();
        let mut holders = Vec::new();
        for process in living {
            // The first path found to a value is the most direct one.
            let mut found = BTreeMap::new();
            self.visit_held_values(process, process_tree, census, |holder| {
                let first = found.entry(holder.value).or_insert(holder);
                if holder.kind == HoldKind::Variable {
                    *first = holder;
                }
            });
            holders.extend(found.into_values());
        }
        holders
    }

    /// Walks up the ancestors of `process`, and calls `found` for every value that it may hold.
    ///
    /// A fork copies memory. So each ancestor passes on what it held *when it forked* the next process
    /// down, and not what it holds now. Time runs to the right:
    ///
    /// ```text
    /// script ──┬──────────┬─────────────────────────────────────────
    ///          └ cat: v1  └ master ──┬────── reads v2 ──┬───────────
    ///                                └ old worker ──────│───────────
    ///                                                   └ new worker
    /// ```
    ///
    /// | `process`  | at itself | at `master`, when it forked | at `script`, when it forked `master` |
    /// |------------|-----------|-----------------------------|--------------------------------------|
    /// | old worker | nothing   | nothing yet                 | v1, from its child `cat`             |
    /// | new worker | nothing   | v2                          | v1 was replaced by `master`'s read   |
    ///
    /// Each step sets `when` to the fork of the process that it leaves. Once a process has read for
    /// itself, `kind` becomes `None`, and only environment variables are still inherited. Once a child has
    /// read for it, what its ancestors got from their children no longer counts. If a parent has exited
    /// unseen, the process may have any value that was circulating when it started.
    fn visit_held_values(
        &self,
        process: ProcessId,
        process_tree: &ProcessTree,
        census: &ProcessCensus,
        mut found: impl FnMut(Holder),
    ) {
        let parent = process_tree.lineage(process, census).parent;
        let has_parent = parent.is_some_and(|parent| census.may_be_running(parent));
        let inherited = if has_parent { HoldKind::Fork } else { HoldKind::Orphan };
        // `None` once a later read has replaced everything except environment variables.
        let mut kind = Some(HoldKind::Read);
        let mut when = QueryTime::Since(census.began);
        let mut includes_child_reads = true;
        let mut current = process;

        // The loop is bounded because PIDs reused within one tick could form a cycle.
        for _ in 0..=process_tree.lineages.len() + census.living.len() {
            if let Some(memory) = self.memories.get(&current) {
                memory.own.holders(process, kind, when, census).for_each(&mut found);
                if includes_child_reads {
                    memory.from_children.holders(process, kind, when, census).for_each(&mut found);
                }
                if memory.first_read.is_some_and(|read| when.is_definitely_after(read)) {
                    // The launcher has replaced the inherited variable.
                    if memory.own.held(when, census).any(|period| period.until == Until::Exit) {
                        return;
                    }
                    kind = None;
                }
                if memory.first_child_read.is_some_and(|read| when.is_definitely_after(read)) {
                    includes_child_reads = false;
                }
            }

            if let Some(kind) = kind
                && let Some(until) = process_tree.unrecorded_until
                && until.is_after_start_of(current) != Some(false)
            {
                found(unrecorded_holder(process, kind));
            }

            let lineage = process_tree.lineage(current, census);
            when = QueryTime::Fork(current);
            if kind.is_some() {
                kind = Some(inherited);
            }
            if lineage.may_be_orphan {
                self.circulating.holders(process, kind, when, census).for_each(&mut found);
                if let Some(kind) = kind
                    && process_tree.unrecorded_until.is_some()
                {
                    found(unrecorded_holder(process, kind));
                }
            }
            let Some(parent) = lineage.parent else { return };
            current = parent;
        }
    }
}

fn unrecorded_holder(process: ProcessId, kind: HoldKind) -> Holder {
    Holder { process, value: HeldValue::Unrecorded, grant: None, kind, read_at: None }
}
