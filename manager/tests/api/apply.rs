//! Tests of the request `ApplySecrets`: it creates a secret, rotates it, or leaves it as it is.

use std::collections::BTreeMap;

use keyhole_proto::v1;
use keyhole_proto::v1::OperatorRole;
use keyhole_wire::seal::InputPurpose;
use tonic::{Code, Status};

use crate::support::*;

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

async fn request(
    operator: &mut Operator,
    exporter: Option<&[u8; 32]>,
    values: &[(&str, &[u8])],
) -> v1::ApplySecretsRequest {
    let mut items = Vec::new();
    for (name, value) in values {
        let value = Some(sealed_over(operator, exporter, InputPurpose::Apply, name, value).await);
        items.push(v1::rotate_secrets_request::Item { secret: (*name).to_owned(), value });
    }
    v1::ApplySecretsRequest { items, ..Default::default() }
}

/// What was done to each secret, with its version.
fn outcomes(
    applied: Result<tonic::Response<v1::SecretsApplied>, Status>,
) -> Vec<(&'static str, u64)> {
    applied
        .unwrap()
        .into_inner()
        .items
        .into_iter()
        .map(|item| {
            let what = match (item.created, item.rotated, item.labelled) {
                (true, false, false) => "created",
                (false, true, _) => "rotated",
                (false, false, true) => "labelled",
                (false, false, false) => "same",
                other => panic!("{other:?}"),
            };
            (what, item.secret.unwrap().version)
        })
        .collect()
}

async fn apply(operator: &mut Operator, values: &[(&str, &[u8])]) -> Vec<(&'static str, u64)> {
    let request = request(operator, None, values).await;
    outcomes(operator.apply_secrets(request).await)
}

/// The objects of the audit lines about equal values.
fn audited_matches(manager: &TestManager) -> Vec<String> {
    let lines = manager.audit_lines();
    let same = lines.iter().filter_map(|line| line.get("same_values"));
    same.map(|same| format!("{} {}", same["action"], same["objects"])).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_is_idempotent_and_audits_every_equal_value() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    assert_eq!(apply(&mut operator, &[("a", b"one")]).await, [("created", 1)]);
    assert!(audited_matches(&manager).is_empty());
    assert_eq!(apply(&mut operator, &[("a", b"one")]).await, [("same", 1)]);
    let line = r#""secret.apply" ["a v1"]"#;
    assert_eq!(audited_matches(&manager), [line]);
    let three: [(&str, &[u8]); 3] = [("b", b"two"), ("a", b"two"), ("c", b"two")];
    let done = apply(&mut operator, &three).await;
    assert_eq!(
        done,
        [("created", 1), ("rotated", 2), ("created", 1)],
        "in the order of the request"
    );
    // An old value is not the present one.
    assert_eq!(
        apply(&mut operator, &[("a", b"one"), ("b", b"two")]).await,
        [("rotated", 3), ("same", 1)]
    );
    assert_eq!(audited_matches(&manager), [line, r#""secret.apply" ["b v1"]"#]);
    let back = v1::RollbackSecretRequest {
        secret: "a".into(),
        to: 2,
        reason: String::new(),
        trial: 0,
        consent: None,
    };
    operator.rollback_secret(back).await.unwrap();
    assert_eq!(apply(&mut operator, &[("a", b"two")]).await, [("same", 2)]);
    operator.rotate_keys(v1::RotateKeysRequest::default()).await.unwrap();
    assert_eq!(apply(&mut operator, &[("a", b"two")]).await, [("same", 2)], "under another key");
    let all = operator
        .list_secrets(v1::ListObjectsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .secrets;
    let versions = all.iter().map(|secret| (secret.name.as_str(), secret.versions.len()));
    assert_eq!(
        versions.collect::<BTreeMap<_, _>>(),
        BTreeMap::from([("a", 3), ("b", 1), ("c", 1)])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_are_added_and_the_others_stay() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    let mut with = async |value: &[u8], pairs| {
        let request = request(&mut operator, None, &[("a", value)]).await;
        let request = v1::ApplySecretsRequest { labels: labels(pairs), ..request };
        let done = outcomes(operator.apply_secrets(request).await);
        (done, operator.inspect_secret(object("a")).await.unwrap().into_inner().labels)
    };
    let first = [("env", "prod"), ("of", "web")];
    assert_eq!(with(b"one", &first).await, (vec![("created", 1)], labels(&first)));
    assert_eq!(with(b"one", &first[..1]).await, (vec![("same", 1)], labels(&first)));
    let second = [("env", "test"), ("of", "web")];
    assert_eq!(with(b"one", &second[..1]).await, (vec![("labelled", 1)], labels(&second)));
    assert_eq!(with(b"two", &first).await, (vec![("rotated", 2)], labels(&first)));
    assert_eq!(audited_matches(&manager).len(), 2, "also the one with other labels");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_identical_requests_create_one_version() {
    let manager = TestManager::init().await;
    let operator = manager.operator().await;
    for (value, first) in [(b"one", "created"), (b"two", "rotated")] {
        let racing: Vec<_> = (0..8)
            .map(|_| {
                let mut operator = operator.clone();
                tokio::spawn(async move { apply(&mut operator, &[("a", value)]).await[0].0 })
            })
            .collect();
        let mut outcomes = Vec::new();
        for handle in racing {
            outcomes.push(handle.await.unwrap());
        }
        assert_eq!(outcomes.iter().filter(|outcome| **outcome == first).count(), 1, "{outcomes:?}");
        assert_eq!(
            outcomes.iter().filter(|outcome| **outcome == "same").count(),
            7,
            "{outcomes:?}"
        );
    }
}

/// Without the rights, nobody finds out whether a secret exists or has a value.
#[tokio::test(flavor = "multi_thread")]
async fn an_unauthorized_caller_learns_nothing() {
    let manager = TestManager::init().await;
    let mut root = manager.operator().await;
    create(&mut root, "db_1", b"one").await.unwrap();
    let writer = manager.create_operator("ann", OperatorRole::Writer, &["web*"]).await;
    let (mut ann, exporter) = writer.connect(&manager).await;
    let mut answers = Vec::new();
    for (name, value) in [("db_1", b"one"), ("db_1", b"two"), ("db_2", b"one")] {
        let request = request(&mut ann, Some(&exporter), &[(name, value)]).await;
        let refused = ann.apply_secrets(request).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        answers.push(refused.message().replace(name, "NAME"));
    }
    answers.dedup();
    assert_eq!(answers, ["secret NAME is not in the scope of operator ann"]);
    let request = request(&mut ann, Some(&exporter), &[("web-a", b"one")]).await;
    assert_eq!(outcomes(ann.apply_secrets(request).await), [("created", 1)]);
    assert!(audited_matches(&manager).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_fails_compares_nothing_or_leaves_a_record() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    apply(&mut operator, &[("a", b"one")]).await;
    let good = request(&mut operator, None, &[("a", b"one"), ("b", b"one")]).await;
    let mut broken = good.clone();
    broken.items[1].value = broken.items[0].value.clone();
    refused(
        operator.apply_secrets(broken).await,
        Code::FailedPrecondition,
        "cannot decrypt the value sent for secret b",
    );
    let mut twice = good.clone();
    twice.items[1] = twice.items[0].clone();
    refused(operator.apply_secrets(twice).await, Code::InvalidArgument, "twice");
    let none = operator.apply_secrets(v1::ApplySecretsRequest::default()).await;
    refused(none, Code::InvalidArgument, "at least one secret");
    let odd = v1::ApplySecretsRequest { labels: labels(&[("a b", "")]), ..good.clone() };
    refused(operator.apply_secrets(odd).await, Code::InvalidArgument, "a b");
    assert!(audited_matches(&manager).is_empty());
    let quota = v1::UpdateClusterRequest { quota_bytes: Some(4), ..Default::default() };
    operator.update_cluster(quota).await.unwrap();
    refused(operator.apply_secrets(good).await, Code::ResourceExhausted, "quota");
    assert_eq!(audited_matches(&manager), [r#""secret.apply" ["a v1"]"#]);
}
