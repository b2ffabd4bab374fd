//! Compose's commands meet a rollout (guarantee G38).

use std::time::Duration;

use keyhole_tests::{Cluster, in_task_directories, wait};

use super::compose::ComposeProject;

/// The server exits unless the external secret matches the file `accepted`. It ignores SIGTERM.
fn project(stop_grace_period: &str) -> ComposeProject {
    let shop = ComposeProject::new(Cluster::start());
    shop.machine.cluster.ok_with(["secret", "create", "pw", "-"], b"good");
    let services = format!(
        "services:
          web:
            image: bb
            command: [sh, -c, 'grep -f /shop/accepted /run/secrets/pw && exec sleep 1000']
            volumes: ['.:/shop:ro']
            healthcheck: {{test: 'true', interval: 1s}}
            network_mode: none
            stop_grace_period: {stop_grace_period}
            secrets: [pw]
            deploy: {{update_config: {{failure_action: rollback}}}}
            x-keyhole: {{on-rotate: restart}}"
    );
    shop.write("compose.yaml", &format!("{services}\nsecrets: {{pw: {{external: true}}}}"));
    shop.write("accepted", "good");
    shop.ok("up -d");
    await_log(&shop, "good");
    shop
}

fn await_log(shop: &ComposeProject, value: &str) {
    shop.machine.wait_until(value, || shop.ok("logs --tail 1").trim_end().ends_with(value));
}

#[test]
#[ignore = "needs root"]
fn a_value_that_fails_after_down_and_up_falls_back_and_arrives_with_an_attempt() {
    in_task_directories(|| {
        let shop = project("0s");
        let cluster = &shop.machine.cluster;
        shop.ok("down");
        cluster.ok_with(["secret", "rotate", "pw", "-"], b"early");
        shop.ok("up -d");
        await_log(&shop, "good");
        assert!(cluster.ok(["status"]).contains("FELL BACK"));

        shop.write("accepted", "early");
        wait::until_within(Duration::from_secs(180), "the attempt", || {
            let status = cluster.ok(["status"]);
            if status.contains("FELL BACK") { Err(status) } else { Ok(()) }
        });
        await_log(&shop, "early");
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_can_be_recreated_while_its_node_restarts_it() {
    in_task_directories(|| {
        let shop = project("5s");
        shop.machine.cluster.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"good2");
        shop.ok("up -d --force-recreate");
        await_log(&shop, "good2");
        assert_eq!(shop.ok("ps -aq").lines().count(), 1);
    });
}
