//! Lists and changes must stay fast in a large state. Their time may grow with the number of
//! objects, but not with its square.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::{
    FileMode, GrantId, Labels, NodeId, SecretId, ServiceId, TaskId, Timestamp, Version,
};
use keyhole_state::*;

fn entropy(n: usize) -> [u8; 16] {
    let spread = (n as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&spread.to_be_bytes());
    bytes
}

fn secret(n: usize) -> [Row; 2] {
    let id = SecretId::from_entropy(entropy(n));
    let value = SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None };
    let secret = Secret {
        id,
        name: format!("secret-{n}").parse().unwrap(),
        labels: Labels::default(),
        created_at: Timestamp(1),
        updated_at: Timestamp(1),
        index: 1,
        current: Version::FIRST,
        last: Version::FIRST,
        versions: Versions::default(),
        origin: None,
        canary: None,
        on_removed_node: None,
        former_users: Vec::new(),
    };
    let version = SecretVersion {
        created_at: Timestamp(1),
        index: 1,
        after: None,
        value: Arc::new(value),
        inputs: Vec::new(),
        author: Default::default(),
        has_failed: false,
        has_failed_rollout: false,
        is_leaked: false,
        is_written: false,
    };
    [Row::Secret(secret), Row::Version(id, Version::FIRST, version)]
}

/// Service `n`, which grants secret `n` and has one task on one of the nodes.
fn service(n: usize, nodes: usize) -> [Row; 2] {
    let id = ServiceId::from_entropy(entropy(n));
    let grant = Grant {
        id: GrantId(n as u64 + 1),
        secret: SecretId::from_entropy(entropy(n)),
        target: "file".parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: FileMode::DEFAULT,
        pinned: None,
        reads: keyhole_domain::ReadPattern::Once,
        window: keyhole_domain::Window::OFF,
    };
    let service = Service {
        placed_by_raise_at: None,
        id,
        name: format!("service-{n}").parse().unwrap(),
        created_at: Timestamp(1),
        updated_at: Timestamp(1),
        index: 1,
        spec: ServiceSpec { grants: vec![grant], ..ServiceSpec::default() },
        previous: None,
        retained: Vec::new(),
        window_requests: 0,
        has_inherited_pause: false,
        fallback: None,
    };
    let task = Task {
        id: TaskId::from_entropy(entropy(n)),
        service: id,
        node: NodeId::from_entropy(entropy(n % nodes)),
        cgroup: String::new(),
        claimed_at: Timestamp(1),
        claimed_index: 1,
        end: None,
        pod: None,
        waits_for_node: false,
    };
    [Row::Service(service), Row::Task(task)]
}

fn node(n: usize) -> Row {
    Row::Node(Node {
        id: NodeId::from_entropy(entropy(n)),
        hostname: format!("node-{n}"),
        labels: Labels::default(),
        availability: Availability::Active,
        joined_at: Timestamp(1),
        index: 1,
        former_certificate: false,
        level: 0,
        machine: String::new(),
        certified_since: 0,
        served: Default::default(),
        cached: Default::default(),
        stopped_at: None,
        shut_down_at: None,
        is_restricted: false,
        remove_after_seconds: None,
        is_name_withheld: false,
        revocations: Vec::new(),
    })
}

fn initialised() -> Vec<Row> {
    let command = Command::Init(Box::new(fixture::init_cluster()));
    let mut state = State::default();
    state.apply(1, &envelope(command)).unwrap();
    state.row_keys().into_iter().filter_map(|key| state.row(key)).collect()
}

fn envelope(command: Command) -> Envelope {
    Envelope {
        at: Timestamp(1),
        actor: Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None },
        via: 1,
        command,
    }
}

/// A state with this many secrets, services and tasks, and a tenth as many nodes.
fn state(count: usize) -> State {
    let nodes = count / 10;
    let objects = (0..count).flat_map(|n| secret(n).into_iter().chain(service(n, nodes)));
    State::from_rows(1, initialised().into_iter().chain(objects).chain((0..nodes).map(node)))
}

type Work = fn(&mut State) -> usize;

const WORK: [(&str, Work); 4] = [
    ("secrets with their services and pinned versions", |state| {
        let scope = Scope::ALL;
        let visible = state.scoped_to(&scope);
        let used = |secret: &Secret| {
            visible.users_of(secret.id).len() + state.pinned_versions(secret.id).len()
        };
        visible.secrets().map(used).sum()
    }),
    ("services with their tasks", |state| {
        let tasks = |id: &ServiceId| {
            let tasks = state.tasks_of_service(*id).running();
            tasks.filter(|task| state.admission(task) == TaskAdmission::Admitted).count()
        };
        state.services().keys().map(tasks).sum()
    }),
    ("nodes with their tasks", |state| {
        state.nodes().keys().map(|id| state.tasks_of_node(*id).with_ended().count()).sum()
    }),
    ("a rotation of each secret", |state| {
        let items = state.secrets().values().map(|secret| RotateItem {
            id: secret.id,
            version: secret.last.next(),
            value: SealedValue {
                epoch: 1,
                salt: [0; 32],
                ciphertext: vec![0; 17],
                expires_at: None,
            },
        });
        let command = Command::RotateSecrets {
            items: items.collect(),
            results: Vec::new(),
            mismatches: Vec::new(),
        };
        state.apply(2, &envelope(command)).unwrap().rows.len() / 2
    }),
];

/// The time of the fastest of three runs. Other programs on this machine may make a run slower.
fn time(work: Work, count: usize) -> Duration {
    let run = |_| {
        let mut state = state(count);
        let began = Instant::now();
        assert_eq!(work(&mut state), count);
        began.elapsed()
    };
    (0..3).map(run).min().unwrap()
}

/// With quadratic time, `secret ls` would block the manager for 30 s in a cluster with 10,000
/// secrets and 10,000 services.
#[test]
fn lists_and_changes_take_less_than_quadratic_time() {
    const FEW: usize = 300;
    const TIMES: u32 = 30;
    // The larger state has 30 times as many objects. Work on it may take more than 30 times as
    // long, because it does not fit into the processor's caches. Quadratic work would take 900
    // times as long.
    const MAX_SLOWDOWN: u32 = 250;
    for (what, work) in WORK {
        let few = time(work, FEW);
        let many = time(work, FEW * TIMES as usize);
        println!("{what}: {few:?} for {FEW}, {many:?} for {TIMES} times as many");
        assert!(
            many < MAX_SLOWDOWN * few,
            "{what}: {few:?} for {FEW}, {many:?} for {TIMES} times as many"
        );
    }
}
