//! The cluster levels of this release and of the previous one.

/// The highest cluster level that this release supports. Only a release that changes what the state
/// stores or decides gets a new one.
pub const NEWEST_LEVEL: u32 = 7;

/// The highest level of the previous release. Older managers are refused, and older nodes only get
/// their files (docs/decisions.md#upgrades).
pub const PREVIOUS_LEVEL: u32 = 6;

/// The first release that supports [`PREVIOUS_LEVEL`].
pub const PREVIOUS_RELEASE: &str = "0.7";
