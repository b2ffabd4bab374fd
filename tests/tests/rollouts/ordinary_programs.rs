//! Rotations under systemd raise no false alarm, and hide no failure (guarantee G38).

use std::fs;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{CommandOutput, TestEnv, wait};

use crate::rollouts::random_values::{RECIPIENT, install_wsgi_app};

const WAIT: &str = "--wait=read --wait-timeout 120s";

/// A cluster with a clean status, and the secret `pw`.
fn boot(test_env: &TestEnv) -> Systemd {
    let machine = Systemd::boot(test_env, &[]);
    machine.ok("keyhole cluster init && printf one | keyhole secret create pw -");
    machine.ok(&format!("keyhole cluster backup -r {RECIPIENT} /tmp/backup"));
    machine
}

/// Starts replicas of a Python program, in which `read()` returns the secret.
fn start(machine: &Systemd, on_rotate: &str, settings: &str, program: &str, replicas: &str) {
    let prelude = "import os, signal, time\n\
        def read():\n    value = open('/run/secrets/pw').read()\n    print(value, flush=True)\n    return value\n";
    fs::write(machine.dir().join("app"), format!("{prelude}{program}")).unwrap();
    let unit = format!(
        "[Service]\nLoadCredential=web:/run/keyhole/credentials.sock\nStandardOutput=append:/run/read%i\n\
         ExecStart=python3 /tmp/test/app\n{settings}\n"
    );
    fs::write(machine.dir().join("web@.service"), unit).unwrap();
    machine.ok(&format!("keyhole service create web --secret pw --on-rotate {on_rotate}"));
    machine.ok("cp /tmp/test/web@.service /etc/systemd/system && systemctl daemon-reload");
    for replica in replicas.split(' ') {
        machine.ok(&format!("systemctl start web@{replica}"));
        machine.wait_until("the first read", &format!("grep one /run/read{replica}"));
    }
}

#[track_caller]
fn rotate(machine: &Systemd, value: &str, code: i32, text: &str) -> CommandOutput {
    let output = machine.run(&format!("printf {value} | keyhole secret rotate {WAIT} pw -"));
    assert!(output.code == code && output.stderr.contains(text), "{output:?}");
    output
}

fn follow_advice(machine: &Systemd) {
    machine.ok("keyhole status --format json | jq -r '.Problems[0].Command' | sh -e");
}

#[test]
#[ignore = "needs root"]
fn good_values_cause_no_warning_in_common_programs() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    install_wsgi_app(&machine);
    keyhole_tests::engine::busybox(&machine.dir().join("image"), &[]);
    machine.ok(crate::systemd::power_cuts::PODMAN);
    fs::write(machine.dir().join("programs"), include_str!("../../fixtures/rollout/programs.sh"))
        .unwrap();
    machine
        .ok("cd /tmp/test && bash programs pair one && bash programs pair two && printf two >two");
    machine
        .ok("cd /tmp/test && keyhole secret apply crt=one.crt key=one.key && bash programs start");
    let all_use = |value: &str| {
        let used = machine.ok("bash /tmp/test/programs used");
        if used.lines().all(|line| line.ends_with(value)) { Ok(()) } else { Err(used) }
    };
    wait::until_started("the programs", || all_use(" one"));

    let output = machine
        .run(&format!("cd /tmp/test; keyhole secret rotate {WAIT} pw=two crt=two.crt key=two.key"));
    assert!(output.code == 0 && !output.stderr.contains("warning"), "{output:?}");
    machine.wait_until("the next job", "grep two /run/job");
    all_use(" two").unwrap();
    machine.ok("keyhole status --check");
}

#[test]
#[ignore = "needs root"]
fn a_fatal_signal_is_withheld_and_the_advice_finishes_the_rotation() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    start(&machine, "signal:HUP", "Restart=on-failure", "read(); time.sleep(999)", "1");
    rotate(&machine, "two", 1, "it has no handler for SIGHUP");
    machine.ok("systemctl is-active web@1 && keyhole service update --on-rotate reload web");
    rotate(&machine, "three", 1, "its unit has no ExecReload=");
    follow_advice(&machine);
    machine.ok(&format!("keyhole secret status {WAIT} pw && keyhole status --check"));
    assert_eq!(machine.ok("cat /run/read1"), "one\nthree\n");
}

#[test]
#[ignore = "needs root"]
fn a_signal_is_sent_if_the_program_waits_for_it_or_is_started_again() {
    let waits = "signal.pthread_sigmask(signal.SIG_BLOCK, [1])\nwhile read(): signal.sigwait([1])";
    for (settings, program) in
        [("", waits), ("Restart=always\nRestartSec=3", "read(); time.sleep(999)")]
    {
        let test_env = TestEnv::new();
        let machine = boot(&test_env);
        start(&machine, "signal:HUP", settings, program, "1");
        rotate(&machine, "two", 0, "1 task has kept running");
        assert_eq!(machine.ok("keyhole status --check >&2 && cat /run/read1"), "one\ntwo\n");
    }
}

#[test]
#[ignore = "needs root"]
fn a_failed_reload_pauses_the_rollout_until_a_retry_succeeds() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    let settings = "ExecReload=test -e /run/fixed\nExecReload=kill -HUP $MAINPID";
    let program = "signal.signal(1, lambda *_: read()); read(); time.sleep(999)";
    start(&machine, "reload", settings, program, "1 2");
    machine.ok("keyhole service update web --update-failure-action pause");
    rotate(&machine, "two", 1, "(its reload has failed: exit-code); 1 task is not updated");
    machine.wait_until("the pause", "keyhole status | grep RESTART");
    let retried = machine.run(&format!("keyhole secret rollback {WAIT} --to 2 pw"));
    assert!(retried.code == 1 && retried.stderr.contains("is paused"), "{retried:?}");
    machine.ok("keyhole node reload && touch /run/fixed");
    machine.wait_until("the pause", "keyhole status | grep RESTART");
    machine.ok(&format!("keyhole secret rollback {WAIT} --to 2 pw"));
    assert_eq!(machine.ok("cat /run/read?"), "one\ntwo\n".repeat(2));
}

#[test]
#[ignore = "needs root"]
fn a_failed_reload_is_repeated_once_the_value_works_elsewhere_or_on_request() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    // Only one reload succeeds, as if the database went down after it.
    let settings =
        "StandardError=journal\nExecReload=mkdir /run/outage\nExecReload=kill -HUP $MAINPID";
    let program = "signal.signal(1, lambda *_: read()); read(); time.sleep(999)";
    start(&machine, "reload", settings, program, "1 2");
    machine.ok("keyhole service update web --update-monitor 1s --update-failure-action pause");
    rotate(&machine, "two", 1, "its reload has failed");
    machine.ok("rmdir /run/outage");
    wait::until_started("the repeated reload", || {
        let reads = machine.ok("cat /run/read?");
        if reads == "one\ntwo\n".repeat(2) { Ok(()) } else { Err(reads) }
    });
    machine.ok(&format!("keyhole secret status {WAIT} pw"));

    machine.ok("systemctl stop web@2");
    rotate(&machine, "three", 1, "its reload has failed");
    machine.ok(&format!("rmdir /run/outage && keyhole secret retry {WAIT} pw"));
    assert_eq!(machine.ok("cat /run/read1"), "one\ntwo\nthree\n");
}

#[test]
#[ignore = "needs root"]
fn a_server_that_dies_of_a_value_only_after_its_rollback_is_started_again() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    let settings = "ExecReload=kill -HUP $MAINPID\nExecReload=grep -qv bad /run/secrets/pw";
    let program = "signal.pthread_sigmask(signal.SIG_BLOCK, [1])\n\
        while read() != 'bad': signal.sigwait([1])\nsignal.sigwait([1]); os._exit(3)";
    start(&machine, "reload", settings, program, "1 2");
    machine.ok("keyhole service update web --update-failure-action pause");
    rotate(&machine, "bad", 1, "is paused");
    machine.wait_until("the read", "grep bad /run/read?");
    machine.ok(&format!("keyhole secret rollback {WAIT} --to 1 pw"));
    assert_eq!(machine.ok("systemctl is-active web@1 web@2"), "active\n".repeat(2));
}

#[test]
#[ignore = "needs root"]
fn failing_workers_stop_a_rolling_restart_without_a_probe() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    // The late `wait` lets a kernel before 6.15 report the exit code, too.
    let program = "while os.fork(): time.sleep(0.5); os.wait()\nif read() == 'bad': os._exit(1)\ntime.sleep(999)";
    start(&machine, "restart", "", program, "1 2");
    rotate(
        &machine,
        "bad",
        1,
        "kept exiting (its python3 processes, with exit code 1)\n  it has recovered: 1 task",
    );
    rotate(&machine, "two", 0, "ExecStartPost=");
    assert_eq!(machine.ok("grep -l bad /run/read? | wc -l"), "1\n");
}

#[test]
#[ignore = "needs root"]
fn a_failure_code_counts_unless_somebody_has_asked_for_the_stop() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    let program = "signal.signal(15, lambda *_: os._exit(1)); value = read(); os.system('systemd-notify --ready')\n\
        time.sleep(1 if value == 'bad' else 999); os.system('systemd-notify --stopping'); os._exit(1)";
    start(&machine, "restart", "Type=notify\nNotifyAccess=all", program, "1");
    rotate(&machine, "two", 0, "kept running");
    for verb in ["restart", "stop", "start"] {
        machine.ok(&format!("systemctl {verb} web@1 && keyhole secret status {WAIT} pw"));
    }
    rotate(&machine, "bad", 1, "has exited (exit code 1)");
}

#[test]
#[ignore = "needs root"]
fn a_manual_restart_during_a_health_survey_does_not_stall_the_rollout() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    let program = "read(); os.system('systemd-notify --ready'); time.sleep(999)";
    start(&machine, "restart", "Type=notify\nNotifyAccess=all", program, "1");
    rotate(&machine, "two", 0, "kept running");

    // The node runs this after it has listed its tasks, and before it looks for their processes.
    let wrapper = "#!/bin/sh\n\
        mkdir /run/keyhole/restarted 2>/dev/null && /usr/bin/systemctl restart web@1\n\
        echo >>/run/keyhole/queries\n\
        exec /usr/bin/systemctl \"$@\"\n";
    fs::write(machine.dir().join("systemctl"), wrapper).unwrap();
    machine.ok("install /tmp/test/systemctl /usr/local/bin");
    machine.wait_until("later surveys", "test \"$(wc -l </run/keyhole/queries)\" -ge 4");
    machine.ok(&format!("keyhole secret status {WAIT} pw && keyhole status --check"));
    assert_eq!(machine.ok("cat /run/read1"), "one\ntwo\ntwo\n");
}

#[test]
#[ignore = "needs root"]
fn a_replacement_that_reads_only_on_demand_is_mentioned() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    start(&machine, "restart", "", "os.path.exists('/run/idle') or read(); time.sleep(999)", "1 2");
    machine.ok("touch /run/idle");
    let output = rotate(&machine, "two", 0, "has not been read yet by web@");
    assert!(output.stderr.contains("2 tasks have each kept running"), "{output:?}");
    machine.ok("keyhole status --check");
}

#[test]
#[ignore = "needs root"]
fn an_active_one_shot_unit_is_reported_and_not_restarted() {
    let test_env = TestEnv::new();
    let machine = boot(&test_env);
    start(&machine, "restart", "Type=oneshot\nRemainAfterExit=yes", "read()", "1");
    rotate(&machine, "two", 0, "systemctl restart web@1.service");
    assert_eq!(machine.ok("! keyhole status --check >&2 && cat /run/read1"), "one\n");
    follow_advice(&machine);
    machine.wait_until("a clean status", "grep two /run/read1 && keyhole status --check");
}
