//! State that outlives a worker: sealed values, the saved view, tasks and open files.

pub mod handles;
pub mod registry;
pub mod resend_counts;
pub mod state_file;
pub mod state_memfd;
pub mod value_memory;
pub mod values;
