//! The rules for managers: joining, voting, the keys of each manager, and the removal of a manager.

use super::*;

#[test]
fn a_new_manager_needs_the_next_raft_id_and_all_keys() {
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    assert!(matches!(cluster.add_manager(2, &[1]), Err(Rejection::IdTaken { .. })), "the same one");
    assert!(matches!(cluster.add_manager(4, &[1]), Err(Rejection::IdTaken { .. })), "not the next");
    for epochs in [&[][..], &[2], &[1, 2]] {
        assert!(matches!(cluster.add_manager(3, epochs), Err(Rejection::KeysRaced { id: 3 })));
    }
    assert_eq!(cluster.state.voters(), [1, 2].into());
    // The Raft id of a removed manager is never reused.
    cluster.run(Command::RemoveMember { id: 2, voters: [].into() }).unwrap();
    assert!(matches!(cluster.add_manager(2, &[1]), Err(Rejection::IdTaken { .. })));
    cluster.add_manager(3, &[1]).unwrap();
    assert_eq!(cluster.state.voters(), [1, 3].into());
}

/// A removed manager is refused forever. A new manager that is not in the state yet must not be
/// mistaken for a removed one.
#[test]
fn removed_managers_are_remembered_and_never_come_back() {
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    let mut rejoining = cluster.state.members()[&2].clone();
    let name = rejoining.node.to_string();
    assert!(!cluster.state.was_removed(&name));
    cluster.run(Command::RemoveMember { id: 2, voters: [].into() }).unwrap();
    assert!(cluster.state.was_removed(&name));
    assert!(!cluster.state.was_removed(cluster.state.members()[&1].node.as_str()));
    assert!(!cluster.state.was_removed("nobody"));
    rejoining.id = 3;
    let refused = cluster.run(Command::AddMember { member: rejoining, keys: keys(&[1]) });
    assert!(
        matches!(refused, Err(Rejection::IdTaken { .. })),
        "its certificate is refused everywhere"
    );
}

#[test]
fn the_last_voter_cannot_be_removed_or_demoted() {
    let mut cluster = Cluster::new();
    assert!(matches!(
        cluster.run(Command::RemoveMember { id: 1, voters: [].into() }),
        Err(Rejection::LastVoter { id: 1 })
    ));
    cluster.add_manager(2, &[1]).unwrap();
    cluster.run(Command::DemoteMember { id: 2, voters: [].into() }).unwrap();
    let demote = Command::DemoteMember { id: 1, voters: [].into() };
    assert!(matches!(cluster.run(demote.clone()), Err(Rejection::LastVoter { id: 1 })));
    cluster.run(Command::PromoteMember { id: 2, keys: keys(&[1]) }).unwrap();
    cluster.run(demote).unwrap();
    assert_eq!(cluster.state.voters(), [2].into());
    let unknown = Command::PromoteMember { id: 9, keys: keys(&[1]) };
    assert!(matches!(cluster.run(unknown), Err(Rejection::NoMember { id: 9 })));
    assert!(matches!(
        cluster.run(Command::RemoveMember { id: 9, voters: [].into() }),
        Err(Rejection::NoMember { id: 9 })
    ));
}

#[test]
fn a_removal_that_would_lose_the_quorum_is_refused_with_the_numbers() {
    let mut cluster = Cluster::new();
    for number in 2..=5 {
        cluster.add_manager(number, &[1]).unwrap();
    }
    let state = &cluster.state;
    let set = |members: &[u64]| -> BTreeSet<u64> { members.iter().copied().collect() };
    let all = set(&[1, 2, 3, 4, 5]);
    // Without manager 5 there are four voters. Three of them must be reachable.
    state.check_quorum_without(5, &all, &set(&[1, 2, 3])).unwrap();
    let refused = state.check_quorum_without(1, &all, &set(&[1, 2, 3])).unwrap_err();
    assert_eq!(refused, Rejection::QuorumLost { id: 1, left: 4, needed: 3, have: 2 });
    // Manager 5 does not vote in Raft yet, so it is not needed for the quorum.
    state.check_quorum_without(5, &set(&[1, 2]), &set(&[1])).unwrap();
    // The state now removes managers 1 and 2, but Raft still counts them as voters.
    for id in [1, 2] {
        cluster.run(Command::RemoveMember { id, voters: [].into() }).unwrap();
    }
    let refused = cluster.state.check_quorum_without(3, &all, &set(&[1, 2, 3, 4])).unwrap_err();
    assert_eq!(refused, Rejection::QuorumLost { id: 3, left: 2, needed: 2, have: 1 });
}

/// Two removals are checked against the same five voters. After the first removal, the check for
/// the second removal is out of date. So the second removal is refused.
#[test]
fn only_one_of_two_concurrent_removals_succeeds() {
    for demote in [false, true] {
        let mut cluster = Cluster::new();
        for number in 2..=5 {
            cluster.add_manager(number, &[1]).unwrap();
        }
        let voters: BTreeSet<u64> = (1..=5).collect();
        let reached: BTreeSet<u64> = [1, 2, 3, 4].into();
        let without = |id| {
            if demote {
                Command::DemoteMember { id, voters: voters.clone() }
            } else {
                Command::RemoveMember { id, voters: voters.clone() }
            }
        };
        for id in [3, 4] {
            cluster.state.check_quorum_without(id, &voters, &reached).unwrap();
        }
        cluster.run(without(3)).unwrap();
        let before = cluster.state.clone();
        assert_eq!(cluster.run(without(4)).unwrap_err(), Rejection::VotersChanged { id: 4 });
        assert_eq!(cluster.state.voters(), before.voters());
        // With the new set of voters, the command passes. An empty set skips the check.
        let voters = cluster.state.voters();
        cluster.run(Command::RemoveMember { id: 4, voters }).unwrap();
        cluster.run(Command::DemoteMember { id: 5, voters: [].into() }).unwrap();
        assert_eq!(cluster.state.voters(), [1, 2].into());
    }
}

/// Every node must know the present managers. Otherwise a node might one day know only managers
/// that no longer exist.
#[test]
fn all_nodes_are_notified_when_a_manager_joins_moves_or_leaves() {
    let mut cluster = Cluster::new();
    cluster.join(1);
    let node = [NodeId::from_entropy(id(1))].into();
    assert_eq!(cluster.add_manager(2, &[1]).unwrap().nodes, node);
    let address = Some((2, "elsewhere:7070".to_owned()));
    let moved = Command::ChangeCluster(ClusterChange { address, ..Default::default() });
    assert_eq!(cluster.run(moved).unwrap().nodes, node);
    let gone = Command::RemoveMember { id: 2, voters: [].into() };
    assert_eq!(cluster.run(gone).unwrap().nodes, node);
}

#[test]
fn raft_membership_converges_and_always_has_a_voter() {
    let mut cluster = Cluster::new();
    let set = |members: &[u64]| -> BTreeSet<u64> { members.iter().copied().collect() };
    let raft = |voters: &[u64], learners: &[u64], caught_up: &[u64]| RaftMembers {
        voters: set(voters),
        joint: false,
        learners: set(learners),
        caught_up: set(caught_up),
        uninformed: set(&[]),
        unreachable: set(&[]),
        leader: voters[0],
    };
    let step = |cluster: &Cluster, raft: RaftMembers| cluster.state.membership_step(&raft);
    assert_eq!(step(&cluster, raft(&[1], &[], &[])), None);
    cluster.add_manager(2, &[1]).unwrap();
    cluster.add_manager(3, &[1]).unwrap();
    assert_eq!(step(&cluster, raft(&[1], &[], &[])), Some(MembershipStep::AddLearner(2)));
    assert_eq!(step(&cluster, raft(&[1], &[2], &[])), Some(MembershipStep::AddLearner(3)));
    assert_eq!(step(&cluster, raft(&[1], &[2, 3], &[])), None, "neither has caught up");
    let both = Some(MembershipStep::SetVoters(set(&[1, 3])));
    assert_eq!(step(&cluster, raft(&[1], &[2, 3], &[3])), both);
    // While manager 2 is unreachable, promoting manager 3 would make the majority larger.
    let degraded = RaftMembers { unreachable: set(&[2]), ..raft(&[1, 2], &[3], &[3]) };
    assert_eq!(step(&cluster, degraded), None);
    assert_eq!(step(&cluster, raft(&[1, 2, 3], &[], &[])), None);
    // The leader was lost during a membership change, so Raft is still in joint consensus. Without
    // this step, every log entry would need two majorities forever.
    let joint = RaftMembers { joint: true, ..raft(&[1, 2, 3], &[], &[]) };
    assert_eq!(step(&cluster, joint), Some(MembershipStep::SetVoters(set(&[1, 2, 3]))));
    // A demoted manager becomes a learner, and a removed manager leaves.
    cluster.run(Command::DemoteMember { id: 1, voters: [].into() }).unwrap();
    let without = Some(MembershipStep::SetVoters(set(&[2, 3])));
    assert_eq!(step(&cluster, raft(&[1, 2, 3], &[], &[])), without);
    assert_eq!(step(&cluster, raft(&[2, 3], &[1], &[1])), None);
    cluster.run(Command::RemoveMember { id: 3, voters: [].into() }).unwrap();
    let without = Some(MembershipStep::SetVoters(set(&[2])));
    assert_eq!(step(&cluster, raft(&[2, 3], &[1], &[1])), without);
    let gone = Some(MembershipStep::Remove(set(&[3])));
    assert_eq!(step(&cluster, raft(&[2], &[1, 3], &[1])), gone);
    let untold = RaftMembers { uninformed: set(&[3]), ..raft(&[2], &[1, 3], &[1, 3]) };
    assert_eq!(step(&cluster, untold), None, "it does not know yet that it has no vote");
    // A leader without a vote must first transfer leadership, even if it should vote again.
    let demoted = RaftMembers { leader: 1, ..raft(&[2], &[1, 3], &[]) };
    assert_eq!(step(&cluster, demoted), Some(MembershipStep::HandOver));
    // Manager 2 has not caught up, so manager 1 keeps its vote although it was demoted.
    assert_eq!(step(&cluster, raft(&[1], &[2], &[])), None);
}

fn restoration(member: u64, epoch: u32, at: u64) -> Command {
    let key = SealedKey { seals: [(member, seal())].into() };
    let token = TokenRecord { hash: [9; 32], salt: [9; 32], epoch };
    Command::Restore(Box::new(Restoration {
        member: Member {
            id: member,
            node: NodeId::from_entropy(id(200)),
            hostname: "new".into(),
            address: String::new(),
            seal_key: [0; 32],
            voter: true,
        },
        ca_certificate: vec![2],
        ca_key: key.clone(),
        former: FormerCa { certificate: vec![1], cross: vec![12], until: Timestamp(at) },
        epoch,
        value_key: key,
        worker_token: token.clone(),
        manager_token: token,
    }))
}

/// After a restore, all objects have the same ids and versions as before. Managers, keys, tokens
/// and the root CA are new. The incarnation is higher than before.
#[test]
fn a_restored_cluster_has_its_data_and_new_keys() {
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    cluster.create(1, "a").unwrap();
    let before = cluster.state.clone();
    let error = cluster.run(restoration(2, 1, 1000)).unwrap_err();
    assert!(matches!(error, Rejection::IdTaken { .. }), "{error}");
    let error = cluster.run(restoration(3, 2, 1000)).unwrap_err();
    assert!(matches!(error, Rejection::Epoch { given: 1, .. }), "its value is under another key");
    cluster.run(restoration(3, 1, 1000)).unwrap();
    assert_eq!(cluster.state.secrets(), before.secrets());
    assert!(cluster.state.members().keys().eq(&[3]));
    for old in before.members().values() {
        assert!(cluster.state.was_removed(old.node.as_str()), "who comes back is told");
    }
    let old = before.cluster().unwrap();
    let new = cluster.state.cluster().unwrap();
    assert_eq!((new.id, new.incarnation, new.next_member), (old.id, 2, 4));
    assert_eq!(new.roots(Timestamp(999)), [vec![2], vec![1]]);
    assert_eq!(new.cross_certificates(Timestamp(999)), [vec![12]]);
    assert_eq!(new.roots(Timestamp(1000)), [vec![2]], "a former root's time has an end");
    assert!(new.cross_certificates(Timestamp(1000)).is_empty());
    assert_ne!(new.worker_token, old.worker_token);
    cluster.run(Command::ForgetFormerCas).unwrap();
    let now = cluster.state.cluster().unwrap();
    assert_eq!(now.roots(Timestamp(0)), [vec![2]]);
    assert_eq!(
        (now.forgotten_roots(), now.cross_certificates(Timestamp(999))),
        (vec![vec![1]], vec![vec![12]])
    );
    assert!(
        now.cross_certificates(Timestamp(1000)).is_empty(),
        "who knows it only is told as long as it holds"
    );
}

/// Only six previous root CAs are trusted. So one more change of the root CA could lock out nodes
/// that have not renewed their certificates yet.
#[test]
fn nodes_that_another_ca_rotation_would_lock_out_are_reported() {
    let mut cluster = Cluster::new();
    cluster.join(0);
    let node = *cluster.state.nodes().keys().next().unwrap();
    let mut before = cluster.state.cluster().unwrap().ca_certificate.clone();
    for number in 1..=6 {
        assert_eq!(cluster.state.nodes_locked_out_by_ca_rotation(Timestamp(0)), []);
        cluster.run(new_ca(number, &before, &[1])).unwrap();
        before = vec![9, u8::try_from(number).unwrap()];
    }
    assert_eq!(cluster.state.nodes_locked_out_by_ca_rotation(Timestamp(0)), [node]);
    assert_eq!(cluster.state.nodes_locked_out_by_ca_rotation(LATE), [], "who is so slow is off");
    cluster.run(Command::SyncTasks { node, live: vec![], seen: None, ca_number: 6 }).unwrap();
    assert_eq!(cluster.state.nodes_locked_out_by_ca_rotation(Timestamp(0)), []);
}

/// A node that was only slow to renew its certificate still belongs to the cluster. So the node
/// must not be told that it was removed.
#[test]
fn a_ca_dropped_before_all_nodes_renew_is_not_listed_as_forgotten() {
    let mut cluster = Cluster::new();
    let first = cluster.state.cluster().unwrap().ca_certificate.clone();
    cluster.join(0);
    let node = *cluster.state.nodes().keys().next().unwrap();
    cluster.run(new_ca(1, &first, &[1])).unwrap();
    cluster.run(Command::ForgetFormerCas).unwrap();
    let now = cluster.state.cluster().unwrap();
    assert_eq!((now.roots(LATE), now.forgotten_roots()), (vec![vec![9, 1]], vec![]));
    cluster.run(Command::SyncTasks { node, live: vec![], seen: None, ca_number: 1 }).unwrap();
    cluster.run(new_ca(2, &[9, 1], &[1])).unwrap();
    cluster.run(Command::SyncTasks { node, live: vec![], seen: None, ca_number: 2 }).unwrap();
    cluster.run(Command::ForgetFormerCas).unwrap();
    assert_eq!(cluster.state.cluster().unwrap().forgotten_roots(), [vec![9, 1]]);
}

/// Two clusters may start from the same backup, or from two stores of the same cluster. The two
/// clusters need different incarnations, because nodes tell the values of clusters apart by the
/// incarnation.
#[test]
fn incarnations_from_the_same_state_increase_with_the_clock() {
    const SECOND: u64 = 1_000_000_000;
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    let begin = |from: &State, at: u64, command: &Command| {
        let mut state = from.clone();
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        let envelope = Envelope { at: Timestamp(at), actor, via: 1, command: command.clone() };
        state.apply(cluster.index + 1, &envelope).unwrap();
        state
    };
    let restore = restoration(3, 1, u64::MAX);
    for command in [&restore, &Command::ForceNewCluster { member: 2 }] {
        let now = 1_795_000_000 * SECOND;
        let [first, second] =
            [now, now + SECOND].map(|at| begin(&cluster.state, at, command).revision().incarnation);
        assert_eq!((first, second), (1_795_000_000, 1_795_000_001));
    }
    // If the clock is behind the last incarnation, the new incarnation is the last one plus one.
    let first = begin(&cluster.state, 1_795_000_000 * SECOND, &restore);
    let next = begin(&first, 7 * SECOND, &Command::ForceNewCluster { member: 3 });
    assert_eq!(next.revision().incarnation, 1_795_000_001);
}

/// With `--force-new-cluster`, the other managers are removed and lose their copies of the keys.
/// Their Raft ids are not used again.
#[test]
fn a_forced_cluster_has_one_member_and_no_seals_for_others() {
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    cluster.add_manager(3, &[1]).unwrap();
    let error = cluster.run(Command::ForceNewCluster { member: 4 }).unwrap_err();
    assert!(matches!(error, Rejection::NoMember { id: 4 }), "{error}");
    cluster.run(Command::NoteAuditHead { member: 1, seq: 1, hash: [1; 32] }).unwrap();
    cluster.run(Command::DemoteMember { id: 3, voters: [].into() }).unwrap();
    let error = cluster.run(Command::ForceNewCluster { member: 3 }).unwrap_err();
    assert!(matches!(error, Rejection::NoKeys { id: 3 }), "who does not vote has no keys: {error}");
    cluster.run(Command::PromoteMember { id: 3, keys: keys(&[1]) }).unwrap();
    let applied = cluster.run(Command::ForceNewCluster { member: 3 }).unwrap();
    assert!(cluster.state.members().keys().eq(&[3]) && cluster.state.members()[&3].voter);
    for id in 1..=3 {
        assert!(applied.rows.contains(&RowKey::Member(id)), "the row of {id} is written");
    }
    let now = cluster.state.cluster().unwrap();
    assert_eq!((now.incarnation, now.next_member), (2, 4));
    assert!(now.rekey, "the others have known the keys");
    let removed = |id: u64| {
        cluster.state.was_removed(NodeId::from_entropy(self::id(100 + id as u8)).as_str())
    };
    assert!(removed(2) && !removed(3), "who comes back is told");
    assert!(now.audit_heads.is_empty());
}

const LATE: Timestamp = Timestamp((1 << 60) - 1);

fn new_ca(number: u32, before: &[u8], voters: &[u64]) -> Command {
    Command::RotateCa(Box::new(NewCa {
        number,
        certificate: vec![9, u8::try_from(number).unwrap()],
        key: SealedKey { seals: voters.iter().map(|id| (*id, seal())).collect() },
        former: FormerCa {
            certificate: before.to_vec(),
            cross: vec![7, u8::try_from(number).unwrap()],
            until: Timestamp(1 << 60),
        },
    }))
}

/// A manager that votes issues its own certificates. But a manager that was promoted while it was
/// offline may not know this yet, and ask for a certificate. This is allowed with a certificate of
/// the current root CA. A caller with a certificate of a previous root CA is refused, because this
/// caller may be an impostor.
#[test]
fn a_voter_can_renew_only_a_certificate_from_the_current_ca() {
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    let before = cluster.state.cluster().unwrap().ca_certificate.clone();
    cluster.run(new_ca(1, &before, &[1, 2])).unwrap();
    let manager = cluster.state.members()[&2].node;
    assert!(cluster.state.must_self_issue(manager, 0));
    assert!(!cluster.state.must_self_issue(manager, 1));
    cluster.run(Command::DemoteMember { id: 2, voters: [].into() }).unwrap();
    assert!(!cluster.state.must_self_issue(manager, 0), "it holds no key");
}

/// Only the six newest previous root CAs are trusted. Each TLS handshake sends their cross
/// certificates, and the verifier accepts no more than six.
#[test]
fn at_most_six_former_root_cas_are_trusted() {
    let mut cluster = Cluster::new();
    let mut before = cluster.state.cluster().unwrap().ca_certificate.clone();
    for number in 1..=9 {
        cluster.run(new_ca(number, &before, &[1])).unwrap();
        before = vec![9, u8::try_from(number).unwrap()];
    }
    let now = cluster.state.cluster().unwrap();
    assert_eq!(now.roots(LATE), [9, 3, 4, 5, 6, 7, 8].map(|number| [9, number]));
    assert_eq!(now.cross_certificates(LATE), [9, 8, 7, 6, 5, 4].map(|number| [7, number]));
    // The cross certificates of forgotten root CAs are still sent. A peer that trusts only an old
    // root CA needs them to verify the managers.
    cluster.run(Command::ForgetFormerCas).unwrap();
    cluster.run(new_ca(10, &before, &[1])).unwrap();
    let now = cluster.state.cluster().unwrap();
    assert_eq!(now.roots(LATE), [10, 9].map(|number| [9, number]));
    assert_eq!(now.cross_certificates(LATE), [10, 9, 8, 7, 6, 5].map(|number| [7, number]));
}

/// A previous root CA stays trusted until everybody has a certificate of the current root CA.
#[test]
fn a_former_ca_is_trusted_until_all_peers_have_renewed() {
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    cluster.join(0);
    let node = *cluster.state.nodes().keys().next().unwrap();
    let first = cluster.state.cluster().unwrap().ca_certificate.clone();
    let first = &first[..];
    let second = &[9, 1][..];
    for raced in [
        new_ca(2, first, &[1, 2]),
        new_ca(1, second, &[1, 2]),
        new_ca(1, first, &[1]),
        new_ca(1, first, &[1, 2, 3]),
    ] {
        let error = cluster.run(raced).unwrap_err();
        assert!(matches!(error, Rejection::CaRaced { current: 0, .. }), "{error}");
    }
    let sync = |ca_number| Command::SyncTasks { node, live: vec![], seen: None, ca_number };
    cluster.run(sync(0)).unwrap();
    let outdated = |cluster: &Cluster| cluster.state.cluster().unwrap().backup_predates_ca();
    let backup = Command::NoteBackup { recipients: vec![] };
    assert!(!outdated(&cluster), "there is none");
    cluster.run(backup.clone()).unwrap();
    assert!(!outdated(&cluster));
    let applied = cluster.run(new_ca(1, first, &[1, 2])).unwrap();
    assert!(outdated(&cluster), "nodes of the new CA would not follow it");
    cluster.run(backup).unwrap();
    assert!(!outdated(&cluster));
    assert!(applied.nodes.contains(&node), "it is told");
    assert_eq!(cluster.state.outdated_certificate_count(), 3);
    assert!(!cluster.state.can_drop_former_cas(LATE));
    let over = cluster.state.cluster().unwrap().former_cas[0].until;
    assert!(over > LATE && !cluster.state.can_drop_former_cas(Timestamp(over.0 - 1)));
    assert!(cluster.state.can_drop_former_cas(over), "nobody holds it up for longer than that");
    let now = cluster.state.cluster().unwrap();
    assert_eq!(now.roots(Timestamp(0)), [second, first]);
    // A joining manager needs the key of the current root CA. Copies of the previous CA's key are
    // refused.
    let raced = cluster.add_manager(3, &[1]);
    assert!(matches!(raced, Err(Rejection::KeysRaced { id: 3 })), "those are of the CA before");
    cluster.run(sync(0)).unwrap();
    cluster.run(Command::NoteCertificate { member: 1, ca_number: 0 }).unwrap();
    assert_eq!(cluster.state.outdated_certificate_count(), 3, "those were of the CA before");
    cluster.run(sync(1)).unwrap();
    cluster.run(Command::NoteCertificate { member: 1, ca_number: 1 }).unwrap();
    assert_eq!(cluster.state.outdated_certificate_count(), 1);
    cluster.run(Command::RemoveMember { id: 2, voters: [].into() }).unwrap();
    assert!(cluster.state.can_drop_former_cas(LATE), "who is gone holds nothing up");
    let removed_at = cluster.state.cluster().unwrap().removed_at.unwrap();
    assert!(!cluster.state.can_drop_former_cas(removed_at), "for some time it is told");
    assert!(cluster.state.cluster().unwrap().new_ca_due, "it has known the key");
    assert!(cluster.state.new_ca_is_due(LATE, Timestamp(0)));
    cluster.run(Command::ForgetFormerCas).unwrap();
    assert!(!cluster.state.can_drop_former_cas(LATE));
    cluster.run(new_ca(2, second, &[1])).unwrap();
    assert!(!cluster.state.cluster().unwrap().new_ca_due);
    assert!(!cluster.state.new_ca_is_due(LATE, LATE), "it holds long enough");
    assert!(cluster.state.new_ca_is_due(LATE, Timestamp(LATE.0 + 1)), "it ends too soon");
}

#[test]
fn a_manager_is_found_by_id_host_name_address_or_raft_id() {
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    cluster.add_manager(3, &[1]).unwrap();
    let node = cluster.state.members()[&2].node.to_string();
    for text in ["2", "m2", "m2:7070", &node, &node[..24]] {
        assert_eq!(cluster.state.find_member(text).unwrap().id, 2, "{text}");
    }
    for text in ["", "m9", "9"] {
        let missing = cluster.state.find_member(text).unwrap_err();
        assert!(matches!(missing, Rejection::NotFound { .. }), "{text:?}: {missing}");
    }
}

#[test]
fn health_reports_the_remaining_fault_tolerance() {
    let health = |voters: u64, reached: u64| {
        Health::from_voters(&(1..=voters).collect(), &(1..=reached).chain([99]).collect())
    };
    assert_eq!(health(1, 1), Health::Healthy);
    assert_eq!(health(5, 5), Health::Healthy);
    assert_eq!(health(5, 4), Health::Degraded { missing: 1, spare: 1 });
    assert_eq!(health(3, 2), Health::Degraded { missing: 1, spare: 0 });
    assert_eq!(health(2, 1), Health::NoQuorum { have: 1, needed: 2 });
    assert_eq!(health(5, 0), Health::NoQuorum { have: 0, needed: 3 });
}

#[test]
fn a_manager_may_forward_only_commands_allowed_to_the_caller() {
    let mut cluster = Cluster::new();
    cluster.add_manager(2, &[1]).unwrap();
    cluster.join(1);
    let node = NodeId::from_entropy(id(1));
    let other = NodeId::from_entropy(id(2));
    let local = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
    let joiner = || Actor::Joiner { address: "x".into() };
    let sync = |node| Command::SyncTasks { node, live: vec![], seen: None, ca_number: 0 };
    let join = || Command::JoinNode(NewNode::new(other, "h".into()));
    let remove = || Command::RemoveMember { id: 1, voters: [].into() };
    let change = |id, more| {
        let address = Some((id, "b:1".to_owned()));
        Command::ChangeCluster(ClusterChange { address, ..more })
    };
    let address = |id| change(id, ClusterChange::default());
    let settings = [
        ClusterChange { unconstrained: Some(UnconstrainedPolicy::Allow), ..Default::default() },
        ClusterChange { quota_bytes: Some(1), ..Default::default() },
        ClusterChange { certificate_seconds: Some(1), ..Default::default() },
    ];
    let admitted = |actor: Actor, command: Command| {
        let envelope = Envelope { at: Timestamp(1), actor, via: 1, command };
        cluster.state.admit_forwarded(2, &envelope).is_ok()
    };
    for (actor, command) in [
        (local.clone(), remove()),
        (Actor::Node(node), sync(node)),
        (joiner(), join()),
        (joiner(), remove()),
        (Actor::Manager(2), address(2)),
        (Actor::Manager(2), head(2)),
    ] {
        assert!(admitted(actor.clone(), command.clone()), "{actor:?} {command:?}");
    }
    for (actor, command) in [
        (local.clone(), sync(node)),
        (local, join()),
        (Actor::Node(node), sync(other)),
        (Actor::Node(other), sync(other)),
        (Actor::Node(node), remove()),
        (joiner(), Command::RemoveMember { id: 1, voters: [1].into() }),
        (joiner(), Command::RemoveNode { id: node, is_forced: false, successor: None }),
        (Actor::Manager(1), address(1)),
        (Actor::Manager(2), address(1)),
        (Actor::Manager(2), head(1)),
        (Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None }, head(2)),
        (Actor::Manager(2), remove()),
        (Actor::Operator { id: node, subject: None }, remove()),
    ] {
        assert!(!admitted(actor.clone(), command.clone()), "{actor:?} {command:?}");
    }
    for more in settings {
        let command = change(2, more);
        assert!(!admitted(Actor::Manager(2), command.clone()), "beside its address: {command:?}");
    }
    // A demoted manager may only send its own reports, and nothing on behalf of callers.
    cluster.run(Command::DemoteMember { id: 2, voters: [].into() }).unwrap();
    let local = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
    for (actor, command, is_admitted) in [
        (Actor::Manager(2), address(2), true),
        (local, remove(), false),
        (Actor::Node(node), sync(node), false),
        (joiner(), join(), false),
    ] {
        let envelope = Envelope { at: Timestamp(1), actor, via: 1, command };
        assert_eq!(
            cluster.state.admit_forwarded(2, &envelope).is_ok(),
            is_admitted,
            "{envelope:?}"
        );
    }
}

pub(super) fn new_key(epoch: u32, voters: &[u64]) -> Command {
    let token = TokenRecord { hash: [epoch as u8; 32], salt: [0; 32], epoch };
    Command::RotateKeyring(Box::new(NewKey {
        epoch,
        key: SealedKey { seals: voters.iter().map(|id| (*id, seal())).collect() },
        worker_token: token.clone(),
        manager_token: token,
    }))
}

#[test]
fn an_old_key_is_dropped_once_its_last_value_is_resealed() {
    let mut cluster = Cluster::new();
    cluster.create(1, "a").unwrap();
    cluster.create(2, "b").unwrap();
    cluster.rotate(2, 2).unwrap();
    for (epoch, voters) in [(1, &[1][..]), (3, &[1]), (2, &[]), (2, &[1, 2])] {
        let raced = cluster.run(new_key(epoch, voters)).unwrap_err();
        assert!(matches!(raced, Rejection::KeyringRaced { current: 1, .. }), "{epoch} {voters:?}");
    }
    let since = |cluster: &Cluster| cluster.state.cluster().unwrap().keys_since;
    assert_eq!(since(&cluster), None, "from the beginning");
    cluster.run(new_key(2, &[1])).unwrap();
    assert!(since(&cluster).is_some());
    // This token was made with the old value key. If the token were accepted, the old key would
    // have to stay as long as the token.
    let token = TokenRecord { hash: [7; 32], salt: [0; 32], epoch: 1 };
    let raced = cluster.run(Command::RotateToken { role: TokenRole::Worker, token }).unwrap_err();
    assert_eq!(raced, Rejection::KeyringRaced { given: 1, current: 2 });
    assert_eq!(cluster.state.values_under_old_keys(), 3);
    assert!(cluster.create(3, "c").is_err(), "what is sealed under the old key comes too late");
    let next = |cluster: &Cluster| cluster.state.next_to_reseal(None, 2, 1 << 20);
    assert_eq!(next(&cluster).len(), 2);
    assert_eq!(cluster.state.next_to_reseal(None, 9, 1).len(), 1, "never less than one");
    while let Some((id, version, value)) = next(&cluster).into_iter().next() {
        assert!(cluster.state.cluster().unwrap().keyring.contains_key(&1));
        let resealed = SealedValue { epoch: 2, ..(*value).clone() };
        let item =
            |value| Command::Reseal { items: vec![ResealItem { id, version, from: 1, value }] };
        // A new value is skipped if its length differs from the stored value. It is also skipped if
        // it is not encrypted with the current key.
        let longer = SealedValue { ciphertext: vec![0; 99], ..resealed.clone() };
        let before = cluster.state.values_under_old_keys();
        cluster.run(item(longer)).unwrap();
        cluster.run(item((*value).clone())).unwrap();
        assert_eq!(cluster.state.values_under_old_keys(), before);
        cluster.run(item(resealed)).unwrap();
        assert_eq!(cluster.state.values_under_old_keys(), before - 1);
    }
    let keyring: Vec<u32> = cluster.state.cluster().unwrap().keyring.keys().copied().collect();
    assert_eq!(keyring, [2]);
}

#[test]
fn losing_a_voter_makes_key_rotation_due() {
    let mut cluster = Cluster::new();
    let due = |cluster: &Cluster| cluster.state.cluster().unwrap().rekey;
    cluster.add_manager(2, &[1]).unwrap();
    assert!(!due(&cluster));
    cluster.run(Command::DemoteMember { id: 2, voters: [].into() }).unwrap();
    assert!(due(&cluster));
    cluster.run(new_key(2, &[1])).unwrap();
    assert!(!due(&cluster));
    cluster.run(Command::RemoveMember { id: 2, voters: [].into() }).unwrap();
    assert!(!due(&cluster), "it has had none since");
    cluster.add_manager(3, &[2]).unwrap();
    cluster.run(Command::RemoveMember { id: 3, voters: [].into() }).unwrap();
    assert!(due(&cluster));
}

fn head(member: u64) -> Command {
    Command::NoteAuditHead { member, seq: 1, hash: [0; 32] }
}

/// A manager reports the last line of its audit log, and the line numbers must increase. Old
/// reports are thinned out, but some are kept permanently. A report is not itself audited.
#[test]
fn audit_heads_must_increase_and_old_ones_are_evicted() {
    let mut cluster = Cluster::new();
    let note = |seq| Command::NoteAuditHead { member: 1, seq, hash: [seq as u8; 32] };
    for seq in 1..=1000 {
        cluster.run(note(seq)).unwrap();
    }
    let kept: Vec<_> = cluster.state.audit_heads(1).iter().map(|head| head.seq).collect();
    assert!(kept.len() == 64 && kept.is_sorted(), "{kept:?}");
    assert!((993..=1000).all(|seq| kept.contains(&seq)), "the newest are all there: {kept:?}");
    assert!((0..10).all(|bit| kept.contains(&(1 << bit))), "some for ever: {kept:?}");
    let gap = kept.windows(2).filter(|pair| pair[0] > 512).map(|pair| pair[1] - pair[0]).max();
    assert!(gap < Some(100), "and old ones in between: {kept:?}");
    for seq in [1000, 7] {
        let refused = cluster.run(note(seq)).unwrap_err();
        assert_eq!(refused, Rejection::AuditHeadRegressed { member: 1, seq, noted: 1000 });
    }
    for seq in 1..=1000 {
        cluster.run(note((1 << 60) + seq)).unwrap();
    }
    let kept = cluster.state.audit_heads(1);
    assert!((0..10).all(|bit| kept.iter().any(|head| head.seq == 1 << bit)), "a flood: {kept:?}");
    assert_eq!(cluster.run(head(2)).unwrap_err(), Rejection::NoMember { id: 2 });
}
