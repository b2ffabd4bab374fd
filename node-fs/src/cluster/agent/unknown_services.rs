//! The nonexistent services that tasks have recently asked for. The managers have no row in which
//! to record these.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const LIFETIME: Duration = Duration::from_secs(600);
const MAX_NAMES: usize = 100;

/// Clones share one list.
#[derive(Debug, Clone, Default)]
pub(super) struct UnknownServices(Arc<Mutex<BTreeMap<String, Instant>>>);

impl UnknownServices {
    pub(super) fn record(&self, service: String) {
        if self.recent().len() < MAX_NAMES {
            self.0.lock().insert(service, Instant::now());
        }
    }

    pub(super) fn recent(&self) -> Vec<String> {
        let mut names = self.0.lock();
        names.retain(|_, asked| asked.elapsed() < LIFETIME);
        names.keys().cloned().collect()
    }
}
