//! Tests which cgroups can become a task, with real cgroups.

use keyhole_domain::Timestamp;

use super::*;
use crate::kernel::cgroups::testing::{Scratch, Sleeper, scratch};

fn try_adopt(
    scratch: &Scratch,
    tasks: &[Arc<Task>],
    selector: &CgroupSelector,
    allow_delegated: bool,
) -> Result<CgroupId, String> {
    let tasks = tasks.iter().map(|task| (task.id, task.clone())).collect();
    let adopted = adopt(&scratch.root, &tasks, selector, allow_delegated);
    adopted.map(|(_, id)| id).map_err(|error| error.to_string())
}

fn task(scratch: &Scratch, name: &str) -> Arc<Task> {
    let cgroup = scratch.create(name);
    Arc::new(Task {
        id: TaskId::from_entropy([1; 16]),
        service: "web".to_owned(),
        service_id: None,
        kind: crate::memory::registry::TaskKind::from_stored(
            cgroup.id().0,
            cgroup.path().to_owned(),
            true,
            None,
        ),
        since: Timestamp(1),
        login_uid: None,
    })
}

#[test]
#[ignore = "needs root"]
fn cgroups_that_hold_more_than_one_workload_are_refused() {
    let scratch = scratch();
    let one = task(&scratch, "one");
    let root = scratch.root.path().to_owned();
    for (path, reason) in [
        (root, "root cgroup"),
        (one.location().to_owned(), "already"),
        (scratch.path().to_owned(), "contains task"),
    ] {
        let error =
            try_adopt(&scratch, std::slice::from_ref(&one), &CgroupSelector::Cgroup(path), true);
        assert!(error.as_ref().unwrap_err().contains(reason), "{error:?}");
    }
    for path in ["/tmp", "/nonexistent"] {
        assert!(
            try_adopt(&scratch, &[], &CgroupSelector::Cgroup(path.into()), true).is_err(),
            "{path}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn a_cgroup_in_a_delegated_one_needs_allow_delegated() {
    let scratch = scratch();
    let inner = scratch.path().join("outer/inner");
    let outer = scratch.create("outer");
    std::fs::create_dir(&inner).unwrap();
    let procs = outer.path().join("cgroup.procs");
    std::os::unix::fs::chown(&procs, Some(1000), None).unwrap();
    let selector = CgroupSelector::Cgroup(inner);
    let error = try_adopt(&scratch, &[], &selector, false).unwrap_err();
    assert!(error.contains("uid 1000") && error.contains("--allow-delegated"), "{error}");
    assert!(try_adopt(&scratch, &[], &selector, true).is_ok());
}

#[test]
#[ignore = "needs root"]
fn a_process_stands_for_the_cgroup_it_is_in() {
    let scratch = scratch();
    let cgroup = scratch.create("workload");
    let sleeper = Sleeper::inside(cgroup.path());
    let selector = CgroupSelector::Process(sleeper.pid());
    assert_eq!(try_adopt(&scratch, &[], &selector, false), Ok(cgroup.id()));
    drop(sleeper);
    let error = try_adopt(&scratch, &[], &selector, false).unwrap_err();
    assert!(error.contains("no process"), "{error}");
    for pid in [0, u32::MAX] {
        assert!(try_adopt(&scratch, &[], &CgroupSelector::Process(pid), false).is_err());
    }
}

#[test]
fn a_service_is_named_by_a_name_or_an_id() {
    for text in ["web", "my-web_2", "34u4jmdqhgsdj5ekmgtud4so9"] {
        assert!(check_service(text).is_ok(), "{text}");
    }
    for text in ["", "a b", "../x", "web\n"] {
        assert!(check_service(text).is_err(), "{text:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_short_id_prefix_removes_no_task() {
    let scratch = scratch();
    let task = task(&scratch, "one");
    let id = task.id;
    let tasks = [(id, task)].into_iter().collect();
    for text in [id.as_str(), &id.as_str()[..12]] {
        assert_eq!(resolve_for_removal(&tasks, text).unwrap(), id, "{text}");
    }
    for text in [&id.as_str()[..1], &id.as_str()[..11]] {
        let error = resolve_for_removal(&tasks, text).unwrap_err();
        assert!(matches!(error, TaskError::ShortId(_)), "{text}: {error}");
    }
    let error = resolve_for_removal(&tasks, "none").unwrap_err();
    assert!(matches!(error, TaskError::Registry(RegistryError::Unknown { .. })), "{error}");
}
