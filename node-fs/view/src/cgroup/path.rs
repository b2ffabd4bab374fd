//! Parses cgroup paths, and finds a caller's task from its cgroup ids.
//!
//! Invariant: a [`CgroupPath`] is absolute and inside our cgroup namespace. It never ends with
//! ` (deleted)`, the kernel's mark for a removed cgroup.

use std::fmt;

use keyhole_domain::TaskId;

use crate::{Shard, SharedMap};

/// The id of a cgroup: the inode number of its directory in the cgroup2 filesystem. After a reboot,
/// another cgroup may have the same id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CgroupId(pub u64);

impl Shard for CgroupId {
    fn shard(&self) -> usize {
        // The kernel numbers cgroups and their files sequentially.
        (self.0 / 32) as usize & 0x3ff
    }
}

/// Returns the task of the nearest registered cgroup, if there is one. `ids` are the caller's
/// cgroup and its ancestors, nearest first.
pub fn nearest_task(ids: &[CgroupId], registered: &SharedMap<CgroupId, TaskId>) -> Option<TaskId> {
    ids.iter().find_map(|id| registered.get(id).copied())
}

/// A cgroup's path below the cgroup2 root. `/` is the root itself.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CgroupPath(String);

/// An invalid cgroup path. A caller with such a path belongs to no task.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CgroupError {
    #[error("{text:?} has no cgroup2 line (0::/path); is the cgroup2 hierarchy mounted?")]
    NoLine { text: String },
    #[error("{path:?} is outside the node's cgroup namespace; run the node in the host namespace")]
    OutsideNamespace { path: String },
    #[error("the cgroup {path:?} was removed")]
    Removed { path: String },
    #[error("{path:?} is not an absolute cgroup path")]
    Malformed { path: String },
}

fn truncate(text: &str) -> String {
    text.chars().take(200).collect()
}

fn is_invalid_component(name: &str) -> bool {
    name.is_empty() || name == "." || name.contains(['\n', '\0'])
}

impl CgroupPath {
    /// Reads the cgroup of a process from the whole text of its `/proc/PID/cgroup`. Lines about
    /// cgroup v1 hierarchies are ignored.
    pub fn from_proc(text: &str) -> Result<Self, CgroupError> {
        // A cgroup's name cannot contain a newline, so nobody can forge a line that begins with
        // `0::`.
        let path = text.lines().find_map(|line| line.strip_prefix("0::"));
        path.ok_or_else(|| CgroupError::NoLine { text: truncate(text) }).and_then(Self::new)
    }

    /// Validates a path. It must start with `/`, the cgroup2 root.
    pub fn new(path: &str) -> Result<Self, CgroupError> {
        // The kernel appends ` (deleted)` to the path of a removed cgroup. An existing cgroup whose
        // name ends like this is refused too.
        if path.ends_with(" (deleted)") {
            return Err(CgroupError::Removed { path: truncate(path) });
        }
        let Some(relative) = path.strip_prefix('/') else {
            return Err(CgroupError::Malformed { path: truncate(path) });
        };
        if relative.split('/').any(|part| part == "..") {
            return Err(CgroupError::OutsideNamespace { path: truncate(path) });
        }
        if !relative.is_empty() && relative.split('/').any(is_invalid_component) {
            return Err(CgroupError::Malformed { path: truncate(path) });
        }
        Ok(Self(path.to_owned()))
    }

    /// The path, beginning with `/`.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_root(&self) -> bool {
        self.0 == "/"
    }

    /// The names in the path, from the root down. The path of the root has no names.
    pub fn components(&self) -> impl Iterator<Item = &str> {
        self.0.split('/').filter(|part| !part.is_empty())
    }

    /// This cgroup and its ancestors, nearest first.
    pub fn ancestors(&self) -> impl Iterator<Item = &str> {
        let below_root = self.0.trim_end_matches('/');
        let ends = std::iter::once(below_root.len())
            .filter(|end| *end > 0)
            .chain(below_root.rmatch_indices('/').map(|(end, _)| end).filter(|end| *end > 0));
        ends.map(|end| &below_root[..end]).chain(["/"])
    }

    /// The cgroup of a systemd unit, given that of one of its commands. With `DelegateSubgroup=`, and
    /// for the control commands of a unit with `Delegate=`, systemd runs them one level below.
    pub fn of_unit(&self, unit: &str) -> Self {
        // systemd escapes a name that could collide with a file of the kernel, as in `_cpu.service`.
        let is_unit = |path: &str| {
            let name = path.rsplit('/').next().unwrap_or_default();
            name.trim_prefix('_') == unit
        };
        let found = self.ancestors().take(2).find(|path| is_unit(path));
        found.map_or_else(|| self.clone(), |path| Self(path.to_owned()))
    }

    /// Whether this is the cgroup of a system service. Only root can create one, because systemd
    /// delegates no slice.
    pub fn is_system_service(&self) -> bool {
        let mut below_slices = self.components().skip_while(|name| name.ends_with(".slice"));
        below_slices.next().is_some_and(|name| name.ends_with(".service"))
            && below_slices.next().is_none()
    }

    /// Whether `other` is this cgroup or below it.
    pub fn contains(&self, other: &Self) -> bool {
        let rest = other.0.strip_prefix(self.0.trim_end_matches('/'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Whether `other` is a strict descendant of this cgroup.
    pub fn is_ancestor_of(&self, other: &Self) -> bool {
        self != other && self.contains(other)
    }
}

impl fmt::Display for CgroupPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for CgroupPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> CgroupPath {
        CgroupPath::new(text).unwrap()
    }

    #[test]
    fn the_cgroup2_line_is_found_among_others() {
        let hybrid = "12:cpu,cpuacct:/a\n1:name=systemd:/b\n0::/system.slice/x.service\n";
        assert_eq!(CgroupPath::from_proc(hybrid), Ok(path("/system.slice/x.service")));
        assert_eq!(CgroupPath::from_proc("0::/\n"), Ok(path("/")));
        // This cgroup v1 line has `0::` only inside its path.
        assert!(CgroupPath::from_proc("1:name=x:/0::/a\n").is_err());
        assert!(CgroupPath::from_proc("").is_err());
    }

    #[test]
    fn invalid_paths_are_rejected() {
        for (text, word) in [
            ("0::/../x", "namespace"),
            ("0::/a/../../x", "namespace"),
            ("0::/a (deleted)", "removed"),
            ("0::a", "absolute"),
            ("0::", "absolute"),
            ("0:://a", "absolute"),
            ("0::/a/", "absolute"),
            ("0::/a/./b", "absolute"),
        ] {
            let error = CgroupPath::from_proc(text).unwrap_err().to_string();
            assert!(error.contains(word), "{text}: {error}");
        }
    }

    #[test]
    fn ancestors_are_nearest_first_and_end_at_the_root() {
        let all = |text| path(text).ancestors().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(all("/a/bb/c"), ["/a/bb/c", "/a/bb", "/a", "/"]);
        assert_eq!(all("/a"), ["/a", "/"]);
        assert_eq!(all("/"), ["/"]);
    }

    #[test]
    fn containing_is_by_component_not_by_prefix() {
        assert!(path("/a").contains(&path("/a/b")));
        assert!(path("/a").contains(&path("/a")));
        assert!(!path("/a").is_ancestor_of(&path("/a")));
        assert!(!path("/a").contains(&path("/ab")));
        assert!(!path("/a/b").contains(&path("/a")));
        assert!(path("/").contains(&path("/a")) && path("/").is_ancestor_of(&path("/a")));
        assert!(path("/").contains(&path("/")));
    }

    #[test]
    fn a_unit_is_the_cgroup_of_its_command_or_the_parent() {
        for (command, unit, expected) in [
            ("/system.slice/a.service", "a.service", "/system.slice/a.service"),
            ("/system.slice/a.service/.control", "a.service", "/system.slice/a.service"),
            ("/system.slice/_cpu.service/main", "cpu.service", "/system.slice/_cpu.service"),
            ("/a.service/system.slice/a.service", "a.service", "/a.service/system.slice/a.service"),
            ("/a.service/payload/other", "a.service", "/a.service/payload/other"),
        ] {
            assert_eq!(path(command).of_unit(unit), path(expected));
        }
    }

    #[test]
    fn a_user_cannot_make_a_cgroup_that_passes_for_a_system_service() {
        let manager = "/user.slice/user-1000.slice/user@1000.service";
        assert!(path(manager).is_system_service());
        for below in ["web.service", "system.slice/web.service", "user@0.service"] {
            assert!(!path(&format!("{manager}/{below}")).is_system_service(), "{below}");
        }
    }

    #[test]
    fn the_nearest_registered_cgroup_decides() {
        let outer = TaskId::from_entropy([1; 16]);
        let inner = TaskId::from_entropy([2; 16]);
        let registered = [(CgroupId(10), outer), (CgroupId(30), inner)].into_iter().collect();
        let ids = |ids: &[u64]| ids.iter().map(|id| CgroupId(*id)).collect::<Vec<_>>();
        assert_eq!(nearest_task(&ids(&[40, 30, 20, 10, 1]), &registered), Some(inner));
        assert_eq!(nearest_task(&ids(&[20, 10, 1]), &registered), Some(outer));
        assert_eq!(nearest_task(&ids(&[20, 1]), &registered), None);
        assert_eq!(nearest_task(&[], &registered), None);
    }
}
