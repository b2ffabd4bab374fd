//! Backups and restores.

mod encryption;
mod restore;
