//! Translates a Swarm service's spec between the client's form, with secrets, and the engine's.
//!
//! The Swarm gets a spec without secrets. In their place, it has a Keyhole volume at `/run/secrets`.
//! A label of this volume keeps the secrets as Docker's clients described them. So a service looks as
//! with Docker's own secrets, its previous spec keeps its own list, and its containers restart when the
//! list changes.

use keyhole_domain::{Constraint, OnRotate};
use keyhole_terminal::failure::Failure;
use serde_json::{Map, Value, json};

use crate::http::{items, refused, text};
use crate::layout::{self, FileTarget, VolumeMount};
use crate::plan::{Owner, STACK_LABEL};
use crate::record::{FileAccess, ServiceRecord, WantedFile};

/// The label of our volumes. In the first one, it has the secrets as JSON.
const LABEL: &str = "keyhole.secrets";

fn container(spec: &mut Value) -> Option<&mut Map<String, Value>> {
    spec.get_mut("TaskTemplate")?.get_mut("ContainerSpec")?.as_object_mut()
}

/// The secrets that a volume of ours stands for.
fn stored_secrets(mount: &Value) -> Option<Vec<Value>> {
    let text = mount.get("VolumeOptions")?.get("Labels")?.get(LABEL)?.as_str()?;
    serde_json::from_str(text).ok()
}

/// Removes the secrets from a spec, and returns them, sorted by their files.
pub(crate) fn take_secrets(spec: &mut Value) -> Vec<Value> {
    let Some(container) = container(spec) else {
        return Vec::new();
    };
    let mut secrets = match container.remove("Secrets") {
        Some(Value::Array(secrets)) => secrets,
        _ => Vec::new(),
    };
    if let Some(Value::Array(mounts)) = container.get_mut("Mounts") {
        mounts.retain(|mount| match stored_secrets(mount) {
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

/// The volumes that stand for these secrets in a spec of the Keyhole service `service`.
pub(crate) fn volumes(
    spec: &Value,
    service: &str,
    secrets: &[Value],
) -> Result<Vec<VolumeMount>, Failure> {
    let container = &spec["TaskTemplate"]["ContainerSpec"];
    let mounts = items(&container["Mounts"]).iter().map(|mount| text(&mount["Target"]));
    let configs = items(&container["Configs"]).iter().map(|config| text(&config["File"]["Name"]));
    let locations: Vec<FileTarget> = secrets.iter().map(file_target).collect::<Result<_, _>>()?;
    let others: Vec<&str> = mounts.chain(configs).collect();
    // A volume with the service's own name may have its data.
    Ok(layout::volumes(&format!("keyhole.{service}"), &Vec::from_iter(&locations), &others))
}

/// Puts the volumes of the Keyhole service `service` into a spec, in place of the secrets.
pub(crate) fn insert_volumes(
    spec: &mut Value,
    service: &str,
    secrets: &[Value],
) -> Result<(), Failure> {
    let volumes = volumes(spec, service, secrets)?;
    if volumes.is_empty() {
        return Ok(());
    }
    let Some(container) = container(spec) else { return Ok(()) };
    let mut mounts = container.get("Mounts").map(items).unwrap_or_default().to_vec();
    let mut secrets = secrets.to_vec();
    for volume in volumes {
        let labels = json!({LABEL: Value::from(std::mem::take(&mut secrets)).to_string()});
        mounts.push(volume.engine_mount(service, labels));
    }
    container.insert("Mounts".to_owned(), mounts.into());
    Ok(())
}

/// Shows the secrets in place of our volumes, wherever a response of the engine describes containers.
pub(crate) fn restore_secrets(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(restore_secrets),
        Value::Object(fields) => {
            let Some(Value::Array(mounts)) = fields.get_mut("Mounts") else {
                return fields.values_mut().for_each(restore_secrets);
            };
            let secrets: Vec<Value> = mounts.iter().filter_map(stored_secrets).flatten().collect();
            if secrets.is_empty() {
                return;
            }
            mounts.retain(|mount| stored_secrets(mount).is_none());
            if mounts.is_empty() {
                fields.remove("Mounts");
            }
            fields.insert("Secrets".to_owned(), secrets.into());
        }
        _ => {}
    }
}

/// The owner of a service or a secret with this spec.
pub(crate) fn owner(spec: &Value) -> Owner {
    spec["Labels"][STACK_LABEL]
        .as_str()
        .map_or(Owner::Swarm, |stack| Owner::Stack(stack.to_owned()))
}

/// What a spec with these secrets asks of Keyhole. Constraints that mean nothing to Keyhole are left out.
pub(crate) fn record(spec: &Value, secrets: &[Value]) -> Result<ServiceRecord, Failure> {
    let labels = [&spec["Labels"], &spec["TaskTemplate"]["ContainerSpec"]["Labels"]];
    Ok(ServiceRecord {
        files: secrets.iter().map(file).collect::<Result<_, _>>()?,
        constraints: constraints(spec).filter_map(hostname_constraint).collect(),
        on_rotate: labels
            .iter()
            .find_map(|labels| labels[OnRotate::LABEL].as_str())
            .map(str::to_owned),
        parallelism: spec["UpdateConfig"]["Parallelism"]
            .as_u64()
            .and_then(|count| count.try_into().ok()),
        monitor_millis: spec["UpdateConfig"]["Monitor"].as_u64().map(|nanos| nanos / 1_000_000),
        // Swarm fills in `pause` by itself, so that word says nothing about the user's wish.
        failure_action: spec["UpdateConfig"]["FailureAction"]
            .as_str()
            .filter(|action| ["rollback", "continue"].contains(action))
            .map(str::to_owned),
        ..ServiceRecord::default()
    })
}

/// Whether the constraints of a service let the Swarm schedule it on this node of its own. The rules are
/// those of SwarmKit: case never matters, and a missing label is empty.
pub(crate) fn may_run_on(spec: &Value, node: &Value) -> bool {
    constraints(spec).all(|constraint| {
        let (key, wanted, is_equal) =
            match (constraint.split_once("=="), constraint.split_once("!=")) {
                (Some((key, value)), _) => (key.trim(), value.trim(), true),
                (None, Some((key, value))) => (key.trim(), value.trim(), false),
                (None, None) => return true,
            };
        let description = &node["Description"];
        let label = |prefix: &str| key.get(prefix.len()..).unwrap_or_default();
        let actual = match key.to_ascii_lowercase().as_str() {
            "node.id" => &node["ID"],
            "node.hostname" => &description["Hostname"],
            "node.role" => &node["Spec"]["Role"],
            "node.platform.os" => &description["Platform"]["OS"],
            "node.platform.arch" => &description["Platform"]["Architecture"],
            key if key.starts_with("node.labels.") => {
                &node["Spec"]["Labels"][label("node.labels.")]
            }
            key if key.starts_with("engine.labels.") => {
                &description["Engine"]["Labels"][label("engine.labels.")]
            }
            // Only the Swarm can judge the others.
            _ => return true,
        };
        text(actual).eq_ignore_ascii_case(wanted) == is_equal
    })
}

fn constraints(spec: &Value) -> impl Iterator<Item = &str> {
    items(&spec["TaskTemplate"]["Placement"]["Constraints"]).iter().filter_map(Value::as_str)
}

/// A constraint about host names. Ids and labels of the Swarm's nodes are unknown to Keyhole.
fn hostname_constraint(text: &str) -> Option<String> {
    let constraint: Constraint = text.parse().ok()?;
    Some(constraint.to_string()).filter(|text| text.starts_with("node.hostname"))
}

fn file_target(secret: &Value) -> Result<FileTarget, Failure> {
    let name = text(&secret["SecretName"]);
    FileTarget::parse(secret["File"]["Name"].as_str().unwrap_or(name))
        .map_err(|error| refused(&format!("secret {name}: {error}")))
}

fn file(secret: &Value) -> Result<WantedFile, Failure> {
    let file = &secret["File"];
    let name = text(&secret["SecretName"]);
    let id = |key: &str| {
        let id = text(&file[key]);
        let message =
            format!("secret {name}: {key} {id:?} is not a number: use a numeric user or group ID");
        if id.is_empty() { Ok(0) } else { id.parse().map_err(|_| refused(&message)) }
    };
    // A decimal number: 256 is 0400.
    let mode = match &file["Mode"] {
        Value::Null => FileAccess::DEFAULT.mode,
        mode => mode.as_u64().and_then(|mode| u32::try_from(mode).ok()).unwrap_or(u32::MAX),
    };
    let access = FileAccess { uid: id("UID")?, gid: id("GID")?, mode };
    Ok(WantedFile::new(name.to_owned(), file_target(secret)?.target.to_string(), access))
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
    fn a_spec_round_trips() {
        let data = json!({"Type": "volume", "Source": "web", "Target": "/data"});
        let secrets = json!([secret("c", "/etc/key"), secret("a", "x"), secret("b", "y")]);
        for mounts in [None, Some(json!([data]))] {
            let mut given = service(json!({"Image": "bb", "Secrets": secrets}));
            if let Some(mounts) = &mounts {
                given["TaskTemplate"]["ContainerSpec"]["Mounts"] = mounts.clone();
            }
            let mut spec = given.clone();
            let taken = take_secrets(&mut spec);
            insert_volumes(&mut spec, "web", &taken).unwrap();
            let stored = &spec["TaskTemplate"]["ContainerSpec"];
            assert_eq!(stored["Secrets"], Value::Null);
            let [.., dir, file] = items(&stored["Mounts"]) else { panic!("{stored}") };
            let driver = |options| json!({"Name": "keyhole", "Options": options});
            assert_eq!(dir["VolumeOptions"]["DriverConfig"], driver(json!({"service": "web"})));
            let options = json!({"service": "web", "file": ".elsewhere/etc/key"});
            assert_eq!(file["VolumeOptions"]["DriverConfig"], driver(options));
            assert_eq!(take_secrets(&mut spec.clone()), taken);
            let mut response =
                json!([{"Spec": spec, "PreviousSpec": service(json!({"Image": "bb"}))}]);
            restore_secrets(&mut response);
            assert_eq!(response[0]["Spec"], given);
        }
    }

    #[test]
    fn a_spec_without_secrets_stays_as_it_is() {
        let mut spec = service(json!({"Image": "bb"}));
        assert_eq!(take_secrets(&mut spec), Vec::<Value>::new());
        insert_volumes(&mut spec, "web", &[]).unwrap();
        assert_eq!(spec, service(json!({"Image": "bb"})));
    }

    #[test]
    fn grants_have_numeric_owners_and_relative_targets() {
        let file = file(&secret("a", "/run/secrets/x/y")).unwrap();
        assert_eq!((file.secret.as_str(), file.target.as_str()), ("a", "x/y"));
        assert_eq!(file.access, FileAccess { uid: 1000, gid: 0, mode: 0o400 });
        let error = super::file(&secret("a", "../key")).unwrap_err().to_string();
        assert!(error.contains("secret a: target \"../key\" contains '..'"), "{error}");
    }

    #[test]
    fn only_hostname_constraints_are_supported() {
        let constraints = ["node.hostname == a", "node.labels.disk==ssd", "node.role==manager"];
        let spec = json!({"TaskTemplate": {"Placement": {"Constraints": constraints}}});
        assert_eq!(record(&spec, &[]).unwrap().constraints, ["node.hostname==a"]);
    }

    #[test]
    fn a_placement_is_judged_as_in_swarm() {
        let node = json!({
            "ID": "abc",
            "Spec": {"Role": "worker", "Labels": {"Disk": "SSD"}},
            "Description": {"Hostname": "a", "Platform": {"OS": "linux"}, "Engine": {"Labels": {"os": "debian"}}},
        });
        for (constraint, is_met) in [
            ("node.role == manager", false),
            ("Node.Role!=manager", true),
            ("node.labels.Disk==ssd", true),
            ("node.labels.disk==ssd", false),
            ("node.labels.zone!=eu", true),
            ("engine.labels.os==debian", true),
            ("node.platform.os==windows", false),
            ("node.id==abc", true),
            ("node.hostname!=A", false),
        ] {
            let spec = json!({"TaskTemplate": {"Placement": {"Constraints": [constraint]}}});
            assert_eq!(may_run_on(&spec, &node), is_met, "{constraint}");
        }
    }
}
