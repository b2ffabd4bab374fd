//! Credentials that a rotator makes and ends at their source, such as a database.
//!
//! Invariant: a credential ends only if no living process has its version, unless an operator wants
//! that. The managers decide this, because a rotator may not see all tasks.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{Revision, SecretId, SecretName, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_at_source_request::{Deliver, End, Step};
use keyhole_state::{Command, Intent, Life, Rejected, Rotation, ScopedState, SourceStep, State};
use tonic::Status;

use super::secrets::{self, SealingKey};
use super::{Asked, delivery};
use crate::authz::{Authorized, act};
use crate::labels::expiry;
use crate::manager::{ATTEMPTS, Manager, Refused, entropy};
use crate::other_managers::ClusterSessions;
use crate::reads;
use crate::seal::{InputFor, InputOpener};
use crate::status::{invalid, rejected};

type Reply<T> = Result<T, Status>;

pub(super) async fn ask(
    manager: &Manager,
    by: &Authorized<act::AskRotation>,
    request: v1::AskRotationRequest,
) -> Reply<v1::RotationList> {
    let ids: BTreeSet<SecretId> = manager.read_scoped(by, |seen| {
        let find = |text: &String| seen.find_secret(text, Intent::Change).map(|secret| secret.id);
        let found: Result<_, Rejected> = request.secrets.iter().map(find).collect();
        found.map_err(|reason| rejected(&reason))
    })?;
    let all = ids.iter().copied().collect();
    manager.propose(by, Command::AskRotation { ids: all, now: request.now }).await?;
    let mut asked = known(manager, by);
    asked.rotations.retain(|one| one.secret.parse().is_ok_and(|id| ids.contains(&id)));
    Ok(asked)
}

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListRotations>,
    _: v1::ListRequest,
) -> Reply<v1::RotationList> {
    Ok(known(manager, by))
}

fn known<A: Asked>(manager: &Manager, by: &Authorized<A>) -> v1::RotationList {
    manager.read_scoped(by, |seen| {
        let visible = |rotation: &&Rotation| by.scope().has_secret(&rotation.name);
        let rotations = seen.state.rotations().values().filter(visible);
        v1::RotationList { rotations: rotations.map(|rotation| info(seen, rotation)).collect() }
    })
}

fn info(seen: ScopedState<'_>, rotation: &Rotation) -> v1::RotationInfo {
    let secret = seen.state.secrets().get(&rotation.secret);
    let newest = secret.and_then(|secret| secret.versions.get(secret.last));
    let credentials = rotation.credentials.iter().map(|(version, one)| v1::CredentialInfo {
        version: version.get(),
        id: one.id.clone(),
        ending: matches!(one.life, Life::Ending { .. }),
        now: matches!(one.life, Life::Ending { now: true }),
        ended_at: match one.life {
            Life::Ended(at) => at.0,
            Life::Living | Life::Ending { .. } => 0,
        },
    });
    v1::RotationInfo {
        secret: rotation.secret.to_string(),
        name: rotation.name.to_string(),
        current: secret.map_or(0, |secret| secret.current.get()),
        made_at: newest.map_or(0, |version| version.created_at.0),
        asked_at: rotation.asked.map_or(0, |asked| asked.at.0),
        now: rotation.asked.is_some_and(|asked| asked.now),
        restored: rotation.run.incarnation < seen.state.revision().incarnation,
        problem: rotation.problem.clone(),
        credentials: credentials.collect(),
        run: run_out(seen.state, rotation.run),
    }
}

pub(super) async fn step(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    request: v1::RotateAtSourceRequest,
) -> Reply<v1::RotateAtSourceReply> {
    let name: SecretName = request.secret.parse().map_err(invalid)?;
    if !by.scope().has_secret(&name) {
        return Err(Status::permission_denied(format!("secret {name} is not in your scope")));
    }
    let report = async |step| {
        let id = id_of(manager, by, &name)?;
        manager.propose(by, Command::RotateAtSource { id, step }).await.map_err(Status::from)
    };
    match request.step.ok_or_else(|| invalid("the step is missing"))? {
        Step::Begin(_) => {
            let done = report(SourceStep::Begin { name: name.clone() }).await?;
            let (run, keep) = manager.view(by, |state| {
                let rotation = state.secret_id(&name).and_then(|id| state.rotations().get(&id));
                let living = rotation.into_iter().flat_map(Rotation::living);
                let keep = living.map(|(_, credential)| credential.id.clone()).collect();
                (run_out(state, done.revision), keep)
            });
            Ok(v1::RotateAtSourceReply { run, keep, ..Default::default() })
        }
        Step::Deliver(credential) => {
            let changed = Some(deliver(manager, by, &name, &credential).await?);
            Ok(v1::RotateAtSourceReply { changed, ..Default::default() })
        }
        Step::End(End { version, now, only_ask }) => {
            let (id, version) = (id_of(manager, by, &name)?, version_in(version)?);
            let is_decided = manager.view(by, |state| {
                let credential = state.rotations().get(&id)?.credentials.get(&version)?;
                Some(matches!(credential.life, Life::Ending { .. }))
            });
            if !now && is_decided != Some(true) {
                let needed_by = needed_by(manager, by, id, version).await;
                if !needed_by.is_empty() {
                    return Ok(v1::RotateAtSourceReply { needed_by, ..Default::default() });
                }
            }
            if only_ask {
                return Ok(v1::RotateAtSourceReply::default());
            }
            let done = report(SourceStep::Ending { version, now }).await?;
            let run = manager.view(by, |state| run_out(state, done.revision));
            Ok(v1::RotateAtSourceReply { run, ..Default::default() })
        }
        Step::Ended(ended) => {
            let version = version_in(ended.version)?;
            report(SourceStep::Ended { version, evidence: ended.evidence }).await?;
            Ok(v1::RotateAtSourceReply::default())
        }
        Step::Watch(watch) => {
            manager.rotators.note(name.clone(), watch.every_seconds);
            Ok(v1::RotateAtSourceReply::default())
        }
        Step::Failed(problem) => {
            report(SourceStep::Failed { problem }).await?;
            Ok(v1::RotateAtSourceReply::default())
        }
    }
}

/// The id of the secret with this name, or a new id if the secret does not exist yet.
fn id_of<A: Asked>(manager: &Manager, by: &Authorized<A>, name: &SecretName) -> Reply<SecretId> {
    let known = manager.view(by, |state| state.secret_id(name));
    known.map_or_else(|| Ok(SecretId::from_entropy(entropy()?)), Ok)
}

async fn deliver(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    name: &SecretName,
    made: &Deliver,
) -> Reply<v1::SecretChanged> {
    let (id, run) =
        (id_of(manager, by, name)?, manager.view(by, |state| run_in(state, &made.run))?);
    let mut attempt = 1;
    loop {
        let next = manager.view(by, |state| {
            state.secrets().get(&id).map_or(Version::FIRST, |secret| secret.last.next())
        });
        let key = SealingKey::of(manager, by)?;
        let (value, expires) = {
            let info = secrets::info_of(manager, by);
            let mut opener = InputOpener::new(&manager.input_key, &info);
            let value = secrets::open(
                &mut opener,
                InputFor::Rotate,
                name.as_str(),
                made.value.as_ref(),
                secrets::EmptyValue::Refused,
            )?;
            let expires = expiry::of_value(value.as_slice(), made.expires_at);
            (key.seal(ValueKey { secret: id, version: next }, value)?, expires)
        };
        let credential = made.credential.clone();
        let step = SourceStep::Deliver { run, credential, version: next, value };
        match manager.propose(by, Command::RotateAtSource { id, step }).await {
            Ok(done) => {
                let expiring = expires.map(|at| secrets::Expiring { id, version: next, at });
                // The role `rotator` may not change labels.
                let own = Authorized::of_member(manager.own.member);
                secrets::note_expiries(manager, &own, expiring.into_iter().collect()).await;
                return secrets::changed(manager, by, &done);
            }
            Err(Refused::Rejected(Rejected::VersionRaced { .. } | Rejected::Epoch { .. }))
                if attempt < ATTEMPTS =>
            {
                attempt += 1;
            }
            Err(refused) => return Err(refused.into()),
        }
    }
}

/// Who still needs the credential of this version. Empty if nobody does. The caller may not see all
/// tasks, so the answer only counts them.
async fn needed_by(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    id: SecretId,
    version: Version,
) -> String {
    let nodes = manager.view(by, |state| delivery::nodes_with_tasks(state, id));
    let (seen, told) = tokio::join!(
        ClusterSessions::gather(manager, nodes.clone()),
        reads::gather(manager, id.to_string(), &nodes)
    );
    let (programs, silent, late) = manager.view(by, |state| {
        let (mut programs, mut silent, mut late) = (0, BTreeSet::new(), BTreeSet::new());
        let Some(secret) = state.secrets().get(&id) else { return (programs, silent, late) };
        let by_task = told.by_task();
        let users = state.users_of(id).flat_map(|service| {
            let pattern = state.read_patterns(service.id).remove(&id).unwrap_or_default();
            state.tasks_of_service(service.id).map(move |task| (task, pattern))
        });
        for (task, pattern) in users.filter(|(task, _)| task.end.is_none()) {
            let hostname = || {
                let node = state.nodes().get(&task.node);
                node.map_or_else(|| task.node.to_string(), |node| node.hostname.clone())
            };
            let shown = delivery::deliveries(&seen, state, secret, task);
            let reads = by_task.get(&(task.node, task.id)).map(|it| reads::counted(it, pattern));
            // A node says nothing about a task whose service has the secret only in its previous spec.
            let is_complete = told.of_node(task.node).is_some_and(|answer| answer.complete);
            let has_doubt = |reads: &v1::SecretReads| reads::doubt(reads).is_some();
            if reads.as_ref().map_or(!is_complete || !shown.is_empty(), has_doubt) {
                silent.insert(hostname());
            }
            let reads = reads.unwrap_or_default();
            let holders = reads.holders.iter().filter(|holder| holder.version == version.get());
            let holders: BTreeMap<u32, u32> = holders.map(|it| (it.pid, it.more)).collect();
            programs += holders.values().map(|more| 1 + u64::from(*more)).sum::<u64>();
            if shown.iter().any(|shown| shown.version == version.get())
                || reads.shown.contains(&version.get())
            {
                late.insert(hostname());
            }
        }
        (programs, silent, late)
    });
    let names = |hosts: &BTreeSet<String>| {
        hosts.iter().take(5).map(String::as_str).collect::<Vec<_>>().join(", ")
    };
    let mut reasons = Vec::new();
    match programs {
        0 => {}
        1 => reasons.push("1 program still has it".to_owned()),
        several => reasons.push(format!("{several} programs still have it")),
    }
    if !silent.is_empty() {
        reasons.push(format!("nobody knows what was read on {}", names(&silent)));
    }
    if !late.is_empty() {
        reasons.push(format!("tasks can still read it on {}", names(&late)));
    }
    reasons.join("; ")
}

fn version_in(version: u64) -> Reply<Version> {
    Version::new(version).ok_or_else(|| invalid("there is no version 0"))
}

/// The number of a run. Sources compare these texts, so the greater text has to be the newer run.
///
/// A new cluster has incarnation 1, but the source may remember runs of an earlier cluster. So the
/// number begins with the time of the cluster's creation, or with the later time of a restore.
fn run_out(state: &State, run: Revision) -> String {
    let history = if run.incarnation == state.revision().incarnation { history(state) } else { 0 };
    format!("{history:012}-{:020}", run.index)
}

fn run_in(state: &State, text: &str) -> Reply<Revision> {
    let parts = text.split_once('-');
    let parsed = parts.and_then(|(first, index)| Some((first.parse().ok()?, index.parse().ok()?)));
    let (of, index): (u64, u64) =
        parsed.ok_or_else(|| invalid(format!("{text:?} is not the number of a run")))?;
    let incarnation = if of == history(state) { state.revision().incarnation } else { 0 };
    Ok(Revision { incarnation, index })
}

fn history(state: &State) -> u64 {
    let created = state.cluster().map_or(0, |cluster| cluster.created_at.0 / 1_000_000_000);
    created.max(state.revision().incarnation)
}
