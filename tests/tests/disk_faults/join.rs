//! A new manager joins a cluster, but its disk fails (guarantee G7). The new manager receives a
//! snapshot and later log entries. In each run, a different disk operation fails, or the power
//! fails just before an operation. The cluster keeps working. In the end the new manager joins: it
//! continues where it stopped, or begins again with an empty directory.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use keyhole_proto::v1;
use keyhole_tests::disk::{
    Case, Disk, Fault, FaultKind, Secrets, Shim, Survivors, WatchedDir, block_on, faults,
    list_secrets,
};
use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, Daemon, free_address, wait};

/// A manager that no longer has the beginning of its log. So it has to send a snapshot to a new
/// manager.
struct Leader {
    cluster: Cluster,
    token: PathBuf,
    secrets: Secrets,
}

impl Leader {
    fn new() -> Self {
        let cluster = Cluster::start();
        block_on(async {
            let operator = Operator::connect(cluster.socket()).await.expect("it serves");
            operator.create("a", b"one").await.expect("a secret");
            operator.create("large", &vec![7; 450 << 10]).await.expect("a secret");
            // This is more data than a leader keeps in its log.
            for _ in 0..45 {
                operator.rotate("large", &vec![7; 450 << 10]).await.expect("a version");
            }
            let secret = "large".to_owned();
            let request = v1::RemoveSecretRequest { purge: false, secret, forget_previous: false };
            operator.api().remove_secret(request).await.expect("it goes");
            operator.create("b", &vec![8; 20_000]).await.expect("a secret");
        });
        wait::until("a snapshot", || {
            match cluster.ok(["cluster", "status", "-f", "{{.Raft.Snapshot}}"]) {
                none if none == "0\n" => Err(none),
                _ => Ok(()),
            }
        });
        let secrets = block_on(list_secrets(cluster.socket())).expect("it serves");
        let token = cluster.test_env().dir().join("token");
        Self { cluster, token, secrets }
    }

    /// Creates a new directory for a manager, and gives this manager a valid join token.
    fn case(&self, address: SocketAddr, what: &str) -> Case {
        self.write_join_token();
        let to = self.cluster.address().to_string();
        let token = self.token.to_str();
        let args = ["--join", &to, "--token-file", token.expect("our paths are UTF-8")];
        Case::new("disk_faults::join", address, what, &args)
    }

    /// Writes the current join token to the file. The token changes each time that a manager is
    /// removed.
    fn write_join_token(&self) {
        let token = self.cluster.ok(["cluster", "join-token", "-q", "manager"]);
        fs::write(&self.token, token).expect("the ground is ours");
    }

    /// The ids of all other managers. Managers that never finished joining come first.
    fn others(&self) -> Vec<String> {
        let all = self.cluster.ok(["manager", "ls", "--format", "{{.Role}} {{.Address}} {{.ID}}"]);
        let own = format!(" {} ", self.cluster.address());
        let mut others: Vec<&str> = all.lines().filter(|line| !line.contains(&own)).collect();
        others.sort();
        others.iter().filter_map(|line| line.split(' ').next_back()).map(str::to_owned).collect()
    }

    /// Checks that the manager of this case serves all secrets of the cluster.
    fn check_caught_up(&self, case: &Case) -> Result<(), String> {
        match block_on(list_secrets(&case.socket())) {
            Ok(found) if found == self.secrets => Ok(()),
            other => Err(format!("{}: {other:?}", case.what)),
        }
    }

    /// Waits until the new manager has all secrets, and removes it from the cluster.
    fn wait_and_remove(&self, case: &Case, mut joiner: Daemon) {
        wait::until("all secrets there", || self.check_caught_up(case));
        self.remove_others();
        joiner.terminate();
    }

    fn remove_others(&self) {
        for id in self.others() {
            wait::until("its removal", || match self.cluster.keyhole(["manager", "rm", &id]) {
                output if output.code == 0 => Ok(()),
                output => Err(output.stderr),
            });
        }
    }
}

/// Joins without a fault, and returns the number of disk operations.
fn record_run(shim: &Shim, leader: &Leader, kind: FaultKind) -> usize {
    let case = leader.case(free_address(), "no fault");
    let watched = WatchedDir::new(shim, &case.test_env, &case.data);
    let (joiner, ready) = case.start(watched.environment(Some(Fault { kind, at: u64::MAX })));
    ready.expect("it joins on a disk that is well");
    wait::until("all secrets there", || leader.check_caught_up(&case));
    assert!(joiner.log().contains("installing a snapshot"), "{}", joiner.log());
    let operations = watched.matching_operations() as usize;
    leader.wait_and_remove(&case, joiner);
    operations
}

/// Joins with a fault, and then again on a healthy disk.
fn run_with_fault(shim: &Shim, leader: &Leader, fault: Fault, address: SocketAddr) {
    let case = leader.case(address, &format!("{:?} {}", fault.kind, fault.at));
    let what = &case.what;
    let watched = WatchedDir::new(shim, &case.test_env, &case.data);
    let (mut joiner, ready) = case.start(watched.environment(Some(fault)));
    wait::until("the fault", || {
        if watched.has_failed(fault) || joiner.exit_status().is_some() {
            return Ok(());
        }
        // The number of operations varies, so this run may end before it reaches the fault.
        leader.check_caught_up(&case)
    });
    if fault.kind == FaultKind::Kill {
        joiner.kill();
        let disk = Disk::after(&watched.trace());
        let _ = fs::remove_dir_all(&case.data);
        disk.lose_power(&case.data, &case.data, Survivors::ALL[fault.at as usize % 4]);
    } else {
        match joiner.exit_status() {
            Some(_) => case.assert_error_names_file(&joiner.log()),
            None => {
                joiner.terminate();
            }
        }
    }
    let (joiner, again) = case.start(Vec::new());
    match again {
        Ok(()) => leader.wait_and_remove(&case, joiner),
        Err(line) => {
            assert!(ready.is_err(), "{what}: it had joined, and does not start any more: {line}");
            assert!(!joiner.log().contains("keyhole: internal error"), "{what}: {}", joiner.log());
            println!("{what}: {line}");
            // The manager cannot use the files of the failed attempt. An operator has to be able to
            // remove the manager without its help. Then it can join again with an empty directory.
            leader.remove_others();
            fs::remove_dir_all(&case.data).expect("the ground is ours");
            leader.write_join_token();
            let (joiner, again) = case.start(Vec::new());
            again.unwrap_or_else(|line| panic!("{what}: it can't join again: {line}"));
            leader.wait_and_remove(&case, joiner);
        }
    }
    assert_eq!(leader.others(), [""; 0], "{what}");
}

fn run_with_each_fault(kind: FaultKind, sample_size: usize) {
    let shim = Shim::build();
    let leader = Leader::new();
    let address = free_address();
    let count = record_run(&shim, &leader, kind);
    let faults = faults(kind, count, sample_size);
    println!("{} of {count} operations: {kind:?}", faults.len());
    faults.into_iter().for_each(|fault| run_with_fault(&shim, &leader, fault, address));
}

#[test]
#[ignore = "needs root"]
fn joining_recovers_from_a_disk_error() {
    run_with_each_fault(FaultKind::Io, 2);
}

#[test]
#[ignore = "needs root"]
fn joining_recovers_from_a_power_failure() {
    run_with_each_fault(FaultKind::Kill, 2);
}
