//! What a person or a script sees and types: output, errors, prompts and values.

pub mod child;
pub mod console;
pub mod failure;
pub mod help;
pub mod prompt;
pub mod render;
pub mod task_table;
pub mod text;
pub mod value;
