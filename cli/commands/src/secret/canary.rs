//! `--canary`: tests new versions in a few tasks, then promotes or aborts them.
//!
//! Invariant: a canary passes only on evidence. Without a verdict, the managers leave all other
//! tasks as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use clap::{ArgGroup, Args};
use keyhole_domain::rollback_command;
use keyhole_proto::v1;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::secrets::{self, result_lines};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::listing::truncate_id;
use keyhole_terminal::text::time::parse_duration;

use super::delivery::WaitOptions;
use super::patience::MANAGER_TIMEOUT;

const DEFAULT_SOAK_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `--check` may run, unless the soak time is longer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Options for trying a new value in a few tasks first.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("trial").multiple(true)))]
pub(super) struct CanaryOptions {
    /// Test the value first in one task per service, which must read it and stay healthy for this long [default: 30s]
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "30s", value_parser = parse_duration, group = "trial")]
    canary: Option<Duration>,
    /// Use this task as a canary
    #[arg(long, value_name = "ID", group = "trial")]
    canary_task: Vec<String>,
    /// Promote the canary only if this command succeeds; it gets CANARY_TASK, _SERVICE, _NODE and _POD
    #[arg(long, value_name = "COMMAND", requires = "trial")]
    check: Option<String>,
    /// Keep the canary running until you promote or abort it with 'secret rollback'
    #[arg(long, requires = "trial", conflicts_with_all = ["check", "wait"])]
    hold: bool,
}

/// The outcome of a canary, with the reason that is sent to the managers.
enum Decision {
    Promote(String),
    Abort(String),
}

/// Canary versions that have been committed and await a verdict.
struct CanaryRun<'a> {
    global: &'a GlobalOptions,
    manager: ManagerClient,
    secrets: &'a [v1::SecretChanged],
}

impl CanaryOptions {
    pub(super) fn is_enabled(&self) -> bool {
        self.canary.is_some() || !self.canary_task.is_empty()
    }

    pub(super) fn request(&self) -> Option<v1::TrialRequest> {
        self.is_enabled().then(|| v1::TrialRequest { tasks: self.canary_task.clone() })
    }

    /// Watches the canaries of these versions, and commits the verdict.
    pub(super) async fn run(
        &self,
        global: &GlobalOptions,
        manager: ManagerClient,
        secrets: &[v1::SecretChanged],
        wait: &WaitOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let Some(first) = secrets.first() else { return Ok(()) };
        let mut run = CanaryRun { global, manager, secrets };
        let statuses = run.fetch_statuses().await?;
        announce(&statuses, console)?;
        if self.hold {
            let current = statuses.first().map_or(0, |status| status.current);
            console.note(&format!("To decide, run {}.", decision_commands(first, current)));
            return Ok(());
        }

        let decision = tokio::select! {
            decision = self.judge(&mut run, console) => decision?,
            Ok(()) = tokio::signal::ctrl_c() => Decision::Abort("the canary was interrupted".to_owned()),
        };
        console.progress("");
        let ended = run.commit(&decision).await?;
        if let Decision::Abort(reason) = decision {
            return Err(Failure::new(match secrets {
                [_] => format!("{reason}; version {} stays current", ended.version),
                _ => format!("{reason}; the current versions are unchanged"),
            }));
        }

        console.print(&result_lines(secrets))?;
        let changed: Vec<_> = secrets
            .iter()
            .map(|secret| v1::SecretChanged { revision: ended.revision, ..secret.clone() })
            .collect();
        wait.enabled_by_default().run(&mut run.manager, console, &changed).await?;
        let state = if wait.is_disabled() { "current" } else { "on every node" };
        for secret in &changed {
            console.line(&format!("{}: version {} is {state}", secret.name, secret.version))?;
        }
        Ok(())
    }

    async fn judge(
        &self,
        run: &mut CanaryRun<'_>,
        console: &mut Console,
    ) -> Result<Decision, Failure> {
        let soak_time = self.canary.unwrap_or(DEFAULT_SOAK_TIME);
        let mut started = Instant::now();
        let mut check = self.check.as_deref();
        loop {
            let statuses = run.fetch_statuses().await?;
            let secrets = run.secrets;
            let question = v1::CanaryQuestion {
                soak_millis: millis(soak_time),
                waited_millis: millis(started.elapsed()),
                has_check: self.check.is_some(),
            };
            let verdict = run
                .with_retry(async |manager| fetch_verdict(manager, secrets, question).await)
                .await?;
            match verdict.has_passed() {
                v1::Verdict::No => return Ok(Decision::Abort(verdict.lines.concat())),
                v1::Verdict::NotKnown => console.progress(&verdict.lines.concat()),
                v1::Verdict::Yes => {
                    let mut evidence = verdict.lines;
                    if let Some(command) = check.take() {
                        console.progress("");
                        let limit = soak_time.max(CHECK_TIMEOUT);
                        if let Err(reason) = run_checks(command, &statuses, limit).await {
                            return Ok(Decision::Abort(reason));
                        }
                        // The programs must still be alive after the check.
                        started = Instant::now();
                        continue;
                    }
                    if self.check.is_some() {
                        evidence.push("the check passed".to_owned());
                    }
                    evidence.iter().try_for_each(|line| console.line(line))?;
                    return Ok(Decision::Promote(evidence.join("; ")));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}

async fn fetch_verdict(
    manager: &mut ManagerClient,
    secrets: &[v1::SecretChanged],
    question: v1::CanaryQuestion,
) -> Result<tonic::Response<v1::CanaryVerdict>, tonic::Status> {
    let secrets = secrets.iter().map(|secret| secret.id.clone()).collect();
    let request =
        v1::RolloutStatusRequest { secrets, canary: Some(question), ..Default::default() };
    let verdict = manager.api.rollout_status(request).await?.into_inner().canary;
    verdict.map(tonic::Response::new).ok_or_else(|| tonic::Status::internal("it sent no verdict"))
}

/// Describes a canary task, as in `task 6nypk45s3v3u of web on node-2`.
pub(crate) fn describe_task(canary: &v1::CanaryInfo) -> String {
    let v1::CanaryInfo { task, service, hostname, pod, .. } = canary;
    let service = if service.is_empty() { "a service outside your scope" } else { service };
    let pod = if pod.is_empty() { String::new() } else { format!(" in pod {pod}") };
    format!("task {} of {service}{pod} on {hostname}", truncate_id(task, false))
}

fn canary_tasks(statuses: &[v1::SecretDelivery]) -> impl Iterator<Item = &v1::CanaryInfo> {
    statuses.iter().flat_map(|status| &status.trial).flat_map(|info| &info.canaries)
}

fn decision_commands(secret: &v1::SecretChanged, current: u64) -> String {
    let [abort, promote] =
        [current, secret.version].map(|version| rollback_command(&[(&secret.name, version)]));
    format!("'{abort}' to abort the canary, or '{promote}' to promote it")
}

/// The services whose canary is their only task. A service whose files do not change has no canary.
fn services_without_spare(statuses: &[v1::SecretDelivery]) -> BTreeSet<&str> {
    let mut services = BTreeSet::new();
    for canary in canary_tasks(statuses) {
        let has_spare = statuses.iter().flat_map(|status| &status.tasks).any(|other| {
            other.service == canary.service
                && other.task != canary.task
                && !other.task.is_empty()
                && !other.is_revoked
        });
        if !has_spare && !canary.service.is_empty() {
            services.insert(canary.service.as_str());
        }
    }
    services
}

fn announce(statuses: &[v1::SecretDelivery], console: &mut Console) -> Result<(), Failure> {
    for service in services_without_spare(statuses) {
        console.warn(&format!(
            "the canary is the only task of {service}, so a bad value takes the service down"
        ));
    }
    for v1::SecretDelivery { name, trial, .. } in statuses {
        let Some(v1::TrialInfo { version, canaries, untried_services }) = trial else { continue };
        if canaries.is_empty() {
            console.warn(&format!(
                "no canary task uses {name}, so version {version} will be promoted untested if \
                 the other secrets pass"
            ));
        }
        for service in untried_services {
            console
                .warn(&format!("service {service} has no canary, and would get {name} untested"));
        }
        for canary in canaries {
            console.line(&format!(
                "{name}: canary version {version} is in {}",
                describe_task(canary)
            ))?;
            if !canary.is_told {
                console.warn(&format!(
                    "service {} has no --on-rotate, so its program may never read {name}; reload \
                     it now, because a restart would abort the canary",
                    canary.service
                ));
            }
        }
    }
    Ok(())
}

/// Runs `--check` once for each canary task, up to the first failure.
async fn run_checks(
    command: &str,
    statuses: &[v1::SecretDelivery],
    limit: Duration,
) -> Result<(), String> {
    let by_task: BTreeMap<_, _> =
        canary_tasks(statuses).map(|canary| (&canary.task, canary)).collect();
    for canary in by_task.into_values() {
        run_check(command, canary, limit)
            .await
            .map_err(|reason| format!("the check of {} {reason}", describe_task(canary)))?;
    }
    Ok(())
}

async fn run_check(command: &str, canary: &v1::CanaryInfo, limit: Duration) -> Result<(), String> {
    let mut shell = Command::new("/bin/sh");
    shell.arg("-c").arg(command).stdin(Stdio::null()).stdout(std::io::stderr()).kill_on_drop(true);
    shell.envs([
        ("CANARY_TASK", &canary.task),
        ("CANARY_SERVICE", &canary.service),
        ("CANARY_NODE", &canary.hostname),
        ("CANARY_POD", &canary.pod),
    ]);
    match timeout(limit, shell.status()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("failed ({status})")),
        Ok(Err(error)) => Err(format!("cannot be started: {error}")),
        Err(_) => Err(format!("timed out after {}", humantime::format_duration(limit))),
    }
}

impl CanaryRun<'_> {
    /// Retries a request while the managers elect a leader, or one of them restarts.
    async fn with_retry<T>(
        &mut self,
        request: impl AsyncFn(&mut ManagerClient) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        loop {
            let reason = match timeout(REQUEST_TIMEOUT, request(&mut self.manager)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) if is_permanent(status.code()) => return Err(status.into()),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "timed out".to_owned(),
            };
            if started.elapsed() > MANAGER_TIMEOUT {
                return Err(Failure::new(format!(
                    "the managers are unreachable ({reason}); if 'keyhole status' still shows the \
                     canary, follow its advice"
                )));
            }
            sleep(POLL_INTERVAL).await;
            if let Ok(Ok(manager)) =
                timeout(REQUEST_TIMEOUT, ManagerClient::connect(self.global)).await
            {
                self.manager = manager;
            }
        }
    }

    async fn fetch_statuses(&mut self) -> Result<Vec<v1::SecretDelivery>, Failure> {
        let mut statuses = Vec::new();
        for v1::SecretChanged { id, name, version, .. } in self.secrets {
            let status = self
                .with_retry(async |manager| {
                    secrets::status(manager, id).await.map(tonic::Response::new)
                })
                .await?;
            if status.trial.as_ref().is_none_or(|trial| trial.version != *version) {
                return Err(Failure::new(format!(
                    "another change superseded the canary, and {name} is at version {}; see \
                     'keyhole audit changes --secret {name}'",
                    status.current
                )));
            }
            statuses.push(status);
        }
        Ok(statuses)
    }

    async fn commit(&mut self, decision: &Decision) -> Result<v1::SecretChanged, Failure> {
        let v1::SecretChanged { id, version, .. } =
            self.secrets.first().cloned().unwrap_or_default();
        let (to, reason) = match decision {
            Decision::Promote(reason) => (version, reason.clone()),
            Decision::Abort(reason) => (0, reason.clone()),
        };
        let request = v1::RollbackSecretRequest {
            secret: id,
            to,
            trial: version,
            reason,
            ..Default::default()
        };
        self.with_retry(async |manager| manager.api.rollback_secret(request.clone()).await).await
    }
}

fn is_permanent(code: tonic::Code) -> bool {
    use tonic::Code::{FailedPrecondition, NotFound, PermissionDenied};
    matches!(code, FailedPrecondition | NotFound | PermissionDenied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_service_with_a_canary_and_no_other_task_is_at_risk() {
        let tasks = [("api", "a"), ("api", "a"), ("web", "b"), ("web", "c"), ("unchanged", "d")]
            .map(|(service, task)| v1::TaskDelivery {
                service: service.into(),
                task: task.into(),
                ..Default::default()
            });
        let canaries = [("api", "a"), ("web", "b")].map(|(service, task)| v1::CanaryInfo {
            service: service.into(),
            task: task.into(),
            ..Default::default()
        });
        let trial = Some(v1::TrialInfo { canaries: canaries.into(), ..Default::default() });
        let statuses = [v1::SecretDelivery { tasks: tasks.into(), trial, ..Default::default() }];
        assert_eq!(services_without_spare(&statuses), BTreeSet::from(["api"]));
    }
}
