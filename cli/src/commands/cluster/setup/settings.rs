//! The options of this machine's services. They are variables in the file [`FILE`], which the units
//! of systemd read.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use keyhole_manager::app::ManagerConfig;

use crate::options::host::NODE_SOCKET;
use crate::terminal::failure::Failure;

const FILE: &str = "/etc/default/keyhole";
const ADVERTISE: &str = "KEYHOLE_MANAGER_RUN_ADVERTISE";
const LISTEN: &str = "KEYHOLE_MANAGER_RUN_LISTEN";
/// The port of a manager without other settings.
const PORT: u16 = 7070;

/// The variables of a file, and those that will be added to it.
#[derive(Debug, Default)]
pub(super) struct UnitVariables {
    known: Vec<(String, String)>,
    added: Vec<(&'static str, String)>,
}

impl UnitVariables {
    /// Reads the file of this machine's units.
    pub(super) fn read() -> Result<Self, Failure> {
        match std::fs::read_to_string(FILE) {
            Ok(text) => Ok(Self::of(&text)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(Failure::new(format!("cannot read {FILE}: {error}"))),
        }
    }

    /// The variables in a text in the format of systemd's `EnvironmentFile=`.
    fn of(text: &str) -> Self {
        let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
        let assignments = lines.filter_map(|line| line.split_once('='));
        let known = assignments.map(|(name, value)| {
            let value = value.trim();
            let quoted = ['"', '\''].into_iter().find_map(|quote| {
                value.strip_prefix(quote).and_then(|value| value.strip_suffix(quote))
            });
            (name.trim().to_owned(), quoted.unwrap_or(value).to_owned())
        });
        Self { known: known.collect(), added: Vec::new() }
    }

    /// The value of a variable. If several lines set it, the last one counts, as for systemd. An
    /// empty value counts as none.
    fn get(&self, name: &str) -> Option<&str> {
        let known = self.known.iter().map(|(known, value)| (known.as_str(), value));
        let all = known.chain(self.added.iter().map(|(added, value)| (*added, value)));
        let value = all.rev().find(|(set, _)| *set == name).map(|(_, value)| value.as_str());
        value.filter(|value| !value.is_empty())
    }

    /// Decides at which address other machines reach this machine's manager, and remembers it for all
    /// later starts. `None` if no other machine can reach this one.
    pub(super) fn advertise(&mut self, typed: Option<String>) -> Option<String> {
        let listen = self.get(LISTEN);
        let any = |listen: &&str| {
            listen.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified())
        };
        let set = self.get(ADVERTISE).or(listen.filter(|listen| !any(listen)));
        if let (None, Some(set)) = (&typed, set) {
            return Some(set.to_owned());
        }
        let port = listen.and_then(|listen| listen.rsplit_once(':')?.1.parse().ok());
        let found = || Some(SocketAddr::new(own_address()?, port.unwrap_or(PORT)).to_string());
        let address = typed.or_else(found)?;
        self.added.push((ADVERTISE, address.clone()));
        Some(address)
    }

    /// The options of this machine's manager that matter when its store is made.
    pub(super) fn manager(&self, folder: &str) -> Result<ManagerConfig, Failure> {
        let of = |option: &str| self.get(&format!("KEYHOLE_MANAGER_RUN_{option}"));
        let defaults = ManagerConfig::new(folder);
        let cert_expiry = match of("CERT_EXPIRY") {
            Some(time) => humantime::parse_duration(time).map_err(|error| {
                Failure::new(format!("{FILE}: KEYHOLE_MANAGER_RUN_CERT_EXPIRY={time}: {error}"))
            })?,
            None => defaults.cert_expiry,
        };
        Ok(ManagerConfig {
            listen: of("LISTEN").map_or(defaults.listen, str::to_owned),
            advertise: of("ADVERTISE").map(str::to_owned),
            socket: of("SOCKET").map_or(defaults.socket, PathBuf::from),
            kek_file: of("KEK_FILE").map(PathBuf::from),
            cert_expiry,
            ..defaults
        })
    }

    /// The host name with which this machine's node joins.
    pub(super) fn hostname(&self) -> String {
        let own = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        self.get("KEYHOLE_NODE_RUN_HOSTNAME").map_or_else(own, str::to_owned)
    }

    /// The control socket of this machine's node.
    pub(super) fn node_socket(&self) -> &Path {
        Path::new(self.get("KEYHOLE_NODE_RUN_CONTROL_SOCKET").unwrap_or(NODE_SOCKET))
    }

    /// Adds the new variables to the file.
    pub(super) fn save(&self) -> Result<(), Failure> {
        if self.added.is_empty() {
            return Ok(());
        }
        let write = || -> io::Result<()> {
            let ends =
                std::fs::read(FILE).is_ok_and(|text| !text.is_empty() && !text.ends_with(b"\n"));
            let mut lines = if ends { "\n".to_owned() } else { String::new() };
            for (name, value) in &self.added {
                lines += &format!("{name}={value}\n");
            }
            if let Some(folder) = Path::new(FILE).parent() {
                std::fs::create_dir_all(folder)?;
            }
            OpenOptions::new().append(true).create(true).open(FILE)?.write_all(lines.as_bytes())
        };
        write().map_err(|error| Failure::new(format!("cannot write {FILE}: {error}")))
    }
}

/// The address from which this machine reaches others. `None` if it has no route to them.
fn own_address() -> Option<IpAddr> {
    // This sends nothing. The kernel only chooses a route to an address that is reserved for examples.
    let routes = [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")];
    routes.into_iter().find_map(|(any, other)| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(other).ok()?;
        socket.local_addr().ok().map(|address| address.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_as_systemd_reads_them() {
        let settings = UnitVariables::of(
            "# A comment=1\n; B=2\nKEYHOLE_NODE_RUN_HOSTNAME=one\n\n KEYHOLE_NODE_RUN_HOSTNAME = \"two x\" \n\
             KEYHOLE_MANAGER_RUN_KEK_FILE='/k'\nKEYHOLE_MANAGER_RUN_SOCKET=\nnothing",
        );
        assert_eq!(settings.hostname(), "two x");
        let config = settings.manager("/m").unwrap();
        assert_eq!(config.kek_file.as_deref(), Some(Path::new("/k")));
        assert_eq!(config.socket, ManagerConfig::new("/m").socket);
        let wrong = UnitVariables::of("KEYHOLE_MANAGER_RUN_CERT_EXPIRY=soon").manager("/m");
        assert!(wrong.unwrap_err().to_string().contains("CERT_EXPIRY=soon"));
    }

    #[test]
    fn an_address_that_is_set_already_stays() {
        let advertised = |text: &str, typed: Option<&str>| {
            let mut settings = UnitVariables::of(text);
            let address = settings.advertise(typed.map(str::to_owned)).unwrap();
            (address, settings.manager("/m").unwrap().advertise, settings.added.len())
        };
        let set = |address: &str| Some(address.to_owned());
        let listen = "KEYHOLE_MANAGER_RUN_LISTEN=10.0.0.1:7000";
        assert_eq!(advertised(listen, None), ("10.0.0.1:7000".to_owned(), None, 0));
        assert_eq!(advertised(listen, Some("db:7")), ("db:7".to_owned(), set("db:7"), 1));
        let both = format!("{listen}\nKEYHOLE_MANAGER_RUN_ADVERTISE=db:1");
        assert_eq!(advertised(&both, None), ("db:1".to_owned(), set("db:1"), 0));
    }
}
