//! Types a part of a page on [`Machines`], and compares the output with the page.
//!
//! A `console` block has commands. Any other block names a file after its language, and is added to
//! this file on the machine of the last command.
//!
//! What the text takes for granted, such as a running cluster or a lost machine, is in its *scene*,
//! `PAGE/PART.txt`. So are checks that the reader need not see. The first line of a scene is the path
//! of the page, and the heading at which the part begins, unless that is the top. The part ends where
//! the next scene begins. A line `@ TEXT` says that the next commands run when the reader comes to
//! this text, and a bare `@` stands for the end.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use keyhole_tests::manual::Machines;
use keyhole_tests::transcript::{Block, HOST_NAME, Step, blocks};
use regex::Regex;

/// Blocks that no scene types. CI runs the demo and the tests, `install/newcomer.rs` builds and
/// installs the package, and `containers/swarm.rs` types the lines for a Swarm.
const TESTED_ELSEWHERE: [&str; 7] = [
    "sudo apt update ",
    "apt install -y docker-compose ",
    "scripts/demo ",
    "scripts/test ",
    "scripts/package ",
    "apt update && apt install ",
    "alias docker=",
];
/// Read-only commands. A person would type them later than this test does, so they are retried for
/// a while.
const READ_ONLY_COMMANDS: &str = r"^(\w+=\S+ )?(journalctl|tail|\S+( \w+)? (ls|status|tail))\b";

/// Commands of Keyhole that print a delivered value, or a field for scripts.
const PRINTS_VALUES: &str = r"keyhole (run|dev|docker .*(run|exec)) |--format|\{\{";

pub(super) fn runs_elsewhere(block: &Block) -> bool {
    TESTED_ELSEWHERE.iter().any(|start| block.text.starts_with(start))
}

/// The release whose manual is typed against the program under test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    Current,
    /// Exit codes and values must be the same, but messages may differ.
    Previous,
}

pub(crate) struct Scene {
    /// `PAGE/PART`.
    pub name: String,
    /// The path of the page, from the root of the repository.
    pub(super) path: String,
    page: String,
    /// The bytes of the page that this scene types.
    pub(super) part: Range<usize>,
    /// The scene's file, from the end of its first line.
    script: String,
}

enum Action {
    Type(Step),
    /// A command of the scene, whose output no reader sees.
    Prepare(Step),
    Save {
        file: String,
        text: String,
    },
}

impl Scene {
    /// Reads the scenes of the repository at `root`.
    pub(crate) fn read_all(root: &Path) -> Vec<Self> {
        let mut scenes = Vec::new();
        let dir = root.join("tests/fixtures/manual");
        let entries = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
        for file in entries.filter(|path| path.is_dir()).flat_map(|dir| fs::read_dir(dir).unwrap())
        {
            let file = file.unwrap().path();
            let name = file.strip_prefix(&dir).unwrap().with_extension("").display().to_string();
            scenes.push(Self::parse(root, name, &fs::read_to_string(file).unwrap()));
        }
        scenes.sort_by_key(|scene| (scene.path.clone(), scene.part.start));
        for index in 1..scenes.len() {
            if scenes[index - 1].path == scenes[index].path {
                scenes[index - 1].part.end = scenes[index].part.start;
            }
        }
        scenes
    }

    fn parse(root: &Path, name: String, text: &str) -> Self {
        let first_line = text.lines().next().unwrap_or_default();
        let (path, heading) = first_line.split_once(' ').unwrap_or((first_line, ""));
        let page = fs::read_to_string(root.join(path))
            .unwrap_or_else(|error| panic!("{name}: cannot read the page '{path}': {error}"));
        let start = match heading {
            "" => 0,
            heading => page
                .find(&format!("\n{heading}\n"))
                .unwrap_or_else(|| panic!("{name}: {path} has no heading '{heading}'")),
        };
        let script = text[first_line.len()..].to_owned();
        Self { name, path: path.to_owned(), part: start..page.len(), page, script }
    }

    fn line_at(&self, offset: usize) -> usize {
        self.page[..offset].matches('\n').count() + 1
    }

    /// The scene's own commands, each with the line of the page before which it runs.
    pub(super) fn preparations(&self) -> Vec<(usize, Step)> {
        let mut steps = Vec::new();
        let Range { start: mut at, end } = self.part;
        for commands in self.script.split("\n@").skip(1) {
            let (mark, text) = commands.split_once('\n').unwrap();
            at = match mark.trim() {
                "" => end,
                mark => {
                    let distance = self.page[at..end].find(mark);
                    at + distance.unwrap_or_else(|| panic!("{}: '{mark}' is missing", self.name))
                }
            };
            let line = self.line_at(at);
            for mut step in (Block { line, language: String::new(), text: text.to_owned() }).steps()
            {
                if step.output.is_empty() {
                    step.output.push("...".to_owned());
                }
                steps.push((line, step));
            }
        }
        steps
    }

    fn actions(&self) -> Vec<(usize, Action)> {
        let preparations = self.preparations().into_iter();
        let mut actions =
            Vec::from_iter(preparations.map(|(line, step)| (line, Action::Prepare(step))));
        let lines = self.line_at(self.part.start)..self.line_at(self.part.end);
        for block in blocks(&self.page) {
            if !lines.contains(&block.line) || runs_elsewhere(&block) {
                continue;
            }
            if let Some((_, file)) = block.language.split_once(' ') {
                actions
                    .push((block.line, Action::Save { file: file.to_owned(), text: block.text }));
            } else {
                assert_eq!(
                    block.language, "console",
                    "{}:{}: nobody types this block",
                    self.path, block.line
                );
                actions
                    .extend(block.steps().into_iter().map(|step| (step.line, Action::Type(step))));
            }
        }
        actions.sort_by_key(|(line, _)| *line);
        actions
    }

    /// Types the part on new machines, and panics at the first difference.
    pub(crate) fn run(&self, release: Release) {
        let mut machines = Machines::default();
        let mut host = HOST_NAME.to_owned();
        let mut hidden = Vec::new();
        for (line, action) in self.actions() {
            match action {
                Action::Save { file, text } => machines.append(&host, &file, &text),
                Action::Type(ref step) | Action::Prepare(ref step) => {
                    let location = format!("{}:{line}", self.path);
                    let said = type_step(&mut machines, step, &location, release);
                    if matches!(action, Action::Type(_)) && release == Release::Current {
                        let warnings = step.hidden_warnings(&said);
                        hidden.extend(warnings.iter().map(|text| format!("{location}: {text}")));
                    }
                    host.clone_from(&step.host);
                }
            }
        }
        assert!(hidden.is_empty(), "the page hides these warnings:\n{}", hidden.join("\n"));
    }
}

/// Whether a line of a page's output shows that its command fails.
fn is_error(line: &str) -> bool {
    (line.starts_with("keyhole: ") && !line.starts_with("keyhole: warning: "))
        || line.starts_with("cat: ")
        || line.contains("\"error\"")
}

fn type_step(machines: &mut Machines, step: &Step, location: &str, release: Release) -> String {
    let Step { host, command, output, .. } = step;
    let looks =
        Regex::new(READ_ONLY_COMMANDS).unwrap().is_match(command) && !command.contains("--wait");
    let should_fail = output.iter().any(|line| is_error(line));
    let is_previous = release == Release::Previous;
    let may_be_reworded = is_previous
        && command.contains("keyhole ")
        && !Regex::new(PRINTS_VALUES).unwrap().is_match(command);
    let start = Instant::now();
    loop {
        let finished = if is_previous {
            machines.run_ignoring_failures(host, command)
        } else {
            machines.run(host, command)
        };
        let is_last_try = !looks || start.elapsed() > Duration::from_secs(30);
        // With a higher exit code, the command fails in another way, such as for an unknown option.
        let is_reworded = may_be_reworded && is_last_try && matches!(finished.code, 0 | 1);
        if should_fail == (finished.code != 0)
            && (step.matches_output(&finished.stdout) || is_reworded)
        {
            println!("{:5.1} s {host}# {command}", start.elapsed().as_secs_f32());
            return finished.stdout;
        }
        if is_last_try {
            let expected = output.join("\n");
            panic!(
                "{location}: {host}# {command}\n{}{}--- exit code {}; expected:\n{expected}",
                finished.stdout, finished.stderr, finished.code
            );
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}
