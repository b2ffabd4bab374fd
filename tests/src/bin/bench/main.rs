//! Measures what users notice: reads through the mount, rotations, new secrets, 100,000 secrets,
//! three managers, 10,000 nodes, 4,000 tasks, and 10,000 new values at once. As in the tests, the
//! daemons, mounts and disks are real.
//!
//! Usage: `bench [a|b|c|d|e|f|g|h|i|j|l|m|v]… [--json FILE] [--gate]`. The script `scripts/bench` builds this
//! program and the `keyhole` that it measures.
//!
//! Invariants: every aim is written in this program and nowhere else. If the benchmark compares two
//! things, it alternates between them, so that other load on the machine slows both equally.

mod audit;
mod bare;
mod breach;
mod busy;
mod cluster;
mod commands;
mod create;
mod crowd;
mod cycle;
mod figure;
mod generation;
mod load;
mod pages;
mod read;
mod resources;
mod rotate;
mod scale;
mod swarm;
mod tasks;
mod templates;
mod vault;

use std::path::PathBuf;
use std::process::ExitCode;

use figure::Report;

const USAGE: &str = "usage: bench [a|b|c|d|e|f|g|h|i|j|l|m|v]… [--json FILE] [--gate]
  a  open+fstat+read+close through the mount, against tmpfs
  b  from exec of `keyhole secret rotate` to the new bytes in a running task
  c  creates per second, against the disk's fdatasync and Docker Swarm
  d  memory and start of manager and node with 100,000 secrets
  e  three managers: creates per second, writes after a lost leader, a newcomer
  f  10,000 nodes on three managers (KEYHOLE_BENCH_NODES: another number)
  g  4,000 tasks on one node (KEYHOLE_BENCH_TASKS: another number)
  h  10,000 secrets rotated with one command
  i  rotations with one template and with 1,000
  j  answers from an audit with a million lines, and with ten million
  l  reads while applications keep all processors busy
  m  processor time of everyday commands, in a usual cluster and in a large one
  v  deliveries, memory, writes and a lost leader, against Vault with its agent
  --json FILE  also writes the figures there
  --gate       exit 1 when a gated aim is missed";

#[derive(Debug, Default, PartialEq, Eq)]
struct Options {
    parts: Vec<char>,
    json: Option<PathBuf>,
    gate: bool,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args.as_slice() {
        // The benchmark runs these commands inside a task, for its parts a, b and l.
        ["cycle", spec] => cycle::run(spec),
        ["poll", path] => rotate::poll(path.as_ref()),
        ["paced", path] => busy::paced(path.as_ref()),
        args => match parse_args(args) {
            Some(options) => measure(&options),
            None => {
                eprintln!("{USAGE}");
                ExitCode::from(2)
            }
        },
    }
}

fn parse_args(args: &[&str]) -> Option<Options> {
    let mut options = Options::default();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        match *arg {
            "--gate" => options.gate = true,
            "--json" => options.json = Some(args.next()?.into()),
            "a" | "b" | "c" | "d" | "e" | "f" | "g" | "h" | "i" | "j" | "l" | "m" | "v" => {
                options.parts.extend(arg.chars())
            }
            _ => return None,
        }
    }
    if options.parts.is_empty() {
        options.parts = ('a'..='j').chain(['l', 'm', 'v']).collect();
    }
    Some(options)
}

fn measure(options: &Options) -> ExitCode {
    let mut report = Report::for_this_machine();
    for part in &options.parts {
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
            'l' => busy::measure(),
            'm' => commands::measure(),
            'v' => vault::measure(),
            _ => audit::measure(),
        });
    }
    print!("{}", report.table());
    if let Some(path) = &options.json {
        std::fs::write(path, report.json()).expect("the file of --json can be written");
    }
    let missed = report.missed_gates();
    for name in &missed {
        eprintln!("bench: missed: {name}");
    }
    if options.gate && !missed.is_empty() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_and_options_come_in_any_order_and_none_means_all() {
        let all =
            Options { parts: ('a'..='j').chain(['l', 'm', 'v']).collect(), ..Options::default() };
        assert_eq!(parse_args(&[]), Some(all));
        let some = Options { parts: vec!['c', 'a'], json: Some("x".into()), gate: true };
        assert_eq!(parse_args(&["c", "--json", "x", "--gate", "a"]), Some(some));
        assert_eq!(parse_args(&["z"]), None);
        assert_eq!(parse_args(&["--json"]), None);
    }
}
