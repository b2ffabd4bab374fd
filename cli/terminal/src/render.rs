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
