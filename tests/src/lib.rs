//! The harness for tests that run real managers and nodes with real mounts, cgroups and sockets.
//! Everything that a test starts is stopped and removed when the test ends, even if it panics.
//!
//! Most tests begin with [`Machine`]: one manager, and one node with its mount. [`Cluster`] is one
//! manager to which nodes and more managers can be added. [`Probe`] is a helper process that makes
//! system calls when the test asks. It can run inside a task or outside of all tasks. So the test
//! learns what a process sees there.
//!
//! The harness waits for a log line, an exit or a condition ([`wait`]), and never for a fixed time.
//! Each wait has a deadline. If the deadline passes, the test fails and prints the logs of the
//! daemons.
//!
//! The tests need root, `/dev/fuse` and a cgroup v2 hierarchy. So each has the attribute `#[ignore
//! = "needs root"]`, and `scripts/test` runs them, after it has built the `keyhole` binary. The
//! environment variable `KEYHOLE_BIN` can name another file.

mod binary;
pub mod browser;
mod cgroup;
pub mod clock;
mod cluster;
mod command;
pub mod counters;
mod daemon;
pub mod dev;
pub mod disk;
pub mod engine;
pub mod fake_node;
pub mod kubernetes_api;
pub mod labelled;
pub mod linearizability;
mod machine;
pub mod manual;
mod mounts;
pub mod network;
mod node;
pub mod operator;
mod probe;
mod probe_calls;
pub mod probe_protocol;
pub mod reader;
mod relay;
pub mod scan;
mod soak;
pub mod systemd;
mod test_env;
pub mod transcript;
mod views;
pub mod wait;

pub use binary::{
    bench_binary, client_binary, keyhole_binary, node_files_binary, probe_binary, reader_binary,
    scan_target_binary,
};
pub use cgroup::{TestCgroup, cgroup_root};
pub use clock::{Clock, move_clock};
pub use cluster::Cluster;
pub use command::{CommandOutput, command_on, plain_command, run};
pub use daemon::{Daemon, die_with_parent};
pub use machine::Machine;
pub use mounts::{MountInfo, mounts};
pub use network::free_address;
pub use node::{Node, NodeOptions};
pub use probe::{Fd, Probe, RunFailed};
pub use probe_protocol::*;
pub use relay::Relay;
pub use soak::is_soak;
pub use test_env::{SmallDisk, TestEnv};
pub use views::{in_both_views, in_task_directories, uses_task_directories};
