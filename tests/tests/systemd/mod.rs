//! Machines whose units start, stop and boot in any order.

mod delegation;
mod long_pause;
pub(crate) mod power_cuts;
mod start_order;
