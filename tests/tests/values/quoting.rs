//! Passwords with every printable character pass through each template function, and are parsed by
//! a real consumer of that format.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use keyhole_tests::{Machine, run};
use serde_json::Value;

use crate::rotator::postgres::PostgresFixture;
use crate::values::templates::write;

const PROPERTIES_AS_JSON: &str = r#"class Read { public static void main(String[] none) throws Exception {
    var all = new java.util.Properties();
    all.load(new java.io.FileInputStream("file"));
    System.out.print("{");
    all.forEach((key, value) -> {
        System.out.printf("\"%s\": \"", key);
        value.toString().chars().forEach(unit -> System.out.printf("\\u%04x", unit));
        System.out.print("\",");
    });
    System.out.print("\"\": 0}");
} }"#;

/// Each character in the middle and at both ends of a password, and some special sequences.
fn passwords() -> Vec<String> {
    let signs = (' '..='~').filter(|sign| !sign.is_ascii_alphanumeric());
    let together = [
        "$a",
        "${a}",
        r"\n",
        r"a\\b",
        r"\$",
        " #",
        "%41",
        "`a`",
        "$(a)",
        "true",
        "1e3",
        "ä€😀",
        "\"\"",
        "{{a}}",
    ];
    let all: String = (' '..='~').collect();
    signs
        .map(|sign| format!("{sign}a{sign}b{sign}"))
        .chain(together.map(str::to_owned))
        .chain([all])
        .collect()
}

/// Creates the secret `p{number}` for each password, and the service `web` with the file `out`.
fn prepare(machine: &Machine, passwords: &[String]) {
    for (number, password) in passwords.iter().enumerate() {
        machine.secret(&format!("p{number}"), password);
    }
    write(&machine.cluster, "out", "none");
    machine.service("web", &["out"]);
}

/// A line for each of these passwords. In `line`, `#` stands for its number and `@@` for its value.
fn render(machine: &Machine, numbers: &[usize], line: &str, function: &str) -> String {
    let line = |number: &usize| {
        line.replace('#', &number.to_string())
            .replace("@@", &format!("{{{{ secret `p{number}` | {function} }}}}"))
    };
    write(&machine.cluster, "out", &numbers.iter().map(line).collect::<String>());
    machine.node.ok(["run", "--service", "web", "--", "cat", &machine.secret_path("out")])
}

#[test]
#[ignore = "needs root"]
fn passwords_round_trip_through_config_and_env_formats() {
    let machine = Machine::start();
    let passwords = passwords();
    prepare(&machine, &passwords);
    let dir = machine.node.test_env().dir();
    fs::write(dir.join("compose.yaml"), "services: {a: {image: a, env_file: file}}").unwrap();
    let check = |numbers: &[usize], text: String, readers: &[&str]| {
        fs::write(dir.join("file"), text).unwrap();
        for reader in readers {
            let mut command = Command::new("dash");
            command.args(["-c", reader]).current_dir(dir);
            let output = run(command, b"");
            let read: Value = serde_json::from_str(&output.stdout)
                .unwrap_or_else(|_| panic!("{reader}: {output:?}"));
            for number in numbers {
                assert_eq!(read[format!("P{number}")], passwords[*number], "{reader}");
            }
        }
    };
    let python = |module: &str, load: &str| {
        format!("/usr/bin/python3 -c 'import json, {module}; print(json.dumps({load}))'")
    };
    let all = Vec::from_iter(0..passwords.len());
    let json = format!("{{{}\"\": 0}}", render(&machine, &all, "\"P#\": @@,\n", "json"));
    check(&all, json, &["jq . file"]);
    check(
        &all,
        render(&machine, &all, "P#: @@\n", "json"),
        &[&python("yaml", r#"yaml.safe_load(open("file"))"#)],
    );
    check(
        &all,
        render(&machine, &all, "P# = @@\n", "json"),
        &[&python("tomllib", r#"tomllib.load(open("file", "rb"))"#)],
    );
    check(
        &all,
        render(&machine, &all, "P#=@@\n", "base64 | sh"),
        &[
            "set -a; . ./file; jq -n 'env | with_entries(select(.key | test(\"^P[0-9]\")) | .value |= @base64d)'",
        ],
    );
    let by_keyhole = format!(
        "{} --node-socket {} run --service web --env-file out -- jq -n env",
        keyhole_tests::keyhole_binary().display(),
        machine.node.socket().display()
    );
    let shells = ["set -a; . ./file; jq -n env", &by_keyhole];
    check(&all, render(&machine, &all, "P#=@@\n", "sh"), &shells);
    fs::write(dir.join("Read.java"), PROPERTIES_AS_JSON).unwrap();
    check(&all, render(&machine, &all, "P#=@@\n", "properties"), &["java Read.java"]);
    let object: Value =
        all.iter().map(|number| (format!("P{number}"), &*passwords[*number])).collect();
    machine.secret("p1000", object.to_string());
    check(&all, render(&machine, &[1000], "@@\n", "env"), &shells);

    let is_refused = |password: &str| {
        password.contains('\'')
            || password.contains("${")
            || password.contains(r"\\")
            || password.ends_with('\\')
    };
    let (refused, fitting): (Vec<usize>, Vec<usize>) =
        all.iter().partition(|number| is_refused(&passwords[**number]));
    for number in refused {
        let text = format!("{{{{ secret `p{number}` | dotenv }}}}");
        assert!(
            machine
                .cluster
                .refused_with(["secret", "apply", "--template", "out", "-"], text.as_bytes())
                .contains(".env")
        );
    }
    let dotenvs = [
        &python("dotenv", r#"dotenv.dotenv_values("file")"#),
        r#"NODE_PATH=/usr/local/lib/keyhole-tests/node_modules node -p 'JSON.stringify(require("dotenv").parse(fs.readFileSync("file")))'"#,
        // Compose doubles each dollar sign in what it prints.
        r#"docker compose -p a config --format json | jq '.services.a.environment | map_values(split("$$") | join("$"))'"#,
    ];
    check(
        &fitting,
        render(&machine, &fitting, "P#=@@\n", "dotenv"),
        &[&shells[..], &dotenvs].concat(),
    );
}

#[test]
#[ignore = "needs root"]
fn psql_logs_in_with_each_password_from_a_url_and_from_pgpass() {
    let shop = PostgresFixture::open();
    let passwords = passwords();
    prepare(&shop.machine, &passwords);
    let all = Vec::from_iter(0..passwords.len());
    let create = |(number, password): (usize, &String)| {
        format!("CREATE ROLE u{number} LOGIN PASSWORD '{}';", password.replace('\'', "''"))
    };
    shop.as_admin(&passwords.iter().enumerate().map(create).collect::<String>());
    let place = format!("127.0.0.1:{}/postgres", shop.address.port());
    let file = shop.at("pgpass");
    fs::write(&file, render(&shop.machine, &all, "*:*:*:u#:@@\n", "pgpass")).unwrap();
    fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    let urls = render(&shop.machine, &all, &format!("postgresql://u#:@@@{place}\n"), "url");
    for (number, url) in urls.lines().enumerate() {
        for (url, file) in
            [(url, "/nonexistent"), (&format!("postgresql://u{number}@{place}"), &file)]
        {
            let mut psql = Command::new("psql");
            psql.args(["-wqtAc", "SELECT user", url]).env("PGPASSFILE", file);
            let output = run(psql, b"");
            assert_eq!(
                output.stdout,
                format!("u{number}\n"),
                "{:?}: {}",
                passwords[number],
                output.stderr
            );
        }
    }
}
