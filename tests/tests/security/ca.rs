//! The root CA is replaced while everything runs (guarantee G26, docs/operate/keys.md). Tasks read
//! continuously, and in the end nobody trusts the previous CA.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_tests::fake_node::FakeNode;
use keyhole_tests::{Clock, Cluster, Node, NodeOptions, Probe, TestEnv, free_address, wait};
use keyhole_wire::tls::certificate::ca_params;
use keyhole_wire::tls::{CERTIFICATE_GRACE_PERIOD, LiveTls, connect};
use prost::Message;
use rustix::process::Signal;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(future)
}

/// The root CAs that a node trusts.
fn roots(node: &Node) -> Vec<Vec<u8>> {
    let bytes = fs::read(node.data().join("identity")).expect("it has joined");
    let identity = v1::NodeIdentity::decode(&*bytes).expect("it is one");
    identity.roots.iter().map(|root| root.to_vec()).collect()
}

fn succession(via: &Cluster) -> String {
    via.ok(["cluster", "status", "-f", "{{.CANumber}} {{.FormerCertificates}} {{.FormerCAUntil}}"])
}

fn wait_for_succession(via: &Cluster, wanted: &str) {
    wait::until(wanted, || match succession(via) {
        now if now.trim_end() == wanted => Ok(()),
        now => Err(now),
    });
}

/// Starts three managers. Their certificates last only 60 s, so that they are renewed soon.
fn three_managers() -> Vec<Cluster> {
    prepared(Cluster::start_many(3))
}

fn prepared(managers: Vec<Cluster>) -> Vec<Cluster> {
    managers[0].ok(["cluster", "update", "--cert-expiry", "60s"]);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"v");
    managers[0].ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    managers
}

/// G26: tasks can read continuously while the root CA is replaced. In the end, all managers and
/// nodes trust only the new CA, and old join tokens are refused.
#[test]
#[ignore = "needs root"]
fn ca_rotation_does_not_disturb_reading_tasks() {
    let mut managers = three_managers();
    let nodes = [managers[0].node(), managers[1].node()];
    let tasks = nodes.each_ref().map(|node| node.task("web"));
    let before = managers[0].ok(["cluster", "ca"]);
    let token = managers[0].node_token();
    assert!(before.starts_with("-----BEGIN CERTIFICATE-----\n"), "{before}");
    let former = roots(&nodes[0]);
    with_readers(tasks.into_iter().zip(&nodes), || {
        assert_eq!(managers[1].ok(["cluster", "ca", "--rotate", "--wait"]), "root CA 1\n");
    });
    assert_eq!(succession(&managers[2]), "1 0 \n");
    assert_ne!(managers[2].ok(["cluster", "ca"]), before);
    for node in &nodes {
        let now = roots(node);
        assert!(now.len() == 1 && now != former, "it trusts the new one alone");
    }
    let refused = block_on(FakeNode::join(managers[0].address(), &token, "late"));
    assert!(refused.unwrap_err().to_string().contains("root is not the token's"));
    // All managers have everything that they need from the new CA. After a restart they find each
    // other, elect a leader, and accept new nodes and managers.
    managers.iter_mut().for_each(|manager| manager.restart(Signal::KILL));
    let other = managers[2].node();
    assert_eq!(other.task("web").text(other.path("pw")).as_deref(), Ok("v"));
    let fourth = managers[1].join();
    fourth.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"w");
    // The root CA can be replaced again.
    assert_eq!(fourth.ok(["cluster", "ca", "--rotate", "--wait"]), "root CA 2\n");
}

/// Lets the tasks read their files on their nodes while `work` runs.
fn with_readers<'a>(tasks: impl Iterator<Item = (Probe, &'a Node)>, work: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let read = |(task, node): (Probe, &'a Node)| {
            let path = node.path("pw");
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    assert_eq!(task.text(&path).as_deref(), Ok("v"));
                    wait::pause();
                }
            })
        };
        let readers: Vec<_> = tasks.map(read).collect();
        // Stop the readers even if `work` panics. Otherwise the scope would wait for them forever.
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        stop.store(true, Ordering::Relaxed);
        worked.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        readers.into_iter().for_each(|reader| reader.join().expect("the task reads on"));
    });
}

/// Creates a root CA with openssl, as an organisation may do. Returns the files of its certificate
/// and its key.
fn create_external_root(via: &Cluster, key: &str) -> [String; 2] {
    let files = ["ca.pem", "ca.key"].map(|name| via.test_env().dir().join(name));
    let [certificate, secret] = files.map(|file| file.display().to_string());
    let made = Command::new("openssl")
        .args(["req", "-x509", "-newkey", key, "-nodes", "-days", "3650"])
        .args([
            "-subj",
            "/C=CH/O=Example/CN=Example Root",
            "-keyout",
            &secret,
            "-out",
            &certificate,
        ])
        .output()
        .expect("openssl is installed (scripts/install-needs)");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    [certificate, secret]
}

/// G26 with a root CA that an administrator provides. After that, the cluster replaces it with a CA
/// of its own.
#[test]
#[ignore = "needs root"]
fn rotation_to_an_external_root_ca_does_not_disturb_reading_tasks() {
    let managers = three_managers();
    let nodes = [managers[0].node(), managers[1].node()];
    let tasks = nodes.each_ref().map(|node| node.task("web"));
    let [certificate, key] = create_external_root(&managers[0], "ed25519");
    let bring =
        |key| ["cluster", "ca", "--rotate", "--wait", "--ca-cert", &certificate, "--ca-key", key];
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).expect("our file");
    assert!(managers[1].refused(bring(&key)).contains("chmod 600"));
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("our file");
    with_readers(tasks.into_iter().zip(&nodes), || {
        assert_eq!(managers[1].ok(bring(&key)), "root CA 1\n");
    });
    let brought = fs::read_to_string(&certificate).expect("our file");
    assert_eq!(managers[2].ok(["cluster", "ca"]), brought);
    let der = pem::parse(&brought).expect("it is PEM").into_contents();
    assert!(nodes.iter().all(|node| roots(node) == [der.clone()]), "they trust it alone");
    let known = managers[0].refused_with(bring("-"), &fs::read(&key).expect("our file"));
    assert!(known.contains("the cluster already trusts a root CA with this key"), "{known}");
    // New managers and nodes recognise the root CA by the join token.
    let fourth = managers[2].join();
    let other = fourth.node();
    let task = other.task("web");
    assert_eq!(task.text(other.path("pw")).as_deref(), Ok("v"));
    let tasks = nodes.each_ref().map(|node| node.task("web"));
    with_readers(tasks.into_iter().zip(&nodes), || {
        assert_eq!(fourth.ok(["cluster", "ca", "--rotate", "--wait"]), "root CA 2\n");
    });
    assert_ne!(managers[2].ok(["cluster", "ca"]), brought);
    fourth.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"w");
    assert_eq!(task.text(other.path("pw")).as_deref(), Ok("w"));
}

/// G26: if the root CA expires soon, the cluster replaces it with a new CA of its own. It has to do
/// this while the old CA can still sign the new CA.
#[test]
#[ignore = "needs root"]
fn the_leader_rotates_a_root_ca_that_expires_soon() {
    let test_env = Arc::new(TestEnv::new());
    let clock = Clock::new(test_env.dir().join("clock"));
    let env = clock.environment_with_timers();
    let first = Cluster::start_with_vars(test_env, &[], env.clone());
    let others = [first.join(), first.join()];
    let managers = prepared(std::iter::once(first).chain(others).collect());
    managers[0].ok(["cluster", "update", "--cert-expiry", "10s"]);
    let node = managers[0].node_with(NodeOptions { env, ..NodeOptions::default() });
    let task = node.task("web");
    let [certificate, key] =
        ["ca.pem", "ca.key"].map(|name| managers[0].test_env().dir().join(name));
    // The CA expires soon, but just late enough for the managers to accept it.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
    let until = now + CERTIFICATE_GRACE_PERIOD.as_secs() + 10 + 6;
    let pair = rcgen::KeyPair::generate();
    let id = managers[0].ok(["cluster", "status", "-f", "{{.ID}}"]);
    let pair = pair.expect("a key");
    let params = ca_params(&id.trim().parse().expect("its id"), now - 60, until);
    let root = params.expect("a root's").self_signed(&pair).expect("a certificate");
    fs::write(&certificate, root.pem()).expect("our file");
    fs::write(&key, pair.serialize_pem()).expect("our file");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("our file");
    let [certificate, key] = [certificate, key].map(|file| file.display().to_string());
    with_readers(std::iter::once((task, &node)), || {
        let bring = ["cluster", "ca", "--rotate", "--ca-cert", &certificate, "--ca-key", &key];
        assert_eq!(managers[1].ok(bring), "root CA 1\n");
        // The leader replaces the CA when the clock has demanded this for an hour. A manager that
        // becomes the leader meanwhile may have missed some of these hours, and needs more of them.
        let mut hours = 0;
        let mut last = Instant::now();
        wait::until_within(Duration::from_secs(60), "a root CA of the cluster's own", || {
            if (hours < 3 || last.elapsed() > Duration::from_secs(5))
                && managers[2].keyhole_with(["secret", "rotate", "pw", "-"], b"v").code == 0
            {
                hours += 1;
                clock.set_seconds(hours * 3700);
                last = Instant::now();
            }
            match succession(&managers[2]) {
                now if now == "2 0 \n" => Ok(()),
                now => Err(now),
            }
        });
    });
    assert_eq!(roots(&node).len(), 1);
    managers[2].ok_with(["secret", "rotate", "--wait", "pw", "-"], b"w");
}

/// G26: while a node or manager is offline, the cluster still trusts the previous CA. `cluster
/// status` counts the certificates of that CA. When the node or manager is started again, it gets a
/// new certificate by itself.
#[test]
#[ignore = "needs root"]
fn an_offline_node_reconnects_with_a_certificate_of_the_former_ca() {
    let mut managers = three_managers();
    let mut off = managers[0].node();
    let stays = managers[0].node();
    let task = stays.task("web");
    off.stop(Signal::TERM);
    managers[2].stop(Signal::TERM);
    managers[0].ok(["cluster", "ca", "--rotate"]);
    wait::until("the others to have new certificates", || match succession(&managers[0]) {
        now if now.starts_with("1 2 2") => Ok(()),
        now => Err(now),
    });
    managers[2].resume();
    wait::until("the manager to have one", || match succession(&managers[0]) {
        now if now.starts_with("1 1 2") => Ok(()),
        now => Err(now),
    });
    off.resume();
    wait_for_succession(&managers[2], "1 0");
    assert_eq!(task.text(stays.path("pw")).as_deref(), Ok("v"));
    let here = off.task("web");
    assert_eq!(here.text(off.path("pw")).as_deref(), Ok("v"));
}

/// G26: a new manager does not issue its first certificate itself. It must still send the cross
/// certificates, or replacing all managers would lock out the nodes that have not renewed yet.
#[test]
#[ignore = "needs root"]
fn a_node_of_the_former_ca_trusts_a_manager_that_joined_after_the_rotation() {
    let first = Cluster::start();
    let node = block_on(FakeNode::join(first.address(), &first.node_token(), "slow")).unwrap();
    first.ok(["cluster", "ca", "--rotate"]);

    let second = first.join();

    let tls = LiveTls::new(None, node.roots()).unwrap();
    block_on(connect(&second.address().to_string(), &tls)).expect("the chain leads to the old CA");
}

/// G16: if the clock is wrong for a moment, the cluster neither stops trusting the previous root CA
/// nor replaces the current one. Otherwise, machines that were offline could not come back.
#[test]
#[ignore = "needs root"]
fn a_brief_clock_jump_locks_nobody_out() {
    let test_env = Arc::new(TestEnv::new());
    let clock = Clock::new(test_env.dir().join("clock"));
    let mut manager = Cluster::start_with_vars(test_env, &[], clock.environment());
    manager.ok_with(["secret", "create", "pw", "-"], b"v");
    manager.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let mut off = manager.node();
    off.stop(Signal::TERM);
    manager.ok(["cluster", "ca", "--rotate"]);
    wait::until("the manager to have a new certificate", || match succession(&manager) {
        now if now.starts_with("1 1 2") => Ok(()),
        now => Err(now),
    });
    let mut trusts = |roots: &str| {
        wait::until(roots, || {
            // The manager looks for work on the root CA after each change.
            manager.ok_with(["secret", "rotate", "pw", "-"], b"v");
            let log = manager.manager().log();
            let mut lines =
                log.lines().filter(|line| line.contains("trusted root CAs has changed"));
            match lines.next_back() {
                Some(line) if line.contains(roots) => Ok(()),
                _ => Err(log),
            }
        });
    };
    // First the previous CA has reached its time limit, and then the current one has expired.
    for days in [31, 21 * 366] {
        clock.set_days(days);
        trusts("count=1");
        clock.set_days(0);
        trusts("count=2");
    }
    assert!(succession(&manager).starts_with("1 1 2"), "{}", succession(&manager));
    off.resume();
    assert_eq!(off.task("web").text(off.path("pw")).as_deref(), Ok("v"));
}

/// G26: a node can miss six new root CAs, but not seven. Each CA has signed the next one, and TLS
/// does not verify a longer chain of these signatures.
#[test]
#[ignore = "needs root"]
fn a_node_reconnects_after_missing_six_ca_rotations() {
    let manager = Cluster::start();
    manager.ok_with(["secret", "create", "pw", "-"], b"v");
    manager.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let mut seven = manager.node();
    seven.stop(Signal::TERM);
    manager.ok(["cluster", "ca", "--rotate"]);
    let mut six = manager.node();
    six.stop(Signal::TERM);
    (0..6).for_each(|_| drop(manager.ok(["cluster", "ca", "--rotate"])));
    six.resume();
    assert_eq!(six.task("web").text(six.path("pw")).as_deref(), Ok("v"));
    seven.resume();
    let strange = "the manager's certificate is not signed by this cluster's CA";
    wait::until("its refusal", || match seven.supervisor().log() {
        log if log.contains(strange) => Ok(()),
        log => Err(log),
    });
    assert_eq!(succession(&manager).split_once(' ').unwrap().0, "7");
}

/// While the node is partitioned, it is removed and the root CA is replaced. So no manager accepts
/// the node's certificate any more. But the node has to trust the manager that tells it about the
/// removal. The node does so, because the old CA has signed the new CA.
#[test]
#[ignore = "needs root"]
fn a_node_removed_while_partitioned_serves_nothing_after_reconnecting() {
    let mut manager = Cluster::start();
    manager.ok_with(["secret", "create", "pw", "-"], b"v");
    manager.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let node = manager.node();
    let task = node.task("web");
    let known = manager.address();
    manager.stop(Signal::TERM);
    manager.set_address(free_address());
    manager.resume();
    let id = manager.ok(["node", "ls", "-q"]);
    manager.ok(["node", "rm", "--force", id.trim()]);
    manager.ok(["cluster", "ca", "--rotate", "--wait"]);
    assert_eq!(succession(&manager), "1 0 \n");
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("v"), "it is offline");
    manager.stop(Signal::TERM);
    manager.set_address(known);
    manager.resume();
    wait::until("its tasks to see nothing", || match task.text(node.path("pw")) {
        Ok(value) => Err(value),
        Err(_gone) => Ok(()),
    });
    let trouble = node.keyhole(["node", "status", "--format", "{{.Trouble}}"]).stdout;
    assert!(trouble.contains("was removed from the cluster and serves no secrets"), "{trouble}");
    assert!(trouble.contains("the root CA that signed it was replaced"), "{trouble}");
    let status = node.keyhole(["node", "status"]).stdout;
    assert!(status.contains("Manager:        none (this node was removed"), "{status}");
}

/// G26: an open connection is closed when the CA of its certificate is no longer trusted. A new
/// connection with that certificate is refused.
#[test]
#[ignore = "needs root"]
fn forgetting_a_ca_closes_connections_that_use_its_certificates() {
    let mut managers = three_managers();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let address = managers[0].address();
        let token = managers[0].node_token();
        let member = FakeNode::join(address, &token, "late").await.expect("it joins");
        let tls = LiveTls::new(Some(member.identity()), member.roots()).expect("it fits");
        let (channel, _) = connect(&address.to_string(), &tls).await.expect("it is let in");
        let ask =
            async || CaClient::new(channel.clone()).get_root_ca(v1::GetRootCaRequest {}).await;
        let before = ask().await.expect("an answer").into_inner().certificate;
        managers[0].ok(["cluster", "ca", "--rotate"]);
        wait::until("the managers to have new certificates", || match succession(&managers[0]) {
            now if now.starts_with("1 1 2") => Ok(()),
            now => Err(now),
        });
        let after = ask().await.expect("it is believed still").into_inner().certificate;
        assert_ne!(before, after);
        managers[0].ok(["cluster", "update", "--forget-former-ca"]);
        let mut log = || managers[0].manager().log();
        wait::until("the managers to trust the new one alone", || match log() {
            log if log.contains("the list of trusted root CAs has changed count=1 ended=") => {
                Ok(())
            }
            log => Err(log),
        });
        ask().await.expect_err("its connection has ended, and it gets no other");
    });
}

/// G26: the removed manager knew the key of the CA, so the cluster replaces the CA.
#[test]
#[ignore = "needs root"]
fn removing_a_manager_rotates_the_ca() {
    let mut managers = three_managers();
    let node = managers[0].node();
    let task = node.task("web");
    let mut gone = managers.pop().expect("three");
    managers[0].ok(["manager", "rm", &gone.address().to_string()]);
    wait::until("all that are left to have new certificates", || match succession(&managers[1]) {
        now if now.starts_with("1 0") => Ok(()),
        now => Err(now),
    });
    assert_eq!(gone.manager().wait().code(), Some(1), "it is told, and stops");
    wait::until_within(Duration::from_secs(60), "the CA before to end", || {
        match succession(&managers[0]) {
            now if now == "1 0 \n" => Ok(()),
            now => Err(now),
        }
    });
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("v"));
    managers[0].ok_with(["secret", "rotate", "--wait", "pw", "-"], b"w");
}
