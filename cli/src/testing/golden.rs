//! Tests that compare the whole output of commands, byte by byte.

use keyhole_proto::v1::DeliveryProgress;

use crate::testing::{FakeManager, assert_snapshot, keyhole, keyhole_with};

fn file_with(contents: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), contents).unwrap();
    file
}

#[test]
fn secrets_are_listed_in_natural_order_as_docker_does() {
    let ran = keyhole(&["secret", "ls"]);
    assert_snapshot("secret-ls", &ran.out);
    assert_eq!((ran.err.as_str(), ran.code), ("", 0));
}

#[test]
fn lists_are_filtered_and_formatted_by_the_client() {
    let out = |args: &[&str]| keyhole(args).out;
    assert_eq!(out(&["secret", "ls", "-q", "-f", "name=db1"]), format!("{}\n", "a".repeat(25)));
    assert_eq!(out(&["secret", "ls", "-q", "-f", "label=env=dev"]), "");
    assert_eq!(
        out(&["secret", "ls", "--format", "{{.Name}}:{{.Label \"env\"}}"]),
        "db2:prod\ndb10:prod\n"
    );
    let ran = keyhole(&["secret", "ls", "-f", "colour=red"]);
    assert_eq!(
        ran.err,
        "keyhole: invalid filter 'colour'; valid filters are id, name, names, label, removed, unused\n"
    );
    assert_eq!(ran.code, 2);
}

#[test]
fn inspect_matches_dockers_shape_and_continues_after_a_missing_secret() {
    let ran = keyhole(&["secret", "inspect", "none", "db10"]);
    assert_eq!(ran.err, "keyhole: secret none not found\n  to list secrets: keyhole secret ls\n");
    assert_eq!(ran.code, 1);
    assert_snapshot("secret-inspect", &ran.out);
    let ran = keyhole(&["secret", "inspect", "--format", "{{.Value}}", "db10"]);
    assert!(ran.err.contains("valid fields are ID, Version, CreatedAt"), "{}", ran.err);
    assert_eq!(ran.code, 2);
    let ran = keyhole(&["secret", "inspect", "--pretty", "db10"]);
    assert_snapshot("secret-inspect-pretty", &ran.out);
}

#[test]
fn create_prints_the_id_and_seals_for_its_request() {
    let fake = FakeManager::new();
    let file = file_with("hunter2");
    let path = file.path().to_str().unwrap();
    let ran = keyhole_with(&fake, &["secret", "create", "-l", "env=prod", "-l", "x", "db", path]);
    assert_eq!(ran.out, format!("{}\n", "a".repeat(25)));
    assert_eq!((ran.err.as_str(), ran.code), ("", 0));
    assert_eq!(fake.requests(), [r#"create db [("env", "prod"), ("x", "")] hunter2"#]);
}

#[test]
fn a_misplaced_value_leads_to_the_right_command_and_is_not_echoed() {
    for (line, remedy) in [
        ("secret create db hunter2", "keyhole secret create db -"),
        ("secret create db=hunter2", "keyhole secret create NAME -"),
        ("secret create hunter2", "keyhole secret create NAME -"),
        ("secret create prod/hunter2 -", "dots instead of slashes"),
        ("secret rotate db hunter2", "keyhole secret rotate db -"),
        ("secret rotate db=hunter2", "keyhole secret rotate db -"),
    ] {
        let ran = keyhole(&line.split(' ').collect::<Vec<_>>());
        assert!(ran.err.contains(remedy) && !ran.err.contains("hunter2"), "{line}: {ran:?}");
    }
}

#[test]
fn an_invalid_create_sends_no_request() {
    for (args, message, code) in [
        (
            &["secret", "create", "db"][..],
            "keyhole: secret file is required: give a file name, or - for standard input\n  \
             to type or pipe the value: keyhole secret create NAME -\n  \
             to read it from a file: keyhole secret create NAME FILE\n",
            2,
        ),
        (
            &["secret", "create", "a b", "/dev/null"],
            "keyhole: invalid secret name (not shown, because it could be a value): only 1 to 64 characters of [a-zA-Z0-9-_.] are allowed, and the \
             first and last must be [a-zA-Z0-9]\n",
            1,
        ),
        (
            &["secret", "create", "db", "/dev/null"],
            "keyhole: secret db: value from /dev/null: the value is empty; a secret has 1 to 512000 bytes; if it is meant to be empty, add --allow-empty\n",
            1,
        ),
    ] {
        let fake = FakeManager::new();
        let ran = keyhole_with(&fake, args);
        assert_eq!((ran.err.as_str(), ran.code), (message, code));
        assert_eq!((ran.out.as_str(), fake.requests().len()), ("", 0));
    }
}

#[test]
fn several_secrets_are_rotated_together_and_awaited() {
    let mut fake = FakeManager::new();
    let progress = |delivered, waiting: &[&str]| DeliveryProgress {
        fallbacks: vec![],
        nodes: 3,
        delivered,
        waiting: waiting.iter().map(|w| (*w).to_owned()).collect(),
        unreachable: vec!["gamma".to_owned()],
    };
    fake.progress = vec![progress(1, &["beta"]), progress(2, &[])];
    let one = file_with("first");
    let two = file_with("second");
    let argument =
        |name: &str, file: &tempfile::NamedTempFile| format!("{name}={}", file.path().display());
    let args = ["secret", "rotate", "--wait", &argument("a", &one), &argument("b", &two)];
    let ran = keyhole_with(&fake, &args);
    assert_eq!(ran.out, "a: version 2\nb: version 2\n");
    assert_eq!(
        ran.err,
        "keyhole: the change was saved, but not delivered to gamma; offline nodes get it when they reconnect\n"
    );
    assert_eq!(ran.code, 1);
    assert_eq!(fake.requests()[..2], ["rotate a first", "rotate b second"]);
    assert!(
        fake.requests()[2].starts_with("watch Some(RevisionRef { incarnation: 1, index: 60 }) 2")
    );
}

#[test]
fn a_watch_that_ends_early_is_a_failure() {
    let mut fake = FakeManager::new();
    fake.progress = vec![DeliveryProgress {
        fallbacks: vec![],
        nodes: 2,
        delivered: 1,
        waiting: vec!["beta".to_owned()],
        unreachable: vec![],
    }];
    let ran = keyhole_with(
        &fake,
        &["secret", "rollback", "db", "--to", "1", "--wait", "--wait-timeout=2s"],
    );
    assert_eq!(ran.out, "db: version 1\n");
    assert!(ran.err.contains("beta"), "{}", ran.err);
    assert_eq!(ran.code, 1);
    assert_eq!(fake.requests()[0], "rollback db 1");
}

#[test]
fn rm_continues_after_an_error_and_then_fails() {
    let fake = FakeManager::new();
    let ran = keyhole_with(&fake, &["secret", "rm", "a", "db10", "b"]);
    assert_eq!(ran.out, "a\nb\n");
    assert_snapshot("secret-rm-error", &ran.err);
    assert_eq!(ran.code, 1);
    let ran = keyhole(&["--output", "json", "secret", "history", "none"]);
    assert_eq!(
        ran.err,
        "{\"code\":\"NOT_FOUND\",\"error\":\"secret none not found; to list secrets: keyhole secret ls\",\"exit\":1,\"name\":\"none\"}\n"
    );
}

#[test]
fn rm_says_which_services_can_no_longer_be_rolled_back() {
    let ran = keyhole(&["secret", "rm", "old"]);
    assert_eq!(ran.out, "old\n");
    assert_eq!(
        ran.err,
        "keyhole: warning: services api, web can no longer be rolled back, because the previous spec had secret old\n"
    );
    assert_eq!(ran.code, 0);
}

#[test]
fn apply_says_what_was_done_to_each_secret() {
    let fake = FakeManager::new();
    let file = file_with("hunter2");
    let items = ["new", "db", "same"].map(|name| format!("{name}={}", file.path().display()));
    let args = ["secret", "apply", &items[0], &items[1], &items[2]];
    let ran = keyhole_with(&fake, &args);
    assert_eq!(
        ran.out,
        "new: created, version 1\ndb: rotated, version 2\nsame: unchanged, version 2\n"
    );
    assert_eq!((ran.err.as_str(), ran.code), ("", 0));
    assert_eq!(
        fake.requests(),
        ["apply new {} hunter2", "apply db {} hunter2", "apply same {} hunter2"]
    );
    let path = file.path().to_str().unwrap();
    let ran = keyhole_with(&fake, &["secret", "apply", "-l", "env=prod", "same", path]);
    assert_eq!(ran.out, "same: new labels, version 2\n");
    let ran = keyhole(&["secret", "apply", "a b", path]);
    assert!(
        ran.err
            .starts_with("keyhole: invalid secret name (not shown, because it could be a value)"),
        "{}",
        ran.err
    );
}

#[test]
fn history_and_status_show_versions() {
    assert_snapshot("secret-history", &keyhole(&["secret", "history", "db10"]).out);
    let ran = keyhole(&["secret", "status", "db10"]);
    assert_snapshot("secret-status", &ran.out);
    assert_snapshot("secret-status-error", &ran.err);
}

#[test]
fn services_are_created_listed_and_updated() {
    let fake = FakeManager::new();
    let spec = "source=db,target=x/y,uid=1,gid=2,mode=440";
    let ran = keyhole_with(&fake, &["service", "create", "--name", "web", "--secret", spec]);
    assert_eq!(ran.out, format!("{}\n", "s".repeat(25)));
    assert_eq!(ran.err, "keyhole: warning: no constraint: any node may run it\n");
    assert!(fake.requests()[0].contains("target: \"x/y\", uid: 1, gid: 2, mode: 288, pinned: 0"));
    let update =
        ["service", "update", "--secret-rm", "db", "--constraint-add", "node.id == x", "web"];
    assert_eq!(keyhole_with(&fake, &update).out, "web\n");
    assert_eq!(fake.requests()[1], r#"update ["db"] ["node.id==x"]"#);
    assert_eq!(
        keyhole(&["service", "ls"]).out,
        "ID             NAME      TASKS     SECRETS   CONSTRAINTS\n\
         ssssssssssss   web       2         1         node.labels.zone==eu\n"
    );
    let ran = keyhole(&["service", "update", "web"]);
    assert_eq!(ran.code, 2);
    let ran = keyhole(&["service", "create", "web", "--secret", "source=db,mode=999"]);
    assert!(ran.err.starts_with("keyhole: mode \"999\" is not octal"), "{}", ran.err);
    assert_eq!(ran.code, 1);
}

#[test]
fn a_service_is_inspected_with_its_grants() {
    let ran = keyhole(&["service", "inspect", "--format", "{{json .Spec.Secrets}}", "web"]);
    assert_eq!(
        ran.out,
        "[{\"File\":{\"Name\":\"db/password\",\"UID\":\"33\",\"GID\":\"33\",\"Mode\":256},\
         \"SecretID\":\"aaaaaaaaaaaaaaaaaaaaaaaaa\",\"SecretName\":\"db10\",\"PinnedVersion\":1,\"GrantID\":7,\"Reads\":\"once\",\"WindowSeconds\":0}]\n"
    );
    assert_eq!(ran.err, "");
    let ran = keyhole(&["service", "inspect", "--pretty", "web"]);
    assert!(
        ran.out
            .ends_with("Secrets:\n - db10 as db/password (uid 33, gid 33, mode 0400, version 1)\n")
    );
}

#[test]
fn tasks_are_listed_live_first_with_the_reason_on_one_line() {
    assert_snapshot("service-ps", &keyhole(&["service", "ps", "web"]).out);
    let quiet = keyhole(&["node", "ps", "-q", "-f", "desired-state=running", "alpha"]);
    assert_eq!(quiet.out, format!("{}\n", "v".repeat(25)));
}

#[test]
fn nodes_are_listed_as_docker_does() {
    assert_snapshot("node-ls", &keyhole(&["node", "ls"]).out);
    assert_eq!(
        keyhole(&["node", "ls", "-f", "status=down", "--format", "{{.Hostname}}"]).out,
        "beta\n"
    );
    assert_eq!(
        keyhole(&[
            "node",
            "inspect",
            "--format",
            "{{.Status.State}} {{.Spec.Labels.zone}}",
            "alpha"
        ])
        .out,
        "ready eu\n"
    );
}

#[test]
fn managers_are_listed_with_their_problems() {
    assert_snapshot("manager-ls", &keyhole(&["manager", "ls"]).out);
    let learners = ["manager", "ls", "-q", "-f", "role=learner"];
    assert_eq!(keyhole(&learners).out, format!("{}\n", "p".repeat(25)));
    let ran = keyhole(&["manager", "promote", "manager-2"]);
    assert_eq!(ran.out, format!("{}\n", "p".repeat(25)));
    assert!(ran.err.contains("manager manager-2: it is catching up"), "{}", ran.err);
    assert_eq!(keyhole(&["manager", "rm", "a", "b"]).out, "a\nb\n");
    assert_eq!(keyhole(&["manager", "transfer-leader"]).out, format!("{}\n", "m".repeat(25)));
}

#[test]
fn a_rotation_of_the_keys_waits_until_all_values_have_the_new_key() {
    assert_eq!(keyhole(&["cluster", "rotate-keys"]).out, "key epoch 2\n");
    // The fake's next status has no values under old keys, so the wait ends.
    assert_eq!(keyhole(&["cluster", "rotate-keys", "--wait"]).out, "key epoch 2\n");
}

#[test]
fn join_tokens_come_alone_or_with_a_command() {
    assert_eq!(keyhole(&["cluster", "join-token", "-q", "worker"]).out, "KH-1-digest-secret\n");
    let out = keyhole(&["cluster", "join-token", "node"]).out;
    assert_eq!(keyhole(&["cluster", "join-token", "worker"]).out, out);
    assert!(out.contains("(umask 077; echo KH-1-digest-secret > /run/keyhole-token)"), "{out}");
    assert!(out.contains("--join 10.0.0.1:7070 --token-file /run/keyhole-token"), "{out}");
}

#[test]
fn cluster_status_shows_totals_and_managers() {
    let out = keyhole(&["cluster", "status"]).out;
    for line in [
        "Secrets:         2 (96B of 1.074GB)\n",
        "Nodes:           2 (1 connected)\n",
        "This manager's:  expires in 24 hours\n",
        "Certificates:    valid for 1day\n",
        "Managers:\n - mmmmmmmmmmmmmmmmmmmmmmmmm manager-1 at 10.0.0.1:7070 (member 1, voter, leader, 0 behind, audit log checkpoint at line 44 2 minutes ago, database key created 2 minutes ago)\n",
    ] {
        assert!(out.contains(line), "{line}\n{out}");
    }
    let out =
        keyhole(&["cluster", "status", "--format", "{{.Raft.Applied}} {{len .Managers}}"]).out;
    assert_eq!(out, "60 2\n");
}

#[test]
fn an_unimplemented_rpc_is_reported_as_a_version_mismatch() {
    let ran = keyhole(&["service", "rollback", "future"]);
    assert!(ran.err.contains("a different version of keyhole"), "{}", ran.err);
    assert_eq!(ran.code, 1);
}

#[test]
fn status_does_not_vouch_for_a_manager_without_a_list_of_problems() {
    let ran = keyhole(&["status", "--check"]);
    assert!(ran.code != 0 && ran.err.contains("upgrade whichever is older"), "{}", ran.err);
}

#[test]
fn an_expiry_date_that_has_passed_is_refused() {
    let file = file_with("hunter2");
    let path = file.path().to_str().unwrap();
    for command in ["create", "rotate", "apply"] {
        let ran = keyhole(&["secret", command, "--expires", "2023-11-14", "db", path]);
        assert_eq!(
            ran.err,
            "keyhole: --expires 2023-11-14 has passed: give a date in the future\n"
        );
        assert_eq!(ran.code, 2);
    }
}
