//! A bad value stops at the first task (guarantee G35).

use std::fs;
use std::time::Duration;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{Cluster, CommandOutput, Daemon, Machine, Node, Probe, TestEnv, wait};
use rustix::process::Signal;

use crate::status::old_versions::job;

/// Reads on each signal, and exits shortly after reading a bad value.
const JOB: &str = "trap 'read x <pw; [ $x != bad ] || { sleep 2.5; exit 3; }' HUP; read x <pw; echo ready; while :; do sleep 0.05; done";

fn machine() -> Machine {
    let machine = Machine::start();
    machine.secret("pw", "one\n");
    machine.cluster.ok([
        "service",
        "create",
        "--any-node",
        "jobs",
        "--secret",
        "pw",
        "--on-rotate",
        "signal:HUP",
    ]);
    machine
}

fn rotate(cluster: &Cluster, options: &[&str], value: &str) -> CommandOutput {
    cluster.keyhole_with(
        ["secret", "rotate", "pw", "-"].iter().chain(options),
        format!("{value}\n").as_bytes(),
    )
}

/// The versions that the tasks see, sorted.
fn versions(cluster: &Cluster) -> String {
    let list = cluster.keyhole(["secret", "status", "pw", "--format", "{{.Version}}"]).stdout;
    let mut versions = Vec::from_iter(list.lines());
    versions.sort_unstable();
    versions.concat()
}

#[track_caller]
fn wait_for_versions(cluster: &Cluster, wanted: &str) {
    wait::until(wanted, || {
        Some(versions(cluster)).filter(|seen| seen != wanted).map_or(Ok(()), Err)
    });
}

#[track_caller]
fn assert_output(output: &CommandOutput, code: i32, text: &str) {
    assert!(
        output.code == code && (output.stderr.contains(text) || output.stdout.contains(text)),
        "{output:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn a_good_canary_is_promoted_and_a_bad_one_crashes_only_one_program() {
    let machine = machine();
    let cluster = &machine.cluster;
    assert_output(&rotate(cluster, &["--canary"], "x"), 1, "no running task");
    let mut jobs = [(); 3].map(|()| job(&machine, JOB));
    let check =
        r#"[ "$CANARY_SERVICE" = jobs ] && [ ${#CANARY_TASK} = 25 ] && [ -n "$CANARY_NODE" ]"#;
    let output = rotate(cluster, &["--canary=1s", "--check", check], "two");
    assert_output(
        &output,
        0,
        "has read it, and still runs after 1s\nthe check passed\npw: version 2 is on every node\n",
    );
    assert_eq!(versions(cluster), "222");
    cluster.ok(["secret", "status", "--wait=read", "--wait-timeout=60s", "pw"]);

    assert_output(
        &rotate(cluster, &["--canary=1s", "--check", "false"], "three"),
        1,
        "failed (exit status: 1); version 2 stays",
    );
    wait_for_versions(cluster, "222");
    cluster.ok(["secret", "status", "--wait=read", "--wait-timeout=60s", "pw"]);
    let output = rotate(cluster, &["--canary=20s"], "bad");
    assert_output(&output, 1, "has exited (exit code 3); version 2 stays");
    let ended =
        Vec::from_iter(jobs.iter_mut().filter_map(|job| job.exit_status().map(|_| job.pid())));
    assert!(
        matches!(ended[..], [pid] if output.stderr.contains(&format!("pid {pid},"))),
        "{ended:?}"
    );
    assert_output(
        &cluster.keyhole(["audit", "changes", "--secret", "pw"]),
        0,
        "secret.trial-failed   pw v4: jobs: sh, pid",
    );
    let exposed =
        cluster.ok(["audit", "exposed", "--service", "jobs", "--format", "{{.Versions}}"]);
    assert_eq!(exposed, "1-4\n");
    machine.rotate("pw", "five\n");
    assert_eq!(cluster.ok(["secret", "rollback", "pw"]), "pw: version 2\n");
}

#[test]
#[ignore = "needs root"]
fn an_unread_canary_is_not_promoted() {
    let machine = machine();
    machine.update("jobs", &["--on-rotate", "none"]);
    let _job = job(&machine, JOB);
    let output =
        machine.cluster.keyhole_with(["secret", "apply", "--canary=1s", "pw", "-"], b"two");
    assert_output(&output, 1, "has no --on-rotate");
    assert_output(
        &output,
        1,
        "has read version 2 of pw (--canary-task chooses others); version 1 stays",
    );
    wait_for_versions(&machine.cluster, "1");
}

pub(crate) fn task_id(task: &Probe) -> String {
    task.cgroup().file_name().unwrap().to_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs root"]
fn a_held_canary_has_its_rendered_templates_and_reaches_no_other_task() {
    let mut machine = machine();
    for name in ["user", "other"] {
        machine.secret(name, "a");
    }
    let template = b"{{ secret `user` }}:{{ secret `pw` | trim }}:{{ secret `other` }}";
    machine.cluster.ok_with(["secret", "apply", "--template", "url", "-"], template);
    machine.service("web", &["url"]);
    let [canary, other] = [(); 2].map(|()| machine.task("web"));
    let file = machine.node.test_env().dir().join("value");
    fs::write(&file, "b").unwrap();
    let url = machine.secret_path("url");
    let hold = |machine: &Machine| {
        let values = ["user", "pw"].map(|name| format!("{name}={}", file.display()));
        machine.cluster.ok([
            "secret",
            "rotate",
            "--canary-task",
            &task_id(&canary),
            "--hold",
            &values[0],
            &values[1],
        ]);
        machine.wait_until("the trial", || {
            canary.text(&url).is_ok_and(|text| text.starts_with("b:b"))
        });
    };
    hold(&machine);
    assert_eq!(other.text(&url).as_deref(), Ok("a:one:a"));
    assert_output(&machine.cluster.keyhole(["status"]), 0, "ON TRIAL");
    assert!(
        machine
            .cluster
            .refused(["service", "create", "--any-node", "pins", "--secret", "source=pw,version=2"])
            .contains("is a canary version")
    );
    machine.cluster.ok(["secret", "rollback", "--wait", "user"]);
    assert_eq!(canary.text(&url).as_deref(), Ok("a:one:a"));

    hold(&machine);
    machine.rotate("other", "c");
    assert_eq!(canary.text(&url).as_deref(), Ok("a:one:c"), "another input ends the trial");

    hold(&machine);
    machine.cluster.stop(Signal::KILL);
    let late = [(); 3].map(|()| machine.task("web"));
    assert!(late.iter().all(|task| task.text(&url).as_deref() == Ok("a:one:c")));
    machine.cluster.resume();
    machine.node.ok(["node", "status", "--wait"]);
    machine.cluster.ok(["secret", "rollback", "--wait", "--to", "4", "pw"]);
    assert_eq!(other.text(&url).as_deref(), Ok("b:b:c"));
}

fn start_job(node: &Node) -> Daemon {
    let script = format!("cd {}; {JOB}", node.mount().display());
    let mut job = Daemon::start(
        node.test_env(),
        "job",
        node.command(["run", "--service", "jobs", "--", "sh", "-c", &script]),
    );
    job.wait_for_word("ready");
    job
}

#[test]
#[ignore = "needs root"]
fn no_other_task_sees_the_version_if_the_command_the_leader_or_the_node_is_killed() {
    let mut managers = Cluster::start_many(3);
    let mut nodes = [(); 2].map(|()| managers[0].node());
    managers[0].ok_with(["secret", "create", "pw", "-"], b"one\n");
    managers[0].ok([
        "service",
        "create",
        "--any-node",
        "jobs",
        "--secret",
        "pw",
        "--on-rotate",
        "signal:HUP",
    ]);
    let _job = start_job(&nodes[0]);
    let canary = nodes[0].ok(["task", "ls", "-q"]).trim().to_owned();
    let _bystander = start_job(&nodes[1]);
    let file = nodes[1].test_env().dir().join("value");
    fs::write(&file, "new\n").unwrap();
    let begin = |cluster: &Cluster, check: &str| {
        let words = [
            "secret",
            "rotate",
            "--canary=2s",
            "--canary-task",
            &canary,
            "--check",
            check,
            "pw",
            file.to_str().unwrap(),
        ];
        let mut command = Daemon::start(cluster.test_env(), "rotate", cluster.command(words));
        command.wait_for_word("canary");
        command
    };
    // The first stops being the canary before the time is over, the second during its check.
    begin(&managers[0], "true").kill();
    wait_for_versions(&managers[0], "12");
    assert_eq!(begin(&managers[0], "kill -9 $PPID").wait().code(), None);
    wait_for_versions(&managers[0], "13");
    assert_output(&managers[0].keyhole(["status"]), 0, "keyhole secret rollback --to 1 pw");

    let leader = Cluster::leader(&managers);
    let mut command = begin(&managers[(leader + 1) % 3], "false");
    managers[leader].stop(Signal::KILL);
    command.wait_for_word("stays");
    managers[leader].resume();
    wait_for_versions(&managers[0], "11");

    let command = begin(&managers[0], "true");
    nodes[0].stop(Signal::KILL);
    wait::until_within(Duration::from_secs(60), "the verdict", || match command.log() {
        log if log.contains("its node does not respond; version 1 stays") => Ok(()),
        log => Err(log),
    });
    let audit = fs::read_to_string(nodes[1].data().join("audit/opens.jsonl")).unwrap();
    assert_eq!(
        audit.matches("\"version\":").count(),
        audit.matches("\"version\":1,").count(),
        "{audit}"
    );
    assert_eq!(
        managers[0].ok(["secret", "inspect", "--format", "{{.CurrentVersion}}", "pw"]),
        "1\n"
    );
}

/// Reads only at startup, and exits on a bad value.
const APP: &str = r#"trap exit TERM; read -r it </run/secrets/pw; echo "$it" >>/t/log; [ "$it" != bad ] || exit 3; sleep 999 & wait"#;

#[test]
#[ignore = "needs root"]
fn a_bad_canary_restarts_one_of_ten_containers_which_then_recovers() {
    let grounds = [TestEnv::new(), TestEnv::new()];
    let machines = grounds.each_ref().map(|test_env| Systemd::boot(test_env, &[]));
    let [one, two] = &machines;
    one.connect(two);
    one.ok("keyhole cluster init && echo one | keyhole secret create pw -");
    one.ok("keyhole service create web --any-node --secret pw --on-rotate restart --update-parallelism 5 --update-monitor 1s");
    let token = one.ok("keyhole cluster join-token -q worker");
    two.ok(&format!("printf '{token}' | keyhole cluster join 10.0.0.1:7070"));
    for machine in &machines {
        fs::write(machine.dir().join("app"), APP).unwrap();
        machine.start_docker();
        machine.ok("docker volume create -d keyhole web");
        for _ in 0..5 {
            machine.ok("docker run -d --restart always --network none -v web:/run/secrets:ro -v /tmp/test:/t bb sh /t/app");
        }
    }
    let logs = machines.each_ref().map(|machine| machine.dir().join("log"));
    // Any of the two nodes may have the canary.
    let logs_become = |lines: [&str; 2]| {
        wait::until_within(Duration::from_secs(60), "the logs", || {
            let mut found = logs.each_ref().map(|log| fs::read_to_string(log).unwrap_or_default());
            found.sort_unstable();
            if found == lines { Ok(()) } else { Err(format!("{found:?}")) }
        });
        logs.iter().for_each(|log| fs::write(log, "").unwrap());
    };
    logs_become(["one\n".repeat(5).as_str(); 2]);
    assert_output(
        &one.run("echo bad | keyhole secret rotate --canary=5s pw -"),
        1,
        "version 1 stays",
    );
    logs_become(["", "bad\none\n"]);
    assert_output(
        &one.run("echo good | keyhole secret rotate --canary=1s pw -"),
        0,
        "version 3 is on every node",
    );
    logs_become(["good\n".repeat(5).as_str(); 2]);
}

/// While it stops, a job of the same service runs.
const SLOW_UNIT: &str = "[Service]
ExecStart=/usr/bin/keyhole run --service web -- /bin/sh -c 'cat /run/secrets/pw >>/tmp/test/log; exec sleep 999'
ExecStop=/usr/bin/systemd-run -q --wait keyhole run --service web -- /bin/sh -c 'cat /run/secrets/pw >>/tmp/test/job'
";

#[test]
#[ignore = "needs root"]
fn only_the_restarted_unit_inherits_the_canary() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("slow.service", SLOW_UNIT)]);
    systemd.start_manager("one\\n");
    systemd
        .ok("systemctl start keyhole-node && keyhole service update web --on-rotate signal:TERM");
    systemd.ok("keyhole service create idle --secret pw && systemctl start slow");
    let becomes = |name: &str, lines: &str| {
        wait::until(name, || {
            let log = fs::read_to_string(systemd.dir().join(name)).unwrap_or_default();
            if log == lines { Ok(()) } else { Err(log) }
        });
    };
    becomes("log", "one\n");
    let hold = "echo two | keyhole secret rotate --canary --hold pw -";
    assert_output(&systemd.run(hold), 1, "--on-rotate restart");
    systemd.ok("keyhole service update web --on-rotate restart --wait");
    assert_output(&systemd.run(hold), 0, "service idle has no canary");
    becomes("log", "one\ntwo\n");
    becomes("job", "one\n");

    systemd.ok("systemctl stop slow");
    wait::until("the canary's end", || match systemd.run("keyhole status | tr -s '\\n ' ' '") {
        output if output.stdout.contains("perhaps because of this version") => Ok(()),
        output => Err(output.stdout),
    });
    let template = "echo '{{ secret `pw` }}' | keyhole secret apply --template env -";
    assert_output(&systemd.run(template), 0, "this cancels the canary of pw");
    assert!(!systemd.ok("keyhole secret history pw").contains("failed"), "it has had no verdict");
}

#[test]
#[ignore = "needs root"]
fn only_one_nginx_serves_an_expired_canary_certificate_until_rollback() {
    let machine = Machine::start();
    let dir = machine.node.test_env().dir();
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = |name: &str, year| {
        let mut params = rcgen::CertificateParams::new(["site".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        fs::write(dir.join(name), params.self_signed(&key).unwrap().pem() + &key.serialize_pem())
            .unwrap();
        dir.join(name).display().to_string()
    };
    let valid = certificate("valid.pem", 2999);
    let expired = certificate("expired.pem", 2001);
    machine.secret("site.pem", fs::read(&valid).unwrap());
    machine.cluster.ok([
        "service",
        "create",
        "--any-node",
        "jobs",
        "--secret",
        "site.pem",
        "--on-rotate",
        "signal:HUP",
    ]);
    let curl = |number| {
        format!(
            "curl -s --unix-socket {}/{number}.sock --cacert {valid} https://site",
            dir.display()
        )
    };
    let serves = |number| {
        std::process::Command::new("sh").args(["-c", &curl(number)]).status().unwrap().success()
    };
    let _servers = [0, 1].map(|number| {
        let start = dir.join(number.to_string()).display().to_string();
        let pem = machine.secret_path("site.pem");
        let settings = format!(
            "daemon off; pid {start}.pid; events {{}} http {{ access_log off; server {{ listen unix:{start}.sock ssl; \
             ssl_certificate {pem}; ssl_certificate_key {pem}; return 204; }} }}"
        );
        fs::write(format!("{start}.conf"), settings).unwrap();
        let server = job(&machine, &format!("echo ready; exec /usr/sbin/nginx -e stderr -c {start}.conf"));
        machine.wait_until("nginx", || serves(number));
        server
    });
    let check =
        format!("{}; a=$?; {}; echo failures: $(((a > 0) + ($? > 0))); exit 1", curl(0), curl(1));
    let output = machine.cluster.keyhole([
        "secret",
        "rotate",
        "--canary=1s",
        "--check",
        &check,
        "--force",
        "site.pem",
        &expired,
    ]);
    assert_output(&output, 1, "failures: 1\n");
    machine.wait_until("both servers", || serves(0) && serves(1));
}
