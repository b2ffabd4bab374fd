//! G23 and G33 for the audit log. Operators with random roles and scopes run random commands, and
//! real tasks read all their files after each one. Then viewers with random scopes run every query.
//!
//! Each value has a serial number, so the bytes of a file tell which versions have reached a task. `KEYHOLE_SEED`
//! repeats one run, and `KEYHOLE_SOAK` makes it 200 seeds.

mod questions;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::thread;

use keyhole_tests::{Cluster, CommandOutput, Node, NodeOptions, Probe, is_soak, wait};

use crate::access::operators::RemoteOperator;
use crate::cluster::linearizability::Rng;
use crate::rollouts::canary::task_id;

const STEPS: usize = 30;
const NODES: [&str; 2] = ["node0", "node1"];
const PLAIN: [&str; 4] = ["web-db", "web-key", "pay-db", "pay-key"];
const RESULTS: [&str; 2] = ["web-env", "pay-env"];
const SERVICES: [&str; 4] = ["web-app", "web-job", "pay-app", "pay-job"];
/// The last pattern matches the names of fields, but no field belongs to it.
const SECRET_SCOPES: [&str; 7] = ["", "", "web-*", "pay-*", "web-db", "*-env", "web-db.*"];
const SERVICE_SCOPES: [&str; 4] = ["", "", "web-*", "pay-app"];
/// What a step does. The frequent ones are listed more than once.
const ACTIONS: &str = "rotate rotate import rollback renew template template grant grant field revoke file \
                       remove label canary canary start start end leave";

/// One version of one secret.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Value {
    name: &'static str,
    id: String,
    version: u64,
}

/// A task has read a value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Delivery {
    node: &'static str,
    service: &'static str,
    value: Value,
}

struct Task {
    probe: Probe,
    node: usize,
    service: &'static str,
    /// The secrets that it has had as files at its last read.
    granted: BTreeSet<&'static str>,
}

struct Operator {
    name: String,
    person: RemoteOperator,
    is_removed: bool,
    /// The services and nodes whose secrets they may have redirected.
    redirected: BTreeSet<&'static str>,
    /// What they may know.
    known: BTreeSet<Value>,
    /// The secrets and services that their commands have changed.
    changed: BTreeSet<&'static str>,
}

struct Run {
    tasks: Vec<Task>,
    /// A task on each node that shows when the node has caught up.
    clocks: Vec<Probe>,
    nodes: Vec<Node>,
    cluster: Cluster,
    rng: Rng,
    operators: Vec<Operator>,
    /// Who runs the commands of this step. `None` is root.
    actor: Option<usize>,
    serial: u64,
    ticks: u64,
    values: BTreeMap<u64, Value>,
    deliveries: BTreeSet<Delivery>,
    /// What has happened, for failure messages.
    transcript: Vec<String>,
}

/// A scope does not hide the names of files, so they must not be those of secrets.
fn target(secret: &str, is_field: bool) -> String {
    let place = PLAIN.iter().chain(&RESULTS).position(|name| *name == secret).unwrap();
    format!("{}{place}", if is_field { "part" } else { "file" })
}

fn scope_options(secrets: &str, services: &str) -> String {
    let option = |name, pattern: &str| match pattern {
        "" => String::new(),
        _ => format!(" --{name} {pattern} --{name} tick"),
    };
    option("secrets", secrets) + &option("services", services)
}

impl Run {
    fn start(seed: u64) -> Self {
        let cluster = Cluster::start();
        let join = |name: &str| {
            let args = vec!["--hostname".to_owned(), name.to_owned()];
            cluster.node_with(NodeOptions { args, ..Default::default() })
        };
        let nodes: Vec<Node> = NODES.into_iter().map(join).collect();
        cluster.ok_with(["secret", "create", "tick", "-"], b"tick");
        cluster.ok(["service", "create", "--any-node", "tick", "--secret", "tick"]);
        let mut run = Self {
            tasks: Vec::new(),
            clocks: nodes.iter().map(|node| node.task("tick")).collect(),
            nodes,
            cluster,
            rng: Rng(seed),
            operators: Vec::new(),
            actor: None,
            serial: 0,
            ticks: 1,
            values: BTreeMap::new(),
            deliveries: BTreeSet::new(),
            transcript: vec![format!("KEYHOLE_SEED={seed}")],
        };
        for name in ["ann", "bob", "eve"] {
            run.add_operator(name);
        }
        PLAIN.into_iter().for_each(|secret| run.write(secret, "create"));
        RESULTS.into_iter().for_each(|result| run.write_template(result));
        for service in SERVICES {
            run.apply_services(&[service]);
            run.start_task(service);
        }
        run.read_all();
        run
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.rng.below(items.len())]
    }

    fn any_secret(&mut self) -> &'static str {
        self.pick(&[&PLAIN[..], &RESULTS].concat())
    }

    fn add_operator(&mut self, name: &str) {
        let role = self.pick(&["admin", "admin", "writer", "writer", "writer", "auditor"]);
        // Mostly wide scopes, or hardly any command would succeed.
        let scope = scope_options(self.pick(&SECRET_SCOPES[..3]), self.pick(&SERVICE_SCOPES[..3]));
        let options = format!("--role {role}{scope}");
        self.transcript.push(format!("{name}: {options}"));
        self.operators.push(Operator {
            name: name.to_owned(),
            person: RemoteOperator::new(
                &self.cluster,
                name,
                &Vec::from_iter(options.split(' ')),
                None,
            ),
            is_removed: false,
            redirected: BTreeSet::new(),
            known: BTreeSet::new(),
            changed: BTreeSet::new(),
        });
    }

    /// Runs a command as the actor. If it succeeds, it has changed these secrets and services.
    fn act(&mut self, command: &str, stdin: &str, changed: &[&'static str]) -> bool {
        let words: Vec<&str> = command.split(' ').collect();
        let output = match self.actor {
            Some(place) => self.operators[place].person.keyhole(&words, stdin.as_bytes()),
            None => self.cluster.keyhole_with(&words, stdin.as_bytes()),
        };
        let CommandOutput { code, stdout, stderr } = &output;
        self.transcript.push(format!("  {command} <<< {stdin:?}: {code} {stdout:?} {stderr:?}"));
        assert!(*code <= 1, "{}", self.transcript.join("\n"));
        if let (0, Some(place)) = (code, self.actor) {
            self.operators[place].changed.extend(changed);
        }
        *code == 0
    }

    fn redirect(&mut self, places: impl IntoIterator<Item = &'static str>) {
        if let Some(place) = self.actor {
            self.operators[place].redirected.extend(places);
        }
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn ids(&self) -> BTreeMap<String, String> {
        let list = self.cluster.ok(["secret", "ls", "--format", "{{.Name}} {{.ID}}"]);
        let pairs = list.lines().filter_map(|line| line.split_once(' '));
        pairs.map(|(name, id)| (name.to_owned(), id.to_owned())).collect()
    }

    /// `subcommand` is the subcommand of `secret` with its options.
    fn write(&mut self, name: &'static str, subcommand: &str) {
        let serial = self.next_serial();
        let value = format!("{{\"k\":\"<{serial}>\"}}");
        let is_written = match name.split_once('-') {
            Some((team, key)) if subcommand == "import" => {
                let command = format!("secret import --force --prefix {team}- --env-file -");
                self.act(&command, &format!("{key}='{value}'\n"), &[name])
            }
            _ => self.act(&format!("secret {subcommand} {name} -"), &value, &[name]),
        };
        if is_written {
            let history = self.cluster.ok(["secret", "history", name, "--format", "{{.Version}}"]);
            let version = history.lines().map(|line| line.parse().unwrap()).max().unwrap();
            let value = Value { name, id: self.ids().remove(name).unwrap(), version };
            if let Some(place) = self.actor {
                self.operators[place].known.insert(value.clone());
            }
            self.values.insert(serial, value);
        }
    }

    /// This mostly fails, and the refusal names the services and templates that use the secret.
    fn renew(&mut self, name: &'static str) {
        if self.act(&format!("secret rm {name}"), "", &[name]) {
            self.actor = None;
            self.write(name, "create");
        }
    }

    fn write_template(&mut self, result: &'static str) {
        let inputs: BTreeSet<&str> = [self.pick(&PLAIN), self.pick(&PLAIN)].into();
        let calls: String =
            inputs.iter().map(|name| format!("{{{{ secret `{name}` }}}}")).collect();
        let text = format!("text {} {calls}", self.next_serial());
        if self.act(&format!("secret apply --template {result} -"), &text, &[result]) {
            let users = self.tasks.iter().filter(|task| task.granted.contains(result));
            let services: Vec<_> = users.map(|task| task.service).collect();
            self.redirect(services);
        }
    }

    fn apply_services(&mut self, services: &[&'static str]) {
        let mut text = String::new();
        for service in services {
            let secrets: BTreeSet<&str> = [self.any_secret(), self.any_secret()].into();
            let grants = secrets
                .iter()
                .map(|name| format!("'source={name},target={}'", target(name, false)));
            let grants = Vec::from_iter(grants).join(", ");
            let constraint = self.pick(&["", "", "'node.labels.zone!=closed'"]);
            let serial = self.next_serial();
            text += &format!(
                "[services.{service}]\nsecrets = [{grants}]\nconstraints = [{constraint}]\nany-node = true\nlabels = {{ n = '{serial}' }}\n"
            );
        }
        if self.act("service apply -f -", &text, services) {
            self.redirect(services.iter().copied());
        }
    }

    fn update_service(&mut self, service: &'static str, change: &str) {
        let command =
            format!("service update --label-add n={} {change} {service}", self.next_serial());
        if self.act(&command, "", &[service]) {
            self.redirect([service]);
        }
    }

    fn start_task(&mut self, service: &'static str) {
        let node = self.rng.below(NODES.len());
        if let Ok(probe) = self.nodes[node].try_task(service, &[]) {
            self.transcript.push(format!("  {service} starts on node{node}"));
            self.tasks.push(Task { probe, node, service, granted: BTreeSet::new() });
        }
    }

    fn begin_canary(&mut self) {
        let pairs = self.deliveries.iter().map(|delivery| (delivery.service, delivery.value.name));
        let pairs: Vec<_> = pairs.collect();
        let (service, secret) = self.pick(&pairs);
        if let Some(task) = self.tasks.iter().find(|task| task.service == service) {
            let subcommand = format!("rotate --hold --canary-task {}", task_id(&task.probe));
            self.write(secret, &subcommand);
        }
    }

    fn step(&mut self) {
        let action = self.pick(&Vec::from_iter(ACTIONS.split_whitespace()));
        let place = self.rng.below(self.operators.len() + 1);
        self.actor = self.operators.get(place).is_some_and(|one| !one.is_removed).then_some(place);
        self.transcript
            .push(format!("{action} by {:?}", self.actor.map(|place| &self.operators[place].name)));
        let plain = self.pick(&PLAIN);
        let secret = self.any_secret();
        let service = self.pick(&SERVICES);
        match action {
            "rotate" | "import" => self.write(plain, action),
            "rollback" => _ = self.act(&format!("secret rollback {plain}"), "", &[plain]),
            "renew" => self.renew(plain),
            "template" => {
                let result = self.pick(&RESULTS);
                self.write_template(result);
            }
            "grant" => {
                let grant = format!("source={secret},target={}", target(secret, false));
                self.update_service(service, &format!("--secret-add {grant}"));
            }
            "field" => {
                let grant = format!("source={plain},field=k,target={}", target(plain, true));
                self.update_service(service, &format!("--secret-add {grant}"));
            }
            "revoke" => self.update_service(service, &format!("--secret-rm {secret}")),
            "file" => {
                let services: BTreeSet<_> = [service, self.pick(&SERVICES)].into();
                self.apply_services(&Vec::from_iter(services));
            }
            "remove" => _ = self.act(&format!("service rm --force {service}"), "", &[service]),
            "label" => {
                let node = self.pick(&NODES);
                let zone = self.pick(&["open", "closed"]);
                if self.act(&format!("node update --label-add zone={zone} {node}"), "", &[]) {
                    self.redirect([node]);
                }
            }
            "canary" => self.begin_canary(),
            "start" => self.start_task(service),
            "end" if !self.tasks.is_empty() => {
                self.tasks.remove(self.rng.below(self.tasks.len())).probe.exit();
            }
            "leave" => {
                if let Some(place) = self.actor {
                    self.cluster.ok(["operator", "rm", &self.operators[place].name]);
                    self.operators[place].is_removed = true;
                }
            }
            _ => {}
        }
        self.read_all();
    }

    /// A node receives changes and reports reads in order. A new version of `tick` therefore shows
    /// that the node has all changes, and the event for its read shows that all reads are logged.
    fn read_all(&mut self) {
        self.ticks += 1;
        self.cluster.ok_with(["secret", "rotate", "--wait", "tick", "-"], b"tick");
        let mut deliveries = Vec::new();
        for task in &mut self.tasks {
            task.granted.clear();
            let files =
                PLAIN.iter().chain(&RESULTS).flat_map(|name| [(*name, false), (*name, true)]);
            for (granted, is_field) in files {
                let path = self.nodes[task.node].path(&target(granted, is_field));
                let Ok(text) = task.probe.text(path) else { continue };
                task.granted.insert(granted);
                for marked in text.split('<').skip(1) {
                    let serial = marked.split('>').next().unwrap().parse().unwrap();
                    let value = self.values[&serial].clone();
                    let Task { node, service, .. } = *task;
                    deliveries.push(Delivery { node: NODES[node], service, value });
                }
            }
        }
        for operator in self.operators.iter_mut().filter(|operator| !operator.is_removed) {
            for Delivery { node, service, value, .. } in &deliveries {
                if operator.redirected.contains(node) || operator.redirected.contains(service) {
                    operator.known.insert(value.clone());
                }
            }
        }
        self.deliveries.extend(deliveries);
        for (clock, node) in self.clocks.iter().zip(&self.nodes) {
            clock.text(node.path("tick")).unwrap();
        }
        let file = self.cluster.data().join("audit/audit-000001.jsonl");
        let read = format!("\"secret\":\"tick\",\"version\":{},\"program\"", self.ticks);
        wait::until("the reads of both nodes", || {
            let count = fs::read_to_string(&file).unwrap().matches(&read).count();
            (count >= NODES.len()).ok_or(format!("{count} have come"))
        });
    }
}

#[test]
#[ignore = "needs root"]
fn queries_are_correct_or_fail_and_leak_no_name_outside_the_scope() {
    let seeds: Vec<u64> = match std::env::var("KEYHOLE_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (0..if is_soak() { 200 } else { 2 }).collect(),
    };
    thread::scope(|scope| {
        for share in seeds.chunks(seeds.len().div_ceil(2)) {
            scope.spawn(move || {
                for seed in share {
                    let mut run = Run::start(*seed);
                    (0..STEPS).for_each(|_| run.step());
                    questions::check_as_root(&run);
                    for name in ["first", "second"] {
                        let secrets = run.pick(&SECRET_SCOPES[1..]);
                        let services = run.pick(&SERVICE_SCOPES[1..]);
                        questions::check_as_auditor(&run, name, secrets, services);
                    }
                }
            });
        }
    });
}
