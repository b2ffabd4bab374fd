//! The settings of a node, and how it starts.
//!
//! The CLI calls [`run`] in the first process, which becomes the supervisor. The supervisor then
//! starts a second process, the worker. In this process, the CLI calls
//! [`worker::run`](crate::worker::run).

use std::io;
use std::os::fd::RawFd;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::kernel::cgroups::{CgroupError, CgroupRoot};
use crate::process::keeper;
use crate::process::supervisor::{self, SupervisorConfig, SupervisorError};
use crate::serve::caller::{CallerResolver, IdentitySource};
use crate::serve::requirements::{self, RequirementError};

/// The settings of a node. They contain no secret, because the join token is in a separate file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeConfig {
    /// The directory for the node's identity, its tasks and its audit log.
    pub data_dir: PathBuf,
    /// The mount point where tasks find their files.
    pub mount: PathBuf,
    /// The socket for `keyhole run` and `keyhole task`.
    pub control_socket: PathBuf,
    /// The addresses (`HOST:PORT`) of managers.
    pub join: Vec<String>,
    /// The file with the join token. The node needs this file only to join a cluster.
    pub token_file: Option<PathBuf>,
    /// The name of this machine in the cluster. The default is the kernel's host name.
    pub hostname: Option<String>,
    /// The parent of the cgroups for `keyhole run`, relative to the root of the cgroup2 hierarchy.
    pub cgroup_parent: PathBuf,
    /// Whether `cgroup_parent` may be a cgroup in which a non-root user can move processes.
    pub allow_delegated_parent: bool,
    /// Whether all tasks run in the same namespaces as the node, for example in its container.
    #[serde(default)]
    pub own_namespaces: bool,
    /// The SELinux label of all files. `None` for the default, if the policy has that.
    #[serde(default)]
    pub selinux_context: Option<String>,
    /// How long after a task's end another task of its service can start without a manager.
    #[serde(default)]
    pub offline_grace: Duration,
    /// The least CPU weight of the node's pod or cgroup, on the scale of cgroup v2.
    #[serde(default)]
    pub min_cpu_weight: Option<u32>,
    /// How the node finds the cgroup of a caller.
    pub identity: IdentitySource,
    /// The socket for container engines, which is a volume plugin. `None` if there is none.
    pub volume_plugin: Option<PathBuf>,
    /// The address (`HOST:PORT`) for metrics and health checks, if any.
    pub metrics: Option<String>,
    /// `None` outside Kubernetes. In Kubernetes, `token_file` holds the token of the node's service
    /// account.
    #[serde(default)]
    pub kubernetes: Option<KubernetesPaths>,
}

/// The paths that a node shares with Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesPaths {
    /// The directory with the files of the cluster's ConfigMap.
    pub config_map: PathBuf,
    /// The socket of the CSI driver, in the kubelet's directory `plugins_registry`.
    pub csi_socket: PathBuf,
}

impl KubernetesPaths {
    pub(crate) fn root_ca(&self) -> PathBuf {
        self.config_map.join("ca.crt")
    }

    pub(crate) fn cluster_id(&self) -> PathBuf {
        self.config_map.join("cluster")
    }
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            data_dir: "/var/lib/keyhole/node".into(),
            mount: "/run/secrets".into(),
            control_socket: "/run/keyhole/node.sock".into(),
            join: Vec::new(),
            token_file: None,
            hostname: None,
            cgroup_parent: "keyhole".into(),
            allow_delegated_parent: false,
            own_namespaces: false,
            selinux_context: None,
            offline_grace: Duration::from_secs(3600),
            min_cpu_weight: None,
            identity: IdentitySource::Auto,
            volume_plugin: None,
            metrics: None,
            kubernetes: None,
        }
    }
}

/// Why a node stopped.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The machine does not meet a requirement.
    #[error(transparent)]
    Requirement(#[from] RequirementError),
    /// There is no cgroup v2 hierarchy.
    #[error(transparent)]
    Cgroups(#[from] CgroupError),
    #[error("cannot resolve {}: {source}", .path.display())]
    Path { path: PathBuf, source: io::Error },
    #[error("cannot pass the settings to the worker: {0}")]
    Settings(#[from] serde_json::Error),
    #[error("the process that preserves the node's mount across restarts failed: {0}")]
    Keeper(io::Error),
    /// The supervisor exited with an error.
    #[error(transparent)]
    Supervisor(#[from] SupervisorError),
}

/// Runs a node until SIGTERM or SIGINT. This is the command `keyhole node run`. Must be called on
/// the main thread of a process without other threads.
///
/// `worker` makes the command that starts a worker: `keyhole node worker --config-fd N`. N is the
/// argument of `worker`: the number of the descriptor with the settings. This command must call
/// [`worker::run`](crate::worker::run).
pub fn run(
    config: NodeConfig,
    worker: impl Fn(RawFd) -> Command + 'static,
) -> Result<(), NodeError> {
    requirements::check()?;
    if config.kubernetes.is_some() && !keeper::has_keeper() {
        let socket = config.control_socket.with_extension("keeper.sock");
        let is_clean = keeper::run(&socket, &config.data_dir.join("lock"), &config.mount)
            .map_err(NodeError::Keeper)?;
        return if is_clean { Ok(()) } else { Err(SupervisorError::WorkerFatal.into()) };
    }
    let cgroups = CgroupRoot::find()?;
    match (config.own_namespaces, &config.kubernetes) {
        (true, _) => {}
        (false, Some(_)) => requirements::check_pod_namespaces()?,
        (false, None) => requirements::check_namespaces()?,
    }
    requirements::check_identity(&CallerResolver::new(Arc::new(cgroups), config.identity))?;
    let config = config.absolute()?;
    supervisor::run(SupervisorConfig {
        mount_point: config.mount.clone(),
        control_socket: config.control_socket.clone(),
        volume_plugin: config.volume_plugin.clone(),
        own_namespaces: config.own_namespaces,
        selinux_context: config.selinux_context.clone(),
        worker: Box::new(worker),
        app: serde_json::to_value(&config)?,
    })?;
    Ok(())
}

impl NodeConfig {
    /// Makes all paths absolute, because the supervisor changes its working directory.
    fn absolute(mut self) -> Result<Self, NodeError> {
        let mut paths = vec![&mut self.data_dir, &mut self.mount, &mut self.control_socket];
        paths.extend(&mut self.token_file);
        paths.extend(&mut self.volume_plugin);
        if let Some(kubernetes) = &mut self.kubernetes {
            paths.extend([&mut kubernetes.config_map, &mut kubernetes.csi_socket]);
        }
        for path in paths {
            let absolute = std::path::absolute(&*path);
            *path = absolute.map_err(|source| NodeError::Path { path: path.clone(), source })?;
        }
        Ok(self)
    }

    /// The name of this machine in the cluster.
    pub(crate) fn hostname(&self) -> String {
        self.hostname
            .clone()
            .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_reach_the_worker_as_they_were_given() {
        let config = NodeConfig {
            data_dir: "data".into(),
            token_file: Some("token".into()),
            join: vec!["m:4242".to_owned()],
            ..NodeConfig::default()
        };
        let config = config.absolute().unwrap();
        assert!(config.data_dir.is_absolute() && config.token_file.as_ref().unwrap().is_absolute());
        let text = serde_json::to_string(&config).unwrap();
        assert_eq!(serde_json::from_str::<NodeConfig>(&text).unwrap(), config);
    }
}
