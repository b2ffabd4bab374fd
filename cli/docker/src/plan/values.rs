//! Rule 2: when a deployment replaces the value of a secret that it owns, and when `down -v` removes it.
//!
//! Invariant: a value that Keyhole refuses keeps no container from starting, unless the containers would
//! get the value of another place.

use std::collections::BTreeMap;

use keyhole_client::places::{GUEST_SUFFIX, Place, describe, places};
use keyhole_domain::REFUSAL_LABEL_PREFIX;
use keyhole_proto::v1;

use super::machines::MachineList;
use super::places::{ADMIT_VARIABLE, Standing, is_on, new_place, standing};
use super::types::*;
use crate::record::ServiceRecord;

/// What a request does with the value that it has for an existing secret.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ValuePlan {
    /// The manager replaces the stored value if this one was edited.
    Offer { origin: String, labels: BTreeMap<String, String> },
    /// The manager only records which stored version this one equals.
    Record { origin: String, labels: BTreeMap<String, String> },
    /// The containers start with the stored value, for this reason.
    Keep(String),
}

/// A secret that a request's owner has, and the request's definition of it.
#[derive(Clone, Copy)]
pub(super) struct OwnedSecret<'a> {
    pub(super) owner: &'a Owner,
    pub(super) wanted: &'a WantedSecret,
    pub(super) stored: &'a v1::SecretInfo,
    pub(super) facts: &'a ClusterFacts,
}

impl OwnedSecret<'_> {
    /// Whether [`Self::plan`] has to know which version the value equals.
    pub(super) fn needs_comparison(self) -> bool {
        matches!(self.owner, Owner::Project(_))
            && (self.has_only_copy() || !matches!(self.standing(), Standing::Writer(_)))
    }

    pub(super) fn plan(self) -> Result<ValuePlan, PlanRefusal> {
        let Self { wanted, facts, .. } = self;
        let Owner::Project(project) = self.owner else {
            let origin = facts.machine.origin().to_owned();
            return Ok(ValuePlan::Offer { origin, labels: wanted.labels.clone() });
        };
        let found = facts.matches.get(&wanted.name).copied().unwrap_or(ValueMatch::Different);
        let is_stored = matches!(found, ValueMatch::Current | ValueMatch::Older);
        Ok(match self.standing() {
            Standing::Writer(place) if !self.has_only_copy() || found == ValueMatch::Current => {
                ValuePlan::Offer { labels: self.labels(&place), origin: place.origin }
            }
            Standing::Writer(_) if !is_stored => {
                ValuePlan::Keep("the stored one is generated or external, so no file has it".into())
            }
            Standing::Successor(place) if is_stored && !self.has_only_copy() => {
                ValuePlan::Record { labels: self.labels(&place), origin: place.origin }
            }
            _ if is_stored => ValuePlan::Record {
                origin: format!("{}{GUEST_SUFFIX}", facts.machine.origin()),
                labels: BTreeMap::new(),
            },
            _ if self.may_start_anyway(found) => {
                ValuePlan::Keep(format!("only {} may change it", self.describe_places()))
            }
            _ => return Err(self.foreign_refusal(project)),
        })
    }

    /// Why `down -v` has to keep the secret. `None` if `up` can bring it back.
    pub(super) fn reason_to_keep(self) -> Option<String> {
        if !matches!(self.standing(), Standing::Writer(_)) {
            return Some(format!("its value comes from {}", self.describe_places()));
        }
        let source = &self.wanted.source;
        match self.facts.matches.get(&self.wanted.name) {
            Some(ValueMatch::Current) => None,
            Some(_) => Some(format!("{source} has another value")),
            None => Some(format!("{source} cannot be read")),
        }
    }

    fn standing(self) -> Standing {
        let file = self.wanted.labels.get(FILE_LABEL).map_or("", String::as_str);
        standing(self.stored, &self.places(), file, self.facts)
    }

    /// Keyhole 0.7 recorded no origin of a template, so each machine of its project has supplied it.
    fn places(self) -> Vec<Place> {
        let places = places(self.stored);
        if !places.is_empty() || !self.stored.is_result {
            return places;
        }
        self.machines().iter().map(|name| Place::of_machine(name)).collect()
    }

    fn describe_places(self) -> String {
        describe(&self.places())
    }

    /// The host names of the machines on which the request's services are deployed.
    fn machines(self) -> Vec<String> {
        let lists = self.facts.services.values().filter_map(|service| {
            MachineList::from_service(
                &ServiceRecord::from_service(service)?,
                service.spec.as_ref()?,
            )
        });
        lists.flat_map(|list| list.hostnames(&self.facts.machine)).collect()
    }

    /// Whether the value was generated, or its file has been given up.
    fn has_only_copy(self) -> bool {
        let labels = &self.stored.labels;
        labels.contains_key(ADOPTED_LABEL)
            && !labels.contains_key(FILE_LABEL)
            && !self.stored.is_result
    }

    /// A replica that has the secret already gets nothing new by starting. Its template may only be
    /// outdated, because earlier texts are not stored.
    fn may_start_anyway(self, found: ValueMatch) -> bool {
        let machine = &self.facts.machine;
        let is_replica = self.machines().iter().any(|name| name == machine.hostname())
            && !self.places().iter().any(|place| is_on(place, machine));
        self.wanted.trigger == UpdateTrigger::Start
            || (is_replica && (found == ValueMatch::Unusable || self.stored.is_result))
    }

    fn labels(self, own: &Place) -> BTreeMap<String, String> {
        let mut labels = self.wanted.labels.clone();
        if self.wanted.trigger != UpdateTrigger::Start {
            labels.extend(self.places().iter().chain([own]).map(Place::label));
        }
        labels
    }

    fn foreign_refusal(self, project: &str) -> PlanRefusal {
        PlanRefusal(format!(
            "secret {} has its value from {}, and {} of {} differs. Nothing was changed. If this \
             is a separate project, name it with -p NAME, or with 'name:' in its compose file. If \
             it is the same one, let this place change the value too: repeat this command once \
             with {ADMIT_VARIABLE}={project} in its environment",
            self.stored.name,
            self.describe_places(),
            self.wanted.source,
            new_place(&[], self.facts),
        ))
    }
}

/// The label of a secret that says why it has not taken the value of a file on this machine.
pub(crate) fn refusal_label(machine: &EngineMachine) -> String {
    format!("{REFUSAL_LABEL_PREFIX}{}", machine.hostname())
}
