//! Measures what users notice: reads through the mount, rotations, new secrets, 100,000 secrets,
//! three managers, 10,000 nodes, 4,000 tasks, and 10,000 new values at once. As in the tests, the
//! daemons, mounts and disks are real.
//!
//! Usage: `bench [a|b|c|d|e|f|g|h|i|j|v]… [--json FILE] [--gate]`. The script `scripts/bench` builds this
//! program and the `keyhole` that it measures.
//!
//! Invariants: every aim is written in this program and nowhere else. If the benchmark compares two
//! things, it measures them in turns. So other work on the machine slows both down.

mod audit;
mod bare;
mod breach;
mod cluster;
mod create;
mod cycle;
mod figure;
mod generation;
mod load;
mod pages;
mod read;
mod rotate;
mod scale;
mod swarm;
mod tasks;
mod templates;
mod vault;

use std::path::PathBuf;
use std::process::ExitCode;

use figure::Report;

const USAGE: &str = "usage: bench [a|b|c|d|e|f|g|h|i|j|v]… [--json FILE] [--gate]
  a  open+fstat+read+close through the mount, against tmpfs
  b  from exec of `keyhole secret rotate` to the new bytes in a running task
  c  creates per second, against the disk's fdatasync and Docker Swarm
  d  memory and start of manager and node with 100,000 secrets
  e  three managers: creates per second, writes after a lost leader, a newcomer
  f  10,000 nodes on one manager (KEYHOLE_BENCH_NODES: another number)
  g  4,000 tasks on one node (KEYHOLE_BENCH_TASKS: another number)
  h  10,000 secrets rotated with one command
  i  rotations with one template and with 1,000
  j  answers from an audit with a million lines, and with ten million
  v  deliveries, memory, writes and a lost leader, against Vault with its agent
  --json FILE  also writes the figures there
  --gate       exit 1 when a gated aim is missed";

#[derive(Debug, Default, PartialEq, Eq)]
struct Wanted {
    parts: Vec<char>,
    json: Option<PathBuf>,
    gate: bool,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words.as_slice() {
        // The benchmark runs these two commands inside a task, for its parts a and b.
        ["cycle", spec] => cycle::run(spec),
        ["poll", path] => rotate::poll(path.as_ref()),
        words => match wanted(words) {
            Some(wanted) => measure(&wanted),
            None => {
                eprintln!("{USAGE}");
                ExitCode::from(2)
            }
        },
    }
}

fn wanted(words: &[&str]) -> Option<Wanted> {
    let mut wanted = Wanted::default();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        match *word {
            "--gate" => wanted.gate = true,
            "--json" => wanted.json = Some(words.next()?.into()),
            "a" | "b" | "c" | "d" | "e" | "f" | "g" | "h" | "i" | "j" | "v" => {
                wanted.parts.extend(word.chars())
            }
            _ => return None,
        }
    }
    if wanted.parts.is_empty() {
        wanted.parts = ('a'..='j').chain(['v']).collect();
    }
    Some(wanted)
}

fn measure(wanted: &Wanted) -> ExitCode {
    let mut report = Report::of_this_machine();
    for part in &wanted.parts {
        eprintln!("bench: {part}");
        report.figures.extend(match part {
            'a' => read::measure(),
            'b' => rotate::measure(),
            'c' => create::measure(),
            'd' => scale::measure(),
            'e' => cluster::measure(),
            'f' => load::measure(),
            'g' => tasks::measure(),
            'h' => breach::measure(),
            'i' => templates::measure(),
            'v' => vault::measure(),
            _ => audit::measure(),
        });
    }
    print!("{}", report.table());
    if let Some(path) = &wanted.json {
        std::fs::write(path, report.json()).expect("the file of --json can be written");
    }
    let missed = report.missed_gates();
    for name in &missed {
        eprintln!("bench: missed: {name}");
    }
    if wanted.gate && !missed.is_empty() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_and_options_come_in_any_order_and_none_means_all() {
        let all = Wanted { parts: ('a'..='j').chain(['v']).collect(), ..Wanted::default() };
        assert_eq!(wanted(&[]), Some(all));
        let some = Wanted { parts: vec!['c', 'a'], json: Some("x".into()), gate: true };
        assert_eq!(wanted(&["c", "--json", "x", "--gate", "a"]), Some(some));
        assert_eq!(wanted(&["z"]), None);
        assert_eq!(wanted(&["--json"]), None);
    }
}
