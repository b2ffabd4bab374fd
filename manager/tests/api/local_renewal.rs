//! Root renews expired certificates over the socket of a cluster's only manager.

use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_wire::local_renewal::renew_locally;
use keyhole_wire::tls::certificate::key_and_csr;
use keyhole_wire::tls::{Identity, LiveTls, PeerIdentity};
use tonic::{Code, Status};

use crate::support::*;
use crate::trust::channel;

const LIFETIME: Duration = Duration::from_secs(10);

async fn renew(manager: &TestManager, live: &LiveTls) -> Result<v1::Certificate, Status> {
    renew_locally(&manager.path("run/manager.sock"), &live.identity().unwrap()).await
}

async fn wait_for_expiry(live: &LiveTls) {
    let expiry = std::time::UNIX_EPOCH
        + Duration::from_secs(live.identity().unwrap().subject().not_after + 1);
    tokio::time::sleep(expiry.duration_since(std::time::SystemTime::now()).unwrap_or_default())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn only_the_newest_key_of_a_node_or_rotator_is_renewed() {
    let manager = TestManager::init_with(LIFETIME).await;
    let operator = |name, role| manager.create_operator_for(name, role, &[], LIFETIME.as_secs());
    let node = manager.join("alpha").await;
    refused(renew(&manager, &node.live).await, Code::PermissionDenied, "has not expired");
    let mut copied = manager.join("copied").await;
    let gone = manager.join("gone").await;
    let foreign = TestManager::init_with(LIFETIME).await.join("alpha").await;
    let rotator = operator("rotator", v1::OperatorRole::Rotator).await;
    let retired = operator("retired", v1::OperatorRole::Rotator).await;
    let admin = operator("ann", v1::OperatorRole::Admin).await;
    let mut root = manager.operator().await;
    root.remove_node(v1::RemoveNodeRequest { node: gone.id, ..Default::default() }).await.unwrap();
    root.remove_operator(object("retired")).await.unwrap();
    wait_for_expiry(&admin.live).await;

    // The cluster records a key when its node opens a stream with it.
    let (key, csr) = key_and_csr().unwrap();
    let mut ca = CaClient::new(channel(&manager, &copied.live).await);
    let issued = ca.renew(v1::RenewRequest { csr: csr.clone().into() }).await.unwrap().into_inner();
    let newer = Identity::new(vec![issued.chain[0].to_vec()], key).unwrap();
    let newer = LiveTls::new(Some(newer), copied.live.roots()).unwrap();
    let old_copy = std::mem::replace(&mut copied.live, newer);
    copied.open(&manager, &[]).await.next().await.unwrap();

    for (live, reason) in [
        (&old_copy, "old copy"),
        (&gone.live, "was removed"),
        (&foreign.live, "no root CA"),
        (&retired.live, "no node or rotator"),
        (&admin.live, "no node or rotator"),
    ] {
        refused(renew(&manager, live).await, Code::PermissionDenied, reason);
    }
    let certificate = node.live.identity().unwrap().chain().next().unwrap().to_vec().into();
    let mut local = CaClient::new(unix(&manager.path("run/manager.sock")).await.unwrap());
    let other_key = local.renew_locally(v1::RenewLocallyRequest { certificate, csr: csr.into() });
    refused(other_key.await, Code::PermissionDenied, "another key");

    for live in [&node.live, &rotator.live] {
        let old = live.identity().unwrap().subject().clone();
        let issued = renew(&manager, live).await.unwrap();
        let new = PeerIdentity::from_der(&issued.chain[0], old.not_after + 1).unwrap();
        assert_eq!((new.id, new.role, new.public_key), (old.id, old.role, old.public_key));
        assert!(!new.expired);
    }
    manager.join_manager().await;
    refused(renew(&manager, &node.live).await, Code::PermissionDenied, "only one manager");
}
