//! The supervisor, and how a worker follows another one without losing a request.

pub mod inheritance;
pub mod keeper;
pub mod meter;
pub mod report;
pub mod supervisor;
