//! Serves the filesystem: identifies the caller, and answers from the published view.

pub mod caller;
pub mod containers;
mod convert;
pub mod fuse;
pub mod held_opens;
pub mod mounter;
pub mod open;
pub mod published_view;
pub mod requirements;
pub mod stale_opens;
pub mod view_updater;
pub mod waiting;
pub mod window_gate;
pub mod windows;
