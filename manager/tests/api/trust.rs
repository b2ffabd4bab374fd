//! Tests of which callers a manager admits. This depends on a caller's join token, certificate and
//! role. All other callers are refused, and the audit log records each refusal.

use std::path::PathBuf;
use std::time::Duration;

use futures::{StreamExt, stream};
use keyhole_manager::authz::act;
use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_proto::v1::dispatch_client::DispatchClient;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_proto::v1::peer_client::PeerClient;
use keyhole_state::Role;
use keyhole_wire::tls::certificate::key_and_csr;
use keyhole_wire::tls::{Identity, LiveTls, connect};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::operators::request_name;
use crate::support::*;

/// Calls every RPC of the gRPC service `Operator`. Returns each answer with the RPC's name.
pub(crate) async fn every_operator_rpc(
    channel: Channel,
) -> Vec<(&'static str, Result<(), Status>)> {
    let mut client = OperatorClient::new(channel);
    let mut answers = Vec::new();
    macro_rules! ask {
        ($($method:ident $request:ident),* $(,)?) => {$(
            // After 50 refusals, the audit has room for one line in 100 ms, and no event tells when.
            if answers.len() >= 50 {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
            let mut answer = client.$method(v1::$request::default()).await.map(drop);
            // The manager closes the connection of a removed caller at some point, and the channel opens another.
            if answer.as_ref().is_err_and(|status| status.code() == Code::Unknown) {
                answer = client.$method(v1::$request::default()).await.map(drop);
            }
            answers.push((stringify!($method), answer));
        )*};
    }
    ask!(
        get_seal_key GetSealKeyRequest,
        create_secret CreateSecretRequest,
        rotate_secrets RotateSecretsRequest,
        apply_secrets ApplySecretsRequest,
        compare_secret CompareSecretRequest,
        rollback_secret RollbackSecretRequest,
        rollback_secrets RollbackSecretsRequest,
        restore_secret RestoreSecretRequest,
        list_removed_secrets ListRequest,
        rollout_status RolloutStatusRequest,
        update_secret UpdateSecretRequest,
        remove_secret RemoveSecretRequest,
        list_secrets ListObjectsRequest,
        inspect_secret ObjectRequest,
        secret_status ObjectRequest,
        secret_statuses SecretStatusesRequest,
        list_problems ListProblemsRequest,
        watch_delivery WatchDeliveryRequest,
        ask_rotation AskRotationRequest,
        search SearchRequest,
        follow_store FollowStoreRequest,
        apply_services ApplyServicesRequest,
        list_rotations ListRequest,
        rotate_at_source RotateAtSourceRequest,
        create_service CreateServiceRequest,
        update_service UpdateServiceRequest,
        rollback_service RollbackServiceRequest,
        open_window ObjectRequest,
        remove_service RemoveServiceRequest,
        list_services ListObjectsRequest,
        inspect_service ObjectRequest,
        service_tasks ObjectRequest,
        list_nodes ListNodesRequest,
        inspect_node ObjectRequest,
        update_node UpdateNodeRequest,
        remove_node RemoveNodeRequest,
        node_tasks ObjectRequest,
        find_managers FindManagersRequest,
        list_managers ListRequest,
        promote_manager ObjectRequest,
        demote_manager ObjectRequest,
        remove_manager ObjectRequest,
        transfer_leader TransferRequest,
        cluster_status ClusterStatusRequest,
        update_cluster UpdateClusterRequest,
        rotate_keys RotateKeysRequest,
        join_token JoinTokenRequest,
        backup BackupRequest,
        create_operator CreateOperatorRequest,
        renew_operator RenewOperatorRequest,
        list_operators ListRequest,
        inspect_operator ObjectRequest,
        set_operator_end SetOperatorEndRequest,
        remove_operator ObjectRequest,
        audit_heads AuditHeadsRequest,
        ask_audit AuditQuestion,
        rotate_store_keys RotateStoreKeysRequest,
        unlock_key UnlockKeyRequest,
        unlock UnlockRequest,
        shred ShredRequest,
        // This has to be the last call, because it replaces the root CA. Later calls could be
        // refused, because their certificate is from the previous CA.
        rotate_ca RotateCaRequest,
    );
    answers
}

async fn every_dispatch_rpc(channel: Channel) -> Vec<(&'static str, Result<(), Status>)> {
    let mut client = DispatchClient::new(channel);
    let stream_key = vec![9; 32].into();
    let open = v1::AssignmentsRequest { stream_key, ..Default::default() };
    vec![
        ("assignments", client.assignments(open).await.map(drop)),
        ("claim_task", client.claim_task(v1::ClaimTaskRequest::default()).await.map(drop)),
        ("end_task", client.end_task(v1::EndTaskRequest::default()).await.map(drop)),
        ("report", client.report(v1::ReportRequest::default()).await.map(drop)),
        ("tell_reads", client.tell_reads(futures::stream::empty()).await.map(drop)),
    ]
}

async fn every_peer_rpc(channel: Channel) -> Vec<(&'static str, Result<(), Status>)> {
    let mut client = PeerClient::new(channel);
    let part = v1::SnapshotPart::default();
    let parts = futures::stream::iter([part]);
    let mut answers = vec![("install_snapshot", client.install_snapshot(parts).await.map(drop))];
    macro_rules! ask {
        ($($method:ident $request:ident),* $(,)?) => {$(
            let answer = client.$method(v1::$request::default()).await.map(drop);
            answers.push((stringify!($method), answer));
        )*};
    }
    ask!(
        append AppendRequest,
        vote VoteRequest,
        pre_vote VoteRequest,
        transfer_leader TransferLeaderRequest,
        propose ProposeRequest,
        read_index ReadIndexRequest,
        progress ProgressRequest,
        hand_over HandOverRequest,
        sessions SessionsRequest,
        watch_sessions WatchSessionsRequest,
        ask_audit ScopedAuditQuestion,
    );
    answers
}

async fn every_ca_rpc(channel: Channel) -> Vec<(&'static str, Result<(), Status>)> {
    let mut client = CaClient::new(channel);
    vec![
        ("get_root_ca", client.get_root_ca(v1::GetRootCaRequest {}).await.map(drop)),
        ("join", client.join(v1::JoinRequest::default()).await.map(drop)),
        ("log_in", client.log_in(v1::LogInRequest::default()).await.map(drop)),
        (
            "get_login_settings",
            client.get_login_settings(v1::ObjectRequest::default()).await.map(drop),
        ),
        (
            "exchange_token",
            client.exchange_token(v1::ExchangeTokenRequest::default()).await.map(drop),
        ),
        ("renew", client.renew(v1::RenewRequest::default()).await.map(drop)),
        ("renew_locally", client.renew_locally(v1::RenewLocallyRequest::default()).await.map(drop)),
    ]
}

/// The kind of caller that makes a request.
#[derive(Debug, Clone, Copy)]
enum CallerKind {
    Unauthenticated,
    Operator(Role),
    Node,
    Manager,
    /// An operator, node or manager that was removed from the cluster and still has a valid
    /// certificate.
    Removed,
}

impl CallerKind {
    /// Whether this caller may call this RPC, according to promise G23 in docs/reference/guarantees.md.
    fn may(self, service: &str, method: &str) -> bool {
        match (service, self) {
            ("ca", _) if method == "renew_locally" => false,
            ("ca", _) if method != "renew" => true,
            ("ca" | "dispatch", Self::Node) | ("ca" | "peer", Self::Manager) => true,
            ("operator", Self::Operator(role)) => {
                let request = request_name(method);
                let known = act::ACTIONS.iter().find(|(name, ..)| *name == request);
                known.and_then(|(.., act)| *act).expect(method).is_allowed(role, false)
            }
            _ => false,
        }
    }
}

/// A caller with each kind of certificate, a caller without a certificate, and callers that were
/// removed.
async fn all_callers(manager: &TestManager) -> Vec<(&'static str, CallerKind, LiveTls)> {
    let mut root = manager.operator().await;
    let operator = |name, role| manager.create_operator(name, role, &[]);
    let gone = operator("gone", v1::OperatorRole::Admin).await.live;
    root.remove_operator(object("gone")).await.unwrap();
    let gone_node = manager.join("gone").await.live;
    root.remove_node(v1::RemoveNodeRequest {
        successor: None,
        node: "gone".into(),
        force: true,
        consent: None,
    })
    .await
    .unwrap();
    let gone_manager = manager.join_manager().await;
    root.remove_manager(object(&gone_manager.id)).await.unwrap();
    with_timeout("the root CA that it knew to be replaced", async {
        let request = v1::ClusterStatusRequest {};
        while root.cluster_status(request).await.unwrap().into_inner().ca_number == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    vec![
        ("a stranger", CallerKind::Unauthenticated, manager.unauthenticated().await),
        ("a removed operator", CallerKind::Removed, gone),
        ("a removed node", CallerKind::Removed, gone_node),
        ("a removed manager", CallerKind::Removed, gone_manager.live),
        ("a node", CallerKind::Node, manager.join("alpha").await.live),
        (
            "an auditor",
            CallerKind::Operator(Role::Auditor),
            operator("a", v1::OperatorRole::Auditor).await.live,
        ),
        (
            "a writer",
            CallerKind::Operator(Role::Writer),
            operator("b", v1::OperatorRole::Writer).await.live,
        ),
        ("a manager", CallerKind::Manager, manager.join_manager().await.live),
        // This has to be the last caller. An administrator may make every call, and these calls
        // change the cluster for the other callers.
        (
            "an admin",
            CallerKind::Operator(Role::Admin),
            operator("c", v1::OperatorRole::Admin).await.live,
        ),
    ]
}

/// Promise G23: with a certificate, a caller can make only the requests that this kind of
/// certificate allows.
#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_certificate_authorizes_exactly_its_own_rpcs() {
    let manager = TestManager::init().await;
    let mut tried = 0;
    for (who, kind, live) in all_callers(&manager).await {
        let asked = [
            ("ca", every_ca_rpc(channel(&manager, &live).await).await),
            ("dispatch", every_dispatch_rpc(channel(&manager, &live).await).await),
            ("peer", every_peer_rpc(channel(&manager, &live).await).await),
            ("operator", every_operator_rpc(channel(&manager, &live).await).await),
        ];
        for (service, answers) in asked {
            assert_eq!(answers.len(), rpcs(service), "{service}");
            for (method, answer) in answers {
                let code = answer.err().map(|status| status.code());
                let denied = matches!(code, Some(Code::PermissionDenied | Code::Unauthenticated));
                let may = kind.may(service, method);
                assert_eq!(denied, !may, "{who} {service} {method}: {code:?}");
                if denied {
                    let unauthenticated = matches!(kind, CallerKind::Unauthenticated);
                    assert_eq!(
                        code == Some(Code::Unauthenticated),
                        unauthenticated,
                        "{who} {method}"
                    );
                }
                tried += 1;
            }
        }
    }
    assert_eq!(tried, 9 * ["ca", "dispatch", "peer", "operator"].map(rpcs).iter().sum::<usize>());
}

/// The test above must cover every gRPC service on a manager's port. The list below also has
/// `control`, which only a node offers, on its own socket.
#[test]
fn no_service_is_left_out() {
    let dir = format!("{}/../proto/keyhole/v1", env!("CARGO_MANIFEST_DIR"));
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let serves = |path: &PathBuf| std::fs::read_to_string(path).unwrap().contains("\nservice ");
    let mut found: Vec<_> = files
        .filter(serves)
        .map(|path| path.file_stem().unwrap().to_string_lossy().into_owned())
        .collect();
    found.sort();
    assert_eq!(found, ["ca", "control", "dispatch", "operator", "peer"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_managers_may_call_peer_rpcs() {
    let manager = TestManager::init().await;
    let node = manager.join("alpha").await;
    let answers = every_peer_rpc(channel(&manager, &node.live).await).await;
    assert_eq!(answers.len(), rpcs("peer"));
    assert_all_refused(answers, Code::PermissionDenied);
    let unauthenticated = manager.unauthenticated().await;
    assert_all_refused(
        every_peer_rpc(channel(&manager, &unauthenticated).await).await,
        Code::Unauthenticated,
    );
}

/// Raft follows anybody with a higher term, so a demoted manager could write any entry.
#[tokio::test(flavor = "multi_thread")]
async fn a_demoted_manager_can_neither_append_nor_ask_for_votes() {
    let manager = TestManager::init().await;
    let beta = manager.join_manager().await;
    let denied = async || {
        let mut answers = every_peer_rpc(channel(&manager, &beta.live).await).await;
        answers.retain(|(_, answer)| {
            answer.as_ref().is_err_and(|status| status.message().contains("was demoted"))
        });
        Vec::from_iter(answers.into_iter().map(|(method, _)| method))
    };
    assert_eq!(denied().await, [""; 0]);
    manager.operator().await.demote_manager(object(&beta.id)).await.unwrap();
    assert_eq!(
        denied().await,
        ["install_snapshot", "append", "vote", "pre_vote", "transfer_leader"]
    );
}

/// A thief who has the key of a previous CA can make a certificate in any manager's name. So a
/// voting manager with a certificate of a previous CA gets no new certificate
/// (docs/decisions.md#root-ca).
#[tokio::test(flavor = "multi_thread")]
async fn a_voter_cannot_renew_a_certificate_of_a_former_root_ca() {
    let manager = TestManager::init().await;
    let beta = manager.join_manager().await;
    let renew = async || {
        let csr = key_and_csr().unwrap().1.into();
        let mut ca = CaClient::new(channel(&manager, &beta.live).await);
        ca.renew(v1::RenewRequest { csr }).await
    };
    renew().await.unwrap();
    manager.operator().await.rotate_ca(v1::RotateCaRequest::default()).await.unwrap();
    refused(renew().await, Code::PermissionDenied, "demote it, and promote it again");
}

/// A new operator trusts only the current root CA. A manager pauses between two renewals of its own
/// certificate, so after the second change it shows a certificate of the previous CA for a moment.
#[tokio::test(flavor = "multi_thread")]
async fn an_operator_created_just_after_a_change_of_the_root_ca_can_connect_at_once() {
    let manager = TestManager::init().await;
    let mut root = manager.operator().await;
    for name in ["first", "second"] {
        root.rotate_ca(v1::RotateCaRequest::default()).await.unwrap();
        let created = manager.create_operator(name, v1::OperatorRole::Auditor, &[]).await;
        let mut auditor = OperatorClient::new(channel(&manager, &created.live).await);
        auditor.list_secrets(v1::ListObjectsRequest::default()).await.unwrap();
    }
}

/// A manager may forward commands of its own callers. Here manager 2 forwards commands, but says
/// that manager 1 did. The audit log must still name manager 2.
#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_command_is_audited_with_the_forwarders_id() {
    let manager = TestManager::init().await;
    let beta = manager.join_manager().await;
    let mut peer = PeerClient::new(channel(&manager, &beta.live).await);
    let who = v1::actor::Who::Local(v1::actor::Local { uid: 0, gid: 0, pid: 7, login_uid: None });
    let status =
        manager.operator().await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap();
    let term = status.into_inner().term;
    let mut forward = async |command| {
        let actor = Some(v1::Actor { subject: None, who: Some(who.clone()) });
        let envelope = v1::Envelope { at: 1, actor, via: 1, command: Some(command) };
        let request = v1::ProposeRequest { envelope: Some(envelope), proposal: 7, term };
        peer.propose(request).await.unwrap().into_inner()
    };
    let id = beta.id.clone();
    let remove = v1::envelope::RemoveOperator { id: id.clone() };
    let accepted = forward(v1::envelope::Command::RemoveOperator(remove)).await;
    assert!(accepted.index > 0, "{}", accepted.refused);
    let renew = v1::envelope::RenewOperator { id, ..Default::default() };
    let refused = forward(v1::envelope::Command::RenewOperator(renew)).await.refused;
    assert!(refused.contains("no caller on a manager's machine can request it"), "{refused}");
    with_timeout("both lines", async {
        loop {
            let lines = manager.audit_lines();
            let done = lines.iter().find(|line| line["action"] == "operator.rm");
            let refused = lines.iter().find(|line| line["refused"]["action"] == "manager.forward");
            if let (Some(done), Some(refused)) = (done, refused) {
                assert_eq!((&done["via"], &done["actor"]["pid"]), (&2.into(), &7.into()));
                assert_eq!(refused["refused"]["via"], 2);
                return;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
}

fn assert_all_refused(answers: Vec<(&'static str, Result<(), Status>)>, code: Code) {
    for (method, answer) in answers {
        let status = answer.expect_err(method);
        assert_eq!(status.code(), code, "{method}: {status:?}");
    }
}

pub(crate) async fn channel(manager: &TestManager, live: &LiveTls) -> Channel {
    connect(&manager.address(), live).await.unwrap().0
}

/// The number of RPCs in the service's `.proto` file. The tests compare this number with their
/// lists of RPCs, so that no new RPC is left out.
fn rpcs(service: &str) -> usize {
    let file = format!("{}/../proto/keyhole/v1/{service}.proto", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(file).unwrap();
    text.lines().filter(|line| line.trim_start().starts_with("rpc ")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_may_call_no_operator_rpc_and_is_recorded() {
    let manager = TestManager::init().await;
    let node = manager.join("alpha").await;
    let answers = every_operator_rpc(channel(&manager, &node.live).await).await;
    assert_eq!(answers.len(), rpcs("operator"));
    assert_all_refused(answers, Code::PermissionDenied);
    let refusals: Vec<_> = manager
        .audit_lines()
        .into_iter()
        .filter(|line| line["refused"]["actor"]["id"] == node.id.as_str())
        .collect();
    assert_eq!(refusals.len(), rpcs("operator"));
    assert!(refusals.iter().any(|line| line["refused"]["action"] == "cluster.join-token"));
    let mut operator = manager.operator().await;
    let status = operator.cluster_status(v1::ClusterStatusRequest {}).await.unwrap();
    assert_eq!(status.into_inner().refused, refusals.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_certificate_only_the_root_and_joining_are_open() {
    let manager = TestManager::init().await;
    let unauthenticated = manager.unauthenticated().await;
    let operator = every_operator_rpc(channel(&manager, &unauthenticated).await).await;
    assert_all_refused(operator, Code::Unauthenticated);
    let dispatch = every_dispatch_rpc(channel(&manager, &unauthenticated).await).await;
    assert_eq!(dispatch.len(), rpcs("dispatch"));
    assert_all_refused(dispatch, Code::Unauthenticated);
    let mut ca = CaClient::new(channel(&manager, &unauthenticated).await);
    refused(ca.renew(v1::RenewRequest::default()).await, Code::Unauthenticated, "certificate");
    ca.get_root_ca(v1::GetRootCaRequest {}).await.unwrap();
    let node = manager.join("alpha").await;
    assert_all_admitted(every_dispatch_rpc(channel(&manager, &node.live).await).await);
}

/// Thousands of endless messages would fill the manager's memory. So the manager has to refuse a
/// caller without permission before the caller's message ends.
#[tokio::test(flavor = "multi_thread")]
async fn an_unauthorized_caller_is_refused_before_the_body_is_read() {
    let manager = TestManager::init().await;
    let node = manager.join("alpha").await;
    let unauthenticated = manager.unauthenticated().await;
    let calls = [
        (&unauthenticated, "Peer/Append", Code::Unauthenticated),
        (&unauthenticated, "Dispatch/ClaimTask", Code::Unauthenticated),
        (&unauthenticated, "Operator/CreateSecret", Code::Unauthenticated),
        (&node.live, "Peer/Append", Code::PermissionDenied),
        (&node.live, "Operator/CreateSecret", Code::PermissionDenied),
    ];
    for (caller, method, code) in calls {
        let mut client = Grpc::new(channel(&manager, caller).await);
        client.ready().await.unwrap();
        let path = format!("/keyhole.v1.{method}").parse().unwrap();
        let endless = stream::iter([v1::ObjectRequest::default()]).chain(stream::pending());
        let codec = ProstCodec::<v1::ObjectRequest, v1::ObjectRequest>::default();
        let answer = client.client_streaming(Request::new(endless), path, codec);
        let answered = tokio::time::timeout(Duration::from_secs(20), answer).await;
        refused(answered.expect(method), code, "certificate");
    }
}

/// Checks that the caller was allowed to make these requests. The requests may fail for other
/// reasons.
fn assert_all_admitted(answers: Vec<(&'static str, Result<(), Status>)>) {
    for (method, answer) in answers {
        if let Err(status) = answer {
            let denied = [Code::Unauthenticated, Code::PermissionDenied];
            assert!(!denied.contains(&status.code()), "{method}: {status:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_local_socket_serves_operators_and_nobody_joins_by_it() {
    let manager = TestManager::init().await;
    let local = unix(&manager.path("run/manager.sock")).await.unwrap();
    assert_all_admitted(every_operator_rpc(local.clone()).await);
    let mut ca = CaClient::new(local);
    let status = ca.get_root_ca(v1::GetRootCaRequest {}).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated);
    // The service is there only for the renewal of a single server's certificates.
    let join = v1::JoinRequest {
        token: manager.token(false).await,
        hostname: "alpha".to_owned(),
        csr: keyhole_wire::tls::certificate::key_and_csr().unwrap().1.into(),
        ..Default::default()
    };
    assert_eq!(ca.join(join).await.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_current_token_joins() {
    let manager = TestManager::init().await;
    let old = manager.token(false).await;
    assert_eq!(old, manager.token(false).await, "it can be asked for again");
    manager.join_with("alpha", &old).await.unwrap();
    let new = manager.token(true).await;
    assert_ne!(old, new);
    let join = |token: String| {
        let manager = &manager;
        async move { manager.join_with("beta", &token).await.map(|node| node.id) }
    };
    refused(join(old.clone()).await, Code::PermissionDenied, "not valid");
    refused(join("KH-1-short".into()).await, Code::PermissionDenied, "parts");
    let foreign = TestManager::init().await.token(false).await;
    refused(join(foreign).await, Code::PermissionDenied, "another cluster");
    let role = v1::TokenRole::Manager.into();
    let request = v1::JoinTokenRequest { role, rotate: false, ..Default::default() };
    let reply = manager.operator().await.join_token(request).await.unwrap().into_inner();
    assert_eq!(reply.address, manager.address());
    refused(join(reply.token).await, Code::PermissionDenied, "the token is for managers");
    join(new.clone()).await.unwrap();
    refused(
        manager.join_with("bad name", &new).await.map(|node| node.id),
        Code::InvalidArgument,
        "host name",
    );
    let nodes = manager.operator().await.list_nodes(v1::ListNodesRequest::default()).await.unwrap();
    let names: Vec<_> = nodes.into_inner().nodes.into_iter().map(|node| node.hostname).collect();
    assert_eq!(names.len(), 2);
    let shown = |role: &str, verb: &str| {
        let action = format!("cluster.join-token.{verb}");
        let lines = manager.audit_lines();
        lines.iter().filter(|l| l["action"] == *action && l["objects"][0] == role).count()
    };
    assert_eq!(
        (shown("worker", "show"), shown("manager", "show")),
        (2, 1),
        "each time that it was"
    );
    assert_eq!((shown("worker", "rotate"), shown("manager", "rotate")), (1, 0));
    let audit = format!("{:?}", manager.audit_lines());
    let secret = old.rsplit('-').next().unwrap();
    assert!(!audit.contains(secret), "no token in the audit");
    assert!(audit.contains("not valid"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_csr_decides_neither_role_nor_id() {
    let manager = TestManager::init().await;
    let live = manager.unauthenticated().await;
    let mut ca = CaClient::new(channel(&manager, &live).await);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::new(vec!["manager".to_owned()]).unwrap();
    params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, "keyhole-manager");
    let csr = params.serialize_request(&key).unwrap().der().to_vec();
    let token = manager.token(false).await;
    let request =
        v1::JoinRequest { token, csr: csr.into(), hostname: "eve".into(), ..Default::default() };
    let answer = ca.join(request).await.unwrap().into_inner();
    let leaf = keyhole_wire::tls::PeerIdentity::from_der(&answer.chain[0], 0).unwrap();
    assert_eq!((leaf.role, leaf.id), (keyhole_wire::tls::Role::Node, answer.id));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_is_shut_out_at_once() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    let node = manager.join("alpha").await;
    let idle = channel(&manager, &node.live).await;
    let mut stream = node.open(&manager, &[]).await;
    stream.next().await.unwrap();
    let remove = |force| v1::RemoveNodeRequest {
        successor: None,
        node: "alpha".into(),
        force,
        consent: None,
    };
    refused(operator.remove_node(remove(false)).await, Code::FailedPrecondition, "connected");
    operator.remove_node(remove(true)).await.unwrap();
    refused(stream.next().await, Code::PermissionDenied, "removed");
    let report = v1::ReportRequest::default();
    with_timeout("closing", async {
        loop {
            let mut client = DispatchClient::new(idle.clone());
            let status = client.report(report.clone()).await.unwrap_err();
            if status.code() != Code::PermissionDenied {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    let mut again = node.dispatch(&manager).await;
    refused(again.report(report).await, Code::PermissionDenied, "not a member");
    let (_, csr) = key_and_csr().unwrap();
    let mut ca = CaClient::new(channel(&manager, &node.live).await);
    let renewed = ca.renew(v1::RenewRequest { csr: csr.into() }).await;
    refused(renewed, Code::PermissionDenied, "not a member");
}

/// If the other managers cannot reach a new manager, it must not join. Otherwise the cluster would
/// have a member that counts as down.
#[tokio::test(flavor = "multi_thread")]
async fn a_manager_with_an_unreachable_address_cannot_join() {
    let manager = TestManager::init().await;
    let nobody = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let refused = manager.join_manager_at(&nobody.to_string()).await.map(|node| node.id);
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let message = refused.message();
    assert!(message.contains(&nobody.to_string()) && message.contains("--advertise"), "{message}");
    let members = manager.operator().await.list_managers(v1::ListRequest {}).await.unwrap();
    assert_eq!(members.into_inner().managers.len(), 1);
}

/// A removed manager learns nothing more, even from a stream that it opened before.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_managers_connections_are_closed() {
    let manager = TestManager::init().await;
    let node = manager.join("alpha").await;
    let _stream = node.open(&manager, &[]).await;
    let beta = manager.join_manager().await;
    let mut peer = PeerClient::new(channel(&manager, &beta.live).await);
    let request = v1::WatchSessionsRequest { nodes: vec![node.id.clone()], ..Default::default() };
    let mut updates = peer.watch_sessions(request).await.unwrap().into_inner();
    updates.message().await.unwrap().unwrap();
    manager.operator().await.remove_manager(object(&beta.id)).await.unwrap();
    with_timeout("its end", async { while let Ok(Some(_)) = updates.message().await {} }).await;
    let mut again = PeerClient::new(channel(&manager, &beta.live).await);
    let sessions = again.sessions(v1::SessionsRequest::default()).await;
    refused(sessions, Code::PermissionDenied, "removed");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_nodes_task_is_not_ended() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "db", b"one").await.unwrap();
    service(&mut operator, "web", &["db"], &[]).await;
    let alpha = manager.join("alpha").await;
    let beta = manager.join("beta").await;
    assert_eq!(alpha.claim(&manager, 1, "web").await.unwrap().rejected, "");
    let end = v1::EndTaskRequest { id: task(1), reason: "gone".into() };
    let stolen = beta.dispatch(&manager).await.end_task(end.clone()).await;
    refused(stolen, Code::FailedPrecondition, "another node");
    refused(beta.claim(&manager, 1, "web").await, Code::Aborted, "taken");
    beta.open(&manager, &[]).await.next().await.unwrap();
    let tasks = operator.service_tasks(object("web")).await.unwrap().into_inner().tasks;
    assert_eq!((tasks.len(), tasks[0].ended_at), (1, 0));
    alpha.dispatch(&manager).await.end_task(end).await.unwrap();
    let tasks = operator.service_tasks(object("web")).await.unwrap().into_inner().tasks;
    assert_eq!((tasks[0].state.as_str(), tasks[0].reason.as_str()), ("Complete", "gone"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_may_only_renew_and_the_managers_own_never_expires() {
    let manager = TestManager::init_with(Duration::from_secs(10)).await;
    let node = manager.join("alpha").await;
    let old = manager.unauthenticated().await;
    let before = channel(&manager, &node.live).await;
    let mut stream = node.open(&manager, &[]).await;
    stream.next().await.unwrap();
    let expiry = node.live.identity().unwrap().subject().not_after;
    let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    while now().as_secs() <= expiry {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    refused(stream.next().await, Code::Unauthenticated, "expired");
    assert_all_refused(every_dispatch_rpc(before).await, Code::Unauthenticated);
    // The manager's own certificate is still valid, because the manager has renewed it.
    let now_expired = channel(&manager, &node.live).await;
    assert_all_refused(every_dispatch_rpc(now_expired.clone()).await, Code::Unauthenticated);
    let (key, csr) = key_and_csr().unwrap();
    let request = v1::RenewRequest { csr: csr.into() };
    let answer = CaClient::new(now_expired).renew(request).await.unwrap().into_inner();
    assert_eq!(answer.id, node.id);
    let chain = answer.chain.iter().map(|der| der.to_vec()).collect();
    old.set_identity(Identity::new(chain, key).unwrap()).unwrap();
    assert_all_admitted(every_dispatch_rpc(channel(&manager, &old).await).await);
}
