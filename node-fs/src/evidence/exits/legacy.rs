//! Imports the file `trials`, in which releases before 0.5 kept the sudden exits.

use std::collections::BTreeMap;

use keyhole_domain::{SecretId, TaskId, Timestamp, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_view::readers::ProcessId;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{Exit, Receipt, ReceivedVersions, Run, Table, WATCH_NANOS};
use crate::evidence::workload::Workload;
use crate::kernel::clock::now;
use crate::memory::state_file::{StateContent, decode_exact};

type Values = BTreeMap<SecretId, Version>;

/// The content of the file `trials`.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedCrashWatches {
    at: Timestamp,
    running: Vec<SavedWatch>,
    /// Each exit is an encoded [`v1::ProgramEnd`].
    ends: Vec<(Vec<u8>, Values)>,
    lost_at: Option<Timestamp>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedWatch {
    task: TaskId,
    service: String,
    values: Values,
    shown: Timestamp,
    is_restart: bool,
    processes: BTreeMap<ProcessId, String>,
}

impl StateContent for SavedCrashWatches {
    const NAME: &str = "trials";
    const FORMAT: u32 = 2;

    fn from_release_0_3(bytes: &[u8]) -> Option<Self> {
        let (1_u32, at, running, ends) = decode_exact(bytes)? else { return None };
        Some(Self { at, running, ends, lost_at: None })
    }
}

impl Table {
    /// Release 0.4 has the same runs in the file `exits`, but without their versions.
    pub(super) fn import(&mut self, saved: SavedCrashWatches) {
        if now().0.saturating_sub(saved.at.0) >= WATCH_NANOS {
            return;
        }
        self.lost_at = self.lost_at.max(saved.lost_at);
        for new in saved.ends.into_iter().filter_map(|(end, values)| decode_exit(&end, values)) {
            let key = |exit: &Exit| (exit.run.task, exit.run.process.pid);
            match self.exits.iter_mut().find(|exit| key(exit) == key(&new)) {
                Some(known) => known.versions = new.versions,
                None => self.push(new),
            }
        }
        for SavedWatch { task, service, values, shown, is_restart, processes } in saved.running {
            self.versions.insert(task, received(values, shown, now()));
            self.receipts.entry(task).or_insert(Receipt { at: saved.at, ..Receipt::default() });
            for (process, program) in processes {
                let service = service.clone();
                let workload = Workload::Process;
                let run = Run {
                    task,
                    service,
                    process,
                    program,
                    workload,
                    is_ordered: is_restart,
                    first_read: None,
                };
                self.watched.entry((task, process)).or_insert((run, None));
            }
        }
    }
}

fn decode_exit(bytes: &[u8], values: Values) -> Option<Exit> {
    let end = v1::ProgramEnd::decode(bytes).ok()?;
    let at = Timestamp(end.at);
    let shown = if end.ran_before { at } else { Timestamp::default() };
    Some(Exit {
        run: Run {
            task: end.task.parse().ok()?,
            service: end.service,
            process: ProcessId { pid: end.pid, start: 0 },
            program: end.program,
            workload: Workload::Process,
            is_ordered: end.restart,
            first_read: None,
        },
        started_at: Timestamp(end.started_at),
        at,
        status: end.status,
        receipt: Receipt::default(),
        report: None,
        is_replaced: false,
        versions: received(values, shown, at),
    })
}

fn received(values: Values, shown: Timestamp, at: Timestamp) -> ReceivedVersions {
    let mut received = ReceivedVersions::default();
    for (secret, version) in values {
        received.add(ValueKey { secret, version }, shown, at);
    }
    received
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::state_file::decode;

    #[test]
    fn the_two_files_of_release_0_4_become_one_record() {
        let exits = include_bytes!("../../../../tests/fixtures/golden/node-files-0.4/exits");
        let trials = include_bytes!("../../../../tests/fixtures/golden/node-files-0.4/trials");
        let mut table = Table::default();
        table.restore(decode(exits).unwrap());
        let saved: SavedCrashWatches = decode(trials).unwrap();
        let expected = (table.exits.len(), saved.ends.len());
        assert_ne!(expected.0, 0);
        table.import(SavedCrashWatches { at: now(), ..saved });
        let sudden = table.exits.iter().filter(|exit| exit.is_sudden()).count();
        assert_eq!((table.exits.len(), sudden), expected);
    }

    #[test]
    fn the_file_of_release_0_3_is_imported_whole_and_only_once() {
        let file = include_bytes!("../../../../tests/fixtures/golden/node-files-0.3/trials");
        let mut table = Table::default();
        for _ in 0..2 {
            let saved = SavedCrashWatches::from_release_0_3(file).unwrap();
            let watched = saved.running.iter().map(|watch| watch.processes.len()).sum();
            let expected = (saved.ends.len(), watched);
            assert_ne!(expected, (0, 0));
            table.import(SavedCrashWatches { at: now(), ..saved });
            assert_eq!((table.exits.len(), table.watched.len()), expected);
            assert!(table.exits.iter().all(Exit::is_sudden));
        }
    }
}
