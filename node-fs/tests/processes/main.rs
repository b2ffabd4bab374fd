//! Tests of a real node, that is, of a supervisor process and its worker process. Other processes
//! read files from the node's mount. They must get correct files, even when processes of the node
//! die.
//!
//! This binary plays all roles: it starts itself with the argument `supervise`, `worker` or
//! `reader`. Without such an argument, it runs the tests. It understands the options of libtest
//! that cargo and nextest use. All its tests need root, so all count as ignored.
#![expect(clippy::unwrap_used, reason = "a test binary")]

mod deaths;
mod node;
mod secrets;
mod served;
mod views;

use std::path::PathBuf;
use std::process::ExitCode;

use keyhole_node_fs::process::supervisor::upgrade::{DRY_RUN_FLAG, check_inherited_state};

type Test = (&'static str, fn());

const TESTS: &[Test] = &[
    (
        "no_reader_sees_an_error_when_workers_are_killed",
        deaths::no_reader_sees_an_error_when_workers_are_killed,
    ),
    ("a_replaced_worker_is_not_noticed_either", deaths::a_replaced_worker_is_not_noticed_either),
    ("sigterm_leaves_nothing_behind", deaths::sigterm_leaves_nothing_behind),
    (
        "a_dead_supervisor_takes_its_worker_along_and_the_next_cleans_up",
        deaths::a_dead_supervisor_takes_its_worker_along_and_the_next_cleans_up,
    ),
    ("a_request_that_kills_workers_is_given_up", deaths::a_request_that_kills_workers_is_given_up),
    (
        "a_stuck_worker_is_replaced_and_its_callers_are_served",
        deaths::a_stuck_worker_is_replaced_and_its_callers_are_served,
    ),
    (
        "a_worker_that_cannot_even_be_killed_is_replaced",
        deaths::a_worker_that_cannot_even_be_killed_is_replaced,
    ),
    ("a_stopped_worker_is_replaced", deaths::a_stopped_worker_is_replaced),
    (
        "a_worker_that_cannot_serve_ends_the_node_before_it_mounts",
        deaths::a_worker_that_cannot_serve_ends_the_node_before_it_mounts,
    ),
    ("an_aborted_connection_is_mounted_afresh", deaths::an_aborted_connection_is_mounted_afresh),
    (
        "nothing_can_be_written_through_the_attached_mount",
        deaths::nothing_can_be_written_through_the_attached_mount,
    ),
    (
        "a_second_node_is_refused_and_harms_nothing",
        deaths::a_second_node_is_refused_and_harms_nothing,
    ),
    (
        "each_task_sees_its_own_files_and_others_see_nothing",
        views::each_task_sees_its_own_files_and_others_see_nothing,
    ),
    (
        "the_kernel_checks_modes_and_nothing_can_be_changed",
        views::the_kernel_checks_modes_and_nothing_can_be_changed,
    ),
    (
        "an_open_file_keeps_its_version_until_it_is_revoked",
        views::an_open_file_keeps_its_version_until_it_is_revoked,
    ),
    ("rotation_is_never_seen_torn_mixed_or_late", views::rotation_is_never_seen_torn_mixed_or_late),
    (
        "tasks_keep_their_secrets_through_the_workers_death",
        views::tasks_keep_their_secrets_through_the_workers_death,
    ),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    }
    match args.first().map(String::as_str) {
        Some("supervise") if args.last().is_some_and(|last| last == DRY_RUN_FLAG) => {
            ExitCode::from(u8::from(check_inherited_state().is_err()))
        }
        Some("supervise") => node::supervise(PathBuf::from(&args[1]), &args[2]),
        Some("worker") => served::run_worker(args[1].parse().unwrap()),
        Some("reader") => views::read_until_eof(args[1].parse().unwrap()),
        _ => run_tests(&args),
    }
}

fn run_tests(args: &[String]) -> ExitCode {
    let has = |flag: &str| args.iter().any(|arg| arg == flag);
    let filters: Vec<&String> = args.iter().filter(|arg| !arg.starts_with('-')).collect();
    let chosen = |name: &str| {
        let matches = |filter: &&String| {
            if has("--exact") { *filter == name } else { name.contains(*filter) }
        };
        // In the arguments `--format terse`, the word `terse` looks like a filter. So ignore this
        // word.
        let mut filters = filters.iter().filter(|filter| **filter != "terse").copied().peekable();
        filters.peek().is_none() || filters.any(|filter| matches(&filter))
    };
    let runs_ignored = has("--ignored") || has("--include-ignored");
    for (name, test) in TESTS.iter().filter(|(name, _)| chosen(name)) {
        if has("--list") {
            println!("{name}: test");
        } else if runs_ignored {
            println!("test {name} ...");
            test();
            println!("test {name} ... ok");
        } else {
            println!("test {name} ... ignored, needs root");
        }
    }
    ExitCode::SUCCESS
}
