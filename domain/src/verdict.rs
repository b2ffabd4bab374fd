//! The answer to a question on which people act, such as "does anybody still use an old version?".
//!
//! Invariant: [`Verdict::No`] needs evidence. What could not be looked at is [`Verdict::NotKnown`].

/// Yes, no, or not known. The order is that in which the verdicts of parts decide for the whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Everything was looked at, and nothing was found.
    No,
    /// Nothing was found, but not everything could be looked at.
    NotKnown,
    /// Something was found.
    Yes,
}

impl Verdict {
    /// Whether the answer is yes for any of the parts. No parts give [`Self::No`].
    pub fn any(parts: impl IntoIterator<Item = Self>) -> Self {
        parts.into_iter().max().unwrap_or(Self::No)
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{self, No, NotKnown, Yes};

    #[test]
    fn any_is_no_only_if_every_part_is_no() {
        assert_eq!(Verdict::any([No, No]), No);
        assert_eq!(Verdict::any([No, NotKnown, No]), NotKnown);
        assert_eq!(Verdict::any([NotKnown, Yes, No]), Yes);
    }
}
