//! The part of the history that writes every field of a fallback.

use keyhole_domain::{FailureAction, Labels, SecretId, ServiceId, TaskId, ValueKey, Version};
use keyhole_state::{
    Command, FallbackDecision, FallbackResult, FallbackUpdate, Finding, FindingKind, GrantRequest,
    NewNode, NewTemplate, RenderedResult, RolloutProgress, RolloutUpdate, RotateItem, SealedValue,
    ServiceRequest, Step,
};

use super::rollout::replica;

/// The same commands write further fields at level 7.
pub(super) fn level_7() -> Vec<Command> {
    let mut history = vec![
        Command::Init(Box::new(keyhole_state::fixture::init_cluster())),
        Command::RaiseLevel { level: 7, members: [1].into() },
        Command::JoinNode(NewNode::new(replica().node, "delta".into())),
    ];
    history.extend(commands(history.len() as u64, 1));
    for command in &mut history {
        if let Command::UpdateFallback(update) = command {
            update.good_start_millis = Some(9);
            if update.decision == FallbackDecision::AttemptFailed {
                update.decision = FallbackDecision::AttemptInterrupted;
            }
        }
    }
    let service = ServiceId::from_entropy([62; 16]);
    history.push(Command::AbandonReplicas { id: service });
    let step = Step {
        replica: replica(),
        state: None,
        since: 1,
        change: 2,
        refusal: None,
        first_read_millis: None,
        repeats: 3,
    };
    let progress = Some(RolloutProgress { steps: vec![step], ..Default::default() });
    let update = RolloutUpdate { service, expected: history.len() as u64, progress };
    history.push(Command::UpdateRollouts { updates: vec![update] });
    history.push(Command::RemoveService { id: service });
    history
}

/// `index` is that of the command before these, and `epoch` that of the current value key.
pub(super) fn commands(index: u64, epoch: u32) -> Vec<Command> {
    let [input, result] = [60, 61].map(|n| SecretId::from_entropy([n; 16]));
    let service = ServiceId::from_entropy([62; 16]);
    let node = replica().node;
    let version = |number| Version::new(number).unwrap();
    let value = || SealedValue { epoch, ..super::value(9) };
    let item = |id, number| RotateItem { id, version: version(number), value: value() };
    let inputs = vec![ValueKey { secret: input, version: Version::FIRST }];
    let mut spec = ServiceRequest {
        labels: Labels::new([("keyhole.on-rotate".into(), "restart".into())].into()).unwrap(),
        grants: vec![GrantRequest { pinned: None, ..super::grants(result).remove(0) }],
        constraints: vec!["node.hostname==delta".parse().unwrap()],
        ..Default::default()
    };
    spec.update.failure_action = Some(FailureAction::Rollback);
    let claim = |n| Command::ClaimTask {
        id: TaskId::from_entropy([n; 16]),
        service,
        node,
        cgroup: "/z".into(),
        pod: None,
        is_running: false,
        succeeds: None,
    };
    let rotate = |of_input, of_result| Command::RotateSecrets {
        items: vec![item(input, of_input)],
        results: vec![RenderedResult::Changed(item(result, of_result))],
        mismatches: Vec::new(),
    };
    let decide = |after, decision| {
        Command::UpdateFallback(Box::new(FallbackUpdate {
            service,
            expected: index + after,
            progress: RolloutProgress {
                is_proven: true,
                has_succeeded: true,
                ..Default::default()
            },
            decision,
            evidence: Finding {
                replica: replica(),
                kind: FindingKind::Crashed,
                detail: None,
                follows_late_open: true,
            },
            good_start_millis: None,
        }))
    };
    vec![
        Command::NoteLevel { node, level: 5 },
        Command::CreateSecret {
            id: input,
            name: "input".parse().unwrap(),
            labels: Labels::default(),
            value: value(),
        },
        Command::WriteTemplate(Box::new(NewTemplate {
            name: "output".parse().unwrap(),
            labels: Labels::default(),
            expected: 0,
            text: value(),
            inputs: inputs.clone(),
            field: None,
            result: item(result, 1),
        })),
        Command::CreateService { id: service, name: "healing".parse().unwrap(), spec },
        claim(63),
        rotate(2, 2),
        decide(6, FallbackDecision::Begin),
        Command::RenderFallback(Box::new(FallbackResult {
            service,
            last: version(2),
            inputs,
            result: RenderedResult::Changed(item(result, 3)),
        })),
        decide(8, FallbackDecision::Attempt),
        claim(64),
        decide(10, FallbackDecision::AttemptFailed),
        rotate(3, 4),
        decide(12, FallbackDecision::Begin),
        decide(13, FallbackDecision::End),
        Command::ForbidFallback { ids: vec![input], includes_current: true },
    ]
}
