//! What the node observes and reports to the managers: who has read which version, which programs
//! have exited since, and how healthy the replicas are.
//!
//! The filesystem does not depend on this layer. It reports each open through
//! [`OnOpen`](crate::serve::fuse::OnOpen).

pub mod audit;
pub mod exits;
pub mod health;
pub mod main_processes;
pub mod members;
pub mod notifier;
pub mod reader_journal;
pub mod readers;
pub mod reload_history;
pub mod service_reads;
pub mod workload;
