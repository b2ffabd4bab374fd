//! The node: a FUSE filesystem that shows each process the secrets of its own task.
//!
//! Three processes run the filesystem. The [`supervisor`](process::supervisor) holds what must
//! outlive a worker: the FUSE connection, the sealed state, the control socket and the mount. The
//! [`worker`] serves requests and can die at any moment. The next worker then takes over through
//! [`handover`](kernel::handover) and [`inheritance`](process::inheritance). The
//! [`mounter`](serve::mounter) does what needs paths under the mount.
//!
//! A caller is a process that uses the filesystem. The crate `keyhole-view` decides what a caller
//! may see. It does no I/O. The crate `keyhole-node-fs`, which is this crate, identifies the caller
//! ([`caller`](serve::caller), [`cgroups`](kernel::cgroups)). It also keeps the values and talks to
//! the kernel. Only [`sys`](kernel::sys) contains `unsafe`.

pub mod cluster;
pub mod config;
pub mod evidence;
pub mod kernel;
pub mod memory;
mod metrics;
pub mod process;
pub mod serve;
pub mod tasks;
pub mod worker;
