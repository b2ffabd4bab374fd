//! Unauthenticated callers and faulty programs send invalid input to every port and socket
//! (guarantees G15 and G16). Clocks jump, and disks fail. The caller gets a clear error, and the
//! daemons keep running.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_proto::v1::control_client::ControlClient;
use keyhole_proto::v1::dispatch_client::DispatchClient;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_tests::fake_node::FakeNode;
use keyhole_tests::{
    Clock, Cluster, Daemon, ENOENT, Machine, NodeOptions, Probe, TestEnv, plain_command, wait,
};
use keyhole_wire::tls::{LiveTls, connect, connect_unverified};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// A port or a socket where a daemon listens.
#[derive(Debug, Clone)]
enum Listener {
    Port(SocketAddr),
    Socket(PathBuf),
}

impl Listener {
    fn all(machine: &Machine) -> [Self; 3] {
        [
            Self::Port(machine.cluster.address()),
            Self::Socket(machine.cluster.socket().to_owned()),
            Self::Socket(machine.node.socket()),
        ]
    }

    fn connect(&self) -> File {
        let limit = Some(Duration::from_secs(10));
        let fd: OwnedFd = match self {
            Self::Port(address) => {
                let stream = TcpStream::connect(address).expect("somebody listens");
                stream.set_write_timeout(limit).expect("a socket");
                stream.into()
            }
            Self::Socket(path) => {
                let stream = UnixStream::connect(path).expect("somebody listens");
                stream.set_write_timeout(limit).expect("a socket");
                stream.into()
            }
        };
        fd.into()
    }
}

/// A machine with one task. Its daemons must not exit or restart, whatever a test sends to them.
struct Fixture {
    machine: Machine,
    task: Probe,
    round: u32,
    worker: i32,
}

impl Fixture {
    fn new(machine: Machine) -> Self {
        let task = machine.web("round 0");
        let worker = machine.node.worker().expect("it has a worker");
        Self { machine, task, round: 0, worker }
    }

    /// Checks that a rotation still reaches the task, and that no daemon has died.
    #[track_caller]
    fn assert_healthy(&mut self) {
        self.round += 1;
        let value = format!("round {}", self.round);
        self.machine.rotate("pw", &value);
        assert_eq!(self.task.text(self.machine.secret_path("pw")), Ok(value));
        assert!(self.machine.cluster.manager().exit_status().is_none());
        assert_eq!(self.machine.node.worker(), Some(self.worker));
        let logs = self.machine.node.test_env().logs();
        assert!(!logs.contains("internal error"), "{logs}");
    }
}

/// Input for a port or socket. Each item is invalid, or is only the beginning of a valid
/// connection.
fn garbage() -> Vec<Vec<u8>> {
    let mut noise = vec![0; 64 << 10];
    getrandom::fill(&mut noise).expect("the kernel has random bytes");
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let frame = |length: [u8; 3], kind: u8, flags: u8, stream: u32, body: &[u8]| {
        [&preface[..], &length, &[kind, flags], &stream.to_be_bytes(), body].concat()
    };
    vec![
        Vec::new(),
        b"\n".to_vec(),
        b"GET / HTTP/1.1\r\nHost: keyhole\r\n\r\n".to_vec(),
        noise,
        vec![0; 100_000],
        // TLS: a record that is cut off, a record that is too long, an alert, and a record of
        // SSL 3.
        vec![22, 3, 1, 2, 0, 1],
        [&[22, 3, 3, 0xff, 0xff][..], &[0; 70_000]].concat(),
        vec![21, 3, 3, 0, 2, 2, 40],
        vec![22, 3, 0, 0, 4, 1, 0, 0, 0],
        // HTTP/2: half of the preface, the whole preface, and frames that are invalid.
        preface[..12].to_vec(),
        preface.to_vec(),
        frame([0xff; 3], 0, 0, 1, &[0; 4096]),
        frame([0, 0, 5], 4, 0, 0, &[0; 5]),
        frame([0, 0, 9], 1, 4, 1, &[0xff; 9]),
        frame([0, 0, 4], 8, 0, 0, &[0; 4]),
        frame([0, 0, 8], 6, 0, 7, &[0; 8]),
    ]
}

#[test]
#[ignore = "needs root"]
fn daemons_survive_garbage_and_half_open_connections() {
    let mut fixture = Fixture::new(Machine::start());
    let mut open = Vec::new();
    for listener in Listener::all(&fixture.machine) {
        for bytes in garbage() {
            let mut left = listener.connect();
            let mut held = listener.connect();
            // Ignore errors: the daemon may close the connection before everything is written.
            let _ = left.write_all(&bytes);
            let _ = held.write_all(&bytes);
            open.push(held);
        }
        fixture.assert_healthy();
    }
    // A peer that speaks another protocol is disconnected.
    let mut answer = Vec::new();
    let mut port = Listener::Port(fixture.machine.cluster.address()).connect();
    port.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let _ = port.read_to_end(&mut answer);
    fixture.assert_healthy();
    let _new = fixture.machine.cluster.node();
    drop(open);
    fixture.assert_healthy();
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("threads")
}

#[test]
#[ignore = "needs root"]
fn idle_connections_do_not_block_other_clients() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let mut fixture = Fixture::new(Machine::start());
    let mut idle = Vec::new();
    for listener in Listener::all(&fixture.machine) {
        let started = Instant::now();
        idle.extend((0..1000).map(|_| listener.connect()));
        assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
        fixture.assert_healthy();
    }
    // G15: 3,000 connections are idle, but a new node can still join, and operators can still
    // connect.
    let started = Instant::now();
    let other = fixture.machine.cluster.node();
    let task = other.task("web");
    assert_eq!(task.text(other.path("pw")), Ok(format!("round {}", fixture.round)));
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    // Open 300 more connections. Their peers speak TLS, but have no certificate.
    let address = fixture.machine.cluster.address().to_string();
    let strangers: Vec<Channel> = runtime().block_on(async {
        let mut strangers = Vec::new();
        for _ in 0..300 {
            strangers
                .push(connect_unverified(&address).await.expect("strangers may ask for the root"));
        }
        strangers
    });
    let _third = fixture.machine.cluster.node();
    fixture.assert_healthy();
    drop((idle, strangers));
}

async fn connect_unix(socket: &Path) -> Channel {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
    endpoint.connect().await.unwrap()
}

#[track_caller]
fn assert_refused<T>(answer: Result<T, Status>, code: Code, reason: &str) {
    let status = answer.err().expect("it is refused");
    assert_eq!(status.code(), code, "{status:?}");
    assert!(status.message().contains(reason), "{reason:?} in {status:?}");
}

#[test]
#[ignore = "needs root"]
fn oversized_messages_are_rejected() {
    let mut fixture = Fixture::new(Machine::start());
    let huge = "x".repeat(5 << 20);
    let bytes: Vec<u8> = huge.clone().into();
    let machine = &fixture.machine;
    let address = machine.cluster.address();
    let token = machine.cluster.node_token();
    runtime().block_on(async {
        let mut operator = OperatorClient::new(connect_unix(machine.cluster.socket()).await);
        let value = v1::SealedInput { enc: vec![7; 32].into(), ciphertext: bytes.into() };
        let request = v1::CreateSecretRequest {
            name: "huge".into(),
            value: Some(value),
            ..Default::default()
        };
        assert_refused(
            operator.create_secret(request).await,
            Code::FailedPrecondition,
            "cannot decrypt",
        );
        let name = huge.repeat(2);
        let request = v1::CreateSecretRequest { name, ..Default::default() };
        assert_refused(operator.create_secret(request).await, Code::OutOfRange, "8388608");

        let stranger = connect_unverified(&address.to_string()).await.unwrap();
        let request = v1::JoinRequest { token: huge.clone(), ..Default::default() };
        assert_refused(CaClient::new(stranger).join(request).await, Code::OutOfRange, "16384");

        let member = FakeNode::join(address, &token, "member").await.unwrap();
        let live = LiveTls::new(Some(member.identity()), member.roots()).unwrap();
        let (channel, _) = connect(&address.to_string(), &live).await.unwrap();
        let request = v1::ClaimTaskRequest { service: huge.clone(), ..Default::default() };
        let answer = DispatchClient::new(channel).claim_task(request).await;
        assert_refused(answer, Code::OutOfRange, "1048576");

        let mut node = ControlClient::new(connect_unix(&machine.node.socket()).await);
        let request = v1::RunTaskRequest { service: huge.clone(), wait_millis: 0 };
        assert_refused(node.run_task(request).await, Code::OutOfRange, "65536");
    });
    fixture.assert_healthy();
}

#[test]
#[ignore = "needs root"]
fn requests_in_a_newer_format_are_rejected() {
    fn newer<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        let agent = "keyhole/9.9.9 format/7".parse().unwrap();
        request.metadata_mut().insert("user-agent", agent);
        request
    }
    let mut fixture = Fixture::new(Machine::start());
    let machine = &fixture.machine;
    let address = machine.cluster.address().to_string();
    let reason = concat!(
        "format 7, but the server runs keyhole ",
        env!("CARGO_PKG_VERSION"),
        " and supports only formats up to 1; upgrade the server"
    );
    runtime().block_on(async {
        let mut operator = OperatorClient::new(connect_unix(machine.cluster.socket()).await);
        let answer = operator.list_nodes(newer(v1::ListNodesRequest::default())).await;
        assert_refused(answer, Code::FailedPrecondition, reason);
        let stranger = connect_unverified(&address).await.unwrap();
        let answer = CaClient::new(stranger).get_root_ca(newer(v1::GetRootCaRequest {})).await;
        assert_refused(answer, Code::FailedPrecondition, reason);
        let mut node = ControlClient::new(connect_unix(&machine.node.socket()).await);
        let answer = node.list_tasks(newer(v1::ListTasksRequest {})).await;
        assert_refused(answer, Code::FailedPrecondition, reason);
    });
    fixture.assert_healthy();
}

#[test]
#[ignore = "needs root"]
fn foreign_certificates_and_operator_requests_from_nodes_are_rejected() {
    let ours = Cluster::start();
    let theirs = Cluster::start();
    let token = ours.lasting_node_token();
    let other_token = theirs.node_token();
    let address = ours.address().to_string();
    runtime().block_on(async {
        let member = FakeNode::join(ours.address(), &token, "ours").await.unwrap();
        let foreign = FakeNode::join(theirs.address(), &other_token, "theirs").await.unwrap();
        // This peer knows our root CA, but has a certificate of another cluster.
        let eve = LiveTls::new(Some(foreign.identity()), member.roots()).unwrap();
        let error = connect(&address, &eve).await.expect_err("it is refused").to_string();
        assert!(error.contains("certificate") && error.contains(&address), "{error}");
        // A peer that trusts only another cluster's CA refuses our manager.
        let live = LiveTls::new(Some(foreign.identity()), foreign.roots()).unwrap();
        let error = connect(&address, &live).await.expect_err("it is refused").to_string();
        assert!(error.contains("not signed by this cluster's CA"), "{error}");

        // A node must not send the requests of an operator. `manager/tests/api/trust.rs` tests all
        // of these requests. The two here would help an attacker most.
        let live = LiveTls::new(Some(member.identity()), member.roots()).unwrap();
        let (channel, _) = connect(&address, &live).await.unwrap();
        let mut operator = OperatorClient::new(channel);
        let request = v1::JoinTokenRequest {
            role: v1::TokenRole::Manager.into(),
            rotate: true,
            ..Default::default()
        };
        assert_refused(
            operator.join_token(request).await,
            Code::PermissionDenied,
            "not an operator's",
        );
        let request = v1::RemoveNodeRequest {
            successor: None,
            node: member.id().to_owned(),
            force: true,
            consent: None,
        };
        assert_refused(
            operator.remove_node(request).await,
            Code::PermissionDenied,
            "not an operator's",
        );
    });
    assert_eq!(ours.ok(["node", "ls", "--format", "{{.Hostname}}"]), "ours\n");
    assert_eq!(ours.lasting_node_token(), token);
}

#[test]
#[ignore = "needs root"]
fn two_nodes_cannot_share_a_data_directory() {
    let machine = Machine::start();
    let test_env = machine.node.test_env();
    let mut command = plain_command();
    command.args(["node", "run", "--data-dir"]).arg(machine.node.data());
    command.arg("--mount").arg(test_env.dir().join("other"));
    command.arg("--control-socket").arg(test_env.dir().join("other.sock"));
    let mut second = Daemon::start(test_env, "second", command);
    assert_eq!(second.wait().code(), Some(1));
    let log = second.log();
    let line = log.lines().find(|line| line.starts_with("keyhole: ")).unwrap_or(&log);
    let data = machine.node.data().display().to_string();
    for part in ["another node", &data, "--data-dir"] {
        assert!(line.contains(part), "{part:?} in {log}");
    }
    let mut fixture = Fixture::new(machine);
    fixture.assert_healthy();
}

/// The worker of a killed supervisor can release its sockets before its lock.
#[test]
#[ignore = "needs root"]
fn a_node_waits_for_the_lock_of_an_exiting_worker() {
    let mut machine = Machine::start();
    machine.node.supervisor().terminate();
    let lock = File::open(machine.node.data().join("lock")).unwrap();
    lock.lock().unwrap();

    let mut next = Daemon::start(machine.node.test_env(), "next", machine.node.start_command());
    next.wait_for_word("unlock");
    drop(lock);
    next.wait_for_word("ready");
    assert!(next.terminate().success());
}

#[test]
#[ignore = "needs root"]
fn running_daemons_survive_clock_jumps() {
    let test_env = Arc::new(TestEnv::new());
    let clock = Clock::new(test_env.dir().join("clock"));
    let cluster = Cluster::start_with_vars(test_env, &[], clock.environment());
    let options = NodeOptions { env: clock.environment(), ..NodeOptions::default() };
    let node = cluster.node_with(options);
    let mut fixture = Fixture::new(Machine { node, cluster });
    let pw = fixture.machine.secret_path("pw");
    let held = fixture.task.open(&pw, libc::O_RDONLY).unwrap();
    let expiry = ["node", "status", "--format", "{{.CertificateExpiresAt}}"];
    fixture.assert_healthy();
    // G16: after two days, all certificates have expired. Running daemons renew their certificates
    // by themselves.
    let before = fixture.machine.node.ok(expiry);
    clock.set_days(2);
    let limit = Duration::from_secs(60);
    wait::until_within(limit, "the node to renew its certificate", || {
        assert!(fixture.task.text(&pw).is_ok(), "its tasks go on all the time");
        let now = fixture.machine.node.ok(expiry);
        if now == before { Err(now) } else { Ok(()) }
    });
    fixture.assert_healthy();
    // Set the clock back to the right time, and after that to three days before. Now no certificate
    // is valid yet, but open connections continue.
    clock.set_days(0);
    fixture.assert_healthy();
    clock.set_days(-3);
    fixture.assert_healthy();
    assert_eq!(fixture.task.pread(held, 7, 0), Ok(b"round 0".to_vec()), "it is that version still");
    // When the clock is right again, a new node can join.
    clock.set_days(0);
    wait::until_within(limit, "a new node to join", || {
        let joined = runtime().block_on(async {
            let token = fixture.machine.cluster.node_token();
            FakeNode::join(fixture.machine.cluster.address(), &token, "new").await
        });
        joined.map(drop).map_err(|error| format!("{error:#}"))
    });
    fixture.assert_healthy();
}

#[test]
#[ignore = "needs root"]
fn a_node_keeps_serving_on_a_full_or_read_only_disk() {
    let test_env = Arc::new(TestEnv::new());
    let disk = test_env.small_disk("data", 1);
    let cluster = Cluster::start_on(Arc::clone(&test_env));
    let data = disk.mount_point().join("node");
    let node = cluster.node_with(NodeOptions { data: Some(data.clone()), ..Default::default() });
    let mut fixture = Fixture::new(Machine { node, cluster });
    let filler = disk.mount_point().join("filler");
    let mut file = File::create(&filler).unwrap();
    while file.write_all(&[0; 4096]).is_ok() {}
    // A task begins all the same. Its file is written as soon as there is room.
    let late = fixture.machine.task("web");
    assert_eq!(
        late.text(fixture.machine.secret_path("pw")),
        Ok(format!("round {}", fixture.round))
    );
    let log = fixture.machine.node.supervisor().log();
    for part in ["data/node/tasks/", "No space left", "data directory"] {
        assert!(log.contains(part), "{part:?} in {log}");
    }
    // Running tasks are not affected, and still get new versions.
    fixture.assert_healthy();
    let stored = || {
        let files = std::fs::read_dir(data.join("tasks")).unwrap();
        files
            .filter(|file| file.as_ref().unwrap().path().extension() == Some("json".as_ref()))
            .count()
    };
    assert_eq!(stored(), 1);
    drop(file);
    std::fs::remove_file(&filler).unwrap();
    fixture.machine.wait_until("the file of the task", || stored() == 2);
    let other = fixture.machine.task("web");
    assert_eq!(
        other.text(fixture.machine.secret_path("pw")),
        Ok(format!("round {}", fixture.round))
    );
    assert_eq!(
        fixture.machine.node.outsider().slurp(fixture.machine.secret_path("pw")),
        Err(ENOENT)
    );

    // Start a second node on a read-only disk.
    let disk = test_env.small_disk("other", 1);
    disk.make_read_only();
    let mut command = plain_command();
    let address = fixture.machine.cluster.address().to_string();
    let token = test_env.dir().join("token");
    let new = disk.mount_point().join("new");
    std::fs::write(&token, fixture.machine.cluster.node_token()).unwrap();
    command.args(["node", "run", "--join", &address, "--token-file"]).arg(&token);
    command.arg("--data-dir").arg(&new).arg("--mount").arg(test_env.dir().join("mount"));
    command.arg("--control-socket").arg(test_env.dir().join("other.sock"));
    let mut second = Daemon::start(&test_env, "second", command);
    assert_eq!(second.wait().code(), Some(1));
    let log = second.log();
    let line = log.lines().find(|line| line.starts_with("keyhole: ")).unwrap_or(&log);
    for part in [new.to_str().unwrap(), "Read-only file system"] {
        assert!(line.contains(part), "{part:?} in {log}");
    }
}
