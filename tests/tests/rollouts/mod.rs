//! Restarts, reloads and canaries after a rotation, with good and bad values.

pub(crate) mod bad_values;
pub(crate) mod canary;
mod fallback;
mod ordinary_programs;
mod random_values;
mod reload;
mod restart;
