//! Tests with real sockets on the loopback interface. They check which handshakes succeed, and what
//! each side learns about the other side.

mod harness;

use std::time::Duration;

use harness::{ID, OTHER_ID, Server, TestCa, call, day, now};
use rustls::pki_types::ServerName;
use rustls::{NamedGroup, ProtocolVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_stream::StreamExt;

use super::*;
use crate::http2::never_sent;

fn live(ca: &TestCa, role: Role, id: &str) -> LiveTls {
    LiveTls::new(Some(ca.identity(role, id)), vec![ca.der()]).unwrap()
}

#[tokio::test]
async fn both_ends_know_each_other_and_share_an_exporter() {
    let ca = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let (channel, exporter) =
        connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap();
    let seen = call(&channel, "Who").await.unwrap();
    let hex: String = exporter.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(seen, format!("node {OTHER_ID} expired=false {hex}"));
    let (_, second) = connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap();
    assert_ne!(exporter, second);
}

#[tokio::test]
async fn client_without_a_certificate_is_accepted_as_anonymous() {
    let ca = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let anonymous = LiveTls::new(None, vec![ca.der()]).unwrap();
    let (channel, _) = connect(&server.addr, &anonymous).await.unwrap();
    assert!(call(&channel, "Who").await.unwrap().starts_with("nobody "));
}

#[tokio::test]
async fn an_unpinned_call_reaches_a_manager_of_any_ca() {
    let server = Server::start(live(&TestCa::new(), Role::Manager, ID)).await;
    let channel = connect_unverified(&server.addr).await.unwrap();
    assert!(call(&channel, "Who").await.unwrap().starts_with("nobody "));
}

#[tokio::test]
async fn the_connection_is_tls_1_3_with_hybrid_key_exchange_and_http_2() {
    let ca = TestCa::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let server = live(&ca, Role::Manager, ID);
    let mut accepted = incoming(listener, server, ServerLimits::default, Connections::new());
    let tcp = TcpStream::connect(addr).await.unwrap();
    let config = live(&ca, Role::Node, OTHER_ID).client_config();
    let name = ServerName::try_from("manager").unwrap();
    let client = TlsConnector::from(config).connect(name, tcp).await.unwrap();
    let conn = accepted.next().await.unwrap().unwrap();
    let group = conn.tls().negotiated_key_exchange_group().unwrap().name();
    assert_eq!(group, NamedGroup::X25519MLKEM768);
    assert_eq!(conn.tls().protocol_version(), Some(ProtocolVersion::TLSv1_3));
    assert_eq!(client.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
}

#[tokio::test]
async fn tls_1_2_is_refused() {
    let server = Server::start(live(&TestCa::new(), Role::Manager, ID)).await;
    let mut tcp = TcpStream::connect(&server.addr).await.unwrap();
    tcp.write_all(&harness::tls_1_2_client_hello()).await.unwrap();
    let mut answer = Vec::new();
    tcp.read_to_end(&mut answer).await.unwrap();
    // The server sends an alert (21). It is fatal (2), and its reason is `protocol_version` (70).
    assert_eq!((answer[0], &answer[5..]), (21, &[2, 70][..]));
}

#[tokio::test]
async fn another_ca_is_refused_on_both_sides() {
    let ca = TestCa::new();
    let foreign = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let error = connect(&server.addr, &live(&foreign, Role::Node, OTHER_ID)).await.unwrap_err();
    assert!(matches!(error, ConnectError::UnknownIssuer { .. }), "{error}");

    let identity = foreign.identity(Role::Node, OTHER_ID);
    let intruder = LiveTls::new(Some(identity), vec![ca.der()]).unwrap();
    let error = connect(&server.addr, &intruder).await.unwrap_err();
    assert!(matches!(error, ConnectError::OwnCertificate { .. }), "{error}");
    assert!(error.to_string().contains("joined to another cluster"), "{error}");
}

#[tokio::test]
async fn only_a_manager_certificate_serves() {
    let ca = TestCa::new();
    for role in [Role::Node, Role::Operator] {
        let server = Server::start(live(&ca, role, ID)).await;
        let error = connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap_err();
        assert!(matches!(error, ConnectError::NotAManager { .. }), "{error}");
    }
}

#[tokio::test]
async fn identity_and_roots_change_without_a_restart() {
    let old = TestCa::new();
    let new = TestCa::new();
    let server_tls = live(&old, Role::Manager, ID);
    let server = Server::start(server_tls.clone()).await;
    let node = live(&old, Role::Node, OTHER_ID);
    let (before, _) = connect(&server.addr, &node).await.unwrap();

    server_tls.set_roots(vec![old.der(), new.der()]).unwrap();
    server_tls.set_identity(new.identity(Role::Manager, ID)).unwrap();
    let error = connect(&server.addr, &node).await.unwrap_err();
    assert!(matches!(error, ConnectError::UnknownIssuer { .. }), "{error}");
    assert!(call(&before, "Who").await.unwrap().starts_with("node "), "it was alive before");

    node.set_roots(vec![old.der(), new.der()]).unwrap();
    let (after, _) = connect(&server.addr, &node).await.unwrap();
    assert!(call(&after, "Who").await.unwrap().starts_with("node "));

    server_tls.set_roots(vec![new.der()]).unwrap();
    let error = connect(&server.addr, &node).await.unwrap_err();
    assert!(matches!(error, ConnectError::OwnCertificate { .. }), "{error}");
    node.set_identity(new.identity(Role::Node, OTHER_ID)).unwrap();
    connect(&server.addr, &node).await.unwrap();
}

/// The key of a previous root CA must not be enough to forge a certificate of the current root CA.
#[tokio::test]
async fn leaf_must_be_signed_by_the_root_in_its_authority_key_id() {
    let old = TestCa::new();
    let new = TestCa::new();
    let unknown = TestCa::new();
    let server_tls = live(&old, Role::Manager, ID);
    server_tls.set_roots(vec![old.der(), new.der()]).unwrap();
    let server = Server::start(server_tls.clone()).await;
    let node = |ca: &TestCa| {
        let identity = ca.identity(Role::Node, OTHER_ID);
        LiveTls::new(Some(identity), vec![old.der()]).unwrap()
    };
    let error = connect(&server.addr, &node(&old.posing_as(&new))).await.unwrap_err();
    assert!(matches!(error, ConnectError::OwnCertificate { .. }), "{error}");
    let mut channels = Vec::new();
    for ca in [&old, &old.posing_as(&unknown), &new] {
        let (channel, _) = connect(&server.addr, &node(ca)).await.unwrap();
        assert!(call(&channel, "Who").await.unwrap().starts_with("node "));
        channels.push(channel);
    }
    assert_eq!(server.connections.untrusted(&server_tls).close(), 0);
    server_tls.set_roots(vec![new.der()]).unwrap();
    assert_eq!(server.connections.untrusted(&server_tls).close(), 2);
    for ended in &channels[..2] {
        call(ended, "Who").await.unwrap_err();
    }
    call(&channels[2], "Who").await.unwrap();
}

/// A certificate may name a root CA that the manager does not know yet. The certificate is verified
/// again when the manager gets that CA.
#[tokio::test]
async fn leaf_is_verified_again_when_its_claimed_root_becomes_trusted() {
    let old = TestCa::new();
    let new = TestCa::new();
    let server_tls = live(&old, Role::Manager, ID);
    let server = Server::start(server_tls.clone()).await;
    let (channel, _) =
        connect(&server.addr, &live(&old.posing_as(&new), Role::Node, OTHER_ID)).await.unwrap();
    call(&channel, "Who").await.unwrap();
    server_tls.set_roots(vec![new.der(), old.der()]).unwrap();
    assert_eq!(server.connections.untrusted(&server_tls).close(), 1);
}

/// A caller with a certificate of a forgotten root CA is told that its certificate is revoked. A
/// caller with a certificate of an unknown CA gets another error.
#[tokio::test]
async fn a_leaf_of_a_forgotten_root_gets_a_clear_error() {
    let old = TestCa::new();
    let new = TestCa::new();
    let unknown = TestCa::new();
    let server_tls = live(&new, Role::Manager, ID);
    let server = Server::start(server_tls.clone()).await;
    let connect_error = async |ca: &TestCa| {
        let node = LiveTls::new(Some(ca.identity(Role::Node, OTHER_ID)), vec![new.der()]).unwrap();
        connect(&server.addr, &node).await.unwrap_err()
    };
    assert!(matches!(connect_error(&old).await, ConnectError::OwnCertificate { .. }));
    server_tls.set_retired_roots(vec![old.der()]).unwrap();
    assert!(matches!(connect_error(&old).await, ConnectError::RetiredCa { .. }));
    assert!(matches!(connect_error(&unknown).await, ConnectError::OwnCertificate { .. }));
    server_tls.set_roots(vec![new.der()]).unwrap();
    assert!(matches!(connect_error(&old).await, ConnectError::RetiredCa { .. }), "that stays");
    server_tls.set_roots(vec![new.der(), old.der()]).unwrap();
    connect(&server.addr, &live(&new, Role::Node, OTHER_ID)).await.unwrap();
    let again = LiveTls::new(Some(old.identity(Role::Node, OTHER_ID)), vec![new.der()]).unwrap();
    connect(&server.addr, &again).await.expect("it is trusted again");
}

/// A root CA may be distrusted during a handshake. The connection must then be rejected, although
/// the CA was trusted when the handshake started.
#[tokio::test]
async fn root_removed_during_a_handshake_rejects_the_connection() {
    let old = TestCa::new();
    let new = TestCa::new();
    let server_tls = live(&old, Role::Manager, ID);
    let server = Server::start(server_tls.clone()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let node = live(&old, Role::Node, OTHER_ID);
    let calling = tokio::spawn(async move {
        let (channel, _) = connect(&address, &node).await.map_err(|error| error.to_string())?;
        call(&channel, "Who").await.map_err(|status| status.to_string())
    });
    let (mut client, _) = listener.accept().await.unwrap();
    let mut manager = TcpStream::connect(&server.addr).await.unwrap();
    // Pass the client's first message on to the server, but hold back the server's answer. So the
    // handshake stands still while the trusted root CAs change.
    let mut bytes = [0; 16 << 10];
    let hello = client.read(&mut bytes).await.unwrap();
    manager.write_all(&bytes[..hello]).await.unwrap();
    let answer = manager.read(&mut bytes).await.unwrap();
    server_tls.set_roots(vec![new.der()]).unwrap();
    assert_eq!(server.connections.untrusted(&server_tls).close(), 0);
    client.write_all(&bytes[..answer]).await.unwrap();
    let relaying = tokio::spawn(async move {
        let _ = tokio::io::copy_bidirectional(&mut client, &mut manager).await;
    });
    timeout(Duration::from_secs(10), calling).await.unwrap().unwrap().unwrap_err();
    relaying.abort();
    assert_eq!(server.connections.count(), 0);
}

#[tokio::test]
async fn client_within_the_grace_period_is_accepted_and_marked_expired() {
    let ca = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let node = |from, to| {
        let identity = ca.identity_valid(Role::Node, OTHER_ID, from, to);
        LiveTls::new(Some(identity), vec![ca.der()]).unwrap()
    };
    for (from, to) in [
        (now() - 60 * day(), now() - 10),
        (now() - 60 * day(), now() - 29 * day()),
        // This certificate was issued while the CA's clock was ahead.
        (now() + 4 * day(), now() + 5 * day()),
    ] {
        let (channel, _) = connect(&server.addr, &node(from, to)).await.unwrap();
        let seen = call(&channel, "Who").await.unwrap();
        assert!(seen.starts_with(&format!("node {OTHER_ID} expired=true ")), "{seen}");
    }
    for (from, to) in [
        (now() - 60 * day(), now() - 30 * day()),
        (now() - 60 * day(), now() - 31 * day()),
        (now() + 31 * day(), now() + 32 * day()),
    ] {
        let error = connect(&server.addr, &node(from, to)).await.unwrap_err();
        assert!(matches!(error, ConnectError::OwnCertificate { .. }), "{error}");
        assert!(error.to_string().contains("check the clocks"), "{error}");
    }
}

#[tokio::test]
async fn grace_period_waives_only_expiry() {
    let ca = TestCa::new();
    let foreign = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let from = now() - 60 * day();
    let to = now() - day();
    let identity = foreign.identity_valid(Role::Node, OTHER_ID, from, to);
    let tls = LiveTls::new(Some(identity), vec![ca.der()]).unwrap();
    let error = connect(&server.addr, &tls).await.unwrap_err();
    assert!(matches!(error, ConnectError::OwnCertificate { .. }), "{error}");

    let wrong_usage = ca.identity_with(Role::Node, OTHER_ID, from, to, |params| {
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::CodeSigning];
    });
    let tls = LiveTls::new(Some(wrong_usage), vec![ca.der()]).unwrap();
    let error = connect(&server.addr, &tls).await.unwrap_err();
    assert!(matches!(error, ConnectError::OwnCertificate { .. }), "{error}");
}

#[tokio::test]
async fn manager_outside_its_validity_is_rejected_with_a_clock_hint() {
    let ca = TestCa::new();
    let spans = [
        (now() - 2 * day(), now() - 10, "expired"),
        (now() + day(), now() + 2 * day(), "not valid yet"),
    ];
    for (from, to, state) in spans {
        let identity = ca.identity_valid(Role::Manager, ID, from, to);
        let tls = LiveTls::new(Some(identity), vec![ca.der()]).unwrap();
        let server = Server::start(tls).await;
        let error = connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap_err();
        assert!(matches!(error, ConnectError::Clock { .. }), "{error}");
        assert!(error.to_string().contains(state), "{error}");
        assert!(error.to_string().contains(&server.addr), "{error}");
    }
}

#[tokio::test]
async fn closing_a_peer_aborts_only_its_calls() {
    let ca = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let node = live(&ca, Role::Node, OTHER_ID);
    let (revoked, _) = connect(&server.addr, &node).await.unwrap();
    let (idle, _) = connect(&server.addr, &node).await.unwrap();
    let (kept, _) = connect(&server.addr, &live(&ca, Role::Operator, ID)).await.unwrap();
    assert_eq!(server.connections.count(), 3);
    let hanging = tokio::spawn({
        let revoked = revoked.clone();
        async move { call(&revoked, "Hang").await }
    });
    server.hung.notified().await;

    let is_member = |id: &str| id == OTHER_ID;
    assert_eq!(server.connections.for_removed_peers(Role::Node, is_member).close(), 0);
    assert_eq!(server.connections.for_removed_peers(Role::Manager, |_| false).close(), 0);
    assert_eq!(server.connections.for_peer(OTHER_ID).close(), 2);
    // The calls end at once. A keepalive timeout would take longer than these 3 s.
    timeout(Duration::from_secs(3), hanging).await.unwrap().unwrap().unwrap_err();
    call(&idle, "Who").await.unwrap_err();
    assert!(call(&kept, "Who").await.unwrap().starts_with("operator "));
    assert_eq!(server.connections.count(), 1);
    assert_eq!(server.connections.for_removed_peers(Role::Operator, is_member).close(), 1);
    call(&kept, "Who").await.unwrap_err();
}

#[tokio::test]
async fn closing_a_selection_spares_later_connections() {
    let ca = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let node = live(&ca, Role::Node, OTHER_ID);
    let (before, _) = connect(&server.addr, &node).await.unwrap();
    call(&before, "Who").await.unwrap();
    let chosen = server.connections.for_peer(OTHER_ID);
    let (since, _) = connect(&server.addr, &node).await.unwrap();
    assert_eq!(chosen.close(), 1);
    call(&before, "Who").await.unwrap_err();
    call(&since, "Who").await.unwrap();
}

#[tokio::test]
async fn a_channel_never_reconnects() {
    let ca = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let (channel, _) = connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap();
    assert_eq!(server.connections.close_all(), 1);
    for _ in 0..3 {
        call(&channel, "Who").await.unwrap_err();
    }
    assert_eq!(server.connections.count(), 0);
}

/// If a call was running when its connection ended, the call may have been executed. A later call
/// on the ended connection was certainly not executed.
#[tokio::test]
async fn unsent_call_is_distinguished_from_a_lost_one() {
    let ca = TestCa::new();
    let server = Server::start(live(&ca, Role::Manager, ID)).await;
    let (channel, _) = connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap();
    let hanging = tokio::spawn({
        let channel = channel.clone();
        async move { call(&channel, "Hang").await }
    });
    server.hung.notified().await;
    assert_eq!(server.connections.close_all(), 1);
    let lost = hanging.await.unwrap().unwrap_err();
    assert!(!never_sent(&lost), "{lost:?}");
    let late = call(&channel, "Who").await.unwrap_err();
    assert!(never_sent(&late), "{late:?}");
}

#[tokio::test]
async fn idle_handshake_times_out() {
    let ca = TestCa::new();
    let limits =
        ServerLimits { handshake_timeout: Duration::from_millis(100), ..ServerLimits::default() };
    let server = Server::start_with(live(&ca, Role::Manager, ID), limits).await;
    let mut silent = TcpStream::connect(&server.addr).await.unwrap();
    assert_eq!(silent.read(&mut [0; 1]).await.unwrap(), 0);
}

#[tokio::test]
async fn idle_clients_cannot_block_others() {
    let ca = TestCa::new();
    let handshake_timeout = Duration::from_secs(3600);
    let limits = ServerLimits { handshake_timeout, max_handshakes: 2, max_unauthenticated: 2 };
    let server = Server::start_with(live(&ca, Role::Manager, ID), limits).await;
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(TcpStream::connect(&server.addr).await.unwrap());
    }
    let (node, _) = connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap();
    for gone in &mut silent[..2] {
        assert_eq!(gone.read(&mut [0; 1]).await.unwrap(), 0, "the oldest made room");
    }
    let nobody = LiveTls::new(None, vec![ca.der()]).unwrap();
    let mut unauthenticated = Vec::new();
    for _ in 0..3 {
        let (channel, _) = connect(&server.addr, &nobody).await.unwrap();
        call(&channel, "Who").await.unwrap();
        unauthenticated.push(channel);
    }
    call(&unauthenticated[0], "Who").await.unwrap_err();
    for survivor in [&unauthenticated[1], &unauthenticated[2], &node] {
        call(survivor, "Who").await.unwrap();
    }
}

#[tokio::test]
async fn managers_and_operators_overtake_a_crowd_of_nodes() {
    const NODES: usize = 60;
    let ca = TestCa::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let server = live(&ca, Role::Manager, ID);
    let accepted = incoming(listener, server, ServerLimits::default, Connections::new());
    let roles = [Role::Node; NODES].into_iter().chain([Role::Manager, Role::Operator]);
    let _clients = Vec::from_iter(roles.map(|role| {
        let connector = TlsConnector::from(live(&ca, role, OTHER_ID).client_config());
        tokio::spawn(async move {
            let tcp = TcpStream::connect(addr).await.unwrap();
            connector.connect(ServerName::try_from("manager").unwrap(), tcp).await.unwrap()
        })
    }));

    let role =
        |conn: std::io::Result<TlsConn>| conn.unwrap().info().identity.as_ref().unwrap().role;
    let order: Vec<Role> = accepted.map(role).take(NODES + 2).collect().await;
    assert!(order[NODES / 2..].iter().all(|role| *role == Role::Node), "{order:?}");
}

#[tokio::test]
async fn non_manager_endpoints_give_specific_errors() {
    let ca = TestCa::new();
    let node = live(&ca, Role::Node, OTHER_ID);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let web_server = tokio::spawn(async move {
        let (mut tcp, _) = listener.accept().await.unwrap();
        assert!(tcp.read(&mut [0; 100]).await.unwrap() > 0);
        tcp.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        listener.accept().await.unwrap();
    });
    let error = connect(&addr, &node).await.unwrap_err();
    assert!(matches!(error, ConnectError::NotTls { .. }), "{error}");
    let error = connect(&addr, &node).await.unwrap_err();
    assert!(matches!(error, ConnectError::Closed { .. }), "{error}");
    web_server.await.unwrap();
    let error = connect(&addr, &node).await.unwrap_err();
    assert!(matches!(error, ConnectError::Refused { .. }), "{error}");
    for bad in ["127.0.0.1", "no such host:1", ""] {
        let error = connect(bad, &node).await.unwrap_err();
        assert!(matches!(error, ConnectError::Address { .. }), "{bad}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_manager_that_never_answers_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let error = connect(&addr, &live(&TestCa::new(), Role::Node, ID)).await.unwrap_err();
    assert!(matches!(error, ConnectError::TimedOut { .. }), "{error}");
}

#[tokio::test]
async fn without_a_certificate_nothing_is_served() {
    let ca = TestCa::new();
    let tls = LiveTls::new(None, vec![ca.der()]).unwrap();
    assert!(matches!(tls.server_config(), Err(TlsError::NoIdentity)));
    let server = Server::start(tls.clone()).await;
    connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap_err();
    tls.set_identity(ca.identity(Role::Manager, ID)).unwrap();
    connect(&server.addr, &live(&ca, Role::Node, OTHER_ID)).await.unwrap();
}

#[test]
fn an_unusable_root_is_an_error_and_changes_nothing() {
    let ca = TestCa::new();
    assert!(matches!(LiveTls::new(None, vec![]), Err(TlsError::NoRoots)));
    let tls = live(&ca, Role::Manager, ID);
    let error = tls.set_roots(vec![ca.der(), b"rubbish".to_vec()]).unwrap_err();
    assert!(matches!(error, TlsError::BadRoot { index: 1, .. }), "{error}");
    assert!(error.to_string().contains("certificate 2"), "{error}");
    assert_eq!(tls.roots(), vec![ca.der()]);
}

#[test]
fn mismatched_key_is_rejected() {
    let ca = TestCa::new();
    let one = ca.identity(Role::Node, ID);
    let other = ca.identity(Role::Node, ID);
    let chain = || one.chain().map(<[u8]>::to_vec).collect::<Vec<_>>();
    let key = |identity: &Identity| {
        keyhole_secmem::SecretBytes::copy_and_wipe(&mut identity.key().as_slice().to_vec()).unwrap()
    };
    assert!(Identity::new(chain(), key(&one)).is_ok());
    assert!(matches!(Identity::new(chain(), key(&other)), Err(IdentityError::Key(_))));
    assert!(matches!(Identity::new(vec![], key(&one)), Err(IdentityError::NoCertificate)));
    assert!(!format!("{one:?}").replace("public_key", "").contains("key"));
}
