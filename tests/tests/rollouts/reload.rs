//! `--on-rotate`: the node notifies programs of new versions, once each, and no client notices.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{Daemon, Machine, TestEnv, free_address, run, wait};
use rustix::process::{Pid, Signal, kill_process};

/// Prints the secrets when it starts, and at each SIGHUP.
const APP: &str = r#"say() { echo "$1 $(cat "$0/pw" "$0/other")"; }
trap 'say HUP' HUP; trap 'say USR1' USR1; say start; while :; do sleep 0.02; done"#;

/// Starts [`APP`] as a task of `web`.
fn app(machine: &Machine, name: &str) -> Daemon {
    let mount = machine.node.mount();
    let mut command = machine.node.command(["run", "--service", "web", "--", "sh", "-c"]);
    command.arg(APP).arg(mount);
    Daemon::start(machine.node.test_env(), name, command)
}

fn wait_for_lines(app: &Daemon, lines: &[&str]) {
    wait::until("the program to be told", || match app.log() {
        log if log.lines().count() >= lines.len() => Ok(()),
        log => Err(log),
    });
    assert_eq!(app.log().lines().collect::<Vec<_>>(), lines);
}

#[test]
#[ignore = "needs root"]
fn a_program_is_notified_once_per_version_across_restarts() {
    let mut machine = Machine::start();
    machine.secret("pw", "a1");
    machine.secret("other", "b1");
    let create = ["service", "create", "--any-node", "web", "--secret", "pw", "--secret", "other"];
    machine.cluster.ok(create.iter().chain(&["--on-rotate", "signal:HUP"]));
    let app = app(&machine, "app");
    let mut lines = vec!["start a1b1"];
    wait_for_lines(&app, &lines);

    let dir = machine.node.test_env().dir();
    let [a2, b2] = ["a2", "b2"].map(|value| {
        std::fs::write(dir.join(value), value).unwrap();
        dir.join(value).display().to_string()
    });
    machine.cluster.ok(["secret", "rotate", &format!("pw={a2}"), &format!("other={b2}")]);
    lines.push("HUP a2b2");
    wait_for_lines(&app, &lines);

    let worker = machine.node.worker().and_then(Pid::from_raw).unwrap();
    kill_process(worker, Signal::KILL).unwrap();
    machine.cluster.restart(Signal::TERM);
    machine
        .wait_until("the node to be back", || machine.cluster.ok(["node", "ls"]).contains("Ready"));
    machine.rotate("pw", "a3");
    lines.push("HUP a3b2");
    wait_for_lines(&app, &lines);

    machine.node.stop(Signal::TERM);
    machine.cluster.ok_with(["secret", "rotate", "pw", "-"], b"a4");
    machine.node.resume();
    lines.push("HUP a4b2");
    wait_for_lines(&app, &lines);
    machine.node.stop(Signal::TERM);
    machine.node.resume();
    machine
        .wait_until("the node to be back", || machine.cluster.ok(["node", "ls"]).contains("Ready"));
    machine.cluster.ok(["secret", "rollback", "--wait", "pw"]);
    lines.push("HUP a3b2");
    wait_for_lines(&app, &lines);

    machine.update("web", &["--on-rotate", "none", "--wait"]);
    machine.rotate("pw", "a5");
    machine.update("web", &["--on-rotate", "signal:USR1", "--wait"]);
    machine.rotate("pw", "a6");
    lines.push("USR1 a6b2");
    wait_for_lines(&app, &lines);

    // The program still remembers the file that it has lost.
    machine.update("web", &["--secret-rm", "other", "--wait"]);
    machine.update("web", &["--secret-add", "source=pw,target=other"]);
    lines.push("USR1 a6a6");
    wait_for_lines(&app, &lines);
}

#[test]
#[ignore = "needs root"]
fn a_program_that_does_not_read_after_its_signal_is_reported() {
    let machine = Machine::start();
    machine.secret("pw", "one\n");
    machine.cluster.ok([
        "service",
        "create",
        "--any-node",
        "web",
        "--secret",
        "pw",
        "--on-rotate=signal:HUP",
    ]);
    let script = r#"trap : HUP; read x < "$0"; echo ready; while :; do sleep 0.02; done"#;
    let mut command = machine.node.command(["run", "--service", "web", "--", "sh", "-c", script]);
    command.arg(machine.node.path("pw"));
    let mut app = Daemon::start(machine.node.test_env(), "app", command);
    app.wait_for_word("ready");
    machine.rotate("pw", "two\n");
    machine.wait_until("the status", || {
        machine.cluster.ok(["secret", "status", "pw"]).contains("HUP sent, not read")
    });
}

#[test]
#[ignore = "needs root"]
fn invalid_on_rotate_values_are_reported() {
    let machine = Machine::start();
    for (how, word) in [("signal:HUB", "HUP, INT, QUIT"), ("reboot", "signal:HUP"), ("", "none")] {
        let output =
            machine.cluster.keyhole(["service", "create", "--any-node", "web", "--on-rotate", how]);
        assert!(output.code == 2 && output.stderr.contains(word), "{how:?}: {}", output.stderr);
    }
    let label = machine.cluster.refused([
        "service",
        "create",
        "--any-node",
        "web",
        "-l",
        "keyhole.on-rotate=HUB",
    ]);
    assert!(label.contains("signal:HUP"), "{label}");
    machine.cluster.ok(["service", "create", "--any-node", "web", "--on-rotate", "none"]);
    machine.cluster.ok(["service", "update", "web", "--on-rotate", "none"]);
    let labels = || machine.cluster.ok(["service", "ls", "--format", "{{.Labels}}"]);
    assert_eq!(labels(), "\n");
    machine.cluster.ok(["service", "update", "web", "--on-rotate", "signal:SIGHUP"]);
    assert_eq!(labels(), "keyhole.on-rotate=signal:HUP\n");
    machine.cluster.ok(["service", "update", "web", "--on-rotate", "none"]);
    assert_eq!(labels(), "\n");
}

/// Connects continuously, and checks each answer. Exits when the server shows the certificate of
/// the name `$3`.
const CLIENT: &str = r#"import socket, ssl, struct, sys, time
port, kind, last = int(sys.argv[1]), sys.argv[2], sys.argv[3].encode()
context = ssl._create_unverified_context()
def ask():
    plain = socket.create_connection(('127.0.0.1', port), timeout=10)
    if kind == 'postgres':
        plain.sendall(struct.pack('!ii', 8, 80877103))
        assert plain.recv(1) == b'S', 'no TLS'
    with context.wrap_socket(plain) as line:
        shown = line.getpeercert(binary_form=True)
        if kind == 'postgres':
            login, query = b'user\0postgres\0\0', b"select 'fine'\0"
            line.sendall(struct.pack('!ii', 8 + len(login), 196608) + login)
            line.sendall(b'Q' + struct.pack('!i', 4 + len(query)) + query)
        else:
            line.sendall(b'GET / HTTP/1.0\r\n\r\n')
        answer = b''
        while b'fine' not in answer:
            more = line.recv(4096)
            assert more, answer
            answer += more
        return shown
while True:
    try: ask(); break
    except (ConnectionRefusedError, AssertionError): time.sleep(0.05)
print('ready', flush=True)
count, end = 0, time.monotonic() + 30
while last not in ask():
    count += 1
    assert time.monotonic() < end, 'the old certificate is still there'
print('done after', count, 'requests')
"#;

/// Creates a certificate with this name and its key, in one file.
fn certificate(dir: &Path, name: &str) -> PathBuf {
    let file = dir.join(name).with_extension("pem");
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]);
    openssl.args(["-nodes", "-subj", &format!("/CN={name}"), "-out"]).arg(&file).arg("-keyout");
    let key = file.with_extension("key");
    assert_eq!(
        run(
            {
                openssl.arg(&key);
                openssl
            },
            b""
        )
        .code,
        0
    );
    let both = std::fs::read_to_string(&file).unwrap() + &std::fs::read_to_string(key).unwrap();
    std::fs::write(&file, both).unwrap();
    file
}

/// `nginx` and PostgreSQL in a container are in `containers/engines.rs`.
#[test]
#[ignore = "needs root"]
fn postgresql_under_keyhole_run_reloads_its_certificate_without_failed_logins() {
    let machine = Machine::start();
    let dir = machine.node.test_env().dir();
    let id = run(
        {
            let mut id = Command::new("id");
            id.args(["-u", "postgres"]);
            id
        },
        b"",
    )
    .stdout;
    let grant = format!("source=pem,target=tls.pem,uid={},mode=0400,reads=ignore-forks", id.trim());
    let pem = |name: &str| certificate(dir, name).display().to_string();
    machine.cluster.ok(["secret", "create", "pem", &pem("first")]);
    machine.cluster.ok([
        "service",
        "create",
        "--any-node",
        "db",
        "--secret",
        &grant,
        "--on-rotate=signal:HUP",
    ]);
    let port = free_address().port();
    let data = dir.join("x/db");
    let script = r#"export PATH=$(echo /usr/lib/postgresql/*/bin):$PATH; cd /; initdb --no-sync -A trust -U postgres -D "$0" >/dev/null
        exec postgres -D "$0" -k "$0" -p $1 -c fsync=off -c ssl=on -c ssl_cert_file="$2" -c ssl_key_file="$2""#;
    let mut command = machine.node.command(["run", "--service", "db", "--uid", id.trim(), "--"]);
    command.args(["sh", "-c", script]).arg(data).arg(port.to_string());
    command.arg(machine.node.path("tls.pem"));
    let server = Daemon::start(machine.node.test_env(), "postgres", command);
    wait::until_started("PostgreSQL", || match server.log() {
        log if log.contains("ready to accept connections") => Ok(()),
        log => Err(log),
    });
    let mut client = Command::new("python3");
    client.args(["-c", CLIENT, &port.to_string(), "postgres", "last"]);
    let mut client = Daemon::start(machine.node.test_env(), "client", client);
    client.wait_for_word("ready");
    for name in ["second", "third", "last"] {
        let item = format!("pem={}", pem(name));
        machine.cluster.ok(["secret", "rotate", "--wait=read", "--wait-timeout=20s", &item]);
    }
    assert!(client.wait().success(), "{}", client.log());
}

const HAPROXY_DROP_IN: &str = "[Service]
LoadCredential=proxy:/run/keyhole/credentials.sock
";
const HAPROXY_SITE: &str = "
frontend site
    bind 127.0.0.1:8443 ssl crt /run/secrets/pem
    http-request return status 200 content-type text/plain string fine
";

#[test]
#[ignore = "needs root"]
fn haproxy_in_a_unit_reloads_its_certificate_without_failed_requests() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("haproxy.service.d/keyhole.conf", HAPROXY_DROP_IN)]);
    let dir = systemd.dir();
    for name in ["first", "second", "last"] {
        certificate(dir, name);
    }
    std::fs::write(dir.join("site.cfg"), HAPROXY_SITE).unwrap();
    std::fs::write(dir.join("client"), CLIENT).unwrap();
    std::fs::set_permissions(dir, PermissionsExt::from_mode(0o755)).unwrap();
    systemd.start_manager("unused");
    systemd.ok("keyhole secret create pem /tmp/test/first.pem");
    systemd.ok("keyhole service create proxy --any-node --secret pem --on-rotate reload");
    systemd.ok("cat /tmp/test/site.cfg >> /etc/haproxy/haproxy.cfg && systemctl start haproxy");
    systemd.ok("python3 /tmp/test/client 8443 http last > /tmp/test/said 2>&1 &");
    systemd.wait_until("the first answer", "grep ready /tmp/test/said");
    systemd.ok("keyhole secret rotate --wait=read pem=/tmp/test/second.pem");
    systemd.ok("keyhole service update proxy --on-rotate signal:HUP --wait");
    systemd.ok("keyhole secret rotate --wait=read pem=/tmp/test/last.pem");
    let said = systemd.wait_until("the client", "grep -E 'done|Error' /tmp/test/said");
    assert!(said.contains("done after"), "{said}");
}

/// Its helper is older than its main process.
const FORKING: &str = "[Service]
Type=forking
PIDFile=/run/app.pid
LoadCredential=app:/run/keyhole/credentials.sock
ExecStart=/bin/sh /tmp/test/start
";
const START: &str = r#"serve() { trap "echo $1 >>/tmp/test/told" HUP; while :; do sleep 0.05; done; }
serve helper & sleep 0.1; serve main & echo $! >/run/app.pid"#;

#[test]
#[ignore = "needs root"]
fn in_a_unit_the_signal_goes_to_the_main_process() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("app.service", FORKING)]);
    std::fs::write(systemd.dir().join("start"), START).unwrap();
    systemd.start_manager("unused");
    systemd.ok("echo one | keyhole secret create token -");
    systemd.ok("keyhole service create app --any-node --secret token --on-rotate signal:HUP");
    systemd.ok("systemctl start app");
    systemd.ok("echo two | keyhole secret rotate --wait token -");
    assert_eq!(systemd.wait_until("the signal", "grep . /tmp/test/told").trim(), "main");
}
