//! Tests of removing a secret that only the previous specs of services have. This is the last step
//! of the usual rotation: a new secret, an update of the services, and the old secret is removed.

use keyhole_proto::v1;
use keyhole_proto::v1::OperatorRole;
use tonic::{Code, Status};

use crate::support::*;

async fn replace(operator: &mut Operator, service: &str, old: &str, new: &str) {
    let request = v1::UpdateServiceRequest {
        service: service.to_owned(),
        secret_rm: vec![old.to_owned()],
        secret_add: vec![v1::GrantInput { target: "db".to_owned(), ..grant(new) }],
        ..Default::default()
    };
    operator.update_service(request).await.unwrap();
}

async fn remove(operator: &mut Operator, secret: &str) -> Result<Vec<String>, Status> {
    let request =
        v1::RemoveSecretRequest { purge: false, secret: secret.to_owned(), forget_previous: true };
    Ok(operator.remove_secret(request).await?.into_inner().services)
}

async fn info(operator: &mut Operator, service: &str) -> v1::ServiceInfo {
    operator.inspect_service(object(service)).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_mentions_previous_specs_only_if_one_is_the_reason() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    for name in ["one", "two"] {
        create(&mut operator, name, b"x").await.unwrap();
    }
    service(&mut operator, "web", &["one"], &["node.hostname==a"]).await;
    let refusal = remove(&mut operator, "one").await.unwrap_err();
    assert!(refusal.message().ends_with("web; remove it from them first"), "{refusal}");
    replace(&mut operator, "web", "one", "two").await;
    let refusal = operator.remove_secret(remove_request("one")).await.unwrap_err();
    assert!(refusal.message().contains("previous spec counts"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_previous_specs_forget_a_secret_and_their_services_are_named() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    for name in ["one", "two", "three"] {
        create(&mut operator, name, b"x").await.unwrap();
    }
    for name in ["web", "api", "other"] {
        service(&mut operator, name, &["one"], &["node.hostname==a"]).await;
    }
    for name in ["web", "api"] {
        replace(&mut operator, name, "one", "two").await;
    }
    replace(&mut operator, "other", "one", "three").await;
    replace(&mut operator, "other", "three", "two").await;
    let other = info(&mut operator, "other").await;
    let web = info(&mut operator, "web").await;

    // A caller that does not ask for this, such as an older CLI, gets the old answer.
    refused(
        operator.remove_secret(remove_request("one")).await,
        Code::FailedPrecondition,
        "in use by",
    );
    assert_eq!(info(&mut operator, "web").await, web);

    let mut services = remove(&mut operator, "one").await.unwrap();
    services.sort();
    assert_eq!(services, ["api", "web"]);
    let now = info(&mut operator, "web").await;
    assert_eq!((&now.spec, &now.previous), (&web.spec, &web.spec), "also the files are the same");
    assert_eq!(info(&mut operator, "other").await, other, "it can still be rolled back");
    operator.rollback_service(service_rollback("other")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_removal_keeps_all_previous_specs() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    for name in ["one", "two"] {
        create(&mut operator, name, b"x").await.unwrap();
    }
    for name in ["web", "api"] {
        service(&mut operator, name, &["one"], &[]).await;
    }
    replace(&mut operator, "web", "one", "two").await;
    let web = info(&mut operator, "web").await;
    refused(remove(&mut operator, "one").await, Code::FailedPrecondition, "api");
    assert_eq!(info(&mut operator, "web").await, web, "api still has the secret");

    operator.remove_service(service_removal("api")).await.unwrap();
    let pinned = v1::GrantInput { pinned: 1, ..grant("one") };
    let request = v1::CreateServiceRequest {
        any_node: Some(true),
        name: "pins".into(),
        grants: vec![pinned],
        ..Default::default()
    };
    operator.create_service(request).await.unwrap();
    replace(&mut operator, "pins", "one", "two").await;
    refused(remove(&mut operator, "one").await, Code::FailedPrecondition, "pins");
    assert_eq!(info(&mut operator, "web").await, web, "a previous spec pins a version");
}

#[tokio::test(flavor = "multi_thread")]
async fn forgetting_a_previous_spec_needs_permission_to_update_the_service() {
    let manager = TestManager::init().await;
    let mut root = manager.operator().await;
    for name in ["web-1", "web-2", "db_1"] {
        create(&mut root, name, b"x").await.unwrap();
    }
    service(&mut root, "web", &["web-1"], &[]).await;
    service(&mut root, "api_1", &["web-1"], &[]).await;
    for name in ["web", "api_1"] {
        replace(&mut root, name, "web-1", "web-2").await;
    }
    let writer = manager.create_operator("ann", OperatorRole::Writer, &["web*"]).await;
    let (mut ann, _) = writer.connect(&manager).await;
    let web = info(&mut root, "web").await;
    refused(remove(&mut ann, "web-1").await, Code::FailedPrecondition, "web, 1 out of your scope");
    assert_eq!(info(&mut root, "web").await, web);
    root.remove_service(service_removal("api_1")).await.unwrap();

    // The service also has a secret that Ann may not see, so she may not update it.
    let request = v1::UpdateServiceRequest {
        service: "web".into(),
        secret_add: vec![grant("db_1")],
        ..Default::default()
    };
    root.update_service(request).await.unwrap();
    refused(remove(&mut ann, "web-2").await, Code::FailedPrecondition, "web");
    let request = v1::UpdateServiceRequest {
        service: "web".into(),
        secret_rm: vec!["web-2".into()],
        ..Default::default()
    };
    root.update_service(request).await.unwrap();
    refused(remove(&mut ann, "web-2").await, Code::FailedPrecondition, "in use by");
    assert_eq!(remove(&mut root, "web-2").await.unwrap(), ["web"]);
    assert_eq!(remove(&mut ann, "web-1").await.unwrap(), [""; 0]);
}
