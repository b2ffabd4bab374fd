//! The settings of the built-in database sources.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use serde::Deserialize;

use super::failure::Failure;
use crate::contract;

/// Instead of a file: the CAs that the machine trusts.
pub const SYSTEM_CAS: &str = "system";

/// How the applications get the login.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Format {
    /// The configuration file of the server's own client.
    #[default]
    File,
    Url,
    /// An object with a field for each part of the login, for templates.
    Json,
}

/// The required level of TLS, as in libpq.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum SslMode {
    Disable,
    /// Encrypt, but do not authenticate the server.
    Require,
    /// Verify the server's certificate chain.
    VerifyCa,
    /// Verify the chain and the host name.
    VerifyFull,
}

impl SslMode {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Disable => "disable",
            Self::Require => "require",
            Self::VerifyCa => "verify-ca",
            Self::VerifyFull => "verify-full",
        }
    }
}

/// Where a server listens.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Address {
    /// A name, an address, or the path of a socket.
    pub(super) host: String,
    pub(super) port: Option<u16>,
}

impl Address {
    pub(super) fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self.host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }

    pub(super) fn is_socket(&self) -> bool {
        self.host.starts_with('/')
    }

    /// Whether a connection may leave this machine. The database of a Compose project has a
    /// link-local address on a private bridge.
    pub(super) fn is_remote(&self) -> bool {
        let is_link_local =
            self.host.parse().is_ok_and(|address: Ipv4Addr| address.is_link_local());
        !self.is_socket() && !self.is_loopback() && !is_link_local
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    /// Reads `HOST`, `HOST:PORT`, `[::1]:PORT` or `::1`.
    fn try_from(text: String) -> Result<Self, String> {
        let text = text.trim();
        // A URL may have a password before the host.
        let shown = text.rsplit('@').next().unwrap_or_default();
        let invalid = || {
            format!(
                "invalid host {shown:?}: use HOST, HOST:PORT or a socket path, with only letters, \
                 digits and _-.:/"
            )
        };
        let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((host, "")) => (host, None),
            Some((host, port)) => (host, Some(port.strip_prefix(':').ok_or_else(invalid)?)),
            None if text.matches(':').count() != 1 || text.starts_with('/') => (text, None),
            None => text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port))),
        };
        if !is_plain(host, b"_-.:/") || host.starts_with('-') {
            return Err(invalid());
        }
        Ok(Self {
            host: host.to_owned(),
            port: port.map(str::parse).transpose().map_err(|_| invalid())?,
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            None => f.write_str(&self.host),
            Some(port) if self.host.contains(':') => write!(f, "[{}]:{port}", self.host),
            Some(port) => write!(f, "{}:{port}", self.host),
        }
    }
}

/// One section of `rotator.toml`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Settings {
    /// The name of the secret.
    pub(super) name: String,
    /// `hosts` as a comma-separated string.
    host: Option<String>,
    /// Where the applications reach the servers. After [`Settings::read`], there is at least one.
    #[serde(default)]
    pub(super) hosts: Vec<Address>,
    /// The comma-separated addresses at which the rotator reaches these servers, if they differ
    /// from `hosts`.
    rotator_host: Option<String>,
    /// From `rotator_host`, or else the same as `hosts`.
    #[serde(skip)]
    own_hosts: Vec<Address>,
    /// Further servers, which are left out of the secret's value.
    #[serde(default)]
    replicas: Vec<Address>,
    /// The default for addresses without a port.
    port: Option<u16>,
    pub(super) dbname: Option<String>,
    /// The users between which rotation alternates.
    pub(super) roles: Vec<String>,
    /// The user that the applications had before. It is watched, and never changed.
    pub(super) old_role: Option<String>,
    /// A file with the administrator's login.
    pub(super) admin: PathBuf,
    #[serde(default)]
    pub(super) format: Format,
    pub(super) sslmode: Option<SslMode>,
    /// These paths must be valid for both the rotator and the applications.
    pub(super) sslrootcert: Option<String>,
    pub(super) sslcert: Option<String>,
    pub(super) sslkey: Option<String>,
    /// The file of the CA with which the rotator verifies remote servers, or [`SYSTEM_CAS`].
    /// Applications do not get it.
    pub(super) rotator_ca: Option<String>,
    /// Appended to the query of a URL.
    pub(super) query: Option<String>,
    /// Whether the rotator's machine may log in with the roles.
    #[serde(default = "yes")]
    pub(super) login_test: bool,
}

fn parse_addresses(list: &str) -> Result<Vec<Address>, String> {
    list.split(',').map(|host| Address::try_from(host.to_owned())).collect()
}

/// Whether one of these comma-separated addresses is on another machine.
pub fn has_remote_address(list: &str) -> bool {
    parse_addresses(list).is_ok_and(|addresses| addresses.iter().any(Address::is_remote))
}

fn yes() -> bool {
    true
}

pub(super) fn is_plain(text: &str, extra: &[u8]) -> bool {
    !text.is_empty()
        && text.len() <= 200
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || extra.contains(&byte))
}

/// The message does not repeat `text`, which may be a key that was pasted in place of its path.
fn check_characters(key: &str, text: &str, extra: &str) -> Result<(), Failure> {
    if is_plain(text, extra.as_bytes()) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "invalid {key} in rotator.toml: only letters, digits and {extra} are allowed"
    )))
}

fn has_duplicates<T: PartialEq>(items: &[T]) -> bool {
    items.iter().enumerate().any(|(index, item)| items[..index].contains(item))
}

impl Settings {
    /// Parses and validates the settings. Valid strings need no quoting in SQL or option files.
    pub(super) fn read(settings: contract::Settings) -> Result<Self, Failure> {
        let invalid = |reason: &dyn fmt::Display| {
            Failure::new(format!("invalid settings in rotator.toml: {reason}"))
        };
        let mut settings: Self =
            serde_json::from_value(settings.into()).map_err(|error| invalid(&error))?;

        match settings.host.take() {
            Some(hosts) if settings.hosts.is_empty() => {
                settings.hosts = parse_addresses(&hosts).map_err(|reason| invalid(&reason))?;
            }
            None if !settings.hosts.is_empty() => {}
            _ => return Err(invalid(&"set either host or hosts")),
        }
        settings.own_hosts = match &settings.rotator_host {
            Some(hosts) => parse_addresses(hosts).map_err(|reason| invalid(&reason))?,
            None => settings.hosts.clone(),
        };
        if settings.own_hosts.len() != settings.hosts.len() {
            return Err(invalid(&"rotator-host needs one address for each host"));
        }
        for address in
            settings.hosts.iter_mut().chain(&mut settings.own_hosts).chain(&mut settings.replicas)
        {
            address.port = address.port.or(settings.port);
        }

        settings.check_strings()?;
        if settings.roles.len() < 2 || has_duplicates(&settings.roles) {
            return Err(Failure::new(
                "invalid roles in rotator.toml: rotation alternates between two different users, \
                 such as roles = [\"shop_a\", \"shop_b\"]",
            ));
        }
        if has_duplicates(&Vec::from_iter(settings.servers())) {
            return Err(invalid(&"a server is listed twice"));
        }
        if !settings.has_tls() && settings.tls_files().next().is_some() {
            return Err(invalid(
                &"TLS certificates and keys need an sslmode, such as sslmode = \"verify-full\"",
            ));
        }
        Ok(settings)
    }

    fn check_strings(&self) -> Result<(), Failure> {
        for role in &self.roles {
            check_characters("role", role, "_-.")?;
        }
        for (key, text, extra) in [
            ("name", Some(&self.name), "_-."),
            ("old-role", self.old_role.as_ref(), "_-."),
            ("dbname", self.dbname.as_ref(), "_-.:/"),
            ("query", self.query.as_ref(), "_-.:/=&%+,"),
            ("rotator-ca", self.rotator_ca.as_ref(), "_-./"),
        ] {
            if let Some(text) = text {
                check_characters(key, text, extra)?;
            }
        }
        for (key, path) in self.tls_files() {
            check_characters(key, path, "_-./")?;
        }
        Ok(())
    }

    /// All servers that the rotator connects to.
    pub(super) fn servers(&self) -> impl Iterator<Item = &Address> {
        self.own_hosts.iter().chain(&self.replicas)
    }

    /// Whether `address` is the only host. Only then may the administrator's file override it,
    /// since the file holds one address.
    pub(super) fn is_only_host(&self, address: &Address) -> bool {
        self.own_hosts == std::slice::from_ref(address)
    }

    /// The applications' address for one of [`Self::servers`].
    pub(super) fn public_address<'a>(&'a self, rotator_address: &'a Address) -> &'a Address {
        self.own_hosts
            .iter()
            .position(|host| host == rotator_address)
            .map_or(rotator_address, |position| &self.hosts[position])
    }

    /// The settings for the rotator's own connections to `address`.
    pub(super) fn for_rotator(&self, address: &Address) -> Self {
        let mut own = self.clone();
        if self.rotator_ca.is_some() && address.is_remote() {
            own.sslmode = Some(SslMode::VerifyFull);
            own.sslrootcert.clone_from(&self.rotator_ca);
        }
        own
    }

    pub(super) fn has_tls(&self) -> bool {
        self.sslmode.is_some_and(|mode| mode != SslMode::Disable)
    }

    /// The files for TLS, by the names of their settings.
    pub(super) fn tls_files(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let files = [
            ("sslrootcert", &self.sslrootcert),
            ("sslcert", &self.sslcert),
            ("sslkey", &self.sslkey),
        ];
        files.into_iter().filter_map(|(key, path)| Some((key, path.as_deref()?)))
    }

    /// An option file cannot hold a URL query.
    pub(super) fn refuse_query_in_file(&self) -> Result<(), Failure> {
        if self.query.is_some() && self.format == Format::File {
            return Err(Failure::new(
                "invalid settings in rotator.toml: query needs format = \"url\"",
            ));
        }
        Ok(())
    }

    pub(super) fn refuse_old_role(&self) -> Result<(), Failure> {
        if self.old_role.is_some() {
            return Err(Failure::new(
                "invalid settings in rotator.toml: old-role needs source = \"postgres\" or \
                 \"mysql\"",
            ));
        }
        Ok(())
    }

    /// Fails unless `role` is one of the section's roles.
    ///
    /// Keeps a mistake elsewhere from revoking an unrelated user.
    pub(super) fn check_role(&self, role: &str) -> Result<(), Failure> {
        if self.roles.iter().any(|known| known == role) {
            return Ok(());
        }
        Err(Failure::new(format!(
            "{role} is not one of the roles of [{}] in rotator.toml",
            self.name
        )))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn errors_identify_the_invalid_setting() {
        let good = json!({"name": "db", "host": "h", "roles": ["a", "b"], "admin": "/x"});
        let read = |key: &str, value: serde_json::Value| {
            let mut settings = good.as_object().unwrap().clone();
            settings.insert(key.into(), value);
            Settings::read(settings).map_err(|failure| failure.to_string())
        };
        assert_eq!(read("format", json!("url")).unwrap().format, Format::Url);
        for (key, value, expected) in [
            ("hots", json!("h"), "unknown field `hots`"),
            ("port", json!("x"), "invalid type: string"),
            ("roles", json!(["a"]), "two different users"),
            ("roles", json!(["a", "a"]), "two different users"),
            ("roles", json!(["a", "b'"]), "invalid role in"),
            ("host", json!("a\nb"), r#"invalid host "a\nb""#),
            ("dbname", json!(""), "invalid dbname"),
            ("host", json!("postgres://a:pw@h:1/db"), r#"invalid host "h:1/db""#),
            ("hosts", json!(["a"]), "either host or hosts"),
            ("host", json!("a:port"), "invalid host"),
            ("replicas", json!(["h"]), "listed twice"),
            ("sslmode", json!("prefer"), "unknown variant `prefer`"),
            ("sslrootcert", json!("/ca.pem"), "need an sslmode"),
        ] {
            let error = read(key, value).unwrap_err();
            assert!(error.contains(expected) && error.contains("rotator.toml"), "{error}");
        }
        let hosts = read("host", json!("a, b:1,[::1]:2,::1,/run/x")).unwrap().hosts;
        assert_eq!(
            hosts.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["a", "b:1", "[::1]:2", "::1", "/run/x"]
        );
        let settings = read("port", json!(1)).unwrap();
        settings.check_role("a").unwrap();
        let error = settings.check_role("root").unwrap_err().to_string();
        assert_eq!(error, "root is not one of the roles of [db] in rotator.toml");
    }
}
