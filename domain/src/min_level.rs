//! The level from which a cluster or a node supports each feature.
//!
//! Invariant: these numbers never change, because managers replay old log entries by them.

/// The state records the level of each node.
pub const NODE_LEVELS: u32 = 1;
/// A component of a target may begin with a dot.
pub const HIDDEN_TARGETS: u32 = 1;
/// A version records the version that it replaced.
pub const PREVIOUS_VERSIONS: u32 = 1;
/// Constraints compare host names case-insensitively.
pub const CASELESS_HOSTNAMES: u32 = 1;
/// A full quota allows rotations to values that are not larger.
pub const ROTATION_OVER_QUOTA: u32 = 1;
/// A version records who wrote it.
pub const VERSION_AUTHORS: u32 = 2;
/// A task may be a Kubernetes pod.
pub const PODS: u32 = 2;
/// Single tasks can get a canary version.
pub const CANARIES: u32 = 2;
/// A service may have `--on-rotate restart`.
pub const RESTART_ON_ROTATE: u32 = 2;
/// A version that was imported from a file is not pruned.
pub const KEPT_IMPORTS: u32 = 2;
/// A value may be empty.
pub const EMPTY_VALUES: u32 = 2;
/// A pod from the wrong namespace is refused with its own message.
pub const NAMESPACE_REFUSALS: u32 = 3;
/// A cancelled canary version does not count as failed.
pub const ABANDONED_CANARIES: u32 = 3;
/// A template's result keeps its version while its bytes stay the same.
pub const UNCHANGED_RESULTS: u32 = 3;
/// The state records what each node has served, and what was revoked from it.
pub const REVOCATIONS: u32 = 3;
/// The path of an external store may point at a single item.
pub const UNNAMED_ITEMS: u32 = 3;
/// The state records certificates that do not match their keys.
pub const MISMATCHES: u32 = 3;
/// One command can roll back several secrets.
pub const BATCH_ROLLBACKS: u32 = 3;
/// Refused starts of tasks are listed as problems.
pub const REFUSED_STARTS: u32 = 3;
/// The leader paces restarts and watches the health of services.
pub const ROLLOUTS: u32 = 3;
/// A credential records the rotator run that created it.
pub const CREDENTIAL_RUNS: u32 = 3;
