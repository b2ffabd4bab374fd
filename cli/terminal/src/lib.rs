//! Terminal input and output for the CLI: formatting, errors, prompts and secret values.

pub mod child;
pub mod console;
pub mod failure;
pub mod help;
pub mod prompt;
pub mod render;
pub mod task_table;
pub mod text;
pub mod value;
