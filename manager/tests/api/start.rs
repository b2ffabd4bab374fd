//! Tests of starting a manager. If something is missing or wrong, the error has one line. This line
//! names the problem and says how to fix it.

use std::time::Duration;

use keyhole_manager::app::{self, JoinManager, ManagerConfig};
use keyhole_manager::keys::Kek;
use keyhole_manager::store::{Store, StoreIdentity};

use crate::support::*;

async fn refusal(config: ManagerConfig) -> String {
    let error = with_timeout("starting", app::start(config)).await.unwrap_err().to_string();
    assert!(!error.contains('\n'), "{error:?}");
    error
}

#[track_caller]
fn assert_mentions(error: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(error.contains(fragment), "{error:?} has no {fragment:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_directory_is_initialised_only_when_asked_for() {
    let dir = tempfile::tempdir().unwrap();
    let config = ManagerConfig {
        listen: "127.0.0.1:0".into(),
        socket: dir.path().join("sock"),
        ..ManagerConfig::new(dir.path().join("data"))
    };
    assert_mentions(&refusal(config.clone()).await, &["data", "--init"]);
    std::fs::create_dir(&config.data_dir).unwrap();
    assert_mentions(&refusal(config.clone()).await, &["data", "--init"]);
    std::fs::write(config.data_dir.join("precious"), "x").unwrap();
    let init = ManagerConfig { init: true, ..config.clone() };
    assert_mentions(&refusal(init.clone()).await, &["not empty", "precious"]);
    std::fs::remove_file(config.data_dir.join("precious")).unwrap();
    // On an initialised directory, --init starts normally.
    for _ in 0..2 {
        let running = app::start(init.clone()).await.unwrap();
        running.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_managers_on_one_directory_and_a_taken_port_are_refused_by_name() {
    let manager = TestManager::init().await;
    let taken = manager.config();
    assert_mentions(&refusal(taken.clone()).await, &["data", "in use by another manager"]);
    let other_dir = ManagerConfig { data_dir: manager.path("other"), init: true, ..taken };
    let refused = refusal(other_dir.clone()).await;
    assert_mentions(&refused, &[&manager.address(), "in use", "--listen"]);
    assert!(!other_dir.data_dir.exists(), "nothing is made for one that can't start");
    let other_port = ManagerConfig { listen: "127.0.0.1:0".into(), ..other_dir };
    assert_mentions(&refusal(other_port).await, &["manager.sock", "another process", "--socket"]);
    let mut operator = manager.operator().await;
    create(&mut operator, "still", b"served").await.unwrap();
}

/// The manager was killed after it had completed a new store file, but before it renamed this file.
/// Somebody may have a copy of the file. So no later store may use the same key.
#[tokio::test(flavor = "multi_thread")]
async fn a_next_key_that_has_wrapped_a_store_is_not_used_for_another() {
    let mut manager = TestManager::init().await;
    let next = manager.path("data/kek.next");
    manager.stop().await;
    let key = Kek::create(&next).unwrap();
    manager.start(false).await;
    manager.stop().await;
    assert!(next.exists(), "it may be one that somebody brought, and was never used");
    let left = manager.path("left");
    std::fs::create_dir(&left).unwrap();
    let identity = StoreIdentity { cluster: "c".into(), manager: "m".into(), member: 1 };
    Store::create(&left, &identity, &key).unwrap();
    std::fs::rename(left.join("snapshot-1"), manager.path("data/snapshot-2.next")).unwrap();
    manager.start(false).await;
    assert!(!next.exists() && !manager.path("data/snapshot-2.next").exists());
}

/// The store is already under the next key, and the manager was killed during a later generation.
#[tokio::test(flavor = "multi_thread")]
async fn a_next_key_that_the_store_needs_is_kept() {
    let mut manager = TestManager::init().await;
    manager.stop().await;
    std::fs::rename(manager.path("data/kek"), manager.path("data/kek.next")).unwrap();
    std::fs::copy(manager.path("data/snapshot-1"), manager.path("data/snapshot-2.next")).unwrap();
    manager.start(false).await;
    assert!(manager.path("data/kek").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_key_file_and_options_out_of_range_are_refused_by_name() {
    let mut manager = TestManager::init().await;
    manager.stop().await;
    let config = manager.config();
    let kek = manager.path("data/kek");
    let kept = std::fs::read_to_string(&kek).unwrap();
    let other: String = format!("KH-KEK-1-{}\n", "5".repeat(64));
    std::fs::write(&kek, other).unwrap();
    assert_mentions(&refusal(config.clone()).await, &["kek", "snapshot-1", "--kek-file"]);
    std::fs::remove_file(&kek).unwrap();
    assert_mentions(&refusal(config.clone()).await, &["data/kek"]);
    std::fs::write(&kek, kept).unwrap();
    assert_mentions(&refusal(config.clone()).await, &["kek", "chmod 600"]);
    let join = Some(JoinManager { address: "x:1".into(), token_file: "no/token".into() });
    let fresh = ManagerConfig { join, data_dir: manager.path("fresh"), ..config.clone() };
    assert_mentions(&refusal(fresh).await, &["--token-file", "no/token"]);
    let short = ManagerConfig { cert_expiry: Duration::from_secs(9), ..config.clone() };
    assert_mentions(&refusal(short).await, &["--cert-expiry", "9 s"]);
    let nonsense = ManagerConfig { listen: "nonsense".into(), ..config.clone() };
    assert_mentions(&refusal(nonsense).await, &["nonsense", "--listen"]);
    let file = ManagerConfig { data_dir: kek, ..config };
    assert_mentions(&refusal(file).await, &["data directory", "kek"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_stops_leaves_no_socket_and_frees_its_port_and_directory() {
    let mut manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "db", b"one").await.unwrap();
    let node = manager.join("alpha").await;
    let mut stream = node.open(&manager, &[]).await;
    stream.next().await.unwrap();
    manager.stop().await;
    assert!(!manager.path("run/manager.sock").exists());
    stream.next().await.unwrap_err();
    manager.start(false).await;
    node.open(&manager, &[]).await.next().await.unwrap();
}
