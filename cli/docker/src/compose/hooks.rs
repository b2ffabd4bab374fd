//! The containers of `pre_start` hooks.
//!
//! Docker Compose runs such a hook in a container that mounts the volumes of one of the service's
//! containers, its *owner*. So the hook has the owner's files, and needs only its variables.

use keyhole_terminal::failure::Failure;
use serde_json::Value;

use super::model::{ONE_OFF_LABEL, SERVICE_LABEL};
use crate::http::{items, text};
use crate::plan::PROJECT_LABEL;
use crate::session::DockerSession;

/// Inspects the owner of a hook. `None` if the container with these settings is no hook.
pub(super) async fn owner(
    session: &DockerSession,
    labels: &Value,
    host_config: &Value,
) -> Result<Option<Value>, Failure> {
    let [source] = items(&host_config["VolumesFrom"]) else { return Ok(None) };
    if labels[SERVICE_LABEL].is_null() || !labels[ONE_OFF_LABEL].is_null() {
        return Ok(None);
    }
    let owner = session.engine.get(&format!("/containers/{}/json", text(source))).await?;
    Ok(owner.filter(|owner| {
        let owner_labels = &owner["Config"]["Labels"];
        [PROJECT_LABEL, SERVICE_LABEL].iter().all(|key| owner_labels[key] == labels[key])
    }))
}
