//! Machines whose units start, stop and boot in any order.

pub(crate) mod power_cuts;
mod start_order;
