//! Decides which copies of a project may change a secret's value (docs/decisions.md#compose-projects).
//!
//! A *place* is a machine, and also a directory if the project is named only after that.

use std::path::Path;

use keyhole_client::places::{Place, free_origin};
use keyhole_proto::v1;

use super::types::{ClusterFacts, EngineMachine, FILE_LABEL};

/// Names the project whose secrets this place may change from now on.
pub(crate) const ADMIT_VARIABLE: &str = "KEYHOLE_SAME_PROJECT";

/// What a command may do with a secret of its project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Standing {
    Writer(Place),
    /// It takes the place of a directory that is gone, if it has one of the stored values.
    Successor(Place),
    Guest,
}

/// `file` is the path that the command has for the secret.
pub(super) fn standing(
    secret: &v1::SecretInfo,
    places: &[Place],
    file: &str,
    facts: &ClusterFacts,
) -> Standing {
    let checkout = &facts.checkout;
    let find = |is_wanted: &dyn Fn(&String) -> bool| {
        let mut here = places.iter().filter(|place| is_on(place, &facts.machine));
        let origin = here.find(|place| is_wanted(&place.directory))?.origin.clone();
        Some(Place { origin, ..new_place(places, facts) })
    };
    // Without a recorded directory, the file of the only place tells where that is.
    let is_file_elsewhere = places.len() == 1
        && secret.labels.get(FILE_LABEL).is_some_and(|stored| {
            !(stored.is_empty()
                || stored == file
                || Path::new(stored).starts_with(&checkout.directory))
        });
    let own = find(&|directory| checkout.aliases.contains(directory)).or_else(|| {
        find(&|directory| !checkout.is_unnamed || (directory.is_empty() && !is_file_elsewhere))
    });
    if let Some(place) = own {
        Standing::Writer(place)
    } else if places.is_empty() || checkout.is_admitted {
        Standing::Writer(new_place(places, facts))
    } else {
        let moved = find(&|directory| checkout.missing.contains(directory));
        moved.map_or(Standing::Guest, Standing::Successor)
    }
}

/// A further place, for the command's directory.
pub(super) fn new_place(others: &[Place], facts: &ClusterFacts) -> Place {
    Place {
        origin: free_origin(others, facts.machine.origin()),
        machine: facts.machine.hostname().to_owned(),
        directory: facts.checkout.directory.clone(),
    }
}

pub(crate) fn is_on(place: &Place, machine: &EngineMachine) -> bool {
    // Keyhole 0.7 knew a machine by the name of its engine.
    place.machine == machine.hostname()
        || (place.directory.is_empty()
            && place.machine == machine.name
            && machine.namesake.is_none())
}
