//! The index through which the list of problems finds the secrets with an expiry date.

use keyhole_state::plan::labels::EXPIRY_LABEL;

use super::*;

fn set_label(cluster: &mut Cluster, n: u8, key: &str) {
    let labels =
        Labels::new([(key.to_owned(), "1=2027-01-02T00:00:00Z".to_owned())].into()).unwrap();
    let Secret { id, index, .. } = *cluster.secret(n);
    cluster.run(Command::SetSecretLabels { id, expected: index, labels }).unwrap();
}

fn listed(state: &State, after: Option<SecretId>) -> Vec<String> {
    let scope = Scope::ALL;
    let secrets = state.scoped_to(&scope).expiring_or_synced_after(after);
    secrets.map(|secret| secret.name.to_string()).collect()
}

#[test]
fn a_secret_is_listed_while_it_has_an_expiry_date_also_after_a_restart() {
    let mut cluster = Cluster::new();
    for (n, name) in [(1, "first"), (2, "plain"), (3, "last")] {
        cluster.create(n, name).unwrap();
    }
    set_label(&mut cluster, 1, EXPIRY_LABEL);
    set_label(&mut cluster, 3, EXPIRY_LABEL);
    let state = &cluster.state;
    assert_eq!(listed(state, None), ["first", "last"]);
    assert_eq!(listed(state, Some(cluster.secret(1).id)), ["last"]);

    let rows = state.row_keys().into_iter().filter_map(|key| state.row(key));
    assert_eq!(listed(&State::from_rows(state.index(), rows), None), ["first", "last"]);

    set_label(&mut cluster, 1, "other");
    cluster.run(Command::RemoveSecret { id: cluster.secret(3).id }).unwrap();
    assert!(listed(&cluster.state, None).is_empty());
}
