//! Syncs secrets from an external store, which remains the source of truth.
//!
//! A store has *items*, an item has *fields*, and each field becomes one secret.

pub mod batch;
pub mod fetch;
pub mod run;
pub mod sync;
pub mod walk;
