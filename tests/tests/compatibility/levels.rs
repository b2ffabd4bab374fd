//! A cluster moves to the newest level by itself (docs/operate/upgrade.md). `scripts/upgrade` shows that
//! beside real managers of the previous release.
//!
//! `golden/old-levels.tar.gz` has two data directories of 0.4.0, each with the secret `pw`:
//!
//! - `case-sensitive` is at level 0. It has the node `golden`, and the service `upper` with the
//!   constraint `node.hostname!=GOLDEN`.
//! - `absent-manager` is at level 2, and has a second manager that has no vote and does not run.

use std::process::Command;
use std::sync::Arc;

use keyhole_tests::{Clock, Cluster, TestEnv, wait};
use rustix::process::Signal;

/// An environment whose manager has the directory `name` of a golden archive.
pub(crate) fn old_data(archive: &str, name: &str) -> Arc<TestEnv> {
    let test_env = Arc::new(TestEnv::new());
    let archive = format!("{}/fixtures/golden/{archive}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let mut tar = Command::new("tar");
    tar.args(["-xzf", &archive, "-C"]).arg(test_env.dir()).arg(name);
    assert!(tar.status().unwrap().success());
    std::fs::rename(test_env.dir().join(name), test_env.dir().join("m")).unwrap();
    test_env
}

/// Starts the manager with a clock that its timers follow.
fn start_with_clock(test_env: Arc<TestEnv>) -> (Cluster, Clock) {
    let clock = Clock::new(test_env.dir().join("clock"));
    (Cluster::start_with_vars(test_env, &[], clock.environment_with_timers()), clock)
}

fn level(cluster: &Cluster) -> String {
    cluster.ok(["cluster", "status", "-f", "{{.Level}}"])
}

fn wait_for_level_7(cluster: &Cluster) {
    wait::until("level 7", || match level(cluster) {
        level if level == "7\n" => Ok(()),
        level => Err(level),
    });
}

fn problems(cluster: &Cluster) -> String {
    cluster.ok(["status", "--format", "{{range .Problems}}{{.Text}}: {{.Command}}\n{{end}}"])
}

#[track_caller]
fn assert_reports(cluster: &Cluster, words: &str) {
    let problems = problems(cluster);
    assert!(problems.contains(words), "{problems}");
}

#[test]
#[ignore = "needs root"]
fn a_cluster_at_level_6_moves_on_an_hour_after_the_upgrade() {
    let (cluster, clock) = start_with_clock(old_data("cdcaef32", "alone"));
    cluster.ok_with(["secret", "create", "meanwhile", "-"], b"x");
    assert!(cluster.keyhole(["secret", "rm", "meanwhile"]).stderr.contains("cannot be undone yet"));
    clock.set_seconds(50 * 60);
    assert_reports(&cluster, "min, and keyhole 0.7 cannot be installed again after that");
    cluster.ok(["cluster", "update", "--level", "6"]);
    assert_eq!(level(&cluster), "6\n");

    clock.set_seconds(60 * 60);
    wait_for_level_7(&cluster);
    assert!(!problems(&cluster).contains("level"), "{}", problems(&cluster));
}

#[test]
#[ignore = "needs root"]
fn at_level_5_a_dead_manager_holds_the_raise_up_until_it_is_removed() {
    let cluster = Cluster::start_on(old_data("af55262e", "alone"));
    let mut others = [cluster.join(), cluster.join()];
    cluster.ok(["manager", "ls", "--wait", "3"]);
    others[1].stop(Signal::KILL);
    let address = others[1].address().to_string();
    let reason = format!("({address}) is unreachable");
    let refused = cluster.refused(["cluster", "update", "--level", "7"]);
    assert!(refused.contains(&reason), "{refused}");
    assert_reports(&cluster, &reason);
    assert_eq!(level(&cluster), "5\n");

    cluster.ok(["manager", "rm", &address]);
    assert_reports(&cluster, "the cluster moves from level 5 to 7 in ");
    cluster.ok(["cluster", "update", "--level", "7"]);
    assert_eq!(level(&cluster), "7\n");
}

#[test]
#[ignore = "needs root"]
fn below_the_floor_a_manager_only_takes_backups_until_the_others_have_been_silent_for_a_minute() {
    let (cluster, clock) = start_with_clock(old_data("old-levels", "absent-manager"));
    let reason = "(127.0.0.1:7072) is unreachable";
    assert_reports(&cluster, reason);
    for line in
        ["secret ls", "service rm web", "cluster update --quota 2GiB", "cluster update --level 7"]
    {
        let refused = cluster.refused(line.split(' '));
        assert!(refused.contains("from level 2 to 7 in ") && refused.contains(reason), "{refused}");
    }
    let backup = cluster.test_env().dir().join("backup.age").display().to_string();
    let recipient = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
    let output = cluster.keyhole(["cluster", "backup", "--recipient", recipient, &backup]);
    assert!(output.code == 0 && output.stderr.is_empty(), "{output:?}");

    clock.set_seconds(60);
    wait_for_level_7(&cluster);
    cluster.ok(["secret", "inspect", "pw"]);
}

#[test]
#[ignore = "needs root"]
fn a_cluster_waits_for_an_operator_if_the_case_of_a_host_name_matters() {
    let cluster = Cluster::start_on(old_data("old-levels", "case-sensitive"));
    assert_reports(&cluster, "changes whether node golden gets service upper");
    let refused = cluster.refused(["secret", "ls"]);
    assert!(refused.contains("--level 7") && !refused.contains("upper"), "{refused}");
    let refused = cluster.refused(["cluster", "update", "--level", "8"]);
    assert!(refused.contains("which supports levels up to 7"), "{refused}");
    assert_eq!(level(&cluster), "0\n");

    // As the manual of 0.7 says.
    cluster.ok(["cluster", "update", "--level", "4"]);
    assert_eq!(level(&cluster), "7\n");
    cluster.ok(["service", "update", "upper", "--constraint-rm", "node.hostname!=GOLDEN"]);
}

#[test]
#[ignore = "needs root"]
fn a_single_manager_at_level_4_raises_before_it_serves_and_its_services_keep_pausing() {
    let cluster = Cluster::start_on(old_data("4d69377e", "alone"));
    let pause = "update-failure-action = \"pause\"\n";
    let exported = cluster.ok(["service", "export", "signalled"]);
    assert!(exported.contains(pause), "{exported}");
    assert_eq!(level(&cluster), "7\n");

    let silent = exported.replace(pause, "update-parallelism = 2\n");
    cluster.ok_with(["service", "apply", "-f", "-"], silent.as_bytes());
    let exported = cluster.ok(["service", "export", "signalled"]);
    assert!(exported.contains(pause) && exported.contains("parallelism = 2"), "{exported}");
    cluster.ok(["service", "update", "signalled", "--update-failure-action", "default"]);
    assert!(!cluster.ok(["service", "export", "signalled"]).contains(pause));
}

#[test]
#[ignore = "needs root"]
fn a_request_for_a_lower_level_only_warns() {
    let mut managers = Cluster::start_many(3);
    managers[2].stop(Signal::KILL);
    let cluster = &managers[0];
    let before = level(cluster);
    let output = cluster.keyhole(["cluster", "update", "--level", "4", "--quota", "2GiB"]);
    let warning = format!("warning: the cluster stays at level {}", before.trim());
    assert!(output.code == 0 && output.stderr.contains(&warning), "{output:?}");
    assert_eq!(level(cluster), before);
    assert_eq!(cluster.ok(["cluster", "status", "-f", "{{.QuotaBytes}}"]), "2147483648\n");
}
