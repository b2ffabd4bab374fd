//! Severities, the states in lists, and rollouts.

use keyhole_tests::browser::Browser;
use keyhole_tests::systemd::Systemd;
use keyhole_tests::{Cluster, Machine, NodeOptions, TestEnv, plain_command};
use rustix::process::Signal;

use super::{Ui, check_layout};

#[test]
#[ignore = "needs root"]
fn each_outdated_service_without_notifications_has_its_own_advice() {
    let machine = Machine::start();
    let path = machine.secret_path("pw");
    let first = machine.web("one");
    machine.secret("other", "v");
    for service in ["api", "fresh"] {
        machine.service(service, &["pw", "other"]);
    }
    let [second, api, fresh] = ["web", "api", "fresh"].map(|service| machine.task(service));
    for task in [&first, &second, &api, &fresh] {
        task.text(&path).unwrap();
    }
    api.text(machine.secret_path("other")).unwrap();
    machine.rotate("pw", "two");
    for task in [&second, &fresh] {
        task.text(&path).unwrap();
    }
    let ui = Ui::for_cluster(&machine.cluster);
    let mut browser = Browser::start(machine.cluster.test_env());
    browser.open(&ui.address("/secrets/pw"));
    browser.wait_for_text_in(".rollouts", "! 1 of 1 outdated api: Keyhole does not notify");
    let section = browser.wait_for_text_in(".rollouts", "! 1 of 2 outdated web: Keyhole does not");
    for text in ["To update api on", "To update web on"] {
        assert!(section.contains(text), "{text} in {section}");
    }
    assert_eq!(section.matches("web:").count(), 1, "{section}");
    assert!(!section.contains("outdated fresh"), "{section}");
    check_layout(&mut browser, "unnotified");

    browser.open(&ui.address("/services/api"));
    let page = browser.wait_for_text("other: version 1 pw: version 1 (current: 2)");
    assert!(!page.contains("Rollout"), "{page}");
}

#[test]
#[ignore = "needs root"]
fn lists_show_the_worst_row_first_and_filter_by_label() {
    let mut machine = Machine::start_with(NodeOptions {
        args: vec!["--hostname=z".to_owned()],
        ..NodeOptions::default()
    });
    let cluster = &machine.cluster;
    let _other = cluster
        .node_with(NodeOptions { args: vec!["--hostname=a".to_owned()], ..NodeOptions::default() });
    cluster.create_secrets((0..60).map(|number| format!("a-{number:02}")), b"v");
    let task = machine.web("one");
    task.text(machine.secret_path("pw")).unwrap();
    machine.service("batch", &["a-00"]);
    for (name, label) in [("pw", "env=prod"), ("a-59", "env=prod"), ("a-01", "env=prod-test")] {
        cluster.ok(["secret", "update", "--label-add", label, name]);
    }
    let ui = Ui::for_cluster(cluster);
    let mut browser = Browser::start(cluster.test_env());
    browser.open(&ui.address("/services"));
    browser.wait_for_text("web ✓ 1 healthy");
    browser.wait_for_first_row("batch ○ not running");

    // By its name, this secret belongs on the second page.
    cluster.ok_with(["secret", "rotate", "--expires", "2099-01-02", "pw", "-"], b"two");
    browser.open(&ui.address("/secrets"));
    browser.wait_for_first_row("pw ! old version in use ! 1 of 1 outdated 2 2099-01-02");
    browser.evaluate("document.querySelector('[rel=next]').click()");
    assert!(!browser.wait_for_text("a-59").contains("pw"));
    browser.evaluate("document.querySelector('a.label').click()");
    let page = browser.wait_for_text("Secrets with “env=prod”");
    assert!(page.contains("pw") && page.contains("a-59") && !page.contains("a-0"), "{page}");
    browser.open(&ui.address("/"));
    browser.wait_for_text("and 58 more: no service uses them");
    browser.evaluate("document.querySelector('a[href*=unused]').click()");
    let page = browser.wait_for_text("Unused secrets");
    assert!(
        page.contains("a-01 ○ unused") && !page.contains("a-00") && !page.contains("pw"),
        "{page}"
    );
    browser.open(&ui.address("/services/web"));
    browser.wait_for_text("outdated pw: version 1 (current: 2)");
    browser.open(&ui.address("/nodes/z"));
    browser.wait_for_text("outdated pw: version 1 (current: 2)");

    machine.node.stop(Signal::TERM);
    browser.open(&ui.address("/nodes"));
    browser.wait_for_first_row("z ! offline");
    browser.wait_for_text("a ✓ online");
    browser.open(&ui.address("/services"));
    browser.wait_for_first_row("web ✕ secrets missing ? 1 task unknown");
}

#[test]
#[ignore = "needs root"]
fn rows_appear_before_their_states_and_do_not_look_healthy() {
    let machine = Machine::start_with(NodeOptions {
        args: vec!["--hostname=z".to_owned()],
        ..NodeOptions::default()
    });
    let _task = machine.web("one");
    let ui = Ui::for_cluster(&machine.cluster);
    for path in ["/secrets", "/services", "/search?q=w", "/services/web", "/nodes/z"] {
        let mut updates = ui.updates(path);
        let preview = updates.next().unwrap();
        for text in [r#""preview":true"#, "/services/web", "checking"] {
            assert!(preview.contains(text), "{text} in {preview}");
        }
        assert!(!preview.contains("healthy"), "{preview}");
        let page = updates.next().unwrap();
        assert!(page.contains(r#""preview":false"#) && !page.contains("checking"), "{page}");
    }
    // Without its problems, the overview would say that nothing needs attention.
    assert!(ui.updates("/").next().unwrap().contains(r#""preview":false"#));
}

/// Stops only when the test allows it, and crashes with the value `bad`. systemd also signals
/// processes that start during the stop, so `rm` has to ignore SIGTERM.
const APP: &str = r#"stop() { trap '' TERM; until rm /tmp/test/go; do sleep 0.1; done 2>/dev/null; exit 0; }
trap stop TERM
read -r value </run/secrets/pw; [ $value != bad ] || exit 3; sleep 999 & wait"#;
const UNIT: &str = "[Service]
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/bin/sh /tmp/test/app
";

#[test]
#[ignore = "needs root"]
fn a_rollout_shows_each_unit_and_why_it_has_paused() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[("a.service", UNIT), ("b.service", UNIT)]);
    std::fs::write(systemd.dir().join("app"), APP).unwrap();
    systemd.start_manager("one\\n");
    systemd.ok("systemctl start keyhole-node && keyhole service update web --on-rotate restart --update-monitor 1s");
    let mut command = plain_command();
    let socket = systemd.root().join("run/keyhole/manager.sock");
    command.args(["--host", &format!("unix://{}", socket.display()), "ui"]);
    let ui = Ui::start(&test_env, command);
    let mut browser = Browser::start(&test_env);
    browser.open(&ui.address("/services/web"));
    // The youngest task is listed and restarted first.
    for unit in ["a.service", "b.service"] {
        systemd.ok(&format!("systemctl start {unit}"));
        browser.wait_for_first_row(unit);
        browser.wait_for_first_row("✓ healthy pw: version 1");
    }

    systemd.ok("systemctl kill --kill-who=main -s USR1 b");
    browser.open(&ui.address("/services"));
    browser.wait_for_first_row("web ✕ 1 of 2 failed");
    systemd.ok("systemctl restart b");
    browser.wait_for_first_row("web ✓ 2 healthy");
    browser.open(&ui.address("/secrets"));
    browser.wait_for_first_row("2 of 2 read");

    browser.open(&ui.address("/secrets/pw"));
    systemd.ok("echo two | keyhole secret rotate pw -");
    browser.wait_for_text("b.service → restarting");
    browser.wait_for_text("a.service ○ queued");
    systemd.ok("touch /tmp/test/go");
    browser.wait_for_text("a.service → restarting");
    browser.wait_for_text("b.service ✓ done");
    check_layout(&mut browser, "rollout");
    let status = systemd.run(
        "keyhole status --check --format '{{range .Problems}}{{.Kind}}={{.Severity}} {{end}}'",
    );
    assert!(
        status.stdout.contains("rollout=note") && !status.stdout.contains("use=warning"),
        "{status:?}"
    );
    systemd.ok("touch /tmp/test/go");
    browser.wait_for_text("✓ complete web: 2 tasks");

    systemd.ok("keyhole service update web --update-failure-action pause");
    systemd.ok("touch /tmp/test/go; echo bad | keyhole secret rotate pw -");
    browser.open(&ui.address("/services/web"));
    for text in ["! paused", "exit code 3", "a.service ✕ failed", "b.service ○ queued"] {
        browser.wait_for_text_in(".rollouts", text);
    }
    browser.wait_for_text("critical tasks failing");
    check_layout(&mut browser, "paused");
    browser.open(&ui.address("/secrets/pw"));
    browser.wait_for_text("do not reload or restart");
    let page = browser.wait_for_text("critical tasks failing");
    check_layout(&mut browser, "incident");
    let status = systemd.ok("keyhole status");
    assert!(status.contains("\n  RESTART ") && status.contains("\n  STILL IN USE "), "{status}");
    for text in [page, status] {
        assert_eq!(text.matches("secret rollback").count(), 1, "{text}");
    }
    browser.open(&ui.address("/"));
    browser.wait_for_text("1 critical problem, 1 warning");
    check_layout(&mut browser, "incident-overview");
    assert!(systemd.run("keyhole secret status pw").stderr.contains("do not reload or restart"));
    browser.open(&ui.address("/secrets"));
    browser.wait_for_first_row("pw ✕ tasks failing");

    let invocation = systemd.ok("systemctl show -P InvocationID a");
    let retried = systemd.run("keyhole secret retry --wait=read pw");
    assert!(retried.code == 1 && retried.stdout.starts_with("pw: version 3"), "{retried:?}");
    assert_ne!(systemd.ok("systemctl show -P InvocationID a"), invocation);

    systemd.ok("keyhole service update web --update-failure-action default");
    browser.open(&ui.address("/"));
    browser.wait_for_text("read-only");
    browser.wait_for_text("warning fell back");
    browser.evaluate("document.querySelector('.problems a[href=\"/services/web\"]').click()");
    browser.wait_for_text("restart");
    for path in ["/services/web", "/secrets/pw"] {
        browser.open(&ui.address(path));
        let cause = "fell back from version 3 to version 2 of pw, because a.service";
        for text in [cause, "the current version", "keyhole secret rollback --to 2 pw"] {
            browser.wait_for_text_in(".problems", text);
        }
        assert_eq!(browser.wait_for_text("! fell back").matches(cause).count(), 1);
    }
    browser.wait_for_text("3 failed in web, which has fallen back to version 2");
    let page = browser.wait_for_text("! 2 fell back");
    assert!(page.contains("3 current ! failed") && !page.contains("pinned"), "{page}");
    browser.wait_for_text_in(".rollouts", "a.service ✓ healthy");
    check_layout(&mut browser, "fallback");
    browser.open(&ui.address("/secrets"));
    browser.wait_for_first_row("! 2 of 2 fell back");
}

#[test]
#[ignore = "needs root"]
fn a_certificate_shows_its_names_unless_a_template_renders_it() {
    let cluster = Cluster::start();
    let pem = crate::status::overview::certificate(90 * crate::status::overview::DAY);
    cluster.ok_with(["secret", "create", "site", "-"], pem.as_bytes());
    cluster.ok_with(["secret", "apply", "--template", "copy", "-"], br#"{{ secret "site" }}"#);
    let ui = Ui::for_cluster(&cluster);
    for (path, count) in [("/secrets/site", 2), ("/secrets/copy", 0)] {
        let page = ui.updates(path).next().unwrap();
        assert_eq!(page.matches("CN=rcgen self signed cert").count(), count, "{page}");
    }
}
