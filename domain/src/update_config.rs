//! How fast a service's tasks get a new version. The names are Docker's.

use std::time::Duration;

/// The settings of a service's rollouts. `None` stands for the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UpdateConfig {
    /// How many tasks restart at once. As in Docker, 0 means all.
    pub parallelism: Option<u32>,
    /// How long a task must stay healthy with a new version, in milliseconds.
    pub monitor_millis: Option<u64>,
}

impl UpdateConfig {
    /// How many tasks restart at once.
    pub fn batch_size(self) -> usize {
        match self.parallelism {
            None => 1,
            Some(0) => usize::MAX,
            Some(count) => count as usize,
        }
    }

    /// How long a task must stay healthy, after a restart or else after a signal or a read.
    pub fn monitor(self, is_restart: bool) -> Duration {
        let default = if is_restart { 5_000 } else { 2_000 };
        Duration::from_millis(self.monitor_millis.unwrap_or(default))
    }
}
