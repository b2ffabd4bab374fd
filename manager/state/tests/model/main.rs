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

fn oracle(state: &State, on: NodeId) -> Files {
    let mut files = Files::new();
    let Some(machine) = state.nodes().get(&on) else {
        return files;
    };
    let deny = state.cluster().unwrap().unconstrained == UnconstrainedPolicy::Deny;
    for one in state.tasks().values().filter(|t| t.node == on && t.end.is_none()) {
        let spec = &state.services()[&one.service].spec;
        let admitted = machine.availability != Availability::Drain
            && !(deny && spec.constraints.is_empty())
            && !(machine.level == 0 && spec.grants.iter().any(|grant| grant.target.is_hidden()))
            && spec.constraints.iter().all(|c| c.admits(&machine.facts(), state.level()));
        if !admitted {
            continue;
        }
        for grant in &spec.grants {
            let version = grant.pinned.unwrap_or(state.secrets()[&grant.secret].current);
            files.insert((one.id, grant.target.to_string()), (grant.secret, version));
        }
    }
    files
}

fn assigned(state: &State, on: NodeId) -> Files {
    let assignment = state.assignment(on);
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

/// Updates a copy of the rows from the changes that a command reports, as the store does.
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
        let mut one = State::default();
        let mut two = State::default();
        let mut ever = std::collections::BTreeSet::new();
        let mut rows = BTreeMap::new();
        let applied = one.apply(1, &init()).unwrap();
        two.apply(1, &init()).unwrap();
        mirror(&mut rows, &one, &applied);
        for (at, command) in commands.into_iter().enumerate() {
            let index = at as u64 + 2;
            let envelope = envelope(command);
            let before = one.clone();
            let result = one.apply(index, &envelope);
            prop_assert_eq!(&result, &two.apply(index, &envelope));
            prop_assert_eq!(&one, &two, "two replicas of one log differ");
            prop_assert_eq!(one.invariants(), Ok(()));
            match &result {
                Ok(applied) => {
                    mirror(&mut rows, &one, applied);
                    // `applied` names the nodes that the command affects. All other nodes must keep
                    // their tasks and files.
                    for on in (0..NODES).map(node).filter(|on| !applied.nodes.contains(on)) {
                        let old = before.assignment(on);
                        let new = one.assignment(on);
                        prop_assert_eq!(old.tasks, new.tasks, "{:?} not named: {:?}", on, envelope);
                    }
                }
                Err(_) => {
                    let mut same = before.clone();
                    same.skip(index);
                    prop_assert_eq!(&same, &one, "a refused command changed something");
                }
            }
            for on in (0..NODES).map(node) {
                prop_assert_eq!(assigned(&one, on), oracle(&one, on));
            }
            let loaded = State::from_rows(one.index(), rows.values().cloned());
            prop_assert_eq!(&loaded, &one, "the mirrored rows are not the state");
            ever.extend(rows.keys().copied());
        }
        // A snapshot goes on after the last row that it has read, even if this row is gone.
        for after in ever.into_iter().map(Some).chain([None]) {
            let expected = rows.keys().copied().filter(|key| Some(*key) > after);
            prop_assert!(one.row_keys_after(after).eq(expected), "after {:?}", after);
        }
    }
}
