//! Which version of each secret a service has read last on this node, in the file `service-reads`.
//!
//! A program may copy a value into a file of its own, and that copy outlives its task and a reboot.
//! So a rotator asks whether the service has read a newer version since.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{SecretId, Timestamp, Version};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::kernel::clock::now;
use crate::memory::state_file::{StateContent, StateFile, Stored, decode_exact};

/// Changes within this time are written together.
const SAVE_DELAY: Duration = Duration::from_secs(1);
/// With more entries, the older half is forgotten. Most of those are of services that are gone.
const MAX_ENTRIES: usize = 50_000;

/// A service's first read of the version that it has read last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRead {
    /// The cluster's incarnation, in which the version has its number.
    pub incarnation: u64,
    pub version: Version,
    /// The time of the read.
    pub at: Timestamp,
}

/// The content of the file `service-reads`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedServiceReads {
    /// By secret, and by the id or the name of the service.
    reads: BTreeMap<(SecretId, String), ServiceRead>,
    /// When the node found that an earlier file was lost.
    lost_at: Option<Timestamp>,
}

impl StateContent for SavedServiceReads {
    const NAME: &str = "service-reads";
    const FORMAT: u32 = 2;

    fn from_release_0_3(bytes: &[u8]) -> Option<Self> {
        let (1_u32, reads) = decode_exact(bytes)? else { return None };
        Some(Self { reads, lost_at: None })
    }
}

/// The last reads of all services on this node.
#[derive(Debug)]
pub struct ServiceReads {
    file: StateFile<SavedServiceReads>,
    table: Mutex<SavedServiceReads>,
    changed: Notify,
    /// The file's current content. Locked during a write.
    saved: Mutex<SavedServiceReads>,
}

impl ServiceReads {
    /// Continues with the file in the data directory.
    pub fn open(data_dir: &Path) -> Self {
        let file = StateFile::<SavedServiceReads>::new(data_dir);
        let (saved, found_lost_at) = match file.load() {
            Stored::Loaded(saved) => (saved.unwrap_or_default(), None),
            Stored::Lost => (SavedServiceReads::default(), Some(now())),
        };
        let table = SavedServiceReads { lost_at: found_lost_at.or(saved.lost_at), ..saved.clone() };
        let reads = Self {
            file,
            table: Mutex::new(table),
            changed: Notify::new(),
            saved: Mutex::new(saved),
        };
        reads.save();
        reads
    }

    /// Reads before this time may be missing.
    pub fn lost_at(&self) -> Option<Timestamp> {
        self.table.lock().lost_at
    }

    /// The time of the newest read.
    pub fn newest(&self) -> Option<Timestamp> {
        self.table.lock().reads.values().map(|read| read.at).max()
    }

    /// Records a read. Another read of the same version changes nothing.
    pub fn record(&self, secret: SecretId, service: String, read: ServiceRead) {
        let table = &mut self.table.lock().reads;
        let key = (secret, service);
        if let Some(last) = table.get(&key)
            && (last.incarnation, last.version) == (read.incarnation, read.version)
        {
            return;
        }
        if table.len() >= MAX_ENTRIES {
            let mut times: Vec<Timestamp> = table.values().map(|read| read.at).collect();
            let (_, median, _) = times.select_nth_unstable(MAX_ENTRIES / 2);
            table.retain(|_, read| read.at > *median);
        }
        table.insert(key, read);
        self.changed.notify_one();
    }

    /// The last read of a secret by each service.
    pub fn last_reads(&self, secret: SecretId) -> Vec<(String, ServiceRead)> {
        let table = &self.table.lock().reads;
        let reads = table.range((secret, String::new())..).take_while(|((id, _), _)| *id == secret);
        reads.map(|((_, service), read)| (service.clone(), *read)).collect()
    }

    /// Saves the table soon after each change.
    pub async fn save_on_change(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(SAVE_DELAY).await;
            let reads = Arc::clone(&self);
            let _panicked = tokio::task::spawn_blocking(move || reads.save()).await;
        }
    }

    /// Saves the table now, if it has changed.
    pub fn save(&self) {
        let mut saved = self.saved.lock();
        let table = self.table.lock().clone();
        if *saved == table {
            return;
        }
        match self.file.save(&table) {
            Ok(()) => *saved = table,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot save which services have read which versions; a worker restart would \
                     lose this record"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_version_of_each_service_is_there_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let [secret, other] = [1, 2].map(|byte| SecretId::from_entropy([byte; 16]));
        let read = |version, at| ServiceRead {
            incarnation: 1,
            version: Version::new(version).unwrap(),
            at: Timestamp(at),
        };
        let reads = ServiceReads::open(dir.path());
        for (secret, service, version, at) in [
            (secret, "a", 1, 1),
            (secret, "b", 1, 2),
            (secret, "a", 2, 3),
            (secret, "a", 2, 4),
            (other, "a", 9, 5),
        ] {
            reads.record(secret, service.to_owned(), read(version, at));
        }
        reads.save();
        let expected = [("a".to_owned(), read(2, 3)), ("b".to_owned(), read(1, 2))];
        assert_eq!(ServiceReads::open(dir.path()).last_reads(secret), expected);
        assert_eq!(reads.lost_at(), None);

        std::fs::write(dir.path().join(SavedServiceReads::NAME), b"\x01\xff\xff\xff").unwrap();
        let damaged = ServiceReads::open(dir.path());
        assert!(damaged.last_reads(secret).is_empty() && damaged.lost_at().is_some());
        assert_eq!(ServiceReads::open(dir.path()).lost_at(), damaged.lost_at());
    }
}
