//! Makes the kernel look up a name again before a task opens an old version.
//!
//! After ESTALE, open(2) looks up the whole path again and retries once. If the name now leads to a
//! newer file, the task gets that file. If the task went through a descriptor or a bind mount of
//! the file, the kernel asks for the same file again, and the task gets it.
//!
//! Invariant: the first attempt to open an old version fails, and the second does not. An open(2)
//! that fails twice would return an error to the task.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// The threads that are retrying an open after ESTALE.
#[derive(Debug, Default)]
pub struct StaleOpens {
    threads: Mutex<HashSet<u32>>,
    /// Whether `threads` has an entry, so that other opens need no lock.
    any: AtomicBool,
}

impl StaleOpens {
    /// Whether this open of an old version is the thread's first attempt, and so must get ESTALE.
    pub fn must_retry(&self, thread: u32) -> bool {
        self.change(|threads| !threads.remove(&thread) && threads.insert(thread))
    }

    /// Forgets a thread's stale open. Call this when a thread has opened the current version.
    pub fn clear(&self, thread: u32) {
        if self.any.load(Ordering::Relaxed) {
            self.change(|threads| threads.remove(&thread));
        }
    }

    fn change(&self, change: impl FnOnce(&mut HashSet<u32>) -> bool) -> bool {
        let mut threads = self.threads.lock();
        let result = change(&mut threads);
        self.any.store(!threads.is_empty(), Ordering::Relaxed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_open_of_an_old_version_is_refused_once() {
        let opens = StaleOpens::default();
        for _ in 0..3 {
            assert!(opens.must_retry(7) && opens.must_retry(8));
            assert!(!opens.must_retry(7) && !opens.must_retry(8));
        }
        assert!(opens.must_retry(7));
        opens.clear(7);
        assert!(opens.must_retry(7), "it found the current version meanwhile");
    }
}
