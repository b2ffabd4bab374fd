//! A manager on a failing disk (guarantees G7 and G8). A fixed script makes changes repeatedly. In
//! each run, a different file operation of the manager fails. In other runs, the power fails after
//! an operation. At the next start, every acknowledged change is there, and no change is partly
//! applied. If a file is damaged, the manager may refuse to start, but has to name the file.
//!
//! This tests the real program with all its files: store, mark, key file and audit.
//! `manager/tests/store/faults.rs` tests every operation of the store, in memory.
//!
//! Each run takes a fraction of a second. So by default, the test tries a sample of the operations.
//! With `KEYHOLE_SOAK`, it tries all of them. `KEYHOLE_FAULT` selects a single case, and each
//! failure message shows the value for its case.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use keyhole_manager::audit::{Verifier, files};
use keyhole_proto::v1;
use keyhole_tests::disk::{
    Case, Disk, Fault, FaultKind, Secrets, Shim, WatchedDir, block_on, faults_for_run, is_selected,
    power_failures, run_cases, sample,
};
use keyhole_tests::operator::Operator;
use keyhole_tests::{free_address, is_soak, wait};
use tonic::Status;

/// Every start has the option `--init`, also the starts after a fault. The option must not create a
/// second cluster in the same directory. The small file size makes the audit log use more than one
/// file.
const ARGS: [&str; 3] = ["--init", "--audit-file-size", "4KiB"];

fn case(address: SocketAddr, what: &str) -> Case {
    Case::new("disk_faults::manager", address, what, &ARGS)
}

/// The result of the script.
#[derive(Default)]
struct ScriptResult {
    /// The number of changes that were acknowledged.
    acknowledged: usize,
    /// For each acknowledged change: the number of disk operations until its acknowledgement.
    operations: Vec<usize>,
    /// Whether one more change was acknowledged after a change had failed.
    late: bool,
}

const CHANGES: [(&str, &str, usize); 8] = [
    ("create", "a", 40),
    ("rotate", "a", 40),
    ("create", "b", 20_000),
    ("rotate", "b", 100_000),
    ("store keys", "", 0),
    ("remove", "a", 0),
    ("tokens", "", 9),
    ("create", "c", 1),
];

/// The secrets after each change.
fn states() -> Vec<Secrets> {
    let mut states = vec![Secrets::new()];
    for (change, name, _) in CHANGES {
        let mut next = states.last().expect("the first").clone();
        match change {
            "remove" => drop(next.remove(name)),
            "store keys" | "tokens" => {}
            _ => *next.entry(name.to_owned()).or_default() += 1,
        }
        states.push(next);
    }
    states
}

/// Makes the changes until one fails. Then it tries one more change.
async fn script(socket: &Path, watched: &WatchedDir) -> ScriptResult {
    let mut output = ScriptResult::default();
    let Ok(operator) = Operator::connect(socket).await else { return output };
    for (change, name, size) in CHANGES {
        let value = vec![b'x'; size];
        let done = match change {
            "create" => operator.create(name, &value).await.map(drop),
            "rotate" => operator.rotate(name, &value).await.map(drop),
            "store keys" => rotate_store_keys(&operator).await,
            "tokens" => rotate_tokens(&operator, size).await,
            _ => {
                let secret = name.to_owned();
                let request =
                    v1::RemoveSecretRequest { purge: false, secret, forget_previous: false };
                operator.api().remove_secret(request).await.map(drop)
            }
        };
        if done.is_err() {
            output.late = operator.create("late", b"late").await.is_ok();
            return output;
        }
        output.acknowledged += 1;
        output.operations.push(watched.operations());
    }
    output
}

/// Replaces the join token this many times. That writes enough lines to begin another audit file.
async fn rotate_tokens(operator: &Operator, times: usize) -> Result<(), Status> {
    let role = v1::TokenRole::Worker.into();
    for _ in 0..times {
        operator
            .api()
            .join_token(v1::JoinTokenRequest { role, rotate: true, ..Default::default() })
            .await?;
    }
    Ok(())
}

/// Lets the manager rewrite its store with new keys. Waits until this is done and the previous keys
/// are gone.
async fn rotate_store_keys(operator: &Operator) -> Result<(), Status> {
    let mut api = operator.api();
    let wanted = api.rotate_store_keys(v1::RotateStoreKeysRequest {}).await?.into_inner();
    let started = Instant::now();
    loop {
        let managers = api.list_managers(v1::ListRequest {}).await?.into_inner().managers;
        if managers.iter().all(|manager| manager.store_number == wanted.store_number) {
            return Ok(());
        }
        assert!(
            started.elapsed() < wait::DEFAULT_TIMEOUT,
            "the store is not rewritten: {managers:?}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Runs the script without a fault, and records its operations.
fn record_run(shim: &Shim, kind: Option<FaultKind>) -> (Case, WatchedDir, ScriptResult) {
    let case = case(free_address(), "no fault");
    let watched = WatchedDir::new(shim, &case.test_env, &case.data);
    let (mut manager, ready) =
        case.start(watched.environment(kind.map(|kind| Fault { kind, at: u64::MAX })));
    ready.expect("it starts on a disk that is well");
    let output = block_on(script(&case.socket(), &watched));
    assert!(manager.terminate().success());
    assert_eq!(output.acknowledged, CHANGES.len());
    assert_eq!(files(&case.data.join("audit")).expect("it is there").len(), 2, "another file");
    (case, watched, output)
}

/// Runs the script with one failing operation. Then starts the manager on a healthy disk.
fn run_with_fault(shim: &Shim, fault: Fault, address: SocketAddr) {
    let case = case(address, &format!("{:?} {}", fault.kind, fault.at));
    let what = &case.what;
    let watched = WatchedDir::new(shim, &case.test_env, &case.data);
    let (mut manager, ready) = case.start(watched.environment(Some(fault)));
    let output = match ready {
        Ok(()) => block_on(script(&case.socket(), &watched)),
        Err(_) => ScriptResult::default(),
    };
    match manager.exit_status() {
        Some(_) => case.assert_error_names_file(&manager.log()),
        None => drop(manager.terminate()),
    }
    let log = manager.log();
    assert!(!log.contains("keyhole: internal error"), "{what}: a panic:\n{log}");
    match case.reopen() {
        Ok(mut found) => {
            let late = found.remove("late").is_some();
            assert!(late || !output.late, "{what}: a late change was acknowledged and is gone");
            let fits = states()[output.acknowledged..].contains(&found);
            assert!(fits, "{what}: after change {} there is {found:?}", output.acknowledged);
            verify_audit_log(&case);
        }
        // Only a partly written mark may prevent the start.
        Err(line) => {
            assert!(
                fault.kind == FaultKind::Half && line.contains("mark-"),
                "{what}: it does not start any more: {line}"
            );
            // Before the first acknowledged change, the audit log may not exist yet.
            if output.acknowledged > 0 {
                verify_audit_log(&case);
            }
        }
    }
}

/// The audit log must be complete, or must itself record which lines are missing.
fn verify_audit_log(case: &Case) {
    let dir = case.data.join("audit");
    let mut verifier = Verifier::new(None, true);
    for (_, file) in files(&dir).expect("the folder is there") {
        let bytes = fs::read(&file).expect("it is ours");
        verifier
            .verify_file(&file.display().to_string(), bytes.as_slice())
            .expect("it is in memory");
    }
    let problems: Vec<_> = verifier.finish().problems.into_iter().map(|found| found.what).collect();
    assert!(problems.is_empty(), "{}: {problems:?}", case.what);
}

fn run_with_each_fault(kind: FaultKind, sample_size: usize) {
    let shim = Shim::build();
    let (_case, watched, _) = record_run(&shim, Some(kind));
    run_cases(faults_for_run(kind, &watched, sample_size), |fault, address| {
        run_with_fault(&shim, fault, address)
    });
}

#[test]
#[ignore = "needs root"]
fn an_io_error_at_any_operation_loses_nothing() {
    run_with_each_fault(FaultKind::Io, 6);
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_at_any_moment_loses_nothing() {
    run_with_each_fault(FaultKind::Full, 4);
}

#[test]
#[ignore = "needs root"]
fn a_partial_write_loses_nothing() {
    run_with_each_fault(FaultKind::Half, 4);
}

#[test]
#[ignore = "needs root"]
fn a_power_failure_loses_nothing_acknowledged() {
    let shim = Shim::build();
    let (recorded, watched, output) = record_run(&shim, None);
    let trace = watched.trace();
    assert_eq!(trace.len(), watched.operations(), "the trace has every operation");
    run_cases(power_failures(&trace, 6), |(moment, left), address| {
        let case = case(address, &format!("{left:?} {moment}"));
        let what = &case.what;
        Disk::after(&trace[..moment]).lose_power(&recorded.data, &case.data, left);
        let acknowledged = output.operations.partition_point(|done| *done <= moment);
        match case.reopen() {
            Ok(found) => {
                let fits = states()[acknowledged..].contains(&found);
                assert!(fits, "{what}: after change {acknowledged} there is {found:?}");
            }
            Err(line) => assert!(
                acknowledged == 0,
                "{what}: {acknowledged} changes were acknowledged, and it does not start: {line}"
            ),
        }
    });
}

/// Copies the directory of a stopped manager, and flips one bit of one file.
fn copy_with_bit_flip(from: &Path, to: &Path, file: &str, bit: usize) {
    fs::create_dir(to).expect("the ground is ours");
    fs::create_dir(to.join("audit")).expect("the folder is ours");
    for name in FILES {
        // This also copies the file's mode, which has to be right for the key file.
        fs::copy(from.join(name), to.join(name)).expect("they are ours");
    }
    let mut bytes = fs::read(to.join(file)).expect("it is ours");
    bytes[bit / 8] ^= 1 << (bit % 8);
    fs::write(to.join(file), bytes).expect("it is ours");
}

const FILES: [&str; 6] = [
    "kek",
    "mark-2",
    "log-2",
    "snapshot-2",
    "audit/audit-000001.jsonl",
    "audit/audit-000002.jsonl",
];

/// G8: a flipped bit in any file is harmless, or the manager refuses to start and names the file.
/// `manager/tests/store/damage.rs` tests each bit of a store's rows and of its mark.
#[test]
#[ignore = "needs root"]
fn a_bit_flip_is_harmless_or_fails_startup_with_the_file_name() {
    let shim = Shim::build();
    let (stopped, ..) = record_run(&shim, None);
    let places = if is_soak() { 200 } else { 4 };
    let cases = FILES.into_iter().flat_map(|file| {
        let bytes = fs::read(stopped.data.join(file)).expect("it is there");
        // The end of a log is space for later frames.
        let bits = bytes.iter().rposition(|byte| *byte != 0).expect("it is not empty") * 8;
        (0..places).map(move |place| (file, bits / places * place + 7 * place % 8))
    });
    let asked = cases.filter(|(file, bit)| is_selected(&format!("{file} {bit}")));
    let refused = Mutex::new(BTreeSet::new());
    run_cases(asked, |(file, bit), address| {
        let case = case(address, &format!("{file} {bit}"));
        copy_with_bit_flip(&stopped.data, &case.data, file, bit);
        match case.reopen() {
            Ok(found) => assert_eq!(Some(&found), states().last(), "{}", case.what),
            Err(line) => {
                let named = line.contains(&*case.data.join(file).display().to_string());
                assert!(named, "{line}");
                refused.lock().expect("no panic while it is held").insert(file);
            }
        }
    });
    let refused = refused.into_inner().expect("no panic while it was held");
    assert!(std::env::var_os("KEYHOLE_FAULT").is_some() || refused.len() == 4, "{refused:?}");
}

/// The verifier has to notice each flipped bit in an audit file. It reports a problem, or an
/// incomplete last line.
#[test]
#[ignore = "needs root"]
fn a_bit_flip_in_the_audit_log_is_detected() {
    let shim = Shim::build();
    let (stopped, ..) = record_run(&shim, None);
    let bytes = fs::read(stopped.data.join(FILES[4])).expect("it is ours");
    for bit in sample(0..bytes.len() * 8, 1000) {
        let mut bad = bytes.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let mut verifier = Verifier::new(None, true);
        verifier.verify_file("audit", bad.as_slice()).expect("it is in memory");
        let report = verifier.finish();
        assert!(!report.problems.is_empty() || !report.notes.is_empty(), "bit {bit}");
    }
}
