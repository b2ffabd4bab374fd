//! Managers and nodes as a cluster: membership, high availability and limits.

mod autoscaling;
mod cloned_machines;
mod failover;
mod limits;
pub(crate) mod linearizability;
mod load;
mod managers;
mod membership;
mod moved_managers;
mod old_disks;
mod ordinary_month;
mod restarts;
mod unhealthy_managers;
