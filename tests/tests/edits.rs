//! An edit changes what was meant, and says what else it does.

use keyhole_tests::Cluster;

const OPTIONS: &str = "target=db/pw,uid=7,gid=8,mode=0400,version=1,reads=ignore-forks,window=1m";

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
