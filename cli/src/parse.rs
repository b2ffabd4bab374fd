//! The command line as a whole: its grammar, its errors, its completion and its manual pages.

pub(crate) mod args;
pub(crate) mod complete;
pub(crate) mod man;
pub(crate) mod overview;
#[cfg(test)]
mod reference;
pub(crate) mod usage;
