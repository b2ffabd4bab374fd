//! Runs every audit query, and compares the results with what really happened.

use std::collections::BTreeSet;

use keyhole_tests::CommandOutput;

use super::{Delivery, NODES, PLAIN, RESULTS, Run, SERVICES, Value, scope_options};
use crate::access::operators::RemoteOperator;

/// The operator who runs the queries. An empty pattern matches all names.
struct Viewer<'a> {
    run: &'a Run,
    /// `None` is root.
    person: Option<RemoteOperator>,
    secrets: &'a str,
    services: &'a str,
}

pub(super) fn check_as_root(run: &Run) {
    Viewer { run, person: None, secrets: "", services: "" }.check_all();
}

pub(super) fn check_as_auditor(run: &Run, name: &str, secrets: &str, services: &str) {
    let options = format!("--role auditor{}", scope_options(secrets, services));
    let person = RemoteOperator::new(&run.cluster, name, &Vec::from_iter(options.split(' ')), None);
    Viewer { run, person: Some(person), secrets, services }.check_all();
}

fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => pattern.is_empty() || pattern == name,
    }
}

/// Parses `1, 2, 5-9`.
fn versions(text: &str) -> impl Iterator<Item = u64> {
    text.split(", ").flat_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        first.parse().unwrap()..=last.parse().unwrap()
    })
}

impl Viewer<'_> {
    fn sees_secret(&self, name: &str) -> bool {
        matches(self.secrets, name)
    }

    fn sees_service(&self, name: &str) -> bool {
        matches(self.services, name)
    }

    fn deliveries(&self) -> impl Iterator<Item = &Delivery> {
        let all = self.run.deliveries.iter();
        all.filter(|one| self.sees_secret(one.value.name) && self.sees_service(one.service))
    }

    #[track_caller]
    fn assert(&self, is_true: bool, what: impl FnOnce() -> String) {
        let Self { secrets, services, run, .. } = self;
        assert!(
            is_true,
            "{}\nfor the scope {secrets:?} {services:?}: {}",
            run.transcript.join("\n"),
            what()
        );
    }

    fn keyhole(&self, args: &[&str]) -> CommandOutput {
        let output = match &self.person {
            Some(person) => person.keyhole(args, b""),
            None => self.run.cluster.keyhole(args),
        };
        let secrets = PLAIN.iter().chain(&RESULTS).filter(|name| !self.sees_secret(name));
        let hidden = secrets.chain(SERVICES.iter().filter(|name| !self.sees_service(name)));
        // An error repeats the name that was typed.
        for name in hidden.filter(|name| output.code == 0 || !args.contains(name)) {
            let is_shown = output.stdout.contains(name) || output.stderr.contains(name);
            self.assert(!is_shown, || format!("{args:?} shows {name}: {output:?}"));
        }
        output
    }

    /// The rows of an answer, with `|` between the fields.
    fn query(&self, query: &str, format: &str) -> Vec<Vec<String>> {
        let words: Vec<&str> = query.split(' ').chain(["--format", format]).collect();
        let output = self.keyhole(&words);
        // The history has no gaps. But even an incomplete answer has to contain what the scope shows.
        let is_limited = !self.secrets.is_empty() || !self.services.is_empty();
        let is_excused = (!self.services.is_empty()
            && output.stderr.contains("services outside your scope"))
            || (is_limited && output.stderr.contains("your scope hides the operators"));
        self.assert(output.code == 0 || output.code == 1 && is_excused, || {
            format!("{query}: {output:?}")
        });
        output.stdout.lines().map(|row| row.split('|').map(str::to_owned).collect()).collect()
    }

    fn check_all(&self) {
        for node in NODES {
            let truth = self.deliveries().filter(|one| one.node == node);
            self.check_exposed(&format!("--node {node}"), truth.map(|one| &one.value));
        }
        for service in SERVICES {
            if self.sees_service(service) {
                let truth = self.deliveries().filter(|one| one.service == service);
                self.check_exposed(&format!("--service {service}"), truth.map(|one| &one.value));
                self.check_changes("--service", service);
            } else {
                self.check_hidden("--service", service);
            }
        }
        for operator in &self.run.operators {
            // A value that has gone to a hidden service makes the answer incomplete.
            let truth = operator.known.iter().filter(|value| self.sees_secret(value.name));
            let is_complete = self.services.is_empty()
                || self.keyhole(&["audit", "exposed", "--operator", &operator.name]).code == 0;
            let truth = if is_complete { truth.collect() } else { Vec::new() };
            self.check_exposed(&format!("--operator {}", operator.name), truth);
            self.keyhole(&["audit", "changes", "--actor", &operator.name]);
        }
        for secret in PLAIN.into_iter().chain(RESULTS) {
            if self.sees_secret(secret) {
                self.check_changes("--secret", secret);
            } else {
                self.check_hidden("--secret", secret);
            }
        }
        for secret in PLAIN.into_iter().filter(|name| self.sees_secret(name)) {
            self.check_access(secret);
        }
        self.check_reads();
        self.check_unused();
        self.query("audit changes", "{{.Change}}");
        self.query("audit changes --node node0", "{{.Change}}");
        let tail = self.person.as_ref().map(|_| self.keyhole(&["audit", "tail", "-n", "9999"]));
        self.assert(tail.is_none_or(|output| output.stdout.contains("tick")), || {
            "audit tail is empty".into()
        });
    }

    fn check_exposed<'v>(&self, party: &str, truth: impl IntoIterator<Item = &'v Value>) {
        let rows = self.query(&format!("audit exposed {party}"), "{{.SecretID}}|{{.Versions}}");
        for value in truth {
            let is_listed = rows.iter().any(|row| {
                row[0] == value.id && versions(&row[1]).any(|version| version == value.version)
            });
            self.assert(is_listed, || format!("exposed {party} misses {value:?}: {rows:?}"));
        }
    }

    fn check_changes(&self, option: &str, name: &str) {
        let format = "{{.Actor}}|{{.Outcome}}|{{.Change}}";
        let rows = self.query(&format!("audit changes {option} {name}"), format);
        for operator in self.run.operators.iter().filter(|one| one.changed.contains(name)) {
            let is_theirs =
                |row: &Vec<String>| row[..2] == [&operator.name, "done"] && row[2].contains(name);
            let what = || format!("changes of {name} miss {}: {rows:?}", operator.name);
            self.assert(rows.iter().any(is_theirs), what);
        }
    }

    /// A name outside the scope gets the same answer as one that has never existed.
    fn check_hidden(&self, option: &str, name: &str) {
        for query in ["changes", "reads"] {
            let [hidden, unknown] = [name, "never-used"].map(|name| {
                let output = self.keyhole(&["audit", query, option, name]);
                (output.code, output.stdout, output.stderr.replace(name, "NAME"))
            });
            self.assert(hidden == unknown && hidden.0 == 1, || format!("{hidden:?} {unknown:?}"));
        }
    }

    fn check_access(&self, secret: &str) {
        let rows = self.query(&format!("secret access {secret} --since 1d"), "{{.Kind}}|{{.Name}}");
        let id = &self.run.ids()[secret];
        for Delivery { service, .. } in self.deliveries().filter(|one| one.value.id == *id) {
            let is_listed = rows.iter().any(|row| *row == ["service", service]);
            self.assert(is_listed, || format!("access to {secret} misses {service}: {rows:?}"));
        }
    }

    fn check_reads(&self) {
        let rows = self.query("audit reads", "{{.SecretID}}|{{.Version}}|{{.Service}}|{{.Node}}");
        for delivery in self.deliveries() {
            let Delivery { node, service, value, .. } = delivery;
            let read = [value.id.as_str(), &value.version.to_string(), service, node];
            self.assert(rows.iter().any(|row| *row == read), || {
                format!("reads miss {delivery:?}: {rows:?}")
            });
        }
    }

    /// A grant is unused for a viewer exactly if it is unused for root and in the scope.
    fn check_unused(&self) {
        let format = "{{.Service}}|{{.Secret}}";
        let rows: BTreeSet<_> = self.query("audit unused --since 0s", format).into_iter().collect();
        let root = Viewer { run: self.run, person: None, secrets: "", services: "" };
        let mut all: BTreeSet<_> =
            root.query("audit unused --since 0s", format).into_iter().collect();
        let source = |name: &str| name.split('.').next().unwrap().to_owned();
        all.retain(|row| self.sees_service(&row[0]) && self.sees_secret(&source(&row[1])));
        self.assert(rows == all, || format!("unused: {rows:?}, but root sees {all:?}"));
        for task in &self.run.tasks {
            let is_read = |row: &&Vec<String>| {
                row[0] == task.service && task.granted.contains(&*source(&row[1]))
            };
            let wrong = rows.iter().find(is_read);
            self.assert(wrong.is_none(), || format!("{wrong:?} was just read"));
        }
    }
}
