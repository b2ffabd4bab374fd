//! Splits the record of a very large change into several lines, and joins them again.
//!
//! Invariant: each part is a complete line with the change's index. It has a stretch of each list, so the lists of all parts
//! together are those of the change.

use keyhole_domain::{AuditFacts, GrantChange};
use serde::{Deserialize, Serialize};

/// A change is split if its line would be longer than this, in bytes.
pub(super) const MAX_LINE_BYTES: usize = 1 << 20;
/// What the lists of a part may have. The rest is left for its other fields.
const MAX_LIST_BYTES: usize = MAX_LINE_BYTES - (64 << 10);

/// The place of a line among those of its change, counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartNumber {
    pub(super) number: usize,
    pub(super) of: usize,
}

/// The lists of one line.
#[derive(Default)]
pub(super) struct Part {
    pub(super) objects: Vec<String>,
    pub(super) facts: AuditFacts,
    bytes: usize,
}

#[derive(Default)]
struct Parts {
    full: Vec<Part>,
    last: Part,
}

impl Parts {
    fn add<'a, T: Serialize + Clone + 'a>(
        &mut self,
        items: impl IntoIterator<Item = &'a T>,
        put: impl Fn(&mut Part, T),
    ) {
        for item in items {
            let bytes = serde_json::to_vec(item).map_or(0, |json| json.len() + 1);
            if self.last.bytes + bytes > MAX_LIST_BYTES {
                self.full.push(std::mem::take(&mut self.last));
            }
            self.last.bytes += bytes;
            put(&mut self.last, item.clone());
        }
    }
}

pub(super) fn split(objects: &[String], facts: &AuditFacts) -> Vec<Part> {
    let AuditFacts { details, secrets, service, services, written, undo } = facts;
    let mut parts = Parts::default();
    parts.last.facts.service.clone_from(service);
    parts.add(objects, |part, object| part.objects.push(object));
    parts.add(secrets, |part, secret| _ = part.facts.secrets.insert(secret));
    parts.add(services, |part, service| part.facts.services.push(service));
    parts.add(details, |part, detail| part.facts.details.push(detail));
    parts.add(written, |part, value| part.facts.written.push(value));
    parts.add(&undo.tasks, |part, count| part.facts.undo.tasks.push(count));
    parts.add(&undo.replaced, |part, value| part.facts.undo.replaced.push(value));
    // The grants of one service can be longer than a line.
    for GrantChange { service, came, went } in &undo.grants {
        let change = |came, went| [GrantChange { service: service.clone(), came, went }];
        let came = came.iter().map(|value| change(vec![value.clone()], Vec::new()));
        let went = went.iter().map(|value| change(Vec::new(), vec![value.clone()]));
        for single in came.chain(went) {
            parts.add(&single, |part, single| append_grants(&mut part.facts.undo.grants, single));
        }
    }
    parts.full.push(parts.last);
    parts.full
}

/// Appends `next`, and joins it with the last change if that is about the same service.
pub(super) fn append_grants(changes: &mut Vec<GrantChange>, mut next: GrantChange) {
    match changes.last_mut().filter(|last| last.service == next.service) {
        Some(last) => {
            last.came.append(&mut next.came);
            last.went.append(&mut next.went);
        }
        None => changes.push(next),
    }
}
