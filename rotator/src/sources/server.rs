//! The interface to a database server, and the connections to all servers of a section.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures::future::join_all;
use keyhole_domain::Diagnosis;
use tokio::net::{TcpStream, UnixStream};

use super::failure::Failure;
use super::login::{Login, Password};
use super::settings::{Address, Settings};
use crate::contract::{CredentialList, RunNumber};

/// How long a server that has failed may take to accept or refuse a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A dump of one database has no users.
pub(super) const RECREATE_ROLES_HINT: &str = "if the database was recreated, repeat 'keyhole rotator add' and run its SQL, or \
    repeat 'keyhole docker compose up'";

/// One of the database users between which rotation alternates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Role {
    pub(super) name: String,
    pub(super) can_log_in: bool,
    /// The newest run that has changed it.
    pub(super) run: Option<RunNumber>,
    /// The secret for which it was changed. Keyhole 0.2 wrote only the run.
    pub(super) secret: Option<String>,
}

/// A change to a role's login.
#[derive(Clone, Copy)]
pub(super) enum LoginChange<'a> {
    SetPassword(&'a Password),
    Revoke,
    /// Only the mark changes.
    Keep,
}

/// How an operator can retire the password of the applications' former role.
pub(super) enum OldLogin {
    /// This SQL revokes it, and locks no administrator out.
    RevokedBy(String),
    /// It may be the only way to administer the server.
    Administrator,
}

impl OldLogin {
    pub(super) fn reminder(&self, role: &str) -> String {
        let advice = match self {
            Self::RevokedBy(sql) => format!("run {sql}"),
            Self::Administrator => "give it a password that only administrators know, and remove old-role from its section".to_owned(),
        };
        format!(
            "the old role {role} can log in, and its password is never rotated; once no \
             application uses the role, {advice}"
        )
    }
}

/// An open session of a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Session {
    /// Unique on its server.
    pub(super) id: String,
    pub(super) from: String,
    pub(super) program: String,
    /// The start in Unix seconds, if known.
    pub(super) since: Option<u64>,
}

/// A session of the administrator. Those of other users do not count, or any of them could stop rotations.
pub(super) struct MarkedSession {
    /// A text that may contain a marker.
    pub(super) text: String,
    pub(super) age_seconds: u64,
}

impl MarkedSession {
    /// Reads the age, a tab and the text.
    pub(super) fn from_row(row: &str) -> Option<Self> {
        let (age, text) = row.split_once('\t')?;
        Some(Self { text: text.to_owned(), age_seconds: age.parse().ok()? })
    }
}

/// What a server reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ServerInfo {
    /// The user of this connection.
    pub(super) administrator: String,
    pub(super) is_replica: bool,
    /// The addresses from which replicas are connected.
    pub(super) replicas: Vec<String>,
    /// Whether applications connect to a different address than the server's own.
    pub(super) may_have_pooler: bool,
    /// Whether the client keeps the password from an impostor, even without `sslmode`.
    pub(super) guards_password: bool,
}

/// A server of a cluster whose users do not replicate.
pub(super) struct ClusterNode {
    pub(super) id: String,
    pub(super) address: String,
    /// Whether it is the server that was asked.
    pub(super) is_self: bool,
}

/// An administrator's connection to a database server.
pub(super) trait Server: Sized {
    const DEFAULT_PORT: u16;
    /// Whether a replica gets the users of its primary.
    const USERS_REPLICATE: bool;
    /// The ways out for a server that the rotator does not verify.
    const HOW_TO_VERIFY: &str = "set rotator-ca to the file of its CA or to \"system\"; or, to do \
        without verification, set sslmode = \"require\", or \"disable\" if it has no TLS";

    /// Rejects unsupported settings, and adds those that the administrator's login implies.
    fn prepare(_settings: &mut Settings) -> Result<(), Failure> {
        Ok(())
    }

    async fn connect(settings: &Settings, address: &Address)
    -> Result<(Self, ServerInfo), Failure>;

    /// Begins a change. Until the connection ends, no other run can change a role.
    async fn lock(&mut self) -> Result<(), Failure>;

    /// The configured roles that exist on the server.
    async fn roles(&mut self) -> Result<Vec<Role>, Failure>;

    /// Changes a role's login, and marks it with the secret and the run.
    async fn change(
        &mut self,
        role: &str,
        run: &RunNumber,
        login: LoginChange<'_>,
    ) -> Result<(), Failure>;

    /// Writes the users to a file, if the server would otherwise forget changes at its next start.
    async fn save(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    /// Adds what would keep [`Self::save`] from working, as far as that shows without writing, and
    /// what it has left unsaved. With `may_save`, it tries that again.
    async fn report_storage(
        &mut self,
        _may_save: bool,
        _listed: &mut CredentialList,
    ) -> Result<(), Failure> {
        Ok(())
    }

    /// Completes the changes, and releases the lock.
    async fn commit(&mut self) -> Result<(), Failure>;

    async fn sessions(&mut self, role: &str) -> Result<Vec<Session>, Failure>;

    /// Samples sessions for roughly `time` at most. A session may be returned twice.
    ///
    /// A program can log in, run a query and disconnect within 2 ms. Polling from this process
    /// misses up to half of such logins, and polling every 10 ms three quarters, so the server or
    /// its client does the sampling, about once per millisecond.
    async fn watch(&mut self, role: &str, time: Duration) -> Result<Vec<Session>, Failure>;

    /// How many times a role has logged in so far, if the server counts that.
    async fn login_count(&mut self, _role: &str) -> Result<Option<u64>, Failure> {
        Ok(None)
    }

    /// Closes all sessions of a role, and ignores those that have just closed.
    async fn close_sessions(&mut self, role: &str) -> Result<(), Failure>;

    /// Lets other connections see `marker` for [`PRESENCE_TIME`](crate::contract::PRESENCE_TIME).
    async fn show(&mut self, marker: &str) -> Result<(), Failure>;

    /// The sessions that may be in [`Self::show`].
    async fn marked_sessions(&mut self) -> Result<Vec<MarkedSession>, Failure>;

    /// The hosts from which a role may log in, if the server restricts and reports them.
    async fn allowed_hosts(&mut self, _role: &str) -> Option<String> {
        None
    }

    /// `None` if the applications' former role has no password that works.
    async fn old_login(&mut self, _role: &str) -> Result<Option<OldLogin>, Failure> {
        Ok(None)
    }

    /// All servers of its cluster, if it is in one.
    async fn cluster_nodes(&mut self) -> Result<Vec<ClusterNode>, Failure> {
        Ok(Vec::new())
    }

    /// The value of the secret.
    fn value(settings: &Settings, login: &Login) -> String;

    /// Logs in as the applications do. Returns the role that the server sees.
    async fn log_in(
        settings: &Settings,
        address: &Address,
        login: &Login,
    ) -> Result<String, Failure>;
}

pub(super) struct ConnectedServer<S> {
    pub(super) address: Address,
    pub(super) server: S,
    pub(super) info: ServerInfo,
}

pub(super) struct FailedServer {
    pub(super) failure: Failure,
    pub(super) reachability: Reachability,
}

/// The outcome of a plain socket connection to a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reachability {
    Accepted,
    /// The connection was refused, so nobody can log in there.
    Down,
    Unknown,
}

pub(super) async fn probe<S: Server>(address: &Address) -> Reachability {
    let connect = async {
        if address.is_socket() {
            return UnixStream::connect(&address.host).await.map(drop);
        }
        TcpStream::connect((address.host.as_str(), address.port.unwrap_or(S::DEFAULT_PORT)))
            .await
            .map(drop)
    };
    match tokio::time::timeout(PROBE_TIMEOUT, connect).await {
        Ok(Ok(())) => Reachability::Accepted,
        Ok(Err(error))
            if error.kind() == io::ErrorKind::ConnectionRefused && !address.is_socket() =>
        {
            Reachability::Down
        }
        _ => Reachability::Unknown,
    }
}

/// Adds the ways out, if the server could not be verified.
fn with_tls_advice(failure: Failure, settings: &Settings) -> Failure {
    let advice = match failure.diagnosis {
        Some(Diagnosis::WANTS_PLAIN_PASSWORD) => {
            "let it use scram-sha-256, or verify it: in rotator.toml, set rotator-ca to the file of \
             its CA, or to \"system\""
        }
        Some(Diagnosis::BAD_CERTIFICATE | Diagnosis::TLS_FAILED)
            if settings.rotator_ca.is_some() =>
        {
            "in rotator.toml, set rotator-ca to the file of the server's CA, and use a host name \
             from its certificate; or, to do without verification, replace rotator-ca with sslmode \
             = \"require\", or with \"disable\" if the server has no TLS"
        }
        _ => return failure,
    };
    failure.advice(advice)
}

/// All servers of a section. At least one is connected.
pub(super) struct Servers<S> {
    pub(super) connected: Vec<ConnectedServer<S>>,
    pub(super) failed: Vec<FailedServer>,
}

impl<S: Server> Servers<S> {
    pub(super) async fn connect(settings: &Settings) -> Result<Self, Failure> {
        let connect = async |address: &Address| match S::connect(settings, address).await {
            Ok((server, info)) => Ok(ConnectedServer { address: address.clone(), server, info }),
            Err(failure) => Err(FailedServer {
                failure: with_tls_advice(failure, settings),
                reachability: probe::<S>(address).await,
            }),
        };
        let mut servers = Self { connected: Vec::new(), failed: Vec::new() };
        for outcome in join_all(settings.servers().map(connect)).await {
            match outcome {
                Ok(connected) => servers.connected.push(connected),
                Err(failed) => servers.failed.push(failed),
            }
        }
        if servers.connected.is_empty() {
            let mut failures = servers.failures();
            let no_user =
                [Diagnosis::LOGIN_FAILED, Diagnosis::NO_SUCH_ROLE, Diagnosis::HOST_REFUSED]
                    .map(Some);
            if servers.failed.iter().any(|failed| no_user.contains(&failed.failure.diagnosis)) {
                failures.push(RECREATE_ROLES_HINT.to_owned());
            }
            return Err(Failure::new(failures.join("; ")));
        }
        Ok(servers)
    }

    /// The error of each failed connection.
    pub(super) fn failures(&self) -> Vec<String> {
        self.failed.iter().map(|failed| failed.failure.to_string()).collect()
    }

    /// The servers on which roles have to be changed.
    pub(super) fn with_own_users(&mut self) -> Result<Vec<&mut ConnectedServer<S>>, Failure> {
        if !S::USERS_REPLICATE {
            return Ok(self.connected.iter_mut().collect());
        }
        let failures: String =
            self.failures().iter().map(|failure| format!(" ({failure})")).collect();
        let primary = self.connected.iter_mut().find(|server| !server.info.is_replica);
        primary.map(|primary| vec![primary]).ok_or_else(|| {
            Failure::new(format!(
                "only replicas are reachable{failures}; add every server that can become the \
                 primary to the setting hosts"
            ))
        })
    }

    /// Fails if the servers are in a cluster, and the section does not list all of its members.
    pub(super) async fn require_whole_cluster(&mut self) -> Result<(), Failure> {
        let mut nodes = Vec::new();
        for connected in &mut self.connected {
            nodes.extend(connected.server.cluster_nodes().await?);
        }
        let is_connected = |id: &str| nodes.iter().any(|node| node.is_self && node.id == id);
        let others: BTreeSet<&str> = nodes
            .iter()
            .filter(|node| !is_connected(&node.id))
            .map(|node| node.address.as_str())
            .collect();
        if others.len() <= self.failed.len() {
            return Ok(());
        }
        let others = Vec::from_iter(others).join(", ");
        Err(Failure::new(format!(
            "each server of the cluster has its own users: add {others} to hosts"
        )))
    }

    /// Says so, if nobody has decided about TLS, and an impostor could get the rotator's password.
    pub(super) fn unverified_reminder(&self, settings: &Settings) -> Option<String> {
        let exposed = self.connected.iter().find(|server| {
            server.address.is_remote()
                && !server.info.guards_password
                && settings.for_rotator(&server.address).sslmode.is_none()
        })?;
        Some(format!(
            "the rotator does not verify {}, so another server at that address could get its \
             password; in rotator.toml, {}",
            exposed.address,
            S::HOW_TO_VERIFY
        ))
    }

    /// The replicas' addresses, if there are more replicas than the settings list. A server does
    /// not know at which address clients reach its replicas, so only the counts can be compared.
    pub(super) fn unlisted_replicas(&self) -> Option<String> {
        let replicas: Vec<&str> = self
            .connected
            .iter()
            .flat_map(|server| &server.info.replicas)
            .map(String::as_str)
            .collect();
        let listed_count = self.connected.iter().filter(|server| server.info.is_replica).count()
            + self.failed.len();
        (replicas.len() > listed_count)
            .then(|| Vec::from_iter(BTreeSet::from_iter(replicas)).join(", "))
    }
}
