//! Services of the previous release that have no constraint go through the upgrade (guarantee G3).

use std::env;
use std::path::PathBuf;

use super::host::Host;
use super::site::{Release, Site};

/// Leaves `/run/lost` if a read ever fails.
const READER: &str = "cat /run/secrets/pw >/run/served || exit; \
    while sleep 0.01; do cat /run/secrets/pw >/dev/null || touch /run/lost; done";
const PROJECT: &str = "services:
  app: {image: busybox, command: sh /reader, network_mode: none, restart: always, stop_signal: KILL, secrets: [pw]}
secrets: {pw: {external: true}}
";
const HAS_FILES: &str = "grep horse /run/served && ! test -e /run/lost";

fn start_unit(host: &Host, service: &str) {
    host.write("/reader", READER);
    host.write(
        &format!("/etc/systemd/system/{service}.service"),
        &format!(
            "[Service]\nLoadCredential={service}:/run/keyhole/credentials.sock\nExecStart=sh /reader\n\
             Restart=always\nRestartSec=2s\n[Install]\nWantedBy=multi-user.target\n"
        ),
    );
    host.ok(&format!("systemctl enable {service} && systemctl start --no-block {service}"));
}

/// Returns what the join has printed.
fn join(manager: &Host, host: &Host, options: &str) -> String {
    let token = manager.ok(&format!("keyhole cluster join-token -q node {options}"));
    host.ok_with(&format!("keyhole cluster join {}:7070", manager.address), &token)
}

fn start_engine(host: &Host) {
    host.write("/home/reader/image/reader", READER);
    host.ok("mkdir -p image/{bin,run} && for name in sh cat sleep touch grep test; do ln -s ls image/bin/$name; done; engine");
}

fn join_swarm(manager: &Host, host: &Host) {
    start_engine(host);
    let token = manager.ok("docker swarm join-token -q worker");
    host.ok(&format!("docker swarm join --token {token} {}:2377", manager.address));
}

fn wait_for_container(host: &Host, name: &str) {
    host.until(&format!("docker exec $(docker ps -qf name={name}) sh -c '{HAS_FILES}'"));
}

fn move_swarm_task(manager: &Host, to: &Host) {
    manager.ok(&format!(
        "docker node update --availability active {name} && \
         docker node ls --format '{{{{.Hostname}}}}' | grep -vx {name} | xargs -n 1 docker node update --availability drain",
        name = to.name
    ));
}

#[test]
#[ignore = "needs root, and the packages from scripts/soak"]
fn the_upgrade_keeps_open_services_on_their_machines_and_off_later_ones() {
    let packages = env::var_os("KEYHOLE_YEAR").expect("scripts/soak year sets it");
    let site = Site::new(&PathBuf::from(packages));
    let hosts = ["manager", "web", "standby", "group"]
        .map(|role| site.create_host(role, Release::Previous));
    let [manager, web, standby, group] = &hosts;
    manager.ok(&format!("keyhole cluster init --advertise {}:7070 && secret pw", manager.address));
    join(manager, web, "");
    join(manager, standby, "");
    join(manager, group, "--remove-after 1h");
    let group_token = manager.ok("keyhole cluster join-token -q node --remove-after 1h");
    let plain_token = manager.ok("keyhole cluster join-token -q node");
    manager
        .ok("keyhole service create unit --secret pw && keyhole service create pool --secret pw");
    start_unit(web, "unit");
    start_unit(group, "pool");

    start_engine(manager);
    manager.ok(&format!("docker swarm init --advertise-addr {}", manager.address));
    join_swarm(manager, web);
    join_swarm(manager, standby);
    move_swarm_task(manager, web);
    manager.ok("keyhole docker service create -d --name swarm --network host --no-resolve-image \
        --stop-signal KILL --secret pw busybox sh /reader");
    manager.write("/srv/project/compose.yaml", PROJECT);
    manager.ok("cd /srv/project && keyhole docker compose up -d");
    let check_files = || {
        web.until(HAS_FILES);
        group.until(HAS_FILES);
        wait_for_container(web, "swarm");
        wait_for_container(manager, "project");
    };
    check_files();

    hosts.iter().for_each(|host| site.install(host, Release::Current));
    assert_eq!(manager.ok("stat -c '%a %G' /etc/default/keyhole"), "640 keyhole-manager");
    check_files();
    manager.ok("keyhole cluster update --level 7");
    manager.ok("printf 'horse two' | keyhole secret rotate --wait=read pw -");
    check_files();
    manager
        .ok(&format!("keyhole status --format json | grep 'never run it: [^;]*{}'", standby.name));
    for host in &hosts {
        host.shut_down();
        host.power_on(Some(&site.laptop));
    }
    check_files();

    start_unit(standby, "unit");
    standby.until(HAS_FILES);
    move_swarm_task(manager, standby);
    wait_for_container(standby, "swarm");

    let later = site.create_host("later", Release::Current);
    let join_command = format!("keyhole cluster join {}:7070", manager.address);
    let refused = later.run_with(&join_command, &plain_token).stdout;
    assert!(refused.contains("keyhole cluster join-token -q node"), "{refused}");
    join_swarm(manager, &later);
    assert!(later.ok_with(&join_command, &group_token).contains("keyhole docker admit"));
    later.ok("keyhole run --service pool -- grep horse /run/secrets/pw");
    for service in ["unit", "swarm", "project_app"] {
        let refused = later.run(&format!("keyhole run --service {service} -- true"));
        assert!(
            refused.code != 0 && refused.stdout.contains("to admit this machine"),
            "{refused:?}"
        );
    }
    manager.ok("keyhole docker admit");
    move_swarm_task(manager, &later);
    wait_for_container(&later, "swarm");
    assert_eq!(site.faults(), [""; 0]);
}
