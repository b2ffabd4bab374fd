//! A normal month of a cluster causes no warning, and `status --check` passes after each step.
//!
//! The month begins with the data of 0.4.0, and so with an upgrade.

use std::time::{Duration, SystemTime};

use keyhole_tests::{
    Clock, Cluster, CommandOutput, Daemon, Machine, NodeOptions, plain_command, run, wait,
};
use rcgen::{CertificateParams, KeyPair};
use rustix::process::Signal;

use crate::compatibility::levels::old_data;
use crate::rotator::postgres::PostgresFixture;
use crate::status::overview::DAY;

const RECIPIENT: &str = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
/// Reads its files at the start and after each signal.
const SERVER: &str = r#"load() { for file in "$0"/*; do read -r line <"$file"; done; }
trap load HUP; load; echo ready; while :; do sleep 0.2; done"#;

struct Month {
    shop: PostgresFixture,
    other_managers: Vec<Cluster>,
    clock: Clock,
    day: u16,
}

impl Month {
    fn begin() -> Self {
        let test_env = old_data("old-levels", "case-sensitive");
        let clock = Clock::new(test_env.dir().join("clock"));
        let cluster = Cluster::start_with_vars(test_env, &[], clock.environment());
        cluster.ok(["cluster", "update", "--level", "7"]);
        cluster.ok(["service", "rm", "web", "upper"]);
        cluster.ok(["node", "rm", "golden"]);
        cluster.ok(["cluster", "ca", "--rotate"]);
        wait_for_ca(&cluster, 1);
        let node =
            cluster.node_with(NodeOptions { env: clock.environment(), ..NodeOptions::default() });
        Self {
            shop: PostgresFixture::on(Machine { node, cluster }),
            other_managers: Vec::new(),
            clock,
            day: 0,
        }
    }

    fn attempt(&self, line: &str) -> CommandOutput {
        let mut command = plain_command();
        if !line.starts_with("--context") {
            command = self.shop.machine.cluster.command::<&str>([]);
        }
        command.args(line.split(' '));
        command.current_dir(self.shop.at("")).envs(self.clock.environment());
        command.env("KEYHOLE_CONTEXT_DIR", self.shop.at("contexts"));
        run(command, b"")
    }

    /// Runs a command, which has to succeed without a warning.
    #[track_caller]
    fn keyhole(&self, line: &str) -> String {
        let output = self.attempt(line);
        assert!(output.code == 0 && !output.stderr.contains("warning"), "{line}: {output:?}");
        output.stdout
    }

    fn start_server(&self) -> Daemon {
        let node = &self.shop.machine.node;
        let mut command = node.command(["run", "--service", "site", "--", "sh", "-c", SERVER]);
        command.arg(node.mount());
        let mut server = Daemon::start(node.test_env(), "site", command);
        server.wait_for_word("ready");
        server
    }

    fn start_rotator(&self) -> Daemon {
        let mut command = self.shop.rotator_command();
        command.envs(self.clock.environment());
        Daemon::start(self.shop.machine.node.test_env(), "rotator", command)
    }

    /// Installs a certificate for six days.
    fn renew_certificate(&self) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["shop".to_owned()]).unwrap();
        params.not_before = (SystemTime::now() + DAY * self.day.into()).into();
        params.not_after = params.not_before + 6 * DAY;
        std::fs::write(self.shop.at("crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(self.shop.at("key"), key.serialize_pem()).unwrap();
        self.keyhole("secret apply --wait site.crt=crt site.key=key");
    }

    /// Runs the nightly backup, checks the status, and moves on by four days.
    #[track_caller]
    fn finish(&mut self, step: &str) {
        self.keyhole(&format!("cluster backup -r {RECIPIENT} day-{}.age", self.day));
        self.settle(step);
        self.day += 4;
        self.clock.set_days(self.day.into());
        self.wait_for_renewals();
        self.renew_certificate();
        self.keyhole("secret status --wait=read site.crt");
    }

    /// The jump of the clock has ended all machine certificates, which real days would not do.
    fn wait_for_renewals(&mut self) {
        let today =
            humantime::format_rfc3339(SystemTime::now() + DAY * self.day.into()).to_string();
        let is_renewal = |line: &str| {
            line >= &today[..10] && line.contains("renewed this manager's certificate")
        };
        wait::until_within(Duration::from_secs(150), "new certificates", || {
            let managers = self.other_managers.iter_mut().chain([&mut self.shop.machine.cluster]);
            if !managers.map(|one| one.manager().log()).all(|log| log.lines().any(is_renewal)) {
                return Err("a manager has none".to_owned());
            }
            let checks =
                ["cluster status --check", "secret status --wait --wait-timeout 5s site.crt"];
            let failed =
                checks.map(|line| self.attempt(line)).into_iter().find(|output| output.code != 0);
            failed.map_or(Ok(()), |output| Err(output.stderr))
        });
    }

    #[track_caller]
    fn settle(&self, step: &str) {
        wait::until_within(Duration::from_secs(150), step, || {
            let status = self.shop.machine.cluster.keyhole(["status", "--check"]);
            let is_quiet = status.code == 0 && !status.stdout.contains("NO LOGIN");
            is_quiet.ok_or(status.stdout)
        });
    }
}

/// The removal of a manager replaces the root CA.
fn wait_for_ca(cluster: &Cluster, removals: u32) {
    wait::until_within(Duration::from_secs(90), "the new root CA", || {
        let number = cluster.keyhole(["cluster", "status", "-f", "{{.CANumber}}"]).stdout;
        number.trim().parse().is_ok_and(|number: u32| number >= removals).ok_or(number)
    });
}

#[test]
#[ignore = "needs root"]
fn a_normal_month_is_quiet() {
    let mut month = Month::begin();
    month.renew_certificate();
    std::fs::write(month.shop.at("template"), r#"key={{ secret "pw" }}"#).unwrap();
    month.keyhole("secret apply --template settings template");
    month.keyhole(
        "service create site --any-node --secret site.crt --secret site.key --secret settings --constraint \
         node.hostname!=other --on-rotate signal:HUP --update-monitor 1s",
    );
    month.keyhole("operator create ann --role admin --out ann.toml");
    month.keyhole("context create ann --from ann.toml");
    let mut servers = vec![month.start_server(), month.start_server()];
    let rotator = month.start_rotator();
    let clients = month.shop.clients(4);
    month.finish("the upgrade");

    month.keyhole("secret rotate --generate --wait=read pw");
    month.keyhole("secret rollback --wait=read pw");
    month.keyhole("secret rotate --generate --canary --wait=read pw");
    month.finish("rotations");

    month.keyhole("secret rotate db");
    month.shop.close(clients);
    month.finish("a database's rotation");

    month.keyhole("secret create --generate token");
    month.keyhole("service update site --secret-add token");
    servers.push(month.start_server());
    servers.remove(0).terminate();
    month.keyhole("--context ann operator renew");
    month.finish("a deployment and a renewal");

    servers.iter_mut().for_each(|server| server.signal(Signal::TERM));
    drop(rotator);
    month.shop.machine.node.stop(Signal::TERM);
    month.shop.machine.cluster.restart(Signal::TERM);
    month.shop.machine.node.resume();
    let _servers = [month.start_server(), month.start_server()];
    let _rotator = month.start_rotator();
    month.finish("a reboot");

    month.other_managers =
        vec![month.shop.machine.cluster.join(), month.shop.machine.cluster.join()];
    month.keyhole("manager ls --wait 3");
    month.finish("two more managers");

    month.other_managers.push(month.shop.machine.cluster.join());
    month.keyhole("manager ls --wait 4");
    let mut replaced = month.other_managers.remove(0);
    replaced.stop(Signal::TERM);
    month.keyhole(&format!("manager rm {}", replaced.address()));
    wait_for_ca(&month.shop.machine.cluster, 2);
    month.keyhole("--context ann operator renew");
    month.keyhole("--context ann secret ls");
    month.finish("a replaced manager");

    month.keyhole("service update --wait site --secret-rm token");
    month.keyhole("secret rotate --generate --wait=read pw");
    month.finish("a revocation");
}
