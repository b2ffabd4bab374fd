//! Serves the filesystem: identifies the caller, and answers from the published view.

mod answers;
pub mod audit;
pub mod caller;
pub mod containers;
pub mod exits;
pub mod fuse;
pub mod health;
pub mod main_processes;
pub mod members;
pub mod mounter;
pub mod published_view;
pub mod readers;
pub mod requirements;
pub mod second_looks;
pub mod trials;
pub mod view_updater;
pub mod waiting;
pub mod workload;
