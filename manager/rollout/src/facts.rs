//! The first stage: turns an observation into plain records. Each module uses only those above it.
//!
//! | Module | Question |
//! |---|---|
//! | `poll` | What does the cluster's state say about a replica? |
//! | `blame`, `workers` | Which change does a run count against? Are its workers failing? |
//! | `order` | Which step would restart or notify a run? |
//! | `replica` | Does a running replica have the change? Is it down? Has it passed, or proven the change? |
//! | `faults` | Which exits and failing checks count against a change, and which of them are fatal? |
//! | `slot`, `successor` | What runs in a replica's place now? Must anything run there? |
//! | `failure`, `progress` | What has a change broken, and has that recovered? What must the next poll know? |
//! | `step`, `revival` | How far has each step come? Which crashed replicas does Keyhole start? |
//! | `restart_loop` | Does a platform keep starting a replica that no change has broken? |
//! | `fallback`, `attempt`, `canary` | How do a fallback's older versions fare, the current ones, or a canary version? |

mod attempt;
mod blame;
mod canary;
mod failure;
mod fallback;
mod faults;
mod order;
mod poll;
mod progress;
mod replica;
mod restart_loop;
mod revival;
mod slot;
mod step;
mod successor;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyhole_domain::{NodeId, Timestamp};
use keyhole_state::{
    Finding, OwnerRef, ReplicaRef, Rollout, RolloutHistory, RolloutProgress, Service, State,
};

pub(crate) use self::attempt::{AttemptFacts, AttemptStage, Evidence};
pub use self::blame::WATCH_PERIOD;
pub(crate) use self::canary::CanaryFacts;
pub(crate) use self::failure::RECOVERY_PERIOD;
use self::faults::Fault;
pub(crate) use self::poll::Poll;
pub use self::replica::PROGRESS_TIMEOUT;
pub(crate) use self::replica::{Condition, ReplicaFacts, Replicas, UNHEALTHY_TIMEOUT};
pub(crate) use self::slot::{Occupant, Slot, occupants_of_steps};
pub(crate) use self::step::StepFacts;
use crate::observation::Owner;

/// All that the decisions may know.
pub(crate) struct Facts<'a> {
    pub(crate) state: &'a State,
    pub(crate) service: &'a Service,
    /// As the previous poll has recorded it.
    pub(crate) rollout: &'a Rollout,
    /// The kind of its latest change, its attempts, and `--force`.
    pub(crate) history: RolloutHistory,
    /// The recorded progress, with what this poll adds about the past: the first run, and the failure.
    pub(crate) progress: RolloutProgress,
    pub(crate) now: Timestamp,
    /// The connected nodes that have not reported on the latest change.
    pub(crate) unresponsive: &'a BTreeSet<NodeId>,
    pub(crate) offline: &'a BTreeSet<NodeId>,
    /// How many tasks run on those nodes.
    pub(crate) unreported_tasks: usize,

    pub(crate) replicas: Replicas,
    pub(crate) steps: Vec<StepFacts>,
    /// The steps that would start the replicas which have crashed with an earlier change.
    pub(crate) revivals: Vec<StepFacts>,
    /// The slots of the recorded failure, in which something has to run again.
    pub(crate) lost: Vec<Slot>,
    /// The slots whose last run has exited, and which their platform could start.
    pub(crate) exited: Vec<Slot>,
    /// The one-shot units that are still active with an old version.
    pub(crate) outdated_one_shots: Vec<&'a ReplicaRef>,

    /// Whether all replicas of the recorded failure serve again.
    pub(crate) serves_again: bool,
    /// The faults that show that the latest change does not work, oldest first.
    pub(crate) fatal_faults: Vec<Fault>,
    /// Whether each of those replicas was in a crash loop before the change, too.
    pub(crate) were_faults_older: bool,
    /// The longest time for which a run has had the latest change before it crashed.
    pub(crate) longest_crashed_run: Duration,
    /// Whether a replica has taken the change by a signal or reload, and has passed.
    pub(crate) has_notification_passed: bool,
    /// A node on which a replica keeps exiting and starting again.
    pub(crate) restart_loop: Option<NodeId>,
    /// During a fallback, a replica that fails although it has the older versions.
    pub(crate) fallback_failure: Option<Finding>,
    /// Whether a replica has failed with the older versions of a present or recent fallback.
    pub(crate) have_older_versions_failed: bool,
    /// During a fallback, what speaks for the current versions, and since when.
    pub(crate) evidence: Vec<(Evidence, Timestamp)>,
    pub(crate) attempt: Option<AttemptFacts>,

    pub(crate) owners: &'a BTreeMap<OwnerRef, Owner>,
    /// A pod whose owner has fewer pods than it wants.
    pub(crate) shortage: Option<Finding>,
    pub(crate) is_without_pod_rights: bool,
}

impl<'a> Facts<'a> {
    pub(crate) fn gather(poll: Poll<'a>) -> Self {
        let Poll { state, service, rollout, observed } = poll;
        let replicas = Replicas::gather(poll, Duration::ZERO);
        let mut faults = faults::find(poll, &replicas);
        let progress = progress::update(poll, &replicas, &faults);
        let recorded = progress.failure.as_ref();
        let serves_again = recorded
            .is_some_and(|failure| failure::serves_again(poll, &replicas, failure, &faults));
        faults.retain(|fault| faults::is_fatal(poll, fault));
        let revivals = step::gather(poll, &replicas, &faults, revival::orders(poll));
        let steps = step::gather(poll, &replicas, &faults, progress.steps.clone());
        let fallback = state.active_fallback(service);
        Self {
            state,
            service,
            rollout,
            now: observed.now,
            unresponsive: &observed.unresponsive,
            offline: &observed.offline,
            unreported_tasks: poll.unreported_tasks(),
            lost: slot::lost(poll, &replicas, progress.failure.as_ref()),
            exited: slot::exited(poll, &replicas),
            outdated_one_shots: revival::outdated_one_shots(poll),
            were_faults_older: !faults.is_empty()
                && faults.iter().all(|fault| failure::was_crashing_before(poll, fault)),
            longest_crashed_run: faults::longest_crashed_run(poll),
            has_notification_passed: step::has_notification_passed(poll, &replicas),
            restart_loop: restart_loop::node(poll, &replicas),
            fallback_failure: fallback::failure(poll, &replicas, progress.judged_until),
            have_older_versions_failed: fallback::have_older_versions_failed(poll, &replicas),
            evidence: fallback.map(|active| attempt::evidence(poll, active)).unwrap_or_default(),
            attempt: attempt::gather(poll, &replicas, &faults, &steps, &revivals),
            owners: &observed.owners,
            shortage: successor::shortage(observed),
            is_without_pod_rights: observed.is_without_pod_rights,
            history: poll.history(),
            serves_again,
            progress,
            steps,
            revivals,
            replicas,
            fatal_faults: faults,
        }
    }
}
