//! The part of the history that writes every field of a fallback.

use keyhole_domain::{FailureAction, Labels, SecretId, ServiceId, TaskId, ValueKey, Version};
use keyhole_state::{
    Command, FallbackDecision, FallbackResult, FallbackUpdate, Finding, FindingKind, GrantRequest,
    NewTemplate, RenderedResult, RolloutProgress, RotateItem, SealedValue, ServiceRequest,
};

use super::rollout::replica;

/// `index` is that of the command before these.
pub(super) fn commands(index: u64) -> Vec<Command> {
    let [input, result] = [60, 61].map(|n| SecretId::from_entropy([n; 16]));
    let service = ServiceId::from_entropy([62; 16]);
    let node = replica().node;
    let version = |number| Version::new(number).unwrap();
    let value = || SealedValue { epoch: 2, ..super::value(9) };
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
