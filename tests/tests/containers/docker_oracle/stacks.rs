//! Two random stacks in one Swarm.
//!
//! An update waits an hour after the first replica, so replicas of several generations run side by side.
//! The two Swarms may replace different ones. So a label names each container's generation, and containers
//! of the same generation are compared.

use std::collections::BTreeMap;
use std::fs;

use keyhole_tests::engine::Docker;
use keyhole_tests::{in_task_directories, wait};
use serde_json::{Value, json};

use super::{ContainerFiles, Engines, TARGETS, files_of, running, seeds};

const STEPS: usize = 8;
const STACKS: [&str; 2] = ["shop", "blog"];
const SERVICE: &str = "{{.Spec.Name}} {{.Spec.Mode.Replicated.Replicas}} {{.Spec.TaskTemplate.ContainerSpec.Labels.generation}}";
const CONTAINER: &str = r#"{{index .Config.Labels "com.docker.swarm.service.name"}} {{.Id}} {{.Config.Labels.generation}}"#;

struct Run {
    engines: Engines,
    /// The names of the secrets that each deployed stack has now.
    secrets: BTreeMap<&'static str, Vec<String>>,
    /// What Docker's containers of each generation have.
    generations: BTreeMap<String, ContainerFiles>,
}

/// Whether a secret has an owner and a mode. A Swarm gives the same to all files of one secret.
fn is_private(name: &str) -> bool {
    name.ends_with(['1', '2', '5', '6', '9'])
}

impl Run {
    fn both(&mut self, stack: &str, line: &str) -> bool {
        let both = self.engines.commands(&self.engines.dir(stack), line);
        self.engines.run_both(both)
    }

    /// Writes a new stack file and deploys it. As Docker demands, each new value has a new name.
    fn deploy(&mut self, stack: &'static str) {
        let generation = self.engines.transcript.len();
        let dir = self.engines.dir(stack);
        let name = format!("s{generation}");
        fs::write(dir.join(&name), format!("{stack}.{name}")).unwrap();
        let names = self.secrets.entry(stack).or_default();
        names.push(name);
        let names = names.clone();
        let mut secrets = Vec::new();
        for target in TARGETS {
            let source = &names[self.engines.rng.below(names.len())];
            let mut secret = json!({"source": source, "target": target});
            if is_private(source) {
                secret["uid"] = "7".into();
                secret["mode"] = 0o440.into();
            }
            secrets.extend(self.engines.one_in(2).then_some(secret));
        }
        let mut web = json!({
            "image": "bb", "command": "sleep 1000", "networks": ["host"], "stop_signal": "KILL", "secrets": secrets,
            "labels": {"generation": generation.to_string()},
            "deploy": {"replicas": 2, "update_config": {"delay": "1h", "monitor": "0s"}},
        });
        if self.engines.one_in(4) {
            web["configs"] = json!([{"source": "ca", "target": "/run/secrets/ca.pem"}]);
        }
        self.engines.transcript.push(format!("{stack}: {} and {}", web["secrets"], web["configs"]));
        fs::write(dir.join("ca.pem"), "certificate").unwrap();
        let file = json!({
            "version": "3.8",
            "services": {"web": web},
            "secrets": names.iter().map(|name| (name.clone(), json!({"file": name}))).collect::<Value>(),
            "configs": {"ca": {"file": "ca.pem"}},
            "networks": {"host": {"name": "host", "external": true}},
        });
        fs::write(dir.join("stack.yaml"), file.to_string()).unwrap();
        let line = format!("stack deploy --resolve-image never -c stack.yaml {stack}");
        assert!(self.both(stack, &line), "{}", self.engines.transcript());
    }

    fn step(&mut self) {
        let stack = self.engines.pick(&["shop", "shop", "blog"]);
        let Some(names) = self.secrets.get(stack).cloned() else { return self.deploy(stack) };
        let generation = self.engines.transcript.len();
        let [old, new] = [0, 1].map(|_| &names[self.engines.rng.below(names.len())]);
        let access = if is_private(new) { ",uid=7,mode=0440" } else { "" };
        let line = match self.engines.rng.below(8) {
            0..=2 => return self.deploy(stack),
            3 | 4 => format!(
                "service update -d --no-resolve-image --container-label-add generation={generation} \
                 --secret-rm {stack}_{old} --secret-add source={stack}_{new},target=n{generation}{access} {stack}_web"
            ),
            5 => format!("service rollback -d {stack}_web"),
            6 => format!("service scale -d {stack}_web={}", self.engines.pick(&[1, 3])),
            _ => {
                self.secrets.remove(stack);
                format!("stack rm {stack}")
            }
        };
        self.both(stack, &line);
    }

    fn compare(&mut self) {
        let transcript = self.engines.transcript();
        let settled =
            |docker| wait::until(&format!("the replicas of {transcript}\n"), || settled(docker));
        for (generation, files) in settled(&self.engines.plain) {
            assert_eq!(
                *self.generations.entry(generation).or_insert_with(|| files.clone()),
                files,
                "{transcript}"
            );
        }
        for (generation, files) in settled(&self.engines.keyhole.docker) {
            assert_eq!(
                files, self.generations[&generation],
                "generation {generation} of {transcript}"
            );
        }
    }
}

/// The generation and the files of each container, once each service has its replicas, and one of its newest generation.
fn settled(docker: &Docker) -> Result<Vec<(String, ContainerFiles)>, String> {
    let ids = docker.ok(["service", "ls", "-q"]);
    let services =
        docker.run(["service", "inspect", "-f", SERVICE].into_iter().chain(ids.lines())).stdout;
    let containers = running(docker, CONTAINER);
    let mut replicas = 0;
    for service in services.lines().map(|line| Vec::from_iter(line.split(' '))) {
        let own = Vec::from_iter(containers.iter().filter(|words| words[0] == service[0]));
        if own.len().to_string() != service[1] || !own.iter().any(|words| words[2] == service[2]) {
            return Err(docker.ok(["service", "ps", "--no-trunc", service[0]]));
        }
        replicas += own.len();
    }
    if replicas != containers.len() {
        return Err(format!("{containers:?}"));
    }
    let files =
        containers.iter().map(|words| Some((words[2].clone(), files_of(docker, &words[1])?)));
    files.collect::<Option<_>>().ok_or_else(|| format!("{containers:?}"))
}

fn run_seeds(first: u64) {
    for seed in seeds(first) {
        in_task_directories(move || {
            let mut run = Run {
                engines: Engines::start(seed),
                secrets: BTreeMap::new(),
                generations: BTreeMap::new(),
            };
            run.engines.plain.start_swarm();
            run.engines.keyhole.docker.start_swarm();
            for _ in 0..STEPS {
                run.step();
                run.compare();
            }
            for stack in STACKS {
                run.both(stack, &format!("stack rm {stack}"));
            }
            let cluster = &run.engines.keyhole.machine.cluster;
            let left = cluster.ok(["service", "ls", "-q"]) + &cluster.ok(["secret", "ls", "-q"]);
            assert_eq!(left, "", "{}", run.engines.transcript());
            run.both("shop", "swarm leave --force");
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
