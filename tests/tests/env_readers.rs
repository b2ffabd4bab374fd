//! On generated dotenv files, Keyhole must get the same values as other parsers, or else refuse or
//! warn.

use std::fs;
use std::path::Path;
use std::process::Command;

use keyhole_rotator::stores::env_file::{EnvDialect, parse};
use keyhole_tests::{Machine, TestEnv, run};
use serde_json::Value;

use crate::templates;

const PYTHON: &str =
    r#"/usr/bin/python3 -c 'import json, dotenv; print(json.dumps(dotenv.dotenv_values("file")))'"#;
/// Compose doubles each dollar sign in what it prints.
const COMPOSE: &str = r#"echo 'services: {a: {image: a, env_file: file}}' >compose.yaml
docker compose -p a config --format json | jq '.services.a.environment | map_values(split("$$") | join("$"))'"#;

/// All sequences of up to three of these pieces.
fn sequences(pieces: &[&str]) -> Vec<String> {
    let mut all = vec![String::new()];
    for _ in 0..3 {
        let longer =
            all.iter().flat_map(|start| pieces.iter().map(move |end| format!("{start}{end}")));
        all = longer.chain([String::new()]).collect();
    }
    all
}

fn read_with(reader: &str, directory: &Path, text: &str) -> Value {
    fs::write(directory.join("file"), text).unwrap();
    let mut command = Command::new("dash");
    command.args(["-c", reader]).current_dir(directory);
    let output = run(command, b"");
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{reader}: {output:?}"))
}

#[test]
#[ignore = "needs root"]
fn import_matches_compose_and_python_dotenv_or_reports_a_problem() {
    const FIRST_LINE: &str = "EARLIER=' $x\\n#\"'\n";
    let test_env = TestEnv::new();
    let pieces = [
        "n",
        "1",
        " ",
        "\t",
        "#",
        "$",
        "{",
        "}",
        "${EARLIER}",
        "${UNSET}",
        "\\",
        "'",
        "\"",
        "=",
        "\n",
        "\u{a0}",
    ];
    let mut accepted = Vec::new();
    for value in sequences(&pieces) {
        for quote in ["", "'", "\""] {
            let line = format!("V{}={quote}{value}{quote}\n", accepted.len());
            let mut values = Vec::new();
            for dialect in [EnvDialect::Common, EnvDialect::Literal] {
                if let Ok([_, variable]) =
                    parse([FIRST_LINE, &line].concat().as_bytes(), dialect).as_deref()
                    && variable.caveat.is_none()
                {
                    values.push(String::from_utf8(variable.value.as_slice().to_vec()).unwrap());
                }
            }
            if let Some(value) = values.first() {
                assert_eq!(Some(value), values.last(), "{line}");
                accepted.push((line, value.clone()));
            }
        }
    }
    assert!(accepted.len() > 4000, "{}", accepted.len());
    let text =
        FIRST_LINE.to_owned() + &accepted.iter().map(|(line, _)| line.as_str()).collect::<String>();
    let mut differences = Vec::new();
    for reader in [PYTHON, COMPOSE] {
        let read = read_with(reader, test_env.dir(), &text);
        for (number, (line, value)) in accepted.iter().enumerate() {
            let theirs = &read[format!("V{number}")];
            if theirs != value {
                differences.push(format!("{reader:.16}: {line:?} gives {theirs}, not {value:?}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
#[ignore = "needs root"]
fn a_whole_file_reaches_the_application_with_its_new_and_empty_variables() {
    let machine = Machine::start();
    let import = ["secret", "import", "--force", "--env-file", "-", "--whole", "app"];
    machine.cluster.ok_with(import, b"PW=1");
    templates::write(&machine.cluster, "app.env", "{{ secret `app` | env }}\n");
    let text = "PW=\"it's\"\nEMPTY=\nURL=db://${PW}@db\n";
    machine.cluster.ok_with(import, text.as_bytes());
    machine.service("web", &["app.env"]);
    let read =
        machine.node.ok("run --service web --env-file app.env -- printenv PW EMPTY URL".split(' '));
    assert_eq!(read, "it's\n\ndb://it's@db\n");
}
