//! Shows which version of a secret each task has. Also shows how many nodes have already received a
//! change.
//!
//! Invariant: nobody waits for more than a moment for a node that is not connected. Instead, the answer
//! names this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use keyhole_domain::{NodeId, Revision, SecretId, ServiceId, Verdict, Version};
use keyhole_proto::v1;
use keyhole_state::{
    Grant, LookupIntent, Node, ScopedState, Secret, Service, State, Task, TaskStanding,
};
use keyhole_wire::records::verdict_out;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::canaries;
use crate::authz::{Authorized, act};
use crate::codec::revision_in;
use crate::manager::Manager;
use crate::other_managers::{ClusterSessions, RemoteDelivery};
use crate::questions::NodeAnswers;
use crate::reads::SecretCarrier;
use crate::status::rejected;
use crate::{clock, reads, sessions};

/// The shortest time between two reports to the operator, except for the last one.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has lost its manager normally finds another one in this time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long nodes remember the ends of programs.
const ENDS_KEPT_NANOS: u64 = 600 * 1_000_000_000;

type Reply<T> = Result<T, Status>;
type Progress = ReceiverStream<Result<v1::DeliveryProgress, Status>>;

pub(super) async fn secret_status(
    manager: &Manager,
    by: &Authorized<act::SecretStatus>,
    request: v1::ObjectRequest,
) -> Reply<v1::SecretDelivery> {
    let mut form = v1::ReadsQuestion::default();
    let questions: Vec<(SecretId, BTreeSet<NodeId>)> = manager.read_scoped(by, |known| {
        let secret = known.find_secret(&request.object, LookupIntent::Show);
        let secret = secret.map_err(|e| rejected(&e))?;
        form =
            canaries::readers_of(secret.trial.iter().flat_map(|it| &it.canaries).map(|it| it.task));
        let nodes = |carrier: &Secret| {
            let ended = recently_ended(known.state, carrier).map(|task| task.node);
            (
                carrier.id,
                nodes_with_tasks(known.state, carrier.id).into_iter().chain(ended).collect(),
            )
        };
        Ok::<_, Status>(known.state.carriers_of(secret.id).map(nodes).collect())
    })?;
    // One after the other, so that no node has looked at an older view than the one that it has reported.
    let users = questions.iter().flat_map(|(_, nodes)| nodes).copied().collect();
    let sessions = ClusterSessions::gather(manager, users).await;
    let answers = reads::gather_each(manager, &form, questions).await;
    manager.read_scoped(by, |known| {
        let secret = known.find_secret(&request.object, LookupIntent::Show);
        let secret = secret.map_err(|e| rejected(&e))?;
        let mut status = v1::SecretDelivery {
            id: secret.id.to_string(),
            name: secret.name.to_string(),
            current: secret.current.get(),
            previous: known.state.rollback_target(secret.id).map_or(0, Version::get),
            trial: canaries::describe(known, secret, &answers),
            ..Default::default()
        };
        for (carrier, asked, answers) in &answers {
            let Some(carrier) = known.state.secrets().get(carrier) else { continue };
            let way = SecretCarrier { secret, carrier };
            add_tasks(&mut status, known, way, &sessions, answers);
            // A later change of another input is not this secret's fault.
            if known.state.cause_of(carrier.id) == secret.id || carrier.id == secret.id {
                add_ends(&mut status, known, carrier, asked, answers);
            }
        }
        // A program with several results of this secret has ended only once.
        let mut ended = BTreeSet::new();
        status.ends.retain(|end| ended.insert((end.task.clone(), end.pid, end.started_at)));
        status.silent.sort();
        status.silent.dedup();
        Ok(status)
    })
}

fn add_tasks(
    status: &mut v1::SecretDelivery,
    known: ScopedState<'_>,
    way: SecretCarrier<'_>,
    sessions: &ClusterSessions,
    answers: &NodeAnswers,
) {
    let SecretCarrier { secret, carrier } = way;
    let state = known.state;
    let template = match known.secret(carrier.id) {
        _ if carrier.id == secret.id => String::new(),
        Some(result) => result.name.to_string(),
        None => "outside your scope".to_owned(),
    };
    let has_it_now = way.version(carrier.current.get()) != 0;
    let by_task = answers.by_task();
    for service in state.users_of(carrier.id) {
        let live = state.tasks_of_service(service.id).filter(|task| task.end.is_none());
        if known.service(service.id).is_none() {
            status.hidden += length(live.count());
            continue;
        }
        let pattern = state.read_patterns(service.id).remove(&carrier.id).unwrap_or_default();
        for task in live {
            let reads =
                by_task.get(&(task.node, task.id)).map(|it| way.reads(reads::counted(it, pattern)));
            let is_old = task.claimed_at < secret.current_since();
            let judge = |shown: v1::TaskDelivery| {
                let version = way.version(shown.version);
                let entitled = way.version(shown.entitled);
                let shown =
                    v1::TaskDelivery { version, entitled, template: template.clone(), ..shown };
                judged(shown, reads.clone(), secret.current, is_old)
            };
            // The template may no longer have this input.
            let matters = |it: &v1::TaskDelivery| {
                has_it_now || it.version != 0 || it.outdated() != v1::Verdict::No
            };
            let files = deliveries(sessions, state, carrier, task);
            let has_secret =
                |grant: &Grant| state.ingredients_of(grant.secret).any(|it| it.id == secret.id);
            // The task now gets the secret in another form, but its programs may have the former one.
            if files.is_empty() && service.grants_of(task.id).iter().any(has_secret) {
                let former = judge(without_file(sessions, state, service, task));
                status.tasks.extend((former.outdated() == v1::Verdict::Yes).then_some(former));
            }
            status.tasks.extend(files.into_iter().map(judge).filter(matters));
        }
    }
}

/// Adds the programs that have ended after the current version of `carrier`.
fn add_ends(
    status: &mut v1::SecretDelivery,
    known: ScopedState<'_>,
    carrier: &Secret,
    asked: &BTreeSet<NodeId>,
    answers: &NodeAnswers,
) {
    let state = known.state;
    for end in answers.all().flat_map(|(node, answer)| reads::current_ends(state, node, answer)) {
        if known.find_service(&end.service, LookupIntent::Grant).is_ok() {
            status.ends.push(v1::ProgramEnd {
                secret: status.id.clone(),
                version: status.current,
                ..end
            });
        } else {
            status.hidden += u32::from(end.ran_before);
        }
    }
    let is_silent = |task: &&Task| {
        task.claimed_at < carrier.current_since()
            && asked.contains(&task.node)
            && answers.of_node(task.node).is_none_or(|answer| !answer.complete)
    };
    let silent = recently_ended(state, carrier).filter(is_silent);
    status
        .silent
        .extend(silent.filter_map(|task| Some(state.nodes().get(&task.node)?.hostname.clone())));
}

/// Adds what a task has read, and the verdict whether it uses another version than it shows. `is_old` says
/// whether the task is older than the current version.
fn judged(
    mut delivery: v1::TaskDelivery,
    reads: Option<v1::SecretReads>,
    current: Version,
    is_old: bool,
) -> v1::TaskDelivery {
    let Some(mut reads) = reads else {
        return v1::TaskDelivery {
            doubt: "its node does not tell what was read".to_owned(),
            ..delivery
        };
    };
    let is_changing = || "its files have just changed".to_owned();
    let has_changed = delivery.version != 0 && !reads.shown.contains(&delivery.version);
    let doubt = reads::doubt(&reads).or_else(|| has_changed.then(is_changing));
    // In a task without files, the current version is no old one.
    let wanted = Version::new(delivery.version).unwrap_or(current).get();
    reads.holders.retain(|holder| ![0, wanted].contains(&holder.version));
    if !is_old && reads.trial() == v1::Trial::OfOldProcess {
        reads.set_trial(v1::Trial::OfNewProcess);
    }
    let verdict = match (reads.holders.is_empty(), &doubt) {
        (false, _) => Verdict::Yes,
        (true, Some(_)) => Verdict::NotKnown,
        (true, None) => Verdict::No,
    };
    delivery.set_outdated(verdict_out(verdict));
    // An older CLI knows no verdict. To it, reads without holders would mean "nobody".
    delivery.reads = (verdict != Verdict::NotKnown).then_some(reads);
    delivery.doubt = doubt.unwrap_or_default();
    delivery
}

/// The tasks with this secret that have ended since its current version came, as long as their nodes
/// remember how.
fn recently_ended<'a>(
    state: &'a State,
    secret: &Secret,
) -> impl Iterator<Item = &'a Task> + use<'a> {
    let since = secret.current_since().0.max(clock::now().0.saturating_sub(ENDS_KEPT_NANOS));
    let tasks = state.users_of(secret.id).flat_map(|user| state.tasks_of_service(user.id));
    tasks
        .filter(move |task| task.end.as_ref().is_some_and(|end| !end.rejected && end.at.0 >= since))
}

/// The old versions that are still in use, as far as the caller may see them. Only the CLI of 0.2 asks.
pub(super) async fn old_versions(
    manager: &Manager,
    by: &Authorized<act::ListOldVersions>,
    _: v1::ListRequest,
) -> Reply<v1::OldVersionList> {
    let nodes = manager.view(by, |state| concerned(state, &BTreeSet::new()));
    let nodes = nodes.into_iter().map(|(node, _)| node).collect();
    let told = reads::gather(manager, v1::ReadsQuestion::default(), &nodes).await;
    manager.read_scoped(by, |known| {
        let old = |(node, reads): (NodeId, &v1::SecretReads)| {
            let task = known.state.tasks().get(&reads.task.parse().ok()?)?;
            let secret = known.find_secret(&reads.secret, LookupIntent::Show).ok()?;
            let pattern = known.state.read_patterns(task.service).remove(&secret.id);
            let holders = reads::counted(reads, pattern.unwrap_or_default()).holders;
            let version = holders.iter().map(|holder| holder.version);
            let version =
                version.filter(|version| ![0, secret.current.get()].contains(version)).min()?;
            Some(v1::OldVersion {
                secret: secret.name.to_string(),
                service: known
                    .service(task.service)
                    .filter(|_| task.node == node)?
                    .name
                    .to_string(),
                hostname: known.state.nodes().get(&node)?.hostname.clone(),
                version,
                current: secret.current.get(),
                since: secret.versions.get(secret.current)?.created_at.0,
            })
        };
        let all = told.all().flat_map(|(node, it)| it.reads.iter().map(move |reads| (node, reads)));
        Ok(v1::OldVersionList { versions: all.filter_map(old).collect() })
    })
}

/// The entries for one task, usually only one. A service may have several grants of the same
/// secret, and a grant can be pinned to a version. If these grants give different versions, each
/// version has an entry.
pub(super) fn deliveries(
    seen: &ClusterSessions,
    state: &State,
    secret: &Secret,
    task: &Task,
) -> Vec<v1::TaskDelivery> {
    let session = seen.view(task.node);
    let Some(service) = state.services().get(&task.service) else {
        return Vec::new();
    };
    let grants = service.grants_of(task.id).iter().filter(|grant| grant.secret == secret.id);
    let grants_shown = session.shown.task(task.id).unwrap_or_default();
    let shown = |grant| {
        let own = grants_shown.iter().find(|(own, _)| *own == grant);
        own.map_or(0, |(_, version)| version.get())
    };
    let admitted = state.standing(task) == TaskStanding::Admitted;
    let pairs: BTreeSet<(u64, u64)> = grants
        .map(|grant| {
            let entitled = state.version_for(task, secret, grant).get();
            (shown(grant.id), if admitted { entitled } else { 0 })
        })
        .collect();
    let delivery = |(version, entitled)| v1::TaskDelivery {
        version,
        entitled,
        ..without_file(seen, state, service, task)
    };
    pairs.into_iter().map(delivery).collect()
}

fn without_file(
    seen: &ClusterSessions,
    state: &State,
    service: &Service,
    task: &Task,
) -> v1::TaskDelivery {
    let hostname = state.nodes().get(&task.node).map(|node| node.hostname.clone());
    v1::TaskDelivery {
        task: task.id.to_string(),
        service: service.name.to_string(),
        node: task.node.to_string(),
        hostname: hostname.unwrap_or_default(),
        connected: seen.view(task.node).connected,
        pod: task.pod.as_ref().map(ToString::to_string).unwrap_or_default(),
        ..v1::TaskDelivery::default()
    }
}

/// Tells the operator how far a change has been delivered, and again after each step. The stream
/// ends when every connected node has the change.
pub(super) fn watch(
    manager: Arc<Manager>,
    by: Authorized<act::WatchDelivery>,
    request: v1::WatchDeliveryRequest,
) -> Reply<Progress> {
    let secrets = manager.read_scoped(&by, |known| {
        let find =
            |text: &String| known.find_secret(text, LookupIntent::Show).map(|secret| secret.id);
        let found: Result<BTreeSet<SecretId>, _> = request.secrets.iter().map(find).collect();
        found.map_err(|e| rejected(&e))
    })?;
    let revision = revision_in(request.revision);
    let (sender, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        tokio::select! {
            () = sender.closed() => {}
            () = follow(&manager, &by, revision, &secrets, &sender) => {}
        }
    });
    Ok(ReceiverStream::new(receiver))
}

async fn follow(
    manager: &Arc<Manager>,
    by: &Authorized<act::WatchDelivery>,
    revision: Revision,
    secrets: &BTreeSet<SecretId>,
    sender: &mpsc::Sender<Result<v1::DeliveryProgress, Status>>,
) {
    let mut moves = manager.sessions.subscribe();
    let look = |state: &State| (state.revision(), concerned(state, secrets));
    let (mut looked, mut without) = manager.view(by, look);
    let mut count = without.len();
    let mut remote =
        RemoteDelivery::watch(manager, revision, without.iter().map(|(node, _)| *node));
    let patient_until = Instant::now() + RECONNECT_TIMEOUT;
    let mut next = Instant::now();
    let mut last = None;
    loop {
        moves.borrow_and_update();
        if let Err(removed) = manager.still_operator(by) {
            // If the operator has disconnected, nobody needs this answer.
            let _ = sender.send(Err(rejected(&removed))).await;
            return;
        }
        let has = |node| manager.sessions.has(node, revision).or_else(|| remote.has(node));
        without.retain(|(node, _)| has(*node) != Some(true));
        if !without.is_empty() && manager.view(by, State::revision) != looked {
            // Nodes that have lost their last task in the meantime need nothing.
            let (now, concerned) = manager.view(by, look);
            let delivered = count - without.len();
            without.retain(|node| concerned.contains(node));
            looked = now;
            count = delivered + without.len();
        }
        let names = |connected| {
            let such = without.iter().filter(|(node, _)| has(*node).is_some() == connected);
            such.map(|(_, hostname)| hostname.clone()).collect::<Vec<_>>()
        };
        let progress = v1::DeliveryProgress {
            nodes: length(count),
            delivered: length(count - without.len()),
            waiting: names(true),
            unreachable: names(false),
        };
        // Other managers may still report nodes that are connected to them. And a node that has just
        // lost its manager soon connects to another one.
        let patient = !progress.unreachable.is_empty() && Instant::now() < patient_until;
        let ends = progress.waiting.is_empty() && !remote.is_awaited() && !patient;
        let mut is_news = last.as_ref() != Some(&progress);
        if is_news && (ends || Instant::now() >= next) {
            if sender.send(Ok(progress.clone())).await.is_err() {
                return;
            }
            last = Some(progress);
            next = Instant::now() + REPORT_INTERVAL;
            is_news = false;
        }
        if ends {
            return;
        }
        sessions::pause(without.len()).await;
        tokio::select! {
            moved = moves.changed() => if moved.is_err() { return },
            () = remote.moved() => {}
            () = sleep_until(next), if is_news => {}
            () = sleep_until(patient_until), if patient => {}
        }
    }
}

fn length(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// The nodes that run a task of a service with this secret. Also those on which the tasks see no secrets
/// any more: their programs may still have what they have read.
pub(super) fn nodes_with_tasks(state: &State, secret: SecretId) -> BTreeSet<NodeId> {
    let tasks = state.users_of(secret).flat_map(|user| state.tasks_of_service(user.id));
    tasks.filter(|task| task.end.is_none()).map(|task| task.node).collect()
}

/// The nodes that run a task with access to one of `secrets`. If `secrets` is empty, these are all
/// nodes that run an admitted task.
pub(super) fn concerned(state: &State, secrets: &BTreeSet<SecretId>) -> BTreeSet<(NodeId, String)> {
    let admitted = |task: &&Task| state.standing(task) == TaskStanding::Admitted;
    let named = |node: &Node| (node.id, node.hostname.clone());
    if secrets.is_empty() {
        let runs = |node: &&Node| state.tasks_of_node(node.id).any(|task| admitted(&task));
        return state.nodes().values().filter(runs).map(named).collect();
    }
    let secrets: BTreeSet<SecretId> =
        secrets.iter().flat_map(|id| state.carriers_of(*id)).map(|it| it.id).collect();
    let grants =
        |service: &&Service| service.live_grants().any(|grant| secrets.contains(&grant.secret));
    // Look at each service only once, because a few services may use thousands of secrets.
    let users = secrets.iter().flat_map(|secret| state.users_of(*secret));
    let users: BTreeMap<ServiceId, &Service> = users.map(|user| (user.id, user)).collect();
    let tasks = users.into_values().filter(grants).flat_map(|user| state.tasks_of_service(user.id));
    let nodes = tasks.filter(admitted).filter_map(|task| state.nodes().get(&task.node));
    nodes.map(named).collect()
}
