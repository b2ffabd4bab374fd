//! A process that makes system calls when a test asks. If it runs in a task's cgroup, the answers
//! show what the task sees.
//!
//! First it writes its pid to stdout. Then it reads one `ProbeRequest` per line from stdin, and
//! writes one `ProbeResponse` per line to stdout. It has one thread, except while it answers
//! `ProbeRequest::Threaded`.
//!
//! With the arguments `slurp PATH`, it writes the content of the file to stdout instead. Tests of
//! setuid programs use this.

mod calls;
mod raw;
mod state;

use std::io::{BufRead, Write};
use std::process::ExitCode;

use keyhole_tests::ProbeResponse;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.as_slice() {
        [] => serve(),
        [verb, path] if verb == "slurp" => slurp(path),
        _ => {
            eprintln!("usage: probe [slurp PATH]");
            ExitCode::from(2)
        }
    }
}

fn slurp(path: &str) -> ExitCode {
    match std::fs::read(path).and_then(|bytes| std::io::stdout().write_all(&bytes)) {
        Ok(()) => ExitCode::SUCCESS,
        // The exit code is the errno, so that the parent has no text to parse.
        Err(error) => ExitCode::from(error.raw_os_error().map_or(255, |errno| errno as u8)),
    }
}

fn serve() -> ExitCode {
    let mut state = state::State::default();
    let mut stdout = std::io::stdout();
    if writeln!(stdout, "{}", std::process::id()).and_then(|()| stdout.flush()).is_err() {
        return ExitCode::FAILURE;
    }
    for line in std::io::stdin().lock().lines() {
        let Ok(line) = line else { return ExitCode::FAILURE };
        let request = serde_json::from_str(&line).expect("the harness writes what it reads");
        let response = calls::perform(&mut state, request).unwrap_or_else(ProbeResponse::Failed);
        let response = serde_json::to_string(&response).expect("an answer is plain data");
        if writeln!(stdout, "{response}").and_then(|()| stdout.flush()).is_err() {
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
