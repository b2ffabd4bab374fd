//! The managers' audit log (guarantees G10, G11 and G21). Its lines form a hash chain, and the
//! cluster keeps some hashes as checkpoints. `audit verify` uses both to detect and locate
//! tampering.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keyhole_tests::{Cluster, CommandOutput, Daemon, TestEnv, keyhole_binary, run, wait};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// How long the test waits for a checkpoint. Managers report their checkpoints every 10 s.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(40);

/// Starts a manager with small audit files, so that there are many of them.
fn start() -> Cluster {
    Cluster::start_with(Arc::new(TestEnv::new()), &["--audit-file-size", "4KiB"])
}

fn files(data: &Path) -> Vec<PathBuf> {
    let dir = fs::read_dir(data.join("audit")).unwrap();
    let mut files: Vec<PathBuf> = dir.map(|entry| entry.unwrap().path()).collect();
    files.retain(|file| file.is_file());
    files.sort();
    files
}

fn lines(data: &Path) -> Vec<Value> {
    let text: String = files(data).iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn last_line(data: &Path) -> u64 {
    lines(data).last().and_then(|line| line["seq"].as_u64()).unwrap_or(0)
}

/// Waits until the cluster has a checkpoint that covers all current lines of a manager.
fn wait_for_checkpoint(target: &Cluster) {
    let last = last_line(target.data());
    let id = target.ok(["manager", "ls", "--format", "{{.Address}} {{.Member}}"]);
    let address = format!("{} ", target.address());
    let id = id.lines().find_map(|line| line.strip_prefix(&address)).unwrap().to_owned();
    wait::until_within(CHECKPOINT_TIMEOUT, "the audit to be noted", || {
        let status = target.keyhole(["cluster", "status", "-f", "json"]).stdout;
        let status: Value = serde_json::from_str(&status).unwrap_or_default();
        let managers = status["Managers"].as_array().cloned().unwrap_or_default();
        let own = managers.iter().find(|manager| manager["ID"].as_u64() == id.parse().ok());
        match own.and_then(|own| own["AuditLine"].as_u64()) {
            Some(line) if line >= last => Ok(()),
            line => Err(format!("{line:?} of {last}")),
        }
    });
}

fn verify(via: &Cluster, data: &Path, more: &[&str]) -> CommandOutput {
    let mut command = via.command(["audit", "verify", "--data-dir"]);
    command.arg(data).args(more);
    run(command, b"")
}

#[track_caller]
fn assert_intact(via: &Cluster, data: &Path) -> String {
    let output = verify(via, data, &[]);
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    assert!(output.stdout.contains("whole: "), "{}", output.stdout);
    output.stdout
}

/// The first problem that `audit verify` reports. Panics if it reports none.
#[track_caller]
fn first_problem(via: &Cluster, data: &Path, more: &[&str]) -> String {
    let output = verify(via, data, more);
    assert_eq!(output.code, 1, "{}{}", output.stdout, output.stderr);
    assert!(output.stderr.contains("failed verification: "), "{}", output.stderr);
    assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);
    output.stdout.lines().next().unwrap_or_default().to_owned()
}

fn edit(file: &Path, change: impl FnOnce(&mut Vec<String>)) {
    let text = fs::read_to_string(file).unwrap();
    let mut lines = text.lines().map(str::to_owned).collect();
    change(&mut lines);
    fs::write(file, lines.join("\n") + "\n").unwrap();
}

/// G11: every manager logs a change, with the pid of the operator's process. A pid is meaningless
/// without its machine, so the event also identifies the manager that received the request.
#[test]
#[ignore = "needs root"]
fn change_events_record_the_manager_that_received_the_request() {
    let managers = Cluster::start_many(3);
    let numbers = managers[0].ok(["manager", "ls", "--format", "{{.Address}} {{.Member}}"]);
    for (at, asked) in managers.iter().enumerate() {
        let name = format!("pw-{at}");
        asked.ok_with(["secret", "create", &name, "-"], b"v");
        let address = format!("{} ", asked.address());
        let number = numbers.lines().find_map(|line| line.strip_prefix(&address)).unwrap();
        let number: u64 = number.parse().unwrap();
        for of in &managers {
            let its = |line: &Value| line["objects"][0] == *name;
            wait::until("its line", || match lines(of.data()).into_iter().find(its) {
                Some(line) if line["via"] == number => Ok(()),
                other => Err(format!("{other:?}, and not via {number}")),
            });
        }
    }
}

/// G21: at a clean stop, a manager reports a checkpoint. So another manager can find out if the
/// last lines are cut off later.
#[test]
#[ignore = "needs root"]
fn a_clean_stop_checkpoints_the_last_lines() {
    let first = start();
    let mut managers = [first.join(), first.join(), first];
    for of in 0..3 {
        let name = format!("s{of}");
        managers[of].ok_with(["secret", "create", &name, "-"], b"v");
        managers[of].refused_with(["secret", "create", &name, "-"], b"v");
        managers[of].stop(Signal::TERM);
        let by = &managers[(of + 1) % 3];
        assert_intact(by, managers[of].data());
        edit(files(managers[of].data()).last().unwrap(), |lines| drop(lines.pop()));
        let found = first_problem(by, managers[of].data(), &[]);
        assert!(found.contains("truncated: the files end at line "), "{found}");
        managers[of].resume();
        wait::until("it to say so", || {
            if lines(managers[of].data()).iter().any(|line| !line["missing"].is_null()) {
                Ok(())
            } else {
                Err(managers[of].manager().log())
            }
        });
    }
}

/// G21: every kind of change to the audit files of a manager is found. The test changes copies of
/// the files, and another manager verifies them.
#[test]
#[ignore = "needs root"]
fn verify_locates_tampering_in_any_managers_files() {
    let first = start();
    let mut managers = [first.join(), first.join(), first];
    for round in 0..24 {
        let by = &managers[round % 3];
        let name = format!("s{round}");
        by.ok_with(["secret", "create", &name, "-"], b"v");
        by.refused_with(["secret", "create", &name, "-"], b"v");
    }
    managers.iter().for_each(wait_for_checkpoint);
    for (at, of) in managers.iter().enumerate() {
        assert!(files(of.data()).len() > 3, "{:?}", files(of.data()));
        let said = assert_intact(&managers[(at + 1) % 3], of.data());
        assert!(said.contains("checkpoint(s) from the cluster"), "{said}");
        let text = fs::read_to_string(files(of.data()).last().unwrap()).unwrap();
        assert!(!text.contains("audit.heads"), "telling of it is no line");
    }

    let by = &managers[0];
    let copy = by.test_env().dir().join("copy");
    let tamper = |change: &dyn Fn(&[PathBuf]), wanted: &[&str], offline: bool| {
        let _ = fs::remove_dir_all(&copy);
        fs::create_dir_all(copy.join("audit")).unwrap();
        for file in files(managers[1].data()) {
            fs::copy(&file, copy.join("audit").join(file.file_name().unwrap())).unwrap();
        }
        change(&files(&copy));
        let found = first_problem(by, &copy, &[]);
        for part in wanted {
            assert!(found.contains(part), "{part:?} in {found}");
        }
        if offline {
            drop(first_problem(by, &copy, &["--offline"]))
        } else {
            assert_eq!(verify(by, &copy, &["--offline"]).code, 0)
        }
    };
    let second = "audit-000002.jsonl";
    let byte = |lines: &mut Vec<String>| lines[3] = lines[3].replacen("\"pid\":", "\"gid\":", 1);
    tamper(&|f| edit(&f[1], byte), &[second, ":4: it was changed"], true);
    tamper(&|f| edit(&f[1], |l| drop(l.remove(3))), &[second, ":4: line ", "missing"], true);
    let fake = r#"{"index":4,"action":"secret.rm"}"#;
    tamper(
        &|f| edit(&f[1], |l| l.insert(3, fake.into())),
        &[second, ":4: not a line of the chain"],
        true,
    );
    tamper(
        &|f| fs::remove_file(&f[1]).unwrap(),
        &["3.jsonl:1: ", "missing", second, "was not found"],
        true,
    );
    tamper(&|f| fs::remove_file(&f[0]).unwrap(), &[second, ":1: lines 1 to "], true);
    // Change the number of the second file to four billion. The error must not list four billion
    // missing files.
    let leap = |lines: &mut Vec<String>| {
        let start: Value = serde_json::from_str(&lines[0]).unwrap();
        let seq = start["seq"].as_u64().unwrap();
        lines[0] = lines[0].replacen("\"number\":2,", "\"number\":4294967295,", 1).replacen(
            &format!("\"seq\":{seq},"),
            &format!("\"seq\":{},", seq + 5),
            1,
        );
    };
    tamper(
        &|f| edit(&f[1], leap),
        &["missing", "audit-000002.jsonl to audit-4294967294.jsonl were not found"],
        true,
    );
    let cut = |f: &[PathBuf]| edit(f.last().unwrap(), |l| drop(l.pop()));
    tamper(&cut, &["truncated: the files end at line "], false);
    tamper(&|f| fs::remove_file(f.last().unwrap()).unwrap(), &["truncated"], false);
    // Put the files of another manager in place of this manager's files.
    let others = |files: &[PathBuf]| {
        files.iter().for_each(|file| fs::remove_file(file).unwrap());
        let dir = files[0].parent().unwrap();
        for file in self::files(managers[2].data()) {
            fs::copy(&file, dir.join(file.file_name().unwrap())).unwrap();
        }
        let first = dir.join("audit-000001.jsonl");
        let own = self::lines(managers[1].data())[0]["file"]["manager"].to_string();
        edit(&first, |l| {
            let theirs =
                serde_json::from_str::<Value>(&l[0]).unwrap()["file"]["manager"].to_string();
            l[0] = l[0].replace(&theirs, &own);
        });
    };
    tamper(&others, &["it was changed"], true);

    // Cut off a line while the manager is down. At its next start, the manager writes a line about
    // the missing lines. So the gap stays visible forever.
    let victim = &mut managers[2];
    victim.stop(Signal::TERM);
    let data = victim.data().to_owned();
    let before = last_line(&data);
    let newest = files(&data).pop().unwrap();
    edit(&newest, |l| drop(l.pop()));
    victim.resume();
    wait::until_within(CHECKPOINT_TIMEOUT, "the manager to see that lines are missing", || {
        let told = lines(&data).iter().any(|line| !line["missing"].is_null());
        if told { Ok(()) } else { Err(format!("{} lines, {before} before", lines(&data).len())) }
    });
    for more in [&[][..], &["--offline"]] {
        assert!(first_problem(&managers[0], &data, more).contains("missing before it"));
    }
    assert!(managers[2].manager().log().contains("lines of the audit log are missing"));
}

/// G11 after crashes: whenever a manager is killed, its audit log is complete afterwards.
#[test]
#[ignore = "needs root"]
fn the_audit_log_is_intact_after_a_kill_during_writes() {
    let mut cluster = start();
    for round in 0..4 {
        let mut writers: Vec<Child> =
            (0..4).map(|writer| spawn_writer(&cluster, round, writer)).collect();
        let before = last_line(cluster.data());
        wait::until("lines to be written", || match last_line(cluster.data()) {
            last if last > before + 8 => Ok(()),
            last => Err(format!("{last}")),
        });
        cluster.stop(Signal::KILL);
        for writer in &mut writers {
            let _ = writer.kill();
            writer.wait().unwrap();
        }
        if round == 3 {
            // A crash of the machine can leave an incomplete line at the end of the file.
            let newest = files(cluster.data()).pop().unwrap();
            let mut file = fs::OpenOptions::new().append(true).open(newest).unwrap();
            file.write_all(b"{\"index\":99,\"at\":\"20").unwrap();
        }
        cluster.resume();
        cluster.ok_with(["secret", "create", &format!("after{round}"), "-"], b"v");
        let said = assert_intact(&cluster, cluster.data());
        assert_eq!(said.contains("note: "), round == 3, "{said}");
    }
    let created = |name: &str| {
        let lines = lines(cluster.data());
        lines.iter().filter(|line| line["outcome"] == "done" && line["objects"][0] == name).count()
    };
    for name in cluster.ok(["secret", "ls", "--format", "{{.Name}}"]).lines() {
        assert_eq!(created(name), 1, "one line for {name}");
    }
}

/// Starts a shell that creates secrets until it is killed.
fn spawn_writer(cluster: &Cluster, round: usize, writer: usize) -> Child {
    let keyhole = cluster.command(["secret", "create"]);
    let words: Vec<_> = std::iter::once(keyhole.get_program()).chain(keyhole.get_args()).collect();
    let mut shell = Command::new("sh");
    let script = format!("i=0; while echo v | \"$@\" r{round}w{writer}n$i - ; do i=$((i+1)); done");
    shell.args(["-c", &script, "sh"]).args(words).stdout(Stdio::null()).stderr(Stdio::null());
    shell.spawn().unwrap()
}

/// G10: if the disk of the audit log is full, changes still work. The audit log's lines are written
/// when there is space again.
#[test]
#[ignore = "needs root"]
fn a_full_disk_blocks_no_revocation_and_loses_no_event() {
    let test_env = Arc::new(TestEnv::new());
    fs::create_dir(test_env.dir().join("m")).unwrap();
    let disk = test_env.small_disk("m/audit", 1);
    let cluster = Cluster::start_on(Arc::clone(&test_env));
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let filler = disk.mount_point().join("filler");
    let mut file = fs::File::create(&filler).unwrap();
    while file.write_all(&[0; 4096]).is_ok() {}
    let before = last_line(cluster.data());
    cluster.ok(["service", "rm", "web"]);
    cluster.ok(["secret", "rm", "pw"]);
    cluster.create_secrets((0..40).map(|n| format!("a-name-of-some-length-{n}")), b"v");
    let full = last_line(cluster.data());
    assert!(full < before + 42, "the disk was full: {before} {full}");
    let health = || cluster.ok(["cluster", "status", "--format", "{{.Health}}"]);
    let ill = health();
    assert!(ill.contains("audit") && ill.contains("No space left"), "{ill}");
    drop(file);
    fs::remove_file(&filler).unwrap();
    wait::until("the lines that waited", || match last_line(cluster.data()) {
        last if last == before + 42 => Ok(()),
        last => Err(format!("{last} of {}", before + 42)),
    });
    assert_eq!(health().trim(), "ok");
    let said = assert_intact(&cluster, cluster.data());
    assert!(!said.contains("note: "), "no piece of a line is left: {said}");
}

/// A write of many lines can fail halfway, and an append-only file cannot be truncated afterwards.
#[test]
#[ignore = "needs root"]
fn an_append_only_log_stays_intact_when_its_disk_fills() {
    let test_env = Arc::new(TestEnv::new());
    fs::create_dir(test_env.dir().join("m")).unwrap();
    let disk = test_env.small_disk("m/audit", 1);
    let cluster = Cluster::start_on(Arc::clone(&test_env));
    run_ok(Command::new("chattr").arg("+a").args(files(cluster.data())));
    let mut filler = fs::File::create(disk.mount_point().join("filler")).unwrap();
    while filler.write_all(&[0; 4096]).is_ok() {}
    cluster.create_secrets((0..500).map(|n| format!("pw-{n}")), b"v");
    let logged = || {
        let is_new_secret = |line: &&Value| line["objects"][0].to_string().contains("pw-");
        lines(cluster.data()).iter().filter(is_new_secret).count()
    };

    let before = logged();
    filler.set_len(filler.metadata().unwrap().len() - 4096).unwrap();
    wait::until("some lines", || if logged() > before { Ok(()) } else { Err("none".to_owned()) });
    filler.set_len(0).unwrap();
    wait::until("each line once", || match logged() {
        500 => Ok(()),
        count => Err(count.to_string()),
    });
    assert_intact(&cluster, cluster.data());
}

/// A disk for the audit log, which a test can freeze. Then each write to it hangs until the end of
/// the freeze, and cannot even be killed.
struct HangingDisk {
    at: PathBuf,
    /// Thaws the disk after a while, even if this test is killed.
    guard: Mutex<Option<Child>>,
}

impl HangingDisk {
    fn mount(test_env: &TestEnv, name: &str) -> Self {
        let image = test_env.dir().join("disk.img");
        let at = test_env.dir().join(name);
        fs::create_dir_all(&at).unwrap();
        fs::File::create(&image).unwrap().set_len(16 << 20).unwrap();
        run_ok(Command::new("mkfs.ext4").arg("-q").arg(&image));
        // The disk is unmounted with the test's directory.
        run_ok(Command::new("mount").args(["-o", "loop"]).args([&image, &at]));
        Self { at, guard: Mutex::new(None) }
    }

    fn freeze(&self) {
        let script = "sleep 30; exec fsfreeze --unfreeze \"$0\"";
        let mut guard = Command::new("sh");
        guard.args(["-c", script]).arg(&self.at);
        guard.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        *self.guard.lock().unwrap() = Some(guard.spawn().unwrap());
        run_ok(Command::new("fsfreeze").arg("--freeze").arg(&self.at));
    }

    /// Returns whether the disk was frozen.
    fn thaw(&self) -> bool {
        let thaw = Command::new("fsfreeze").arg("--unfreeze").arg(&self.at).output();
        if let Some(mut guard) = self.guard.lock().unwrap().take() {
            let _ = guard.kill();
            let _ = guard.wait();
        }
        thaw.unwrap().status.success()
    }
}

impl Drop for HangingDisk {
    fn drop(&mut self) {
        self.thaw();
    }
}

fn run_ok(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// G10: a disk that hangs stops only the audit log. Its lines are written when the disk answers
/// again.
#[test]
#[ignore = "needs root"]
fn a_hung_disk_blocks_no_request_and_loses_no_event() {
    let test_env = Arc::new(TestEnv::new());
    let mounted = HangingDisk::mount(&test_env, "m/audit");
    let mut cluster = Cluster::start_on(Arc::clone(&test_env));
    // Dropped first, so that the disk thaws before the manager has to exit.
    let disk = mounted;
    cluster.ok_with(["secret", "create", "before", "-"], b"v");
    let before = last_line(cluster.data());
    disk.freeze();
    let began = Instant::now();
    cluster.ok_with(["secret", "create", "during", "-"], b"v");
    cluster.refused_with(["secret", "create", "during", "-"], b"v");
    assert!(cluster.ok(["secret", "ls"]).contains("during"));
    let health = || cluster.ok(["cluster", "status", "--format", "{{.Health}}"]);
    health();
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    wait::until("the status to name the disk", || match health() {
        ill if ill.contains("m/audit/audit-000001.jsonl has not responded since 20") => Ok(()),
        other => Err(other),
    });
    assert!(disk.thaw());
    wait::until("the lines that waited", || match last_line(cluster.data()) {
        last if last == before + 2 => Ok(()),
        last => Err(format!("{last} of {}", before + 2)),
    });
    wait::until("the status to be good", || match health().trim() {
        "ok" => Ok(()),
        other => Err(other.to_owned()),
    });
    assert_intact(&cluster, cluster.data());

    // A manager that stops gives up after some seconds, and says what is lost.
    disk.freeze();
    cluster.ok_with(["secret", "create", "late", "-"], b"v");
    cluster.manager().signal(Signal::TERM);
    wait::until_within(CHECKPOINT_TIMEOUT, "the manager to give up", || {
        let log = cluster.manager().log();
        let said = "lost audit events when it stopped: the last lines of the audit log (1) could not be written to ";
        if log.contains(said) { Ok(()) } else { Err(log) }
    });
    assert!(disk.thaw());
    assert_eq!(cluster.manager().wait().code(), Some(1));

    disk.freeze();
    cluster.resume();
    assert!(disk.thaw());
    cluster.ok_with(["secret", "create", "after", "-"], b"v");
    assert_intact(&cluster, cluster.data());
}

/// A manager that starts needs the last line of its audit log, so it waits for the disk. Here, a
/// pipe that nobody writes to stands for a file on a disk that hangs.
#[test]
#[ignore = "needs root"]
fn startup_logs_that_it_is_waiting_for_the_audit_disk() {
    let mut cluster = start();
    cluster.stop(Signal::TERM);
    let pipe = cluster.data().join("audit/audit-000099.jsonl");
    run_ok(Command::new("mkfifo").arg(&pipe));
    let test_env = Arc::clone(cluster.test_env());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait::until("the manager to say why it waits", || match test_env.logs() {
                logs if logs.contains("the audit log's disk is not responding") => Ok(()),
                logs => Err(logs),
            });
            let writer = fs::File::options().write(true).open(&pipe).unwrap();
            fs::remove_file(&pipe).unwrap();
            drop(writer);
        });
        cluster.resume();
    });
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
}

/// Old files are compressed, and removed after the time of `--audit-keep`. `audit verify` and
/// `audit tail` read them like the others.
#[test]
#[ignore = "needs root"]
fn old_files_are_compressed_and_removed_after_the_retention_period() {
    let test_env = Arc::new(TestEnv::new());
    let mut cluster = Cluster::start_with(test_env, &["--audit-file-size", "64KiB"]);
    cluster.create_secrets((0..420).map(|n| format!("a-name-of-some-length-{n}")), b"v");
    let dir = cluster.data().join("audit");
    let names = || {
        let names = files(cluster.data());
        names.iter().map(|file| file.extension().unwrap() == "gz").collect::<Vec<_>>()
    };
    let all = names().len();
    assert!(all > 1, "{:?}", files(cluster.data()));
    wait::until("all but the last to be compressed", || match names() {
        now if now.iter().filter(|packed| **packed).count() == all - 1 => Ok(()),
        now => Err(format!("{now:?}")),
    });
    let said = assert_intact(&cluster, cluster.data());
    assert!(said.contains(&format!(" lines in {all} files ")), "{said}");
    let data = cluster.data().to_str().unwrap().to_owned();
    let tail = cluster.ok(["audit", "tail", "-n", "300", "--data-dir", &data]);
    let seq = |line: &str| serde_json::from_str::<Value>(line).unwrap()["seq"].as_u64().unwrap();
    let numbers: Vec<u64> = tail.lines().map(seq).collect();
    assert!(numbers.len() == 300 && numbers.is_sorted_by(|a, b| a + 1 == *b), "{numbers:?}");
    let old = dir.join("audit-000001.jsonl.gz");
    let named = cluster.ok(["audit", "verify", "--offline", old.to_str().unwrap()]);
    assert!(named.contains("whole: "), "{named}");
    let zcat = Command::new("zcat").arg(&old).output().unwrap();
    assert!(zcat.status.success() && zcat.stdout.starts_with(b"{\"file\":{\"number\":1,"));

    cluster.stop(Signal::TERM);
    cluster.resume_with(&["--audit-keep", "1s"]);
    wait::until("the old files to be removed", || match files(cluster.data()) {
        left if left.len() == 1 => Ok(()),
        left => Err(format!("{left:?}")),
    });
    let said = first_problem(&cluster, cluster.data(), &[]);
    assert!(said.contains("the manager removed lines 1 to "), "{said}");
    let output = verify(&cluster, cluster.data(), &["--allow-removed"]);
    assert!(output.code == 0 && output.stdout.starts_with("note: "), "{output:?}");
}

/// G10: if audit log and store are on the same disk, the audit log leaves some space to the store.
#[test]
#[ignore = "needs root"]
fn the_audit_log_reserves_space_for_the_database_on_a_shared_disk() {
    let test_env = Arc::new(TestEnv::new());
    let disk = test_env.small_disk("m", 64);
    let cluster = Cluster::start_on(Arc::clone(&test_env));
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let before = last_line(cluster.data());
    // Another program fills the disk, up to the last 4 MiB. That is half of the space that the
    // audit log leaves to the store.
    let filler = disk.mount_point().join("filler");
    let file = fs::File::create(&filler).unwrap();
    let free = rustix::fs::statvfs(disk.mount_point()).unwrap();
    let all_but = free.f_bavail * free.f_frsize - (4 << 20);
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, all_but).unwrap();
    cluster.ok(["service", "rm", "web"]);
    cluster.ok(["secret", "rm", "pw"]);
    assert_eq!(last_line(cluster.data()), before, "they wait");
    drop(file);
    fs::remove_file(&filler).unwrap();
    wait::until("the lines that waited", || match last_line(cluster.data()) {
        last if last == before + 2 => Ok(()),
        last => Err(format!("{last} of {}", before + 2)),
    });
    assert_intact(&cluster, cluster.data());
}

/// G10: a manager may have to stop before it could write all lines of its audit log. Its log and
/// its exit code then say so.
#[test]
#[ignore = "needs root"]
fn shutdown_with_a_full_disk_reports_the_number_of_lost_lines() {
    let test_env = Arc::new(TestEnv::new());
    fs::create_dir(test_env.dir().join("m")).unwrap();
    let disk = test_env.small_disk("m/audit", 1);
    let mut cluster = Cluster::start_on(Arc::clone(&test_env));
    let filler = disk.mount_point().join("filler");
    let mut file = fs::File::create(&filler).unwrap();
    while file.write_all(&[0; 4096]).is_ok() {}
    drop(file);
    // The first lines may still fit into the last page that the audit log's file already has on the
    // disk. So make changes until a line has to wait.
    let mut made = 0;
    while !cluster.manager().log().contains("buffering events in memory") {
        cluster.ok_with(["secret", "create", &format!("s{made}"), "-"], b"v");
        made += 1;
    }
    cluster.ok_with(["secret", "create", "last", "-"], b"v");
    let status = cluster.stop(Signal::TERM);
    let log = cluster.manager().log();
    assert_eq!(status.code(), Some(1), "{log}");
    let newest = cluster.data().join("audit/audit-000001.jsonl");
    let written = fs::read_to_string(&newest).unwrap();
    let whole = written.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let lost = made + 1 - whole.filter(|line| line.contains("secret.create")).count();
    assert!(lost >= 2, "{written}");
    let said = format!(
        "lost audit events when it stopped: the last lines of the audit log ({lost}) could not be written to {}: No space left",
        newest.display()
    );
    assert!(log.contains(&said), "{log}");
    fs::remove_file(&filler).unwrap();
    cluster.resume();
    assert_eq!(cluster.stop(Signal::TERM).code(), Some(0));
}

/// If a manager fails after it has joined, an operator has to remove it and join it again. So a new
/// manager checks that it can write its audit log before it asks to join. If the check fails, the
/// manager can simply be started again.
#[test]
#[ignore = "needs root"]
fn a_manager_with_an_unwritable_audit_log_does_not_join() {
    let cluster = Cluster::start();
    let test_env = cluster.test_env();
    let data = test_env.dir().join("late");
    fs::create_dir(&data).unwrap();
    let disk = test_env.small_disk("late/audit", 1);
    let token = test_env.dir().join("late.token");
    fs::write(&token, cluster.ok(["cluster", "join-token", "-q", "manager"])).unwrap();
    let run = |token: &Path| {
        let mut command = Command::new(keyhole_binary());
        command.args(["manager", "run", "--listen", "127.0.0.1:0", "--data-dir"]).arg(&data);
        command.arg("--socket").arg(test_env.dir().join("late.sock"));
        command.args(["--join", &cluster.address().to_string(), "--token-file"]).arg(token);
        Daemon::start(test_env, "late", command)
    };
    disk.make_read_only();
    let mut refused = run(&token);
    assert_eq!(refused.wait().code(), Some(1));
    assert!(refused.log().contains("cannot open the audit log in"), "{}", refused.log());
    assert_eq!(cluster.ok(["manager", "ls", "-q"]).lines().count(), 1);
    disk.resize(1);
    // This start fails after the check of the audit log, because there is no token file. It must
    // not leave anything that prevents the next start.
    let none = test_env.dir().join("none");
    let mut refused = run(&none);
    assert_eq!(refused.wait().code(), Some(1));
    assert!(refused.log().contains(none.to_str().unwrap()), "{}", refused.log());
    let mut late = run(&token);
    late.wait_for_word("ready");
    assert_eq!(cluster.ok(["manager", "ls", "--format", "{{.Member}}"]), "1\n2\n");
}

/// A running command, and the lines of its output.
struct Lines(Child, Receiver<String>);

impl Lines {
    fn spawn(mut command: Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).for_each(|line| drop(sender.send(line)));
        });
        Self(child, lines)
    }

    fn next(&self) -> Value {
        let line = self.1.recv_timeout(wait::DEFAULT_TIMEOUT).expect("a line in time");
        serde_json::from_str(&line).unwrap()
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root"]
fn tail_follows_across_files_and_exits_on_a_signal() {
    let cluster = start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    let data = cluster.data().to_str().unwrap().to_owned();
    let tail = cluster.ok(["audit", "tail", "-n", "1", "--data-dir", &data]);
    assert!(tail.contains("secret.create") && tail.lines().count() == 1, "{tail}");
    let last = last_line(cluster.data());
    let mut follow = Lines::spawn(cluster.command(["audit", "tail", "-fn1", "--data-dir", &data]));
    assert_eq!(follow.next()["seq"], last);
    let begun = files(cluster.data()).len();
    let mut seen = last;
    while files(cluster.data()).len() < begun + 2 {
        cluster.ok(["secret", "update", "pw", "--label-add", &format!("n={seen}")]);
        seen += 1;
        assert_eq!(follow.next()["seq"], seen, "each line, in order");
        while seen < last_line(cluster.data()) {
            seen += 1;
            assert_eq!(follow.next()["seq"], seen);
        }
    }
    kill_process(Pid::from_child(&follow.0), Signal::INT).unwrap();
    let status = follow.0.wait().unwrap();
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(2), "{status}");
    // Ask for more lines than the newest file has.
    let all = cluster.ok(["audit", "tail", "-n", "1000", "--data-dir", &data]);
    assert_eq!(all.lines().count(), lines(cluster.data()).len());
    let missing = cluster.refused(["audit", "tail", "--data-dir", "/nonexistent"]);
    assert!(
        missing.contains("/nonexistent/audit") && missing.contains("with --data-dir"),
        "{missing}"
    );
}

#[test]
#[ignore = "needs root"]
fn syslog_gets_a_copy_of_each_line() {
    let test_env = Arc::new(TestEnv::new());
    let path = test_env.dir().join("log");
    let syslog = UnixDatagram::bind(&path).unwrap();
    syslog.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).unwrap();
    let cluster = Cluster::start_with(test_env, &["--audit-syslog", path.to_str().unwrap()]);
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    let mut bytes = [0; 65_536];
    loop {
        let length = syslog.recv(&mut bytes).expect("a line in time");
        let text = String::from_utf8_lossy(&bytes[..length]);
        assert!(text.starts_with("<85>1 2"), "{text}");
        if text.contains("\"action\":\"secret.create\"") {
            break;
        }
    }
}
