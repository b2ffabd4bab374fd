//! Machines come and go without an admin (guarantee G41). The scene `machines/autoscaling`
//! takes a whole group through that, with cloud-init and a database.

use keyhole_tests::manual::Machines;
use keyhole_tests::{Cluster, Node, NodeOptions, wait};
use rustix::process::Signal;

/// Runs lines of the form `HOST# COMMAND`, with the functions of the manual's scenes.
fn run(script: &str) {
    let mut machines = Machines::default();
    for line in script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (host, command) = line.split_once("# ").unwrap();
        let output = machines.run(host, command);
        assert_eq!(output.code, 0, "{line}\n{}", output.stdout);
    }
}

fn named(hostname: &str) -> NodeOptions {
    NodeOptions { args: vec!["--hostname".into(), hostname.into()], ..Default::default() }
}

/// `terms` are the options of the token.
fn join_with_terms(cluster: &Cluster, hostname: &str, terms: &str) -> Node {
    let token = cluster.ok(format!("cluster join-token -q node {terms}").split(' '));
    let file = cluster.test_env().dir().join("token").display().to_string();
    std::fs::write(&file, token).unwrap();
    let mut options = named(hostname);
    options.args.extend([
        "--join".into(),
        cluster.address().to_string(),
        "--token-file".into(),
        file,
    ]);
    cluster.node_with(options)
}

fn wait_for_status(cluster: &Cluster, text: &str) {
    wait::until(text, || match cluster.ok(["status", "--format", "json"]) {
        status if status.contains(text) => Ok(()),
        status => Err(status),
    });
}

#[test]
#[ignore = "needs root"]
fn a_machine_joins_early_expires_returns_and_shuts_down() {
    run(&std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/fleet/life.txt"))
        .unwrap());
}

#[test]
#[ignore = "needs root"]
fn a_node_that_is_off_keeps_its_name_until_it_is_replaced() {
    let cluster = Cluster::start();
    let mut first = cluster.node_with(named("db"));
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.ok(["service", "create", "db", "--secret", "pw", "--constraint", "node.hostname==db"]);
    assert!(first.try_task("db", &[]).is_ok());

    first.stop(Signal::TERM);
    let mut second = cluster.node_with(named("DB"));
    assert!(second.supervisor().log().contains("and run: keyhole node replace"));
    wait_for_status(&cluster, "node_away");
    wait_for_status(&cluster, "keyhole node replace");
    assert!(second.try_task("db", &[]).is_err());
    cluster.ok(["node", "replace", "db", "DB"]);
    assert_eq!(second.task("db").text(second.path("pw")).as_deref(), Ok("v"));
}

#[test]
#[ignore = "needs root"]
fn status_reports_a_refused_clone() {
    let cluster = Cluster::start();
    let node = cluster.node();
    node.ok(["node", "status", "--wait"]);
    let copy = cluster.test_env().dir().join("copy");
    std::fs::create_dir(&copy).unwrap();
    std::fs::copy(node.data().join("identity"), copy.join("identity")).unwrap();
    let _clone = cluster.node_with(NodeOptions { data: Some(copy), ..Default::default() });
    wait_for_status(&cluster, "one of them is a clone");
}

#[test]
#[ignore = "needs root"]
fn a_replaced_group_token_is_reported_until_it_is_printed_again() {
    let cluster = Cluster::start();
    let print = "cluster join-token -q node --label role=web --remove-after 90m";
    let status = || cluster.ok(["status", "--format", "json"]);
    cluster.ok("cluster join-token -q node --label role=db --expiry 1h".split(' '));
    let second = cluster.join();
    cluster.ok(["manager", "ls", "--wait", "2"]);
    let removal = format!("manager rm {}", second.address());
    for change in
        ["cluster ca --rotate", "cluster rotate-keys", "cluster join-token --rotate node", &removal]
    {
        cluster.ok(print.split(' '));
        assert!(!status().contains("stale_token"), "{change}");
        let output = cluster.keyhole(change.split(' '));
        assert!(output.stderr.contains("update your machine templates"), "{output:?}");
        wait_for_status(&cluster, print);
    }
}

#[test]
#[ignore = "needs root"]
fn useless_terms_are_refused() {
    let cluster = Cluster::start();
    for (options, said) in [
        ("manager --label a=b", "only for the tokens of nodes"),
        ("node --label a", "needs a value"),
        ("node --remove-after 1ms", "at least a second"),
        (&format!("node --label a={}", "b".repeat(400)), "400 bytes"),
    ] {
        let error = cluster.refused(format!("cluster join-token {options}").split(' '));
        assert!(error.contains(said), "{error}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_node_with_a_labelled_token_replaces_one_that_was_admitted_by_its_name() {
    let cluster = Cluster::start();
    let mut old = cluster.node_with(named("old"));
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    for (service, constraints) in [
        ("named", "--constraint=node.hostname==old"),
        ("listed", "--constraint=node.hostname in old,other"),
        ("quoted", "--constraint=node.hostname in old,it's;--constraint=node.labels.role==app"),
    ] {
        cluster.ok(["service", "create", "--any-node", service, "--secret=pw"]
            .into_iter()
            .chain(constraints.split(';')));
    }
    let _task = old.task("named");
    old.stop(Signal::KILL);
    let new = join_with_terms(&cluster, "new", "--label role=app");
    wait_for_status(&cluster, "node_away");

    let replaced = cluster.keyhole("node replace --update-constraints old new".split(' '));
    assert_eq!(replaced.code, 0, "{replaced:?}");
    for service in ["named", "quoted"] {
        assert_eq!(new.task(service).text(new.path("pw")).as_deref(), Ok("v"));
    }
    let warnings = Vec::from_iter(replaced.stderr.lines().filter(|line| line.contains("warning")));
    assert!(warnings.iter().all(|line| line.contains("service listed")), "{warnings:?}");
    // The second warning is that of the update.
    assert!(warnings.len() == 2 && warnings[0].contains("gets nothing"), "{warnings:?}");
}

#[test]
#[ignore = "needs root"]
fn a_name_means_the_member_and_its_expired_namesakes_are_named() {
    let cluster = Cluster::start();
    let expired = || cluster.ok("node ls -q -f status=expired".split(' '));
    join_with_terms(&cluster, "web", "--remove-after 1s").stop(Signal::KILL);
    let old = wait::until("the expiry", || {
        Some(expired()).filter(|id| !id.is_empty()).ok_or_else(String::new)
    });
    assert_eq!(cluster.ok(["node", "ps", "-q", old.trim()]), "");
    let _member = cluster.node_with(named("web"));
    assert_ne!(cluster.ok("node inspect -f {{.ID}} web".split(' ')), old);

    let removal = cluster.keyhole("node rm --force web".split(' '));
    assert!(removal.code == 0 && removal.stderr.contains(&format!("node rm {old}")), "{removal:?}");
    assert_eq!(expired(), old);

    let _new = cluster.node_with(named("new"));
    cluster.ok("node replace web new".split(' '));
    assert_eq!(expired(), "");
}
