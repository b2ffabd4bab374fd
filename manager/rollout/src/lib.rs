//! Answers "is this service healthy?" after a change, and decides which replica gets it next.
//!
//! `docs/spec/rollouts.md` defines the words. Each poll goes through these modules, in this order:
//!
//! | Module | Job |
//! |---|---|
//! | `observation` | what the nodes and platforms have reported |
//! | `facts` | what that means for each replica and step; only this stage sees exits, receipts and platforms |
//! | `decisions` | the next batch, a pause, a fallback, an attempt, a canary's verdict |
//! | `report` | texts for people |
//!
//! The leader records what [`assess`] returns. `--wait=read`, canaries and `keyhole status` only display it.
//!
//! Invariant: only a failure of the value or of an order pauses a rollout. Any other wait ends with its cause.

mod decisions;
mod facts;
mod observation;
mod report;
mod status;

use keyhole_state::{Rollout, Service, State};

pub use decisions::canary::CanaryRequest;
pub use decisions::repeat::reload_retry_delay;
pub use decisions::{Assessment, Phase};
use facts::{Facts, Poll};
pub use facts::{PROGRESS_TIMEOUT, WATCH_PERIOD};
pub use observation::{
    Exit, ExitStatus, FailedRestart, Health, Observation, Owner, Receipt, Replacement, Replica,
    WorkerFailures,
};
pub use report::{CanaryJudge, CanaryVerdict, ReplicaState, ReplicaStatus, Report};

/// Assesses a service's health, and advances its rollout.
pub fn assess(
    state: &State,
    service: &Service,
    rollout: &Rollout,
    observed: &Observation,
) -> Assessment {
    decisions::decide(&Facts::gather(Poll { state, service, rollout, observed }))
}
