//! `rotator.toml`: the source and the rotation settings of each secret.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use keyhole_domain::{SecretName, SectionName, decode_text};
use keyhole_wire::file::read_file;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use toml::{Table, Value};

use crate::contract::Settings;
use crate::schedule::Schedule;
use crate::source;

/// The size limit of each file with sections.
pub const MAX_CONFIG_BYTES: usize = 16 << 20;

/// How long a source watches for logins by default. One second would miss a program that logs in
/// every 8 s.
const DEFAULT_WATCH_SECS: u64 = 10;

/// The source is killed after 30 s, and it also needs time to log in.
const MAX_WATCH_SECS: u64 = 20;

const DEFAULT_STORE_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// A store's id and address are truncated to this length, because the managers store them.
const MAX_STORE_LABEL_BYTES: usize = 200;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct RotatorConfig {
    /// The sections that are named after a secret.
    pub secrets: BTreeMap<SecretName, Section>,
    /// The sections whose names end with `*`.
    pub stores: Vec<StoreSection>,
}

/// A section that syncs all secrets with one prefix from an external store.
#[derive(Debug, Clone, PartialEq)]
pub struct StoreSection {
    /// The prefix.
    pub name: SectionName,
    pub source: String,
    /// The sync interval.
    pub every: Duration,
    /// All other keys, plus the section's name as `name`. They are passed to the source.
    pub settings: Settings,
}

impl StoreSection {
    /// A section without settings.
    pub fn new(name: SectionName, source: String) -> Self {
        let settings = [("name".to_owned(), name.to_string().into())].into_iter().collect();
        Self { name, source, every: DEFAULT_STORE_INTERVAL, settings }
    }

    /// Identifies the store that owns the section's secrets, by source and path.
    pub fn store_id(&self) -> String {
        let path =
            ["path", "item", "namespace"].iter().find_map(|key| self.settings.get(*key)?.as_str());
        let mut text = format!("{} {}", self.source, path.unwrap_or_default());
        text.truncate(text.floor_char_boundary(MAX_STORE_LABEL_BYTES));
        text.trim_end().to_owned()
    }

    /// The settings that choose the server or account.
    pub fn address(&self) -> String {
        let mut keys = vec!["address", "endpoint", "region", "profile", "context"];
        if self.source == "vault" {
            keys.push("namespace");
        }
        let mut parts = Vec::new();
        for text in keys.into_iter().filter_map(|key| self.settings.get(key)?.as_str()) {
            // The managers store this, and a URL may contain a login or a token.
            let host = text.rsplit_once('@').map_or(text, |(_, host)| host);
            parts.push(host.split_once('?').map_or(host, |(url, _)| url).trim_end_matches('/'));
        }
        let text = parts.join(" ").replace(char::is_control, "");
        text[..text.floor_char_boundary(MAX_STORE_LABEL_BYTES)].to_owned()
    }

    fn parse(name: &str, table: Table) -> Result<Self, String> {
        if let Some(key) = ["at", "bridge", "end-after", "compare", "watch"]
            .iter()
            .find(|key| table.contains_key(**key))
        {
            return Err(format!(
                "the setting {key} does not apply to an external store; remove it"
            ));
        }
        let Section { source, schedule, settings, .. } = parse_section(name, table)?;
        let name = name.parse::<SectionName>().map_err(|error| error.to_string())?;
        Ok(Self {
            name,
            source,
            every: schedule.map_or(DEFAULT_STORE_INTERVAL, |schedule| schedule.every),
            settings,
        })
    }
}

impl RotatorConfig {
    /// The source and the settings of each section.
    pub fn sources(&self) -> impl Iterator<Item = (&str, &Settings)> {
        let secrets =
            self.secrets.values().map(|section| (section.source.as_str(), &section.settings));
        secrets
            .chain(self.stores.iter().map(|section| (section.source.as_str(), &section.settings)))
    }

    /// The names of all sections.
    pub fn names(&self) -> Vec<String> {
        let secrets = self.secrets.keys().map(ToString::to_string);
        secrets.chain(self.stores.iter().map(|section| section.name.to_string())).collect()
    }
}

/// The rotation settings of one secret.
#[derive(Debug, Clone, PartialEq)]
pub struct Section {
    pub source: String,
    /// `None`: rotations happen only on request.
    pub schedule: Option<Schedule>,
    /// After this long without a login, an old credential is revoked even if a program may still
    /// hold it.
    pub end_after: Option<Duration>,
    /// How long the source watches for logins before a revocation, in seconds.
    pub watch: u64,
    /// The interval between comparisons with the source. Only built-in sources have a default.
    pub compare: Option<Duration>,
    /// The network interface that leads to the server. See [`Section::is_paused`].
    pub bridge: Option<String>,
    /// The error to report if another section uses one of this section's roles. It blocks all
    /// rotations.
    pub conflict: Option<String>,
    /// All other keys, plus the secret's name as `name`. They are passed to the source.
    pub settings: Settings,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

/// The drop-in directory, such as `rotator.d` for `rotator.toml`.
pub fn drop_in_dir(path: &Path) -> PathBuf {
    path.with_extension("d")
}

/// Reads the file, and each `*.toml` in its [`drop_in_dir`]. One of the two may be missing.
pub fn read(path: &Path) -> Result<RotatorConfig, ConfigError> {
    let read_error =
        |path: &Path, error| ConfigError(format!("cannot read {}: {error}", path.display()));
    let directory = drop_in_dir(path);
    let mut paths = Vec::new();
    if path.exists() || !directory.exists() {
        paths.push(path.to_owned());
    }
    if directory.exists() {
        let entries =
            std::fs::read_dir(&directory).map_err(|error| read_error(&directory, error))?;
        let files = entries.flatten().map(|entry| entry.path());
        paths.extend(
            files.filter(|file| file.extension().is_some_and(|extension| extension == "toml")),
        );
    }

    let mut merged = RotatorConfig::default();
    for path in paths {
        let file = path.display();
        let bytes = read_file(&path, MAX_CONFIG_BYTES).map_err(|error| read_error(&path, error))?;
        let text = decode_text(&bytes).map_err(|error| ConfigError(format!("{file}, {error}")))?;
        let config = parse(text).map_err(|reason| ConfigError(format!("{file}{reason}")))?;
        let earlier_names = merged.names();
        if let Some(name) = config.names().iter().find(|name| earlier_names.contains(name)) {
            return Err(ConfigError(format!(
                "{file}: [{name}] is also defined in another file; remove one of the two sections"
            )));
        }
        merged.secrets.extend(config.secrets);
        merged.stores.extend(config.stores);
    }
    mark_conflicts(&mut merged.secrets);
    Ok(merged)
}

/// Parses one file. An error starts with its location, and is meant to follow the file name.
pub fn parse(text: &str) -> Result<RotatorConfig, String> {
    let table = text.parse::<Table>().map_err(|error| {
        // The parser's own message quotes the input, which may be the wrong file and contain a
        // password.
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        format!(
            ", line {line}: invalid TOML; write settings as NAME = \"VALUE\", below a [SECRET] or \
             [\"PREFIX*\"] header"
        )
    })?;

    let mut sections = BTreeMap::new();
    let mut stores = Vec::new();
    for (name, value) in table {
        let Value::Table(settings) = value else {
            return Err(format!(": {name:?} is outside any section; write [SECRET] above it"));
        };
        if name.ends_with('*') {
            stores.push(
                StoreSection::parse(&name, settings)
                    .map_err(|reason| format!(", [\"{name}\"]: {reason}"))?,
            );
            continue;
        }
        let secret = name.parse::<SecretName>().map_err(|error| format!(", [{name}]: {error}"))?;
        let section =
            parse_section(&name, settings).map_err(|reason| format!(", [{name}]: {reason}"))?;
        sections.insert(secret, section);
    }
    mark_conflicts(&mut sections);
    Ok(RotatorConfig { secrets: sections, stores })
}

fn mark_conflicts(sections: &mut BTreeMap<SecretName, Section>) {
    let snapshot = sections.clone();
    for (name, section) in sections {
        section.conflict = snapshot.iter().filter(|(other, _)| *other != name).find_map(|(other, theirs)| {
            let role = section.shared_role(theirs)?;
            Some(format!("[{name}] and [{other}] both use the role {role}; give each section its own roles"))
        });
    }
}

impl Section {
    /// Whether a server that accepts a wrong password is an error. The database of a Compose project sees
    /// the rotator as it sees the applications; any other may trust only the rotator's machine.
    pub fn must_refuse_wrong_password(&self) -> bool {
        self.bridge.is_some()
    }

    /// Whether the database's container is stopped. Its bridge then has no carrier, or does not
    /// exist (docs/decisions.md#compose-databases).
    pub fn is_paused(&self) -> bool {
        let Some(bridge) = &self.bridge else { return false };
        getifaddrs().is_ok_and(|mut links| {
            !links.any(|link| {
                link.interface_name == *bridge && link.flags.contains(InterfaceFlags::IFF_RUNNING)
            })
        })
    }

    /// A role that both sections use on the same server. The marks on the roles detect this too,
    /// but only for roles that this version has changed.
    fn shared_role<'a>(&'a self, other: &Self) -> Option<&'a str> {
        let is_same_server = self.source == other.source
            && ["host", "hosts", "port", "rotator-host"]
                .into_iter()
                .all(|key| self.settings.get(key) == other.settings.get(key));
        if !is_same_server {
            return None;
        }
        let theirs = other.settings.get("roles")?.as_array()?;
        self.settings.get("roles")?.as_array()?.iter().find(|role| theirs.contains(role))?.as_str()
    }
}

fn parse_section(name: &str, mut table: Table) -> Result<Section, String> {
    let source = match table.remove("source") {
        Some(Value::String(source)) => source,
        Some(_) => return Err("source must be a string, such as source = \"postgres\"".to_owned()),
        None => {
            return Err("source is missing; add a line such as source = \"postgres\"".to_owned());
        }
    };
    source::check_name(&source).map_err(|error| error.to_string())?;
    let schedule = match (take_duration(&mut table, "every")?, table.remove("at")) {
        (Some(every), at) => {
            Some(Schedule::new(every, at.as_ref().map(|at| at.as_str().unwrap_or_default()))?)
        }
        (None, Some(_)) => {
            return Err(
                "the setting 'at' requires 'every'; add a line such as every = \"30d\"".to_owned()
            );
        }
        (None, None) => None,
    };
    let end_after = take_duration(&mut table, "end-after")?;
    let compare = take_duration(&mut table, "compare")?;
    let watch = match table.remove("watch") {
        None => DEFAULT_WATCH_SECS,
        Some(Value::Integer(seconds @ 0..)) if seconds.cast_unsigned() <= MAX_WATCH_SECS => {
            seconds.cast_unsigned()
        }
        Some(_) => {
            return Err(format!("watch must be a number of seconds from 0 to {MAX_WATCH_SECS}"));
        }
    };
    let bridge = table
        .remove("bridge")
        .map(Value::try_into)
        .transpose()
        .map_err(|_| "bridge must be the name of a network interface")?;
    table.insert("name".to_owned(), Value::String(name.to_owned()));
    let settings = table.into_iter().map(|(key, value)| (key, toml_to_json(value))).collect();
    Ok(Section { source, schedule, end_after, watch, compare, bridge, conflict: None, settings })
}

fn take_duration(table: &mut Table, key: &str) -> Result<Option<Duration>, String> {
    let Some(value) = table.remove(key) else {
        return Ok(None);
    };
    match value.as_str().map(humantime::parse_duration) {
        Some(Ok(duration)) if !duration.is_zero() => Ok(Some(duration)),
        _ => Err(format!(
            "{key} = {value} is not a valid duration; use a value such as {key} = \"30d\""
        )),
    }
}

fn toml_to_json(value: Value) -> serde_json::Value {
    match value {
        Value::String(text) => text.into(),
        Value::Integer(number) => number.into(),
        Value::Float(number) => number.into(),
        Value::Boolean(is_set) => is_set.into(),
        Value::Datetime(time) => time.to_string().into(),
        Value::Array(values) => values.into_iter().map(toml_to_json).collect(),
        Value::Table(table) => {
            table.into_iter().map(|(key, value)| (key, toml_to_json(value))).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_the_example_from_the_manual() {
        let text = r#"
            [db]
            source = "postgres"
            host = "db.example"
            port = 5433
            roles = ["shop_a", "shop_b"]
            every = "30d"
            end-after = "7d"
            [cache]
            source = "redis"
            watch = 3
        "#;
        let sections = parse(text).unwrap().secrets;
        let db = &sections[&"db".parse::<SecretName>().unwrap()];
        let day = Duration::from_secs(24 * 60 * 60);
        assert_eq!(
            (db.schedule.map(|schedule| schedule.every), db.end_after, db.watch),
            (Some(30 * day), Some(7 * day), 10)
        );
        let settings = json!({
            "name": "db", "host": "db.example", "port": 5433, "roles": ["shop_a", "shop_b"]
        });
        assert_eq!(serde_json::Value::Object(db.settings.clone()), settings);
        let cache = &sections[&"cache".parse::<SecretName>().unwrap()];
        assert_eq!((cache.source.as_str(), cache.schedule, cache.watch), ("redis", None, 3));
    }

    #[test]
    fn two_sections_never_share_a_role_of_one_server() {
        let section = |name: &str, host: &str, roles: &str| {
            format!("[{name}]\nsource = 'x'\nhost = '{host}'\nroles = [{roles}]\n")
        };
        let text = section("a", "h", "'r', 's'")
            + &section("b", "h", "'s', 't'")
            + &section("c", "other", "'r', 's'");
        let conflicts: Vec<_> = parse(&text)
            .unwrap()
            .secrets
            .into_values()
            .map(|section| section.conflict.is_some())
            .collect();
        assert_eq!(conflicts, [true, true, false]);
    }

    #[test]
    fn errors_give_the_location_and_a_fix() {
        for (text, expected) in [
            (
                "[db]\nevery = \"30d\"",
                ", [db]: source is missing; add a line such as source = \"postgres\"",
            ),
            ("[db]\nsource = 7", ", [db]: source must be a string, such as source = \"postgres\""),
            (
                "[db]\nsource = \"x\"\nevery = \"soon\"",
                ", [db]: every = \"soon\" is not a valid duration; use a value such as \
                 every = \"30d\"",
            ),
            (
                "[db]\nsource = \"x\"\nend-after = 7",
                ", [db]: end-after = 7 is not a valid duration; use a value such as \
                 end-after = \"30d\"",
            ),
            (
                "[db]\nsource = \"x\"\nwatch = 60",
                ", [db]: watch must be a number of seconds from 0 to 20",
            ),
            ("source = \"x\"", ": \"source\" is outside any section; write [SECRET] above it"),
        ] {
            assert_eq!(parse(text).unwrap_err(), expected, "{text}");
        }
        let error = parse("[db]\nsource = hunter2\n").unwrap_err();
        assert!(error.starts_with(", line 2: ") && !error.contains("hunter2"), "{error}");
        let error = parse("[\"a b\"]\nsource = \"x\"").unwrap_err();
        assert!(error.contains("[a b]: invalid secret name"), "{error}");
        let error = read("/nonexistent/rotator.toml".as_ref()).unwrap_err().to_string();
        assert!(error.starts_with("cannot read /nonexistent/rotator.toml: "), "{error}");
    }

    #[test]
    fn a_file_in_utf16_is_refused_with_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rotator.toml");
        std::fs::write(&path, b"[\0a\0]\0").unwrap();
        let error = read(&path).err().unwrap().to_string();
        assert!(error.contains("rotator.toml, line 1: this is not UTF-8"), "{error}");
    }
}
