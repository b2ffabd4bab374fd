//! G30 with three managers and two nodes, which are partitioned, restarted and damaged while an
//! operator rotates and revokes. After each step, the answer of every command is compared with what
//! the tasks really have.
//!
//! Version N of the secret has N bytes, so `stat` tells the version of a file without a read.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use keyhole_domain::KEPT_VERSIONS;
use keyhole_proto::v1::{self, rotate_at_source_request};
use keyhole_tests::network::Network;
use keyhole_tests::operator::Operator;
use keyhole_tests::{
    Clock, Cluster, CommandOutput, Node, NodeOptions, Probe, TestEnv, is_soak, plain_command, wait,
};
use rustix::process::Signal;

use crate::cluster::linearizability::Rng;

const MANAGERS: usize = 3;
const NODES: usize = 2;
const STEPS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(120);
/// Each service with the secret that it has as the file `pw`. `env` is the result of a template.
const SERVICES: [(&str, &str); 2] = [("web", "pw"), ("api", "env")];
/// The kinds of problems with which `keyhole status` says that something may have an old version.
const WARNINGS: [&str; 5] = ["still_in_use", "not_known", "node_away", "no_files", "no_quorum"];
/// What a step does. The frequent ones are listed more than once.
const ACTIONS: &str = "rotate rotate rotate prune change change change grant drain start start job end \
                       read cut cut restart-node restart-leader";

struct Task {
    probe: Probe,
    node: usize,
    service: &'static str,
    memory: Option<usize>,
}

/// A version that a task has in its memory, or can open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Holding {
    node: usize,
    service: &'static str,
    version: usize,
    is_file: bool,
}

struct Run {
    tasks: Vec<Task>,
    nodes: Vec<Node>,
    managers: Vec<Cluster>,
    network: Network,
    rng: Rng,
    version: usize,
    offline: Option<usize>,
    pinned: Option<&'static str>,
    /// What has happened, for failure messages.
    transcript: Vec<String>,
}

fn hostname(node: usize) -> String {
    format!("node{node}")
}

/// The part of a service file with a service's grant. `more` are further fields of the grant.
fn section((service, secret): (&str, &str), more: &str) -> String {
    format!(
        "[services.{service}]\nany-node = true\nsecrets = ['source={secret},target=pw{more}']\n"
    )
}

/// Runs a command until it has an answer. The managers may be electing a leader, also after a mere delay.
fn run_with_retries(socket: &Path, command: &str, stdin: &[u8]) -> CommandOutput {
    wait::until_within(TIMEOUT, command, || {
        let mut keyhole = plain_command();
        keyhole.arg(format!("--host=unix://{}", socket.display())).args(command.split(' '));
        let output = keyhole_tests::run(keyhole, stdin);
        if output.code == 0 || !output.stdout.is_empty() { Ok(output) } else { Err(output.stderr) }
    })
}

impl Run {
    fn start(seed: u64) -> Self {
        let network = Network::new(MANAGERS + NODES);
        let test_env = Arc::new(TestEnv::new());
        let clock = |host| Clock::new(test_env.dir().join(format!("clock{host}")));
        let managers = Cluster::start_on_network(
            &test_env,
            &network,
            &Vec::from_iter((0..MANAGERS).map(clock)),
        );
        let join = |node| {
            let args = vec!["--hostname".to_owned(), hostname(node)];
            managers[0].node_with(NodeOptions {
                args,
                command_prefix: network.command_prefix(MANAGERS + node),
                ..Default::default()
            })
        };
        let nodes = (0..NODES).map(join).collect();
        run_with_retries(managers[0].socket(), "secret apply pw -", b"x");
        run_with_retries(
            managers[0].socket(),
            "secret apply --template env -",
            br#"{{ secret "pw" }}"#,
        );
        let mut run = Self {
            tasks: Vec::new(),
            nodes,
            managers,
            network,
            rng: Rng(seed),
            version: 1,
            offline: None,
            pinned: None,
            transcript: vec![format!("KEYHOLE_SEED={seed}")],
        };
        run.reset_services();
        for (service, _) in SERVICES {
            let node = run.rng.below(NODES);
            run.start_task(node, service);
        }
        run
    }

    fn keyhole(&self, command: &str) -> CommandOutput {
        run_with_retries(self.managers[0].socket(), command, b"")
    }

    #[track_caller]
    fn assert(&self, is_true: bool, what: &str) {
        // The cause comes last, because a long log is often cut to its end.
        assert!(is_true, "{}\n{what}", self.transcript.join("\n"));
    }

    fn apply_services(&mut self, text: &str, wait: &str) -> CommandOutput {
        let file = self.managers[0].test_env().dir().join("services.toml");
        fs::write(&file, format!("name = 'test'\n{text}")).unwrap();
        self.pinned = None;
        self.keyhole(&format!("service apply --force --prune {wait} -f {}", file.display()))
    }

    fn reset_services(&mut self) {
        let applied = self
            .apply_services(&SERVICES.map(|service| section(service, "")).concat(), "--wait=false");
        self.assert(applied.code == 0, &applied.stderr);
    }

    /// One service changes, and the other gets its usual grant back. A success means that no task can open what
    /// it has lost.
    fn change_service(&mut self, node: usize) {
        let changed = self.rng.below(SERVICES.len());
        let (service, _) = SERVICES[changed];
        let how = ["revoke", "constrain", "remove", "pin"][self.rng.below(4)];
        let text = match how {
            "revoke" => format!("[services.{service}]\nany-node = true\nsecrets = []\n"),
            "constrain" => {
                section(SERVICES[changed], "")
                    + &format!("constraints = ['node.hostname!={}']\n", hostname(node))
            }
            "pin" => section(SERVICES[changed], &format!(",version={}", self.version)),
            _ => String::new(),
        };
        let output = self.apply_services(
            &(text + &section(SERVICES[1 - changed], "")),
            "--wait --wait-timeout 1s",
        );
        self.transcript.push(format!("  {how} {service}: {output:?}"));
        let is_changed = ["updated", "removed"]
            .iter()
            .any(|change| output.stdout.contains(&format!("{service}: {change}")));
        if how == "pin" {
            self.pinned = Some(service);
        } else if output.code == 0 && is_changed {
            let is_lost = |held: &Holding| {
                held.is_file && held.service == service && (how != "constrain" || held.node == node)
            };
            self.assert(
                !self.holdings().iter().any(is_lost),
                "--wait has succeeded, and a task can open its file",
            );
        }
    }

    fn rotate(&mut self, wait: &str) -> CommandOutput {
        self.version += 1;
        // Unlike `rotate`, `apply` can be repeated.
        let command = format!("secret apply {wait} pw -");
        let output = run_with_retries(
            self.managers[0].socket(),
            &command,
            "x".repeat(self.version).as_bytes(),
        );
        self.assert(output.stdout.contains(&format!("version {}", self.version)), &output.stderr);
        output
    }

    fn rotate_and_wait(&mut self) {
        let output = self.rotate("--wait --wait-timeout 1s");
        // A task that an offline node has started from its cache does not delay the `--wait` of a rotation.
        let is_late = |held: &Holding| {
            held.is_file
                && held.version != self.version
                && Some(held.service) != self.pinned
                && Some(held.node) != self.offline
        };
        self.assert(
            output.code != 0 || !self.holdings().iter().any(is_late),
            "--wait has succeeded too early",
        );
    }

    fn start_task(&mut self, node: usize, service: &'static str) {
        let patience = if self.offline == Some(node) { "3s" } else { "60s" };
        if let Ok(probe) = self.nodes[node].try_task(service, &["--wait", patience]) {
            let memory = probe.text(self.nodes[node].path("pw")).ok().map(|text| text.len());
            self.transcript.push(format!("  {service} starts with {memory:?}"));
            self.tasks.push(Task { probe, node, service, memory });
        }
    }

    fn read_again(&mut self) {
        for task in &mut self.tasks {
            let read = task.probe.text(self.nodes[task.node].path("pw"));
            task.memory = read.ok().map(|text| text.len()).or(task.memory);
        }
    }

    fn restart_node(&mut self, node: usize) {
        let signal = [Signal::TERM, Signal::TERM, Signal::KILL][self.rng.below(3)];
        self.transcript.push(format!("  {signal:?}"));
        self.nodes[node].stop(signal);
        for file in ["readers", "service-reads", "exits", "unreported-reads"] {
            if self.rng.below(3) == 0 {
                self.transcript.push(format!("  {file} is damaged"));
                fs::write(self.nodes[node].data().join(file), "damaged").unwrap();
            }
        }
        self.nodes[node].resume();
        self.until_connected(node);
    }

    fn restart_leader(&mut self) {
        let leader = Cluster::leader(&self.managers);
        self.managers[leader].restart(Signal::KILL);
    }

    fn until_connected(&self, node: usize) {
        self.nodes[node].ok(["node", "status", "--wait"]);
    }

    fn heal(&mut self) {
        self.network.heal();
        if let Some(node) = self.offline.take() {
            self.until_connected(node);
        }
    }

    fn set_availability(&self, node: usize, availability: &str) {
        self.keyhole(&format!("node update --availability {availability} {}", hostname(node)));
    }

    fn step(&mut self) {
        let actions: Vec<&str> = ACTIONS.split(' ').collect();
        let action = actions[self.rng.below(actions.len())];
        let node = self.rng.below(NODES);
        self.transcript.push(format!("{action} (node {node}, offline: {:?})", self.offline));
        match action {
            "rotate" => self.rotate_and_wait(),
            "prune" => (0..=KEPT_VERSIONS).for_each(|_| drop(self.rotate("--wait=false"))),
            "change" => self.change_service(node),
            "grant" => self.reset_services(),
            "drain" => {
                let availability = ["drain", "active"][self.rng.below(2)];
                self.set_availability(node, availability);
            }
            "start" | "job" => {
                let running = self.tasks.len();
                let (service, _) = SERVICES[self.rng.below(SERVICES.len())];
                self.start_task(node, service);
                if action == "job" {
                    self.tasks.truncate(running);
                }
            }
            "end" if !self.tasks.is_empty() => {
                drop(self.tasks.remove(self.rng.below(self.tasks.len())))
            }
            "read" => self.read_again(),
            "cut" if self.offline.is_some() => self.heal(),
            "cut" => {
                self.network.unplug(MANAGERS + node);
                self.offline = Some(node);
            }
            "restart-node" if self.offline != Some(node) => self.restart_node(node),
            "restart-leader" => self.restart_leader(),
            _ => {}
        }
    }

    fn holdings(&self) -> BTreeSet<Holding> {
        let mut all = BTreeSet::new();
        for Task { probe, node, service, memory } in &self.tasks {
            let file = probe
                .stat(self.nodes[*node].path("pw"))
                .ok()
                .map(|stat| usize::try_from(stat.size).unwrap());
            let holding = |version, is_file| Holding { node: *node, service, version, is_file };
            all.extend(memory.map(|version| holding(version, false)));
            all.extend(file.map(|version| holding(version, true)));
        }
        all
    }

    /// Why the rotator may not revoke the password of a version. Empty if it may.
    fn needed_by(&self, version: usize) -> String {
        let end = rotate_at_source_request::End {
            version: version as u64,
            only_ask: true,
            ..Default::default()
        };
        let step = Some(rotate_at_source_request::Step::End(end));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let request = v1::RotateAtSourceRequest { secret: "pw".into(), step };
        let ask = async || {
            let mut api = Operator::connect(self.managers[0].socket()).await?.api();
            api.rotate_at_source(request.clone()).await
        };
        let reply = wait::until_within(TIMEOUT, "an answer for the rotator", || {
            runtime.block_on(ask()).map_err(|status| status.to_string())
        });
        reply.into_inner().needed_by
    }

    fn check(&mut self) {
        let mut held = self.holdings();
        let old: BTreeSet<usize> = held
            .iter()
            .map(|held| held.version)
            .filter(|version| *version != self.version)
            .collect();
        let mut commands = vec!["secret status pw", "secret access pw"];
        if !old.is_empty() {
            commands.extend([
                "status --format json",
                "secret status --wait=read --wait-timeout 500ms pw",
            ]);
        }
        let (answers, needed): (Vec<CommandOutput>, Vec<_>) = thread::scope(|scope| {
            let socket = self.managers[0].socket();
            let ask =
                |command: &'static str| scope.spawn(move || run_with_retries(socket, command, b""));
            let asked: Vec<_> = commands.iter().copied().map(ask).collect();
            let needed = old.iter().map(|version| (*version, self.needed_by(*version))).collect();
            (asked.into_iter().map(|answer| answer.join().unwrap()).collect(), needed)
        });
        // A file that a node has replaced meanwhile proves nothing.
        let still_held = self.holdings();
        held.retain(|holding| still_held.contains(holding));
        let report = format!("{held:?}\n{answers:?}\n{needed:?}");
        for holding in &held {
            let is_listed = answers[1].stdout.contains(&hostname(holding.node));
            self.assert(is_listed, &format!("secret access misses a node: {report}"));
            let is_denied = answers[0].stderr.contains("no task has it");
            self.assert(!is_denied, &format!("secret status misses a task: {report}"));
        }
        for holding in held.iter().filter(|held| held.version != self.version) {
            self.assert(
                answers[0].code == 0 && !answers[0].stderr.contains("no task uses"),
                &format!("secret status misses an old version: {report}"),
            );
            self.assert(answers[3].code == 1, &format!("--wait=read has succeeded: {report}"));
            let is_kept = needed
                .iter()
                .any(|(version, reason)| *version == holding.version && !reason.is_empty());
            self.assert(is_kept, &format!("the rotator would revoke it: {report}"));
            // A pin is deliberate, so `keyhole status` accepts a process that has the version of its file.
            if !held.contains(&Holding { is_file: true, ..*holding }) {
                self.assert(has_warning(&answers[2]), &format!("status is silent: {report}"));
            }
        }
    }

    /// When everything is connected and has read again, no command reports anything as unknown.
    fn settle(&mut self) {
        self.transcript.push("settle".to_owned());
        self.heal();
        self.reset_services();
        (0..NODES).for_each(|node| self.set_availability(node, "active"));
        self.rotate("--wait=false");
        for (node, (service, _)) in
            (0..NODES).flat_map(|node| SERVICES.map(|service| (node, service)))
        {
            self.start_task(node, service);
        }
        wait::until_within(TIMEOUT, "all answers to be clean", || {
            // A task that was refused gets no files again.
            self.tasks.retain(|task| task.probe.stat(self.nodes[task.node].path("pw")).is_ok());
            self.read_again();
            let status = self.keyhole("secret status pw");
            let problems = self.keyhole("status --format json");
            let needed: String =
                [1, self.version - 1].map(|version| self.needed_by(version)).concat();
            if status.stderr.contains("no task uses an old one")
                && !has_warning(&problems)
                && needed.is_empty()
            {
                return Ok(());
            }
            Err(format!("{status:?}\n{problems:?}\n{needed}\n{}", self.transcript.join("\n")))
        });
        let waited = self.keyhole("secret status --wait=read --wait-timeout 60s pw");
        let evidence = format!("{} tasks have read version {}", self.tasks.len(), self.version);
        self.assert(
            waited.code == 0 && waited.stderr.contains(&evidence),
            &format!("{evidence}: {waited:?}"),
        );
    }
}

fn has_warning(status: &CommandOutput) -> bool {
    WARNINGS.iter().any(|kind| status.stdout.contains(&format!("\"{kind}\"")))
}

/// The seeds mostly wait, so several run at once.
#[test]
#[ignore = "needs root"]
fn no_command_misses_a_holder() {
    let seeds: Vec<u64> = match std::env::var("KEYHOLE_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (0..if is_soak() { 200 } else { 2 }).collect(),
    };
    thread::scope(|scope| {
        for share in seeds.chunks(seeds.len().div_ceil(4)) {
            scope.spawn(move || {
                for seed in share {
                    let mut run = Run::start(*seed);
                    for _ in 0..STEPS {
                        run.step();
                        run.check();
                    }
                    run.settle();
                }
            });
        }
    });
}
