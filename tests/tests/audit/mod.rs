//! The audit logs of managers and nodes, and their queries.

mod attempts;
mod manager_log;
mod node_log;
mod queries;
mod random_operators;
