//! Tests of operators who connect over the network (promise G23 in docs/reference/guarantees.md). They check
//! what each role may do and what each scope shows. A removed operator must lose all access.

use std::fmt::Write;

use keyhole_manager::authz::act;
use keyhole_proto::v1;
use keyhole_proto::v1::OperatorRole;
use keyhole_state::Role;
use keyhole_wire::seal::InputPurpose;
use keyhole_wire::tls::certificate::{csr_for_key, key_and_csr};
use tonic::Code;

use crate::support::*;
use crate::trust::{channel, every_operator_rpc};

const ROLES: [(Role, OperatorRole); 5] = [
    (Role::Admin, OperatorRole::Admin),
    (Role::Writer, OperatorRole::Writer),
    (Role::Auditor, OperatorRole::Auditor),
    (Role::Rotator, OperatorRole::Rotator),
    (Role::Backup, OperatorRole::Backup),
];

/// The name of a method's request: `CreateSecret` for `create_secret`.
pub(crate) fn request_name(method: &str) -> String {
    let method = match method {
        "rollback_secrets" => "rollback_secret",
        "list_removed_secrets" => "list_secrets",
        "rollout_status" | "secret_statuses" => "secret_status",
        _ => method,
    };
    let capital = |word: &str| word[..1].to_uppercase() + &word[1..];
    method.split('_').map(capital).collect()
}

/// The table of roles that docs/spec/audit-log.md must have.
fn table() -> String {
    let mut rows = std::collections::BTreeMap::<_, Vec<_>>::new();
    for (_, action, act) in act::ACTIONS {
        let Some(act) = act else { continue };
        let roles = [false, true].map(|limited| {
            let may = Role::ALL.into_iter().filter(|role| act.is_allowed(*role, limited));
            Vec::from_iter(may.map(|role| format!("{role:?}").to_lowercase())).join(", ")
        });
        rows.entry(roles).or_default().push(format!("`{action}`"));
    }
    let mut text = String::from("| allowed for | with a scope | requests |\n|---|---|---|\n");
    for ([all, scoped], actions) in rows {
        let scoped = if scoped.is_empty() { "nobody" } else { &scoped };
        let _ = writeln!(text, "| {all} | {scoped} | {} |", actions.join(", "));
    }
    text
}

#[test]
fn the_documented_role_table_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/spec/audit-log.md");
    let text = std::fs::read_to_string(path).unwrap();
    let begin = "<!-- roles: begin -->\n";
    let end = "<!-- roles: end -->\n";
    let start = text.find(begin).unwrap() + begin.len();
    let stop = text.find(end).unwrap();
    if std::env::var_os("KEYHOLE_WRITE_DOCS").is_some() {
        let whole = format!("{}{}{}", &text[..start], table(), &text[stop..]);
        std::fs::write(path, whole).unwrap();
        return;
    }
    assert_eq!(&text[start..stop], table(), "set KEYHOLE_WRITE_DOCS=1 and run this test");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_role_may_call_what_the_table_says_and_nothing_else() {
    let manager = TestManager::init().await;
    for (role, wire_role) in ROLES {
        for names in [&[][..], &["web*"]] {
            let limited = !names.is_empty();
            if limited && role == Role::Backup {
                continue;
            }
            let operator =
                manager.create_operator(&format!("{role}-{limited}"), wire_role, names).await;
            let answers = every_operator_rpc(channel(&manager, &operator.live).await).await;
            let mut checked = std::collections::BTreeSet::new();
            for (method, answer) in answers {
                let request = request_name(method);
                let known = act::ACTIONS.iter().find(|(name, ..)| *name == request);
                let act = known.and_then(|(.., act)| *act).expect(method);
                let denied = answer.is_err_and(|status| status.code() == Code::PermissionDenied);
                // This request lacks the operator's recipients.
                let is_allowed =
                    act.is_allowed(role, limited) && (role, method) != (Role::Backup, "backup");
                assert_eq!(denied, !is_allowed, "{role} {limited} {method}");
                checked.insert(request);
            }
            assert_eq!(
                checked.len(),
                act::ACTIONS.iter().filter(|(.., act)| act.is_some()).count()
            );
        }
    }
}

async fn names(operator: &mut Operator) -> (Vec<String>, Vec<String>) {
    let secrets = operator
        .list_secrets(v1::ListObjectsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .secrets;
    let services = operator
        .list_services(v1::ListObjectsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .services;
    let mut secret_names: Vec<_> = secrets.into_iter().map(|secret| secret.name).collect();
    let mut service_names: Vec<_> = services.into_iter().map(|service| service.name).collect();
    secret_names.sort();
    service_names.sort();
    (secret_names, service_names)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_several_secrets_matches_single_requests_within_the_scope() {
    let manager = TestManager::init().await;
    let mut root = manager.operator().await;
    for name in ["web-a", "web-b", "db_1"] {
        create(&mut root, name, b"one").await.unwrap();
    }
    service(&mut root, "web", &["web-a", "db_1"], &[]).await;
    service(&mut root, "api_1", &["web-b"], &[]).await;
    let node = manager.join("alpha").await;
    for (n, service_name) in [(1, "web"), (2, "api_1")] {
        node.claim(&manager, n, service_name).await.unwrap();
    }
    let writer = manager.create_operator("ann", OperatorRole::Writer, &["web*"]).await;
    let (mut ann, _) = writer.connect(&manager).await;
    let request = |names: &[&str]| v1::SecretStatusesRequest {
        secrets: names.iter().map(ToString::to_string).collect(),
    };

    let response = ann.secret_statuses(request(&["web-b", "db_1", "web-gone", "web-a"])).await;
    let statuses = response.unwrap().into_inner().deliveries;
    let counts: Vec<_> =
        statuses.iter().map(|status| (&*status.name, status.tasks.len(), status.hidden)).collect();
    assert_eq!(counts, [("web-b", 0, 1), ("web-a", 1, 0)]);
    let lines = manager.audit_lines();
    assert!(lines.iter().any(|line| line["refused"]["why"] == "secret db_1 not found"));
    for status in statuses {
        let single = ann.secret_status(object(&status.id)).await.unwrap().into_inner();
        assert_eq!(status.tasks, single.tasks);
    }

    ann.secret_statuses(request(&["web-a"; 100])).await.unwrap();
    let too_many = ann.secret_statuses(request(&["web-a"; 101])).await;
    refused(too_many, Code::InvalidArgument, "at most 100");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scope_shows_and_changes_its_own_names_only() {
    // Instead of a name, the manager also accepts the beginning of an id. Ids have no underscore.
    // So the names outside the scope have an underscore here, and cannot match an id by chance.
    let manager = TestManager::init().await;
    let mut root = manager.operator().await;
    for name in ["web-a", "db_1"] {
        create(&mut root, name, b"one").await.unwrap();
    }
    service(&mut root, "web", &["web-a", "db_1"], &[]).await;
    service(&mut root, "api_1", &["web-a", "db_1"], &[]).await;
    let node = manager.join("alpha").await;
    for (n, service_name) in [(1, "web"), (2, "api_1")] {
        node.claim(&manager, n, service_name).await.unwrap();
    }
    let writer = manager.create_operator("ann", OperatorRole::Writer, &["web*"]).await;
    let (mut ann, exporter) = writer.connect(&manager).await;
    assert_eq!(names(&mut ann).await, (vec!["web-a".into()], vec!["web".into()]));

    let info = ann.inspect_secret(object("web-a")).await.unwrap().into_inner();
    assert_eq!(info.services, ["web"], "api uses it too");
    let tasks = ann.secret_status(object("web-a")).await.unwrap().into_inner().tasks;
    assert_eq!(tasks.len(), 1);
    let tasks = ann.node_tasks(object("alpha")).await.unwrap().into_inner().tasks;
    assert_eq!(tasks.iter().map(|task| &*task.service_name).collect::<Vec<_>>(), ["web"]);
    let spec = ann.inspect_service(object("web")).await.unwrap().into_inner().spec.unwrap();
    let shown: Vec<_> = spec.grants.iter().map(|g| (&*g.secret_name, &*g.secret_id)).collect();
    assert_eq!((shown[0].0, shown[1]), ("web-a", ("", "")), "db has neither name nor id");

    for text in ["db_1", "api_1"] {
        let nothing = format!("{text} not found");
        refused(ann.inspect_secret(object(text)).await, Code::NotFound, &nothing);
        refused(ann.secret_status(object(text)).await, Code::NotFound, &nothing);
        refused(ann.remove_secret(remove_request(text)).await, Code::NotFound, &nothing);
        refused(ann.inspect_service(object(text)).await, Code::NotFound, &nothing);
        refused(ann.service_tasks(object(text)).await, Code::NotFound, &nothing);
        refused(ann.rollback_service(service_rollback(text)).await, Code::NotFound, &nothing);
        refused(ann.remove_service(service_removal(text)).await, Code::NotFound, &nothing);
        let watch = v1::WatchDeliveryRequest {
            revision: None,
            secrets: vec![text.into()],
            ..Default::default()
        };
        refused(ann.watch_delivery(watch).await.map(drop), Code::NotFound, &nothing);
    }
    let watch = v1::WatchDeliveryRequest { services: vec!["api_1".into()], ..Default::default() };
    refused(ann.watch_delivery(watch).await.map(drop), Code::NotFound, "api_1 not found");
    let foreign = v1::CreateServiceRequest {
        any_node: Some(true),
        name: "web-2".into(),
        grants: vec![grant("db_1")],
        ..Default::default()
    };
    refused(ann.create_service(foreign).await, Code::NotFound, "secret db_1 not found");
    let nodes = v1::UpdateServiceRequest {
        service: "web".into(),
        constraint_add: vec!["node.hostname==mine".into()],
        ..Default::default()
    };
    let granted = "a secret that service web grants or granted before is not in the scope";
    refused(ann.update_service(nodes).await, Code::PermissionDenied, granted);
    refused(ann.remove_service(service_removal("web")).await, Code::PermissionDenied, granted);

    let over = Some(&exporter);
    let value = |value| v1::CreateSecretRequest {
        name: "web-b".into(),
        value: Some(value),
        ..Default::default()
    };
    let unbound = sealed(&mut ann, InputPurpose::Create, "web-b", b"new").await;
    refused(ann.create_secret(value(unbound)).await, Code::FailedPrecondition, "cannot decrypt");
    let bound = sealed_over(&mut ann, over, InputPurpose::Create, "web-b", b"new").await;
    ann.create_secret(value(bound)).await.unwrap();
    let outside = sealed_over(&mut ann, over, InputPurpose::Create, "other", b"new").await;
    let outside = v1::CreateSecretRequest { name: "other".into(), ..value(outside) };
    let refusal = "secret other is not in the scope of operator ann";
    refused(ann.create_secret(outside).await, Code::PermissionDenied, refusal);
    let lines = manager.audit_lines();
    let last = lines.last().unwrap();
    assert_eq!(last["refused"]["actor"]["id"], writer.id.as_str(), "{last}");
    assert_eq!(last["refused"]["action"], "secret.create");
    assert!(lines.iter().any(|line| line["actor"]["id"] == writer.id.as_str()), "who did it");
    let is_hidden_removal = |line: &serde_json::Value| {
        line["refused"]["action"] == "secret.rm"
            && line["refused"]["why"] == "not in the operator's scope"
            && line["refused"]["facts"]["secrets"][0]["name"] == "db_1"
    };
    assert!(
        lines.iter().any(is_hidden_removal),
        "what is hidden from the operator is in the audit"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_operator_is_shut_out_at_once_also_under_the_same_name() {
    let manager = TestManager::init().await;
    let mut root = manager.operator().await;
    let old = manager.create_operator("ann", OperatorRole::Admin, &[]).await;
    let (mut ann, _) = old.connect(&manager).await;
    let (mut idle, _) = old.connect(&manager).await;
    create(&mut root, "db", b"one").await.unwrap();
    service(&mut root, "web", &["db"], &[]).await;
    let node = manager.join("alpha").await;
    node.claim(&manager, 1, "web").await.unwrap();
    // This node never reports the change, so the watch goes on until the manager ends it.
    let _silent = node.open(&manager, &[task(1)]).await;
    let revision = rotate(&mut root, "db", b"two").await.unwrap().revision;
    let request = v1::WatchDeliveryRequest { revision, secrets: vec![], ..Default::default() };
    let mut watch = ann.watch_delivery(request).await.unwrap().into_inner();
    assert_eq!(
        with_timeout("progress", watch.message()).await.unwrap().unwrap().waiting,
        ["alpha"]
    );

    root.remove_operator(object("ann")).await.unwrap();
    refused(
        ann.list_nodes(v1::ListNodesRequest::default()).await,
        Code::PermissionDenied,
        "not known",
    );
    let ended = with_timeout("the end", async {
        loop {
            match watch.message().await {
                Ok(Some(_)) => {}
                ended => return ended,
            }
        }
    });
    refused(ended.await, Code::PermissionDenied, "not known to this cluster (any more)");
    with_timeout("closing", async {
        while idle.list_nodes(v1::ListNodesRequest::default()).await.unwrap_err().code()
            == Code::PermissionDenied
        {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
    let new = manager.create_operator("ann", OperatorRole::Admin, &[]).await;
    assert_ne!(old.id, new.id);
    let (mut ann, _) = old.connect(&manager).await;
    refused(
        ann.list_nodes(v1::ListNodesRequest::default()).await,
        Code::PermissionDenied,
        "not known",
    );
    let (mut ann, _) = new.connect(&manager).await;
    ann.list_nodes(v1::ListNodesRequest::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_is_refused_even_on_an_open_connection() {
    let manager = TestManager::init().await;
    let operator = manager.create_operator_for("ann", OperatorRole::Admin, &[], 10).await;
    let (mut ann, _) = operator.connect(&manager).await;
    ann.list_nodes(v1::ListNodesRequest::default()).await.unwrap();
    let expired = with_timeout("the end", async {
        loop {
            match ann.list_nodes(v1::ListNodesRequest::default()).await {
                Ok(_) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
                ended => return ended,
            }
        }
    });
    let advice = "ask an administrator to remove this operator and create it again";
    refused(expired.await, Code::Unauthenticated, advice);
    let (mut ann, _) = operator.connect(&manager).await;
    let csr = csr_for_key(&operator.key).unwrap().into();
    let renewed = ann.renew_operator(v1::RenewOperatorRequest { csr, is_lasting: None }).await;
    refused(renewed, Code::Unauthenticated, advice);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_renewed_for_its_own_key_and_nobody_else() {
    let manager = TestManager::init().await;
    let auditor = manager.create_operator("ann", OperatorRole::Auditor, &["web*"]).await;
    let (mut ann, _) = auditor.connect(&manager).await;
    let request = |csr: Vec<u8>| v1::RenewOperatorRequest { csr: csr.into(), is_lasting: None };
    let (_, other) = key_and_csr().unwrap();
    refused(
        ann.renew_operator(request(other)).await,
        Code::InvalidArgument,
        "does not match the operator's key",
    );
    let own = || request(csr_for_key(&auditor.key).unwrap());
    let renewed = ann.renew_operator(own()).await.unwrap().into_inner();
    assert_eq!(renewed.operator.unwrap().id, auditor.id);
    let leaf = keyhole_wire::tls::PeerIdentity::from_der(&renewed.chain[0], 0).unwrap();
    assert_eq!((leaf.role, leaf.id), (keyhole_wire::tls::Role::Operator, auditor.id.clone()));
    let mut root = manager.operator().await;
    refused(root.renew_operator(own()).await, Code::FailedPrecondition, "context");
    let mut ca = v1::ca_client::CaClient::new(channel(&manager, &auditor.live).await);
    let machine = v1::RenewRequest { csr: csr_for_key(&auditor.key).unwrap().into() };
    refused(ca.renew(machine).await, Code::PermissionDenied, "not a member");
}
