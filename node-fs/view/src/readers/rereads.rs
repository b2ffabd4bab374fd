//! Finds the opens that no start or reload explains. A window would refuse them.

use std::time::Duration;

use keyhole_domain::{Target, Timestamp};

/// Opens that are closer together count as one.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_AGE: Duration = Duration::from_secs(3600);
/// Fewer may be an operator's look at the file.
const MIN_REREADS: usize = 3;
/// Leaves room for other files of the secret, and for containers that come and go.
const MAX_KEPT: usize = 12;

/// A task's latest opens of one secret, oldest first.
#[derive(Debug, Clone, Default)]
pub struct Reopens(Vec<Reopen>);

#[derive(Debug, Clone)]
struct Reopen {
    /// Unlike the grant, this survives an edit of the owner or mode.
    target: Target,
    at: Timestamp,
    program: String,
    container: Option<String>,
}

#[derive(Debug)]
pub struct Rereads {
    /// Of the last open.
    pub program: String,
    pub age: Duration,
    /// Several opens came at least this long after the last start or reload.
    pub delay: Duration,
}

impl Reopens {
    pub(super) fn record(
        &mut self,
        target: &Target,
        at: Timestamp,
        program: &str,
        container: Option<&str>,
    ) {
        let last = self.0.iter().rfind(|open| open.target == *target);
        if last.is_some_and(|last| last.at <= at && at.since(last.at) < MIN_INTERVAL) {
            return;
        }
        if self.0.len() == MAX_KEPT {
            self.0.remove(0);
        }
        let (program, container) = (program.to_owned(), container.map(str::to_owned));
        self.0.push(Reopen { target: target.clone(), at, program, container });
    }

    pub fn has_several(&self, target: &Target) -> bool {
        self.0.iter().filter(|open| open.target == *target).count() >= MIN_REREADS
    }

    /// `last_opening` gets an open's container. It returns when a window would last have opened for
    /// it, or `None` if it is gone. Earlier opens may have had an earlier reload.
    pub fn rereads(
        &self,
        target: &Target,
        now: Timestamp,
        last_opening: impl Fn(Option<&str>) -> Option<Timestamp>,
    ) -> Option<Rereads> {
        let mut delays = Vec::new();
        let mut last = None;
        for open in
            self.0.iter().filter(|open| open.target == *target && now.since(open.at) < MAX_AGE)
        {
            if let Some(opening) = last_opening(open.container.as_deref())
                && opening < open.at
            {
                delays.push(open.at.since(opening));
                last = Some(open);
            }
        }
        delays.sort();
        let delay = delays.into_iter().nth_back(MIN_REREADS - 1)?;
        last.map(|open| Rereads { program: open.program.clone(), age: now.since(open.at), delay })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_repeated_opens_since_the_last_reload_count() {
        let at = Timestamp::from_secs;
        let mut opens = Reopens::default();
        for second in [10, 20, 30, 40, 40, 40] {
            opens.record(&"key".parse().unwrap(), at(second), "app", None);
        }
        let delay = |target: &str, reload: Option<u64>, now| {
            let found = opens.rereads(&target.parse().unwrap(), at(now), |_| reload.map(at));
            found.map(|found| found.delay.as_secs())
        };
        assert_eq!(delay("key", Some(5), 50), Some(15));
        assert_eq!(delay("key", Some(25), 50), None);
        assert_eq!(delay("key", Some(5), 3625), None);
        assert_eq!(delay("key", None, 50), None);
        assert_eq!(delay("other", Some(5), 50), None);
    }
}
