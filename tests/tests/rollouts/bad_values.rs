//! A rotation to an unusable value must not report success. Examples are a value that crashes its
//! program, and a certificate that does not match its key.

use std::sync::Arc;

use keyhole_tests::{
    Clock, Cluster, CommandOutput, Machine, NodeOptions, TestEnv, keyhole_binary, wait,
};
use rcgen::{CertificateParams, KeyPair};

use crate::status::old_versions::job;

fn machine(on_rotate: &str) -> Machine {
    let machine = Machine::start();
    machine.secret("pw", "good\n");
    machine.cluster.ok([
        "service",
        "create",
        "--any-node",
        "jobs",
        "--secret",
        "pw",
        "--on-rotate",
        on_rotate,
    ]);
    machine
}

fn rotate(machine: &Machine, value: &str) -> CommandOutput {
    let rotate = ["secret", "rotate", "--wait=read", "--wait-timeout", "20s", "pw", "-"];
    machine.cluster.keyhole_with(rotate, format!("{value}\n").as_bytes())
}

/// The arguments `crt=FILE` and `key=FILE` for a new pair that expires in this year.
pub(crate) fn pair(cluster: &Cluster, year: i32) -> [String; 2] {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(year, 1, 1);
    let certificate = params.self_signed(&key).unwrap();
    [("crt", certificate.pem()), ("key", key.serialize_pem())].map(|(secret, text)| {
        let file = cluster.test_env().dir().join(format!("{year}.{secret}"));
        std::fs::write(&file, text).unwrap();
        format!("{secret}={}", file.display())
    })
}

#[track_caller]
fn assert_reports_exit(output: &CommandOutput, pid: i32) {
    assert_eq!(output.code, 1, "{output:?}");
    for text in [&format!("pid {pid}"), "has exited", "keyhole secret rollback --to"] {
        assert!(output.stderr.contains(text), "{}", output.stderr);
    }
}

#[test]
#[ignore = "needs root"]
fn a_main_process_that_exits_after_a_signal_or_read_is_reported() {
    let told = "trap 'read x <pw; [ $x = bad ] && exit 3' HUP; while :; do sleep 0.05; done";
    let polling = "while [ $x != bad ]; do sleep 0.05; read x <pw; done; sleep 1; exit 3";
    for (on_rotate, script) in [("signal:HUP", told), ("none", polling)] {
        let machine = machine(on_rotate);
        let task = job(&machine, &format!("read x <pw; (sleep 0.1; echo ready) & {script}"));
        let good = rotate(&machine, "better");
        assert_eq!(good.code, 0, "children end all the time, and do not count: {good:?}");
        assert_reports_exit(&rotate(&machine, "bad"), task.pid());
    }
}

#[test]
#[ignore = "needs root"]
fn the_crash_watch_survives_a_worker_restart() {
    let machine = machine("signal:HUP");
    let socket = machine.node.socket();
    let keyhole = format!("{} --node-socket {}", keyhole_binary().display(), socket.display());
    let script = format!(
        "trap 'read x <pw; {keyhole} node reload; exit 3' HUP; echo ready; while :; do sleep 0.05; done"
    );
    let task = job(&machine, &script);
    assert_reports_exit(&rotate(&machine, "bad"), task.pid());
}

#[test]
#[ignore = "needs root"]
fn a_restart_succeeds_once_the_new_process_stays_up() {
    for (value, code) in [("better", 0), ("bad", 1)] {
        let machine = machine("signal:TERM");
        let script = "trap exit TERM; read x <pw; echo ready; [ $x = bad ] && sleep 0.5 && exit 3
            while :; do sleep 0.05; done";
        let mut first = job(&machine, script);
        std::thread::scope(|scope| {
            let command = machine.cluster.command(["secret", "rotate", "--wait=read", "pw", "-"]);
            let rotation =
                scope.spawn(move || keyhole_tests::run(command, format!("{value}\n").as_bytes()));
            first.wait();
            machine.node.ok(["node", "reload"]);
            let _successor = job(&machine, script);
            let output = rotation.join().unwrap();
            assert_eq!(output.code, code, "{output:?}");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_certificate_and_key_mismatch_is_detected() {
    let cluster = Cluster::start();
    let [[crt1, key1], [crt2, key2], [crt3, _]] =
        [2997, 2998, 2999].map(|year| pair(&cluster, year));
    cluster.ok(["secret", "apply", &crt1, &key1]);
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "crt", "--secret", "key"]);
    let versions = || cluster.ok(["secret", "inspect", "-f", "{{.CurrentVersion}}", "crt", "key"]);
    for verb in ["rotate", "apply"] {
        let refusal = cluster.refused(["secret", verb, &crt3, &key2]);
        assert!(refusal.contains("do not match"), "{refusal}");
        assert_eq!(versions(), "1\n1\n");
    }
    let refusal = cluster.refused(["secret", "rotate", "crt", env!("CARGO_MANIFEST_PATH")]);
    assert!(refusal.contains("has no certificate"), "{refusal}");
    let warnings = |items: &[&str]| {
        let output = cluster.keyhole(["secret", "rotate"].iter().chain(items));
        assert_eq!(output.code, 0, "{output:?}");
        output.stderr.matches("TLS will fail").count()
    };
    assert_eq!(warnings(&["--force", &crt2]), 1);
    assert_eq!(warnings(&[&key2]), 0);
    assert_eq!(warnings(&[&crt1, &key1]), 0);
    assert_eq!(warnings(&["--force", &crt3, &key2]), 1);
}

#[test]
#[ignore = "needs root"]
fn a_key_that_keyhole_cannot_read_is_accepted_with_a_warning() {
    let cluster = Cluster::start();
    let [crt, key] = pair(&cluster, 2400);
    cluster.ok(["secret", "apply", &crt, &key]);
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "crt", "--secret", "key"]);
    let dir = cluster.test_env().dir();
    for new_key in [&["rsa:2048", "-passout", "pass:phrase"][..], &["ed448", "-nodes"]] {
        let mut openssl = std::process::Command::new("openssl");
        openssl.args(["req", "-x509", "-subj", "/CN=site", "-keyout", "k", "-out", "c", "-newkey"]);
        assert!(openssl.args(new_key).current_dir(dir).output().unwrap().status.success());
        let [crt, key] = [("crt", "c"), ("key", "k")]
            .map(|(secret, file)| format!("{secret}={}", dir.join(file).display()));
        let output = cluster.keyhole(["secret", "rotate", &crt, &key]);
        assert!(output.code == 0 && output.stderr.lines().count() == 1, "{output:?}");
        assert!(output.stderr.contains("cannot check that the certificate in crt"), "{output:?}");
        assert!(!cluster.ok(["status"]).contains("MISMATCH"));
    }
}

#[test]
#[ignore = "needs root"]
fn an_unhandled_signal_is_reported_as_the_cause_of_a_crash() {
    let machine = machine("signal:USR1");
    let _task = job(&machine, "read x <pw; echo ready; exec sleep 999");
    let output = rotate(&machine, "better");
    assert!(
        output.code == 1
            && output.stderr.contains("does not handle")
            && !output.stderr.contains("rollback"),
        "{output:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn the_monitor_period_catches_a_late_crash_after_a_signal() {
    let machine = machine("signal:HUP");
    machine.update("jobs", &["--update-monitor", "15s"]);
    machine.update("jobs", &["--update-parallelism", "2"]);
    assert!(
        machine
            .cluster
            .ok(["service", "export"])
            .contains("update-parallelism = 2\nupdate-monitor = \"15s\"")
    );
    let task = job(
        &machine,
        "trap 'read x <pw; sleep 4; exit 3' HUP; echo ready; while :; do sleep 0.05; done",
    );
    assert_reports_exit(&rotate(&machine, "bad"), task.pid());
}

#[test]
#[ignore = "needs root"]
fn a_job_whose_first_run_fails_much_later_causes_a_warning() {
    let test_env = Arc::new(TestEnv::new());
    let clock = Clock::new(test_env.dir().join("clock"));
    let cluster = Cluster::start_with_vars(test_env, &[], clock.environment());
    let machine = Machine { node: cluster.node(), cluster };
    machine.secret("pw", "good\n");
    machine.service("jobs", &["pw"]);
    let run_job = || {
        // As a zombie, the job shows its exit code to any kernel.
        let mut task = job(&machine, "read x <pw; echo ready; [ $x = good ]");
        machine.wait_until("the end of the job", || {
            machine.cluster.ok(["secret", "status", "-q", "pw"]).is_empty()
        });
        task.wait().success()
    };
    assert!(run_job());
    machine.rotate("pw", "bad\n");

    let applied = || machine.cluster.ok(["cluster", "status", "-f", "{{.Raft.Applied}}"]);
    let before = applied();
    clock.set_seconds(1200);
    machine.wait_until("the rollout to become dormant", || applied() != before);
    assert!(!run_job());
    machine.wait_until("the warning", || machine.cluster.ok(["status"]).contains("JOB FAILED"));
    assert!(machine.cluster.ok(["status"]).contains("keyhole secret rollback --to 1 pw"));
}

#[test]
#[ignore = "needs root"]
fn a_rollout_goes_on_after_the_clock_has_stepped_back() {
    let test_env = Arc::new(TestEnv::new());
    let clock = Clock::new(test_env.dir().join("clock"));
    let cluster = Cluster::start_with_vars(test_env, &[], clock.environment());
    let node =
        cluster.node_with(NodeOptions { env: clock.environment(), ..NodeOptions::default() });
    let machine = Machine { node, cluster };
    machine.secret("pw", "good\n");
    machine.service("jobs", &["pw"]);
    machine.update("jobs", &["--on-rotate", "signal:HUP", "--update-monitor", "3s"]);
    let script = "trap 'read x <pw' HUP; read x <pw; echo ready; while :; do sleep 0.05; done";
    let _tasks = [job(&machine, script), job(&machine, script)];

    clock.set_seconds(7200);
    machine.rotate("pw", "better\n");
    machine.wait_until("the first read", || {
        machine.cluster.ok(["secret", "status", "-f", "state=current", "-q", "pw"]).lines().count()
            > 0
    });
    clock.set_seconds(0);
    machine.cluster.ok(["secret", "status", "--wait=read", "--wait-timeout", "30s", "pw"]);
}

/// It exits if it is notified of a certificate and a key that do not match.
const TLS_SERVER: &str = r#"exec python3 -uc 'import signal, ssl, time
load = lambda *_: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain("crt", "key")
signal.signal(signal.SIGHUP, load); load(); print("ready"); time.sleep(999)'"#;

#[test]
#[ignore = "needs root"]
fn a_server_is_never_notified_of_half_a_pair() {
    let machine = machine("signal:HUP");
    let cluster = &machine.cluster;
    let [[crt1, key1], [crt2, key2], [_, key3]] =
        [2001, 2998, 2999].map(|year| pair(cluster, year));
    cluster.ok(["secret", "apply", &crt1, &key1]);
    machine.update("jobs", &["--secret-add", "crt", "--secret-add", "key"]);
    let mut server = job(&machine, TLS_SERVER);
    let change = |args: &[&str]| {
        cluster.keyhole([&["secret"], args, &["--wait=read", "--wait-timeout=20s"]].concat())
    };
    let status = || cluster.keyhole(["status", "--format", "json"]).stdout;

    let first = change(&["rotate", "--force", &crt2]);
    assert!(first.code == 0 && first.stderr.contains("delivered, but no program"), "{first:?}");
    assert_eq!(change(&["rotate", &key3]).code, 1, "the second command has the wrong key");
    assert!(
        status().contains("keyhole secret rollback") && status().contains("mismatch"),
        "{}",
        status()
    );
    assert_eq!(change(&["rotate", &key2]).code, 0);
    assert!(!status().contains("mismatch"));
    for _ in 0..2 {
        let back = change(&["rollback", "--force", "crt=1", "key=1"]);
        assert_eq!((back.code, &*back.stdout), (0, "crt: version 1\nkey: version 1\n"), "{back:?}");
    }
    assert_eq!(server.exit_status(), None);

    assert_eq!(change(&["rotate", "--force", &crt2, &key3]).code, 1);
    server.wait();
    wait::until("the old certificate's warning", || {
        let status = status();
        (status.contains("mismatch") && status.contains("jobs uses version 1")).ok_or(status)
    });
}

#[test]
#[ignore = "needs root"]
fn a_rollback_notifies_a_program_that_has_read_the_bad_value_by_itself() {
    let machine = machine("signal:HUP");
    let script = "trap 'read x <pw; echo notified $x; [ $x != bad ] || exit 3' HUP
        trap 'read x <pw; echo reread $x' USR1; read x <pw; echo ready; while :; do sleep 0.05; done";
    machine.update("jobs", &["--update-failure-action", "pause"]);
    // The youngest is notified first.
    let [mut other, first] = [(); 2].map(|()| job(&machine, script));
    assert_reports_exit(&rotate(&machine, "bad"), first.pid());
    other.signal(rustix::process::Signal::USR1);
    other.wait_for_word("bad");
    machine.cluster.ok(["secret", "rollback", "pw"]);
    other.wait_for_word("good");
}
