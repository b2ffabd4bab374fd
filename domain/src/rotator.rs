//! The names with which `rotator add` and Compose register a rotation.

/// The service whose secrets the unit `keyhole-rotator` gets.
pub const SERVICE: &str = "rotator";
/// The label of the rotator's own login, with the name of the secret that it is for.
pub const LABEL: &str = "keyhole.rotator";

/// Begins a warning about a revocation that did not reach every server. `--now` then fails.
pub const MAY_STILL_ACCEPT: &str = "a server may still accept the password";
