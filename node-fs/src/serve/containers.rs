//! Decides whether a process may open the files of a volume, and which container it is in.
//!
//! The rule is [`task_for_container_mount`]: the volume has to be mounted at a path of the container's own. For
//! the volume of a pod, the container also has to be in this pod. Invariant: an admission is cached
//! only for one combination of volume, mount namespace and cgroup.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use keyhole_domain::TaskId;
use keyhole_view::cgroup::CgroupId;
use keyhole_view::{CallerMount, pod_of_cgroup, task_for_container_mount};
use parking_lot::Mutex;

use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::exhaustion::{ok_unless_exhausted, retry_if_exhausted};
use crate::kernel::mountinfo;
use crate::serve::caller::CallerResolver;

/// The cache is cleared when it reaches this size.
const MAX_CACHED: usize = 8192;

/// The containers that use volumes.
#[derive(Debug)]
pub struct VolumeUsers {
    callers: Arc<CallerResolver>,
    cgroups: Arc<CgroupRoot>,
    /// The mount namespace of this node.
    namespace: Option<u64>,
    seen: Mutex<KnownContainers>,
}

#[derive(Debug, Default)]
struct KnownContainers {
    admitted: HashMap<(TaskId, u64, CgroupId), Arc<str>>,
    /// The last container that opened a file of each volume.
    last: HashMap<TaskId, Arc<str>>,
}

impl VolumeUsers {
    pub fn new(callers: Arc<CallerResolver>, cgroups: Arc<CgroupRoot>) -> Self {
        Self {
            callers,
            cgroups,
            namespace: mountinfo::namespace_id("self"),
            seen: Mutex::default(),
        }
    }

    /// Identifies callers outside volumes.
    pub fn callers(&self) -> &Arc<CallerResolver> {
        &self.callers
    }

    /// Checks that a thread may open this volume's files, and returns the cgroup path of its
    /// container. `pod` is the uid of the volume's pod, if any. As for [`CallerResolver::task_of`],
    /// the thread must be waiting for our reply, and the errors are the same.
    pub fn admit(
        &self,
        thread: u32,
        volume: TaskId,
        pod: Option<&str>,
    ) -> io::Result<Option<Arc<str>>> {
        let Some(cgroup) = self.callers.cgroup_of(thread)? else { return Ok(None) };
        let Some(namespace) =
            mountinfo::namespace_id(thread).filter(|other| Some(*other) != self.namespace)
        else {
            return Ok(None);
        };
        let key = (volume, namespace, cgroup);
        if let Some(container) = self.seen.lock().admitted.get(&key) {
            return Ok(Some(container.clone()));
        }
        let entries = retry_if_exhausted(|| mountinfo::read_for(thread));
        let entries = ok_unless_exhausted(entries)?.unwrap_or_default();
        let mounts = entries
            .iter()
            .map(|entry| CallerMount { root: &entry.root, mount_point: &entry.mount_point });
        if !mounts.into_iter().any(|mount| task_for_container_mount(mount) == Some(volume)) {
            return Ok(None);
        }
        let path = ok_unless_exhausted(retry_if_exhausted(|| self.cgroups.path_of(cgroup)))?;
        let path = path.as_deref().and_then(|path| path.strip_prefix(self.cgroups.path()).ok());
        let Some(path) = path else { return Ok(None) };
        let container: Arc<str> = Path::new("/").join(path).to_string_lossy().into();
        if pod.is_some_and(|pod| pod_of_cgroup(&container).as_deref() != Some(pod)) {
            return Ok(None);
        }
        let mut seen = self.seen.lock();
        if seen.admitted.len() >= MAX_CACHED {
            seen.admitted.clear();
        }
        seen.admitted.insert(key, container.clone());
        seen.last.insert(volume, container.clone());
        Ok(Some(container))
    }

    /// The cgroup of the container that last opened a file of this volume for the first time.
    pub fn last_container(&self, volume: TaskId) -> Option<Arc<str>> {
        self.seen.lock().last.get(&volume).cloned()
    }

    /// Forgets an ended volume.
    pub fn forget(&self, volume: TaskId) {
        let mut seen = self.seen.lock();
        seen.admitted.retain(|(task, ..), _| *task != volume);
        seen.last.remove(&volume);
    }
}
