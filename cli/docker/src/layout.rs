//! Names for Docker's objects in Keyhole, and the volumes that put each secret at its path.
//!
//! Invariant: the same input always gives the same names and volumes, because Docker replaces a
//! container if its description has changed.

use keyhole_domain::{Target, TargetError};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// The directory in which containers find their secrets.
const DIR: &str = "/run/secrets";
/// In most images, `/var/run` is a link to `/run`.
const LINKED_DIR: &str = "/var/run/secrets";
/// The directory of a task with the files that a container has outside [`DIR`].
const OUTSIDE_DIR: &str = ".elsewhere";
/// The directory of a task with the files that only variables need.
const VARIABLES_DIR: &str = ".variables";
/// The longest prefix that leaves room for a digest in the name of a secret or a service.
const MAX_STEM_BYTES: usize = 54;

/// A valid name that begins as `name` does, and that no other pair of owner and name gets.
pub(crate) fn unique_name(owner: &str, name: &str) -> String {
    let stem: String = name
        .trim_start_matches(|c: char| !c.is_ascii_alphanumeric())
        .chars()
        .take(MAX_STEM_BYTES)
        .map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' })
        .collect();
    let name = format!("{stem}-{}", digest(format!("{owner} {name}")));
    name.trim_start_matches('-').to_owned()
}

/// The name of the volume for the service of a project. The project itself may have a volume `PROJECT_SERVICE`.
pub(crate) fn project_volume(service: &str) -> String {
    format!("keyhole-{service}")
}

/// Whether a volume of a project has files of this service.
pub(crate) fn is_volume_of(volume: &str, service: &str) -> bool {
    volume.split('.').next() == Some(&project_volume(service))
}

pub(crate) fn digest(content: impl AsRef<[u8]>) -> String {
    Sha256::digest(content).iter().take(4).map(|byte| format!("{byte:02x}")).collect()
}

/// Where a secret's file is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileTarget {
    /// The target of its grant.
    pub(crate) target: Target,
    /// Its path in the container.
    pub(crate) path: String,
}

impl FileTarget {
    /// The location of a file that exists only for a variable.
    pub(crate) fn for_variable(name: &str) -> Result<Self, TargetError> {
        Self::parse(&format!("{VARIABLES_DIR}/{name}"))
    }

    /// Parses Docker's `target`, which is absolute or relative to `/run/secrets`.
    pub(crate) fn parse(text: &str) -> Result<Self, TargetError> {
        match text.parse::<Target>() {
            Ok(target) => Ok(Self { path: format!("{DIR}/{target}"), target }),
            Err(TargetError::Outside { .. }) if !normalize(text).is_empty() => {
                Ok(Self { target: format!("{OUTSIDE_DIR}{text}").parse()?, path: normalize(text) })
            }
            Err(error) => Err(error),
        }
    }
}

pub(crate) fn is_for_variable(target: &str) -> bool {
    is_within(VARIABLES_DIR, target)
}

/// Removes empty and `.` components from an absolute path.
fn normalize(path: &str) -> String {
    path.split('/').filter(|part| !["", "."].contains(part)).flat_map(|part| ["/", part]).collect()
}

fn is_within(dir: &str, path: &str) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// A volume of Keyhole in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeMount {
    pub(crate) name: String,
    pub(crate) path: String,
    /// The file of a single-file volume. `None` for the whole directory.
    pub(crate) file: Option<Target>,
}

impl VolumeMount {
    /// The options for Keyhole's volume plugin.
    pub(crate) fn options(&self, service: &str) -> Value {
        let mut options = json!({"service": service});
        if let Some(file) = &self.file {
            options["file"] = file.as_str().into();
        }
        options
    }

    /// The mount in the engine's API, which creates the volume with these labels.
    pub(crate) fn engine_mount(&self, service: &str, labels: Value) -> Value {
        let driver = json!({"Name": "keyhole", "Options": self.options(service)});
        let mut options = json!({"Labels": labels, "DriverConfig": driver});
        if self.file.is_some() {
            // The engine would mistake the image's file for a directory, and copy it into the volume.
            options["NoCopy"] = true.into();
        }
        json!({
            "Type": "volume",
            "Source": self.name,
            "Target": self.path,
            "ReadOnly": true,
            "VolumeOptions": options,
        })
    }
}

/// The volumes of a container with these files. `volume` is the name for the whole directory, and `other_mounts`
/// are the paths of the container's own mounts.
///
/// Only the directory follows a rotation. But the engine cannot mount anything into it, because it is
/// read-only. In that case each file gets a volume of its own, as a file outside the directory always does.
pub(crate) fn volumes(
    volume: &str,
    files: &[&FileTarget],
    other_mounts: &[&str],
) -> Vec<VolumeMount> {
    let mut other_mounts = other_mounts.iter().map(|path| normalize(path));
    let is_shared = other_mounts.any(|path| is_within(DIR, &path) || is_within(LINKED_DIR, &path))
        || files.iter().any(|file| is_within(LINKED_DIR, &file.path));
    let (in_dir, single): (Vec<&FileTarget>, Vec<&FileTarget>) =
        files.iter().partition(|file| !is_shared && is_within(DIR, &file.path));
    let mut mounts = Vec::new();
    if !in_dir.is_empty() {
        mounts.push(VolumeMount { name: volume.to_owned(), path: DIR.to_owned(), file: None });
    }
    for file in single {
        mounts.push(VolumeMount {
            name: format!("{volume}.{}", digest(file.target.as_str())),
            path: file.path.clone(),
            file: Some(file.target.clone()),
        });
    }
    mounts
}

#[cfg(test)]
mod tests {
    use keyhole_domain::{SecretName, ServiceName};

    use super::*;

    fn mounted(targets: &[&str], other_mounts: &[&str]) -> Vec<String> {
        let files: Vec<_> = targets.iter().map(|text| FileTarget::parse(text).unwrap()).collect();
        let line = |mount: VolumeMount| match mount.file {
            Some(file) => format!("{file} at {}", mount.path),
            None => mount.path,
        };
        volumes("v", &files.iter().collect::<Vec<_>>(), other_mounts)
            .into_iter()
            .map(line)
            .collect()
    }

    #[test]
    fn only_files_that_cannot_be_in_the_directory_get_volumes_of_their_own() {
        assert_eq!(mounted(&["a", "/run/secrets/b/c"], &["/run", "/run/secrets2"]), [DIR]);
        assert_eq!(mounted(&["a", "/etc//k"], &[]), [DIR, ".elsewhere/etc/k at /etc/k"]);
        assert_eq!(mounted(&["/k"], &[]), [".elsewhere/k at /k"]);
        for other in ["/run/secrets/", "/run/secrets/ca.pem", "/var/run/secrets/x"] {
            assert_eq!(mounted(&["a"], &[other]), ["a at /run/secrets/a"], "{other}");
        }
        for wrong in ["/", "/etc/", "/etc/../k", "../k", ""] {
            assert!(FileTarget::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn unique_names_are_valid_and_distinct() {
        let long = "x".repeat(200);
        let names = ["pw_", "_pw", "p w", "p.w", "é", "", &long, &format!("{long}y")];
        let mut all = std::collections::BTreeSet::new();
        for (owner, name) in names.iter().flat_map(|name| [("a", name), ("b", name)]) {
            let unique = unique_name(owner, name);
            assert!(unique.parse::<SecretName>().is_ok() && unique.parse::<ServiceName>().is_ok());
            assert!(all.insert(unique), "{name}");
        }
        assert_eq!(unique_name("blog", "db_password"), "db_password-12e59cbd");
    }
}
