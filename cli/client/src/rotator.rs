//! Configures this machine's rotator, for `keyhole rotator add` and for Compose projects.

pub mod registration;
pub mod sections;

/// Default path of the rotator's configuration file.
pub const CONFIG_FILE: &str = "/etc/keyhole/rotator.toml";
/// Default path of the rotator's credentials file.
pub const OPERATOR_FILE: &str = "/etc/keyhole/rotator.operator";
