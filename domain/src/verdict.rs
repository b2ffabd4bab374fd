//! The answer to a question on which people act, such as "does anybody still use an old version?".
//!
//! Invariant: [`Verdict::No`] needs evidence. Anything that could not be checked is
//! [`Verdict::Unknown`].

/// Yes, no or unknown. When verdicts are combined, the greatest wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Everything was checked, and nothing was found.
    No,
    /// Nothing was found, but not everything could be checked.
    Unknown,
    /// Something was found.
    Yes,
}

impl Verdict {
    /// Three-valued OR. An empty input gives [`Self::No`].
    pub fn any(parts: impl IntoIterator<Item = Self>) -> Self {
        parts.into_iter().max().unwrap_or(Self::No)
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{self, No, Unknown, Yes};

    #[test]
    fn any_is_no_only_if_every_part_is_no() {
        assert_eq!(Verdict::any([No, No]), No);
        assert_eq!(Verdict::any([No, Unknown, No]), Unknown);
        assert_eq!(Verdict::any([Unknown, Yes, No]), Yes);
    }
}
