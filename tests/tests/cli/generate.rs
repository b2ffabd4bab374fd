//! `--generate`, its forms, and rotations of several secrets.

use base64::prelude::{BASE64_STANDARD, Engine};
use keyhole_tests::Machine;

fn read(machine: &Machine, name: &str) -> String {
    machine.node.ok(["run", "--service", "web", "--", "cat", &machine.secret_path(name)])
}

fn is_hex(value: &str, digits: usize) -> bool {
    value.len() == digits && value.bytes().all(|byte| b"0123456789abcdef".contains(&byte))
}

#[test]
#[ignore = "needs root"]
fn a_generated_value_changes_only_with_rotate_and_keeps_its_form() {
    let machine = Machine::start();
    let ok = |command: &str| machine.cluster.ok(command.split(' '));
    ok("secret create --generate plain");
    ok("secret create --generate=hex:32 hex");
    assert_eq!(ok("secret apply --generate=base64:32 b64"), "b64: created, version 1\n");
    machine.service("web", &["plain", "hex", "b64"]);
    let values = || {
        let [plain, hex, b64] = ["plain", "hex", "b64"].map(|name| read(&machine, name));
        assert!(plain.len() == 32 && plain.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        assert!(is_hex(&hex, 64));
        assert_eq!(BASE64_STANDARD.decode(&b64).unwrap().len(), 32);
        [plain, hex, b64]
    };
    let first = values();
    assert_eq!(ok("secret apply --generate plain"), "plain: unchanged, version 1\n");
    assert_eq!(ok("secret apply --generate=hex:32 hex"), "hex: unchanged, version 1\n");
    assert_eq!(values(), first);

    let said = ok("secret rotate --generate plain hex b64");
    assert_eq!(said, "plain: version 2\nhex: version 2\nb64: version 2\n");
    assert!(values().iter().all(|value| !first.contains(value)));

    ok("secret rotate --generate=hex:16 plain b64");
    ok("secret rotate --generate plain b64");
    let [plain, b64] = ["plain", "b64"].map(|name| read(&machine, name));
    assert!(is_hex(&plain, 32) && is_hex(&b64, 32) && plain != b64);

    let kept = machine.cluster.keyhole("secret apply --generate=hex:64 hex".split(' '));
    assert_eq!(kept.stdout, "hex: new labels, version 2\n");
    assert!(kept.stderr.contains("keeps its value of 64 bytes"), "{}", kept.stderr);
    ok("secret rotate --generate hex");
    assert!(is_hex(&read(&machine, "hex"), 128));
}

#[test]
#[ignore = "needs root"]
fn one_refused_name_changes_nothing() {
    let machine = Machine::start();
    let ok = |command: &str| machine.cluster.ok(command.split(' '));
    ok("secret create --generate a");
    ok("secret create --generate -l keyhole.generate=long b");
    for (command, code, reason) in [
        ("rotate --generate a missing", 1, "secret missing not found"),
        ("rotate --generate=hex:32 a missing", 1, "secret missing not found"),
        ("rotate --generate a b", 1, "invalid label keyhole.generate"),
        ("rotate --generate hex:32 a", 2, "--generate=hex:32"),
        ("create --generate hex:32 c", 2, "--generate=hex:32"),
        ("rotate --generate --wait 30s a", 2, "--wait-timeout 30s"),
        ("rotate --generate a ./file", 2, "takes no file"),
        ("apply --generate a key.pem", 2, "takes one name"),
        ("create --generate=hex c", 2, "hex:BYTES"),
    ] {
        let refused = machine.cluster.keyhole(format!("secret {command}").split(' '));
        assert_eq!(refused.code, code, "{command}: {}", refused.stderr);
        assert!(refused.stderr.contains(reason), "{command}: {}", refused.stderr);
    }
    let listed = ok("secret ls --format {{.Name}}:{{.Version}}:{{.Labels}}");
    assert_eq!(listed, "a:1:\nb:1:keyhole.generate=long\n");
}

#[test]
#[ignore = "needs root"]
fn a_random_value_replaces_only_a_password() {
    let cluster = keyhole_tests::Cluster::start();
    let rotate =
        |options: &str| cluster.keyhole(format!("secret rotate --generate {options}").split(' '));
    cluster.ok_with(["secret", "create", "pw", "-"], "{correct h\u{f6}rse\n".as_bytes());
    let files: [&[u8]; 4] = [
        b"-----BEGIN KEY-----\nAA==\n-----END KEY-----\n",
        b"\x30\x82\x01",
        br#"{"a": "b"}"#,
        b"redis://:pw@db",
    ];
    for (number, value) in files.into_iter().enumerate() {
        cluster.ok_with(["secret", "create", &format!("file{number}"), "-"], value);
        let refused = rotate(&format!("pw file{number}"));
        assert!(refused.code == 1 && refused.stderr.contains("is no password"), "{refused:?}");
    }
    assert_eq!(rotate("pw").stdout, "pw: version 2\n");
    assert_eq!(rotate("--force file0").code, 0);
}
