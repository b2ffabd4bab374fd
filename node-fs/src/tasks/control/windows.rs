//! Lets root open the windows of this node's tasks, without a manager.
//!
//! Invariant: the audit log has the request before a window opens.

use std::sync::Arc;

use keyhole_domain::SHORT_ID_LEN;
use tonic::Status;

use super::tasks::TaskControl;
use crate::evidence::audit::{Audit, WindowRequest};
use crate::evidence::members::volumes_of;
use crate::kernel::processes::login_uid;
use crate::memory::registry::Task;

/// `which` is a service's name or a task's id, and `pid` is the caller.
pub(super) async fn open(
    control: &TaskControl,
    audit: &Audit,
    which: &str,
    pid: u32,
) -> Result<Vec<Arc<Task>>, Status> {
    let windows = control.updater().published_view().windows();
    let mut tasks: Vec<Arc<Task>> = control.updater().tasks().values().cloned().collect();
    tasks.retain(|task| {
        let has_id = which.len() >= SHORT_ID_LEN && task.id.as_str().starts_with(which);
        has_id || task.service == which
    });
    if tasks.is_empty() {
        return Err(Status::not_found(
            "this node has no such service or task; see 'keyhole task ls'",
        ));
    }
    // A job that reloads the program must go on working after `window=off`.
    tasks.retain(|task| windows.has_window(task.id));

    let unknown = |error| Status::internal(format!("cannot identify the calling process: {error}"));
    let own_task = control.containers().callers().task_of(pid).map_err(unknown)?;
    let volumes = volumes_of(pid).map_err(unknown)?;
    if tasks.iter().any(|task| own_task == Some(task.id) || volumes.contains(&task.id)) {
        return Err(Status::permission_denied(
            "a task cannot open its own window; run this outside its unit or container",
        ));
    }
    let login_uid = login_uid(pid);
    for task in &tasks {
        let request = WindowRequest {
            task: task.id.to_string(),
            service: task.service.clone(),
            pid,
            login_uid,
        };
        if !audit.record_window_request(request).await {
            return Err(Status::failed_precondition(
                "the window stays closed, because the node cannot write its audit log; check its \
                 disk, or use 'keyhole service open-window'",
            ));
        }
        windows.open(task.id);
    }
    Ok(tasks)
}
