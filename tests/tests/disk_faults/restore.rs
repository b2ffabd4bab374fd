//! A backup is restored to a failing disk (guarantees G7 and G22). In each run, a different
//! operation fails, or the power fails after an operation. If the command has reported success, all
//! data is there. Otherwise no manager starts with a part of the data, and the restore can be
//! repeated.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use age::secrecy::ExposeSecret;
use keyhole_tests::disk::{
    Case, Disk, Fault, FaultKind, Secrets, Shim, WatchedDir, block_on, faults_for_run,
    list_secrets, power_failures, run_cases,
};
use keyhole_tests::{Cluster, CommandOutput, TestEnv, free_address, plain_command, run};

/// A backup with its key. The cluster of the backup no longer exists.
struct Source {
    backup: PathBuf,
    identity: PathBuf,
    secrets: Secrets,
    _ground: Arc<TestEnv>,
}

impl Source {
    fn new() -> Self {
        let cluster = Cluster::start();
        let test_env = cluster.test_env().clone();
        for (name, size) in [("a", 40), ("b", 20_000), ("c", 1)] {
            cluster.ok_with(["secret", "create", name, "-"], &vec![b'x'; size]);
        }
        cluster.ok_with(["secret", "rotate", "b", "-"], &vec![b'y'; 100_000]);
        let key = age::pq::Identity::generate();
        let identity = test_env.dir().join("key");
        let backup = test_env.dir().join("backup.age");
        fs::write(&identity, key.to_string().expose_secret()).expect("the ground is ours");
        let recipient = key.to_public().to_string();
        let file = backup.to_str().expect("our paths are UTF-8");
        cluster.ok(["cluster", "backup", "--recipient", &recipient, file]);
        let secrets = block_on(list_secrets(cluster.socket())).expect("it serves");
        Self { backup, identity, secrets, _ground: test_env }
    }

    fn restore(&self, case: &Case, environment: Vec<(String, String)>) -> CommandOutput {
        let mut command = plain_command();
        command.args(["cluster", "restore", "--from"]).arg(&self.backup);
        command.arg("--identity-file").arg(&self.identity);
        command.arg("--data-dir").arg(&case.data).envs(environment);
        run(command, b"")
    }

    /// Checks that the manager has all data, or else that the restore can be repeated. `done` says
    /// that the restore has reported success, so the manager has to start. With `by_hand`, the
    /// second restore may fail because of files of the first restore. Its error has to name the
    /// directory. The test then deletes the directory and restores once more.
    fn assert_complete_or_retry(&self, case: &Case, done: bool, by_hand: bool) {
        let what = &case.what;
        let reason = match case.reopen() {
            Ok(found) => return assert_eq!(found, self.secrets, "{what}"),
            Err(reason) => reason,
        };
        assert!(!done, "{what}: it was said to be restored, and does not start: {reason}");
        let mut again = self.restore(case, Vec::new());
        if again.code != 0 && by_hand {
            case.assert_error_names_file(&again.stderr);
            fs::remove_dir_all(&case.data).expect("the ground is ours");
            again = self.restore(case, Vec::new());
        }
        assert_eq!(again.code, 0, "{what}: not again, after {reason}: {}", again.stderr);
        assert_eq!(case.reopen().as_ref(), Ok(&self.secrets), "{what}");
    }
}

fn case(address: SocketAddr, what: &str) -> Case {
    Case::new("disk_faults::restore", address, what, &[])
}

/// Restores without a fault, and records the disk operations.
fn record_run(shim: &Shim, source: &Source, kind: Option<FaultKind>) -> (Case, WatchedDir) {
    let case = case(free_address(), "no fault");
    let watched = WatchedDir::new(shim, &case.test_env, &case.data);
    let fault = kind.map(|kind| Fault { kind, at: u64::MAX });
    let output = source.restore(&case, watched.environment(fault));
    assert_eq!(output.code, 0, "{}", output.stderr);
    (case, watched)
}

#[test]
#[ignore = "needs root"]
fn a_restore_can_be_retried_after_a_disk_error() {
    let shim = Shim::build();
    let source = Source::new();
    for (kind, sample_size) in [(FaultKind::Io, 4), (FaultKind::Full, 2), (FaultKind::Half, 2)] {
        let (_case, watched) = record_run(&shim, &source, Some(kind));
        run_cases(faults_for_run(kind, &watched, sample_size), |fault, address| {
            let case = case(address, &format!("{kind:?} {}", fault.at));
            let watched = WatchedDir::new(&shim, &case.test_env, &case.data);
            let output = source.restore(&case, watched.environment(Some(fault)));
            if output.code != 0 {
                case.assert_error_names_file(&output.stderr);
            }
            source.assert_complete_or_retry(&case, output.code == 0, false);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_restore_is_complete_or_can_be_retried_after_a_power_failure() {
    let shim = Shim::build();
    let source = Source::new();
    let (recorded, watched) = record_run(&shim, &source, None);
    let trace = watched.trace();
    run_cases(power_failures(&trace, 5), |(moment, left), address| {
        let case = case(address, &format!("{left:?} {moment}"));
        Disk::after(&trace[..moment]).lose_power(&recorded.data, &case.data, left);
        source.assert_complete_or_retry(&case, moment == trace.len(), true);
    });
}
