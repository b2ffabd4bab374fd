//! Sets environment variables from the files of a task, for `keyhole run` and for containers.
//!
//! Invariant: either all variables are set, or the application does not start. No error contains a
//! value.

pub mod env_file;
mod environment;
mod files;
mod health_check;
mod search_path;
mod variable;
#[cfg(target_os = "linux")]
mod xattr;

pub use environment::{Environment, LaunchError};
pub use search_path::is_missing_program;
pub use variable::{Variable, VariableError};

/// The name of the launcher's process. It tells the node that a read becomes a variable.
pub const PROGRAM: &str = "keyhole-launch";
