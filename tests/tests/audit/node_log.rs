//! The nodes' audit log (guarantees G11 and G21). Its lines form a hash chain, as on managers. The
//! node's manager periodically records the head of this chain in its own audit log. `audit verify`
//! uses both to detect tampering.

use std::fs;
use std::path::{Path, PathBuf};

use keyhole_tests::{CommandOutput, Machine, run};
use keyhole_wire::chain::{ChainHead, ChainedLine};
use rustix::process::Signal;

fn audit(machine: &Machine) -> PathBuf {
    machine.node.data().join("audit")
}

fn lines(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

fn write(file: &Path, lines: &[String]) {
    fs::write(file, lines.join("\n") + "\n").unwrap();
}

/// The chain head that this line represents.
fn head(line: &str) -> ChainHead {
    ChainedLine::parse(line.as_bytes()).unwrap().head
}

/// Starts a task that opens the secret `pw` this many times, and waits for the lines about it.
fn read_pw(machine: &Machine, times: usize) {
    let file = audit(machine).join("opens.jsonl");
    let task = machine.task("web");
    let pid = format!("\"pid\":{},", task.pid());
    for _ in 0..times {
        task.slurp(machine.secret_path("pw")).unwrap();
    }
    let opens = || lines(&file).iter().filter(|line| line.contains(&pid)).count();
    machine.wait_until("the opens to have lines", || opens() == times);
}

fn verify(machine: &Machine, more: &[&str]) -> CommandOutput {
    let mut command = machine.cluster.command(["audit", "verify", "--data-dir"]);
    command.arg(machine.node.data()).args(more);
    run(command, b"")
}

#[track_caller]
fn assert_intact(machine: &Machine, more: &[&str]) -> String {
    let output = verify(machine, more);
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    output.stdout
}

/// Changes the lines of a file, verifies the audit log, and puts the file back. Returns the first
/// problem.
#[track_caller]
fn problem_after(
    machine: &Machine,
    file: &str,
    more: &[&str],
    change: impl FnOnce(&mut Vec<String>),
) -> String {
    let path = audit(machine).join(file);
    let original = fs::read(&path).unwrap();
    let mut changed = lines(&path);
    change(&mut changed);
    write(&path, &changed);
    let output = verify(machine, more);
    fs::write(path, original).unwrap();
    assert_eq!(output.code, 1, "{}{}", output.stdout, output.stderr);
    assert!(output.stderr.contains("the audit log of node "), "{}", output.stderr);
    output.stdout.lines().find(|line| !line.starts_with("note:")).unwrap_or_default().to_owned()
}

/// Continues the chain of a stopped node until its file is so long that the node begins a new one.
fn grow_until_rollover(machine: &Machine) {
    let file = audit(machine).join("opens.jsonl");
    let mut lines = lines(&file);
    let mut last = head(lines.last().unwrap());
    for length in [vec![1 << 20; 64], vec![1]].concat() {
        let record =
            format!("{{\"at\":\"x\",\"event\":\"open\",\"secret\":\"{}\"}}", "s".repeat(length));
        let (line, next) = last.extend(&record);
        lines.push(line);
        last = next;
    }
    write(&file, &lines);
}

#[test]
#[ignore = "needs root"]
fn tampering_is_detected_across_restarts_and_files() {
    let mut machine = Machine::start();
    drop(machine.web("v"));
    read_pw(&machine, 3);
    machine.node.stop(Signal::TERM);
    grow_until_rollover(&machine);
    machine.node.resume();
    read_pw(&machine, 3);
    machine.node.stop(Signal::TERM);
    machine.node.resume();
    read_pw(&machine, 3);
    machine.node.stop(Signal::TERM);
    assert!(assert_intact(&machine, &[]).contains(" lines in 2 files of node "));

    for file in ["opens.jsonl.1", "opens.jsonl"] {
        let at = |line: usize| format!("{file}:{line}: ");
        let opens = lines(&audit(&machine).join(file));
        let second = opens.iter().position(|line| line.contains("\"pw\"")).unwrap() + 1;
        let changed = |lines: &mut Vec<String>| lines[second] = lines[second].replace("pw", "px");
        let found = problem_after(&machine, file, &[], changed);
        assert!(found.starts_with(&at(second + 1)) && found.contains("it was changed"), "{found}");
        let found = problem_after(&machine, file, &[], |lines| drop(lines.remove(second)));
        assert!(found.starts_with(&at(second + 1)) && found.contains("missing before"), "{found}");
        let twice = |lines: &mut Vec<String>| lines.insert(second + 1, lines[second].clone());
        let found = problem_after(&machine, file, &[], twice);
        assert!(found.starts_with(&at(second + 2)) && found.contains("inserted"), "{found}");
        let foreign = |lines: &mut Vec<String>| lines.insert(second, "{\"event\":\"open\"}".into());
        let found = problem_after(&machine, file, &[], foreign);
        assert!(found.starts_with(&at(second + 1)) && found.contains("not a line"), "{found}");
    }
    let found = problem_after(&machine, "opens.jsonl.1", &[], |lines| drop(lines.pop()));
    assert!(found.starts_with("opens.jsonl:1: ") && found.contains("missing before"), "{found}");
    fs::remove_file(audit(&machine).join("opens.jsonl.1")).unwrap();
    let found = problem_after(&machine, "opens.jsonl", &[], |_| ());
    assert!(found.starts_with("opens.jsonl:1: ") && found.contains("missing before"), "{found}");
}

/// A line that is added while the node is stopped stays a foreign line when the node continues.
#[test]
#[ignore = "needs root"]
fn a_restart_does_not_accept_an_added_line_or_a_removed_file() {
    let mut machine = Machine::start();
    drop(machine.web("v"));
    read_pw(&machine, 1);
    let file = audit(&machine).join("opens.jsonl");
    machine.node.stop(Signal::TERM);
    let before = lines(&file);
    write(&file, &[before.clone(), vec!["{\"event\":\"open\"}".to_owned()]].concat());
    machine.node.resume();
    read_pw(&machine, 1);
    let found = verify(&machine, &[]).stdout;
    assert!(found.starts_with(&format!("opens.jsonl:{}: not a line", before.len() + 1)), "{found}");
    fs::remove_file(&file).unwrap();
    drop(machine.task("web").slurp(machine.secret_path("pw")));
    machine.wait_until("a new file", || file.exists());
    read_pw(&machine, 1);
    let found = verify(&machine, &[]).stdout;
    assert!(found.starts_with("opens.jsonl:1: ") && found.contains("missing before it"), "{found}");
}

/// Files that predate the hash chain are kept, and are not reported as a problem.
#[test]
#[ignore = "needs root"]
fn the_hash_chain_starts_after_legacy_lines() {
    let mut machine = Machine::start();
    machine.node.stop(Signal::TERM);
    let old = vec!["{\"at\":\"x\",\"event\":\"open\"}".to_owned(); 3];
    for file in ["opens.jsonl", "opens.jsonl.1"] {
        write(&audit(&machine).join(file), &old);
    }
    machine.node.resume();
    drop(machine.web("v"));
    read_pw(&machine, 1);
    let said = assert_intact(&machine, &[]);
    assert!(said.starts_with("note: opens.jsonl.1:1: lines without hashes"), "{said}");
}

/// If the forged hashes are consistent, only the manager's audit log reveals the change.
#[test]
#[ignore = "needs root"]
fn manager_checkpoints_reveal_a_truncated_or_rewritten_node_audit_log() {
    let mut machine = Machine::start();
    drop(machine.web("v"));
    read_pw(&machine, 3);
    machine.node.stop(Signal::TERM);
    let managers = machine.cluster.data().display().to_string();
    let checkpoints = ["--checkpoints", &managers];
    let last = head(lines(&audit(&machine).join("opens.jsonl")).last().unwrap()).seq;
    let said = assert_intact(&machine, &checkpoints);
    assert!(
        said.contains(&format!(
            "matches 2 checkpoint(s) from its managers, the latest at line {last}, "
        )),
        "{said}"
    );

    let found = problem_after(&machine, "opens.jsonl", &checkpoints, |lines| drop(lines.pop()));
    assert!(found.contains("truncated: the files end"), "{found}");
    let found = problem_after(&machine, "opens.jsonl", &checkpoints, |lines| {
        let mut before = head(&lines[0]);
        for line in &mut lines[1..] {
            let record = ChainedLine::parse(line.as_bytes()).unwrap().record();
            let record = String::from_utf8(record).unwrap().replace("\"pw\"", "\"px\"");
            (*line, before) = before.extend(&record);
        }
    });
    assert!(found.contains("the files were rewritten after line 1 "), "{found}");
    assert!(assert_intact(&machine, &[]).contains("not compared"));
}
