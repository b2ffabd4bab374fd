//! After `kill -9`, everything that a manager has acknowledged is there, with the exact bytes,
//! names and versions (guarantee G7). Each change is synced to disk before it is acknowledged.
//!
//! The values are read back as a node reads them. A node inside the test process claims a task
//! whose grants pin every version, and decrypts what the manager sends. `manager/tests/store` tests
//! power failures and flipped bits.

use std::collections::BTreeMap;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_tests::fake_node::{AssignedFiles, FakeNode};
use keyhole_tests::labelled::{Label, read, value};
use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, is_soak, wait};
use rustix::process::Signal;

const CLIENTS: u32 = 4;
/// The most grants that one service may have.
const MAX_GRANTS: usize = 1_000;

/// What the clients know: the acknowledged values, by name and version, and the values without an
/// answer.
#[derive(Debug, Default)]
struct Model {
    acknowledged: BTreeMap<String, BTreeMap<u64, Label>>,
    /// Values that were sent, but not acknowledged. The manager may have them or not.
    begun: BTreeMap<String, Vec<Label>>,
    numbers: u32,
}

type Shared = Mutex<Model>;

fn locked(model: &Shared) -> std::sync::MutexGuard<'_, Model> {
    model.lock().expect("no panic while it is held")
}

impl Model {
    fn begin(&mut self, name: &str, label: Label) {
        self.begun.entry(name.to_owned()).or_default().push(label);
    }

    fn acknowledge(&mut self, name: &str, label: Label, version: u64) {
        let versions = self.acknowledged.entry(name.to_owned()).or_default();
        assert_eq!(versions.insert(version, label), None, "{name} {version} was given twice");
        self.begun.get_mut(name).expect("it was begun").retain(|begun| *begun != label);
    }
}

/// Creates and rotates secrets until the manager is gone. Returns how many changes were
/// acknowledged.
async fn client(number: u32, socket: &std::path::Path, model: &Shared) -> u64 {
    let Ok(operator) = Operator::connect(socket).await else { return 0 };
    let mut done = 0;
    let mut own = None;
    loop {
        // Of five changes, three rotate the client's own secret, one rotates the shared secret, and
        // one creates a new secret.
        let (name, create) = match (done % 5, &own) {
            (0, _) | (_, None) => (None, true),
            (3, _) => (Some("shared".to_owned()), false),
            (_, own) => (own.clone(), false),
        };
        let (name, label) = {
            let mut model = locked(model);
            model.numbers += 1;
            let label = Label { secret: model.numbers, sequence: u64::from(number) };
            let name = name.unwrap_or_else(|| format!("c{number}-{}", label.secret));
            model.begin(&name, label);
            (name, label)
        };
        let outcome = if create {
            operator.create(&name, &value(label)).await
        } else {
            operator.rotate(&name, &value(label)).await
        };
        let acked = match outcome {
            Ok(acked) => acked,
            // The manager tried several times, but other clients rotated the shared secret first
            // each time.
            Err(status) if status.code() == tonic::Code::Aborted => continue,
            Err(_) => return done,
        };
        locked(model).acknowledge(&name, label, acked.version);
        assert_eq!(acked.name, name);
        done += 1;
        own = if create { Some(name) } else { own };
    }
}

/// Kills the manager while clients write. Returns how many changes were acknowledged.
fn write_and_kill(cluster: &mut Cluster, after: Duration, model: &Shared) -> u64 {
    let socket = cluster.socket().to_owned();
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                let socket = &socket;
                scope.spawn(move || block_on(client(number, socket, model)))
            })
            .collect();
        std::thread::sleep(after);
        cluster.stop(Signal::KILL);
        clients.into_iter().map(|client| client.join().expect("no panic")).sum()
    })
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(future)
}

/// Compares the list of secrets, and the bytes of every kept version, with [`Model`]. Returns the
/// number of versions.
async fn check(cluster: &Cluster, member: &FakeNode, model: &Shared) -> usize {
    let operator = Operator::connect(cluster.socket()).await.expect("it serves again");
    let list =
        operator.api.clone().list_secrets(v1::ListObjectsRequest::default()).await.expect("a list");
    let list = list.into_inner().secrets;
    check_list(&list, &locked(model));
    let kept: Vec<(String, u64)> = list
        .iter()
        .flat_map(|secret| secret.versions.iter().map(|v| (secret.name.clone(), v.version)))
        .collect();
    let mut services = Vec::new();
    for (number, some) in kept.chunks(MAX_GRANTS).enumerate() {
        let grant =
            |(name, version): &(String, u64)| (name.clone(), format!("{name}/{version}"), *version);
        let grants: Vec<_> = some.iter().map(grant).collect();
        let service = format!("all-{number}");
        operator.service(&service, &grants).await.expect("a service");
        services.push(service);
    }
    let names: Vec<&str> = services.iter().map(String::as_str).collect();
    let files = member.files(&names, operator.manager()).await.expect("an assignment");
    for service in services {
        let service = v1::RemoveServiceRequest { object: service, ..Default::default() };
        operator.api.clone().remove_service(service).await.expect("it is removed");
    }
    assert_eq!(files.len(), kept.len(), "every kept version is handed out");
    check_files(&files, &mut locked(model));
    files.len()
}

/// Compares the bytes of each file with [`Model`].
fn check_files(files: &AssignedFiles, model: &mut Model) {
    for ((_, target), file) in files {
        assert_eq!(*target, format!("{}/{}", file.name, file.version));
        let label = read(&file.bytes).unwrap_or_else(|wrong| panic!("{target}: {wrong}"));
        let acknowledged = model.acknowledged.get(&file.name).and_then(|v| v.get(&file.version));
        match acknowledged {
            Some(expected) => assert_eq!(label, *expected, "{target} has other bytes"),
            None => {
                let begun = model.begun.get(&file.name).is_some_and(|b| b.contains(&label));
                assert!(begun, "{target} has {label:?}, which nobody put there");
                // The value is there now, so it must stay.
                model.acknowledge(&file.name.clone(), label, file.version);
            }
        }
    }
    // If a value without an answer is not there now, it can no longer appear.
    model.begun.clear();
}

/// Compares names, versions and the current version with [`Model`].
fn check_list(list: &[v1::SecretInfo], model: &Model) {
    let listed: BTreeMap<&str, &v1::SecretInfo> =
        list.iter().map(|secret| (secret.name.as_str(), secret)).collect();
    assert_eq!(listed.len(), list.len(), "a name is there twice");
    for (name, versions) in &model.acknowledged {
        let Some(secret) = listed.get(name.as_str()) else {
            panic!("secret {name} was acknowledged and is gone");
        };
        let newest = *versions.keys().next_back().expect("it has one");
        let last = secret.versions.iter().map(|v| v.version).max().expect("it has one");
        assert!(last >= newest, "{name}: version {newest} was acknowledged, {last} is the last");
        assert_eq!(secret.current, last, "{name}: nobody rolled back");
        let kept: Vec<u64> = secret.versions.iter().map(|version| version.version).collect();
        let first = last.saturating_sub(kept.len() as u64) + 1;
        assert_eq!(kept, (first..=last).collect::<Vec<_>>(), "{name}: no version is missing");
        assert!(kept.len() as u64 == last.min(10), "{name}: the last ten are kept: {kept:?}");
        for version in &secret.versions {
            if let Some(label) = versions.get(&version.version) {
                assert_eq!(version.size, value(*label).len() as u64, "{name}: {version:?}");
            }
        }
    }
    let unknown = |name: &&&str| {
        !model.acknowledged.contains_key(**name) && !model.begun.contains_key(**name)
    };
    assert_eq!(listed.keys().find(unknown), None, "a secret that nobody made");
}

#[test]
#[ignore = "needs root"]
fn acknowledged_writes_survive_kills() {
    // After each kill there is more to read back. With a thousand kills of one store, this would
    // take hours.
    let (stores, kills) = if is_soak() { (20, 50) } else { (1, 10) };
    (0..stores).for_each(|_| kill_repeatedly(kills));
}

fn kill_repeatedly(rounds: u64) {
    let mut cluster = Cluster::start();
    let token = cluster.node_token();
    let address = cluster.address();
    let member = block_on(FakeNode::join(address, &token, "reader")).expect("it joins");
    let model = Shared::default();
    let first = Label { secret: 0, sequence: 0 };
    locked(&model).begin("shared", first);
    cluster.ok_with(["secret", "create", "shared", "-"], &value(first));
    locked(&model).acknowledge("shared", first, 1);
    let mut acknowledged = 0;
    let mut read_back = 0;
    for round in 0..rounds {
        // The kill may come right after the start, or in the middle of many writes.
        let mut random = [0; 2];
        getrandom::fill(&mut random).expect("the kernel has random bytes");
        let after = Duration::from_millis(5 + u64::from(u16::from_le_bytes(random)) % 400);
        acknowledged += write_and_kill(&mut cluster, after, &model);
        cluster.resume();
        let checked = block_on(check(&cluster, &member, &model));
        read_back += checked;
        println!("round {round}: killed after {after:?}; {checked} versions read back");
    }
    println!("{acknowledged} writes acknowledged, {read_back} versions read back");
    assert!(acknowledged > rounds * 4, "hardly anything was written: {acknowledged}");
}

/// A running strace of the manager. When this value is dropped, strace stops.
struct Trace {
    strace: Child,
    output: std::path::PathBuf,
}

impl Trace {
    fn attach(pid: i32, output: std::path::PathBuf) -> Self {
        let strace = Command::new("strace")
            .args(["-f", "-qq", "-e", "trace=fsync,fdatasync", "-p", &pid.to_string(), "-o"])
            .arg(&output)
            .stderr(Stdio::null())
            .spawn()
            .expect("strace is installed");
        let traced = || {
            let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).expect("it lives");
            let untraced = tasks.flatten().filter(|task| {
                let status = std::fs::read_to_string(task.path().join("status"));
                status.is_ok_and(|status| status.contains("TracerPid:\t0\n"))
            });
            match untraced.count() {
                0 => Ok(()),
                count => Err(format!("{count} threads are not traced yet")),
            }
        };
        wait::until("strace to be attached to every thread", traced);
        Self { strace, output }
    }

    fn syncs(&self) -> usize {
        let text = std::fs::read_to_string(&self.output).expect("strace writes it");
        // If another thread interrupts a call, strace writes the call in two lines. Only the first
        // is counted.
        let begun = |line: &&str| line.contains("sync(") && !line.contains("resumed");
        text.lines().filter(begun).count()
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}

#[test]
#[ignore = "needs root"]
fn writes_are_synced_before_they_are_acknowledged() {
    const ACKS: usize = 100;
    let mut cluster = Cluster::start();
    let output = cluster.test_env().dir().join("strace");
    let trace = Trace::attach(cluster.manager().pid(), output);
    let (before, after) = block_on(async {
        let operator = Operator::connect(cluster.socket()).await.expect("it serves");
        let before = trace.syncs();
        let mut last = before;
        for number in 0..ACKS {
            let name = format!("s{number}");
            let label = Label { secret: number as u32, sequence: 1 };
            operator.create(&name, &value(label)).await.expect("it is created");
            // strace writes a line as soon as a sync returns. The manager acknowledges the change
            // only after the sync, so the line is there now.
            let now = trace.syncs();
            assert!(now > last, "{name} was acknowledged and nothing was synced");
            last = now;
        }
        (before, last)
    });
    println!("{ACKS} sequential acknowledgements, {} syncs", after - before);
    assert!(after - before >= ACKS);
}
