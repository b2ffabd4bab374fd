//! The built-in sources: `postgres`, `mysql` (also for MariaDB) and `redis`. The sources for
//! external stores are in `stores`.
//!
//! Rotation alternates between two or more database users, the *roles*. The rules in `roles` and
//! `verbs` apply to all servers. A `Server` only reads and changes roles, through the database's
//! own client program.
//!
//! Invariants: a role is changed only if it carries its secret's mark, or is unmarked and cannot
//! log in. A run's change is rejected once a newer run has changed one of the roles. Each server's
//! module explains how it guarantees this.

mod admin;
mod client;
pub mod decoders;
mod failure;
mod login;
mod mysql;
mod postgres;
mod presence;
mod redis;
mod roles;
mod server;
mod settings;
pub mod setup;
mod stores;
pub mod url_form;
mod verbs;
mod wrong_password;

use std::process::ExitCode;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub use self::failure::Failure;
use self::mysql::Mysql;
use self::postgres::Postgres;
use self::redis::Redis;
use self::server::Server;
use crate::contract::{Settings, Verb};

/// Runs a built-in source according to the [`contract`](crate::contract): reads the request from
/// `input`, and writes the answer or error to `output`.
pub async fn run(
    name: &str,
    verb: &str,
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> ExitCode {
    let (answer, code) = match dispatch(name, verb, input).await {
        Ok(answer) => (answer, ExitCode::SUCCESS),
        Err(failure) => {
            let error = serde_json::json!({"error": failure.to_string()});
            (error.to_string().into_bytes(), ExitCode::FAILURE)
        }
    };
    let written = async {
        output.write_all(&answer).await?;
        output.write_all(b"\n").await?;
        output.flush().await
    };
    if written.await.is_ok() { code } else { ExitCode::FAILURE }
}

/// Whether a section gives applications a loopback address, which is useless inside a container.
pub fn delivers_loopback(settings: &Settings) -> bool {
    settings::Settings::read(settings.clone())
        .is_ok_and(|settings| settings.hosts.iter().any(settings::Address::is_loopback))
}

pub(crate) fn has_remote_server(settings: &Settings) -> bool {
    settings::Settings::read(settings.clone())
        .is_ok_and(|settings| settings.servers().any(settings::Address::is_remote))
}

async fn dispatch(
    name: &str,
    verb: &str,
    mut input: impl AsyncRead + Unpin,
) -> Result<Vec<u8>, Failure> {
    let verb = verb.parse().map_err(|error| Failure::new(format!("{error}")))?;
    let mut request = Vec::new();
    input
        .read_to_end(&mut request)
        .await
        .map_err(|error| Failure::new(format!("cannot read the request: {error}")))?;

    if stores::NAMES.contains(&name) {
        if verb != Verb::Fetch {
            return Err(Failure::new(format!(
                "{name} is an external store, so its section name must be a prefix followed by *, \
                 such as [\"shop.*\"]"
            )));
        }
        return to_json(&stores::fetch(name, &parse_request(&request)?).await?);
    }
    match name {
        "postgres" => dispatch_verb::<Postgres>(verb, &request).await,
        "mysql" => dispatch_verb::<Mysql>(verb, &request).await,
        "redis" => dispatch_verb::<Redis>(verb, &request).await,
        _ => Err(Failure::new(format!(
            "unknown source {name}: use postgres, mysql, redis, vault, aws, kubernetes or sops, \
             or install a program with that name in /etc/keyhole/sources"
        ))),
    }
}

async fn dispatch_verb<S: Server>(verb: Verb, request: &[u8]) -> Result<Vec<u8>, Failure> {
    match verb {
        Verb::Make => to_json(&verbs::make::<S>(parse_request(request)?).await?),
        Verb::Test => to_json(&verbs::test::<S>(parse_request(request)?).await?),
        Verb::Used => to_json(&verbs::used::<S>(parse_request(request)?).await?),
        Verb::End => to_json(&verbs::end::<S>(parse_request(request)?).await?),
        Verb::List => to_json(&verbs::list::<S>(parse_request(request)?).await?),
        Verb::Adopt => to_json(&verbs::adopt::<S>(parse_request(request)?).await?),
        Verb::Meet => to_json(&presence::meet::<S>(parse_request(request)?).await?),
        Verb::Fetch => Err(Failure::new(
            "a database source rotates a single secret; name its section after that secret, \
             without a *",
        )),
    }
}

fn parse_request<A: DeserializeOwned>(request: &[u8]) -> Result<A, Failure> {
    // serde's message may quote a value.
    serde_json::from_slice(request).map_err(|error| {
        let line = error.line();
        let column = error.column();
        Failure::new(format!("invalid request at line {line}, column {column}"))
    })
}

fn to_json(answer: &impl Serialize) -> Result<Vec<u8>, Failure> {
    serde_json::to_vec(answer).map_err(|_| Failure::new("cannot encode the response as JSON"))
}
