//! More tests that compare whole outputs: each table also as JSON, and each `inspect` in its three
//! formats.

use crate::testing::{FakeManager, assert_snapshot, keyhole, keyhole_with};

fn out(args: &[&str]) -> String {
    let ran = keyhole(args);
    assert_eq!(ran.code, 0, "{args:?}: {}", ran.err);
    ran.out
}

const A: &str = "aaaaaaaaaaaaaaaaaaaaaaaaa";
const N: &str = "nnnnnnnnnnnnnnnnnnnnnnnnn";
const S: &str = "sssssssssssssssssssssssss";

#[test]
fn every_list_is_a_line_of_json_for_each_row() {
    assert_eq!(
        out(&["secret", "ls", "--format", "json", "-f", "name=db10"]),
        format!(
            "{{\"ID\":\"{A}\",\"Name\":\"db10\",\"Version\":\"3\",\"Driver\":\"\",\"CreatedAt\":\"2 minutes ago\",\"UpdatedAt\":\"Less \
             than a second ago\",\"Services\":\"web\",\"Labels\":\"env=prod\"}}\n"
        )
    );
    assert_eq!(
        out(&["secret", "history", "--format", "json", "-f", "current=no", "db10"]),
        "{\"ID\":\"1\",\"Version\":\"1\",\"CreatedAt\":\"2 minutes ago\",\"Size\":\"32B\",\"Current\":\"no\",\
         \"Pinned\":\"yes\",\"Author\":\"\",\"Leaked\":\"no\"}\n"
    );
    assert_eq!(
        out(&["secret", "status", "--format", "json", "-f", "state=behind", "db10"]),
        format!(
            "{{\"ID\":\"yyyyyyyyyyyy\",\"Service\":\"web\",\"Node\":\"alpha\",\"NodeID\":\"{N}\",\"Version\":\"2\",\
             \"Entitled\":\"3\",\"State\":\"behind\",\"LastRead\":\"version 1, 2 minutes ago: ja va, pid 7\",\"Pod\":\"\",\"Template\":\"\",\"Uses\":\"1\",\"Workload\":\"\"}}\n"
        )
    );
    assert_eq!(
        out(&["service", "ls", "--format", "json"]),
        format!(
            "{{\"ID\":\"{S}\",\"Name\":\"web\",\"Tasks\":\"2\",\"Secrets\":\"1\",\"Constraints\":\
             \"node.labels.zone==eu\",\"Pods\":\"\",\"CreatedAt\":\"2 minutes ago\",\"UpdatedAt\":\"2 minutes ago\",\"Labels\":\
             \"tier=front\"}}\n"
        )
    );
    let tasks = "{\"ID\":\"vvvvvvvvvvvv\",\"Name\":\"web.vvvvvvvvvvvv\",\"Service\":\"web\",\"Node\":\"alpha\",\
                 \"DesiredState\":\"Running\",\"CurrentState\":\"Running 2 minutes ago\",\"Error\":\"\",\"Cgroup\":\
                 \"/sys/fs/cgroup/keyhole/x\",\"Pod\":\"\"}\n";
    assert_eq!(out(&["node", "ps", "--format", "json", "alpha"]), tasks);
    assert_eq!(out(&["service", "ps", "--format", "json", "-f", "state=running", "web"]), tasks);
    assert_eq!(
        out(&["node", "ls", "--format", "json", "-f", "name=alpha"]),
        format!(
            "{{\"ID\":\"{N}\",\"Hostname\":\"alpha\",\"Status\":\"Ready\",\"Availability\":\"Active\",\"ManagerStatus\":\"\",\
             \"EngineVersion\":\"0.1.0\",\"Revision\":\
             \"1.57\",\"Tasks\":\"1\",\"Address\":\"10.0.0.7:51000\",\"JoinedAt\":\"2 minutes ago\",\"Labels\":\
             \"zone=eu\",\"Offline\":\"-\"}}\n"
        )
    );
    assert_eq!(
        out(&["task", "ls", "--format", "json", "-f", "service=web10"]),
        "{\"ID\":\"vvvvvvvvvvvv\",\"Service\":\"web10\",\"State\":\"Running\",\"Since\":\"2 minutes ago\",\"Files\":\
         \"db/password,key\",\"Cgroup\":\"/sys/fs/cgroup/keyhole/x\",\"Error\":\"\",\"Mount\":\"/run/secrets\",\"View\":\"caller\",\"Pod\":\"\"}\n"
    );
}

#[test]
fn every_list_and_status_is_json_with_output_json() {
    for args in [
        &["secret", "ls"][..],
        &["secret", "history", "db10"],
        &["service", "ls"],
        &["service", "ps", "web"],
        &["node", "ls"],
        &["manager", "ls"],
        &["operator", "ls"],
        &["task", "ls"],
        &["cluster", "status"],
        &["node", "status"],
    ] {
        let with = |options: &[&str]| out(&[args, options].concat());
        assert_eq!(with(&["--output", "json"]), with(&["--format", "json"]), "{args:?}");
        assert!(with(&["--output", "json"]).starts_with('{'), "{args:?}");
    }
    let ids = |args: &[&str]| out(&[&["service", "ls"], args].concat());
    assert_eq!(ids(&["--output", "json", "-q"]), ids(&["-q"]));
}

#[test]
fn lists_support_dockers_formats_and_filters() {
    for (args, text) in [
        (
            &["secret", "ls", "--format", "{{upper .Name}} {{.Label \"env\" | lower}}"][..],
            "DB2 prod\nDB10 prod\n",
        ),
        (
            &["secret", "ls", "--format", "table {{.Name}}\\t{{.Version}}"],
            "NAME      VERSION\ndb2       1\ndb10      3\n",
        ),
        (&["secret", "ls", "--format", "{{json .Name}}"], "\"db2\"\n\"db10\"\n"),
        (&["secret", "ls", "--format", "{{join (split .Name \"b\") \"-\"}}"], "d-2\nd-10\n"),
        (
            &["secret", "ls", "-f", "names=db2", "-f", "id=aaa", "--format", "{{.Name}}"],
            "db2\ndb10\n",
        ),
        (
            &["secret", "ls", "-f", "id=bbb", "-f", "label=env=prod", "--format", "{{.Name}}"],
            "db2\n",
        ),
        (&["secret", "list", "-f", "name=db", "-f", "label=env=dev", "--format", "{{.Name}}"], ""),
        (&["service", "ls", "-f", "label=tier", "--format", "{{.Name}}"], "web\n"),
        (
            &[
                "node",
                "ls",
                "-f",
                "label=zone=eu",
                "-f",
                "availability=active",
                "--format",
                "{{.Hostname}}",
            ],
            "alpha\nbeta\n",
        ),
        (
            &[
                "service",
                "ps",
                "-f",
                "node=alpha",
                "-f",
                "desired-state=shutdown",
                "--format",
                "{{.ID}}",
                "web",
            ],
            "tttttttttttt\n",
        ),
    ] {
        assert_eq!(out(args), text, "{args:?}");
    }
    assert_eq!(out(&["service", "ls", "-q"]), format!("{S}\n"));
    assert_eq!(out(&["node", "ls", "-q", "-f", "status=ready"]), format!("{N}\n"));
    assert_eq!(out(&["secret", "history", "-q", "db10"]), "2\n1\n");
    assert_eq!(
        out(&["secret", "status", "-q", "-f", "state=unknown", "db10"]),
        format!("{}\n", "x".repeat(25))
    );
    assert_eq!(out(&["task", "ls", "-q"]), format!("{}\n{}\n", "t".repeat(25), "v".repeat(25)));
}

#[test]
fn services_are_inspected_in_three_forms() {
    assert_snapshot("service-inspect", &out(&["service", "inspect", "web"]));
    assert_snapshot("service-inspect-pretty", &out(&["service", "inspect", "--pretty", "web"]));
    assert_eq!(
        out(&[
            "service",
            "inspect",
            "-f",
            "{{range .Spec.Secrets}}{{.SecretName}}:{{.File.UID}}{{end}}",
            "web"
        ]),
        "db10:33\n"
    );
}

#[test]
fn nodes_are_inspected_in_three_forms() {
    assert_snapshot("node-inspect", &out(&["node", "inspect", "alpha"]));
    assert_snapshot("node-inspect-pretty", &out(&["node", "inspect", "--pretty", "alpha"]));
    assert_eq!(
        out(&["node", "inspect", "-f", "{{json .Spec}}", "alpha"]),
        "{\"Labels\":{\"zone\":\"eu\"},\"Availability\":\"active\"}\n"
    );
}

#[test]
fn cluster_and_node_commands_print_their_status() {
    assert_eq!(
        out(&["cluster", "status", "-f", "json"]),
        format!(
            "{{\"ID\":\"{}\",\"Health\":\"ok\",\"Incarnation\":1,\"CreatedAt\":\"2023-11-14T22:13:20.000000000Z\",\
             \"Managers\":[{{\"ID\":1,\"NodeID\":\"mmmmmmmmmmmmmmmmmmmmmmmmm\",\"Hostname\":\"manager-1\",\"Addr\":\
             \"10.0.0.1:7070\",\"Leader\":true,\"Voter\":true,\"Reachable\":true,\"Behind\":0,\"Trouble\":\"\",\
             \"AuditLine\":44,\"AuditNotedAt\":\"2023-11-14T22:13:20.000000000Z\",\"StoreKeys\":3,\"StoreLocked\":true,\
             \"StoreWrittenAt\":\"2023-11-14T22:13:20.000000000Z\",\"StoreBehind\":false,\"StoreWork\":\"\",\"Version\":\"0.2.0\"}},{{\
             \"ID\":2,\"NodeID\":\"ppppppppppppppppppppppppp\",\"Hostname\":\"manager-2\",\"Addr\":\"10.0.0.2:7070\",\
             \"Leader\":false,\"Voter\":false,\"Reachable\":true,\"Behind\":1700,\"Trouble\":\"it is catching up\",\
             \"AuditLine\":0,\"AuditNotedAt\":\"\",\"StoreKeys\":2,\"StoreLocked\":true,\"StoreWrittenAt\":\"\",\
             \"StoreBehind\":true,\"StoreWork\":\"\",\"Version\":\"0.1.0\"}}],\
             \"Raft\":{{\"Term\":\
             1,\"LastLog\":61,\"Applied\":60,\"Snapshot\":50}},\"Unconstrained\":\"allow\",\"QuotaBytes\":1073741824,\
             \"ValueBytes\":96,\"CertificateSeconds\":86400,\"CASince\":\"2023-11-14T22:13:20.000000000Z\",\"CAExpiresAt\":\"2043-11-09T22:13:20.000000000Z\",\
             \"CertificateExpiresAt\":\"2023-11-15T22:13:20.000000000Z\",\"KeyEpoch\":1,\"KeysSince\":\"2023-11-14T22:13:20.000000000Z\",\"UnderOldKeys\":0,\"LastBackupAt\":\
             \"2023-11-14T22:13:20.000000000Z\",\"BackupOfFormerCA\":true,\"CANumber\":1,\"FormerCAUntil\":\"\",\"FormerCertificates\":0,\"Autolock\":true,\"UnlockKeyUnseen\":false,\"Locked\":false,\
             \"StoreKeys\":3,\"Shredding\":\"waits for manager-2 at 10.0.0.2:7070\",\"Secrets\":2,\"Services\":1,\
             \"Nodes\":2,\"NodesConnected\":1,\"Refused\":3,\"Level\":1}}\n",
            "c".repeat(25)
        )
    );
    let key = "KHKEY-1-key\n";
    assert_eq!(out(&["cluster", "unlock-key", "-q"]), key);
    let printed = out(&["cluster", "unlock-key", "--rotate"]);
    assert!(printed.contains("was replaced") && printed.contains("    KHKEY-1-key\n"), "{printed}");
    let printed = out(&["cluster", "update", "--autolock=true"]);
    assert!(printed.starts_with("ccccc") && printed.contains("    KHKEY-1-key\n"), "{printed}");
    assert_eq!(out(&["cluster", "update", "--autolock", "false"]).lines().count(), 1);
    assert_eq!(out(&["cluster", "rotate-store-keys", "--wait"]), "store keys 2\n");
    assert!(out(&["cluster", "shred"]).starts_with("shredding; "));
    assert_snapshot("cluster-status", &out(&["cluster", "status"]));
    assert_snapshot("node-status", &out(&["node", "status"]));
    assert_eq!(
        out(&["node", "status", "-f", "json"]),
        format!(
            "{{\"ID\":\"{N}\",\"Cluster\":\"{}\",\"Manager\":\"\",\"Trouble\":\"10.0.0.1:7070: Connection refused\",\
             \"Revision\":\"1.57\",\"Mount\":\"/run/secrets\",\"Tasks\":2,\"WorkerStarts\":1,\"CertificateExpiresAt\":\
             \"2023-11-14T23:13:20.000000000Z\",\"Version\":\"1.2.3\"}}\n",
            "c".repeat(25)
        )
    );
}

#[test]
fn local_tasks_are_listed_added_and_removed() {
    assert_snapshot("task-ls", &out(&["task", "ls"]));
    assert_eq!(
        out(&["task", "add", "--service", "web", "--pid", "7"]),
        format!("{}\n", "t".repeat(25))
    );
    let late = keyhole(&["task", "add", "--service", "late", "--cgroup", "/x"]);
    assert_eq!(late.out, format!("{}\n", "u".repeat(25)));
    assert_eq!(late.err, "keyhole: warning: the task is Pending: no manager is in reach\n");
    let ran = keyhole(&["task", "rm", "tt", "none", "t"]);
    let whole = "t".repeat(25);
    assert_eq!((ran.out, ran.code), (format!("{whole}\n{whole}\n"), 1));
    assert_eq!(ran.err, "keyhole: task none not found\n");
    let ran = keyhole(&["--output", "json", "task", "rm", "none"]);
    assert_eq!(
        ran.err,
        "{\"code\":\"NOT_FOUND\",\"error\":\"task none not found\",\"exit\":1,\"name\":\"none\"}\n"
    );
}

#[test]
fn removal_by_id_prints_the_name() {
    for (args, letter) in [
        (&["secret", "rm"][..], 'a'),
        (&["service", "rm"], 's'),
        (&["node", "rm", "--force"], 'n'),
        (&["manager", "rm"], 'p'),
        (&["operator", "rm"], 'o'),
    ] {
        let id = letter.to_string().repeat(25);
        let args = [args, &[id.as_str()]].concat();
        assert_eq!(out(&args), format!("name-of-{letter}\n"), "{args:?}");
    }
    assert_eq!(out(&["node", "update", "--availability", "drain", &"n".repeat(25)]), "alpha\n");
}

#[test]
fn changes_print_the_name() {
    let fake = FakeManager::new();
    let ran = |args: &[&str]| {
        let ran = keyhole_with(&fake, args);
        (ran.out, ran.err, ran.code)
    };
    let done = |name: &str| (format!("{name}\n"), String::new(), 0);
    let args = ["secret", "update", "--label-add", "env=test", "--label-rm", "old", "db"];
    assert_eq!(ran(&args), done("db"));
    assert_eq!(ran(&["service", "rollback", "web"]), done("web"));
    assert_eq!(ran(&["service", "rm", "web", "api"]), done("web\napi"));
    let args = ["node", "update", "--label-add", "zone=eu", "--availability", "drain", "alpha"];
    assert_eq!(ran(&args), done("alpha"));
    let (name, note, code) = ran(&["node", "rm", "--force", "alpha"]);
    assert_eq!((name.as_str(), code), ("alpha\n", 0));
    assert!(note.contains("keyhole audit exposed --node nnnn"), "{note}");
    let refused = ran(&["node", "rm", "alpha"]);
    assert_eq!(refused, (String::new(), "keyhole: node alpha is connected\n".into(), 1));
    let args = ["cluster", "update", "--quota", "2GiB", "--cert-expiry", "12h"];
    assert_eq!(ran(&args), done(&"c".repeat(25)));
    let drain = keyhole_proto::v1::Availability::Drain as i32;
    assert_eq!(
        fake.requests(),
        [
            "label db {\"env\": \"test\"} [\"old\"]".to_owned(),
            "rm web".to_owned(),
            "rm api".to_owned(),
            format!("alpha {{\"zone\": \"eu\"}} {drain}"),
            "rm alpha".to_owned(),
            "Some(2147483648) Some(43200)".to_owned(),
        ]
    );
}

#[test]
fn a_backup_file_is_written_atomically() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("b.age");
    let path = file.to_str().unwrap();
    let fake = FakeManager::new();
    let ran = keyhole_with(&fake, &["cluster", "backup", "--recipient", "age1broken", path]);
    assert!(ran.err.contains("cannot make the backup"), "{}", ran.err);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    let ran = keyhole_with(&fake, &["cluster", "backup", "-r", "age1a", "-r", "age1b", path]);
    assert_eq!(ran.out, format!("{path}: cluster {} at revision 1.60\n", "c".repeat(25)));
    assert_eq!(std::fs::read(&file).unwrap(), b"one two");
    let ran = keyhole_with(&fake, &["cluster", "backup", "-r", "age1a", path]);
    assert!(ran.err.contains("--overwrite"), "{}", ran.err);
}

const P: &str = "ppppppppppppppppppppppppp";
const O: &str = "ooooooooooooooooooooooooo";

#[test]
fn operators_are_listed_shown_and_removed() {
    assert_eq!(
        out(&["operator", "ls"]),
        format!(
            "ID                          NAME      ROLE      SECRETS    SERVICES   EXPIRES       ACCESS ENDS\n\
             {O}   root2     writer    web-*,db   web        in 24 hours   Never\n\
             {P}   root10    admin     *          *          in 24 hours   Never\n"
        )
    );
    assert_eq!(out(&["operator", "ls", "-q", "-f", "role=admin"]), format!("{P}\n"));
    assert_eq!(
        out(&["operator", "inspect", "--format", "json", "ann"]),
        format!(
            "[{{\"ID\":\"{O}\",\"Name\":\"ann\",\"Role\":\"writer\",\"Secrets\":[\"web-*\",\"db\"],\"Services\":[\"web\"],\
             \"CreatedAt\":\"2023-11-14T22:13:20.000000000Z\",\"ExpiresAt\":\"2023-11-15T22:13:20.000000000Z\",\
             \"EndsAt\":null,\"CertificateSeconds\":86400,\"Recipients\":[],\"Pods\":[],\"Issuer\":\"\",\"Audience\":\"\",\"Claims\":[]}}]\n"
        )
    );
    assert_eq!(
        out(&["operator", "inspect", "--pretty", "ann"]),
        format!(
            "ID:            {O}\nName:          ann\nRole:          writer\nSecrets:       web-*,db\n\
             Services:      web\nCreated at:    2023-11-14T22:13:20.000000000Z\nAccess ends:   never\nCertificates:  valid for 1day\n\
             Newest:        expires in 24 hours\n"
        )
    );
    let fake = FakeManager::new();
    let ran = keyhole_with(&fake, &["operator", "rm", "ann", "bob"]);
    assert_eq!((ran.out.as_str(), ran.code), ("ann\nbob\n", 0));
    assert_eq!(fake.requests(), ["remove operator ann", "remove operator bob"]);
    assert!(keyhole(&["operator", "renew"]).err.contains("no context is selected"));
}

#[test]
fn a_new_operators_file_is_written_once_and_not_left_behind() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ann.toml");
    let file = path.to_str().unwrap();
    let fake = FakeManager::new();
    let create = |name| {
        let args = ["operator", "create", name, "--role", "writer", "--secrets", "web-*", "--out"];
        keyhole_with(&fake, &[&args[..], &[file]].concat())
    };
    let refused = create("taken");
    assert_eq!(refused.code, 1);
    assert!(!path.exists(), "{}", refused.err);
    assert_eq!(create("ann").out, format!("{O}\n"));
    assert_eq!(fake.requests(), ["create operator ann Writer [\"web-*\"] [] for 7776000 s"]);
    let again = create("bob");
    assert!(again.err.contains("remove the existing file"), "{}", again.err);
    assert_eq!(fake.requests().len(), 1, "nobody was asked");
}
