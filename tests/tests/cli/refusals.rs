//! Without a terminal, a question gets its default answer.

use keyhole_tests::{Cluster, Machine, keyhole_binary};

use super::terminal::at_terminal;
use crate::rollouts::bad_values::pair;

#[track_caller]
fn refusal(cluster: &Cluster, line: &str, input: &str) -> String {
    let state = || {
        cluster.ok(["service", "export"]) + &cluster.ok(["secret", "ls", "--format={{.Version}}"])
    };
    let before = state();
    let output = cluster.keyhole_with(line.split(' '), input.as_bytes());
    assert!(output.code == 1 && output.stderr.contains("--force"), "{line}: {output:?}");
    assert_eq!(state(), before, "{line}");
    output.stderr
}

#[test]
#[ignore = "needs root"]
fn a_script_loses_files_only_on_purpose() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    machine.secret("pw", "one");
    let file =
        |service| format!("name = \"shop\"\n[{service}]\nany-node = true\nsecrets = [\"pw\"]\n");
    cluster.ok_with(["service", "apply", "-f", "-"], file("services.web").as_bytes());
    let task = machine.task("web");
    let node = cluster.ok(["node", "ls", "-q"]);
    let node = node.trim();

    refusal(cluster, "service update web --constraint-add node.hostname==typo", "");
    refusal(cluster, "service apply --prune -f -", &file("services.blog"));
    cluster.ok(["node", "update", "--label-add", "a=b", node]);
    cluster.ok("service update web --constraint-add node.labels.a==b".split(' '));
    refusal(cluster, &format!("node update --label-rm a {node}"), "");
    task.slurp(machine.secret_path("pw")).unwrap();

    cluster.ok(["service", "update", "web", "--secret-rm", "pw"]);
    cluster.ok(["service", "rollback", "web"]);
    cluster.ok(["node", "update", "--availability", "drain", node]);
}

#[test]
#[ignore = "needs root"]
fn a_person_can_confirm_what_a_script_has_to_force() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "pw", "-"], b"one");
    let file = cluster.test_env().dir().join("pw");
    std::fs::write(&file, "two\n").unwrap();
    let line = format!("secret rotate pw {}", file.display());
    assert!(refusal(&cluster, &line, "").contains("--trim-newline"));

    let command =
        format!("{} -H unix://{} {line}", keyhole_binary().display(), cluster.socket().display());
    assert_eq!(["\n", "y\n"].map(|answer| at_terminal(&command, &[], answer).code), [1, 0]);
    assert_eq!(cluster.ok(["secret", "ls", "--format={{.Version}}"]), "2\n");
}

#[test]
#[ignore = "needs root"]
fn a_pair_changes_in_one_command_and_status_finds_the_hooks_that_use_two() {
    let cluster = Cluster::start();
    let [first, second, third] = [2400, 2401, 2402].map(|year| pair(&cluster, year));
    cluster.ok(["secret", "apply", &first[0], &first[1]]);
    cluster.ok("service create web --any-node --secret crt --secret key".split(' '));
    for half in &second {
        refusal(&cluster, &format!("secret apply {half}"), "");
    }
    assert!(refusal(&cluster, "secret rotate --generate key", "").contains("no private key"));

    let lists_pair = || {
        cluster.keyhole(["status", "--format=json"]).stdout.contains("apply crt=FILE key=KEY_FILE")
    };
    assert!(!lists_pair());
    cluster.ok(["secret", "apply", "--force", &second[0]]);
    cluster.ok(["secret", "apply", &second[1]]);
    assert!(lists_pair());
    cluster.ok(["secret", "apply", &third[0], &third[1]]);
    assert!(!lists_pair());
}

#[test]
#[ignore = "needs root"]
fn nothing_empties_a_value_or_half_of_a_login() {
    let cluster = Cluster::start();
    let import = ["secret", "import", "--force", "--env-file", "-"];
    cluster.ok_with(import, b"USER=a\nPASSWORD=1\nUNSET=\n");
    let output = cluster.keyhole_with(import, b"USER=b\nPASSWORD=\n");
    assert!(output.code == 1 && output.stderr.contains("USER was skipped"), "{output:?}");
    assert_eq!(cluster.ok(["secret", "ls", "--format={{.Version}}"]), "1\n1\n");
    cluster.ok_with(import, b"USER=b\nPASSWORD=2\nUNSET=\n");

    let whole = ["secret", "import", "--force", "--env-file", "-", "--whole", "env"];
    cluster.ok_with(whole, b"USER=a\nPASSWORD=1\nUNSET=\n");
    assert!(cluster.refused_with(whole, b"USER=b\nPASSWORD=\n").contains("--allow-empty"));
    cluster.ok_with(whole.into_iter().chain(["--allow-empty"]), b"USER=b\nPASSWORD=\n");

    cluster.ok_with(["secret", "apply", "line", "-"], b"one\n");
    assert!(refusal(&cluster, "secret rotate line -", "\n").contains("is empty"));

    cluster.ok_with(["secret", "create", "db", "-"], br#"{"password": "1"}"#);
    let template = ["secret", "apply", "--template", "url", "-"];
    cluster.ok_with(template, br#"x://a:{{ secret "db" | field "password" }}@h"#);
    let emptied = br#"{"password": ""}"#;
    assert!(
        cluster.refused_with(["secret", "rotate", "db", "-"], emptied).contains("--allow-empty")
    );
    cluster.ok_with(["secret", "rotate", "--allow-empty", "db", "-"], emptied);
}

#[test]
#[ignore = "needs root"]
fn ciphertext_replaces_no_password() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "PW", "-"], b"one");
    assert!(refusal(&cluster, "secret rotate PW -", "\0GITCRYPT\0locked").contains("git-crypt"));
    let sealed = format!("DOTENV_PUBLIC_KEY=\"03\"\nPW=\"encrypted:{}\"\n", "B".repeat(140));
    for (file, tool) in [(sealed.as_str(), "dotenvx"), ("\0GITCRYPT\0locked", "git-crypt")] {
        let output =
            cluster.keyhole_with("secret import --force --env-file -".split(' '), file.as_bytes());
        assert!(output.code == 1 && output.stderr.contains(tool), "{output:?}");
    }
    assert_eq!(cluster.ok(["secret", "ls", "--format={{.Name}} {{.Version}}"]), "PW 1\n");
}

#[test]
#[ignore = "needs root"]
fn a_refusal_gives_the_command_that_works() {
    let cluster = Cluster::start();
    let ok = |command: &str| cluster.ok(command.split(' '));
    let refused = |command: &str| {
        let output = cluster.keyhole(command.split(' '));
        assert_ne!(output.code, 0, "{command}");
        output.stderr
    };
    cluster.create_secrets(["old", "new"].map(str::to_owned), b"v");
    ok("service create --any-node web --secret source=old,target=pw,uid=33");
    let add = "service update web --secret-add source=new,target=pw";
    assert!(
        refused(add).contains("has old as the file pw; to replace that grant, add --secret-rm pw")
    );
    assert!(refused(add).contains("also add uid=33 to the new grant"));
    ok(&format!("{add},uid=33 --secret-rm pw"));

    let file = cluster.test_env().dir().join("ann.toml").display().to_string();
    ok(&format!(
        "operator create ann --role writer --secrets a* --services web --expiry 49h --out {file}"
    ));
    let said = refused("operator update ann --secrets a* --secrets b*");
    let commands = "  keyhole operator rm ann\n  keyhole operator create ann --role writer --secrets 'a*' \
                    --secrets 'b*' --services web --expiry 48h --out ann.toml\n";
    assert!(said.ends_with(commands), "{said}");

    assert!(refused("rotator add db --every 30").contains("30d for days"));
}
