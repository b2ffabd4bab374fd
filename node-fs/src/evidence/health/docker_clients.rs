//! Finds the processes that run Docker containers in the foreground.
//!
//! Invariant: only a process itself says what it runs, so no container's labels can choose a unit.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use keyhole_domain::FOREGROUND_PREFIX;

use crate::kernel::engine::Container;
use crate::kernel::processes;

#[derive(Debug)]
pub(super) enum DockerClient {
    /// Docker's own client, with its arguments.
    Plain(Vec<String>),
    /// `keyhole docker`, with the containers and services that it has recorded
    /// (docs/decisions.md#docker).
    Keyhole(Vec<String>),
}

impl DockerClient {
    /// Any user can give a program such a name, so only those count who control the engine anyway.
    pub(super) fn inspect(pid: u32, sockets: &[PathBuf]) -> Option<Self> {
        match &processes::read(pid, "comm").ok()?[..] {
            b"docker\n" if processes::owner(pid).ok()? == 0 => {
                let command_line = processes::read_text(pid, "cmdline").ok()?;
                Some(Self::Plain(command_line.split(['\0', '=']).map(str::to_owned).collect()))
            }
            b"keyhole\n" if is_keyhole_docker(pid, sockets) => {
                let records =
                    processes::descriptors(pid).ok()?.flatten().filter_map(|(_, path)| {
                        let name = path.to_str()?.strip_circumfix("/memfd:", " (deleted)")?;
                        name.strip_prefix(FOREGROUND_PREFIX).map(str::to_owned)
                    });
                Some(Self::Keyhole(records.collect()))
            }
            _ => None,
        }
    }

    pub(super) fn runs(&self, container: &Container, service: &str) -> bool {
        match self {
            Self::Plain(arguments) => runs_container(arguments, container.name()),
            Self::Keyhole(records) => records.iter().any(|record| {
                *record == container.id || (record == service && !container.is_one_off())
            }),
        }
    }
}

fn is_keyhole_docker(pid: u32, sockets: &[PathBuf]) -> bool {
    let command_line = processes::read_text(pid, "cmdline").unwrap_or_default();
    let status = processes::read_text(pid, "status").unwrap_or_default();
    let has_id = |field: &str, id: u32| {
        let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default();
        line.split_whitespace().any(|number| number.parse() == Ok(id))
    };
    let mut groups = sockets.iter().filter_map(|socket| Some(socket.metadata().ok()?.gid()));
    command_line.split('\0').any(|argument| argument == "docker")
        && (has_id("Uid:", 0) || groups.any(|gid| has_id("Gid:", gid) || has_id("Groups:", gid)))
}

/// Whether these are the arguments of `docker run --name NAME` or `docker start NAME`.
fn runs_container(arguments: &[String], name: &str) -> bool {
    match arguments {
        [_, verb, rest @ ..] if verb == "start" => rest.iter().any(|argument| argument == name),
        _ => arguments
            .iter()
            .skip_while(|argument| *argument != "--name")
            .nth(1)
            .is_some_and(|given| given == name),
    }
}
