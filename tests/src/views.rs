//! Runs one test in both views: once with tasks that use the directory that all processes share, and
//! once with tasks that have directories of their own.
//!
//! `keyhole run` gives a task its own directory only if `/` is shared, and on some machines it is
//! not. So the second run has a mount namespace in which `/` is shared.

use std::cell::Cell;
use std::panic::resume_unwind;

use keyhole_node_fs::kernel::sys;
use rustix::mount::{MountPropagationFlags, mount_change};

thread_local! {
    static OWN_DIRECTORIES: Cell<bool> = const { Cell::new(false) };
}

/// Runs a check in both views.
pub fn in_both_views(check: fn()) {
    eprintln!("in the caller view");
    check();
    eprintln!("in task directories");
    in_task_directories(check);
}

/// Runs a check in which every task that is started has a directory of its own. Returns its result.
pub fn in_task_directories<T: Send + 'static>(check: impl FnOnce() -> T + Send + 'static) -> T {
    // The namespace belongs to one thread, and to the processes that it starts.
    let run = std::thread::spawn(move || {
        sys::unshare_mounts().expect("root can do this");
        // If the machine's `/` is shared, the test's mounts would otherwise appear there, too.
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        mount_change("/", private).expect("root can do this");
        let shared = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
        mount_change("/", shared).expect("root can do this");
        OWN_DIRECTORIES.set(true);
        check()
    });
    run.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// Whether each task of this test must have a directory of its own.
pub fn uses_task_directories() -> bool {
    OWN_DIRECTORIES.get()
}
