//! Derives from a cgroup which unit or container a task's program belongs to.
//!
//! Invariant: paths are read from the root down, so a workload cannot pose as another by creating
//! cgroups.

use keyhole_view::cgroup::{CgroupPath, Runtime, identify};
use serde::{Deserialize, Serialize};

use crate::kernel::cgroups::CgroupRoot;
use crate::memory::registry::{RegisteredCgroup, Task, TaskKind};

const CONTAINER_ID_LEN: usize = 64;

/// What runs a program.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Workload {
    /// A systemd service, by name.
    Unit(String),
    /// A container of Docker, by id.
    Docker(String),
    /// A container of Podman, by id.
    Podman(String),
    /// A pod, as `NAMESPACE/NAME`.
    Pod(String),
    /// Nothing that the node knows.
    Process,
}

impl Workload {
    /// Finds the workload that a task's program belongs to. A volume does not identify its
    /// container, so `cgroup` is that of the program.
    pub fn identify(root: &CgroupRoot, task: &Task, cgroup: Option<&str>) -> Self {
        let found = match &task.kind {
            TaskKind::Pod(_, pod) => Some(Self::Pod(pod.to_string())),
            TaskKind::Volume(_) => cgroup.and_then(container),
            TaskKind::Cgroup(registered) => root
                .cgroup_of(&registered.path)
                .ok()
                .and_then(|path| from_cgroup(registered, &path)),
        };
        found.unwrap_or(Self::Process)
    }
}

/// The system service that a cgroup is in.
pub fn service_unit(path: &CgroupPath) -> Option<String> {
    match identify(path) {
        Ok(Some(Runtime::Unit { name })) if name.ends_with(".service") => Some(name),
        _ => None,
    }
}

fn from_cgroup(registered: &RegisteredCgroup, path: &CgroupPath) -> Option<Workload> {
    let unit_cgroup = if registered.own { registered.path.parent()? } else { &registered.path };
    let unit = service_unit(path).filter(|name| unit_cgroup.ends_with(name)).map(Workload::Unit);
    if registered.own {
        // `keyhole run` in a shell of `ssh.service` does not make the task that unit.
        let is_alone =
            std::fs::read(unit_cgroup.join("cgroup.procs")).is_ok_and(|pids| pids.is_empty());
        return if is_alone { unit } else { None };
    }
    match identify(path) {
        Ok(Some(Runtime::Pod { pod, .. })) => Some(Workload::Pod(pod)),
        _ => unit.or_else(|| container(path.as_str())),
    }
}

/// The id is in the path, whatever the engine's cgroup driver and `--cgroup-parent` are. Returns
/// `None` for the container of another engine, such as `nerdctl-ID.scope`.
fn container(cgroup: &str) -> Option<Workload> {
    let (component, id) = cgroup.split('/').find_map(|component| {
        let mut numbers = component.split(|c: char| !c.is_ascii_hexdigit());
        Some((component, numbers.find(|hex| hex.len() == CONTAINER_ID_LEN)?))
    })?;
    if component.starts_with("libpod-") {
        Some(Workload::Podman(id.to_owned()))
    } else if component == id || component.starts_with("docker-") {
        Some(Workload::Docker(id.to_owned()))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_cannot_pose_as_another() {
        let [own, other] = ["a", "b"].map(|digit| digit.repeat(CONTAINER_ID_LEN));
        let nested = format!("/system.slice/docker-{own}.scope/libpod-{other}");
        assert_eq!(container(&nested), Some(Workload::Docker(own.clone())));
        let quadlet = format!("/system.slice/web.service/libpod-payload-{own}");
        assert_eq!(container(&quadlet), Some(Workload::Podman(own)));
    }

    #[test]
    fn the_container_of_another_engine_is_not_dockers() {
        let id = "a".repeat(CONTAINER_ID_LEN);
        assert_eq!(container(&format!("/custom/{id}")), Some(Workload::Docker(id.clone())));
        assert_eq!(container(&format!("/system.slice/nerdctl-{id}.scope/docker/{id}")), None);
    }
}
