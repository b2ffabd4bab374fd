//! A rotation to a value that cannot work is no success: programs that end of it, and a certificate with
//! another key.

use keyhole_tests::{Cluster, Machine, Ran, keyhole_binary};
use rcgen::{CertificateParams, KeyPair};

use crate::readers::job;

fn machine(on_rotate: &str) -> Machine {
    let machine = Machine::start();
    machine.secret("pw", "good\n");
    machine.cluster.ok(["service", "create", "jobs", "--secret", "pw", "--on-rotate", on_rotate]);
    machine
}

fn rotate(machine: &Machine, value: &str) -> Ran {
    let rotate = ["secret", "rotate", "--wait=read", "--wait-timeout", "20s", "pw", "-"];
    machine.cluster.keyhole_with(rotate, format!("{value}\n").as_bytes())
}

#[track_caller]
fn assert_names_the_end(ran: &Ran, pid: i32) {
    assert_eq!(ran.code, 1, "{ran:?}");
    for text in [&format!("pid {pid}"), "ended", "'keyhole secret rollback pw'"] {
        assert!(ran.stderr.contains(text), "{}", ran.stderr);
    }
}

#[test]
#[ignore = "needs root"]
fn a_main_process_that_ends_after_its_signal_or_its_read_is_named() {
    let told = "trap 'read x <pw; [ $x = bad ] && exit 3' HUP; while :; do sleep 0.05; done";
    let polling = "while [ $x != bad ]; do sleep 0.05; read x <pw; done; sleep 1; exit 3";
    for (on_rotate, script) in [("signal:HUP", told), ("none", polling)] {
        let machine = machine(on_rotate);
        let task = job(&machine, &format!("read x <pw; (sleep 0.1; echo ready) & {script}"));
        let good = rotate(&machine, "better");
        assert_eq!(good.code, 0, "children end all the time, and do not count: {good:?}");
        assert_names_the_end(&rotate(&machine, "bad"), task.pid());
    }
}

#[test]
#[ignore = "needs root"]
fn the_next_worker_goes_on_watching() {
    let machine = machine("signal:HUP");
    let socket = machine.node.socket();
    let keyhole = format!("{} --node-socket {}", keyhole_binary().display(), socket.display());
    let script = format!(
        "trap 'read x <pw; {keyhole} node reload; exit 3' HUP; echo ready; while :; do sleep 0.05; done"
    );
    let task = job(&machine, &script);
    assert_names_the_end(&rotate(&machine, "bad"), task.pid());
}

#[test]
#[ignore = "needs root"]
fn a_restart_is_a_success_when_its_successor_has_survived() {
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
            let ran = rotation.join().unwrap();
            assert_eq!(ran.code, code, "{ran:?}");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_certificate_is_not_separated_from_its_key_unnoticed() {
    let cluster = Cluster::start();
    let pair = |name: &str| {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::default().self_signed(&key).unwrap();
        [("crt", certificate.pem()), ("key", key.serialize_pem())].map(|(secret, text)| {
            let file = cluster.ground().folder().join(name).with_extension(secret);
            std::fs::write(&file, text).unwrap();
            format!("{secret}={}", file.display())
        })
    };
    let [[crt1, key1], [crt2, key2], [crt3, _]] = ["one", "two", "three"].map(pair);
    cluster.ok(["secret", "apply", &crt1, &key1]);
    cluster.ok(["service", "create", "web", "--secret", "crt", "--secret", "key"]);
    let versions = || cluster.ok(["secret", "inspect", "-f", "{{.CurrentVersion}}", "crt", "key"]);
    for verb in ["rotate", "apply"] {
        let refusal = cluster.refused(["secret", verb, &crt3, &key2]);
        assert!(refusal.contains("would no longer match"), "{refusal}");
        assert_eq!(versions(), "1\n1\n");
    }
    let warnings = |items: &[&str]| {
        let ran = cluster.keyhole(["secret", "rotate"].iter().chain(items));
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.stderr.matches("no longer match").count()
    };
    assert_eq!(warnings(&[&crt2]), 1);
    assert_eq!(warnings(&[&key2]), 0);
    assert_eq!(warnings(&[&crt1, &key1]), 0);
    assert_eq!(warnings(&["--force", &crt3, &key2]), 1);
}
