//! Which version of each secret a service has read last on this node, in the file `service-reads`.
//!
//! A program may copy a value into a file of its own, and that copy outlives its task and a reboot. So a
//! rotator asks whether the service has read a newer version since.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{SecretId, Timestamp, Version};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::registry::replace_file;

const FILE: &str = "service-reads";
/// The format has no names of fields. So raise this number with each change of [`Table`].
const FORMAT: u32 = 1;
/// Changes within this time are written together.
const SAVE_DELAY: Duration = Duration::from_secs(1);
/// With more entries, the older half is forgotten. Most of those are of services that are gone.
const MAX_ENTRIES: usize = 50_000;

/// A service's first read of the version that it has read last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRead {
    /// The cluster's incarnation, in which the version has its number.
    pub incarnation: u64,
    /// The version.
    pub version: Version,
    /// The time of the read.
    pub at: Timestamp,
}

/// By secret, and by the id or the name of the service.
type Table = BTreeMap<(SecretId, String), ServiceRead>;

/// The last reads of all services on this node.
#[derive(Debug)]
pub struct ServiceReads {
    path: PathBuf,
    table: Mutex<Table>,
    changed: Notify,
    /// What the file has. It is locked during a write.
    saved: Mutex<Table>,
}

impl ServiceReads {
    /// Goes on with the file of the data folder. A file that cannot be read counts as empty.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let bytes = std::fs::read(&path).unwrap_or_default();
        let saved = postcard::from_bytes::<(u32, Table)>(&bytes).ok().filter(|it| it.0 == FORMAT);
        if saved.is_none() && !bytes.is_empty() {
            tracing::warn!(path = %path.display(), "cannot read which services may have copied a secret");
        }
        let table = saved.map(|(_, table)| table).unwrap_or_default();
        Self {
            path,
            table: Mutex::new(table.clone()),
            changed: Notify::new(),
            saved: Mutex::new(table),
        }
    }

    /// Notes a read. Another read of the same version changes nothing.
    pub fn note(&self, secret: SecretId, service: String, read: ServiceRead) {
        let mut table = self.table.lock();
        let key = (secret, service);
        let is_same =
            |it: &ServiceRead| (it.incarnation, it.version) == (read.incarnation, read.version);
        if table.get(&key).is_some_and(is_same) {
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
    pub fn of(&self, secret: SecretId) -> Vec<(String, ServiceRead)> {
        let table = self.table.lock();
        let reads = table.range((secret, String::new())..).take_while(|((id, _), _)| *id == secret);
        reads.map(|((_, service), read)| (service.clone(), *read)).collect()
    }

    /// Saves the table soon after each change.
    pub async fn keep_saved(self: Arc<Self>) {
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
        let bytes = postcard::to_allocvec(&(FORMAT, &table)).map_err(io::Error::other);
        match bytes.and_then(|bytes| replace_file(&self.path, &bytes)) {
            Ok(()) => *saved = table,
            Err(error) => {
                tracing::warn!(%error, "the next worker would not know which services may have copied a secret")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_version_of_each_service_is_there_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let [secret, other] = [1, 2].map(|byte| SecretId::from_entropy([byte; 16]));
        let read = |version, at| ServiceRead {
            incarnation: 1,
            version: Version::new(version).unwrap(),
            at: Timestamp(at),
        };
        let reads = ServiceReads::open(folder.path());
        for (secret, service, version, at) in [
            (secret, "a", 1, 1),
            (secret, "b", 1, 2),
            (secret, "a", 2, 3),
            (secret, "a", 2, 4),
            (other, "a", 9, 5),
        ] {
            reads.note(secret, service.to_owned(), read(version, at));
        }
        reads.save();
        let expected = [("a".to_owned(), read(2, 3)), ("b".to_owned(), read(1, 2))];
        assert_eq!(ServiceReads::open(folder.path()).of(secret), expected);
        std::fs::write(folder.path().join(FILE), b"\x01\xff\xff\xff").unwrap();
        assert_eq!(ServiceReads::open(folder.path()).of(secret), []);
    }
}
