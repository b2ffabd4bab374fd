//! Runs SQL as the administrator in a database's container, by the conventions of the official images.
//!
//! Invariant: the administrator's password never leaves the container.

use std::net::SocketAddr;
use std::process::{Output, Stdio};
use std::time::Duration;

use keyhole_domain::Diagnosis;
use keyhole_rotator::sources::setup::Dialect;
use keyhole_terminal::failure::Failure;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::Database;
use crate::http::text;
use crate::session::DockerSession;
use crate::{launcher, program};

/// How long the server may take to start. The first start may load a large dump.
const START_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const NOTICE_DELAY: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// `first DEFAULT NAME…` prints the first of these variables that is set, by itself or as `NAME_FILE`.
const FUNCTIONS: &str = r#"set -e
first() {
    default=$1; shift
    for name; do
        eval "file=\${${name}_FILE-} text=\${$name-}"
        [ -z "$file" ] || { cat "$file"; return; }
        [ -z "$text" ] || { printf %s "$text"; return; }
    done
    printf %s "$default"
}"#;
const POSTGRES: &str = r#"user=$(first postgres POSTGRES_USER); dbname=$(first "$user" POSTGRES_DB); port=${PGPORT:-5432}
client() { PGPASSWORD=$(first '' POSTGRES_PASSWORD) psql -Xqw -v ON_ERROR_STOP=1 -U "$user" -d "$dbname"; }"#;
const MYSQL: &str = r#"dbname=$(first '' MARIADB_DATABASE MYSQL_DATABASE); user=$(first "$dbname" MARIADB_USER MYSQL_USER)
port=${MYSQL_TCP_PORT:-3306}
client() { MYSQL_PWD=$(first '' MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD) "$(command -v mariadb || echo mysql)" -h localhost -u root; }"#;

/// The settings in the container's environment.
pub(super) struct ServerSettings {
    pub(super) user: String,
    pub(super) dbname: String,
    pub(super) port: u16,
}

pub(super) struct DatabaseContainer<'a> {
    pub(super) session: &'a DockerSession,
    pub(super) database: &'a Database,
    pub(super) id: &'a str,
}

impl DatabaseContainer<'_> {
    pub(super) async fn server_settings(&self) -> Result<ServerSettings, Failure> {
        let service = &self.database.service;
        let output = self
            .run(r#"printf '%s\n' "$user" "$dbname" "$port" "$(first '' POSTGRES_DB)""#, "")
            .await?;
        match String::from_utf8_lossy(&output.stdout).lines().collect::<Vec<_>>()[..] {
            [_, "", _, _] => Err(Failure::new(format!(
                "service {service} does not specify a database: set MARIADB_DATABASE"
            ))),
            [user, dbname, port, chosen] => {
                if dbname == "postgres" && chosen.is_empty() {
                    self.session.warn(&format!(
                        "secret {} names the default database postgres: set POSTGRES_DB in \
                         service {service} to the application's database",
                        self.database.secret
                    ));
                }
                let port = port.parse().map_err(|_| {
                    Failure::new(format!("the port of service {service} is not a number"))
                })?;
                Ok(ServerSettings { user: user.to_owned(), dbname: dbname.to_owned(), port })
            }
            _ => {
                self.inspect_running().await?;
                Err(Failure::new(format!(
                    "cannot read the variables of service {service}: {}",
                    error_line(&output)
                )))
            }
        }
    }

    /// Waits until the administrator can log in. The temporary server of the first start does not listen on the network.
    pub(super) async fn wait_for_server(&self, address: SocketAddr) -> Result<(), Failure> {
        let service = &self.database.service;
        let started = Instant::now();
        while started.elapsed() < START_TIMEOUT {
            self.inspect_running().await?;
            let is_listening =
                matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)));
            if is_listening {
                let login = self.run("client", "").await?;
                if login.status.success() {
                    return Ok(());
                }
                if Diagnosis::from_output(&login.stderr) != Some(Diagnosis::STARTING) {
                    return Err(self.login_failure(&login));
                }
            }
            if started.elapsed() > NOTICE_DELAY {
                self.session.warn(&format!(
                    "still waiting for service {service} to accept connections at {address}"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Failure::new(format!(
            "service {service} is unreachable at {address}: check its logs and the firewall; for \
             another port, set PGPORT or MYSQL_TCP_PORT"
        )))
    }

    /// Whether it is a PostgreSQL without TLS. Go's lib/pq requires TLS unless the URL says otherwise.
    pub(super) async fn is_without_tls(&self) -> Result<bool, Failure> {
        if self.database.dialect != Dialect::Postgres {
            return Ok(false);
        }
        Ok(self.run("client", "\\pset tuples_only on\nSHOW ssl;").await?.stdout.trim_ascii()
            == b"off")
    }

    pub(super) async fn run_sql(&self, sql: &str) -> Result<(), Failure> {
        let output = self.run("client", sql).await?;
        if output.status.success() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "cannot create the roles in service {} ({}). If the secret or the project had another name before, see \
             'Rename a secret or project' in docs/apps/compose.md",
            self.database.service,
            error_line(&output)
        )))
    }

    fn login_failure(&self, output: &Output) -> Failure {
        let service = &self.database.service;
        let variables = match self.database.dialect {
            Dialect::Postgres => "POSTGRES_USER, POSTGRES_DB and POSTGRES_PASSWORD",
            Dialect::Mysql => "MARIADB_ROOT_PASSWORD",
        };
        Failure::new(format!(
            "the administrator cannot log in to service {service}, so no role was changed ({}). \
             An existing volume keeps the credentials from its first start: set {variables} to \
             match them ('keyhole secret rollback' undoes a rotation), run 'docker compose stop \
             {service}', and repeat this command",
            error_line(output)
        ))
    }

    async fn inspect_running(&self) -> Result<Value, Failure> {
        let service = &self.database.service;
        let container = self.session.engine.get(&format!("/containers/{}/json", self.id)).await?;
        let running = container.filter(|container| container["State"]["Status"] == "running");
        running.ok_or_else(|| {
            Failure::new(format!(
                "service {service} has exited: see 'docker compose logs {service}'"
            ))
        })
    }

    async fn run(&self, script: &str, input: &str) -> Result<Output, Failure> {
        let mut command = program::docker();
        command.args(self.session.engine.options()).env_remove("DOCKER_CONTEXT").arg("exec");
        // Docker can lose the end of an empty input, and the SQL client would wait for it for ever.
        if !input.is_empty() {
            command.arg("--interactive");
        }
        command.arg(self.id);
        if let Some(launcher) = launcher::prefix(&self.inspect_running().await?) {
            command.args(launcher.iter().map(text)).arg("--");
        }
        let conventions = if self.database.dialect == Dialect::Postgres { POSTGRES } else { MYSQL };
        command.args(["sh", "-c", &[FUNCTIONS, conventions, script].join("\n")]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| program::spawn_error(&error))?;
        if let Some(mut stdin) = child.stdin.take() {
            let _exited_early = stdin.write_all(input.as_bytes()).await;
        }
        child.wait_with_output().await.map_err(Failure::new)
    }
}

/// Picks out the error, because SQL clients also print notices and the failed statement.
fn error_line(output: &Output) -> String {
    let errors = String::from_utf8_lossy(if output.stderr.is_empty() {
        &output.stdout
    } else {
        &output.stderr
    });
    let cause =
        errors.lines().find_map(|line| Some(&line[line.find("ERROR").or(line.find("FATAL"))?..]));
    cause.or(errors.lines().next()).unwrap_or("no message").to_owned()
}
