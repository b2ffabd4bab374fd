//! Which machines get a service's secrets by default (guarantee G3).

use keyhole_tests::{Cluster, NodeOptions, wait};
use rustix::process::Signal;

fn named(hostname: &str) -> NodeOptions {
    NodeOptions { args: vec!["--hostname".into(), hostname.into()], ..Default::default() }
}

#[test]
#[ignore = "needs root"]
fn a_later_machine_gets_a_service_only_after_the_command_that_its_refusal_names() {
    let cluster = Cluster::start();
    let first = cluster.node_with(named("first"));
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    let created = cluster.keyhole(["service", "create", "web", "--secret", "pw"]);
    assert!(created.stderr.contains("node.hostname==first"), "{created:?}");
    assert!(first.try_task("web", &[]).is_ok());

    let second = cluster.node_with(named("second"));
    for open in ["service create api", "service update web --constraint-rm node.hostname==first"] {
        let refusal = cluster.refused(open.split(' '));
        assert!(["--constraint", "--pods", "--any-node"].iter().all(|way| refusal.contains(way)));
    }
    let admit = "service update --node-add second web";
    let refused = second.try_task("web", &[]).unwrap_err();
    assert!(refused.stderr.contains(admit), "{refused:?}");
    wait::until("the advice", || match cluster.ok(["status", "--format", "json"]) {
        status if status.contains(admit) => Ok(()),
        status => Err(status),
    });
    cluster.ok(admit.split(' '));
    assert_eq!(second.task("web").text(second.path("pw")).as_deref(), Ok("v"));
    assert!(first.try_task("web", &[]).is_ok());
}

#[test]
#[ignore = "needs root"]
fn a_token_expires_unless_it_is_unlimited_on_purpose() {
    let mut cluster = Cluster::start();
    let [plain, unlimited] = ["", " --expiry never"].map(|options| {
        let file = cluster.test_env().dir().join(format!("token{}", options.len()));
        let token = cluster.ok(format!("cluster join-token -q node{options}").split(' '));
        std::fs::write(&file, token).unwrap();
        file.display().to_string()
    });
    cluster.stop(Signal::TERM);
    cluster.set_days(2);
    cluster.resume();
    cluster.ok(["cluster", "status", "--wait"]);

    let address = cluster.address().to_string();
    let args = ["--join", &address, "--token-file", &unlimited].map(str::to_owned).into();
    let mut node = cluster.node_with(NodeOptions { args, days: 2, ..Default::default() });
    node.stop(Signal::TERM);
    std::fs::remove_dir_all(node.data()).unwrap();
    std::fs::rename(plain, &unlimited).unwrap();
    let refused = keyhole_tests::run(node.start_command(), b"");
    assert!(refused.stderr.contains("has expired; print a new one"), "{refused:?}");
}
