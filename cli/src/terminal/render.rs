//! Formats answers: Docker's tables, filters, and Go-style templates.
//!
//! These modules know nothing about managers or nodes. They turn a [`datum::Datum`] into text.

pub(crate) mod datum;
pub(crate) mod filter;
pub(crate) mod inspect;
pub(crate) mod listing;
pub(crate) mod moment;
pub(crate) mod table;
pub(crate) mod template;
