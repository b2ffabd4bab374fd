//! The messages of a rollout.

use keyhole_proto::v1;
use keyhole_state::{
    Attempt, ChangedSecret, Fallback, FallbackDecision, FallbackResult, FallbackUpdate, Finding,
    FindingKind, OwnerRef, Platform, ReplicaRef, Rollout, RolloutChange, RolloutProgress,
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
    service, index, secrets, change, earlier, progress, last_working, attempt
});
record!(RolloutChange as v1::RolloutChange, "rollout." {
    revision, at, secrets, is_urgent, is_canary, is_fallback
});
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
    replica, state, since, change, refusal, first_read_millis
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

enumeration!(FallbackDecision as v1::FallbackDecision { Begin, Attempt, AttemptFailed, End });
record!(Fallback as v1::FallbackRecord, "fallback." {
    versions, rendered, cause, at, failed_attempts
});
record!(WorkingVersion as v1::WorkingVersion, "fallback." {
    version, change
});
record!(Attempt as v1::AttemptRecord, "fallback." {
    replica, successor
});
record!(FallbackUpdate as v1::FallbackUpdate, "fallback." {
    service, expected, progress, decision, evidence
});
record!(FallbackResult as v1::envelope::FallbackResult, "fallback." {
    service, last, inputs, result
});

/// The replica in a node's report. `None` if a field is invalid.
pub fn replica_in(record: v1::ReplicaRef) -> Option<ReplicaRef> {
    ReplicaRef::from_wire(record, "replica").ok()
}
