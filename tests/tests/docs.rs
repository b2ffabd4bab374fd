//! Types every block of the manual on [`Machines`], and compares the output with the page.
//!
//! A `console` block has commands. Any other block names a file after its language, and is added to
//! this file on the machine of the last command.
//!
//! What a page takes for granted, such as a running cluster or a lost machine, is in its *scene*,
//! `tests/manual/PAGE.txt`. So are checks that the reader need not see. There, a line `@ TEXT` says that
//! the next commands run when the reader comes to this text, and a bare `@` stands for the end.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keyhole_tests::manual::Machines;
use keyhole_tests::transcript::{Block, HOST_NAME, Step, blocks};
use regex::Regex;

/// Blocks that this test does not type. CI runs the demo and the tests, `scripts/soak` builds the package,
/// `packages.rs` types the lines that install it, and `docker.rs` those for a Swarm.
const TESTED_ELSEWHERE: [&str; 4] =
    ["cargo test ", "scripts/package ", "apt update && apt install ", "alias docker="];
/// `scripts/test-kubernetes` types this page.
const IN_KUBERNETES: &str = "docs/KUBERNETES.md";
/// Read-only commands. A person would type them later than this test does, so they are retried for
/// a while.
const READ_ONLY_COMMANDS: &str = r"^(\w+=\S+ )?(journalctl|tail|\S+( \w+)? (ls|status|tail))\b";

fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("it is a member of the workspace").to_owned()
}

fn runs_elsewhere(block: &Block) -> bool {
    TESTED_ELSEWHERE.iter().any(|start| block.text.starts_with(start))
}

enum Action {
    Type(Step),
    Save { file: String, text: String },
}

/// The commands of a scene, each with the line of the page before which it runs.
fn scene(name: &str, page: &str) -> Vec<(usize, Action)> {
    let name = Path::new(name).with_extension("txt");
    let path = root().join("tests/manual").join(name.file_name().unwrap());
    let scene = format!("\n{}", fs::read_to_string(path).unwrap_or_default());
    let mut actions = Vec::new();
    let mut at = 0;
    for part in scene.split("\n@").skip(1) {
        let (mark, text) = part.split_once('\n').unwrap();
        at = match mark.trim() {
            "" => page.len(),
            mark => at + page[at..].find(mark).unwrap_or_else(|| panic!("the page lacks '{mark}'")),
        };
        let line = page[..at].matches('\n').count() + 1;
        for mut step in (Block { line, language: String::new(), text: text.to_owned() }).steps() {
            if step.output.is_empty() {
                step.output.push("...".to_owned());
            }
            actions.push((line, Action::Type(step)));
        }
    }
    actions
}

fn check(name: &str) {
    let page = fs::read_to_string(root().join(name)).unwrap();
    let mut actions = scene(name, &page);
    for block in blocks(&page).into_iter().filter(|block| !runs_elsewhere(block)) {
        if let Some((_, file)) = block.language.split_once(' ') {
            actions.push((block.line, Action::Save { file: file.to_owned(), text: block.text }));
        } else {
            assert_eq!(block.language, "console", "{name}:{}: nobody types this block", block.line);
            actions.extend(block.steps().into_iter().map(|step| (step.line, Action::Type(step))));
        }
    }
    actions.sort_by_key(|(line, _)| *line);
    let mut machines = Machines::default();
    let mut host = HOST_NAME.to_owned();
    for (line, action) in actions {
        match action {
            Action::Save { file, text } => machines.append(&host, &file, &text),
            Action::Type(step) => {
                type_step(&mut machines, &step, &format!("{name}:{line}"));
                host = step.host;
            }
        }
    }
}

fn type_step(machines: &mut Machines, step: &Step, location: &str) {
    let Step { host, command, output, .. } = step;
    let looks =
        Regex::new(READ_ONLY_COMMANDS).unwrap().is_match(command) && !command.contains("--wait");
    let is_error = |line: &String| {
        line.starts_with("keyhole: ") || line.starts_with("cat: ") || line.contains("\"error\"")
    };
    let start = Instant::now();
    loop {
        let finished = machines.run(host, command);
        if step.matches_output(&finished.stdout)
            && (finished.code == 0 || output.iter().any(is_error))
        {
            return println!("{:5.1} s {host}# {command}", start.elapsed().as_secs_f32());
        }
        if !looks || start.elapsed() > Duration::from_secs(30) {
            let logs = machines.logs();
            let expected = output.join("\n");
            panic!(
                "{location}: {host}# {command}\n{}{}--- exit code {}; expected:\n{expected}\n--- logs:\n{logs}",
                finished.stdout, finished.stderr, finished.code
            );
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

macro_rules! pages {
    ($($test:ident: $page:literal,)*) => {
        const TYPED: &[&str] = &[$($page),*];
        $(#[test]
        #[ignore = "needs root"]
        fn $test() {
            check($page);
        })*
    };
}

pages! {
    readme: "README.md",
    getting_started: "docs/GETTING-STARTED.md",
    containers: "docs/CONTAINERS.md",
    rotate: "docs/ROTATE.md",
    rollouts: "docs/ROLLOUTS.md",
    templates: "docs/TEMPLATES.md",
    variables: "docs/VARIABLES.md",
    rotator: "docs/ROTATOR.md",
    stores: "docs/STORES.md",
    install: "docs/INSTALL.md",
    operation: "docs/OPERATION.md",
    managers: "docs/MANAGERS.md",
    operators: "docs/OPERATORS.md",
    keys: "docs/KEYS.md",
    unlock: "docs/UNLOCK.md",
    backup: "docs/BACKUP.md",
    audit: "docs/AUDIT.md",
    break_in: "docs/BREAK-IN.md",
    troubleshooting: "docs/TROUBLESHOOTING.md",
    metrics: "docs/METRICS.md",
    commands: "docs/COMMANDS.md",
}

/// The path and the text of each document.
fn documents() -> Vec<(PathBuf, String)> {
    let files = ["", "docs", "docs/adr"]
        .into_iter()
        .flat_map(|dir| fs::read_dir(root().join(dir)).unwrap());
    let pages = files
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension() == Some("md".as_ref()));
    pages.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

#[test]
fn no_block_is_untested_or_deletes_a_cluster() {
    for (path, page) in documents() {
        let name = path.strip_prefix(root()).unwrap().to_str().unwrap();
        let mut prose = page.clone();
        for block in blocks(&page) {
            let is_picture = name == "docs/ARCHITECTURE.md" && block.language.is_empty();
            assert!(
                TYPED.contains(&name)
                    || name == IN_KUBERNETES
                    || is_picture
                    || runs_elsewhere(&block),
                "{name}:{}: nobody types it",
                block.line
            );
            for words in ["rm -r", "kill %", "until "] {
                assert!(
                    !block.text.contains(words),
                    "{name}:{}: '{words}' belongs into the scene",
                    block.line
                );
            }
            prose = prose.replace(&block.text, "");
        }
        assert!(!prose.contains("\n\n    "), "{name}: nobody types an indented block");
    }
}

fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter(|line| line.starts_with("##"));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.replace(|letter: char| !letter.is_alphanumeric() && letter != '-', "")
    };
    headings.map(anchor).collect()
}

#[test]
fn every_link_resolves() {
    // Error messages of released programs link to these targets.
    let released = "](KEYS.md#when-a-root-ca-expires) ](KEYS.md#where-a-key-file-can-be) \
                    ](MANAGERS.md#old-disks) ](MANAGERS.md#managers-differ)";
    let link = Regex::new(r"\]\(([^):#]*)#?([^):]*)\)").unwrap();
    let mut broken = Vec::new();
    for (path, page) in
        documents().into_iter().chain([(root().join("docs/errors"), released.into())])
    {
        for (whole, [file, anchor]) in link.captures_iter(&page).map(|found| found.extract()) {
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let has_anchor =
                || anchors(&fs::read_to_string(&target).unwrap()).contains(&anchor.into());
            if !target.exists() || !anchor.is_empty() && !has_anchor() {
                broken.push(format!("{}: {whole}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_audit_action_is_documented() {
    let page = fs::read_to_string(root().join("docs/AUDIT-FORMAT.md")).unwrap();
    let (changes, _) = page.split_once("## Other lines").unwrap();
    let code =
        fs::read_to_string(root().join("manager/evidence/src/audit/record/objects.rs")).unwrap();
    let action = Regex::new(r#"=> "([a-z]+\.[a-z.-]+)""#).unwrap();
    assert!(action.is_match(&code));
    for found in action.captures_iter(&code) {
        assert!(changes.contains(&format!("`{}`", &found[1])), "{}", &found[1]);
    }
}
