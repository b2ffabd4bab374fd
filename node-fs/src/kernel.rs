//! What the node needs from its machine: system calls, mounts, cgroups, the clock, systemd and
//! container engines.

pub mod cgroups;
pub mod clock;
pub mod cpu_weight;
pub mod decoders;
pub mod docker_engines;
pub mod engine;
pub mod exhaustion;
pub mod handover;
pub mod mount;
pub mod mountinfo;
pub mod pods;
pub mod process_handle;
pub mod processes;
pub mod security_policy;
pub mod sys;
pub mod systemd;
pub mod unit_reloads;
