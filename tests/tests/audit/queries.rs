//! Audit queries (guarantee G33).

use std::fs;
use std::sync::Arc;

use keyhole_domain::KEPT_VERSIONS;
use keyhole_tests::engine::DockerMachine;
use keyhole_tests::{
    Cluster, CommandOutput, Machine, NodeOptions, TestEnv, in_task_directories, plain_command, run,
    wait,
};
use rustix::process::Signal;

use crate::access::operators::RemoteOperator;
use crate::rollouts::canary::task_id;
use crate::values::templates::write;

const EXPOSED: &str = "{{.Secret}} {{.Versions}} {{.Service}}{{.Because}} {{.StillInUse}}";
const READS: &str = "{{.Secret}} {{.Version}} {{.Service}} {{.Program}} {{.Note}}";

fn query(cluster: &Cluster, args: &str, format: &str) -> CommandOutput {
    cluster.keyhole(args.split(' ').chain(["--format", format]))
}

/// Waits for a complete answer with these lines, in any order.
#[track_caller]
fn wait_for_rows(cluster: &Cluster, args: &str, format: &str, expected: &[&str]) {
    wait::until(args, || {
        let output = query(cluster, args, format);
        let mut lines = Vec::from_iter(output.stdout.lines().map(str::trim));
        lines.sort_unstable();
        (output.code == 0 && lines == expected).ok_or(format!("{output:?}"))
    });
}

#[track_caller]
fn assert_incomplete(cluster: &Cluster, args: &str, reason: &str) -> CommandOutput {
    wait::until(reason, || match cluster.keyhole(args.split(' ')) {
        output if output.code == 1 && output.stderr.contains(reason) => Ok(output),
        output => Err(format!("{output:?}")),
    })
}

/// Creates an operator, and returns a function that runs commands as that operator.
fn operator(
    cluster: &Cluster,
    name: &str,
    options: &str,
) -> impl Fn(&str) -> CommandOutput + use<> {
    let dir = cluster.test_env().dir().join(name);
    let file = dir.with_extension("toml").display().to_string();
    cluster.ok(["operator", "create", name, "--out", &file].into_iter().chain(options.split(' ')));
    let call = move |args: &str| {
        let mut command = plain_command();
        command.arg("--context-dir").arg(&dir).args(args.split(' '));
        run(command, b"a long value")
    };
    assert_eq!(call(&format!("context create own --from {file}")).code, 0);
    move |args| call(&format!("-c own {args}"))
}

#[test]
#[ignore = "needs root"]
fn each_manager_answers_after_the_job_the_grant_and_the_node_are_gone() {
    in_task_directories(|| {
        let mut managers = Cluster::start_many(3);
        let DockerMachine { docker, mut machine } = DockerMachine::start(managers.remove(0));
        let other = managers[0].node();
        for name in ["payroll", "db", "elsewhere"] {
            machine.secret(name, "one");
        }
        machine.service("job", &["payroll"]);
        machine.service("web", &["db"]);
        machine.service("api", &["elsewhere"]);
        let elsewhere = other.task("api");
        assert_eq!(elsewhere.text(other.path("elsewhere")).as_deref(), Ok("one"));
        let volume = "--mount=type=volume,src=job,dst=/run/secrets,volume-driver=keyhole,readonly";
        assert_eq!(docker.container(&[volume], &["bb", "cat", "/run/secrets/payroll"]), "one");
        machine.wait_until("the job's end", || machine.node.ok(["task", "ls", "-q"]).is_empty());
        let web = machine.task("web");
        machine.rotate("db", "two");
        assert_eq!(web.exit(), 0);
        wait::until("the end of both", || {
            match machine.cluster.ok(["service", "ps", "web", "job"]) {
                tasks if tasks.contains("Running") => Err(tasks),
                _ => Ok(()),
            }
        });
        machine.rotate("db", "three");
        machine.update("job", &["--secret-rm", "payroll"]);
        let id = machine.node.ok(["node", "status", "--format", "{{.ID}}"]).trim().to_owned();
        machine.node.stop(Signal::TERM);
        let removed = machine.cluster.keyhole(["node", "rm", "--force", &id]);
        assert!(
            removed.stderr.contains(&format!("keyhole audit exposed --node {id}")),
            "{removed:?}"
        );
        fs::remove_dir_all(machine.node.data()).unwrap();

        let exposed = format!("audit exposed --node {id} --since 30d");
        for manager in managers.iter().chain([&machine.cluster]) {
            wait_for_rows(manager, &exposed, EXPOSED, &["db 1, 2 web no", "payroll 1 job yes"]);
            wait_for_rows(
                manager,
                "audit reads --secret payroll --since 7d",
                READS,
                &["payroll 1 job cat"],
            );
            let changes = [
                "secret.create payroll",
                "service.create job: granted payroll as payroll, uid 0, mode 0444",
                "service.update job: revoked payroll as payroll, uid 0, mode 0444",
            ];
            wait_for_rows(
                manager,
                "audit changes --secret payroll",
                "{{.Action}} {{.Change}}",
                &changes,
            );
        }
        managers[1].stop(Signal::TERM);
        assert_incomplete(&managers[0], "audit reads --secret payroll", "is unreachable");
        wait_for_rows(&managers[0], &exposed, EXPOSED, &["db 1, 2 web no", "payroll 1 job yes"]);
        assert!(
            managers[0].refused(["audit", "exposed", "--node", "mistyped"]).contains("not found")
        );
    });
}

#[test]
#[ignore = "needs root"]
fn queries_identify_the_operator_and_respect_scopes() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    machine.secret("web-db", "one");
    machine.secret("payroll", "one");
    let template = cluster.test_env().dir().join("template");
    fs::write(&template, "{{ secret `web-db` }} {{ secret `payroll` }}").unwrap();
    cluster.ok(["secret", "apply", "--template", "web-env", template.to_str().unwrap()]);
    machine.service("web", &["web-env"]);
    machine.service("api", &[]);
    let ci = operator(cluster, "ci", "--role writer --secrets web-*");
    for words in [
        "secret rotate web-db -",
        "secret create web-key -",
        "service update --secret-add web-key api",
    ] {
        assert_eq!(ci(words).code, 0, "{words}");
    }
    assert!(ci("audit changes").stderr.contains("may not do this"));
    wait_for_rows(
        cluster,
        "secret history web-db",
        "{{.Version}} {{.Author}}",
        &["1 uid 0", "2 ci"],
    );
    let access = query(cluster, "secret access payroll", "{{.Kind}}: {{.How}}").stdout;
    for line in ["service: has a grant of web-env", "node: may run web", "writer: can grant it"] {
        assert!(access.contains(line), "{access}");
    }
    wait_for_rows(
        cluster,
        "audit unused --since 0s",
        "{{.Service}} {{.Secret}}",
        &["api web-key", "web web-env"],
    );
    let task = machine.task("web");
    task.text(machine.secret_path("web-env")).unwrap();
    wait_for_rows(
        cluster,
        "audit reads --secret payroll",
        "{{.Version}} {{.Note}}",
        &["1 in web-env"],
    );
    wait_for_rows(cluster, "audit unused --since 0s", "{{.Service}} {{.Secret}}", &["api web-key"]);
    let exposed = ["payroll 1 web yes", "web-db 2 web yes", "web-env 2 web yes"];
    wait_for_rows(cluster, "audit exposed --service web", EXPOSED, &exposed);

    let watch = operator(cluster, "watch", "--role auditor --secrets web-*");
    for words in ["audit changes", "audit reads", "audit exposed --service web", "audit tail -n 99"]
    {
        let output = watch(words);
        assert!(
            output.code == 0
                && output.stdout.contains("web-")
                && !output.stdout.contains("payroll"),
            "{output:?}"
        );
    }
    assert!(watch("audit reads --secret payroll").stderr.contains("not found"));

    let ann = operator(cluster, "ann", "--role admin");
    assert_eq!(ann("cluster join-token manager").code, 0);
    machine.rotate("payroll", "two");
    cluster.ok(["cluster", "join-token", "--rotate", "--expiry", "1h", "manager"]);
    machine.rotate("payroll", "three");
    cluster.ok(["operator", "rm", "ci", "ann"]);
    task.text(machine.secret_path("web-env")).unwrap();
    let exposed =
        ["web-db 2 wrote it yes", "web-key 1 apichanged the service yes", "web-key 1 wrote it yes"];
    wait_for_rows(cluster, "audit exposed --operator ci", EXPOSED, &exposed);
    let of_ann = query(cluster, "audit exposed --operator ann", EXPOSED).stdout;
    assert!(of_ann.contains("payroll 1, 2 saw the token for managers no"), "{of_ann}");
    let actions = ["audit.ask", "secret.create", "secret.rotate", "service.update"];
    wait_for_rows(cluster, "audit changes --actor ci", "{{.Action}}", &actions);
}

#[test]
#[ignore = "needs root"]
fn incomplete_results_report_what_is_missing() {
    let mut machine = Machine::start();
    let cluster = &machine.cluster;
    machine.secret("db", "one");
    machine.secret("old", "one");
    let template = cluster.test_env().dir().join("template");
    for text in ["{{ secret `old` }} {{ secret `db` }}", "{{ secret `db` }}"] {
        fs::write(&template, text).unwrap();
        cluster.ok(["secret", "apply", "--template", "env", template.to_str().unwrap()]);
    }
    let access = query(cluster, "secret access old --since 1d", "{{.Kind}} {{.Name}}").stdout;
    assert!(access.contains("template env"), "{access}");

    machine.service("web", &["env"]);
    let ci = operator(cluster, "ci", "--role writer");
    assert_eq!(ci("service update --label-add a=b web").code, 0);
    assert_eq!(ci("cluster rotate-keys").code, 1);
    machine.rotate("db", "two");
    cluster.ok(["operator", "rm", "ci"]);
    machine.rotate("db", "three");
    wait_for_rows(
        cluster,
        "audit exposed --operator ci",
        "{{.Secret}} {{.Versions}}",
        &["db 1, 2", "env 2, 3"],
    );
    wait_for_rows(cluster, "audit changes --actor ci", "{{.Outcome}}", &["done", "refused"]);
    assert!(cluster.refused(["audit", "reads", "--actor", "ci"]).contains("not found"));

    machine.task("web").text(machine.secret_path("env")).unwrap();
    let today = &humantime::format_rfc3339(std::time::SystemTime::now()).to_string()[..10];
    wait_for_rows(
        cluster,
        &format!("audit reads --secret db --until {today}"),
        "{{.Service}}",
        &["web"],
    );
    wait_for_rows(cluster, "audit unused --since 0s --secret db", "{{.Secret}}", &[]);
    let watch = operator(cluster, "watch", "--role auditor --services api-*");
    for words in ["audit reads --secret db", "audit changes --secret db"] {
        assert!(watch(words).stderr.contains("services outside your scope"), "{words}");
    }

    let _running = machine.task("web");
    let id = machine.node.ok(["node", "status", "--format", "{{.ID}}"]);
    machine.node.stop(Signal::TERM);
    let cluster = &machine.cluster;
    wait::until("the removal", || match cluster.keyhole(["node", "rm", id.trim()]) {
        output if output.code == 0 => Ok(()),
        output => Err(output.stderr),
    });
    assert_incomplete(cluster, "audit reads --secret db", "could not report all reads");

    machine.cluster.stop(Signal::TERM);
    let file = machine.cluster.data().join("audit/audit-000001.jsonl");
    let lines = fs::read_to_string(&file).unwrap();
    let kept = lines.split_inclusive('\n').filter(|line| !line.contains("service.update"));
    fs::write(&file, String::from_iter(kept)).unwrap();
    machine.cluster.resume();
    assert_incomplete(&machine.cluster, "audit changes", "has damaged lines");
}

#[test]
#[ignore = "needs root"]
fn operator_exposure_includes_values_reachable_through_their_templates_and_nodes() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    for name in ["db", "payroll", "later", "zoned"] {
        machine.secret(name, "one");
    }
    write(cluster, "env", "{{ secret `db` }}");
    machine.service("web", &["env"]);
    let bob = RemoteOperator::new(cluster, "bob", &["--role", "writer", "--secrets", "*"], None);
    bob.ok_with(&["secret", "apply", "--template", "env", "-"], b"{{ secret `payroll` }}");
    machine.update("web", &["--secret-add", "later"]);
    machine.service("api", &["env", "db"]);
    machine.rotate("payroll", "two");
    cluster.ok(["operator", "rm", "bob"]);
    machine.rotate("payroll", "three");
    let of_bob = [
        "db 1 webchanged its template yes",
        "env 1-3 webchanged its template no",
        "env 2, 3 apichanged its template no",
        "later 1 webchanged its template yes",
        "payroll 1, 2 apichanged its template no",
        "payroll 1, 2 webchanged its template no",
    ];
    wait_for_rows(cluster, "audit exposed --operator bob", EXPOSED, &of_bob);
    let notes = query(cluster, "audit exposed --operator bob", EXPOSED).stderr;
    assert!(
        notes.starts_with(
            "as writer for *, bob could access 5 of today's 5 secrets\nthis operator's changes still apply"
        ),
        "{notes}"
    );
    let since = || humantime::format_rfc3339_nanos(std::time::SystemTime::now());
    wait_for_rows(
        cluster,
        &format!("audit exposed --operator bob --since {}", since()),
        EXPOSED,
        &[],
    );

    cluster.ok(["service", "create", "job", "--secret=zoned", "--constraint=node.labels.zone==a"]);
    let ann = RemoteOperator::new(cluster, "ann", &["--role", "admin"], None);
    ann.ok(&["node", "update", "--label-add=zone=a", cluster.ok(["node", "ls", "-q"]).trim()]);
    wait_for_rows(cluster, "audit exposed --operator ann", EXPOSED, &[]);
    let _job = machine.task("job");
    wait_for_rows(
        cluster,
        "audit exposed --operator ann",
        EXPOSED,
        &["zoned 1 jobchanged its node yes"],
    );
    let later = format!("audit exposed --operator ann --since {}", since());
    machine.rotate("zoned", "two");
    wait_for_rows(cluster, &later, EXPOSED, &["zoned 1, 2 jobchanged its node yes"]);
    ann.ok(&["cluster", "join-token", "worker"]);
    let notes = query(cluster, &later, EXPOSED).stderr;
    assert!(notes.contains("join-token --rotate node"), "{notes}");
}

#[test]
#[ignore = "needs root"]
fn an_exposed_version_is_in_use_while_its_value_is_current_or_a_process_has_it() {
    let mut machine = Machine::start();
    let task = machine.web("one");
    let cluster = &machine.cluster;
    let bob = RemoteOperator::new(cluster, "bob", &["--role", "writer"], None);
    bob.ok_with(&["secret", "rotate", "--wait", "pw", "-"], b"known");
    task.text(machine.secret_path("pw")).unwrap();
    cluster.ok(["operator", "rm", "bob"]);
    let expect = |in_use: &str, note: &str| {
        let output =
            query(cluster, "audit exposed --operator bob", "{{.Versions}} {{.StillInUse}}");
        assert!(
            output.stdout == format!("2 {in_use}\n") && output.stderr.contains(note),
            "{output:?}"
        );
    };
    machine.rotate("pw", "known");
    expect("yes", "pw: version 3 has the same value as version 2");
    (0..KEPT_VERSIONS).for_each(|_| machine.rotate("pw", "known"));
    expect("yes", "pw: all stored versions have the same value");
    machine.rotate("pw", "new");
    expect("yes", "pw: version 2 may still be in use");
    task.text(machine.secret_path("pw")).unwrap();
    expect("no", "");

    let rollback = |cluster: &Cluster| cluster.keyhole(["secret", "rollback", "pw"]).stderr;
    assert_eq!(rollback(cluster), "");
    let eve = RemoteOperator::new(cluster, "eve", &["--role", "writer"], None);
    eve.ok_with(&["secret", "rotate", "pw", "-"], b"eve knows it");
    cluster.ok(["operator", "rm", "eve"]);
    machine.rotate("pw", "newer");
    assert!(rollback(cluster).contains("was written by the removed operator eve"));
    machine.node.stop(Signal::TERM);
    let cluster = &machine.cluster;
    cluster.ok(["node", "rm", "--force", cluster.ok(["node", "ls", "-q"]).trim()]);
    cluster.ok_with(["secret", "rotate", "pw", "-"], b"safe");
    cluster.ok_with(["secret", "rotate", "pw", "-"], b"safe, too");
    assert_eq!(rollback(cluster), "");
    assert!(rollback(cluster).contains("may have been on a removed node"));
}

#[test]
#[ignore = "needs root"]
fn secrets_that_reuse_a_name_are_distinguished() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let task = machine.web("one");
    task.text(machine.secret_path("pw")).unwrap();
    wait_for_rows(cluster, "audit reads", "{{.Secret}}", &["pw"]);
    task.exit();
    cluster.ok(["service", "rm", "--force", "web"]);
    cluster.ok(["secret", "rm", "pw"]);
    machine.secret("pw", "two");
    machine.service("web", &["pw"]);
    wait_for_rows(cluster, "audit unused --since 0s", "{{.Secret}}", &["pw"]);
    machine.task("web").text(machine.secret_path("pw")).unwrap();
    let format = "{{.Version}} {{.Note}}";
    wait_for_rows(
        cluster,
        "audit reads --secret pw",
        format,
        &["1", "1 an earlier secret with this name"],
    );
    let id = cluster.ok(["secret", "ls", "-q"]);
    wait_for_rows(cluster, &format!("audit reads --secret {}", id.trim()), format, &["1"]);
    let changes = format!("audit changes --secret {}", id.trim());
    wait_for_rows(cluster, &changes, "{{.Action}}", &["secret.create", "service.create"]);
}

#[test]
#[ignore = "needs root"]
fn the_audit_log_shows_which_command_ended_a_canary() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let task = machine.web("one");
    cluster.ok_with(
        ["secret", "rotate", "--hold", "--canary-task", &task_id(&task), "pw", "-"],
        b"two",
    );
    machine.rotate("pw", "three");
    let changes = query(cluster, "audit changes --secret pw", "{{.Change}}").stdout;
    assert_eq!(changes.lines().last(), Some("pw v3: ended the canary of pw v2"));
}

#[test]
#[ignore = "needs root"]
fn a_removed_manager_hides_its_requests_and_the_reads_of_its_last_day() {
    let mut managers = Cluster::start_many(3);
    let gone = managers
        .iter()
        .position(|one| one.address() != managers[Cluster::leader(&managers)].address());
    let mut gone = managers.remove(gone.unwrap());
    let list = managers[0].ok(["manager", "ls", "--format", "{{.Address}} {{.ID}}"]);
    let id =
        list.lines().find_map(|row| row.strip_prefix(&format!("{} ", gone.address()))).unwrap();
    gone.stop(Signal::TERM);
    assert_incomplete(&managers[0], "audit changes --actor 0", "is unreachable");
    managers[0].ok(["manager", "rm", id]);
    assert_incomplete(&managers[0], "audit changes --actor 0", "a manager was removed");
    assert_eq!(managers[0].keyhole(["audit", "changes"]).code, 0);
    // A node does not report a read again on the same day, so no earlier time would do.
    let said = assert_incomplete(&managers[0], "audit reads", "a manager was removed").stderr;
    assert!(said.contains("T00:00:00Z"), "{said}");

    for period in ["", " --since 0s"] {
        let query = format!("audit exposed --operator 0{period}");
        let said = assert_incomplete(&managers[0], &query, "backups from it").stderr;
        assert!(!said.contains("--since"), "{said}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_grant_that_a_process_has_held_since_before_the_period_is_in_use() {
    let mut machine = Machine::start();
    let task = machine.web("one");
    task.text(machine.secret_path("pw")).unwrap();
    wait_for_rows(&machine.cluster, "audit reads", "{{.Secret}}", &["pw"]);
    machine.cluster.stop(Signal::TERM);
    // Without its event, the read looks as if it predated the period.
    let file = machine.cluster.data().join("audit/audit-000001.jsonl");
    fs::write(
        &file,
        fs::read_to_string(&file).unwrap().replace(
            "\"secret\":\"pw\",\"version\":1,\"program",
            "\"secret\":\"xx\",\"version\":1,\"program",
        ),
    )
    .unwrap();
    machine.cluster.resume();
    machine.node.ok(["node", "status", "--wait"]);
    assert_eq!(query(&machine.cluster, "audit unused --since 0s", "{{.Secret}}").stdout, "");
    task.exit();
    machine.wait_until("an unused grant", || {
        query(&machine.cluster, "audit unused --since 0s", "{{.Secret}}").stdout == "pw\n"
    });
}

#[test]
#[ignore = "needs root"]
fn a_node_reconnecting_with_its_tasks_is_audited_without_a_raft_entry() {
    let mut machine = Machine::start();
    let task = machine.web("one");
    let file = machine.cluster.data().join("audit/audit-000001.jsonl");
    let count = |text: &str| fs::read_to_string(&file).unwrap().matches(text).count();
    machine.cluster.restart(Signal::TERM);
    machine.wait_until("the node's return", || count(r#"{"returned":"#) == 1);
    machine.update("web", &["--secret-rm", "pw", "--wait"]);
    assert!(task.text(machine.secret_path("pw")).is_err());
    assert_eq!(count("task.sync"), 1);
}

#[test]
#[ignore = "needs root"]
fn reads_are_buffered_offline_and_logged_for_at_most_sixteen_names() {
    let mut machine = Machine::start();
    let task = machine.web("one");
    machine.cluster.stop(Signal::TERM);
    let links = task.scratch().display();
    let script = format!(
        "for n in $(seq 20); do ln -s /bin/cat {links}/cat$n; {links}/cat$n {0} {0} || exit; done",
        machine.secret_path("pw")
    );
    assert_eq!(task.run("/bin/sh", &["-c", &script]).unwrap().0, 0);
    machine.wait_until("the file", || machine.node.data().join("unreported-reads").exists());
    machine.node.stop(Signal::TERM);
    machine.cluster.resume();
    assert_eq!(
        assert_incomplete(&machine.cluster, "audit reads", "is offline").stdout.lines().count(),
        1
    );
    machine.node.resume();
    let mut expected = Vec::from_iter((1..=16).map(|number| format!("cat{number}")));
    expected.push("(others) 8 or more opens a day".to_owned());
    expected.sort();
    let expected = Vec::from_iter(expected.iter().map(String::as_str));
    wait_for_rows(&machine.cluster, "audit reads", "{{.Program}} {{.Note}}", &expected);
}

#[test]
#[ignore = "needs root"]
fn removed_files_and_damaged_lines_are_gaps_only_for_their_period() {
    let cluster = Cluster::start_with(Arc::new(TestEnv::new()), &["--audit-file-size", "128KiB"]);
    let _node = cluster.node_with(NodeOptions::default());
    cluster.ok(["service", "create", "--any-node", "web"]);
    cluster.create_secrets((0..500).map(|number| format!("s{number}")), b"v");
    let dir = cluster.data().join("audit");
    let first = dir.join("audit-000001.jsonl.gz");
    wait::until("a compressed file", || fs::metadata(&first).map_err(|error| error.to_string()));
    let plain = first.with_extension("");
    wait::until("only that one", || (!plain.exists()).ok_or_else(|| "both are there".to_owned()));
    assert_eq!(cluster.ok(["audit", "changes"]).matches("secret.create").count(), 500);
    let whole = fs::read(&first).unwrap();
    fs::write(&first, &whole[..whole.len() / 2]).unwrap();
    assert_incomplete(&cluster, "audit changes", "has damaged lines");
    fs::remove_file(&first).unwrap();
    for words in ["audit changes", "audit reads", "audit exposed --service web", "audit unused"] {
        assert_incomplete(&cluster, words, "no longer has its older audit log files");
    }
    let said = assert_incomplete(&cluster, "audit changes", "complete only with --since").stderr;
    let since = said.split_once("--since ").unwrap().1.split_once(": ").unwrap().0;
    wait_for_rows(&cluster, &format!("audit exposed --service web --since {since}"), EXPOSED, &[]);
}

#[test]
#[ignore = "needs root"]
fn events_record_the_sudo_user() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let as_user = |uid: &str, inner: std::process::Command| {
        let mut command = std::process::Command::new("sh");
        command.args(["-c", "printf $0 > /proc/self/loginuid || exit 77; exec \"$@\"", uid]);
        command.arg(inner.get_program()).args(inner.get_args());
        command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        run(command, b"v").code
    };
    match as_user("1234", cluster.command(["secret", "create", "pw", "-"])) {
        77 => return eprintln!("this kernel has no login uids, or they cannot be changed"),
        code => assert_eq!(code, 0),
    }
    wait_for_rows(
        cluster,
        "audit changes --actor 1234",
        "{{.Actor}} {{.Change}}",
        &["uid 1234 pw"],
    );

    machine.secret("other", "v");
    machine.service("web", &["pw", "other"]);
    for uid in ["2001", "2002"] {
        let cat = ["run", "--service", "web", "--", "cat", &machine.secret_path("pw")];
        assert_eq!(as_user(uid, machine.node.command(cat)), 0);
    }
    let both = ["cat run by uid 2001", "cat run by uid 2002"];
    wait_for_rows(cluster, "audit reads", "{{.Program}} {{.Note}}", &both);
    wait_for_rows(cluster, "audit reads --actor 2002", "{{.Actor}}", &["uid 2002"]);
    let exposed = "{{.Secret}} {{.Service}} {{.Because}} {{.StillInUse}}";
    let read = ["pw web read it with keyhole run yes"];
    wait_for_rows(cluster, "audit exposed --operator 2001", exposed, &read);
}
