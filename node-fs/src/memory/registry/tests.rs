//! Tests which tasks a node has after a restart, with real cgroups and files.

use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::kernel::cgroups::testing::{Scratch, scratch};

fn task(n: u8, scratch: &Scratch) -> Task {
    let cgroup = scratch.create(&format!("task{n}"));
    Task {
        id: TaskId::from_entropy([n; 16]),
        service: "web".to_owned(),
        service_id: None,
        kind: TaskKind::from_stored(cgroup.id().0, cgroup.path().to_owned(), true, None),
        since: Timestamp(5),
        login_uid: None,
    }
}

fn ids(registry: &TaskRegistry) -> Vec<TaskId> {
    registry.iter().map(|task| task.id).collect()
}

#[test]
#[ignore = "needs root"]
fn a_restart_in_the_same_boot_restores_live_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let boot = boot_id().unwrap();
    let mut registry = TaskRegistry::restore(dir.path(), boot.clone(), &scratch.root).unwrap();
    let one = task(1, &scratch);
    let two = task(2, &scratch);
    let three = task(3, &scratch);
    for task in [&one, &two, &three] {
        registry.add(task.clone()).unwrap();
    }
    registry.remove(three.id);
    std::fs::remove_dir(two.location()).unwrap();
    let again = TaskRegistry::restore(dir.path(), boot, &scratch.root).unwrap();
    assert_eq!(again.iter().collect::<Vec<_>>(), [&one]);
    assert_eq!(again.by_cgroup().get(&one.cgroup().unwrap().id), Some(&one.id));
    let mode = std::fs::metadata(again.file(one.id)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

/// The test has a file as the first builds wrote it. All later builds have to read such a file too.
#[test]
#[ignore = "needs root"]
fn a_list_of_format_1_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let one = task(1, &scratch);
    let boot = boot_id().unwrap();
    let path = one.location().display();
    let text = format!(
        r#"{{
  "format": 1,
  "boot": "{boot}",
  "tasks": [
    {{
      "id": "{}",
      "service": "web",
      "cgroup": {},
      "path": "{path}",
      "own": true,
      "since": 5
    }}
  ]
}}"#,
        one.id,
        one.cgroup().unwrap().id.0,
    );
    let file = dir.path().join(LEGACY_FILE);
    std::fs::write(&file, &text).unwrap();
    let restored = TaskRegistry::restore(dir.path(), boot.clone(), &scratch.root).unwrap();
    assert_eq!(restored.iter().collect::<Vec<_>>(), [&one]);
    assert!(!file.exists(), "the task has a file of its own now");
    let again = TaskRegistry::restore(dir.path(), boot, &scratch.root).unwrap();
    assert_eq!(again.iter().collect::<Vec<_>>(), [&one]);
    let written = std::fs::read_to_string(again.file(one.id)).unwrap();
    let (before, digest) = written.split_once(",\n  \"sha256\": \"").unwrap();
    assert_eq!(format!("{before}\n}}"), text, "and it is written so");
    assert_eq!(digest.len(), 64 + "\"\n}".len(), "with its digest");
}

/// Writes the list that a stopping node of 0.7 leaves, and that is all that 0.1 has.
fn write_legacy_list(dir: &Path, tasks: &LiveTasks) -> Result<(), RegistryError> {
    let listed = tasks.values().filter(|task| task.cgroup().is_some());
    let tasks = listed.map(|task| StoredTask::from(&**task)).collect();
    let stored = TaskFile {
        format: FORMAT,
        boot: boot_id()?,
        tasks,
        sha256: None,
        service_id: None,
        login_uid: None,
    };
    write(&dir.join(LEGACY_FILE), stored)
}

#[test]
#[ignore = "needs root"]
fn the_list_of_an_earlier_release_decides_which_tasks_are_left() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let restore = || TaskRegistry::restore(dir.path(), boot_id().unwrap(), &scratch.root).unwrap();
    let mut registry = restore();
    let one = task(1, &scratch);
    let two = task(2, &scratch);
    let volume = Task { kind: TaskKind::Volume("/volume".into()), ..task(3, &scratch) };
    for task in [&one, &two, &volume] {
        registry.add(task.clone()).unwrap();
    }
    write_legacy_list(dir.path(), registry.tasks()).unwrap();
    assert_eq!(ids(&restore()), [one.id, two.id, volume.id], "nobody went back");
    assert!(!dir.path().join(LEGACY_FILE).exists());
    // The older program ends one task and adds another one.
    let new = task(4, &scratch);
    let tasks = [&one, &new].map(|task| (task.id, Arc::new(task.clone())));
    write_legacy_list(dir.path(), &tasks.into_iter().collect()).unwrap();
    for _ in 0..2 {
        assert_eq!(ids(&restore()), [one.id, volume.id, new.id]);
    }
}

#[test]
#[ignore = "needs root"]
fn a_new_cgroup_under_the_old_name_is_not_the_task() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let boot = boot_id().unwrap();
    let mut registry = TaskRegistry::empty(dir.path(), boot.clone());
    let one = task(1, &scratch);
    registry.add(one.clone()).unwrap();
    std::fs::remove_dir(one.location()).unwrap();
    std::fs::create_dir(one.location()).unwrap();
    let again = TaskRegistry::restore(dir.path(), boot, &scratch.root).unwrap();
    assert_eq!(ids(&again), []);
}

/// When a node restarts, it may be out of descriptors or memory, so that it cannot check a cgroup.
/// If the node then dropped the task, the task would never get its secrets back.
#[test]
#[ignore = "needs root"]
fn a_task_whose_cgroup_cannot_be_inspected_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let boot = boot_id().unwrap();
    let mut registry = TaskRegistry::empty(dir.path(), boot.clone());
    let endless = dir.path().join("endless");
    std::os::unix::fs::symlink(&endless, &endless).unwrap();
    let one = Task {
        kind: TaskKind::from_stored(1, endless.join("task"), true, None),
        ..task(1, &scratch)
    };
    registry.add(one.clone()).unwrap();
    let again = TaskRegistry::restore(dir.path(), boot, &scratch.root).unwrap();
    assert_eq!(ids(&again), [one.id]);
}

#[test]
#[ignore = "needs root"]
fn another_boots_tasks_are_not_restored() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let mut registry = TaskRegistry::empty(dir.path(), "an earlier boot".to_owned());
    registry.add(task(1, &scratch)).unwrap();
    let again = TaskRegistry::restore(dir.path(), boot_id().unwrap(), &scratch.root).unwrap();
    assert_eq!(ids(&again), []);
}

#[test]
#[ignore = "needs root"]
fn a_list_that_cannot_be_read_restores_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    for text in ["", "{", "[]", r#"{"format":0,"boot":"x","tasks":[]}"#, r#"{"format":1}"#] {
        std::fs::write(dir.path().join(LEGACY_FILE), text).unwrap();
        let boot = boot_id().unwrap();
        assert_eq!(ids(&TaskRegistry::restore(dir.path(), boot, &scratch.root).unwrap()), []);
    }
}

/// A single flipped bit can turn a service's name or a cgroup's id into another valid one.
#[test]
#[ignore = "needs root"]
fn a_flipped_bit_restores_the_same_tasks_or_none() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let boot = boot_id().unwrap();
    let one = task(1, &scratch);
    let mut registry = TaskRegistry::empty(dir.path(), boot.clone());
    registry.add(one.clone()).unwrap();
    let file = registry.file(one.id);
    let text = std::fs::read(&file).unwrap();
    let mut restored = 0;
    for bit in 0..text.len() * 8 {
        let mut bad = text.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        std::fs::write(&file, bad).unwrap();
        // If the flipped bit makes the format number higher, the file is refused.
        let Ok(found) = TaskRegistry::restore(dir.path(), boot.clone(), &scratch.root) else {
            continue;
        };
        assert!(found.iter().all(|found| *found == one), "bit {bit}: {:?}", found.iter().next());
        restored += found.iter().count();
    }
    assert!(restored < text.len(), "{restored} flips did no harm: what was flipped?");
}

#[test]
#[ignore = "needs root"]
fn a_list_of_a_newer_format_is_refused_and_stays() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let file = dir.path().join(LEGACY_FILE);
    for text in [r#"{"format":9,"boot":"x","tasks":[]}"#, r#"{"format":9,"tasks":{"new":1}}"#] {
        std::fs::write(&file, text).unwrap();
        let boot = boot_id().unwrap();
        let refused = TaskRegistry::restore(dir.path(), boot, &scratch.root).unwrap_err();
        let refused = refused.to_string();
        for part in ["tasks.json", "format 9", "only format 1"] {
            assert!(refused.contains(part), "{part:?} in {refused}");
        }
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
    }
}

#[test]
#[ignore = "needs root"]
fn a_task_that_cannot_be_stored_is_stored_later() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let data = dir.path().join("late");
    let mut registry = TaskRegistry::empty(&data, "boot".to_owned());
    let one = task(1, &scratch);
    assert!(registry.add(one.clone()).is_err());
    assert_eq!(ids(&registry), []);
    registry.add_unstored(one.clone());
    assert!(registry.store_next().is_err());
    std::fs::create_dir(&data).unwrap();
    let mut registry = TaskRegistry::resume(&data, "boot".to_owned(), [one.clone()]);
    assert!(registry.store_next().unwrap(), "the next worker stores it, too");
    assert!(!registry.store_next().unwrap());
    let service = keyhole_domain::ServiceId::from_entropy([7; 16]);
    assert!(registry.set_service_id(one.id, service) && !registry.set_service_id(one.id, service));
    assert!(registry.store_next().unwrap());
    let again = TaskRegistry::restore(&data, "boot".to_owned(), &scratch.root).unwrap();
    let wanted = Task { service_id: Some(service), ..one };
    assert_eq!(again.iter().collect::<Vec<_>>(), [&wanted]);
}

/// The node's old task ids belong to its previous identity. The cluster does not accept these ids
/// from the new identity.
#[test]
#[ignore = "needs root"]
fn a_node_that_joins_again_has_its_tasks_under_other_ids() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let boot = boot_id().unwrap();
    regenerate_task_ids(dir.path()).unwrap();
    let one = task(1, &scratch);
    TaskRegistry::empty(dir.path(), boot.clone()).add(one.clone()).unwrap();
    regenerate_task_ids(dir.path()).unwrap();
    let again = TaskRegistry::restore(dir.path(), boot, &scratch.root).unwrap();
    let renumbered = again.iter().next().unwrap();
    assert_ne!(renumbered.id, one.id);
    assert_eq!(*renumbered, Task { id: renumbered.id, ..one });
}

/// When two `keyhole task add` run at the same time, both check the cgroup against the same list of
/// tasks. So only the registry can refuse the second task.
#[test]
#[ignore = "needs root"]
fn a_cgroup_belongs_to_one_task() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = scratch();
    let mut registry = TaskRegistry::empty(dir.path(), boot_id().unwrap());
    let one = task(1, &scratch);
    let other = Task { id: TaskId::from_entropy([2; 16]), ..one.clone() };
    registry.add(one.clone()).unwrap();
    let refused = registry.add(other.clone()).unwrap_err().to_string();
    assert!(refused.contains(one.id.as_str()), "{refused}");
    assert_eq!(ids(&registry), [one.id]);
    registry.remove(one.id);
    registry.add(other).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_prefix_matches_one_task_or_none() {
    let scratch = scratch();
    let one = task(1, &scratch);
    let two = task(2, &scratch);
    let id = one.id;
    let tasks = [one, two].map(|task| (task.id, Arc::new(task))).into_iter().collect();
    assert_eq!(find(&tasks, id.as_str()).unwrap().id, id);
    assert!(matches!(find(&tasks, "zzz"), Err(RegistryError::Unknown { .. })));
    assert!(matches!(find(&tasks, ""), Err(RegistryError::Unknown { .. })));
    assert!(matches!(find(&tasks, "0"), Err(RegistryError::Ambiguous { count: 2, .. })));
}
