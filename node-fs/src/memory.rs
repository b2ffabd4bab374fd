//! What a worker leaves to the next one: values, the state of the node, tasks and open files.

pub mod attempts;
pub mod handles;
pub mod reader_journal;
pub mod registry;
pub mod reload_history;
pub mod service_reads;
pub mod state_file;
pub mod state_memfd;
pub mod value_memory;
pub mod values;
