//! Redis, through `redis-cli`.
//!
//! The run number and the secret's name are stored in the ACL, as key patterns of a disabled user
//! `keyhole-run-ROLE`. They are thus saved with the password, and survive FLUSHALL. Each replica
//! has its own ACL.
//!
//! A key cannot serve as the lock, because replicas and servers that are out of memory reject
//! writes. Instead, a run names its connection, and kills all others with that name before it reads
//! the ACL. An older run can therefore change a role neither after a newer run nor concurrently.
//! `redis-cli` reconnects without logging in, so the user `default` must not be allowed to change
//! the ACL.
//!
//! Invariants: the server is sent only the hash of a password. It is never sent `CONFIG REWRITE`, which
//! repeats included users and modules in `redis.conf`, so that the next start fails.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use super::admin::{self, AdminFile};
use super::client::{ClientProcess, ClientProgram};
use super::failure::Failure;
use super::login::Login;
use super::server::{ClusterNode, LoginChange, MarkedSession, Role, Server, ServerInfo, Session};
use super::settings::{Address, Settings, SslMode};
use crate::contract::{CredentialList, PRESENCE_TIME, RunNumber};

static REDIS: ClientProgram = ClientProgram {
    names: &["redis-cli", "valkey-cli"],
    package: "redis-tools",
    server: "Redis",
    end_command: "PING keyhole-end",
};

const DEFAULT_PORT: u16 = 6379;

/// The name prefix of the user that stores a role's run number.
const MARK_USER_PREFIX: &str = "keyhole-run-";

/// A disabled user that exists only in memory, for as long as the last `ACL SAVE` has failed.
const UNSAVED_USER: &str = "keyhole-unsaved";

/// The prefix of the key pattern in a role's mark with the secret's name.
const SECRET_PATTERN_PREFIX: &str = "~secret:";

/// Releases before 0.8 have run `CONFIG REWRITE` on a server without an `aclfile`.
const CHECK_CONFIGURATION: &str = "check redis.conf for repeated user and loadmodule lines before the \
    next restart; see 'Add an aclfile' in docs/rotate/database-passwords.md";

/// The most `CLIENT LIST` lines to read in one batch.
const MAX_BATCH_LINES: usize = 5000;
/// The most repetitions of `CLIENT LIST` in one batch.
const MAX_BATCH_SAMPLES: usize = 1000;

pub(super) struct Redis {
    client: ClientProcess,
    settings: Settings,
    address: Address,
    /// The number of clients in the last sample, and how long that sample took.
    clients: usize,
    round_trip: Duration,
}

/// Connects, and logs in.
async fn connect(
    settings: &Settings,
    address: &Address,
    login: &Login,
) -> Result<ClientProcess, Failure> {
    let port = address.port.unwrap_or(DEFAULT_PORT).to_string();
    // The interval is for repeated commands, in seconds.
    let mut arguments = vec!["--no-raw", "-i", "0.0001"];
    if address.is_socket() {
        arguments.extend(["-s", &address.host]);
    } else {
        arguments.extend(["-h", &address.host, "-p", &port]);
    }
    if settings.has_tls() {
        arguments.extend(["--tls", "--sni", &address.host]);
        if settings.sslmode == Some(SslMode::Require) {
            arguments.push("--insecure");
        }
        let files = [
            ("--cacert", &settings.sslrootcert),
            ("--cert", &settings.sslcert),
            ("--key", &settings.sslkey),
        ];
        for (option, path) in files {
            if let Some(path) = path {
                arguments.extend([option, path]);
            }
        }
    }
    let arguments: Vec<OsString> = arguments.into_iter().map(OsString::from).collect();

    let mut client = ClientProcess::start(&REDIS, &address.to_string(), &arguments, &[])?;
    let command =
        Zeroizing::new(format!("AUTH {} {}", *quoted(&login.user), *quoted(&login.password)));
    let answer = client.query_line(&command).await?;
    check_reply(&answer)
        .map_err(|error| error.context(format!("cannot log in as {} at {address}", login.user)))?;
    Ok(client)
}

/// Escapes `text` as a single command argument.
fn quoted(text: &str) -> Zeroizing<String> {
    let mut quoted = Zeroizing::new(String::with_capacity(4 * text.len() + 2));
    quoted.push('"');
    for byte in text.bytes() {
        // Writing to a string cannot fail.
        let _ = write!(quoted, "\\x{byte:02x}");
    }
    quoted.push('"');
    quoted
}

/// Fails if `line` is an error reply.
fn check_reply(line: &str) -> Result<(), Failure> {
    // Elsewhere in a line, this may be the name of a client.
    match line.strip_prefix("(error) ") {
        Some(error) => Err(Failure::diagnose("Redis returned an error", error.as_bytes())),
        None => Ok(()),
    }
}

/// Like [`ClientProcess::query`], but fails on an error reply.
async fn query(client: &mut ClientProcess, commands: &str) -> Result<Vec<String>, Failure> {
    let answer = client.query(commands).await?;
    answer.iter().try_for_each(|line| check_reply(line))?;
    Ok(answer)
}

/// Splits a line of the answer to `CLIENT LIST`. Some versions of redis-cli print the list as one
/// quoted text, in which a client's name has its backslashes doubled.
fn split_clients(line: &str) -> Vec<String> {
    if !line.starts_with('"') {
        return vec![line.to_owned()];
    }
    line.replace(r"\\", r"\x5c").split(r"\n").map(str::to_owned).collect()
}

/// The contents of the administrator's file.
pub(super) struct AdminLogin {
    login: Login,
    /// Only a URL has these two.
    address: Option<Address>,
    has_tls: bool,
}

/// Reads the administrator's login: a URL, or lines with `user` and `password`.
fn read_admin_login(settings: &Settings) -> Result<AdminLogin, Failure> {
    let file = AdminFile::read(&settings.admin)?;
    let invalid = |reason: &str| Failure::new(format!("{} {reason}", settings.admin.display()));
    let is_url =
        |line: &str| line.split_once("://").is_some_and(|(scheme, _)| !scheme.contains('='));
    let mut admin = match file.lines().map(unquoted).collect::<Vec<_>>()[..] {
        [url] if is_url(url) => parse_admin_url(url).ok_or_else(|| {
            invalid(
                "has an invalid URL; use rediss://USER:PASSWORD@HOST:6379 without a query, and \
                 configure TLS in rotator.toml",
            )
        })?,
        _ => parse_admin_pairs(&file).map_err(invalid)?,
    };
    if admin.login.user.is_empty() {
        "default".clone_into(&mut admin.login.user);
    }
    Ok(admin)
}

pub(super) fn parse_admin_pairs(file: &AdminFile) -> Result<AdminLogin, &'static str> {
    let pairs: Vec<_> = file
        .lines()
        .filter(|line| admin::parse_group(line).is_none())
        .map(admin::split_key_value)
        .collect();
    // The error must not quote the key, which could be a bare password.
    if pairs.iter().any(|(key, _)| !["user", "username", "password"].contains(key)) {
        return Err(
            "may have only user= and password=, or one URL; other settings belong in rotator.toml",
        );
    }
    let value = |prefix: &str| {
        let (_, value) = pairs.iter().find(|(key, _)| key.starts_with(prefix))?;
        Some(unquoted(value).to_owned())
    };
    let password = value("password").ok_or("has no password: write password=VALUE, or a URL")?;
    let login =
        Login { user: value("user").unwrap_or_default(), password: Zeroizing::new(password) };
    Ok(AdminLogin { login, address: None, has_tls: false })
}

fn unquoted(text: &str) -> &str {
    let within = |quote| text.strip_circumfix(quote, quote);
    within('"').or_else(|| within('\'')).unwrap_or(text)
}

pub(super) fn parse_admin_url(url: &str) -> Option<AdminLogin> {
    let (login, location) = Login::from_url(url).filter(|(_, location)| !location.contains('?'))?;
    let (host, has_tls) = match url.split_once("://")?.0.to_ascii_lowercase().as_str() {
        "redis" | "valkey" => (location.split('/').next()?, false),
        "rediss" | "valkeys" => (location.split('/').next()?, true),
        "unix" => (location, false),
        _ => return None,
    };
    let host = percent_encoding::percent_decode_str(host).decode_utf8().ok()?.into_owned();
    Some(AdminLogin { login, address: Some(host.try_into().ok()?), has_tls })
}

/// Reads one role from the lines of `ACL LIST`, such as `user shop_a on #HASH ~* +@all`.
pub(super) fn parse_role(list: &[String], name: &str) -> Option<Role> {
    let rules_for = |user: &str| {
        let mut lines = list.iter().filter_map(|line| line.split_once("user "));
        let rest = lines.find_map(|(_, rest)| rest.strip_prefix(user)?.strip_prefix(' '))?;
        Some(rest.trim_end_matches('"').split(' ').collect::<Vec<_>>())
    };
    let rules = rules_for(name)?;
    let has_password = rules.iter().any(|rule| *rule == "nopass" || rule.starts_with('#'));
    let mark = rules_for(&format!("{MARK_USER_PREFIX}{name}")).unwrap_or_default();
    let run = mark.iter().find_map(|rule| rule.strip_prefix('~')?.parse().ok());
    let secret =
        mark.iter().find_map(|rule| rule.strip_prefix(SECRET_PATTERN_PREFIX)).map(str::to_owned);
    Some(Role {
        name: name.to_owned(),
        can_log_in: rules.contains(&"on") && has_password,
        run,
        secret,
    })
}

/// A field in a line of `CLIENT LIST`, such as `id=3 addr=10.0.0.9:4711 user=shop_a …`.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = line.trim_matches('"').split(' ').filter_map(|field| field.split_once('='));
    fields.find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// The client's host in a line of `CLIENT LIST`.
fn client_host(line: &str) -> Option<&str> {
    let address = field(line, "addr")?;
    Some(if address.starts_with('/') {
        "local"
    } else {
        address.rsplit_once(':').map_or(address, |(host, _)| host)
    })
}

pub(super) fn parse_session(line: &str, role: &str) -> Option<Session> {
    if field(line, "user") != Some(role) {
        return None;
    }
    let program = ["name", "lib-name"]
        .into_iter()
        .filter_map(|key| field(line, key))
        .find(|name| !name.is_empty());
    Some(Session {
        id: field(line, "id")?.to_owned(),
        from: client_host(line)?.to_owned(),
        program: program.unwrap_or_default().to_owned(),
        since: None,
    })
}

impl Redis {
    fn no_acl_file(&self) -> String {
        format!(
            "Redis at {} has no aclfile, so it cannot keep a new password; move its users to one, and \
             {CHECK_CONFIGURATION}",
            self.address
        )
    }

    /// Lists the clients several times. `redis-cli` repeats a command that begins with a number.
    async fn list_clients(&mut self, times: usize) -> Result<Vec<String>, Failure> {
        let started = Instant::now();
        let list = query(&mut self.client, &format!("{times} CLIENT LIST")).await?;
        let lines: Vec<_> = list.iter().flat_map(|line| split_clients(line)).collect();
        self.clients = lines.len() / times;
        self.round_trip = started.elapsed() / u32::try_from(times).unwrap_or(u32::MAX);
        Ok(lines)
    }

    async fn sample_sessions(&mut self, role: &str, times: usize) -> Result<Vec<Session>, Failure> {
        Ok(self
            .list_clients(times)
            .await?
            .iter()
            .filter_map(|line| parse_session(line, role))
            .collect())
    }
}

impl Server for Redis {
    const DEFAULT_PORT: u16 = DEFAULT_PORT;
    const USERS_REPLICATE: bool = false;
    const HOW_TO_VERIFY: &str =
        "set sslmode = \"verify-ca\" and sslrootcert; or, to do without TLS, sslmode = \"disable\"";

    fn prepare(settings: &mut Settings) -> Result<(), Failure> {
        settings.refuse_old_role()?;
        let invalid =
            |reason: &str| Err(Failure::new(format!("invalid sslmode in rotator.toml: {reason}")));
        if settings.rotator_ca.is_some() {
            return Err(Failure::new(
                "invalid settings in rotator.toml: for Redis, replace rotator-ca with sslmode = \
                 \"verify-ca\" and sslrootcert",
            ));
        }
        match (read_admin_login(settings)?.has_tls, settings.sslmode) {
            (true, None) => settings.sslmode = Some(SslMode::VerifyCa),
            (true, Some(SslMode::Disable)) => {
                return invalid("the administrator's URL requires TLS");
            }
            (_, Some(SslMode::VerifyFull)) => {
                return invalid(
                    "redis-cli cannot check a server's name; write verify-ca, with your own CA in sslrootcert",
                );
            }
            _ => {}
        }
        if settings.has_tls() && settings.servers().any(Address::is_socket) {
            return invalid("a Unix socket does not support TLS");
        }
        Ok(())
    }

    async fn connect(
        settings: &Settings,
        address: &Address,
    ) -> Result<(Self, ServerInfo), Failure> {
        let admin = read_admin_login(settings)?;
        let address = match admin.address {
            Some(admin_address) if settings.is_only_host(address) => {
                Address { port: admin_address.port.or(address.port), ..admin_address }
            }
            _ => address.clone(),
        };
        let mut client = connect(settings, &address, &admin.login).await?;
        // Every later query needs PING for its end marker.
        check_reply(&client.query_line("PING").await?)?;
        let mut server = Self {
            client,
            settings: settings.clone(),
            address,
            clients: 1,
            round_trip: Duration::ZERO,
        };
        let clients = server.list_clients(1).await?;
        // A monitor has the flag of a replica too, in some versions.
        let with_flag = |flag| {
            clients.iter().filter(move |line| {
                field(line, "flags")
                    .is_some_and(|flags| flags.contains(flag) && !flags.contains('O'))
            })
        };
        let info = ServerInfo {
            administrator: admin.login.user,
            guards_password: false,
            is_replica: with_flag('M').next().is_some(),
            replicas: with_flag('S')
                .filter_map(|line| client_host(line))
                .map(str::to_owned)
                .collect(),
            may_have_pooler: false,
        };
        Ok((server, info))
    }

    async fn lock(&mut self) -> Result<(), Failure> {
        let name = format!("keyhole-changes-{}", self.settings.name);
        let reply =
            query(&mut self.client, &format!("CLIENT SETNAME {name}\nCLIENT ID")).await?.concat();
        let own_id = reply.rsplit(' ').next();
        for line in
            self.list_clients(1).await?.iter().filter(|line| field(line, "name") == Some(&name))
        {
            if let Some(id) = field(line, "id").filter(|id| Some(*id) != own_id) {
                query(&mut self.client, &format!("CLIENT KILL ID {id}")).await?;
            }
        }
        Ok(())
    }

    async fn roles(&mut self) -> Result<Vec<Role>, Failure> {
        let list = query(&mut self.client, "ACL LIST").await?;
        Ok(self.settings.roles.iter().filter_map(|name| parse_role(&list, name)).collect())
    }

    async fn change(
        &mut self,
        role: &str,
        run: &RunNumber,
        login: LoginChange<'_>,
    ) -> Result<(), Failure> {
        let login = match login {
            LoginChange::SetPassword(password) => format!("on resetpass #{}", password.sha256()),
            LoginChange::Revoke => "off resetpass".to_owned(),
            LoginChange::Keep => String::new(),
        };
        let secret = &self.settings.name;
        query(
            &mut self.client,
            &format!(
                "ACL SETUSER {MARK_USER_PREFIX}{role} reset ~{run} {SECRET_PATTERN_PREFIX}{secret}"
            ),
        )
        .await?;
        query(&mut self.client, &format!("ACL SETUSER {role} {login}")).await.map(drop)
    }

    async fn save(&mut self) -> Result<(), Failure> {
        query(&mut self.client, &format!("ACL DELUSER {UNSAVED_USER}")).await?;
        let answer = self.client.query("ACL SAVE").await?.concat();
        if check_reply(&answer).is_err() {
            query(&mut self.client, &format!("ACL SETUSER {UNSAVED_USER}")).await?;
        }
        if answer.contains("not configured to use an ACL file") {
            return Err(Failure::new(self.no_acl_file()));
        }
        check_reply(&answer).map_err(|failure| {
            Failure::new(format!(
                "Redis at {} cannot save its aclfile: let it write to the file's directory ({failure})",
                self.address
            ))
        })
    }

    async fn report_storage(
        &mut self,
        may_save: bool,
        listed: &mut CredentialList,
    ) -> Result<(), Failure> {
        let answer = self.client.query("CONFIG GET aclfile").await?.concat();
        if answer.ends_with(r#"2) """#) {
            listed.problems.push(self.no_acl_file());
            return Ok(());
        }
        if answer.starts_with("(error) NOPERM") {
            listed.reminders.push(format!(
                "the rotator cannot see whether Redis at {} has an aclfile, which it needs; give its \
                 user +config|get in place of +config|rewrite; without an aclfile, {CHECK_CONFIGURATION}",
                self.address
            ));
        }

        let users = query(&mut self.client, "ACL USERS").await?;
        if users.iter().any(|line| line.ends_with(&format!("\"{UNSAVED_USER}\""))) {
            let reason = if may_save {
                self.save().await.err().map(|failure| failure.to_string())
            } else {
                Some("the running rotator keeps trying".to_owned())
            };
            listed.problems.extend(reason.map(|reason| {
                format!(
                    "Redis at {} has not saved its users, so a restart may bring a revoked password \
                     back: {reason}",
                    self.address
                )
            }));
        }
        Ok(())
    }

    async fn commit(&mut self) -> Result<(), Failure> {
        query(&mut self.client, "CLIENT SETNAME \"\"").await.map(drop)
    }

    async fn sessions(&mut self, role: &str) -> Result<Vec<Session>, Failure> {
        self.sample_sessions(role, 1).await
    }

    async fn watch(&mut self, role: &str, time: Duration) -> Result<Vec<Session>, Failure> {
        let max_samples = MAX_BATCH_LINES / self.clients.max(1);
        if max_samples <= 1 {
            // Such a long list keeps the server busy for milliseconds.
            sleep(Duration::from_millis(20)).await;
        }
        // Each sample takes one round trip.
        let samples_in_time =
            usize::try_from(time.as_micros() / self.round_trip.as_micros().max(1))
                .unwrap_or(usize::MAX);
        self.sample_sessions(role, max_samples.min(samples_in_time).clamp(1, MAX_BATCH_SAMPLES))
            .await
    }

    async fn show(&mut self, marker: &str) -> Result<(), Failure> {
        query(&mut self.client, &format!("CLIENT SETNAME {marker}")).await?;
        sleep(PRESENCE_TIME).await;
        Ok(())
    }

    async fn marked_sessions(&mut self) -> Result<Vec<MarkedSession>, Failure> {
        let administrator = read_admin_login(&self.settings)?.login.user;
        let clients = self.list_clients(1).await?;
        let own = clients.iter().filter(|line| field(line, "user") == Some(&administrator));
        let marked = own.filter_map(|line| {
            Some(MarkedSession {
                text: field(line, "name")?.to_owned(),
                age_seconds: field(line, "age")?.parse().ok()?,
            })
        });
        Ok(marked.collect())
    }

    async fn close_sessions(&mut self, role: &str) -> Result<(), Failure> {
        query(&mut self.client, &format!("CLIENT KILL USER {role}")).await.map(drop)
    }

    async fn cluster_nodes(&mut self) -> Result<Vec<ClusterNode>, Failure> {
        // Every user may send HELLO.
        let hello = self.client.query("HELLO 2").await?;
        if !hello.iter().any(|line| line.ends_with("\"cluster\"")) {
            return Ok(Vec::new());
        }
        // For this command, redis-cli does not mark an error as one.
        let list = self.client.query("CLUSTER NODES").await?;
        if !list.iter().any(|line| line.contains("myself")) {
            return Err(Failure::new(
                "this is a Redis Cluster, whose servers each have their own users: list all of them in hosts, and allow \
                 the rotator's user +cluster|nodes",
            ));
        }
        let nodes = list.iter().flat_map(|line| line.split("\\n")).filter_map(|line| {
            let mut fields = line.trim_matches('"').split(' ');
            Some(ClusterNode {
                id: fields.next()?.to_owned(),
                address: fields.next()?.split('@').next()?.to_owned(),
                is_self: fields.next()?.contains("myself"),
            })
        });
        Ok(nodes.collect())
    }

    /// Formats the login as a URL, which can hold only the first host.
    fn value(settings: &Settings, login: &Login) -> String {
        let address = &settings.hosts[0];
        if !address.is_socket() {
            return login.url(
                if settings.has_tls() { "rediss" } else { "redis" },
                &settings.hosts[..1],
                settings,
                &[],
            );
        }
        let pairs: Vec<String> = settings
            .dbname
            .iter()
            .map(|name| format!("db={name}"))
            .chain(settings.query.clone())
            .collect();
        let query = if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) };
        format!("unix://{}:{}@{}{query}", login.user, *login.password, address.host)
    }

    async fn log_in(
        settings: &Settings,
        address: &Address,
        login: &Login,
    ) -> Result<String, Failure> {
        let mut client = connect(settings, address, login).await?;
        if let Some(number) = &settings.dbname {
            check_reply(&client.query_line(&format!("SELECT {number}")).await?)?;
        }
        // A successful AUTH proves the user. The role may not be allowed to run `ACL WHOAMI`.
        Ok(login.user.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_roles_from_acl_list() {
        let list = [
            r#"1) "user default on nopass ~* &* +@all""#,
            r#"2) "user keyhole-run-shop_a off ~17-08 ~secret:db resetchannels -@all""#,
            r#"3) "user shop_a on #2d71 ~* resetchannels +@all""#,
            r#"4) "user shop_b on ~* resetchannels +@all""#,
            r#"5) "user shop_c off #2d71 ~* resetchannels +@all""#,
        ];
        let list = list.map(str::to_owned);
        let read =
            |name| parse_role(&list, name).map(|role| (role.can_log_in, role.run.zip(role.secret)));
        assert_eq!(read("shop_a"), Some((true, Some(("17-08".parse().unwrap(), "db".to_owned())))));
        assert_eq!(read("shop_b"), Some((false, None)));
        assert_eq!(read("shop_c"), Some((false, None)));
        assert_eq!(read("shop"), None);
    }

    #[test]
    fn parses_sessions_from_client_list() {
        let line =
            "id=3 addr=10.0.0.9:4711 laddr=10.0.0.1:6379 name= age=0 user=shop_a lib-name=jedis";
        let found = parse_session(line, "shop_a").unwrap();
        assert_eq!((found.from.as_str(), found.program.as_str()), ("10.0.0.9", "jedis"));
        assert_eq!(parse_session(line, "shop"), None);
        let local =
            parse_session("id=3 addr=/run/redis.sock:0 name=x user=shop_a", "shop_a").unwrap();
        assert_eq!((local.from.as_str(), local.program.as_str()), ("local", "x"));
    }

    #[test]
    fn the_name_of_a_client_does_not_end_its_line() {
        assert_eq!(split_clients(r"id=3 name=a\nb user=x").len(), 1);
        assert_eq!(split_clients(r#""id=3 name=a\\nb user=x\nid=4 name= user=x""#).len(), 2);
    }
}
