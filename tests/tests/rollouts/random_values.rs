//! Random good and bad values for three replicas on two nodes, observed by a client (guarantees
//! G38 and G40). `tests/kubernetes/rollout.py` does the same with pods.

use std::cell::Cell;
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, thread};

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{CommandOutput, SmallDisk, TestEnv, is_soak, wait};

use crate::cluster::linearizability::Rng;

/// The machine and the port of each replica. The third machine runs the client.
const REPLICAS: [(usize, u16); 3] = [(0, 8001), (0, 8002), (1, 8003)];
const MONITOR: Duration = Duration::from_secs(3);
const UNIT: &str = "[Service]
Type=notify
NotifyAccess=all
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/bin/sh /tmp/test/app %i
";
/// Prints when the service has fallen back, in Unix seconds.
const FALLBACK_TIME: &str = r#"keyhole status --format '{{range .Problems}}{{.Kind}}={{json .At}} {{end}}' |
    grep -oP 'fallback="\K[^"]+' | date -f - +%s | grep ."#;
pub(crate) const RECIPIENT: &str = "age1g68xt3369p22u8dn7zy9u00576v5y5chfsyr7zfzq6s8ly2daceqe84enx";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Platform {
    Systemd,
    Docker,
    /// The unit of the guide, with this `--on-rotate`.
    Gunicorn(&'static str),
}

impl Platform {
    fn unit(self) -> &'static str {
        if matches!(self, Self::Gunicorn(_)) { gunicorn_unit() } else { UNIT }
    }

    fn service_options(self) -> String {
        match self {
            // gunicorn reads the file whenever it replaces a worker.
            Self::Gunicorn(action) => format!("--secret pw --on-rotate {action}"),
            _ => format!(
                "--secret source=pw,window=20s --on-rotate restart --update-monitor {MONITOR:?}"
            ),
        }
    }

    fn bad_values(self) -> &'static [&'static str] {
        match self {
            // A signal runs no probe.
            Self::Gunicorn("signal:HUP") => &["raise", "exit"],
            Self::Gunicorn(_) => &["raise", "exit", "hang", "500"],
            _ => &["exit", "late", "hang"],
        }
    }

    fn success(self) -> &'static str {
        match self {
            Self::Systemd => "kept running for 3s",
            Self::Docker => "stayed healthy for 3s",
            Self::Gunicorn("restart") => "stayed healthy for 5s",
            Self::Gunicorn("reload") => "stayed healthy for 2s",
            Self::Gunicorn(_) => "kept running for 2s",
        }
    }
}

fn gunicorn_unit() -> &'static str {
    let guide = include_str!("../../../docs/rotate/rollouts.md");
    guide.split_once("web@.service\n").unwrap().1.split_once("```").unwrap().0
}

pub(crate) fn install_wsgi_app(machine: &Systemd) {
    fs::write(machine.dir().join("app.py"), include_str!("../../fixtures/rollout/wsgi.py"))
        .unwrap();
    machine.ok("install -D -t /srv/web /tmp/test/app.py");
}

/// Three machines, each with a manager. The first two have a node.
struct Site {
    platform: Platform,
    machines: Vec<Systemd>,
    /// That of the second machine, which reboots.
    disk: SmallDisk,
    grounds: [TestEnv; 3],
    has_killed_worker: Cell<bool>,
}

impl Site {
    fn start(platform: Platform) -> Self {
        let grounds = [(); 3].map(|()| TestEnv::new());
        let units = [("web@.service", platform.unit())];
        let disk = grounds[1].small_disk("disk", 2048);
        let machines = vec![
            Systemd::boot(&grounds[0], &units),
            Systemd::boot_on(&grounds[1], &disk, &units),
            Systemd::boot(&grounds[2], &units),
        ];
        for (machine, number) in machines.iter().zip(1..) {
            machine.ok(&format!("hostname host{number} && hostname >/etc/hostname"));
            machine.attach_to_bridge(&machines[2], &number.to_string());
            fs::write(machine.dir().join("app"), include_str!("../../fixtures/rollout/app.sh"))
                .unwrap();
            install_wsgi_app(machine);
        }
        let token = machines[0]
            .ok("keyhole cluster init >&2 && keyhole cluster join-token -q --expiry 1h manager");
        for machine in &machines[1..] {
            machine.ok(&format!("printf '{token}' | keyhole cluster join --manager 10.0.0.1:7070"));
        }
        let token = machines[0].ok("keyhole cluster join-token -q worker");
        machines[1].ok(&format!("printf '{token}' | keyhole cluster join 10.0.0.1:7070"));
        machines[0].ok("keyhole manager ls --wait 3 && echo good | keyhole secret create pw -");
        machines[0]
            .ok(&format!("keyhole service create web --any-node {}", platform.service_options()));
        machines[0].ok(&format!("keyhole cluster backup -r {RECIPIENT} /tmp/backup"));
        let site = Self { platform, machines, disk, grounds, has_killed_worker: Cell::new(false) };
        site.start_replicas();
        site.start_client();
        site
    }

    fn start_replicas(&self) {
        if self.platform == Platform::Docker {
            for machine in &self.machines[..2] {
                machine.start_docker();
                machine.ok("docker volume create -d keyhole web");
            }
        }
        for (machine, port) in REPLICAS {
            self.add_replica(machine, port);
        }
        wait::until_started("the replicas", || self.all_serve("good"));
    }

    fn add_replica(&self, machine: usize, port: u16) {
        self.machines[machine].ok(&match self.platform {
            Platform::Systemd | Platform::Gunicorn(_) => format!("systemctl start web@{port}"),
            Platform::Docker => format!(
                "docker run -d --name web{port} --network host -v web:/run/secrets:ro -v /tmp/test/app:/app \
                 --health-cmd 'busybox wget -qO- 127.0.0.1:{port}' --health-interval 1s bb sh /app {port}"
            ),
        });
    }

    /// `verb` is a command that systemd and Docker both have.
    fn control(&self, verb: &str, (machine, port): (usize, u16)) {
        self.machines[machine].ok(&match self.platform {
            Platform::Systemd | Platform::Gunicorn(_) => format!("systemctl {verb} web@{port}"),
            Platform::Docker => format!("docker {verb} web{port}"),
        });
    }

    fn recycle_workers(&self) {
        if matches!(self.platform, Platform::Gunicorn(_)) {
            REPLICAS.into_iter().for_each(|replica| self.control("reload", replica));
        } else {
            self.control("restart", REPLICAS[0]);
        }
    }

    fn reboot(&mut self) {
        self.machines[2].ok("ip link delete line2");
        self.machines.remove(1).power_off();
        self.machines.insert(1, Systemd::boot_again(&self.grounds[1], &self.disk));
        self.machines[1].attach_to_bridge(&self.machines[2], "2");
        self.machines[1].wait_until("the node", "keyhole node status --wait");
        self.control("start", REPLICAS[2]);
    }

    fn scale_up_and_down(&self, value: &str) {
        self.add_replica(0, 8004);
        self.machines[0].wait_until(
            "the new replica",
            &format!("curl -s --noproxy '*' 127.0.0.1:8004 | grep -x {value}"),
        );
        let verb = if self.platform == Platform::Docker { "rm -f" } else { "stop" };
        self.control(verb, (0, 8004));
    }

    fn drain(&self) {
        self.control("stop", REPLICAS[2]);
        for availability in ["drain", "active"] {
            self.machines[2]
                .ok(&format!("keyhole node update --availability {availability} host2"));
        }
        self.control("start", REPLICAS[2]);
    }

    /// Nobody reacts to the failure, while ordinary events make programs read their files again.
    fn walk_away(&mut self, seed: u64, working: &str) {
        for event in [seed, seed + 1] {
            match event % 4 {
                0 => self.recycle_workers(),
                1 => self.scale_up_and_down(working),
                2 => self.reboot(),
                _ => self.drain(),
            }
            wait::until_started("the replicas", || self.all_serve(working));
        }
        // A task outlives its container for a moment. But Docker does not repeat a release that a
        // killed worker has lost, and then the node's own search takes up to six minutes.
        let may_have_lost_release =
            self.platform == Platform::Docker && self.has_killed_worker.get();
        let search = Duration::from_secs(if may_have_lost_release { 360 } else { 0 });
        wait::until_within(wait::DEFAULT_TIMEOUT + search, "three tasks", || {
            let tasks = self.machines[2].run("keyhole secret status --format '{{json .}}' pw");
            if tasks.stdout.lines().count() == 3 { Ok(()) } else { Err(format!("{tasks:?}")) }
        });
    }

    fn start_client(&self) {
        let client = &self.machines[2];
        fs::write(client.dir().join("client.py"), include_str!("../../fixtures/rollout/client.py"))
            .unwrap();
        fs::write(client.dir().join("addresses"), addresses()).unwrap();
        client.ok("systemd-run -p StandardOutput=file:/tmp/test/served /usr/bin/python3 /tmp/test/client.py /tmp/test/addresses");
        client.wait_until("the client", "grep good /tmp/test/served");
    }

    fn set_restart_policy(&self, policy: &str) {
        for machine in &self.machines[..2] {
            machine.ok(&match self.platform {
                Platform::Systemd | Platform::Gunicorn(_) => format!("echo Restart={policy} >>/etc/systemd/system/web@.service && systemctl daemon-reload"),
                Platform::Docker => format!("docker update --restart {policy} $(docker ps -q)"),
            });
        }
    }

    fn set_failure_action(&self, action: &str) {
        self.machines[2]
            .ok(&format!("keyhole service update --update-failure-action {action} web"));
    }

    fn all_serve(&self, value: &str) -> Result<(), String> {
        let served =
            self.machines[2].run(&format!("curl -s -m 20 --noproxy '*' {}", addresses())).stdout;
        if served == format!("{value}\n").repeat(3) { Ok(()) } else { Err(served) }
    }

    /// Runs a command. Meanwhile, the leader or a node's worker may be killed.
    fn change(&self, command: &str, rng: &mut Rng) -> (CommandOutput, bool) {
        let leader = self.machines[2].wait_until(
            "a leader",
            "keyhole manager ls --wait 3 --format '{{.Hostname}} {{.Status}}' | grep Leader",
        );
        let leader = leader["host".len()..][..1].parse::<usize>().unwrap() - 1;
        let delay = Duration::from_millis(rng.below(8000) as u64);
        let fault = match rng.below(4) {
            0 => Some((leader, "systemctl kill -s KILL keyhole-manager")),
            1 => {
                self.has_killed_worker.set(true);
                Some((
                    rng.below(2),
                    "kill -KILL $(pgrep -o -P $(systemctl show -P MainPID keyhole-node))",
                ))
            }
            _ => None,
        };
        let operator = &self.machines[(leader + 1) % 3];
        let version = "keyhole secret inspect -f '{{.CurrentVersion}}' pw";
        let before = operator.ok(version);
        let output = thread::scope(|scope| {
            let shell = operator.command(command);
            let running = scope.spawn(|| keyhole_tests::run(shell, b""));
            if let Some((machine, kill)) = fault {
                operator
                    .wait_until("the change", &format!("[ $({version}) != {} ]", before.trim()));
                // The moment of the fault is part of the seed.
                thread::sleep(delay);
                self.machines[machine].ok(kill);
            }
            running.join().unwrap()
        });
        println!("{command} with {fault:?} after {delay:?}: {output:?}");
        self.machines[2].wait_until("the managers", "keyhole cluster status --check");
        for machine in &self.machines[..2] {
            machine.wait_until("the node", "keyhole node status --wait");
        }
        (output, fault.is_some())
    }

    fn expect_success(&self, command: &str, value: &str, rng: &mut Rng) {
        let has_value = self.all_serve(value).is_ok();
        let (mut output, had_fault) =
            self.change(&format!("{command} --wait=read --wait-timeout 100s"), rng);
        if output.code != 0 && had_fault {
            output =
                self.machines[2].run("keyhole secret status pw --wait=read --wait-timeout 100s");
        }
        // After a fallback, a rollback changes no file, so no task has anything to prove.
        let evidence =
            if has_value { "3 tasks have read version" } else { self.platform.success() };
        assert!(output.code == 0 && output.stderr.contains(evidence), "{output:?}");
        self.all_serve(value).unwrap();
    }

    /// Returns whether the service has fallen back to the `working` value.
    fn expect_failure(&self, working: &str, rng: &mut Rng) -> bool {
        let values = self.platform.bad_values();
        let value = values[rng.below(values.len())];
        let stalls = value == "hang" && !matches!(self.platform, Platform::Gunicorn(_));
        // The rollout itself waits five minutes for a replica that hangs without a probe.
        let limit = if stalls { "12s" } else { "100s" };
        self.set_failure_action("default");
        let (output, had_fault) = self.change(
            &format!(
                "echo {value} | keyhole secret rotate pw - --wait=read --wait-timeout {limit}"
            ),
            rng,
        );
        assert!(
            output.code == 1 && (had_fault || stalls || output.stderr.contains("fell back")),
            "{output:?}"
        );
        let status = self.machines[2].run("keyhole status --check");
        assert!(
            status.code == 1
                && ["FELL BACK", "ROLLOUT"].iter().any(|line| status.stdout.contains(line)),
            "{status:?}"
        );
        if stalls {
            return false;
        }
        // A killed worker loses the result of its order, and three rounds of a hanging start take minutes.
        let began = wait::until_within(Duration::from_secs(120), "the fallback", || {
            let output = self.machines[2].run(FALLBACK_TIME);
            if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
        });
        // An attempt would take one replica out while the next event of this test stops another.
        self.set_failure_action("pause");
        wait::until_started("the recovery", || self.all_serve(working));
        let began = UNIX_EPOCH + Duration::from_secs(began.trim().parse().unwrap());
        let recovery = began.elapsed().unwrap();
        println!("all replicas serve {recovery:.0?} after the fallback");
        assert!(had_fault || !is_soak() || recovery < Duration::from_secs(60));
        self.wait_for_recovery();
        if is_soak() {
            self.await_attempt(working);
        }
        true
    }

    fn wait_for_recovery(&self) {
        let command = "keyhole secret status pw 2>&1";
        // A hanging gunicorn takes 40 seconds to fail its probe and to stop.
        wait::until_within(Duration::from_secs(120), "no attempt", || {
            let output = self.machines[2].run(command);
            if output.stdout.contains("no attempt") { Ok(()) } else { Err(output.stdout) }
        });
    }

    /// Lets one replica try the bad value again, while the client watches the others.
    fn await_attempt(&self, working: &str) {
        let operator = &self.machines[2];
        let count = "keyhole audit changes --service web | grep -c 'the next attempt is due'";
        let before = operator.run(count).stdout;
        self.set_failure_action("default");
        wait::until_within(Duration::from_secs(200), "an attempt", || {
            let now = operator.run(count).stdout;
            if now == before { Err(now) } else { Ok(()) }
        });
        self.set_failure_action("pause");
        self.wait_for_recovery();
        wait::until_started("the recovery", || self.all_serve(working));
    }

    fn run_seed(&mut self, seed: u64) {
        println!("KEYHOLE_SEED={seed}");
        let rng = &mut Rng(seed);
        let operator = &self.machines[2];
        self.set_failure_action("default");
        self.set_restart_policy(["no", "always"][rng.below(2)]);
        let good = format!("good{seed}");
        self.expect_success(&format!("echo {good} | keyhole secret rotate pw -"), &good, rng);
        operator.wait_until("a clean status", "keyhole status --check");
        let version = operator.ok("keyhole secret inspect -f '{{.CurrentVersion}}' pw");
        for round in 0..=rng.below(2) {
            if self.expect_failure(&good, rng) && round == 0 {
                self.walk_away(seed, &good);
            }
        }
        let operator = &self.machines[2];
        match rng.below(3) {
            0 => self.expect_success("echo better | keyhole secret rotate pw -", "better", rng),
            _ => self.expect_success(
                &format!("keyhole secret rollback pw --to {}", version.trim()),
                &good,
                rng,
            ),
        }
        operator.wait_until(
            "a clean status",
            "keyhole service update --force web && keyhole status --check",
        );
        let served = fs::read_to_string(operator.dir().join("served")).unwrap();
        assert!(served.lines().all(|line| line.split(' ').count() >= 2), "seed {seed}:\n{served}");
    }

    /// Compares a rollout with the same restarts by hand.
    fn report_added_time(&self) {
        let began = Instant::now();
        for (machine, port) in REPLICAS {
            self.machines[machine].ok(&match self.platform {
                Platform::Systemd | Platform::Gunicorn(_) => format!("systemctl restart web@{port}"),
                Platform::Docker => format!("docker restart web{port} && until docker ps -f name=web{port} | grep -F '(healthy)'; do sleep 0.1; done"),
            });
        }
        let by_hand = began.elapsed();
        self.machines[2].ok("echo timed | keyhole secret rotate pw - --wait=read");
        let rollout = (began.elapsed() - by_hand).saturating_sub(3 * MONITOR);
        println!(
            "{:?}: three restarts take {by_hand:.1?} by hand, and {rollout:.1?} beside the monitor periods in a rollout",
            self.platform
        );
    }
}

fn addresses() -> String {
    REPLICAS.map(|(machine, port)| format!("10.0.0.{}:{port}", machine + 1)).join(" ")
}

fn run(platform: Platform) {
    let seeds: Vec<u64> = match std::env::var("KEYHOLE_SEED") {
        Ok(seeds) => seeds.split(',').map(|seed| seed.parse().unwrap()).collect(),
        Err(_) => (0..if is_soak() { 30 } else { 1 }).collect(),
    };
    thread::scope(|scope| {
        for share in seeds.chunks(10) {
            scope.spawn(move || {
                let mut site = Site::start(platform);
                share.iter().for_each(|seed| site.run_seed(*seed));
                if is_soak() && !matches!(platform, Platform::Gunicorn(_)) {
                    site.report_added_time();
                }
            });
        }
    });
}

#[test]
#[ignore = "needs root"]
fn two_of_three_units_always_answer() {
    run(Platform::Systemd);
}

#[test]
#[ignore = "needs root"]
fn two_of_three_containers_always_answer() {
    run(Platform::Docker);
}

#[test]
#[ignore = "needs root"]
fn two_of_three_gunicorns_always_answer_during_restarts() {
    run(Platform::Gunicorn("restart"));
}

#[test]
#[ignore = "needs root"]
fn two_of_three_gunicorns_always_answer_during_reloads() {
    run(Platform::Gunicorn("reload"));
}

#[test]
#[ignore = "needs root"]
fn two_of_three_gunicorns_always_answer_during_signals() {
    run(Platform::Gunicorn("signal:HUP"));
}
