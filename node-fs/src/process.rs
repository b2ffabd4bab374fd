//! The supervisor, and how one worker replaces another without losing a request.

mod fd_passing;
pub mod inheritance;
pub mod keeper;
pub mod meter;
pub mod report;
pub mod supervisor;
pub(crate) mod worker_lock;
