//! What a person or a script sees and types: output, errors, prompts and values.

pub(crate) mod child;
pub(crate) mod console;
pub(crate) mod failure;
pub(crate) mod help;
pub(crate) mod prompt;
pub(crate) mod render;
pub(crate) mod task_table;
pub(crate) mod text;
pub(crate) mod value;
