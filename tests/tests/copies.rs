//! Somebody has copied a node's data folder to another machine, for example with a cloned VM. The copy
//! takes nothing from the node.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_tests::{Cluster, Ground, NodeOptions, wait};
use rustix::process::Signal;

/// The life of a certificate in this test.
const LIFE: Duration = Duration::from_secs(10);

/// The node changes its manager and renews its certificate twice, while the copy tries to connect to
/// each of the three managers.
#[test]
fn a_copy_of_a_node_takes_nothing_from_its_tasks() {
    let first = Cluster::start_with(Arc::new(Ground::new()), &["--cert-expiry", "10s"]);
    let mut managers = vec![first];
    managers.extend([managers[0].join(), managers[0].join()]);
    managers[0].ok_with(["secret", "create", "pw", "-"], b"v");
    managers[0].ok(["service", "create", "web", "--secret", "pw"]);
    let node = managers[0].node();
    let task = node.task("web");
    let connected = || node.ok(["node", "status", "--format", "{{.Manager}}"]).trim().to_owned();
    let before = connected();

    let data = managers[0].ground().folder().join("copy");
    assert!(Command::new("cp").arg("-a").arg(node.data()).arg(&data).status().unwrap().success());
    // Another machine does not have the cgroups of these tasks.
    std::fs::remove_dir_all(data.join("tasks")).unwrap();
    let copy = managers[0].node_with(NodeOptions { data: Some(data), ..NodeOptions::default() });
    let trouble = || copy.ok(["node", "status", "--format", "{{.Trouble}}"]);
    let refused = |why: &str| why.contains("another process with the identity of this node");
    let asked = |manager: &Cluster| {
        wait::until("the copy to be refused", || match trouble() {
            why if refused(&why) && why.starts_with(&manager.address().to_string()) => Ok(()),
            why => Err(why),
        });
    };
    managers.iter().for_each(asked);

    let start = Instant::now();
    let mut reads = 0;
    let mut moved = false;
    while start.elapsed() < 2 * LIFE {
        assert_eq!(task.text(node.path("pw")).as_deref(), Ok("v"), "after {:?}", start.elapsed());
        reads += 1;
        if !moved && start.elapsed() > LIFE / 2 {
            let at = managers.iter().position(|it| it.address().to_string() == before).unwrap();
            managers[at].restart(Signal::KILL);
            moved = true;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(reads > 200 && refused(&trouble()), "{reads} reads; {}", trouble());
    assert!(!connected().is_empty());
    let new = node.task("web");
    assert_eq!(new.text(node.path("pw")).as_deref(), Ok("v"));
}
