//! Expiry dates, and the index through which the list of problems finds them.

use keyhole_state::{EXPIRY_LABEL, ResealItem};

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

#[test]
fn a_date_stays_with_its_version() {
    let mut cluster = Cluster::new();
    cluster.create(1, "site").unwrap();
    let id = cluster.secret(1).id;
    let version = Version::FIRST.next();
    let dated = SealedValue { expires_at: Some(Timestamp(5)), ..value(1) };
    let items = vec![RotateItem { id, version, value: dated }];
    let rotate = Command::RotateSecrets { items, results: Vec::new(), mismatches: Vec::new() };
    let redate = Command::SetExpiry { id, version, at: Timestamp(6) };
    cluster.run(Command::RaiseLevel { level: 4, members: [1].into() }).unwrap();
    let dates = |cluster: &Cluster| Vec::from_iter(cluster.secret(1).expiries());
    cluster.run(rotate).unwrap();
    assert_eq!(dates(&cluster), [(version, Timestamp(5))]);
    assert_eq!(listed(&cluster.state, None), ["site"]);
    cluster.run(redate).unwrap();
    cluster.rotate(1, 3).unwrap();
    assert_eq!(dates(&cluster), [(version, Timestamp(6))]);

    cluster.run(managers::new_key(2, &[1])).unwrap();
    let value = SealedValue { epoch: 2, expires_at: Some(Timestamp(5)), ..value(1) };
    cluster
        .run(Command::Reseal { items: vec![ResealItem { id, version, from: 1, value }] })
        .unwrap();
    assert_eq!(cluster.secret(1).versions.get(version).unwrap().value.epoch, 2);
    assert_eq!(dates(&cluster), [(version, Timestamp(6))]);
}
