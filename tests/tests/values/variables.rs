//! Secrets as environment variables, with real containers and processes (guarantee G39).

mod oracle;

use std::process::Command;

use keyhole_tests::{Cluster, Daemon, Machine, in_task_directories, run, wait};
use serde_json::{Value, json};

use crate::containers::compose::ComposeProject;

/// Writes a project whose service `web` prints `$PW` and waits.
fn write_project(shop: &ComposeProject, mut web: Value, secrets: Value) {
    web["image"] = "bb".into();
    web["command"] = json!(["sh", "-c", "echo $$PW; exec sleep 999"]);
    web["network_mode"] = "none".into();
    web["stop_signal"] = "SIGKILL".into();
    shop.write("compose.yaml", &json!({"services": {"web": web}, "secrets": secrets}).to_string());
}

fn wait_for_log(shop: &ComposeProject, expected: &str) {
    wait::until("the application's output", || {
        let log = shop.docker.ok(["logs", "shop-web-1"]);
        (log == expected).ok_or(log)
    });
}

fn rotate(shop: &ComposeProject, secret: &str, value: &str) -> String {
    let words = ["secret", "rotate", "--wait=read", "--wait-timeout", "60s", secret, "-"];
    let output = run(shop.machine.cluster.command(words), value.as_bytes());
    assert_eq!(output.code, 0, "{output:?}");
    output.stderr
}

#[test]
fn the_launcher_starts_nothing_unless_it_can_set_every_variable() {
    let directory = tempfile::tempdir().unwrap();
    let written = Command::new(keyhole_tests::keyhole_binary())
        .arg("launcher")
        .arg(directory.path())
        .output();
    assert!(written.unwrap().status.success());
    let large = "hunter2".repeat(20_000);
    for (name, content) in
        [("pw", "a\nb\n\n"), ("nul", "hunter2\0"), ("large", &large), ("env", "A=1\nB='2 3'")]
    {
        std::fs::write(directory.path().join(name), content).unwrap();
    }
    for (line, code, said) in [
        ("--env-file env --env A=pw -- printenv A B", 0, "a\nb\n2 3\n"),
        ("--env A=hunter2 -- echo started", 125, "variable A: . has no such file"),
        ("--env A=nul -- echo started", 125, "variable A: the value has a NUL byte"),
        ("--env A=large -- echo started", 125, "variable A: the value is larger"),
        ("--env A=/dev/zero -- echo started", 125, "variable A: the file is too large"),
        ("--env-file nul -- echo started", 125, "--env-file nul: line 1"),
        ("--env A=pw echo started", 125, "usage:"),
        ("--env A=pw -- B=hunter2", 127, "cannot execute B:"),
        ("--env A=pw -- ./pw", 126, "cannot execute ./pw"),
    ] {
        let mut command = Command::new(directory.path().join("keyhole-launch"));
        command.current_dir(&directory).arg("--directory=.").args(line.split(' '));
        let finished = run(command, b"");
        let output = finished.stdout + &finished.stderr;
        assert!(finished.code == code && output.contains(said), "{line}: {output}");
        assert!(!output.contains("hunter2") && !output.contains("started"), "{line}: {output}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_variable_is_outdated_whatever_the_grant_says_and_the_program_reads() {
    let machine = Machine::start();
    machine.secret("pw", "one\n");
    machine.service("web", &["source=pw,reads=each-use"]);
    let script = r#"echo "$PW ready"; until read -r new <"$0/pw"; [ $new = two ]; do sleep 0.1; done
        echo reread; exec sleep 999"#;
    let mut command =
        machine.node.command("run --service web --uid 33 --env PW=pw -- sh -c".split(' '));
    command.arg(script).arg(machine.node.mount());
    let mut app = Daemon::start(machine.node.test_env(), "app", command);
    assert_eq!(app.wait_for_word("ready"), "one ready");
    machine.rotate("pw", "two\n");
    app.wait_for_word("reread");
    let status = machine.cluster.ok(["secret", "status", "pw"]);
    assert!(status.contains("outdated") && status.contains("(variable)"), "{status}");
}

#[test]
#[ignore = "needs root"]
fn a_container_is_outdated_until_it_restarts_and_the_engine_has_no_value() {
    in_task_directories(|| {
        let shop = ComposeProject::new(Cluster::start());
        shop.machine.secret("db", r#"{"password": "marker-one"}"#);
        let mut web = json!({
            "secrets": ["db"],
            "logging": {"driver": "none"},
            "healthcheck": {"test": "case $$PW in *one) touch /checked; esac", "interval": "500ms"},
            "x-keyhole": {"env": {"PW": {"secret": "db", "field": "password"}}},
        });
        write_project(&shop, web.clone(), json!({"db": {"external": true}}));
        shop.ok("up --wait");
        // The check keeps the application's value, even if no variable could hold the new one.
        for value in ["\0", "marker-two"] {
            shop.machine.rotate("db", json!({"password": value}).to_string());
            for _ in 0..2 {
                shop.sh("busybox rm -f /checked");
                shop.machine.wait_until("a health check", || shop.sh("ls /").contains("checked"));
            }
        }
        let status = shop.machine.cluster.ok(["secret", "status", "db"]);
        assert!(status.contains("outdated") && status.contains("(variable)"), "{status}");
        assert_eq!(shop.sh("echo $PW"), "", "plain docker exec has no variables");

        web["x-keyhole"]["on-rotate"] = "restart".into();
        web["deploy"] = json!({"update_config": {"monitor": "1s"}});
        write_project(&shop, web, json!({"db": {"external": true}}));
        shop.ok("up --wait");
        rotate(&shop, "db", r#"{"password": "marker-three"}"#);
        assert!(shop.sh("cat /proc/1/environ").contains("PW=marker-three\0"));
        assert!(!shop.docker.ok(["inspect", "shop-web-1"]).contains("marker-"));
        let mut search = Command::new("grep");
        search.args(["-rsl", "-D", "skip", "marker-"]).arg(shop.docker.socket().with_file_name(""));
        assert_eq!(run(search, b"").stdout, "");
    });
}

#[test]
#[ignore = "needs root"]
fn a_compose_file_supports_every_grant_option_and_errors_change_nothing() {
    in_task_directories(|| {
        let shop = ComposeProject::new(Cluster::start());
        shop.write("db.json", r#"{"user": "shop", "password": "a b"}"#);
        let template = r#"PW={{ secret "db" | field "password" | sh }}"#;
        let secrets = json!({"db": {"file": "db.json"}, "env": {"external": true, "x-keyhole": {"template": template}}});
        let user = json!({"source": "db", "target": "user", "x-keyhole": {"field": "user", "reads": "each-use"}});
        for (web, error) in [
            (json!({"x-keyhol": {}}), "write x-keyhole"),
            (json!({"x-keyhole": {"envs": {}}}), r#"unknown key "envs""#),
            (json!({"x-keyhole": {"env": {"PW": "hunter2"}}}), "env.PW: it must name a secret"),
            (
                json!({"x-keyhole": {"env": {"PW": {"secret": "db", "feld": "a"}}}}),
                r#"unknown key "feld""#,
            ),
            (
                json!({"x-keyhole": {"env": {"PW": "db"}}, "environment": ["PW=hunter2"]}),
                "is also set by",
            ),
            (
                json!({"secrets": [{"source": "db", "x-keyhole": {"read": "once"}}]}),
                r#"unknown key "read""#,
            ),
            (json!({"secrets": ["env"]}), "the template uses db"),
        ] {
            write_project(&shop, web, secrets.clone());
            let output = shop.run("up -d", b"");
            assert!(
                output.code != 0
                    && output.stderr.contains(error)
                    && !output.stderr.contains("hunter2"),
                "{output:?}"
            );
        }
        let stack = run(shop.command("stack deploy -c compose.yaml shop"), b"");
        assert!(
            stack.code == 1 && stack.stderr.contains("a stack cannot use x-keyhole"),
            "{stack:?}"
        );
        assert_eq!(shop.names("secret") + &shop.containers(), "");

        write_project(
            &shop,
            json!({"secrets": ["db", user, "env"], "x-keyhole": {"env-file": "env"}}),
            secrets.clone(),
        );
        shop.ok("up -d");
        wait_for_log(&shop, "a b");
        let service = shop.machine.cluster.ok(["service", "inspect", "shop_web"]);
        assert!(service.contains("each-use"), "{service}");
        assert!(!shop.run("up -d", b"").stderr.contains("warning"));
        assert_eq!(shop.machine.cluster.ok(["service", "inspect", "shop_web"]), service);
        write_project(&shop, json!({"secrets": [user]}), secrets);
        shop.ok("up -d");
        assert_eq!(shop.sh("cat /run/secrets/*"), "shop");
        shop.ok("down -v");
        assert_eq!(shop.names("secret") + &shop.names("service"), "");
    });
}

#[test]
#[ignore = "needs root"]
fn a_project_can_drop_its_secret_files_and_leaving_keyhole_is_detected() {
    in_task_directories(|| {
        let shop = ComposeProject::new(Cluster::start());
        let file = shop.dir.join("compose.yaml").display().to_string();
        let plain_up = || shop.docker.run(["compose", "-f", &file, "up", "-d"]).code;
        shop.write("pw", "one");
        write_project(&shop, json!({"secrets": ["pw"]}), json!({"pw": {"file": "pw"}}));
        shop.ok("up -d");
        assert!(!rotate(&shop, "shop_pw", "two").contains("warning"));
        assert_eq!(plain_up(), 0);
        assert_eq!(
            rotate(&shop, "shop_pw", "three").matches("shop_web: no running container").count(),
            1
        );

        std::fs::remove_file(shop.dir.join("pw")).unwrap();
        write_project(
            &shop,
            json!({"secrets": ["pw"]}),
            json!({"pw": {"external": true, "name": "shop_pw"}}),
        );
        shop.ok("up -d");
        assert_eq!(shop.sh("cat /run/secrets/pw"), "three");

        shop.machine.update("shop_web", &["--secret-add", "source=shop_pw,target=added"]);
        write_project(&shop, json!({}), json!({}));
        shop.ok("up -d");
        assert_eq!(shop.sh("ls /run/secrets"), "added", "an operator's grant needs the volume");
        shop.ok("down -v");
        assert_eq!(shop.names("secret"), "shop_pw", "no file has its value");
    });
}

#[test]
#[ignore = "needs root"]
fn docker_run_accepts_podmans_option_and_leaves_no_service() {
    in_task_directories(|| {
        let shop = ComposeProject::new(Cluster::start());
        shop.machine.secret("pw", "one\n");
        let start = |options: &str| {
            let mut command = shop.command(&format!("run --network none {options} bb sh -c"));
            command.args(["echo $PW $pw $0 $(cat /run/secrets/*); exit 3", "--secret"]);
            run(command, b"")
        };
        let output =
            start("--rm -u 9 --secret pw,type=env,target=PW --secret=pw,type=env --secret pw");
        assert_eq!(
            (output.code, output.stdout.as_str()),
            (3, "one one --secret one\n"),
            "{output:?}"
        );
        let output = start("--name app -u 9 --secret pw,type=env,target=PW,mode=0400");
        assert!(
            output.code == 125
                && output.stdout.is_empty()
                && output.stderr.contains("variable PW: permission denied"),
            "{output:?}"
        );
        assert!(start("--secret nosuch").stderr.contains("secret nosuch not found"));
        assert_eq!(run(shop.command("rm app"), b"").code, 0);
        assert_eq!(shop.names("service") + &shop.containers(), "");
    });
}
