//! `keyhole rotator` changes the password of a live PostgreSQL, while clients log in continuously.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{
    Cluster, Daemon, Machine, TestEnv, free_address, is_soak, keyhole_binary, wait,
};
use rustix::process::Signal;

/// Two racing rotators need several passes.
const MINUTE: Duration = Duration::from_secs(60);
/// A server with the roles of the manual.
const SERVER: &str = r#"export PATH=$(echo /usr/lib/postgresql/*/bin):$PATH; cd /
    printf adminpw >"$0.pw"; initdb --no-sync -A scram-sha-256 --pwfile="$0.pw" -U admin -D "$0" >/dev/null
    exec postgres -D "$0" -k "$0" -p $1 -c fsync=off -c listen_addresses=127.0.0.1"#;
const ROLES: &str =
    "CREATE ROLE shop; CREATE ROLE shop_a IN ROLE shop; ALTER ROLE shop_a SET role = shop;
    CREATE ROLE shop_b IN ROLE shop; ALTER ROLE shop_b SET role = shop;";
/// Prints the SQL that restores the present passwords and marks.
const DUMP_ROLES: &str =
    "SELECT format('ALTER ROLE %I %s PASSWORD %L; COMMENT ON ROLE %1$I IS %4$L;', rolname,
        CASE WHEN rolcanlogin THEN 'LOGIN' ELSE 'NOLOGIN' END, rolpassword, shobj_description(oid, 'pg_authid'))
    FROM pg_authid WHERE rolname LIKE 'shop\\__'";
/// Clients that log in with the file of their task, and count. Debian's `/usr/bin/psql` is a Perl
/// script, with which many clients would starve all other tests.
const CLIENTS: &str = r#"PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
    for client in $(seq "$2"); do
        while [ ! -e "$1/stop" ]; do
            PGSERVICEFILE="$0" PGSERVICE=db psql -qtAc 'SELECT pg_sleep(0.1)' >/dev/null 2>>"$1/failed" && echo >>"$1/done"
            sleep 2
        done &
    done
    wait"#;

pub(crate) struct PostgresFixture {
    pub(crate) machine: Machine,
    _server: Daemon,
    dir: PathBuf,
    pub(crate) address: SocketAddr,
}

impl PostgresFixture {
    pub(crate) fn open() -> Self {
        Self::on(Machine::start())
    }

    pub(crate) fn on(machine: Machine) -> Self {
        let dir = machine.node.test_env().dir().join("x");
        fs::create_dir_all(&dir).unwrap();
        fs::set_permissions(&dir, PermissionsExt::from_mode(0o777)).unwrap();
        let address = free_address();
        let mut command = Command::new("setpriv");
        command.args([
            "--reuid=postgres",
            "--regid=postgres",
            "--clear-groups",
            "sh",
            "-c",
            SERVER,
        ]);
        command.arg(dir.join("data")).arg(address.port().to_string());
        let server = Daemon::start(machine.node.test_env(), "postgres", command);
        let shop = Self { machine, _server: server, dir, address };
        let admin = shop.service("admin", "admin", "adminpw");
        wait::until_started("PostgreSQL", || shop.query(&admin, "admin", "SELECT 1"));
        shop.query(&admin, "admin", ROLES).unwrap();
        shop.query(&admin, "admin", "CREATE DATABASE shop OWNER shop").unwrap();
        shop.machine.secret("pg-admin", fs::read(&admin).unwrap());
        shop.machine.service("rotator", &["pg-admin"]);
        let operator = shop.at("rotator.operator");
        let create = ["operator", "create", "rotator", "--role", "rotator", "--secrets", "db"];
        shop.machine.cluster.ok(create.into_iter().chain(["--out", &operator]));
        let settings = format!(
            "[db]\nsource = \"postgres\"\nhost = \"127.0.0.1\"\nport = {}\ndbname = \"shop\"\n\
             roles = [\"shop_a\", \"shop_b\"]\nadmin = \"{}\"\nwatch = 2\n",
            address.port(),
            shop.machine.secret_path("pg-admin"),
        );
        fs::write(shop.dir.join("rotator.toml"), settings).unwrap();
        shop
    }

    pub(crate) fn at(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// Writes a service file of libpq.
    fn service(&self, name: &str, user: &str, password: &str) -> PathBuf {
        let path = self.dir.join(format!("{name}.conf"));
        let port = self.address.port();
        let text = format!(
            "[{name}]\nhost=127.0.0.1\nport={port}\ndbname=postgres\nuser={user}\npassword={password}\n"
        );
        fs::write(&path, text).unwrap();
        path
    }

    /// Logs in with a service file and runs a query. The error is that of the client.
    fn query(&self, file: &Path, service: &str, sql: &str) -> Result<String, String> {
        let mut command = Command::new("psql");
        command.env("PGSERVICEFILE", file).env("PGSERVICE", service).args(["-qtAc", sql]);
        let output = command.output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    pub(crate) fn as_admin(&self, sql: &str) -> String {
        self.query(&self.dir.join("admin.conf"), "admin", sql).unwrap()
    }

    /// Lets a task of the service copy `db` into a new file.
    fn read(&self, service: &str) -> PathBuf {
        let value = self.machine.node.ok([
            "run",
            "--service",
            service,
            "--",
            "cat",
            &self.machine.secret_path("db"),
        ]);
        let file = self.dir.join(format!("copy-{}", fs::read_dir(&self.dir).unwrap().count()));
        fs::write(&file, value).unwrap();
        file
    }

    /// Starts a task that logs in once and stays idle, like a pool.
    fn session(&self, service: &str) -> Daemon {
        let mut command = self.machine.node.command(["run", "--service", service, "--"]);
        command.args(["psql", "service=db", "-c", "SELECT pg_sleep(999)"]);
        command.env("PGSERVICEFILE", self.machine.secret_path("db"));
        Daemon::start(self.machine.node.test_env(), service, command)
    }

    /// Starts a rotator as a task, with an operator's certificate.
    fn rotator(&self) -> Daemon {
        Daemon::start(self.machine.node.test_env(), "rotator", self.rotator_command())
    }

    pub(crate) fn rotator_command(&self) -> Command {
        let mut command = self.machine.node.command(["run", "--service", "rotator", "--"]);
        command.arg(keyhole_binary()).args(["rotator", "run"]);
        command.args([
            "--file",
            &self.at("rotator.toml"),
            "--operator",
            &self.at("rotator.operator"),
        ]);
        command
    }

    fn list(&self, format: &str) -> String {
        let files = ["--file", &self.at("rotator.toml"), "--format", format].map(str::to_owned);
        self.machine.cluster.ok(["rotator".to_owned(), "ls".to_owned()].into_iter().chain(files))
    }

    /// Waits until the first credential is there, and starts a task with these clients.
    pub(crate) fn clients(&self, count: usize) -> Daemon {
        wait::until("the first credential", || match self.list("{{.Version}}") {
            version if version != "0\n" => Ok(()),
            _ => Err(self.list("{{.Problem}}")),
        });
        self.machine.service("web", &["db"]);
        let mut command = self.machine.node.command(["run", "--service", "web", "--"]);
        command.args(["bash", "-c", CLIENTS]).arg(self.machine.secret_path("db")).arg(&self.dir);
        command.arg(count.to_string());
        Daemon::start(self.machine.node.test_env(), "clients", command)
    }

    /// Stops the clients. Returns how many logins worked.
    pub(crate) fn close(&self, mut clients: Daemon) -> usize {
        fs::write(self.dir.join("stop"), "").unwrap();
        assert!(clients.wait().success());
        assert_eq!(fs::read_to_string(self.dir.join("failed")).unwrap(), "", "a login failed");
        fs::read(self.dir.join("done")).unwrap().len()
    }
}

#[test]
#[ignore = "needs root"]
fn no_login_fails_while_a_password_rotates_and_the_old_one_is_refused() {
    let (rotations, client_count) = if is_soak() { (100, 50) } else { (3, 5) };
    let shop = PostgresFixture::open();
    // The login of the administrator is a secret, so the command has to become a task.
    let files = ["--file", &shop.at("rotator.toml"), "--operator", &shop.at("rotator.operator")];
    let tried = shop.machine.node.keyhole(["rotator", "check"].into_iter().chain(files));
    assert_eq!(
        (tried.stdout.as_str(), tried.code),
        ("db: ok, tried with shop_a\n", 0),
        "{}",
        tried.stderr
    );
    let _rotator = shop.rotator();
    let clients = shop.clients(client_count);
    for rotation in 2..2 + rotations {
        let old = shop.dir.join("old.conf");
        // A task that lived on would keep the old password.
        let read = ["run", "--service", "web", "--", "cat", &shop.machine.secret_path("db")];
        fs::write(&old, shop.machine.node.ok(read)).unwrap();
        shop.query(&old, "db", "SELECT 1").unwrap();
        let told = shop.machine.cluster.ok(["secret", "rotate", "db"]);
        assert!(told.contains(&format!("db: version {rotation} (shop_")), "{told}");
        assert!(told.contains(&format!("db: version {} (shop_", rotation - 1)), "{told}");
        let refused = shop.query(&old, "db", "SELECT 1").unwrap_err();
        assert!(
            refused.contains("not permitted to log in") || refused.contains("failed"),
            "{refused}"
        );
    }
    assert!(shop.close(clients) > client_count * rotations);
    let back = shop.machine.cluster.refused(["secret", "rollback", "db"]);
    assert!(back.contains("was revoked at its source"), "{back}");
}

/// One client reads only a template, and the other one takes user and password from a file each.
const TEMPLATE_CLIENTS: &str = r#"PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
    log_in() { psql -qtAc 'SELECT pg_sleep(0.1)' "$@" >/dev/null 2>>"$folder/failed" && echo >>"$folder/done"; }
    folder=$1; while [ ! -e "$1/stop" ]; do (log_in "$(cat "$0/url")"); sleep 0.3; done &
    while [ ! -e "$1/stop" ]; do
        (cd "$0/.set" && PGPASSWORD=$(cat db_password) log_in -h 127.0.0.1 -p $2 -U "$(cat db_user)" shop); sleep 0.3
    done
    wait"#;

#[test]
#[ignore = "needs root"]
fn template_clients_never_fail_to_log_in_and_keep_their_old_password_while_they_hold_it() {
    let shop = PostgresFixture::open();
    let file = shop.at("rotator.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "format = \"json\"\n").unwrap();
    let _rotator = shop.rotator();
    let Machine { cluster, node } = &shop.machine;
    wait::until_within(MINUTE, "the first credential", || {
        let list = shop.list("{{.Version}} {{.Problem}}");
        if list.starts_with('1') { Ok(()) } else { Err(list) }
    });
    let field = |key| format!("{{{{ secret `db` | field `{key}` | url }}}}");
    let [user, password, host, port] = ["user", "password", "host", "port"].map(field);
    crate::values::templates::write(
        cluster,
        "url",
        &format!("postgresql://{user}:{password}@{host}:{port}/shop"),
    );
    shop.machine.service("web", &["url", "source=db,field=user", "source=db,field=password"]);
    let mut command =
        node.command(["run", "--service", "web", "--", "bash", "-c", TEMPLATE_CLIENTS]);
    command.arg(node.mount()).arg(&shop.dir).arg(shop.address.port().to_string());
    let clients = Daemon::start(node.test_env(), "clients", command);
    for _ in 0..2 {
        assert!(cluster.ok(["secret", "rotate", "db"]).contains("revoked after"));
    }

    shop.machine.service("slow", &["url"]);
    let slow = shop.machine.task("slow");
    slow.text(shop.machine.secret_path("url")).unwrap();
    cluster.ok(["secret", "rotate", "--wait=false", "db"]);
    wait::until_within(MINUTE, "the holder to be named", || match shop.list("{{.Problem}}") {
        problem if problem.contains("1 program still has it") => Ok(()),
        problem => Err(problem),
    });
    let operator = shop.at("rotator.operator");
    let checked = node.keyhole(["rotator", "check", "--file", &file, "--operator", &operator]);
    assert!(checked.code == 0 && checked.stdout.contains("login test skipped"), "{checked:?}");
    assert!(shop.close(clients) > 10);
    let pinned = cluster.refused([
        "service",
        "create",
        "--any-node",
        "old",
        "--secret",
        "source=url,version=1",
    ]);
    assert!(pinned.contains("was revoked at its source"), "{pinned}");
}

/// A rotator that died has to leave no trace. The pauses let it die at other steps each time.
#[test]
#[ignore = "needs root"]
fn crashing_and_concurrent_rotators_are_safe() {
    let shop = PostgresFixture::open();
    let mut first = shop.rotator();
    let second = shop.rotator();
    let clients = shop.clients(5);
    let asked = || {
        let asked = shop.machine.cluster.keyhole(["secret", "rotate", "--wait=false", "db"]);
        assert_eq!(asked.code, 0, "{}", asked.stderr);
    };
    for _ in 0..2 {
        asked();
        wait::until_within(MINUTE, "a run to end", || match shop.list("{{.Next}}") {
            next if next == "on request\n" => Ok(()),
            next => Err(next + &shop.list("{{.Problem}}")),
        });
    }
    drop(second);
    for step in 0..8 {
        asked();
        std::thread::sleep(Duration::from_millis(300 * step + 900));
        first.kill();
        first = shop.rotator();
    }
    wait::until_within(MINUTE, "one credential to be left", || {
        match shop.list("{{.Next}} {{.Old}}") {
            left if left == "on request \n" => Ok(()),
            left => Err(left + &shop.list("{{.Problem}}")),
        }
    });
    assert!(shop.close(clients) > 20);
}

/// The files of the secrets have to work again after each of these events. `api` is rotated
/// continuously by its interval, and `db` only on request.
#[test]
#[ignore = "needs root"]
fn a_leak_a_removal_and_a_restored_backup_leave_working_passwords() {
    let mut shop = PostgresFixture::open();
    let admin = shop.dir.join("admin.conf");
    let roles = ROLES.replace("CREATE ROLE shop;", "").replace("shop_", "api_");
    shop.query(&admin, "admin", &roles).unwrap();
    let file = shop.dir.join("rotator.toml");
    let settings = fs::read_to_string(&file).unwrap();
    let other = settings.replace("[db]", "[api]").replace("shop_", "api_") + "every = \"4s\"\n";
    fs::write(&file, settings + &other).unwrap();
    fs::remove_file(shop.dir.join("rotator.operator")).unwrap();
    shop.machine.cluster.ok(["operator", "rm", "rotator"]);
    let operator = shop.at("rotator.operator");
    let create = ["operator", "create", "rotator", "--role", "rotator", "--secrets", "db"];
    let also = ["--secrets", "api", "--out", &operator];
    shop.machine.cluster.ok(create.into_iter().chain(also));
    let _rotator = shop.rotator();
    let version = |shop: &PostgresFixture, name: &str| -> u64 {
        let format = ["secret", "ls", "-f", &format!("name={name}"), "--format", "{{.Version}}"];
        shop.machine.cluster.ok(format).trim().parse().unwrap_or(0)
    };
    wait::until_within(MINUTE, "the interval to pass twice", || match version(&shop, "api") {
        3.. => Ok(()),
        early => Err(format!("version {early}: {}", shop.list("{{.Problem}}"))),
    });
    shop.machine.service("web", &["db", "api"]);
    let works = |shop: &PostgresFixture, name: &str| {
        let file = shop.dir.join("now.conf");
        let read = ["run", "--service", "web", "--", "cat", &shop.machine.secret_path(name)];
        let output = shop.machine.node.keyhole(read);
        fs::write(&file, output.stdout).unwrap();
        shop.query(&file, name, "SELECT session_user").map_err(|reason| reason + &output.stderr)
    };
    let both = |shop: &PostgresFixture| {
        for name in ["db", "api"] {
            wait::until_within(MINUTE, name, || works(shop, name));
        }
    };
    both(&shop);
    let phrase = shop.at("phrase");
    let backup = shop.at("backup.age");
    fs::write(&phrase, "correct horse battery staple").unwrap();
    shop.machine.cluster.ok(["cluster", "backup", "--passphrase-file", &phrase, &backup]);

    for file in ["-", "./password", "password.txt"] {
        let refused = shop.machine.cluster.keyhole(["secret", "rotate", "--now", "db", file]);
        assert_eq!(refused.code, 1, "{}", refused.stderr);
        assert!(refused.stderr.contains("--now takes no file"), "{}", refused.stderr);
    }

    let leaked = works(&shop, "db").unwrap();
    let told = shop.machine.cluster.ok(["secret", "rotate", "--now", "--no-fallback", "db", "api"]);
    assert!(shop.machine.cluster.ok(["audit", "changes", "--secret", "api"]).contains("fallback"));
    assert!(told.contains("db: version 2 (") && told.contains("api: version "), "{told}");
    assert_ne!(works(&shop, "db").unwrap(), leaked);
    both(&shop);

    shop.machine.cluster.ok(["service", "rm", "--force", "web"]);
    shop.machine.cluster.ok(["secret", "rm", "db"]);
    wait::until("the rotator to make it again", || match version(&shop, "db") {
        0 => Err(shop.list("{{.Problem}}")),
        _ => Ok(()),
    });
    shop.machine.service("web", &["db", "api"]);
    both(&shop);

    // The backup is older than these passwords.
    let cluster = &mut shop.machine.cluster;
    cluster.stop(Signal::KILL);
    fs::remove_dir_all(cluster.data()).unwrap();
    let data = cluster.data().display().to_string();
    let args = ["--data-dir", &data, "--passphrase-file", &phrase, "--from", &backup];
    cluster.ok(["cluster", "restore"].into_iter().chain(args));
    cluster.resume();
    both(&shop);
}

#[test]
#[ignore = "needs root"]
fn an_open_session_keeps_no_password_alive_but_a_copy_does() {
    let shop = PostgresFixture::open();
    let _rotator = shop.rotator();
    let cluster = &shop.machine.cluster;
    shop.machine.wait_until("the first credential", || shop.list("{{.Version}}") == "1\n");
    shop.machine.service("pool", &["source=db,reads=each-use"]);
    shop.machine.service("installed", &["db"]);
    let copy = shop.read("installed");
    let _pool = shop.session("pool");
    let sessions =
        || shop.as_admin("SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop_a'");
    shop.machine.wait_until("the session", || sessions() == "1");

    cluster.ok(["secret", "rotate", "--wait=false", "db"]);
    wait::until_within(MINUTE, "the copy to be named", || match shop.list("{{.Problem}}") {
        problem if problem.contains("service installed has read it and no other version since") => {
            Ok(())
        }
        other => Err(other),
    });
    shop.query(&copy, "db", "SELECT 1").unwrap();
    let _session = shop.session("installed");
    // The idle pool has given no proof of its own.
    wait::until_within(MINUTE, "the wait for the pool", || {
        let status = cluster.keyhole(["status", "--format", "json"]).stdout;
        status.contains("not every service is known to log in").ok_or(status)
    });
    let files = ["--file", &shop.at("rotator.toml"), "--operator", &shop.at("rotator.operator")];
    shop.machine.node.ok(["rotator", "check", "--confirm", "db"].into_iter().chain(files));
    // Trying the old password would be a login, and keep it alive.
    wait::until_within(MINUTE, "the end of the old password", || {
        let has_ended =
            shop.as_admin("SELECT rolcanlogin FROM pg_roles WHERE rolname = 'shop_a'") == "f";
        has_ended.ok_or_else(|| shop.list("{{.Problem}}"))
    });
    assert_eq!(sessions(), "1");
}

#[test]
#[ignore = "needs root"]
fn the_old_password_stays_until_somebody_logs_in_with_the_new_one() {
    let shop = PostgresFixture::open();
    let file = shop.dir.join("rotator.toml");
    // The rotator's own logins at each comparison must not count.
    fs::write(&file, fs::read_to_string(&file).unwrap() + "compare = \"1s\"\n").unwrap();
    let rotator = shop.rotator();
    let Machine { cluster, node } = &shop.machine;
    shop.machine.wait_until("the first credential", || shop.list("{{.Version}}") == "1\n");
    shop.machine.service("pool", &["source=db,reads=each-use"]);
    let _pool = shop.session("pool");
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop_a'";
    shop.machine.wait_until("the session", || shop.as_admin(sessions) == "1");
    shop.machine.service("broken", &["db"]);
    shop.read("broken");
    let mut command = node.command(["run", "--service", "broken", "--", "sh", "-c"]);
    command.args([r#"while sleep 0.2; do : <"$0"; done"#, &shop.machine.secret_path("db")]);
    let _broken = Daemon::start(node.test_env(), "broken", command);

    let rotate = |code: i32, text: &str, old_role: &str, advice: &str| {
        let output = cluster.keyhole(["secret", "rotate", "db"]);
        assert!(output.code == code && output.stderr.contains(text), "{output:?}");
        assert_eq!(shop.list("{{.Old}}").trim(), old_role);
        let status = cluster.keyhole(["status", "--format", "json"]).stdout;
        assert!(status.contains(advice), "{status}");
    };
    rotate(0, "no login with it was seen", "shop_a", "no_login");
    rotate(1, "waits for a login with version 2", "shop_a", "a copy of its first login");

    drop(rotator);
    let files = ["--file", &shop.at("rotator.toml"), "--operator", &shop.at("rotator.operator")];
    node.ok(["rotator", "check", "--confirm", "db"].into_iter().chain(files));
    let rotator = shop.rotator();
    // This rotation needs shop_a, whose session from its first turn proves nothing.
    rotate(0, "no login with it was seen", "shop_b", "--to 2 db");
    // The next rotator finds the pool idle.
    drop(rotator);
    let _working = shop.session("pool");
    shop.machine.wait_until("the new session", || shop.as_admin(sessions) == "2");
    let _rotator = shop.rotator();
    wait::until_within(2 * MINUTE, "the revocation", || match shop.list("{{.Old}}") {
        old if old == "\n" => Ok(()),
        old => Err(old),
    });
    assert!(!cluster.keyhole(["status"]).stdout.contains("NO LOGIN"));
}

#[test]
#[ignore = "needs root"]
fn a_forced_value_does_not_cost_the_only_password_that_works() {
    let shop = PostgresFixture::open();
    let cluster = &shop.machine.cluster;
    let _rotator = shop.rotator();
    shop.machine.wait_until("the first credential", || shop.list("{{.Version}}") == "1\n");
    shop.machine.service("web", &["source=db,reads=each-use"]);
    let first = shop.read("web");
    assert!(cluster.refused_with(["secret", "rotate", "db", "-"], b"own").contains("--force"));
    cluster.ok_with(["secret", "rotate", "--force", "db", "-"], b"own");

    shop.machine.wait_until("the problem", || {
        cluster.keyhole(["status", "--format=json"]).stdout.contains("written by hand")
    });
    shop.query(&first, "db", "SELECT 1").unwrap();
    cluster.ok(["secret", "rotate", "--now", "db"]);
    shop.query(&first, "db", "SELECT 1").unwrap_err();
    shop.query(&shop.read("web"), "db", "SELECT 1").unwrap();
}

#[test]
#[ignore = "needs root"]
fn now_revokes_what_it_can_and_fails_for_a_server_that_it_cannot_reach() {
    let shop = PostgresFixture::open();
    let file = shop.dir.join("rotator.toml");
    let down = free_address();
    fs::write(&file, fs::read_to_string(&file).unwrap() + &format!("replicas = [\"{down}\"]\n"))
        .unwrap();
    let _rotator = shop.rotator();
    shop.machine.wait_until("the first credential", || shop.list("{{.Version}}") == "1\n");
    shop.machine.service("web", &["source=db,reads=each-use"]);
    let first = shop.read("web");

    let output = shop.machine.cluster.keyhole(["secret", "rotate", "--now", "db"]);
    assert_eq!(output.code, 1, "{output:?}");
    let said = output.stderr;
    assert!(
        said.contains(&format!("may still accept the password: PostgreSQL at {down}")),
        "{said}"
    );
    shop.query(&first, "db", "SELECT 1").unwrap_err();
    shop.query(&shop.read("web"), "db", "SELECT 1").unwrap();
}

/// A manager that has started from a snapshot of the original's data.
fn boot_copy(original: &mut Cluster) -> Cluster {
    let mut copy = Cluster::start();
    copy.stop(Signal::TERM);
    original.stop(Signal::TERM);
    fs::remove_dir_all(copy.data()).unwrap();
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([original.data(), copy.data()])
            .status()
            .unwrap()
            .success()
    );
    // A copy that finds its original at the stored address refuses to start.
    copy.resume();
    original.resume();
    copy
}

#[test]
#[ignore = "needs root"]
fn a_booted_copy_changes_nothing_while_the_rotator_of_its_original_lives() {
    let mut shop = PostgresFixture::open();
    let file = shop.at("rotator.toml");
    // This address leads to the same server, and does not count as local.
    let settings = fs::read_to_string(&file).unwrap().replace("127.0.0.1", "0.0.0.0");
    let settings = settings.replace(&shop.machine.secret_path("pg-admin"), &shop.at("admin.conf"));
    fs::write(&file, settings + "sslmode = \"disable\"\ncompare = \"1s\"\n").unwrap();
    let start = |cluster: &Cluster| {
        Daemon::start(
            cluster.test_env(),
            "rotator",
            cluster.command(["rotator", "run", "--file", &file]),
        )
    };
    let wait_for = |cluster: &Cluster, text: &str| {
        wait::until_within(MINUTE, text, || {
            let list = cluster.ok([
                "rotator",
                "ls",
                "--file",
                &file,
                "--format",
                "version {{.Version}}: {{.Problem}}",
            ]);
            if list.contains(text) { Ok(()) } else { Err(list) }
        });
    };
    let oldest = start(&shop.machine.cluster);
    wait_for(&shop.machine.cluster, "version 1:");
    let before = boot_copy(&mut shop.machine.cluster);
    shop.machine.cluster.ok(["secret", "rotate", "db"]);
    let after = boot_copy(&mut shop.machine.cluster);

    let roles = shop.as_admin(DUMP_ROLES);
    for copy in [&before, &after] {
        let _rotator = start(copy);
        copy.ok(["secret", "rotate", "--wait=false", "db"]);
        wait_for(copy, "cannot create a credential: the rotator of another copy");
        let check = copy.keyhole(["rotator", "check", "--file", &file]);
        assert!(check.code == 1 && check.stderr.contains("another copy"), "{check:?}");
        assert_eq!(shop.as_admin(DUMP_ROLES), roles);
    }

    // The older rotator of the same cluster holds nobody up, even if the manager has just forgotten it.
    shop.machine.cluster.stop(Signal::TERM);
    shop.machine.cluster.resume();
    shop.machine.cluster.ok(["rotator", "check", "--file", &file]);
    drop(oldest);
    let _survivor = start(&before);
    wait_for(&before, "version 2:");
}

#[test]
#[ignore = "needs root"]
fn a_rolled_back_database_is_repaired() {
    let shop = PostgresFixture::open();
    let file = shop.dir.join("rotator.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "compare = \"1s\"\n").unwrap();
    let _rotator = shop.rotator();
    shop.machine.wait_until("the first credential", || shop.list("{{.Version}}") == "1\n");
    shop.machine.service("web", &["source=db,reads=each-use"]);
    let first = shop.read("web");
    let dump = shop.as_admin(DUMP_ROLES);
    shop.machine.cluster.ok(["secret", "rotate", "db"]);
    shop.query(&first, "db", "SELECT 1").unwrap_err();
    shop.as_admin(&dump);
    wait::until_within(MINUTE, "a version that works", || {
        shop.query(&shop.read("web"), "db", "SELECT 1")
    });
    assert_eq!(shop.list("{{.Version}}"), "3\n");
    // If the restore falls into a comparison, only the next one sees the revived password.
    wait::until_within(MINUTE, "the revocation", || match shop.query(&first, "db", "SELECT 1") {
        Err(refusal) if refusal.contains("authentication failed") => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Version 1 is pinned, so its role stays in use, and the other role has lost the password of version 2.
#[test]
#[ignore = "needs root"]
fn the_role_of_a_refused_version_is_reused_once_nobody_logs_in_with_it() {
    let shop = PostgresFixture::open();
    let file = shop.dir.join("rotator.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "compare = \"1s\"\n").unwrap();
    let _rotator = shop.rotator();
    let wait_for = |text: &str| {
        wait::until_within(MINUTE, text, || {
            match shop.list("version {{.Version}}: {{.Problem}}") {
                list if list.contains(text) => Ok(()),
                list => Err(list),
            }
        });
    };
    wait_for("version 1:");
    shop.machine.service("old", &["source=db,version=1"]);
    shop.machine.service("web", &["source=db,reads=each-use"]);
    let rotate = || shop.machine.cluster.ok(["secret", "rotate", "--wait=false", "db"]);
    rotate();
    wait_for("version 2:");

    // Somebody sets a password by hand, and uses it.
    shop.as_admin("ALTER ROLE shop_b PASSWORD 'theirs'");
    let theirs = shop.service("theirs", "shop_b", "theirs");
    let mut command = Command::new("sh");
    command.args(["-c", "while psql -qc 'SELECT pg_sleep(0.2)' >/dev/null; do :; done"]);
    command.env("PGSERVICEFILE", &theirs).env("PGSERVICE", "theirs");
    let client = Daemon::start(shop.machine.node.test_env(), "theirs", command);
    rotate();
    wait_for("still logs in with it");
    shop.query(&theirs, "theirs", "SELECT 1").unwrap();
    drop(client);
    wait_for("version 3:");

    // The database returns to an earlier state, as its snapshot's rotator would leave it.
    let dump = shop.as_admin(DUMP_ROLES);
    shop.as_admin("ALTER ROLE shop_b NOLOGIN");
    wait_for("version 4:");
    shop.as_admin(&dump);
    wait_for("version 5:");
    for service in ["old", "web"] {
        shop.query(&shop.read(service), "db", "SELECT 1").unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn foreign_roles_and_secrets_require_adopt() {
    let shop = PostgresFixture::open();
    shop.as_admin("ALTER ROLE shop_a LOGIN PASSWORD 'theirs'");
    let theirs = shop.service("theirs", "shop_a", "theirs");
    let files = ["--file", &shop.at("rotator.toml"), "--operator", &shop.at("rotator.operator")];
    let check = |more: &[&str]| {
        let output = shop.machine.node.keyhole([&["rotator", "check"], &files[..], more].concat());
        shop.query(&theirs, "theirs", "SELECT 1").unwrap();
        (output.code, output.stdout + &output.stderr)
    };
    let (code, told) = check(&[]);
    assert!(code != 0 && told.contains("the role shop_a can log in"), "{told}");

    shop.as_admin("CREATE ROLE shop_c");
    let settings = fs::read_to_string(files[1]).unwrap();
    fs::write(files[1], settings.replace("shop_a", "shop_c")).unwrap();
    shop.machine.secret("db", "by hand");
    let (code, told) = check(&[]);
    assert!(code != 0 && told.contains("--adopt"), "{told}");

    fs::write(files[1], settings).unwrap();
    let (code, told) = check(&["--adopt", "db"]);
    assert!(code == 0 && told.contains("db: ok, tried with shop_b"), "{told}");
}

#[test]
#[ignore = "needs root"]
fn status_shows_the_login_of_the_old_role_until_it_is_revoked() {
    let shop = PostgresFixture::open();
    shop.as_admin("ALTER ROLE shop LOGIN PASSWORD 'old' CONNECTION LIMIT 7");
    let file = shop.at("rotator.toml");
    fs::remove_file(&file).unwrap();
    let files = ["--file", &file, "--operator", &shop.at("rotator.operator")];
    let server = format!("127.0.0.1:{}", shop.address.port());
    let add = |more: &[&str]| {
        let words = ["rotator", "add", "db", "--source", "postgres", "--host", &server];
        let host = ["-H", &format!("unix://{}", shop.machine.cluster.socket().display())];
        shop.machine.node.keyhole([&words, &host[..], &files[..], more].concat())
    };
    for (wrong, wanted) in [
        (["--like=sh'op", "--sslmode=require"], "invalid --like"),
        (["--like=shop", "--sslrootcert=ca.pem"], "--sslrootcert must be an absolute path"),
    ] {
        let output = add(&wrong);
        assert!(output.code != 0 && output.stderr.contains(wanted), "{}", output.stderr);
    }
    // `--adopt` keeps the login.
    let output = add(&["--like=shop", "--adopt"]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    shop.as_admin(&output.stdout);
    assert_eq!(shop.as_admin("SELECT rolconnlimit FROM pg_roles WHERE rolname = 'shop_b'"), "7");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "compare = \"1s\"\nwatch = 1\n").unwrap();

    let _rotator = shop.rotator();
    let is_named = || {
        let status = shop.machine.cluster.keyhole(["status", "--format", "json"]).stdout;
        status.contains("the old role shop can log in").ok_or(status)
    };
    wait::until("the reminder", is_named);
    let again = add(&["--like=shop"]);
    assert!(again.code == 0 && again.stdout.contains("CREATE ROLE"), "{again:?}");
    // Nobody has run that SQL, and the rotator still logs in.
    let output = shop.machine.cluster.keyhole(["secret", "rotate", "--now", "db"]);
    assert!(output.code == 0 && output.stderr.contains("the old role shop"), "{}", output.stderr);
    wait::until("the reminder after a rotation", is_named);
    shop.as_admin("ALTER ROLE shop NOLOGIN");
    shop.machine.wait_until("the end of the reminder", || shop.list("{{.Problem}}") == "\n");
}

/// A custom source, which keeps its passwords in files.
const SOURCE: &str = r#"#!/bin/sh
ask=$(cat); cd /tmp/test
case $1 in
    make) echo new > made; printf '{"id": "one", "value": "%s"}' "$(cat /run/secrets/pw)" ;;
    test) case $ask in *'"value":"admin"'*) echo '{}' ;; *) exit 1 ;; esac ;;
    used) echo '{"by": []}' ;;
    end) echo '{}' ;;
esac
"#;

#[test]
#[ignore = "needs root"]
fn the_unit_runs_a_custom_source_with_a_secret() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[]);
    systemd.start_manager("admin");
    fs::write(systemd.dir().join("mine"), SOURCE).unwrap();
    systemd
        .ok("mkdir -p /etc/keyhole/sources && install -m 755 /tmp/test/mine /etc/keyhole/sources");
    systemd.ok("printf '[db]\nsource = \"mine\"\n' > /etc/keyhole/rotator.toml");
    systemd.ok("keyhole service create rotator --any-node --secret pw");
    systemd.ok("keyhole operator create rotator --role rotator --secrets db --out /etc/keyhole/rotator.operator");
    systemd.ok("systemctl enable --now keyhole-rotator");
    // `secret inspect db` would also find a secret whose id begins with these letters.
    systemd.wait_until("the secret", "keyhole secret ls --format '{{.Name}}' | grep -x db");
    assert_eq!(systemd.ok("keyhole rotator ls --format '{{.Credential}}'"), "one\n");
}
