//! People and scripts rely on this behaviour of the CLI. Examples are names, labels, rollback and
//! errors as JSON. Options come from the command line, the environment or a file. A rotation of
//! several secrets is atomic. The tests run the real binary against a real manager.

use std::process::Command;

use keyhole_tests::{Cluster, CommandOutput, Machine, plain_command, run};
use serde_json::Value;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text:?}"))
}

#[test]
#[ignore = "needs root"]
fn objects_resolve_by_id_then_name_then_id_prefix() {
    let cluster = Cluster::start();
    let id = cluster.ok_with(["secret", "create", "one", "-"], b"v").trim().to_owned();
    let meant = |text: &str| cluster.ok(["secret", "inspect", "--format", "{{.Spec.Name}}", text]);
    for text in [&id, "one", &id[..1], &id[..24]] {
        assert_eq!(meant(text), "one\n", "{text}");
    }
    // A name takes precedence over an id prefix, and a full id over a name.
    cluster.ok_with(["secret", "create", &id[..2], "-"], b"v");
    assert_eq!(meant(&id[..2]), format!("{}\n", &id[..2]));
    cluster.ok_with(["secret", "create", &id, "-"], b"v");
    assert_eq!(meant(&id), "one\n");
    let refused = cluster.refused(["secret", "inspect", "On"]);
    assert!(refused.contains("secret On not found"), "names are whole and have case: {refused}");
    // Make more secrets than there are letters and digits. So two ids begin with the same
    // character.
    for number in 0..37 {
        cluster.ok_with(["secret", "create", &format!("s{number}"), "-"], b"v");
    }
    let ids = cluster.ok(["secret", "ls", "-q"]);
    let first = |id: &&str| ids.lines().filter(|other| other[..1] == id[..1]).count() > 1;
    let twice = ids.lines().find(first).expect("36 beginnings for 40 ids");
    let refused = cluster.refused(["secret", "inspect", &twice[..1]]);
    assert!(refused.contains("ambiguous") && refused.contains("matches found"), "{refused}");
}

#[test]
#[ignore = "needs root"]
fn a_label_update_changes_only_labels() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "-l", "env=prod", "-l", "old", "pw", "-"], b"v");
    cluster.ok(["service", "create", "--any-node", "web", "-l", "tier=front", "--secret", "pw"]);
    let labels = |noun: &str, name: &str| {
        json(&cluster.ok([noun, "inspect", "--format", "{{json .Spec.Labels}}", name]))
    };
    let update = ["update", "--label-add", "env=test", "--label-add", "new=1", "--label-rm", "old"];
    let words = ["secret"].iter().chain(&update).chain(&["pw"]);
    assert_eq!(cluster.ok(words), "pw\n");
    assert_eq!(labels("secret", "pw"), serde_json::json!({"env": "test", "new": "1"}));
    let shown = cluster.ok(["secret", "inspect", "--format", "{{.CurrentVersion}}", "pw"]);
    assert_eq!(shown, "1\n", "labels are no version");
    cluster.ok(["service", "update", "--label-add", "tier=back", "web"]);
    assert_eq!(labels("service", "web"), serde_json::json!({"tier": "back"}));
    let grants = cluster.ok(["service", "inspect", "--format", "{{len .Spec.Secrets}}", "web"]);
    assert_eq!(grants, "1\n");
    cluster.ok(["service", "update", "--label-rm", "tier", "web"]);
    assert_eq!(labels("service", "web"), serde_json::json!({}));
    let refused = cluster.refused(["secret", "update", "--label-rm", "none", "pw"]);
    assert!(refused.contains("\"none\" not found"), "{refused}");
}

#[test]
#[ignore = "needs root"]
fn rotating_several_secrets_is_atomic() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    machine.secret("a", "a1");
    machine.secret("b", "b1");
    machine.service("web", &["a", "b"]);
    let task = machine.task("web");
    let dir = task.scratch();
    let file = |name: &str, value: &str| {
        let path = dir.join(value);
        std::fs::write(&path, value).unwrap();
        format!("{name}={}", path.display())
    };
    let a = file("a", "a2");
    let b = file("b", "b2");
    let none = file("none", "value");
    let refused = cluster.refused(["secret", "rotate", &a, &none, &b]);
    assert!(refused.contains("none not found"), "{refused}");
    let refused = cluster.refused(["secret", "rotate", &a, &file("a", "a3")]);
    assert!(refused.contains("a is named twice"), "{refused}");
    let nothing = dir.join("nothing");
    std::fs::write(&nothing, "").unwrap();
    let empty = format!("b={}", nothing.display());
    let refused = cluster.refused(["secret", "rotate", &a, &empty]);
    assert!(refused.contains("secret b: value from") && refused.contains("empty"), "{refused}");
    let versions = || cluster.ok(["secret", "ls", "--format", "{{.Name}} {{.Version}}"]);
    assert_eq!(versions(), "a 1\nb 1\n", "nothing was changed");
    cluster.ok(["secret", "rotate", "--wait", &a, &b]);
    assert_eq!(versions(), "a 2\nb 2\n");
    assert_eq!(task.text(machine.secret_path("a")), Ok("a2".into()));
    assert_eq!(task.text(machine.secret_path("b")), Ok("b2".into()));
}

#[test]
#[ignore = "needs root"]
fn service_rollback_toggles_between_the_last_two_specs() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"v");
    cluster.ok_with(["secret", "create", "key", "-"], b"v");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "pw", "-l", "a=1"]);
    let refused = cluster.refused(["service", "rollback", "web"]);
    assert!(refused.contains("web") && refused.contains("previous"), "{refused}");
    let change =
        ["--secret-rm", "pw", "--secret-add", "source=key,mode=0400", "--label-add", "a=2"];
    cluster.ok(["service", "update", "web"].iter().chain(&change));
    let spec = |which: &str| {
        let format = format!("{{{{json .{which}}}}}");
        json(&cluster.ok(["service", "inspect", "--format", &format, "web"]))
    };
    let new = spec("Spec");
    let old = spec("PreviousSpec");
    assert_eq!(old["Secrets"][0]["SecretName"], "pw");
    assert_eq!(cluster.ok(["service", "rollback", "web"]), "web\n");
    assert_eq!((spec("Spec"), spec("PreviousSpec")), (old.clone(), new.clone()), "swapped");
    let refused = cluster.refused(["secret", "rm", "pw"]);
    assert!(refused.contains("in use"), "{refused}");
    cluster.ok(["service", "rollback", "web"]);
    assert_eq!((spec("Spec"), spec("PreviousSpec")), (new, old));
}

#[test]
#[ignore = "needs root"]
fn json_errors_are_one_object_per_failure() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "used", "-"], b"v");
    cluster.ok(["service", "create", "--any-node", "web", "--secret", "used"]);
    let output = |args: &[&str]| cluster.keyhole(["--output", "json"].iter().chain(args));
    let lines = |output: &CommandOutput| output.stderr.lines().map(json).collect::<Vec<_>>();
    let failed = output(&["secret", "rm", "none", "used"]);
    assert_eq!((failed.code, failed.stdout.as_str()), (1, ""));
    let said = lines(&failed);
    assert_eq!(said.len(), 2, "{failed:?}");
    assert_eq!((&said[0]["code"], &said[0]["name"]), (&"NOT_FOUND".into(), &"none".into()));
    assert_eq!(said[0]["error"], "secret none not found; to list secrets: keyhole secret ls");
    assert_eq!((&said[1]["code"], &said[1]["exit"]), (&"FAILED_PRECONDITION".into(), &1.into()));
    for (args, code, name) in [
        (&["secret", "create", "a b", "/dev/null"][..], "FAILED", None),
        (&["secret", "create", "x", "/nonexistent"], "FAILED", Some("x")),
        (&["secret", "rotate", "none", "/etc/hostname"], "NOT_FOUND", Some("none")),
        (&["secret", "rollback", "used"], "FAILED_PRECONDITION", Some("used")),
        (&["service", "create", "--any-node", "web"], "ALREADY_EXISTS", Some("web")),
        (&["node", "update", "--label-add", "a=b", "n"], "NOT_FOUND", Some("n")),
        (&["secret", "ls", "--format", "{{.Nothing}}"], "USAGE", None),
        (&["secret", "lss"], "USAGE", None),
        (&["secret"], "USAGE", None),
    ] {
        let failed = output(args);
        let said = lines(&failed);
        assert_eq!(said.len(), 1, "{args:?}: {failed:?}");
        let exit = if code == "USAGE" { 2 } else { 1 };
        assert_eq!((failed.code, said[0]["exit"].as_i64()), (exit, Some(exit.into())), "{args:?}");
        assert_eq!((said[0]["code"].as_str(), said[0]["name"].as_str()), (Some(code), name));
        assert!(said[0]["error"].as_str().is_some_and(|text| !text.is_empty()), "{args:?}");
    }
    let mut command = plain_command();
    command.args(["--host", "unix:///nonexistent", "--output", "json", "secret", "ls"]);
    let said = lines(&run(command, b""));
    assert_eq!((said.len(), &said[0]["code"]), (1, &"FAILED".into()), "{said:?}");
    let warned = output(&[
        "service",
        "create",
        "api",
        "--constraint=node.hostname==a",
        "--constraint=node.hostname==b",
    ]);
    assert_eq!(warned.code, 0);
    assert!(lines(&warned)[0]["warning"].as_str().unwrap().contains("cannot run"), "{warned:?}");
    let failed = output(&["run", "--service", "web", "--", "keyhole-no-such-command"]);
    assert_eq!((failed.code, lines(&failed)[0]["exit"].as_i64()), (127, Some(127)));
}

#[test]
#[ignore = "needs root"]
fn flags_override_the_environment_which_overrides_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keyhole.toml");
    std::fs::write(&file, "host = \"unix:///by-file\"\n[secret.ls]\nfilter = [\"colour=red\"]\n")
        .unwrap();
    let told = |typed: &[&str], variable: Option<&str>, config: bool| {
        let mut command = plain_command();
        command.args(typed);
        if let Some(host) = variable {
            command.env("KEYHOLE_HOST", host);
        }
        if config {
            command.env("KEYHOLE_CONFIG", &file);
        }
        run(command, b"").stderr
    };
    let flag = &["node", "ls", "--host", "unix:///by-flag"][..];
    let ls = &["node", "ls"][..];
    let environment = Some("unix:///by-environment");
    for (typed, variable, config, place) in [
        (flag, environment, true, "unix:///by-flag"),
        (ls, environment, true, "unix:///by-environment"),
        (ls, None, true, "unix:///by-file"),
        (ls, None, false, "unix:///run/keyhole/manager.sock"),
        (flag, None, true, "unix:///by-flag"),
    ] {
        let said = told(typed, variable, config);
        assert!(said.contains(&format!("{place}:")), "{place}: {said}");
    }
    assert!(told(&["secret", "ls"], None, true).contains("invalid filter 'colour'"), "by the file");
    assert!(told(&["secret", "ls", "-f", "name=x"], None, true).contains("by-file"), "overridden");

    std::fs::write(&file, "[manager.run]\ndata_dri = \"/x\"\n").unwrap();
    let said = told(ls, None, true);
    assert!(said.contains("\"data-dri\" in [manager.run]"), "{said}");
    assert!(said.contains("did you mean \"data-dir\"?"), "{said}");
    assert_eq!(said.trim_end().lines().count(), 1, "{said}");
    let mut command: Command = plain_command();
    command.args(["--host", "unix:///x", "secret", "ls"]).env("KEYHOLE_SECRET_LS_QIET", "true");
    let said = run(command, b"").stderr;
    assert!(said.contains("KEYHOLE_SECRET_LS_QIET sets no option"), "{said}");
    assert!(said.contains("did you mean KEYHOLE_SECRET_LS_QUIET?"), "{said}");
}

/// A script may set a limit from a variable that is not set. Then the limit must not disappear. All
/// other empty variables count as not set.
#[test]
#[ignore = "needs root"]
fn an_empty_variable_never_lifts_a_limit() {
    let cluster = Cluster::start();
    let out = cluster.test_env().dir().join("ci.toml").display().to_string();
    let create = ["operator", "create", "ci", "--role", "writer", "--out", &out];
    for (words, variable) in [
        (&create[..], "KEYHOLE_OPERATOR_CREATE_SECRETS"),
        (&create, "KEYHOLE_OPERATOR_CREATE_SERVICES"),
        (&["service", "create", "web"], "KEYHOLE_SERVICE_CREATE_CONSTRAINT"),
        (&["service", "update", "web"], "KEYHOLE_SERVICE_UPDATE_CONSTRAINT_ADD"),
        (&["node", "ls", "-q"], "KEYHOLE_NODE_LS_FILTER"),
        (&["run", "--service", "web", "--", "id"], "KEYHOLE_RUN_UID"),
    ] {
        let mut command = cluster.command(words);
        command.env(variable, "");
        let output = run(command, b"");
        assert_eq!(output.code, if words[0] == "run" { 125 } else { 2 }, "{variable}: {output:?}");
        let said = format!("keyhole: {variable}: ");
        assert!(
            output.stderr.starts_with(&said) && output.stderr.contains("no limit"),
            "{output:?}"
        );
    }
    assert_eq!(cluster.ok(["operator", "ls", "-q"]) + &cluster.ok(["service", "ls", "-q"]), "");
    let mut command = cluster.command([&create[..], &["--secrets", "web-*"]].concat());
    command.env("KEYHOLE_OPERATOR_CREATE_SECRETS", "").env("KEYHOLE_OPERATOR_CREATE_EXPIRY", "");
    assert_eq!(run(command, b"").code, 0);
    assert_eq!(cluster.ok(["operator", "ls", "--format", "{{.Secrets}}"]), "web-*\n");
}

/// Scripts for Docker have these formats.
#[test]
#[ignore = "needs root"]
fn format_templates_match_docker() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "-l", "env=prod", "-l", "team=web", "db", "-"], b"v");
    for (format, text) in [
        ("{{range $k, $v := .Spec.Labels}}{{$k}}={{$v}} {{end}}", "env=prod team=web \n"),
        ("{{printf \"%s|%s\" .Spec.Name .Spec.Labels.env}}", "db|prod\n"),
        ("{{if .Spec.Labels.x}}a{{else if .ID}}b{{end}}", "b\n"),
        ("{{index .Spec.Labels \"none\"}}", "\n"),
        ("{{if .Spec.Driver}}external{{end}}", "\n"),
        ("{{if gt .CreatedAt.Year 2000}}{{.CreatedAt.Format \"new\"}}{{end}}", "new\n"),
    ] {
        assert_eq!(cluster.ok(["secret", "inspect", "--format", format, "db"]), text, "{format}");
    }
    for (format, text) in [
        ("{{.Name}}{{.Driver}}", "db\n"),
        ("{{$n := .Name}}{{$n}}", "db\n"),
        ("{{slice .Name 0 1}}", "d\n"),
        ("table{{.Name}}", "NAME\ndb\n"),
    ] {
        assert_eq!(cluster.ok(["secret", "ls", "--format", format]), text, "{format}");
    }
    let array = json(&cluster.ok(["secret", "inspect", "--format", "json", "db"]));
    assert_eq!(array[0]["Spec"]["Name"], "db");
    assert!(cluster.ok(["secret", "inspect", "--format", "pretty", "db"]).contains("\nName: "));
    let ids = cluster.ok(["secret", "ls", "-q"]);
    assert_eq!(cluster.ok(["secret", "ls", "-q", "--format", "table"]), ids);
    let row = json(&cluster.ok(["--output", "json", "secret", "ls", "-f", "name=*b"]));
    assert_eq!(row["Name"], "db");
}

/// Scripts for Docker have these options. A service of Keyhole starts no containers, so they change
/// nothing.
#[test]
#[ignore = "needs root"]
fn options_about_starting_containers_change_nothing() {
    let cluster = Cluster::start();
    cluster.ok([
        "service",
        "create",
        "--any-node",
        "-d",
        "--quiet",
        "--with-registry-auth",
        "--name",
        "web",
    ]);
    cluster.ok(["service", "update", "--detach=false", "--label-add", "a=b", "web"]);
    assert_eq!(cluster.ok(["service", "update", "--force", "web"]), "web\n");
    cluster.refused(["service", "update", "--force", "missing"]);
    assert_eq!(cluster.keyhole(["service", "update", "-d", "web"]).code, 2);
    assert_eq!(cluster.ok(["service", "inspect", "-f", "{{.Spec.Labels}}", "web"]), "map[a:b]\n");
    cluster.ok(["service", "rollback", "--detach", "web"]);
}

/// The value may come from a pipe, as in `<(slow command)`. While these commands wait for it, they
/// cannot answer the manager's keepalives.
#[test]
#[ignore = "needs root"]
fn a_single_value_is_read_before_the_command_connects() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("manager.sock");
    for verb in ["create", "rotate"] {
        let mut command = plain_command();
        command.args(["--host", &format!("unix://{}", socket.display()), "secret", verb, "pw"]);
        command.arg(dir.path().join("missing"));
        let said = run(command, b"").stderr;
        assert!(said.contains("cannot open the file with its value"), "{verb}: {said}");
    }
}
