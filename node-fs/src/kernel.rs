//! What the node needs from the kernel: system calls, mounts, cgroups and the clock.

pub mod cgroups;
pub mod clock;
pub mod docker_engines;
pub mod handover;
pub mod held_process;
pub mod mount;
pub mod mountinfo;
pub mod processes;
pub mod shortage;
pub mod sys;
