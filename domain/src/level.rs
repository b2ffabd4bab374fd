//! The highest cluster level that this build supports.

/// The highest supported cluster level. Every format and rule that older managers do not support
/// belongs to a level, and is used only in clusters at that level or above.
///
/// | level | since | what belongs to it |
/// |---|---|---|
/// | 0 | 0.1 | everything that is in no other row |
/// | 1 | 0.2 | targets with a name that begins with a dot; each node reports its level; a version of a secret knows the version before it; constraints compare host names case-insensitively; a full quota allows rotations to values that are not larger |
/// | 2 | 0.3 | the field `reads` of a grant; grants that running tasks retain; constraints with `in`; empty values; a version that was imported from a file stays stored; the warnings of a revoked credential |
/// | 3 | 0.4 | records of revocations, forced removals and mismatched certificates; typed audit events; rollouts and their settings; rollbacks of several secrets |
pub const NEWEST_LEVEL: u32 = 3;

/// The first release that supports each level, starting at level 1.
const RELEASES: [&str; NEWEST_LEVEL as usize] = ["0.2", "0.3", "0.4"];

/// Returns the first release that supports a level, for messages.
pub fn first_release(level: u32) -> &'static str {
    let index = usize::try_from(level).unwrap_or(usize::MAX).saturating_sub(1);
    RELEASES.get(index).copied().unwrap_or("this one")
}
