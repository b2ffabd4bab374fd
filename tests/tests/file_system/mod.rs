//! The clauses of docs/spec/file-system.md, with one test for each.

mod attributes;
mod caller;
mod clause_list;
mod directories;
mod names;
mod open;
mod read;
mod versions;
mod write_operations;
