//! Resolves an address or a user name to the subjects that have ever had it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use keyhole_domain::LoginSubject;

use super::Log;
use crate::decode::{Entry, LineKinds};
use crate::event::{EventActor, Object};

#[derive(Debug, Clone, Default)]
pub(super) struct Person {
    /// Each `sub`, with the ids of the operators as which it had the name.
    subjects: BTreeMap<String, BTreeSet<String>>,
    /// By the operator's id. Two issuers may give one `sub` to different people.
    issuers: BTreeMap<String, String>,
}

impl Person {
    pub(super) fn find(log: &impl Log, name: &str) -> io::Result<Self> {
        let mut person = Self::default();
        log.for_each(0, LineKinds { reads: false, tasks: false }, |entry| {
            let (Entry::Change(event) | Entry::Request(event)) = entry else { return };
            if let [Object::Operator { id, .. }, details @ ..] = &event.facts.objects[..]
                && let Some(issuer) = details.iter().find_map(issuer)
            {
                person.issuers.insert(id.clone(), issuer.to_owned());
            }
            if let EventActor::Operator { id, subject: Some(subject), .. } = event.actor
                && subject.is_named(name)
            {
                person.subjects.entry(subject.id).or_default().insert(id);
            }
        })?;
        Ok(person)
    }

    /// If the log no longer has an operator's issuer, it may be the same.
    pub(super) fn is(&self, operator: &str, subject: &LoginSubject) -> bool {
        self.subjects.get(&subject.id).into_iter().flatten().any(|known| {
            let issuers = self.issuers.get(known).zip(self.issuers.get(operator));
            issuers.is_none_or(|(one, other)| one == other)
        })
    }
}

/// Released logs have it only in the text "issuer URL for AUDIENCE". Only its host counts, because
/// Authentik and Kanidm have a path for each client.
fn issuer(object: &Object) -> Option<&str> {
    let Object::Text(text) = object else { return None };
    text.strip_prefix("issuer https://")?.split([' ', '/']).next()
}
