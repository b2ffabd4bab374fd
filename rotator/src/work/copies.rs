//! Keeps the rotator of a booted copy away from the database that its original still uses.
//!
//! Each rotator shows at the source how long it has been running. A copy has all the files of its
//! original, so only the managers can tell whether another process belongs to the same cluster.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures::future::join;
use keyhole_domain::SecretName;
use keyhole_proto::v1::rotate_at_source_request::Step;
use tokio::time::sleep;

use super::parties::{ManagerError, Managers, Sources};
use crate::config::Section;
use crate::contract::{MeetRequest, PRESENCE_TIME, Presence};
use crate::source;

/// A presence is renewed this long before it ends.
const OVERLAP: Duration = Duration::from_secs(5);
/// The error of a running time that a source reports. Within it, both rotators wait.
const TOLERANCE_SECONDS: u64 = 3;

static PROCESS: LazyLock<(u64, Instant)> =
    LazyLock::new(|| (RandomState::new().hash_one(()), Instant::now()));

/// This process, as other rotators see it.
pub fn own_presence() -> Presence {
    let (process, started) = *PROCESS;
    Presence { process, running_seconds: started.elapsed().as_secs() }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error(transparent)]
    Source(#[from] source::Error),
    #[error(
        "the rotator of another copy of this cluster uses the same database and has been running longer, so \
         this one changes nothing there; if this is a restored snapshot, shut down the copy that you do not need"
    )]
    Found,
}

/// Shows this rotator at the source until the future is dropped.
pub(super) async fn stay_present(sources: &impl Sources, section: &Section) {
    if !sources.is_shared(section) {
        return;
    }
    let period = PRESENCE_TIME - OVERLAP;
    let show_after = async |delay| {
        sleep(delay).await;
        loop {
            let request =
                MeetRequest { show: Some(own_presence()), settings: section.settings.clone() };
            // The comparison reports a source that cannot be reached.
            let _ = join(sources.call(section, &request), sleep(2 * period)).await;
        }
    };
    join(show_after(Duration::ZERO), show_after(period)).await;
}

/// Fails if another copy's rotator takes precedence. Call this before each change at the source.
pub(crate) async fn require_precedence(
    managers: &impl Managers,
    sources: &impl Sources,
    name: &SecretName,
    section: &Section,
) -> Result<(), CopyError> {
    if !sources.is_shared(section) {
        return Ok(());
    }
    let request = MeetRequest { show: None, settings: section.settings.clone() };
    let present = sources.call(section, &request).await?.present;
    let own = own_presence();
    for other in present {
        let has_precedence = if other.process == own.process {
            // A snapshot with memory continues this very process, but has missed some time.
            other.running_seconds > own.running_seconds + TOLERANCE_SECONDS
        } else {
            other.running_seconds.saturating_add(TOLERANCE_SECONDS) > own.running_seconds
                && !managers.step(name, Step::FindProcess(other.process)).await?.is_known
        };
        if has_precedence {
            return Err(CopyError::Found);
        }
    }
    Ok(())
}
