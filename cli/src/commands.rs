//! One module for each top-level command.
//!
//! Authorization is up to the managers, so these modules check no permissions.

pub(crate) mod audit;
pub(crate) mod cluster;
pub(crate) mod context;
pub(crate) mod dev;
pub(crate) mod docker;
pub(crate) mod launcher;
pub(crate) mod manager;
pub(crate) mod node;
pub(crate) mod operator;
pub(crate) mod rotator;
pub(crate) mod run;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod status;
pub(crate) mod task;
pub(crate) mod ui;
