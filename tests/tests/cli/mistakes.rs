//! Types the mistakes of a newcomer, and compares the answers with `tests/fixtures/mistakes.txt`. The
//! commands run in order against one cluster, so they depend on each other.
//!
//! To add a mistake, append a line `$ COMMAND`. `KEYHOLE_GOLDEN=write` rewrites the answers. Review
//! the difference: every answer has to lead to the right command.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use keyhole_tests::{Cluster, CommandOutput, Node, NodeOptions, keyhole_binary, run};
use regex::Regex;

const TRANSCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/mistakes.txt");

/// The secret values that the commands contain.
const VALUES: [&str; 3] = ["hunter2", "hunter3", "newpassword"];

/// Patterns for what differs from run to run, and their replacements.
const VARIABLE_PARTS: [(&str, &str); 7] = [
    (r"\bKH-\d-[0-9a-z-]+", "<token>"),
    (r"\b[0-9a-z]{25}\b", "<id>"),
    // A random id can start with a wrong name, such as the `1` in `secret rollback db 1`.
    (r"(not found): it is only the beginning of an id; give the name, or [a-z0-9 ]+", "${1}"),
    (r"\d{4}-\d\d-\d\dT[0-9:.]+Z", "<time>"),
    (r"\d{4}-\d\d-\d\d \d\d:\d\d UTC", "<time>"),
    (r"(?i:less than a second|about a minute|\d+ seconds?|\d+ minutes?) ago", "<time>"),
    // The width of a column depends on the times in it.
    (r"(\S) {3,}", "${1}   "),
];

/// Runs commands in an empty home directory, with the test's manager and node as the defaults.
struct Shell {
    home: PathBuf,
    host: String,
    node_socket: PathBuf,
}

impl Shell {
    fn new(cluster: &Cluster, node: &Node) -> Self {
        let home = cluster.test_env().dir().join("home");
        fs::create_dir_all(home.join("bin")).unwrap();
        let binary = keyhole_binary().canonicalize().unwrap();
        std::os::unix::fs::symlink(binary, home.join("bin/keyhole")).unwrap();
        let host = format!("unix://{}", cluster.socket().display());
        Self { home, host, node_socket: node.socket() }
    }

    /// Standard error is merged into standard output, as on a terminal.
    fn run(&self, line: &str) -> CommandOutput {
        let mut bash = Command::new("bash");
        bash.arg("-c").arg(format!("exec 2>&1; {line}")).current_dir(&self.home);
        bash.env_clear()
            .env("PATH", format!("{}/bin:/usr/bin:/bin", self.home.display()))
            .env("HOME", &self.home)
            .env("KEYHOLE_CONTEXT_DIR", self.home.join("contexts"))
            .env("KEYHOLE_HOST", &self.host)
            .env("KEYHOLE_NODE_SOCKET", &self.node_socket);
        run(bash, b"")
    }

    /// The long options of the command that `args` start with, including the global options.
    /// `None` if there is no such command.
    fn options_of(&self, args: &str) -> Option<Vec<String>> {
        let mut words = args.split_whitespace().map(|word| word.trim_end_matches([':', '.']));
        let mut line = "keyhole help".to_owned();
        let mut options = Vec::new();
        loop {
            let help = self.run(&line);
            if help.code != 0 {
                return None;
            }
            let rows = help.stdout.lines().filter(|row| row.trim_start().starts_with('-'));
            options.extend(rows.filter_map(|row| long_options(row).next()));
            let has_subcommands = help.stdout.contains(" <COMMAND>\n");
            match words.next() {
                Some(word) if has_subcommands && is_command_name(word) => {
                    line = format!("{line} {word}");
                }
                _ => return Some(options),
            }
        }
    }
}

fn is_command_name(word: &str) -> bool {
    !word.starts_with('-') && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
}

fn long_options(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
        .filter(|word| word.starts_with("--") && word.len() > 2)
        .map(str::to_owned)
}

/// The commands and options that the answer to `typed` advises, but that do not exist.
fn wrong_advice(shell: &Shell, typed: &str, answer: &str) -> Vec<String> {
    let command = Regex::new(r"\bkeyhole ([^'`;,|()\n]+)").unwrap();
    let mut wrong = Vec::new();
    // An option outside a command was typed, or belongs to the typed or to an advised command.
    let mut known: Vec<String> = long_options(typed).collect();
    let (_, typed_args) = typed.split_once("keyhole ").unwrap();
    known.extend(shell.options_of(typed_args).unwrap_or_default());
    for advice in command.captures_iter(answer) {
        // The words after `--` or `docker` belong to another program.
        let args = advice[1].split(" -- ").next().unwrap();
        let args = if args.starts_with("docker ") { "docker" } else { args };
        match shell.options_of(args) {
            Some(options) => {
                wrong.extend(long_options(args).filter(|option| !options.contains(option)));
                known.extend(options);
            }
            None => wrong.push(advice[0].to_owned()),
        }
    }
    let prose = command.replace_all(answer, "");
    wrong.extend(long_options(&prose).filter(|option| !known.contains(option)));
    wrong
}

#[test]
#[ignore = "needs root"]
fn every_mistake_gets_its_reviewed_answer() {
    let cluster = Cluster::start();
    let args = vec!["--hostname".to_owned(), "node-1".to_owned()];
    let node = cluster.node_with(NodeOptions { args, ..NodeOptions::default() });
    let shell = Shell::new(&cluster, &node);
    let invented = "try 'keyhole secret burn', 'keyhole secret ls --quiet --loud' or --soft";
    assert_eq!(
        wrong_advice(&shell, "keyhole status", invented),
        ["keyhole secret burn", "--loud", "--soft"]
    );

    let reviewed = fs::read_to_string(TRANSCRIPT).unwrap();
    let variable_parts = VARIABLE_PARTS.map(|(pattern, text)| (Regex::new(pattern).unwrap(), text));
    let mut entries = Vec::new();
    let mut faults = Vec::new();
    for typed in reviewed.lines().filter_map(|line| line.strip_prefix("$ ")) {
        let CommandOutput { code, stdout, .. } = shell.run(typed);
        if VALUES.iter().any(|&value| stdout.contains(value)) {
            faults.push(format!("{typed}: the answer contains a value"));
        }
        for advice in wrong_advice(&shell, typed, &stdout) {
            faults.push(format!("{typed}: the answer advises {advice}, which does not exist"));
        }
        let mut answer = stdout.replace(&cluster.address().to_string(), "<address>");
        for (pattern, text) in &variable_parts {
            answer = pattern.replace_all(&answer, *text).into_owned();
        }
        entries.push(format!("$ {typed}\n{answer}[{code}]\n"));
    }
    assert!(entries.len() >= 71, "only {} commands were found", entries.len());

    let actual = entries.join("\n");
    if std::env::var("KEYHOLE_GOLDEN").is_ok_and(|word| word == "write") {
        fs::write(TRANSCRIPT, actual).unwrap();
    } else if actual != reviewed {
        faults.push("the answers have changed; review them with KEYHOLE_GOLDEN=write".to_owned());
        faults.extend(entries.into_iter().filter(|entry| !reviewed.contains(entry.as_str())));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
#[ignore = "needs root"]
fn following_the_advice_of_secret_rm_removes_the_secret() {
    let cluster = keyhole_tests::Cluster::start();
    cluster.ok_with(["secret", "create", "db", "-"], br#"{"user": "shop"}"#);
    cluster.ok_with(["secret", "apply", "--template", "url", "-"], br#"{{ secret "db" }}"#);
    cluster.ok(["service", "create", "--any-node", "old", "--secret", "source=db,version=1"]);
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "source=db,field=user"]);
    // The grants go first, and then the previous specs.
    for _ in 0..2 {
        let advice = cluster.keyhole(["secret", "rm", "db"]).stderr;
        for command in advice.lines().filter_map(|line| line.strip_prefix("  keyhole ")) {
            cluster.ok(command.split(' '));
        }
    }
    cluster.ok(["secret", "rm", "db"]);
}
