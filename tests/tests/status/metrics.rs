//! Metrics, health checks and alerts (docs/operate/monitoring.md), as Prometheus and load balancers use them.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use keyhole_state::problems::{ProblemKind, Severity};
use keyhole_tests::{Cluster, Node, NodeOptions, free_address, wait};
use regex::Regex;
use rustix::process::Signal;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Endpoint;

const RULES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/prometheus/keyhole.rules.yml");

/// The status and the text of a page. `Err` if nobody answers.
pub(crate) fn page(address: SocketAddr, path: &str) -> Result<(u16, String), String> {
    let mut answer = String::new();
    let mut connection = TcpStream::connect(address).map_err(|error| error.to_string())?;
    write!(connection, "GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").map_err(|e| e.to_string())?;
    connection.read_to_string(&mut answer).map_err(|error| error.to_string())?;
    let (head, text) = answer.split_once("\r\n\r\n").ok_or("no answer")?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or("no status")?, text.to_owned()))
}

fn metrics(address: SocketAddr) -> String {
    let (status, text) = page(address, "/metrics").unwrap();
    assert_eq!(status, 200, "{text}");
    text
}

#[track_caller]
fn wait_for_metric(address: SocketAddr, line: &str) {
    wait::until(line, || match page(address, "/metrics")?.1 {
        text if text.lines().any(|sample| sample == line) => Ok(()),
        text => Err(text),
    });
}

#[track_caller]
fn wait_for_readiness(address: SocketAddr, status: u16, reason: &str) {
    wait::until(reason, || match page(address, "/readyz")? {
        (code, text) if code == status && text.contains(reason) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(page(address, "/healthz"), Ok((200, "ok\n".to_owned())));
}

#[track_caller]
fn assert_check(manager: &Cluster, exit: i32, said: &str) {
    wait::until(said, || match manager.keyhole(["cluster", "status", "--check"]) {
        output
            if output.code == exit && output.stdout.contains(said) && output.stderr.is_empty() =>
        {
            assert_eq!(output.stdout.lines().count(), 1, "{}", output.stdout);
            Ok(())
        }
        output => Err(format!("{output:?}")),
    });
}

/// Calls a method that no manager has.
fn call_unknown_method(socket: &Path, path: &str) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let manager = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
        let mut manager = manager.connect().await.unwrap();
        std::future::poll_fn(|cx| Service::poll_ready(&mut manager, cx)).await.unwrap();
        let request = http::Request::post(path).header("content-type", "application/grpc");
        manager.call(request.body(Body::empty()).unwrap()).await.unwrap();
    });
}

/// Runs promtool, with the metrics on standard input.
fn promtool(args: &[&str], metrics: &str) {
    let mut tool = Command::new("promtool");
    tool.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut tool = tool.spawn().expect("scripts/install-needs installs promtool");
    tool.stdin.take().unwrap().write_all(metrics.as_bytes()).unwrap();
    let output = tool.wait_with_output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&said));
}

/// A cluster whose managers serve their pages on these addresses.
pub(crate) fn managers(count: usize) -> (Vec<Cluster>, Vec<SocketAddr>) {
    let mut managers = Cluster::start_many(count);
    let addresses: Vec<_> = managers.iter().map(|_| free_address()).collect();
    for (manager, address) in managers.iter_mut().zip(&addresses) {
        manager.stop(Signal::TERM);
        manager.resume_with(&["--metrics", &address.to_string()]);
    }
    (managers, addresses)
}

fn node(cluster: &Cluster, address: SocketAddr) -> Node {
    let args = vec!["--metrics".to_owned(), address.to_string()];
    cluster.node_with(NodeOptions { args, ..NodeOptions::default() })
}

/// Returns the dashboard, after Prometheus has accepted each of its queries as a rule.
fn checked_dashboard(dir: &Path) -> String {
    let text = include_str!("../../../packaging/grafana/keyhole.json");
    let dashboard: serde_json::Value =
        serde_json::from_str(&text.replace("$__rate_interval", "5m")).unwrap();
    let targets = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|panel| panel["targets"].as_array().unwrap());
    let rule = |(number, target): (usize, &serde_json::Value)| serde_json::json!({"record": format!("query{number}"), "expr": target["expr"]});
    let rules: Vec<_> = targets.enumerate().map(rule).collect();
    assert!(rules.len() >= 10);
    let file = dir.join("dashboard.yml");
    std::fs::write(
        &file,
        serde_json::json!({"groups": [{"name": "dashboard", "rules": rules}]}).to_string(),
    )
    .unwrap();
    promtool(&["check", "rules", file.to_str().unwrap()], "");
    text.to_owned()
}

#[test]
#[ignore = "needs root"]
fn the_alerts_and_the_dashboard_are_valid_and_use_what_the_daemons_report() {
    promtool(&["check", "rules", RULES], "");
    let tests = Path::new(RULES).with_file_name("keyhole.test.yml");
    promtool(&["test", "rules", tests.to_str().unwrap()], "");

    let (managers, mut addresses) = managers(2);
    managers[0].ok_with(["secret", "create", "zebra", "-"], b"hunter2");
    managers[0].ok(["service", "create", "--any-node", "giraffe", "--secret", "zebra"]);
    addresses.push(free_address());
    let node = node(&managers[0], addresses[2]);
    let task = node.task("giraffe");
    assert_eq!(task.text(node.path("zebra")).as_deref(), Ok("hunter2"));
    wait_for_metric(addresses[2], "keyhole_node_opens_total{outcome=\"allowed\"} 1");
    wait_for_metric(addresses[2], "keyhole_node_tasks{state=\"running\"} 1");
    call_unknown_method(managers[0].socket(), "/zebra/giraffe");
    let strange =
        "keyhole_request_duration_seconds_count{method=\"other\",code=\"UNIMPLEMENTED\"} 1";
    wait_for_metric(addresses[0], strange);
    for (kind, severity) in [("not_used", 0), ("fallback", 1), ("no_files", 2)] {
        let line = format!("keyhole_problem_severity{{kind=\"{kind}\"}} {severity}");
        wait_for_metric(addresses[0], &line);
    }

    let mut reported = BTreeSet::new();
    for address in addresses {
        let text = metrics(address);
        promtool(&["check", "metrics"], &text);
        for name in ["zebra", "giraffe", "hunter2"] {
            assert!(!text.contains(name), "{name} in {text}");
        }
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        reported.extend(samples.filter_map(|line| Some(line.split(['{', ' ']).next()?.to_owned())));
    }
    let rules = std::fs::read_to_string(RULES).unwrap();
    let all = rules + &checked_dashboard(node.test_env().dir());
    let used: BTreeSet<_> =
        Regex::new(r"keyhole_\w+").unwrap().find_iter(&all).map(|found| found.as_str()).collect();
    let missing: Vec<_> = used.iter().filter(|name| !reported.contains(**name)).collect();
    assert!(used.len() >= 18 && missing.is_empty(), "{missing:?} of {used:?} in {reported:?}");
}

#[test]
fn each_alert_has_the_severity_of_its_problem() {
    let rules = std::fs::read_to_string(RULES).unwrap();
    let label = Regex::new(r"severity: (\w+)").unwrap();
    for kind in ProblemKind::ALL {
        let metric = format!("keyhole_problems{{kind=\"{}\"}}", kind.as_str());
        let alert = rules.split("- alert:").find(|alert| alert.contains(&metric));
        let found = alert.map(|alert| label.captures(alert).unwrap()[1].to_owned());
        let expected = match kind.severity() {
            Severity::Critical => Some("page"),
            Severity::Warning => Some("warning"),
            Severity::Note => None,
        };
        assert_eq!(found.as_deref(), expected, "{metric}");
    }
}

#[test]
fn the_alerts_for_unknown_problems_leave_out_exactly_the_known_kinds() {
    let rules = std::fs::read_to_string(RULES).unwrap();
    let matcher = Regex::new(r#"kind!~"(.*)""#).unwrap();
    let lists = matcher.captures_iter(&rules).map(|found| found.get(1).unwrap().as_str());
    let left_out = BTreeSet::from_iter(lists.flat_map(|list| list.split('|')));
    assert_eq!(left_out, ProblemKind::ALL.iter().map(|kind| kind.as_str()).collect());
}

#[test]
#[ignore = "needs root"]
fn readiness_reflects_whether_a_manager_can_write() {
    let (mut managers, addresses) = managers(3);
    wait_for_readiness(addresses[0], 200, "ok");
    assert_check(&managers[0], 0, "ok");
    let tolerance = |addresses: &[SocketAddr], spare: i32| {
        let line = format!("keyhole_cluster_failure_tolerance {spare}");
        let leader = |address: &SocketAddr| metrics(*address).lines().any(|sample| sample == line);
        wait::until(&line, || {
            if addresses.iter().any(leader) { Ok(()) } else { Err(metrics(addresses[0])) }
        });
    };
    tolerance(&addresses, 1);
    managers[2].stop(Signal::KILL);
    assert_check(&managers[0], 1, "unreachable voting managers: 1");
    tolerance(&addresses[..2], 0);
    wait_for_readiness(addresses[0], 200, "ok");

    managers[1].stop(Signal::KILL);
    assert_check(&managers[0], 2, "");
    wait_for_readiness(addresses[0], 503, "no");
    wait_for_metric(addresses[0], "keyhole_manager_has_leader 0");
    wait_for_metric(addresses[0], "keyhole_cluster_failure_tolerance -1");
    managers[1].resume();
    wait_for_readiness(addresses[0], 200, "ok");
    wait_for_metric(addresses[0], "keyhole_manager_has_leader 1");
}

#[test]
#[ignore = "needs root"]
fn locked_and_unreachable_managers_are_reported() {
    let address = free_address();
    let mut manager = Cluster::start();
    let told = manager.ok(["cluster", "update", "--autolock=true"]);
    let key = told.lines().map(str::trim).find(|line| line.starts_with("KHKEY-1-")).unwrap();
    wait::until("the store to be under the new key", || {
        if manager.data().join("kek").exists() {
            Err("there is still a key file".to_owned())
        } else {
            Ok(())
        }
    });
    manager.stop(Signal::TERM);
    let output = manager.keyhole(["cluster", "status", "--check"]);
    assert_eq!((output.code, output.stdout.as_str()), (2, ""), "{output:?}");
    assert!(
        output.stderr.starts_with("keyhole: ") && output.stderr.lines().count() == 1,
        "{output:?}"
    );

    // Somebody else has the address first.
    let taken = TcpListener::bind(address).unwrap();
    manager.resume_locked_with(&["--metrics", &address.to_string()]);
    assert_check(&manager, 2, "this manager is locked");
    drop(taken);
    wait_for_readiness(address, 503, "this manager is locked");
    wait_for_metric(address, "keyhole_manager_locked 1");
    manager.ok_with(["cluster", "unlock"], key.as_bytes());
    wait_for_readiness(address, 200, "ok");
    wait_for_metric(address, "keyhole_manager_locked 0");
}

#[test]
#[ignore = "needs root"]
fn metrics_never_stop_a_node_and_outlive_its_workers() {
    let address = free_address();
    let taken = TcpListener::bind(address).unwrap();
    let mut manager = Cluster::start();
    manager.ok_with(["secret", "create", "pw", "-"], b"v");
    manager.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let mut node = node(&manager, address);
    let task = node.task("web");
    assert_eq!(task.text(node.path("pw")).as_deref(), Ok("v"));
    drop(taken);
    wait_for_readiness(address, 200, "ok");
    assert!(node.supervisor().log().contains("cannot serve metrics"));

    let worker = node.worker().and_then(rustix::process::Pid::from_raw).unwrap();
    rustix::process::kill_process(worker, Signal::KILL).unwrap();
    wait_for_metric(address, "keyhole_node_worker_starts_total 2");
    node.ok(["node", "reload"]);
    wait_for_metric(address, "keyhole_node_worker_starts_total 3");
    wait_for_metric(address, "keyhole_node_connected 1");
    manager.stop(Signal::TERM);
    wait_for_readiness(address, 503, "no manager is connected");
    wait_for_metric(address, "keyhole_node_connected 0");
}
