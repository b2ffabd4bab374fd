//! After a bad value, real units return to their last working versions (guarantee G40).

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

fn run(scenes: &[&str]) {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    std::fs::write(
        machine.dir().join("scenes"),
        include_str!("../../fixtures/rollout/fallback.sh"),
    )
    .unwrap();
    machine.start_manager("one");
    machine.ok("systemctl start keyhole-node");
    for scene in scenes {
        machine.ok(&format!("bash /tmp/test/scenes {scene}"));
    }
}

#[test]
#[ignore = "needs root"]
fn only_the_failed_secret_of_the_failed_service_falls_back() {
    run(&[
        "typo_in_a_field",
        "is_reported",
        "other_input_rotates",
        "both_inputs_fail",
        "survives_restarts",
        "is_repaired",
    ]);
}

#[test]
#[ignore = "needs root"]
fn a_service_follows_its_database_and_never_returns_to_a_leaked_value() {
    run(&["database_changes_later", "leak", "probe_fails_with_the_older_version"]);
}

#[test]
#[ignore = "needs root"]
fn a_key_pair_and_a_template_fall_back_as_a_whole() {
    run(&["weak_key_pair", "typo_in_a_template", "canary_during_a_pause"]);
}

#[test]
#[ignore = "needs root"]
fn a_good_value_arrives_after_an_outage_without_a_command() {
    run(&["short_outage"]);
}

#[test]
#[ignore = "needs root"]
fn a_replica_that_is_stopped_during_its_attempt_stays_down() {
    run(&["two_replicas", "stopped_during_its_attempt"]);
}

#[test]
#[ignore = "needs root"]
fn a_single_replica_is_started_again_after_an_outage() {
    run(&["start_is_repeated", "restarts_are_announced"]);
}

#[test]
#[ignore = "needs root"]
fn a_wait_does_not_succeed_without_a_witness() {
    run(&["restart_loop", "removed_during_its_restart"]);
}
