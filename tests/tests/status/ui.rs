//! `keyhole ui` in a real browser, against a real cluster. With `KEYHOLE_SCREENSHOTS=DIR`, the tests also
//! save each page.

mod outages;
mod states;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;

use keyhole_tests::browser::Browser;
use keyhole_tests::{Cluster, Daemon, Machine, Node, NodeOptions, TestEnv, plain_command, run};
use rustix::process::Signal;

struct Ui {
    daemon: Daemon,
    /// Such as `127.0.0.1:43117`.
    host: String,
    token: String,
}

impl Ui {
    fn start(test_env: &TestEnv, command: Command) -> Self {
        let mut daemon = Daemon::start(test_env, "ui", command);
        let line = daemon.wait_for_word("http");
        let (host, rest) = line.split_once("http://").unwrap().1.split_once('/').unwrap();
        Self {
            host: host.to_owned(),
            token: rest.split_once('#').unwrap().1[..32].to_owned(),
            daemon,
        }
    }

    fn for_cluster(cluster: &Cluster) -> Self {
        Self::start(cluster.test_env(), cluster.command(["ui"]))
    }

    fn address(&self, path: &str) -> String {
        format!("http://{}{path}#{}", self.host, self.token)
    }

    fn request(&self, path: &str, host: &str, token: &str) -> TcpStream {
        let mut connection = TcpStream::connect(&self.host).unwrap();
        write!(
            connection,
            "GET {path} HTTP/1.0\r\nHost: {host}\r\nX-Keyhole-Token: {token}\r\n\r\n"
        )
        .unwrap();
        connection
    }

    fn get(&self, path: &str, host: &str, token: &str) -> String {
        let mut answer = String::new();
        self.request(path, host, token).read_to_string(&mut answer).unwrap();
        answer
    }

    /// The lines of JSON that a browser receives for a page.
    fn updates(&self, path: &str) -> impl Iterator<Item = String> {
        let connection = self.request(&format!("/live{path}"), &self.host, &self.token);
        BufReader::new(connection).lines().map(Result::unwrap).filter(|line| line.starts_with('{'))
    }
}

#[test]
#[ignore = "needs root"]
fn the_progress_bar_follows_a_rotation_and_stale_data_is_cleared_when_managers_stop() {
    let mut machine = Machine::start();
    let tasks = [machine.web("hunter2"), machine.task("web")];
    let read = |task: usize| tasks[task].text(machine.secret_path("pw")).unwrap();
    let mut ui = Ui::for_cluster(&machine.cluster);
    let mut browser = Browser::start(machine.node.test_env());
    browser.open(&ui.address("/secrets/pw"));
    browser.wait_for_text("0 read ○ 2 delivered");
    browser.evaluate("window.isSamePage = true");
    read(0);
    read(1);
    browser.wait_for_text("2 read");
    machine.rotate("pw", "hunter3");
    browser.wait_for_text("2 outdated");
    read(0);
    assert!(
        !browser
            .wait_for_text("1 read ○ 0 delivered ? 0 waiting ? 0 unknown ! 1 outdated")
            .contains("hunter")
    );
    assert_eq!(browser.evaluate("[isSamePage, location.hash, document.cookie, document.querySelectorAll('.bar rect').length].join()"), "true,,,2");

    machine.cluster.ok([
        "service",
        "create",
        "--any-node",
        "old",
        "--secret",
        "source=pw,version=1",
    ]);
    let pinned = machine.task("old");
    pinned.text(machine.secret_path("pw")).unwrap();
    browser.wait_for_text("1 read ○ 0 delivered ○ 1 pinned");

    machine.cluster.manager().signal(Signal::STOP);
    browser.wait_for_text("Waiting for the managers");
    assert_eq!(browser.evaluate("main.ariaBusy"), "true");
    machine
        .wait_until("stale data to go", || !browser.wait_for_text("managers").contains("outdated"));
    machine.cluster.manager().signal(Signal::CONT);
    browser.wait_for_text("1 outdated");
    machine.cluster.stop(Signal::KILL);
    assert!(!browser.wait_for_text("This page keeps trying").contains("outdated"));
    machine.cluster.resume();
    browser.wait_for_text("1 outdated");
    ui.daemon.signal(Signal::STOP);
    browser.wait_for_text_in("#notice", "“keyhole ui” is not responding");
    machine.wait_until("stale data to go", || {
        !browser.wait_for_text("“keyhole ui”").contains("outdated")
    });
    ui.daemon.signal(Signal::CONT);
    browser.wait_for_text("1 outdated");
    ui.daemon.terminate();
    assert!(!browser.wait_for_text("connection to “keyhole ui” is lost").contains("outdated"));
}

#[test]
#[ignore = "needs root"]
fn search_respects_the_scope_and_html_is_escaped() {
    const LABEL: &str = "note=<script>window.hit=1</script><img src=x onerror=hit=1>";
    let machine = Machine::start();
    let cluster = &machine.cluster;
    cluster.create_secrets((0..60).map(|number| format!("web-{number:02}")), b"v");
    machine.secret("payroll", "v");
    for name in ["web-59", "payroll"] {
        cluster.ok(["secret", "update", "--label-add", LABEL, name]);
    }
    let dir = cluster.test_env().dir();
    let file = dir.join("ann.toml").display().to_string();
    cluster.ok([
        "operator",
        "create",
        "ann",
        "--role",
        "writer",
        "--secrets",
        "web-*",
        "--out",
        &file,
    ]);
    let as_ann = |args: &[&str]| {
        let mut command = plain_command();
        command.arg("--context-dir").arg(dir.join("contexts")).args(args);
        command
    };
    assert_eq!(run(as_ann(&["context", "create", "ann", "--from", &file]), b"").code, 0);
    let ui = Ui::start(cluster.test_env(), as_ann(&["-c", "ann", "ui"]));
    let mut browser = Browser::start(cluster.test_env());

    browser.open(&format!("http://{}/secrets", ui.host));
    assert!(!browser.wait_for_text("no valid token").contains("web-"));
    browser.open(&ui.address("/secrets"));
    assert!(!browser.wait_for_text("web-49").contains("web-50"));
    browser.evaluate("document.querySelector('[href$=web-07]').focus()");
    machine.secret("web-0", "v");
    machine.wait_until("the new row", || !browser.wait_for_text("web-48").contains("web-49"));
    assert_eq!(browser.evaluate("document.activeElement.text"), "web-07");
    browser.evaluate("document.querySelector('[rel=next]').focus()");
    browser.type_keys("\r");
    assert!(!browser.wait_for_text("web-59").contains("Next page"));
    browser.type_keys("/<SCRIPT\r");
    let found = browser.wait_for_text("Search for “<SCRIPT”");
    assert!(
        found.contains(LABEL) && !found.contains("payroll") && !found.contains("web-58"),
        "{found}"
    );
    assert_eq!(
        browser.evaluate(
            "[window.hit, document.querySelectorAll('main script, main img').length].join()"
        ),
        ",0"
    );
    for (path, text) in [
        ("/secrets/payroll", "Not found"),
        ("/history", "Permission denied"),
        ("/", "scope does not show"),
    ] {
        browser.open(&ui.address(path));
        browser.wait_for_text(text);
    }

    let refused = ui.updates("/secrets/payroll").next().unwrap();
    let refused: serde_json::Value = serde_json::from_str(&refused).unwrap();
    assert!(refused["within"].as_u64().unwrap() > 3_600_000, "the page asks again: {refused}");
    let admin = Ui::for_cluster(cluster);
    browser.open(&admin.address("/history?secret=payroll"));
    browser.wait_for_first_row("refused secret.inspect ann payroll");
}

#[test]
#[ignore = "needs root"]
fn data_requires_the_token_and_host_and_formulas_are_escaped() {
    let machine = Machine::start();
    let task = machine.web("one");
    let program = task.scratch().join("=cmd");
    std::os::unix::fs::symlink("/bin/cat", &program).unwrap();
    assert_eq!(task.run(program.to_str().unwrap(), &[&machine.secret_path("pw")]).unwrap().0, 0);
    let ui = Ui::for_cluster(&machine.cluster);
    assert!(ui.host.starts_with("127.0.0.1:"));
    let export = "/export?format=csv&secret=pw";
    machine.wait_until("the read", || {
        ui.get(export, &ui.host, &ui.token).contains(r#""read","'=cmd","pw","web""#)
    });
    let json = ui.get("/export?format=json&operator=0", &ui.host, &ui.token);
    assert!(json.contains(r#""action": "secret.create""#) && !json.contains("=cmd"), "{json}");
    assert!(json.contains(r#""secret": "pw""#), "{json}");
    assert!(
        ui.get("/export?since=1d&until=3d", &ui.host, &ui.token).contains("earlier than Until")
    );
    let foreign = ui.host.replace("127.0.0.1", "evil.example");
    for path in [export, "/live/secrets"] {
        for (host, token, status) in [
            (&ui.host, "", "401"),
            (&ui.host, &"0".repeat(32), "401"),
            (&foreign, &ui.token, "421"),
        ] {
            let answer = ui.get(path, host, token);
            assert!(
                answer.starts_with(&format!("HTTP/1.0 {status}")) && !answer.contains("pw"),
                "{answer}"
            );
        }
    }
    let frame = ui.get("/secrets", &ui.host, "");
    assert!(
        frame.contains("default-src 'none'") && !frame.contains("pw") && !frame.contains(&ui.token),
        "{frame}"
    );
}

fn screenshot_dir() -> Option<PathBuf> {
    std::env::var_os("KEYHOLE_SCREENSHOTS").map(PathBuf::from)
}

/// Checks that the open page needs no horizontal scrolling, and saves its screenshots.
fn check_layout(browser: &mut Browser, name: &str) {
    for (width, scheme) in [(360, "dark"), (820, "light"), (1001, "dark"), (1200, "light")] {
        browser.set_screen(width, scheme == "dark");
        let fits = browser.evaluate("document.documentElement.scrollWidth <= innerWidth");
        assert_eq!(fits, true, "{name} at {width}");
        if let Some(dir) = screenshot_dir() {
            browser.screenshot(&dir.join(format!("{name}-{width}-{scheme}.png")), true);
        }
    }
}

fn reader(node: &Node, service: &str, on_signal: &str) -> Daemon {
    let file = node.path("db_password");
    let script = format!(
        "import signal, time; read = lambda *_: open({file:?}).read(); signal.signal(1, {on_signal}); read(); print('ready', flush=True); time.sleep(999)"
    );
    let mut program = Daemon::start(
        node.test_env(),
        "app",
        node.command(["run", "--service", service, "--", "/usr/bin/python3", "-c", &script]),
    );
    program.wait_for_word("ready");
    program
}

#[test]
#[ignore = "needs root"]
fn each_page_fits_a_narrow_screen_empty_and_full() {
    let cluster = Cluster::start();
    let ui = Ui::for_cluster(&cluster);
    let mut browser = Browser::start(cluster.test_env());
    let check_page = |browser: &mut Browser, name: &str, path: &str, text: &str| {
        browser.open(&ui.address(path));
        browser.wait_for_text(text);
        check_layout(browser, name);
    };
    for (name, path, text) in [
        ("empty-overview", "/", "Nothing needs attention"),
        ("empty-secrets", "/secrets", "No secrets in"),
        ("empty-services", "/services", "No services in"),
        ("empty-nodes", "/nodes", "No node has joined"),
        ("empty-search", "/search?q=x", "No name or label"),
        ("empty-history", "/history?until=1d", "No audit events"),
    ] {
        check_page(&mut browser, name, path, text);
    }
    let long_name = "W".repeat(64);
    let long_label = format!("{long_name}={long_name}");
    for name in ["db_password", "api_key", "site.crt", "old_token", &long_name] {
        cluster.ok_with(
            ["secret", "create", "-l", "env=prod", "-l", "team=shop", name, "-"],
            b"correct horse",
        );
    }
    for (service, other) in [("shop", "site.crt"), ("billing", "api_key")] {
        let options = [
            "--secret",
            "db_password",
            "--secret",
            other,
            "--on-rotate",
            "signal:HUP",
            "--constraint",
            "node.hostname!=test-1",
        ];
        cluster.ok(["service", "create", "--any-node", service].into_iter().chain(options));
    }
    cluster.ok(["secret", "update", "--label-add", &long_label, &long_name]);
    let grant = ["--secret", &long_name, "--label", &long_label];
    cluster.ok(["service", "create", "--any-node", &long_name[1..]].into_iter().chain(grant));
    check_page(&mut browser, "empty-secret", "/secrets/old_token", "no task has it");
    let mut nodes = ["web-1", "web-2", "web-3", "batch-1"].map(|name| {
        cluster.node_with(NodeOptions {
            args: vec![format!("--hostname={name}")],
            ..NodeOptions::default()
        })
    });
    nodes[3].stop(Signal::TERM);
    let mut programs = Vec::from_iter((0..11).map(|number| {
        reader(&nodes[number % 3], if number < 8 { "shop" } else { "billing" }, "read")
    }));
    programs.push(reader(&nodes[2], "billing", "lambda *_: None"));
    cluster.ok_with(
        ["secret", "rotate", "--expires", "2099-01-01", "db_password", "-"],
        b"battery staple",
    );
    check_page(&mut browser, "secret", "/secrets/db_password", "11 read");
    browser.wait_for_text("8 tasks have each kept running");
    if let Some(dir) = screenshot_dir() {
        browser.screenshot(&dir.join("readme.png"), false);
    }
    for (name, path, text) in [
        ("secrets", "/secrets", "old_token"),
        ("services", "/services", "billing"),
        ("service", "/services/billing", "signal:HUP"),
        ("long-service", &format!("/services/{}", &long_name[1..]), "0444"),
        ("long-secret", &format!("/secrets/{long_name}"), "Who has access"),
        ("nodes", "/nodes", "offline"),
        ("node", "/nodes/web-1", "db_password: version 2"),
        ("search", "/search?q=shop", "team=shop"),
        ("history", "/history", "python3"),
        ("recent-history", "/history?since=yesterday", "Reads count in whole days"),
        ("overview", "/", "old version in use"),
    ] {
        check_page(&mut browser, name, path, text);
    }
    browser.evaluate("document.querySelector('.problems a').click()");
    browser.wait_for_text("Secrets it has received");
}

#[test]
#[ignore = "needs root"]
fn dev_serves_the_web_ui_for_its_cluster() {
    let test_env = TestEnv::new();
    let mut command = plain_command();
    command.args(["dev", "--ui"]);
    let ui = Ui::start(&test_env, command);
    assert!(ui.get("/export?service=dev", &ui.host, &ui.token).contains("service.create"));
}

#[test]
#[ignore = "needs root"]
fn a_new_tab_gets_the_token_only_from_a_tab_on_the_same_port() {
    let cluster = Cluster::start();
    cluster.create_secrets(["payroll".to_owned()], b"v");
    let [ui, other] = [Ui::for_cluster(&cluster), Ui::for_cluster(&cluster)];
    let mut browser = Browser::start(cluster.test_env());
    browser.open(&format!("http://{}/#{}", ui.host, other.token));
    browser.wait_for_text("no valid token");
    browser.open_tab(&ui.address("/secrets"));
    browser.wait_for_text("payroll");

    browser.open_tab(&format!("http://{}/secrets/payroll", ui.host));
    browser.wait_for_text("no task has it");
    assert_eq!(browser.evaluate("document.cookie + localStorage.length"), "0");

    browser.open_tab(&format!("http://{}/secrets", other.host));
    assert!(!browser.wait_for_text("no valid token").contains("payroll"));
    assert_eq!(browser.evaluate("sessionStorage.length"), 0);
}

#[test]
#[ignore = "needs root"]
fn selection_and_focus_survive_when_their_row_changes_and_moves() {
    let machine = Machine::start();
    machine.secret("api_key", "v");
    let task = machine.web("one");
    task.text(machine.secret_path("pw")).unwrap();
    let ui = Ui::for_cluster(&machine.cluster);
    let mut browser = Browser::start(machine.cluster.test_env());
    browser.open(&ui.address("/secrets"));
    browser.wait_for_first_row("api_key");
    browser.evaluate(
        "document.querySelector('main [href$=web]').focus();
         getSelection().selectAllChildren(document.querySelector('main [href$=pw]'))",
    );
    let in_use = "[getSelection(), document.activeElement.pathname].join()";
    let before = browser.evaluate(in_use);
    assert!(before.as_str().unwrap().starts_with("pw,/se"), "{before}");

    machine.rotate("pw", "two");
    browser.wait_for_first_row("1 of 1 outdated");
    assert_eq!(browser.evaluate(in_use), before);
    task.text(machine.secret_path("pw")).unwrap();
    browser.wait_for_first_row("api_key");
    assert_eq!(browser.evaluate(in_use), before);
}
