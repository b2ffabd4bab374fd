//! What Keyhole reports: problems, metrics, who has which version, and the web UI.

mod holders;
mod late_reports;
mod metrics;
pub(crate) mod old_versions;
pub(crate) mod overview;
mod problem_kinds;
mod ui;
