//! Applies random commands. After each command, the invariants must hold, and two replicas of the
//! state must be equal. Each node must get exactly the files that a simple model computes. In this
//! model, a task sees exactly the files that its service grants.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

mod commands;

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, SecretId, TaskId, Version};
use keyhole_state::*;
use proptest::prelude::*;

use commands::{NODES, cases, command, envelope, init, node};

/// The files on one node. For each task and path, this is the secret and the version in the file.
type Files = BTreeMap<(TaskId, String), (SecretId, Version)>;

fn oracle(state: &State, node_id: NodeId) -> Files {
    let mut files = Files::new();
    let Some(machine) = state.nodes().get(&node_id) else {
        return files;
    };
    let deny = state.cluster().unwrap().unconstrained == UnconstrainedPolicy::Deny;
    for task in state.tasks().with_ended().filter(|task| task.node == node_id && task.end.is_none())
    {
        let spec = &state.services()[&task.service].spec;
        let admitted = machine.availability != Availability::Drain
            && !(deny && spec.constraints.is_empty())
            && !(machine.level == 0 && spec.grants.iter().any(|grant| grant.target.is_hidden()))
            && spec.constraints.iter().all(|constraint| match state.level() {
                0 => constraint.admits_case_sensitively(&machine.facts()),
                _ => constraint.admits(&machine.facts()),
            });
        if !admitted {
            continue;
        }
        for grant in &spec.grants {
            let version = grant.pinned.unwrap_or(state.secrets()[&grant.secret].current);
            files.insert((task.id, grant.target.to_string()), (grant.secret, version));
        }
    }
    files
}

fn assigned(state: &State, node_id: NodeId) -> Files {
    let assignment = state.assignment(node_id);
    let mut files = Files::new();
    for task in &assignment.tasks {
        assert!(task.rejected.is_none() || task.grants.is_empty(), "rejected, yet with grants");
        for grant in task.grants.iter() {
            let value = (grant.value.secret, grant.value.version);
            assert_eq!(files.insert((task.id, grant.target.to_string()), value), None);
        }
    }
    let values: BTreeSet<_> = assignment.values().iter().map(|v| (v.secret, v.version)).collect();
    assert_eq!(values, files.values().copied().collect(), "values beyond the files");
    files
}

/// Updates a copy of the rows from the changes that a command reports, as the database does.
fn mirror(rows: &mut BTreeMap<RowKey, Row>, state: &State, applied: &CommandEffects) {
    for key in &applied.rows {
        match state.row(*key) {
            Some(row) => rows.insert(*key, row),
            None => rows.remove(key),
        };
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), ..ProptestConfig::default() })]

    #[test]
    fn assignments_are_exactly_the_grants(commands in prop::collection::vec(command(), 1..60)) {
        let mut state = State::default();
        let mut replica = State::default();
        let mut all_keys = std::collections::BTreeSet::new();
        let mut rows = BTreeMap::new();
        let applied = state.apply(1, &init()).unwrap();
        replica.apply(1, &init()).unwrap();
        mirror(&mut rows, &state, &applied);
        for (position, command) in commands.into_iter().enumerate() {
            let index = position as u64 + 2;
            let envelope = envelope(command);
            let before = state.clone();
            let result = state.apply(index, &envelope);
            prop_assert_eq!(&result, &replica.apply(index, &envelope));
            prop_assert_eq!(&state, &replica, "two replicas of one log differ");
            prop_assert_eq!(state.check_invariants(), Ok(()));
            match &result {
                Ok(applied) => {
                    mirror(&mut rows, &state, applied);
                    // `applied` names the nodes that the command affects. All other nodes must keep
                    // their tasks and files.
                    for node_id in (0..NODES).map(node).filter(|node_id| !applied.nodes.contains(node_id)) {
                        let old = before.assignment(node_id);
                        let new = state.assignment(node_id);
                        prop_assert_eq!(old.tasks, new.tasks, "{:?} not named: {:?}", node_id, envelope);
                    }
                }
                Err(_) => {
                    let mut same = before.clone();
                    same.skip(index);
                    prop_assert_eq!(&same, &state, "a refused command changed something");
                }
            }
            for node_id in (0..NODES).map(node) {
                prop_assert_eq!(assigned(&state, node_id), oracle(&state, node_id));
            }
            let loaded = State::from_rows(state.index(), rows.values().cloned());
            prop_assert_eq!(&loaded, &state, "the mirrored rows are not the state");
            all_keys.extend(rows.keys().copied());
        }
        // A snapshot resumes after the last row that it read, even if that row is gone.
        for after in all_keys.into_iter().map(Some).chain([None]) {
            let expected = rows.keys().copied().filter(|key| Some(*key) > after);
            prop_assert!(state.row_keys_after(after).eq(expected), "after {:?}", after);
        }
    }
}
