//! The options that several commands share, and their defaults from a file or the environment.

pub(crate) mod config;
pub(crate) mod global;
pub(crate) mod host;
pub(crate) mod labels;
pub(crate) mod logs;
pub(crate) mod metrics;
pub(crate) mod unit_file;
pub(crate) mod update;
pub(crate) mod wait;
