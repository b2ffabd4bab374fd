//! `keyhole status` shows what needs attention: offline machines, certificates that expire soon,
//! and unused secrets.

use std::time::{Duration, SystemTime};

use keyhole_tests::{Cluster, Machine, command_on, run, wait};
use rcgen::{CertificateParams, KeyPair};
use rustix::process::Signal;
use serde_json::Value;

pub(crate) const DAY: Duration = Duration::from_secs(86_400);

/// A private key and a certificate that expires after this time, in one file.
pub(crate) fn certificate(left: Duration) -> String {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["shop".to_owned()]).unwrap();
    params.not_after = (SystemTime::now() + left).into();
    key.serialize_pem() + &params.self_signed(&key).unwrap().pem()
}

fn status(manager: &Cluster) -> Value {
    serde_json::from_str(&manager.ok(["status", "--format", "json"])).unwrap()
}

/// The names of the secrets that expire soon.
fn expiring(manager: &Cluster) -> Vec<String> {
    let all = status(manager)["Expiring"].as_array().unwrap().clone();
    all.iter().map(|one| one["Name"].as_str().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "needs root"]
fn certificate_expiry_follows_the_current_version() {
    let cluster = Cluster::start();
    let soon = certificate(DAY * 9 + DAY / 2);
    let with = |args: &[&str], value: &str| cluster.ok_with(args, value.as_bytes());
    with(&["secret", "create", "-l", "env=prod", "tls", "-"], &soon);
    with(&["secret", "create", "old_token", "-"], "x");
    cluster.ok(["service", "create", "--any-node", "shop", "--secret", "tls"]);
    let text = cluster.ok(["status"]);
    let row = text.lines().find(|line| line.starts_with("ENDS SOON")).unwrap();
    assert!(row.starts_with("ENDS SOON      tls   in 9 days, 20"), "{text}");
    assert!(row.ends_with("; shop uses it:"), "{text}");
    let unused = "NOT USED       old_token: no service uses it: keyhole secret ls -f unused=true\n";
    assert!(text.ends_with(unused), "{text}");
    assert!(text.contains("\nBACKUP         no backup is recorded"), "{text}");

    // Without --force, this would be a broken pair, whose old certificate keeps its warning.
    with(&["secret", "rotate", "--force", "tls", "-"], "no certificate");
    assert!(expiring(&cluster).is_empty());
    cluster.ok(["secret", "rollback", "tls"]);
    assert_eq!(expiring(&cluster), ["tls"]);
    with(&["secret", "rotate", "--force", "tls", "-"], &certificate(DAY * 90));
    assert!(expiring(&cluster).is_empty());
    // A value that is not a certificate gets no special treatment.
    let broken = soon.replace("MII", "AAA");
    assert_eq!(with(&["secret", "rotate", "--force", "tls", "-"], &broken), "tls: version 4\n");
    assert!(expiring(&cluster).is_empty());
    assert_eq!(with(&["secret", "apply", "tls", "-"], &soon), "tls: rotated, version 5\n");
    assert_eq!(with(&["secret", "apply", "tls", "-"], &soon), "tls: unchanged, version 5\n");

    // Label updates do not affect the expiry date, which operators do not see as a label.
    cluster.ok(["secret", "update", "--label-rm", "env", "--label-add", "a=b", "tls"]);
    assert_eq!(
        cluster.ok(["secret", "inspect", "-f", "{{json .Spec.Labels}}", "tls"]),
        "{\"a\":\"b\"}\n"
    );
    assert_eq!(expiring(&cluster), ["tls"]);
}

#[test]
#[ignore = "needs root"]
fn an_operator_can_set_the_expiry_of_a_password() {
    let cluster = Cluster::start();
    let day = |days: u32| {
        let time = humantime::format_rfc3339_seconds(SystemTime::now() + DAY * days).to_string();
        time[..10].to_owned()
    };
    let with = |args: &[&str]| cluster.keyhole_with(args, b"hunter2");
    assert_eq!(with(&["secret", "create", "--expires", &day(5), "pw", "-"]).code, 0);
    cluster.ok(["service", "create", "--any-node", "shop", "--secret", "pw"]);
    assert_eq!(expiring(&cluster), ["pw"]);
    let later = ["secret", "apply", "--expires", &day(50), "pw", "-"];
    assert_eq!(with(&later).stdout, "pw: new labels, version 1\n");
    assert_eq!(with(&later).stdout, "pw: unchanged, version 1\n");
    assert!(expiring(&cluster).is_empty());
    let rotated = with(&["secret", "rotate", "--expires", &day(3), "pw", "-"]);
    assert_eq!((rotated.stdout.as_str(), rotated.stderr.as_str()), ("pw: version 2\n", ""));
    assert_eq!(expiring(&cluster), ["pw"]);
    let past = with(&["secret", "rotate", "--expires", "2020-01-01", "pw", "-"]);
    assert_eq!(past.code, 2);
    assert!(past.stderr.contains("2020-01-01 has passed"), "{}", past.stderr);
}

#[test]
#[ignore = "needs root"]
fn offline_machines_show_when_they_disconnected() {
    let Machine { mut node, cluster } = Machine::start();
    // A node serves its mount before it has connected.
    wait::until("the node to connect", || match status(&cluster)["Away"].get(0) {
        Some(away) => Err(away.to_string()),
        None => Ok(()),
    });
    assert!(cluster.ok(["status"]).ends_with("\nNothing needs you\n"));
    node.stop(Signal::TERM);
    let away = wait::until("the node to be away", || {
        let status = status(&cluster);
        status["Away"].get(0).cloned().ok_or_else(|| status.to_string())
    });
    assert_eq!(away["Manager"], false);
    let since = humantime::parse_rfc3339(away["Since"].as_str().unwrap()).unwrap();
    assert!(since.elapsed().unwrap() < Duration::from_secs(60), "{away}");
    assert!(cluster.ok(["status"]).contains(", offline: "));
}

#[test]
#[ignore = "needs root"]
fn any_manager_reports_unreachable_peers() {
    let mut managers = Cluster::start_many(3);
    let leader = Cluster::leader(&managers);
    managers[leader].stop(Signal::KILL);
    let one = &managers[(leader + 1) % 3];
    // The new leader knows the time after its first call without an answer.
    let away = wait::until("a new leader that misses the old one", || {
        let output = one.keyhole(["status", "--format", "json"]);
        let status: Value = serde_json::from_str(&output.stdout).map_err(|_| output.stderr)?;
        // `Since` is also set during the election. So wait until the health shows that there is a leader.
        let is_elected = status["Health"]
            .as_str()
            .is_some_and(|health| health.starts_with("unreachable voting"));
        let away = status["Away"].get(0).filter(|away| is_elected && away["Since"] != "");
        away.cloned().ok_or_else(|| status.to_string())
    });
    assert_eq!(away["Manager"], true);
    let text = one.ok(["status"]);
    assert!(text.contains("\n  CLUSTER      unreachable voting managers: "), "{text}");
}

#[test]
#[ignore = "needs root"]
fn a_scoped_operator_is_told_that_the_output_is_filtered() {
    let cluster = Cluster::start();
    for name in ["web-tls", "db"] {
        cluster.ok_with(["secret", "create", name, "-"], b"x");
    }
    let dir = cluster.test_env().dir();
    let file = dir.join("ci.toml");
    let contexts = dir.join("contexts");
    let file = file.to_str().unwrap();
    cluster.ok([
        "operator",
        "create",
        "ci",
        "--role",
        "writer",
        "--secrets",
        "web-*",
        "--out",
        file,
    ]);
    let ci = |args: &[&str]| {
        let mut command = command_on(&[]);
        command.arg("--context-dir").arg(&contexts).args(args);
        run(command, b"")
    };
    assert_eq!(ci(&["context", "create", "shop", "--from", file]).code, 0);
    let output = ci(&["--context", "shop", "status"]);
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (
            0,
            "0 nodes\nNOT USED       web-tls: no service that you can see uses it:\n\
             \x20              keyhole secret ls -f unused=true\n\
             There is more that your role or scope does not show\n"
        ),
        "{}",
        output.stderr
    );
}

#[test]
#[ignore = "needs root"]
fn a_short_lived_certificate_is_listed_late_and_with_its_key() {
    let manager = Cluster::start();
    let key = KeyPair::generate().unwrap();
    let issue = |age: u32| {
        let mut params = CertificateParams::new(vec!["shop".to_owned()]).unwrap();
        params.not_before = (SystemTime::now() - age * DAY).into();
        params.not_after = params.not_before + 6 * DAY;
        let pem = params.self_signed(&key).unwrap().pem();
        manager.ok_with(["secret", "apply", "site.crt", "-"], pem.as_bytes());
    };
    issue(4);
    manager.ok_with(["secret", "create", "tls", "-"], key.serialize_pem().as_bytes());
    manager.ok(["service", "create", "--any-node", "web", "--secret=site.crt", "--secret=tls"]);
    assert_eq!(expiring(&manager), [""; 0]);
    issue(5);
    let said = manager.ok(["status"]);
    assert!(said.contains("keyhole secret rotate site.crt=FILE tls=KEY_FILE"), "{said}");
}
