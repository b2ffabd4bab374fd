//! Clusters of old releases move to level 4 by themselves, and claim no health until then
//! (docs/operate/upgrade.md).
//!
//! `golden/old-levels.tar.gz` has two data directories of 0.4.0, each with the secret `pw`:
//!
//! - `case-sensitive` is at level 0. It has the node `golden`, and the service `upper` with the
//!   constraint `node.hostname!=GOLDEN`.
//! - `absent-manager` is at level 2, and has a second manager that has no vote and does not run.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;

use keyhole_tests::{Cluster, Machine, TestEnv, keyhole_binary, wait};

pub(crate) fn old_cluster(name: &str) -> Cluster {
    Cluster::start_on(old_data(name))
}

pub(crate) fn old_data(name: &str) -> Arc<TestEnv> {
    let test_env = Arc::new(TestEnv::new());
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/golden/old-levels.tar.gz");
    let mut tar = Command::new("tar");
    assert!(tar.args(["-xzf", archive, "-C"]).arg(test_env.dir()).status().unwrap().success());
    std::fs::rename(test_env.dir().join(name), test_env.dir().join("m")).unwrap();
    test_env
}

fn level(cluster: &Cluster) -> String {
    cluster.ok(["cluster", "status", "-f", "{{.Level}}"])
}

fn wait_for_level_4(cluster: &Cluster) {
    wait::until("level 4", || match level(cluster) {
        level if level == "4\n" => Ok(()),
        level => Err(level),
    });
}

pub(crate) fn remove_absent_manager(cluster: &Cluster) {
    let absent = cluster.ok(["manager", "ls", "-q", "-f", "role=learner"]);
    cluster.ok(["manager", "rm", absent.trim()]);
    wait_for_level_4(cluster);
}

fn problems(cluster: &Cluster) -> String {
    cluster.ok(["status", "--format", "{{range .Problems}}{{.Text}}\n{{end}}"])
}

#[test]
#[ignore = "needs root"]
fn a_cluster_waits_if_the_case_of_a_host_name_matters() {
    let cluster = old_cluster("case-sensitive");
    cluster.ok(["service", "create", "app", "--secret", "pw"]);
    let node = cluster.node();
    let task = node.task("app");
    assert_eq!(task.text(node.path("pw")), Ok("first".to_owned()));
    let reason = "changes whether node golden gets service upper";
    assert!(problems(&cluster).contains(reason), "{}", problems(&cluster));
    let hidden = ["service", "update", "app", "--secret-add", "source=pw,target=conf/.env"];
    assert!(cluster.refused(hidden).contains("needs cluster level 1"));
    assert_eq!(level(&cluster), "0\n");

    cluster.ok(["service", "update", "upper", "--constraint-rm", "node.hostname!=GOLDEN"]);
    wait_for_level_4(&cluster);
    assert!(!problems(&cluster).contains("suspended"));
    wait::until("the node's level", || match cluster.keyhole(hidden) {
        output if output.code == 0 => Ok(()),
        output => Err(output.stderr),
    });
    let read = || task.text(node.path("conf/.env")).map_err(|error| format!("{error:?}"));
    assert_eq!(wait::until("the new file", read), "first");

    let refused = cluster.refused(["cluster", "update", "--level", "7"]);
    assert!(refused.contains("which supports levels up to 6"), "{refused}");
    assert_eq!(level(&cluster), "4\n", "only an operator turns fallbacks on");
    cluster.ok(["cluster", "update", "--level", "6"]);
    assert_eq!(level(&cluster), "6\n");
}

#[test]
#[ignore = "needs root"]
fn only_an_operator_turns_fallbacks_on_and_learns_how_to_prevent_them() {
    let cluster = old_cluster("absent-manager");
    remove_absent_manager(&cluster);
    cluster.ok(["service", "create", "jobs", "--secret", "pw", "--on-rotate", "signal:HUP"]);
    cluster.ok(["service", "create", "api", "--secret", "pw", "--on-rotate", "restart"]);
    cluster.ok(["service", "create", "cron", "--secret", "pw"]);
    let machine = Machine { node: cluster.node(), cluster };
    let cluster = &machine.cluster;
    let script = "trap 'grep -q bad pw && exit 3' HUP; read x <pw; echo ready
        while :; do sleep 0.05; done";
    let _replicas = [(); 3].map(|()| crate::status::old_versions::job(&machine, script));
    cluster.refused_with(["secret", "rotate", "--wait=read", "pw", "-"], b"bad");
    wait::until("the pause", || match problems(cluster) {
        problems if problems.contains("is paused") => Ok(()),
        problems => Err(problems),
    });
    assert_eq!(machine.node.task("jobs").text(machine.node.path("pw")).as_deref(), Ok("bad"));
    assert_eq!(level(cluster), "4\n");

    let raised = cluster.keyhole(["cluster", "update", "--level", "6"]);
    assert!(raised.code == 0 && raised.stderr.contains("fall back: api, jobs\n"), "{raised:?}");
    let (_, advice) = raised.stderr.split_once("run: ").unwrap();
    let function = r#"keyhole() { "$0" --host "unix://$SOCKET" "$@"; }"#;
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("{function}; {advice}")]).arg(keyhole_binary());
    assert!(shell.env("SOCKET", cluster.socket()).status().unwrap().success());
    for service in ["api", "jobs"] {
        let settings = cluster.ok(["service", "export", service]);
        assert!(settings.contains(r#"update-failure-action = "pause""#), "{settings}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_request_for_a_lower_level_only_warns() {
    let mut managers = Cluster::start_many(3);
    managers[2].stop(rustix::process::Signal::KILL);
    let cluster = &managers[0];
    let before = level(cluster);
    let output = cluster.keyhole(["cluster", "update", "--level", "4", "--quota", "2GiB"]);
    let warning = format!("warning: the cluster stays at level {}", before.trim());
    assert!(output.code == 0 && output.stderr.contains(&warning), "{output:?}");
    assert_eq!(level(cluster), before);
    assert_eq!(cluster.ok(["cluster", "status", "-f", "{{.QuotaBytes}}"]), "2147483648\n");
}

#[test]
#[ignore = "needs root"]
fn restarts_are_suspended_until_every_manager_is_upgraded() {
    let cluster = old_cluster("absent-manager");
    cluster.ok(["service", "create", "jobs", "--secret", "pw", "--on-rotate", "signal:TERM"]);
    let machine = Machine { node: cluster.node(), cluster };
    let cluster = &machine.cluster;
    let mut job = crate::status::old_versions::job(
        &machine,
        "trap exit TERM; read x <pw; echo ready; while :; do sleep 0.05; done",
    );
    let reason = "restarts are suspended and the health of services is unknown, because the \
                  cluster is at level 2; it moves to level 4 once all managers are reachable";
    assert!(problems(cluster).contains(reason), "{}", problems(cluster));
    let refused = cluster.refused(["cluster", "update", "--level", "3"]);
    assert!(refused.contains("(127.0.0.1:7072) is unreachable"), "{refused}");

    let output = cluster.keyhole_with(["secret", "rotate", "pw", "-"], b"two");
    let warning = "jobs: restarts are suspended, because the cluster is below level 4";
    assert!(output.code == 0 && output.stderr.contains(warning), "{output:?}");
    let refused = cluster.refused_with(["secret", "rotate", "--wait=read", "pw", "-"], b"three");
    assert!(refused.contains("its outcome is unknown") && refused.contains("jobs"), "{refused}");
    let refused = cluster.refused_with(["secret", "rotate", "--canary", "pw", "-"], b"four");
    assert!(refused.contains("needs cluster level 4"), "{refused}");
    assert_eq!(cluster.ok(["secret", "status", "pw", "--format", "{{.State}}"]), "outdated\n");

    remove_absent_manager(cluster);
    job.wait();
}

#[test]
#[ignore = "needs root"]
fn a_suspended_signal_is_reported_and_sent_after_the_raise() {
    let cluster = old_cluster("absent-manager");
    cluster.ok(["service", "create", "jobs", "--secret", "pw", "--on-rotate", "signal:HUP"]);
    let machine = Machine { node: cluster.node(), cluster };
    let cluster = &machine.cluster;
    let mut job = crate::status::old_versions::job(
        &machine,
        "trap 'read x <pw; echo got $x' HUP; read x <pw; echo ready; while :; do sleep 0.05; done",
    );
    let output = cluster.keyhole_with(["secret", "rotate", "--wait", "pw", "-"], b"two\n");
    let warning = "jobs: reloads are suspended, because the cluster is below level 4";
    assert!(output.code == 0 && output.stderr.contains(warning), "{output:?}");
    assert!(problems(cluster).contains("reloads and restarts are suspended"));
    assert_eq!(cluster.ok(["secret", "status", "pw", "--format", "{{.State}}"]), "outdated\n");

    remove_absent_manager(cluster);
    job.wait_for_word("two");
}

#[test]
#[ignore = "needs root"]
fn expiry_dates_survive_the_raise_to_level_4_and_a_restore() {
    let mut cluster = old_cluster("absent-manager");
    let write = |verb, year: u32, value: &[u8]| {
        cluster
            .ok_with(["secret", verb, "--expires", &format!("{year}-01-01"), "token", "-"], value);
    };
    write("create", 2401, b"one");
    write("rotate", 2402, b"two");
    write("rotate", 2400, b"three");
    write("apply", 2403, b"three");
    remove_absent_manager(&cluster);
    write("rotate", 2400, b"four");
    write("apply", 2404, b"four");
    write("rotate", 2405, b"five");
    cluster.ok(["cluster", "rotate-keys", "--wait"]);

    let dir = cluster.test_env().dir().to_owned();
    let [phrase, backup, data] =
        ["phrase", "backup.age", "m"].map(|name| dir.join(name).display().to_string());
    std::fs::write(&phrase, "correct horse battery staple").unwrap();
    cluster.ok(["cluster", "backup", "--passphrase-file", &phrase, &backup]);
    cluster.stop(rustix::process::Signal::TERM);
    std::fs::remove_dir_all(&data).unwrap();
    cluster.ok([
        "cluster",
        "restore",
        "--passphrase-file",
        &phrase,
        "--from",
        &backup,
        "--data-dir",
        &data,
    ]);
    let restored = Cluster::start_on(cluster.test_env().clone());

    let shown = restored.ok(["secret", "inspect", "token"]);
    let dates: Vec<&str> =
        shown.split(r#""ExpiresAt": ""#).skip(1).map(|date| &date[..10]).collect();
    assert_eq!(
        BTreeSet::from_iter(dates),
        ["2401-01-01", "2402-01-01", "2403-01-01", "2404-01-01", "2405-01-01"].into(),
        "{shown}"
    );
    assert!(!shown.contains("keyhole.expires"), "{shown}");
}
