//! Invalid command lines. For each mistake, the CLI prints one clear line that names the mistake.
//! It changes nothing, and exits with 1 (refused) or 2 (usage).

use std::os::unix::fs::PermissionsExt;

use keyhole_tests::{Cluster, plain_command, run};

const REFUSED: i32 = 1;
const USAGE: i32 = 2;

/// Runs the CLI with this standard input. The CLI has to fail with the exit code `code`, and to
/// print one error that contains all `parts`. Only indented details may follow its first line.
#[track_caller]
fn assert_fails(cluster: &Cluster, args: &[&str], stdin: &[u8], code: i32, parts: &[&str]) {
    let output = cluster.keyhole_with(args, stdin);
    let shown: Vec<String> = args.iter().map(|arg| arg.chars().take(60).collect()).collect();
    assert_eq!(output.code, code, "{shown:?}: {}{}", output.stdout, output.stderr);
    // As with Docker, `inspect` of an object that does not exist prints an empty array.
    let nothing = if args.contains(&"inspect") && args.len() == 3 { "[]\n" } else { "" };
    assert_eq!(output.stdout, nothing, "{shown:?}");
    let line =
        output.stderr.strip_suffix('\n').unwrap_or_else(|| panic!("no line: {:?}", output.stderr));
    assert!(line.starts_with("keyhole: "), "{shown:?}: {line:?}");
    assert!(!line.replace("\n  ", " ").contains(char::is_control), "{shown:?}: {line:?}");
    assert!(line.len() < 1_000, "{shown:?}: {} bytes: {line}", line.len());
    for part in parts {
        assert!(line.contains(part), "{shown:?}: {part:?} in {line:?}");
    }
}

/// A cluster with the secret `pw`, and the service `web` with a grant of `pw`.
fn cluster() -> Cluster {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    cluster
}

/// Everything that a command could have changed.
fn state(cluster: &Cluster) -> String {
    cluster.ok(["secret", "inspect", "pw"])
        + &cluster.ok(["service", "inspect", "web"])
        + &cluster.ok(["secret", "ls", "-q"])
        + &cluster.ok(["service", "ls", "-q"])
}

#[test]
#[ignore = "needs root"]
fn invalid_names_are_rejected() {
    let cluster = cluster();
    let before = state(&cluster);
    let long = "x".repeat(65);
    let huge = "x".repeat(100_000);
    for name in [
        "", ".", "..", "../x", "a/b", "a b", "-", "a\nb", "a\tb", "é", "pw.", "\x1b[2J", &long,
        &huge,
    ] {
        let rule = if name.is_empty() { "is empty" } else { "[a-zA-Z0-9]" };
        assert_fails(
            &cluster,
            &["secret", "create", "--", name, "-"],
            b"v",
            REFUSED,
            &["secret name", rule],
        );
        assert_fails(&cluster, &["service", "create", "--", name], b"", REFUSED, &["service name"]);
        assert_fails(
            &cluster,
            &["secret", "inspect", "--format", "x", "--", name],
            b"",
            REFUSED,
            &["not found"],
        )
    }
    for (noun, verb) in [("secret", "history"), ("service", "rollback"), ("secret", "status")] {
        for name in ["", "..", "a\nb", &huge] {
            assert_fails(&cluster, &[noun, verb, "--", name], b"", REFUSED, &[noun, "not found"]);
        }
    }
    assert_eq!(state(&cluster), before);
}

#[test]
#[ignore = "needs root"]
fn invalid_values_are_rejected() {
    let cluster = cluster();
    let before = state(&cluster);
    let large = vec![7; 512_001];
    for verb in ["create", "rotate"] {
        let name = if verb == "create" { "new" } else { "pw" };
        let words = ["secret", verb, name, "-"];
        assert_fails(&cluster, &words, b"", REFUSED, &[name, "standard input", "empty", "512000"]);
        assert_fails(&cluster, &words, &large, REFUSED, &[name, "512001", "512000"]);
        let words = ["secret", verb, name, "/nonexistent/file"];
        assert_fails(
            &cluster,
            &words,
            b"",
            REFUSED,
            &[name, "No such file", "path", "standard input"],
        );
        let words = ["secret", verb, name, "/"];
        assert_fails(&cluster, &words, b"", REFUSED, &[name, "directory"]);
        // The file is endless, but the CLI reads it only up to the limit.
        let words = ["secret", verb, name, "/dev/zero"];
        assert_fails(&cluster, &words, b"", REFUSED, &[name, "/dev/zero", "512000"]);
        assert_fails(&cluster, &["secret", verb, name], b"", USAGE, &["secret file is required"]);
    }
    assert_eq!(state(&cluster), before);
}

/// Somebody may type a value, a passphrase or a key where Keyhole expects a file. The error often
/// ends up in the log of a CI system, so it must not contain this text.
#[test]
#[ignore = "needs root"]
fn errors_never_echo_a_secret_passed_as_an_argument() {
    let cluster = cluster();
    let before = state(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("b.age").display().to_string();
    let secret = "hunter2-S3cret";
    let item = format!("pw={secret}");
    for words in [
        &["secret", "create", "new", secret][..],
        &["secret", "create", "new", "correct", secret],
        &["secret", "create", "new", "-", secret],
        &["secret", "create", "new", &format!("--{secret}")],
        &["secret", "rotate", "pw", secret],
        &["secret", "rotate", "pw", "correct", secret],
        &["secret", "rotate", &item],
        &["secret", "rotate", &item, secret],
        &["secret", "rotate", "pw=-", &format!("{secret}=")],
        &["secret", "update", "pw", secret],
        &["service", "update", "web", "--secret-rm", &item],
        &["dev", "--secret", secret],
        &["run", "--service", "web", "--", &format!("PGPASSWORD={secret}"), "psql"],
        &["cluster", "unlock", secret],
        &["cluster", "backup", "--passphrase-file", secret, &backup],
        &["cluster", "backup", "--recipient", secret, &backup],
        &["cluster", "backup", &backup, secret],
        &["cluster", "restore", "--from", &backup, "--data-dir", "x", "--passphrase-file", secret],
        &["cluster", "restore", "--from", &backup, "--data-dir", "x", "--identity-file", secret],
        &["cluster", "ca", "--rotate", "--ca-cert", "/etc/passwd", "--ca-key", secret],
    ] {
        for output in ["text", "json"] {
            let finished = cluster.keyhole([&["--output", output], words].concat());
            assert_ne!(finished.code, 0, "{words:?}");
            assert!(
                !finished.stderr.is_empty() && !finished.stderr.contains("hunter2"),
                "{words:?}: {finished:?}"
            );
        }
    }
    assert_eq!(state(&cluster), before);
}

#[test]
#[ignore = "needs root"]
fn label_limits_are_enforced() {
    let cluster = cluster();
    let before = state(&cluster);
    let many: Vec<String> = (0..10_000).map(|number| format!("--label-add=k{number}=v")).collect();
    for noun in ["secret", "service"] {
        let name = if noun == "secret" { "pw" } else { "web" };
        let mut words = vec![noun, "update", name];
        words.extend(many.iter().map(String::as_str));
        assert_fails(&cluster, &words, b"", REFUSED, &["10000 labels given", "the limit is"]);
    }
    let many: Vec<String> = (0..10_000).map(|number| format!("--label=k{number}")).collect();
    let mut words = vec!["secret", "create", "new", "-"];
    words.extend(many.iter().map(String::as_str));
    assert_fails(&cluster, &words, b"v", REFUSED, &["10000 labels given", "the limit is"]);
    // On Linux, an argument cannot be 1 MiB long, but a value in a configuration file can.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keyhole.toml");
    let label = "x".repeat(1 << 20);
    std::fs::write(&file, format!("[secret.update]\nlabel-add = [\"big={label}\"]\n")).unwrap();
    let words = ["--config", file.to_str().unwrap(), "secret", "update", "pw"];
    assert_fails(
        &cluster,
        &words,
        b"",
        REFUSED,
        &["the labels have 1048579 bytes", "the limit is"],
    );
    for (label, part) in [
        ("=v", "must not be empty"),
        ("a b=v", "\"a b\""),
        ("a\nb=v", "white space"),
        ("k=a\nb", "control characters"),
        ("k=\x1b[2J", "control characters"),
    ] {
        let words = ["secret", "update", "pw", "--label-add", label];
        assert_fails(&cluster, &words, b"", REFUSED, &["label", part]);
    }
    assert_fails(&cluster, &["secret", "update", "pw"], b"", USAGE, &["--label-add", "--label-rm"]);
    assert_fails(&cluster, &["service", "update", "web"], b"", USAGE, &["--secret-add"]);
    assert_eq!(state(&cluster), before);
}

#[test]
#[ignore = "needs root"]
fn invalid_grants_are_rejected() {
    let cluster = cluster();
    let before = state(&cluster);
    let deep = format!("source=pw,target={}", "a/".repeat(2_000) + "x");
    let long = format!("source=pw,target={}", "x".repeat(256));
    for (spec, parts) in [
        ("", &["source is required"][..]),
        ("source=", &["source"]),
        ("target=x", &["source is required"]),
        ("source=pw,colour=red", &["colour"]),
        ("source=pw,uid", &["uid"]),
        ("source=pw,target=..", &[".."]),
        ("source=pw,target=../x", &[".."]),
        ("source=pw,target=a/../../x", &[".."]),
        ("source=pw,target=/etc/passwd", &["/etc/passwd", "/run/secrets"]),
        ("source=pw,target=a\nb", &["target"]),
        ("source=pw,target=", &["target"]),
        (&deep, &["target"]),
        (&long, &["target"]),
        ("source=pw,mode=99999999999999999999", &["mode", "octal"]),
        ("source=pw,mode=1777", &["1777"]),
        ("source=pw,mode=-1", &["mode"]),
        ("source=pw,mode=rw", &["mode"]),
        ("source=pw,uid=root", &["uid", "root"]),
        ("source=pw,uid=4294967295", &["uid"]),
        ("source=pw,gid=4294967296", &["gid"]),
        ("source=pw,uid=-1", &["uid"]),
        ("source=pw,version=0", &["version"]),
        ("source=pw,version=99", &["99", "kept"]),
        ("source=none", &["none not found"]),
        ("source=a\nb", &["name"]),
    ] {
        let words = ["service", "create", "--any-node", "new", "--secret", spec];
        assert_fails(&cluster, &words, b"", REFUSED, parts);
        let words = ["service", "update", "web", "--secret-add", spec];
        assert_fails(&cluster, &words, b"", REFUSED, parts);
    }
    for constraint in ["", "x", "node.role==x", "node.labels.==x", "node.id=x", "a\nb==c"] {
        let words = ["service", "create", "new", "--constraint", constraint];
        assert_fails(&cluster, &words, b"", REFUSED, &["constraint"]);
    }
    // An argument cannot contain a NUL character, but a value in a configuration file can.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keyhole.toml");
    for (spec, part) in
        [("source=pw,target=a\\u0000b", "control character"), ("source=p\\u0000w", "secret name")]
    {
        std::fs::write(&file, format!("[service.create]\nsecret = [\"{spec}\"]\n")).unwrap();
        let words = ["--config", file.to_str().unwrap(), "service", "create", "--any-node", "new"];
        assert_fails(&cluster, &words, b"", REFUSED, &[part]);
    }
    let words = ["service", "update", "web", "--secret-add", "source=pw,target=pw/x"];
    assert_fails(&cluster, &words, b"", REFUSED, &["conflict"]);
    assert_eq!(state(&cluster), before);
}

#[test]
#[ignore = "needs root"]
fn unknown_and_conflicting_options_are_rejected() {
    let cluster = cluster();
    for (words, parts) in [
        (&["secret", "ls", "--colour"][..], &["--colour"][..]),
        (&["secret", "ls", "extra"], &["unexpected argument", "secret ls --help"]),
        (&["secret", "ls", "-f", "colour=red"], &["colour", "id, name, names, label"]),
        (&["secret", "ls", "-f", "name"], &["key=value"]),
        (&["secret", "ls", "--format", "{{.Value}}"], &["Value", "Name"]),
        (&["secret", "ls", "--format", "{{"], &["--format"]),
        (&["secret", "ls", "--quiet=maybe"], &["--quiet"]),
        (&["secret", "inspect"], &["SECRET"]),
        (&["secret", "inspect", "--pretty", "-f", "json", "pw"], &["--pretty", "--format"]),
        (&["secret", "rollback", "pw", "--to", "0"], &["0", "--to"]),
        (&["secret", "rollback", "pw", "--to", "18446744073709551616"], &["--to"]),
        (&["secret", "rotate", "pw", "-", "--wait-timeout", "1s"], &["--wait"]),
        (&["secret", "rotate", "pw", "-", "--wait", "--wait-timeout", "soon"], &["soon"]),
        (&["secret", "rotate", "pw=-", "x=-"], &["standard input"]),
        (&["secret", "rotate", "a", "b", "c"], &["NAME=FILE"]),
        (&["service", "create", "web", "--name", "web"], &["--name"]),
        (&["service", "create"], &["<SERVICE>"]),
        (&["node", "update", "n"], &["--availability"]),
        (&["node", "update", "n", "--availability", "off"], &["off", "active, pause, drain"]),
        (&["cluster", "join-token", "king"], &["king", "node, manager"]),
        (&["cluster", "update"], &["--quota"]),
        (&["cluster", "update", "--quota", "much"], &["much", "512MiB"]),
        (&["cluster", "update", "--cert-expiry", "-1h"], &["-1"]),
        (&["--config"], &["--config"]),
        (&["task", "add", "--service", "web"], &["--cgroup", "--pid"]),
        (&["task", "add", "--service", "web", "--pid", "0"], &["--pid"]),
        (&["secrets", "ls"], &["'secret'"]),
        (&["secret", "delete", "pw"], &["delete"]),
    ] {
        assert_fails(&cluster, words, b"v", USAGE, parts);
    }
    let mut command = plain_command();
    command.args(["--host", "nowhere", "secret", "ls"]);
    let output = run(command, b"");
    assert_eq!(output.code, USAGE);
    assert!(
        output.stderr.contains("nowhere") && output.stderr.contains("unix:///PATH"),
        "{output:?}"
    );
    let words = ["--config", "/nonexistent/x.toml", "secret", "ls"];
    assert_fails(&cluster, &words, b"", REFUSED, &["/nonexistent/x.toml", "No such file"]);
    let words = ["cluster", "update", "--cert-expiry", "1s"];
    assert_fails(&cluster, &words, b"", REFUSED, &["certificate"]);
}

#[test]
#[ignore = "needs root"]
fn missing_objects_and_files_are_reported() {
    let cluster = cluster();
    for (words, name) in [
        (&["service", "inspect", "nothing"][..], "service nothing"),
        (&["service", "update", "nothing", "--label-add", "a"], "service nothing"),
        (&["service", "ps", "nothing"], "service nothing"),
        (&["service", "rm", "nothing"], "service nothing"),
        (&["service", "rollback", "nothing"], "service nothing"),
        (&["secret", "rm", "nothing"], "secret nothing"),
        (&["secret", "rotate", "nothing", "/etc/hostname"], "secret nothing"),
        (&["secret", "rollback", "nothing"], "secret nothing"),
        (&["secret", "update", "nothing", "--label-add", "a"], "secret nothing"),
        (&["secret", "status", "nothing"], "secret nothing"),
        (&["node", "rm", "nothing"], "node nothing"),
        (&["node", "ps", "nothing"], "node nothing"),
        (&["node", "update", "nothing", "--label-add", "a"], "node nothing"),
    ] {
        assert_fails(&cluster, words, b"", REFUSED, &[name, "not found"]);
    }
    // A directory where a file is expected: the error names the option for directories.
    assert_fails(
        &cluster,
        &["audit", "verify", "--offline", "/tmp"],
        b"",
        REFUSED,
        &["/tmp", "--data-dir"],
    );
    let mut command = plain_command();
    command.args(["--node-socket", "/nonexistent.sock", "run", "--service", "x", "--", "true"]);
    let output = run(command, b"");
    assert_eq!(output.code, 125, "{output:?}");
    assert_eq!(output.stderr.trim_end().lines().count(), 1, "{output:?}");
    let mut command = plain_command();
    command.args(["run", "--servcie", "x", "--", "true"]);
    let output = run(command, b"");
    assert_eq!(output.code, 125, "{output:?}");
    assert!(output.stderr.contains("'--service'"), "{output:?}");
}

/// The content of every damaged key.
const MARKER: &[u8] = b"the-marker-in-a-private-key-that-nobody-may-see";

fn key_pem() -> String {
    pem::encode(&pem::Pem::new("PRIVATE KEY", MARKER)).replace('\r', "")
}

/// A key file in many states of damage. Environment variables, JSON, mails and editors can damage a
/// key in these ways.
fn damaged_keys() -> Vec<Vec<u8>> {
    let pem = key_pem();
    let lines: Vec<&str> = pem.trim().lines().collect();
    let utf16 = pem.encode_utf16().flat_map(u16::to_le_bytes);
    vec![
        lines.join(" ").into(),
        lines.join("\\n").into(),
        lines.concat().into(),
        format!("{pem:?}").into(),
        pem[..pem.len() - 40].into(),
        lines[1..].join("\n").into(),
        lines[1].into(),
        pem.replacen('\n', "", 1).into(),
        pem.replace("END", "EMD").into(),
        pem.replace("bWFy", "b?Fy").into(),
        pem.replace("PRIVATE KEY", "EC PRIVATE KEY").into(),
        [vec![0xff, 0xfe], utf16.collect()].concat(),
        MARKER.into(),
        pem.into(),
    ]
}

/// The marker and its text in the key file, in the forms in which a message might show them.
fn marker_encodings() -> Vec<String> {
    let pem = key_pem();
    let body = pem.lines().nth(1).unwrap().as_bytes();
    let mut traces = Vec::new();
    for secret in [&MARKER[..8], &body[..8], &body[40..48]] {
        let numbers: Vec<String> = secret.iter().map(u8::to_string).collect();
        traces.extend([", ", " ", ","].map(|between| numbers.join(between)));
        let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        traces.extend([hex.to_uppercase(), hex, String::from_utf8_lossy(secret).into()]);
    }
    traces
}

#[test]
#[ignore = "needs root"]
fn a_non_operator_certificate_is_reported() {
    let cluster = cluster();
    let path = |name: &str| cluster.test_env().dir().join(name).display().to_string();
    let bundle = path("ann.toml");
    let ca = path("ca.pem");
    let key = path("key.pem");
    cluster.ok(["operator", "create", "--role", "admin", "--out", &bundle, "ann"]);
    let bundle: toml::Table = std::fs::read_to_string(&bundle).unwrap().parse().unwrap();
    std::fs::write(&ca, bundle["ca"].as_str().unwrap()).unwrap();
    write_private(&key, bundle["key"].as_str().unwrap().as_bytes());
    let host = format!("tcp://{}", cluster.address());
    let mut command = plain_command();
    command.args(["--host", &host, "--cert", &ca, "--ca", &ca, "--key", &key, "secret", "ls"]);
    let output = run(command, b"");
    assert!(
        output.code != 0 && output.stderr.contains(&ca) && !output.stderr.contains(&key),
        "{output:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn errors_and_logs_never_quote_a_damaged_key() {
    let cluster = cluster();
    let dir = cluster.test_env().dir();
    let path = |name: &str| dir.join(name).display().to_string();
    let bundle = path("ann.toml");
    let key = path("damaged");
    let toml = path("damaged.toml");
    cluster.ok(["operator", "create", "--role", "admin", "--out", &bundle, "ann"]);
    let mut bundle: toml::Table = std::fs::read_to_string(&bundle).unwrap().parse().unwrap();
    let ca = path("ca.pem");
    let backup = path("b.age");
    let data = path("new");
    std::fs::write(&ca, bundle["ca"].as_str().unwrap()).unwrap();
    let age = age::pq::Identity::generate().to_public().to_string();
    cluster.ok(["cluster", "backup", "--recipient", &age, &backup]);
    let port = format!("tcp://{}", cluster.address());
    let contexts = path("contexts");
    let manager = ["manager", "run", "--data-dir", &data, "--listen", "127.0.0.1:0"];
    let restore = ["cluster", "restore", "--data-dir", &data, "--from", &backup];
    let host = ["--host", &port];
    let create = ["--context-dir", &contexts, "context", "create", "x", "--from"];
    let traces = marker_encodings();
    for damaged in damaged_keys() {
        write_private(&key, &damaged);
        let typed = String::from_utf8_lossy(&damaged).replace('\0', "");
        let typed_key = format!("--key={typed}");
        let typed_phrase = format!("--passphrase-file={typed}");
        bundle.insert("key".to_owned(), typed.into());
        write_private(&toml, bundle.to_string().as_bytes());
        for words in [
            [&host[..], &["--cert", &ca, "--ca", &ca, "--key", &key, "secret", "ls"]].concat(),
            [&host[..], &["--cert", &ca, "--ca", &ca, &typed_key, "secret", "ls"]].concat(),
            [&host[..], &["--cert", &key, "--ca", &ca, "--key", &key, "secret", "ls"]].concat(),
            [&host[..], &["--cert", &ca, "--ca", &key, "--key", &key, "secret", "ls"]].concat(),
            [&create[..], &[&toml]].concat(),
            [&create[..], &[&key]].concat(),
            vec!["--config", &key, "secret", "ls"],
            vec!["cluster", "ca", "--rotate", "--ca-cert", &ca, "--ca-key", &key],
            vec!["cluster", "ca", "--rotate", "--ca-cert", &key, "--ca-key", &key],
            [&restore[..], &["--identity-file", &key]].concat(),
            [&restore[..], &["--passphrase-file", &key]].concat(),
            [&restore[..], &[&typed_phrase]].concat(),
            [&manager[..], &["--init", "--kek-file", &key]].concat(),
            [&manager[..], &["--join", "127.0.0.1:1", "--token-file", &key]].concat(),
            vec!["node", "run", "--data-dir", &data, "--join", "127.0.0.1:1", "--token-file", &key],
        ] {
            let output = match words[0] {
                "--host" => {
                    let mut command = plain_command();
                    command.args(&words);
                    run(command, b"")
                }
                _ => cluster.keyhole(&words),
            };
            let said = output.stdout + &output.stderr;
            // This exit code means that the content of the file was refused, and not the command
            // line.
            assert_eq!(output.code, REFUSED, "{words:?}: {said}");
            for trace in &traces {
                assert!(!said.contains(trace), "{words:?} shows {trace:?}: {said}");
            }
        }
    }
    let logs = cluster.test_env().logs();
    assert!(traces.iter().all(|trace| !logs.contains(trace)), "{logs}");
}

fn write_private(path: &str, content: &[u8]) {
    std::fs::write(path, content).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

/// Some Windows editors begin a file with a byte-order mark and end lines with CR LF.
#[test]
#[ignore = "needs root"]
fn pem_files_may_have_a_bom_and_crlf() {
    let cluster = cluster();
    let path = |name: &str| cluster.test_env().dir().join(name).display().to_string();
    let bundle = path("ann.toml");
    cluster.ok(["operator", "create", "--role", "admin", "--out", &bundle, "ann"]);
    let bundle: toml::Table = std::fs::read_to_string(&bundle).unwrap().parse().unwrap();
    for name in ["certificate", "key", "ca"] {
        let text = bundle[name].as_str().unwrap().replace('\n', "\r\n");
        write_private(&path(name), format!("\u{feff}{text}").as_bytes());
    }
    let host = format!("tcp://{}", cluster.address());
    let certificate = path("certificate");
    let key = path("key");
    let ca = path("ca");
    let mut command = plain_command();
    command.args(["--host", &host, "--cert", &certificate, "--key", &key, "--ca", &ca]);
    command.args(["secret", "ls", "--format", "{{.Name}}"]);
    let output = run(command, b"");
    assert_eq!(output.stdout, "pw\n", "{}", output.stderr);
}

/// Windows PowerShell saves UTF-16. Without a byte-order mark, that is also valid UTF-8.
#[test]
#[ignore = "needs root"]
fn a_file_in_utf16_is_refused_with_its_name() {
    let cluster = cluster();
    let before = state(&cluster);
    let path = |name: &str| cluster.test_env().dir().join(name).display().to_string();
    let file = path("saved");
    let data = path("new");
    let template = format!("rendered={file}");
    let node_data = path("new-node");
    let join = ["--join", "127.0.0.1:1", "--token-file", &file];
    let issuer =
        "operator create a --role writer --audience a --claim a=a --issuer https://127.0.0.1:1";
    let commands = [
        vec!["--config", &file, "secret", "ls"],
        vec!["--context-dir", &data, "context", "create", "x", "--from", &file],
        vec!["secret", "import", "--prefix", "shop.", "--env-file", &file],
        vec!["secret", "apply", "--template", &template],
        vec!["service", "apply", "-f", &file],
        vec!["cluster", "ca", "--rotate", "--ca-cert", &file, "--ca-key", &file],
        vec!["cluster", "restore", "--data-dir", &data, "--from", &file, "--identity-file", &file],
        vec!["docker", "stack", "deploy", "-c", &file, "shop"],
        issuer.split(' ').chain(["--issuer-ca", &file]).collect(),
        [&["manager", "run", "--data-dir", &data, "--listen", "127.0.0.1:0"], &join[..]].concat(),
        [&["node", "run", "--data-dir", &node_data], &join[..]].concat(),
    ];
    for text in ["\u{feff}A='{{ secret `pw` }}'\r\n", "A='{{ secret `pw` }}'\r\n"] {
        write_private(&file, &Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)));
        for words in &commands {
            let output = cluster.keyhole(words);
            assert_eq!(output.code, REFUSED, "{words:?}: {output:?}");
            let said = output.stderr;
            assert!(said.contains(&file) && said.contains("not UTF-8 text"), "{words:?}: {said}");
        }
    }
    assert_eq!(state(&cluster), before);
}

#[test]
#[ignore = "needs root"]
fn an_unusable_ca_file_proxy_or_passphrase_file_is_named() {
    let cluster = cluster();
    let file = cluster.test_env().dir().join("saved").display().to_string();
    write_private(&file, b"\xff\xfea\0");
    let mut import = cluster.command(["secret", "import", "--from", "vault", "path=secret/shop"]);
    import.env("VAULT_ADDR", "https://127.0.0.1:1").env("VAULT_TOKEN", "t");
    import.env("SSL_CERT_FILE", &file).env("HTTPS_PROXY", "socks5://127.0.0.1:1");
    let said = keyhole_tests::run(import, b"").stderr;
    assert!(said.contains("warning: HTTPS_PROXY is ignored"), "{said}");
    assert!(said.contains(&file) && said.contains("not UTF-8 text"), "{said}");

    let restore = ["cluster", "restore", "--check", "--from", "none", "--passphrase-file", &file];
    let said = cluster.refused(restore);
    assert!(said.contains(&file) && said.contains("not UTF-8 text"), "{said}");
}

/// Scripts may clear a variable by setting it to an empty text. If a variable has a wrong value,
/// the error names the variable, and not an option that nobody typed.
#[test]
#[ignore = "needs root"]
fn empty_variables_are_ignored_and_invalid_ones_reported() {
    let cluster = cluster();
    let ls = |name: &str, value: &str| {
        let mut command = cluster.command(["secret", "ls", "--format", "{{.Name}}"]);
        command.env(name, value);
        run(command, b"")
    };
    for name in ["KEYHOLE_CONFIG", "KEYHOLE_CONTEXT", "KEYHOLE_SECRET_LS_QUIET", "KEYHOLE_OUTPUT"] {
        let output = ls(name, "");
        assert_eq!((output.code, output.stdout.as_str()), (0, "pw\n"), "{name}: {}", output.stderr);
    }
    let output = ls("KEYHOLE_SECRET_LS_QUIET", "perhaps");
    assert_eq!(output.code, USAGE);
    assert!(output.stderr.starts_with("keyhole: KEYHOLE_SECRET_LS_QUIET: "), "{}", output.stderr);
}

#[test]
#[ignore = "needs root"]
fn a_command_line_option_overrides_a_variable() {
    let cluster = cluster();
    let mut command = cluster.command(["secret", "inspect", "--pretty", "pw"]);
    command.env("KEYHOLE_SECRET_INSPECT_FORMAT", "from the variable");
    assert_eq!(run(command, b"").stdout, cluster.ok(["secret", "inspect", "--pretty", "pw"]));
    let mut command = cluster.command(["secret", "ls", "-q"]);
    command.env("KEYHOLE_SECRET_LS_FORMAT", "from the variable");
    assert_eq!(run(command, b"").stdout, cluster.ok(["secret", "ls", "-q"]));
}

#[test]
#[ignore = "needs root"]
fn a_request_beyond_a_limit_leaves_no_trace() {
    let cluster = keyhole_tests::Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.ok(["service", "create", "--any-node", "web"]);
    let template = cluster.test_env().dir().join("template");
    std::fs::write(&template, r#"{{ secret "pw" }}"#).unwrap();
    let template = template.display();
    let many = |item: &dyn Fn(usize) -> String| String::from_iter((0..1_001).map(item));
    let changes = || cluster.ok("audit changes --actor 0 --format {{.Action}}".split(' '));
    let before = changes();
    let grants = many(&|number| format!(" --secret source=pw,target=t{number}"));
    for (command, reason) in [
        (format!("service create --any-node api{grants}"), "1001 grants"),
        (
            format!("service update web{}", grants.replace("--secret", "--secret-add")),
            "1001 grants",
        ),
        (format!("service create api{}", many(&|number| format!(" --pods n/a{number}"))), "--pods"),
        (
            format!("secret apply --template{}", many(&|number| format!(" t{number}={template}"))),
            "at most 1,000 templates",
        ),
        ("rotator ls --file /dev/zero".to_owned(), "larger than 16 MiB"),
    ] {
        let said = cluster.refused(command.split(' '));
        assert!(said.contains(reason), "{said}");
    }
    assert_eq!(changes(), before);
    assert!(cluster.refused(["secret", "create", "big", "/dev/zero"]).contains("more than 64 MiB"));
}
