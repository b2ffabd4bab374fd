//! The packages, in new installations of Debian with a real systemd and Docker. `scripts/soak package`
//! makes them, and names in `KEYHOLE_PACKAGES` a directory with the package, the sources and programs of
//! the releases, and the files of each distribution.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use keyhole_tests::engine::{READER, busybox, reads};
use keyhole_tests::systemd::Systemd;
use keyhole_tests::transcript::blocks;
use keyhole_tests::{SmallDisk, TestEnv};

/// Docker's own unit, without the parts that need the machine's kernel for itself.
const DAEMON: &str = r#"{"bridge": "none", "iptables": false, "ip6tables": false, "ip-forward": false,
"data-root": "/tmp/test/docker", "exec-opts": ["native.cgroupdriver=cgroupfs"]}"#;
const NEXT: &str = "9.9.9";
const FIND_ID: &str = "keyhole cluster status --wait --format '{{.ID}}'";

fn dir() -> PathBuf {
    std::env::var_os("KEYHOLE_PACKAGES").expect("scripts/soak package sets it").into()
}

fn package() -> PathBuf {
    let mut files = std::fs::read_dir(dir()).expect("it is there").flatten();
    files
        .find_map(|file| {
            Some(file.path()).filter(|path| path.extension().is_some_and(|end| end == "deb"))
        })
        .expect("it was made")
}

/// Creates a package of the same program with a higher version.
fn next_package(to: &Path) {
    let script = format!(
        "set -e; dpkg-deb -R \"$0\" next; rm -f next/DEBIAN/md5sums\n\
         sed -i 's/^Version: .*/Version: {NEXT}/' next/DEBIAN/control\n\
         sed -i 's/{}/{NEXT}/g' next/usr/bin/keyhole; dpkg-deb -Znone -b next next.deb",
        regex::escape(env!("CARGO_PKG_VERSION"))
    );
    let made = Command::new("sh").args(["-c", &script]).arg(package()).current_dir(to).status();
    assert!(made.expect("sh is there").success());
}

/// Boots a distribution. The machine has one network, and other machines would be there.
fn boot(test_env: &TestEnv, disk: &SmallDisk, distribution: &str) -> Systemd {
    let machine = Systemd::boot_distribution(test_env, disk, &dir().join(distribution));
    machine.ok("ip link add eth0 type veth peer name other && ip link set other up && ip addr add 10.0.0.1/24 dev eth0");
    machine.ok("ip link set eth0 up && ip route add default dev eth0");
    machine
}

/// Before 0.6, a node refuses a systemd that has namespaces of its own.
fn allow_old_node(machine: &Systemd) {
    machine.ok("mkdir -p /etc/systemd/system/keyhole-node.service.d");
    machine.ok("printf '[Service]\\nEnvironment=KEYHOLE_NODE_RUN_OWN_NAMESPACES=1\\n' > /etc/systemd/system/keyhole-node.service.d/test.conf");
}

fn prepare_docker(machine: &Systemd) {
    busybox(&machine.dir().join("image"), &[]);
    std::fs::write(machine.dir().join("daemon.json"), DAEMON).unwrap();
    std::fs::write(machine.dir().join("reader"), READER).unwrap();
    machine.ok("mkdir -p /etc/docker && cp /tmp/test/daemon.json /etc/docker");
}

/// The machine reaches no registry, so Debian's busybox stands for the image of that name.
fn provide_image(machine: &Systemd) {
    machine.wait_for_docker();
    machine.ok("docker import /tmp/test/image.tar busybox");
}

/// Starts a container that reads the secret `pw` continuously.
fn start_reader(machine: &Systemd) {
    machine.ok("docker run -d --name reader --mount type=volume,src=pw,dst=/run/secrets,volume-driver=keyhole,readonly \
                -v /tmp/test/reader:/reader busybox sh /reader");
}

#[track_caller]
fn stop_reader(machine: &Systemd) {
    machine.ok("docker stop reader");
    assert!(reads(&machine.ok("docker logs reader 2>&1")) > 100);
}

fn first_use(distribution: &str) {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 2048);
    let machine = boot(&test_env, &disk, distribution);
    machine.ok("! test -e /usr/sbin/dockerd");
    prepare_docker(&machine);
    std::fs::copy(package(), machine.dir().join(package().file_name().unwrap())).unwrap();
    next_package(machine.dir());

    let page = include_str!("../../../docs/start/install.md");
    let lines =
        blocks(page).into_iter().find(|block| block.text.starts_with("apt update")).unwrap();
    let began = Instant::now();
    let mut said = String::new();
    for line in lines.text.lines() {
        if line.starts_with("docker run") {
            provide_image(&machine);
        }
        said = machine.ok(&format!("cd /tmp/test && {line}"));
    }
    let took = began.elapsed();
    println!("{distribution}: from the package to a secret in a container in {took:?}");
    assert_eq!(said, "correct horse");
    assert!(took < Duration::from_secs(300));

    machine.ok(
        "printf 'one\\n' | keyhole secret create pw - && keyhole service create pw --secret pw",
    );
    start_reader(&machine);
    machine.ok("cd /tmp/test && apt install ./next.deb");
    assert_eq!(machine.ok("keyhole --version"), format!("keyhole {NEXT}\n"));
    for unit in ["keyhole-manager", "keyhole-node"] {
        let program = format!("readlink /proc/$(systemctl show -P MainPID {unit})/exe");
        assert_eq!(machine.ok(&program), "/usr/bin/keyhole\n", "{unit} runs the new program");
    }
    stop_reader(&machine);

    let cluster = machine.ok(FIND_ID);
    machine.power_off();
    let machine = boot(&test_env, &disk, distribution);
    assert_eq!(machine.ok(FIND_ID), cluster);
    machine.wait_for_docker();
    let run = lines.text.lines().last().unwrap();
    assert_eq!(machine.ok(run), "correct horse");

    machine.ok("apt-get remove -y keyhole");
    assert_eq!(
        machine
            .run("set +e; pgrep -x keyhole; findmnt /run/secrets; ls /run/docker/plugins/keyhole.sock")
            .stdout,
        ""
    );
    machine.ok("ls /var/lib/keyhole/node && apt-get purge -y keyhole");
    assert_eq!(machine.ok("ls /var/lib/keyhole"), "manager\n");
    let left = machine.run("ls /etc/default/keyhole /usr/bin/keyhole").stdout;
    assert_eq!(left, "/etc/default/keyhole\n", "it says how the manager's data is opened");
}

#[test]
#[ignore = "scripts/soak package makes the packages"]
fn the_quickstart_works_on_debian_12() {
    first_use("bookworm");
}

#[test]
#[ignore = "scripts/soak package makes the packages"]
fn the_quickstart_works_on_debian_13() {
    first_use("trixie");
}

#[test]
#[ignore = "scripts/soak package makes the packages"]
fn the_package_adopts_a_manual_installation() {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 2048);
    let machine = boot(&test_env, &disk, "bookworm");
    allow_old_node(&machine);
    prepare_docker(&machine);
    machine.ok("apt install -y docker.io");
    provide_image(&machine);
    let copy = |from: &str| {
        let copied = Command::new("cp").arg("-r").arg(dir().join(from)).arg(machine.dir()).status();
        assert!(copied.unwrap().success());
    };
    copy("aeb4bae");
    std::fs::copy(package(), machine.dir().join("keyhole.deb")).unwrap();

    // As the page INSTALL of that version says.
    machine.ok("cp /tmp/test/aeb4bae/keyhole /usr/bin && cp /tmp/test/aeb4bae/packaging/systemd/* /etc/systemd/system && systemctl daemon-reload");
    machine.ok("echo KEYHOLE_MANAGER_RUN_LISTEN=10.0.0.1:7070 >> /etc/default/keyhole");
    machine.ok("echo KEYHOLE_MANAGER_RUN_INIT=true >> /etc/default/keyhole");
    machine.ok("systemctl enable --now keyhole-manager && keyhole cluster status --wait");
    machine.ok("(umask 077; keyhole cluster join-token -q worker > /run/keyhole-token)");
    machine.ok("echo KEYHOLE_NODE_RUN_JOIN=10.0.0.1:7070 >> /etc/default/keyhole");
    machine.ok("echo KEYHOLE_NODE_RUN_TOKEN_FILE=/run/keyhole-token >> /etc/default/keyhole");
    machine.ok("systemctl enable --now keyhole-credentials.socket keyhole-node && keyhole node status --wait");
    machine.ok(
        "printf 'one\\n' | keyhole secret create pw - && keyhole service create pw --secret pw",
    );
    let cluster = machine.ok(FIND_ID);

    machine.ok("cd /tmp/test && apt install ./keyhole.deb");
    machine.ok("keyhole node status --wait");
    start_reader(&machine);
    assert_eq!(machine.ok("ls /etc/systemd/system | grep 'keyhole.*[et]$' | wc -l"), "0\n");
    for unit in ["keyhole-manager.service", "keyhole-node.service", "keyhole-plugin.socket"] {
        let state = machine
            .ok(&format!("systemctl show -P FragmentPath -P UnitFileState -P ActiveState {unit}"));
        assert_eq!(state, format!("active\n/lib/systemd/system/{unit}\nenabled\n"));
    }
    // The reader prints its count only when it stops. Its latest open may not have been counted yet.
    let opens = r#"grep -c '"event":"open"' /var/lib/keyhole/node/audit/opens.jsonl"#;
    machine.wait_until("100 reads", &format!("[ $({opens}) -gt 101 ]"));
    stop_reader(&machine);
    assert_eq!(machine.ok(FIND_ID), cluster);

    // At a later boot, the data disk is missing.
    machine.ok(
        "systemctl disable keyhole-manager && mv /var/lib/keyhole/manager /var/lib/keyhole/away",
    );
    machine.power_off();
    let machine = boot(&test_env, &disk, "bookworm");
    machine.ok("mkdir /var/lib/keyhole/manager && systemctl enable --now keyhole-manager");
    machine.wait_until("some attempts", "[ $(systemctl show -P NRestarts keyhole-manager) -ge 6 ]");
    assert_eq!(machine.ok("ls -A /var/lib/keyhole/manager"), "");
    machine
        .ok("rmdir /var/lib/keyhole/manager && mv /var/lib/keyhole/away /var/lib/keyhole/manager");
    assert_eq!(machine.ok(FIND_ID), cluster);
}

/// Creates `VERSION.deb` in `to`, with the program, the units and the scripts of a released commit.
fn released_package(commit: &str, version: &str, to: &Path) {
    let script = r#"set -e; mkdir -p "$2/DEBIAN"; install -D "$0/keyhole" "$2/usr/bin/keyhole"
        install -D -m 644 -t "$2/usr/lib/systemd/system" "$0"/packaging/systemd/*
        users=$0/packaging/sysusers.conf
        [ ! -e "$users" ] || install -D -m 644 "$users" "$2/usr/lib/sysusers.d/keyhole.conf"
        install "$0"/packaging/scripts/* "$2/DEBIAN"
        dpkg-deb -f "$1" | sed "s/^Version: .*/Version: $2/" > "$2/DEBIAN/control"
        dpkg-deb -Znone -b "$2" "$2.deb""#;
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(dir().join(commit)).arg(package()).arg(version);
    assert!(command.current_dir(to).status().expect("sh is there").success());
}

#[test]
#[ignore = "scripts/soak package makes the packages"]
fn an_upgrade_gives_the_manager_its_own_user_and_no_read_fails() {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 2048);
    let machine = boot(&test_env, &disk, "bookworm");
    allow_old_node(&machine);
    prepare_docker(&machine);
    released_package("1c621bf", "0.2.0", machine.dir());
    std::fs::copy(package(), machine.dir().join("keyhole.deb")).unwrap();
    machine.ok("cd /tmp/test && apt install -y docker.io ./0.2.0.deb");
    provide_image(&machine);
    machine.ok("mkdir -m 700 /mnt/key && echo KEYHOLE_MANAGER_RUN_KEK_FILE=/mnt/key/kek >> /etc/default/keyhole");
    machine.ok("keyhole cluster init");
    machine.ok(
        "printf 'one\\n' | keyhole secret create pw - && keyhole service create pw --secret pw",
    );
    start_reader(&machine);
    let cluster = machine.ok(FIND_ID);
    let user = "ps -o user:20= -p $(systemctl show -P MainPID keyhole-manager)";
    assert_eq!(machine.ok(user), "root\n");

    machine.ok("cd /tmp/test && apt install ./keyhole.deb");
    assert_eq!(machine.ok(FIND_ID), cluster);
    assert_eq!(machine.ok(user), "keyhole-manager\n");
    machine.ok("keyhole cluster rotate-store-keys --wait && test -x /usr/lib/keyhole/unlock/tpm");
    stop_reader(&machine);

    machine.power_off();
    let machine = boot(&test_env, &disk, "bookworm");
    assert_eq!(machine.ok(FIND_ID), cluster);
    assert_eq!(machine.ok(user), "keyhole-manager\n");
}

#[test]
#[ignore = "scripts/soak package makes the packages"]
fn no_read_fails_in_an_upgrade_from_the_previous_release_or_on_the_way_back() {
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 2048);
    let machine = boot(&test_env, &disk, "trixie");
    prepare_docker(&machine);
    let previous = "0.7.0";
    let current = env!("CARGO_PKG_VERSION");
    released_package("cdcaef32", previous, machine.dir());
    std::fs::copy(package(), machine.dir().join(format!("{current}.deb"))).unwrap();
    machine.ok(&format!("apt install -y docker.io /tmp/test/{previous}.deb"));
    provide_image(&machine);
    machine.ok("keyhole cluster init");
    machine.ok(
        "printf 'one\\n' | keyhole secret create pw - && keyhole service create pw --secret pw",
    );
    start_reader(&machine);
    let cluster = machine.ok(FIND_ID);

    for version in [current, previous, current] {
        machine.ok(&format!("apt install -y --allow-downgrades /tmp/test/{version}.deb"));
        assert_eq!(machine.ok(FIND_ID), cluster);
        for unit in ["keyhole-manager", "keyhole-node"] {
            let running = format!("/proc/$(systemctl show -P MainPID {unit})/exe --version");
            assert_eq!(machine.ok(&running), format!("keyhole {version}\n"), "{unit}");
        }
        machine.ok("keyhole node status --wait");
    }
    machine.ok("keyhole cluster update --level 7");
    stop_reader(&machine);
}
