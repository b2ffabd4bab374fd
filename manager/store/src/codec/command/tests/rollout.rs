//! The part of the history that writes every field of a rollout and of a mismatch.

use keyhole_domain::{
    NodeId, Revision, SecretId, ServiceId, TaskId, Timestamp, UpdateConfig, ValueKey, Version,
};
use keyhole_state::{
    ChangeKind, ChangedSecret, Command, Finding, FindingKind, ItemSync, Mismatch, NewField,
    NewTemplate, OwnerRef, Platform, RenderedResult, ReplicaRef, RolloutChange, RolloutProgress,
    RolloutUpdate, RotateItem, SealedValue, ServiceFailure, ServiceRequest, SourceStep, Step,
    StepState, StoreItem,
};

/// It needs the service of `canary_rotation`. `index` is that of the command before these.
pub(super) fn commands(index: u64) -> Vec<Command> {
    let [user, result] = [30, 34].map(|n| SecretId::from_entropy([n; 16]));
    let task = TaskId::from_entropy([38; 16]);
    let key = |number| ValueKey { secret: user, version: Version::new(number).unwrap() };
    let items = |id, number| {
        let value = SealedValue { epoch: 2, ..super::value(9) };
        vec![RotateItem { id, version: Version::new(number).unwrap(), value }]
    };
    let results = |number| items(result, number).into_iter().map(RenderedResult::Changed).collect();
    let mismatches = |number| {
        vec![Mismatch {
            certificate: key(number),
            key: key(number),
            matching_certificate: Version::FIRST,
            matching_key: Version::FIRST,
            is_forced: true,
        }]
    };
    let replica = replica();
    let finding = Finding {
        follows_late_open: false,
        replica: replica.clone(),
        kind: FindingKind::Crashed,
        detail: Some("why".into()),
    };
    let change = RolloutChange {
        revision: Revision { incarnation: 3, index },
        at: Timestamp(1),
        secrets: vec![ChangedSecret { id: user, previous: Some(Version::FIRST) }],
        kind: ChangeKind::UrgentValue,
    };
    let progress = Some(RolloutProgress {
        steps: vec![Step {
            replica: replica.clone(),
            state: None,
            since: 2,
            change: 3,
            refusal: Some("no".into()),
            first_read_millis: None,
            repeats: 0,
        }],
        pause: Some(finding.clone()),
        failure: Some(ServiceFailure { change, finding, lost: vec![replica], since: 4 }),
        active_at: Timestamp(5),
        judged_until: Timestamp(6),
        skipped: 7,
        ..Default::default()
    });
    let [site, login, copy] = [42, 44, 45].map(|id| SecretId::from_entropy([id; 16]));
    let service = ServiceId::from_entropy([36; 16]);
    let update =
        UpdateConfig { parallelism: Some(0), monitor_millis: Some(8), failure_action: None };
    vec![
        Command::RotateSecrets {
            items: items(user, 4),
            results: results(4),
            mismatches: mismatches(4),
        },
        Command::UpdateRollouts {
            updates: vec![RolloutUpdate { service, expected: index + 1, progress }],
        },
        Command::RollbackSecrets {
            targets: vec![key(3)],
            results: results(5),
            mismatches: mismatches(3),
        },
        Command::BeginTrial {
            items: items(user, 5),
            results: results(6),
            tasks: [task].into(),
            mismatches: mismatches(5),
        },
        Command::SyncItems {
            items: vec![new_item("site", 42)],
            results: vec![],
            mismatches: mismatches(3),
        },
        Command::CreateService {
            id: ServiceId::from_entropy([41; 16]),
            name: "paced".parse().unwrap(),
            spec: ServiceRequest { update, ..Default::default() },
        },
        Command::RotateSecrets {
            items: items(user, 6),
            results: vec![RenderedResult::Unchanged(ValueKey { secret: result, ..key(7) })],
            mismatches: vec![],
        },
        Command::RotateAtSource {
            id: login,
            step: SourceStep::Begin { name: "rotated".parse().unwrap() },
        },
        Command::RotateAtSource {
            id: login,
            step: SourceStep::Deliver {
                run: Revision { incarnation: 3, index: index + 8 },
                credential: "a".into(),
                version: Version::FIRST,
                value: items(login, 1).remove(0).value,
                results: vec![],
                mismatches: Vec::new(),
            },
        },
        Command::WriteTemplate(Box::new(NewTemplate {
            name: "copy".parse().unwrap(),
            labels: Default::default(),
            expected: 0,
            text: items(copy, 1).remove(0).value,
            inputs: vec![ValueKey { secret: site, ..key(1) }],
            field: None,
            result: items(copy, 1).remove(0),
        })),
        Command::SyncItems {
            items: vec![
                ItemSync {
                    seen: index + 5,
                    new: vec![],
                    changed: items(site, 2),
                    ..new_item("site", 42)
                },
                new_item("b", 43),
            ],
            results: items(copy, 2).into_iter().map(RenderedResult::Changed).collect(),
            mismatches: mismatches(3),
        },
        Command::CreateOperator(Box::new(keyhole_state::Operator {
            id: NodeId::from_entropy([46; 16]),
            name: "pipeline".parse().unwrap(),
            role: keyhole_state::Role::Writer,
            scope: keyhole_state::Scope::ALL,
            public_key: [0; 32],
            created_at: Timestamp(1),
            seconds: 3600,
            not_after: 0,
            recipients: vec![],
            pods: Some("ci/deploy".parse().unwrap()),
            login: None,
            renewed_for_ca: None,
            older_copy: None,
            ends_at: None,
        })),
    ]
}

/// The fields of level 4.
pub(super) fn first_run() -> Vec<Command> {
    let service = ServiceId::from_entropy([36; 16]);
    let owner =
        OwnerRef { kind: "Deployment".into(), namespace: "shop".into(), name: "web".into() };
    let step = Step {
        replica: ReplicaRef { owner: Some(owner.into()), ..replica() },
        state: None,
        since: 2,
        change: 3,
        refusal: None,
        first_read_millis: Some(4),
        repeats: 0,
    };
    let progress = Some(RolloutProgress {
        steps: vec![step],
        has_run: true,
        is_dormant: true,
        down_before: vec![ChangedSecret {
            id: SecretId::from_entropy([30; 16]),
            previous: Some(Version::FIRST),
        }],
        ..Default::default()
    });
    vec![
        Command::UpdateRollouts { updates: vec![RolloutUpdate { service, expected: 1, progress }] },
        Command::WakeRollouts {
            node: replica().node,
            services: vec![service],
            read_at: Timestamp(5),
        },
    ]
}

/// The field of level 5.
pub(super) fn step_states() -> Command {
    let states = [StepState::Ordered, StepState::Started, StepState::Proven, StepState::Failed];
    let steps = states.map(|state| Step {
        replica: replica(),
        state: Some(state),
        since: 2,
        change: 3,
        refusal: None,
        first_read_millis: None,
        repeats: 0,
    });
    let progress = Some(RolloutProgress { steps: steps.into(), ..Default::default() });
    let service = ServiceId::from_entropy([36; 16]);
    Command::UpdateRollouts { updates: vec![RolloutUpdate { service, expected: 1, progress }] }
}

/// The rotator's steps of level 4, for the login of [`commands`].
pub(super) fn later_source_steps() -> Vec<Command> {
    let step = |step| Command::RotateAtSource { id: SecretId::from_entropy([44; 16]), step };
    vec![
        step(SourceStep::Proven { evidence: "a login".into() }),
        step(SourceStep::SetStopped { is_stopped: true }),
    ]
}

pub(super) fn replica() -> ReplicaRef {
    ReplicaRef {
        node: NodeId::from_entropy([35; 16]),
        task: TaskId::from_entropy([38; 16]),
        name: "web.service".into(),
        run: "7.8".into(),
        platform: Platform::Unit,
        owner: None,
    }
}

fn new_item(name: &str, id: u8) -> ItemSync {
    ItemSync {
        item: StoreItem {
            section: "tls_*".parse().unwrap(),
            store: "vault".into(),
            address: (name == "b").then(|| "https://vault".into()),
            name: name.into(),
            stamp: "1".into(),
        },
        seen: 0,
        adopt: false,
        new: vec![NewField {
            id: SecretId::from_entropy([id; 16]),
            name: format!("tls_{name}").parse().unwrap(),
            value: SealedValue { epoch: 2, ..super::value(9) },
        }],
        changed: vec![],
        same: vec![],
    }
}
