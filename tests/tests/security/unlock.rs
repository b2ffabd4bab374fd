//! Managers that unlock themselves (guarantee G32), with the package's scripts, a TPM in software and a Tang server.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use keyhole_tests::{Clock, Cluster, Daemon, TestEnv, free_address, run, scan, wait};
use rustix::process::Signal;

use crate::security::lock::{lock, status, unlock, wait_for_new_keys, wait_for_new_unlock_key};

fn packaged(name: &str) -> String {
    format!("{}/../packaging/unlock/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn shell(script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]);
    let output = run(command, b"");
    assert_eq!(output.code, 0, "{script}: {}", output.stderr);
    output.stdout
}

/// A program that runs `script`, which the test may replace.
fn write_program(test_env: &TestEnv, script: &str) -> String {
    let file = test_env.dir().join("program");
    // Another thread's child could still have the file open for writing, so this process must not write it.
    let draft = test_env.dir().join("draft");
    fs::write(&draft, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&draft, fs::Permissions::from_mode(0o755)).unwrap();
    shell(&format!("cp {0} {0}.new && mv {0}.new {1}", draft.display(), file.display()));
    file.display().to_string()
}

/// Starts the TPM whose memory is in the directory `chip`, as that of the manager with the data directory `data`.
fn start_tpm(test_env: &TestEnv, data: &Path, chip: &str) -> Daemon {
    let state = test_env.dir().join(chip);
    fs::create_dir_all(&state).unwrap();
    let socket = data.with_extension("tpm").display().to_string();
    let mut command = Command::new("swtpm");
    command.args(["socket", "--tpm2", "--flags", "not-need-init,startup-clear"]);
    command.arg(format!("--tpmstate=dir={}", state.display()));
    command.arg(format!("--server=type=unixio,path={socket}"));
    command.arg(format!("--ctrl=type=unixio,path={socket}.ctrl"));
    let daemon = Daemon::start(test_env, "swtpm", command);
    wait::until("the TPM", || {
        std::os::unix::net::UnixStream::connect(&socket).map_err(|error| error.to_string())
    });
    daemon
}

/// The package's script, with the TPM that belongs to the calling manager's data directory.
fn tpm_program(test_env: &TestEnv) -> String {
    let data = r"$(tr '\0' '\n' </proc/$PPID/cmdline | grep -A1 -x -e --data-dir | tail -1)";
    write_program(
        test_env,
        &format!("TPM2TOOLS_TCTI=swtpm:path={data}.tpm exec {} $1", packaged("tpm")),
    )
}

struct TangServer {
    keys: PathBuf,
    address: SocketAddr,
}

impl TangServer {
    /// Also returns the program that uses this server.
    fn new(test_env: &TestEnv) -> (Self, String) {
        let keys = test_env.dir().join("tang");
        let address = free_address();
        let thumbprint = shell(&format!(
            "mkdir {0}; /usr/libexec/tangd-keygen {0}; jose jwk thp -i $(grep -l '\"sign\"' {0}/*)",
            keys.display()
        ));
        let settings = test_env.dir().join("tang.json");
        let json =
            serde_json::json!({"url": format!("http://{address}"), "thp": thumbprint.trim()});
        fs::write(&settings, json.to_string()).unwrap();
        // Under the clock of a test, the many processes of clevis would be slow.
        let script = format!(
            "LD_PRELOAD= TANG_SETTINGS={} exec {} $1",
            settings.display(),
            packaged("tang")
        );
        (Self { keys, address }, write_program(test_env, &script))
    }

    fn start(&self, test_env: &TestEnv) -> Daemon {
        let mut command = Command::new("systemd-socket-activate");
        command.args(["--inetd", "--accept", "--listen", &self.address.to_string()]);
        command.arg("/usr/libexec/tangd").arg(&self.keys);
        let daemon = Daemon::start(test_env, "tang", command);
        wait::until("Tang", || TcpStream::connect(self.address).map_err(|error| error.to_string()));
        daemon
    }
}

fn three_managers(test_env: &Arc<TestEnv>, program: &str) -> Vec<Cluster> {
    let first = Cluster::start_with(test_env.clone(), &["--unlock-with", program]);
    let others = [first.join(), first.join()];
    first.ok(["manager", "ls", "--wait", "3"]);
    wait_for_health(&first, "has --unlock-with, but keeps a key file");
    [first].into_iter().chain(others).collect()
}

#[track_caller]
fn wait_for_health(manager: &Cluster, text: &str) -> String {
    wait::until_within(Duration::from_secs(60), text, || match status(manager, "Health") {
        health if health == text || text != "ok" && health.contains(text) => Ok(health),
        health => Err(health),
    })
}

fn wrapped_keys(manager: &Cluster) -> usize {
    let names = fs::read_dir(manager.data()).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().starts_with("wrapped-key-")).count()
}

/// `cut_power` stops what the program talks to, and starts it again.
fn assert_auto_unlock_after_key_changes(managers: &mut [Cluster], mut cut_power: impl FnMut()) {
    managers[0].ok_with(["secret", "create", "pw", "-"], b"value");
    let mut key = lock(&managers[0]);
    wait_for_new_keys(&managers[0]);
    let mut restart = |managers: &mut [Cluster]| {
        managers.iter_mut().for_each(|manager| _ = manager.stop(Signal::KILL));
        cut_power();
        managers.iter_mut().for_each(Cluster::resume);
        wait_for_health(&managers[0], "ok");
        managers[0].ok_with(["secret", "rotate", "pw", "-"], b"next");
    };
    // Until somebody has seen the new key, the previous one counts.
    managers[0].ok(["cluster", "rotate-store-keys"]);
    restart(managers);
    let told = managers[0].keyhole(["status", "--format", "json"]).stdout;
    assert!(told.contains("keeps the previous key until"), "{told}");
    let third = managers[2].address().to_string();
    for change in [&[][..], &["cluster", "shred"], &["manager", "demote", &third]] {
        if !change.is_empty() {
            managers[0].ok(change);
        }
        key = wait_for_new_unlock_key(&managers[0], &key);
        wait_for_new_keys(&managers[0]);
        restart(managers);
    }
    assert_eq!(Vec::from_iter(managers.iter().map(wrapped_keys)), [1, 1, 0]);
    assert!(!managers[0].data().join("kek").exists());
    let found = scan::files(managers[0].test_env().dir(), &scan::halves("the key", key.as_bytes()));
    assert!(found.hits.is_empty() && found.files > 3, "{found:?}");
    let audit = fs::read_to_string(managers[0].data().join("audit/audit-000001.jsonl")).unwrap();
    let by_program =
        audit.lines().filter(|line| line.contains("\"unlocked\"") && line.contains("\"program\":"));
    assert_eq!(by_program.count(), 4, "{audit}");
}

#[test]
#[ignore = "needs root"]
fn three_managers_auto_unlock_with_tpms() {
    let test_env = Arc::new(TestEnv::new());
    let mut managers = three_managers(&test_env, &tpm_program(&test_env));
    let dirs = Vec::from_iter(managers.iter().map(|manager| manager.data().to_owned()));
    let start = || {
        let chips = dirs.iter().zip(["a", "b", "c"]);
        Vec::from_iter(chips.map(|(data, chip)| start_tpm(&test_env, data, chip)))
    };
    let mut tpms = start();
    assert_auto_unlock_after_key_changes(&mut managers, || {
        tpms.iter_mut().for_each(|tpm| _ = tpm.kill());
        tpms = start();
    });
}

#[test]
#[ignore = "needs root"]
fn three_managers_auto_unlock_with_tang() {
    let test_env = Arc::new(TestEnv::new());
    let (tang, program) = TangServer::new(&test_env);
    let mut server = tang.start(&test_env);
    assert_auto_unlock_after_key_changes(&mut three_managers(&test_env, &program), || {
        server.kill();
        server = tang.start(&test_env);
    });
}

/// A manager whose store is locked, and its unlock key.
fn single_manager(test_env: &Arc<TestEnv>, program: &str) -> (Cluster, String) {
    let cluster = Cluster::start_with(test_env.clone(), &["--unlock-with", program]);
    let key = lock(&cluster);
    wait_for_new_keys(&cluster);
    (cluster, key)
}

#[test]
#[ignore = "needs root"]
fn with_another_tpm_the_unlock_key_opens_the_store_and_is_wrapped_again() {
    let test_env = Arc::new(TestEnv::new());
    let data = test_env.dir().join("m");
    let mut tpm = start_tpm(&test_env, &data, "first");
    let (mut cluster, key) = single_manager(&test_env, &tpm_program(&test_env));
    cluster.stop(Signal::KILL);
    tpm.kill();
    let mut other = start_tpm(&test_env, &data, "second");
    cluster.resume_locked();
    wait_for_health(&cluster, "unwrap' failed: the TPM cannot unseal the key");
    unlock(&cluster, &key);
    wait_for_health(&cluster, "ok");
    cluster.restart(Signal::KILL);

    cluster.stop(Signal::KILL);
    other.kill();
    cluster.resume_locked();
    wait_for_health(&cluster, "unwrap' failed: the TPM is missing");
}

#[test]
#[ignore = "needs root"]
fn a_manager_waits_for_an_unresponsive_or_late_server() {
    let test_env = Arc::new(TestEnv::new());
    let (tang, program) = TangServer::new(&test_env);
    let mut server = tang.start(&test_env);
    let clock = Clock::new(test_env.dir().join("clock"));
    let args = ["--unlock-with", &program];
    let mut cluster =
        Cluster::start_with_vars(test_env.clone(), &args, clock.environment_with_timers());
    lock(&cluster);
    wait_for_new_keys(&cluster);
    cluster.stop(Signal::KILL);
    server.signal(Signal::STOP);
    cluster.resume_locked();
    let callers = || shell(&format!("pgrep -cf '^curl.*{}' || true", tang.address));
    let one_caller =
        || wait::until("one curl", || if callers() == "1\n" { Ok(()) } else { Err(callers()) });
    one_caller();
    clock.set_seconds(30);
    wait_for_health(&cluster, "unwrap' did not finish in 30 s, and was killed");
    // Only the second call is left.
    one_caller();
    server.kill();
    wait_for_health(&cluster, "unwrap' failed: the Tang server does not answer");
    // The delay is what this tests: the manager must not give up.
    if std::env::var_os("KEYHOLE_SOAK").is_some() {
        std::thread::sleep(Duration::from_secs(60));
    }
    let _late = tang.start(&test_env);
    wait_for_health(&cluster, "ok");
}

#[test]
#[ignore = "scripts/test-stores installs Vault"]
fn the_manuals_program_for_vault_unlocks_a_manager() {
    let test_env = Arc::new(TestEnv::new());
    let address = free_address();
    let mut server = Command::new("vault");
    server.args(["server", "-dev", "-dev-no-store-token", "-dev-root-token-id=test"]);
    server.arg(format!("-dev-listen-address={address}"));
    let server = Daemon::start(&test_env, "vault", server);
    let variables = format!("export VAULT_ADDR=http://{address} VAULT_TOKEN=test");
    shell(&format!(
        "{variables}; until vault secrets enable transit; do sleep 0.2; done; vault write -f transit/keys/keyhole"
    ));
    let blocks = keyhole_tests::transcript::blocks(include_str!("../../../docs/operate/keys.md"));
    let script = test_env.dir().join("vault");
    fs::write(
        &script,
        &blocks.iter().find(|block| block.language.ends_with("/vault")).unwrap().text,
    )
    .unwrap();
    let program =
        write_program(&test_env, &format!("{variables}; exec bash {} $1", script.display()));
    let (mut cluster, key) = single_manager(&test_env, &program);
    cluster.restart(Signal::KILL);
    wait_for_health(&cluster, "ok");

    shell(&format!("{variables}; vault operator seal"));
    cluster.stop(Signal::KILL);
    cluster.resume_locked();
    wait_for_health(&cluster, "Vault is sealed");
    unlock(&cluster, &key);
    drop(server);
}

#[test]
#[ignore = "needs root"]
fn a_broken_program_is_reported_and_the_unlock_key_still_works() {
    let test_env = Arc::new(TestEnv::new());
    let program = write_program(&test_env, "exec rev");
    let (mut cluster, key) = single_manager(&test_env, &program);
    for (script, reason) in [
        ("echo rubbish", "unwrap' printed no unlock key"),
        ("exec yes", "unwrap' printed more than 64 KiB"),
        (r#"echo "{\"error\": \"oops $(rev)\"}"; exit 1"#, "unwrap' failed: oops ..."),
        (
            "echo PIN swordfish $(rev) >&2; exit 3",
            "failed: run it manually to see why (exit status: 3)",
        ),
        ("exec sleep 100", "unwrap' has not responded yet"),
    ] {
        cluster.stop(Signal::KILL);
        write_program(&test_env, script);
        cluster.resume_locked();
        wait_for_health(&cluster, reason);
        unlock(&cluster, &key);
        wait_for_health(&cluster, "stay locked after a restart");
        assert_ne!(cluster.keyhole(["cluster", "status", "--check"]).code, 0);
    }
    assert!(!test_env.logs().contains(&key) && !test_env.logs().contains("swordfish"));
}

#[test]
#[ignore = "needs root"]
fn a_key_is_not_used_unless_the_program_can_unwrap_it() {
    let test_env = Arc::new(TestEnv::new());
    let (mut cluster, _) = single_manager(&test_env, &write_program(&test_env, "exec rev"));
    for (wrap, reason) in
        [("cat", "printed the key in plain text"), ("rev | cut -c2-", "printed no unlock key")]
    {
        write_program(&test_env, &format!("if [ $1 = wrap ]; then {wrap}; else rev; fi"));
        cluster.ok(["cluster", "unlock-key", "--rotate"]);
        wait::until("the status", || {
            let told = cluster.keyhole(["status", "--format", "json"]).stdout;
            (told.contains("auto-unlock would fail") && told.contains(reason)).ok_or(told)
        });
        cluster.restart(Signal::KILL);
    }
    write_program(&test_env, "exec rev");
    wait_for_new_keys(&cluster);
    cluster.restart(Signal::KILL);
    cluster.ok(["cluster", "update", "--autolock=false"]);
    wait_for_new_keys(&cluster);
    assert_eq!(wrapped_keys(&cluster), 0);
}

#[test]
#[ignore = "needs root"]
fn a_lost_wrapped_key_is_rewritten_and_a_missing_program_is_reported() {
    let test_env = Arc::new(TestEnv::new());
    let (mut cluster, _) = single_manager(&test_env, &write_program(&test_env, "exec rev"));
    fs::remove_file(cluster.data().join("wrapped-key-1")).unwrap();
    wait::until("a new wrapped key", || {
        let size = fs::metadata(cluster.data().join("wrapped-key-1")).map_or(0, |file| file.len());
        (size > 0).ok_or(String::new())
    });
    cluster.restart(Signal::KILL);

    cluster.clear_args();
    let _manual = cluster.join();
    wait::until("the note", || {
        let status = cluster.keyhole(["status"]).stdout;
        status.contains("MANUAL START").ok_or(status)
    });
}

#[test]
#[ignore = "needs root"]
fn a_restore_keeps_autolock_or_reports_that_it_is_off() {
    let test_env = Arc::new(TestEnv::new());
    let program = write_program(&test_env, "exec rev");
    let (mut cluster, _) = single_manager(&test_env, &program);
    cluster.ok_with(["secret", "create", "pw", "-"], b"value");
    let [phrase, backup] =
        ["phrase", "backup"].map(|name| test_env.dir().join(name).display().to_string());
    fs::write(&phrase, "a long passphrase for the test").unwrap();
    cluster.ok(["cluster", "backup", "--passphrase-file", &phrase, &backup]);
    let data = cluster.data().display().to_string();
    let restore = |cluster: &mut Cluster, options: &[&str]| {
        cluster.stop(Signal::KILL);
        fs::remove_dir_all(&data).unwrap();
        fs::create_dir(&data).unwrap();
        let words = [
            "cluster",
            "restore",
            "--from",
            &backup,
            "--passphrase-file",
            &phrase,
            "--data-dir",
            &data,
        ];
        cluster.keyhole(words.iter().chain(options))
    };

    let restored = restore(&mut cluster, &["--unlock-with", &program]);
    assert!(restored.stderr.is_empty() && !cluster.data().join("kek").exists(), "{restored:?}");
    cluster.resume();
    wait_for_health(&cluster, "ok");
    cluster.ok_with(["secret", "rotate", "pw", "-"], b"next");
    cluster.ok(["audit", "verify", "--data-dir", &data]);
    cluster.clear_args();
    cluster.stop(Signal::KILL);
    cluster.resume_locked();
    unlock(&cluster, restored.stdout.split_whitespace().last().unwrap());

    let restored = restore(&mut cluster, &["--autolock=true"]);
    assert!(restored.code == 0 && !cluster.data().join("kek").exists(), "{restored:?}");
    cluster.resume_locked();
    unlock(&cluster, restored.stdout.lines().find(|line| line.starts_with(' ')).unwrap().trim());

    let check = ["cluster", "restore", "--check", "--from", &backup, "--passphrase-file", &phrase];
    assert!(cluster.ok(check).contains("needs --autolock=true"));
    let refused = restore(&mut cluster, &[]);
    assert!(refused.code == 1 && refused.stderr.contains("--autolock=false"), "{refused:?}");
    assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
    fs::remove_dir(&data).unwrap();
    cluster.ok(["cluster", "restore", "--autolock=false", "--data-dir", &data]
        .iter()
        .chain(&check[3..]));
    cluster.resume();
    wait_for_health(&cluster, "ok");
}

#[test]
#[ignore = "needs root"]
fn a_locked_manager_is_not_described_as_stopped() {
    let mut managers = Cluster::start_many(2);
    lock(&managers[0]);
    wait_for_new_keys(&managers[0]);
    managers[1].stop(Signal::KILL);
    managers[1].resume_locked();
    wait::until("a word of the lock", || {
        let status = managers[0].keyhole(["status", "--format", "json"]).stdout;
        let trouble = managers[0].keyhole(["manager", "ls", "--format", "{{.Trouble}}"]).stdout;
        let is_said = status.contains("be locked") && trouble.contains("is waiting to be unlocked");
        is_said.ok_or(status + &trouble)
    });
}
