//! Answers "who has this secret?" from the replicated state and the reports of nodes.
//!
//! [`holders`] lists everything that may have a version, each with a [`Reason`]. [`HolderCheck::effect`]
//! says which reasons block which command. [`nodes_to_poll`] says which nodes to ask first.
//! `keyhole_audit` answers the same question for the past.
//!
//! A template renders a secret, its *result*, from other secrets, its *inputs*. A *carrier* of a
//! secret is any secret that may contain it: the secret itself, or a result rendered from it.
//!
//! Invariant: a missing report never removes a holder. This crate does no I/O.

mod caller;
mod carrier;
mod credential_users;
mod delivery;
mod holder;
mod holders;
mod in_use;
mod logins;
mod projects;
mod reports;
mod routes;
mod task_rows;

pub use caller::{Effect, HolderCheck};
pub use carrier::ContainingSecret;
pub use credential_users::revocation_blockers;
pub use delivery::{Change, awaited_nodes};
pub use holder::{HeldVersion, Holder, Reason};
pub use holders::{holders, is_current_read, reported_holders};
pub use in_use::{
    RemovedParty, StillInUse, is_any_version_active, removed_parties_knowing, still_in_use,
};
pub use logins::proving_addresses;
pub use projects::{NO_CONTAINER, database_admin_warnings, idle_project_warnings, is_in_project};
pub use reports::{
    NodeReport, Process, Reader, Reports, SecretReport, ServiceRead, TaskReads, UnknownVersion,
};
pub use routes::{nodes_to_poll, revoked_secrets};
pub use task_rows::{RowKey, TaskRow, TaskRows};
