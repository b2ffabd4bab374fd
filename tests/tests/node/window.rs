//! Files with `window=`. `tests/kubernetes/window.py` runs the servers as pods.

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

fn run_script(script: &str, arguments: &str, needs_docker: bool) {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    machine.ok("keyhole cluster init");
    if needs_docker {
        machine.start_docker();
    }
    std::fs::write(machine.dir().join("script"), script).unwrap();
    let output = machine
        .command(&format!("timeout 400 bash /tmp/test/script {arguments} 2>&1"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
#[ignore = "needs root"]
fn units_serve_through_three_rotations() {
    run_script(include_str!("../../fixtures/window/servers.sh"), "unit /", false);
}

#[test]
#[ignore = "needs root"]
fn containers_serve_through_three_rotations() {
    run_script(include_str!("../../fixtures/window/servers.sh"), "container /", true);
}

#[test]
#[ignore = "needs root"]
fn only_the_listed_events_open_a_window() {
    run_script(include_str!("../../fixtures/window/rules.sh"), "events", true);
}

#[test]
#[ignore = "needs root"]
fn systemd_and_root_open_a_window_but_the_task_cannot() {
    run_script(include_str!("../../fixtures/window/rules.sh"), "reloads", false);
}

#[test]
#[ignore = "needs root"]
fn a_program_that_rereads_gets_a_window_only_by_force() {
    run_script(include_str!("../../fixtures/window/rules.sh"), "rereads", true);
}

#[test]
#[ignore = "needs root"]
fn a_deployment_can_replace_a_program_that_rereads_and_add_a_window() {
    run_script(include_str!("../../fixtures/window/rules.sh"), "deploys", true);
}

#[test]
#[ignore = "needs root"]
fn rereads_after_a_deployments_check_do_not_fail_the_deployment() {
    run_script(include_str!("../../fixtures/window/rules.sh"), "races", true);
}

#[test]
#[ignore = "needs root"]
fn faults_of_the_node_neither_open_nor_shorten_a_window() {
    run_script(include_str!("../../fixtures/window/rules.sh"), "faults", true);
}

#[test]
#[ignore = "needs root"]
fn settings_are_kept_or_refused() {
    run_script(include_str!("../../fixtures/window/rules.sh"), "settings", true);
}
