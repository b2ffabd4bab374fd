//! How clients follow the node of their machine.
//!
//! Invariant: on a machine that is a member of the cluster, a rotator changes nothing through a manager
//! that has not accepted the machine's node since the boot. A copy of a machine has the original's
//! credentials, and only its node is recognised as a copy (docs/decisions.md#rotator).

use std::fs;
use std::path::Path;

use keyhole_domain::manager_file;
use keyhole_proto::v1::ObjectRequest;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_terminal::failure::Failure;
use keyhole_wire::tls::LiveTls;
use tonic::Code;

use super::Context;
use crate::connection::{self, ManagerConnection};
use crate::options::host::NODE_SOCKET;

impl Context {
    /// Whether this rotator's machine may have a node that no manager has accepted yet.
    pub fn awaits_node(&self) -> bool {
        match self.followed_node() {
            Ok(node) => node.is_some() && self.manager_of_node().is_none(),
            Err(_) => true,
        }
    }

    /// The id of the node whose manager a rotator has to use.
    pub(super) fn followed_node(&self) -> Result<Option<String>, Failure> {
        if !self.is_rotator || self.bundle.managers_given {
            return Ok(None);
        }
        let mut path = manager_file::member_path(&self.node_socket);
        if !path.exists() && self.node_socket == Path::new(NODE_SOCKET) {
            path = manager_file::LASTING_MEMBER_FILE.into();
        }
        let reason = match fs::read_to_string(&path) {
            Ok(text) if text.ends_with('\n') => return Ok(self.entry(&text)),
            Ok(_) => "it is incomplete".to_owned(),
            Err(error) if path.exists() => error.to_string(),
            Err(_) => return Ok(None),
        };
        Err(Failure::new(format!(
            "cannot read {}: {reason}; the rotator waits, because the machine may be a copy; \
             restart the node, which repairs the file",
            path.display()
        )))
    }

    pub(super) fn manager_of_node(&self) -> Option<String> {
        self.entry(&fs::read_to_string(manager_file::path(&self.node_socket)).ok()?)
    }

    fn entry(&self, text: &str) -> Option<String> {
        manager_file::entry(text, &self.bundle.cluster).map(str::to_owned)
    }

    pub(super) async fn connect_through_node(
        &self,
        node: &str,
        tls: &LiveTls,
    ) -> Result<ManagerConnection, Failure> {
        let accepted = Vec::from_iter(self.manager_of_node());
        let errors = match connection::manager_over_tls(&accepted, tls).await {
            Ok(connection) => return Ok(connection),
            Err(errors) => errors,
        };
        // A node that was stopped before its removal never learns of that, so only a manager can tell.
        if let Ok(connection) = connection::manager_over_tls(&self.bundle.managers, tls).await {
            let mut manager = OperatorClient::new(connection.channel.clone());
            let found = manager.inspect_node(ObjectRequest { object: node.to_owned() }).await;
            if found.is_err_and(|status| status.code() == Code::NotFound) {
                return Ok(connection);
            }
        }
        if accepted.is_empty() {
            return Err(Failure::new(
                "no manager has accepted this machine's node since the boot, so the machine may be a \
                 copy, and its rotator waits; see 'keyhole node status'",
            ));
        }
        let advice =
            "; the rotator uses only the manager of this machine's node, see 'keyhole node status'";
        Err(self.no_manager_available(&errors, advice))
    }
}
