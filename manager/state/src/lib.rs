//! The replicated state of the cluster, and the rules by which commands change it.
//!
//! This crate has no clock, no random numbers, no files and no types of Raft. Times, ids and
//! encrypted ("sealed") values come with each command, so every manager computes the same state
//! from the same Raft log. Invariant: the state contains secret values and keys only in encrypted
//! form, so `Debug` output, log files, snapshots and the copies on other managers never contain
//! them in plaintext.
//!
//! Start to read at [`State::apply`], which executes every command. [`State::assignment`] decides
//! which secrets a node gets. [`plan`] turns the requests of operators into commands.

mod apply;
mod archive;
mod assignment;
mod audit_head;
mod ca;
mod canary;
mod cluster;
mod command;
mod date;
mod departure;
mod expiry;
mod fallback;
#[doc(hidden)]
pub mod fixture;
mod forward;
mod group_token;
mod host_name;
mod invariants;
mod keyring;
mod level;
mod member;
mod migration;
mod min_level;
mod mismatch;
mod node;
mod node_cache;
mod operator;
mod origin;
mod permit;
mod placement;
pub mod plan;
pub mod problems;
pub mod raise;
mod rejection;
mod removal;
mod resolve;
mod restore;
mod result;
mod retained;
mod revocation;
mod rollout;
mod rotation;
mod row;
mod scope;
mod search;
mod secret;
mod service;
mod service_batch;
mod service_table;
mod state;
mod store_keys;
mod task;
mod task_table;
mod template;
mod template_table;
mod versions;
mod window;

pub use apply::{CommandEffects, Outcome, local_author, parse_uid};
pub use archive::ArchivedVersion;
pub use assignment::TaskAdmission;
pub use audit_head::AuditHead;
pub use ca::NewCa;
pub use canary::{CanaryTask, CanaryVersion};
pub use cluster::{
    Cluster, FormerCa, KeySeal, SealedKey, TokenRecord, TokenRole, UnconstrainedPolicy,
};
pub use command::{
    Actor, ClusterChange, Command, Envelope, GrantRequest, InitCluster, NodeChange, RotateItem,
};
pub use departure::{ExpiredNode, OfflineTimes};
pub use expiry::{EXPIRY_LABEL, has_expiry_label};
pub use fallback::{
    Attempt, Fallback, FallbackDecision, FallbackResult, FallbackUpdate, WorkingVersion,
    WorkingVersions, changed_values,
};
pub use group_token::GroupToken;
pub use keyring::{NewKey, ResealItem, VersionedValue};
pub use member::{Health, Member, MemberKeys, MembershipStep, RaftMembers};
pub use mismatch::Mismatch;
pub use node::{Availability, ForcedRemoval, NewNode, Node};
pub use operator::{CredentialCopy, Operator, Role, login};
pub use origin::{ItemSync, NewField, Origin, StoreItem, SyncedSecrets};
pub use permit::ActionKind;
pub use placement::AdmissionAdvice;
pub use rejection::{Rejection, RejectionKind};
pub use removal::RemovedSecret;
pub use resolve::LookupIntent;
pub use restore::Restoration;
pub use result::{RenderedResult, changed_results};
pub use retained::{RetainedGrants, RunningTasks};
pub use revocation::{Revocation, RevokedSecret};
pub use rollout::{
    ChangeKind, ChangedSecret, Finding, FindingKind, FormerUser, OwnerRef, Platform, ReplicaRef,
    Rollout, RolloutChange, RolloutHistory, RolloutProgress, RolloutUpdate, ServiceFailure, Step,
    StepState,
};
pub use rotation::{Credential, CredentialStatus, Rotation, RotationRequest, SourceStep};
pub use row::{Row, RowKey};
pub use scope::{Pattern, Scope, ScopeError, ScopedState};
pub use search::{SearchPage, SearchText};
pub use secret::{SealedValue, Secret, SecretVersion};
pub use service::{Grant, Service, ServiceRequest, ServiceSpec};
pub use service_batch::ServiceChange;
pub use state::State;
pub use store_keys::{
    NewStoreKeys, PendingRewrite, RenewalReason, Shred, ShredProgress, StoreKeyId, StoreKeys,
    StoreReport, UnlockSeal,
};
pub use task::{Task, TaskEnd, TaskSelection};
pub use template::{ContainedInput, NewTemplate, Template};
pub use versions::Versions;
