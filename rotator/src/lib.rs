//! Changes credentials at their source, such as the password of a database's user.
//!
//! | module | what is in it |
//! |---|---|
//! | [`contract`] | what the rotator asks a source, and what the source answers |
//! | [`source`] | calls a source, which is a program |
//! | [`sources`] | the sources that come with Keyhole: PostgreSQL, MySQL and MariaDB, Redis, and four stores |
//! | [`stores`] | follows an external store, or reads it once |
//! | [`rules`] | when a credential is made, and when it ends |
//! | [`schedule`] | when a secret is rotated without a request |
//! | [`check`] | tries a source without harm to a credential in use |
//! | [`work`] | does what is due, for all secrets |
//! | [`config`] | `/etc/keyhole/rotator.toml`: how each secret is made |
//!
//! Invariant: a value is never in an argument, the environment, a file, a log or an error. It passes
//! through JSON in ordinary buffers, so a program that uses this crate must have
//! [`ZeroingAllocator`](keyhole_secmem::ZeroingAllocator) as its allocator.

pub mod check;
pub mod config;
pub mod contract;
mod redaction;
pub mod rules;
pub mod schedule;
pub mod source;
pub mod sources;
pub mod stores;
pub mod work;
