//! Part j of the benchmark. Measures queries of an audit log with one and with ten million lines.
//!
//! The lines are copies of real ones: a rotation, a task's start and end, and a read of one of 1,000 nodes.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::time::{Duration, Instant};

use keyhole_tests::{Machine, wait};
use keyhole_wire::chain::{ChainHead, ChainedLine};
use rustix::process::Signal;

use crate::figure::{Aim, Figure};
use crate::resources::memory;

const MILLION: usize = 1_000_000;
/// This many lines fill a file of the default size.
const FILE_LINES: usize = 150_000;
const QUERIES: [&str; 3] = ["changes --service web", "reads --secret pw", "exposed --service web"];

pub(crate) fn measure() -> Vec<Figure> {
    let mut machine = Machine::start();
    let task = machine.web("one");
    task.text(machine.secret_path("pw")).expect("it has the file");
    machine.rotate("pw", "two");
    task.exit();
    let dir = machine.cluster.data().join("audit");
    let kinds = ["{\"file\"", "task.claim", "{\"read\"", "secret.rotate", "task.end"];
    let records = wait::until("all kinds of lines", || {
        let text = fs::read_to_string(dir.join("audit-000001.jsonl")).expect("it is there");
        kinds.iter().map(|kind| find_record(&text, kind)).collect::<Option<Vec<_>>>().ok_or(text)
    });
    let read_bytes = ChainHead::default().extend(&records[2]).0.len() + 1;

    let mut written = 0;
    let mut seconds_with = |lines: usize| {
        machine.cluster.stop(Signal::TERM);
        while written < lines {
            write_file(&dir, &records, FILE_LINES.min(lines - written));
            written += FILE_LINES.min(lines - written);
        }
        machine.cluster.resume();
        wait_for_compression(&dir);
        machine.node.ok(["node", "status", "--wait"]);
        let before = memory(machine.cluster.manager().pid()).rss;
        let seconds = QUERIES.map(|query| {
            let start = Instant::now();
            machine.cluster.ok(["audit"].into_iter().chain(query.split(' ')));
            start.elapsed().as_secs_f64()
        });
        (seconds, memory(machine.cluster.manager().pid()).peak - before)
    };
    let (seconds, extra_memory) = seconds_with(MILLION);
    let (tenfold, tenfold_memory) = seconds_with(10 * MILLION);
    let slowest = |seconds: [f64; 3]| seconds.into_iter().fold(0.0, f64::max);
    vec![
        Figure::new('j', "the slowest answer from a million lines", slowest(seconds), "s")
            .aim(Aim::AtMost(5.0))
            .with("changes", seconds[0])
            .with("reads", seconds[1])
            .with("exposed", seconds[2]),
        Figure::new('j', "the manager's further memory meanwhile", extra_memory, "MiB")
            .aim(Aim::AtMost(100.0))
            .with("with ten million", tenfold_memory),
        Figure::new(
            'j',
            "ten million lines, against one",
            slowest(tenfold) / slowest(seconds),
            "times",
        )
        .aim(Aim::AtMost(11.0))
        .with("changes s", tenfold[0])
        .with("reads s", tenfold[1])
        .with("exposed s", tenfold[2]),
        Figure::new('j', "20 reads on each of 10,000 nodes", read_bytes as f64 * 0.2, "MB a day"),
    ]
}

fn find_record(log: &str, kind: &str) -> Option<String> {
    let line = ChainedLine::parse(log.lines().find(|line| line.contains(kind))?.as_bytes())?;
    String::from_utf8(line.record()).ok()
}

fn wait_for_compression(dir: &std::path::Path) {
    wait::until_within(Duration::from_secs(1800), "compressed files", || {
        let files = fs::read_dir(dir).expect("it is there").flatten();
        // The first file stays as it is.
        let later =
            files.map(|file| file.path()).filter(|path| !path.ends_with("audit-000001.jsonl"));
        let plain = later
            .filter(|path| path.extension().is_some_and(|extension| extension != "gz"))
            .count();
        if plain == 1 { Ok(()) } else { Err(format!("{plain} are not")) }
    });
}
/// Continues the chain in a new file.
fn write_file(dir: &std::path::Path, records: &[String], lines: usize) {
    let names = fs::read_dir(dir).expect("it is there").flatten().map(|file| file.file_name());
    let newest = names.filter_map(|name| name.into_string().ok()).max().expect("there is one");
    let number: u32 = newest["audit-".len()..][..6].parse().expect("it has a number");
    let text = fs::read_to_string(dir.join(newest)).expect("the newest is not compressed");
    let last = text.lines().last().and_then(|line| ChainedLine::parse(line.as_bytes()));
    let mut head = last.expect("it ends with a line").head;
    let file = File::create(dir.join(format!("audit-{:06}.jsonl", number + 1)));
    let mut file = BufWriter::new(file.expect("the folder is ours"));
    let copies = records[1..].iter().cycle().enumerate().map(|(at, record)| {
        record.replace("\"node\":\"", &format!("\"node\":\"{}", at / 4 % 1000))
    });
    for record in [records[0].clone()].into_iter().chain(copies.take(lines)) {
        let (line, next) = head.extend(&record);
        head = next;
        writeln!(file, "{line}").expect("the disk has room");
    }
    file.flush().expect("the disk has room");
}
