//! The cgroup rules: which task a caller belongs to, which workload a path identifies, and which
//! cgroups may become tasks.
//!
//! Invariant: a caller is identified by the *id* of its cgroup ([`nearest_task`]), never by a name. A
//! workload can choose the names in `/proc/PID/cgroup`, so these names are only hints.

mod adopt;
mod path;
mod runtime;

pub use adopt::{AdoptError, Adoption, check_adoption};
pub use path::{CgroupError, CgroupId, CgroupPath, nearest_task};
pub use runtime::{IdentifyError, Runtime, identify};
