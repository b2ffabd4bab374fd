//! Docker's description of a service (its spec), with secrets and without.
//!
//! The Swarm gets a spec without secrets. In their place, it has a Keyhole volume at `/run/secrets`.
//! A label of this volume keeps the secrets as Docker's clients described them. So a service looks as
//! with Docker's own secrets, its previous spec keeps its own list, and its containers restart when the
//! list changes.

use keyhole_domain::Constraint;
use keyhole_proto::v1;
use serde_json::{Map, Value, json};

use super::grants::Access;
use super::secrets::refused;
use crate::failure::Failure;

/// The label of the volume that has the secrets, as JSON.
const LABEL: &str = "keyhole.secrets";
/// The folder in which containers find their secrets.
const FOLDER: &str = "/run/secrets";

fn container(spec: &mut Value) -> Option<&mut Map<String, Value>> {
    spec.get_mut("TaskTemplate")?.get_mut("ContainerSpec")?.as_object_mut()
}

/// The secrets that a volume of ours stands for.
fn kept(mount: &Value) -> Option<Vec<Value>> {
    let text = mount.get("VolumeOptions")?.get("Labels")?.get(LABEL)?.as_str()?;
    serde_json::from_str(text).ok()
}

/// Removes the secrets from a spec, and returns them, sorted by their files.
pub(super) fn take(spec: &mut Value) -> Vec<Value> {
    let Some(container) = container(spec) else {
        return Vec::new();
    };
    let mut secrets = match container.remove("Secrets") {
        Some(Value::Array(secrets)) => secrets,
        _ => Vec::new(),
    };
    if let Some(Value::Array(mounts)) = container.get_mut("Mounts") {
        mounts.retain(|mount| match kept(mount) {
            Some(more) => {
                secrets.extend(more);
                false
            }
            None => true,
        });
    }
    secrets.sort_by_key(|secret| secret["File"]["Name"].to_string());
    secrets
}

/// Puts the volume of the Keyhole service `service` into a spec, in place of the secrets.
pub(super) fn put(spec: &mut Value, service: &str, secrets: &[Value]) {
    let (false, Some(container)) = (secrets.is_empty(), container(spec)) else {
        return;
    };
    let mount = json!({
        "Type": "volume",
        // A volume with the service's own name may have its data.
        "Source": format!("keyhole.{service}"),
        "Target": FOLDER,
        "ReadOnly": true,
        "VolumeOptions": {
            "Labels": {LABEL: Value::from(secrets).to_string()},
            "DriverConfig": {"Name": "keyhole", "Options": {"service": service}},
        },
    });
    match container.get_mut("Mounts") {
        Some(Value::Array(mounts)) => mounts.push(mount),
        _ => {
            container.insert("Mounts".to_owned(), json!([mount]));
        }
    }
}

/// Shows the secrets in place of our volumes, wherever an answer of the engine describes containers.
pub(super) fn show(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(show),
        Value::Object(fields) => {
            let Some(Value::Array(mounts)) = fields.get_mut("Mounts") else {
                return fields.values_mut().for_each(show);
            };
            let Some(at) = mounts.iter().position(|mount| kept(mount).is_some()) else {
                return;
            };
            let secrets = kept(&mounts.remove(at));
            if mounts.is_empty() {
                fields.remove("Mounts");
            }
            fields.insert("Secrets".to_owned(), secrets.into());
        }
        _ => {}
    }
}

/// What a service may have in Keyhole: its secrets, and the machines on which it may run.
/// Constraints that mean nothing to Keyhole are left out.
pub(super) fn access(spec: &Value, secrets: &[Value]) -> Result<Access, Failure> {
    let grants = secrets.iter().map(grant).collect::<Result<_, _>>()?;
    Ok(Access { grants, hostnames: constraints(spec).filter_map(hostname).collect() })
}

/// The constraints of a service that mean nothing to Keyhole.
pub(super) fn foreign(spec: &Value) -> Vec<&str> {
    constraints(spec).filter(|text| hostname(text).is_none()).collect()
}

fn constraints(spec: &Value) -> impl Iterator<Item = &str> {
    let list = &spec["TaskTemplate"]["Placement"]["Constraints"];
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// A constraint about host names. Ids and labels of the Swarm's nodes are unknown to Keyhole.
fn hostname(text: &str) -> Option<String> {
    let constraint: Constraint = text.parse().ok()?;
    Some(constraint.to_string()).filter(|text| text.starts_with("node.hostname"))
}

fn grant(secret: &Value) -> Result<v1::GrantInput, Failure> {
    let file = &secret["File"];
    let name = secret["SecretName"].as_str().unwrap_or_default();
    let target = file["Name"].as_str().unwrap_or(name);
    let below = target.strip_prefix(FOLDER).and_then(|rest| rest.strip_prefix('/'));
    let target = below.unwrap_or(target);
    if target.starts_with('/') {
        return Err(refused(&format!(
            "secret {name}: its file {target} is not in {FOLDER}, and Keyhole shows files only there: leave the folder \
             out, and let the application read {FOLDER}/NAME"
        )));
    }
    let id = |key: &str| {
        match file[key].as_str() {
        None | Some("") => Ok(0),
        Some(text) => text.parse().map_err(|_| {
            refused(&format!("secret {name}: {key} {text:?} is not a number: give the number of the user or group"))
        }),
    }
    };
    Ok(v1::GrantInput {
        source: secret["SecretID"].as_str().unwrap_or(name).to_owned(),
        target: target.to_owned(),
        uid: id("UID")?,
        gid: id("GID")?,
        // A decimal number: 256 is 0400.
        mode: match &file["Mode"] {
            Value::Null => 0o444,
            mode => mode.as_u64().and_then(|mode| u32::try_from(mode).ok()).unwrap_or(u32::MAX),
        },
        pinned: 0,
        reads: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(name: &str, file: &str) -> Value {
        let file = json!({"Name": file, "UID": "1000", "GID": "", "Mode": 256});
        json!({"File": file, "SecretID": format!("id-{name}"), "SecretName": name})
    }

    fn service(container: Value) -> Value {
        json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}})
    }

    #[test]
    fn a_spec_comes_back_as_it_was_given() {
        let data = json!({"Type": "volume", "Source": "web", "Target": "/data"});
        let secrets = json!([secret("a", "x"), secret("b", "y")]);
        for mounts in [None, Some(json!([data]))] {
            let mut given = service(json!({"Image": "bb", "Secrets": secrets}));
            if let Some(mounts) = &mounts {
                given["TaskTemplate"]["ContainerSpec"]["Mounts"] = mounts.clone();
            }
            let mut spec = given.clone();
            let taken = take(&mut spec);
            put(&mut spec, "web", &taken);
            let stored = &spec["TaskTemplate"]["ContainerSpec"];
            assert_eq!(stored["Secrets"], Value::Null);
            assert_eq!(
                stored["Mounts"].as_array().unwrap().last().unwrap()["VolumeOptions"]["DriverConfig"],
                json!({"Name": "keyhole", "Options": {"service": "web"}})
            );
            assert_eq!(take(&mut spec.clone()), taken);
            let mut answer =
                json!([{"Spec": spec, "PreviousSpec": service(json!({"Image": "bb"}))}]);
            show(&mut answer);
            assert_eq!(answer[0]["Spec"], given);
        }
    }

    #[test]
    fn a_spec_without_secrets_stays_as_it_is() {
        let mut spec = service(json!({"Image": "bb"}));
        assert_eq!(take(&mut spec), Vec::<Value>::new());
        put(&mut spec, "web", &[]);
        assert_eq!(spec, service(json!({"Image": "bb"})));
    }

    #[test]
    fn grants_have_numbers_and_files_below_the_folder() {
        let access = |file: &str| access(&json!({}), &[secret("a", file)]);
        let grant = access("/run/secrets/x/y").unwrap().grants.remove(0);
        assert_eq!((grant.source.as_str(), grant.target.as_str()), ("id-a", "x/y"));
        assert_eq!((grant.uid, grant.gid, grant.mode), (1000, 0, 0o400));
        let error = access("/etc/key").unwrap_err().to_string();
        assert!(error.contains("/etc/key is not in /run/secrets"), "{error}");
    }

    #[test]
    fn only_host_names_mean_the_same_to_both() {
        let constraints = ["node.hostname == a", "node.labels.disk==ssd", "node.role==manager"];
        let spec = json!({"TaskTemplate": {"Placement": {"Constraints": constraints}}});
        assert_eq!(access(&spec, &[]).unwrap().hostnames, ["node.hostname==a"]);
        assert_eq!(foreign(&spec), constraints[1..]);
    }
}
