//! Plain Docker is the oracle for `keyhole docker`. Two engines get the same random projects, stacks and
//! commands. After each step, their containers have the same files, bytes, owners and modes, except for the
//! differences that docs/apps/compose.md and docs/apps/swarm.md list.
//!
//! `KEYHOLE_SEED` repeats one run. `KEYHOLE_SOAK` makes it 40 seeds of each kind.

mod projects;
mod stacks;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use keyhole_tests::engine::{Docker, DockerMachine};
use keyhole_tests::{Cluster, CommandOutput, TestEnv, is_soak, run};

use crate::cluster::linearizability::Rng;

/// Targets in the directory, below it and outside.
const TARGETS: [&str; 5] = ["pw", "tls/key", "/run/secrets/token", "/etc/app/tls.key", "other"];
/// Prints a line for each file. Hidden names are left out, because Keyhole has `.elsewhere`.
const LIST: &str = r#"for file in /run/secrets/* /run/secrets/tls/* /etc/app/*; do
    [ ! -f $file ] || echo "$(busybox stat -c '%n|%u %g %a' $file)|$(cat $file || echo unreadable)"; done"#;

/// Owner and mode, and the bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileFacts {
    access: String,
    bytes: String,
}

/// What a container has, by path.
type ContainerFiles = BTreeMap<String, FileFacts>;

/// The two engines of one run.
struct Engines {
    plain: Docker,
    keyhole: DockerMachine,
    /// Has the directories of the projects, which both engines share.
    test_env: TestEnv,
    rng: Rng,
    /// What has happened, for failure messages.
    transcript: Vec<String>,
}

impl Engines {
    fn start(seed: u64) -> Self {
        let keyhole = DockerMachine::start(Cluster::start());
        let test_env = TestEnv::new();
        let transcript = vec![format!("KEYHOLE_SEED={seed}")];
        Self { plain: Docker::start(&test_env), keyhole, test_env, rng: Rng(seed), transcript }
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.below(all.len())]
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.rng.below(count) == 0
    }

    fn dir(&self, name: &str) -> PathBuf {
        let dir = self.test_env.dir().join(name);
        std::fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// The same line for plain Docker and for `keyhole docker`.
    fn commands(&mut self, dir: &Path, line: &str) -> [Command; 2] {
        self.transcript.push(format!("{}$ docker {line}", dir.file_name().unwrap().display()));
        let mut both = [self.plain.command(line.split(' ')), self.keyhole.command(line.split(' '))];
        for command in &mut both {
            command.current_dir(dir);
        }
        both
    }

    /// Runs both commands at once, and returns whether they have worked. Both have to agree.
    fn run_both(&self, [plain, keyhole]: [Command; 2]) -> bool {
        let output = std::thread::scope(|scope| {
            let plain = scope.spawn(|| run(plain, b""));
            let keyhole = run(keyhole, b"");
            [plain.join().unwrap(), keyhole]
        });
        self.check_outcomes(&output)
    }

    fn check_outcomes(&self, [plain, keyhole]: &[CommandOutput; 2]) -> bool {
        assert_eq!(
            plain.code == 0,
            keyhole.code == 0,
            "{}\n{plain:?}\n{keyhole:?}",
            self.transcript()
        );
        plain.code == 0
    }

    fn transcript(&self) -> String {
        self.transcript.join("\n")
    }
}

/// `None` if the container does not run any more.
fn files_of(docker: &Docker, container: &str) -> Option<ContainerFiles> {
    let output = docker.run(["exec", container, "sh", "-c", LIST]);
    if output.code != 0 {
        return None;
    }
    output
        .stdout
        .lines()
        .map(|line| {
            let [path, access, bytes] =
                Vec::from_iter(line.split('|').map(str::to_owned)).try_into().ok()?;
            Some((path, FileFacts { access, bytes }))
        })
        .collect()
}

/// What the template says about each running container, word by word.
fn running(docker: &Docker, template: &str) -> Vec<Vec<String>> {
    let ids = docker.ok(["ps", "-q"]);
    let output = docker.run(["inspect", "-f", template].into_iter().chain(ids.lines()));
    let lines = output.stdout.lines().filter(|line| !line.is_empty());
    lines.map(|line| line.split(' ').map(str::to_owned).collect()).collect()
}

/// The seeds of one of two tests that share the work.
fn seeds(first: u64) -> Vec<u64> {
    let given = std::env::var("KEYHOLE_SEED").ok().and_then(|seed| seed.parse().ok());
    let all = (first..if is_soak() { 40 } else { 2 }).step_by(2);
    given.map_or_else(|| all.collect(), |seed| vec![seed])
}
