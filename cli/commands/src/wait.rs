//! `--wait-timeout` of the commands that wait for a daemon.

use std::time::Duration;

use clap::Args;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time::parse_duration;
use tokio::time::{Instant, sleep, timeout};

/// Time between two attempts to reach a daemon that is starting.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time after which `--wait` reports why it is still waiting.
const EXPLAIN_DELAY: Duration = Duration::from_secs(1);

/// How long `--wait` waits for a daemon. There is a default limit, because a daemon that failed to
/// start never answers.
#[derive(Debug, Args)]
pub struct WaitTimeout {
    /// Stop waiting after this time, with exit code 1
    #[arg(
        long,
        value_name = "TIME",
        value_parser = parse_duration,
        default_value = "1m",
        requires = "wait"
    )]
    wait_timeout: Duration,
}

impl WaitTimeout {
    pub fn new(wait_timeout: Duration) -> Self {
        Self { wait_timeout }
    }

    /// Repeats `attempt` until it succeeds. `goal` completes the message "waiting for …".
    pub async fn retry<T>(
        &self,
        console: &mut Console,
        goal: &str,
        attempt: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        let mut reason = "no answer".to_owned();
        let mut explained = false;
        let attempts = async {
            loop {
                match attempt().await {
                    Ok(answer) => return answer,
                    Err(failure) => reason = failure.to_string(),
                }
                if !explained && started.elapsed() >= EXPLAIN_DELAY {
                    console.hint(&format!("waiting for {goal}: {reason}"));
                    explained = true;
                }
                sleep(RETRY_DELAY).await;
            }
        };
        let answer = timeout(self.wait_timeout, attempts).await;
        answer.map_err(|_| {
            let limit = humantime::format_duration(self.wait_timeout);
            Failure::new(format!("gave up after {limit} waiting for {goal}: {reason}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io;
    use std::path::Path;

    use keyhole_client::connection::manager_over_unix;

    use super::*;

    #[tokio::test]
    async fn retry_continues_after_failures_and_times_out_with_the_last_error() {
        let mut console = Console::with_streams(Box::new(io::sink()), Box::new(io::sink()), || 0);
        let attempts = Cell::new(0);
        let second = async || {
            attempts.set(attempts.get() + 1);
            if attempts.get() == 2 { Ok("up") } else { Err(Failure::new("down")) }
        };
        let minute = WaitTimeout { wait_timeout: Duration::from_secs(60) };
        assert_eq!(minute.retry(&mut console, "the manager", second).await.unwrap(), "up");

        let short = WaitTimeout { wait_timeout: Duration::from_millis(1) };
        let missing = async || manager_over_unix(Path::new("/nonexistent/manager.sock")).await;
        let failure = short.retry(&mut console, "the manager", missing).await.unwrap_err();
        assert_eq!(
            failure.to_string(),
            "gave up after 1ms waiting for the manager: cannot reach the manager at \
             unix:///nonexistent/manager.sock: No such file or directory; is it running? set --host or KEYHOLE_HOST \
             if it is elsewhere"
        );
    }
}
