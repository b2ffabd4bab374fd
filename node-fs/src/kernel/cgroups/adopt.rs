//! Collects the facts about a cgroup that is to become a task. The rules in the crate
//! `keyhole-view` then decide whether this is allowed.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use keyhole_domain::TaskId;
use keyhole_view::cgroup::{self, CgroupId, CgroupPath};

use super::{CgroupError, CgroupRoot};
use crate::kernel::exhaustion::ok_unless_exhausted;

/// The kernel's overflow uid. The rules need the uid of a user who may move processes. If a group
/// or all users may move processes, this uid stands for them.
const NOBODY: u32 = 65_534;

/// Why a cgroup cannot become a task.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    /// The rules do not allow this cgroup as a task.
    #[error(transparent)]
    Refused(#[from] cgroup::AdoptError),
    /// The cgroup cannot be used.
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
}

/// An existing cgroup that may become a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptedCgroup {
    /// The directory of the cgroup, without symbolic links.
    pub directory: PathBuf,
    /// The path of the cgroup below the root of the hierarchy.
    pub path: CgroupPath,
    /// The id of the cgroup. Another cgroup may take the same path later, so compare the id when
    /// you open the path again.
    pub id: CgroupId,
}

impl CgroupRoot {
    /// Checks that the cgroup at `directory` may become a task beside the existing `tasks`. The
    /// cgroup must also contain none of `runtimes`. These are container runtimes and service
    /// managers: their names, and the cgroups of their own processes.
    pub fn adopt(
        &self,
        directory: &Path,
        tasks: &[(TaskId, CgroupId)],
        runtimes: &[(String, CgroupPath)],
        allow_delegated: bool,
    ) -> Result<AdoptedCgroup, AdoptError> {
        let directory = directory.canonicalize().map_err(CgroupError::system("open", directory))?;
        let id = self.id_of(&directory)?;
        let path = self.cgroup_of(&directory)?;
        check(self, &path, id, tasks, runtimes, allow_delegated)?;
        Ok(AdoptedCgroup { directory, path, id })
    }
}

/// Applies the rules to `cgroup`, which may not exist yet. `lowest` is the id of `cgroup` if it
/// exists, and otherwise the id of its parent.
pub(super) fn check(
    root: &CgroupRoot,
    cgroup: &CgroupPath,
    lowest: CgroupId,
    tasks: &[(TaskId, CgroupId)],
    runtimes: &[(String, CgroupPath)],
    allow_delegated: bool,
) -> Result<(), AdoptError> {
    // The supervisor may be in another cgroup than this worker. Both cgroups belong to the node.
    let supervisor = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().to_string());
    let mut node = vec![root.process_cgroup("self")?];
    if let Some(pid) = supervisor {
        node.extend(existing(root, root.process_cgroup(&pid))?);
    }
    let mut inside = Vec::new();
    for (task, id) in tasks {
        let path = existing(root, root.path_of(*id))?;
        inside.extend(path.and_then(|path| Some((*task, root.cgroup_of(&path).ok()?))));
    }
    let facts = cgroup::Adoption {
        cgroup,
        node: &node,
        runtimes,
        tasks: &inside,
        delegated: &delegated(root, lowest)?,
        allow_delegated,
    };
    Ok(cgroup::check_adoption(&facts)?)
}

/// Looks at this cgroup and its ancestors, without the root cgroup. Returns each of them in which a
/// non-root user may move processes, with the user's id.
fn delegated(root: &CgroupRoot, id: CgroupId) -> Result<Vec<(CgroupPath, u32)>, CgroupError> {
    let mut delegated = Vec::new();
    let lineage = root.lineage(id).map_err(CgroupError::system("find", root.path()))?;
    for ancestor in lineage.iter() {
        let Some(directory) = existing(root, root.path_of(*ancestor))? else { continue };
        let procs = directory.join("cgroup.procs");
        let metadata = std::fs::metadata(&procs)
            .map_err(CgroupError::system("read the metadata of", &procs))?;
        if let Some(uid) = non_root_writer(metadata.uid(), metadata.gid(), metadata.mode()) {
            delegated.push((root.cgroup_of(&directory)?, uid));
        }
    }
    Ok(delegated)
}

/// Turns a failed lookup into `None`, as its target may be gone. Running out of descriptors stays
/// an error, because the rules must not miss a fact.
fn existing<T>(
    root: &CgroupRoot,
    found: Result<T, impl Into<io::Error>>,
) -> Result<Option<T>, CgroupError> {
    ok_unless_exhausted(found.map_err(Into::into))
        .map_err(CgroupError::system("search", root.path()))
}

fn non_root_writer(uid: u32, gid: u32, mode: u32) -> Option<u32> {
    // The owner counts even without write permission, because an owner can change the permissions.
    if uid != 0 {
        Some(uid)
    } else {
        let others = mode & 0o002 != 0 || (gid != 0 && mode & 0o020 != 0);
        others.then_some(NOBODY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fact_that_cannot_be_read_for_lack_of_descriptors_is_not_left_out() {
        let root = CgroupRoot::find().unwrap();
        let found = |errno| existing(&root, Err::<(), _>(io::Error::from_raw_os_error(errno)));
        assert!(found(libc::ENOENT).unwrap().is_none());
        assert!(found(libc::EMFILE).is_err());
    }

    #[test]
    fn owner_and_mode_decide_who_may_write() {
        assert_eq!(non_root_writer(0, 0, 0o644), None);
        assert_eq!(non_root_writer(0, 0, 0o664), None);
        assert_eq!(non_root_writer(0, 5, 0o644), None);
        assert_eq!(non_root_writer(0, 5, 0o664), Some(NOBODY));
        assert_eq!(non_root_writer(1000, 0, 0o444), Some(1000));
        assert_eq!(non_root_writer(0, 0, 0o646), Some(NOBODY));
    }
}
