//! On generated dotenv files, Keyhole must get the same values as other parsers, or else refuse or
//! warn.

use std::fs;
use std::path::Path;
use std::process::Command;

use keyhole_launcher::env_file::{EnvDialect, parse};
use keyhole_tests::{Machine, TestEnv, run};
use serde_json::Value;

use crate::values::templates;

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

/// Sets a variable to which the generated lines can refer.
const FIRST_LINE: &str = "EARLIER=' $x\\n#\"'\n";

/// The value of a line, and whether an import warns about it. `None` if the line is refused.
fn value_of(line: &str, dialect: EnvDialect) -> Option<(String, bool)> {
    let file = [FIRST_LINE, line].concat();
    let variables = parse(file.as_bytes(), dialect).ok()?;
    let [_, variable] = &variables[..] else { return None };
    Some((String::from_utf8(variable.value()).unwrap(), variable.caveat.is_some()))
}

#[test]
#[ignore = "needs root"]
fn import_and_run_match_compose_and_python_dotenv_or_report_a_problem() {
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
    let mut lines = Vec::new();
    for value in sequences(&pieces) {
        for quote in ["", "'", "\""] {
            let line = format!("V{}={quote}{value}{quote}\n", lines.len());
            // The other parsers would lose the following lines.
            let is_open = line.contains(r"\'")
                || line.contains(r#"\\""#)
                || (line.contains('\u{a0}') && quote.is_empty());
            if value_of(&line, EnvDialect::Import).is_some() && !is_open {
                lines.push(line);
            }
        }
    }
    assert!(lines.len() > 7000, "{}", lines.len());

    let text = FIRST_LINE.to_owned() + &lines.concat();
    let python = read_with(PYTHON, test_env.dir(), &text);
    let compose = read_with(COMPOSE, test_env.dir(), &text);
    for (number, line) in lines.iter().enumerate() {
        let theirs = [&python, &compose].map(|values| &values[format!("V{number}")]);
        let (imported, has_warning) = value_of(line, EnvDialect::Import).unwrap();
        let (written, _) = value_of(line, EnvDialect::Written).expect(line);
        assert_eq!(written, imported, "{line:?}");
        let has_odd_comment = line.contains("\t#") || (imported.is_empty() && line.contains(" #"));
        assert!(*theirs[1] == written || has_odd_comment, "{line:?}: Compose gives {}", theirs[1]);
        // In `A= # note`, both take the comment for the value, which no author means.
        if theirs[0] != theirs[1] || (imported.is_empty() && has_warning) {
            assert!(has_warning, "{line:?} gives {theirs:?}");
            continue;
        }
        assert_eq!(theirs[0], &imported, "{line:?}");
        // Only single-quoted parts make a difference in a rendered file.
        let is_quoted_once = line.starts_with(&format!("V{number}='")) && line.ends_with("'\n");
        if line.matches('\'').count() == if is_quoted_once { 2 } else { 0 } {
            let (rendered, _) = value_of(line, EnvDialect::Rendered).expect(line);
            assert_eq!(rendered, imported, "{line:?}");
        }
        if let Some((literal, false)) = value_of(line, EnvDialect::Literal) {
            assert_eq!(literal, imported, "{line:?}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn run_removes_quotes_inside_a_value_only_if_a_template_has_rendered_it() {
    let machine = Machine::start();
    machine.secret("app.env", "DIR=~/.cache\nJSON={\"a\": \"b\"}\nPW=p'w'd\nNONE= # optional\n");
    machine.secret("pw", "it's");
    templates::write(&machine.cluster, "url.env", "URL=db://app:{{ secret `pw` | sh }}@host\n");
    machine.service("web", &["app.env", "url.env"]);
    let command =
        "run --service web --env-file app.env --env-file url.env -- printenv DIR JSON PW URL";
    let output = machine.node.keyhole(command.split(' '));
    assert_eq!(output.stdout, "~/.cache\n{\"a\": \"b\"}\np'w'd\ndb://app:it's@host\n");
    assert!(output.stderr.contains("app.env, line 4: NONE has a comment"), "{output:?}");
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
