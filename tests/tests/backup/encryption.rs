//! A backup opens with a passphrase or with an age identity (guarantee G22). The tests save
//! passphrase files as different editors do. They use identities of both kinds, with and without
//! post-quantum keys. They also check the work factor of a passphrase, which decides how long one
//! guess takes.
//!
//! The files `golden/backup-*.age` are backups of a cluster with one secret, made by commit
//! 3df7d90. That version used the whole text of the passphrase file as the passphrase. It chose the
//! work factor by the speed of its machine.

use std::fs;
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret;
use keyhole_tests::disk::block_on;
use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, CommandOutput, TestEnv, move_clock, plain_command, run};
use rustix::process::Signal;

const PHRASE: &str = "correct horse";

fn text(path: &Path) -> &str {
    path.to_str().expect("our paths are UTF-8")
}

fn write_file(test_env: &TestEnv, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
    let file = test_env.dir().join(name);
    fs::write(&file, content).expect("our folder");
    file
}

/// Restores a backup into a new directory. `option` is the CLI option for the kind of key, and `key`
/// is the file with the key.
fn restore(test_env: &TestEnv, backup: &Path, option: &str, key: &Path) -> CommandOutput {
    let data = tempfile::tempdir_in(test_env.dir()).expect("our folder");
    let mut command = plain_command();
    command.args(["cluster", "restore", "--from"]).arg(backup).arg(option).arg(key);
    command.arg("--data-dir").arg(data.path());
    run(command, b"")
}

#[track_caller]
fn assert_restores(test_env: &TestEnv, backup: &Path, option: &str, key: &Path) {
    let output = restore(test_env, backup, option, key);
    assert!(output.stdout.contains(", 1 secret, "), "{}{}", output.stdout, output.stderr);
}

/// An editor may add a byte-order mark, Windows line ends or empty lines to the passphrase file.
/// The operator does not know about these, and later types only the passphrase.
#[test]
#[ignore = "needs root"]
fn passphrase_files_tolerate_editor_differences() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"value");
    let test_env = cluster.test_env();
    let typed = write_file(test_env, "typed", PHRASE);
    let backup = test_env.dir().join("b.age");
    let make = |file: &Path| {
        ["cluster", "backup", "--overwrite", "--passphrase-file", text(file), text(&backup)]
            .map(str::to_owned)
    };
    for saved in ["correct horse\n", "\u{feff}correct horse\r\n", "\r\ncorrect horse\n\n"] {
        let file = write_file(test_env, "saved", saved);
        cluster.ok(make(&file));
        let made = fs::read(&backup).unwrap();
        let recipient = made.split(|byte| *byte == b'\n').nth(1).unwrap();
        assert!(recipient.starts_with(b"-> scrypt ") && recipient.ends_with(b" 17"), "{saved:?}");
        assert_restores(test_env, &backup, "--passphrase-file", &typed);
        assert_restores(test_env, &backup, "--passphrase-file", &file);
    }
    let output = cluster.keyhole(make(&write_file(test_env, "saved", "correct horse \n")));
    assert!(output.code == 0 && output.stderr.contains("ends with white space"), "{output:?}");
    fs::remove_file(&backup).unwrap();
    let refusals: [(&[u8], &str); 4] = [
        (b"correct horse\nlogin: ann\n", "has several lines"),
        (b"\xff\xfec\0o\0r\0r\0e\0c\0t\0", "is not UTF-8"),
        (b"c\0o\0r\0r\0e\0c\0t\0", "is not UTF-8"),
        (b"\xef\xbb\xbf\r\n", "is empty"),
    ];
    for (saved, reason) in refusals {
        let file = write_file(test_env, "saved", saved);
        let refused = cluster.refused(make(&file));
        assert!(refused.contains(text(&file)) && refused.contains(reason), "{refused}");
        assert!(!backup.exists(), "{reason}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_backup_of_an_earlier_version_opens_with_its_passphrase_file() {
    let test_env = TestEnv::new();
    let golden = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("fixtures/golden");
    let all = [
        ("backup-plain.age", "correct horse\n"),
        ("backup-notepad.age", "\u{feff}correct horse\r\n"),
        ("backup-notes.age", "correct horse\nlogin: ann\n"),
    ];
    for (name, saved) in all {
        assert_restores(
            &test_env,
            &golden.join(name),
            "--passphrase-file",
            &write_file(&test_env, "saved", saved),
        );
    }
    let other = write_file(&test_env, "saved", "wrong horse\nlogin: ann\n");
    let refused = restore(&test_env, &golden.join("backup-notes.age"), "--passphrase-file", &other);
    assert!(refused.stderr.contains("has several lines"), "{}", refused.stderr);
}

/// By default, the library age refuses a backup if checking the passphrase would take too long on
/// this machine. But a slow machine must be able to restore every backup. In this test, the clock
/// runs so fast that every machine seems slow.
#[test]
#[ignore = "needs root"]
fn a_slow_machine_restores_what_a_fast_one_backed_up() {
    let test_env = TestEnv::new();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/golden/backup-plain.age");
    let mut command = plain_command();
    move_clock(&mut command, 1);
    command.env("FAKETIME", "+0 x2000").args(["cluster", "restore", "--from"]).arg(golden);
    command.arg("--passphrase-file").arg(write_file(&test_env, "typed", PHRASE));
    command.arg("--data-dir").arg(test_env.dir().join("m"));
    let output = run(command, b"");
    assert!(output.stdout.contains(", 1 secret, "), "{}{}", output.stdout, output.stderr);
}

/// One value from the status of a process, in bytes.
fn memory(process: i32, figure: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix(figure)).expect("it is there");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
}

/// Managers run on small machines. If a backup took much memory, the kernel could kill the manager.
#[test]
#[ignore = "needs root"]
fn a_manager_grows_by_less_than_150_mb_during_a_backup() {
    let mut cluster = Cluster::start();
    // A copy of these values, on top of the 128 MiB for scrypt, would be too much.
    block_on(async {
        let operator = Operator::connect(cluster.socket()).await.expect("it serves");
        for number in 0..70 {
            operator.create(&format!("s{number}"), &[b'x'; 500_000]).await.expect("it is new");
        }
    });
    // This empties the log. Otherwise a new generation may be due, and its memory would count, too.
    cluster.ok(["cluster", "shred", "--wait"]);
    cluster.restart(Signal::TERM);
    let process = cluster.manager().pid();
    // Writing 5 to this file resets the peak memory to the current memory.
    fs::write(format!("/proc/{process}/clear_refs"), "5").expect("root may");
    let before = memory(process, "VmRSS:");
    let test_env = cluster.test_env();
    let phrase = write_file(test_env, "phrase", PHRASE);
    let backup = test_env.dir().join("b.age");
    cluster.ok(["cluster", "backup", "--passphrase-file", text(&phrase), text(&backup)]);
    let grown = memory(process, "VmHWM:") - before;
    assert!(grown < 150_000_000, "by {grown} bytes");
}

/// The key pair from age's own documentation. It is of the older kind, X25519.
const CLASSIC: [&str; 2] = [
    "AGE-SECRET-KEY-1GQ9778VQXMMJVE8SK7J6VT8UJ4HDQAJUVSFCWCM02D8GEWQ72PVQ2Y5J33",
    "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa",
];

#[test]
#[ignore = "needs root"]
fn classic_and_post_quantum_identities_decrypt_backups() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"value");
    let test_env = cluster.test_env();
    let key = age::pq::Identity::generate();
    let identity = key.to_string();
    let recipient = key.to_public().to_string();
    assert!(recipient.starts_with("age1pq"));
    let backup = test_env.dir().join("b.age");
    let make = |recipients: [&str; 2]| {
        let [one, two] = recipients;
        let words = ["cluster", "backup", "--overwrite", "-r", one, "-r", two, text(&backup)];
        words.map(str::to_owned)
    };
    for [identity, recipient] in [[identity.expose_secret(), &recipient], CLASSIC] {
        // Give the same recipient twice, the second time in capitals, as in a QR code. Try the
        // identity as it is, and as an editor may save it.
        cluster.ok(make([recipient, &recipient.to_uppercase()]));
        assert_restores(
            test_env,
            &backup,
            "--identity-file",
            &write_file(test_env, "key", identity),
        );
        let saved = format!("\u{feff}# a comment\r\n{}\r\n", identity.to_lowercase());
        assert_restores(test_env, &backup, "--identity-file", &write_file(test_env, "key", saved));
    }
    let refused = cluster.refused(make([&recipient, CLASSIC[1]]));
    assert!(refused.contains("create a separate backup for each kind"), "{refused}");
    let refused = cluster.refused(make([CLASSIC[0]; 2]));
    assert!(refused.contains("recipient \"AGE-SECRET-K") && !refused.contains("1GQ9"), "{refused}");
}

#[test]
#[ignore = "needs root"]
fn the_backup_role_encrypts_only_to_its_recipients_and_cannot_read() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    let test_env = cluster.test_env();
    let identity = age::pq::Identity::generate();
    let named = identity.to_public().to_string();
    let other = age::pq::Identity::generate().to_public().to_string();
    let [file, backup] = ["cron.toml", "backup"].map(|name| test_env.dir().join(name));
    let create = ["operator", "create", "cron", "--role", "backup", "--out", text(&file)];
    assert!(cluster.refused(create).contains("give --recipient"));
    cluster.ok(create.into_iter().chain(["--recipient", &named]));
    let as_cron = |args: &[&str]| {
        let mut command = plain_command();
        command.arg("--context-dir").arg(test_env.dir().join("contexts")).args(args);
        run(command, b"a long passphrase")
    };
    assert_eq!(as_cron(&["context", "create", "cron", "--from", text(&file)]).code, 0);
    for args in [
        &["cluster", "backup", "-r", &other, text(&backup)][..],
        &["cluster", "backup", "-r", &named, "-r", &other, text(&backup)],
        &["cluster", "backup", "--passphrase-file", "-", text(&backup)],
        &["secret", "ls"],
    ] {
        let output = as_cron(&[&["-c", "cron"], args].concat());
        assert!(output.code == 1 && output.stderr.contains("operator cron"), "{output:?}");
        assert!(!backup.exists());
    }
    let made = as_cron(&["-c", "cron", "cluster", "backup", "-r", &named, text(&backup)]);
    assert_eq!((made.code, made.stderr.as_str()), (0, ""));
    let key = write_file(test_env, "key", identity.to_string().expose_secret());
    assert_restores(test_env, &backup, "--identity-file", &key);
}
