//! Failing disks, power cuts and killed managers.

mod join;
mod killed_manager;
mod manager;
mod node;
mod restore;
