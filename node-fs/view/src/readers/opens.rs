//! Statistics on each task's opens of the version that it read last. They do not survive a worker
//! restart.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{SecretId, Target, TaskId, Timestamp};

use super::rereads::Reopens;
use super::{HeldValue, Read};

/// Opens within this window count as one burst. nginx opens a certificate once for each `server`
/// block.
const BURST_NANOS: u64 = 1_000_000_000;
/// A start and a few reloads must stay below this.
const MIN_REPEATED_BURSTS: u32 = 5;
/// A container that restarts in a loop gets a new cgroup each time.
const MAX_CONTAINERS: usize = 16;
const MAX_USERS: usize = 8;

/// The opens of all tasks on a node.
#[derive(Debug, Default)]
pub struct RecentOpens(BTreeMap<(TaskId, SecretId), Opens>);

#[derive(Debug)]
struct Opens {
    value: HeldValue,
    /// The first open of any version.
    first_at: Timestamp,
    bursts: u32,
    burst_start: Timestamp,
    containers: BTreeSet<String>,
    /// Of any version, without the first burst.
    reopens: Reopens,
    /// The uids that have opened any version, with the file.
    users: Vec<(Target, u32)>,
}

impl RecentOpens {
    /// Records an open. `container` is the reader's cgroup, if the file is in a volume.
    pub fn record(
        &mut self,
        read: &Read,
        target: &Target,
        uid: u32,
        program: &str,
        container: Option<&str>,
    ) {
        let first = || Opens {
            value: read.value,
            first_at: read.at,
            bursts: 1,
            burst_start: read.at,
            containers: BTreeSet::new(),
            reopens: Reopens::default(),
            users: Vec::new(),
        };
        let opens = self.0.entry((read.task, read.secret)).or_insert_with(first);
        if opens.value != read.value {
            let reopens = std::mem::take(&mut opens.reopens);
            let users = std::mem::take(&mut opens.users);
            *opens = Opens { first_at: opens.first_at, reopens, users, ..first() };
        }
        let is_known = opens.users.iter().any(|(file, user)| (file, *user) == (target, uid));
        if !is_known && opens.users.len() < MAX_USERS {
            opens.users.reserve_exact(1);
            opens.users.push((target.clone(), uid));
        }
        if read.at.0.saturating_sub(opens.first_at.0) >= BURST_NANOS {
            opens.reopens.record(target, read.at, program, container);
        }
        if read.at.0.saturating_sub(opens.burst_start.0) >= BURST_NANOS {
            opens.bursts = opens.bursts.saturating_add(1);
            opens.burst_start = read.at;
        }
        if let Some(container) = container
            && opens.containers.len() < MAX_CONTAINERS
            && !opens.containers.contains(container)
        {
            opens.containers.insert(container.to_owned());
        }
    }

    pub fn first_open(&self, task: TaskId, secret: SecretId) -> Option<Timestamp> {
        self.0.get(&(task, secret)).map(|opens| opens.first_at)
    }

    pub fn reopens(&self, task: TaskId, secret: SecretId) -> Option<&Reopens> {
        self.0.get(&(task, secret)).map(|opens| &opens.reopens)
    }

    /// The uids with which the task has opened a file.
    pub fn users(&self, task: TaskId, secret: SecretId, target: &Target) -> BTreeSet<u32> {
        let users = self.0.get(&(task, secret)).into_iter().flat_map(|opens| &opens.users);
        users.filter(|(file, _)| file == target).map(|(_, uid)| *uid).collect()
    }

    /// Whether the task keeps reopening the same version.
    pub fn is_repeated(&self, task: TaskId, secret: SecretId) -> bool {
        self.0.get(&(task, secret)).is_some_and(|opens| opens.bursts >= MIN_REPEATED_BURSTS)
    }

    /// The cgroups of the containers that have opened the last version. `None` if there is no record.
    pub fn containers(&self, task: TaskId, secret: SecretId) -> Option<&BTreeSet<String>> {
        self.0.get(&(task, secret)).map(|opens| &opens.containers)
    }

    /// Like [`Self::containers`], but `None` if the list may be truncated.
    pub fn all_containers(&self, task: TaskId, secret: SecretId) -> Option<&BTreeSet<String>> {
        self.containers(task, secret).filter(|containers| containers.len() < MAX_CONTAINERS)
    }

    pub fn forget(&mut self, task: TaskId) {
        self.0.retain(|(owner, _), _| *owner != task);
    }
}

#[cfg(test)]
mod tests {
    use keyhole_domain::Version;

    use super::*;

    #[test]
    fn only_several_bursts_on_one_version_count_as_repeated() {
        let mut opens = RecentOpens::default();
        let mut open = |version, millis: u64| {
            let value =
                HeldValue::Version { incarnation: 1, version: Version::new(version).unwrap() };
            let at = Timestamp(millis * 1_000_000);
            opens.record(
                &Read { task: TaskId::MIN, secret: SecretId::MIN, value, shown: at, at },
                &"key".parse().unwrap(),
                0,
                "app",
                None,
            );
            opens.is_repeated(TaskId::MIN, SecretId::MIN)
        };
        assert!((0..50).all(|millis| !open(1, millis)), "a start");
        assert!((1..=3).all(|minute| !open(1, minute * 60_000)), "reloads");
        assert!(open(1, 181_000));
        assert!(!open(2, 182_000));
    }
}
