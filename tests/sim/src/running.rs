//! The handles through which the simulation inspects a running manager.

use std::sync::Arc;

use keyhole_manager::raft::RaftHandle;
use keyhole_manager::store::Store;

#[derive(Clone)]
pub(crate) struct RunningManager {
    pub(crate) replica: RaftHandle,
    pub(crate) store: Arc<Store>,
}
