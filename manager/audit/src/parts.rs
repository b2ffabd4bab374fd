//! Splits a very large event into several lines, and joins them again.
//!
//! Invariant: each part is a complete line with the event's index and a slice of each list.
//! Concatenating the slices restores the event's lists.

use serde::{Deserialize, Serialize};

use super::event::{Event, Facts};
use super::undo::{GrantChange, Undo};

/// An event is split if its line would be longer than this, in bytes.
pub(super) const MAX_LINE_BYTES: usize = 1 << 20;
/// The size of the lists in a part. Its line has most items twice, as data and as text, and needs
/// room for its other fields.
const MAX_LIST_BYTES: usize = MAX_LINE_BYTES / 5 * 2;

/// The position of a line within its event, starting at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartNumber {
    pub(super) number: usize,
    pub(super) of: usize,
}

struct Splitter {
    /// The event without its lists.
    empty: Event,
    full: Vec<Event>,
    last: Event,
    last_bytes: usize,
}

impl Splitter {
    fn add<T: Serialize + Clone>(&mut self, items: &[T], push: impl Fn(&mut Event, T)) {
        for item in items {
            let bytes = serde_json::to_vec(item).map_or(0, |json| json.len() + 1);
            if self.last_bytes + bytes > MAX_LIST_BYTES {
                self.full.push(std::mem::replace(&mut self.last, self.empty.clone()));
                self.last_bytes = 0;
            }
            self.last_bytes += bytes;
            push(&mut self.last, item.clone());
        }
    }
}

impl Event {
    pub(super) fn split(&self) -> Vec<Self> {
        let Facts { objects, changes, secrets, refusal, routes } = &self.facts;
        let Undo { tasks, grants, replaced } = &self.undo;
        let empty = Self {
            via: self.via,
            facts: Facts { refusal: refusal.clone(), ..Facts::default() },
            ..Self::new(self.index, self.at, self.actor.clone(), self.action.clone())
        };
        let mut parts = Splitter { last: empty.clone(), empty, full: Vec::new(), last_bytes: 0 };
        parts.add(objects, |part, object| part.facts.objects.push(object));
        parts.add(secrets, |part, secret| part.facts.secrets.push(secret));
        parts.add(changes, |part, change| part.facts.changes.push(change));
        parts.add(routes, |part, route| part.facts.routes.push(route));
        parts.add(&self.written, |part, value| part.written.push(value));
        parts.add(tasks, |part, count| part.undo.tasks.push(count));
        parts.add(replaced, |part, value| part.undo.replaced.push(value));
        // The grants of one service can be longer than a line.
        for GrantChange { service, came, went } in grants {
            let change = |came, went| GrantChange { service: service.clone(), came, went };
            let came = came.iter().map(|value| change(vec![value.clone()], Vec::new()));
            let went = went.iter().map(|value| change(Vec::new(), vec![value.clone()]));
            let singles: Vec<_> = came.chain(went).collect();
            parts.add(&singles, |part, single| part.undo.append_grants(single));
        }
        parts.full.push(parts.last);
        parts.full
    }
}

impl PartNumber {
    pub(super) fn next(self) -> Self {
        Self { number: self.number.saturating_add(1), ..self }
    }
}

impl Facts {
    pub(super) fn append(&mut self, next: Self) {
        let Self { objects, changes, secrets, refusal: _, routes } = next;
        self.objects.extend(objects);
        self.changes.extend(changes);
        self.secrets.extend(secrets);
        self.routes.extend(routes);
    }
}
