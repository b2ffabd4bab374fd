//! Shows the health of services after a change. It polls the nodes, because the leader's record may be
//! seconds old.
//!
//! The *carriers* of a secret are the secret itself and the secrets rendered from it by templates.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::{SecretId, ServiceId};
use keyhole_proto::v1::{self, replica_info, rollout_info};
use keyhole_rollout::{Phase, ReplicaState, Report};
use keyhole_state::problems::ProblemFacts;
use keyhole_state::{LookupIntent, Rollout, Scope, ScopedState, State};
use tonic::Status;

use super::canaries;
use crate::authz::{Authorized, AuthorizedCaller, AuthorizedOperator, act};
use crate::clock;
use crate::manager::Manager;
use crate::rollouts::{
    ObservedRollout, Purpose, SERVICES_PER_POLL, observe, poll, unobserved, with_silent_nodes,
};
use crate::status::rejected;

/// A larger service is polled only during a rollout, so that an open page stays cheap.
const MAX_IDLE_TASKS: usize = 200;
/// After a fallback, a command waits this long to say whether the service has recovered.
const RECOVERY_WAIT: Duration = Duration::from_secs(30);

pub(super) async fn status(
    manager: &Manager,
    by: &Authorized<act::SecretStatus>,
    request: v1::RolloutStatusRequest,
) -> Result<v1::RolloutList, Status> {
    let mut secrets = Vec::new();
    let rollouts = manager.read_scoped(by, |scoped| {
        let mut carriers = BTreeSet::new();
        for text in &request.secrets {
            let secret = scoped
                .find_secret(text, LookupIntent::Show)
                .map_err(|rejection| rejected(&rejection))?;
            secrets.push(secret.id);
            carriers.extend(scoped.state.secret_and_results(secret.id).map(|carrier| carrier.id));
        }
        let named = request.services.iter().filter_map(|id| scoped.service(id.parse().ok()?));
        let mut services: BTreeSet<_> = named.map(|service| service.id).collect();
        services.extend(affected_services(scoped.state, &carriers));
        let rollouts = services.into_iter().filter_map(|id| rollout_or_idle(scoped.state, id));
        Ok::<_, Status>(with_silent_nodes(scoped.state, rollouts.collect()))
    })?;
    // The reads come first, so that the health is newer than the evidence of a read.
    let canary_reads = match request.canary {
        Some(question) => Some((question, canaries::poll_reads(manager, by, &secrets).await)),
        None => None,
    };
    let observed = poll(manager, by, rollouts, Purpose::Show).await;
    let canary = canary_reads.map(|(question, reads)| {
        manager.read_scoped(by, |scoped| canaries::verdict(scoped, question, &reads, &observed))
    });
    let describe = if request.with_replicas { info_with_replicas } else { info };
    let rollouts = manager.read_scoped(by, |scoped| {
        let described = observed.iter().filter_map(|observed| {
            with_fallback(scoped, observed, &secrets, describe(scoped, observed))
        });
        described.collect()
    });
    Ok(v1::RolloutList {
        canary,
        rollouts,
        age: observed.iter().map(|rollout| rollout.age).max().unwrap_or(0),
    })
}

/// For the secrets of a fallback, the rollout has failed, however healthy the service is by now. A
/// request without `secrets` is about all of them.
fn with_fallback(
    scoped: ScopedState<'_>,
    ObservedRollout { rollout, observation, .. }: &ObservedRollout,
    secrets: &[SecretId],
    info: Option<v1::RolloutInfo>,
) -> Option<v1::RolloutInfo> {
    let state = scoped.state;
    let id = rollout.service;
    let service = state.services().get(&id)?;
    let mut asked = secrets.iter().filter_map(|id| state.secrets().get(id));
    let is_concerned = secrets.is_empty()
        || asked.any(|secret| secret.canary.is_none() && state.withholds(service, secret));
    let fallback = match state.active_fallback(service) {
        Some(fallback) if is_concerned => fallback,
        _ => return info,
    };
    let mut info = info.unwrap_or_default();
    let phase = info.phase();
    let is_attempting = state.rollouts().get(&id).is_some_and(|rollout| rollout.attempt.is_some());
    info.is_recovering = phase == rollout_info::Phase::Waiting
        && (is_attempting || clock::now().since(fallback.at) < RECOVERY_WAIT);
    info.set_phase(rollout_info::Phase::Failed);
    info.has_fallen_back = true;
    if scoped.service(id).is_some() {
        info.needs_witness = true;
        let outcome = match phase {
            rollout_info::Phase::Healthy => "it has recovered",
            _ => "since then",
        };
        let outlook = Report::new(scoped, service, rollout, observation).fallback_outlook();
        let health = info.summary.replace(scoped.describe_fallback(fallback));
        info.advice = Vec::from_iter(health.map(|text| format!("{outcome}: {text}")));
        info.advice.extend(outlook.next_attempt.clone());
        for (purpose, command) in scoped.fallback_remedies(fallback, &outlook, observation.now) {
            info.advice.push(format!("{purpose}: {command}"));
        }
    }
    Some(info)
}

fn rollout_or_idle(state: &State, service: ServiceId) -> Option<Rollout> {
    if let Some(rollout) = state.rollouts().get(&service) {
        return Some(rollout.clone());
    }
    let running = state.tasks_of_service(service).running();
    let is_cheap = running.count() <= MAX_IDLE_TASKS;
    is_cheap.then(|| Rollout::idle(service))
}

fn affected_services(state: &State, carriers: &BTreeSet<SecretId>) -> Vec<ServiceId> {
    let affected =
        state.rollouts().values().filter(|rollout| !rollout.secrets.is_disjoint(carriers));
    let fallen_back = state
        .fallbacks()
        .map(|(service, _)| service)
        .filter(|service| carriers.iter().any(|id| service.fallback_version(*id).is_some()));
    let services =
        affected.map(|rollout| rollout.service).chain(fallen_back.map(|service| service.id));
    BTreeSet::from_iter(services).into_iter().collect()
}

/// Whether tasks are to be restarted for this secret or its results. The command then asks for
/// warnings.
pub(super) fn causes_restarts(state: &State, secret: SecretId) -> bool {
    let mut services =
        state.secret_and_results(secret).flat_map(|carrier| state.users_of(carrier.id));
    services.any(|service| service.spec.restarts() && state.rollouts().contains_key(&service.id))
}

/// How far the services are with a new version of a secret. A later variant outweighs an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Uptake {
    Healthy,
    /// Nothing is wrong so far, and no task is going to be restarted or notified.
    Monitored,
    /// Nothing is wrong so far, and tasks are being restarted or notified.
    Updating,
    /// A service has failed, or cannot be judged.
    Doubtful,
}

pub(super) async fn uptake(manager: &Manager, by: &AuthorizedOperator, secret: SecretId) -> Uptake {
    let services = manager.view(by, |state| {
        affected_services(
            state,
            &state.secret_and_results(secret).map(|carrier| carrier.id).collect(),
        )
    });
    let observed = observe(manager, by, &services, Purpose::Show).await;
    manager.read_scoped(by, |scoped| {
        let all = observed.iter().filter_map(|rollout| service_uptake(scoped, rollout, secret));
        all.fold(Uptake::Healthy, Uptake::max)
    })
}

fn service_uptake(
    scoped: ScopedState<'_>,
    observed: &ObservedRollout,
    secret: SecretId,
) -> Option<Uptake> {
    let service = scoped.state.services().get(&observed.rollout.service)?;
    let report = Report::new(scoped, service, &observed.rollout, &observed.observation);
    let is_updating = report.is_notifying() || !report.assessment.progress.steps.is_empty();
    Some(match with_fallback(scoped, observed, &[secret], info(scoped, observed))?.phase() {
        rollout_info::Phase::Healthy => Uptake::Healthy,
        rollout_info::Phase::Waiting if report.is_progressing() && is_updating => Uptake::Updating,
        rollout_info::Phase::Waiting if report.is_progressing() => Uptake::Monitored,
        _ => Uptake::Doubtful,
    })
}

fn info(scoped: ScopedState<'_>, observed: &ObservedRollout) -> Option<v1::RolloutInfo> {
    let state = scoped.state;
    let service = state.services().get(&observed.rollout.service)?;
    let report = Report::new(scoped, service, &observed.rollout, &observed.observation);
    let (phase, changed_half) = match report.assessment.phase {
        Phase::Idle => {
            return Some(v1::RolloutInfo {
                service: scoped.service(service.id)?.name.to_string(),
                phase: rollout_info::Phase::Idle.into(),
                ..Default::default()
            });
        }
        _ if report.awaits_leader() => (rollout_info::Phase::Waiting, None),
        Phase::Healthy => (rollout_info::Phase::Healthy, None),
        Phase::Waiting(_) | Phase::Unanswered(_) => (rollout_info::Phase::Waiting, None),
        Phase::Late(_) => (rollout_info::Phase::Unknown, None),
        Phase::Failed(_) => (rollout_info::Phase::Failed, None),
        Phase::Held(mismatch) => {
            (rollout_info::Phase::Held, mismatch.changed_half().and_then(|id| scoped.secret(id)))
        }
    };
    let info = v1::RolloutInfo {
        phase: phase.into(),
        is_late: matches!(report.assessment.phase, Phase::Late(_)),
        changed_half: changed_half.map(|secret| secret.id.to_string()),
        ..Default::default()
    };
    if scoped.service(service.id).is_none() {
        let awaited_witness =
            report.awaited_witness().map(|_| "it has not proven the change".to_owned());
        let is_open = phase != rollout_info::Phase::Healthy || awaited_witness.is_some();
        return is_open.then_some(v1::RolloutInfo { awaited_witness, ..info });
    }
    Some(v1::RolloutInfo {
        service: service.name.to_string(),
        summary: report.summary(),
        advice: report.advice(),
        notes: report.notes(),
        remarks: report.remarks(),
        is_notifying: report.is_notifying(),
        restart_warning: report.restart_warning(),
        silent_node: report.silent_node(),
        needs_witness: report.needs_witness(),
        awaited_witness: report.awaited_witness(),
        is_paused: report.assessment.progress.pause.is_some(),
        ..info
    })
}

fn info_with_replicas(
    scoped: ScopedState<'_>,
    observed: &ObservedRollout,
) -> Option<v1::RolloutInfo> {
    let mut info = info(scoped, observed)?;
    let ObservedRollout { rollout, observation, .. } = observed;
    let state = scoped.state;
    let Some(service) = scoped.service(rollout.service) else { return Some(info) };
    for status in Report::new(scoped, service, rollout, observation).replica_statuses() {
        let Some(node) = state.nodes().get(&status.id.node) else { continue };
        info.replicas.push(v1::ReplicaInfo {
            task: status.id.task.to_string(),
            // A plain process has a name that fits into a sentence, such as "sh, pid 7,".
            name: status.id.name.trim_end_matches(',').to_owned(),
            node: node.id.to_string(),
            hostname: node.hostname.clone(),
            state: replica_state_out(status.state).into(),
            detail: status.detail,
        });
    }
    for task in state.tasks_of_service(service.id).running() {
        if !observation.has_answered(task.node) {
            info.unreported_tasks += 1;
        }
    }
    Some(info)
}

fn replica_state_out(state: ReplicaState) -> replica_info::State {
    match state {
        ReplicaState::Failed => replica_info::State::Failed,
        ReplicaState::Unhealthy => replica_info::State::Unhealthy,
        ReplicaState::Unknown => replica_info::State::Unknown,
        ReplicaState::Outdated => replica_info::State::Outdated,
        ReplicaState::Restarting => replica_info::State::Restarting,
        ReplicaState::Starting => replica_info::State::Starting,
        ReplicaState::Monitored => replica_info::State::Monitored,
        ReplicaState::Queued => replica_info::State::Queued,
        ReplicaState::Done => replica_info::State::Done,
        ReplicaState::Healthy => replica_info::State::Healthy,
    }
}

/// Adds the lines for `keyhole status`. Beyond the most recent rollouts, they come from the leader's record.
pub(super) async fn add_problems(
    manager: &Manager,
    by: &AuthorizedCaller,
    scope: &Scope,
    facts: &mut ProblemFacts,
) {
    let (recent, mut observed) = manager.view(by, |state| {
        let scoped = state.scoped_to(scope);
        let mut visible: Vec<_> = state
            .rollouts()
            .values()
            .filter(|rollout| {
                !rollout.progress.is_dormant && scoped.service(rollout.service).is_some()
            })
            .collect();
        visible.sort_by_key(|rollout| Reverse(rollout.index));
        let mut older = visible.split_off(visible.len().min(SERVICES_PER_POLL));
        older.retain(|rollout| {
            rollout.progress.needs_attention() || !rollout.progress.steps.is_empty()
        });
        let [recent, older] = [visible, older]
            .map(|rollouts| Vec::from_iter(rollouts.iter().map(|rollout| rollout.service)));
        (recent, unobserved(state, &older))
    });
    observed.extend(observe(manager, by, &recent, Purpose::Show).await);
    manager.view(by, |state| {
        let viewer = state.scoped_to(scope);
        for ObservedRollout { rollout, observation, .. } in &observed {
            let Some(service) = viewer.service(rollout.service) else { continue };
            let report = Report::new(viewer, service, rollout, observation);
            facts.rollouts.extend(report.problems());
            facts.fallbacks.insert(service.id, report.fallback_outlook());
        }
    });
}
