//! Finds container runtimes and service managers in a cgroup.
//!
//! A runtime starts the workloads of many services. A cgroup that contains the runtime may also
//! contain these workloads. So this cgroup cannot be a task.

use std::io;
use std::path::Path;

use keyhole_view::cgroup::CgroupPath;

use crate::kernel::cgroups::{CgroupRoot, processes_below};
use crate::kernel::exhaustion::ok_unless_exhausted;
use crate::kernel::processes::read_text;

/// Process names (`/proc/PID/comm`, at most 15 bytes) of programs that start workloads for others.
const NAMES: [&str; 8] =
    ["systemd", "dockerd", "containerd", "crio", "podman", "kubelet", "nomad", "lxd"];

/// The runtimes that run in a cgroup or below it, with their cgroups. A runtime that exits during
/// the search is skipped. It is an error if this process is out of descriptors.
pub(super) fn inside(root: &CgroupRoot, cgroup: &Path) -> io::Result<Vec<(String, CgroupPath)>> {
    let mut found = Vec::new();
    for pid in processes_below(cgroup)? {
        let comm = ok_unless_exhausted(read_text(pid, "comm"))?.unwrap_or_default();
        if let Some(name) = NAMES.iter().find(|name| **name == comm.trim_end())
            && let Some(cgroup) =
                ok_unless_exhausted(root.process_cgroup(&pid.to_string()).map_err(Into::into))?
        {
            found.push(((*name).to_owned(), cgroup));
        }
    }
    Ok(found)
}
