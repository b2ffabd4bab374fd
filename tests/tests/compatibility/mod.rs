//! The data and the messages of earlier releases.

mod formats;
pub(crate) mod levels;
mod released_data;
