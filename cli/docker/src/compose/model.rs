//! What a project says about secrets, from the output of `docker compose config`.
//!
//! Docker Compose gets one more file, the override, which puts volumes in place of the secrets.
//!
//! Invariant: the same project always gives the same override, and the one that Keyhole 0.2 gave. Docker
//! Compose replaces a container if its part of the project has changed.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_client::options::update::parse_monitor;
use keyhole_domain::{FileMode, OnRotate, ReadPattern, ServiceName};
use keyhole_launcher::Environment;
use keyhole_terminal::failure::Failure;
use serde::Deserialize;
use serde_json::{Value, json};

use super::database_settings::is_server;
use super::extension::{self, Settings};
use super::source::{ValueSource, listed_name, secret_name};
use super::variables;
use crate::database::Database;
use crate::http::{items, refused, text};
use crate::layout::{self, FileTarget, VolumeMount, project_volume, unique_name};
use crate::record::{FileAccess, ServiceRecord, WantedFile};

/// The label of a container with its files and variables. It makes Docker Compose replace the containers if
/// they get other files, because most applications read them only at their start.
pub(super) const FILES_LABEL: &str = "keyhole.secrets";

/// The label of a container with the name of its service in the compose file.
pub(super) const SERVICE_LABEL: &str = "com.docker.compose.service";

/// The label of a container with the directory of its project.
pub(super) const DIR_LABEL: &str = "com.docker.compose.project.working_dir";

/// Every container of a service has this label, but a hook's container does not.
pub(super) const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";

/// Whether `compose run` created the container with these labels.
pub(super) fn is_one_off(labels: &Value) -> bool {
    labels[ONE_OFF_LABEL] == "True"
}

/// Whether Docker Compose creates the container with these labels in place of another one.
pub(super) fn is_replacement(labels: &Value) -> bool {
    labels["com.docker.compose.replace"].is_string()
}

/// A service whose containers read secrets.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ComposeService {
    /// The name of its service in Keyhole.
    pub(super) name_in_keyhole: String,
    pub(super) record: ServiceRecord,
    /// Its secrets, by Docker's names.
    pub(super) sources: BTreeMap<String, ValueSource>,
    pub(super) volumes: Vec<VolumeMount>,
    pub(super) environment: Environment,
    /// The databases whose logins it has, and that are not in its own `depends_on`.
    dependencies: Vec<String>,
}

/// The targets of the grants that operators have added, by the name of the service in Keyhole.
pub(super) type AddedTargets = BTreeMap<String, Vec<FileTarget>>;

/// A project, as far as it concerns Keyhole.
#[derive(Debug)]
pub(super) struct ProjectModel {
    pub(super) name: String,
    /// The services with secrets. An error says why Keyhole refuses to start the service.
    pub(super) services: BTreeMap<String, Result<ComposeService, String>>,
}

/// A service's use of a secret.
#[derive(Debug, Deserialize)]
struct SecretUse {
    source: String,
    target: Option<String>,
    uid: Option<String>,
    gid: Option<String>,
    mode: Option<Value>,
    #[serde(default, rename = "x-keyhole")]
    settings: Value,
}

impl ProjectModel {
    pub(super) fn from_config(config: &Value) -> Self {
        Self::with_added(config, &AddedTargets::new())
    }

    pub(super) fn with_added(config: &Value, added: &AddedTargets) -> Self {
        let name = text(&config["name"]).to_owned();
        let mut services = BTreeMap::new();
        let mut names = BTreeMap::new();
        let definitions = config["services"].as_object().into_iter().flatten();
        for (key, service) in definitions {
            let name_in_keyhole = keyhole_name(&name, key);
            let added = added.get(&name_in_keyhole).map_or(&[][..], Vec::as_slice);
            if items(&service["secrets"]).is_empty()
                && added.is_empty()
                && service.get(extension::KEY).is_none()
                && extension::misspelt_key(service).is_none()
            {
                continue;
            }
            let other = *names.entry(name_in_keyhole.clone()).or_insert(key);
            let service = if other == key {
                check_volumes_from(service, &config["services"]).and_then(|()| {
                    ComposeService::from_config(name_in_keyhole, service, config, added)
                })
            } else {
                Err(format!(
                    "this service and {other} would both be named {name_in_keyhole} in Keyhole: \
                     rename one of them"
                ))
            };
            services
                .insert(key.clone(), service.map_err(|reason| format!("service {key}: {reason}")));
        }
        Self { name, services }
    }

    /// The service with this name, if it has secrets. It is an error if Keyhole refuses it.
    pub(super) fn service(&self, name: &str) -> Result<Option<&ComposeService>, Failure> {
        let service = self.services.get(name).map(Result::as_ref);
        service.transpose().map_err(|reason| refused(reason))
    }

    /// A compose file that puts volumes in place of the secrets. Only builds still get theirs from Docker Compose.
    pub(super) fn override_file(&self) -> String {
        let mut volumes = json!({});
        let mut services = String::new();
        for (key, service) in &self.services {
            let Ok(service) = service else { continue };
            for volume in &service.volumes {
                let options = volume.options(&service.name_in_keyhole);
                volumes[&volume.name] =
                    json!({"name": volume.name, "driver": "keyhole", "driver_opts": options});
            }
            let labels = json!({FILES_LABEL: service.files_label()});
            let mounts: Value = service.volumes.iter().map(mount).collect();
            services += &format!(
                "  {}: {{secrets: !reset [], labels: {labels}, volumes: {mounts}",
                json!(key)
            );
            if !service.dependencies.is_empty() {
                services += &format!(", depends_on: {}", json!(service.dependencies));
            }
            services += "},\n";
        }
        format!("volumes: {volumes}\nservices: {{\n{services}  }}\n").replace('$', "$$")
    }
}

fn mount(volume: &VolumeMount) -> Value {
    let mut mount =
        json!({"type": "volume", "source": volume.name, "target": volume.path, "read_only": true});
    if volume.file.is_some() {
        // The engine would mistake the image's file for a directory, and copy it into the volume.
        mount["volume"] = json!({"nocopy": true});
    }
    mount
}

/// `PROJECT_SERVICE`, with hyphens for dots, which Keyhole's service names do not allow.
pub(super) fn keyhole_name(project: &str, service: &str) -> String {
    let name = format!("{project}_{service}");
    let plain = name.replace('.', "-").parse::<ServiceName>();
    plain.map_or_else(|_| unique_name(project, &name), |name| name.to_string())
}

impl ComposeService {
    fn from_config(
        name_in_keyhole: String,
        service: &Value,
        config: &Value,
        added: &[FileTarget],
    ) -> Result<Self, String> {
        let uses: Vec<SecretUse> = serde_json::from_value(items(&service["secrets"]).into())
            .map_err(|error| format!("cannot read its secrets: {error}"))?;
        let mut sources = BTreeMap::new();
        let mut files = Vec::new();
        for used in uses {
            let with_context = |reason: String| format!("secret {}: {reason}", used.source);
            let name = secret_name(config, &used.source).map_err(with_context)?;
            sources.insert(
                name.clone(),
                ValueSource::parse(config, service, &used.source).map_err(with_context)?,
            );
            let location = FileTarget::parse(used.target.as_ref().unwrap_or(&used.source))
                .map_err(|error| with_context(error.to_string()))?;
            files.push((used.file(&name, &location).map_err(with_context)?, location));
        }

        let settings = Settings::from_parent(service, &["env", "env-file", "on-rotate"])?;
        let environment = variables::environment(config, service, &mut files)?;
        let database_admin = admin_target(config, service, &files);
        let (files, locations): (_, Vec<_>) = files.into_iter().unzip();
        let update = &service["deploy"]["update_config"];
        let record = ServiceRecord {
            files,
            database_admin,
            on_rotate: on_rotate(service, &settings)?,
            parallelism: update["parallelism"].as_u64().and_then(|count| count.try_into().ok()),
            failure_action: update["failure_action"].as_str().map(str::to_owned),
            monitor_millis: update["monitor"]
                .as_str()
                .map(parse_monitor)
                .transpose()
                .map_err(|error| format!("deploy.update_config.monitor: {error}"))?,
            ..Default::default()
        };

        let added = added.iter().filter(|added| {
            !locations.iter().any(|listed| listed.target.conflicts_with(&added.target))
        });
        let volumes = layout::volumes(
            &project_volume(&name_in_keyhole),
            &Vec::from_iter(locations.iter().chain(added)),
            &other_mounts(service),
        );

        let mut this = Self {
            name_in_keyhole,
            record,
            sources,
            volumes,
            environment,
            dependencies: Vec::new(),
        };
        let servers = this.databases().map(|database| database.service.clone());
        this.dependencies =
            servers.filter(|server| service["depends_on"][server].is_null()).collect();
        this.ignore_reads_of_whole_logins();
        Ok(this)
    }

    pub(super) fn databases(&self) -> impl Iterator<Item = &Database> {
        self.sources.values().filter_map(|source| match source {
            ValueSource::Database(database) => Some(database),
            _ => None,
        })
    }

    /// Defaults to `reads=each-use` for a whole database login whose fields are in variables.
    ///
    /// A variable makes each rotation restart the containers. Their application never reads the whole login, so
    /// a person's `cat` would count as its last read for ever, and keep that password valid.
    fn ignore_reads_of_whole_logins(&mut self) {
        let Some(action) = &self.record.on_rotate else { return };
        if !action.parse().is_ok_and(OnRotate::is_restart) {
            return;
        }
        let files = &mut self.record.files;
        let logins: BTreeSet<String> = files
            .iter()
            .filter(|file| layout::is_for_variable(&file.target))
            .filter(|file| matches!(self.sources[&file.secret], ValueSource::Database(_)))
            .map(|file| file.secret.clone())
            .collect();
        for file in files {
            if file.field.is_none() && logins.contains(&file.secret) {
                file.reads.get_or_insert_with(|| ReadPattern::EachUse.to_record());
            }
        }
    }

    /// The value of [`FILES_LABEL`]. It has only what the compose file says, so a `chmod` replaces nothing.
    pub(super) fn files_label(&self) -> String {
        let files = self.record.files.iter().map(|file| {
            let FileAccess { uid, gid, mode } = file.access;
            let field = file.field.as_ref().map_or_else(String::new, |field| format!("[{field}]"));
            format!("{}={}{field}:{uid}:{gid}:{mode:04o}", file.target, file.secret)
        });
        let sorted: BTreeSet<_> = files.collect();
        sorted.into_iter().chain(self.environment.to_args()).collect::<Vec<_>>().join(" ")
    }
}

/// The target with the administrator's password, if the service is a database.
fn admin_target(
    config: &Value,
    service: &Value,
    files: &[(WantedFile, FileTarget)],
) -> Option<String> {
    let variables = ["POSTGRES_PASSWORD", "MARIADB_ROOT_PASSWORD", "MYSQL_ROOT_PASSWORD"];
    let (file, _) = variables.into_iter().find_map(|name| {
        let path = &service["environment"][format!("{name}_FILE")];
        let source = &service[extension::KEY]["env"][name];
        let secret = listed_name(config, service, text(source.get("secret").unwrap_or(source)));
        files.iter().find(|(file, location)| {
            *path == location.path || secret.as_ref() == Some(&file.secret)
        })
    })?;
    // Some applications have variables of the same names.
    is_server(config, service).then(|| file.target.clone())
}

fn on_rotate(service: &Value, settings: &Settings<'_>) -> Result<Option<String>, String> {
    let label = service["labels"][OnRotate::LABEL].as_str();
    match settings.parsed::<OnRotate>("on-rotate")? {
        None => Ok(label.map(str::to_owned)),
        Some(action) if label.is_none_or(|label| label.parse().ok() == Some(action)) => {
            Ok(Some(action.to_string()))
        }
        Some(_) => Err(settings
            .error("on-rotate", "it conflicts with the label keyhole.on-rotate: remove the label")),
    }
}

/// Refuses a service whose `volumes_from` would bring secrets that it does not list itself.
///
/// Docker would show the secrets of both services, but a container has only one volume at `/run/secrets`.
fn check_volumes_from(service: &Value, services: &Value) -> Result<(), String> {
    let listed_secrets = items(&service["secrets"]);
    for entry in items(&service["volumes_from"]) {
        let Some(other) = text(entry).split(':').next() else { continue };
        if items(&services[other]["secrets"]).iter().any(|secret| !listed_secrets.contains(secret))
        {
            return Err(format!(
                "its own secrets would hide those from 'volumes_from: {other}': list the secrets \
                 of {other} under this service's 'secrets' too"
            ));
        }
    }
    Ok(())
}

/// The paths at which a service mounts something by itself.
fn other_mounts(service: &Value) -> Vec<&str> {
    let mounts = items(&service["volumes"]).iter().chain(items(&service["configs"]));
    let tmpfs = items(&service["tmpfs"]).iter().filter_map(|tmpfs| text(tmpfs).split(':').next());
    mounts.map(|mount| text(&mount["target"])).chain(tmpfs).collect()
}

impl SecretUse {
    fn file(&self, secret: &str, location: &FileTarget) -> Result<WantedFile, String> {
        let given =
            [parse_owner(self.uid.as_deref())?, parse_owner(self.gid.as_deref())?, self.mode()?];
        let inherits = given.map(|value| value.is_none());
        let access = FileAccess::from(given.map(Option::unwrap_or_default))
            .overlay(FileAccess::DEFAULT, inherits);
        let settings = Settings::new(
            extension::KEY.to_owned(),
            &self.settings,
            &["field", "reads", "window", "force-window"],
        )?;
        let reads =
            settings.text("reads")?.map(str::parse).transpose().map_err(|_| {
                settings.error("reads", "it must be once, ignore-forks or each-use")
            })?;
        let window = settings.text("window")?.map(str::parse).transpose().map_err(|_| {
            settings.error("window", "it must be a time from 1s to 24h, such as 30s or 2m")
        })?;
        Ok(WantedFile {
            field: settings.text("field")?.map(str::to_owned),
            reads: reads.map(ReadPattern::to_record),
            window,
            force_window: settings.flag("force-window")?.unwrap_or(false),
            secret: secret.to_owned(),
            target: location.target.to_string(),
            access,
            inherits,
        })
    }

    /// Parses the file mode, if one is given.
    ///
    /// Newer versions of Docker Compose print a mode as octal text, and older ones as a number: `0440` is 288
    /// there, but the text `"0440"` becomes 440.
    fn mode(&self) -> Result<Option<u32>, String> {
        let mode = match &self.mode {
            None | Some(Value::Null) => return Ok(None),
            Some(Value::Number(number)) => {
                let octal = u32::from_str_radix(&number.to_string(), 8).ok();
                let number = number.as_u64().and_then(|number| u32::try_from(number).ok());
                FileMode::new(
                    octal.filter(|mode| is_plausible_mode(*mode)).or(number).unwrap_or(u32::MAX),
                )
            }
            Some(text) => text.as_str().unwrap_or_default().parse(),
        };
        mode.map(|mode| Some(mode.bits().into())).map_err(|error| error.to_string())
    }
}

fn parse_owner(id: Option<&str>) -> Result<Option<u32>, String> {
    match id {
        None | Some("") => Ok(None),
        Some(id) => id.parse().map(Some).map_err(|_| format!("the owner {id:?} is not a number")),
    }
}

/// Whether this is a plausible mode: the owner may do as much as the group, and the group as much as
/// others. Whoever may do something may also read. Of these modes, only 0764 has a decimal number with the
/// digits of another one, which is 0500.
fn is_plausible_mode(mode: u32) -> bool {
    let [owner, group, others] = [mode >> 6, mode >> 3 & 7, mode & 7];
    let is_sorted = owner & group == group && group & others == others;
    is_sorted
        && owner <= 7
        && [owner, group, others].iter().all(|class| *class == 0 || class & 4 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(config: &Value) -> String {
        ProjectModel::from_config(config).services.remove("web.1").unwrap().unwrap_err()
    }

    fn shop() -> Value {
        json!({
            "name": "shop",
            "secrets": {
                "pw": { "name": "shop_pw", "file": "/shop/pw.txt" },
                "token": { "name": "token_2026", "external": true },
                "npm": { "name": "shop_npm", "environment": "NPM" },
            },
            "services": {
                "web.1": {
                    "build": { "context": "/shop", "secrets": [{ "source": "npm" }] },
                    "labels": { "a": "b" },
                    "secrets": [
                        { "source": "pw", "target": "/run/secrets/pw" },
                        { "source": "token", "target": "token.txt", "uid": "1000", "mode": 256 },
                    ],
                    "volumes": [{ "type": "volume", "source": "web", "target": "/data" }],
                },
                "cache": { "image": "redis" },
                "tools": { "image": "tools", "profiles": ["tools"], "secrets": [{ "source": "pw" }] },
            },
            "volumes": { "web": { "name": "shop_web" } },
        })
    }

    /// Labels and volumes are those of Keyhole 0.2. With others, `up` would replace the containers.
    #[test]
    fn the_override_replaces_secrets_with_a_volume() {
        let model = ProjectModel::from_config(&shop());
        let web = model.services["web.1"].as_ref().unwrap();
        let source = ValueSource::File("/shop/pw.txt".into());
        let sources =
            [("shop_pw".to_owned(), source), ("token_2026".to_owned(), ValueSource::External)];
        assert_eq!(web.sources, sources.into(), "not the one of a build");
        let inherits: Vec<_> = web.record.files.iter().map(|file| file.inherits).collect();
        assert_eq!(inherits, [[true; 3], [false, true, false]]);

        let service = |label: &str, volume: &str| {
            let mount = json!({"type": "volume", "source": volume, "target": "/run/secrets", "read_only": true});
            json!({"secrets": [], "labels": {"keyhole.secrets": label}, "volumes": [mount]})
        };
        let volume = |service: &str| json!({"name": format!("keyhole-{service}"), "driver": "keyhole", "driver_opts": {"service": service}});
        let expected = json!({
            "services": {
                "web.1": service("pw=shop_pw:0:0:0444 token.txt=token_2026:1000:0:0400", "keyhole-shop_web-1"),
                "tools": service("pw=shop_pw:0:0:0444", "keyhole-shop_tools"),
            },
            "volumes": {"keyhole-shop_web-1": volume("shop_web-1"), "keyhole-shop_tools": volume("shop_tools")},
        });
        assert_eq!(super::super::resolver::parse(&model.override_file()).unwrap(), expected);
    }

    #[test]
    fn a_refusal_concerns_only_its_service() {
        let mut config = shop();
        config["secrets"]["token"] =
            json!({"name": "t", "file": "/t", "template_driver": "golang"});
        assert!(
            refusal(&config)
                .starts_with("service web.1: secret token: template_driver works only in a stack")
        );
        assert!(ProjectModel::from_config(&config).services["tools"].is_ok());
    }

    #[test]
    fn secrets_inherited_through_volumes_from_must_be_listed() {
        let mut config = shop();
        config["services"]["web.1"]["volumes_from"] = json!(["cache", "tools:ro"]);
        assert!(refusal(&config).contains("'volumes_from: tools'"));
        config["services"]["tools"]["secrets"][0]["target"] = "/run/secrets/pw".into();
        assert!(ProjectModel::from_config(&config).services["web.1"].is_ok());
    }

    #[test]
    fn two_services_or_secrets_never_share_a_name() {
        let mut config = shop();
        config["services"]["web-1"] = config["services"]["web.1"].clone();
        let error = "service web.1: this service and web-1 would both be named shop_web-1 in Keyhole: rename one of them";
        assert_eq!(refusal(&config), error);
        let mut config = shop();
        config["secrets"]["npm"]["name"] = "shop_pw".into();
        assert!(
            refusal(&config)
                .ends_with("this secret and npm are both named shop_pw: rename one of them")
        );
    }

    /// What Docker Compose 2.26 prints for `0400`, `0644`, `"0440"` and `"0500"`, and a newer one for `0440`.
    #[test]
    fn octal_and_decimal_modes_are_parsed() {
        for (printed, mode) in [
            (json!(256), 0o400),
            (json!(420), 0o644),
            (json!(440), 0o440),
            (json!(500), 0o500),
            (json!("0440"), 0o440),
        ] {
            let used = json!({ "source": "pw", "mode": printed });
            let used: SecretUse = serde_json::from_value(used).unwrap();
            assert_eq!(used.mode(), Ok(Some(mode)), "{printed}");
        }
        let used: SecretUse =
            serde_json::from_value(json!({ "source": "pw", "mode": 4096 })).unwrap();
        assert!(used.mode().unwrap_err().contains("mode"));
    }
}
