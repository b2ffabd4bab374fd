//! Notices a disk that is too slow for a manager.
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A commit that takes this long is slow. A healthy disk needs a few milliseconds, and a busy hard disk
/// a tenth of a second. Managers support flushes of up to two seconds.
const SLOW_COMMIT_DELAY: Duration = Duration::from_secs(1);
/// The number of consecutive slow commits after which the disk counts as slow. A single commit may
/// have had much to write, or may have waited for a backup of the machine.
const MIN_SLOW_COMMITS: u32 = 3;
/// A commit that is not done after this time counts as several slow ones.
const STUCK_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A disk that was slow this long ago may be fast again.
const SLOWNESS_TIMEOUT: Duration = Duration::from_secs(600);

/// How long the last commits have taken.
#[derive(Debug, Default)]
pub(crate) struct DiskLatency(Mutex<Commits>);

#[derive(Debug, Default)]
struct Commits {
    /// When the commit in progress started.
    started: Option<Instant>,
    slow_in_a_row: u32,
    /// When the last commit ended, and how long it took.
    last: Option<(Instant, Duration)>,
}

impl DiskLatency {
    pub(crate) fn begin_commit(&self) {
        self.0.lock().started = Some(Instant::now());
    }

    /// Returns how long the commit has taken.
    pub(crate) fn finish_commit(&self) -> Duration {
        let mut commits = self.0.lock();
        let took = commits.started.take().map_or(Duration::ZERO, |started| started.elapsed());
        commits.slow_in_a_row =
            if took < SLOW_COMMIT_DELAY { 0 } else { commits.slow_in_a_row + 1 };
        commits.last = Some((Instant::now(), took));
        took
    }

    /// How long a write takes, if the disk is slow.
    pub(crate) fn excessive_latency(&self) -> Option<Duration> {
        let commits = self.0.lock();
        if let Some(elapsed) = commits.started.map(|started| started.elapsed())
            && elapsed >= STUCK_COMMIT_TIMEOUT
        {
            return Some(elapsed);
        }
        let (finished, took) = commits.last?;
        let is_slow =
            finished.elapsed() < SLOWNESS_TIMEOUT && commits.slow_in_a_row >= MIN_SLOW_COMMITS;
        is_slow.then_some(took)
    }
}
