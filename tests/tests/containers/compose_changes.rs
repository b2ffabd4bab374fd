//! Day-two use of `keyhole docker compose`: alongside an operator's changes, and with real-world
//! files. `docker_oracle` covers what can be compared with plain Docker.

use keyhole_tests::{Cluster, in_task_directories, run, wait};
use rustix::process::Signal;

use crate::containers::compose::ComposeProject;

const SLEEPS: &str = "image: bb, command: sleep 1000, network_mode: none, stop_signal: KILL";

/// Writes a project whose service `web` has these settings. The secrets `pw` and `key` have files.
fn write_project(shop: &ComposeProject, web: &str) {
    let secrets = "secrets: {pw: {file: ./pw}, key: {file: ./key}}";
    shop.write("compose.yaml", &format!("services: {{web: {{{SLEEPS}, {web}}}}}\n{secrets}"));
}

fn shop(cluster: Cluster, web: &str) -> ComposeProject {
    let shop = ComposeProject::new(cluster);
    shop.write("pw", "one");
    shop.write("key", "key");
    write_project(&shop, web);
    shop
}

#[track_caller]
fn wait_for_output(shop: &ComposeProject, script: &str, expected: &str) {
    wait::until(script, || {
        let read = shop.docker.run(["exec", "shop-web-1", "sh", "-c", script]).stdout;
        if read.trim_end() == expected { Ok(()) } else { Err(read) }
    });
}

fn spec(shop: &ComposeProject, format: &str) -> String {
    shop.machine.cluster.ok(["service", "inspect", "-f", format, "shop_web"]).trim_end().to_owned()
}

#[test]
#[ignore = "needs root"]
fn only_a_changed_file_replaces_an_operators_value() {
    in_task_directories(|| {
        let mut shop = shop(Cluster::start(), "secrets: [pw]");
        shop.ok("up -d");
        // More versions than a secret usually keeps.
        for number in 0..12 {
            shop.machine.rotate("shop_pw", format!("rotated {number}"));
        }
        for command in ["up -d", "restart", "run --rm web sh -c :"] {
            let output = shop.run(command, b"");
            assert!(
                output.code == 0 && output.stderr.contains("shop_pw keeps version 13"),
                "{output:?}"
            );
            assert_eq!(shop.sh("cat /run/secrets/pw"), "rotated 11", "{command}");
        }
        shop.write("pw", "two");
        let refused = shop.run("run --rm web sh -c :", b"");
        assert!(
            refused.stderr.contains("'run' would update it for the other containers"),
            "{refused:?}"
        );
        shop.docker.ok(["restart", "shop-web-1"]);
        assert_eq!(shop.sh("cat /run/secrets/pw"), "rotated 11", "the engine alone reads no file");
        assert_eq!(run(shop.command("restart shop-web-1"), b"").code, 0);
        assert_eq!(shop.sh("cat /run/secrets/pw"), "two");
        let labels = shop.machine.cluster.ok([
            "secret",
            "inspect",
            "-f",
            "{{json .Spec.Labels}}",
            "shop_pw",
        ]);
        assert!(!labels.contains("keyhole.taken"), "{labels}");

        // A label in Keyhole does not make this user's other files a secret.
        shop.machine.cluster.ok([
            "secret",
            "update",
            "shop_pw",
            "--label-add",
            "keyhole.file=/etc/passwd",
        ]);
        assert!(
            shop.run("restart", b"").stderr.contains("was not created with the file /etc/passwd")
        );
        assert_eq!(shop.sh("cat /run/secrets/pw"), "two");

        shop.machine.cluster.stop(Signal::TERM);
        let output = shop.run("restart", b"");
        assert!(
            output.code == 0 && output.stderr.contains("start with the stored values"),
            "{output:?}"
        );
        let output = shop.run("down", b"");
        assert!(
            output.code == 0 && output.stderr.contains("cannot remove the project from Keyhole"),
            "{output:?}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn operator_settings_survive_changes_and_down() {
    in_task_directories(|| {
        let shop = shop(
            Cluster::start(),
            "secrets: [pw, key], labels: {keyhole.on-rotate: 'signal:USR1'}",
        );
        shop.machine.secret("extra", "of the operator");
        shop.ok("up -d");
        let host = shop
            .machine
            .cluster
            .ok(["node", "ls", "--format", "{{.Hostname}}"])
            .trim_end()
            .to_lowercase();
        let settings = r#"{{.Spec.Constraints}} {{index .Spec.Labels "keyhole.on-rotate"}} {{.Spec.Labels.team}}"#;
        assert!(
            spec(&shop, settings).starts_with(&format!("[node.hostname in {host}] signal:USR1"))
        );
        let changes = "--constraint-add node.hostname!=guest --on-rotate signal:CONT --label-add team=a \
            --secret-rm shop_key --secret-rm shop_pw --secret-add source=shop_pw,target=pw,version=1 --secret-add extra";
        shop.machine.update("shop_web", &Vec::from_iter(changes.split_whitespace()));
        shop.write("pw", "two");
        write_project(
            &shop,
            "secrets: [{source: pw, mode: 0400}, key], labels: {keyhole.on-rotate: 'signal:USR1'}",
        );
        for commands in [&["up -d"][..], &["down", "up -d"]] {
            let said: String =
                commands.iter().map(|command| shop.run(command, b"").stderr).collect();
            assert!(
                said.contains("does not get secret shop_key, because an operator has revoked it"),
                "{said}"
            );
            assert_eq!(
                shop.sh("cd /run/secrets; echo *; cat pw; busybox stat -c ' %a' pw"),
                "extra pw\none 400"
            );
            assert_eq!(
                spec(&shop, settings),
                format!("[node.hostname in {host} node.hostname!=guest] signal:CONT a")
            );
        }
        shop.ok("down -v");
        assert_eq!(
            (shop.names("secret").as_str(), shop.names("service").as_str()),
            ("extra", "shop_web")
        );
    });
}

#[test]
#[ignore = "needs root"]
fn project_files_are_found_and_imported_unchanged() {
    in_task_directories(|| {
        let shop = shop(
            Cluster::start(),
            "secrets: [pw], ulimits: {core: 0}, build: {context: ., ssh: [a=/dev/null]}",
        );
        let setup =
            "image: bb, network_mode: none, volumes: ['./:/w'], command: sh -c 'echo made >/w/pw'";
        let web = "depends_on: {setup: {condition: service_completed_successfully}}, secrets: [{source: key, target: /etc/k}]";
        shop.write(
            "compose.override.yaml",
            &format!("services: {{setup: {{{setup}}}, web: {{{web}}}}}"),
        );
        shop.write("pw", "");
        let mut below = shop.command("compose up -d --no-build");
        below.current_dir(shop.dir.join("data"));
        let output = run(below, b"");
        assert_eq!(output.code, 0, "{output:?}");
        assert_eq!(shop.sh("ulimit -c; cat /run/secrets/pw /etc/k"), "0\nmade\nkey");
        let listed = shop.ok("ls");
        assert!(listed.trim_end().ends_with("shop/compose.override.yaml"), "{listed}");

        // A file outside the directory keeps its version, and Keyhole says so.
        shop.machine.rotate("shop_key", "new");
        assert_eq!(shop.sh("cat /etc/k"), "key");
        let status = shop.machine.cluster.keyhole(["secret", "status", "shop_key"]);
        assert!(status.stdout.contains("mount"), "{status:?}");

        shop.write("data/more.yaml", "services: {web: {environment: {FROM: $WORD}}}");
        shop.write(".env", "WORD=dotenv\nCOMPOSE_FILE=compose.yaml:data/more.yaml\n");
        shop.ok("up -d --no-build --remove-orphans");
        assert_eq!(shop.sh("echo $FROM; cd /run/secrets; ls -A"), "dotenv\npw");

        shop.write("compose.yaml", &format!("services: {{web: {{{SLEEPS}}}}}"));
        shop.ok("up -d");
        assert_eq!(shop.names("service"), "", "no container needs the grants");
    });
}

#[test]
#[ignore = "needs root"]
fn a_project_can_have_an_empty_value() {
    in_task_directories(|| {
        let shop = shop(Cluster::start(), "secrets: [pw, key]");
        let output = shop.run("up -d", b"");
        assert_eq!(output.code, 0, "{output:?}");
        shop.machine.cluster.ok(["secret", "rotate", "--allow-empty", "shop_pw", "/dev/null"]);
        wait_for_output(&shop, "busybox wc -c </run/secrets/pw", "0");
        assert!(
            shop.machine
                .cluster
                .refused(["secret", "apply", "shop_pw", "/dev/null"])
                .contains("--allow-empty")
        );
    });
}
