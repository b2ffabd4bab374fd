//! `--canary`: tries new versions in a few tasks, and gives the verdict.
//!
//! Invariant: a trial passes only on evidence. Without a verdict, the managers leave all other tasks as they are.

mod judge;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use clap::{ArgGroup, Args};
use keyhole_domain::rollback_command;
use keyhole_proto::v1;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

pub(in crate::commands) use self::judge::place;
use self::judge::{Finding, Judge};
use super::delivery::WaitOptions;
use super::values;
use crate::client::manager::{ManagerClient, object};
use crate::client::secrets::{result_lines, rollouts};
use crate::options::global::GlobalOptions;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;

const DEFAULT_SURVIVAL_DELAY: Duration = Duration::from_secs(30);
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// How long the managers may be silent, as during an election.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `--check` may run, unless the trial itself is longer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Options for trying a new value in a few tasks first.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("trial").multiple(true)))]
pub(super) struct CanaryOptions {
    /// Try it in one task of each service, whose program has to read it and stay healthy for this time [default: 30s]
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "30s", value_parser = humantime::parse_duration, group = "trial")]
    canary: Option<Duration>,
    /// Try it in this task
    #[arg(long, value_name = "ID", group = "trial")]
    canary_task: Vec<String>,
    /// Pass the trial only if this command succeeds; it gets CANARY_TASK, _SERVICE, _NODE and _POD
    #[arg(long, value_name = "COMMAND", requires = "trial")]
    check: Option<String>,
    /// Leave the version on trial, until 'secret rollback' decides
    #[arg(long, requires = "trial", conflicts_with_all = ["check", "wait"])]
    hold: bool,
}

/// A trial that has begun.
struct Trial<'a> {
    global: &'a GlobalOptions,
    manager: ManagerClient,
    secrets: &'a [v1::SecretChanged],
}

impl CanaryOptions {
    pub(super) fn is_on(&self) -> bool {
        self.canary.is_some() || !self.canary_task.is_empty()
    }

    pub(super) async fn request(
        &self,
        manager: &mut ManagerClient,
    ) -> Result<Option<v1::TrialRequest>, Failure> {
        if !self.is_on() {
            return Ok(None);
        }
        // An older manager would give the value to all tasks.
        manager.require_level(2, "--canary").await?;
        Ok(Some(v1::TrialRequest { tasks: self.canary_task.clone() }))
    }

    pub(super) async fn warn_of_only_replicas(
        &self,
        global: &GlobalOptions,
        items: &[values::ValueSource],
        console: &mut Console,
    ) -> Result<(), Failure> {
        if !self.is_on() {
            return Ok(());
        }
        let mut manager = ManagerClient::connect(global).await?;
        let mut services: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for item in items {
            // The request itself reports a secret that does not exist.
            let Ok(status) = manager.api.secret_status(object(&item.name)).await else { continue };
            let status = status.into_inner();
            for task in status
                .tasks
                .into_iter()
                .filter(|task| !task.task.is_empty() && task.entitled >= status.current)
            {
                services.entry(task.service).or_default().insert(task.task);
            }
        }
        let is_chosen = |task: &String| {
            self.canary_task.is_empty()
                || self.canary_task.iter().any(|prefix| task.starts_with(prefix))
        };
        for (service, tasks) in services {
            if tasks.len() == 1 && tasks.iter().all(is_chosen) {
                console.warn(&format!("the canary is the only task of {service}, so a bad value takes the service down"));
            }
        }
        Ok(())
    }

    /// Follows the trial of these versions to its end.
    pub(super) async fn run(
        &self,
        global: &GlobalOptions,
        manager: ManagerClient,
        secrets: &[v1::SecretChanged],
        wait: &WaitOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let Some(first) = secrets.first() else { return Ok(()) };
        let mut trial = Trial { global, manager, secrets };
        let statuses = trial.fetch_statuses().await?;
        announce(&statuses, console)?;
        if self.hold {
            let current = statuses.first().map_or(0, |status| status.current);
            console.note(&format!("To decide, run {}.", decisions(first, current)));
            return Ok(());
        }
        let verdict = tokio::select! {
            verdict = self.judge(&mut trial, console) => verdict?,
            Ok(()) = tokio::signal::ctrl_c() => Err("the trial was interrupted".to_owned()),
        };
        console.progress("");
        let ended = trial.end(&verdict).await?;
        if let Err(why) = verdict {
            return Err(Failure::new(match secrets {
                [_] => format!("{why}; version {} stays", ended.version),
                _ => format!("{why}; the current versions stay"),
            }));
        }
        console.print(&result_lines(secrets))?;
        let current = |secret: &v1::SecretChanged| v1::SecretChanged {
            revision: ended.revision,
            ..secret.clone()
        };
        let changed: Vec<_> = secrets.iter().map(current).collect();
        wait.at_least_shown().run(&mut trial.manager, console, &changed).await?;
        let place = if wait.is_off() { "current" } else { "on every node" };
        changed.iter().try_for_each(|it| {
            console.line(&format!("{}: version {} is {place}", it.name, it.version))
        })
    }

    /// The inner result has the reason for the verdict.
    async fn judge(
        &self,
        trial: &mut Trial<'_>,
        console: &mut Console,
    ) -> Result<Result<String, String>, Failure> {
        let survival = self.canary.unwrap_or(DEFAULT_SURVIVAL_DELAY);
        let mut judge = Judge::new(survival, self.check.is_some());
        let began = Instant::now();
        let mut check = self.check.as_deref();
        loop {
            let statuses = trial.fetch_statuses().await?;
            let secrets = trial.secrets;
            let health = trial.ask(async |manager| rollouts(manager, secrets).await).await?;
            match judge.look_with_health(&statuses, &health.rollouts, began.elapsed()) {
                Finding::Failed(why) => return Ok(Err(why)),
                Finding::Open(what) => console.progress(&what),
                Finding::Passed(mut lines) => {
                    // After the check, the programs have to be alive still.
                    if let Some(command) = check.take() {
                        console.progress("");
                        let canaries = statuses
                            .iter()
                            .flat_map(|it| it.trial.iter().flat_map(|trial| &trial.canaries));
                        for canary in canaries
                            .map(|it| (&it.task, it))
                            .collect::<BTreeMap<_, _>>()
                            .into_values()
                        {
                            if let Err(why) =
                                run_check(command, canary, survival.max(CHECK_TIMEOUT)).await
                            {
                                return Ok(Err(format!("the check of {} {why}", place(canary))));
                            }
                        }
                        continue;
                    }
                    lines.extend(self.check.as_ref().map(|_| "the check has passed".to_owned()));
                    lines.iter().try_for_each(|line| console.line(line))?;
                    return Ok(Ok(lines.join("; ")));
                }
            }
            sleep(LOOK_INTERVAL).await;
        }
    }
}

fn decisions(secret: &v1::SecretChanged, current: u64) -> String {
    let [end, pass] =
        [current, secret.version].map(|version| rollback_command(&[(&secret.name, version)]));
    format!("'{end}' to end the trial, or '{pass}' to make it current")
}

fn announce(statuses: &[v1::SecretDelivery], console: &mut Console) -> Result<(), Failure> {
    for v1::SecretDelivery { name, trial, .. } in statuses {
        let Some(v1::TrialInfo { version, canaries, untried_services }) = trial else { continue };
        if canaries.is_empty() {
            console.warn(&format!("no task of the trial has {name}, so its version {version} only goes with the others"));
        }
        for service in untried_services {
            console.warn(&format!("service {service} has no canary, and would get {name} untried"));
        }
        for canary in canaries {
            console.line(&format!("{name}: version {version} is on trial in {}", place(canary)))?;
            if !canary.is_told {
                console.warn(&format!("service {} has no --on-rotate, so its program may never read {name}; reload it now, because a restart would end the trial", canary.service));
            }
        }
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
        Ok(Ok(status)) => Err(format!("has failed ({status})")),
        Ok(Err(error)) => Err(format!("cannot be started: {error}")),
        Err(_) => Err(format!("has not ended in {}", humantime::format_duration(limit))),
    }
}

impl Trial<'_> {
    /// Repeats a request while the managers elect a leader, or one of them restarts.
    async fn ask<T>(
        &mut self,
        request: impl AsyncFn(&mut ManagerClient) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        loop {
            let why = match timeout(REQUEST_TIMEOUT, request(&mut self.manager)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) if is_final(status.code()) => return Err(status.into()),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "no answer in time".to_owned(),
            };
            if began.elapsed() > MANAGER_TIMEOUT {
                return Err(Failure::new(format!(
                    "the managers do not answer ({why}); if 'keyhole status' still shows the trial, follow its advice"
                )));
            }
            sleep(LOOK_INTERVAL).await;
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
            let status =
                self.ask(async |manager| manager.api.secret_status(object(id)).await).await?;
            if status.trial.as_ref().is_none_or(|trial| trial.version != *version) {
                return Err(Failure::new(format!(
                    "another change has ended the trial, and {name} is at version {}; see 'keyhole audit changes --secret {name}'",
                    status.current
                )));
            }
            statuses.push(status);
        }
        Ok(statuses)
    }

    async fn end(
        &mut self,
        verdict: &Result<String, String>,
    ) -> Result<v1::SecretChanged, Failure> {
        let v1::SecretChanged { id, version, .. } =
            self.secrets.first().cloned().unwrap_or_default();
        let (Ok(reason) | Err(reason)) = verdict.clone();
        let to = if verdict.is_ok() { version } else { 0 };
        let request =
            v1::RollbackSecretRequest { secret: id, to, trial: version, reason, force: false };
        self.ask(async |manager| manager.api.rollback_secret(request.clone()).await).await
    }
}

fn is_final(code: tonic::Code) -> bool {
    use tonic::Code::{FailedPrecondition, NotFound, PermissionDenied};
    matches!(code, FailedPrecondition | NotFound | PermissionDenied)
}
