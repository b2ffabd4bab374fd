//! Power cuts of a machine with a manager, a node, Docker, Podman and units. After each boot, no application
//! ever reads an error or an empty directory, in whatever order things start, and however late the manager is.
//!
//! `KEYHOLE_SEED` repeats the random choices of a run. `KEYHOLE_SOAK` makes it 20 cuts, with a manager that is
//! up to three minutes late.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{SmallDisk, TestEnv, is_soak, wait};

use crate::cluster::linearizability::Rng;

/// Looks at its secrets with the commands `$1` and `$2`. Then it reads `$3` times, or for ever, and prints each
/// read that fails.
const APP: &str = r#"$1; $2; echo ready
n=0; while [ "$n" != "$3" ]; do
    x=; { read x; } < /run/secrets/pw && [ "$x" = one ] || echo "failed after $n: $x"
    n=$((n+1)); sleep 0.05
done"#;
const READ: &str = "'cat /run/secrets/pw'";
const LIST: &str = "'ls /run/secrets'";

/// The whole output of an application, which may look at its secrets in either order.
const EXPECTED_LOGS: [&str; 2] = ["one\npw\nready\n", "pw\none\nready\n"];

/// Names of units, their settings, and the arguments of [`APP`].
const UNITS: [(&str, &str, [&str; 3]); 4] = [
    ("simple", "", [READ, LIST, ""]),
    ("dynamic", "DynamicUser=yes", [LIST, READ, ""]),
    ("post", "ExecStartPost=/bin/true", [READ, LIST, ""]),
    ("oneshot", "Type=oneshot\nRemainAfterExit=yes", [LIST, READ, "20"]),
];

/// Names of containers, the start of the command, and the arguments of [`APP`].
const CONTAINERS: [(&str, &str, [&str; 2]); 3] = [
    ("docker1", "docker run -v web:/run/secrets:ro", [READ, LIST]),
    (
        "docker2",
        "docker run --mount type=volume,src=two,dst=/run/secrets,volume-driver=keyhole,volume-opt=service=web",
        [LIST, READ],
    ),
    ("podman", "podman run -v three:/run/secrets:ro,rslave", [READ, LIST]),
];

/// Registers the volume plugin, and creates the image `bb` and the volume `three`.
pub(crate) const PODMAN: &str = r#"
cat > /etc/containers/containers.conf <<END
[engine.volume_plugins]
keyhole = "/run/docker/plugins/keyhole.sock"
END
podman import /tmp/test/image.tar bb && podman volume create --driver keyhole --opt service=web three
"#;

/// Everything except the manager starts within so many milliseconds after the boot.
const START_WINDOW_MS: usize = 3_000;
/// A starting engine syncs its file system before it answers, which takes long on a busy disk.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs root"]
fn after_a_power_cut_every_application_has_its_secrets() {
    let cuts = if is_soak() { 20 } else { 1 };
    let seed = std::env::var("KEYHOLE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| u64::from(std::process::id()));
    println!("KEYHOLE_SEED={seed}");
    let mut choices = Rng(seed);
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 2048);
    let mut systemd = install(&test_env, &disk);
    let logs = systemd.dir().join("logs");
    wait_for_all(&systemd);
    for cut in 1..=cuts {
        sleep(Duration::from_millis(choices.below(3_000) as u64));
        systemd.cut_power();
        check_logs(&logs);
        std::fs::remove_dir_all(&logs).unwrap();
        std::fs::create_dir(&logs).unwrap();
        systemd = Systemd::boot_again(&test_env, &disk);
        // Some cuts come while everything still starts.
        let is_short = is_soak() && choices.below(4) == 0;
        let latest = if is_short { START_WINDOW_MS } else { 180_000 };
        let late = if is_soak() { choices.below(latest) } else { 5_000 };
        println!("cut {cut}: the manager is {late} ms late");
        start(&systemd, &mut choices, late);
        if !is_short {
            wait_for_all(&systemd);
        }
    }
    systemd.cut_power();
    check_logs(&logs);
}

/// The test above takes each complaint of an application for a fault of Keyhole. So the cut itself must cause none.
#[test]
#[ignore = "needs root"]
fn no_process_notices_a_power_cut() {
    // The kernel kills in the order of the pids, and the sleepers give the last process time to notice.
    let unit = "[Service]\nStandardOutput=append:/tmp/test/log\nStandardError=inherit\n\
        ExecStart=/bin/sh -c 'for n in $(seq 300); do sleep 600 & done; \
        (echo ready; while :; do (:); done); :'\n";
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("forks.service", unit)]);
    let log = systemd.dir().join("log");
    systemd.ok("systemctl start forks");
    systemd.wait_until("the forks", "grep ready /tmp/test/log");
    systemd.cut_power();
    assert_eq!(std::fs::read_to_string(log).unwrap(), "ready\n");
}

/// Starts everything for the first time.
fn install(test_env: &TestEnv, disk: &SmallDisk) -> Systemd {
    let mut units = Vec::new();
    for (name, settings, args) in UNITS {
        let text = format!(
            "[Service]\n{settings}\nLoadCredential=web:/run/keyhole/credentials.sock\n\
             ExecStart=/bin/sh /usr/bin/app {}\n\
             StandardOutput=append:/tmp/test/logs/{name}\nStandardError=inherit\n",
            args.join(" ")
        );
        units.push((format!("{name}.service"), text));
    }
    let units: Vec<_> = units.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
    let systemd = Systemd::boot_on(test_env, disk, &units);
    std::fs::create_dir(systemd.dir().join("logs")).unwrap();
    std::fs::write(systemd.dir().join("app"), APP).unwrap();
    // A unit with `DynamicUser=yes` has a `/tmp` of its own.
    systemd.ok("cp /tmp/test/app /usr/bin");
    systemd.start_manager("one\\n");
    systemd.ok("systemctl enable --now keyhole-credentials.socket keyhole-plugin.socket");
    systemd.ok("systemctl start keyhole-node");
    systemd.start_docker();
    // The test chooses when it starts after a boot.
    systemd.ok("systemctl disable docker docker.socket");
    systemd.ok(PODMAN);
    for (name, _, _) in UNITS {
        systemd.ok(&format!("systemctl start --no-block {name}"));
    }
    systemd.ok("docker volume create -d keyhole web");
    for (name, run, args) in CONTAINERS {
        systemd.ok(&format!(
            "{run} -d --name {name} --restart=always --network=none -v /tmp/test:/test bb \
             sh -c 'exec >>/test/logs/{name} 2>&1; . /test/app' app {}",
            args.join(" ")
        ));
    }
    systemd
}

/// Starts everything after a boot, in any order. The manager is so many milliseconds late.
fn start(systemd: &Systemd, choices: &mut Rng, late: usize) {
    let mut starts = vec![(late, "keyhole-manager")];
    let others = ["keyhole-node", "docker", "podman-restart"];
    for unit in others.into_iter().chain(UNITS.map(|unit| unit.0)) {
        starts.push((choices.below(START_WINDOW_MS), unit));
    }
    starts.sort_unstable();
    println!("{starts:?}");
    let begun = Instant::now();
    for (at, unit) in starts {
        while begun.elapsed().as_millis() < at as u128 {
            check_answers(systemd);
        }
        systemd.ok(&format!("timeout 10 systemctl start --no-block {unit}"));
    }
}

/// systemd and the engines answer at any time, if only that they are not ready. Nothing else is started
/// meanwhile, so an engine that waited for the manager would never answer.
fn check_answers(systemd: &Systemd) {
    for command in ["systemctl list-units", "docker ps", "podman ps"] {
        let started = Instant::now();
        let output = systemd.run(&format!("timeout {} {command}", HANG_TIMEOUT.as_secs()));
        assert_ne!(output.code, 124, "{command} hangs");
        wait::assert_time_in_soak(command, started.elapsed(), Duration::from_secs(10));
    }
    sleep(Duration::from_millis(100));
}

/// The manager is there, so all applications come up by themselves.
fn wait_for_all(systemd: &Systemd) {
    let logs = systemd.dir().join("logs");
    let all = catch_unwind(AssertUnwindSafe(|| {
        wait::until_started("all applications", || {
            check_answers(systemd);
            let names = UNITS
                .iter()
                .map(|unit| unit.0)
                .chain(CONTAINERS.iter().map(|container| container.0));
            let has_started = |name: &&str| {
                let log = std::fs::read_to_string(logs.join(name)).unwrap_or_default();
                log.contains("ready")
            };
            match names.filter(|name| !has_started(name)).collect::<Vec<_>>() {
                missing if missing.is_empty() => Ok(()),
                missing => Err(format!("{missing:?}")),
            }
        });
        check_logs(&logs);
    }));
    if let Err(failure) = all {
        let state = systemd.run(
            "set +e; keyhole task ls; docker ps -a; podman ps -a; systemctl list-jobs; \
             systemctl list-units --failed; journalctl -b -n 200",
        );
        println!("{}{}", state.stdout, state.stderr);
        resume_unwind(failure);
    }
}

/// No application has ever seen anything but its secret. A power cut may have ended it at any time.
fn check_logs(logs: &Path) {
    for entry in std::fs::read_dir(logs).unwrap() {
        let path = entry.unwrap().path();
        let log = std::fs::read_to_string(&path).unwrap();
        assert!(
            EXPECTED_LOGS.iter().any(|expected| expected.starts_with(&log)),
            "{}: {log}",
            path.display()
        );
    }
}
