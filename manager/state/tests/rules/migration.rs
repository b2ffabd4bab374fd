//! What a raise to level 7 does to the data of older releases.

use keyhole_domain::{FailureAction, OnRotate};
use keyhole_state::{EXPIRY_LABEL, ServiceSpec};

use super::*;

const PAUSE: Option<FailureAction> = Some(FailureAction::Pause);

fn raise(cluster: &mut Cluster, level: u32) {
    let before = cluster.state.clone();
    let effects = cluster.run(Command::RaiseLevel { level, members: [1].into() }).unwrap();
    for key in cluster.state.row_keys().into_iter().filter(|key| !effects.rows.contains(key)) {
        assert_eq!(cluster.state.row(key), before.row(key), "the database would miss this change");
    }
}

fn service(cluster: &Cluster, n: u8) -> &keyhole_state::Service {
    &cluster.state.services()[&ServiceId::from_entropy(id(n))]
}

fn edit(cluster: &mut Cluster, n: u8, change: impl FnOnce(&mut ServiceRequest)) {
    let keyhole_state::Service { id, index: expected, ref spec, .. } = *service(cluster, n);
    let mut spec = spec.request();
    change(&mut spec);
    let running = RunningTasks::default();
    cluster.run(Command::UpdateService { id, expected, spec, running }).unwrap();
}

/// Of its services, 1 has `--on-rotate` in both specs, and 2 has none.
fn cluster_at(level: u32) -> Cluster {
    let mut cluster = Cluster::new();
    raise(&mut cluster, level);
    cluster.create(1, "pw").unwrap();
    for n in [1, 2] {
        cluster.create_service(n, vec![grant(1, "pw", None)], &[]).unwrap();
    }
    for action in ["restart", "reload"] {
        let labels = Labels::new([(OnRotate::LABEL.into(), action.into())].into()).unwrap();
        edit(&mut cluster, 1, |spec| spec.labels = labels);
    }
    cluster
}

#[test]
fn only_a_service_that_would_begin_to_fall_back_gets_pause() {
    for level in 0..7 {
        let mut cluster = cluster_at(level);
        raise(&mut cluster, 7);
        let expected = if level < 5 { PAUSE } else { None };
        let action = |spec: &ServiceSpec| spec.update.failure_action;
        let paced = service(&cluster, 1);
        assert_eq!(action(&paced.spec), expected, "level {level}");
        assert_eq!(paced.previous.as_ref().map(action), Some(expected), "a rollback keeps it");
        assert_eq!(paced.has_inherited_pause, level < 5);
        assert_eq!(action(&service(&cluster, 2).spec), None);
    }
}

#[test]
fn an_old_raise_to_level_5_stores_nothing() {
    let mut cluster = cluster_at(4);
    raise(&mut cluster, 5);
    raise(&mut cluster, 7);
    assert_eq!(service(&cluster, 1).spec.update.failure_action, None);
}

#[test]
fn a_pause_is_inherited_until_an_operator_chooses_another_action() {
    let mut cluster = cluster_at(4);
    raise(&mut cluster, 7);
    edit(&mut cluster, 1, |spec| spec.update.parallelism = Some(2));
    assert!(service(&cluster, 1).has_inherited_pause);
    for action in [None, PAUSE] {
        edit(&mut cluster, 1, |spec| spec.update.failure_action = action);
        assert!(!service(&cluster, 1).has_inherited_pause);
    }
}

#[test]
fn expiry_dates_move_from_the_label_to_their_versions() {
    let mut cluster = cluster_at(6);
    cluster.rotate(1, 2).unwrap();
    let labels = [("env", "prod"), (EXPIRY_LABEL, "1=2027-01-02T00:00:00Z 9=2027-02-02T00:00:00Z")];
    let labels = Labels::new(labels.map(|(key, value)| (key.into(), value.into())).into()).unwrap();
    let Secret { id, index, .. } = *cluster.secret(1);
    cluster.run(Command::SetSecretLabels { id, expected: index, labels }).unwrap();
    let dates = Vec::from_iter(cluster.secret(1).expiries());
    assert_eq!(dates.len(), 1);

    raise(&mut cluster, 7);
    assert_eq!(Vec::from_iter(cluster.secret(1).expiries()), dates);
    assert_eq!(Vec::from_iter(cluster.secret(1).labels.as_map().keys()), ["env"]);
}
