//! The resolved model of a project, as `docker compose config --format json` prints it.
//!
//! Invariant: the model that goes back to Docker Compose has no secrets of containers. In their place, each
//! service has a volume of Keyhole. The same project always gives the same model, because Docker Compose
//! replaces a container if its part of the model has changed.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{FileMode, ServiceName, Target};
use keyhole_proto::v1;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::failure::Failure;

/// A service whose containers read secrets.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Service {
    /// The name in the compose file.
    pub(super) name: String,
    /// The name of its service in Keyhole.
    pub(super) keyhole: ServiceName,
    pub(super) grants: Vec<v1::GrantInput>,
}

/// A secret of the compose file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct Secret {
    /// The name in Keyhole.
    pub(super) name: String,
    /// Whether it was made before, outside the project.
    #[serde(default)]
    pub(super) external: bool,
    /// The file with the value.
    #[serde(default)]
    pub(super) file: Option<std::path::PathBuf>,
    /// The variable with the value.
    #[serde(default)]
    pub(super) environment: Option<String>,
}

/// A service's use of a secret.
#[derive(Debug, Deserialize)]
struct Use {
    source: String,
    target: Option<String>,
    uid: Option<String>,
    gid: Option<String>,
    mode: Option<Value>,
}

/// A project whose secrets were taken out of the model.
#[derive(Debug)]
pub(super) struct Project {
    pub(super) name: String,
    pub(super) services: Vec<Service>,
    /// The secrets of these services.
    pub(super) secrets: Vec<Secret>,
    /// The names of all services, also of those without secrets.
    pub(super) all: BTreeSet<String>,
    /// Whether some services start only with a profile or if they are named.
    pub(super) has_profiles: bool,
    /// What Docker Compose gets.
    pub(super) model: Value,
}

impl Project {
    pub(super) fn read(text: &[u8]) -> Result<Self, Failure> {
        let odd = |error: serde_json::Error| {
            Failure::new(format!("cannot read what 'docker compose config' prints: {error}"))
        };
        let mut model: Value = serde_json::from_slice(text).map_err(odd)?;
        let name = model["name"].as_str().unwrap_or_default().to_owned();
        let defined: BTreeMap<String, Secret> = match model.get("secrets") {
            Some(secrets) => serde_json::from_value(secrets.clone()).map_err(odd)?,
            None => BTreeMap::new(),
        };
        let (mut services, mut secrets, mut built) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
        let (mut all, mut has_profiles) = (BTreeSet::new(), false);
        for (key, service) in members(&mut model, "services").iter_mut() {
            all.insert(key.clone());
            has_profiles |= service["profiles"].as_array().is_some_and(|it| !it.is_empty());
            let of_build = service["build"]["secrets"].as_array().into_iter().flatten();
            built.extend(of_build.filter_map(|it| it["source"].as_str().map(str::to_owned)));
            let uses = service.as_object_mut().and_then(|it| it.remove("secrets"));
            let uses: Vec<Use> =
                uses.map_or(Ok(None), serde_json::from_value).map_err(odd)?.unwrap_or_default();
            if uses.is_empty() {
                continue;
            }
            let about = |error: String| Failure::new(format!("service {key}: {error}"));
            let mut grants = Vec::new();
            for used in uses {
                let secret = defined.get(&used.source);
                let secret =
                    secret.ok_or_else(|| about(format!("undefined secret {}", used.source)))?;
                grants.push(used.grant(&secret.name).map_err(about)?);
                secrets.insert(used.source, secret.clone());
            }
            let keyhole = keyhole_name(&name, key).map_err(about)?;
            if let Some(other) = services.iter().find(|it: &&Service| it.keyhole == keyhole) {
                return Err(about(format!(
                    "both it and {} would be {keyhole} in Keyhole: rename one",
                    other.name
                )));
            }
            mount(service, &volume(keyhole.as_str()), &grants);
            services.push(Service { name: key.clone(), keyhole, grants });
        }
        for service in &services {
            let (service, name) = (service.keyhole.as_str(), volume(service.keyhole.as_str()));
            let definition =
                json!({ "name": name, "driver": "keyhole", "driver_opts": { "service": service } });
            members(&mut model, "volumes").insert(name, definition);
        }
        // Only the builds of images still get secrets from Docker Compose.
        members(&mut model, "secrets").retain(|key, _| built.contains(key));
        Ok(Self {
            name,
            services,
            secrets: secrets.into_values().collect(),
            all,
            has_profiles,
            model,
        })
    }
}

/// The name of the volume for a service of Keyhole. The project itself may have a volume `PROJECT_SERVICE`.
pub(super) fn volume(service: &str) -> String {
    format!("keyhole-{service}")
}

/// `PROJECT_SERVICE`, with a hyphen in place of each dot, which no name of Keyhole's services has.
fn keyhole_name(project: &str, service: &str) -> Result<ServiceName, String> {
    let name = format!("{project}_{service}").replace('.', "-");
    name.parse().map_err(|error| format!("{error}"))
}

/// A part of the model, which is made if it is missing.
fn members<'a>(model: &'a mut Value, key: &str) -> &'a mut Map<String, Value> {
    let part = &mut model[key];
    if !part.is_object() {
        *part = Value::Object(Map::new());
    }
    part.as_object_mut().unwrap_or_else(|| unreachable!("it is an object now"))
}

/// Gives a service the volume with its secrets. The label makes Docker Compose replace the containers if
/// they get other files, because most applications read them only at their start.
fn mount(service: &mut Value, volume: &str, grants: &[v1::GrantInput]) {
    let files = grants.iter().map(|grant| {
        let v1::GrantInput { source, target, uid, gid, mode, .. } = grant;
        format!("{target}={source}:{uid}:{gid}:{mode:04o}")
    });
    let files: BTreeSet<String> = files.collect();
    let files = Vec::from_iter(files).join(" ");
    members(service, "labels").insert("keyhole.secrets".to_owned(), files.into());
    let volume =
        json!({ "type": "volume", "source": volume, "target": "/run/secrets", "read_only": true });
    match service["volumes"].as_array_mut() {
        Some(volumes) => volumes.push(volume),
        None => service["volumes"] = json!([volume]),
    }
}

impl Use {
    fn grant(&self, secret: &str) -> Result<v1::GrantInput, String> {
        let target: Target = self
            .target
            .as_ref()
            .unwrap_or(&self.source)
            .parse()
            .map_err(|error| format!("{error}"))?;
        let owner = |id: &Option<String>| match id.as_deref() {
            None | Some("") => Ok(0),
            Some(id) => id
                .parse()
                .map_err(|_| format!("secret {}: the owner {id:?} is not a number", self.source)),
        };
        Ok(v1::GrantInput {
            source: secret.to_owned(),
            target: target.to_string(),
            uid: owner(&self.uid)?,
            gid: owner(&self.gid)?,
            mode: self.mode()?,
            pinned: 0,
            reads: String::new(),
        })
    }

    /// Newer versions of Docker Compose print a mode as octal text, and older ones as a number: `0440` is 288
    /// there, but the text `"0440"` becomes 440.
    fn mode(&self) -> Result<u32, String> {
        let mode = match &self.mode {
            None | Some(Value::Null) => Ok(FileMode::DEFAULT),
            Some(Value::Number(number)) => {
                let octal = u32::from_str_radix(&number.to_string(), 8).ok();
                let number = number.as_u64().and_then(|number| u32::try_from(number).ok());
                FileMode::new(octal.filter(|it| is_usual(*it)).or(number).unwrap_or(u32::MAX))
            }
            Some(text) => text.as_str().unwrap_or_default().parse(),
        };
        mode.map(|mode| mode.bits().into())
            .map_err(|error| format!("secret {}: {error}", self.source))
    }
}

/// Whether people give a file this mode: the owner may do as much as the group, and the group as much as
/// others. Whoever may do something may also read. Of these modes, only 0764 has a decimal number with the
/// digits of another one, which is 0500.
fn is_usual(mode: u32) -> bool {
    let [owner, group, others] = [mode >> 6, mode >> 3 & 7, mode & 7];
    let is_sorted = owner & group == group && group & others == others;
    is_sorted
        && owner <= 7
        && [owner, group, others].iter().all(|class| *class == 0 || class & 4 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(model: Value) -> Result<Project, Failure> {
        Project::read(model.to_string().as_bytes())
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

    #[test]
    fn a_volume_is_in_the_place_of_the_secrets() {
        let project = read(shop()).unwrap();
        assert_eq!((project.name.as_str(), project.has_profiles), ("shop", true));
        let web = project.services.iter().find(|it| it.name == "web.1").unwrap();
        assert_eq!(web.keyhole.as_str(), "shop_web-1");
        let grant = |source: &str, target: &str, uid, mode| v1::GrantInput {
            source: source.into(),
            target: target.into(),
            uid,
            mode,
            ..Default::default()
        };
        assert_eq!(
            web.grants,
            [grant("shop_pw", "pw", 0, 0o444), grant("token_2026", "token.txt", 1000, 0o400)]
        );
        let names: Vec<_> =
            project.secrets.iter().map(|it| (it.name.as_str(), it.external)).collect();
        assert_eq!(names, [("shop_pw", false), ("token_2026", true)], "not the one of a build");

        let mut expected = shop();
        expected["secrets"] = json!({ "npm": shop()["secrets"]["npm"] });
        let volume = |source: &str| json!({ "type": "volume", "source": source, "target": "/run/secrets", "read_only": true });
        let [web, tools] = ["web.1", "tools"];
        let services = &mut expected["services"];
        for service in [web, tools] {
            services[service].as_object_mut().unwrap().remove("secrets");
        }
        services[web]["volumes"].as_array_mut().unwrap().push(volume("keyhole-shop_web-1"));
        services[web]["labels"]["keyhole.secrets"] =
            "pw=shop_pw:0:0:0444 token.txt=token_2026:1000:0:0400".into();
        services[tools]["volumes"] = json!([volume("keyhole-shop_tools")]);
        services[tools]["labels"] = json!({ "keyhole.secrets": "pw=shop_pw:0:0:0444" });
        for (volume, service) in
            [("keyhole-shop_web-1", "shop_web-1"), ("keyhole-shop_tools", "shop_tools")]
        {
            expected["volumes"][volume] = json!({ "name": volume, "driver": "keyhole", "driver_opts": { "service": service } });
        }
        assert_eq!(project.model, expected);
    }

    #[test]
    fn a_target_elsewhere_is_refused() {
        let mut model = shop();
        model["services"]["web.1"]["secrets"][0]["target"] = "/etc/pw".into();
        let error = read(model).unwrap_err().to_string();
        assert!(
            error.starts_with("service web.1: target \"/etc/pw\" is outside /run/secrets"),
            "{error}"
        );
    }

    #[test]
    fn two_services_never_share_their_secrets() {
        let mut model = shop();
        model["services"]["web-1"] = model["services"]["web.1"].clone();
        let error = read(model).unwrap_err().to_string();
        assert_eq!(
            error,
            "service web.1: both it and web-1 would be shop_web-1 in Keyhole: rename one"
        );
    }

    /// What Docker Compose 2.26 prints for `0400`, `0644`, `"0440"` and `"0500"`, and a newer one for `0440`.
    #[test]
    fn modes_are_read_as_they_were_meant() {
        for (printed, mode) in [
            (json!(256), 0o400),
            (json!(420), 0o644),
            (json!(440), 0o440),
            (json!(500), 0o500),
            (json!("0440"), 0o440),
            (json!(null), 0o444),
        ] {
            let used = json!({ "source": "pw", "mode": printed });
            let used: Use = serde_json::from_value(used).unwrap();
            assert_eq!(used.mode(), Ok(mode), "{printed}");
        }
        let used: Use = serde_json::from_value(json!({ "source": "pw", "mode": 4096 })).unwrap();
        assert!(used.mode().unwrap_err().contains("secret pw: mode"));
    }
}
