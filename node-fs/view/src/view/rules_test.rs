//! One test for each rule of a view. `model_test` checks all rules together.

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::{AssignedGrant, AssignedTask, GrantId, TaskId, Timestamp, ValueKey};
use sha2::Digest;

use super::fixture::{
    FACTS, assigned, assignment, grant, initial_view, next_view, record, task, version,
};
use super::{DirectoryEntry, SET_DIR_NAME, View, is_setup_process};
use crate::ino::InodeNumbering;
use crate::{Denial, FileState, INFINITE_TTL, Ino, InodeKind, TaskRefusal, XattrAnswer};

fn lookup(view: &View, n: u8, dir: Ino, name: &str) -> Result<Ino, Denial> {
    view.lookup(Some(task(n)), dir, name.as_bytes()).map(|entry| entry.attr.ino)
}

fn names(view: &View, caller: Option<TaskId>, dir: Ino) -> Vec<String> {
    let mut names: Vec<String> =
        view.readdir(caller, dir, 0).map(|entry| entry.name.to_owned()).collect();
    names.sort();
    names
}

fn next_held(view: &View, tasks: Vec<AssignedTask>, held: &[Ino]) -> (View, super::ViewChanges) {
    let live = tasks.iter().map(|task| task.id).collect();
    view.next(&assignment(1, tasks), &live, Timestamp(20), |ino| held.contains(&ino))
}

fn refusal(view: &View, n: u8) -> String {
    view.refusals()[&task(n)].to_string()
}

/// Two tasks of one service. Each has a file at the root and a file in a directory.
fn two_tasks() -> View {
    let grants = || vec![grant(1, "pw", 1), grant(2, "tls/key", 1)];
    initial_view(vec![assigned(1, grants()), assigned(2, grants())])
}

#[test]
fn tasks_of_one_service_share_no_inode() {
    let view = two_tasks();
    for name in ["pw", "tls", SET_DIR_NAME] {
        assert_ne!(lookup(&view, 1, Ino::ROOT, name), lookup(&view, 2, Ino::ROOT, name), "{name}");
    }
    let tls = lookup(&view, 1, Ino::ROOT, "tls").unwrap();
    assert!(lookup(&view, 1, tls, "key").is_ok());
    assert_eq!(lookup(&view, 2, tls, "key"), Err(Denial::NoEntry));
    assert_eq!(view.opendir(Some(task(2)), tls), Err(Denial::WrongTask));
    assert_eq!(names(&view, Some(task(2)), tls), [".", ".."]);
}

#[test]
fn all_files_of_a_secret_are_found_and_only_in_their_own_task() {
    let mut grants: Vec<_> = (1..=20).map(|id| grant(id, &format!("f{id}"), 2)).collect();
    grants.push(AssignedGrant { id: GrantId(21), ..grant(7, "pinned", 1) });
    let view = initial_view(vec![assigned(1, grants), assigned(2, vec![grant(30, "other", 1)])]);
    let targets = |n, id| {
        let files = view.files_of_secret(task(n), grant(id, "any", 1).value.secret);
        BTreeSet::from_iter(files.map(|file| file.target.as_str()))
    };
    assert_eq!(targets(1, 1), ["f1"].into());
    assert_eq!(targets(1, 7), ["f7", "pinned"].into());
    assert_eq!(targets(1, 20), ["f20"].into());
    for (n, id) in [(1, 30), (2, 7), (9, 7)] {
        assert_eq!(targets(n, id), [].into(), "task {n}, secret {id}");
    }
}

#[test]
fn caller_without_a_task_sees_an_empty_directory() {
    let view = two_tasks();
    for caller in [None, Some(task(9))] {
        for name in [&b"pw"[..], b"tls", b".set", b".", b"..", b"", b"\xff"] {
            assert_eq!(view.lookup(caller, Ino::ROOT, name), Err(Denial::NoEntry));
        }
        assert_eq!(view.opendir(caller, Ino::ROOT), Ok(()));
        assert_eq!(names(&view, caller, Ino::ROOT), [".", ".."]);
        let pw = lookup(&view, 1, Ino::ROOT, "pw").unwrap();
        assert_eq!(view.open(caller, pw, 0), Err(Denial::WrongTask));
        assert_eq!(view.open(caller, pw, 1), Err(Denial::WrongTask), "before the flags");
    }
}

#[test]
fn a_task_that_is_not_live_is_not_shown() {
    let tasks = vec![assigned(1, vec![grant(1, "pw", 1)])];
    let view = View::empty(FACTS);
    let (view, _) = view.next(&assignment(1, tasks), &BTreeSet::new(), Timestamp(1), |_| true);
    assert_eq!(lookup(&view, 1, Ino::ROOT, "pw"), Err(Denial::NoEntry));
}

#[test]
fn files_have_the_grants_attributes_and_directories_belong_to_root() {
    let view = two_tasks();
    let caller = Some(task(1));
    let pw = view.lookup(caller, Ino::ROOT, b"pw").unwrap();
    assert_eq!(pw.name_ttl, Duration::ZERO, "names of the caller view are never cached");
    let attr = pw.attr;
    assert_eq!((attr.size, attr.mode, attr.nlink), (1001, 0o440, 1));
    assert_eq!((attr.uid, attr.gid, attr.blocks()), (1001, 100, 2));
    assert_eq!((attr.time, attr.ttl, attr.kind), (Timestamp(10), INFINITE_TTL, InodeKind::File));
    let tls = view.lookup(caller, Ino::ROOT, b"tls").unwrap().attr;
    assert_eq!((tls.size, tls.mode, tls.nlink), (0, 0o755, 2));
    assert_eq!((tls.uid, tls.gid, tls.time, tls.ttl), (0, 0, Timestamp(10), Duration::ZERO));
    let root = view.attr(Ino::ROOT).unwrap();
    assert_eq!((root.nlink, root.size, root.time), (1, 0, FACTS.mounted), "also with tls/ in it");
    assert_eq!(view.attr(Ino(77)), Err(Denial::Stale));
    assert_eq!(view.attr(attr.ino), Ok(attr));
}

#[test]
fn only_read_only_opens_succeed() {
    let view = two_tasks();
    let pw = lookup(&view, 1, Ino::ROOT, "pw").unwrap();
    let tls = lookup(&view, 1, Ino::ROOT, "tls").unwrap();
    let caller = Some(task(1));
    assert_eq!(view.open(caller, pw, 0).unwrap().secret.as_str(), "secret1");
    for flags in [1, 2, 0o100, 0o1000, 0o2000] {
        assert_eq!(view.open(caller, pw, flags), Err(Denial::ReadOnly), "{flags:o}");
    }
    assert_eq!(view.open(caller, tls, 0), Err(Denial::IsADirectory));
    assert_eq!(view.open(caller, Ino::ROOT, 0), Err(Denial::IsADirectory));
    assert_eq!(view.opendir(caller, pw), Err(Denial::NotADirectory));
    assert_eq!(view.open(caller, Ino(77), 0), Err(Denial::Stale));
    assert_eq!(view.opendir(caller, Ino(77)), Err(Denial::Stale));
    assert_eq!(view.value_for_read(Ino(77)), Err(Denial::Stale));
}

#[test]
fn a_rotation_retires_the_inode_and_open_files_keep_it() {
    let old = two_tasks();
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let others = assigned(2, vec![grant(1, "pw", 1), grant(2, "tls/key", 1)]);
    let rotated = vec![assigned(1, vec![grant(1, "pw", 2), grant(2, "tls/key", 1)]), others];
    let (view, changes) = next_held(&old, rotated, &[pw]);
    assert_eq!(changes.retired, BTreeSet::from([pw]), "the set before pins nothing by itself");
    let (view, changes) = view.sweep(|ino| ino == pw).unwrap();
    assert!(changes.is_empty());
    assert_eq!(view.value_for_read(pw).unwrap().key.version, version(1));
    assert_eq!(view.attr(pw).unwrap().nlink, 0);
    assert_eq!(view.attr(pw).unwrap().ttl, Duration::ZERO);
    let new = lookup(&view, 1, Ino::ROOT, "pw").unwrap();
    assert_ne!(new, pw);
    assert_eq!(view.attr(new).unwrap().time, Timestamp(20));
    assert!(view.sweep(|ino| ino == pw).is_none());
    let swept = view.sweep(|_| false).unwrap().0;
    assert_eq!(swept.value_for_read(pw), Err(Denial::Stale));
    assert!(swept.file(pw).is_none());
}

#[test]
fn a_file_that_was_opened_while_the_next_view_was_made_can_be_read() {
    let old = two_tasks();
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let rotated = vec![assigned(1, vec![grant(1, "pw", 2)])];
    // In this case, the open of `pw` is counted only after `next` has asked which inodes are held.
    // So the list of held inodes is empty.
    let (view, _) = next_held(&old, rotated, &[]);
    assert!(view.value_for_read(pw).is_ok());
}

#[test]
fn a_set_that_was_opened_while_the_next_view_was_made_is_pinned_by_the_sweep() {
    let old = two_tasks();
    let set = lookup(&old, 1, Ino::ROOT, SET_DIR_NAME).unwrap();
    let pw = lookup(&old, 1, set, "pw").unwrap();
    let (view, _) = next_held(&old, vec![assigned(1, vec![grant(1, "pw", 2)])], &[]);
    let (view, _) = view.sweep(|ino| ino == set).unwrap();
    assert_eq!(lookup(&view, 1, set, "pw"), Ok(pw));
    assert!(view.open(Some(task(1)), pw, 0).is_ok());
}

#[test]
fn replaced_version_can_be_reopened_until_it_is_revoked() {
    let old = two_tasks();
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let (view, _) = next_held(&old, vec![assigned(1, vec![grant(1, "pw", 2)])], &[]);
    let open = |by: u8, flags| view.open(Some(task(by)), pw, flags).map(|file| file.ino);
    assert_eq!(open(1, 0), Ok(pw));
    assert_eq!(open(2, 0), Err(Denial::WrongTask));
    assert_eq!(open(1, 1), Err(Denial::ReadOnly));
    let (view, _) = next_held(&view, vec![assigned(1, vec![grant(2, "tls/key", 2)])], &[pw]);
    assert_eq!(view.open(Some(task(1)), pw, 0), Err(Denial::Stale));
}

#[test]
fn a_rollback_gives_the_old_inode_again() {
    let old = two_tasks();
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let at = |v| vec![assigned(1, vec![grant(1, "pw", v), grant(2, "tls/key", 1)])];
    let (view, _) = next_held(&old, at(2), &[pw]);
    let second = lookup(&view, 1, Ino::ROOT, "pw").unwrap();
    let (view, _) = next_held(&view, at(1), &[pw]);
    assert_eq!(lookup(&view, 1, Ino::ROOT, "pw"), Ok(pw));
    assert_eq!(view.attr(pw).unwrap().time, Timestamp(10), "it was shown then");
    assert_eq!(view.attr(pw).unwrap().nlink, 1);
    assert_ne!(view.file(second).unwrap().1, FileState::Current);
}

#[test]
fn revocation_fails_reads_of_open_files_and_spares_other_grants() {
    let old = two_tasks();
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let others = lookup(&old, 2, Ino::ROOT, "pw").unwrap();
    let grants = || vec![grant(1, "pw", 1), grant(2, "tls/key", 1)];
    let left = vec![assigned(1, vec![grant(2, "tls/key", 1)]), assigned(2, grants())];
    let (view, changes) = next_held(&old, left, &[pw]);
    assert_eq!(changes.revoked, BTreeSet::from([pw]));
    assert_eq!(view.value_for_read(pw), Err(Denial::Revoked));
    assert_eq!(view.open(Some(task(1)), pw, 0), Err(Denial::Stale));
    assert_eq!(lookup(&view, 1, Ino::ROOT, "pw"), Err(Denial::NoEntry));
    assert!(view.value_for_read(others).is_ok(), "another task's same grant is another file");
}

#[test]
fn exited_task_loses_all_files() {
    let old = two_tasks();
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let tls = lookup(&old, 1, Ino::ROOT, "tls").unwrap();
    let set = lookup(&old, 1, Ino::ROOT, SET_DIR_NAME).unwrap();
    let others = || vec![assigned(3, vec![grant(1, "pw", 1)])];
    let (view, changes) = next_held(&old, vec![], &[pw, tls, set]);
    assert_eq!(changes.revoked.len(), 4);
    assert_eq!(view.value_for_read(pw), Err(Denial::Revoked));
    assert_eq!(view.opendir(Some(task(1)), set), Err(Denial::Stale));
    assert_eq!(view.opendir(Some(task(1)), tls), Err(Denial::Stale));
    assert_eq!(names(&view, Some(task(1)), Ino::ROOT), [".", ".."]);
    let values = record(&old).files.iter().map(|(file, _)| file.shown_value()).collect();
    let values_of = |tasks| crate::AssignedValues::new(assignment(1, tasks).into());
    assert_eq!(view.unreferenced_values(&values_of(vec![]), &values), values);
    assert_eq!(view.unreferenced_values(&values_of(others()), &values).len(), values.len() - 1);
}

#[test]
fn revoking_is_never_undone_by_a_newer_version() {
    let old = initial_view(vec![assigned(1, vec![grant(1, "pw", 1)])]);
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let (view, _) = next_held(&old, vec![], &[pw]);
    let (view, _) = next_held(&view, vec![assigned(1, vec![grant(1, "pw", 2)])], &[pw]);
    assert_eq!(view.value_for_read(pw), Err(Denial::Revoked));
}

#[test]
fn a_restored_cluster_shares_no_inode_with_the_one_before() {
    let tasks = || vec![assigned(1, vec![grant(1, "pw", 1)])];
    let old = initial_view(tasks());
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let live = BTreeSet::from([task(1)]);
    let before = old.value_for_read(pw).unwrap();
    let (view, changes) = old.next(&assignment(2, tasks()), &live, Timestamp(9), |ino| ino == pw);
    let now = lookup(&view, 1, Ino::ROOT, "pw").unwrap();
    assert_ne!(now, pw);
    assert_ne!(view.value_for_read(now), Ok(before), "the number may mean other bytes now");
    assert_eq!(view.value_for_read(pw), Ok(before), "it is granted, and what is open stays");
    assert!(changes.retired.contains(&pw) && changes.revoked.is_empty());
}

#[test]
fn grant_id_reused_after_a_restore_is_a_different_grant() {
    let old = initial_view(vec![assigned(1, vec![grant(1, "pw", 1)])]);
    let pw = lookup(&old, 1, Ino::ROOT, "pw").unwrap();
    let live = BTreeSet::from([task(1)]);
    let one = || grant(1, "pw", 1);
    let others = [
        AssignedGrant {
            value: ValueKey { secret: grant(2, "pw", 1).value.secret, ..one().value },
            ..one()
        },
        AssignedGrant { target: "other".parse().unwrap(), ..one() },
        AssignedGrant { uid: 0, ..one() },
        AssignedGrant { gid: 0, ..one() },
        AssignedGrant { mode: "0400".parse().unwrap(), ..one() },
    ];
    for other in others {
        let restored = assignment(2, vec![assigned(1, vec![other.clone()])]);
        let (view, changes) = old.next(&restored, &live, Timestamp(9), |_| true);
        assert_eq!(view.value_for_read(pw), Err(Denial::Revoked), "{other:?}");
        assert!(changes.revoked.contains(&pw));
    }
}

#[test]
fn invalid_task_is_rejected_entirely_with_a_reason() {
    let conflict = vec![grant(1, "pw", 1), grant(2, "tls", 1), grant(3, "tls/key", 1)];
    let mut rejected = assigned(3, vec![grant(1, "pw", 1)]);
    rejected.rejected = Some("no node label disk=ssd".to_owned());
    let view = initial_view(vec![
        assigned(1, conflict),
        assigned(2, vec![grant(1, "pw", 1), grant(1, "pw2", 1)]),
        rejected,
        assigned(4, vec![grant(1, "pw", 1)]),
        assigned(4, vec![grant(2, "pw", 1)]),
        assigned(5, vec![grant(1, "pw", 1)]),
    ]);
    for (n, reason) in
        [(1, "conflicts"), (2, "grant 1 twice"), (3, "disk=ssd"), (4, "lists the task")]
    {
        assert!(refusal(&view, n).contains(reason), "{}", refusal(&view, n));
        assert_eq!(names(&view, Some(task(n)), Ino::ROOT), [".", ".."]);
        assert_eq!(lookup(&view, n, Ino::ROOT, "pw"), Err(Denial::NoEntry));
    }
    assert!(lookup(&view, 5, Ino::ROOT, "pw").is_ok(), "others are not hurt");
    assert_eq!(view.refusals().len(), 4);
    assert_eq!(view.tasks().collect::<Vec<_>>(), [task(5)]);
}

#[test]
fn a_file_that_changes_without_a_new_number_is_refused() {
    let changes: [fn(&mut AssignedGrant); 6] = [
        |grant| grant.size += 1,
        |grant| grant.uid += 1,
        |grant| grant.gid += 1,
        |grant| grant.mode = "0444".parse().unwrap(),
        |grant| grant.target = "other".parse().unwrap(),
        |grant| grant.value.secret = keyhole_domain::SecretId::from_entropy([9; 16]),
    ];
    for (at, change) in changes.iter().enumerate() {
        let old = initial_view(vec![assigned(1, vec![grant(1, "pw", 1)])]);
        let mut changed = grant(1, "pw", 1);
        change(&mut changed);
        let view = next_view(&old, vec![assigned(1, vec![changed])]);
        let expected = TaskRefusal::Changed { grant: GrantId(1), version: version(1) };
        assert_eq!(view.refusals().get(&task(1)), Some(&expected), "change {at}");
    }
}

/// A view with only 32 inode numbers, so that collisions are frequent.
fn colliding_view() -> View {
    View {
        numbering: InodeNumbering(|hash| u64::from(hash.finalize()[0] & 31)),
        ..View::empty(FACTS)
    }
}

#[test]
fn a_collision_refuses_the_newcomer_and_never_shares() {
    let mut view = colliding_view();
    let mut refused = 0;
    for n in 1..30 {
        let before: Vec<_> = view.tasks().collect();
        let mut tasks: Vec<_> = before.clone();
        tasks.push(task(n));
        tasks.sort();
        let plan = (1..=n)
            .filter(|n| tasks.contains(&task(*n)))
            .map(|n| assigned(n, vec![grant(1, "pw", 1)]));
        view = next_view(&view, plan.collect());
        let after: Vec<_> = view.tasks().collect();
        assert!(before.iter().all(|task| after.contains(task)), "who had a number keeps it");
        let inos: Vec<Ino> = after.iter().flat_map(|t| view.files(*t)).map(|f| f.ino).collect();
        assert_eq!(inos.iter().collect::<BTreeSet<_>>().len(), inos.len());
        refused += usize::from(!after.contains(&task(n)));
        if !after.contains(&task(n)) {
            assert!(refusal(&view, n).contains("inode number"));
            assert_eq!(lookup(&view, n, Ino::ROOT, "pw"), Err(Denial::NoEntry));
        }
    }
    assert!(refused > 20, "eight numbers cannot hold more than four tasks with their sets");
}

#[test]
fn inode_number_of_a_held_past_file_is_not_reused() {
    // Try many pairs of tasks. Use the pairs whose files get the same inode number.
    let mut collisions = 0;
    for (a, b) in (1..40).flat_map(|a| (40..120).map(move |b| (a, b))) {
        let one = |n| vec![assigned(n, vec![grant(1, "pw", 1)])];
        let view = next_view(&colliding_view(), one(a));
        let Ok(ino) = lookup(&view, a, Ino::ROOT, "pw") else {
            continue;
        };
        let alone = next_view(&colliding_view(), one(b));
        if lookup(&alone, b, Ino::ROOT, "pw") != Ok(ino) {
            continue;
        }
        collisions += 1;
        let (view, _) = next_held(&view, vec![], &[ino]);
        let (view, _) = next_held(&view, one(b), &[ino]);
        assert!(refusal(&view, b).contains("inode number"));
        assert_eq!(view.value_for_read(ino), Err(Denial::Revoked));
        let (view, _) = next_held(&view, vec![], &[]);
        let (view, _) = next_held(&view, one(b), &[]);
        assert_eq!(lookup(&view, b, Ino::ROOT, "pw"), Ok(ino), "when nothing holds it, it is free");
    }
    assert!(collisions > 5);
}

#[test]
fn a_set_is_immutable_pinned_and_never_listed() {
    let old = two_tasks();
    let caller = Some(task(1));
    let set = lookup(&old, 1, Ino::ROOT, SET_DIR_NAME).unwrap();
    assert!(!names(&old, caller, Ino::ROOT).contains(&SET_DIR_NAME.to_owned()));
    let pw = lookup(&old, 1, set, "pw").unwrap();
    assert_eq!(Ok(pw), lookup(&old, 1, Ino::ROOT, "pw"), "files are shared with the caller view");
    let dir = lookup(&old, 1, set, "tls").unwrap();
    assert_ne!(Ok(dir), lookup(&old, 1, Ino::ROOT, "tls"), "directories are not");
    let at = |v| vec![assigned(1, vec![grant(1, "pw", v), grant(2, "tls/key", v)])];
    let mut view = old;
    for v in 2..5 {
        (view, _) = next_held(&view, at(v), &[set]);
        assert_ne!(lookup(&view, 1, Ino::ROOT, SET_DIR_NAME), Ok(set));
        assert_eq!(lookup(&view, 1, set, "pw"), Ok(pw));
        assert_eq!(names(&view, caller, set), [".", "..", "pw", "tls"]);
        assert_eq!(names(&view, caller, dir), [".", "..", "key"]);
        assert_eq!(view.opendir(caller, set), Ok(()));
        assert_eq!(view.open(caller, pw, 0).unwrap().value.version, version(1));
        assert_eq!(view.attr(pw).unwrap().nlink, 1);
    }
    let (view, changes) = view.sweep(|_| false).unwrap();
    assert!(changes.retired.contains(&pw), "its link count is 0 now");
    assert_eq!(lookup(&view, 1, set, "pw"), Err(Denial::NoEntry));
    assert_eq!(view.attr(set), Err(Denial::Stale));
}

#[test]
fn a_set_has_no_file_whose_grant_was_revoked() {
    let old = two_tasks();
    let set = lookup(&old, 1, Ino::ROOT, SET_DIR_NAME).unwrap();
    let (view, _) = next_held(&old, vec![assigned(1, vec![grant(2, "tls/key", 2)])], &[set]);
    assert_eq!(lookup(&view, 1, set, "pw"), Err(Denial::NoEntry));
    assert_eq!(names(&view, Some(task(1)), set), [".", "..", "tls"]);
    let tls = lookup(&view, 1, set, "tls").unwrap();
    assert!(lookup(&view, 1, tls, "key").is_ok());
}

/// An open `.set` directory that contains a revoked file must survive a sweep and then a change of
/// worker.
#[test]
fn regression_a_set_outlives_a_sweep_and_a_change_of_worker() {
    let old = two_tasks();
    let set = lookup(&old, 1, Ino::ROOT, SET_DIR_NAME).unwrap();
    let left = || vec![assigned(1, vec![grant(2, "tls/key", 1)])];
    let (view, _) = next_held(&old, left(), &[set]);
    let view = view.sweep(|ino| ino == set).map_or(view, |(view, _)| view);
    let (view, _) = next_held(&View::resume(FACTS, record(&view)), left(), &[set]);
    assert!(lookup(&view, 1, set, "tls").is_ok());
    assert_eq!(lookup(&view, 1, set, "pw"), Err(Denial::NoEntry));
}

#[test]
fn the_same_files_are_the_same_set_whatever_the_revision() {
    let old = two_tasks();
    let grants = vec![grant(2, "tls/key", 1), grant(1, "pw", 1)];
    let view = next_view(&old, vec![assigned(1, grants)]);
    assert_eq!(lookup(&view, 1, Ino::ROOT, SET_DIR_NAME), lookup(&old, 1, Ino::ROOT, SET_DIR_NAME));
}

#[test]
fn listing_resumes_correctly_after_entries_change() {
    let files = |ids: &[u64]| {
        let grants = ids.iter().map(|id| grant(*id, &format!("name{id}"), 1)).collect();
        vec![assigned(1, grants)]
    };
    let all: Vec<u64> = (1..60).collect();
    let view = initial_view(files(&all));
    let caller = Some(task(1));
    let entries: Vec<DirectoryEntry<'_>> = view.readdir(caller, Ino::ROOT, 0).collect();
    assert_eq!((entries[0].name, entries[1].name), (".", ".."));
    assert!(entries.is_sorted_by(|a, b| a.offset < b.offset));
    let stay: Vec<u64> = (1..60).filter(|id| id % 3 != 0).collect();
    let after = next_view(&view, files(&stay));
    for cut in 0..entries.len() {
        let offset = entries[cut].offset;
        let mut seen: Vec<&str> = entries[..=cut].iter().map(|entry| entry.name).collect();
        seen.extend(after.readdir(caller, Ino::ROOT, offset).map(|entry| entry.name));
        for id in &stay {
            let name = format!("name{id}");
            assert_eq!(seen.iter().filter(|seen| **seen == name).count(), 1, "{name} at {cut}");
        }
    }
    assert_eq!(view.readdir(caller, Ino::ROOT, u64::MAX).count(), 0);
}

#[test]
fn xattrs_are_for_the_files_own_task() {
    let view = two_tasks();
    let pw = lookup(&view, 1, Ino::ROOT, "pw").unwrap();
    let tls = lookup(&view, 1, Ino::ROOT, "tls").unwrap();
    let own = Some(task(1));
    let get = |caller, ino, name: &str, size| view.getxattr(caller, ino, name.as_bytes(), size);
    let data = |text: &str| Ok(XattrAnswer::Data(text.as_bytes().to_vec()));
    assert_eq!(get(own, pw, "user.keyhole.version", 100), data("1"));
    assert_eq!(get(own, pw, "user.keyhole.secret", 7), data("secret1"));
    assert_eq!(get(own, pw, "user.keyhole.secret", 6), Err(Denial::ShortBuffer));
    assert_eq!(get(own, pw, "user.keyhole.secret", 0), Ok(XattrAnswer::Size(7)));
    assert_eq!(get(own, pw, "security.capability", 100), Err(Denial::NoAttribute));
    assert_eq!(get(own, pw, "user.keyhole.written", 100), Err(Denial::NoAttribute));
    assert_eq!(get(own, tls, "user.keyhole.secret", 100), Err(Denial::NoAttribute));
    let list = "user.keyhole.secret\0user.keyhole.version\0";
    assert_eq!(view.listxattr(own, pw, 100), data(list));
    assert_eq!(view.listxattr(own, pw, 5), Err(Denial::ShortBuffer));
    assert_eq!(view.listxattr(own, tls, 100), data(""));
    for caller in [None, Some(task(2))] {
        for size in [0, 1, 100] {
            let denied = get(caller, pw, "user.keyhole.secret", size);
            assert_eq!(denied, Err(Denial::NoAttribute), "not even that the buffer is short");
        }
        assert_eq!(view.listxattr(caller, pw, 0), Ok(XattrAnswer::Size(0)));
    }
}

#[test]
fn task_without_grants_sees_an_empty_directory() {
    let view = initial_view(vec![assigned(1, vec![])]);
    assert_eq!(lookup(&view, 1, Ino::ROOT, SET_DIR_NAME), Err(Denial::NoEntry));
    assert_eq!(names(&view, Some(task(1)), Ino::ROOT), [".", ".."]);
}

#[test]
fn errnos_are_as_documented() {
    for (denied, errno) in [
        (Denial::NoEntry, 2),
        (Denial::WrongTask, 13),
        (Denial::NotADirectory, 20),
        (Denial::IsADirectory, 21),
        (Denial::ReadOnly, 30),
        (Denial::ShortBuffer, 34),
        (Denial::NoAttribute, 61),
        (Denial::Stale, 116),
        (Denial::Revoked, 128),
    ] {
        assert_eq!(denied.errno(), errno, "{denied}");
    }
}

#[test]
fn resume_drops_a_file_whose_inode_number_does_not_match() {
    let mut record = record(&two_tasks());
    let ino = record.files[0].0.ino;
    record.files[0].0.task = task(2);
    let view = View::resume(FACTS, record);
    assert_eq!(view.value_for_read(ino), Err(Denial::Stale), "its number is another task's");
}

#[test]
fn a_task_directory_has_the_files_of_one_task_and_directories_of_its_own() {
    let view = two_tasks();
    let directory = view.task_dir_ino(task(1));
    let pw = view.lookup(Some(task(1)), directory, b"pw").unwrap();
    assert_eq!(Ok(pw.attr.ino), lookup(&view, 1, Ino::ROOT, "pw"));
    assert_eq!(pw.name_ttl, INFINITE_TTL, "the name leads every caller to this file");
    let tls = lookup(&view, 1, directory, "tls").unwrap();
    assert_ne!(Ok(tls), lookup(&view, 1, Ino::ROOT, "tls"));
    assert_eq!(
        lookup(&view, 1, tls, "key"),
        lookup(&view, 1, lookup(&view, 1, Ino::ROOT, "tls").unwrap(), "key")
    );
    for caller in [None, Some(task(2))] {
        assert_eq!(view.lookup(caller, directory, b"pw"), Err(Denial::NoEntry));
        assert_eq!(names(&view, caller, directory), [".", ".."]);
    }
    let root = view.attr(Ino::ROOT).unwrap();
    assert_eq!(view.attr(directory), Ok(crate::Attr { ino: directory, ..root }));
}

#[test]
fn name_changes_in_a_task_directory_are_reported() {
    let old = initial_view(vec![assigned(1, vec![grant(1, "pw", 1), grant(2, "tls/key", 1)])]);
    let ino = |view: &View, path: &str| {
        path.split('/').try_fold(Ino::ROOT, |dir, name| lookup(view, 1, dir, name)).ok()
    };
    let moves = |changes: &super::ViewChanges, old: &View, new: &View| {
        let mut paths = Vec::new();
        for change in &changes.moves {
            assert_eq!(change.new, ino(new, &change.path));
            assert!(change.was_directory || change.old == ino(old, &change.path));
            paths.push(change.path.to_string());
        }
        paths
    };
    let rotated = vec![assigned(1, vec![grant(1, "pw", 2), grant(2, "tls/key", 1)])];
    let (view, changes) = next_held(&old, rotated, &[]);
    assert_eq!(moves(&changes, &old, &view), ["pw"]);

    let (next, changes) = next_held(&view, vec![assigned(1, vec![grant(3, "new", 1)])], &[]);
    let mut moves = moves(&changes, &view, &next);
    assert_eq!(moves[2..], ["tls", "new"], "the directory goes after its files");
    moves.sort();
    assert_eq!(moves, ["new", "pw", "tls", "tls/key"]);

    let (_, changes) = next_held(&next, vec![], &[]);
    assert_eq!(changes.moves, [], "the task has ended");
}

#[test]
fn task_is_awaited_only_until_an_assignment_mentions_it() {
    let live = BTreeSet::from([task(1), task(2)]);
    let next = |view: &View, tasks, live: &BTreeSet<TaskId>| {
        view.next(&assignment(1, tasks), live, Timestamp(10), |_| false)
    };
    let first = initial_view(vec![assigned(1, vec![grant(1, "pw", 1)])]);
    let own = first.task_dir_ino(task(2));
    assert!(!first.may_block_on(Ino::ROOT) && !first.attr(Ino::ROOT).unwrap().ttl.is_zero());

    let (late, changes) = next(&first, vec![assigned(1, vec![grant(1, "pw", 1)])], &live);
    assert!(late.is_awaited(task(2)) && !late.is_awaited(task(1)));
    assert_eq!(
        changes.directories,
        BTreeSet::from([Ino::ROOT, own]),
        "the kernel has to ask again"
    );
    for directory in [Ino::ROOT, own] {
        assert!(late.may_block_on(directory) && late.attr(directory).unwrap().ttl.is_zero());
    }
    assert!(!late.may_block_on(late.task_dir_ino(task(1))));

    let mut rejected = assigned(2, vec![]);
    rejected.rejected = Some("why".to_owned());
    let live = BTreeSet::from([task(2)]);
    for tasks in [vec![assigned(2, vec![])], vec![rejected]] {
        let (arrived, changes) = next(&late, tasks, &live);
        assert!(!arrived.is_awaited(task(2)) && !arrived.may_block_on(Ino::ROOT));
        assert!(!arrived.may_block_on(own) && !arrived.attr(own).unwrap().ttl.is_zero());
        assert!(changes.directories.is_empty());
        let gone = next(&arrived, vec![], &live).0;
        assert!(!gone.is_awaited(task(2)), "its service was removed");
        assert!(!next(&gone, vec![], &live).0.is_awaited(task(2)));
    }
    let ended = next(&late, vec![], &BTreeSet::new()).0;
    assert!(!ended.may_block_on(Ino::ROOT), "it has ended");
}

#[test]
fn runtime_setup_processes_never_block() {
    for name in ["runc:[2:INIT]", "crun", "(app)", "(sd-mkdcreds)", "systemd-executo", "dockerd"] {
        assert!(is_setup_process(name), "{name}");
    }
    for name in ["app", "sh", "postgres", "cat", ""] {
        assert!(!is_setup_process(name), "{name}");
    }
}
