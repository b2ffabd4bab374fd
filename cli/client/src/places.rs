//! The record of the places that may change a Compose project's secret
//! (docs/decisions.md#compose-projects).
//!
//! Each has a label on the secret. Its key ends with the place's *origin*, under which the manager
//! remembers the version that the place has last supplied.

use std::collections::BTreeMap;
use std::fmt;

use keyhole_proto::v1;

/// The origin of a stack's values, and of those from an engine without a usable host name.
pub const SHARED_ORIGIN: &str = "-";
/// Ends the origin of a machine that may not write. Its version stays stored, so that its file is
/// recognised after any number of rotations.
pub const GUEST_SUFFIX: &str = "/read";
const LABEL_PREFIX: &str = "keyhole.place.";
/// Stands for a machine that was replaced. Without a label, its origin would count as one from 0.7.
const NO_MACHINE: &str = "-";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    pub origin: String,
    /// The host name of its node.
    pub machine: String,
    /// Empty until a deployment has recorded it.
    pub directory: String,
}

impl Place {
    /// A machine of which nothing else is known.
    pub fn of_machine(name: &str) -> Self {
        Self { origin: name.to_owned(), machine: name.to_owned(), directory: String::new() }
    }

    pub fn label(&self) -> (String, String) {
        let value = format!("{} {}", self.machine, self.directory);
        (format!("{LABEL_PREFIX}{}", self.origin), value.trim_suffix(' ').to_owned())
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.directory.as_str() {
            "" => write!(f, "the machine {}", self.machine),
            directory => write!(f, "{directory} on {}", self.machine),
        }
    }
}

/// The places of a secret, with the machines that have supplied it before there were labels.
pub fn places(secret: &v1::SecretInfo) -> Vec<Place> {
    let labelled = secret.labels.iter().filter_map(|(key, value)| {
        let (machine, directory) = value.split_once(' ').unwrap_or((value, ""));
        let origin = key.strip_prefix(LABEL_PREFIX)?.to_owned();
        Some(Place { origin, machine: machine.to_owned(), directory: directory.to_owned() })
    });
    let earlier = secret.imported_from.iter().filter(|origin| {
        *origin != SHARED_ORIGIN
            && !origin.ends_with(GUEST_SUFFIX)
            && !secret.labels.contains_key(&format!("{LABEL_PREFIX}{origin}"))
    });
    labelled.chain(earlier.map(|origin| Place::of_machine(origin))).collect()
}

/// The labels that give the places of the node `old` to the node `new`.
pub fn hand_over(secret: &v1::SecretInfo, old: &str, new: &str) -> BTreeMap<String, String> {
    // An engine's name may have a domain that its node's lacks, or the other way round.
    let is_short_for = |short: &str, long: &str| long.split('.').next() == Some(short);
    let [old, new] = [old, new].map(str::to_ascii_lowercase);
    let mut all = places(secret);
    let mut labels = BTreeMap::new();
    for place in all.clone() {
        let name = place.machine.to_ascii_lowercase();
        let is_similar = is_short_for(&name, &old) || is_short_for(&old, &name);
        if old != new && (name == old || (place.directory.is_empty() && is_similar)) {
            // With an origin of its own, a restored file that has an older version counts as unedited.
            let heir =
                Place { origin: free_origin(&all, &new), machine: new.clone(), ..place.clone() };
            let former = Place { origin: place.origin, ..Place::of_machine(NO_MACHINE) };
            labels.extend([former.label(), heir.label()]);
            all.push(heir);
        }
    }
    labels
}

/// The places for a message.
pub fn describe(places: &[Place]) -> String {
    let present = places.iter().filter(|place| place.machine != NO_MACHINE);
    Vec::from_iter(present.map(Place::to_string)).join(" and ")
}

/// An origin with this name that none of the places has.
pub fn free_origin(places: &[Place], name: &str) -> String {
    let numbered = (2..).map(|number| format!("{name}/{number}"));
    let mut candidates = std::iter::once(name.to_owned()).chain(numbered);
    let free = candidates.find(|origin| places.iter().all(|place| place.origin != *origin));
    free.unwrap_or_default()
}
