//! PostgreSQL, through `psql`.
//!
//! The number of the run is at the end of the role's comment. It is read, compared and written in the
//! transaction that changes the role, and below an advisory lock. So an older run can neither change a
//! role after a newer one nor at the same time. The lock counts in one database: all rotators of a
//! server must use the same one.
//!
//! Invariant: the server gets only what it keeps of a password, so no log of the server has the password.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use keyhole_secmem::SecretBytes;

use super::client::{Client, MemoryFile, Program, read_admin};
use super::login::{Login, Password};
use super::settings::{Format, Settings};
use super::{Failure, Role, Server, Session};
use crate::contract::Run;

static PSQL: Program = Program {
    names: &["psql"],
    package: "postgresql-client",
    server: "PostgreSQL",
    end: "\\echo keyhole-end",
};

/// It is always written down. Otherwise Debian's psql takes the port of a server on its own machine.
const DEFAULT_PORT: u16 = 5432;

/// If this process sleeps in the middle of a change, the server gives the change up after 10 s.
const BEGIN: &str = "BEGIN;
SET LOCAL lock_timeout = '5s';
SET LOCAL idle_in_transaction_session_timeout = '10s';
SELECT pg_advisory_xact_lock(hashtext('keyhole rotation'));";

pub(super) struct Postgres {
    client: Client,
    roles: String,
}

/// Starts `psql` with one service of a service file. What the file does not say comes from the settings.
fn start(settings: &Settings, service: &str, file: PathBuf) -> Result<Client, Failure> {
    let mut variables = vec![
        ("PGSERVICEFILE", file.into_os_string()),
        ("PGAPPNAME", "keyhole rotator".into()),
        ("PGHOST", (&settings.host).into()),
        ("PGPORT", settings.port.unwrap_or(DEFAULT_PORT).to_string().into()),
    ];
    variables.extend(settings.dbname.as_ref().map(|name| ("PGDATABASE", name.into())));
    let options = ["-XqAtw", "-F", "\t", "-v", "ON_ERROR_STOP=1"].map(OsString::from);
    let service = format!("service='{}'", service.replace('\\', "\\\\").replace('\'', "\\'"));
    Client::start(&PSQL, &settings.host, &[&options[..], &[service.into()]].concat(), &variables)
}

/// The value of a secret, which is a service file with one service.
fn service_file(name: &str, login: &Login) -> String {
    let port = login.port.unwrap_or(DEFAULT_PORT);
    let dbname = login.dbname.as_ref().map(|name| format!("dbname={name}\n")).unwrap_or_default();
    let Login { user, password, host, .. } = login;
    format!("[{name}]\nhost={host}\nport={port}\n{dbname}user={user}\npassword={}\n", **password)
}

/// Splits a row into its columns. Missing columns are empty.
fn columns<const N: usize>(row: &str) -> [&str; N] {
    let mut columns = row.split('\t');
    [(); N].map(|()| columns.next().unwrap_or_default())
}

/// A query for the sessions of a role, each as one text.
fn sessions_of(role: &str) -> String {
    format!(
        "SELECT concat_ws(E'\\t', pid, coalesce(extract(epoch FROM backend_start)::bigint::text, ''),
    coalesce(host(client_addr), 'local'), application_name) AS session
FROM pg_stat_activity WHERE usename = '{role}'"
    )
}

/// Reads a row of [`sessions_of`].
fn session(row: &str) -> Result<Session, Failure> {
    let [pid, since, from, program] = columns(row);
    if since.is_empty() {
        return Err(Failure::new(
            "the administrator may not see who is logged in: GRANT pg_read_all_stats to this role",
        ));
    }
    Ok(Session {
        id: format!("{pid} {since}"),
        from: from.to_owned(),
        program: program.to_owned(),
        since: since.parse().ok(),
    })
}

impl Server for Postgres {
    async fn connect(settings: &Settings) -> Result<Self, Failure> {
        let file = read_admin(&settings.admin)?;
        let name = |line: &str| Some(line.trim().strip_prefix('[')?.strip_suffix(']')?.to_owned());
        let service = file.lines().find_map(name).ok_or_else(|| {
            let path = settings.admin.display();
            Failure(format!(
                "{path} has no service: write [admin], and below it user= and password="
            ))
        })?;
        let mut client = start(settings, &service, settings.admin.clone())?;
        client
            .ask("SET standard_conforming_strings = on; SET client_min_messages = error;")
            .await?;
        Ok(Self { client, roles: settings.roles.join("', '") })
    }

    async fn begin(&mut self) -> Result<Vec<Role>, Failure> {
        let roles = &self.roles;
        let query = format!(
            "{BEGIN}
SELECT rolname, rolcanlogin AND coalesce(rolvaliduntil > now(), true),
    substring(shobj_description(oid, 'pg_authid') FROM 'keyhole run ([0-9A-Za-z-]+)$')
FROM pg_roles WHERE rolname IN ('{roles}') ORDER BY 1;"
        );
        let role = |row: &String| {
            let [name, is_living, run] = columns(row);
            let run = Some(run.to_owned()).filter(|run| !run.is_empty());
            Role { name: name.to_owned(), is_living: is_living == "t", run }
        };
        Ok(self.client.ask(&query).await?.iter().map(role).collect())
    }

    async fn change(
        &mut self,
        role: &str,
        run: &Run,
        password: Option<&Password>,
    ) -> Result<(), Failure> {
        let login = match password {
            Some(password) => {
                format!("LOGIN PASSWORD '{}' VALID UNTIL 'infinity'", password.scram()?)
            }
            None => "NOLOGIN PASSWORD NULL".to_owned(),
        };
        // The rest of the comment is the administrator's.
        let change = format!(
            "ALTER ROLE \"{role}\" {login};
SELECT format('COMMENT ON ROLE %I IS %L', rolname, ltrim(regexp_replace(
    coalesce(shobj_description(oid, 'pg_authid'), ''), ' ?keyhole run [0-9A-Za-z-]+$', '') || ' keyhole run {run}'))
FROM pg_roles WHERE rolname = '{role}' \\gexec
COMMIT;"
        );
        self.client.ask(&change).await.map(drop)
    }

    async fn sessions(&mut self, role: &str) -> Result<Vec<Session>, Failure> {
        self.client
            .ask(&format!("{};", sessions_of(role)))
            .await?
            .iter()
            .map(|row| session(row))
            .collect()
    }

    async fn watch(&mut self, role: &str, time: Duration) -> Result<Vec<Session>, Failure> {
        let (sessions, time) = (sessions_of(role), time.as_millis());
        let watch = format!(
            "DO $$ DECLARE
    stop timestamptz := clock_timestamp() + interval '{time} ms';
    seen jsonb := '{{}}';
BEGIN
    WHILE clock_timestamp() < stop LOOP
        SELECT coalesce(seen || jsonb_object_agg(session, true), seen) INTO seen FROM ({sessions}) now;
        PERFORM pg_stat_clear_snapshot(), pg_sleep(0.001);
    END LOOP;
    PERFORM set_config('keyhole.seen', seen::text, false);
END $$;
SELECT jsonb_object_keys(current_setting('keyhole.seen')::jsonb);"
        );
        self.client.ask(&watch).await?.iter().map(|row| session(row)).collect()
    }

    async fn close(&mut self, role: &str) -> Result<(), Failure> {
        let close = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}';"
        );
        self.client.ask(&close).await.map(drop)
    }

    fn value(settings: &Settings, login: &Login) -> Result<String, Failure> {
        Ok(match settings.format {
            Format::File => service_file(&settings.name, login),
            Format::Url => login.url("postgresql"),
        })
    }

    async fn log_in(settings: &Settings, value: &SecretBytes) -> Result<String, Failure> {
        let file = match settings.format {
            Format::File => MemoryFile::new(value.as_slice())?,
            // psql takes a URL only as an argument, which everybody on this machine could read.
            Format::Url => {
                let login = Login::from_value(value)?;
                MemoryFile::new(service_file(&settings.name, &login).as_bytes())?
            }
        };
        let mut client = start(settings, &settings.name, file.path())?;
        Ok(client.ask("SELECT session_user;").await?.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use zeroize::Zeroizing;

    use super::*;

    #[test]
    fn a_login_always_names_the_port() {
        let login = Login {
            user: "shop_a".into(),
            password: Zeroizing::new("x".into()),
            host: "db.example".into(),
            port: None,
            dbname: None,
        };
        let wanted = "[db]\nhost=db.example\nport=5432\nuser=shop_a\npassword=x\n";
        assert_eq!(service_file("db", &login), wanted);
    }
}
