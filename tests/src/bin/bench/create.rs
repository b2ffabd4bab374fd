//! Part c of the benchmark. Measures how many secrets are created per second, by Keyhole and by
//! Docker Swarm, and how often the disk can sync per second. Each secret is synced to disk before the answer, so the speed of the
//! disk matters.
//!
//! Invariant: values are encrypted before the measurement starts, because in practice the
//! operators' machines do that work. The speed of the disk is measured between the rounds, on the
//! same file system.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keyhole_proto::v1;
use keyhole_tests::Cluster;
use keyhole_tests::engine::Docker;
use keyhole_tests::operator::Operator;
use tokio::runtime::Runtime;

use crate::figure::{Aim, Figure, median};
use crate::swarm;

/// Number of callers, secrets to create in one round, and the aim per second.
const LEVELS: [(usize, usize, f64); 4] =
    [(1, 250, 2_000.0), (16, 1_250, 15_000.0), (64, 1_875, 20_000.0), (256, 2_500, 20_000.0)];
/// The speed of a virtual machine changes from second to second. So the rounds are many and short, and
/// each of Keyhole's is compared with the round of Swarm that follows it.
const ROUNDS: usize = 25;
const VALUE: [u8; 1024] = [b'k'; 1024];
/// A round ends after this time, even if some secrets are not created yet.
const ROUND: Duration = Duration::from_millis(250);
const DISK_PROBE_TIME: Duration = Duration::from_millis(60);

pub(crate) fn measure() -> Vec<Figure> {
    let mut cluster = Cluster::start();
    let pid = cluster.manager().pid();
    let runtime = Runtime::new().expect("a runtime");
    let disk = Disk::new(&cluster.test_env().dir().join("disk"));
    let swarm = swarm::start(cluster.test_env());
    LEVELS
        .iter()
        .map(|level| level_figure(&cluster, swarm.as_ref(), pid, &runtime, &disk, *level))
        .collect()
}

fn level_figure(
    cluster: &Cluster,
    swarm: Option<&Docker>,
    pid: i32,
    runtime: &Runtime,
    disk: &Disk,
    (callers, creates, aim): (usize, usize, f64),
) -> Figure {
    let operators = runtime.block_on(connect(cluster.socket(), callers));
    let mut rates = Vec::new();
    let mut swarm_rates = Vec::new();
    let mut disk_rates = vec![disk.rate()];
    let secrets = || {
        cluster
            .ok(["cluster", "status", "-f", "{{.Secrets}}"])
            .trim()
            .parse::<f64>()
            .expect("a number")
    };
    let secrets_before = secrets();
    let written_before = bytes_written(pid);
    for round in 0..ROUNDS {
        let names = (0..creates).map(|number| format!("c{callers}-{round}-{number}"));
        rates.push(runtime.block_on(create_all(&operators, names, ROUND)));
        disk_rates.push(disk.rate());
        if let Some(swarm) = swarm {
            let socket = swarm.socket();
            let name = format!("c{callers}-{round}");
            swarm_rates.push(runtime.block_on(swarm::create(&socket, callers, &name, ROUND)));
        }
    }
    let name = format!("creates, {callers} {}", if callers == 1 { "caller" } else { "callers" });
    let figure = Figure::new('c', name, median(&rates), "/s")
        .aim(Aim::AtLeast(aim))
        .with(
            "KB written for each",
            (bytes_written(pid) - written_before) / (secrets() - secrets_before) / 1e3,
        )
        .with("fdatasync /s", median(&disk_rates))
        .with("creates per fdatasync", median(&rates) / median(&disk_rates));
    if swarm.is_none() {
        return figure;
    }
    let ratios = Vec::from_iter(rates.iter().zip(&swarm_rates).map(|(own, swarm)| own / swarm));
    figure.with("Docker Swarm /s", median(&swarm_rates)).with("times Docker Swarm", median(&ratios))
}

/// The bytes that a process has made the kernel write to disks: log, snapshots, mark and audit.
fn bytes_written(pid: i32) -> f64 {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).expect("the process lives");
    let bytes = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.expect("the kernel says it")
}

pub(crate) fn secret_name(service: usize, number: usize) -> String {
    format!("s{service}-{number}")
}

/// Opens one connection for each caller, because each CLI process has its own connection.
pub(crate) async fn connect(socket: &Path, callers: usize) -> Vec<Operator> {
    let mut operators = Vec::new();
    for _ in 0..callers {
        operators.push(Operator::connect(socket).await.expect("the manager answers"));
    }
    operators
}

/// Creates secrets of 1 KiB until all exist or `limit` has passed. Each caller creates one secret
/// after another. Returns the number of created secrets per second.
pub(crate) async fn create_all(
    operators: &[Operator],
    names: impl Iterator<Item = String>,
    limit: Duration,
) -> f64 {
    let first = operators.first().expect("there is a caller");
    let sealed = seal(first, names);
    create_sealed(operators.iter().map(|operator| (operator.clone(), sealed.clone())), limit).await
}

/// The requests for new secrets, with values that are already encrypted for one manager. The
/// callers of that manager share the requests.
pub(crate) type Sealed = Arc<Mutex<Vec<v1::CreateSecretRequest>>>;

/// Builds requests for new secrets, with values encrypted for the manager of this operator.
pub(crate) fn seal(operator: &Operator, names: impl Iterator<Item = String>) -> Sealed {
    Arc::new(Mutex::new(names.map(|name| operator.create_request(&name, &VALUE)).collect()))
}

/// As [`create_all`], for values that are already encrypted.
pub(crate) async fn create_sealed(
    operators: impl Iterator<Item = (Operator, Sealed)>,
    limit: Duration,
) -> f64 {
    let start = Instant::now();
    let callers: Vec<_> = operators
        .map(|(operator, sealed)| tokio::spawn(caller(operator, sealed, start + limit)))
        .collect();
    let mut created = 0;
    for caller in callers {
        created += caller.await.expect("no panic");
    }
    f64::from(created) / start.elapsed().as_secs_f64()
}

async fn caller(mut operator: Operator, waiting: Sealed, deadline: Instant) -> u32 {
    let mut created = 0;
    while Instant::now() < deadline {
        let Some(request) = waiting.lock().expect("no panic").pop() else { break };
        operator.api.create_secret(request).await.expect("a new secret");
        created += 1;
    }
    created
}

/// A file on the manager's disk, to measure the disk without Keyhole.
struct Disk {
    file: File,
}

impl Disk {
    /// Preallocates a file, so that later only data is written.
    fn new(path: &Path) -> Self {
        let file = File::create(path).expect("the folder is ours");
        file.write_all_at(&[0; 1 << 20], 0).expect("there is room");
        file.sync_all().expect("a disk");
        Self { file }
    }

    /// How many writes of 4 KiB per second reach the disk, each with its own sync.
    fn rate(&self) -> f64 {
        let start = Instant::now();
        let mut count = 0_u32;
        while start.elapsed() < DISK_PROBE_TIME {
            let offset = u64::from(count % 256) * 4096;
            self.file.write_all_at(&[count as u8; 4096], offset).expect("there is room");
            self.file.sync_data().expect("a disk");
            count += 1;
        }
        f64::from(count) / start.elapsed().as_secs_f64()
    }
}
