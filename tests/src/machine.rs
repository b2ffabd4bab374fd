//! One manager and one node, which are enough for most tests. The functions run operator commands
//! that many tests need.

use crate::cluster::Cluster;
use crate::node::{Node, NodeOptions};
use crate::probe::Probe;
use crate::wait;

/// A manager, and a node that has joined it. Rust drops the fields in this order, so the node stops
/// before the manager.
#[derive(Debug)]
pub struct Machine {
    pub node: Node,
    /// The manager.
    pub cluster: Cluster,
}

impl Machine {
    /// Starts a manager and a node.
    pub fn start() -> Self {
        Self::start_with(NodeOptions::default())
    }

    /// Starts a manager, and a node with these options.
    pub fn start_with(options: NodeOptions) -> Self {
        let cluster = Cluster::start();
        let node = cluster.node_with(options);
        Self { node, cluster }
    }

    /// `keyhole secret create`.
    #[track_caller]
    pub fn secret(&self, name: &str, value: impl AsRef<[u8]>) {
        self.cluster.ok_with(["secret", "create", name, "-"], value.as_ref());
    }

    /// `keyhole secret rotate --wait`: returns when the node shows the new value.
    #[track_caller]
    pub fn rotate(&self, name: &str, value: impl AsRef<[u8]>) {
        self.cluster.ok_with(["secret", "rotate", "--wait", name, "-"], value.as_ref());
    }

    /// `keyhole service create` with these grants.
    #[track_caller]
    pub fn service(&self, name: &str, grants: &[&str]) {
        let secrets = grants.iter().flat_map(|grant| ["--secret", grant]);
        self.cluster.ok(["service", "create", "--any-node", name].into_iter().chain(secrets));
    }

    /// `keyhole service update`. The command returns before the node has the change, so the test
    /// has to wait until the node shows it.
    #[track_caller]
    pub fn update(&self, name: &str, args: &[&str]) {
        self.cluster.ok(["service", "update", name].iter().chain(args));
    }

    /// Starts a probe as a new task of a service.
    #[track_caller]
    pub fn task(&self, service: &str) -> Probe {
        self.node.task(service)
    }

    /// Creates the secret `pw` with this value and the service `web` that grants it, and starts a
    /// task of `web`.
    #[track_caller]
    pub fn web(&self, value: impl AsRef<[u8]>) -> Probe {
        self.secret("pw", value);
        self.service("web", &["pw"]);
        self.task("web")
    }

    /// The path of a name below the mount, as text.
    pub fn secret_path(&self, name: &str) -> String {
        self.node.path(name).display().to_string()
    }

    /// Waits until the condition is true.
    #[track_caller]
    pub fn wait_until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        wait::until(what, || if condition() { Ok(()) } else { Err("it is not so".to_owned()) });
    }
}
