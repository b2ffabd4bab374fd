//! Decides which cgroup may become a task by `keyhole task add`.
//!
//! Invariant: a cgroup is refused if its secrets could reach more than one workload. It is also
//! refused if an ordinary user could move processes into it, unless `--allow-delegated` is given.
//! This module does no I/O. The crate `keyhole-node-fs` collects the facts.

use keyhole_domain::TaskId;

use super::CgroupPath;

/// The facts about a cgroup that is to become a task, and about the machine.
#[derive(Debug, Clone, Copy)]
pub struct Adoption<'a> {
    /// The cgroup that is to become a task.
    pub cgroup: &'a CgroupPath,
    /// The cgroups that the node's own processes are in.
    pub node: &'a [CgroupPath],
    /// The container runtimes and service managers that run on this machine, each with the cgroup
    /// of its own processes.
    pub runtimes: &'a [(String, CgroupPath)],
    /// The registered tasks and their cgroups.
    pub tasks: &'a [(TaskId, CgroupPath)],
    /// Cgroups that are delegated to a user, each with the user's uid. The user may write to
    /// `cgroup.procs`, and so move processes into the cgroup.
    pub delegated: &'a [(CgroupPath, u32)],
    /// Whether the caller passed `--allow-delegated`.
    pub allow_delegated: bool,
}

/// Why a cgroup may not become a task.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdoptError {
    #[error(
        "the root cgroup cannot be a task, because it contains every process that is in no other \
         cgroup; start the workload with `keyhole run`, or move it into its own cgroup and add \
         that cgroup"
    )]
    Root,
    #[error(
        "{cgroup} contains the node's own processes (in {node}); add a cgroup that contains only \
         the workload, or start the workload with `keyhole run`"
    )]
    HoldsNode { cgroup: CgroupPath, node: CgroupPath },
    /// The cgroup contains the processes of a container runtime, so every container of this runtime
    /// could read the secrets.
    #[error("{cgroup} contains {runtime} itself (in {at}); add the cgroup of one of its workloads")]
    HoldsRuntime { cgroup: CgroupPath, runtime: String, at: CgroupPath },
    #[error("{cgroup} is already task {task}; run `keyhole task rm {task}` first")]
    IsTask { cgroup: CgroupPath, task: TaskId },
    #[error(
        "{cgroup} contains task {task} (in {at}); add a different cgroup, or run `keyhole task rm \
         {task}` first"
    )]
    HoldsTask { cgroup: CgroupPath, task: TaskId, at: CgroupPath },
    #[error(
        "{cgroup} is below {at}, which is delegated to uid {uid}: that user can move any of its processes into the \
         task; add a cgroup outside it, or pass --allow-delegated if that user may have the secrets"
    )]
    Delegated { cgroup: CgroupPath, at: CgroupPath, uid: u32 },
}

/// Checks whether a cgroup may become a task.
///
/// A cgroup inside another task's cgroup is allowed. A process belongs to the task of the nearest
/// registered cgroup, so it never gets the secrets of both tasks.
pub fn check_adoption(facts: &Adoption<'_>) -> Result<(), AdoptError> {
    let Adoption { cgroup, node, runtimes, tasks, delegated, allow_delegated } = *facts;
    if cgroup.is_root() {
        return Err(AdoptError::Root);
    }
    if let Some(node) = node.iter().find(|node| cgroup.contains(node)) {
        return Err(AdoptError::HoldsNode { cgroup: cgroup.clone(), node: node.clone() });
    }
    if let Some((runtime, at)) = runtimes.iter().find(|(_, at)| cgroup.contains(at)).cloned() {
        return Err(AdoptError::HoldsRuntime { cgroup: cgroup.clone(), runtime, at });
    }
    if let Some((task, _)) = tasks.iter().find(|(_, at)| at == cgroup) {
        return Err(AdoptError::IsTask { cgroup: cgroup.clone(), task: *task });
    }
    if let Some((task, at)) = tasks.iter().find(|(_, at)| cgroup.is_ancestor_of(at)).cloned() {
        return Err(AdoptError::HoldsTask { cgroup: cgroup.clone(), task, at });
    }
    let ancestors = delegated.iter().filter(|(at, _)| at.is_ancestor_of(cgroup));
    match ancestors.max_by_key(|(at, _)| at.components().count()) {
        Some((at, uid)) if !allow_delegated => {
            Err(AdoptError::Delegated { cgroup: cgroup.clone(), at: at.clone(), uid: *uid })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> CgroupPath {
        CgroupPath::new(text).unwrap()
    }

    fn task(n: u8) -> TaskId {
        TaskId::from_entropy([n; 16])
    }

    /// Checks a cgroup on a machine with a node, Docker, one task and a delegated user session.
    fn check(cgroup: &str, allow_delegated: bool) -> Result<(), AdoptError> {
        check_adoption(&Adoption {
            cgroup: &path(cgroup),
            node: &[path("/system.slice/keyhole-node.service")],
            runtimes: &[("docker".to_owned(), path("/system.slice/docker.service"))],
            tasks: &[(task(1), path("/apps/web/one"))],
            delegated: &[
                (path("/user.slice/user-1000.slice"), 1),
                (path("/user.slice/user-1000.slice/user@1000.service"), 1000),
            ],
            allow_delegated,
        })
    }

    #[test]
    fn workloads_own_cgroup_is_accepted() {
        for cgroup in [
            "/apps/db",
            "/apps/web/two",
            "/apps/web/one/inner",
            "/system.slice/docker-abc.scope",
            "/system.slice/keyhole-node.service2",
            "/user.slice/user-1000.slice",
        ] {
            assert_eq!(check(cgroup, false), Ok(()), "{cgroup}");
        }
    }

    #[test]
    fn each_error_gives_a_reason_and_a_fix() {
        for (cgroup, reason, fix) in [
            ("/", "every process", "keyhole run"),
            ("/system.slice", "node's own", "only the workload"),
            ("/system.slice/keyhole-node.service", "node's own", "keyhole run"),
            ("/system.slice/docker.service", "docker itself", "one of its workloads"),
            ("/apps/web/one", "already", "task rm"),
            ("/apps/web", "contains task", "task rm"),
            ("/apps", "contains task", "a different cgroup"),
            ("/user.slice/user-1000.slice/user@1000.service/app", "uid 1000", "--allow-delegated"),
        ] {
            let error = check(cgroup, false).unwrap_err().to_string();
            assert!(error.contains(reason) && error.contains(fix), "{cgroup}: {error}");
        }
    }

    #[test]
    fn allow_delegated_overrides_only_the_delegation_check() {
        let delegated = "/user.slice/user-1000.slice/user@1000.service/app";
        assert_eq!(check(delegated, true), Ok(()));
        for cgroup in ["/", "/system.slice", "/apps", "/apps/web/one"] {
            assert!(check(cgroup, true).is_err(), "{cgroup}");
        }
    }
}
