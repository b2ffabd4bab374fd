//! Identifies a workload, such as a Docker container or a systemd unit, from its cgroup path.
//!
//! The result is only a hint, because everyone who may create cgroups can choose such a name.
//! Invariant: the path is read from the root down. So a workload cannot change its identity by
//! creating cgroups below its own.

use std::fmt;

use super::CgroupPath;

/// A workload, as its container runtime or service manager names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Runtime {
    Docker {
        /// The container's id: 64 hex digits.
        container: String,
    },
    /// A container in a Kubernetes pod.
    Pod {
        /// The pod's uid, written with `-`.
        pod: String,
        /// The container's id: 64 hex digits.
        container: String,
    },
    Podman {
        /// The container's id: 64 hex digits.
        container: String,
        /// The uid of the user, if the container is rootless.
        user: Option<u32>,
    },
    /// A unit of the system's service manager.
    Unit {
        /// The unit's name with its suffix, such as `.service`.
        name: String,
    },
    /// A unit of a user's service manager. A system unit with the same name is another workload.
    UserUnit {
        /// The unit's name with its suffix, such as `.service`.
        name: String,
        /// The user's uid.
        user: u32,
    },
    Nomad {
        /// The allocation's uuid.
        alloc: String,
        task: String,
    },
    Lxc {
        name: String,
    },
}

/// Why a path does not identify a workload.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentifyError {
    #[error("{component:?} is a monitor, not the container")]
    Monitor { component: String },
    #[error("{component:?} has no {wanted}")]
    BadId { component: String, wanted: &'static str },
    #[error("{path} does not belong to a known runtime; specify the path of the cgroup instead")]
    Unknown { path: String },
}

/// Returns the workload at `path`, or `None` for the root.
pub fn identify(path: &CgroupPath) -> Result<Option<Runtime>, IdentifyError> {
    let parts: Vec<&str> = path.components().collect();
    let workload = match parts.as_slice() {
        [] => return Ok(None),
        ["docker", id, ..] => Some(Runtime::Docker { container: container_id(id, id)? }),
        ["kubepods" | "kubepods.slice", below @ ..] => parse_pod(below)?,
        ["machine.slice", scope, ..] if scope.starts_with("libpod-") => {
            Some(parse_podman(scope, None)?)
        }
        ["libpod_parent", name, ..] if name.starts_with("libpod-") => {
            let container = container_id(name.trim_start_matches("libpod-"), name)?;
            Some(Runtime::Podman { container, user: None })
        }
        ["nomad.slice", _, scope, ..] => Some(parse_nomad(scope)?),
        ["user.slice", _, manager, below @ ..] if manager.starts_with("user@") => {
            parse_user_unit(manager, below)?
        }
        [top, ..] if top.starts_with("lxc.") => Some(parse_lxc(top)?),
        parts => parse_system_unit(parts)?,
    };
    workload.map(Some).ok_or_else(|| IdentifyError::Unknown { path: path.to_string() })
}

/// Checks a container's id. It must have 64 hex digits in lower case, like a SHA-256 hash.
fn container_id(id: &str, component: &str) -> Result<String, IdentifyError> {
    if id.len() == 64 && id.bytes().all(is_lower_hex) {
        Ok(id.to_owned())
    } else {
        Err(bad_id(component, "container id of 64 hex digits"))
    }
}

fn is_lower_hex(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'a'..=b'f')
}

fn bad_id(component: &str, wanted: &'static str) -> IdentifyError {
    IdentifyError::BadId { component: component.to_owned(), wanted }
}

/// Reads the name of a scope, such as `docker-ID.scope`. Returns the prefix and the container's id,
/// or `None` if no container runtime uses such a name.
fn parse_container_scope(scope: &str) -> Option<Result<(&str, String), IdentifyError>> {
    let (prefix, id) = scope.strip_suffix(".scope")?.rsplit_once('-')?;
    match prefix {
        "docker" | "cri-containerd" | "crio" | "libpod" => {
            Some(container_id(id, scope).map(|id| (prefix, id)))
        }
        "crio-conmon" | "libpod-conmon" => {
            Some(Err(IdentifyError::Monitor { component: scope.to_owned() }))
        }
        _ => None,
    }
}

/// Reads the path below `kubepods`: an optional QoS class, the pod, and the container. The rest of
/// the path is ignored, because the container may have created more cgroups below its own.
fn parse_pod(below: &[&str]) -> Result<Option<Runtime>, IdentifyError> {
    let below = match below {
        [class, rest @ ..] if is_qos_class(class) => rest,
        all => all,
    };
    let [pod, container, ..] = below else {
        return Ok(None);
    };
    let (pod, container) = match pod.strip_suffix(".slice") {
        Some(slice) => {
            let uid = slice.trim_prefix("kubepods-");
            let uid = ["besteffort-", "burstable-"]
                .iter()
                .find_map(|c| uid.strip_prefix(c))
                .unwrap_or(uid);
            let (_, id) = parse_container_scope(container)
                .ok_or_else(|| bad_id(container, "container id"))??;
            (uid.strip_prefix("pod").map(|uid| uid.replace('_', "-")), id)
        }
        None => (pod.strip_prefix("pod").map(str::to_owned), container_id(container, container)?),
    };
    match pod {
        // The uid of a static pod is a hash without `-`.
        Some(pod) if is_uuid(&pod) || (pod.len() == 32 && pod.bytes().all(is_lower_hex)) => {
            Ok(Some(Runtime::Pod { pod, container }))
        }
        _ => Err(bad_id(below.first().unwrap_or(&""), "pod uid")),
    }
}

fn is_qos_class(part: &str) -> bool {
    matches!(
        part,
        "besteffort" | "burstable" | "kubepods-besteffort.slice" | "kubepods-burstable.slice"
    )
}

fn is_uuid(text: &str) -> bool {
    let mut parts = text.split('-');
    [8, 4, 4, 4, 12].iter().all(|len| {
        parts.next().is_some_and(|part| part.len() == *len && part.bytes().all(is_lower_hex))
    }) && parts.next().is_none()
}

fn parse_podman(scope: &str, user: Option<u32>) -> Result<Runtime, IdentifyError> {
    match parse_container_scope(scope) {
        Some(Ok(("libpod", container))) => Ok(Runtime::Podman { container, user }),
        Some(Err(error)) => Err(error),
        _ => Err(bad_id(scope, "container id of 64 hex digits")),
    }
}

fn parse_nomad(scope: &str) -> Result<Runtime, IdentifyError> {
    let workload = scope.strip_suffix(".scope").and_then(|name| name.split_once('.'));
    match workload {
        Some((alloc, task)) if is_uuid(alloc) && !task.is_empty() => {
            Ok(Runtime::Nomad { alloc: alloc.to_owned(), task: task.to_owned() })
        }
        _ => Err(bad_id(scope, "allocation uuid and task")),
    }
}

fn parse_lxc(top: &str) -> Result<Runtime, IdentifyError> {
    if top.starts_with("lxc.monitor.") {
        return Err(IdentifyError::Monitor { component: top.to_owned() });
    }
    match top.strip_prefix("lxc.payload.") {
        Some(name) if !name.is_empty() => Ok(Runtime::Lxc { name: name.to_owned() }),
        _ => Err(bad_id(top, "container name")),
    }
}

/// Reads the path below a user's service manager, which runs rootless containers and the user's own
/// units.
fn parse_user_unit(manager: &str, below: &[&str]) -> Result<Option<Runtime>, IdentifyError> {
    let uid = manager.strip_circumfix("user@", ".service");
    let user = uid.and_then(|uid| uid.parse().ok()).ok_or_else(|| bad_id(manager, "uid"))?;
    let Some(name) = below.iter().find(|part| !part.ends_with(".slice")) else {
        return Ok(None);
    };
    if name.starts_with("libpod-") {
        return parse_podman(name, Some(user)).map(Some);
    }
    Ok(is_unit(name).then(|| Runtime::UserUnit { name: (*name).to_owned(), user }))
}

/// The first part that is not a slice names the unit. The parts after it are ignored, because the
/// unit itself may have created these cgroups.
fn parse_system_unit(parts: &[&str]) -> Result<Option<Runtime>, IdentifyError> {
    let Some(name) = parts.iter().find(|part| !part.ends_with(".slice")) else {
        return Ok(None);
    };
    match parse_container_scope(name) {
        Some(Ok(("docker", container))) => Ok(Some(Runtime::Docker { container })),
        Some(Ok(_)) => Ok(None),
        Some(Err(error)) => Err(error),
        None => Ok(is_unit(name).then(|| Runtime::Unit { name: (*name).to_owned() })),
    }
}

fn is_unit(name: &str) -> bool {
    let suffix =
        name.rsplit_once('.').filter(|(stem, _)| !stem.is_empty()).map(|(_, suffix)| suffix);
    matches!(suffix, Some("service" | "scope" | "socket" | "mount" | "swap"))
}

impl fmt::Display for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Docker { container } => write!(f, "docker {container}"),
            Self::Pod { pod, container } => write!(f, "pod {pod} container {container}"),
            Self::Podman { container, user: None } => write!(f, "podman {container}"),
            Self::Podman { container, user: Some(user) } => {
                write!(f, "podman {container} user {user}")
            }
            Self::Unit { name } => write!(f, "unit {name}"),
            Self::UserUnit { name, user } => write!(f, "user unit {name} of user {user}"),
            Self::Nomad { alloc, task } => write!(f, "nomad alloc {alloc} task {task}"),
            Self::Lxc { name } => write!(f, "lxc {name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::CgroupError;
    use super::*;

    fn read(line: &str) -> Result<Option<Runtime>, String> {
        let path = CgroupPath::from_proc(line).map_err(|error: CgroupError| error.to_string())?;
        identify(&path).map_err(|error| error.to_string())
    }

    #[test]
    fn identifies_every_sample() {
        let samples = include_str!("samples.tsv");
        let rows: Vec<&str> = samples.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(rows.len(), 18);
        for row in rows {
            let mut columns = row.split('\t');
            let (Some(name), Some(line), Some(expected), None) =
                (columns.next(), columns.next(), columns.next(), columns.next())
            else {
                panic!("{row:?} has not three columns");
            };
            let got = read(line);
            if let Some(reason) = expected.strip_prefix("REJECT ") {
                assert!(got.as_ref().is_err_and(|error| error.contains(reason)), "{name}: {got:?}");
            } else if expected.starts_with("no container") {
                assert_eq!(got, Ok(None), "{name}");
            } else {
                let workload = got.unwrap().unwrap().to_string();
                // Text after a comma is a remark and does not belong to the name.
                assert_eq!(Some(workload.as_str()), expected.split(',').next(), "{name}");
            }
        }
    }

    #[test]
    fn child_cgroups_cannot_change_a_workloads_identity() {
        let id = "a".repeat(64);
        let forged = format!("0::/system.slice/evil.service/docker/{id}");
        assert_eq!(read(&forged), Ok(Some(Runtime::Unit { name: "evil.service".to_owned() })));
        let forged = format!("0::/system.slice/evil.service/docker-{id}.scope");
        assert_eq!(read(&forged), Ok(Some(Runtime::Unit { name: "evil.service".to_owned() })));
        let user = format!("0::/user.slice/user-1000.slice/user@1000.service/docker-{id}.scope");
        assert!(!matches!(read(&user), Ok(Some(Runtime::Docker { .. }))));
    }

    #[test]
    fn malformed_ids_are_rejected() {
        let upper = "A".repeat(64);
        for line in [
            format!("0::/docker/{upper}"),
            "0::/docker/buildkit".to_owned(),
            "0::/kubepods/podx/y".to_owned(),
            format!("0::/kubepods/podnot-a-uid/{}", "a".repeat(64)),
            "0::/kubepods/besteffort".to_owned(),
            "0::/nomad.slice/share.slice/x.redis.scope".to_owned(),
            "0::/lxc.monitor.first".to_owned(),
            "0::/lxc.payload.".to_owned(),
            "0::/user.slice/user-1.slice/user@x.service/a.service".to_owned(),
            "0::/system.slice".to_owned(),
            "0::/some/folder".to_owned(),
        ] {
            assert!(read(&line).is_err(), "{line}");
        }
    }
}
