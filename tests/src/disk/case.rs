//! A case is one disk error or one power failure. This module selects the cases that a test tries,
//! and can repeat a single case. It also reads which secrets the manager has afterwards.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use keyhole_proto::v1;
use tonic::Status;

use super::{Fault, FaultKind, Operation, Survivors, WatchedDir};
use crate::operator::Operator;
use crate::{Daemon, TestEnv, free_address, is_soak, plain_command};

/// The names of secrets, with their current versions.
pub type Secrets = BTreeMap<String, u64>;

/// One case, with a new data directory for the manager.
#[derive(Debug)]
pub struct Case {
    /// The directory, cgroup and logs of the case.
    pub test_env: TestEnv,
    /// The data directory of the manager.
    pub data: PathBuf,
    /// The address where the manager listens.
    pub address: SocketAddr,
    /// The name of the case for failure messages, with the command that repeats the case.
    pub what: String,
    args: Vec<String>,
}

impl Case {
    /// Makes a case for the test file `test`. The manager runs with the options `args`.
    pub fn new(test: &str, address: SocketAddr, what: &str, args: &[&str]) -> Self {
        let test_env = TestEnv::new();
        let data = test_env.dir().join("m");
        let soak = if is_soak() { "KEYHOLE_SOAK=1 " } else { "" };
        let what = format!(
            "{what} (replay: {soak}KEYHOLE_FAULT='{what}' scripts/test --test system {test}::)"
        );
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        Self { test_env, data, address, what, args }
    }

    /// The path of the operator socket.
    pub fn socket(&self) -> PathBuf {
        self.test_env.dir().join("m.sock")
    }

    /// Starts the manager and waits until it is ready. If the manager exits before that, the error
    /// is its last log line.
    pub fn start(&self, environment: Vec<(String, String)>) -> (Daemon, Result<(), String>) {
        let mut command = plain_command();
        command.args(["manager", "run", "--data-dir"]).arg(&self.data).args(&self.args);
        command.arg("--listen").arg(self.address.to_string());
        command.arg("--socket").arg(self.socket()).envs(environment);
        let mut manager = Daemon::start(&self.test_env, "manager", command);
        let ready = manager.wait_until_ready();
        (manager, ready)
    }

    /// Starts the manager on a healthy disk, and returns its secrets. If the manager refuses to
    /// start, returns the reason.
    pub fn reopen(&self) -> Result<Secrets, String> {
        let (mut manager, ready) = self.start(Vec::new());
        if let Err(line) = ready {
            self.assert_error_names_file(&manager.log());
            return Err(line);
        }
        let secrets = block_on(list_secrets(&self.socket())).expect("it serves");
        assert!(manager.terminate().success(), "{}: it does not stop cleanly", self.what);
        Ok(secrets)
    }

    /// Checks the log of a manager that has exited by itself. The log must show no panic. Its last
    /// line must mention the data directory or a file in that directory.
    pub fn assert_error_names_file(&self, log: &str) {
        let what = &self.what;
        assert!(!log.contains("keyhole: internal error"), "{what}: a panic:\n{log}");
        let last = log.lines().last().unwrap_or_default();
        assert!(last.contains(&self.data.display().to_string()), "{what}: names no file: {last}");
    }
}

/// Whether to try this case. `KEYHOLE_FAULT` can limit a run to one case.
pub fn is_selected(what: &str) -> bool {
    std::env::var("KEYHOLE_FAULT").map_or(true, |one| one == what)
}

/// Runs a future on this thread.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(future)
}

/// The secrets of the manager with this operator socket.
pub async fn list_secrets(socket: &Path) -> Result<Secrets, Status> {
    let operator = Operator::connect(socket).await?;
    let list =
        operator.api().list_secrets(v1::ListObjectsRequest::default()).await?.into_inner().secrets;
    Ok(list.into_iter().map(|secret| (secret.name, secret.current)).collect())
}

/// Runs every case, two at a time.
pub fn run_cases<T: Send>(cases: impl IntoIterator<Item = T>, run: impl Fn(T, SocketAddr) + Sync) {
    let cases: Mutex<Vec<T>> = Mutex::new(cases.into_iter().collect());
    let next = || cases.lock().expect("no panic while it is held").pop();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let address = free_address();
                while let Some(case) = next() {
                    run(case, address);
                }
            });
        }
    });
}

/// All cases if [`is_soak`], otherwise about `sample_size` of them, evenly spaced.
pub fn sample<T>(cases: impl IntoIterator<Item = T>, sample_size: usize) -> Vec<T> {
    let cases = Vec::from_iter(cases);
    // With an even step, cases that come in fours would always have the same variant.
    let step = if is_soak() { 1 } else { (cases.len() / sample_size) | 1 };
    println!("trying {} of {} cases", cases.len().div_ceil(step), cases.len());
    cases.into_iter().skip(step / 2).step_by(step).collect()
}

/// A [`sample`] of the faults of one kind that `count` operations can have.
pub fn faults(kind: FaultKind, count: usize, sample_size: usize) -> Vec<Fault> {
    let faults = sample(0..count as u64, sample_size).into_iter().map(|at| Fault { kind, at });
    faults.filter(|fault| is_selected(&format!("{kind:?} {}", fault.at))).collect()
}

/// As [`faults`], for the operations of a recorded run.
pub fn faults_for_run(kind: FaultKind, watched: &WatchedDir, sample_size: usize) -> Vec<Fault> {
    faults(kind, watched.matching_operations() as usize, sample_size)
}

/// A [`sample`] of the moments for a power failure, each combined with each [`Survivors`]. A moment
/// is the number of operations before the failure. The end of the run is always among them.
pub fn power_failures(trace: &[Operation], sample_size: usize) -> Vec<(usize, Survivors)> {
    let with_each_outcome = |moment| Survivors::ALL.map(|survivors| (moment, survivors));
    let mut cases = sample((0..trace.len()).flat_map(with_each_outcome), sample_size);
    cases.extend(with_each_outcome(trace.len()));
    cases.retain(|(moment, survivors)| is_selected(&format!("{survivors:?} {moment}")));
    cases
}
