//! `--wait` after a change.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::secrets::{rollouts, status};
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time::parse_duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::patience::{MANAGER_TIMEOUT, Patience};
use super::read_wait;
use super::witnesses::MissingWitnesses;
use crate::reactions;

/// Options for waiting until a change has reached the nodes.
#[derive(Debug, Args)]
pub(crate) struct WaitOptions {
    /// Wait until all nodes have the change; with =read, until no process has an old version and the tasks are healthy
    #[arg(long, value_name = "read", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    wait: Option<WaitFor>,
    /// Stop waiting after this time, with exit code 1
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "wait")]
    wait_timeout: Option<Duration>,
    /// Whether the caller reports the delivery in its own words.
    #[arg(skip)]
    is_quiet: bool,
    /// Whether `wait_timeout` is Keyhole's own, so that nobody has asked to wait for offline nodes.
    #[arg(skip)]
    is_default_timeout: bool,
    /// Whether the command has changed no value.
    #[arg(skip)]
    is_unchanged: bool,
}

/// What `--wait` waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitFor {
    /// `--wait=false`, which an environment variable can also set.
    Nothing,
    /// All nodes show the change.
    Delivery,
    /// No process has an old version any more.
    Read,
}

impl FromStr for WaitFor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "read" => Ok(Self::Read),
            // Environment variables and the options file spell other flags this way.
            "true" | "yes" | "on" | "1" | "y" | "t" => Ok(Self::Delivery),
            "false" | "no" | "off" | "0" | "n" | "f" => Ok(Self::Nothing),
            _ => Err("write --wait or --wait=read".to_owned()),
        }
    }
}

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How long a change that restarts tasks waits for the nodes to say whether they can.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The most nodes that a progress line names.
const MAX_LISTED_NODES: usize = 5;
const OFFLINE_NOTE: &str = "offline nodes get it when they reconnect";

impl WaitOptions {
    pub(crate) fn for_delivery_within(timeout: Duration) -> Self {
        Self {
            wait: Some(WaitFor::Delivery),
            wait_timeout: Some(timeout),
            is_quiet: false,
            is_default_timeout: true,
            is_unchanged: false,
        }
    }

    /// Whether `--wait=false` was given.
    pub(super) fn is_disabled(&self) -> bool {
        self.wait == Some(WaitFor::Nothing)
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.wait.is_some() && !self.is_disabled()
    }

    /// These options with `--wait` as the default, and without the final report.
    pub(super) fn enabled_by_default(&self) -> Self {
        Self { wait: self.wait.or(Some(WaitFor::Delivery)), is_quiet: true, ..*self }
    }

    pub(super) fn for_unchanged(&self, is_unchanged: bool) -> Self {
        Self { is_unchanged, ..*self }
    }

    pub(super) fn timeout(&self) -> Option<Duration> {
        self.wait_timeout
    }

    /// Takes `=read` out of the help of a command that uses [`Self::reject_read`].
    pub(crate) fn without_read(wait: clap::Arg) -> clap::Arg {
        wait.help("Wait until all nodes have the change").value_name("BOOL")
    }

    /// Refuses `--wait=read` for commands that are not about a secret.
    pub(crate) fn reject_read(&self) -> Result<(), Failure> {
        match self.wait {
            Some(WaitFor::Read) => Err(Failure::usage(
                "--wait=read is for secrets: 'keyhole secret rotate --wait=read'; here, use --wait",
            )),
            _ => Ok(()),
        }
    }

    /// With `--wait`, waits until the nodes show the changed secrets.
    pub(super) async fn run(
        &self,
        manager: &mut ManagerClient,
        console: &mut Console,
        changed: &[v1::SecretChanged],
    ) -> Result<(), Failure> {
        // `--wait=read` shows the rollouts itself, and reports skipped tasks at its end.
        if self.wait != Some(WaitFor::Read) {
            if !self.is_quiet {
                let is_dry_run = false;
                reactions::announce_for_secrets(console, changed, is_dry_run);
            }
            if changed.iter().any(|secret| secret.causes_restarts) {
                warn_of_skipped_restarts(manager, console, changed).await;
            }
        }
        let is_resumed = false;
        let outcome = self.run_for_secrets(manager, console, changed, is_resumed).await;
        warn_of_late_opens(manager, console, changed).await;
        outcome
    }

    /// Like [`Self::run`], for a change that an earlier command made. It may also be a revocation.
    pub(super) async fn resume(
        &self,
        manager: &mut ManagerClient,
        console: &mut Console,
        changed: &[v1::SecretChanged],
    ) -> Result<(), Failure> {
        let is_resumed = true;
        self.run_for_secrets(manager, console, changed, is_resumed).await
    }

    async fn run_for_secrets(
        &self,
        manager: &mut ManagerClient,
        console: &mut Console,
        changed: &[v1::SecretChanged],
        is_resumed: bool,
    ) -> Result<(), Failure> {
        let revisions = changed.iter().filter_map(|secret| secret.revision);
        let revision = revisions.max_by_key(|r| (r.incarnation, r.index));
        let secrets = changed.iter().map(|secret| secret.id.clone()).collect();
        let request =
            v1::WatchDeliveryRequest { revision, secrets, services: Vec::new(), is_resumed };
        if self.wait != Some(WaitFor::Read) {
            return self.wait_for_delivery(manager, console, &request).await;
        }

        // A service may be removed as soon as its node has the change. After an error, a later poll must do.
        let mut witnesses = MissingWitnesses::default();
        if let Ok(list) = rollouts(manager, changed).await {
            witnesses.update(&list.get_ref().rollouts);
        }
        let witnesses = if self.is_unchanged { None } else { Some(witnesses) };

        // While a node is offline, a failure on the others must still end the wait.
        let patience = &mut Patience::new(self.wait_timeout);
        let progress =
            follow_delivery(manager, console, &request, patience, OfflineNodes::Report).await?;
        if self.wait_timeout.is_none() {
            let note = "the health of the other tasks was not checked: see 'keyhole status', or add --wait-timeout";
            require_delivered(&progress)
                .map_err(|failure| failure.with_details([note.to_owned()]))?;
        }
        let outcome = read_wait::run(manager, console, changed, patience, witnesses).await;
        if progress.unreachable.is_empty() {
            return outcome;
        }
        outcome.map_err(|failure| failure.with_details([OFFLINE_NOTE.to_owned()]))?;
        require_delivered(
            &follow_delivery(manager, console, &request, patience, OfflineNodes::Await).await?,
        )
    }

    /// With `--wait`, waits until the nodes that a change of these services affects have its revision.
    pub(crate) async fn run_for_services(
        &self,
        manager: &mut ManagerClient,
        console: &mut Console,
        revision: Option<v1::RevisionRef>,
        services: Vec<String>,
    ) -> Result<(), Failure> {
        let request = v1::WatchDeliveryRequest { revision, services, ..Default::default() };
        self.wait_for_delivery(manager, console, &request).await
    }

    async fn wait_for_delivery(
        &self,
        manager: &mut ManagerClient,
        console: &mut Console,
        request: &v1::WatchDeliveryRequest,
    ) -> Result<(), Failure> {
        if !self.is_enabled() {
            return Ok(());
        }

        let offline = match self.wait_timeout {
            Some(_) if !self.is_default_timeout => OfflineNodes::Await,
            _ => OfflineNodes::Report,
        };
        let patience = &mut Patience::new(self.wait_timeout);
        let last = follow_delivery(manager, console, request, patience, offline).await?;
        require_delivered(&last)?;
        if !last.fallbacks.is_empty() {
            let reason = "the change was saved, but not every service has it; see 'keyhole status'";
            return Err(Failure::new(reason).with_details(last.fallbacks));
        }
        if self.wait == Some(WaitFor::Delivery) && !self.is_quiet {
            console.note(&match last.nodes {
                0 => "no known task is affected".to_owned(),
                1 => "delivered to 1 node".to_owned(),
                nodes => format!("delivered to {nodes} nodes"),
            });
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OfflineNodes {
    Report,
    /// Wait until they return or are removed.
    Await,
}

/// Waits until all connected nodes have a change, and returns the last report.
async fn follow_delivery(
    manager: &mut ManagerClient,
    console: &mut Console,
    request: &v1::WatchDeliveryRequest,
    patience: &mut Patience,
    offline: OfflineNodes,
) -> Result<v1::DeliveryProgress, Failure> {
    let mut last = v1::DeliveryProgress::default();
    let mut reconnected_at: Option<Instant> = None;
    let outcome = loop {
        let left = patience.time_left().unwrap_or(Duration::MAX);
        match timeout(left, watch_delivery(manager, console, request, patience, &mut last)).await {
            // Only nodes without a connection are left.
            Err(_) if last.waiting.is_empty() && !last.unreachable.is_empty() => break Ok(()),
            Err(_) => {
                break Err(Failure::new(timeout_message(&last, patience.limit.unwrap_or(left))));
            }
            Ok(Err(status)) if patience.reconnect(manager, status.code()).await => {
                reconnected_at = Some(Instant::now())
            }
            Ok(Err(status)) => {
                break Err(Failure::while_waiting(
                    "the change was saved",
                    "secret status",
                    &status,
                ));
            }
            Ok(Ok(())) => {
                // The nodes of a manager that has restarted have to reconnect, too.
                let may_return = offline == OfflineNodes::Await
                    || reconnected_at.is_some_and(|at| at.elapsed() < MANAGER_TIMEOUT);
                if last.unreachable.is_empty() || !may_return {
                    break Ok(());
                }
                sleep(REPORT_INTERVAL).await;
            }
        }
    };
    console.progress("");
    outcome.map(|()| last)
}

/// Reads one manager's reports into `last`. A manager waits only a few seconds for offline nodes.
async fn watch_delivery(
    manager: &mut ManagerClient,
    console: &mut Console,
    request: &v1::WatchDeliveryRequest,
    patience: &mut Patience,
    last: &mut v1::DeliveryProgress,
) -> Result<(), Status> {
    let mut stream = manager.api.watch_delivery(request.clone()).await?.into_inner();
    let mut has_report = false;
    loop {
        match timeout(PROGRESS_INTERVAL, stream.message()).await {
            Ok(Ok(Some(progress))) => (*last, has_report) = (progress, true),
            Ok(Ok(None)) => break,
            Ok(Err(status)) => return Err(status),
            // Nothing is new, but the connection holds.
            Err(_) => patience.note_answer(),
        }
        console.waiting(&progress_line(last), patience.started.elapsed());
    }
    check_last_report(has_report.then_some(last))
}

/// A stream that has ended proves a delivery only by a report in which no node is awaited.
fn check_last_report(last: Option<&v1::DeliveryProgress>) -> Result<(), Status> {
    let last = last.ok_or_else(|| Status::unavailable("the manager has sent no report"))?;
    if last.waiting.is_empty() {
        return Ok(());
    }
    let nodes = last.waiting.join(", ");
    Err(Status::unavailable(format!("the manager stopped reporting before {nodes} had the change")))
}

/// An intruder can cause refused opens, so they never change the outcome.
async fn warn_of_late_opens(
    manager: &mut ManagerClient,
    console: &mut Console,
    changed: &[v1::SecretChanged],
) {
    let mut by_service = BTreeMap::new();
    let gather = async {
        for secret in changed.iter().filter(|secret| secret.has_window) {
            by_service.extend(status(manager, &secret.id).await.unwrap_or_default().late_opens);
        }
    };
    let _timed_out = timeout(REPORT_TIMEOUT, gather).await;
    by_service.values().for_each(|text| console.warn(text));
}

/// Warns of tasks that Keyhole cannot restart. The change is saved, so an error is only a warning.
async fn warn_of_skipped_restarts(
    manager: &mut ManagerClient,
    console: &mut Console,
    changed: &[v1::SecretChanged],
) {
    let cannot_check = |cause: String| {
        format!("cannot check whether all tasks can be restarted: {cause}; see 'keyhole status'")
    };
    let rollouts = match reported_rollouts(manager, changed).await {
        Ok(rollouts) => rollouts,
        Err(failure) => return console.warn(&cannot_check(failure.to_string())),
    };
    for rollout in rollouts {
        let silence = rollout
            .silent_node
            .map(|hostname| cannot_check(format!("node {hostname} has not answered")));
        if let Some(warning) = rollout.restart_warning.or(silence) {
            console.warn(&format!("{}: {warning}", rollout.service));
        }
    }
}

/// The rollouts of a change. A node reports on its tasks only once it has the change, so this waits
/// for the nodes, but no longer than [`REPORT_TIMEOUT`].
async fn reported_rollouts(
    manager: &mut ManagerClient,
    changed: &[v1::SecretChanged],
) -> Result<Vec<v1::RolloutInfo>, Failure> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let rollouts = rollouts(manager, changed).await?.into_inner().rollouts;
        if rollouts.iter().all(|rollout| rollout.silent_node.is_none())
            || Instant::now() >= deadline
        {
            return Ok(rollouts);
        }
        sleep(REPORT_INTERVAL).await;
    }
}

/// Returns an error if the last report names a node that does not have the change.
fn require_delivered(last: &v1::DeliveryProgress) -> Result<(), Failure> {
    if !last.unreachable.is_empty() {
        return Err(Failure::new(format!(
            "the change was saved, but not delivered to {}; {OFFLINE_NOTE}",
            last.unreachable.join(", ")
        )));
    }
    Ok(())
}

fn progress_line(progress: &v1::DeliveryProgress) -> String {
    let v1::DeliveryProgress { nodes, delivered, waiting, unreachable, .. } = progress;
    match [&waiting[..], unreachable].concat().as_slice() {
        [] => format!("delivered to {delivered} of {nodes} nodes"),
        waiting => {
            let listed = waiting
                .iter()
                .take(MAX_LISTED_NODES)
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(", ");
            let more = if waiting.len() > MAX_LISTED_NODES { ", ..." } else { "" };
            format!("delivered to {delivered} of {nodes} nodes; waiting for {listed}{more}")
        }
    }
}

fn timeout_message(last: &v1::DeliveryProgress, timeout: Duration) -> String {
    let waiting = match last.waiting.as_slice() {
        [] => "the manager's answer".to_owned(),
        nodes => nodes.join(", "),
    };
    format!(
        "gave up after {} waiting for {waiting}; the change was saved: check its delivery with \
         'keyhole secret status'",
        humantime::format_duration(timeout)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_without_a_report_is_no_delivery() {
        assert!(check_last_report(None).is_err());
        assert!(check_last_report(Some(&v1::DeliveryProgress::default())).is_ok());
    }
}
