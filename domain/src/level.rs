//! The highest cluster level that this build supports.

/// The highest supported cluster level. Every format and rule that older managers do not support
/// belongs to a level, and is used only in clusters at that level or above.
/// [`crate::min_level`] lists the features of each level.
pub const NEWEST_LEVEL: u32 = 6;

/// The level of the previous release. Older managers are refused (ADR 32).
pub const PREVIOUS_LEVEL: u32 = 5;

/// A cluster below this level raises itself to it. The next level turns fallbacks on, which only an
/// operator may do (ADR 47).
pub const AUTOMATIC_LEVEL: u32 = 4;

/// The first release that supports each level, starting at level 1.
const RELEASES: [&str; NEWEST_LEVEL as usize] = ["0.2", "0.3", "0.4", "0.5", "0.6", "0.7"];

/// Returns the first release that supports a level, for messages.
pub fn first_release(level: u32) -> &'static str {
    let index = usize::try_from(level).unwrap_or(usize::MAX).saturating_sub(1);
    RELEASES.get(index).copied().unwrap_or("this one")
}
