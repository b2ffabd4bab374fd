//! The cluster level, and the rules by which old logs are replayed.

use keyhole_domain::{
    Constraint, DEFAULT_QUOTA_BYTES, KEPT_VERSIONS, MAX_CONSTRAINT_BYTES, MAX_CONSTRAINTS,
    MAX_GRANTS, MAX_LABEL_BYTES, MAX_LABELS, MAX_SECRET_BYTES, NEWEST_LEVEL, SecretName, Target,
};

use super::*;

fn raise(cluster: &mut Cluster, level: u32, members: &[u64]) -> Result<CommandEffects, Rejection> {
    cluster.run(Command::RaiseLevel { level, members: members.iter().copied().collect() })
}

fn report_level(cluster: &mut Cluster, node: u8, level: u32) -> Result<CommandEffects, Rejection> {
    cluster.run(Command::NoteLevel { node: NodeId::from_entropy(id(node)), level })
}

/// What a node gets for its only task: its number of files, or why it gets none.
fn files(cluster: &Cluster, node: u8) -> Result<usize, String> {
    let assignment = cluster.state.assignment(NodeId::from_entropy(id(node)));
    let [task] = &assignment.tasks[..] else { panic!("{assignment:?}") };
    task.rejected.clone().map_or(Ok(task.grants.len()), Err)
}

#[test]
fn the_level_rises_only_with_all_members_and_never_falls() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.state.level(), 0, "older managers have created the cluster");
    cluster.add_manager(2, &[1]).unwrap();
    assert_eq!(raise(&mut cluster, 1, &[1]), Err(Rejection::LevelRaced));
    assert_eq!(raise(&mut cluster, 1, &[1, 2, 3]), Err(Rejection::LevelRaced));
    raise(&mut cluster, 1, &[1, 2]).unwrap();
    raise(&mut cluster, 1, &[1, 2]).unwrap();
    let falls = Rejection::LevelDowngrade { level: 0, current: 1 };
    assert_eq!(raise(&mut cluster, 0, &[1, 2]), Err(falls));
    assert_eq!(cluster.state.level(), 1);
}

#[test]
fn below_the_floor_only_a_raise_and_the_records_of_backups_and_audit_logs_are_proposed() {
    let allowed = [
        Command::RaiseLevel { level: NEWEST_LEVEL, members: [1].into() },
        Command::NoteBackup { recipients: Vec::new() },
        Command::NoteAuditHead { member: 1, seq: 1, hash: [0; 32] },
    ];
    for level in 0..=NEWEST_LEVEL {
        let mut cluster = Cluster::new();
        raise(&mut cluster, level, &[1]).unwrap();
        assert!(allowed.iter().all(|command| cluster.state.level_allows(command)));
        assert_eq!(cluster.state.level_allows(&Command::Shred), level >= 5);
        // An older manager may have proposed it.
        cluster.create(1, "pw").unwrap();
    }
}

/// A downgraded node loses only the tasks that its release cannot serve.
#[test]
fn a_node_gets_a_hidden_target_only_while_it_supports_level_1() {
    let mut cluster = Cluster::new();
    raise(&mut cluster, 1, &[1]).unwrap();
    cluster.create(1, "pw").unwrap();
    cluster.create_service(1, vec![grant(1, ".env", None)], &[]).unwrap();
    cluster.create_service(2, vec![grant(1, "env", None)], &[]).unwrap();
    cluster.join(5);
    cluster.join(6);
    cluster.claim(2, 2, 6).unwrap();
    let reason =
        "the keyhole on node host5 is too old for the target .env; upgrade it to 0.2 or later";
    let claimed = cluster.claim(3, 1, 5).unwrap();
    assert_eq!(claimed.outcome, Outcome::Claimed { rejected: Some(reason.to_owned()) });
    report_level(&mut cluster, 5, 1).unwrap();
    cluster.claim(1, 1, 5).unwrap();
    assert_eq!(files(&cluster, 5), Ok(1));
    assert!(report_level(&mut cluster, 5, 0).unwrap().nodes.contains(&NodeId::from_entropy(id(5))));
    assert_eq!(files(&cluster, 5), Err(reason.to_owned()));
    assert_eq!(files(&cluster, 6), Ok(1), "a task without such a target");
}

/// Case: version 1 works, 2 does not, and 3 does not either.
#[test]
fn a_rollback_goes_back_to_the_version_that_was_current_before() {
    let roll_back = |cluster: &mut Cluster| {
        let id = SecretId::from_entropy(id(1));
        cluster.run(Command::RollbackSecret { id, to: None, results: Vec::new() }).map(|done| {
            match done.outcome {
                Outcome::Secrets(secrets) => secrets[0].1.get(),
                other => panic!("{other:?}"),
            }
        })
    };
    for level in 0..=NEWEST_LEVEL {
        let mut cluster = Cluster::new();
        raise(&mut cluster, level, &[1]).unwrap();
        cluster.create(1, "pw").unwrap();
        cluster.rotate(1, 2).unwrap();
        assert_eq!(roll_back(&mut cluster), Ok(1));
        cluster.rotate(1, 3).unwrap();
        assert_eq!(roll_back(&mut cluster), Ok(if level == 0 { 2 } else { 1 }), "level {level}");
        if level > 0 {
            // However many versions fail, the one that works stays.
            for version in 4..20 {
                cluster.rotate(1, version).unwrap();
                assert_eq!(roll_back(&mut cluster), Ok(1), "from {version}");
            }
            assert!(matches!(roll_back(&mut cluster), Err(Rejection::NoPreviousVersion { .. })));
        }
    }
}

/// All managers of a cluster must have the same limits. So before you change one, add a level: the
/// old limit holds below it.
#[test]
fn the_limits_of_level_0_are_those_of_its_releases() {
    let limits = [
        MAX_SECRET_BYTES,
        KEPT_VERSIONS,
        DEFAULT_QUOTA_BYTES as usize,
        MAX_LABELS,
        MAX_LABEL_BYTES,
        MAX_GRANTS,
        MAX_CONSTRAINTS,
        MAX_CONSTRAINT_BYTES,
    ];
    assert_eq!(limits, [512_000, 10, 1 << 30, 128, 64 << 10, 1_000, 128, 64 << 10]);
    let long = |length| "n".repeat(length);
    let is_valid = |text: String| text.parse::<SecretName>().is_ok();
    assert_eq!([64, 65].map(|length| is_valid(long(length))), [true, false]);
    let is_valid = |text: String| text.parse::<Target>().is_ok();
    assert_eq!([255, 256].map(|length| is_valid(long(length))), [true, false]);
    let deep = |length: usize| "abc/".repeat(length / 4) + "d";
    assert_eq!([1020, 1024].map(|length| is_valid(deep(length))), [true, false]);
    let is_valid = |text: &str| text.parse::<Constraint>().is_ok();
    assert!(is_valid("node.labels.zone!=us") && !is_valid("node.role==manager"));
    let mut cluster = Cluster::new();
    cluster.create(1, "pw").unwrap();
    cluster.create_service(1, vec![], &[]).unwrap();
    cluster.join(5);
    for task in 0..9 {
        let task = TaskId::from_entropy(id(task));
        let node = NodeId::from_entropy(id(5));
        let service = ServiceId::from_entropy(id(1));
        cluster
            .run(Command::ClaimTask {
                id: task,
                service,
                node,
                cgroup: "/x".into(),
                pod: None,
                is_running: false,
                succeeds: None,
            })
            .unwrap();
        cluster.run(Command::EndTask { id: task, node, reason: "end".into() }).unwrap();
    }
    assert_eq!(cluster.state.tasks().with_ended().count(), 5, "ended tasks that are remembered");
}

/// This matches Docker Swarm. At level 0, `node.hostname!=NODE1` admits node1.
#[test]
fn host_name_constraints_are_case_insensitive_from_level_1() {
    let mut cluster = Cluster::new();
    cluster.create(1, "pw").unwrap();
    cluster.join(5);
    cluster.create_service(1, vec![grant(1, "pw", None)], &["node.hostname!=HOST5"]).unwrap();
    cluster.claim(1, 1, 5).unwrap();
    assert_eq!(files(&cluster, 5), Ok(1));
    raise(&mut cluster, 1, &[1]).unwrap();
    assert!(files(&cluster, 5).unwrap_err().contains("does not meet the constraint"));
}

#[test]
fn at_the_quota_a_value_can_be_rotated_to_one_that_is_not_larger() {
    let mut cluster = Cluster::new();
    cluster.create(1, "pw").unwrap();
    let quota = ClusterChange { quota_bytes: Some(1), ..Default::default() };
    cluster.run(Command::ChangeCluster(quota)).unwrap();
    let rotate = |version, size| Command::RotateSecrets {
        items: vec![RotateItem {
            id: SecretId::from_entropy(id(1)),
            version: Version::new(version).unwrap(),
            value: value(size),
        }],
        results: Vec::new(),
        mismatches: Vec::new(),
    };
    assert!(matches!(cluster.run(rotate(2, 1)), Err(Rejection::Quota { .. })));
    raise(&mut cluster, 1, &[1]).unwrap();
    assert!(matches!(cluster.run(rotate(2, 2)), Err(Rejection::Quota { .. })));
    cluster.run(rotate(2, 1)).unwrap();
    // Pinned versions are never dropped, so there is a limit here, too.
    assert!(matches!(cluster.run(rotate(3, 1)), Err(Rejection::Quota { .. })));
}

#[test]
fn a_running_task_waits_until_its_node_is_active_and_admitted() {
    let mut cluster = Cluster::new();
    cluster.run(Command::RaiseLevel { level: 2, members: [1].into() }).unwrap();
    cluster.create(1, "db").unwrap();
    cluster.create_service(1, vec![grant(1, "db", None)], &["node.labels.tier==app"]).unwrap();
    cluster.join(1);
    let node = NodeId::from_entropy(id(1));
    let refusal_after = |cluster: &mut Cluster, change| {
        cluster.run(Command::ChangeNode { id: node, change }).unwrap();
        cluster.state.assignment(node).tasks.first().and_then(|task| task.rejected.clone())
    };
    let set =
        |availability| NodeChange { availability: Some(availability), ..NodeChange::default() };
    refusal_after(&mut cluster, set(keyhole_state::Availability::Pause));
    let claim = Command::ClaimTask {
        id: TaskId::from_entropy(id(1)),
        service: ServiceId::from_entropy(id(1)),
        node,
        cgroup: "/x".into(),
        pod: None,
        is_running: true,
        succeeds: None,
    };
    cluster.run(claim).unwrap();
    let labels = Labels::new([("tier".into(), "app".into())].into()).ok();
    let labelled = refusal_after(&mut cluster, NodeChange { labels, ..NodeChange::default() });
    assert!(labelled.unwrap().contains("paused"));
    assert_eq!(refusal_after(&mut cluster, set(keyhole_state::Availability::Active)), None);
    assert_eq!(cluster.state.assignment(node).tasks[0].grants.len(), 1);
}

#[test]
fn a_window_needs_level_4_of_each_node() {
    let windowed = || vec![GrantRequest { window: "1m".parse().unwrap(), ..grant(1, "pw", None) }];
    let mut cluster = Cluster::new();
    raise(&mut cluster, 3, &[1]).unwrap();
    cluster.create(1, "pw").unwrap();
    cluster.create_service(1, vec![grant(1, "pw", None)], &[]).unwrap();
    cluster.join(5);
    cluster.claim(1, 1, 5).unwrap();
    raise(&mut cluster, 4, &[1]).unwrap();
    assert!(matches!(cluster.update(1, windowed()), Err(Rejection::WindowOnOlderNode { .. })));

    report_level(&mut cluster, 5, 4).unwrap();
    cluster.update(1, windowed()).unwrap();
    assert_eq!(files(&cluster, 5), Ok(1));
    report_level(&mut cluster, 5, 3).unwrap();
    assert!(files(&cluster, 5).unwrap_err().contains("too old for window="));
}
