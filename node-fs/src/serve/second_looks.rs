//! Makes the kernel look up a name again before a task opens an old version.
//!
//! After the answer ESTALE, open(2) looks up the whole path again, and asks once more. If the name
//! leads to a newer file by now, the task gets that file. If the task used no name, but a descriptor
//! or a bind mount of the file, the kernel asks for the same file again, and then the task gets it.
//!
//! Invariant: the first attempt to open an old version fails, and the second does not. An open(2) that
//! fails twice would return an error to the task.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// The threads that look up a path for the second time now.
#[derive(Debug, Default)]
pub struct SecondLooks {
    threads: Mutex<HashSet<u32>>,
    /// Whether there are any. So other opens need no lock.
    any: AtomicBool,
}

impl SecondLooks {
    /// Whether this thread has to look up the path again. Call this when it opens an old version.
    pub fn is_due(&self, thread: u32) -> bool {
        self.change(|threads| !threads.remove(&thread) && threads.insert(thread))
    }

    /// Notes that a thread has opened the current version.
    pub fn end(&self, thread: u32) {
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
        let looks = SecondLooks::default();
        for _ in 0..3 {
            assert!(looks.is_due(7) && looks.is_due(8));
            assert!(!looks.is_due(7) && !looks.is_due(8));
        }
        assert!(looks.is_due(7));
        looks.end(7);
        assert!(looks.is_due(7), "it found the current version meanwhile");
    }
}
