//! `keyhole secret rotate NAME`: asks the source of a secret for a new credential, and follows until the
//! old one has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_domain::rollback_command;
use keyhole_proto::v1::{self, rollout_info::Phase};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::delivery::WaitOptions;
use super::read_wait::describe;
use super::readers;
use crate::client::manager::{ManagerClient, object};
use crate::client::secrets::rollouts;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::text::time;

/// The time between two looks at what the rotator has done.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two questions that involve the nodes.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long connected nodes may take to confirm a new version.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// A rotator has reported twice in this time.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A rotator that runs has begun after this time.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// Asks for new credentials of these secrets. With `now`, the old ones end at once.
pub(super) async fn run(
    names: Vec<String>,
    now: bool,
    wait: &WaitOptions,
    manager: &mut ManagerClient,
    console: &mut Console,
) -> Result<(), Failure> {
    let mut tried = Vec::new();
    for name in &names {
        // The request itself reports a secret that does not exist.
        let status = manager.api.secret_status(object(name)).await.map(tonic::Response::into_inner);
        tried.extend(status.ok().filter(|status| status.trial.is_some()).map(|status| status.name));
    }
    let request = v1::AskRotationRequest { secrets: names, now };
    let asked = manager.api.ask_rotation(request).await.map_err(|status| match status.code() {
        // Without a source, this is a command that lacks its file. Managers before 0.2 know no sources.
        Code::FailedPrecondition | Code::Unimplemented if !now => Failure::usage(format!(
            "secret file is required: give a file name, or - for standard input ({})",
            status.message()
        )),
        _ => Failure::from(status),
    })?;
    let asked = asked.into_inner().rotations;
    for name in tried {
        console.warn(&format!("the new credential ends the trial of {name}"));
    }
    if wait.is_off() {
        return Ok(());
    }
    let mut following: BTreeMap<String, FollowedRotation> = asked
        .into_iter()
        .map(|one| (one.secret.clone(), FollowedRotation::new(one, now)))
        .collect();
    while !following.is_empty() {
        let known = manager.api.list_rotations(v1::ListRequest {}).await?.into_inner().rotations;
        let mut known: BTreeMap<String, v1::RotationInfo> =
            known.into_iter().map(|one| (one.secret.clone(), one)).collect();
        let mut gone = Vec::new();
        for (id, secret) in &mut following {
            let is_done = match known.remove(id) {
                Some(known) => secret.report_progress(&known, manager, console).await?,
                None => return Err(Failure::new(format!("secret {} was removed", secret.name))),
            };
            if is_done {
                gone.push(id.clone());
            }
        }
        following.retain(|id, _| !gone.contains(id));
        if let Some(limit) =
            wait.limit().filter(|limit| following.values().any(|one| one.begun.elapsed() >= *limit))
        {
            let left: Vec<&str> = following.values().map(|one| one.name.as_str()).collect();
            return Err(Failure::new(format!(
                "gave up after {} waiting for {}; the rotation continues: see 'keyhole status'",
                humantime::format_duration(limit),
                left.join(", ")
            )));
        }
        sleep(LOOK_INTERVAL).await;
    }
    Ok(())
}

/// A secret whose rotation the operator follows.
struct FollowedRotation {
    name: String,
    now: bool,
    begun: Instant,
    inquired: Instant,
    /// The run before the request.
    run: String,
    /// The old credentials that were alive, by version.
    old: BTreeMap<u64, String>,
    /// The newest version with a credential before the request.
    last: u64,
    /// The new version, once there is one.
    made: Option<u64>,
    /// What was printed last about a problem.
    said: String,
    /// Whether it was said that no rotator runs.
    hinted: bool,
    /// Programs that had the old version when it ended at once.
    lost: Vec<String>,
}

impl FollowedRotation {
    fn new(before: v1::RotationInfo, now: bool) -> Self {
        let old = before.credentials.iter().filter(|one| one.ended_at == 0);
        Self {
            last: before.credentials.iter().map(|one| one.version).max().unwrap_or(0),
            old: old.map(|one| (one.version, one.id.clone())).collect(),
            name: before.name,
            run: before.run,
            begun: Instant::now(),
            inquired: Instant::now(),
            now,
            made: None,
            said: String::new(),
            hinted: false,
            lost: Vec::new(),
        }
    }

    /// Prints what has happened since the last look. Returns whether the rotation is complete.
    async fn report_progress(
        &mut self,
        known: &v1::RotationInfo,
        manager: &mut ManagerClient,
        console: &mut Console,
    ) -> Result<bool, Failure> {
        let name = &self.name;
        let newest = known.credentials.iter().max_by_key(|one| one.version);
        let newest = newest.filter(|one| one.version > self.last);
        if let (None, Some(new)) = (self.made, newest) {
            let v1::CredentialInfo { version, id, .. } = new;
            let status = delivered(manager, &known.secret, *version).await?;
            let (confirmed, others): (Vec<_>, Vec<_>) =
                status.tasks.iter().partition(|task| task.connected && task.version == *version);
            let tasks: BTreeSet<&str> = confirmed.iter().map(|task| task.task.as_str()).collect();
            let nodes: BTreeSet<&str> = confirmed.iter().map(|task| task.node.as_str()).collect();
            let tasks = count(tasks.len(), "task");
            let nodes = count(nodes.len(), "node");
            let lacking = others.iter().filter(|task| task.entitled == *version);
            let lacking: BTreeSet<&str> = lacking.map(|task| task.hostname.as_str()).collect();
            let lacking = match Vec::from_iter(lacking).join(", ") {
                none if none.is_empty() => none,
                nodes => format!("; not yet to {nodes}"),
            };
            console.line(&format!(
                "{name}: version {version} ({id}) made, tested, and delivered to {tasks} on {nodes}{lacking}"
            ))?;
            self.made = Some(*version);
            if self.now {
                self.lost = readers::users(&status);
            }
        }
        // A version that is no longer stored has ended, too.
        let living = |version: &u64| {
            known.credentials.iter().any(|one| one.version == *version && one.ended_at == 0)
        };
        let ended: Vec<u64> = self.old.keys().copied().filter(|version| !living(version)).collect();
        for version in ended {
            let id = self.old.remove(&version).unwrap_or_default();
            let took = Duration::from_secs(self.begun.elapsed().as_secs().max(1));
            let took = humantime::format_duration(took);
            let ended = known.credentials.iter().find(|one| one.version == version);
            let warnings = ended.map_or(&[][..], |one| &one.warnings);
            let why = match (self.now, warnings.is_empty()) {
                (true, _) => "",
                (false, true) => ": nobody uses it any more",
                (false, false) => ": nobody logs in with it any more",
            };
            console.line(&format!("{name}: version {version} ({id}) ended after {took}{why}"))?;
            warnings.iter().for_each(|text| {
                console.warn(&format!("{name}: version {version} ({id}): {text}"))
            });
            for user in std::mem::take(&mut self.lost) {
                console.warn(&format!(
                    "{name}: {user}, and may have lost its login: reload or restart it"
                ));
            }
        }
        if known.problem != self.said {
            self.said.clone_from(&known.problem);
            if !self.said.is_empty() {
                console.warn(&format!("{name}: {}", self.said));
            }
            // The rotator may not see the tasks. The operator may, and wants to find the programs.
            if self.made.is_some() && !self.said.is_empty() {
                let status = manager.api.secret_status(object(&known.secret)).await?.into_inner();
                for user in readers::users(&status) {
                    console.warn(&format!("{name}: {user}"));
                }
            }
        } else if self.made.is_none()
            && known.run == self.run
            && self.begun.elapsed() > START_TIMEOUT
            && !std::mem::replace(&mut self.hinted, true)
        {
            console.warn(&format!(
                "{name}: no rotator has begun yet: does 'keyhole rotator run' run, with this secret in its file?"
            ));
        }
        if self.made.is_some() && self.old.keys().all(|version| *version == known.current) {
            return Ok(true);
        }
        if self.inquired.elapsed() < INQUIRY_INTERVAL {
            return Ok(false);
        }
        self.inquired = Instant::now();
        self.inquire(known, manager, console).await
    }

    /// Asks whether more waiting is pointless. Returns true if that is no failure.
    async fn inquire(
        &self,
        known: &v1::RotationInfo,
        manager: &mut ManagerClient,
        console: &mut Console,
    ) -> Result<bool, Failure> {
        let name = &self.name;
        // Before the delivery, a failed rollout is in the way only if it keeps the other role busy.
        if !self.now && (self.made.is_some() || self.old.len() > 1 && !known.problem.is_empty()) {
            let secret = v1::SecretChanged { id: known.secret.clone(), ..Default::default() };
            let all = rollouts(manager, &[secret]).await?.into_inner().rollouts;
            if let Some(failed) = all.into_iter().find(|rollout| rollout.phase() == Phase::Failed) {
                let why = format!(
                    "version {} of {name} does not work, so the old credential stays valid",
                    known.current
                );
                return Err(Failure::new(why)
                    .with_details([describe(&failed)])
                    .with_details(failed.advice));
            }
        }
        let rotator = manager
            .api
            .secret_status(object(&known.secret))
            .await?
            .into_inner()
            .rotator
            .unwrap_or_default();
        // The rotator's last report may be from before `up`.
        if rotator.is_paused && self.made.is_none() && self.begun.elapsed() > PAUSE_TIMEOUT {
            return Err(Failure::new(format!(
                "the database of {name} is not running; the rotation follows after 'keyhole docker compose up -d'"
            )));
        }
        let unproven = rotator.unproven.filter(|unproven| Some(unproven.version) == self.made);
        let (Some(unproven), Some(old)) = (unproven, self.old.keys().next_back()) else {
            return Ok(false);
        };
        console.warn(&format!(
            "{name}: a program has read version {}, but no login with it was seen; very short logins can be missed",
            unproven.version
        ));
        console.note(&format!(
            "Version {old} stays valid until such a login or the next rotation, and at most until {} UTC.",
            time::rfc3339(unproven.until)[.."2026-01-02T15:04".len()].replace('T', " ")
        ));
        console.note(
            "Check that the application works: its user name changes together with its password.",
        );
        console.note(&format!("To go back: {}", rollback_command(&[(name, old)])));
        Ok(true)
    }
}

/// The status of a secret, as soon as the connected nodes have confirmed this version.
async fn delivered(
    manager: &mut ManagerClient,
    secret: &str,
    version: u64,
) -> Result<v1::SecretDelivery, Failure> {
    let began = Instant::now();
    loop {
        let status = manager.api.secret_status(object(secret)).await?.into_inner();
        let is_due = |task: &v1::TaskDelivery| {
            task.connected && task.entitled == version && task.version != version
        };
        if !status.tasks.iter().any(is_due) || began.elapsed() > DELIVERY_TIMEOUT {
            return Ok(status);
        }
        sleep(LOOK_INTERVAL).await;
    }
}

fn count(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}
