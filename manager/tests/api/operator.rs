//! Tests of the operators' API over the local socket. They cover every rule and every status code,
//! with real sockets and a real store.

use std::collections::BTreeMap;

use crate::support::*;
use keyhole_manager::seal::input_info;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_wire::seal::{InputPurpose, ReceiverPublicKey, StreamSealer};
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_lives_through_create_rotate_rollback_and_rm_and_a_restart() {
    let mut manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    let created = create(&mut operator, "db", b"one").await.unwrap();
    assert_eq!((created.id.len(), created.name.as_str(), created.version), (25, "db", 1));
    let changed = rotate(&mut operator, "db", b"two!").await.unwrap();
    assert_eq!((changed.id.as_str(), changed.version), (created.id.as_str(), 2));
    assert!(changed.revision.unwrap().index > created.revision.unwrap().index);
    manager.restart().await;
    let mut operator = manager.operator().await;
    let info = operator.inspect_secret(object("db")).await.unwrap().into_inner();
    assert_eq!((info.current, info.versions.len()), (2, 2));
    let sizes: Vec<u64> = info.versions.iter().map(|version| version.size).collect();
    assert_eq!(sizes, [3, 4]);
    let back = v1::RollbackSecretRequest {
        consent: None,
        secret: created.id[..12].to_owned(),
        to: 0,
        reason: String::new(),
        trial: 0,
    };
    assert_eq!(operator.rollback_secret(back).await.unwrap().into_inner().version, 1);
    assert_eq!(rotate(&mut operator, "db", b"three").await.unwrap().version, 3);
    let removed = operator.remove_secret(remove_request("db")).await.unwrap().into_inner();
    assert_eq!((removed.id, removed.name.as_str()), (created.id, "db"));
    let all = operator.list_secrets(v1::ListObjectsRequest::default()).await.unwrap().into_inner();
    assert!(all.secrets.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn values_must_have_1_to_512000_bytes_and_be_sealed_for_the_request() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "max", &vec![7; 512_000]).await.unwrap();
    create(&mut operator, "one", b"\0").await.unwrap();
    let large = create(&mut operator, "large", &vec![7; 512_001]).await;
    refused(large, Code::InvalidArgument, "512001");
    refused(create(&mut operator, "empty", b"").await, Code::InvalidArgument, "empty");
    let value = Some(sealed(&mut operator, InputPurpose::Create, "a", b"x").await);
    let other_name = v1::CreateSecretRequest { name: "b".into(), value, ..Default::default() };
    let status = operator.create_secret(other_name).await;
    refused(status, Code::FailedPrecondition, "cannot decrypt");
    let value = Some(sealed(&mut operator, InputPurpose::Rotate, "a", b"x").await);
    let other_use = v1::CreateSecretRequest { name: "a".into(), value, ..Default::default() };
    refused(operator.create_secret(other_use).await, Code::FailedPrecondition, "cannot decrypt");
    let none = v1::CreateSecretRequest { name: "a".into(), ..Default::default() };
    refused(operator.create_secret(none).await, Code::InvalidArgument, "no value");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_refusal_has_its_code() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "db", b"one").await.unwrap();
    refused(create(&mut operator, "db", b"x").await, Code::AlreadyExists, "db already exists");
    refused(create(&mut operator, "d b", b"x").await, Code::InvalidArgument, "invalid secret name");
    refused(rotate(&mut operator, "nope", b"x").await, Code::NotFound, "secret nope not found");
    let back = v1::RollbackSecretRequest {
        secret: "db".into(),
        to: 0,
        reason: String::new(),
        trial: 0,
        consent: None,
    };
    refused(operator.rollback_secret(back).await, Code::FailedPrecondition, "no version before 1");
    let back = v1::RollbackSecretRequest {
        secret: "db".into(),
        to: 9,
        reason: String::new(),
        trial: 0,
        consent: None,
    };
    refused(operator.rollback_secret(back).await, Code::NotFound, "no version 9");
    service(&mut operator, "web", &["db"], &[]).await;
    let used = operator.remove_secret(remove_request("db")).await;
    refused(used, Code::FailedPrecondition, "web");
    let conflict = v1::CreateServiceRequest {
        any_node: Some(true),
        name: "twice".into(),
        grants: vec![grant("db"), grant("db")],
        ..Default::default()
    };
    refused(operator.create_service(conflict).await, Code::InvalidArgument, "conflicting target");
    let again =
        v1::CreateServiceRequest { any_node: Some(true), name: "web".into(), ..Default::default() };
    refused(operator.create_service(again).await, Code::AlreadyExists, "web already exists");
    let quota = v1::UpdateClusterRequest { quota_bytes: Some(10), ..Default::default() };
    operator.update_cluster(quota).await.unwrap();
    let full = rotate(&mut operator, "db", b"12345678").await;
    refused(full, Code::ResourceExhausted, "quota");
    let below = v1::UpdateClusterRequest { quota_bytes: Some(1), ..Default::default() };
    refused(operator.update_cluster(below).await, Code::FailedPrecondition, "in use");
    let short = v1::UpdateClusterRequest { certificate_seconds: Some(9), ..Default::default() };
    refused(operator.update_cluster(short).await, Code::InvalidArgument, "9 s");
    refused(operator.inspect_node(object("n")).await, Code::NotFound, "node n not found");
    refused(
        operator.rollback_service(service_rollback("web")).await,
        Code::FailedPrecondition,
        "previous",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn racing_rotations_all_get_a_version_of_their_own() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "db", b"one").await.unwrap();
    let racing = (0..6).map(|n| {
        let mut operator = operator.clone();
        tokio::spawn(async move { rotate(&mut operator, "db", &[n + 1]).await.unwrap().version })
    });
    let racing: Vec<_> = racing.collect();
    let mut versions = Vec::new();
    for handle in racing {
        versions.push(handle.await.unwrap());
    }
    versions.sort_unstable();
    assert_eq!(versions, [2, 3, 4, 5, 6, 7]);
}

#[tokio::test(flavor = "multi_thread")]
async fn several_secrets_rotate_together_or_not_at_all() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    for name in ["a", "b"] {
        create(&mut operator, name, b"one").await.unwrap();
    }
    let mut items = Vec::new();
    for name in ["a", "b"] {
        let value = Some(sealed(&mut operator, InputPurpose::Rotate, name, b"two").await);
        items.push(v1::rotate_secrets_request::Item { secret: name.into(), value });
    }
    let request = v1::RotateSecretsRequest { items: items.clone(), ..Default::default() };
    let changed = operator.rotate_secrets(request).await.unwrap().into_inner().secrets;
    let versions: Vec<_> = changed.iter().map(|s| (s.name.as_str(), s.version)).collect();
    assert_eq!(versions, [("a", 2), ("b", 2)]);
    items[1] = items[0].clone();
    let twice =
        operator.rotate_secrets(v1::RotateSecretsRequest { items, ..Default::default() }).await;
    refused(twice, Code::InvalidArgument, "twice");
    let none = operator.rotate_secrets(v1::RotateSecretsRequest::default()).await;
    refused(none, Code::InvalidArgument, "at least one secret");
    let a = operator.inspect_secret(object("a")).await.unwrap().into_inner();
    assert_eq!(a.current, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn several_values_come_in_one_hpke_context_and_in_their_order() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    for name in ["a", "b", "c"] {
        create(&mut operator, name, b"one").await.unwrap();
    }
    let key = operator.get_seal_key(v1::GetSealKeyRequest {}).await.unwrap().into_inner();
    assert!(key.sequences);
    let to = ReceiverPublicKey::try_from(key.public_key.as_ref()).unwrap();
    let info = input_info(&key.cluster.parse().unwrap(), &key.manager, None);
    let (mut context, enc) = StreamSealer::new(&to, &info).unwrap();
    let mut items = ["a", "b", "c"].map(|name| {
        let value = SecretBytes::copy_and_wipe(&mut name.repeat(20).into_bytes()).unwrap();
        let ciphertext = context.seal(&InputPurpose::Rotate.aad(name), &value).unwrap().into();
        let enc = if name == "a" { enc.clone().into() } else { Default::default() };
        let value = Some(v1::SealedInput { enc, ciphertext });
        v1::rotate_secrets_request::Item { secret: name.into(), value }
    });
    let mut rotate = async |items: &[v1::rotate_secrets_request::Item]| {
        operator
            .rotate_secrets(v1::RotateSecretsRequest {
                items: items.to_vec(),
                ..Default::default()
            })
            .await
    };
    refused(
        rotate(&items[1..]).await,
        Code::FailedPrecondition,
        "cannot decrypt the value sent for secret b",
    );
    items.swap(1, 2);
    refused(
        rotate(&items).await,
        Code::FailedPrecondition,
        "cannot decrypt the value sent for secret c",
    );
    items.swap(1, 2);
    let changed = rotate(&items).await.unwrap().into_inner().secrets;
    assert_eq!(changed.iter().map(|secret| secret.version).collect::<Vec<_>>(), [2, 2, 2]);
    let a = operator.inspect_secret(object("c")).await.unwrap().into_inner();
    assert_eq!(a.versions.last().unwrap().size, 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_update_removes_before_adding_and_reports_missing_entries() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    for name in ["a", "b", "c"] {
        create(&mut operator, name, b"x").await.unwrap();
    }
    let created = service(&mut operator, "web", &["a", "b"], &[]).await;
    let before = operator.inspect_service(object("web")).await.unwrap().into_inner();
    let update = v1::UpdateServiceRequest {
        service: "web".into(),
        secret_rm: vec!["a".into()],
        secret_add: vec![v1::GrantInput { target: "tls/key".into(), ..grant("c") }],
        constraint_add: vec!["node.labels.zone == eu".into()],
        label_add: BTreeMap::from([("tier".into(), "1".into())]),
        ..Default::default()
    };
    let changed = operator.update_service(update).await.unwrap().into_inner();
    assert!(changed.warnings.is_empty());
    let after = operator.inspect_service(object("web")).await.unwrap().into_inner();
    let targets = |spec: &v1::SpecInfo| -> Vec<String> {
        spec.grants.iter().map(|grant| grant.target.clone()).collect()
    };
    let spec = after.spec.as_ref().unwrap();
    assert_eq!(targets(spec), ["b", "tls/key"]);
    assert_eq!(spec.constraints, ["node.labels.zone==eu"]);
    assert_eq!(spec.labels["tier"], "1");
    assert_eq!(spec.grants[0].id, before.spec.unwrap().grants[1].id, "untouched, so the same");
    assert_eq!(targets(after.previous.as_ref().unwrap()), ["a", "b"]);
    let rm = |what: &str| v1::UpdateServiceRequest {
        service: "web".into(),
        secret_rm: vec![what.into()],
        ..Default::default()
    };
    refused(operator.update_service(rm("a")).await, Code::NotFound, "\"a\"");
    operator.update_service(rm("tls/key")).await.unwrap();
    let unmet = v1::UpdateServiceRequest {
        service: "web".into(),
        constraint_rm: vec!["node.hostname==x".into()],
        ..Default::default()
    };
    refused(operator.update_service(unmet).await, Code::NotFound, "node.hostname==x");
    operator.rollback_service(service_rollback("web")).await.unwrap();
    let back = operator.inspect_service(object("web")).await.unwrap().into_inner();
    assert_eq!(targets(&back.spec.unwrap()), ["b", "tls/key"]);
    let racing = (0..5).map(|n| {
        let mut operator = operator.clone();
        let update = v1::UpdateServiceRequest {
            service: "web".into(),
            label_add: BTreeMap::from([(format!("n{n}"), String::new())]),
            ..Default::default()
        };
        tokio::spawn(async move { operator.update_service(update).await.map(|_| ()) })
    });
    for handle in racing.collect::<Vec<_>>() {
        handle.await.unwrap().unwrap();
    }
    let labelled = operator.inspect_service(object("web")).await.unwrap().into_inner();
    assert_eq!(labelled.spec.unwrap().labels.len(), 6);
    assert_eq!(
        operator.remove_service(service_removal("web")).await.unwrap().into_inner().id,
        created.id
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_of_secrets_and_nodes_change_and_availability_too() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "db", b"one").await.unwrap();
    let add = BTreeMap::from([("k".to_owned(), "v".to_owned())]);
    let update = v1::UpdateSecretRequest {
        secret: "db".into(),
        label_add: add.clone(),
        label_rm: vec![],
        ..Default::default()
    };
    operator.update_secret(update.clone()).await.unwrap();
    let info = operator.inspect_secret(object("db")).await.unwrap().into_inner();
    assert_eq!(info.labels, add);
    let unknown = v1::UpdateSecretRequest { label_rm: vec!["zz".into()], ..update };
    refused(operator.update_secret(unknown).await, Code::NotFound, "\"zz\"");
    let node = manager.join("alpha").await;
    let update = v1::UpdateNodeRequest {
        node: "alpha".into(),
        label_add: add.clone(),
        label_rm: vec![],
        availability: v1::Availability::Drain.into(),
        ..Default::default()
    };
    let info = operator.update_node(update).await.unwrap().into_inner();
    assert_eq!((info.id, info.labels), (node.id, add));
    assert_eq!(info.availability, i32::from(v1::Availability::Drain));
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_status_reports_counts_managers_and_expiry_dates() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "db", b"12345").await.unwrap();
    let info = operator.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner();
    assert_eq!((info.secrets, info.value_bytes, info.epoch, info.incarnation), (1, 5, 1, 1));
    assert_eq!(info.managers.len(), 1);
    assert!(info.managers[0].leader);
    assert_eq!(info.managers[0].address, manager.address());
    assert!(info.applied > 0 && info.applied <= info.last_log, "{info:?}");
    assert!(info.certificate_expires_at < info.ca_expires_at);
    assert!(info.certificate_expires_at > info.created_at);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_has_one_audit_line_also_after_a_restart() {
    let mut manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "db", b"hunter2-canary").await.unwrap();
    let _ = create(&mut operator, "db", b"hunter2-canary").await;
    operator.remove_secret(remove_request("db")).await.unwrap();
    let short = |lines: &[serde_json::Value]| -> Vec<String> {
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        lines.iter().map(|l| format!("{} {}", text(&l["action"]), text(&l["outcome"]))).collect()
    };
    let expected = [
        "cluster.init done",
        "cluster.level done",
        "secret.create done",
        "secret.create refused",
        "secret.rm done",
    ];
    let lines = manager.audit_lines();
    assert_eq!(short(&lines), expected);
    assert_eq!(lines[2]["objects"][0], "db");
    assert_eq!(lines[2]["actor"]["kind"], "local");
    assert_eq!(lines[2]["actor"]["uid"], rustix::process::getuid().as_raw());
    assert!(lines[3]["why"].as_str().unwrap().contains("already exists"));
    manager.restart().await;
    assert_eq!(short(&manager.audit_lines()), expected);
    let all = format!("{:?}", manager.audit_lines());
    assert!(!all.contains("canary"), "never a value");
}

/// An attacker who can write to the audit file adds a line with the highest possible index. This
/// line claims that the audit log has all changes up to this index. New changes must still get their
/// lines.
#[tokio::test(flavor = "multi_thread")]
async fn a_forged_audit_index_does_not_suppress_later_events() {
    let mut manager = TestManager::init().await;
    manager.stop().await;
    let file = manager.path("data/audit/audit-000001.jsonl");
    let text = std::fs::read_to_string(&file).unwrap();
    let hash = "0".repeat(64);
    let index = u64::MAX;
    let forged = format!("{{\"index\":{index},\"seq\":99,\"hash\":\"{hash}\"}}\n");
    std::fs::write(&file, text + &forged).unwrap();
    manager.start(false).await;
    create(&mut manager.operator().await, "db", b"1").await.unwrap();
    let lines = manager.audit_lines();
    let [.., unknown, created] = &lines[..] else { panic!("{lines:?}") };
    assert_eq!(
        (&unknown["unknown"]["index"], &created["objects"][0]),
        (&index.into(), &"db".into())
    );
}

/// The text of an error is sent in an HTTP header. If the text is too long, the connection breaks.
/// So the error must not name all services.
#[tokio::test(flavor = "multi_thread")]
async fn the_in_use_error_truncates_a_long_list_of_services() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "db", b"one").await.unwrap();
    let long = "x".repeat(50);
    for number in 0..400 {
        service(&mut operator, &format!("{long}-{number:03}"), &["db"], &[]).await;
    }
    let status = operator.remove_secret(remove_request("db")).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    let shown = status.message().matches(&long).count();
    let more = format!(" and {} more; remove it from them first", 400 - shown);
    assert!(shown > 50 && status.message().contains(&more), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_has_only_what_was_asked_for() {
    use v1::list_objects_request::Detail;
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    for name in ["db", "key"] {
        create(&mut operator, name, b"v").await.unwrap();
    }
    for (name, sources) in [("web", &["db", "key"][..]), ("api", &["key"])] {
        let grant =
            |source: &&str| v1::GrantInput { source: (*source).to_owned(), ..Default::default() };
        let grants = sources.iter().map(grant).collect();
        let request = v1::CreateServiceRequest {
            name: name.to_owned(),
            grants,
            any_node: Some(true),
            ..Default::default()
        };
        operator.create_service(request).await.unwrap();
    }
    let request = |prefix: &str, detail: Detail| v1::ListObjectsRequest {
        name_prefixes: vec![prefix.to_owned()],
        detail: detail.into(),
        ..Default::default()
    };

    for (detail, versions, services) in
        [(Detail::Full, 1, 1), (Detail::Summary, 0, 1), (Detail::Name, 0, 0)]
    {
        let found = operator.list_secrets(request("d", detail)).await.unwrap().into_inner().secrets;
        let found = found
            .iter()
            .map(|secret| (secret.name.as_str(), secret.versions.len(), secret.services.len()));
        assert_eq!(Vec::from_iter(found), [("db", versions, services)]);
    }
    let holding = v1::ListObjectsRequest { holding: "db".to_owned(), ..Default::default() };
    for (request, listed, omitted) in
        [(request("w", Detail::Full), 2, 0), (request("w", Detail::Summary), 0, 2), (holding, 1, 1)]
    {
        let found = operator.list_services(request).await.unwrap().into_inner().services;
        let specs = found.iter().flat_map(|service| &service.spec);
        assert_eq!(
            Vec::from_iter(specs.map(|spec| (spec.grants.len(), spec.omitted_grants))),
            [(listed, omitted)]
        );
    }
}
