//! Polling with a deadline, for conditions that raise no event that a test could wait for.

use std::time::{Duration, Instant};

/// The usual deadline. Most things are much faster, but a busy machine may need this time.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);

/// The deadline for the start of another project's server, such as a database or a container
/// engine. How long that takes says nothing about Keyhole.
const SERVER_START_TIMEOUT: Duration = Duration::from_secs(180);

/// The shortest pause between two checks, and the longest one at the beginning of a wait.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Calls `check` until it returns `Ok`. An `Err` says what is still missing. If the deadline
/// passes, the panic message shows the last `Err`.
pub fn until<T>(what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    until_within(DEFAULT_TIMEOUT, what, check)
}

/// As [`until`], with another deadline.
pub fn until_within<T>(
    limit: Duration,
    what: &str,
    mut check: impl FnMut() -> Result<T, String>,
) -> T {
    let start = Instant::now();
    loop {
        let check_start = Instant::now();
        match check() {
            Ok(value) => return value,
            Err(missing) if start.elapsed() > limit => {
                panic!("waited {:.1} s for {what}: {missing}", start.elapsed().as_secs_f32())
            }
            // Most checks start a command. Without a pause, these commands would take CPU time from
            // the daemons that the test waits for. They are slowest when the machine is busiest, so a
            // long wait must allow long pauses.
            Err(_) => {
                let longest = MAX_POLL_INTERVAL + start.elapsed() / 4;
                std::thread::sleep((check_start.elapsed() * 4).clamp(MIN_POLL_INTERVAL, longest));
            }
        }
    }
}

/// As [`until`], for the start of another project's server.
pub fn until_started<T>(what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    until_within(SERVER_START_TIMEOUT, what, check)
}

/// Asserts a time limit that the manual promises, but only in `scripts/soak`, which has the machine
/// to itself. Elsewhere the result would depend on the load.
#[track_caller]
pub fn assert_time_in_soak(what: &str, took: Duration, limit: Duration) {
    println!("{what} took {took:?}, and may take {limit:?}");
    assert!(took < limit || !crate::is_soak(), "{what} took {took:?}, and may take {limit:?}");
}

/// Keeps a polling loop from starving the processes that it observes.
pub fn pause() {
    std::thread::sleep(Duration::from_millis(2));
}
