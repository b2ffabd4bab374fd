//! The few calls that a node makes to the socket of Docker or Podman.
//!
//! Invariant: each call has a timeout, and the environment of a container is never decoded.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use keyhole_domain::{OnRotate, PROJECT_LABEL, Timestamp, Verdict};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde::Deserialize;

use super::clock::now;

const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The engine answers when the container has stopped within its own timeout, and has started again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3600);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// The mode of a namespace that belongs to another container.
const SHARED_PREFIX: &str = "container:";
const DEFAULT_STOP_SECONDS: i64 = 10;
const MAX_ANSWER_BYTES: u64 = 16 << 20;
const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// A stop may take this many seconds between its signal and the exit.
const STOP_SECONDS: u64 = 60;
/// A later signal is meant for another run of the container.
const LOG_DELAY_SECONDS: u64 = 10;
/// `docker kill` with one of these asks for no stop.
const RELOAD_SIGNALS: [i32; 3] = [libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2];

/// A container cannot start while the one whose namespaces it uses is down.
static SHARED_RESTART: Mutex<()> = Mutex::new(());

/// A container, as its engine describes it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Container {
    #[serde(skip)]
    socket: PathBuf,
    pub id: String,
    name: String,
    pub state: ContainerState,
    /// How many times the restart policy has restarted the container.
    pub restart_count: u64,
    config: Config,
    host_config: HostConfig,
}

/// The field `State` of a container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ContainerState {
    pub status: String,
    pub pid: u32,
    pub exit_code: i32,
    /// Why its last start has failed.
    error: String,
    #[serde(rename = "OOMKilled")]
    pub oom_killed: bool,
    pub health: Option<ContainerHealth>,
}

/// The result of a container's health checks.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ContainerHealth {
    pub status: String,
    pub failing_streak: u32,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    labels: Option<BTreeMap<String, String>>,
    stop_timeout: Option<i64>,
    /// A name or a number; Podman sends a JSON number.
    stop_signal: serde_json::Value,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    auto_remove: bool,
    network_mode: String,
    ipc_mode: String,
    pid_mode: String,
    restart_policy: RestartPolicy,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    id: String,
    labels: Option<BTreeMap<String, String>>,
    host_config: Option<HostConfig>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
    action: String,
    actor: EventActor,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EventActor {
    attributes: BTreeMap<String, String>,
}

impl Container {
    /// Asks the engine at `socket` about a container. `id` has only hexadecimal digits. The error
    /// is `NotFound` if there is no such container or socket.
    pub fn inspect(socket: &Path, id: &str) -> io::Result<Self> {
        Self::inspect_within(socket, id, INSPECT_TIMEOUT)
    }

    fn inspect_within(socket: &Path, id: &str, timeout: Duration) -> io::Result<Self> {
        let body = call(socket, &format!("GET /containers/{id}/json"), timeout)?;
        // The parser's error could quote the answer.
        let found = serde_json::from_str(&body).map_err(|_| io::ErrorKind::InvalidData)?;
        Ok(Self { socket: socket.to_owned(), id: id.to_owned(), ..found })
    }

    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// Whether a Swarm replaces it when it exits.
    pub fn is_swarm_task(&self) -> bool {
        self.label("com.docker.swarm.task.id").is_some()
    }

    /// Whether it comes from `run --rm`, `compose run` or a Compose hook.
    pub fn is_one_off(&self) -> bool {
        self.host_config.auto_remove
            || self.label("com.docker.compose.oneoff") == Some("True")
            || self.label("com.docker.compose.hook").is_some()
    }

    /// Whether its restart policy starts it again after any exit.
    pub fn always_restarts(&self) -> bool {
        ["always", "unless-stopped"].contains(&self.host_config.restart_policy.name.as_str())
    }

    pub fn has_health_check(&self) -> bool {
        self.state.health.as_ref().is_some_and(|health| !["", "none"].contains(&&*health.status))
    }

    /// The signal that `docker stop` sends first.
    pub fn stop_signal(&self) -> i32 {
        let name = self.config.stop_signal.as_str().unwrap_or("TERM");
        match format!("signal:{name}").parse() {
            Ok(OnRotate::Signal(signal)) => signal.number(),
            _ => name.parse().unwrap_or(libc::SIGTERM),
        }
    }

    /// Whether it has exited, even if it waits for an automatic restart.
    pub fn is_down(&self) -> bool {
        ["exited", "stopped", "dead", "restarting"].contains(&self.state.status.as_str())
    }

    /// Restarts the container, and then those in its namespaces, which would be left in the old ones.
    /// The error is `Interrupted` if the engine has stopped meanwhile.
    pub fn restart(&self) -> io::Result<()> {
        self.restart_with_guests().map_err(|error| {
            // The next engine may answer the ping, but the path leads through this one's `/proc` entry.
            if answers_ping(&self.socket) && self.socket.exists() {
                error
            } else {
                io::Error::new(io::ErrorKind::Interrupted, error)
            }
        })
    }

    fn restart_with_guests(&self) -> io::Result<()> {
        // Those that share its processes end with it, so they are listed first.
        let mut guests = self.guests_of_engine()?;
        let has_guests = guests.iter().flat_map(Self::hosts).any(|name| self.is_named(name));
        let turn = (has_guests || self.hosts().next().is_some()).then(|| SHARED_RESTART.lock());
        if turn.is_some() {
            let state = Self::inspect_within(&self.socket, &self.id, LIST_TIMEOUT)?.state;
            // It has been restarted with its host meanwhile.
            if !has_guests && state.status == "running" && state.pid != self.state.pid {
                return Ok(());
            }
            // A guest may have been down for a restart of its own.
            guests = self.guests_of_engine()?;
        }
        guests.retain(|guest| {
            !guest.is_one_off()
                && (guest.state.status == "running" || !guest.state.error.is_empty())
        });
        self.restart_alone()?;
        let mut hosts = vec![self.clone()];
        let mut outcome = Ok(());
        while let Some(host) = hosts.pop() {
            for guest in
                guests.extract_if(.., |guest| guest.hosts().any(|name| host.is_named(name)))
            {
                if let Err(error) = guest.restart_alone() {
                    outcome = Err(io::Error::other(format!(
                        "cannot restart {}, which shares its namespaces: {error}",
                        guest.name()
                    )));
                }
                hosts.push(guest);
            }
        }
        outcome
    }

    /// The containers that may use another's namespaces.
    fn guests_of_engine(&self) -> io::Result<Vec<Self>> {
        let body = call(&self.socket, "GET /containers/json?all=1", LIST_TIMEOUT)?;
        let listed: Vec<Listed> =
            serde_json::from_str(&body).map_err(|_| io::ErrorKind::InvalidData)?;
        let mut guests = Vec::new();
        for Listed { id, labels, host_config } in listed {
            // The list shows only the network's mode, and an engine may have thousands of containers.
            let project = labels.as_ref().and_then(|labels| labels.get(PROJECT_LABEL));
            let is_sibling = project.is_some_and(|name| self.label(PROJECT_LABEL) == Some(name));
            if id == self.id
                || !(is_sibling
                    || host_config.is_some_and(|host| host.network_mode.starts_with(SHARED_PREFIX)))
            {
                continue;
            }
            match Self::inspect_within(&self.socket, &id, LIST_TIMEOUT) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => guests.push(found?),
            }
        }
        Ok(guests)
    }

    /// Whether it may be down only because the node is restarting its host.
    pub fn follows_its_host(&self) -> bool {
        self.hosts().next().is_some() && SHARED_RESTART.is_locked()
    }

    /// The containers whose namespaces it uses.
    fn hosts(&self) -> impl Iterator<Item = &str> {
        let HostConfig { network_mode, ipc_mode, pid_mode, .. } = &self.host_config;
        [network_mode, ipc_mode, pid_mode]
            .into_iter()
            .filter_map(|mode| mode.strip_prefix(SHARED_PREFIX))
    }

    fn is_named(&self, name: &str) -> bool {
        name == self.id || name == self.name()
    }

    /// Stops the container with its own signal and timeout, if it runs, and starts it.
    fn restart_alone(&self) -> io::Result<()> {
        // Without `t`, Podman 4 kills the container at once.
        let seconds = self.config.stop_timeout.unwrap_or(DEFAULT_STOP_SECONDS);
        call(
            &self.socket,
            &format!("POST /containers/{}/restart?t={seconds}", self.id),
            RESTART_TIMEOUT,
        )
        .map(drop)
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.config.labels.as_ref()?.get(key).map(String::as_str)
    }
}

/// Whether `socket` serves Docker's API.
pub fn answers_ping(socket: &Path) -> bool {
    call(socket, "GET /_ping", INSPECT_TIMEOUT).is_ok_and(|body| body == "OK")
}

/// Whether the engine has signalled a container shortly before its exit, as `docker stop` does.
/// Many programs then exit with an error. `stop_signal` is `None` if the container has been removed.
///
/// The container must have been inspected since its exit. A busy engine logs the signal long after the
/// exit, but keeps the container locked until then.
pub fn was_stopped(
    socket: &Path,
    id: &str,
    stop_signal: Option<i32>,
    started_at: Timestamp,
    exited_at: Timestamp,
) -> io::Result<Verdict> {
    let since = started_at.0.max(exited_at.0.saturating_sub(STOP_SECONDS * NANOS_PER_SECOND));
    let until = now().0.min(exited_at.0 + LOG_DELAY_SECONDS * NANOS_PER_SECOND);
    let [since, until] =
        [since, until].map(|at| format!("{}.{:09}", at / NANOS_PER_SECOND, at % NANOS_PER_SECOND));
    let filters = format!(r#"{{"container":["{id}"],"event":["kill","die"]}}"#);
    let filters: String = filters.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let events = call(
        socket,
        &format!("GET /events?since={since}&until={until}&filters={filters}"),
        INSPECT_TIMEOUT,
    )?;
    for event in events.lines().filter_map(|line| serde_json::from_str::<Event>(line).ok()) {
        let signal = event.actor.attributes.get("signal").and_then(|number| number.parse().ok());
        let is_reload = signal
            .zip(stop_signal)
            .is_some_and(|(sent, stop)| sent != stop && RELOAD_SIGNALS.contains(&sent));
        if event.action == "die" {
            return Ok(Verdict::No);
        } else if !is_reload {
            return Ok(Verdict::Yes);
        }
    }
    // An engine forgets its events when it restarts, so only the exit's own event shows that none is lost.
    Ok(Verdict::Unknown)
}

/// Sends a method and a path, and returns the body of the answer.
pub fn call(socket: &Path, request: &str, timeout: Duration) -> io::Result<String> {
    // A blocking connect would wait forever if a hung engine's queue is full.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let engine = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&engine, &SocketAddrUnix::new(socket)?)?;
    let mut engine = UnixStream::from(engine);
    engine.set_nonblocking(false)?;
    engine.set_read_timeout(Some(timeout))?;
    // HTTP/1.0 has no chunks.
    engine.write_all(
        format!("{request} HTTP/1.0\r\nHost: docker\r\nContent-Length: 0\r\n\r\n").as_bytes(),
    )?;
    let mut response = String::new();
    engine.take(MAX_ANSWER_BYTES).read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::InvalidData)?;
    match head.split(' ').nth(1).and_then(|code| code.parse::<u16>().ok()) {
        Some(200..300) => Ok(body.to_owned()),
        Some(404) => Err(io::ErrorKind::NotFound.into()),
        _ => {
            let refusal: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
            Err(io::Error::other(
                refusal["message"].as_str().unwrap_or("the container engine refused the request"),
            ))
        }
    }
}
