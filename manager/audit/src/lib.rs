//! The audit log as typed events, and the queries over them.
//!
//! An [`EventDraft`] builds the [`Event`] for a command, and [`Event::lines`] encodes it. A [`Decoder`]
//! parses the lines of every release. A [`Query`] redacts what the viewer may not see before it
//! filters and renders events. The manager owns the files and exposes them as a [`Log`].

mod compare;
mod decode;
mod encode;
mod event;
mod gap;
mod legacy;
mod parts;
mod query;
mod record;
mod scope;
pub mod service_file;
mod text;
mod undo;
mod value;

pub use decode::{Decoded, Decoder, Entry, LineKinds, Read, parse_time};
pub use encode::{CHANGE_START, format_time};
pub use event::{
    Change, ChangeKind, Event, EventActor, Facts, Format, Grant, MachineRef, Object, Refusal,
    RefusalKind, Rights, Route, ServiceRef, Token,
};
pub use gap::{Gap, Gaps, Missing};
pub use query::{
    AccessKind, AccessRow, Cause, ChangeRow, DeliverySnapshot, ExposedRow, Exposure, Log,
    MAX_CHANGES, NEW_GRANT, Query, QueryFilter, QueryResult, ReadRow, SecretNames,
    TOO_MANY_CHANGES, current_access, end_of_day, is_line_visible, matches_node, start_of_day,
};
pub use record::{EventDraft, service_changes};
pub use undo::{GrantChange, TaskCount, Undo};
pub use value::{SecretRef, SecretVersionRef};

/// Truncates caller-controlled text, which could otherwise be as long as a whole request.
pub fn truncate_chars(text: &str, max_chars: usize) -> String {
    let mut prefix: String = text.chars().take(max_chars).collect();
    if prefix.len() < text.len() {
        prefix.push('…');
    }
    prefix
}
