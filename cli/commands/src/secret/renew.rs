//! `keyhole secret rotate NAME`: requests a new credential from the secret's source, and waits until
//! the old one has been revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_client::manager::ManagerClient;
use keyhole_client::secrets::{self, rollouts};
use keyhole_domain::rollback_command;
use keyhole_domain::rotator::MAY_STILL_ACCEPT;
use keyhole_proto::v1::{self, rollout_info::Phase};
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::render::pluralize;
use keyhole_terminal::text::time;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::delivery::WaitOptions;
use super::patience::Patience;
use super::read_wait::describe_rollout;
use super::{readers, remedy};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between requests that make the managers poll the nodes.
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long connected nodes may take to confirm a new version.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait before believing that a source is paused. A rotator reports twice in this time.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(10);
/// With `--now`, how long a problem may keep the old credential in use before the command fails.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A running rotator starts the rotation within this time.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// Requests new credentials for these secrets. `revoke_immediately` applies to the old ones.
pub(super) async fn run(
    names: Vec<String>,
    revoke_immediately: bool,
    wait: &WaitOptions,
    manager: &mut ManagerClient,
    console: &mut Console,
) -> Result<(), Failure> {
    let with_canary = secrets_with_canary(manager, &names).await;
    let request = v1::AskRotationRequest { secrets: names.clone(), now: revoke_immediately };
    let requested =
        manager.api.ask_rotation(request).await.map_err(|status| match status.code() {
            // If the secret has no source, the file argument is missing.
            Code::FailedPrecondition if !revoke_immediately => {
                let name = match names.as_slice() {
                    [name] => name.as_str(),
                    _ => "NAME",
                };
                Failure::usage(remedy::FILE_REQUIRED)
                    .with_details(status.message().lines().map(str::to_owned))
                    .with_details(remedy::value_commands("rotate", name))
            }
            // Without `--now`, the second of two arguments would be a file.
            Code::NotFound if names.len() == 2 => Failure::from(status).with_details([
                "--now takes no file: to give the new value yourself, leave out --now".to_owned(),
            ]),
            Code::NotFound if names.len() == 1 => Failure::from(status).about(&names[0]),
            _ => Failure::from(status),
        })?;
    let requested = requested.into_inner().rotations;
    for name in with_canary {
        console.warn(&format!("the new credential aborts the canary of {name}"));
    }

    if wait.is_disabled() {
        return Ok(());
    }
    watch_rotations(requested, revoke_immediately, wait.timeout(), manager, console).await
}

/// Returns the names of those secrets that have a canary version.
async fn secrets_with_canary(manager: &mut ManagerClient, names: &[String]) -> Vec<String> {
    let mut with_canary = Vec::new();
    for name in names {
        // The request itself reports a secret that does not exist.
        let Ok(status) = secrets::status(manager, name).await else { continue };
        if status.trial.is_some() {
            with_canary.push(status.name);
        }
    }
    with_canary
}

async fn watch_rotations(
    requested: Vec<v1::RotationInfo>,
    revoke_immediately: bool,
    timeout: Option<Duration>,
    manager: &mut ManagerClient,
    console: &mut Console,
) -> Result<(), Failure> {
    let mut watches: BTreeMap<String, RotationWatch> = requested
        .into_iter()
        .map(|rotation| {
            (rotation.secret.clone(), RotationWatch::new(rotation, revoke_immediately, timeout))
        })
        .collect();
    let mut patience = Patience::new(timeout);
    let mut unrevoked = Vec::new();
    while !watches.is_empty() {
        match poll_rotations(&mut watches, &mut unrevoked, manager, console).await {
            Ok(()) => patience.note_answer(),
            Err(failure) => match failure.grpc_code() {
                Some(code) if patience.reconnect(manager, code).await => {}
                _ => return Err(failure),
            },
        }
        if let Some(limit) = timeout
            && watches.values().any(|watch| watch.started.elapsed() >= limit)
        {
            let progress = watches.values().flat_map(|watch| watch.progress.iter().cloned());
            let unfinished: Vec<&str> = watches.values().map(|watch| watch.name.as_str()).collect();
            return Err(Failure::new(format!(
                "gave up after {} waiting for {}; the rotation continues: see 'keyhole status'",
                humantime::format_duration(limit),
                unfinished.join(", ")
            ))
            .with_details(progress));
        }
        sleep(POLL_INTERVAL).await;
    }
    if unrevoked.is_empty() {
        return Ok(());
    }
    let text = "the new password is delivered, but the old one is not known to be revoked everywhere; once every server is listed and reachable, the rotator catches up, and 'keyhole rotator check' confirms it";
    Err(Failure::new(text).with_details(unrevoked))
}

/// Reports what is new, and removes the watches of finished rotations. Adds to `unrevoked` where `--now` has failed.
async fn poll_rotations(
    watches: &mut BTreeMap<String, RotationWatch>,
    unrevoked: &mut Vec<String>,
    manager: &mut ManagerClient,
    console: &mut Console,
) -> Result<(), Failure> {
    let rotations = manager.api.list_rotations(v1::ListRequest {}).await?.into_inner().rotations;
    let by_secret: BTreeMap<_, _> =
        rotations.iter().map(|rotation| (&rotation.secret, rotation)).collect();
    let mut finished = Vec::new();
    for (id, watch) in &mut *watches {
        let Some(rotation) = by_secret.get(id) else {
            return Err(Failure::new(format!("secret {} was removed", watch.name)));
        };
        let is_finished = watch.report_progress(rotation, manager, console).await?;
        if is_finished {
            finished.push(id.clone());
            unrevoked.append(&mut watch.unrevoked);
        }
    }
    watches.retain(|id, _| !finished.contains(id));
    Ok(())
}

/// Tracks what has been reported about one secret's rotation.
struct RotationWatch {
    name: String,
    revoke_immediately: bool,
    /// Whether the operator has chosen how long to wait, even for a late rollout.
    has_timeout: bool,
    started: Instant,
    last_node_poll: Instant,
    /// The run before the request.
    run: String,
    /// The ids of the old credentials that were valid at the last poll, by version.
    old: BTreeMap<u64, String>,
    /// The newest version with a credential before the request.
    previous_version: u64,
    new_version: Option<u64>,
    delivered_at: Option<Instant>,
    last_problem: String,
    /// The unfinished rollouts at the last poll.
    progress: Vec<String>,
    warned_no_rotator: bool,
    restart_warnings: BTreeSet<String>,
    /// Programs that still had the old version when `--now` revoked it.
    locked_out: Vec<String>,
    /// The servers that `--now` has not reached.
    unrevoked: Vec<String>,
}

impl RotationWatch {
    fn new(before: v1::RotationInfo, revoke_immediately: bool, timeout: Option<Duration>) -> Self {
        let old = before.credentials.iter().filter(|credential| credential.ended_at == 0);
        Self {
            previous_version: before
                .credentials
                .iter()
                .map(|credential| credential.version)
                .max()
                .unwrap_or(0),
            old: old.map(|credential| (credential.version, credential.id.clone())).collect(),
            name: before.name,
            run: before.run,
            has_timeout: timeout.is_some(),
            started: Instant::now(),
            last_node_poll: Instant::now(),
            revoke_immediately,
            new_version: None,
            delivered_at: None,
            last_problem: String::new(),
            progress: Vec::new(),
            warned_no_rotator: false,
            restart_warnings: BTreeSet::new(),
            locked_out: Vec::new(),
            unrevoked: Vec::new(),
        }
    }

    /// Prints what has happened since the last poll. Returns whether the rotation is complete.
    async fn report_progress(
        &mut self,
        rotation: &v1::RotationInfo,
        manager: &mut ManagerClient,
        console: &mut Console,
    ) -> Result<bool, Failure> {
        if self.new_version.is_none()
            && let Some(newest) =
                rotation.credentials.iter().max_by_key(|credential| credential.version)
            && newest.version > self.previous_version
        {
            let status = wait_for_delivery(manager, &rotation.secret, newest.version).await?;
            console.line(&delivery_line(&self.name, newest, &status))?;
            self.new_version = Some(newest.version);
            self.delivered_at = Some(Instant::now());
            if self.revoke_immediately {
                self.locked_out = readers::users(&status);
            }
        }
        self.report_revocations(rotation, console)?;
        self.report_problem(rotation, manager, console).await?;

        if self.new_version.is_some() && self.old.keys().all(|version| *version == rotation.current)
        {
            return Ok(true);
        }

        if self.last_node_poll.elapsed() < NODE_POLL_INTERVAL {
            return Ok(false);
        }
        self.last_node_poll = Instant::now();
        self.check_stalled(rotation, manager, console).await
    }

    fn report_revocations(
        &mut self,
        rotation: &v1::RotationInfo,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let name = &self.name;
        let revoked: Vec<u64> =
            self.old.keys().copied().filter(|version| !is_valid(rotation, *version)).collect();
        for version in revoked {
            let id = self.old.remove(&version).unwrap_or_default();
            let elapsed = Duration::from_secs(self.started.elapsed().as_secs().max(1));
            let elapsed = humantime::format_duration(elapsed);
            let stored =
                rotation.credentials.iter().find(|credential| credential.version == version);
            let warnings = stored.map_or(&[][..], |credential| &credential.warnings);
            let is_failure =
                |text: &String| self.revoke_immediately && text.starts_with(MAY_STILL_ACCEPT);
            let reason = match (self.revoke_immediately, warnings.is_empty()) {
                (true, _) if warnings.iter().any(is_failure) => ", but not everywhere",
                (true, _) => "",
                (false, true) => ": no longer in use",
                (false, false) => ": no longer used to log in",
            };
            console.line(&format!(
                "{name}: version {version} ({id}) revoked after {elapsed}{reason}"
            ))?;
            for text in warnings {
                let line = format!("{name}: version {version} ({id}): {text}");
                if is_failure(text) { self.unrevoked.push(line) } else { console.warn(&line) }
            }
            for user in std::mem::take(&mut self.locked_out) {
                console.warn(&format!(
                    "{name}: {user}, and may have lost its access: reload or restart it, unless \
                     its service has --on-rotate"
                ));
            }
        }
        Ok(())
    }

    async fn report_problem(
        &mut self,
        rotation: &v1::RotationInfo,
        manager: &mut ManagerClient,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let name = &self.name;
        if rotation.problem != self.last_problem {
            self.last_problem.clone_from(&rotation.problem);
            if self.last_problem.is_empty() {
                return Ok(());
            }
            let mut users = Vec::new();
            if self.new_version.is_some() {
                // The tasks may be outside the rotator's scope but inside the operator's.
                let status = secrets::status(manager, &rotation.secret).await?;
                users = readers::users(&status);
            }
            console.warn(&format!("{name}: {}", self.last_problem));
            for user in users {
                console.warn(&format!("{name}: {user}"));
            }
        } else if self.new_version.is_none()
            && rotation.run == self.run
            && self.started.elapsed() > START_TIMEOUT
            // The rotator first waits for a login with the previous rotation's password.
            && !(rotation.needs_proof && self.old.len() > 1)
            && !self.warned_no_rotator
        {
            self.warned_no_rotator = true;
            console.warn(&format!(
                "{name}: the rotation has not started; check that 'keyhole rotator run' is \
                 running, and that its configuration lists this secret"
            ));
        }
        Ok(())
    }

    /// Returns an error if a failed rollout keeps the old credential from being revoked, and warns
    /// once of each task that cannot be restarted.
    async fn check_rollouts(
        &mut self,
        rotation: &v1::RotationInfo,
        manager: &mut ManagerClient,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let name = &self.name;
        // Before delivery, a failed rollout blocks the rotation only if it keeps the other role busy.
        let is_other_role_busy = self.old.len() > 1 && !rotation.problem.is_empty();
        if !self.revoke_immediately && (self.new_version.is_some() || is_other_role_busy) {
            let secret = v1::SecretChanged { id: rotation.secret.clone(), ..Default::default() };
            let secret_rollouts = rollouts(manager, &[secret]).await?.into_inner().rollouts;
            for rollout in &secret_rollouts {
                if let Some(warning) = &rollout.restart_warning
                    && self.restart_warnings.insert(warning.clone())
                {
                    console.warn(&format!("{}: {warning}", rollout.service));
                }
            }
            let waiting = secret_rollouts
                .iter()
                .filter(|rollout| rollout.phase() == Phase::Waiting || rollout.is_late);
            let progress: Vec<String> = waiting.map(describe_rollout).collect();
            for line in progress.iter().filter(|line| !self.progress.contains(line)) {
                console.hint(line);
            }
            self.progress = progress;
            for rollout in secret_rollouts {
                let verdict = match rollout.phase() {
                    Phase::Failed => "does not work",
                    Phase::Unknown if rollout.is_late && self.has_timeout => continue,
                    Phase::Unknown => "is not known to work",
                    _ => continue,
                };
                let reason = format!(
                    "version {} of {name} {verdict}, so the old credential stays valid",
                    rotation.current
                );
                return Err(Failure::new(reason)
                    .with_details([describe_rollout(&rollout)])
                    .with_details(rollout.advice));
            }
        }
        Ok(())
    }

    /// Checks whether further waiting is pointless. Fails if the rotation is blocked, and returns
    /// true if only a login with the new credential is outstanding.
    async fn check_stalled(
        &mut self,
        rotation: &v1::RotationInfo,
        manager: &mut ManagerClient,
        console: &mut Console,
    ) -> Result<bool, Failure> {
        self.check_rollouts(rotation, manager, console).await?;

        let name = &self.name;
        // After a leak, the operator must act, and a script would wait for ever.
        if self.revoke_immediately
            && !(self.has_timeout || rotation.problem.is_empty())
            && self.delivered_at.is_some_and(|at| at.elapsed() > REVOCATION_TIMEOUT)
        {
            return Err(Failure::new(format!(
                "the new password of {name} is delivered, but the revocation of the old one is \
                 incomplete; the rotator keeps trying, and 'keyhole status' shows the problem until \
                 it has succeeded"
            ))
            .with_details([rotation.problem.clone()]));
        }
        let rotator = secrets::status(manager, &rotation.secret).await?.rotator.unwrap_or_default();
        // The rotator's last report may be from before `up`.
        if rotator.is_paused && self.new_version.is_none() && self.started.elapsed() > PAUSE_TIMEOUT
        {
            return Err(Failure::new(format!(
                "the database of {name} is not running; the rotation will start after 'keyhole \
                 docker compose up -d'"
            )));
        }

        let awaits_proof = rotation.needs_proof
            && rotator.unproven.is_some_and(|unproven| {
                unproven.version == rotation.current && unproven.until == u64::MAX
            });
        if awaits_proof
            && self.new_version.is_none()
            && !self.revoke_immediately
            && !rotation.problem.is_empty()
        {
            return Err(Failure::new(format!(
                "the rotation of {name} stays requested, and waits for a login with version {}",
                rotation.current
            )));
        }
        let unproven =
            rotator.unproven.filter(|unproven| Some(unproven.version) == self.new_version);
        let (Some(unproven), Some(old)) = (unproven, self.old.keys().next_back()) else {
            return Ok(false);
        };
        if unproven.is_partial {
            if unproven.has_old_login {
                console.warn(&format!(
                    "{name}: a client still logs in with version {old}; an application may have \
                     copied its first login into its configuration"
                ));
            }
            console.note(&format!(
                "Version {old} stays valid until each service has logged in with the new one, or it \
                 has been unused for a day. Only the first rotation waits for this."
            ));
            console.note(&format!(
                "If they all use the new one: keyhole rotator check --confirm {name}"
            ));
            return Ok(true);
        }
        console.warn(&format!(
            "{name}: a program has read version {}, but no login with it was seen; very short \
             logins can be missed",
            unproven.version
        ));
        if awaits_proof {
            console.note(&format!(
                "Version {old} stays valid until such a login, and later rotations wait. Some \
                 applications keep a copy of their first login in a configuration file."
            ));
            console.note(&format!(
                "If yours does use the new one: keyhole rotator check --confirm {name}"
            ));
            return Ok(true);
        }
        console.note(&format!(
            "Version {old} stays valid until such a login or the next rotation, and at most until {} UTC.",
            time::utc(unproven.until).format("%Y-%m-%d %H:%M")
        ));
        console.note(
            "Check that the application works: its user name changes together with its password.",
        );
        console.note(&format!("To roll back: {}", rollback_command(&[(name, old)])));
        Ok(true)
    }
}

/// Whether the credential of this version has not been revoked.
/// A version that is no longer stored has been revoked too.
fn is_valid(rotation: &v1::RotationInfo, version: u64) -> bool {
    rotation
        .credentials
        .iter()
        .any(|credential| credential.version == version && credential.ended_at == 0)
}

fn delivery_line(name: &str, new: &v1::CredentialInfo, status: &v1::SecretDelivery) -> String {
    let v1::CredentialInfo { version, id, .. } = new;
    let (confirmed, others): (Vec<_>, Vec<_>) =
        status.tasks.iter().partition(|task| task.connected && task.version == *version);
    let tasks: BTreeSet<&str> = confirmed.iter().map(|task| task.task.as_str()).collect();
    let nodes: BTreeSet<&str> = confirmed.iter().map(|task| task.node.as_str()).collect();
    let tasks = pluralize(tasks.len(), "task");
    let nodes = pluralize(nodes.len(), "node");
    let pending: BTreeSet<&str> = others
        .iter()
        .filter(|task| task.entitled == *version)
        .map(|task| task.hostname.as_str())
        .collect();
    let hosts = Vec::from_iter(pending).join(", ");
    let pending = if hosts.is_empty() { String::new() } else { format!("; not yet to {hosts}") };
    format!(
        "{name}: version {version} ({id}) created, tested, and delivered to {tasks} on \
         {nodes}{pending}"
    )
}

/// The status of a secret, as soon as the connected nodes have confirmed this version.
async fn wait_for_delivery(
    manager: &mut ManagerClient,
    secret: &str,
    version: u64,
) -> Result<v1::SecretDelivery, Failure> {
    let began = Instant::now();
    loop {
        let status = secrets::status(manager, secret).await?;
        let is_pending = status
            .tasks
            .iter()
            .any(|task| task.connected && task.entitled == version && task.version != version);
        if !is_pending || began.elapsed() > DELIVERY_TIMEOUT {
            return Ok(status);
        }
        sleep(POLL_INTERVAL).await;
    }
}
