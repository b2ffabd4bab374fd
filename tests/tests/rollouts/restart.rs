//! `--on-rotate restart`, with a real systemd and a real Docker.

use std::time::Duration;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{TestEnv, wait};

/// Logs when it stops, and pauses before it reads. While a flag file exists, it exits without
/// reading.
const APP: &str = r#"trap 'echo stop >>$1; exit' TERM; sleep 0.3; [ ! -e $1.broken ] || exit 0
read -r value </run/secrets/pw; echo "$value" >>$1; [ "$value" != fatal ] || exit 3; sleep 999 & wait"#;
const UNIT: &str = "[Service]
ExecStart=/usr/bin/keyhole run --service web -- /bin/sh /tmp/test/app /tmp/test/log
";
const WITH_CREDENTIAL: &str = "[Service]
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/bin/sh /tmp/test/app /tmp/test/log
";
/// As `ssh.service` is for a command that somebody types.
const SHELL: &str = "[Service]
ExecStart=/bin/sh -c 'keyhole run --service web -- sh /tmp/test/app /tmp/test/typed & wait'
";

/// On a busy machine, a container exits long before its engine learns that the signal was sent.
const SLOW_RUNC: &str = r#"#!/bin/sh
case " $* " in *" kill "*) /usr/sbin/runc "$@" && exec sleep 0.5 ;; esac
exec /usr/sbin/runc "$@""#;

fn boot(test_env: &TestEnv, units: &[(&str, &str)]) -> Systemd {
    let systemd = Systemd::boot(test_env, units);
    std::fs::write(systemd.dir().join("app"), APP).unwrap();
    systemd.start_manager("one\\n");
    systemd.ok("systemctl start keyhole-node && keyhole service update web --on-rotate restart --update-monitor 1s");
    systemd
}

fn wait_for_log(systemd: &Systemd, name: &str, lines: &str) {
    wait::until_within(Duration::from_secs(40), "the log", || {
        let log = std::fs::read_to_string(systemd.dir().join(name))
            .unwrap_or_default()
            .replace('\n', " ");
        if log.trim() == lines { Ok(()) } else { Err(log) }
    });
}

#[test]
#[ignore = "needs root"]
fn a_rolling_restart_of_units_halts_at_the_first_failure() {
    let test_env = TestEnv::new();
    let systemd = boot(
        &test_env,
        &[("a.service", UNIT), ("b.service", WITH_CREDENTIAL), ("shell.service", SHELL)],
    );
    systemd.ok("keyhole service update web --update-failure-action pause");
    systemd.ok("systemctl start a b shell");
    wait_for_log(&systemd, "log", "one one");
    wait_for_log(&systemd, "typed", "one");
    systemd.ok("echo two | keyhole secret rotate pw -");
    wait_for_log(&systemd, "log", "one one stop two stop two");
    systemd.wait_until(
        "the report",
        "keyhole status --format json | grep 'neither a systemd unit nor a container'",
    );
    wait_for_log(&systemd, "typed", "one");

    systemd.ok("systemctl stop shell; : >/tmp/test/log; touch /tmp/test/log.broken; echo three | keyhole secret rotate pw -");
    wait::until_within(Duration::from_secs(90), "the turns to stop", || {
        let status = systemd.run("keyhole status --format json").stdout;
        status.contains("the rollout is paused").ok_or(status)
    });
    // A new worker must not proceed to the other unit.
    systemd.ok("keyhole node reload");
    systemd.wait_until("the report", "keyhole status --format json | grep '1 task is not updated'");
    wait_for_log(&systemd, "log", "stop");
    systemd.ok("rm /tmp/test/log.broken; systemctl restart a b");
    systemd
        .wait_until("the report's end", "said=$(keyhole status); ! echo \"$said\" | grep RESTART");
}

#[test]
#[ignore = "needs root"]
fn a_successor_need_not_read_a_file_that_its_program_never_reads() {
    let test_env = TestEnv::new();
    let systemd = boot(&test_env, &[("a.service", UNIT)]);
    systemd.ok("echo '{{ secret `pw` -}}' | keyhole secret apply --template other -");
    systemd.ok("keyhole service update --wait web --secret-add other && systemctl start a");
    wait_for_log(&systemd, "log", "one");
    systemd.ok("echo two | keyhole secret rotate --wait=read --wait-timeout 30s pw -");
    wait_for_log(&systemd, "log", "one stop two");
}

#[test]
#[ignore = "needs root"]
fn containers_restart_one_at_a_time_even_if_one_ignores_the_signal() {
    let test_env = TestEnv::new();
    let systemd = boot(&test_env, &[]);
    systemd.start_docker();
    systemd.ok("docker volume create -d keyhole web");
    let run = "docker run -d --stop-timeout 3 --network none -v web:/run/secrets:ro -v /tmp/test:/t bb sh";
    systemd.ok(&format!("{run} /t/app /t/log && {run} /t/app /t/log"));
    systemd
        .ok(&format!("{run} -c 'read -r it </run/secrets/pw; echo $it >>/t/deaf; exec sleep 999'"));
    wait_for_log(&systemd, "log", "one one");
    wait_for_log(&systemd, "deaf", "one");
    systemd.ok("echo two | keyhole secret rotate pw -");
    wait_for_log(&systemd, "log", "one one stop two stop two");
    wait_for_log(&systemd, "deaf", "one two");
    systemd.wait_until(
        "all to be current",
        "keyhole secret status pw 2>&1 | grep 'no task uses an old one'",
    );
}

#[test]
#[ignore = "needs root"]
fn a_failed_canary_is_started_again_and_a_job_is_left_alone() {
    let test_env = TestEnv::new();
    let picky = "[Service]\nLoadCredential=web:/run/keyhole/credentials.sock\nExecStart=/bin/sh /tmp/test/picky\n";
    let job = WITH_CREDENTIAL.replace("/log", "/job") + "Type=oneshot\n";
    let systemd = boot(&test_env, &[("picky.service", picky), ("job.service", &job)]);
    let script = "read -r value </run/secrets/pw; echo $value >>/tmp/test/log; [ $value != bad ] && exec sleep 999";
    std::fs::write(systemd.dir().join("picky"), script).unwrap();
    systemd.ok("systemctl start picky");
    wait_for_log(&systemd, "log", "one");
    let output = systemd.run("echo bad | keyhole secret rotate --canary pw -");
    assert!(output.code == 1 && output.stderr.contains("the only task of web"), "{output:?}");
    wait_for_log(&systemd, "log", "one bad one");

    systemd.ok("systemctl start --no-block job");
    wait_for_log(&systemd, "job", "one");
    systemd.ok("echo two | keyhole secret rotate pw -");
    wait_for_log(&systemd, "log", "one bad one two");
    systemd.wait_until("the rollout", "said=$(keyhole status); ! echo \"$said\" | grep ROLLOUT");
    assert!(
        systemd
            .run("keyhole secret status --wait=read --wait-timeout 2s pw")
            .stderr
            .contains("it is a job")
    );
    wait_for_log(&systemd, "job", "one");
}

#[test]
#[ignore = "needs root"]
fn a_hung_engine_delays_only_the_restarts_and_a_deliberate_stop_is_no_failure() {
    let test_env = TestEnv::new();
    let options = "--network none -v web:/run/secrets:ro -v /tmp/test:/t bb sh /t/app";
    let unit = format!(
        "[Service]\nExecStart=/usr/bin/docker run --rm --name wrapped {options} /t/wrapped\nExecStop=/usr/bin/docker stop wrapped\n"
    );
    let systemd = boot(&test_env, &[("wrapped.service", &unit)]);
    // Many programs exit with an error when they are stopped.
    std::fs::write(systemd.dir().join("app"), APP.replace("exit' TERM", "exit 1' TERM")).unwrap();
    std::fs::write(systemd.dir().join("runc"), SLOW_RUNC).unwrap();
    systemd.ok("install /tmp/test/runc /usr/local/sbin/");
    systemd.start_docker();
    systemd.ok("docker volume create -d keyhole web && systemctl start wrapped");
    systemd.ok(&format!("docker run -d --name plain {options} /t/plain && docker run -d --rm --name once {options} /t/once"));
    ["wrapped", "plain", "once"].iter().for_each(|log| wait_for_log(&systemd, log, "one"));

    systemd.wait_until("the node to find the engine", "keyhole secret status pw | grep -w plain");
    systemd.ok("systemctl kill --kill-who=main -s STOP docker && echo two | keyhole secret rotate --wait pw -");
    systemd.wait_until("the report", "keyhole secret status --wait=read --wait-timeout 1s pw 2>&1 | grep 'container engine is not responding'");
    assert_eq!(systemd.log_in("keyhole run --service web -- cat /run/secrets/pw").stdout, "two\n");
    wait_for_log(&systemd, "plain", "one");
    systemd.ok("systemctl kill --kill-who=main -s CONT docker");
    ["wrapped", "plain"].iter().for_each(|log| wait_for_log(&systemd, log, "one stop two"));
    wait_for_log(&systemd, "once", "one");
    systemd.ok("docker stop once && keyhole secret status --wait=read --wait-timeout 60s pw");
    systemd.ok("docker stop plain && systemctl stop wrapped && keyhole secret status --wait=read --wait-timeout 60s pw");
    let status = systemd.ok("keyhole status");
    assert!(!status.contains("TASKS END"), "{status}");

    // A signal for a reload is no request to stop.
    systemd.ok("docker start plain");
    wait_for_log(&systemd, "plain", "one stop two stop two");
    systemd.ok("docker kill -s HUP plain && kill $(docker inspect -f '{{.State.Pid}}' plain)");
    systemd.wait_until("the crash", "keyhole status | grep 'TASKS END'");
}

#[test]
#[ignore = "needs root"]
fn a_restart_that_the_engine_does_not_survive_is_repeated() {
    let test_env = TestEnv::new();
    let systemd = boot(&test_env, &[]);
    let slow_stop = "until [ -e $1.go ]; do sleep 0.1; done; exit' TERM";
    std::fs::write(systemd.dir().join("app"), APP.replace("exit' TERM", slow_stop)).unwrap();
    systemd.start_docker();
    systemd.ok("keyhole service update web --update-failure-action rollback");
    systemd.ok("docker volume create -d keyhole web");
    systemd.ok("docker run -d --stop-timeout 300 -v web:/run/secrets:ro -v /tmp/test:/t bb sh /t/app /t/log");
    wait_for_log(&systemd, "log", "one");

    systemd.ok("echo two | keyhole secret rotate pw -");
    wait_for_log(&systemd, "log", "one stop");
    systemd.ok("systemctl kill --kill-who=main -s KILL docker && touch /tmp/test/log.go");
    systemd.wait_for_docker();
    systemd.ok("keyhole secret status --wait=read --wait-timeout 120s pw");
    assert_eq!(systemd.ok("grep -v stop /tmp/test/log"), "one\ntwo\n");
}

#[test]
#[ignore = "needs root"]
fn containers_of_podman_share_a_task_and_still_restart_one_at_a_time() {
    let test_env = TestEnv::new();
    let systemd = boot(&test_env, &[]);
    keyhole_tests::engine::busybox(&systemd.dir().join("image"), &[]);
    systemd.ok(crate::systemd::power_cuts::PODMAN);
    let run = "podman run -d --restart always --network none -v three:/run/secrets:ro -v /tmp/test:/t bb sh /t/app /t/log";
    let started = systemd.log_in(&format!("{run} && {run}"));
    assert_eq!(started.code, 0, "{started:?}");
    wait_for_log(&systemd, "log", "one one");
    let restarts = "podman inspect -f '{{.RestartCount}}' $(podman ps -q)";
    systemd.ok("echo two | keyhole secret rotate --wait=read --wait-timeout 60s pw -");
    wait_for_log(&systemd, "log", "one one stop two stop two");
    assert_eq!(systemd.ok(restarts), "1\n1\n", "without a socket, the restart policy does it");

    // The socket appears while the first successor is being monitored.
    systemd.ok("keyhole service update web --update-monitor 4m; : >/tmp/test/log");
    systemd.ok("echo three | keyhole secret rotate pw -");
    wait_for_log(&systemd, "log", "stop three");
    systemd.ok("systemctl start podman.socket; keyhole service update web --update-monitor 1s");
    systemd.ok("keyhole secret status --wait=read --wait-timeout 60s pw");
    wait_for_log(&systemd, "log", "stop three stop three");
    assert_eq!(systemd.ok(restarts).matches('2').count(), 1, "with a socket, the engine does it");
}

#[test]
#[ignore = "needs root"]
fn a_container_that_cannot_be_inspected_is_unknown_and_restarts_once_it_can() {
    let test_env = TestEnv::new();
    let systemd = boot(&test_env, &[]);
    systemd.start_docker();
    systemd.ok("docker volume create -d keyhole web");
    systemd.ok("docker run -d -v web:/run/secrets:ro -v /tmp/test:/t bb sh /t/app /t/log");
    wait_for_log(&systemd, "log", "one");

    // A new worker has not seen the engine's API yet, and finds only its other sockets.
    systemd.ok("mv /run/docker.sock /run/hidden.sock && keyhole node reload");
    systemd.ok("echo two | keyhole secret rotate pw -");
    let reason = "is not restarted while its state is unknown: the node finds no Docker engine";
    systemd.wait_until("the report", &format!("keyhole status --format json | grep '{reason}'"));
    // A busy node gets the change only after the manager has answered the CLI.
    let rotated = systemd.run(
        "systemctl kill -s STOP keyhole-node
         (until [ $(keyhole secret inspect -f '{{.CurrentVersion}}' pw) = 3 ]; do :; done
          systemctl kill -s CONT keyhole-node) &
         echo three | keyhole secret rotate pw -",
    );
    assert!(rotated.code == 0 && rotated.stderr.contains(reason), "{rotated:?}");
    let waited = systemd.run("keyhole secret status --wait=read --wait-timeout 1s pw");
    assert!(waited.code == 1 && waited.stderr.contains(reason), "{waited:?}");
    wait_for_log(&systemd, "log", "one");

    systemd.ok("mv /run/hidden.sock /run/docker.sock");
    systemd.ok("keyhole secret status --wait=read --wait-timeout 60s pw");
    wait_for_log(&systemd, "log", "one stop three");
    let rotated = systemd.run("echo four | keyhole secret rotate pw -");
    assert_eq!((rotated.code, rotated.stderr.contains("warning")), (0, false), "{rotated:?}");

    systemd.ok("systemctl kill -s STOP keyhole-node");
    let rotated = systemd.run("echo five | keyhole secret rotate pw -");
    systemd.ok("systemctl kill -s CONT keyhole-node");
    assert!(rotated.code == 0 && rotated.stderr.contains("has not answered"), "{rotated:?}");
}

/// Runs a unit through a good value, a bad one and the rollback.
fn check_foreground_unit(commands: &str) {
    let test_env = TestEnv::new();
    let unit = format!("[Service]\nWorkingDirectory=/tmp/test\n{commands}\n");
    let systemd = boot(&test_env, &[("shop.service", &unit)]);
    let project = "{name: shop, secrets: {pw: {external: true}}, services: {web: {image: bb, network_mode: none, \
        command: sh /t/app /t/log, volumes: ['.:/t'], secrets: [pw], x-keyhole: {on-rotate: restart}}}}";
    std::fs::write(systemd.dir().join("compose.yaml"), project).unwrap();
    systemd.start_docker();
    systemd.ok("systemctl start shop");
    wait_for_log(&systemd, "log", "one");
    let wait = "--wait=read --wait-timeout 100s";
    let said = systemd.ok(&format!("echo two | keyhole secret rotate {wait} pw - 2>&1"));
    assert!(said.contains("1 task has kept running"), "{said}");
    let output = systemd.run(&format!("echo fatal | keyhole secret rotate {wait} pw -"));
    assert!(output.code == 1 && output.stderr.contains("rollback --to 2 pw"), "{output:?}");
    systemd.ok(&format!("keyhole secret rollback {wait} --to 2 pw && systemctl is-active shop"));
    assert_eq!(systemd.ok("tail -n 1 /tmp/test/log"), "two\n");
}

#[test]
#[ignore = "needs root"]
fn an_attached_project_restarts_through_its_unit() {
    check_foreground_unit(
        "ExecStart=keyhole docker compose up\nExecStop=keyhole docker compose down",
    );
}

#[test]
#[ignore = "needs root"]
fn a_script_that_stops_a_project_does_not_end_its_rollout() {
    check_foreground_unit(
        "ExecStartPre=sh -c 'keyhole docker compose down || true'\n\
         ExecStart=keyhole docker compose up\n\
         ExecStop=sh -c 'keyhole docker compose stop; keyhole docker compose down; echo stopped'",
    );
}

#[test]
#[ignore = "needs root"]
fn keyhole_docker_run_restarts_through_its_unit() {
    check_foreground_unit(
        "ExecStart=keyhole docker run --rm --network none -l keyhole.on-rotate=restart --secret pw \
         -v /tmp/test:/t bb sh /t/app /t/log",
    );
}

#[test]
#[ignore = "needs root"]
fn a_unit_needs_no_root_to_be_restarted_for_its_container() {
    check_foreground_unit(
        "User=nobody\nSupplementaryGroups=docker keyhole\nEnvironment=HOME=/run/shop\n\
         RuntimeDirectory=shop\nExecStart=keyhole docker compose up",
    );
}

#[test]
#[ignore = "needs root"]
fn the_labels_of_a_container_cannot_restart_another_unit() {
    let test_env = TestEnv::new();
    let unit = "[Service]\nWorkingDirectory=/tmp/test\nExecStart=keyhole docker compose up\n";
    let systemd = boot(&test_env, &[("shop.service", unit)]);
    let project = "{name: shop, secrets: {other: {external: true}}, services: {web: {image: bb, \
        network_mode: none, command: sleep 999, secrets: [other], x-keyhole: {on-rotate: restart}}}}";
    std::fs::write(systemd.dir().join("compose.yaml"), project).unwrap();
    systemd.start_docker();
    systemd.ok("keyhole secret create --generate other && systemctl start shop");
    systemd.wait_until("the project", "docker ps | grep shop-web-1");
    let invocation = systemd.ok("systemctl show -P InvocationID shop");

    systemd.ok(
        r#"docker inspect -f '{{range $k, $v := .Config.Labels}}{{printf "%s=%s\n" $k $v}}{{end}}' \
            shop-web-1 >/tmp/labels
        docker volume create -d keyhole web
        docker run -d --label-file /tmp/labels -l PODMAN_SYSTEMD_UNIT=shop.service --network none \
            -v web:/run/secrets:ro -v /tmp/test:/t bb sh /t/app /t/log"#,
    );
    wait_for_log(&systemd, "log", "one");
    systemd.ok("echo two | keyhole secret rotate pw -");
    wait_for_log(&systemd, "log", "one stop two");
    assert_eq!(systemd.ok("systemctl show -P InvocationID shop"), invocation);
}

#[test]
#[ignore = "needs root"]
fn a_container_in_the_network_of_a_restarted_one_follows_it() {
    let test_env = TestEnv::new();
    let systemd = boot(&test_env, &[]);
    systemd.start_docker();
    systemd.ok("docker volume create -d keyhole web");
    systemd.ok("docker run -d --name vpn --network none -v web:/run/secrets:ro -v /tmp/test:/t bb sh /t/app /t/log");
    // It stops more slowly than the monitor period.
    systemd.ok("docker run -d --name app --network container:vpn --stop-timeout 7 bb sleep 999");
    systemd.ok("docker run --name done --network container:vpn bb sleep 0");
    wait_for_log(&systemd, "log", "one");
    let started = "docker inspect -f '{{.State.StartedAt}}' done";
    let before = systemd.ok(started);
    let network = |name| systemd.ok(&format!("docker exec {name} busybox readlink /proc/1/ns/net"));
    let wait = "--wait=read --wait-timeout 100s";
    systemd.ok(&format!("echo two | keyhole secret rotate {wait} pw -"));
    assert_eq!(network("app"), network("vpn"));
    systemd.ok(&format!("! echo fatal | keyhole secret rotate {wait} pw -"));
    systemd.wait_until("the failed start", "docker inspect -f '{{.State.Error}}' app | grep .");
    systemd.ok(&format!("keyhole secret rollback {wait} --to 2 pw"));
    assert_eq!((network("app"), systemd.ok(started)), (network("vpn"), before));
}

#[test]
#[ignore = "needs root"]
fn containers_that_share_a_network_and_a_secret_restart_in_turn() {
    let test_env = TestEnv::new();
    let systemd = boot(&test_env, &[]);
    systemd.start_docker();
    systemd.ok("keyhole service create vpn --secret pw --on-rotate restart --update-monitor 1s");
    for (name, network) in [("vpn", "none"), ("web", "container:vpn")] {
        let options =
            format!("--name {name} --network {network} -v {name}:/run/secrets:ro -v /tmp/test:/t");
        systemd.ok(&format!("docker volume create -d keyhole {name} && docker run -d {options} bb sh /t/app /t/{name}"));
        wait_for_log(&systemd, name, "one");
    }
    let network = |name| systemd.ok(&format!("docker exec {name} busybox readlink /proc/1/ns/net"));
    for _ in 0..3 {
        systemd.ok("keyhole secret rotate --generate --wait=read --wait-timeout 100s pw");
        assert_eq!(network("web"), network("vpn"));
    }
}

#[test]
#[ignore = "needs root"]
fn an_idle_exit_a_pause_and_a_reboot_are_not_blamed_on_the_secret() {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 2048);
    // With the new value, it is idle at once.
    let unit = WITH_CREDENTIAL.replace("/app /tmp/test/log", "/on-demand");
    let units = [("idle.service", &*unit), ("idle.socket", "[Socket]\nListenStream=9000\n")];
    let systemd = Systemd::boot_on(&test_env, &disk, &units);
    let script =
        "read x </run/secrets/pw; echo $x >>/tmp/test/idle; [ $x = two ] || exec sleep 999";
    std::fs::write(systemd.dir().join("on-demand"), script).unwrap();
    std::fs::write(systemd.dir().join("app"), APP.replace("exit' TERM", "exit 1' TERM")).unwrap();
    systemd.ok(
        "keyhole cluster init --advertise 127.0.0.1:7070 && echo one | keyhole secret create pw -",
    );
    systemd.ok("keyhole service create web --secret pw --on-rotate restart --update-monitor 1s");
    systemd.start_docker();
    systemd.ok("systemctl start idle.socket idle && docker volume create -d keyhole web");
    systemd.ok(
        "docker run -d --name app --restart always --network none -v web:/run/secrets:ro -v /tmp/test:/t \
         --health-cmd true --health-interval 3s bb sh /t/app /t/log",
    );
    ["idle", "log"].iter().for_each(|log| wait_for_log(&systemd, log, "one"));
    let assert_no_blame = |systemd: &Systemd| {
        let before = systemd.ok("keyhole status");
        systemd.ok("keyhole secret status --wait=read --wait-timeout 100s pw");
        let status = before + &systemd.ok("keyhole status");
        assert!(!status.contains("TASKS END") && !status.contains("rollback"), "{status}");
    };

    systemd.ok("echo two | keyhole secret rotate pw -");
    assert_no_blame(&systemd);
    wait_for_log(&systemd, "idle", "one two");
    systemd.ok("docker pause app && docker unpause app");
    assert_no_blame(&systemd);
    systemd.power_off();
    let systemd = Systemd::boot_again(&test_env, &disk);
    wait_for_log(&systemd, "log", "one stop two stop two");
    assert_no_blame(&systemd);
}

#[test]
#[ignore = "needs root"]
fn a_rollback_also_starts_the_socket_that_a_crash_loop_has_failed() {
    let test_env = TestEnv::new();
    let unit = format!("{WITH_CREDENTIAL}[Unit]\nStartLimitIntervalSec=1h\n");
    let systemd =
        boot(&test_env, &[("a.service", &unit), ("a.socket", "[Socket]\nListenStream=9000\n")]);
    systemd.ok("systemctl start a.socket a");
    wait_for_log(&systemd, "log", "one");
    let wait = "--wait=read --wait-timeout 100s";
    assert_eq!(systemd.run(&format!("echo fatal | keyhole secret rotate {wait} pw -")).code, 1);
    systemd.ok("bash -c ': </dev/tcp/127.0.0.1/9000'");
    systemd.wait_until("the start limit", "systemctl is-failed a.socket");
    systemd.ok(&format!("keyhole secret rollback {wait} pw && systemctl is-active a.socket"));
}

/// Starts a project with these settings for its secret `pw`.
fn boot_project(test_env: &TestEnv, units: &[(&str, &str)], secret: &str) -> Systemd {
    let systemd = boot(test_env, units);
    let project = format!(
        "{{name: shop, secrets: {{pw: {secret}}}, services: {{web: {{image: bb, network_mode: none, \
         command: sh /t/app /t/log, volumes: ['.:/t'], secrets: [pw], x-keyhole: {{on-rotate: restart}}, \
         deploy: {{update_config: {{failure_action: rollback, monitor: 2s}}}}}}}}}}"
    );
    std::fs::write(systemd.dir().join("compose.yaml"), project).unwrap();
    systemd.start_docker();
    systemd
}

#[test]
#[ignore = "needs root"]
fn up_with_wait_succeeds_only_after_the_restart() {
    let test_env = TestEnv::new();
    let systemd = boot_project(&test_env, &[], "{file: pw.txt}");
    let up = |value: &str, options: &str| {
        systemd.run(&format!(
            "cd /tmp/test && echo {value} >pw.txt && keyhole docker compose up --wait {options}"
        ))
    };
    assert_eq!(up("one", "").code, 0);
    wait_for_log(&systemd, "log", "one");
    let good = up("two", "");
    assert_eq!((good.code, systemd.ok("tail -n 1 /tmp/test/log")), (0, "two\n".into()), "{good:?}");
    for _ in 0..2 {
        let bad = up("fatal", "");
        let has_fallen_back =
            bad.stderr.contains("shop_web: fell back from version 3 to version 2");
        assert!(bad.code == 1 && has_fallen_back, "{bad:?}");
    }
    systemd.ok("keyhole service update shop_web --update-monitor 1h");
    let late = up("three", "--wait-timeout 3");
    assert_eq!(late.code, 1, "{late:?}");
    assert_eq!(up("three", "--wait-timeout 1").code, 1, "a repeated job proves nothing");
}

#[test]
#[ignore = "needs root"]
fn a_stop_script_can_remove_the_secret_of_the_service_that_down_has_kept() {
    let test_env = TestEnv::new();
    let unit = "[Service]\nType=oneshot\nRemainAfterExit=yes\nWorkingDirectory=/tmp/test\n\
        ExecStart=sh -ec 'echo one | keyhole secret create session -; keyhole docker compose up -d'\n\
        ExecStop=sh -ec 'keyhole docker compose down; keyhole secret rm session'\n";
    let systemd =
        boot_project(&test_env, &[("shop.service", unit)], "{external: true, name: session}");
    systemd.ok("systemctl start shop && systemctl restart shop");
    systemd.ok("docker exec shop-web-1 sh -c 'test -s /run/secrets/pw'");

    let refused = systemd.run("docker stop shop-web-1 && keyhole secret rm session");
    assert!(refused.code == 1 && refused.stderr.contains("in use"), "{refused:?}");
}

#[test]
#[ignore = "needs root"]
fn a_server_that_starts_before_its_database_after_a_reboot_raises_no_alarm() {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 2048);
    let unit = format!("{WITH_CREDENTIAL}Restart=on-failure\nRestartSec=1s\n");
    let systemd = Systemd::boot_on(&test_env, &disk, &[("web.service", &unit)]);
    let script =
        "trap 'exit 0' TERM; read x </run/secrets/pw; sleep 0.3; [ -e /run/database ] || exit 1
        echo $x >>$1; sleep 999 & wait";
    std::fs::write(systemd.dir().join("app"), script).unwrap();
    systemd.ok(
        "keyhole cluster init --advertise 127.0.0.1:7070 && echo one | keyhole secret create pw -",
    );
    systemd.ok("keyhole service create web --secret pw --on-rotate restart --update-monitor 1s");
    systemd.ok("touch /run/database && systemctl start web");
    wait_for_log(&systemd, "log", "one");
    systemd.ok("echo two | keyhole secret rotate --wait=read pw -");

    systemd.power_off();
    let systemd = Systemd::boot_again(&test_env, &disk);
    systemd.wait_until("the node", "keyhole node status --wait");
    systemd.ok("systemctl start web");
    systemd.wait_until("two crashes", "[ $(systemctl show -P NRestarts web) -ge 2 ]");
    let status = systemd.ok("keyhole status; touch /run/database");
    assert!(!status.contains("TASKS END"), "{status}");
    wait_for_log(&systemd, "log", "one two two");
}
