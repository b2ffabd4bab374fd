//! Templates, from the operator's command to the task's file, and back to what the operator is told.

use std::fs;

use keyhole_tests::{Cluster, Daemon, Machine, wait};
use rustix::process::Signal;

use crate::access::operators::RemoteOperator;

const DB: &str = r#"{"user": "shop", "password": "a b&c"}"#;
const ENV: &str = "URL=pg://{{ secret \"db\" | field \"user\" }}:{{ secret \"db\" | field \"password\" | url }}@db\n\
                   KEY={{ secret \"key\" | trim | sh }}\n";

/// The service `web` has `app.env`, which is rendered from `db` and `key`.
fn shop() -> Machine {
    let machine = Machine::start();
    machine.secret("db", DB);
    machine.secret("key", "it's\n");
    assert_eq!(
        write(&machine.cluster, "app.env", ENV),
        "app.env: created from db and key, version 1\n"
    );
    machine.service("web", &["app.env"]);
    machine
}

#[track_caller]
pub(crate) fn write(cluster: &Cluster, name: &str, text: &str) -> String {
    cluster.ok_with(["secret", "apply", "--template", "--wait", name, "-"], text.as_bytes())
}

/// Rotates with a `--wait=read` that must fail, and returns its error.
#[track_caller]
fn failed_wait(cluster: &Cluster, secret: &str, value: &str) -> String {
    let words = ["secret", "rotate", "--wait=read", "--wait-timeout=1s", secret, "-"];
    let output = cluster.keyhole_with(words, value.as_bytes());
    assert_eq!(output.code, 1, "{}", output.stderr);
    let is_unknown = output.stderr.contains("version in use is unknown");
    let reason = if is_unknown { "may still be in use" } else { "are still in use" };
    assert!(output.stderr.contains(reason), "{}", output.stderr);
    output.stderr
}

fn versions(cluster: &Cluster) -> String {
    cluster.ok(["secret", "ls", "--format", "{{.Name}}:{{.Version}}"]).replace('\n', " ")
}

fn read(machine: &Machine, service: &str, name: &str) -> String {
    machine.node.ok(["run", "--service", service, "--", "cat", &machine.secret_path(name)])
}

#[test]
#[ignore = "needs root"]
fn a_template_is_rendered_again_whenever_an_input_changes() {
    let machine = shop();
    let cluster = &machine.cluster;
    let task = machine.task("web");
    let shows = |text: &str| assert_eq!(task.text(machine.secret_path("app.env")).unwrap(), text);
    shows("URL=pg://shop:a%20b%26c@db\nKEY='it'\\''s'\n");
    assert_eq!(write(cluster, "app.env", ENV), "app.env: unchanged, version 1\n");
    assert_eq!(
        cluster.ok_with(["secret", "rotate", "--wait", "key", "-"], b"2"),
        "key: version 2\napp.env: version 2\n"
    );
    shows("URL=pg://shop:a%20b%26c@db\nKEY='2'\n");
    let applied = cluster
        .ok_with(["secret", "apply", "--wait", "db", "-"], br#"{"user": "u", "password": 1.10}"#);
    assert_eq!(applied, "db: rotated, version 2\napp.env: version 3\n");
    shows("URL=pg://u:1.10@db\nKEY='2'\n");
    assert_eq!(
        cluster.ok(["secret", "rollback", "--wait", "db"]),
        "db: version 1\napp.env: version 4\n"
    );
    shows("URL=pg://shop:a%20b%26c@db\nKEY='2'\n");
    assert_eq!(
        write(cluster, "app.env", "\u{feff}K={{ secret `key` }}"),
        "app.env: rotated from key, version 5\n"
    );
    shows("K=2");
    let audit = fs::read_to_string(cluster.data().join("audit/audit-000001.jsonl")).unwrap();
    for made in [
        "v1 from db v1 and key v1",
        "v2 from db v1 and key v2",
        "v3 from db v2 and key v2",
        "v4 from db v1 and key v2",
    ] {
        assert!(audit.contains(&format!("app.env {made}")), "{made}: {audit}");
    }
    cluster.ok(["secret", "rm", "db"]);
    assert_eq!(cluster.ok(["secret", "history", "app.env", "--format", "{{.Version}}"]), "5\n");
}

#[test]
#[ignore = "needs root"]
fn a_refused_command_changes_nothing() {
    let machine = shop();
    let cluster = &machine.cluster;
    let file = machine.node.test_env().dir().join("good");
    fs::write(&file, "{{ secret `key` }}").unwrap();
    let good = format!("good={}", file.display());
    let good_key = format!("key={}", file.display());
    for (words, given, reason) in [
        (
            "secret rotate db -",
            r#"{"password": "hunter2"}"#,
            r#"db: template app.env, line 1: the new value has no field "user""#,
        ),
        (&format!("secret apply {good} {good_key} db=-"), "hunter2", "is not a JSON object"),
        (
            &format!("secret apply --template {good} bad=-"),
            "\n {{ if hunter2 }}",
            "template bad, line 2, column 5",
        ),
        (
            &format!("secret apply --template {good} bad=-"),
            "{{ secret `nosuch` }}",
            "secret nosuch not found",
        ),
        ("secret apply --template bad -", "{{ secret `app.env` }}", "cannot be an input"),
        ("secret apply --template key -", "text", "is or was made from it"),
        ("secret rotate app.env -", "hunter2", "is rendered from a template"),
        ("secret rollback app.env", "", "is rendered from a template"),
        ("secret rm key", "", "input of the following template(s): app.env"),
        (
            "service create api --any-node --secret source=db,field=user --secret source=db,field=nosuch",
            "",
            r#"no field "nosuch""#,
        ),
        (
            "service create api --any-node --secret source=db,field=user --secret nosuch",
            "",
            "nosuch",
        ),
    ] {
        let refusal = cluster.refused_with(words.split(' '), given.as_bytes());
        assert!(refusal.contains(reason) && !refusal.contains("hunter2"), "{words}: {refusal}");
        assert_eq!(versions(cluster), "app.env:1 db:1 key:1 ", "{words}");
    }
    let output = cluster
        .keyhole_with(["secret", "apply", "--template", "url", "-"], b"a:{{ secret `key` }}@b");
    assert!(
        output.stderr.contains("key: template url, line 1: the value ends with a newline"),
        "{}",
        output.stderr
    );
}

#[test]
#[ignore = "needs root"]
fn reading_a_result_counts_as_reading_its_inputs() {
    let machine = shop();
    let cluster = &machine.cluster;
    let task = machine.task("web");
    task.text(machine.secret_path("app.env")).unwrap();
    let state = |secret| {
        cluster.ok([
            "secret",
            "status",
            secret,
            "--format",
            "{{.Template}} {{.Version}} {{.State}}",
        ])
    };
    machine.rotate("key", "2");
    assert_eq!([state("key"), state("db")], ["app.env 2 outdated\n", "app.env 1 current\n"]);
    let status = cluster.keyhole(["status"]).stdout;
    assert!(
        status.contains("STILL IN USE   key") && !status.contains("no service uses"),
        "{status}"
    );
    let waited = failed_wait(cluster, "key", "3");
    assert!(waited.contains("has version 1"), "{waited}");
    // The version that the task has is pruned now.
    (0..12).for_each(|round| machine.rotate("key", format!("more{round}")));
    assert_eq!([state("key"), state("db")], ["app.env 15 unknown\n", "app.env 1 current\n"]);
    task.text(machine.secret_path("app.env")).unwrap();
    write(cluster, "app.env", "{{ secret `db` }}");
    machine.rotate("key", "last");
    assert!(state("key").contains("outdated"), "it still has a former input: {}", state("key"));
    task.text(machine.secret_path("app.env")).unwrap();
    assert_eq!(state("key"), "");
}

#[test]
#[ignore = "needs root"]
fn a_program_still_counts_after_its_service_has_moved_to_a_template_or_a_field() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    machine.secret("key", "1");
    machine.secret("conf", "KEY=1");
    machine.secret("db", DB);
    machine.service("web", &["conf", "db"]);
    let task = machine.task("web");
    task.text(machine.secret_path("conf")).unwrap();
    task.text(machine.secret_path("db")).unwrap();
    write(cluster, "conf", "KEY={{ secret `key` }}");
    machine.update("web", &["--secret-rm", "db", "--secret-add", "source=db,field=user"]);
    for (secret, reason) in [("key", "unknown versions of its inputs"), ("db", "has version 1")] {
        let waited = failed_wait(cluster, secret, DB);
        assert!(waited.contains(reason), "{waited}");
    }
    let refusal = cluster.refused_with(["secret", "rotate", "db", "-"], b"{}");
    assert!(refusal.contains("'keyhole secret inspect db.field.user'"), "{refusal}");
}

#[test]
#[ignore = "needs root"]
fn field_files_change_atomically_and_are_removed_with_their_grants() {
    let machine = shop();
    let cluster = &machine.cluster;
    machine.service("api", &["source=db,field=user", "source=db,field=password,target=pw"]);
    machine.service("job", &["source=db,field=user"]);
    assert_eq!([read(&machine, "api", "db_user"), read(&machine, "api", "pw")], ["shop", "a b&c"]);
    machine.rotate("db", r#"{"user": "next", "password": "2"}"#);
    assert_eq!([read(&machine, "api", "db_user"), read(&machine, "api", "pw")], ["next", "2"]);
    machine.update("api", &["--secret-rm", "db"]);
    assert_eq!(cluster.ok(["service", "ls", "-f", "name=api", "--format", "{{.Secrets}}"]), "0\n");
    cluster.ok(["service", "rm", "--force", "api"]);
    assert_eq!(versions(cluster), "app.env:2 db:2 db.field.user:2 key:1 ");
}

#[test]
#[ignore = "needs root"]
fn a_scope_needs_the_inputs_to_write_a_template_and_only_the_input_to_rotate() {
    let machine = shop();
    let cluster = &machine.cluster;
    let person = |name, secrets: &[&str]| {
        let scope = secrets.iter().flat_map(|secret| ["--secrets", secret]);
        RemoteOperator::new(
            cluster,
            name,
            &Vec::from_iter(["--role", "writer", "--services", "own"].into_iter().chain(scope)),
            None,
        )
    };
    let dba = person("dba", &["db"]);
    assert_eq!(dba.ok_with(&["secret", "rotate", "db", "-"], DB.as_bytes()), "db: version 2\n");
    for (words, code, expected) in [
        (&["secret", "rotate", "db", "-"][..], 1, "has no field"),
        (&["secret", "rm", "db"], 1, "is an input of"),
        (&["secret", "inspect", "db"], 0, r#""Name": "db""#),
        (&["secret", "status", "db"], 0, "db: version 2"),
    ] {
        let finished = dba.keyhole(words, b"{}");
        let output = finished.stdout + &finished.stderr;
        assert!(finished.code == code && output.contains(expected), "{words:?}: {output}");
        assert!(!output.contains("app.env"), "{words:?}: {output}");
    }
    dba.ok(&["service", "create", "--any-node", "own", "--secret", "source=db,field=user"]);
    dba.ok(&["service", "rm", "own"]);
    machine.service("api", &["source=db,field=password"]);

    let team = person("team", &["app.*", "db.*", "key"]);
    for (name, text, reason) in [
        ("app.new", ENV, "secret db not found"),
        ("app.env", "{{ secret `key` }}", "a secret that app.env is made from"),
    ] {
        let finished = team.keyhole(&["secret", "apply", "--template", name, "-"], text.as_bytes());
        assert!(finished.code == 1 && finished.stderr.contains(reason), "{}", finished.stderr);
    }
    team.refused(
        &["service", "create", "--any-node", "own", "--secret", "source=db,field=password"],
        "not found",
    );
    team.refused(
        &["service", "create", "--any-node", "own", "--secret", "db.field.password"],
        "not found",
    );
    assert!(!team.ok(&["secret", "inspect", "app.env"]).contains("db v"));
    team.ok(&["service", "create", "--any-node", "own", "--secret", "app.env"]);
}

#[test]
#[ignore = "needs root"]
fn a_template_survives_key_rotation_and_a_restore() {
    let mut machine = shop();
    let dir = machine.node.test_env().dir().display().to_string();
    let phrase = format!("{dir}/phrase");
    let backup = format!("{dir}/backup");
    fs::write(&phrase, "correct horse battery staple").unwrap();
    let cluster = &mut machine.cluster;
    cluster.ok(["cluster", "shred", "--wait"]);
    cluster.ok(["cluster", "backup", "--passphrase-file", &phrase, &backup]);
    cluster.stop(Signal::KILL);
    fs::remove_dir_all(cluster.data()).unwrap();
    let data = cluster.data().display().to_string();
    cluster.ok([
        "cluster",
        "restore",
        "--data-dir",
        &data,
        "--passphrase-file",
        &phrase,
        "--from",
        &backup,
    ]);
    cluster.resume();
    cluster.ok_with(["secret", "rotate", "key", "-"], b"2");
    assert!(read(&machine, "web", "app.env").ends_with("KEY='2'\n"));
}

#[test]
#[ignore = "needs root"]
fn many_operators_rotate_the_inputs_of_one_template_at_once() {
    let machine = Machine::start();
    let names = Vec::from_iter((0..12).map(|n| format!("s{n}")));
    machine.cluster.create_secrets(names.clone(), b"old");
    write(
        &machine.cluster,
        "all",
        &String::from_iter(names.iter().map(|name| format!("{{{{ secret `{name}` }}}}"))),
    );
    std::thread::scope(|scope| {
        for command in
            names.iter().map(|name| machine.cluster.command(["secret", "rotate", name, "-"]))
        {
            scope.spawn(|| assert_eq!(keyhole_tests::run(command, b"new").stderr, ""));
        }
    });
    machine.service("web", &["all"]);
    assert_eq!(read(&machine, "web", "all"), "new".repeat(12));
}

#[test]
#[ignore = "needs root"]
fn a_program_gets_its_variables_and_is_only_reported_if_nothing_would_restart_it() {
    let machine = shop();
    let run = |file: &str, script: &str| {
        machine.node.command([
            "run",
            "--service",
            "web",
            "--env-file",
            file,
            "--",
            "sh",
            "-c",
            script,
        ])
    };
    let output = keyhole_tests::run(run("nosuch", "true"), b"");
    assert!(output.code == 125 && output.stderr.contains("has no such file"), "{}", output.stderr);
    machine.update("web", &["--on-rotate", "restart"]);
    let mut app = Daemon::start(
        machine.node.test_env(),
        "app",
        run("app.env", r#"echo "$KEY $URL ready"; exec sleep 999"#),
    );
    assert_eq!(app.wait_for_word("ready"), "it's pg://shop:a%20b%26c@db ready");
    machine.rotate("key", "2");
    wait::until("the status", || {
        let status = machine.cluster.keyhole(["status", "--format", "json"]).stdout;
        (status.contains("neither a systemd unit nor a container")
            && status.contains("still_in_use"))
        .ok_or(status)
    });
    assert_eq!(app.exit_status(), None);
}

#[test]
#[ignore = "needs root"]
fn a_field_with_unchanged_bytes_keeps_its_version_and_notifies_nobody() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    machine.secret("all", r#"{"db": 1, "mail": 1}"#);
    let reader = r#"import signal, sys
def read(*_): print("read", open(sys.argv[1]).read(), file=sys.stderr, flush=True)
signal.signal(signal.SIGHUP, read); read()
while True: signal.pause()"#;
    let [mut db, _mail] = ["db", "mail"].map(|name| {
        let grant = format!("source=all,field={name},target=value");
        cluster.ok([
            "service",
            "create",
            "--any-node",
            name,
            "--secret",
            &grant,
            "--on-rotate=signal:HUP",
            "--update-monitor=1s",
        ]);
        let run = [
            "run",
            "--service",
            name,
            "--",
            "/usr/bin/python3",
            "-c",
            reader,
            &machine.secret_path("value"),
        ];
        let mut program = Daemon::start(cluster.test_env(), name, machine.node.command(run));
        program.wait_for_word("read");
        program
    });
    let rotate = |option, value: &str| {
        cluster.ok_with(["secret", "rotate", option, "all", "-"], value.as_bytes())
    };

    rotate("--wait=read", r#"{"db": 1, "mail": 2}"#);
    assert_eq!(versions(cluster), "all:2 all.field.db:1 all.field.mail:2 ");
    rotate("--canary=1s", r#"{"db": 1, "mail": 3}"#);
    assert_eq!(versions(cluster), "all:3 all.field.db:1 all.field.mail:3 ");
    cluster.ok(["secret", "status", "--wait=read", "all"]);
    cluster.ok(["secret", "rollback", "--wait=read", "all"]);
    rotate("--wait=read", r#"{"db": 2, "mail": 2}"#);
    db.wait_for_word("2");
    assert_eq!(db.log(), "read 1\nread 2\n");
}

#[test]
#[ignore = "needs root"]
fn a_dry_run_reports_what_the_real_command_would() {
    let machine = shop();
    let cluster = &machine.cluster;
    let before = versions(cluster);
    for (words, input, code, said) in [
        ("--template app.env", "{{ secret `key` }}", 0, "app.env: would be rotated"),
        ("--template new", "a{{ secret `key` }}b", 0, "ends with a newline"),
        ("--template app.env", "{{ secret `db` | field `typo` }}", 1, "no field"),
        ("key", "next", 0, "key: would be rotated\napp.env: would change"),
    ] {
        let words = format!("secret apply --dry-run {words} -");
        let output = cluster.keyhole_with(words.split(' '), input.as_bytes());
        assert!(
            output.code == code && (output.stdout.contains(said) || output.stderr.contains(said)),
            "{output:?}"
        );
        assert_eq!(versions(cluster), before);
    }
    for (field, code, said) in [
        ("typo", 1, "line 2: db: the value has no field"),
        ("user", 0, "added constraint node.hostname=="),
    ] {
        let file = format!("[services.api]\nsecrets = ['source=db,field={field}']");
        let output =
            cluster.keyhole_with(["service", "apply", "--dry-run", "-f", "-"], file.as_bytes());
        assert!(
            output.code == code && format!("{}{}", output.stdout, output.stderr).contains(said),
            "{output:?}"
        );
        assert_eq!(versions(cluster), before);
    }
}

#[test]
#[ignore = "needs root"]
fn a_field_is_validated_like_a_whole_value() {
    let machine = Machine::start();
    machine.secret("db", r#"{"pw": "a\n", "none": ""}"#);
    for (words, input, code, said) in [
        (
            "service create web --any-node --secret source=db,field=pw",
            "",
            0,
            r#""pw" of db ends with a newline"#,
        ),
        ("secret apply --template t -", "{{ secret `db` | field `none` }}.", 0, "an empty field"),
        ("secret rotate db -", r#"{"pw": "", "none": ""}"#, 1, r#""pw" of db would become empty"#),
        ("secret rotate --allow-empty db -", r#"{"pw": "", "none": ""}"#, 0, "is empty"),
    ] {
        let output = machine.cluster.keyhole_with(words.split(' '), input.as_bytes());
        assert!(output.code == code && output.stderr.contains(said), "{words}: {output:?}");
    }
}
