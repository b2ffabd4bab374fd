//! Causes each problem of `keyhole status`, and looks for its line, its exit code and its metric. The
//! command at the end of its line has to work in that very situation.

use std::net::SocketAddr;
use std::time::Duration;

use keyhole_tests::{Cluster, Daemon, Machine, NodeOptions, free_address, keyhole_binary, wait};
use rustix::process::Signal;
use serde_json::Value;

use crate::status::metrics::page;
use crate::status::old_versions::job;
use crate::status::overview::{DAY, certificate};

/// A manager that serves its metrics, and a node.
struct Fixture {
    machine: Machine,
    metrics: SocketAddr,
}

impl Fixture {
    fn start() -> Self {
        let metrics = free_address();
        let cluster = Cluster::start_with(Default::default(), &["--metrics", &metrics.to_string()]);
        let node = cluster.node_with(NodeOptions::default());
        let machine = Machine { node, cluster };
        machine.secret("pw", "one\n");
        machine.service("jobs", &["pw"]);
        let fixture = Self { machine, metrics };
        fixture.back_up();
        fixture.wait_until_healthy();
        fixture
    }

    fn back_up(&self) {
        let dir = self.machine.node.test_env().dir();
        std::fs::write(dir.join("phrase"), "a long passphrase for the test").unwrap();
        let _ = std::fs::remove_file(dir.join("backup"));
        let [phrase, file] = ["phrase", "backup"].map(|name| dir.join(name).display().to_string());
        self.machine.cluster.ok(["cluster", "backup", "--passphrase-file", &phrase, &file]);
    }

    #[track_caller]
    fn wait_until_healthy(&self) {
        wait::until("all to be well", || {
            let output = self.machine.cluster.keyhole(["status", "--check"]);
            let text = page(self.metrics, "/metrics")?.1;
            let mut counts = text.lines().filter(|line| line.starts_with("keyhole_problems{"));
            let wait_until_healthy =
                output.code == 0 && output.stdout.ends_with("Nothing needs you\n");
            (wait_until_healthy && counts.all(|line| line.ends_with(" 0"))).ok_or(output.stdout)
        });
    }

    /// Waits for a problem with exit code 1, and returns its command.
    #[track_caller]
    fn wait_for_problem(&self, kind: &str, line: &str) -> String {
        wait_for_problem(&self.machine.cluster, self.metrics, kind, line, 1)
    }

    /// Runs a command of the list, which has to succeed.
    #[track_caller]
    fn run_remedy(&self, command: &str) -> String {
        let output = self.machine.cluster.keyhole(command.split(' ').skip(1));
        assert_eq!(output.code, 0, "{command}: {}", output.stderr);
        output.stdout
    }
}

/// Waits until the JSON, the screen, the exit code and the metric all show a problem. Returns its command.
#[track_caller]
fn wait_for_problem(
    manager: &Cluster,
    metrics: SocketAddr,
    kind: &str,
    line: &str,
    exit: i32,
) -> String {
    wait::until_within(Duration::from_secs(60), kind, || {
        let json = manager.keyhole(["status", "--format", "json"]);
        let status: Value = serde_json::from_str(&json.stdout).map_err(|_| json.stderr)?;
        let problems = status["Problems"].as_array().unwrap();
        let of_kind: Vec<_> = problems.iter().filter(|problem| problem["Kind"] == kind).collect();
        let command = of_kind.first().ok_or(json.stdout)?["Command"].as_str().unwrap();
        let output = manager.keyhole(["status", "--check"]);
        let words = output.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        if output.code != exit || !words.contains(line) || !output.stdout.contains(command) {
            return Err(format!("{output:?}"));
        }
        let sample = format!("keyhole_problems{{kind=\"{kind}\"}} {}\n", of_kind.len());
        let text = page(metrics, "/metrics")?.1;
        text.contains(&sample).then(|| command.to_owned()).ok_or(text)
    })
}

#[test]
#[ignore = "needs root"]
fn reports_tasks_without_files_and_offline_nodes() {
    let mut fixture = Fixture::start();
    let Machine { node, cluster } = &fixture.machine;
    let id = cluster.ok(["node", "ls", "-q"]);
    cluster.ok(["node", "update", "--label-add", "zone=a", id.trim()]);
    fixture.machine.update("jobs", &["--constraint-add", "node.labels.zone==a"]);
    let _task = node.task("jobs");
    cluster.ok(["node", "update", "--force", "--label-rm", "zone", id.trim()]);
    fixture.run_remedy(&fixture.wait_for_problem("no_files", "NO FILES jobs 1 task on"));
    cluster.ok(["node", "update", "--label-add", "zone=a", id.trim()]);
    fixture.wait_until_healthy();

    fixture.machine.node.stop(Signal::KILL);
    let tasks =
        fixture.run_remedy(&fixture.wait_for_problem("node_away", "is offline, so its tasks"));
    assert!(tasks.contains("jobs"), "{tasks}");
    fixture.machine.node.resume();
    fixture.wait_until_healthy();
}

#[test]
#[ignore = "needs root"]
fn reports_outdated_and_unknown_versions() {
    let mut fixture = Fixture::start();
    let soon = certificate(DAY * 5);
    fixture.machine.rotate("pw", &soon);
    let command = fixture.wait_for_problem("ends_soon", "ENDS SOON pw in 4 days");
    assert_eq!(command, "keyhole secret rotate pw FILE");
    let mut task = job(&fixture.machine, "read x <pw; echo ready; exec sleep 100");
    fixture.machine.rotate("pw", certificate(DAY * 90));
    let tasks =
        fixture.run_remedy(&fixture.wait_for_problem("still_in_use", "STILL IN USE pw jobs on"));
    assert!(tasks.contains("outdated"), "{tasks}");
    fixture.wait_for_problem("ends_soon", "jobs uses version 2");

    fixture.machine.node.stop(Signal::KILL);
    fixture.machine.node.resume();
    let tasks = fixture.run_remedy(
        &fixture.wait_for_problem("not_known", "NOT KNOWN jobs may use an old version of pw"),
    );
    assert!(tasks.contains("unknown"), "{tasks}");
    task.kill();
    fixture.wait_until_healthy();

    let rotate = ["secret", "rotate", "--force", "--wait", "pw", "-"];
    fixture.machine.cluster.ok_with(rotate, certificate(Duration::ZERO).as_bytes());
    fixture.wait_for_problem("ended", "ENDED pw 0 min ago");
}

#[test]
#[ignore = "needs root"]
fn reports_tasks_that_crash_after_a_rotation() {
    let fixture = Fixture::start();
    let script =
        "read x <pw; echo ready; while [ $x != bad ]; do sleep 0.05; read x <pw; done; exit 3";
    let _task = job(&fixture.machine, script);
    fixture.machine.rotate("pw", "bad\n");
    fixture.wait_for_problem("tasks_end", "TASKS END jobs");
    fixture.machine.node.ok(["node", "reload"]);
    fixture.run_remedy(
        &fixture.wait_for_problem("tasks_end", "TASKS END jobs after pw changed, sh, pid"),
    );
    fixture.wait_for_problem(
        "tasks_end",
        "this clears when you have started it again, and its tasks are healthy",
    );
    wait::until("the dismissal", || {
        fixture.run_remedy("keyhole service update --force jobs");
        let status = fixture.run_remedy("keyhole status");
        if status.contains("TASKS END") { Err(status) } else { Ok(()) }
    });
    fixture.wait_until_healthy();
}

#[test]
#[ignore = "needs root"]
fn reports_quota_backup_and_unused_secrets() {
    let fixture = Fixture::start();
    let cluster = &fixture.machine.cluster;
    cluster.create_secrets((0..20).map(|number| format!("large{number}")), &[b'x'; 51_000]);
    let unused = wait_for_problem(cluster, fixture.metrics, "not_used", "NOT USED large", 0);
    fixture.run_remedy(&unused);
    cluster.ok(["cluster", "update", "--quota", "1MiB"]);
    fixture
        .run_remedy(&fixture.wait_for_problem("quota", "QUOTA 97% of the storage quota is used"));
    wait_for_problem(cluster, fixture.metrics, "not_used", "NOT USED large", 0);

    let file = fixture.machine.node.test_env().dir().join("ci").display().to_string();
    cluster.ok(["operator", "create", "ci", "--role", "writer", "--out", &file]);
    cluster.ok(["cluster", "ca", "--rotate"]);
    fixture.run_remedy(
        &fixture.wait_for_problem("backup", "BACKUP the last backup is older than the root CA"),
    );
    let command = fixture.wait_for_problem("ends_soon", "expires with the previous root CA");
    assert_eq!(command, "keyhole operator renew");
}

#[test]
#[ignore = "needs root"]
fn reports_a_failing_rotator() {
    let fixture = Fixture::start();
    let Machine { node, cluster } = &fixture.machine;
    let [settings, admin] = ["rotator.toml", "admin"].map(|name| node.test_env().dir().join(name));
    let port = free_address().port();
    let login = format!("[admin]\nhost=127.0.0.1\nport={port}\nuser=admin\npassword=x\n");
    std::fs::write(&admin, login).unwrap();
    let text = format!(
        "[db]\nsource = \"postgres\"\nhost = \"127.0.0.1\"\nport = {port}\ndbname = \"shop\"\n\
         roles = [\"a\", \"b\"]\nadmin = {admin:?}\n"
    );
    std::fs::write(&settings, text).unwrap();
    let mut command = cluster.command(["rotator", "run", "--file"]);
    command.arg(settings);
    let _rotator = Daemon::start(node.test_env(), "rotator", command);
    assert_eq!(fixture.wait_for_problem("rotation", "ROTATION db"), "keyhole rotator check db");
}

/// Starts a rotator with an `/etc` of its own. Its source issues one token for five days, and then
/// hangs.
const ROTATOR: &str = r#"cd "$0"; mkdir -p upper/keyhole/sources work
cat >upper/keyhole/sources/token <<'END'
#!/bin/sh
cat >/dev/null; [ $1 = make ] || exec echo '{}'
mkdir /etc/made || exec sleep 100
echo "{\"id\": \"one\", \"value\": \"x\", \"expires\": $(($(date +%s) + 5 * 86400))}"
END
chmod +x upper/keyhole/sources/token
printf '[api]\nsource = "token"\nevery = "1h"\n' >upper/keyhole/rotator.toml
mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work etc /etc && exec "$@" rotator run"#;

#[test]
#[ignore = "needs root"]
fn reports_overdue_rotations_a_missing_rotator_and_an_expiring_token() {
    let metrics = free_address();
    let mut manager = Cluster::start_with(Default::default(), &["--metrics", &metrics.to_string()]);
    let mut command = std::process::Command::new("unshare");
    command.args(["--mount", "sh", "-c", ROTATOR]).arg(manager.test_env().dir());
    command.arg(keyhole_binary()).arg(format!("--host=unix://{}", manager.socket().display()));
    let mut rotator = Daemon::start(manager.test_env(), "rotator", command);
    rotator.wait_for_word("delivered");
    manager.ok(["service", "create", "--any-node", "app", "--secret", "api"]);
    assert_eq!(
        wait_for_problem(&manager, metrics, "ends_soon", "api in 4 days", 1),
        "keyhole secret rotate api"
    );
    manager.set_days(1);
    manager.restart(Signal::TERM);
    wait_for_problem(&manager, metrics, "rotation", "ROTATION api the rotation is 23 h overdue", 1);
    rotator.terminate();
    manager.restart(Signal::TERM);
    wait_for_problem(&manager, metrics, "rotation", "ROTATION api no running rotator manages", 1);
}

#[test]
#[ignore = "needs root"]
fn reports_a_shred_that_needs_attention() {
    let test_env = std::sync::Arc::new(keyhole_tests::TestEnv::new());
    let keys = test_env.small_disk("keys", 1);
    let metrics = free_address();
    let key = keys.mount_point().join("kek").display().to_string();
    let manager =
        Cluster::start_with(test_env, &["--metrics", &metrics.to_string(), "--kek-file", &key]);
    keys.make_read_only();
    manager.keyhole(["cluster", "shred"]);
    for (kind, line) in [("shred", "SHRED shredding is not finished"), ("store", "STORE")] {
        assert_eq!(wait_for_problem(&manager, metrics, kind, line, 1), "keyhole cluster status");
    }
    assert!(manager.ok(["cluster", "status"]).contains("waits"));
}

#[test]
#[ignore = "needs root"]
fn reports_an_expiring_root_ca() {
    let metrics = free_address();
    let mut manager = Cluster::start_with(Default::default(), &["--metrics", &metrics.to_string()]);
    let end = manager.ok(["cluster", "status", "--format", "{{.CAExpiresAt}}"]);
    let left = humantime::parse_rfc3339(end.trim()).unwrap().elapsed().unwrap_err().duration();
    manager.set_days(i32::try_from(left.as_secs() / DAY.as_secs()).unwrap() - 10);
    manager.restart(Signal::TERM);
    let command = wait_for_problem(&manager, metrics, "root_ca", "ENDS SOON root CA in 10 days", 1);
    manager.ok(command.split(' ').skip(1));
    assert!(!manager.ok(["status"]).contains("root CA in"));
}

#[test]
#[ignore = "needs root"]
fn reports_missing_and_locked_managers() {
    let (mut managers, addresses) = crate::status::metrics::managers(3);
    let leader = Cluster::leader(&managers);
    let wait_for_problem = |managers: &[Cluster], kind, line, exit| {
        let command = wait_for_problem(&managers[leader], addresses[leader], kind, line, exit);
        managers[leader].ok(command.split(' ').skip(1))
    };
    managers[(leader + 1) % 3].stop(Signal::KILL);
    wait_for_problem(&managers, "cluster", "CLUSTER unreachable voting managers", 1);
    let list = wait_for_problem(&managers, "manager_away", "is unreachable", 1);
    assert_eq!(list.matches("Unreachable").count(), 1, "{list}");
    managers[(leader + 2) % 3].stop(Signal::KILL);
    let list = wait_for_problem(&managers, "no_quorum", "CLUSTER", 2);
    assert_eq!(list.matches("Unreachable").count(), 2, "{list}");

    let metrics = free_address();
    let mut manager = Cluster::start_with(Default::default(), &["--metrics", &metrics.to_string()]);
    manager.ok(["cluster", "update", "--autolock=true"]);
    wait::until("the store to be under the unlock key", || {
        (!manager.data().join("kek").exists()).ok_or_else(String::new)
    });
    manager.stop(Signal::TERM);
    manager.resume_locked();
    assert_eq!(
        self::wait_for_problem(&manager, metrics, "locked", "CLUSTER", 2),
        "keyhole cluster unlock"
    );
}

#[test]
#[ignore = "needs root"]
fn tasks_of_a_rejoined_node_get_their_files_once_an_admin_restores_its_labels() {
    let mut fixture = Fixture::start();
    let Machine { node, cluster } = &mut fixture.machine;
    let old = cluster.ok(["node", "ls", "-q"]);
    cluster.ok(["node", "update", "--label-add", "tier=app", old.trim()]);
    cluster.ok(["service", "update", "--constraint-add", "node.labels.tier==app", "jobs"]);
    let task = node.task("jobs");
    node.stop(Signal::TERM);
    node.rejoin(cluster);
    fixture.wait_for_problem("no_files", "does not meet the constraint");
    let replace = fixture.wait_for_problem("node_away", "a new node has its name");
    let Machine { node, cluster } = &fixture.machine;
    assert!(task.text(node.path("pw")).is_err());
    let new = replace.rsplit(' ').next().unwrap();
    assert!(cluster.refused(["node", "replace", new, old.trim()]).contains("is connected"));

    fixture.run_remedy(&replace);
    fixture
        .machine
        .wait_until("the files", || task.text(node.path("pw")).as_deref() == Ok("one\n"));
    assert_eq!(node.ok(["task", "ls", "-q"]).lines().count(), 1);
    fixture.wait_until_healthy();
}

#[test]
#[ignore = "needs root"]
fn reports_a_key_file_that_would_not_open_the_database() {
    let mut fixture = Fixture::start();
    let key_file = fixture.machine.cluster.data().join("kek");
    let old = std::fs::read(&key_file).unwrap();
    fixture.run_remedy("keyhole cluster rotate-store-keys --wait");
    std::fs::write(&key_file, old).unwrap();
    let command = fixture.wait_for_problem("next_start", "does not decrypt its database");
    let health = fixture.machine.cluster.keyhole(["cluster", "status", "--check"]);
    assert_eq!((health.code, &*health.stdout), (1, "manager 1 must not be restarted yet\n"));
    fixture.run_remedy(&command);
    fixture.wait_until_healthy();

    std::fs::remove_file(&key_file).unwrap();
    fixture.run_remedy(&fixture.wait_for_problem("next_start", "cannot open the key file"));
    fixture.machine.cluster.restart(Signal::KILL);
    fixture.machine.rotate("pw", "two");
}

#[test]
#[ignore = "needs root"]
fn reports_replaced_or_damaged_database_files() {
    let fixture = Fixture::start();
    let data = fixture.machine.cluster.data();
    std::fs::copy(data.join("log-1"), data.join("copy")).unwrap();
    std::fs::rename(data.join("copy"), data.join("log-1")).unwrap();
    fixture.wait_for_problem("next_start", "it was replaced by another file");
    fixture.back_up();
    fixture.run_remedy("keyhole cluster rotate-store-keys --wait");
    fixture.wait_until_healthy();

    let mut bytes = std::fs::read(data.join("snapshot-2")).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(data.join("snapshot-2"), bytes).unwrap();
    fixture.wait_for_problem("next_start", "snapshot-2 is damaged");
    fixture.back_up();
}

#[test]
#[ignore = "needs root"]
fn reports_a_node_that_reuses_the_name_of_a_forcibly_removed_node() {
    let fixture = Fixture::start();
    let cluster = &fixture.machine.cluster;
    let hostname = cluster.ok(["node", "ls", "--format", "{{.Hostname}}"]);
    let removed = cluster.keyhole(["node", "rm", "--force", hostname.trim()]);
    assert!(removed.stderr.contains("can rejoin with the join token"), "{removed:?}");
    fixture.wait_until_healthy();
    let args = vec!["--hostname".to_owned(), hostname.trim().to_owned()];
    let _again = cluster.node_with(NodeOptions { args, ..NodeOptions::default() });
    let id = cluster.ok(["node", "ls", "-q"]);
    let removal = format!("keyhole node rm --force {}", id.trim());
    fixture.run_remedy(&wait_for_problem(cluster, fixture.metrics, "rejoined", &removal, 0));
    assert_eq!(cluster.ok(["node", "ls", "-q"]), id, "the join may have been deliberate");
    assert!(cluster.ok(["status"]).contains("Nothing needs you"));
    fixture.run_remedy(&removal);
    fixture.wait_until_healthy();
}

#[test]
#[ignore = "needs root"]
fn reports_refused_task_starts() {
    let fixture = Fixture::start();
    let Machine { node, cluster } = &fixture.machine;
    let updated =
        cluster.keyhole(["service", "update", "jobs", "--constraint-add", "node.hostname==typo"]);
    assert!(updated.code == 0 && updated.stderr.contains("no node meets"), "{updated:?}");
    fixture.run_remedy(&wait_for_problem(cluster, fixture.metrics, "no_node", "NO NODE jobs", 0));
    for service in ["jobs", "new"] {
        assert_eq!(
            keyhole_tests::run(node.command(["run", "--service", service, "--", "true"]), b"").code,
            125
        );
        fixture.run_remedy(
            &fixture.wait_for_problem("refused", &format!("REFUSED {service} a task on")),
        );
        if service == "new" {
            fixture.run_remedy("keyhole service create new");
        }
        fixture.wait_until_healthy();
    }
}

#[test]
#[ignore = "needs root"]
fn an_expired_operator_is_a_warning() {
    let mut fixture = Fixture::start();
    let cluster = &mut fixture.machine.cluster;
    let file = cluster.test_env().dir().join("ann").display().to_string();
    cluster.ok(["operator", "create", "ann", "--role=auditor", "--expiry=1h", "--out", &file]);
    cluster.set_days(1);
    cluster.restart(Signal::TERM);
    assert!(!cluster.ok(["status", "--format", "json"]).contains("critical"));
    let remedy = fixture.wait_for_problem("operator_expired", "ENDED ann");
    assert_eq!(remedy, "keyhole operator rm ann");
    fixture.run_remedy(&remedy);
    // The node's clock has to follow the manager's.
    fixture.machine.node.stop(Signal::TERM);
    fixture.machine.node.set_days(1);
    fixture.machine.node.resume();
    fixture.wait_until_healthy();
}

#[test]
#[ignore = "needs root"]
fn reports_a_namesake_until_it_has_replaced_the_other() {
    let fixture = Fixture::start();
    let [mut first, _second] = ["--hostname=twin", "--hostname=TWIN"].map(|name| {
        let options = NodeOptions { args: vec![name.to_owned()], ..NodeOptions::default() };
        fixture.machine.cluster.node_with(options)
    });
    fixture.wait_until_healthy();
    fixture.machine.update("jobs", &["--constraint-add", "node.hostname in other,twin"]);
    let remedy = fixture.wait_for_problem("same_name", "SAME NAME TWIN the machine");
    first.stop(Signal::TERM);
    fixture.wait_for_problem("node_away", "twin");
    fixture.run_remedy(&remedy);
    fixture.wait_until_healthy();
}

#[test]
#[ignore = "needs root"]
fn reports_a_node_that_was_stopped_or_has_to_rejoin() {
    let mut fixture = Fixture::start();
    let _task = fixture.machine.task("jobs");
    fixture.machine.node.stop(Signal::TERM);
    fixture
        .wait_for_problem("node_away", "systemctl start keyhole-node NO FILES jobs its tasks on");
    fixture.machine.node.resume();
    fixture.wait_until_healthy();

    fixture.machine.node.stop(Signal::KILL);
    fixture.wait_for_problem("node_away", "is offline, so its tasks get no updates");
    fixture.machine.cluster.set_days(125);
    fixture.machine.cluster.restart(Signal::TERM);
    fixture.wait_for_problem("node_away", "has to rejoin");
}

#[test]
#[ignore = "needs root"]
fn reports_an_unconfirmed_revocation_of_a_removed_secret() {
    let mut fixture = Fixture::start();
    let _task = fixture.machine.task("jobs");
    fixture.machine.node.stop(Signal::KILL);
    fixture.machine.cluster.ok(["service", "update", "--secret-rm", "pw", "jobs"]);
    let removed = fixture.machine.cluster.keyhole(["secret", "rm", "pw"]);
    assert!(removed.code == 0 && removed.stderr.contains("may still serve it"), "{removed:?}");
    fixture.wait_for_problem("not_known", "jobs may still read a removed secret");
    fixture.machine.node.resume();
    fixture.wait_until_healthy();
}

#[test]
#[ignore = "needs root"]
fn reports_a_rotator_that_has_never_run() {
    let mut fixture = Fixture::start();
    let cluster = &fixture.machine.cluster;
    cluster.ok(["secret", "create", "--generate", "-l", "keyhole.rotator=db", "rotator-db"]);
    fixture.machine.service("rotator", &["rotator-db"]);
    fixture.wait_for_problem("rotation", "ROTATION db its rotator has never run");

    cluster.ok(["service", "rm", "rotator"]);
    let file = cluster.test_env().dir().join("sync").display().to_string();
    cluster.ok(["operator", "create", "sync", "--role=rotator", "--secrets=a*", "--out", &file]);
    fixture.machine.cluster.set_days(1);
    fixture.machine.cluster.restart(Signal::TERM);
    fixture.wait_for_problem("rotation", "no rotator runs as the operator sync");
}
