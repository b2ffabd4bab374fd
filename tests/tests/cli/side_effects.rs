//! An edit changes what was meant, and says what else it does.

use keyhole_tests::{Cluster, Machine};

const OPTIONS: &str = "target=db/pw,uid=7,gid=8,mode=0400,version=1,reads=ignore-forks,window=1m";

/// Checks that a script has to force this command.
fn forced(cluster: &Cluster, command: &str) -> String {
    assert!(cluster.refused(command.split_whitespace()).contains("--force"), "{command}");
    warnings(cluster, &format!("{command} --force"))
}

fn cluster_with_grant() -> Cluster {
    let cluster = Cluster::start();
    warnings(&cluster, "secret create --generate pw");
    let command = "service create web --constraint node.hostname==a --secret source=pw";
    warnings(&cluster, &format!("{command},{OPTIONS}"));
    cluster
}

fn warnings(cluster: &Cluster, command: &str) -> String {
    let output = cluster.keyhole(command.split_whitespace());
    assert_eq!(output.code, 0, "{command}: {}", output.stderr);
    output.stderr
}

#[test]
#[ignore = "needs root"]
fn each_option_changes_and_resets_alone() {
    let cluster = cluster_with_grant();
    let before = cluster.ok(["service", "export"]);
    let edit = |option: &str| {
        let command = format!("service update web --secret-add source=pw,target=db/pw,{option}");
        assert_eq!(warnings(&cluster, &command), "");
        cluster.ok(["service", "export"])
    };
    let resets = ["uid=0", "gid=0", "mode=0444", "version=current", "reads=once", "window=off"];
    for (option, reset) in OPTIONS.split(',').skip(1).zip(resets) {
        assert_eq!(edit(reset), before.replace(&format!(",{option}"), ""));
        assert_eq!(edit(option), before);
    }
}

#[test]
#[ignore = "needs root"]
fn released_forms_warn_of_their_side_effects() {
    let cluster = cluster_with_grant();
    let update = |options: &str| warnings(&cluster, &format!("service update web {options}"));
    let before = cluster.ok(["service", "export"]);
    let said = update("--secret-add source=pw,uid=9");
    assert!(cluster.ok(["service", "export"]).contains("\"source=pw,uid=9\""));
    for advised in said.split_once("instead: keyhole").expect(&said).1.split("&& keyhole") {
        warnings(&cluster, advised);
    }
    assert_eq!(cluster.ok(["service", "export"]), before.replace("uid=7", "uid=9"));

    assert_eq!(update(&format!("--secret-rm pw --secret-add source=pw,{OPTIONS}")), "");
    for removed in ["pw", "db/pw"] {
        let said = update(&format!("--secret-rm {removed} --secret-add source=pw,version=1"));
        assert!(said.contains("lacks target=db/pw,uid=7,gid=8,mode=0400,window=1m"), "{said}");
        cluster.ok(["service", "rollback", "web"]);
    }
    assert_eq!(update("--secret-add source=pw,target=previous,version=1"), "");
}

#[test]
#[ignore = "needs root"]
fn removing_a_second_file_by_the_secrets_name_warns_of_the_first() {
    let cluster = cluster_with_grant();
    let update = |options: &str| warnings(&cluster, &format!("service update web {options}"));
    let before = cluster.ok(["service", "export"]);
    assert!(update("--secret-add pw").contains("without a window"));
    let said = update("--secret-rm pw");
    for advised in said.split_once("file pw: keyhole").expect(&said).1.split("&& keyhole") {
        assert_eq!(warnings(&cluster, advised), "");
    }
    assert_eq!(cluster.ok(["service", "export"]), before);
    assert_eq!(update("--secret-rm pw"), "");
}

#[test]
#[ignore = "needs root"]
fn an_import_lists_the_variables_that_would_vanish() {
    let cluster = Cluster::start();
    let import = |options: &str, file: &str| {
        let command = format!("secret import --env-file - --whole blog {options}");
        cluster.keyhole_with(command.split_whitespace(), file.as_bytes())
    };
    import("", "DB=1\nMAIL=2\nEMPTY=");
    for (options, code) in [("", 1), ("--force --dry-run", 0), ("--force", 0)] {
        let output = import(options, "DB=3");
        assert_eq!(output.code, code);
        assert!(output.stderr.contains("removes these variables: EMPTY, MAIL\n"), "{output:?}");
    }
    assert_eq!(import("--force", "DB=4\nNEW=5").stderr, "");
}

#[test]
#[ignore = "needs root"]
fn a_templates_result_is_checked_like_a_value() {
    let cluster = Cluster::start();
    let apply = |arguments: &str, text: &str| {
        let command = format!("secret apply {arguments} -");
        let output = cluster.keyhole_with(command.split(' '), text.as_bytes());
        assert_eq!(output.code, 0, "{output:?}");
        output.stderr
    };
    let [_, new, _] = [("site", 2400), ("new", 2401), ("expired", 2020)].map(|(name, year)| {
        crate::rollouts::bad_values::pair(&cluster, year).map(|argument| {
            let (half, path) = argument.split_once('=').unwrap();
            let text = std::fs::read_to_string(path).unwrap();
            apply(&format!("{name}.{half}"), text.trim());
            text
        })
    });
    let page = include_str!("../../../docs/apps/templates.md");
    let bundle = page.split_once("text site.pem.tmpl\n").unwrap().1.split_once("```").unwrap().0;
    let render = |text: &str| apply("--force --template site.pem", text);
    assert_eq!(render(&bundle.replace("site", "new")), "");
    for (text, warning) in [
        (bundle.replace("site.crt", "new.crt"), "do not match"),
        (bundle.replace("site", "expired"), "site.pem expired on 2020"),
        (bundle.replace('\n', ""), "joins two PEM blocks"),
    ] {
        assert_eq!(render(bundle), "");
        let unforced = cluster.keyhole_with(
            "secret apply --dry-run --template site.pem -".split(' '),
            text.as_bytes(),
        );
        assert!(unforced.code == 1 || warning.contains("PEM"), "{unforced:?}");
        assert!(render(&text).contains(warning), "{text}");
    }

    render(bundle);
    assert_eq!(apply("--force site.crt", &new[0]).matches("no longer match").count(), 1);
}

#[test]
#[ignore = "needs root"]
fn a_pin_that_splits_a_key_pair_is_refused() {
    let cluster = cluster_with_grant();
    for year in [2400, 2401] {
        let pair = crate::rollouts::bad_values::pair(&cluster, year).join(" ");
        warnings(&cluster, &format!("secret apply {pair}"));
    }
    let pin = |crt: &str, key: &str| {
        let grants =
            format!("--secret-add source=crt,version={crt} --secret-add source=key,version={key}");
        format!("service update web {grants}")
    };
    assert!(forced(&cluster, &pin("2", "current")).contains("only one of them is pinned"));
    assert!(forced(&cluster, &pin("2", "1")).contains("do not match"));
    assert_eq!(
        warnings(&cluster, &pin("1", "1")) + &warnings(&cluster, &pin("current", "current")),
        ""
    );
}

#[test]
#[ignore = "needs root"]
fn an_owner_or_mode_that_locks_a_reader_out_is_refused() {
    let machine = Machine::start();
    let pw = machine.secret_path("pw");
    let root = machine.web("hunter2");
    let dropped = machine.task("web");
    let user = machine.task("web");
    user.become_user(1000, 1001, &[1002]);
    for task in [&root, &dropped, &user] {
        task.slurp(&pw).unwrap();
    }
    dropped.become_user(2000, 2000, &[]);
    for access in [
        "uid=0,gid=0,mode=0400",
        "uid=1000,gid=0,mode=0400",
        "uid=0,gid=1001,mode=0440",
        "uid=0,gid=1002,mode=0440",
        "uid=0,gid=1003,mode=0440",
    ] {
        let grant = format!("source=pw,{access}");
        let update = ["service", "update", "--wait", "--secret-add", &grant, "web"];
        let output = machine.cluster.keyhole(update);
        if output.code != 0 {
            assert!(
                output.stderr.contains(&format!("opens pw as uid 1000, so {access} locks it out")),
                "{output:?}"
            );
            machine.cluster.ok(update.into_iter().chain(["--force"]));
        }
        assert_eq!(user.slurp(&pw).is_ok(), output.code == 0, "{output:?}");
    }
}
