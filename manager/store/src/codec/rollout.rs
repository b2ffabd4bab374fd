//! The messages of a rollout.

use keyhole_proto::v1;
use keyhole_state::{
    Attempt, ChangeKind, ChangedSecret, Fallback, FallbackDecision, FallbackResult, FallbackUpdate,
    Finding, FindingKind, OwnerRef, Platform, ReplicaRef, Rollout, RolloutChange, RolloutProgress,
    RolloutUpdate, ServiceFailure, Step, StepState, WorkingVersion,
};

use super::Result;
use super::wire::{WireForm, convert, enumeration, mandatory, record};

enumeration!(Platform as v1::Platform { Unit, Container, Pod, Supervised, Job, Process });
enumeration!(StepState as v1::StepState { Ordered, Started, Proven, Failed });
enumeration!(FindingKind as v1::FindingKind {
    UnhandledSignal, Crashed, KeepsExiting, RestartFailed, Refused, Missing, Unhealthy, Unread, Stopping, Monitored,
    FirstRunFailed
});

record!(Rollout as v1::RolloutRow, "rollout." {
    service, index, secrets, change, earlier, progress, last_working, attempt, schedule_position,
    last_attempt_at, abandoned_at, interruptions
});
convert!(RolloutChange as v1::RolloutChange, |change| change_out(change), |wire, _| change_in(
    wire
));
mandatory!(RolloutChange as v1::RolloutChange);
record!(ChangedSecret as v1::ChangedSecret, "rollout." {
    id, previous
});
record!(RolloutProgress as v1::RolloutProgress, "rollout." {
    steps as restarts, pause, failure, active_at, judged_until, skipped, has_run, is_dormant,
    down_before, is_proven, has_succeeded
});
record!(ReplicaRef as v1::ReplicaRef, "rollout." {
    node, task, name, run, platform, owner
});
record!(OwnerRef as v1::OwnerRef, "rollout." {
    kind, namespace, name
});
record!(Step as v1::RestartRecord, "rollout." {
    replica, state, since, change, refusal, first_read_millis, repeats
});
record!(Finding as v1::FindingRecord, "rollout." {
    replica, kind, detail, follows_late_open
});
record!(ServiceFailure as v1::ServiceFailure, "rollout." {
    change, finding, lost, since
});
record!(RolloutUpdate as v1::RolloutUpdate, "rollout." {
    service, expected, progress
});

enumeration!(FallbackDecision as v1::FallbackDecision {
    Begin, Attempt, AttemptFailed, End, AttemptInterrupted
});
record!(Fallback as v1::FallbackRecord, "fallback." {
    versions, rendered, cause, at, failed_attempts
});
record!(WorkingVersion as v1::WorkingVersion, "fallback." {
    version, change
});
record!(Attempt as v1::AttemptRecord, "fallback." {
    replica, successor, good_start_millis
});
record!(FallbackUpdate as v1::FallbackUpdate, "fallback." {
    service, expected, progress, decision, evidence, good_start_millis
});
record!(FallbackResult as v1::envelope::FallbackResult, "fallback." {
    service, last, inputs, result
});

fn change_out(RolloutChange { revision, at, secrets, kind }: &RolloutChange) -> v1::RolloutChange {
    let mut wire = v1::RolloutChange {
        revision: revision.to_wire(),
        at: at.to_wire(),
        secrets: secrets.to_wire(),
        ..Default::default()
    };
    match kind {
        ChangeKind::Value => {}
        ChangeKind::UrgentValue => wire.is_urgent = true,
        ChangeKind::Canary => wire.is_canary = true,
        ChangeKind::Fallback => wire.is_fallback = true,
        ChangeKind::Attempt => wire.set_attempt(v1::AttemptChange::Begin),
        ChangeKind::Return => wire.set_attempt(v1::AttemptChange::Return),
        ChangeKind::AttemptPassed => wire.set_attempt(v1::AttemptChange::Passed),
    }
    wire
}

fn change_in(wire: v1::RolloutChange) -> Result<RolloutChange> {
    let kind = match super::required("rollout.attempt", wire.attempt.try_into().ok())? {
        v1::AttemptChange::Begin => ChangeKind::Attempt,
        v1::AttemptChange::Return => ChangeKind::Return,
        v1::AttemptChange::Passed => ChangeKind::AttemptPassed,
        v1::AttemptChange::Unspecified if wire.is_fallback => ChangeKind::Fallback,
        v1::AttemptChange::Unspecified if wire.is_canary => ChangeKind::Canary,
        v1::AttemptChange::Unspecified if wire.is_urgent => ChangeKind::UrgentValue,
        v1::AttemptChange::Unspecified => ChangeKind::Value,
    };
    Ok(RolloutChange {
        revision: WireForm::from_wire(wire.revision, "rollout.revision")?,
        at: WireForm::from_wire(wire.at, "rollout.at")?,
        secrets: WireForm::from_wire(wire.secrets, "rollout.secrets")?,
        kind,
    })
}

/// The replica in a node's report. `None` if a field is invalid.
pub fn replica_in(record: v1::ReplicaRef) -> Option<ReplicaRef> {
    ReplicaRef::from_wire(record, "replica").ok()
}
