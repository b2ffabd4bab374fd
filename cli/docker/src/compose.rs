//! `keyhole docker compose`: Docker Compose with Keyhole's secrets.
//!
//! Docker Compose gets the user's own files, and one more that puts Keyhole's volumes in place of the
//! secrets. It talks to the engine through the proxy, so Keyhole sees each container before it starts.
//!
//! Invariant: no file is written, and the value of a secret goes only to the manager.

pub(crate) mod args;
mod attached;
mod checkout;
pub(crate) mod containers;
mod database_settings;
mod databases;
pub mod decoders;
pub(crate) mod down;
mod dropped_keys;
pub(crate) mod extension;
mod hooks;
mod model;
mod new_keys;
mod old_data;
mod operator_grants;
pub(crate) mod project;
pub(crate) mod resolver;
pub(crate) mod rollouts;
mod source;
mod url_query;
mod values;
mod variables;
