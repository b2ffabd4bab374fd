//! `--update-parallelism`, `--update-monitor` and `--update-failure-action`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use keyhole_proto::v1;

/// Options for the rollouts of a service.
#[derive(Debug, Args)]
pub struct UpdateOptions {
    /// Restart or notify N tasks at a time after a rotation; 0 means all [default: 1 for restarts; otherwise one, then all]
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u32>,
    /// Require a task to stay healthy this long with a new version [default: 5s; 2s if it has not restarted and no other task waits]
    #[arg(long, value_name = "TIME", value_parser = parse_monitor)]
    update_monitor: Option<u64>,
    /// When a new value fails, fall back to the last working versions, or only pause; by default, only several replicas fall back
    #[arg(long, value_name = "ACTION")]
    update_failure_action: Option<ActionArg>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ActionArg {
    Rollback,
    Pause,
    Default,
}

impl UpdateOptions {
    /// The settings after these options. `None` if no option was given.
    pub fn applied_to(&self, before: Option<v1::UpdateConfig>) -> Option<v1::UpdateConfig> {
        let before = before.unwrap_or_default();
        let is_given = self.update_parallelism.is_some()
            || self.update_monitor.is_some()
            || self.update_failure_action.is_some();
        is_given.then_some(v1::UpdateConfig {
            parallelism: self.update_parallelism.or(before.parallelism),
            monitor_millis: self.update_monitor.or(before.monitor_millis),
            failure_action: self.update_failure_action.map(|action| match action {
                ActionArg::Rollback => v1::FailureAction::Rollback.into(),
                ActionArg::Pause => v1::FailureAction::Pause.into(),
                ActionArg::Default => v1::FailureAction::Default.into(),
            }),
        })
    }
}

/// Reads a monitor period such as `1m30s`, and returns its milliseconds.
pub fn parse_monitor(text: &str) -> Result<u64, String> {
    let time = keyhole_terminal::text::time::parse_duration(text)?;
    time.as_millis().try_into().map_err(|_| "the duration is too long".to_owned())
}

pub fn format_monitor(millis: u64) -> String {
    humantime::format_duration(Duration::from_millis(millis)).to_string()
}
