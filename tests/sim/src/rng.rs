//! Pseudo-random choices.
//!
//! Invariant: the same seed gives the same choices in the same order.

/// Splitmix64, a small generator that is good enough for tests.
#[derive(Debug, Clone)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Derives the generator for one part of the simulation. Its numbers do not depend on how often
    /// the generators of other parts are used.
    pub(crate) fn for_stream(seed: u64, number: u64) -> Self {
        let mut rng = Self(seed ^ number.wrapping_mul(0xd605_bbb5_8c8a_bd35));
        Self(rng.next())
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number in `0..end`, which must not be empty.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// A number in `low..high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low)
    }

    /// Returns true in one of `times` calls, on average.
    pub(crate) fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    /// A random element of `all`, or `None` if `all` is empty.
    pub(crate) fn pick<T: Copy>(&mut self, all: &[T]) -> Option<T> {
        match all.len() as u64 {
            0 => None,
            count => all.get(self.below(count) as usize).copied(),
        }
    }
}
