//! Who may do what: operators, their key files, and logins.

mod key_files;
pub(crate) mod login;
mod machines;
pub(crate) mod operators;
