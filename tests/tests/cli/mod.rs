//! The command line: everyday commands, their output, and their answers to mistakes.

mod ambiguous_names;
mod compare;
mod conventions;
mod dev;
mod everyday_commands;
mod generate;
mod invalid_input;
mod leaked_versions;
mod machine_errors;
mod mistakes;
mod refusals;
mod restore;
mod run_user;
mod search_path;
mod secret_apply;
mod service_file;
mod side_effects;
mod simultaneous_updates;
pub(crate) mod terminal;
mod unused;
mod waits;
