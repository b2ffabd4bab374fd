//! Recognises the lines of a command that a restarted manager applies again.
//!
//! Lines are compared by the events that they record, and not by their sentences, because another
//! release may have written them. The hash chain and its checkpoints protect the sentences.

use std::collections::VecDeque;

use serde_json::{Map, Value};

use super::encode::CHANGE_START;
use super::event::Event;

type Fields = Map<String, Value>;

/// The fields that only repeat a line's facts in words.
const SENTENCES: [&str; 3] = ["objects", "details", "why"];
/// The fields that all releases have written alike.
const HEADER: [&str; 5] = ["index", "at", "actor", "action", "outcome"];

impl Event {
    /// Removes this event's lines from the front of `logged`, and returns the lines that it still
    /// needs. Returns `None`, and removes nothing, if `logged` begins with anything else.
    pub fn missing_lines(&self, logged: &mut VecDeque<Vec<u8>>) -> Option<Vec<String>> {
        let Some(first) = logged.front() else { return Some(self.lines()) };
        let start = format!("{CHANGE_START}{},", self.index);
        let is_split = first.strip_prefix(start.as_bytes())?.starts_with(b"\"part\":");
        let mut lines = if is_split { self.part_lines() } else { vec![self.line(None)] };
        let count = logged.iter().take_while(|line| line.starts_with(start.as_bytes())).count();
        let found = logged.range(..count);
        if count <= lines.len()
            && found.clone().zip(&lines).all(|(found, own)| self.is_same(found, own))
        {
            lines.drain(..count);
        } else if self.may_predate_facts
            && (is_split || count == 1)
            && found.clone().all(|found| is_same_header(found, &lines[0]))
        {
            lines.clear();
        } else {
            return None;
        }
        logged.drain(..count);
        Some(lines)
    }

    fn is_same(&self, found: &[u8], own: &str) -> bool {
        found == own.as_bytes()
            || self
                .without_sentences(found)
                .is_some_and(|found| Some(found) == self.without_sentences(own.as_bytes()))
    }

    fn without_sentences(&self, line: &[u8]) -> Option<Fields> {
        let mut fields: Fields = serde_json::from_slice(line).ok()?;
        fields.retain(|name, _| !SENTENCES.contains(&name.as_str()));
        // The setting of a decision about a fallback is a sentence about its cause.
        if self.action.starts_with("service.fallback") {
            let objects = fields.get_mut("facts")?.get_mut("objects")?.as_array_mut()?;
            objects.retain(|object| object.get("setting").is_none());
        }
        Some(fields)
    }
}

/// Whether `found` has no facts, as the oldest lines, and otherwise begins like `own`.
fn is_same_header(found: &[u8], own: &str) -> bool {
    let parsed = (serde_json::from_slice::<Fields>(found), serde_json::from_str::<Fields>(own));
    let (Ok(mut found), Ok(mut own)) = parsed else { return false };
    for fields in [&mut found, &mut own] {
        // These lines may have no name for an operator.
        if let Some(Value::Object(actor)) = fields.get_mut("actor") {
            actor.remove("name");
        }
    }
    !found.contains_key("facts") && HEADER.iter().all(|name| found.get(*name) == own.get(*name))
}
