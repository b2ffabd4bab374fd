//! Secret values exist only where they have to be (guarantees G12 and G13). Random values, called
//! markers, pass through the whole system. Then the test searches every place where a Keyhole
//! process could have left them.
//!
//! The test searches for both halves of each marker, so that it also finds a partly overwritten
//! copy. In files and in logs at trace level, it also searches for hex, base 64, numbers and
//! escapes. The worker of the node decrypts a value for each READ request of the kernel. The search
//! begins after the last READ was answered. So it must find no value in plaintext, not even in the
//! worker (docs/reference/threat-model.md, "Secrets in memory").

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keyhole_tests::scan::{self, Needle};
use keyhole_tests::{
    Cluster, CommandOutput, Machine, NodeOptions, TestEnv, scan_target_binary, wait,
};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::rotator::sync::SyncFixture;

/// 48 random bytes.
fn marker() -> Vec<u8> {
    let mut bytes = vec![0; 48];
    getrandom::fill(&mut bytes).expect("the kernel has random bytes");
    bytes
}

/// Searches the arguments and environments of all processes repeatedly.
struct ArgumentScanner {
    ending: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<(u64, Vec<String>)>,
}

impl ArgumentScanner {
    fn start(needles: Vec<Needle>) -> Self {
        let ending = Arc::new(AtomicBool::new(false));
        let end = Arc::clone(&ending);
        let thread = std::thread::spawn(move || {
            let mut looks = 0;
            let mut hits = Vec::new();
            while !end.load(Ordering::Relaxed) && hits.is_empty() {
                hits = scan::arguments(&needles);
                looks += 1;
            }
            (looks, hits)
        });
        Self { ending, thread }
    }

    fn finish(self) {
        self.ending.store(true, Ordering::Relaxed);
        let (looks, hits) = self.thread.join().expect("no panic");
        assert!(hits.is_empty(), "{hits:#?}");
        assert!(looks > 1, "nothing was looked at");
    }
}

/// Checks that the process has none of these bytes in its memory. The scan must have read all
/// mappings, except secret memory and the kernel's own pages.
#[track_caller]
fn assert_not_in_memory(who: &str, pid: i32, needles: &[Needle]) {
    let scan = scan::memory(pid, needles);
    println!("{who}: {} MiB searched, not readable: {:?}", scan.bytes >> 20, scan.unreadable);
    assert!(scan.hits.is_empty(), "{who} still has it: {:#?}", scan.hits);
    assert!(scan.bytes > 4 << 20, "{who}: hardly anything was searched");
    // Only the process itself can read its memfd_secret. The kernel's own pages contain no data of
    // the process.
    let expected = ["[vvar", "[vsyscall]", "/secretmem"];
    let odd = |name: &&String| !expected.iter().any(|known| name.starts_with(known));
    let odd: Vec<_> = scan.unreadable.iter().filter(odd).collect();
    assert!(odd.is_empty(), "{who}: not searched: {odd:?}");
}

/// Lets the kernel write a core file when a daemon crashes, if the daemon allows it. sudo lowers the
/// hard limit to 0, and only `CAP_SYS_RESOURCE` can raise it again.
fn allow_core_files() {
    if setrlimit(Resource::Core, Rlimit { current: None, maximum: None }).is_err() {
        let maximum = getrlimit(Resource::Core).maximum;
        println!("this machine limits core files to {maximum:?} bytes");
        setrlimit(Resource::Core, Rlimit { current: maximum, maximum }).expect("anybody may");
    }
}

#[test]
#[ignore = "needs root"]
fn no_plaintext_remains_after_a_full_secret_lifecycle() {
    allow_core_files();
    let loud = ["--log-level", "trace"];
    let cluster = Cluster::start_with(Arc::new(TestEnv::new()), &loud);
    // The log has so many lines that another line may contain "ready" first. So ask the manager
    // itself.
    wait::until("the manager to answer", || check_success(&cluster.keyhole(["cluster", "status"])));
    let options = NodeOptions { args: loud.map(str::to_owned).to_vec(), ..Default::default() };
    let node = cluster.node_with(options);
    wait::until("the node to answer", || check_success(&node.keyhole(["node", "status"])));
    let mut machine = Machine { node, cluster };

    let markers = [marker(), marker(), marker(), marker()];
    let [from_file, from_stdin, rotated, last] = &markers;
    let named = [
        ("the one from a file", from_file),
        ("the one from stdin", from_stdin),
        ("the rotated one", rotated),
        ("the last one", last),
    ];
    let plain: Vec<Needle> = named.iter().flat_map(|(what, c)| scan::halves(what, c)).collect();
    let printed: Vec<Needle> =
        named.iter().flat_map(|(what, c)| scan::encoded_halves(what, c)).collect();

    let watch = ArgumentScanner::start(printed.clone());
    let told = run_lifecycle(&machine, &markers);
    watch.finish();

    // Search at once. Later, other data could have overwritten a copy that a daemon forgot to
    // erase.
    let worker = machine.node.worker().expect("a worker runs");
    assert_not_in_memory("worker", worker, &plain);
    let manager = machine.cluster.manager().pid();
    assert_not_in_memory("manager", manager, &plain);
    let supervisor = machine.node.supervisor().pid();
    assert_not_in_memory("supervisor", supervisor, &plain);

    let told_wrong: Vec<String> = {
        let dir = tempfile::tempdir().expect("a temporary folder");
        std::fs::write(dir.path().join("answers"), told).expect("it is ours");
        scan::files(dir.path(), &printed).hits
    };
    assert!(told_wrong.is_empty(), "the CLI said it: {told_wrong:#?}");

    assert_no_core(&mut machine, worker);
    let test_env = Arc::clone(machine.cluster.test_env());
    let logs = [machine.cluster.manager().log(), machine.node.supervisor().log()];
    for log in logs {
        assert!(log.contains(" TRACE "), "a daemon was not loud: {:.2000}", log);
    }
    assert_not_in_files(&test_env, &printed);
    drop(machine);
    // The daemons must not have written a value while they exited.
    assert_not_in_files(&test_env, &printed);
}

fn check_success(output: &CommandOutput) -> Result<(), String> {
    if output.code == 0 { Ok(()) } else { Err(output.stderr.clone()) }
}

/// Creates, reads, rotates and rolls back secrets, and runs every command that shows something.
/// Returns everything that the CLI printed.
fn run_lifecycle(machine: &Machine, markers: &[Vec<u8>; 4]) -> String {
    let [from_file, from_stdin, rotated, last] = markers;
    let cluster = &machine.cluster;
    // The operator's own files are outside the directories that are searched.
    let own = tempfile::tempdir().expect("a temporary folder");
    let write = |name: &str, bytes: &[u8]| {
        let path = own.path().join(name);
        std::fs::write(&path, bytes).expect("it is ours");
        path.display().to_string()
    };
    let mut told = cluster.ok(["secret", "create", "db", &write("first", from_file)]);
    told += &cluster.ok_with(["secret", "create", "api", "-"], from_stdin);
    machine.service("web", &["db", "api"]);
    let task = machine.task("web");
    let read = |name: &str| task.slurp(machine.secret_path(name)).expect("its own secret");
    assert!(read("db") == *from_file);
    assert!(read("api") == *from_stdin);
    told += &cluster.ok(["secret", "rotate", "--wait", "db", &write("second", rotated)]);
    assert!(read("db") == *rotated);
    told += &cluster.ok(["secret", "rollback", "db"]);
    machine.wait_until("the rollback to arrive", || read("db") == *from_file);
    for ask in [
        vec!["secret", "inspect", "db", "api"],
        vec!["secret", "inspect", "--pretty", "db"],
        vec!["secret", "history", "db"],
        vec!["secret", "status", "db"],
        vec!["secret", "ls"],
        vec!["service", "inspect", "web"],
        vec!["service", "ps", "web"],
        vec!["node", "ls"],
        vec!["cluster", "status"],
    ] {
        told += &cluster.ok(ask);
    }
    // These commands are refused after they have read the value.
    let again = cluster.keyhole_with(["secret", "create", "db", "-"], from_file);
    assert_eq!(again.code, 1, "it exists");
    told += &format!("{}{}", again.stdout, again.stderr);
    let missing = cluster.keyhole_with(["secret", "rotate", "nothing", "-"], rotated);
    assert_eq!(missing.code, 1, "there is none");
    told += &format!("{}{}", missing.stdout, missing.stderr);
    // The read below causes the last READ request. After the rotation, the file has a new inode. So
    // the read reaches the worker, and not only the page cache.
    told += &cluster.ok_with(["secret", "rotate", "--wait", "api", "-"], last);
    assert!(read("api") == *last);
    told
}

/// Checks that a crash writes no core file, although the limit allows it.
fn assert_no_core(machine: &mut Machine, worker: i32) {
    let start = std::time::SystemTime::now();
    let status = std::fs::read_to_string(format!("/proc/{worker}/limits")).expect("it lives");
    let line = status.lines().find(|line| line.starts_with("Max core file size"));
    println!("worker: {}", line.unwrap_or_default());
    let supervisor = machine.node.stop(Signal::ABORT);
    let manager = machine.cluster.stop(Signal::ABORT);
    for (who, ended) in [("supervisor", supervisor), ("manager", manager)] {
        println!("{who}: {ended}");
        assert!(ended.signal().is_some() && !ended.core_dumped(), "{who}: {ended}");
    }
    for dir in [Path::new("."), Path::new("/")] {
        let entries = std::fs::read_dir(dir).expect("readable").flatten();
        let cores = entries.filter(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            let written = entry.metadata().and_then(|facts| facts.modified());
            name.starts_with("core") && written.is_ok_and(|written| written >= start)
        });
        assert_eq!(cores.count(), 0, "a core file in {}", dir.display());
    }
}

/// Searches the directories of the daemons, the working directory and the system's temporary directories.
#[track_caller]
fn assert_not_in_files(test_env: &TestEnv, needles: &[Needle]) {
    let scan = scan::files(test_env.dir(), needles);
    println!("{} files searched in {}", scan.files, test_env.dir().display());
    assert!(scan.hits.is_empty(), "{:#?}", scan.hits);
    assert!(scan.files > 5, "the folders of the daemons are elsewhere");
    for dir in [".", "/tmp", "/var/tmp", "/dev/shm", "/run/keyhole"] {
        let Ok(entries) = std::fs::read_dir(dir) else { continue };
        let plain = entries.flatten().filter(|entry| entry.file_type().is_ok_and(|t| t.is_file()));
        for entry in plain {
            let small = entry.metadata().is_ok_and(|facts| facts.len() < 64 << 20);
            // The file may belong to another test, which may just have removed it.
            if small && entry.path().exists() {
                let hits = scan::file(&entry.path(), needles);
                let found: Vec<_> = hits.iter().filter(|hit| !hit.contains("cannot")).collect();
                assert!(found.is_empty(), "{found:#?}");
            }
        }
    }
}

/// Checks the scanner itself: it has to find a marker on the heap of another process.
#[test]
#[ignore = "needs root"]
fn the_scanner_finds_a_planted_marker() {
    let marker = marker();
    let mut scan_target = Command::new(scan_target_binary())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the keeper runs");
    let mut input = scan_target.stdin.take().expect("piped");
    // The marker is in a larger heap, near the border between two chunks of the scan.
    let mut bytes = vec![7; 9 << 20];
    let at = (4 << 20) - 20;
    bytes[at..at + 48].copy_from_slice(&marker);
    input.write_all(&bytes).expect("it reads");
    drop(input);
    let mut line = String::new();
    BufReader::new(scan_target.stdout.take().expect("piped")).read_line(&mut line).expect("a pipe");
    let found = scan::memory(scan_target.id() as i32, &scan::halves("it", &marker));
    let absent = scan::memory(scan_target.id() as i32, &scan::halves("it", &self::marker()));
    scan_target.kill().and_then(|()| scan_target.wait()).expect("our own child");
    assert!(found.hits.iter().any(|hit| hit.starts_with("first half")), "{found:?}");
    assert!(found.hits.iter().any(|hit| hit.starts_with("last half")), "{found:?}");
    assert!(absent.hits.is_empty(), "{absent:?}");
}

const QUOTED: &str = "q7Zk2mVx9Lp4Tn8Rw3Hc";

/// Each program that handles values is replaced by one that quotes a value in its error, as the real ones can.
#[test]
#[ignore = "needs root"]
fn stderr_of_external_programs_is_shown_only_by_check() {
    let mut shop = SyncFixture::new();
    let script = format!("#!/bin/sh\necho 'ERROR: connection refused near {QUOTED}' >&2; exit 7");
    std::fs::create_dir(shop.path("bin")).unwrap();
    let programs = ["sops", "aws", "kubectl", "psql", "mariadb", "redis-cli"];
    let files = programs.map(|name| format!("bin/{name}"));
    for file in files.iter().map(String::as_str).chain(["etc/keyhole/sources/own"]) {
        shop.write(file, &script);
        std::fs::set_permissions(shop.path(file), PermissionsExt::from_mode(0o755)).unwrap();
    }
    shop.env.push(("PATH", format!("{}:/usr/bin:/bin", shop.path("bin"))));
    shop.write("file.yaml", "a: ENC[x]");
    shop.write("login", "[client]\nuser=a\npassword=b");
    let database = |source: &str| {
        let admin = shop.path("login");
        format!(
            "['shop.{source}']\nsource = '{source}'\nhost = '127.0.0.1:1'\nroles = ['a', 'b']\nadmin = '{admin}'\n"
        )
    };
    let mut sections = ["postgres", "mysql", "redis"].map(database).to_vec();
    let sops_path = format!("path = '{}'", shop.path("file.yaml"));
    for (source, setting) in [
        ("sops", &*sops_path),
        ("aws", "path = ''"),
        ("kubernetes", "namespace = 'a'"),
        ("own", ""),
    ] {
        sections.push(format!("['shop.from-{source}.*']\nsource = '{source}'\n{setting}\n"));
    }
    shop.write("rotator.toml", &sections.concat());

    let _rotator = shop.start();
    wait::until("a diagnosis for each section", || {
        let problems = shop.run_rotator(&["ls", "--format", "{{.Problem}}"]).stdout;
        let diagnosed = problems.matches("(exit status: 7): connection refused").count();
        (diagnosed == sections.len()).ok_or(problems)
    });
    shop.assert_nowhere(QUOTED);
    let checked = shop.run_rotator(&["check"]);
    assert_eq!(checked.stderr.matches(QUOTED).count(), sections.len(), "{checked:?}");
    shop.assert_nowhere(QUOTED);
}

#[test]
#[ignore = "needs root"]
fn known_values_are_redacted_from_source_errors() {
    let shop = SyncFixture::new();
    let fields = serde_json::json!({"": STANDARD.encode(QUOTED)});
    let item = serde_json::json!({"name": "token", "stamp": "1", "fields": fields});
    shop.write("page", &serde_json::json!({"items": [item]}).to_string());
    let _rotator = shop.start();
    shop.wait_for_value("shop.token", QUOTED);
    let item = serde_json::json!({"name": "token", "error": format!("{QUOTED} has expired")});
    shop.write("page", &serde_json::json!({"items": [item]}).to_string());
    shop.wait_for_problem("item token: [value] has expired");
    let source = shop.path("etc/keyhole/sources/own");
    let script = format!("#!/bin/sh\necho '{{\"error\": \"cannot parse {QUOTED}\"}}'; exit 1");
    std::fs::write(source, script).unwrap();
    shop.wait_for_problem("cannot parse [value]");
    shop.assert_nowhere(QUOTED);
}

/// Vault and kubectl take `NAME=VALUE`, and people swap arguments. The error may end up in the log of a CI job.
#[test]
#[ignore = "needs root"]
fn a_value_passed_as_a_name_is_not_echoed() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "db", "-"], b"x");
    let verbs = ["inspect", "rm", "history", "status", "access", "rollback", "rotate", "create"];
    let others = [
        "secret @",
        "secret create @ -",
        "secret create db @",
        "secret rotate @ /missing",
        "secret rotate db @",
        "secret apply @ -",
        "secret update @ --label-add a=b",
        "service create web --secret @",
        "service create web --secret source=@",
    ];
    let lines = verbs.iter().map(|verb| format!("secret {verb} @")).chain(others.map(String::from));
    for line in lines {
        for typed in [format!("db={QUOTED}"), format!("{QUOTED}!")] {
            let line = format!("--output json {}", line.replace('@', &typed));
            let output = cluster.keyhole_with(line.split(' '), b"x");
            assert!(
                output.code != 0 && !format!("{output:?}").contains(QUOTED),
                "{line}: {output:?}"
            );
        }
    }
    let needles = scan::halves("the value", QUOTED.as_bytes());
    assert_eq!(scan::files(cluster.test_env().dir(), &needles).hits, [""; 0]);
}
