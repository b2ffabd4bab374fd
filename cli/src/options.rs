//! The options that several commands share, and their defaults from a file or the environment.

pub(crate) mod config;
pub(crate) mod logs;
pub(crate) mod metrics;
pub(crate) mod unit_file;
