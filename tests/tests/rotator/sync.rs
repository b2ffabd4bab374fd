//! Secrets that follow an external store (guarantee G34), here with a source of the test's own. The real stores are
//! in `rotator/store_products.rs`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keyhole_tests::{CommandOutput, Daemon, Machine, keyhole_binary, run, scan, wait};
use serde_json::{Value, json};

use crate::values::templates;

/// It answers with a file, and notes each question and its time. While `$GATE` exists, it waits between fetch and answer.
const SOURCE: &str = r#"#!/bin/sh
cd "$FOLDER"; date +%s%3N >>times; ask=$(cat); page=page
case $ask in *'"after":"'*) page=second;; esac
answer=$(cat $page) || exit; echo "$ask" >>questions
while [ -e "$GATE" ]; do touch waiting; sleep 0.05; done; echo "$answer""#;

/// A cluster, and the files of a rotator with the section `shop.*`.
pub(crate) struct SyncFixture {
    pub(crate) machine: Machine,
    pub(crate) dir: PathBuf,
    pub(crate) env: Vec<(&'static str, String)>,
}

impl SyncFixture {
    pub(crate) fn new() -> Self {
        let machine = Machine::start();
        let dir = machine.node.test_env().dir().join("rotator");
        let source = dir.join("etc/keyhole/sources/own");
        fs::create_dir_all(source.parent().unwrap()).unwrap();
        fs::write(&source, SOURCE).unwrap();
        fs::set_permissions(source, PermissionsExt::from_mode(0o755)).unwrap();
        let env = ["FOLDER", "HOME"].map(|name| (name, dir.display().to_string())).to_vec();
        let fixture = Self { machine, dir, env };
        let create = "operator create rotator --role rotator --secrets shop.* --out".split(' ');
        fixture.machine.cluster.ok(create.chain([fixture.path("operator").as_str()]));
        fixture.configure("source = 'own'");
        fixture
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.path("new"), text).unwrap();
        fs::rename(self.path("new"), self.path(name)).unwrap();
    }

    pub(crate) fn configure(&self, settings: &str) {
        self.write("rotator.toml", &format!("[\"shop.*\"]\nevery = '200ms'\n{settings}\n"));
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("unshare");
        let with_source =
            r#"mount -t overlay overlay -o "lowerdir=$FOLDER/etc:/etc" /etc && exec "$@""#;
        command
            .args(["-m", "sh", "-c", with_source, "sh"])
            .arg(keyhole_binary())
            .arg("rotator")
            .args(args);
        command.args(["--file", &self.path("rotator.toml"), "--operator", &self.path("operator")]);
        command.envs(self.env.clone());
        command
    }

    pub(crate) fn run_rotator(&self, args: &[&str]) -> CommandOutput {
        run(self.command(args), b"")
    }

    pub(crate) fn start(&self) -> Daemon {
        let mut rotator =
            Daemon::start(self.machine.node.test_env(), "rotator", self.command(&["run"]));
        rotator.wait_for_word("ready");
        rotator
    }

    /// What a new task reads.
    pub(crate) fn value(&self, secret: &str) -> Result<String, String> {
        let cluster = &self.machine.cluster;
        let service = format!("of-{}", secret.replace('.', "-"));
        cluster.keyhole(["service", "create", "--any-node", &service, "--secret", secret]);
        let output = self.machine.node.keyhole([
            "run",
            "--service",
            &service,
            "--",
            "cat",
            &self.machine.secret_path(secret),
        ]);
        if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
    }

    #[track_caller]
    pub(crate) fn wait_for_value(&self, secret: &str, value: &str) {
        wait::until(secret, || {
            self.value(secret).and_then(|read| if read == value { Ok(()) } else { Err(read) })
        });
    }

    /// Waits until `rotator ls` and `status` have this problem.
    #[track_caller]
    pub(crate) fn wait_for_problem(&self, text: &str) {
        wait::until(text, || {
            let outputs =
                [self.run_rotator(&["ls"]).stdout, self.machine.cluster.keyhole(["status"]).stdout];
            if outputs.iter().all(|output| in_one_line(output).contains(text)) {
                Ok(())
            } else {
                Err(outputs.concat())
            }
        });
    }

    /// Checks the logs, the audit log and the answers that other operators get.
    #[track_caller]
    pub(crate) fn assert_nowhere(&self, value: &str) {
        let cluster = &self.machine.cluster;
        let status = cluster.keyhole(["status", "--format", "json"]).stdout;
        for text in [status, self.run_rotator(&["ls"]).stdout, cluster.test_env().logs()] {
            assert!(!text.contains(value), "{text}");
        }
        let found = scan::files(cluster.data(), &scan::halves("the value", value.as_bytes()));
        assert!(found.hits.is_empty() && found.files > 3, "{found:?}");
    }

    pub(crate) fn status(&self) -> String {
        in_one_line(&self.machine.cluster.keyhole(["status"]).stdout)
    }

    pub(crate) fn versions(&self) -> String {
        self.machine
            .cluster
            .ok(["secret", "ls", "--format", "{{.Name}} {{.Version}}"])
            .trim()
            .replace('\n', ", ")
    }

    fn offer(&self, items: &[Value]) {
        self.write("page", &json!({"items": items}).to_string());
    }

    fn requests(&self) -> Vec<String> {
        fs::read_to_string(self.path("questions"))
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Returns when a whole run has begun and ended.
    fn whole_run(&self) {
        let before = self.requests().len();
        self.machine.wait_until("a whole run", || self.requests().len() >= before + 3);
    }
}

fn in_one_line(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

fn item(name: &str, stamp: &str, fields: &[(&str, &str)]) -> Value {
    let fields: serde_json::Map<_, _> = fields
        .iter()
        .map(|(key, value)| ((*key).to_owned(), STANDARD.encode(value).into()))
        .collect();
    json!({"name": name, "stamp": stamp, "fields": fields})
}

#[test]
#[ignore = "needs root"]
fn an_item_changes_in_one_command_and_a_rollback_holds_until_it_does() {
    let shop = SyncFixture::new();
    let cluster = &shop.machine.cluster;
    shop.offer(&[item("db", "1", &[("user", "a"), ("password", "b")])]);
    let _rotator = shop.start();
    shop.wait_for_value("shop.db.password", "b");
    shop.offer(&[item("db", "2", &[("user", "a"), ("password", "c"), ("port", "5")])]);
    shop.wait_for_value("shop.db.password", "c");
    assert_eq!(shop.versions(), "shop.db.password 2, shop.db.port 1, shop.db.user 1");
    let changes =
        cluster.ok(["audit", "changes", "--secret", "shop.db.port", "--format", "{{.Action}}"]);
    assert_eq!(changes, "secret.sync\n");
    let audit = || fs::read_to_string(cluster.data().join("audit/audit-000001.jsonl")).unwrap();
    assert!(
        audit().contains(r#"["shop.db.port v1","shop.db.password v2","shop.db.user unchanged"]"#)
    );

    cluster.ok(["secret", "rollback", "shop.db.password"]);
    assert!(shop.status().contains("SYNC NOTE shop.db.password was rolled back"));
    let by_rotator = || audit().matches(r#""name":"rotator""#).count();
    let before = by_rotator();
    shop.whole_run();
    assert_eq!(by_rotator(), before, "a run without changes writes nothing");
    shop.offer(&[item("db", "only a label", &[("user", "a"), ("password", "c"), ("port", "5")])]);
    shop.whole_run();
    assert_eq!(shop.value("shop.db.password").unwrap(), "b");
    shop.offer(&[item("db", "3", &[("user", "z"), ("password", "c"), ("port", "5")])]);
    shop.wait_for_value("shop.db.password", "c");
    assert!(!shop.status().contains("SYNC NOTE"));

    let refusal = cluster.refused_with(["secret", "rotate", "shop.db.user", "-"], b"x");
    assert!(refusal.contains("item db of own") && refusal.contains("--origin-rm"), "{refusal}");
    cluster.ok(["secret", "update", "--origin-rm", "shop.db.user"]);
    shop.machine.rotate("shop.db.user", "mine");
    shop.offer(&[item("db", "4", &[("user", "z"), ("password", "d"), ("port", "5")])]);
    shop.wait_for_problem("somebody else has made it");
    assert_eq!(shop.value("shop.db.password").unwrap(), "c");
    assert_eq!(shop.run_rotator(&["check"]).code, 1);
    assert_eq!(shop.run_rotator(&["check", "--adopt", "shop.*", "--item", "other"]).code, 1);
    assert_eq!(shop.value("shop.db.user").unwrap(), "mine");
    let adopted = shop.run_rotator(&["check", "--adopt", "shop.*", "--item", "db"]);
    assert!(adopted.code == 0 && adopted.stdout.contains("shop.*: ok, 3 secrets"), "{adopted:?}");
    shop.wait_for_value("shop.db.user", "z");
}

#[test]
#[ignore = "needs root"]
fn no_answer_removes_or_empties_a_secret() {
    let shop = SyncFixture::new();
    shop.offer(&[item("a", "1", &[("x", "1"), ("y", "2")]), item("b/c", "1", &[("", "3")])]);
    let mut rotator = shop.start();
    shop.wait_for_value("shop.b.c", "3");
    shop.offer(&[
        item("a", "2", &[("x", "")]),
        item("no name", "1", &[("", "4")]),
        item("z", "1", &[("", "5")]),
    ]);
    shop.wait_for_value("shop.z", "5");
    shop.wait_for_problem(r#"item no name: invalid secret name "shop.no name""#);
    shop.wait_for_problem("item a: shop.a.x has become empty in the external store");
    shop.offer(&[
        item("a", "3", &[("x", "1"), ("y", "2")]),
        json!({"name": "z", "error": "no right"}),
    ]);
    shop.wait_for_problem("item z: no right; item b/c is missing from the external store");
    shop.write("page", "rubbish");
    shop.wait_for_problem("it is not JSON");
    assert_eq!(shop.versions(), "shop.a.x 1, shop.a.y 1, shop.b.c 1, shop.z 1");
    assert!(shop.machine.cluster.keyhole(["status"]).stdout.contains("SYNC"));
    shop.wait_for_problem("ago");

    rotator.terminate();
    let mut machine = shop.machine;
    machine.cluster.restart(rustix::process::Signal::KILL);
    machine.wait_until("the problem", || {
        machine.cluster.keyhole(["status"]).stdout.contains("no rotator syncs from this")
    });
}

#[test]
#[ignore = "needs root"]
fn a_run_that_has_slept_writes_nothing_also_if_the_stamp_has_come_back() {
    let mut shop = SyncFixture::new();
    shop.offer(&[item("pw", "A", &[("", "first")])]);
    let mut fast = shop.start();
    shop.wait_for_value("shop.pw", "first");
    fast.terminate();
    shop.offer(&[item("pw", "B", &[("", "second")])]);
    shop.write("gate", "");
    shop.env.push(("GATE", shop.path("gate")));
    let _slow = shop.start();
    shop.env.pop();
    shop.machine.wait_until("the sleeper", || shop.dir.join("waiting").exists());
    let mut fast = shop.start();
    shop.wait_for_value("shop.pw", "second");
    shop.offer(&[item("pw", "A", &[("", "first")])]);
    shop.wait_for_value("shop.pw", "first");
    fast.terminate();
    fs::remove_file(shop.path("gate")).unwrap();
    shop.whole_run();
    assert_eq!(shop.versions(), "shop.pw 3");
}

#[test]
#[ignore = "needs root"]
fn a_run_resumes_at_its_cursor_after_a_pause_and_after_a_failure() {
    let shop = SyncFixture::new();
    shop.write(
        "page",
        &json!({"items": [item("a", "1", &[("", "1")])], "next": "a", "wait": 1}).to_string(),
    );
    let _rotator = shop.start();
    shop.wait_for_problem("a file is missing");
    assert_eq!(shop.versions(), "", "the pages of a run are written together");
    shop.write("second", &json!({"items": [item("b", "1", &[("", "2")])]}).to_string());
    shop.wait_for_value("shop.b", "2");
    let second = &shop.requests()[1];
    assert!(second.contains(r#""after":"a""#), "{second}");
    shop.whole_run();
    assert!(shop.requests().concat().contains(r#""known":{"a":"1","b":"1"}"#));
    let times = fs::read_to_string(shop.path("times")).unwrap();
    let millis: Vec<u64> = times.lines().map(|line| line.parse().unwrap()).collect();
    assert!(millis[1] - millis[0] >= 1000, "the store asked for a pause of a second: {millis:?}");
}

#[test]
#[ignore = "needs root"]
fn a_rotator_stays_within_its_scope() {
    let shop = SyncFixture::new();
    shop.write("rotator.toml", "['sho*']\nsource = 'own'");
    shop.offer(&[item("e", "1", &[("", "1")])]);
    let output = shop.run_rotator(&["check", "--adopt", "sho*"]);
    assert!(output.code == 1 && output.stderr.contains("not all in your scope"), "{output:?}");
    assert_eq!(shop.versions(), "");
}

#[test]
#[ignore = "needs root"]
fn an_import_creates_ordinary_secrets_and_replaces_only_with_force() {
    let shop = SyncFixture::new();
    let import = |options: &str, text: &str| {
        let args = "secret import --prefix shop. --env-file -"
            .split(' ')
            .chain(options.split_whitespace());
        shop.machine.cluster.keyhole_with(args, text.as_bytes())
    };
    let file = "\u{feff}export A = 'x $y'\r\nDSN=\r\nB=\"1\r\n2\" # two lines\r\n";
    assert_eq!(
        import("--dry-run", file).stdout,
        "shop.A: would be created\nshop.B: would be created\n"
    );
    assert_eq!(shop.versions(), "");
    let output = import("", file);
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (0, "shop.A: created, version 1\nshop.B: created, version 1\n")
    );
    assert_eq!(output.stderr, "keyhole: warning: -, line 2: DSN is empty and was skipped\n");
    assert_eq!(shop.value("shop.B").unwrap(), "1\n2");
    let output = import("", "C=1\nA=pa$word");
    assert!(
        output.code == 1 && output.stderr.contains("line 2") && !output.stderr.contains("word"),
        "{output:?}"
    );
    let output = import("--literal", "A=pa$word\nC=1");
    assert!(output.code == 1 && output.stderr.contains("--force"), "{output:?}");
    assert_eq!(shop.versions(), "shop.A 1, shop.B 1, shop.C 1");
    assert_eq!(import("--literal --force", "A=pa$word").stdout, "shop.A: rotated, version 2\n");
    shop.machine.rotate("shop.A", "by hand");
}

/// Items with one value each, which is also their stamp.
fn plain_items<const N: usize>(items: [(&str, &str); N]) -> [Value; N] {
    items.map(|(name, value)| item(name, value, &[("", value)]))
}

#[test]
#[ignore = "needs root"]
fn the_changes_of_a_run_are_one_command_without_the_item_that_a_template_blocks() {
    let shop = SyncFixture::new();
    let cluster = &shop.machine.cluster;
    shop.offer(&plain_items([("user", "a"), ("key", "k"), ("pw", "pw-a")]));
    assert_eq!(shop.run_rotator(&["check", "--adopt", "shop.*"]).code, 0);
    templates::write(cluster, "url", "{{ secret `shop.user` }}:{{ secret `shop.pw` }}");
    templates::write(cluster, "forgotten", "{{ secret `shop.key` | dotenv }}");

    shop.offer(&plain_items([("user", "b"), ("key", "it's"), ("pw", "pw-b")]));
    let before = shop.versions();
    let output = shop.run_rotator(&["check"]);
    assert!(
        output.code == 1 && output.stderr.contains("item key: shop.key: a template"),
        "{output:?}"
    );
    assert_eq!(shop.versions(), before);

    let _rotator = shop.start();
    shop.wait_for_value("url", "b:pw-b");
    assert_eq!(shop.versions(), "forgotten 1, shop.key 1, shop.pw 2, shop.user 2, url 2");
    shop.wait_for_problem("item key: shop.key: a template");
    let rollback = cluster.keyhole(["secret", "rollback", "shop.pw"]);
    assert!(rollback.stderr.contains("together with shop.user"), "{rollback:?}");
    assert!(shop.status().contains("the template forgotten blocks a change"));
    assert!(!format!("{output:?} {:?}", shop.run_rotator(&["ls"])).contains("forgotten"));
}

#[test]
#[ignore = "needs root"]
fn the_equal_fields_of_a_blocked_item_are_audited() {
    let shop = SyncFixture::new();
    let cluster = &shop.machine.cluster;
    shop.offer(&[item("db", "1", &[("user", "a"), ("pw", "one")])]);
    let _rotator = shop.start();
    shop.wait_for_value("shop.db.pw", "one");
    templates::write(cluster, "env", "{{ secret `shop.db.pw` | dotenv }}");

    shop.offer(&[item("db", "2", &[("user", "a"), ("pw", "it's")])]);
    shop.wait_for_problem("item db: shop.db.pw: a template");
    shop.machine.wait_until("the audit event", || {
        let log = fs::read_to_string(cluster.data().join("audit/audit-000001.jsonl")).unwrap();
        log.lines().any(|line| line.contains("same_values") && line.contains("shop.db.user"))
    });
}

#[test]
#[ignore = "needs root"]
fn a_change_whose_results_exceed_one_command_is_split_with_a_warning() {
    let shop = SyncFixture::new();
    let adopt = |value: &str| {
        shop.offer(&["a", "b"].map(|name| item(name, &value[..1], &[("", value)])));
        shop.run_rotator(&["check", "--adopt", "shop.*"])
    };
    assert_eq!(adopt("1").stderr, "");
    for (number, name) in ["a", "b"].repeat(9).into_iter().enumerate() {
        let text = format!("{{{{ secret `shop.{name}` }}}}");
        templates::write(&shop.machine.cluster, &format!("copy{number}"), &text);
    }
    let output = adopt(&"2".repeat(500_000));
    assert!(
        output.code == 0 && output.stderr.contains("too large to apply atomically"),
        "{output:?}"
    );
    assert!(shop.versions().ends_with("shop.a 2, shop.b 2"));
}

#[test]
#[ignore = "needs root"]
fn an_import_replaces_all_values_of_a_file_in_one_command() {
    let shop = SyncFixture::new();
    let cluster = &shop.machine.cluster;
    let import = ["secret", "import", "--force", "--env-file", "-"];
    cluster.ok_with(import, b"USER=a\nKEY=k\nPW=pw-a");
    templates::write(cluster, "url", "{{ secret `USER` }}:{{ secret `PW` }}");
    templates::write(cluster, "strict", "{{ secret `KEY` | dotenv }}");
    let output = cluster.keyhole_with(import, b"USER=b\nKEY=\"it's\"\nPW=pw-b");
    assert!(output.code == 1 && output.stderr.contains("template strict"), "{output:?}");
    assert_eq!(shop.value("url").unwrap(), "a:pw-a");

    cluster.ok_with(import, b"USER=b\nKEY=k\nPW=pw-b");
    shop.wait_for_value("url", "b:pw-b");
    assert!(shop.versions().contains("url 2"));
}

#[test]
#[ignore = "needs root"]
fn another_path_needs_adopt_and_another_address_only_warns() {
    let shop = SyncFixture::new();
    shop.configure("source = 'own'\npath = 'old'\naddress = 'https://user:hunter2@one'");
    shop.offer(&plain_items([("pw", "old")]));
    assert_eq!(shop.run_rotator(&["check", "--adopt", "shop.*"]).code, 0);
    shop.configure("source = 'own'\npath = 'old/'\naddress = 'two'");
    let output = shop.run_rotator(&["check"]);
    assert!(output.code == 0 && output.stderr.contains(r#"came from "one""#), "{output:?}");

    shop.configure("source = 'own'\npath = 'new'");
    shop.offer(&plain_items([("pw", "new")]));
    let _rotator = shop.start();
    shop.wait_for_problem("it comes from own old, not from own new");
    assert_eq!(shop.value("shop.pw").unwrap(), "old");
    assert_eq!(shop.run_rotator(&["check", "--adopt", "shop.*"]).code, 0);
    assert_eq!(shop.value("shop.pw").unwrap(), "new");
    shop.machine.wait_until("a clean status", || !shop.status().contains("SYNC"));
}

#[test]
#[ignore = "needs root"]
fn a_check_judges_the_fields_that_the_store_has_now() {
    let shop = SyncFixture::new();
    let both = [("user", "a"), ("pw", "b")];
    for (fields, code) in [(&both[..], 0), (&both[..1], 1), (&both[..], 0)] {
        shop.offer(&[item("db", &fields.len().to_string(), fields)]);
        for args in [&["check"][..], &["check", "--adopt", "shop.*"]] {
            assert_eq!(shop.run_rotator(args).code, code, "{args:?} with {fields:?}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_new_user_without_its_password_is_not_synced() {
    let shop = SyncFixture::new();
    shop.offer(&[item("db", "1", &[("user", "a"), ("password", "1")])]);
    let _rotator = shop.start();
    shop.wait_for_value("shop.db.user", "a");
    shop.offer(&[item("db", "2", &[("user", "b"), ("password", "")])]);
    shop.wait_for_problem("shop.db.password has become empty");
    assert_eq!(shop.versions(), "shop.db.password 1, shop.db.user 1");

    // A field may be removed on purpose.
    shop.machine.service("web", &["shop.db.user", "shop.db.password"]);
    shop.offer(&[item("db", "3", &[("user", "b")])]);
    shop.wait_for_value("shop.db.user", "b");
    shop.machine.wait_until("the split login", || {
        shop.status().contains("web has the new shop.db.user with the old shop.db.password")
    });
}

#[test]
#[ignore = "needs root"]
fn a_leaked_value_returns_only_beside_a_new_one() {
    let shop = SyncFixture::new();
    let offer = |stamp, user, password| {
        shop.offer(&[item("db", stamp, &[("user", user), ("password", password)])])
    };
    offer("1", "a", "leaked");
    let _rotator = shop.start();
    shop.wait_for_value("shop.db.user", "a");
    offer("2", "b", "second");
    shop.wait_for_value("shop.db.user", "b");
    for secret in ["shop.db.user", "shop.db.password"] {
        shop.machine.cluster.ok(["secret", "update", "--no-fallback", secret]);
    }

    offer("3", "a", "leaked");
    shop.wait_for_problem("marked as leaked");
    assert_eq!(shop.versions(), "shop.db.password 2, shop.db.user 2");
    offer("4", "a", "third");
    shop.wait_for_value("shop.db.password", "third");
    assert!(
        shop.status().contains("shop.db.user has a value again that is marked as leaked"),
        "{}",
        shop.status()
    );
}

#[test]
#[ignore = "needs root"]
fn a_credential_in_place_of_a_path_is_not_repeated() {
    let cluster = keyhole_tests::Cluster::start();
    let file = cluster.test_env().dir().join("rotator.toml");
    for section in [
        "[\"a.*\"]\nsource = 'vault'\naddress = 'http://127.0.0.1:1'\npath = 'secret/a'\nadmin",
        "[\"a.*\"]\nsource = 'sops'\npath = '/dev/null'\nadmin",
        "[a]\nsource = 'postgres'\nhost = '127.0.0.1:1'\nroles = ['a', 'b']\nadmin",
    ] {
        for credential in ["hvs.TYPED", "/TYPED/x+y="] {
            std::fs::write(&file, format!("{section} = '{credential}'\n")).unwrap();
            let output = cluster.keyhole(["rotator", "check", "--file", file.to_str().unwrap()]);
            let said = output.stdout + &output.stderr;
            assert!(
                said.contains("must be the path of a file") && !said.contains("TYPED"),
                "{said}"
            );
        }
    }
}
