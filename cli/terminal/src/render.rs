//! Formats output: Docker's tables, filters, and Go-style templates.
//!
//! These modules know nothing about managers or nodes. They turn a [`datum::Datum`] into text.

pub mod datum;
pub mod filter;
pub mod inspect;
pub mod listing;
mod table;
pub mod template;
pub mod timestamp;

/// A count with a regular noun, such as "1 node" or "2 nodes".
pub fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
