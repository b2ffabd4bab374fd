//! The cluster level that this program knows.

/// The newest cluster level that this program knows. All formats and rules that older managers do
/// not know belong to a level, and are used only in clusters of this level.
///
/// | level | since | what belongs to it |
/// |---|---|---|
/// | 0 | 0.1 | everything that is in no other row |
/// | 1 | 0.2 | targets with a name that begins with a dot; each node reports its level; a version of a secret knows the version before it; constraints compare host names without their case; a full quota allows rotations to values that are not larger |
/// | 2 | 0.3 | the field `reads` of a grant; grants that running tasks retain; constraints with `in`; empty values; a version that was taken from a file stays stored; the warnings of an ended credential |
/// | 3 | 0.4 | records of revocations, forced removals and mismatched certificates; typed audit events; rollouts and their settings; rollbacks of several secrets |
pub const NEWEST_LEVEL: u32 = 3;
