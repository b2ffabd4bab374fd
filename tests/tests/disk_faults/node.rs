//! A node's own files on a failing disk: its identity and its list of tasks (guarantee G8). In
//! each run, a different operation fails, or the power fails after an operation. Every acknowledged
//! change is there afterwards, and no change is partly applied.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use keyhole_node_fs::cluster::join::IdentityStore;
use keyhole_node_fs::kernel::cgroups::CgroupRoot;
use keyhole_node_fs::memory::registry::TaskRegistry;
use keyhole_tests::disk::{Disk, Fault, FaultKind, Shim, Survivors, WatchedDir};
use keyhole_tests::{TestEnv, node_files_binary};

/// The managers that the identity names, and the number of tasks.
type NodeState = (Option<String>, usize);

/// What the files contain after each change of the program `node_files`.
fn states() -> [NodeState; 6] {
    let first = Some("first:1".to_owned());
    let second = Some("second:2".to_owned());
    [
        (None, 0),
        (first, 0),
        (second.clone(), 0),
        (second.clone(), 1),
        (second.clone(), 2),
        (second, 1),
    ]
}

/// Reads the files as a node does at its start.
fn load_state(data: &Path) -> Result<NodeState, String> {
    let stored = IdentityStore::open(data).and_then(|store| store.load());
    let stored = stored.map_err(|error| error.to_string())?;
    let root = CgroupRoot::find().expect("cgroup v2");
    let tasks = TaskRegistry::restore(data, "boot".to_owned(), &root).map_err(|e| e.to_string())?;
    Ok((stored.map(|stored| stored.managers.concat()), tasks.iter().count()))
}

/// Creates the input directory of the program `node_files`, with an identity and the path of a cgroup.
fn create_input(test_env: &TestEnv) -> std::path::PathBuf {
    let dir = test_env.dir().join("given");
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/golden/node.identity");
    fs::create_dir(&dir).expect("the ground is ours");
    fs::copy(golden, dir.join("identity")).expect("the folder is ours");
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    fs::set_permissions(dir.join("identity"), private).expect("it is ours");
    let cgroup = test_env.cgroup().path().display().to_string();
    fs::write(dir.join("cgroup"), cgroup).expect("the folder is ours");
    dir
}

/// The result of the program `node_files`.
#[derive(Debug)]
struct ScriptResult {
    /// The number of disk operations at each acknowledged change.
    acknowledged: Vec<usize>,
    succeeded: bool,
    error: String,
}

fn script(watched: &WatchedDir, data: &Path, given: &Path, fault: Option<Fault>) -> ScriptResult {
    let mut script = Command::new(node_files_binary());
    // A backtrace would contain the word "panic", which the test looks for.
    script.arg(data).arg(given).envs(watched.environment(fault)).env("RUST_BACKTRACE", "0");
    script.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = script.spawn().expect("the binary runs");
    let mut go_on = child.stdin.take().expect("it is piped");
    let mut acknowledged = Vec::new();
    for _ in BufReader::new(child.stdout.take().expect("it is piped")).lines() {
        acknowledged.push(watched.operations());
        go_on.write_all(b"\n").expect("it waits for it");
    }
    let output = child.wait_with_output().expect("our own child");
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    ScriptResult { acknowledged, succeeded: output.status.success(), error }
}

#[test]
#[ignore = "needs root"]
fn node_files_survive_an_error_at_any_operation() {
    let shim = Shim::build();
    for kind in [FaultKind::Io, FaultKind::Full, FaultKind::Half] {
        let mut count = 0;
        loop {
            let fault = Fault { kind, at: count };
            let test_env = TestEnv::new();
            let data = test_env.dir().join("n");
            let watched = WatchedDir::new(&shim, &test_env, &data);
            let output = script(&watched, &data, &create_input(&test_env), Some(fault));
            if !watched.has_failed(fault) {
                assert!(output.succeeded, "without a fault: {output:?}");
                break;
            }
            let named = output.succeeded || output.error.contains(&*data.display().to_string());
            assert!(named && !output.error.contains("panic"), "{fault:?}: {output:?}");
            let found = load_state(&data).unwrap_or_else(|error| panic!("{fault:?}: {error}"));
            let acknowledged = output.acknowledged.len();
            let fits = states()[acknowledged..].contains(&found);
            // The removal of a task need not be on the disk. A restarted node sees it, because the
            // task's cgroup no longer exists.
            let ended = acknowledged == 5 && found == states()[4];
            assert!(fits || ended, "{fault:?}: {found:?} after {output:?}");
            count += 1;
        }
        println!("{kind:?}: {count} operations failed in turn");
        assert!(count >= 4, "{kind:?}: only {count}");
    }
}

#[test]
#[ignore = "needs root"]
fn node_files_survive_a_power_failure_at_any_point() {
    let shim = Shim::build();
    let test_env = TestEnv::new();
    let data = test_env.dir().join("n");
    let watched = WatchedDir::new(&shim, &test_env, &data);
    let output = script(&watched, &data, &create_input(&test_env), None);
    assert_eq!(output.acknowledged.len(), 5, "{output:?}");
    let trace = watched.trace();
    for moment in 0..=trace.len() {
        let acknowledged = output.acknowledged.partition_point(|done| *done <= moment);
        for left in Survivors::ALL {
            let image = test_env.dir().join(format!("image-{moment}-{left:?}"));
            Disk::after(&trace[..moment]).lose_power(&data, &image, left);
            let found = load_state(&image).unwrap_or_else(|e| panic!("{left:?} {moment}: {e}"));
            let last = states().len().min(acknowledged + 2);
            let fits = states()[acknowledged..last].contains(&found);
            assert!(fits, "{left:?} {moment}: {found:?} after change {acknowledged}");
        }
    }
    println!("power lost at {} moments", trace.len() + 1);
}
