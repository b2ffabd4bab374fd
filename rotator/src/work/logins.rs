//! Watches a credential's logins continuously, for `end-after`.
//!
//! A source watches for 20 seconds at most, so consecutive calls overlap. Invariant: the quiet time
//! contains no login, no failed call and no gap between calls.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::parties::Sources;
use crate::config::Section;
use crate::contract::UsedRequest;

/// How long one call watches, in seconds. A quarter of it overlaps with the next call.
const WINDOW_SECONDS: std::ops::RangeInclusive<u64> = 4..=20;
/// If the wall clock has advanced this much more than the monotonic clock, the machine was
/// suspended.
const SUSPEND_THRESHOLD: Duration = Duration::from_secs(2);

/// Stops watching when dropped.
#[derive(Debug)]
pub(super) struct LoginWatch {
    quiet: watch::Receiver<Duration>,
    _task: JoinSet<()>,
}

impl LoginWatch {
    pub(super) fn start<S: Sources>(
        sources: Arc<S>,
        section: Arc<Section>,
        id: &str,
        end_after: Duration,
    ) -> Self {
        let seconds = end_after.as_secs().clamp(*WINDOW_SECONDS.start(), *WINDOW_SECONDS.end());
        let request = Arc::new(UsedRequest {
            id: id.to_owned(),
            watch: seconds,
            settings: section.settings.clone(),
        });
        let (sender, quiet) = watch::channel(Duration::ZERO);
        let mut task = JoinSet::new();
        task.spawn(watch_loop(sources, section, request, sender));
        Self { quiet, _task: task }
    }

    /// How long no login has been observed.
    pub(super) fn quiet_time(&self) -> Duration {
        *self.quiet.borrow()
    }
}

async fn watch_loop<S: Sources>(
    sources: Arc<S>,
    section: Arc<Section>,
    request: Arc<UsedRequest>,
    quiet: watch::Sender<Duration>,
) {
    let window = Duration::from_secs(request.watch);
    let mut starts = interval(window * 3 / 4);
    starts.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut calls = JoinSet::new();
    let mut time = QuietTime::default();
    loop {
        tokio::select! {
            _ = starts.tick() => {
                let sources = Arc::clone(&sources);
                let section = Arc::clone(&section);
                let request = Arc::clone(&request);
                calls.spawn(async move { watch_once(&*sources, &section, &request).await });
            }
            Some(seen) = calls.join_next() => {
                quiet.send_replace(time.add(seen.ok().flatten()));
            }
        }
    }
}

/// Returns the interval that one call has shown to be free of logins.
async fn watch_once(
    sources: &impl Sources,
    section: &Section,
    request: &UsedRequest,
) -> Option<Range<Instant>> {
    let started = Instant::now();
    let wall_clock_start = SystemTime::now();
    let used = sources.call(section, request).await.ok()?;
    let was_suspended = wall_clock_start
        .elapsed()
        .is_ok_and(|elapsed| elapsed > started.elapsed() + SUSPEND_THRESHOLD);
    if was_suspended || used.by.iter().any(|user| user.logins > 0) {
        return None;
    }
    // The source has to log in first, so the watched interval is at the end of the call.
    let until = Instant::now();
    let window = Duration::from_secs(request.watch);
    let from = until.checked_sub(window).map_or(started, |from| from.max(started));
    Some(from..until)
}

/// The login-free interval that extends to the end of the last call.
#[derive(Debug, Default)]
struct QuietTime(Option<Range<Instant>>);

impl QuietTime {
    /// Adds the time that a call has watched, or `None` if it has seen a login or has failed.
    fn add(&mut self, watched: Option<Range<Instant>>) -> Duration {
        self.0 = watched.map(|watched| match &self.0 {
            Some(before) if watched.start <= before.end => {
                before.start..watched.end.max(before.end)
            }
            _ => watched,
        });
        self.0.as_ref().map_or(Duration::ZERO, |quiet| quiet.end - quiet.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_or_login_resets_the_quiet_time() {
        let start = Instant::now();
        let mut time = QuietTime::default();
        let mut add = |seconds: Option<(u64, u64)>| {
            let at = |seconds| start + Duration::from_secs(seconds);
            time.add(seconds.map(|(from, until)| at(from)..at(until))).as_secs()
        };
        assert_eq!([add(Some((0, 20))), add(Some((15, 35)))], [20, 35]);
        assert_eq!([add(Some((36, 56))), add(Some((50, 70)))], [20, 34]);
        assert_eq!([add(None), add(Some((80, 100)))], [0, 20]);
    }
}
