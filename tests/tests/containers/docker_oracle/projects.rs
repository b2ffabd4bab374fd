//! Two random projects of Docker Compose on one machine.
//!
//! Files are replaced, and never written in place. So each of Docker's containers keeps what it had
//! at its start. Keyhole's have the same, except that running containers get the last value that
//! was imported.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};

use keyhole_tests::{in_task_directories, run, wait};
use serde_json::{Value, json};

use super::{ContainerFiles, Engines, TARGETS, files_of, running, seeds};

const STEPS: usize = 24;
const PROJECTS: [&str; 2] = ["shop", "blog"];
const SERVICES: [&str; 2] = ["web", "worker"];
/// The secrets whose values change. `shared` has the same name in both projects, and `variable` has no file.
const CHANGING: [&str; 3] = ["own", "shared", "variable"];

/// A value is `PROJECT.SECRET.NUMBER`. This is all of it but the number.
fn secret_of(value: &str) -> &str {
    value.rsplit_once('.').map_or("", |(secret, _)| secret)
}

#[derive(Debug, Default)]
struct Started {
    /// When it started in each engine.
    times: [String; 2],
    /// What Keyhole's container had then.
    files: ContainerFiles,
}

struct Run {
    engines: Engines,
    /// The services of each project, as in its file.
    services: BTreeMap<&'static str, Value>,
    /// What the file or the variable of each secret has now.
    values: BTreeMap<String, String>,
    /// What Keyhole last imported from there.
    taken: BTreeMap<String, String>,
    containers: BTreeMap<String, Started>,
}

impl Run {
    fn start(seed: u64) -> Self {
        let mut run = Self {
            engines: Engines::start(seed),
            services: PROJECTS.map(|project| (project, json!({}))).into(),
            values: BTreeMap::new(),
            taken: BTreeMap::new(),
            containers: BTreeMap::new(),
        };
        for project in PROJECTS {
            for (file, text) in [("empty", ""), ("ca.pem", "certificate")] {
                fs::write(run.engines.dir(project).join(file), text).unwrap();
            }
            CHANGING.iter().for_each(|secret| run.edit_value(project, secret));
            SERVICES.iter().for_each(|service| run.edit_service(project, service));
        }
        run
    }

    fn edit_value(&mut self, project: &str, secret: &str) {
        let value = format!("{project}.{secret}.{}", self.engines.transcript.len());
        let (owner, mode) =
            self.engines.pick(&[(0, 0o644), (0, 0o644), (999, 0o600), (1000, 0o440)]);
        self.engines.transcript.push(format!("{value} has owner {owner} and mode {mode:o}"));
        let new = self.engines.dir(project).join("new");
        fs::write(&new, &value).unwrap();
        chown(&new, Some(owner), Some(owner)).unwrap();
        fs::set_permissions(&new, Permissions::from_mode(mode)).unwrap();
        fs::rename(&new, new.with_file_name(secret)).unwrap();
        self.values.insert(secret_of(&value).to_owned(), value);
    }

    fn edit_service(&mut self, project: &'static str, name: &str) {
        let mut service = json!({"image": "bb", "command": "sleep 1000", "network_mode": "none", "stop_signal": "KILL"});
        let mut secrets = Vec::new();
        for target in TARGETS {
            let source = self.engines.pick(&["own", "own", "shared", "variable", "empty"]);
            let mut secret = json!({"source": source, "target": target});
            // Docker Compose ignores these two for a file.
            if source == "variable" && self.engines.one_in(2) {
                secret["uid"] = "7".into();
                secret["mode"] = 0o400.into();
            }
            secrets.extend(self.engines.one_in(3).then_some(secret));
        }
        service["secrets"] = secrets.into();
        if self.engines.one_in(5) {
            service["volumes"] = json!(["./ca.pem:/run/secrets/ca.pem:ro"]);
        }
        self.engines.transcript.push(format!(
            "{project}: {name} has {} and {}",
            service["secrets"], service["volumes"]
        ));
        let services = self.services.get_mut(project).unwrap();
        services[name] = service;
        let secrets = json!({
            "own": {"file": "./own"},
            "shared": {"file": "./shared", "name": "db_password"},
            "variable": {"environment": "VALUE"},
            "empty": {"file": "./empty"},
        });
        let file = json!({"services": services, "secrets": secrets}).to_string();
        fs::write(self.engines.dir(project).join("compose.yaml"), file).unwrap();
    }

    /// The secrets that these services have in the project's file, except the empty one.
    fn secrets(&self, project: &str, services: &[&str]) -> Vec<String> {
        let all = services
            .iter()
            .flat_map(|name| self.services[project][name]["secrets"].as_array().unwrap());
        let all = all.map(|secret| format!("{project}.{}", secret["source"].as_str().unwrap()));
        all.filter(|secret| self.values.contains_key(secret)).collect()
    }

    fn take(&mut self, secrets: Vec<String>) {
        self.taken.extend(
            secrets.into_iter().map(|secret| (secret.clone(), self.values[&secret].clone())),
        );
    }

    fn commands(&mut self, project: &str, line: &str) -> [std::process::Command; 2] {
        let mut both = self.engines.commands(&self.engines.dir(project), line);
        for command in &mut both {
            command.env("VALUE", &self.values[&format!("{project}.variable")]);
        }
        both
    }

    /// Runs a command that imports the values of these services.
    fn both(&mut self, project: &str, line: &str, services: &[&str]) {
        let both = self.commands(project, line);
        let has_worked = self.engines.run_both(both);
        assert!(has_worked || services.is_empty(), "{}", self.engines.transcript());
        self.take(self.secrets(project, services));
    }

    /// Keyhole may refuse a one-off command with another value, and never gives that to other containers.
    fn one_off(&mut self, project: &str, service: &str) {
        let name = format!("{project}-once-{}", self.engines.transcript.len());
        let [plain, keyhole] =
            self.commands(project, &format!("compose run -d --name {name} {service}"));
        let secrets = self.secrets(project, &[service]);
        let mut changed = secrets.clone();
        changed.retain(|secret| {
            self.taken.get(secret).is_some_and(|taken| *taken != self.values[secret])
        });
        let keyhole = run(keyhole, b"");
        if !changed.is_empty()
            && keyhole.stderr.contains("'run' would update it for the other containers")
        {
            return self.engines.transcript.push("refused".to_owned());
        }
        let mut files = self.containers.values().flat_map(|container| container.files.values());
        assert!(
            !files.any(|file| changed.iter().any(|secret| secret == secret_of(&file.bytes))),
            "{}",
            self.engines.transcript()
        );
        assert!(
            self.engines.check_outcomes(&[run(plain, b""), keyhole]),
            "{}",
            self.engines.transcript()
        );
        self.take(secrets);
    }

    fn step(&mut self) {
        let project = self.engines.pick(&["shop", "shop", "shop", "blog"]);
        let service = self.engines.pick(&SERVICES);
        match self.engines.rng.below(16) {
            0..=2 => {
                let secret = self.engines.pick(&CHANGING);
                self.edit_value(project, secret);
            }
            3 | 4 => self.edit_service(project, service),
            5 | 6 => self.both(project, "compose up -d", &SERVICES),
            7 => self.both(project, &format!("compose up -d {service}"), &[service]),
            8 => self.both(project, &format!("compose up -d --scale {service}=2"), &SERVICES),
            9 | 10 => self.one_off(project, service),
            11 => self.both(project, "compose restart", &[]),
            12 => self.both(project, &format!("restart {project}-{service}-1"), &[]),
            13 => self.both(project, &format!("compose stop {service}"), &[]),
            14 => self.both(project, "compose start", &[]),
            _ => self.both(project, "compose down --remove-orphans", &[]),
        }
    }

    fn compare(&mut self) {
        let transcript = self.engines.transcript();
        let [plain, keyhole] = [&self.engines.plain, &self.engines.keyhole.docker].map(|docker| {
            let all = running(docker, "{{.Name}} {{.State.StartedAt}}").into_iter();
            all.map(|words| (words[0].clone(), words[1].clone())).collect::<BTreeMap<_, _>>()
        });
        assert!(plain.keys().eq(keyhole.keys()), "{transcript}\n{plain:?}\n{keyhole:?}");
        self.containers.retain(|name, _| plain.contains_key(name));
        for (name, time) in plain {
            let times = [time, keyhole[&name].clone()];
            let known = self.containers.entry(name.clone()).or_default();
            assert_eq!(
                known.times[0] == times[0],
                known.times[1] == times[1],
                "{transcript}\nonly one {name} has started"
            );
            if known.times == times {
                continue;
            }
            let mut files = files_of(&self.engines.plain, &name).unwrap();
            for file in files.values_mut() {
                let secret = secret_of(&file.bytes).to_owned();
                // Docker keeps the value that a variable had when the container was created.
                if secret.ends_with(".variable") {
                    file.bytes.clone_from(&self.taken[&secret]);
                } else {
                    self.taken.insert(secret, file.bytes.clone());
                }
            }
            *known = Started { times, files };
        }
        for (name, started) in &self.containers {
            let mut expected = started.files.clone();
            let has_dir = !expected.contains_key("/run/secrets/ca.pem");
            for (_, file) in
                expected.iter_mut().filter(|(path, _)| has_dir && path.starts_with("/run/secrets/"))
            {
                if !file.bytes.is_empty() {
                    file.bytes.clone_from(&self.taken[secret_of(&file.bytes)]);
                }
            }
            wait::until("the files that Docker has", || {
                let found = files_of(&self.engines.keyhole.docker, name).unwrap();
                if found == expected {
                    Ok(())
                } else {
                    Err(format!("{transcript}\n{name} has {found:#?}, not {expected:#?}"))
                }
            });
        }
    }
}

fn run_seeds(first: u64) {
    for seed in seeds(first) {
        in_task_directories(move || {
            let mut run = Run::start(seed);
            run.both("shop", "compose up -d", &SERVICES);
            for _ in 0..STEPS {
                run.compare();
                run.step();
            }
            run.compare();
            for project in PROJECTS {
                run.both(project, "compose down -v --remove-orphans", &[]);
            }
            let cluster = &run.engines.keyhole.machine.cluster;
            let transcript = run.engines.transcript();
            assert_eq!(cluster.ok(["service", "ls", "-q"]), "", "{transcript}");
            // Only a value that no listed file or variable has any more is kept.
            let listed = PROJECTS.map(|project| run.secrets(project, &SERVICES)).concat();
            let only_copies = run.taken.iter().filter(|(secret, value)| {
                run.values.get(*secret).is_some_and(|now| now != *value || !listed.contains(secret))
            });
            let names = cluster.ok(["secret", "ls", "--format", "{{.Name}}"]);
            let kept = names.lines().filter(|name| !name.ends_with("_empty"));
            assert_eq!(kept.count(), only_copies.count(), "{transcript}\n{names}");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn even_seeds_match_plain_docker() {
    run_seeds(0);
}

#[test]
#[ignore = "needs root"]
fn odd_seeds_match_plain_docker() {
    run_seeds(1);
}
