//! The commands that run daemons or touch this machine. The others are in [`keyhole_commands`].

pub(crate) mod audit;
pub(crate) mod cluster;
pub(crate) mod dev;
pub(crate) mod docker;
pub(crate) mod launcher;
pub(crate) mod manager;
pub(crate) mod node;
pub(crate) mod rotator;
pub(crate) mod run;
pub(crate) mod task;
