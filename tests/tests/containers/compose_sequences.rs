//! Random sequences of deployments, edits and rotations, in two projects of the same name and on two
//! machines. No value may be lost, and no container may get the value of another project.

use std::collections::BTreeSet;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{TestEnv, is_soak};

use crate::cluster::linearizability::Rng;

const STEPS: usize = 14;
/// What a step does. The frequent ones are listed more than once.
const ACTIONS: [&str; 13] = [
    "up -d", "up -d", "up -d", "up -d", "restart", "down", "down -v", "down -v", "edit", "edit",
    "copy", "rotate", "spoil",
];
/// The machine and the application of each checkout. All directories are called `docker`.
const CHECKOUTS: [(usize, &str); 3] = [(0, "wiki"), (0, "blog"), (1, "wiki")];

/// What the secret must be.
#[derive(Debug)]
struct Stored {
    creator: usize,
    current: String,
    versions: BTreeSet<String>,
    /// What the creator's file had when it last equalled a version.
    imported: String,
}

struct Run<'a> {
    machines: &'a [Systemd; 2],
    rng: Rng,
    /// `None` for a deleted file.
    files: [Option<String>; 3],
    stored: Option<Stored>,
    is_up: [bool; 3],
    transcript: Vec<String>,
}

fn boot(test_envs: &[TestEnv; 2], hostnames: [&str; 2]) -> [Systemd; 2] {
    let machines = test_envs.each_ref().map(|test_env| Systemd::boot(test_env, &[]));
    machines[0].connect(&machines[1]);
    for (machine, hostname) in machines.iter().zip(hostnames) {
        machine.ok(&format!("hostname {hostname}"));
    }
    let token = machines[0].ok("keyhole cluster init >&2 && keyhole cluster join-token -q node");
    machines[1].ok(&format!("printf '{token}' | keyhole cluster join 10.0.0.1:7070"));
    let operator =
        machines[0].ok("keyhole operator create ci --role admin --out /tmp/ci >&2 && cat /tmp/ci");
    std::fs::write(machines[1].dir().join("ci"), operator).unwrap();
    machines[1].ok("keyhole context create ci --from - </tmp/test/ci && keyhole context use ci");
    machines.iter().for_each(Systemd::start_docker);
    for (machine, app) in CHECKOUTS {
        machines[machine].ok(&format!(
            "mkdir -p /srv/{app}/docker && echo '{{services: {{{app}: {{image: bb, command: sleep 9999, \
             network_mode: none, stop_grace_period: 0s, secrets: [pw]}}}}, secrets: {{pw: {{file: pw}}}}}}' \
             >/srv/{app}/docker/compose.yaml"
        ));
    }
    machines
}

impl Run<'_> {
    fn new_value(&self) -> String {
        format!("{}-{}", self.rng.0, self.transcript.len())
    }

    fn shell(&self, checkout: usize, script: &str) -> keyhole_tests::CommandOutput {
        let (machine, app) = CHECKOUTS[checkout];
        self.machines[machine].run(&format!("cd /srv/{app}/docker && {script}"))
    }

    fn write(&mut self, checkout: usize, value: Option<String>) {
        let script =
            value.as_ref().map_or("rm -f pw".to_owned(), |value| format!("printf '{value}' >pw"));
        assert_eq!(self.shell(checkout, &script).code, 0);
        self.files[checkout] = value;
    }

    /// Applies a checkout's file to the model. Returns whether its container may start, and whether `up` succeeds.
    fn deploy(&mut self, checkout: usize) -> (bool, bool) {
        let Some(file) = self.files[checkout].clone() else { return (false, false) };
        let Some(stored) = &mut self.stored else {
            let versions = [file.clone()].into();
            self.stored =
                Some(Stored { creator: checkout, current: file.clone(), versions, imported: file });
            return (true, true);
        };
        if stored.creator != checkout {
            let is_known = stored.versions.contains(&file);
            let is_replica =
                CHECKOUTS[checkout].0 != CHECKOUTS[stored.creator].0 && self.is_up[checkout];
            return (is_known || (is_replica && file.is_empty()), is_known);
        }
        if file != stored.imported {
            if file.is_empty() && !stored.current.is_empty() {
                return (true, false);
            }
            stored.versions.insert(file.clone());
            stored.current.clone_from(&file);
        }
        stored.imported = file;
        (true, true)
    }

    fn compose(&mut self, checkout: usize, args: &str) {
        let output =
            self.shell(checkout, &format!("keyhole docker compose --progress quiet {args}"));
        self.transcript.push(format!("  {output:?}"));
        let is_creator = self.stored.as_ref().is_some_and(|stored| stored.creator == checkout);
        let mut succeeds = true;
        match args {
            "up -d" => {
                let starts;
                (starts, succeeds) = self.deploy(checkout);
                self.is_up[checkout] |= starts;
            }
            "restart" if is_creator && self.is_up[checkout] => drop(self.deploy(checkout)),
            "restart" => {}
            _ => self.is_up[checkout] = false,
        }
        if args == "down -v" && is_creator && !self.is_up.contains(&true) {
            self.stored.take_if(|stored| self.files[checkout].as_ref() == Some(&stored.current));
        }
        assert_eq!(output.code == 0, succeeds, "{}", self.transcript.join("\n"));
    }

    fn step(&mut self) {
        let action = ACTIONS[self.rng.below(ACTIONS.len())];
        let checkout = self.rng.below(CHECKOUTS.len());
        self.transcript.push(format!("{action} in {:?}", CHECKOUTS[checkout]));
        let value = self.new_value();
        match action {
            "edit" => self.write(checkout, Some(value)),
            "copy" => {
                self.write(checkout, self.stored.as_ref().map(|stored| stored.current.clone()))
            }
            "spoil" => {
                let is_emptied = self.rng.below(2) == 0;
                self.write(checkout, is_emptied.then(String::new));
            }
            "rotate" => {
                let Some(stored) = &mut self.stored else { return };
                self.machines[0]
                    .ok(&format!("printf '{value}' | keyhole secret rotate docker_pw -"));
                stored.versions.insert(value.clone());
                stored.current = value;
            }
            _ => self.compose(checkout, action),
        }
    }

    fn check(&self) {
        let story = format!("{}\n{:?}", self.transcript.join("\n"), self.stored);
        let Some(stored) = &self.stored else {
            assert_eq!(self.machines[0].ok("keyhole secret ls -q"), "", "{story}");
            return;
        };
        let compare = format!(
            "printf '{}' | keyhole secret apply --dry-run --allow-empty docker_pw -",
            stored.current
        );
        assert_eq!(self.machines[0].run(&compare).stdout, "docker_pw: unchanged\n", "{story}");
        for (checkout, (machine, app)) in CHECKOUTS.into_iter().enumerate() {
            let read = format!("docker exec docker-{app}-1 cat /run/secrets/pw");
            if self.is_up[checkout] {
                let script = format!("value=$({read}) && [ \"$value\" = '{}' ]", stored.current);
                self.machines[machine].wait_until(&story, &script);
            } else {
                assert_ne!(self.machines[machine].run(&read).code, 0, "{story}");
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn no_sequence_loses_a_value_or_delivers_a_foreign_one() {
    let seeds: Vec<u64> = match std::env::var("KEYHOLE_SEED") {
        Ok(seeds) => seeds.split(',').map(|seed| seed.parse().unwrap()).collect(),
        Err(_) => (0..if is_soak() { 60 } else { 1 }).collect(),
    };
    let test_envs = [(); 2].map(|()| TestEnv::new());
    let machines = &boot(&test_envs, ["host1", "host2"]);
    for seed in seeds {
        let transcript = vec![format!("KEYHOLE_SEED={seed}")];
        let mut run = Run {
            machines,
            rng: Rng(seed),
            files: Default::default(),
            stored: None,
            is_up: [false; 3],
            transcript,
        };
        for (checkout, (_, app)) in CHECKOUTS.into_iter().enumerate() {
            run.write(checkout, Some(format!("{app}{seed}")));
        }
        for _ in 0..STEPS {
            run.step();
            run.check();
        }
        (0..CHECKOUTS.len()).for_each(|checkout| run.compose(checkout, "down"));
        machines[0].ok("keyhole secret ls -q | xargs -r keyhole secret rm");
    }
}

/// Deploys the wiki with this password.
fn up(password: &str) -> String {
    format!("cd /srv/wiki/docker && printf {password} >pw && keyhole docker compose up -d")
}

#[test]
#[ignore = "needs root"]
fn the_node_that_replaces_a_machine_may_change_its_values() {
    let test_envs = [(); 2].map(|()| TestEnv::new());
    let [heir, lost] = &boot(&test_envs, ["host1", "host2"]);
    lost.ok(&up("one"));
    let refused = heir.run(&up("two"));
    assert!(refused.stderr.contains("from /srv/wiki/docker on host2"), "{refused:?}");
    // The other machine's path is below this project's directory, and does not exist.
    heir.ok("cd /srv/wiki && mv docker/compose.yaml . && mv docker/pw . && printf one >pw && keyhole docker compose -p docker up -d");
    heir.ok("cd /srv/wiki && cp compose.yaml docker/");

    lost.ok("systemctl stop docker.socket docker keyhole-credentials.socket keyhole-node");
    heir.wait_until("the replacement", "keyhole node replace host2 host1");
    heir.ok(&up("two"));
    assert_eq!(heir.ok("docker exec docker-wiki-1 cat /run/secrets/pw"), "two");
}

#[test]
#[ignore = "needs root"]
fn an_equal_host_name_gives_no_right_to_a_value() {
    let test_envs = [(); 2].map(|()| TestEnv::new());
    let [production, staging] = &boot(&test_envs, ["debian", "debian"]);
    production.ok(&up("one"));
    let refused = staging.run(&up("other"));
    assert!(refused.stderr.contains("differs. Nothing was changed"), "{refused:?}");
    production.ok(&up("two"));
    assert_eq!(production.ok("keyhole secret ls --format '{{.Version}}'"), "2\n");
}
