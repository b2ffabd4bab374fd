//! Queries systemd and the container engines about workloads, each at most once per survey.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use keyhole_domain::{SHORT_ID_LEN, Verdict};
use keyhole_proto::v1::{Platform, ReplicaHealth};

use super::docker_clients::DockerClient;
use crate::evidence::exits::{Exit, Run};
use crate::evidence::workload::{Workload, service_unit};
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::docker_engines;
use crate::kernel::engine::{self, Container};
use crate::kernel::processes::{self, ProcessStat};
use crate::kernel::systemd::{self, UnitState};

const DOCKER_SOCKET: &str = "/run/docker.sock";
const PODMAN_SOCKET: &str = "/run/podman/podman.sock";
/// This directory exists if systemd runs the machine; see sd_booted(3).
const SYSTEMD_MARKER: &str = "/run/systemd/system";

const NO_SYSTEMD_ANSWER: &str = "systemd is not responding";
const NO_ENGINE_ANSWER: &str = "its container engine is not responding";
const NO_DOCKER_SOCKET: &str = "the node finds no Docker engine that answers at a Unix socket";
const NOT_IN_DOCKER: &str = "no Docker engine that the node can reach knows this container";

/// A workload's state according to its platform.
#[derive(Debug, Clone)]
pub(super) enum WorkloadState {
    Unit(UnitState),
    Container(Box<Container>),
    /// The platform does not know the workload.
    Removed,
    /// The platform cannot be asked, for this reason.
    Unresponsive(&'static str),
    /// There is no platform to ask.
    NoPlatform,
}

/// What a workload's state means for a run.
#[derive(Debug, Clone)]
pub(super) struct RunStatus {
    pub(super) name: String,
    pub(super) platform: Platform,
    pub(super) health: ReplicaHealth,
    pub(super) detail: Option<String>,
    /// Whether `health` rests on a check of the application.
    pub(super) is_checked: bool,
}

#[derive(Debug, Default)]
pub(super) struct Platforms {
    plugin: Option<PathBuf>,
    docker_sockets: Option<Vec<PathBuf>>,
    /// By pid.
    docker_clients: Option<BTreeMap<u32, DockerClient>>,
    /// The sockets that have timed out.
    hung: BTreeSet<PathBuf>,
    cache: BTreeMap<Workload, WorkloadState>,
}

impl WorkloadState {
    /// The platform's explanation, if the workload has stopped.
    pub(super) fn down_reason(&self) -> Option<String> {
        match self {
            Self::Unit(unit) if unit.is_down() => Some(unit.describe()),
            Self::Container(container) if container.is_down() => {
                Some(format!("exit code {}", container.state.exit_code))
            }
            _ => None,
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        matches!(self, Self::Unit(unit) if unit.text("ActiveState") == "deactivating")
    }

    /// Whether a workload that does not run has no need to: it is gone, or starts on demand.
    pub(super) fn needs_no_start(&self) -> bool {
        match self {
            Self::Unit(unit) => unit.is_idle(),
            _ => matches!(self, Self::Removed),
        }
    }

    /// Whether a restart policy starts the workload again after any exit.
    pub(super) fn always_restarts(&self) -> bool {
        match self {
            Self::Unit(unit) => unit.text("Restart") == "always",
            Self::Container(container) => container.is_swarm_task() || container.always_restarts(),
            _ => false,
        }
    }

    pub(super) fn status(&self, run: &Run) -> RunStatus {
        let (name, platform) = self.name_and_platform(run);
        let (health, detail) = match self {
            Self::Unit(unit) => (unit_health(unit), unit.describe()),
            Self::Container(container) => container_health(container),
            Self::Unresponsive(reason) => (ReplicaHealth::Unknown, (*reason).to_owned()),
            Self::Removed if matches!(run.workload, Workload::Docker(_)) => {
                (ReplicaHealth::Unknown, NOT_IN_DOCKER.to_owned())
            }
            Self::Removed | Self::NoPlatform => (ReplicaHealth::Healthy, String::new()),
        };
        RunStatus {
            name,
            platform,
            health,
            detail: (health != ReplicaHealth::Healthy).then_some(detail),
            is_checked: matches!(self, Self::Container(container) if container.has_health_check()),
        }
    }

    fn name_and_platform(&self, run: &Run) -> (String, Platform) {
        let short = |id: &str| id.chars().take(SHORT_ID_LEN).collect();
        match (self, &run.workload) {
            (Self::Unit(unit), Workload::Unit(name)) if unit.is_job() => {
                (name.clone(), Platform::Job)
            }
            (Self::Unit(_) | Self::Unresponsive(_), Workload::Unit(name)) => {
                (name.clone(), Platform::Unit)
            }
            // The name identifies a replica, so it must not change when Podman's socket comes or
            // goes.
            (Self::Container(container), Workload::Podman(id)) => {
                (short(id), container_platform(container))
            }
            (Self::Container(container), _) => {
                (container.name().to_owned(), container_platform(container))
            }
            (_, Workload::Docker(id)) | (Self::Unresponsive(_), Workload::Podman(id)) => {
                (short(id), Platform::Container)
            }
            (Self::NoPlatform | Self::Removed, Workload::Podman(id)) => {
                (short(id), Platform::Supervised)
            }
            // The managers ask Kubernetes.
            (_, Workload::Pod(name)) => (name.clone(), Platform::Supervised),
            _ => (format!("{}, pid {},", run.program, run.process.pid), Platform::Process),
        }
    }
}

fn container_platform(container: &Container) -> Platform {
    if container.is_swarm_task() {
        Platform::Supervised
    } else if container.is_one_off() {
        Platform::Job
    } else {
        Platform::Container
    }
}

fn unit_health(unit: &UnitState) -> ReplicaHealth {
    match unit.text("ActiveState") {
        "active" => ReplicaHealth::Healthy,
        "activating" if unit.is_job() => ReplicaHealth::Healthy,
        "activating" => ReplicaHealth::Starting,
        _ => ReplicaHealth::Unknown,
    }
}

fn container_health(container: &Container) -> (ReplicaHealth, String) {
    if container.state.status != "running" {
        return (ReplicaHealth::Unknown, container.state.status.clone());
    }
    let check = container.state.health.clone().unwrap_or_default();
    let (health, detail) = match check.status.as_str() {
        "starting" => (ReplicaHealth::Starting, "its health check has not passed yet"),
        // `docker pause` sets this state, which lasts until the next check.
        "unhealthy" if check.failing_streak == 0 => {
            (ReplicaHealth::Unknown, "it has not been checked since it was paused")
        }
        "unhealthy" => (ReplicaHealth::Unhealthy, "its health check fails"),
        _ => {
            if check.failing_streak > 0 {
                (ReplicaHealth::Unknown, "its last health check failed")
            } else {
                (ReplicaHealth::Healthy, "")
            }
        }
    };
    (health, detail.to_owned())
}

impl Platforms {
    pub(super) fn new(plugin: Option<PathBuf>) -> Self {
        Self { plugin, ..Self::default() }
    }

    /// Loads the state of these units into the cache. One call of `systemctl` for many units is far
    /// cheaper than one for each.
    pub(super) fn load_units(&mut self, names: &[&str]) {
        let states = Path::new(SYSTEMD_MARKER).exists().then(|| systemd::show(names));
        for name in names {
            let state = match &states {
                None => WorkloadState::NoPlatform,
                Some(Ok(states)) => {
                    states.get(*name).cloned().map_or(WorkloadState::Removed, WorkloadState::Unit)
                }
                Some(Err(_)) => WorkloadState::Unresponsive(NO_SYSTEMD_ANSWER),
            };
            self.cache.insert(Workload::Unit((*name).to_owned()), state);
        }
    }

    /// Makes the next queries ask the platforms again.
    pub(super) fn forget_states(&mut self) {
        self.cache.clear();
    }

    pub(super) fn query(&mut self, workload: &Workload) -> WorkloadState {
        if let Some(state) = self.cache.get(workload) {
            return state.clone();
        }
        match workload {
            Workload::Unit(name) => self.load_units(&[name]),
            Workload::Docker(id) | Workload::Podman(id) => {
                let state = self.inspect(workload, id);
                self.cache.insert(workload.clone(), state);
            }
            Workload::Pod(_) | Workload::Process => {}
        }
        self.cache.get(workload).cloned().unwrap_or(WorkloadState::NoPlatform)
    }

    pub(super) fn unit(&mut self, name: &str) -> Option<UnitState> {
        match self.query(&Workload::Unit(name.to_owned())) {
            WorkloadState::Unit(unit) => Some(unit),
            _ => None,
        }
    }

    /// Whether somebody has asked Docker to stop the container of this exit.
    pub(super) fn was_container_stopped(&mut self, id: &str, exit: &Exit) -> Verdict {
        let stop_signal = match self.query(&exit.run.workload) {
            WorkloadState::Container(container) => Some(container.stop_signal()),
            _ => None,
        };
        self.sockets(&exit.run.workload)
            .iter()
            .filter(|socket| !self.hung.contains(*socket))
            .filter_map(|socket| {
                engine::was_stopped(socket, id, stop_signal, exit.started_at, exit.at).ok()
            })
            .find(|verdict| *verdict != Verdict::Unknown)
            .unwrap_or(Verdict::Unknown)
    }

    /// The unit that runs a container. Its main process is Podman's monitor, or a client that names
    /// the container.
    pub(super) fn unit_of_container(&mut self, root: &CgroupRoot, run: &Run) -> Option<Workload> {
        let candidates: Vec<u32> = match run.workload {
            Workload::Podman(_) => vec![ProcessStat::read(run.process.pid).ok()?.parent],
            Workload::Docker(_) => self.clients_of(run)?,
            _ => return None,
        };
        candidates.into_iter().find_map(|pid| {
            let unit = Workload::Unit(service_unit(&root.process_cgroup(&pid.to_string()).ok()?)?);
            match self.query(&unit) {
                WorkloadState::Unit(state) if state.number("MainPID") == u64::from(pid) => {
                    Some(unit)
                }
                _ => None,
            }
        })
    }

    fn clients_of(&mut self, run: &Run) -> Option<Vec<u32>> {
        let WorkloadState::Container(container) = self.query(&run.workload) else { return None };
        let sockets = self.sockets(&run.workload);
        let clients = self.docker_clients.get_or_insert_with(|| {
            let pids = processes::all().unwrap_or_default().into_iter();
            pids.filter_map(|pid| Some((pid, DockerClient::inspect(pid, &sockets)?))).collect()
        });
        let own = clients.iter().filter(|(_, client)| client.runs(&container, &run.service));
        Some(own.map(|(pid, _)| *pid).collect())
    }

    fn inspect(&mut self, workload: &Workload, id: &str) -> WorkloadState {
        // Podman works without a socket, but Docker does not.
        let mut state = match workload {
            Workload::Podman(_) => WorkloadState::NoPlatform,
            _ => WorkloadState::Unresponsive(NO_DOCKER_SOCKET),
        };
        let sockets = self.sockets(workload);
        for socket in &sockets {
            if self.hung.contains(socket) || !socket.exists() {
                continue;
            }
            match Container::inspect(socket, id) {
                Ok(container) => return WorkloadState::Container(container.into()),
                Err(error) if error.kind() == ErrorKind::NotFound => state = WorkloadState::Removed,
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                Err(error) => {
                    tracing::debug!(
                        %error, socket = %socket.display(),
                        "a container engine is not responding"
                    );
                    self.hung.insert(socket.clone());
                }
            }
        }
        if sockets.iter().any(|socket| self.hung.contains(socket)) {
            WorkloadState::Unresponsive(NO_ENGINE_ANSWER)
        } else {
            state
        }
    }

    fn sockets(&mut self, workload: &Workload) -> Vec<PathBuf> {
        if matches!(workload, Workload::Podman(_)) {
            return vec![PODMAN_SOCKET.into()];
        }
        self.docker_sockets
            .get_or_insert_with(|| match &self.plugin {
                Some(plugin) => docker_engines::using_plugin(plugin).into_values().collect(),
                None => vec![DOCKER_SOCKET.into()],
            })
            .clone()
    }
}
