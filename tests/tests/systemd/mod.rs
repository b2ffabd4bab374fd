//! Machines whose units start, stop and boot in any order.

mod delegation;
pub(crate) mod power_cuts;
mod start_order;
