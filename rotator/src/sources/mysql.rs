//! MySQL and MariaDB, through `mariadb` or `mysql`.
//!
//! These servers cannot change users in a transaction, so the run number is stored in the table
//! `keyhole.rotation`, and the secret's name in `keyhole.owner`. The connection holds a named lock
//! (`GET_LOCK`) from the comparison to the change, and writes the run number first. An older run
//! can therefore change a user neither after a newer run nor concurrently. In a Galera cluster, the
//! lock is local to one server, so all rotators must use the same server.
//!
//! Invariant: no password reaches a server log. MySQL redacts them. MariaDB logs statements
//! verbatim, so it is sent only a hash, unless it must validate the password itself.

use std::ffi::OsString;
use std::time::Duration;

use keyhole_domain::Diagnosis;
use tokio::time::sleep;
use zeroize::Zeroizing;

use super::admin::{self, AdminFile};
use super::client::{ClientProcess, ClientProgram, MemoryFile};
use super::failure::Failure;
use super::login::{Login, Password};
use super::server::{LoginChange, MarkedSession, OldLogin, Role, Server, ServerInfo, Session};
use super::settings::{Address, Format, SYSTEM_CAS, Settings, SslMode};
use crate::contract::{PRESENCE_TIME, RunNumber};

pub(super) static MYSQL: ClientProgram = ClientProgram {
    names: &["mariadb", "mysql"],
    package: "mariadb-client",
    server: "MySQL",
    end_command: "SELECT 'keyhole-end';",
};

/// If this process stalls during a change, the server closes the connection after 10 s, which
/// releases the lock.
const BEGIN: &str = "SET SESSION wait_timeout = 10;
SELECT GET_LOCK('keyhole rotation', 5);";

/// Keyhole 0.2 knows only the first table, and writes its rows without the names of their columns.
pub(super) const CREATE_TABLES: &str = "CREATE TABLE IF NOT EXISTS keyhole.rotation (
    role VARCHAR(200) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY,
    run VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL);
CREATE TABLE IF NOT EXISTS keyhole.owner (
    role VARCHAR(200) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY,
    secret VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL);";

/// Overrides server defaults that could change how our SQL is parsed, or truncate its results.
const SESSION_SETUP: &str =
    "SET SESSION sql_mode = '', autocommit = 1, wait_timeout = 60, sql_select_limit = 1000000;";

const INFO_QUERY: &str = "SELECT VERSION(), CURRENT_USER(), @@read_only, @@performance_schema, (
    SELECT GROUP_CONCAT(HOST) FROM information_schema.PROCESSLIST WHERE COMMAND LIKE 'Binlog Dump%');";

/// Whether MariaDB's password policy rejects hashes, and whether all statements are logged.
const PASSWORD_POLICY_QUERY: &str = "SELECT @@strict_password_validation AND COUNT(*) > 0, @@general_log
FROM information_schema.PLUGINS WHERE PLUGIN_TYPE = 'PASSWORD VALIDATION' AND PLUGIN_STATUS = 'ACTIVE';";

/// The password-based authentication plugins.
const PASSWORD_PLUGINS: [&str; 5] =
    ["mysql_native_password", "caching_sha2_password", "sha256_password", "ed25519", "parsec"];

/// A client can send the attribute twice.
const PROGRAM_NAME_QUERY: &str = "(SELECT ATTR_VALUE FROM performance_schema.session_connect_attrs
    WHERE PROCESSLIST_ID = ID AND ATTR_NAME = 'program_name' LIMIT 1)";

pub(super) struct Mysql {
    client: ClientProcess,
    settings: Settings,
    address: Address,
    is_mariadb: bool,
    is_replica: bool,
    /// Whether the administrator may read `performance_schema`, and whether it is enabled.
    can_read_statistics: bool,
    has_statistics: bool,
}

/// A role at one host.
struct Account {
    host: String,
    /// User and host, as SQL.
    name: String,
    plugin: String,
    /// The output of `SHOW CREATE USER`.
    definition: String,
}

impl Account {
    fn is_locked(&self) -> bool {
        self.definition.contains(" ACCOUNT LOCK")
    }
}

/// Starts the client with this configuration file.
async fn start(
    settings: &Settings,
    address: &Address,
    text: &str,
) -> Result<ClientProcess, Failure> {
    let file = MemoryFile::new(text.as_bytes())?;
    let mut defaults = OsString::from("--defaults-file=");
    defaults.push(file.path());
    // A silent reconnect would lose the lock.
    let others = ["--batch", "--skip-column-names", "--unbuffered", "--skip-reconnect"];
    let arguments: Vec<_> = std::iter::once(defaults).chain(others.map(OsString::from)).collect();
    let mut client = ClientProcess::start(&MYSQL, &address.to_string(), &arguments, &[])?;
    // MariaDB's client continues without TLS if the server has none. It has not sent a plaintext
    // password.
    let cipher = client.query("SHOW SESSION STATUS LIKE 'Ssl_cipher';").await?.concat();
    if settings.has_tls() && cipher.trim_end() == "Ssl_cipher" {
        return Err(Failure::new(format!(
            "MySQL at {address} does not offer TLS, but sslmode requires it"
        )));
    }
    Ok(client)
}

/// The server's address, as lines of an option file.
fn address_lines(address: &Address) -> String {
    let port = address.port.map(|port| format!("port={port}\n")).unwrap_or_default();
    if address.is_socket() {
        return format!("socket={}\n", address.host);
    }
    // Otherwise the client would take `localhost` for a socket.
    format!("host={}\n{port}protocol=tcp\n", address.host)
}

/// The settings for TLS, as MySQL calls them in a file and in a URL.
fn tls_options(settings: &Settings) -> Vec<(&'static str, &str)> {
    let mode = settings.sslmode.map(|mode| match mode {
        SslMode::Disable => "DISABLED",
        SslMode::Require => "REQUIRED",
        SslMode::VerifyCa | SslMode::VerifyFull => "VERIFY_IDENTITY",
    });
    let files = [
        ("ssl-ca", &settings.sslrootcert),
        ("ssl-cert", &settings.sslcert),
        ("ssl-key", &settings.sslkey),
    ];
    // Without a CA, the client uses those of the machine.
    let files = files
        .into_iter()
        .filter_map(|(key, path)| Some((key, path.as_deref().filter(|path| *path != SYSTEM_CAS)?)));
    mode.map(|mode| ("ssl-mode", mode)).into_iter().chain(files).collect()
}

/// The TLS options for the group `[client]`. With `loose`, MariaDB's client ignores `ssl-mode`.
fn tls_lines(settings: &Settings) -> String {
    let mut lines = String::new();
    for (key, value) in tls_options(settings) {
        let prefix = if key == "ssl-mode" { "loose-" } else { "" };
        lines += &format!("{prefix}{key}={value}\n");
    }
    if settings.sslmode == Some(SslMode::Disable) {
        // Without TLS, Oracle's client needs the server's key for the default way to log in.
        lines += "loose-get-server-public-key=1\n";
    }
    lines
}

/// The TLS options of MariaDB's client, whose defaults depend on its version. With `ssl=1` and no
/// verification, it uses TLS where the server offers it, as MySQL's client does by default.
fn mariadb_group(settings: &Settings) -> &'static str {
    match settings.sslmode {
        None if settings.rotator_ca.is_some() => "[client-mariadb]\nssl=1\n",
        Some(SslMode::Disable) => "[client-mariadb]\nssl=0\nssl-verify-server-cert=0\n",
        None | Some(SslMode::Require) => "[client-mariadb]\nssl=1\nssl-verify-server-cert=0\n",
        Some(SslMode::VerifyCa | SslMode::VerifyFull) => {
            "[client-mariadb]\nssl=1\nssl-verify-server-cert=1\n"
        }
    }
}

/// The value of a secret, which is a file such as `my.cnf`.
fn my_cnf(settings: &Settings, address: &Address, login: &Login) -> String {
    // In [client], programs such as mysqldump would refuse the database.
    let dbname = settings
        .dbname
        .as_ref()
        .map(|name| format!("[mysql]\ndatabase={name}\n"))
        .unwrap_or_default();
    let connection = address_lines(address) + &tls_lines(settings);
    let mariadb = mariadb_group(settings);
    // PyMySQL ignores a demand for TLS in this file, and would connect in plain text. It refuses a
    // file that repeats a group.
    let repeated = if settings.has_tls() { "[client]\n" } else { "" };
    format!(
        "[client]\n{connection}user={}\npassword=\"{}\"\n{mariadb}{repeated}{dbname}",
        login.user, *login.password
    )
}

/// The administrator's option file, placed after the options that it may override and before those
/// that it may not. Only connection options are kept: others, such as `table`, would change the
/// output format.
fn admin_cnf(settings: &Settings, address: &Address) -> Result<Zeroizing<String>, Failure> {
    const CONNECTION_OPTIONS: [&str; 12] = [
        "user", "pass", "host", "port", "socket", "protocol", "ssl", "tls", "default", "plugin",
        "server", "get",
    ];
    let file = AdminFile::read(&settings.admin)?;
    if !file
        .lines()
        .next()
        .is_some_and(|line| admin::parse_group(line).is_some() || line.starts_with("!include"))
    {
        let path = settings.admin.display();
        return Err(Failure::new(format!(
            "{path} must begin with an option group: write [client], followed by user= and \
             password= lines"
        )));
    }
    let mut text =
        Zeroizing::new(format!("[client]\n{}{}", address_lines(address), tls_lines(settings)));
    // Whoever names a CA wants it to be used, so the default must not turn verification off.
    if settings.sslmode.is_some() || !names_ca(&file) {
        text.extend([mariadb_group(settings), "[client]\n"]);
    }
    for line in file.lines() {
        let key = option_name(line);
        if line.starts_with(['[', '!'])
            || CONNECTION_OPTIONS.iter().any(|known| key.starts_with(known))
        {
            text.extend([line, "\n"]);
        }
    }
    if !settings.is_only_host(address) {
        text.push_str(&format!("[client]\n{}", address_lines(address)));
    }
    Ok(text)
}

fn names_ca(file: &AdminFile) -> bool {
    file.lines().any(|line| option_name(line).replace('_', "-").starts_with("ssl-ca"))
}

fn option_name(line: &str) -> &str {
    admin::split_key_value(line).0.trim_start_matches("loose-").trim_start_matches("skip-")
}

impl Mysql {
    async fn open(settings: &Settings, address: &Address) -> Result<ClientProcess, Failure> {
        let settings = &settings.for_rotator(address);
        start(settings, address, &admin_cnf(settings, address)?).await
    }

    fn sessions_query(&self, role: &str) -> String {
        let program = if self.can_read_statistics { PROGRAM_NAME_QUERY } else { "NULL" };
        select_from_sessions(&format!("ID, HOST, {program}"), role)
    }

    async fn accounts(&mut self, role: &str) -> Result<Vec<Account>, Failure> {
        let mut accounts = Vec::new();
        let query = format!("SELECT plugin, Host FROM mysql.user WHERE User = '{role}';");
        for row in self.client.query(&query).await? {
            let (plugin, host) = row.split_once('\t').unwrap_or_default();
            let name = format!("'{role}'@'{}'", host.replace('\'', "''"));
            let definition =
                self.client.query(&format!("SHOW CREATE USER {name};")).await?.concat();
            accounts.push(Account {
                host: host.to_owned(),
                name,
                plugin: plugin.to_owned(),
                definition,
            });
        }
        Ok(accounts)
    }

    /// Reads a role's `column` from one of Keyhole's tables, which do not exist before the first
    /// change.
    async fn read_mark(
        &mut self,
        tables: &[String],
        table: &str,
        column: &str,
        role: &str,
    ) -> Result<Option<String>, Failure> {
        if !tables.iter().any(|name| name == table) {
            return Ok(None);
        }
        let query = format!("SELECT {column} FROM keyhole.{table} WHERE role = '{role}';");
        Ok(self.client.query(&query).await?.pop())
    }

    /// The `IDENTIFIED` clause that sets `password` and keeps the account's plugin. Set
    /// `may_be_logged` only for a password that is never delivered.
    async fn identified_clause(
        &mut self,
        account: &Account,
        password: &Password,
        may_be_logged: bool,
    ) -> Result<Zeroizing<String>, Failure> {
        let Account { name, plugin, definition, .. } = account;
        let plugin = if plugin.is_empty() { PASSWORD_PLUGINS[0] } else { plugin };
        if !PASSWORD_PLUGINS.contains(&plugin) || (self.is_mariadb && definition.contains(" OR ")) {
            return Err(Failure::new(format!(
                "{name} authenticates with {plugin} or in several ways, and a new password would change that: \
                 choose a user that has only a password"
            )));
        }
        if !self.is_mariadb {
            return Ok(Zeroizing::new(format!("IDENTIFIED BY '{}'", password.as_str())));
        }

        let policy = self.client.query(PASSWORD_POLICY_QUERY).await?.concat();
        let accepts_hash = !policy.starts_with('1');
        let is_general_log_off = policy.ends_with('0');
        let hash = match plugin {
            "mysql_native_password" if accepts_hash => Some(password.native()),
            "ed25519" if accepts_hash => Some(password.ed25519()?),
            _ => None,
        };
        Ok(Zeroizing::new(match hash {
            Some(hash) => format!("IDENTIFIED VIA {plugin} USING '{hash}'"),
            None if may_be_logged || is_general_log_off => {
                format!("IDENTIFIED VIA {plugin} USING PASSWORD('{}')", password.as_str())
            }
            None => {
                return Err(Failure::new(format!(
                    "MariaDB needs the password of {name} in plain text, and its general log \
                     would record it; turn general_log or strict_password_validation off"
                )));
            }
        }))
    }
}

fn select_from_sessions(columns: &str, role: &str) -> String {
    // A login that is about to fail already has its user's name.
    format!(
        "SELECT {columns} FROM information_schema.PROCESSLIST WHERE USER = '{role}' AND COMMAND <> 'Connect'"
    )
}

/// Whether the output of `SHOW GRANTS` includes `privilege` on `scope`.
fn has_privilege(grants: &[String], privilege: &str, scope: &str) -> bool {
    grants
        .iter()
        .filter_map(|grant| grant.split_once(scope))
        .any(|(granted, _)| granted.contains(privilege) || granted.contains("ALL PRIVILEGES"))
}

/// The user in `USER@HOST`.
fn user_name(account: &str) -> String {
    account.rsplit_once('@').map_or(account, |(name, _)| name).to_owned()
}

/// Reads a row of [`Mysql::sessions_query`].
pub(super) fn parse_session(row: &str) -> Session {
    let mut columns = row.split('\t');
    let mut next_column = || columns.next().unwrap_or_default().to_owned();
    let id = next_column();
    let host = next_column();
    let program = next_column();
    // Drop the TCP port, which differs for each session.
    let from = host.rsplit_once(':').map_or("local", |(address, _)| address).to_owned();
    let program = if program == "NULL" { String::new() } else { program };
    Session { id, from, program, since: None }
}

impl Server for Mysql {
    const DEFAULT_PORT: u16 = 3306;
    const USERS_REPLICATE: bool = true;

    fn prepare(settings: &mut Settings) -> Result<(), Failure> {
        if settings.sslmode == Some(SslMode::VerifyCa) {
            return Err(Failure::new(
                "invalid sslmode in rotator.toml: MariaDB's client does not support verify-ca; \
                 use verify-full or require",
            ));
        }
        settings.refuse_query_in_file()
    }

    async fn connect(
        settings: &Settings,
        address: &Address,
    ) -> Result<(Self, ServerInfo), Failure> {
        let mut client = Self::open(settings, address).await?;
        client.query(SESSION_SETUP).await?;
        let grants = client.query("SHOW GRANTS;").await?;
        // Without this privilege, the session list would be empty.
        if !has_privilege(&grants, "PROCESS", " ON *.* ") {
            return Err(Failure::new(
                "the rotator's database user is not allowed to list sessions; GRANT PROCESS ON \
                 *.* to this user",
            ));
        }
        let can_read_statistics = has_privilege(&grants, "SELECT", " ON *.* ")
            || has_privilege(&grants, "SELECT", " ON `performance_schema`.");

        let row = client.query(INFO_QUERY).await?.concat();
        let mut columns = row.split('\t');
        let [version, user, read_only, statistics, replicas] =
            [(); 5].map(|()| columns.next().unwrap_or_default());
        let is_mariadb = version.contains("MariaDB");
        let timeout = if is_mariadb { "max_statement_time" } else { "max_execution_time" };
        client.query(&format!("SET SESSION {timeout} = 0;")).await?;

        let replicas = replicas.split(',').filter(|host| *host != "NULL");
        let info = ServerInfo {
            administrator: user_name(user),
            guards_password: names_ca(&AdminFile::read(&settings.admin)?),
            is_replica: !["0", "OFF"].contains(&read_only),
            replicas: replicas
                .map(|host| host.rsplit_once(':').map_or(host, |(address, _)| address).to_owned())
                .collect(),
            may_have_pooler: false,
        };
        let server = Self {
            client,
            settings: settings.clone(),
            address: address.clone(),
            is_mariadb,
            is_replica: info.is_replica,
            can_read_statistics,
            has_statistics: statistics == "1",
        };
        Ok((server, info))
    }

    async fn lock(&mut self) -> Result<(), Failure> {
        let lock_reply = self.client.query(BEGIN).await?;
        if lock_reply != ["1"] {
            return Err(Failure::new("another rotation is changing users: try again"));
        }
        let create = format!("CREATE DATABASE IF NOT EXISTS keyhole;\n{CREATE_TABLES}");
        self.client.query(&create).await.map(drop)
    }

    async fn roles(&mut self) -> Result<Vec<Role>, Failure> {
        let tables = self
            .client
            .query(
                "SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = 'keyhole';",
            )
            .await?;
        let mut roles = Vec::new();
        for name in self.settings.roles.clone() {
            let accounts = self.accounts(&name).await?;
            if accounts.is_empty() {
                continue;
            }
            let can_log_in = accounts.iter().any(|account| !account.is_locked());
            let run = self
                .read_mark(&tables, "rotation", "run", &name)
                .await?
                .and_then(|run| run.parse().ok());
            let secret = self.read_mark(&tables, "owner", "secret", &name).await?;
            roles.push(Role { name, can_log_in, run, secret });
        }
        Ok(roles)
    }

    async fn change(
        &mut self,
        role: &str,
        run: &RunNumber,
        login: LoginChange<'_>,
    ) -> Result<(), Failure> {
        let secret = &self.settings.name;
        let mut change = Zeroizing::new(format!(
            "REPLACE INTO keyhole.rotation VALUES ('{role}', '{run}'); REPLACE INTO keyhole.owner VALUES ('{role}', '{secret}');"
        ));
        let accounts = self.accounts(role).await?;
        // MySQL would keep a secondary password through every change of the first.
        if !self.is_mariadb {
            for Account { name, .. } in &accounts {
                change.extend(["\n/*!80014 ALTER USER ", name, " DISCARD OLD PASSWORD */;"]);
            }
        }

        let throwaway = Password::random()?;
        let (password, lock) = match login {
            LoginChange::SetPassword(password) => (password, "UNLOCK"),
            LoginChange::Revoke => (&throwaway, "LOCK"),
            LoginChange::Keep => return self.client.query(&change).await.map(drop),
        };
        let is_revocation = matches!(login, LoginChange::Revoke);
        let mut separator = "\nALTER USER ";
        for account in accounts {
            let identified = match self.identified_clause(&account, password, is_revocation).await {
                // An account that has no password can still be locked.
                Err(_) if is_revocation => Zeroizing::default(),
                identified => identified?,
            };
            change.extend([separator, &account.name, " ", &identified]);
            separator = ", ";
        }
        change.extend([" ACCOUNT ", lock, ";"]);
        self.client.query(&change).await.map(drop)
    }

    async fn commit(&mut self) -> Result<(), Failure> {
        self.client.query("COMMIT; DO RELEASE_LOCK('keyhole rotation');").await.map(drop)
    }

    async fn login_count(&mut self, role: &str) -> Result<Option<u64>, Failure> {
        if !self.can_read_statistics || !self.has_statistics {
            return Ok(None);
        }
        let count = format!(
            "SELECT COALESCE(SUM(TOTAL_CONNECTIONS), 0) FROM performance_schema.users WHERE USER = '{role}';"
        );
        Ok(self.client.query(&count).await?.concat().parse().ok())
    }

    async fn allowed_hosts(&mut self, role: &str) -> Option<String> {
        let hosts: Vec<String> =
            self.accounts(role).await.ok()?.into_iter().map(|account| account.host).collect();
        (!hosts.iter().any(|host| host == "%")).then(|| hosts.join(" and "))
    }

    async fn sessions(&mut self, role: &str) -> Result<Vec<Session>, Failure> {
        let query = format!("{};", self.sessions_query(role));
        Ok(self.client.query(&query).await?.iter().map(|row| parse_session(row)).collect())
    }

    async fn watch(&mut self, role: &str, time: Duration) -> Result<Vec<Session>, Failure> {
        // MySQL has no loops outside of procedures, and a replica may refuse the table.
        if !self.is_mariadb || self.is_replica {
            sleep(Duration::from_millis(1)).await;
            return self.sessions(role).await;
        }
        let sessions = self.sessions_query(role);
        let time = time.as_micros();
        let watch = format!(
            "CREATE TEMPORARY TABLE IF NOT EXISTS keyhole.seen (id BIGINT PRIMARY KEY, host TEXT, program TEXT);
DELIMITER //
BEGIN NOT ATOMIC
    DECLARE stop DATETIME(6) DEFAULT SYSDATE(6) + INTERVAL {time} MICROSECOND;
    WHILE SYSDATE(6) < stop DO
        INSERT IGNORE INTO keyhole.seen {sessions};
        DO SLEEP(0.001);
    END WHILE;
END//
DELIMITER ;
SELECT * FROM keyhole.seen;"
        );
        Ok(self.client.query(&watch).await?.iter().map(|row| parse_session(row)).collect())
    }

    async fn show(&mut self, marker: &str) -> Result<(), Failure> {
        let seconds = PRESENCE_TIME.as_secs();
        let query = format!(
            "SET SESSION long_query_time = 2 * {seconds}; SELECT SLEEP({seconds}), '{marker}';"
        );
        self.client.query_within(&query, 2 * PRESENCE_TIME).await.map(drop)
    }

    async fn marked_sessions(&mut self) -> Result<Vec<MarkedSession>, Failure> {
        let query = "SELECT TIME, INFO FROM information_schema.PROCESSLIST
WHERE USER = SUBSTRING_INDEX(USER(), '@', 1) AND INFO LIKE 'SELECT SLEEP(%';";
        Ok(self
            .client
            .query(query)
            .await?
            .iter()
            .filter_map(|row| MarkedSession::from_row(row))
            .collect())
    }

    async fn close_sessions(&mut self, role: &str) -> Result<(), Failure> {
        let ids = self.client.query(&format!("{};", select_from_sessions("ID", role))).await?;
        if ids.is_empty() {
            return Ok(());
        }
        let kill: String = ids.iter().map(|id| format!("KILL {id};\n")).collect();
        // The client exits at the first error, so use a separate one.
        let mut client = Self::open(&self.settings, &self.address).await?;
        match client.query(&kill).await {
            // The session has just closed. The caller polls again and finds the rest.
            Err(failure) if failure.diagnosis == Some(Diagnosis::NO_SUCH_SESSION) => Ok(()),
            Err(failure) if failure.diagnosis == Some(Diagnosis::FOREIGN_SESSION) => {
                let privilege =
                    if self.is_mariadb { "CONNECTION ADMIN" } else { "CONNECTION_ADMIN" };
                Err(Failure::new(format!(
                    "the rotator's user needs {privilege} to close the sessions of {role}; \
                     close them as an administrator, on RDS with CALL mysql.rds_kill(ID), and on \
                     Azure with CALL mysql.az_kill(ID); their ids are {}",
                    ids.join(", ")
                )))
            }
            killed => killed.map(drop),
        }
    }

    async fn old_login(&mut self, role: &str) -> Result<Option<OldLogin>, Failure> {
        let accounts = self.accounts(role).await?;
        let unlocked: Vec<&str> = accounts
            .iter()
            .filter(|account| !account.is_locked())
            .map(|account| account.name.as_str())
            .collect();
        if unlocked.is_empty() {
            return Ok(None);
        }
        let query = format!(
            "SELECT 1 FROM mysql.user WHERE User = '{role}' AND (Super_priv = 'Y' OR Create_user_priv = 'Y');"
        );
        let admin_accounts = self.client.query(&query).await?;
        Ok(Some(if admin_accounts.is_empty() {
            OldLogin::RevokedBy(format!("ALTER USER {} ACCOUNT LOCK", unlocked.join(", ")))
        } else {
            OldLogin::Administrator
        }))
    }

    /// Formats the login for the first host, because these formats can hold only one host.
    fn value(settings: &Settings, login: &Login) -> String {
        match settings.format {
            Format::File => my_cnf(settings, &settings.hosts[0], login),
            Format::Url | Format::Json => {
                login.url("mysql", &settings.hosts[..1], settings, &tls_options(settings))
            }
        }
    }

    async fn log_in(
        settings: &Settings,
        address: &Address,
        login: &Login,
    ) -> Result<String, Failure> {
        let settings = &settings.for_rotator(address);
        let mut client =
            start(settings, address, &Zeroizing::new(my_cnf(settings, address, login))).await?;
        Ok(user_name(&client.query("SELECT CURRENT_USER();").await?.concat()))
    }
}
