//! Who may open the files of a volume.
//!
//! A container engine requests a volume before the container exists. The volume's task therefore
//! has no cgroup, and access depends on the mount: a container has the volume at its own path.
//! Invariant: a process that sees only the host's paths may list a volume, but not open its files.
//! Examples are a shell on the host, and a container that mounts the host's `/`.

use std::path::Path;

use keyhole_domain::TaskId;

use crate::RESERVED_NAME_PREFIX;

/// A mount in the mount namespace of a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallerMount<'a> {
    /// The part of the filesystem that is mounted.
    pub root: &'a Path,
    /// The mount point, as the caller sees it.
    pub mount_point: &'a Path,
}

/// The task whose directory is mounted here for a container. The host's own mount does not count;
/// its last path component is the task's id.
///
/// An engine also mounts the volume below its directory for the container, for example during
/// `docker cp`. That mount propagates to every namespace that receives the host's mounts, and a
/// namespace created in the meantime keeps its copy. So the path decides, not the host's current
/// mount table.
pub fn task_for_container_mount(mount: CallerMount<'_>) -> Option<TaskId> {
    let name = mount.root.components().nth(1)?.as_os_str().to_str()?;
    let task: TaskId = name.strip_prefix(RESERVED_NAME_PREFIX)?.parse().ok()?;
    let is_host_mount = mount.mount_point.file_name()? == task.as_str()
        || mount.mount_point.iter().any(|dir| is_container_dir(dir.as_encoded_bytes()));
    (!is_host_mount).then_some(task)
}

/// Docker, containerd and Podman name a container's directory by 64 hex digits, with every storage driver.
fn is_container_dir(name: &[u8]) -> bool {
    name.len() == 64 && name.iter().all(u8::is_ascii_hexdigit)
}

/// The uid of the pod that a cgroup belongs to. The kubelet's mount paths do not identify the task,
/// so [`task_for_container_mount`] alone would admit the host, and every pod that mounts the host's directories.
///
/// The first pod in the path counts, because a container can create arbitrarily named child
/// cgroups.
pub fn pod_of_cgroup(path: &str) -> Option<String> {
    let mut below = path.split('/').skip_while(|part| !part.contains("kubepods"));
    below.find_map(|part| {
        // With the systemd driver, a pod is `kubepods-burstable-podUID.slice`, and its uid has underscores.
        let name = match part.strip_suffix(".slice") {
            Some(slice) => slice.rsplit('-').next()?,
            None => part,
        };
        Some(name.strip_prefix("pod")?.replace('_', "-"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cgroup_belongs_to_the_first_pod_in_its_path() {
        for row in include_str!("cgroup/samples.tsv").lines().filter(|line| !line.starts_with('#'))
        {
            let columns: Vec<&str> = row.split('\t').collect();
            let expected = columns[2].strip_prefix("pod ").and_then(|rest| rest.split(' ').next());
            if !columns[2].starts_with("REJECT") {
                assert_eq!(pod_of_cgroup(columns[1]).as_deref(), expected, "{row}");
            }
        }
        for path in [
            "/kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-poda_1.slice/cri-containerd-7.scope",
            "/kubepods/besteffort/poda-1/7/kubepods/podb-2/8",
        ] {
            assert_eq!(pod_of_cgroup(path).as_deref(), Some("a-1"), "{path}");
        }
        assert_eq!(pod_of_cgroup("/system.slice/podman.service"), None);
    }

    #[test]
    fn only_a_containers_own_mount_grants_access() {
        let task = TaskId::from_entropy([1; 16]);
        let root = format!("/{RESERVED_NAME_PREFIX}{task}");
        let mounted = |root: &str, at: &str| {
            task_for_container_mount(CallerMount {
                root: Path::new(root),
                mount_point: Path::new(at),
            })
        };
        assert_eq!(mounted(&root, "/run/secrets"), Some(task));
        assert_eq!(mounted(&format!("{root}/tls"), "/etc/tls"), Some(task), "a part of it");
        assert_eq!(mounted(&root, &format!("/run/keyhole/volumes/{task}")), None);
        assert_eq!(mounted(&root, &format!("/host/run/keyhole/volumes/{task}")), None);
        let copied = format!("/var/lib/docker/overlay2/{}/merged/run/secrets", "a1".repeat(32));
        assert_eq!(mounted(&root, &copied), None);
        assert_eq!(mounted(&root, &format!("/host{copied}")), None);
        for other in ["/", "/.keyhole.x", "/tls"] {
            assert_eq!(mounted(other, "/run/secrets"), None, "{other}");
        }
    }
}
