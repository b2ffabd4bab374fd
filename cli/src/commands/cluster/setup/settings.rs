//! The options of this machine's services. They are variables in the file [`UNIT_FILE`], which the units
//! of systemd read.

use std::fs::{OpenOptions, Permissions};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use keyhole_client::options::environment_file::quoted;
use keyhole_client::options::host::NODE_SOCKET;
use keyhole_manager::app::ManagerConfig;
use keyhole_manager::unlock::UnlockProgram;
use keyhole_node_fs::config::NodeConfig;
use keyhole_terminal::failure::Failure;
use nix::unistd::Group;

use crate::commands::manager::ManagerRunArgs;
use crate::commands::node::NodeRunArgs;
use crate::options::config::{LayeredCommand, UnitEnvironment};
use crate::options::unit_file::{CommandLine, UNIT_FILE, UnitFile};

const ADVERTISE: &str = "KEYHOLE_MANAGER_RUN_ADVERTISE";
const KEK_FILE: &str = "KEYHOLE_MANAGER_RUN_KEK_FILE";
const UNLOCK_WITH: &str = "KEYHOLE_MANAGER_RUN_UNLOCK_WITH";

/// The variables of a file, and those that will be added to it.
#[derive(Debug, Default)]
pub(super) struct UnitVariables {
    /// `None` on a machine without the units.
    existing: Option<UnitEnvironment>,
    added: Vec<(&'static str, String)>,
}

impl UnitVariables {
    /// Reads the file of this machine's units. A line without effect is an error, because it may name the key file.
    pub(super) fn read(command_line: CommandLine) -> Result<Self, Failure> {
        let file = UnitFile::read()
            .map_err(|error| Failure::new(format!("cannot read {UNIT_FILE}: {error}")))?;
        match file.warnings(command_line).as_slice() {
            [] => Ok(Self::from_file(&file)),
            mistakes => Err(Failure::new(mistakes.join("; "))),
        }
    }

    fn from_file(file: &UnitFile) -> Self {
        Self { existing: Some(file.variables()), added: Vec::new() }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.existing.as_ref()?.get(name).map(String::as_str)
    }

    /// The options with which this machine's manager will start. `file` is the options file of this process, which
    /// a unit does not get.
    pub(super) fn manager(&self, file: Option<&Path>) -> Result<ManagerConfig, Failure> {
        let config = match &self.existing {
            Some(variables) => ManagerRunArgs::unit_config(variables)?,
            None => LayeredCommand::predict::<ManagerRunArgs>(
                &["manager", "run"],
                &["--existing"],
                file,
                None,
            )?
            .config()?,
        };
        Ok(ManagerConfig { force_new_cluster: false, metrics: None, ..config })
    }

    /// The same for this machine's node.
    pub(super) fn node(&self, file: Option<&Path>) -> Result<NodeConfig, Failure> {
        let unit = self.existing.as_ref();
        let file = if unit.is_some() { self.get("KEYHOLE_CONFIG").map(Path::new) } else { file };
        let args = LayeredCommand::predict::<NodeRunArgs>(&["node", "run"], &[], file, unit)?;
        args.logs.filter()?;
        Ok(args.config())
    }

    /// Decides at which address other machines reach this machine's manager, and remembers it for all
    /// later starts. `None` if no other machine can reach this one.
    pub(super) fn advertise(
        &mut self,
        config: &mut ManagerConfig,
        requested: Option<String>,
    ) -> Option<String> {
        let listen = &config.listen;
        let is_wildcard =
            listen.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified());
        if requested.is_none() {
            if let Some(configured) = &config.advertise {
                return Some(configured.clone());
            }
            if !is_wildcard {
                return Some(listen.clone());
            }
        }
        let port = listen.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let address = match requested {
            Some(address) => address,
            None => SocketAddr::new(outbound_address()?, port?).to_string(),
        };
        self.added.push((ADVERTISE, address.clone()));
        config.advertise = Some(address.clone());
        Some(address)
    }

    /// Remembers the key file for all later starts, and returns its absolute path.
    pub(super) fn kek_file(
        &mut self,
        config: &mut ManagerConfig,
        file: &Path,
    ) -> Result<PathBuf, Failure> {
        let invalid =
            |reason: &str| Failure::new(format!("--kek-file {}: {reason}", file.display()));
        let absolute = std::path::absolute(file).map_err(|error| invalid(&error.to_string()))?;
        if absolute.is_dir() {
            return Err(invalid("this is a directory; specify a file in it"));
        }
        // Creating it could hide that its device is not mounted.
        if absolute.parent().is_some_and(|dir| !dir.is_dir() && dir != config.data_dir) {
            return Err(invalid("its directory does not exist; mount or create it first"));
        }
        let text = absolute.to_str().ok_or_else(|| invalid("the path is not UTF-8"))?;
        self.added.push((KEK_FILE, text.to_owned()));
        config.kek_file = Some(absolute.clone());
        Ok(absolute)
    }

    /// Remembers the unlock program for all later starts.
    pub(super) fn unlock_with(&mut self, config: &mut ManagerConfig, program: UnlockProgram) {
        self.added.push((UNLOCK_WITH, program.to_string()));
        config.unlock_with = Some(program);
    }

    /// The variables of the units. `None` on a machine without them.
    pub(super) fn variables(&self) -> Option<UnitEnvironment> {
        self.existing.clone()
    }

    /// The host name with which this machine's node joins.
    pub(super) fn hostname(&self) -> String {
        match self.get("KEYHOLE_NODE_RUN_HOSTNAME") {
            Some(hostname) => hostname.to_owned(),
            None => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        }
    }

    /// The control socket of this machine's node.
    pub(super) fn node_socket(&self) -> &Path {
        Path::new(self.get("KEYHOLE_NODE_RUN_CONTROL_SOCKET").unwrap_or(NODE_SOCKET))
    }

    /// Whether [`Self::save`] will have to write to the file.
    pub(super) fn has_unsaved(&self) -> bool {
        self.existing.is_some() && !self.added.is_empty()
    }

    /// Adds the new variables to the file.
    pub(super) fn save(&self) -> Result<(), Failure> {
        if self.added.is_empty() {
            return Ok(());
        }
        self.append_to_file()
            .map_err(|error| Failure::new(format!("cannot write {UNIT_FILE}: {error}")))
    }

    fn append_to_file(&self) -> io::Result<()> {
        let needs_newline =
            std::fs::read(UNIT_FILE).is_ok_and(|text| !text.is_empty() && !text.ends_with(b"\n"));
        let mut lines = if needs_newline { "\n".to_owned() } else { String::new() };
        for (name, value) in &self.added {
            lines += &format!("{name}={}\n", quoted(value));
        }
        if !Path::new(UNIT_FILE).exists() {
            create_unit_file()?;
        }
        OpenOptions::new().append(true).open(UNIT_FILE)?.write_all(lines.as_bytes())
    }
}

/// As the package does: the file may get a token later, and the manager reads it to check its next start.
fn create_unit_file() -> io::Result<()> {
    if let Some(dir) = Path::new(UNIT_FILE).parent() {
        std::fs::create_dir_all(dir)?;
    }
    let file = OpenOptions::new().append(true).create(true).mode(0o600).open(UNIT_FILE)?;
    if let Some(group) = Group::from_name(super::services::MANAGER)? {
        fchown(&file, None, Some(group.gid.as_raw()))?;
        file.set_permissions(Permissions::from_mode(0o640))?;
    }
    Ok(())
}

/// The address from which this machine reaches others. `None` if it has no route to them.
fn outbound_address() -> Option<IpAddr> {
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

    fn variables(text: &str) -> UnitVariables {
        UnitVariables::from_file(&UnitFile::parse(text))
    }

    #[test]
    fn settings_are_read_as_systemd_reads_them() {
        let settings = variables(
            "# A comment=1\n; B=2\nKEYHOLE_NODE_RUN_HOSTNAME=one\n\n KEYHOLE_NODE_RUN_HOSTNAME = \"two x\" \n\
             KEYHOLE_MANAGER_RUN_KEK_FILE='/k'\nKEYHOLE_MANAGER_RUN_SOCKET=\nnothing",
        );
        assert_eq!(settings.hostname(), "two x");
        let config = settings.manager(Some(Path::new("/not/the/units"))).unwrap();
        assert_eq!(config.kek_file.as_deref(), Some(Path::new("/k")));
        assert_eq!(config.socket, ManagerConfig::new("/m").socket);
        let invalid = variables("KEYHOLE_MANAGER_RUN_CERT_EXPIRY=soon").manager(None);
        assert!(invalid.unwrap_err().to_string().contains("CERT_EXPIRY: invalid value 'soon'"));
    }

    #[test]
    fn the_units_variables_override_its_options_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let options = "[secret.ls]\nquiet = true\n[manager.run]\nkek_file = '/k'\nlisten = 'a:1'\ndata-dir = '/d'\ninit = true";
        std::fs::write(file.path(), options).unwrap();
        let unit =
            format!("KEYHOLE_CONFIG={}\nKEYHOLE_MANAGER_RUN_LISTEN=b:2", file.path().display());
        let config = variables(&unit).manager(None).unwrap();
        assert_eq!(
            (config.kek().to_str(), &*config.listen, config.init),
            (Some("/k"), "b:2", false)
        );
        assert_eq!(config.data_dir, Path::new("/var/lib/keyhole/manager"));
        let without_units = UnitVariables::default().manager(Some(file.path())).unwrap();
        assert_eq!(without_units.data_dir, Path::new("/d"));
    }

    #[test]
    fn a_configured_address_is_kept() {
        let advertised = |text: &str, requested: Option<&str>| {
            let mut settings = variables(text);
            let mut config = settings.manager(None).unwrap();
            let address = settings.advertise(&mut config, requested.map(str::to_owned)).unwrap();
            (address, config.advertise, settings.added.len())
        };
        let set = |address: &str| Some(address.to_owned());
        let listen = "KEYHOLE_MANAGER_RUN_LISTEN=10.0.0.1:7000";
        assert_eq!(advertised(listen, None), ("10.0.0.1:7000".to_owned(), None, 0));
        assert_eq!(advertised(listen, Some("db:7")), ("db:7".to_owned(), set("db:7"), 1));
        let both = format!("{listen}\nKEYHOLE_MANAGER_RUN_ADVERTISE=db:1");
        assert_eq!(advertised(&both, None), ("db:1".to_owned(), set("db:1"), 0));
    }
}
