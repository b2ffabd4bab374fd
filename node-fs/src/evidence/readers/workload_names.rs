//! Finds the unit or container that a task is, so that an operator knows what to reload.
//!
//! Invariant: a name is only for display, and an unresponsive engine costs only a short delay.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::SHORT_ID_LEN;
use keyhole_view::cgroup::CgroupPath;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::evidence::workload::Workload;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::{docker_engines, engine};
use crate::memory::registry::Task;

/// A manager may wait only 800 ms for the whole answer.
const ENGINE_TIMEOUT: Duration = Duration::from_millis(200);
/// The engines are asked at most this often.
const LIST_LIFETIME: Duration = Duration::from_secs(2);

/// Names the workloads of tasks.
#[derive(Debug)]
pub struct WorkloadNames {
    pub(super) cgroups: Arc<CgroupRoot>,
    plugin: Option<PathBuf>,
    containers: Mutex<ContainerNames>,
}

#[derive(Debug, Default)]
struct ContainerNames {
    listed: Option<Instant>,
    /// By the container's id.
    names: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    id: String,
    names: Vec<String>,
}

impl WorkloadNames {
    /// `plugin` is the socket of the volume plugin, by which the node recognises its Docker
    /// engines.
    pub fn new(cgroups: Arc<CgroupRoot>, plugin: Option<PathBuf>) -> Self {
        Self { cgroups, plugin, containers: Mutex::default() }
    }

    /// The systemd unit that the task is.
    pub(super) fn unit(&self, task: &Task) -> Option<String> {
        match Workload::identify(&self.cgroups, task, None) {
            Workload::Unit(name) => Some(name),
            _ => None,
        }
    }

    /// The name of the task's container, or else its short id. A volume does not identify its
    /// container, so it is taken from `process`, or else from the cgroup `reader`.
    pub(super) fn container(
        &self,
        task: &Task,
        process: Option<u32>,
        reader: Option<&str>,
    ) -> Option<String> {
        let cgroup = process.and_then(|pid| self.cgroups.process_cgroup(&pid.to_string()).ok());
        let cgroup = cgroup.as_ref().map(CgroupPath::as_str).or(reader);
        let (Workload::Docker(id) | Workload::Podman(id)) =
            Workload::identify(&self.cgroups, task, cgroup)
        else {
            return None;
        };
        Some(self.docker_name(&id).unwrap_or_else(|| id[..SHORT_ID_LEN].to_owned()))
    }

    /// Whether the container with this cgroup has exited.
    pub(super) fn has_exited(&self, container: &str) -> bool {
        let events =
            self.cgroups.path().join(container.trim_start_matches('/')).join("cgroup.events");
        !std::fs::read_to_string(events).is_ok_and(|events| events.contains("populated 1"))
    }

    fn docker_name(&self, id: &str) -> Option<String> {
        let plugin = self.plugin.as_ref()?;
        let mut containers = self.containers.lock();
        if containers.listed.is_none_or(|listed| listed.elapsed() >= LIST_LIFETIME) {
            containers.names = docker_engines::using_plugin(plugin)
                .into_values()
                .filter_map(|socket| list_containers(&socket).ok())
                .flatten()
                .filter_map(|Container { id, names }| {
                    Some((id, names.first()?.trim_start_matches('/').to_owned()))
                })
                .collect();
            containers.listed = Some(Instant::now());
        }
        containers.names.get(id).cloned()
    }
}

fn list_containers(socket: &Path) -> io::Result<Vec<Container>> {
    Ok(serde_json::from_str(&engine::call(socket, "GET /containers/json", ENGINE_TIMEOUT)?)?)
}
