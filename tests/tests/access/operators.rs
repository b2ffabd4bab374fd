//! Operators on other machines (guarantee G23). Each operator has a certificate with a role and a
//! scope, and can use the port of every manager. The operator's settings are in a context of the
//! CLI.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;

use keyhole_tests::network::Network;
use keyhole_tests::{Clock, Cluster, CommandOutput, TestEnv, command_on, run, wait};
use rustix::process::Signal;
use serde_json::Value;

/// An operator on their own machine, with one context.
pub(crate) struct RemoteOperator {
    home: PathBuf,
    /// The command prefix that runs a command on the operator's machine. Empty if that is the
    /// machine of the test.
    command_prefix: Vec<String>,
}

impl RemoteOperator {
    /// Asks the manager `via` to create an operator with these options, and makes a context from the
    /// operator's file. With `at`, the context knows only that manager, otherwise all managers.
    pub(crate) fn new(via: &Cluster, name: &str, args: &[&str], at: Option<&Cluster>) -> Self {
        let home = via.test_env().dir().join(format!("home of {name} {}", args.join(" ")));
        fs::create_dir(&home).unwrap();
        let file = home.join("file.toml");
        let out = file.to_str().unwrap();
        let create = ["operator", "create", name, "--out", out];
        let id = via.ok(create.iter().chain(args));
        assert_eq!(id.trim().len(), 25, "{id}");
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        let person = Self { home, command_prefix: Vec::new() };
        let mut take = vec!["context", "create", "shop", "--from", out];
        let address = at.map(|at| at.address().to_string()).unwrap_or_default();
        if at.is_some() {
            take.extend(["--managers", &address]);
        }
        assert_eq!(person.keyhole(&take, b"").stdout, "shop\n");
        fs::remove_file(file).unwrap();
        assert_eq!(person.ok(&["context", "use", "shop"]), "shop\n");
        person
    }

    /// The same operator, on a host of a network.
    fn on_host(self, command_prefix: Vec<String>) -> Self {
        Self { command_prefix, ..self }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = command_on(&self.command_prefix);
        command.arg("--context-dir").arg(self.home.join("contexts")).args(args);
        command
    }

    pub(crate) fn keyhole(&self, args: &[&str], stdin: &[u8]) -> CommandOutput {
        run(self.command(args), stdin)
    }

    #[track_caller]
    pub(crate) fn ok(&self, args: &[&str]) -> String {
        self.ok_with(args, b"")
    }

    #[track_caller]
    pub(crate) fn ok_with(&self, args: &[&str], stdin: &[u8]) -> String {
        let output = self.keyhole(args, stdin);
        assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
        output.stdout
    }

    #[track_caller]
    pub(crate) fn refused(&self, args: &[&str], reason: &str) {
        let output = self.keyhole(args, b"value");
        assert_eq!(output.code, 1, "{args:?}: {}", output.stdout);
        assert!(output.stderr.contains(reason), "{args:?}: {}", output.stderr);
    }

    fn id(&self) -> String {
        self.ok(&["context", "inspect", "-f", "{{.OperatorID}}"]).trim().to_owned()
    }
}

fn follower(managers: &[Cluster]) -> &Cluster {
    let leader =
        managers[0].ok(["manager", "ls", "-f", "status=leader", "--format", "{{.Address}}"]);
    let other = managers.iter().find(|manager| manager.address().to_string() != leader.trim());
    other.expect("one leads")
}

fn audit(manager: &Cluster) -> Vec<Value> {
    let dir = fs::read_dir(manager.data().join("audit")).unwrap();
    let files = dir.map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap());
    let text: String = files.collect();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
#[ignore = "needs root"]
fn roles_are_enforced_through_a_follower() {
    let managers = Cluster::start_many(3);
    let root = &managers[0];
    let at = Some(follower(&managers));
    // With the hyphen, the name cannot be the beginning of another secret's random ID.
    root.ok_with(["secret", "create", "db-1", "-"], b"value");
    let scope = ["--role", "writer", "--secrets", "web-*", "--services", "web-*"];
    let writer = RemoteOperator::new(root, "ci", &scope, at);
    let auditor = RemoteOperator::new(root, "watch", &["--role", "auditor"], at);
    let admin = RemoteOperator::new(root, "ann@example.org", &["--role", "admin"], at);

    // Values can be sent to a follower too. The CLI encrypts them for the follower's process and
    // this connection, and the follower forwards them to the leader.
    writer.ok_with(&["secret", "create", "web-a", "-"], b"value");
    assert_eq!(
        writer.ok_with(&["secret", "rotate", "--wait", "web-a", "-"], b"next"),
        "web-a: version 2\n"
    );
    writer.ok(&["service", "create", "--any-node", "web-1", "--secret", "web-a"]);
    assert_eq!(writer.ok(&["secret", "ls", "--format", "{{.Name}}"]), "web-a\n");
    writer.refused(
        &["secret", "create", "db2", "-"],
        "secret db2 is not in the scope of operator ci",
    );
    writer.refused(&["secret", "rotate", "db-1", "-"], "secret db-1 not found");
    writer.refused(&["secret", "inspect", "db-1"], "secret db-1 not found");
    writer.refused(
        &["service", "create", "--any-node", "web-2", "--secret", "db-1"],
        "secret db-1 not found",
    );
    writer.refused(&["service", "create", "--any-node", "api"], "service api is not in the scope");
    let role = "operator ci is a writer with a scope, which may not do this";
    for words in [
        &["cluster", "status"][..],
        &["cluster", "join-token", "worker"],
        &["operator", "ls"],
        &["manager", "ls"],
        &["node", "rm", "x"],
    ] {
        writer.refused(words, role);
    }
    // An administrator grants the service a secret outside the writer's scope. From then on the
    // writer cannot change the service.
    admin.ok(&["service", "update", "--secret-add", "db-1", "web-1"]);
    let granted = "a secret that service web-1 grants or granted before is not in the scope";
    writer.refused(
        &["service", "update", "--constraint-add", "node.hostname==mine", "web-1"],
        granted,
    );
    writer.refused(&["service", "rollback", "web-1"], granted);
    writer.refused(&["service", "rm", "web-1"], granted);

    assert_eq!(auditor.ok(&["secret", "ls", "--format", "{{.Name}}"]), "db-1\nweb-a\n");
    assert_eq!(auditor.ok(&["cluster", "status", "-f", "{{.Health}}"]), "ok\n");
    auditor.refused(
        &["secret", "create", "x", "-"],
        "operator watch is an auditor, which may not do this",
    );
    auditor.refused(&["operator", "rm", "ci"], "operator watch is an auditor");

    let list = admin.ok(&["operator", "ls", "--format", "{{.Name}} {{.Role}} {{.Secrets}}"]);
    assert_eq!(list, "ann@example.org admin *\nci writer web-*\nwatch auditor *\n");

    // The context knew only one manager, and renewing the certificate does not change that.
    let known = || writer.ok(&["context", "inspect", "-f", "{{.Managers}}"]);
    let before = known();
    writer.ok(&["operator", "renew"]);
    assert_eq!(known(), before);

    let own = writer.id();
    let done = |manager: &Cluster| {
        let rotated =
            |line: &&Value| line["action"] == "secret.rotate" && line["actor"]["id"] == *own;
        audit(manager).iter().filter(rotated).count()
    };
    managers.iter().for_each(|manager| assert_eq!(done(manager), 1, "one line at each manager"));
    let refused = audit(follower(&managers));
    let refused = refused.iter().filter(|line| line["refused"]["actor"]["id"] == *own);
    assert!(refused.count() >= 7, "on the manager that was asked");
}

fn wait_for(child: Child) -> Output {
    child.wait_with_output().unwrap()
}

#[test]
#[ignore = "needs root"]
fn removing_an_operator_cancels_their_waits_and_a_reused_name_is_a_new_identity() {
    let managers = Cluster::start_many(3);
    let root = &managers[0];
    root.ok_with(["secret", "create", "pw", "-"], b"one");
    root.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let mut node = root.node();
    let task = node.task("web");
    let gone = RemoteOperator::new(root, "ann", &["--role", "admin"], Some(&managers[2]));
    // The node is paused, so the rotation has to wait for it.
    let worker = rustix::process::Pid::from_raw(node.worker().unwrap()).unwrap();
    node.supervisor().signal(Signal::STOP);
    rustix::process::kill_process(worker, Signal::STOP).unwrap();
    let file = root.test_env().dir().join("two");
    fs::write(&file, "two").unwrap();
    let mut rotate = gone.command(&["secret", "rotate", "--wait", "pw", file.to_str().unwrap()]);
    let waiting = rotate.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait::until("the rotation", || {
        match root.ok(["secret", "inspect", "-f", "{{.CurrentVersion}}", "pw"]).as_str() {
            "2\n" => Ok(()),
            other => Err(other.to_owned()),
        }
    });
    root.ok(["operator", "rm", "ann"]);
    let ended = wait_for(waiting);
    rustix::process::kill_process(worker, Signal::CONT).unwrap();
    node.supervisor().signal(Signal::CONT);
    let said = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert_eq!(ended.status.code(), Some(1), "{said}");
    assert!(said.contains("is not known to this cluster (any more)"), "{said}");
    gone.refused(&["secret", "ls"], "is not known to this cluster (any more)");

    let again = RemoteOperator::new(
        root,
        "ann",
        &["--role", "admin", "--expiry", "1d"],
        Some(&managers[1]),
    );
    again.ok(&["secret", "ls"]);
    gone.refused(&["secret", "ls"], "is not known to this cluster (any more)");
    drop(task);
}

#[test]
#[ignore = "needs root"]
fn a_context_fails_over_from_a_dead_or_hung_manager() {
    let mut managers = Cluster::start_many(3);
    let ann = RemoteOperator::new(&managers[0], "ann", &["--role", "admin"], None);
    let known = ann.ok(&["context", "inspect", "-f", "{{len .Managers}}"]);
    assert_eq!(known, "3\n");
    ann.ok_with(&["secret", "create", "pw", "-"], b"one");
    managers[0].manager().signal(Signal::STOP);
    let reads = || match ann.keyhole(&["secret", "ls", "--format", "{{.Name}}"], b"") {
        output if output.code == 0 && output.stdout == "pw\n" => Ok(()),
        output => Err(output.stderr),
    };
    wait::until("an answer while the first is silent", reads);
    managers[0].stop(Signal::KILL);
    wait::until("an answer while the first is gone", reads);
    managers[1].stop(Signal::KILL);
    managers[2].stop(Signal::KILL);
    let none = ann.keyhole(&["secret", "ls"], b"");
    assert!(none.stderr.contains("no manager of context shop is available"), "{}", none.stderr);
    for manager in &managers {
        let address = format!("{}: connection refused", manager.address());
        assert!(none.stderr.contains(&address), "{}", none.stderr);
    }
}

/// An operator on another machine makes a backup with a passphrase. The CLI encrypts the passphrase
/// like a value, so that only the manager's process can read it.
#[test]
#[ignore = "needs root"]
fn a_remote_operator_can_create_a_passphrase_backup() {
    let mut machine = Cluster::start();
    machine.ok_with(["secret", "create", "pw", "-"], b"one");
    let ann = RemoteOperator::new(&machine, "ann", &["--role", "admin"], None);
    let auditor = RemoteOperator::new(&machine, "bob", &["--role", "auditor"], None);
    let phrase = ann.home.join("phrase");
    let file = ann.home.join("backup.age");
    fs::write(&phrase, "correct horse battery staple").unwrap();
    let phrase = phrase.to_str().unwrap();
    let out = file.to_str().unwrap();
    let words = ["cluster", "backup", "--passphrase-file", phrase, out];
    auditor.refused(&words, "operator bob is an auditor, which may not do this");
    assert!(!file.exists(), "nothing is left of it");
    assert!(ann.ok(&words).starts_with(out));
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
    let taken = audit(&machine).into_iter().find(|line| line["action"] == "cluster.backup");
    assert_eq!(taken.unwrap()["actor"]["id"], *ann.id());
    // The backup contains everything, and opens only with this passphrase.
    let before = machine.ok(["secret", "inspect", "pw"]);
    machine.stop(Signal::TERM);
    fs::remove_dir_all(machine.data()).unwrap();
    let data = machine.data().to_str().unwrap().to_owned();
    let restore = ["cluster", "restore", "--from", out, "--data-dir", &data, "--passphrase-file"];
    let wrong = ann.home.join("wrong");
    fs::write(&wrong, "battery staple").unwrap();
    let refused = machine.keyhole(restore.iter().chain(&[wrong.to_str().unwrap()]));
    assert_eq!(refused.code, 1, "{}", refused.stdout);
    machine.ok(restore.iter().chain(&[phrase]));
    machine.resume();
    assert_eq!(machine.ok(["secret", "inspect", "pw"]), before);
}

/// A context learns the addresses of managers that join later. It does not do so if the operator
/// has chosen the addresses.
#[test]
#[ignore = "needs root"]
fn a_context_discovers_managers_unless_its_addresses_are_pinned() {
    let mut managers = vec![Cluster::start()];
    let ann = RemoteOperator::new(&managers[0], "ann", &["--role", "auditor"], None);
    let bob = RemoteOperator::new(&managers[0], "bob", &["--role", "admin"], Some(&managers[0]));
    let known = |operator: &RemoteOperator| {
        operator.ok(&["context", "inspect", "-f", "{{json .Managers}}"])
    };
    let one = known(&ann);
    for _ in 0..2 {
        let joined = managers[0].join();
        managers.push(joined);
    }
    wait::until("all managers in the context", || {
        [&ann, &bob].iter().for_each(|operator| drop(operator.ok(&["secret", "ls"])));
        let known = known(&ann);
        let all = managers.iter().all(|one| known.contains(&one.address().to_string()));
        if all { Ok(()) } else { Err(known) }
    });
    assert_eq!(known(&bob), one, "the file said where it is");
    managers[0].stop(Signal::KILL);
    wait::until("an answer of one that joined later", || {
        match ann.keyhole(&["secret", "ls"], b"") {
            output if output.code == 0 => Ok(()),
            output => Err(output.stderr),
        }
    });
    // The learned addresses are only a hint. Without them, the context uses those of the operator's
    // file.
    let dir = ann.home.join("contexts/shop");
    assert_eq!(fs::metadata(dir.join("operator.toml")).unwrap().mode() & 0o777, 0o600);
    let left: Vec<_> =
        fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left.len(), 2, "{left:?}");
    fs::remove_file(dir.join("managers")).unwrap();
    assert_eq!(known(&ann), one);
}

/// A manager that is partitioned or demoted answers, but cannot carry out the command. So the CLI
/// sends the command to the next manager. A change must be made only once.
#[test]
#[ignore = "needs root"]
fn a_context_fails_over_from_a_partitioned_or_demoted_manager() {
    let test_env = Arc::new(TestEnv::new());
    // The fourth host is the operator's machine.
    let network = Network::new(4);
    let clocks = [0, 1, 2].map(|host| Clock::new(test_env.dir().join(format!("clock{host}"))));
    let managers = Cluster::start_on_network(&test_env, &network, &clocks);
    let ann = RemoteOperator::new(&managers[0], "ann", &["--role", "admin"], None)
        .on_host(network.command_prefix(3));
    let audited = |target: &Cluster, action: &str| {
        audit(target).iter().filter(|line| line["action"] == action).count()
    };
    for other in [1, 2] {
        network.cut(0, other);
        network.cut(other, 0);
    }
    ann.ok_with(&["secret", "create", "pw", "-"], b"one");
    assert_eq!(ann.ok(&["secret", "ls", "--format", "{{.Name}}"]), "pw\n");
    assert_eq!(audited(&managers[1], "secret.create"), 1);
    network.heal();
    // The first manager catches up with the others. After that, it is demoted.
    wait::until("the first to follow", || match managers[0].keyhole(["secret", "ls", "-q"]) {
        output if output.code == 0 => Ok(()),
        output => Err(output.stderr),
    });
    managers[1].ok(["manager", "demote", &managers[0].address().to_string()]);
    let demoted = managers[0].keyhole(["secret", "ls"]);
    assert!(demoted.stderr.contains("was demoted and holds no keys"), "{}", demoted.stderr);
    ann.ok_with(&["secret", "rotate", "pw", "-"], b"two");
    assert_eq!(audited(&managers[1], "secret.rotate"), 1);
    // Two voters are left. If they cannot reach each other, neither can serve, and each says why.
    network.isolate(1);
    let none = ann.keyhole(&["secret", "ls"], b"");
    assert!(none.stderr.contains("no manager of context shop is available"), "{}", none.stderr);
    for (at, manager) in managers.iter().enumerate() {
        let asked = none.stderr.contains(&manager.address().to_string());
        assert_eq!(asked, at > 0, "the demoted one is known to be none: {}", none.stderr);
    }
}

/// An operator who replaces the root CA from a context also gets a certificate of the new CA. So
/// the replacement does not wait for this operator.
#[test]
#[ignore = "needs root"]
fn a_root_ca_is_replaced_from_a_context() {
    let machine = Cluster::start();
    machine.ok(["cluster", "update", "--cert-expiry", "60s"]);
    let ann = RemoteOperator::new(&machine, "ann", &["--role", "admin"], None);
    let other = RemoteOperator::new(&machine, "bob", &["--role", "auditor"], None);
    assert_eq!(ann.ok(&["cluster", "ca", "--rotate"]), "root CA 1\n");
    let left = || machine.ok(["cluster", "status", "-f", "{{.CANumber}} {{.FormerCertificates}}"]);
    wait::until("the other operator to be the only one", || match left() {
        now if now == "1 1\n" => Ok(()),
        now => Err(now),
    });
    other.ok(&["operator", "renew"]);
    wait::until("nobody to need the former CA", || match left() {
        now if now == "1 0\n" => Ok(()),
        now => Err(now),
    });
    // While Bob is an operator, the next replacement of the CA waits for Bob's certificate.
    machine.ok(["operator", "rm", "bob"]);
    assert_eq!(ann.ok(&["cluster", "ca", "--rotate", "--wait"]), "root CA 2\n");
}

#[test]
#[ignore = "needs root"]
fn a_renewal_extends_a_certificate() {
    let machine = Cluster::start();
    let ann = RemoteOperator::new(&machine, "ann", &["--role", "auditor"], None);
    let ends = || ann.ok(&["context", "inspect", "-f", "{{.ExpiresAt}}"]);
    let before = ends();
    wait::until("a later end", || {
        let said = ann.ok(&["operator", "renew"]);
        assert!(said.starts_with("shop: expires in "), "{said}");
        match ends() {
            now if now > before => Ok(()),
            now => Err(now),
        }
    });
    let listed = machine.ok(["operator", "inspect", "-f", "{{.ExpiresAt}}", "ann"]);
    assert_eq!(listed, ends());
    ann.ok(&["secret", "ls"]);
}

#[test]
#[ignore = "needs root"]
fn access_ends_at_its_expiry_until_an_admin_without_one_moves_it() {
    let cluster = Cluster::start();
    let ann = RemoteOperator::new(&cluster, "ann", &["--role", "admin", "--expiry", "3d"], None);
    let out = cluster.test_env().dir().join("bob").display().to_string();
    let create = ["operator", "create", "bob", "--role", "auditor", "--out", &out];
    for outlasting in [
        &create[..],
        &[&create[..], &["--expiry", "4d"]].concat(),
        &["operator", "update", "ann", "--expiry", "1d"],
        &["cluster", "join-token", "node", "--expiry", "never"],
    ] {
        ann.refused(outlasting, "your own access ends on 20");
    }
    ann.ok(&[&create[..], &["--expiry", "2d"]].concat());
    ann.ok(&["operator", "renew"]);

    cluster.ok(["operator", "update", "ann", "--expiry", "1s"]);
    wait::until("the end", || match ann.keyhole(&["secret", "ls"], b"").code {
        0 => Err("it still has access".to_owned()),
        _ => Ok(()),
    });
    ann.refused(&["secret", "ls"], "has ended on 20");
    ann.refused(&["operator", "renew"], "has ended on 20");
    assert!(cluster.ok(["status"]).contains("keyhole operator update --expiry 30d ann"));
    cluster.ok(["operator", "update", "ann", "--expiry", "never"]);
    ann.ok(&["secret", "ls"]);
}

#[test]
#[ignore = "needs root"]
fn a_scope_of_services_needs_one_of_secrets_if_the_role_can_grant() {
    let cluster = Cluster::start();
    let out = cluster.test_env().dir().join("key").display().to_string();
    for role in ["writer", "admin"] {
        let create = ["operator", "create", "ci", "--role", role, "--services=web*", "--out", &out];
        assert!(cluster.refused(create).contains("--secrets '*'"));
    }
    RemoteOperator::new(&cluster, "ci", &["--role=writer", "--services=web*", "--secrets=*"], None);
    RemoteOperator::new(&cluster, "watch", &["--role=auditor", "--services=web*"], None);
}

#[test]
#[ignore = "needs root"]
fn a_rollback_and_a_pin_expose_a_version_to_their_operator() {
    let machine = keyhole_tests::Machine::start();
    let _task = machine.web("one");
    let cluster = &machine.cluster;
    for (name, command, cause) in [
        ("ann", "secret rollback --to 1 pw", "rolled it back"),
        (
            "bob",
            "service update web --secret-add source=pw,target=old,version=1",
            "changed the service",
        ),
    ] {
        machine.rotate("pw", name);
        let operator = RemoteOperator::new(cluster, name, &["--role=writer"], None);
        operator.ok(&Vec::from_iter(command.split(' ')));
        let rows = cluster.ok([
            "audit",
            "exposed",
            "--operator",
            name,
            "--format",
            "{{.Because}} {{.Versions}}",
        ]);
        assert!(rows.starts_with(&format!("{cause} 1")), "{rows}");
    }
}
