//! A choice between all objects and a given set.

/// All objects, or only those in a set. With an `Option`, `None` could mean either all or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection<S> {
    /// Every object, including those not known yet.
    All,
    /// Only the objects in this set, which may be empty.
    Only(S),
}

impl<S> Selection<S> {
    pub const fn as_ref(&self) -> Selection<&S> {
        match self {
            Self::All => Selection::All,
            Self::Only(set) => Selection::Only(set),
        }
    }
}
