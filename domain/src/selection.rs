//! Says which objects something is about.

/// All objects, or only those in a set. An `Option` could mean either "all" or "none" by `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection<S> {
    /// Every object, also those that are not known yet.
    All,
    /// Only the objects in this set, which may be empty.
    Only(S),
}

impl<S> Selection<S> {
    /// The same, with a reference to the set.
    pub const fn as_ref(&self) -> Selection<&S> {
        match self {
            Self::All => Selection::All,
            Self::Only(set) => Selection::Only(set),
        }
    }
}
