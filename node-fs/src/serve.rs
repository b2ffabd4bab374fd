//! Serves the filesystem: identifies the caller, and answers from the published view.

mod answers;
pub mod audit;
pub mod caller;
pub mod containers;
pub mod crash_watcher;
pub mod exits;
pub mod fuse;
pub mod health;
pub mod main_processes;
pub mod members;
pub mod mounter;
pub mod published_view;
pub mod readers;
pub mod requirements;
pub mod stale_opens;
pub mod view_updater;
pub mod waiting;
pub mod workload;

pub use self::crash_watcher as trials;
