//! What the node reports to a manager about the files that it has.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::{Assignment, Revision, ServiceName};

/// The assignment that a node serves, and the services in its offline cache.
#[derive(Debug, Clone)]
pub struct FilesReport {
    pub(super) assignment: Arc<Assignment>,
    pub(super) offline_services: BTreeSet<ServiceName>,
}

impl FilesReport {
    pub fn revision(&self) -> Revision {
        self.assignment.revision
    }

    /// The services that the node could start without a manager.
    pub fn services(&self) -> BTreeSet<&ServiceName> {
        let assigned = self.assignment.tasks.iter().map(|task| &task.service);
        assigned.chain(&self.offline_services).collect()
    }
}
