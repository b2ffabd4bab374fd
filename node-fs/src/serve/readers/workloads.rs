//! Finds the unit or container that a task is, so that an operator knows what to reload.
//!
//! Invariant: a name is only shown, and an engine that does not answer costs a short delay.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::SHORT_ID_LEN;
use keyhole_view::cgroup::{CgroupPath, Runtime, identify};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::docker_engines;
use crate::memory::registry::Task;

/// A manager waits 800 ms for the whole answer.
const ENGINE_TIMEOUT: Duration = Duration::from_millis(200);
/// The engines are asked at most this often.
const LIST_LIFETIME: Duration = Duration::from_secs(2);
const CONTAINER_ID_LEN: usize = 64;
const MAX_LIST_BYTES: u64 = 16 << 20;
/// Unlike an inspection, this list has no environment variables. HTTP/1.0 has no chunks.
const REQUEST: &[u8] = b"GET /containers/json HTTP/1.0\r\nHost: docker\r\n\r\n";

/// Names the workloads of tasks.
#[derive(Debug)]
pub struct Workloads {
    cgroups: Arc<CgroupRoot>,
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

impl Workloads {
    /// `plugin` is the socket of the volume plugin, by which the node recognises its Docker engines.
    pub fn new(cgroups: Arc<CgroupRoot>, plugin: Option<PathBuf>) -> Self {
        Self { cgroups, plugin, containers: Mutex::default() }
    }

    /// The systemd unit that the task is.
    pub(super) fn unit(&self, task: &Task) -> Option<String> {
        let cgroup = task.cgroup()?;
        let Runtime::Unit { name } =
            identify(&self.cgroups.cgroup_of(&cgroup.path).ok()?).ok()??
        else {
            return None;
        };
        // `keyhole run` in a shell of `ssh.service` does not make the task that unit.
        let is_alone = || {
            let others = std::fs::read(cgroup.path.with_file_name("cgroup.procs"));
            others.is_ok_and(|pids| pids.is_empty())
        };
        (!cgroup.own || is_alone()).then_some(name)
    }

    /// The name of the task's container, or else its short id. A volume does not tell its container, so
    /// that is the one of `process`, or else the one with the cgroup `reader`.
    pub(super) fn container(
        &self,
        task: &Task,
        process: Option<u32>,
        reader: Option<&str>,
    ) -> Option<String> {
        if task.pod().is_some() {
            return None;
        }
        let cgroup = match (task.cgroup(), process) {
            (Some(cgroup), _) => self.cgroups.cgroup_of(&cgroup.path).ok()?,
            (None, Some(pid)) => self.cgroups.of_process(&pid.to_string()).ok()?,
            (None, None) => CgroupPath::new(reader?).ok()?,
        };
        // The id is in the path, whatever the engine's cgroup driver and `--cgroup-parent` are.
        let mut words = cgroup.as_str().rsplit(|letter: char| !letter.is_ascii_hexdigit());
        let id = words.find(|word| word.len() == CONTAINER_ID_LEN)?;
        Some(self.docker_name(id).unwrap_or_else(|| id[..SHORT_ID_LEN].to_owned()))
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
            let engines = docker_engines::using_plugin(plugin).into_values();
            let running = engines.filter_map(|socket| list_containers(&socket).ok()).flatten();
            let named = running.filter_map(|Container { id, names }| {
                Some((id, names.first()?.trim_start_matches('/').to_owned()))
            });
            containers.names = named.collect();
            containers.listed = Some(Instant::now());
        }
        containers.names.get(id).cloned()
    }
}

fn list_containers(socket: &Path) -> io::Result<Vec<Container>> {
    use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

    // A blocking connect would wait for ever if a hung engine's queue is full.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let engine = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&engine, &SocketAddrUnix::new(socket)?)?;
    let mut engine = UnixStream::from(engine);
    engine.set_nonblocking(false)?;
    engine.set_read_timeout(Some(ENGINE_TIMEOUT))?;
    engine.write_all(REQUEST)?;
    let mut response = String::new();
    engine.take(MAX_LIST_BYTES).read_to_string(&mut response)?;
    let (_head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::InvalidData)?;
    Ok(serde_json::from_str(body)?)
}
