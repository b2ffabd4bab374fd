//! A deployment replaces only the value that it has put there, and `down -v` removes only what `up` can
//! bring back.

use keyhole_tests::{Cluster, CommandOutput, in_task_directories, run};

use super::compose::ComposeProject;

const WEB: &str = "image: bb, command: sleep 1000, network_mode: none, stop_grace_period: 0s";

fn project(secrets: &str) -> ComposeProject {
    let shop = ComposeProject::new(Cluster::start());
    shop.write(
        "compose.yaml",
        &format!("services: {{web: {{{WEB}, secrets: [pw, key]}}}}\nsecrets: {secrets}"),
    );
    shop
}

/// Runs `keyhole docker compose` in another directory, with one more variable.
fn run_in(
    shop: &ComposeProject,
    dir: &str,
    args: &str,
    (name, value): (&str, &str),
) -> CommandOutput {
    let mut command = shop.command(&format!("compose {args}"));
    command.current_dir(shop.dir.join(dir)).env("PWD", shop.dir.join(dir)).env(name, value);
    run(command, b"")
}

fn problems(shop: &ComposeProject) -> String {
    let format =
        r#"{{range .Problems}}{{if eq .Kind "deployment"}}{{.Name}}: {{.Text}}{{end}}{{end}}"#;
    shop.machine.cluster.ok(["status", "--format", format]).trim().to_owned()
}

#[track_caller]
fn assert_has(shop: &ComposeProject, values: &str) {
    shop.machine
        .wait_until(values, || shop.sh("cd /run/secrets; cat pw; echo -n ' '; cat key") == values);
}

#[test]
#[ignore = "needs root"]
fn a_refused_value_keeps_no_container_from_starting() {
    in_task_directories(|| {
        let shop = project("{pw: {file: pw}, key: {environment: KEY}}");
        let up = |key: &str| run_in(&shop, ".", "up -d", ("KEY", key));
        shop.write("pw", "");
        assert_eq!(up("k1").code, 0, "a new secret may be empty");
        shop.write("pw", "one");
        let emptied = up("");
        assert!(emptied.code == 1 && emptied.stderr.contains("the variable KEY"), "{emptied:?}");
        assert_has(&shop, "one k1");
        assert!(problems(&shop).starts_with("shop_key: "), "{}", problems(&shop));

        shop.ok("down");
        shop.write("pw", "\0GITCRYPT\0locked");
        let locked = up(&format!("encrypted:{}", "B".repeat(140)));
        let names_tools = ["git-crypt", "dotenvx"].iter().all(|tool| locked.stderr.contains(tool));
        assert!(locked.code == 1 && names_tools, "{locked:?}");
        assert_has(&shop, "one k1");
        shop.write("pw", "");
        shop.ok("restart");
        assert_has(&shop, "one k1");

        shop.write("pw", "two");
        assert_eq!(up("k1").code, 0);
        assert_has(&shop, "two k1");
        assert_eq!(problems(&shop), "");

        shop.machine.cluster.ok_with(["secret", "rotate", "--no-fallback", "shop_pw", "-"], b"new");
        shop.write("pw", "one");
        let leaked = up("k1");
        assert!(leaked.code == 1 && leaked.stderr.contains("marked as leaked"), "{leaked:?}");
        assert_has(&shop, "new k1");
    });
}

#[test]
#[ignore = "needs root"]
fn a_variable_that_compose_cannot_interpolate_is_named_and_spoils_no_other() {
    in_task_directories(|| {
        let shop = project("{pw: {environment: PW}, key: {environment: api.key}}");
        shop.write(".env", "PW=one\napi.key=k1\n");
        let refused = shop.run("up -d", b"");
        let names_cause = ["api.key", "rename it"].iter().all(|word| refused.stderr.contains(word));
        assert!(refused.code != 0 && names_cause, "{refused:?}");

        assert_eq!(run_in(&shop, ".", "up -d", ("api.key", "k1")).code, 0);
        assert_has(&shop, "one k1");
        shop.ok("down -v");
        assert_eq!(shop.names("secret"), "shop_key");
    });
}

#[test]
#[ignore = "needs root"]
fn a_file_replaces_no_generated_key() {
    in_task_directories(|| {
        let shop = project("{pw: {file: pw}, key: {external: true, x-keyhole: {generate: true}}}");
        shop.write("pw", "one");
        shop.write("dev", "throwaway");
        shop.write("dev.yaml", "secrets: {key: !override {file: dev}}");
        shop.ok("up -d");
        let key = shop.sh("cat /run/secrets/key");
        for _ in 0..2 {
            let output = shop.run("-f compose.yaml -f dev.yaml up -d", b"");
            assert!(output.code == 1 && output.stderr.contains("is generated"), "{output:?}");
            assert_has(&shop, &format!("one {key}"));
        }
        assert!(problems(&shop).starts_with("shop_key: "));
        shop.ok("up -d");
        assert_eq!(problems(&shop), "");
    });
}

#[test]
#[ignore = "needs root"]
fn another_directory_changes_a_value_only_if_it_is_the_same_project() {
    in_task_directories(|| {
        let template = r#"{external: true, x-keyhole: {template: '{{ secret "pw" }}@db'}}"#;
        let shop = project(&format!("{{pw: {{file: pw}}, key: {template}}}"));
        let file = std::fs::read_to_string(shop.dir.join("compose.yaml")).unwrap();
        let checkout = |dir: &str, file: &str, value: &str| {
            std::fs::create_dir_all(shop.dir.join(dir)).unwrap();
            shop.write(&format!("{dir}/compose.yaml"), file);
            shop.write(&format!("{dir}/pw"), value);
        };
        let up = |dir: &str| run_in(&shop, dir, "up -d", ("UNUSED", ""));
        checkout("a/shop", &file, "one");
        assert_eq!(up("a/shop").code, 0);

        for (file, value) in [(file.clone(), "other"), (file.replace("@db", "@staging"), "one")] {
            checkout("b/shop", &file, value);
            let refused = up("b/shop");
            let words = ["a/shop on ", "b/shop on ", "-p NAME", "KEYHOLE_SAME_PROJECT=shop"];
            assert!(words.iter().all(|word| refused.stderr.contains(word)), "{refused:?}");
            assert_ne!(refused.code, 0);
        }
        checkout("b/shop", &file, "one");
        assert_eq!(up("b/shop").code, 0, "an equal value asks nothing");
        checkout("b/shop", &file, "other");
        assert_ne!(up("b/shop").code, 0, "and gives no right");
        assert_has(&shop, "one one@db");

        std::fs::rename(shop.dir.join("a"), shop.dir.join("moved")).unwrap();
        assert_eq!(up("moved/shop").code, 0);
        checkout("moved/shop", &file, "two");
        assert_eq!(up("moved/shop").code, 0);
        assert_has(&shop, "two two@db");

        assert_eq!(run_in(&shop, "b/shop", "up -d", ("KEYHOLE_SAME_PROJECT", "shop")).code, 0);
        checkout("b/shop", &file, "three");
        assert_eq!(up("b/shop").code, 0);
        assert_has(&shop, "three three@db");

        checkout("release-1/shop", &format!("name: shop\n{file}"), "four");
        checkout("release-2/shop", &file, "five");
        shop.write("release-2/shop/.env", "COMPOSE_PROJECT_NAME=shop\r\n");
        std::os::unix::fs::symlink("release-1/shop", shop.dir.join("current")).unwrap();
        for dir in ["current", "release-2/shop"] {
            assert_eq!(up(dir).code, 0, "{dir}");
        }
        assert_has(&shop, "five five@db");
    });
}

#[test]
#[ignore = "needs root"]
fn down_removes_only_what_up_can_bring_back() {
    in_task_directories(|| {
        let shop = ComposeProject::new(Cluster::start());
        let names = ["gone", "own", "plain", "rotated"];
        names.iter().for_each(|name| shop.write(name, "one"));
        let secrets = names.map(|name| format!("{name}: {{file: {name}}}")).join(", ");
        let services = format!(
            "web: {{{WEB}, secrets: [gone, plain, rotated]}}, cache: {{{WEB}, secrets: [own, plain]}}"
        );
        shop.write("compose.yaml", &format!("services: {{{services}}}\nsecrets: {{{secrets}}}"));
        shop.ok("up -d");
        shop.write("own", "edited");
        for args in ["--dry-run=1 up -d", "down --dry-run=True -v", "down -v=false web"] {
            shop.ok(args);
        }
        assert_ne!(shop.run("--dry-run=yes down -v", b"").code, 0);
        assert_eq!(
            shop.machine.cluster.ok(["secret", "ls", "--format={{.Version}}"]),
            "1\n1\n1\n1\n"
        );

        shop.write("own", "one");
        shop.ok("down -v cache");
        assert_eq!(shop.names("secret"), "shop_gone shop_plain shop_rotated");
        shop.machine.cluster.ok_with(["secret", "rotate", "shop_rotated", "-"], b"two");
        std::fs::remove_file(shop.dir.join("gone")).unwrap();
        let output = shop.run("down -v", b"");
        assert_eq!(shop.names("secret"), "shop_gone shop_rotated");
        assert_eq!(
            (output.code, output.stderr.matches("Kept secret").count()),
            (0, 2),
            "{output:?}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn an_override_that_drops_a_limit_is_refused_unless_the_grant_is_wide_already() {
    in_task_directories(|| {
        let shop = project("{pw: {file: pw}, key: {file: pw}}");
        let file = std::fs::read_to_string(shop.dir.join("compose.yaml")).unwrap();
        let limit = |setting: &str| {
            let entry = format!("[{{source: pw, x-keyhole: {{{setting}}}}}, ");
            shop.write("compose.yaml", &file.replace("[pw, ", &entry));
        };
        let replace = |entry: &str| {
            shop.write(
                "compose.override.yaml",
                &format!("services: {{web: {{secrets: [{entry}]}}}}"),
            );
            shop.run("up -d", b"")
        };
        shop.write("pw", r#"{"user": "shop", "password": "one"}"#);
        for setting in ["window: 10s", "field: user"] {
            limit(setting);
            let refused = replace("{source: pw, mode: 0440}");
            assert!(refused.code != 0 && refused.stderr.contains("drops the '"), "{refused:?}");
        }
        assert_eq!(shop.names("secret") + &shop.containers(), "");
        assert_eq!(replace("key").code, 0);
        assert_ne!(replace("pw").code, 0);
        assert_eq!(shop.sh("cat /run/secrets/pw"), "shop");

        assert_eq!(replace("{source: pw, x-keyhole: !override {}}").code, 0);
        assert_eq!(problems(&shop), "");
        assert_eq!(replace("pw").code, 0);
        assert!(
            problems(&shop).contains("drops the 'field' of the file pw"),
            "{}",
            problems(&shop)
        );
        shop.ok("down");
        assert_eq!(shop.names("service"), "");
    });
}

#[test]
#[ignore = "needs root"]
fn a_machine_without_the_plugin_learns_what_is_missing() {
    in_task_directories(|| {
        let shop = project("{}");
        let plugins = shop.dir.join("cli-plugins");
        std::fs::create_dir(&plugins).unwrap();
        // The user's directory comes first, and docker ignores a plugin that does not describe itself.
        std::os::unix::fs::symlink("/bin/false", plugins.join("docker-compose")).unwrap();
        for args in ["up -d", "down"] {
            let output = run_in(&shop, ".", args, ("DOCKER_CONFIG", shop.dir.to_str().unwrap()));
            assert!(output.code == 127 && output.stderr.contains("works with 1.29"), "{output:?}");
        }
    });
}
