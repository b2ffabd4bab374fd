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
/// A secret may be rendered from a template.
pub const TEMPLATES: u32 = 2;
/// A grant may have `field` and `reads`.
pub const FIELD_GRANTS: u32 = 2;
/// A Compose project or stack can have empty values, fields, retained grants and lists of machines.
pub const DOCKER_PROJECTS: u32 = 2;
/// Nodes report their reads.
pub const REPORTED_READS: u32 = 2;
/// A claim can say that its task is already running.
pub const RUNNING_CLAIMS: u32 = 2;
/// The state records each node's newest certificate.
pub const NODE_CERTIFICATES: u32 = 2;
/// The state records that a manager token without expiry was shown.
pub const LASTING_TOKENS: u32 = 2;
/// Secrets can be synced from external stores.
pub const EXTERNAL_STORES: u32 = 2;
/// A command may carry the login uid of a local operator.
pub const LOGIN_UID: u32 = 2;
/// Managers can plan a change without committing it.
pub const DRY_RUNS: u32 = 2;
/// One command can apply a file of services.
pub const SERVICE_FILES: u32 = 2;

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
/// One command can sync several items of an external store, each with its address.
pub const BATCHED_SYNCS: u32 = 3;
/// One command can roll back several secrets.
pub const BATCH_ROLLBACKS: u32 = 3;
/// The leader paces restarts and watches the health of services.
pub const ROLLOUTS: u32 = 3;
/// A credential records the rotator run that created it.
pub const CREDENTIAL_RUNS: u32 = 3;
/// A Compose project can rotate its database's password.
pub const COMPOSE_DATABASES: u32 = 3;
/// The removal of a node records `--force`.
pub const FORCED_REMOVAL: u32 = 3;
/// Templates may use `base64decode`, `properties` and `env`.
pub const EXTENDED_FUNCTIONS: u32 = 3;
/// A service account can be an operator.
pub const POD_OPERATORS: u32 = 3;
/// Audit events are typed. Below this level, a manager may be downgraded to a release that would
/// not recognise them.
pub const TYPED_AUDIT_EVENTS: u32 = 3;

/// The state records which services a node may still have in its offline cache.
pub const NODE_CACHES: u32 = 4;
/// A version's expiry date is a field of its value, and no longer a label of its secret.
pub const EXPIRY_FIELDS: u32 = 4;
/// The state also records a mismatch that a rotator has delivered.
pub const ROTATOR_MISMATCHES: u32 = 4;
/// The leader also paces signals and reloads.
pub const PACED_NOTIFICATIONS: u32 = 4;
/// An application has to prove once that it follows the rotations of its login.
pub const LOGIN_PROOFS: u32 = 4;
/// The state records that a node was stopped.
pub const NODE_STOPS: u32 = 4;
/// The state allows for several copies of an operator's credentials.
pub const OPERATOR_COPIES: u32 = 4;
/// An operator can be bound to an OpenID Connect issuer.
pub const LOGINS: u32 = 4;
/// A grant can have a window.
pub const WINDOWS: u32 = 4;

/// A step of a rollout stores its state.
pub const STEP_STATES: u32 = 5;
/// A service falls back to its last working versions when a value fails.
pub const FALLBACKS: u32 = 5;
/// Tokens have terms, nodes expire and report their shutdowns, and a connected node keeps its name.
pub const FLEETS: u32 = 5;
/// A failure after a refused open is not blamed on the value.
pub const LATE_OPEN_FAILURES: u32 = 5;
/// An operator can be changed, which ends its sessions.
pub const OPERATOR_UPDATES: u32 = 5;

/// A raise stores `pause` for services from before fallbacks, begins the rollouts that an old
/// cluster has missed, and moves expiry dates out of labels.
pub const MIGRATING_RAISE: u32 = 7;
