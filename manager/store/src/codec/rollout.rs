//! The messages of a rollout.

use keyhole_proto::v1;
use keyhole_state::{
    ChangedSecret, Finding, FindingKind, OwnerRef, Platform, ReplicaRef, Rollout, RolloutChange,
    RolloutProgress, RolloutUpdate, ServiceFailure, Step, StepState,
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
    service, index, secrets, change, earlier, progress
});
record!(RolloutChange as v1::RolloutChange, "rollout." {
    revision, at, secrets, is_urgent, is_canary
});
record!(ChangedSecret as v1::ChangedSecret, "rollout." {
    id, previous
});
record!(RolloutProgress as v1::RolloutProgress, "rollout." {
    steps as restarts, pause, failure, active_at, judged_until, skipped, has_run, is_dormant,
    down_before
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
    replica, kind, detail
});
record!(ServiceFailure as v1::ServiceFailure, "rollout." {
    change, finding, lost, since
});
record!(RolloutUpdate as v1::RolloutUpdate, "rollout." {
    service, expected, progress
});

/// The replica in a node's report. `None` if a field is invalid.
pub fn replica_in(record: v1::ReplicaRef) -> Option<ReplicaRef> {
    ReplicaRef::from_wire(record, "replica").ok()
}
