//! Command-line options that select a manager or become part of a request.

pub mod environment_file;
pub mod global;
pub mod host;
pub mod labels;
pub mod update;
