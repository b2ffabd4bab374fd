//! If a node has thousands of secrets, a change of one secret must still send only a few bytes. The
//! node has 3,000 secrets, or 10,000 with `KEYHOLE_SOAK`.

use std::sync::Arc;
use std::time::Duration;

use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, Probe, Relay, TestEnv, is_soak, wait};

/// The most grants that one service may have.
const GRANTS: usize = 1_000;
const CALLERS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(120);

fn secret(service: usize, number: usize) -> String {
    format!("s{service}-{number}")
}

/// Creates the secrets of a service with several callers, and then the service.
async fn create_service(operator: &Operator, service: usize) {
    let names: Vec<String> = (0..GRANTS).map(|number| secret(service, number)).collect();
    let callers = names.chunks(GRANTS / CALLERS + 1).map(<[String]>::to_vec).map(|names| {
        let operator = operator.clone();
        tokio::spawn(async move {
            for name in names {
                operator.create(&name, &[b'1'; 64]).await.expect("a new secret");
            }
        })
    });
    for caller in callers.collect::<Vec<_>>() {
        caller.await.expect("no panic");
    }
    let grants: Vec<_> = names.iter().map(|name| (name.clone(), format!("d/{name}"), 0)).collect();
    operator.service(&format!("service{service}"), &grants).await.expect("a new service");
}

/// A rotation sends one grant and one value, however many secrets the node has
/// (docs/ARCHITECTURE.md, "The path of a rotation", step 5).
#[test]
#[ignore = "needs root"]
fn a_rotation_among_thousands_of_secrets_sends_under_two_kilobytes() {
    let services = if is_soak() { 10 } else { 3 };
    let relay = Relay::default();
    let advertise = relay.address().to_string();
    let cluster = Cluster::start_with(Arc::new(TestEnv::new()), &["--advertise", &advertise]);
    relay.forward_to(cluster.address());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let operator = runtime.block_on(async {
        let operator = Operator::connect(cluster.socket()).await.expect("the manager answers");
        for service in 0..services {
            create_service(&operator, service).await;
        }
        operator
    });
    let node = cluster.node();
    let tasks: Vec<Probe> = (0..services)
        .map(|service| {
            let cgroup = node.test_env().cgroup().child(&format!("t{service}"));
            let probe = Probe::in_cgroup(node.test_env(), &cgroup);
            let name = format!("service{service}");
            let cgroup = cgroup.display().to_string();
            node.ok(["task", "add", "--wait", "60s", "--service", &name, "--cgroup", &cgroup]);
            probe
        })
        .collect();
    for (service, task) in tasks.iter().enumerate() {
        let listed = task.names(node.path("d")).expect("its directory");
        assert_eq!(listed.len(), GRANTS, "service{service}");
    }
    let all = relay.bytes();
    assert!(all > (services * GRANTS * 64) as u64, "they came through the tap: {all}");

    let name = secret(2, 700);
    let file = node.path(&format!("d/{name}"));
    for round in 2..=6_u8 {
        let before = relay.bytes();
        let value = vec![b'0' + round; 1024];
        runtime.block_on(async {
            let rotated = operator.rotate(&name, &value).await.expect("a rotation");
            let progress = operator.delivered(rotated.revision).await.expect("its delivery");
            assert_eq!((progress.delivered, progress.waiting.len()), (1, 0));
        });
        let moved = relay.bytes() - before;
        wait::until_within(TIMEOUT, "the new value in the task", || {
            let read = tasks[2].slurp(&file).map_err(|errno| format!("{errno:?}"))?;
            (read == value).ok_or_else(|| "an old one".to_owned())
        });
        println!("a rotation of 1 KiB among {} secrets moves {moved} bytes", services * GRANTS);
        assert!((1024..2048).contains(&moved), "{moved} bytes");
    }
}
