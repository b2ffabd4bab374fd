//! The supervisor, and how one worker replaces another without losing a request.

pub mod inheritance;
pub mod keeper;
pub mod meter;
pub mod report;
pub mod supervisor;
