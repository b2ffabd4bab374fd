//! Groups the items of a store into as few commands as possible, so that related values change together.

use std::collections::VecDeque;
use std::ops::Range;

use super::walk::NamedItem;

/// A manager accepts requests of 8 MiB.
pub(super) const MAX_BATCH_BYTES: usize = 7 << 20;

/// The warning for a change that needed several commands.
pub const SPLIT_WARNING: &str = "the changes are too large to apply atomically, so tasks may briefly see a mix of old and new \
     values";

/// The commands that are still to be sent, each as a range of the items.
#[derive(Debug)]
pub struct Batches(VecDeque<Range<usize>>);

impl Batches {
    /// Batches that are as large as a request allows.
    pub fn new(items: &[NamedItem]) -> Self {
        let mut ranges = VecDeque::<Range<usize>>::new();
        let mut bytes = 0;
        for (index, item) in items.iter().enumerate() {
            bytes += request_bytes(item);
            match ranges.back_mut() {
                Some(last) if bytes <= MAX_BATCH_BYTES => last.end += 1,
                _ => {
                    ranges.push_back(index..index + 1);
                    bytes = request_bytes(item);
                }
            }
        }
        Self(ranges)
    }

    pub fn pop(&mut self) -> Option<Range<usize>> {
        self.0.pop_front()
    }

    /// Retries a rejected batch in two halves. Only the managers know how large its rendered
    /// templates are.
    pub fn split(&mut self, batch: Range<usize>) {
        let middle = batch.start.midpoint(batch.end);
        self.0.push_front(middle..batch.end);
        self.0.push_front(batch.start..middle);
    }
}

/// An upper bound for an item's share of a request.
pub(super) fn request_bytes(item: &NamedItem) -> usize {
    const ITEM_OVERHEAD: usize = 512;
    const FIELD_OVERHEAD: usize = 192;
    let fields = item.secrets.iter().map(|(_, value)| value.as_slice().len() + FIELD_OVERHEAD);
    item.name.len() + item.stamp.len() + ITEM_OVERHEAD + fields.sum::<usize>()
}
