//! The processor time of `keyhole docker compose`, against plain Docker Compose.

use std::fmt::Write;

use keyhole_tests::manual::Machines;

use super::ROUNDS;
use crate::figure::{Aim, Figure, median};

const HOST: &str = "node-1";
const VARIABLES: usize = 100;
const SERVICES: usize = 5;
const SERVICE: &str =
    "image: app, command: busybox sleep 999, network_mode: none, stop_signal: SIGKILL";

pub(super) fn measure() -> Vec<Figure> {
    let mut machines = Machines::default();
    let keys = Vec::from_iter((0..VARIABLES).map(|number| format!("k{number}")));
    let mut from_env = format!("services:\n  web: {{{SERVICE}, secrets: {keys:?}}}\nsecrets:\n");
    let mut variables = String::new();
    for key in &keys {
        let _ = writeln!(from_env, "  {key}: {{environment: {key}}}");
        let _ = writeln!(variables, "{key}=value");
    }
    let mut from_file = "secrets:\n  pw: {file: pw}\nservices:\n".to_owned();
    for number in 0..SERVICES {
        let _ = writeln!(from_file, "  web{number}: {{{SERVICE}, secrets: [pw]}}");
    }
    for (file, text) in [("env.yaml", from_env), ("file.yaml", from_file), (".env", variables)] {
        machines.append(HOST, file, &text);
    }
    machines.ok(
        HOST,
        "keyhole cluster init && engine && tar -C /usr -c bin/busybox | docker import - app",
    );

    let mut compare = |project: &str, verb: &str, name: &str, aim| {
        let mut times = [Vec::new(), Vec::new()];
        for round in 0..=ROUNDS {
            for (times, program) in times.iter_mut().zip(["docker", "keyhole docker"]) {
                let dir = format!("{project}-{}", program.replace(' ', "-"));
                machines.ok(HOST, &format!("mkdir -p {dir} && cp {project}.yaml {dir}/compose.yaml && cp .env {dir} && printf value > {dir}/pw"));
                let timed = format!(
                    "cd {dir}; TIMEFORMAT='%3U %3S'; time {program} compose {verb} &> /dev/null"
                );
                let said = machines.ok(HOST, &timed);
                let seconds =
                    said.split_whitespace().map(|time| time.parse::<f64>().expect("a time"));
                // The first round creates the containers.
                if round > 0 {
                    times.push(seconds.sum::<f64>() * 1e3);
                }
            }
        }
        let [plain, own] = times.map(|times| median(&times));
        Figure::new('m', format!("{name}, against plain Compose"), own / plain, "times")
            .aim(Aim::AtMost(aim))
            .with("plain ms", plain)
    };
    vec![
        compare("env", "create", "compose create with 100 secrets from .env", 4.5),
        compare("file", "up -d", "compose up -d without a change", 3.5),
    ]
}
