//! The level from which [`State::apply`](crate::State::apply) follows each rule. Only the replay of old
//! logs needs the levels below the floor, so no plan, view or other crate asks for them.
//!
//! Invariant: these numbers never change, because managers replay old log entries by them.

/// A component of a target may begin with a dot.
pub(crate) const HIDDEN_TARGETS: u32 = 1;
/// A version records the version that it replaced.
pub(crate) const PREVIOUS_VERSIONS: u32 = 1;
/// Constraints compare host names case-insensitively.
pub(crate) const CASELESS_HOSTNAMES: u32 = 1;
/// A full quota allows rotations to values that are not larger.
pub(crate) const ROTATION_OVER_QUOTA: u32 = 1;

/// A version records who wrote it.
pub(crate) const VERSION_AUTHORS: u32 = 2;
/// A task may be a Kubernetes pod.
pub(crate) const PODS: u32 = 2;
/// Single tasks can get a canary version.
pub(crate) const CANARIES: u32 = 2;
/// A version that was imported from a file is not pruned.
pub(crate) const KEPT_IMPORTS: u32 = 2;
/// A value may be empty.
pub(crate) const EMPTY_VALUES: u32 = 2;

/// A pod from the wrong namespace is refused with its own message.
pub(crate) const NAMESPACE_REFUSALS: u32 = 3;
/// A cancelled canary version does not count as failed.
pub(crate) const ABANDONED_CANARIES: u32 = 3;
/// A template's result keeps its version while its bytes stay the same.
pub(crate) const UNCHANGED_RESULTS: u32 = 3;
/// The state records what each node has served, and what was revoked from it.
pub(crate) const REVOCATIONS: u32 = 3;
/// The path of an external store may point at a single item.
pub(crate) const UNNAMED_ITEMS: u32 = 3;
/// The leader paces restarts and watches the health of services.
pub(crate) const ROLLOUTS: u32 = 3;
/// A credential records the rotator run that created it.
pub(crate) const CREDENTIAL_RUNS: u32 = 3;

/// The state records which services a node may still have in its offline cache.
pub(crate) const NODE_CACHES: u32 = 4;
/// The leader also paces signals and reloads.
pub(crate) const PACED_NOTIFICATIONS: u32 = 4;
/// An application has to prove once that it follows the rotations of its login.
pub(crate) const LOGIN_PROOFS: u32 = 4;
/// A grant can have a window.
pub(crate) const WINDOWS: u32 = 4;

/// A service falls back to its last working versions when a value fails.
pub(crate) const FALLBACKS: u32 = 5;

/// A raise stores `pause` for services from before fallbacks, begins the rollouts that an old
/// cluster has missed, and moves expiry dates out of labels.
pub(crate) const MIGRATING_RAISE: u32 = 7;
/// A service has to say where it runs.
pub(crate) const PLACEMENTS: u32 = 7;
/// A host name stays with its node, and passes only to a successor.
pub(crate) const OWNED_NAMES: u32 = 7;
/// A token without an expiry admits only the nodes of a group.
pub(crate) const EXPIRING_TOKENS: u32 = 7;
/// An operator's access can have a fixed end.
pub(crate) const OPERATOR_ENDS: u32 = 7;
/// Removed secrets and pruned marks go to the archive.
pub(crate) const ARCHIVE: u32 = 7;
/// A rollout stores its attempts, its repeated starts and `service update --force`.
pub(crate) const ROLLOUT_HISTORY: u32 = 7;
/// A secret remembers the services that have lost it.
pub(crate) const FORMER_USERS: u32 = 7;
/// `secret retry` starts a replica that has crashed without pausing its rollout.
pub(crate) const RETRIED_CRASHES: u32 = 7;
/// A version records that no template has rendered it.
pub(crate) const WRITTEN_VERSIONS: u32 = 7;
