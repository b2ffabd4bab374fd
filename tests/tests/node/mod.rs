//! A node that serves its tasks, also under load and after failures.

mod cpu_weight;
mod isolation;
mod kernels;
mod late_files;
mod many_secrets;
mod model;
mod offline;
pub(crate) mod resource_limits;
mod selinux;
mod task_directories;
mod window;
mod worker_death;
