//! Real servers for the tests: PostgreSQL, MariaDB and Redis, each on an address of its own.
//!
//! `KEYHOLE_POSTGRES=FOLDER` tests the PostgreSQL whose programs are in this directory.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use keyhole_rotator::contract::Settings;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;

/// The password of the administrator, and of the user for other passwords.
const ADMIN_PASSWORD: &str = "admin-hunter2";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Postgres,
    Mysql,
    Redis,
}

pub(crate) const KINDS: [Kind; 3] = [Kind::Postgres, Kind::Mysql, Kind::Redis];

impl Kind {
    pub(crate) fn source(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
            Self::Redis => "redis",
        }
    }

    fn user(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
            Self::Redis => "redis",
        }
    }

    /// The file with the administrator's login.
    pub(crate) fn admin(self, password: &str) -> String {
        match self {
            Self::Postgres => format!("[admin]\nuser=keyhole\npassword={password}\n"),
            Self::Mysql => format!("[client]\nuser=keyhole\npassword={password}\n"),
            Self::Redis => format!("user=keyhole\npassword={password}\n"),
        }
    }
}

/// A server that runs until this is dropped.
pub(crate) struct Server {
    pub(crate) kind: Kind,
    pub(crate) host: String,
    pub(crate) dir: TempDir,
    programs: PathBuf,
    child: Child,
    log: Arc<Mutex<String>>,
}

/// No other process gets this address, so ports cannot collide.
fn address() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let pid = std::process::id();
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("127.{}.{}.{}", 1 + (pid >> 16) % 64 + 64 * (number % 3), (pid >> 8) % 256, pid % 256)
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        text(&output.stdout) + &text(&output.stderr)
    );
    text(&output.stdout)
}

/// A command of the server's own user, because PostgreSQL refuses to run as root.
fn as_user(kind: Kind, program: &Path) -> Command {
    let user = kind.user();
    let mut command = Command::new("setpriv");
    command.args(["--reuid", user, "--regid", user, "--clear-groups"]).arg(program);
    command.current_dir("/");
    command
}

fn newest_postgres() -> PathBuf {
    if let Some(dir) = std::env::var_os("KEYHOLE_POSTGRES") {
        return dir.into();
    }
    let versions = fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed");
    let newest = versions.map(|entry| entry.unwrap().path()).max().unwrap();
    newest.join("bin")
}

impl Server {
    /// Starts a server with a least-privilege administrator, `keyhole`.
    pub(crate) fn start(kind: Kind) -> Self {
        Self::start_with(kind, &[])
    }

    pub(crate) fn start_with(kind: Kind, options: &[&str]) -> Self {
        Self::launch(kind, options, "aclfile")
    }

    /// Its `redis.conf` includes the file with the users.
    pub(crate) fn start_redis_without_acl_file() -> Self {
        Self::launch(Kind::Redis, &[], "include")
    }

    fn launch(kind: Kind, options: &[&str], redis_directive: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
        let server_dir = dir.path().join("server");
        fs::create_dir(&server_dir).unwrap();
        let id =
            |option| run(Command::new("id").args([option, kind.user()])).trim().parse().unwrap();
        chown(&server_dir, Some(id("-u")), Some(id("-g"))).unwrap();
        let programs = match kind {
            Kind::Postgres => newest_postgres(),
            Kind::Mysql => "/usr/sbin".into(),
            Kind::Redis => "/usr/bin".into(),
        };
        let host = address();
        let mut command = match kind {
            Kind::Postgres => postgres(&programs, &server_dir, &host),
            Kind::Mysql => mariadb(&server_dir, &host),
            Kind::Redis => redis(&server_dir, &host, redis_directive),
        };
        let mut child = command
            .args(options)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let log = Arc::new(Mutex::new(String::new()));
        let (is_ready, ready) = mpsc::channel();
        let outputs: [Box<dyn std::io::Read + Send>; 2] =
            [Box::new(child.stdout.take().unwrap()), Box::new(child.stderr.take().unwrap())];
        for output in outputs {
            let log = log.clone();
            let is_ready = is_ready.clone();
            std::thread::spawn(move || {
                for line in BufReader::new(output).lines().map_while(Result::ok) {
                    let line = line + "\n";
                    log.lock().unwrap().push_str(&line);
                    let marks = ["ready to accept", "Ready to accept", "ready for connections"];
                    if marks.iter().any(|mark| line.contains(mark)) {
                        let _ = is_ready.send(());
                    }
                }
            });
        }
        drop(is_ready);
        let server = Self { kind, host, dir, programs, child, log };
        let started = ready.recv_timeout(Duration::from_secs(120));
        assert!(started.is_ok(), "{kind:?} did not start: {}", server.log());
        server.set_up();
        server
    }

    /// Creates the administrator, and the roles `a` and `b` that cannot log in yet.
    fn set_up(&self) {
        let script = match self.kind {
            Kind::Postgres => format!(
                "CREATE ROLE keyhole LOGIN CREATEROLE PASSWORD '{ADMIN_PASSWORD}' IN ROLE pg_read_all_stats, pg_signal_backend;
                CREATE ROLE a; CREATE ROLE b; COMMENT ON ROLE a IS 'of the shop';
                GRANT a, b TO keyhole WITH ADMIN OPTION;"
            ),
            Kind::Mysql => format!(
                "CREATE USER keyhole IDENTIFIED BY '{ADMIN_PASSWORD}';
                GRANT CREATE USER, PROCESS, CONNECTION ADMIN ON *.* TO keyhole;
                GRANT SELECT ON mysql.* TO keyhole; GRANT SELECT ON performance_schema.* TO keyhole;
                GRANT ALL ON keyhole.* TO keyhole;
                CREATE USER a, b ACCOUNT LOCK;"
            ),
            // They are in the access list from the start.
            Kind::Redis => return,
        };
        self.as_root(&script);
    }

    /// Runs a script as the server's superuser.
    pub(crate) fn as_root(&self, script: &str) -> String {
        let root = if self.kind == Kind::Postgres { "postgres" } else { "root" };
        self.as_account(root, script).unwrap_or_else(|errors| panic!("{errors}"))
    }

    /// Runs a script through the server's socket. Returns its output, or its errors.
    pub(crate) fn as_account(&self, user: &str, script: &str) -> Result<String, String> {
        let socket = self.dir.path().join("server");
        let mut command = match self.kind {
            Kind::Postgres => {
                let mut command = as_user(self.kind, &self.programs.join("psql"));
                command
                    .args(["-XqAt", "-v", "ON_ERROR_STOP=1", "-d", "postgres", "-U", user, "-h"])
                    .arg(socket);
                command
            }
            Kind::Mysql => {
                let mut command = Command::new("mariadb");
                command.args(["--no-defaults", "-u", user, "-N", "-S"]).arg(socket.join("socket"));
                command
            }
            Kind::Redis => {
                let mut command = Command::new("redis-cli");
                command.args(["-h", &self.host, "-e", "--no-auth-warning", "--user", user, "-a"]);
                command.arg(ADMIN_PASSWORD);
                command
            }
        };
        let output = run_with_input(&mut command, script.as_bytes());
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// All that the server has logged.
    pub(crate) fn log(&self) -> String {
        let queries = fs::read_to_string(self.dir.path().join("server/queries.log"));
        self.log.lock().unwrap().clone() + &queries.unwrap_or_default()
    }

    /// The settings of the secret `db`. The administrator has this password.
    pub(crate) fn settings_with(&self, password: &str) -> Settings {
        let admin = self.dir.path().join(format!("admin-{password}"));
        fs::write(&admin, self.kind.admin(password)).unwrap();
        let settings =
            json!({"name": "db", "host": self.host, "roles": ["a", "b"], "admin": admin});
        let mut settings = settings.as_object().unwrap().clone();
        if self.kind == Kind::Postgres {
            settings.insert("dbname".into(), "postgres".into());
        }
        settings
    }

    pub(crate) fn settings(&self) -> Settings {
        self.settings_with(ADMIN_PASSWORD)
    }

    /// Starts a program that logs in with a value, as an application would.
    fn application(&self, value: &[u8]) -> Command {
        let file = tempfile::NamedTempFile::new_in(self.dir.path()).unwrap();
        fs::write(file.path(), value).unwrap();
        let (_, path) = file.keep().unwrap();
        match self.kind {
            Kind::Postgres => {
                let mut command = Command::new("psql");
                command.args(["-XqAtw", "service=db"]).env("PGSERVICEFILE", path);
                command
            }
            Kind::Mysql => {
                let mut command = Command::new("mariadb");
                let file = format!("--defaults-file={}", path.display());
                command.args([&file, "--batch", "-N", "--unbuffered", "--skip-reconnect"]);
                command
            }
            Kind::Redis => {
                let url = std::str::from_utf8(value).unwrap();
                let mut command = Command::new("redis-cli");
                // It gets the login in its first command.
                command.args(["-u", &url.replace(userinfo(url), "")]);
                command
            }
        }
    }

    /// The commands of an application.
    fn probe(&self, value: &[u8]) -> String {
        match self.kind {
            Kind::Postgres | Kind::Mysql => "SELECT 'works';\n".to_owned(),
            Kind::Redis => {
                let url = std::str::from_utf8(value).unwrap();
                let login = userinfo(url).trim_end_matches('@').replace(':', " ");
                format!("AUTH {login}\nECHO works\n")
            }
        }
    }

    /// Whether an application can log in with this value.
    pub(crate) fn accepts_login(&self, value: &[u8]) -> bool {
        let output = run_with_input(&mut self.application(value), self.probe(value).as_bytes());
        String::from_utf8_lossy(&output.stdout).lines().any(|line| line == "works")
    }

    /// Logs in, and stays logged in.
    pub(crate) fn session(&self, value: &[u8]) -> Session {
        let mut session = match self.kind {
            // redis-cli would open another connection if this one is closed.
            Kind::Redis => {
                let stream = TcpStream::connect((self.host.as_str(), 6379)).unwrap();
                let url = std::str::from_utf8(value).unwrap();
                let login = userinfo(url).trim_end_matches('@').replace(':', " ");
                let mut session = Session {
                    child: None,
                    stdin: Box::new(stream.try_clone().unwrap()),
                    answers: Box::new(BufReader::new(stream)),
                    probe: "GET nothing\r\n",
                    answer: "$-1",
                };
                write!(session.stdin, "AUTH {login}\r\n").unwrap();
                assert_eq!(session.answer(), "+OK");
                session
            }
            Kind::Postgres | Kind::Mysql => {
                let mut command = self.application(value);
                command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
                let mut child = command.spawn().unwrap();
                Session {
                    stdin: Box::new(child.stdin.take().unwrap()),
                    answers: Box::new(BufReader::new(child.stdout.take().unwrap())),
                    child: Some(child),
                    probe: "SELECT 'works';\n",
                    answer: "works",
                }
            }
        };
        assert!(session.works());
        session
    }
}

/// `USER:PASSWORD@` of a URL.
fn userinfo(url: &str) -> &str {
    let start = url.find("://").unwrap() + 3;
    &url[start..=url.find('@').unwrap()]
}

impl Drop for Server {
    fn drop(&mut self) {
        // SIGQUIT makes PostgreSQL stop its child processes immediately.
        let signal = if self.kind == Kind::Postgres { Signal::QUIT } else { Signal::KILL };
        let _ = kill_process(Pid::from_child(&self.child), signal);
        let _ = self.child.wait();
    }
}

/// An application that stays logged in.
pub(crate) struct Session {
    /// `None`: the connection is our own.
    child: Option<Child>,
    stdin: Box<dyn Write>,
    answers: Box<dyn BufRead>,
    probe: &'static str,
    answer: &'static str,
}

impl Session {
    fn answer(&mut self) -> String {
        let mut line = String::new();
        let _ = self.answers.read_line(&mut line);
        line.trim_end().to_owned()
    }

    /// Sends a command with an answer of one line.
    pub(crate) fn ask(&mut self, command: &str) -> String {
        writeln!(self.stdin, "{command}").unwrap();
        self.answer()
    }

    /// Whether the server still answers.
    pub(crate) fn works(&mut self) -> bool {
        let is_sent = self.stdin.write_all(self.probe.as_bytes()).is_ok();
        is_sent && self.answer() == self.answer
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn run_with_input(command: &mut Command, input: &[u8]) -> Output {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    // A client that cannot log in does not read it.
    let _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

fn postgres(programs: &Path, server_dir: &Path, host: &str) -> Command {
    let data = server_dir.join("data");
    let mut initdb = as_user(Kind::Postgres, &programs.join("initdb"));
    initdb.args(["--auth-host=scram-sha-256", "--auth-local=trust", "--no-sync", "-D"]).arg(&data);
    run(&mut initdb);
    let mut command = as_user(Kind::Postgres, &programs.join("postgres"));
    command.arg("-D").arg(&data).arg("-k").arg(server_dir).args(["-h", host]);
    command.args(["-c", "fsync=off", "-c", "log_statement=all"]);
    command
}

fn mariadb(server_dir: &Path, host: &str) -> Command {
    let data = format!("--datadir={}", server_dir.join("data").display());
    let mut install = as_user(Kind::Mysql, "/usr/bin/mariadb-install-db".as_ref());
    install.args(["--no-defaults", "--auth-root-authentication-method=normal", "--skip-test-db"]);
    // A server that starts removes all temporary tables in this directory, also those of other servers.
    let temporary = format!("--tmpdir={}", server_dir.display());
    run(install.args([&data, &temporary]));
    let mut command = as_user(Kind::Mysql, "/usr/sbin/mariadbd".as_ref());
    command.args(["--no-defaults", &data, &temporary, &format!("--bind-address={host}")]);
    command.arg(format!("--socket={}", server_dir.join("socket").display()));
    command.arg(format!("--general-log-file={}", server_dir.join("queries.log").display()));
    command.args([
        "--general-log=1",
        "--performance-schema=1",
        "--innodb-flush-log-at-trx-commit=0",
    ]);
    command
}

/// `directive` is how `redis.conf` names the file with the users.
fn redis(server_dir: &Path, host: &str, directive: &str) -> Command {
    let list = server_dir.join("users.acl");
    let rights = "+acl +client +ping +config|get";
    let users = format!(
        "user default off\nuser root on >{ADMIN_PASSWORD} ~* &* +@all\nuser keyhole on >{ADMIN_PASSWORD} {rights}\n\
         user a off ~* +echo +get +client\nuser b off ~* +echo +get\n"
    );
    fs::write(&list, users).unwrap();
    let configuration = server_dir.join("redis.conf");
    fs::write(&configuration, format!("{directive} {}\n", list.display())).unwrap();
    // Redis replaces these files, and may not write to those of somebody else.
    let owner = fs::metadata(server_dir).unwrap();
    for file in [&list, &configuration] {
        chown(file, Some(owner.uid()), Some(owner.gid())).unwrap();
    }
    let mut command = as_user(Kind::Redis, "/usr/bin/redis-server".as_ref());
    command.arg(configuration).args(["--bind", host, "--save", "", "--dir"]).arg(server_dir);
    command
}
