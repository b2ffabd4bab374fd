//! Carries out the restarts and notifications that the leader orders.
//!
//! Invariant: an order names only a run of one of this node's tasks. The node itself knows which
//! unit or container that is, so no manager can make it restart anything else.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use keyhole_proto::v1;
use rustix::process::{Signal, pidfd_send_signal};

use super::exits::final_report;
use super::platforms::{Platforms, WorkloadState};
use super::replicas::Replica;
use super::{HealthSources, run_key};
use crate::evidence::exits::{Exit, Run};
use crate::evidence::workload::Workload;
use crate::kernel::engine::Container;
use crate::kernel::process_handle::ProcessHandle;
use crate::kernel::systemd::systemctl;
use crate::memory::registry::Task;

/// How long a container may take to exit if no engine restarts it, as with `docker stop`. A pod may
/// ask for more.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// An order is forgotten when no manager has mentioned it for this long.
const ORDER_LIFETIME: Duration = Duration::from_secs(3600);

/// Announces that a canary task is restarting, so that its successor becomes the canary.
pub type SetRestarting = Arc<dyn Fn(&Task) + Send + Sync>;

/// The task, the run, the change and the number of the repeat.
type OrderKey = (String, String, u64, u32);

/// The orders that this worker has begun.
pub(super) struct RestartOrders {
    set_restarting: SetRestarting,
    started: BTreeMap<OrderKey, Order>,
}

struct Order {
    /// `None` once the platform has replied.
    thread: Option<JoinHandle<io::Result<()>>>,
    error: Option<String>,
    /// After a mere signal, a workload is down until its restart policy acts.
    is_signal: bool,
    /// Whether the run was only signalled or reloaded.
    is_notification: bool,
    /// The container that the engine restarts, together with those in its namespaces.
    container: Option<Workload>,
    /// Whether a survey has found the workload down after the restart.
    was_down: bool,
    last_mentioned: Instant,
}

enum Action {
    Unit { name: String, verb: &'static str, reset_failed: bool, sockets: Vec<String> },
    Container(Box<Container>),
    Signal { processes: Vec<ProcessHandle>, kill_after: Option<Duration> },
}

impl RestartOrders {
    pub(super) fn new(set_restarting: SetRestarting) -> Self {
        Self { set_restarting, started: BTreeMap::new() }
    }

    /// Drops expired orders, and records the errors of finished restarts. Call this before querying
    /// the platforms. Otherwise a restart in progress could be mistaken for its result.
    pub(super) fn collect_outcomes(&mut self) {
        self.started.retain(|_, order| {
            if let Some(Ok(Err(error))) =
                order.thread.take_if(|thread| thread.is_finished()).map(JoinHandle::join)
            {
                tracing::warn!(%error, "cannot restart a program for a new version");
                // That says nothing about the value, so the order begins again when the engine is back.
                if error.kind() == io::ErrorKind::Interrupted {
                    return false;
                }
                order.error = Some(error.to_string());
            }
            order.last_mentioned.elapsed() < ORDER_LIFETIME
        });
    }

    /// Starts the new orders of a request, and returns those that have failed.
    pub(super) fn execute(
        &mut self,
        request: &v1::HealthQuestion,
        replicas: &[Replica],
        exits: &[Exit],
        platforms: &mut Platforms,
        sources: &HealthSources,
    ) -> Vec<v1::FailedOrder> {
        for replica in replicas {
            replica.repeat_failed_reload(request, sources);
        }
        let mut failed_orders = Vec::new();
        for order in &request.orders {
            let is_target =
                |run: &Run| run.task.as_str() == order.task && run_key(run.process) == order.run;
            let replica = replicas.iter().find(|replica| is_target(&replica.run));
            let exit = exits.iter().find(|exit| is_target(&exit.run));
            let exited = exit.map(|exit| &exit.run);
            let Some(run) = replica.map(|replica| &replica.run).or(exited) else { continue };

            let state = platforms.query(&run.workload);
            let key = order_key(request, order);
            let mut fail = |reason| {
                failed_orders.push(v1::FailedOrder { order: Some(order.clone()), why: reason })
            };
            if let Some(replica) = replica
                && request.never_stops
            {
                // With this entry, a run that exits from now on is not started for the same change.
                let order = self.started.entry(key.clone());
                let order = order.or_insert_with(|| Order::new(None, state.always_restarts()));
                if request.may_act && order.error.is_none() {
                    order.error = replica
                        .notify(request, replicas, sources)
                        .err()
                        .map(|error| error.to_string());
                }
            }
            let is_to_start = order.is_broken
                && exit.and_then(final_report).is_some_and(|report| !report.is_stopped);
            let stopped = stopped_by_others(exits, run, &state);
            let started = self
                .started
                .get_mut(&key)
                .filter(|started| !(started.is_notification && is_to_start));
            if replica.is_none() && (state.needs_no_start() || stopped.is_some_and(is_target)) {
                fail(None);
            } else if stopped.is_some() {
                // The leader decides whether the other replicas wait for this stopped successor.
            } else if let Some(started) = started {
                started.last_mentioned = Instant::now();
                let is_following =
                    matches!(&state, WorkloadState::Container(guest) if guest.follows_its_host());
                // A stop cancels the restart's job at once, but only the exit shows that somebody has asked for it.
                if !is_following
                    && !state.is_stopping()
                    && let Some(reason) = started.failure(state.down_reason())
                {
                    fail(Some(reason));
                }
            } else if (request.may_act || (request.may_repeat && order.repeats > 0))
                && let Some(action) = Action::choose(state, replica, order, request.only_term)
            {
                tracing::info!(task = %run.task, service = run.service, workload = ?run.workload, "restarting a program for a new version");
                let container =
                    matches!(action, Action::Container(_)).then(|| run.workload.clone());
                match self.start(action, replica, sources) {
                    Ok(started) => {
                        self.started.insert(key, Order { container, ..started });
                    }
                    Err(error) => fail(Some(error.to_string())),
                }
            }
        }
        failed_orders
    }

    /// A restarted container is not healthy until those in its namespaces run, too.
    pub(super) fn hold_back(&self, request: &v1::HealthQuestion, replicas: &mut [Replica]) {
        for order in &request.orders {
            let key = order_key(request, order);
            let Some(started) = self.started.get(&key) else { continue };
            let successors = replicas.iter_mut().filter(|replica| {
                started.container.as_ref() == Some(&replica.run.workload)
                    && run_key(replica.run.process) != order.run
            });
            if started.thread.is_some() || started.error.is_some() {
                for Replica { report, .. } in successors {
                    report.set_health(v1::ReplicaHealth::Starting);
                    report.detail = Some("its restart is not complete".to_owned());
                }
            }
        }
    }

    fn start(
        &self,
        action: Action,
        replica: Option<&Replica>,
        sources: &HealthSources,
    ) -> io::Result<Order> {
        if let Some(replica) = replica {
            sources.exits.mark_restart_ordered(&replica.processes);
            let assigned = &replica.assigned;
            let values = assigned.grants.iter().map(|grant| grant.value);
            sources.exits.record_versions(assigned.id, values.collect());
            if assigned.is_canary && replica.task.pod().is_none() {
                self.transfer_canary(replica)?;
            }
        }
        let is_signal = matches!(action, Action::Signal { .. });
        let thread = Builder::new().name("restart".to_owned()).spawn(move || action.run())?;
        Ok(Order::new(Some(thread), is_signal))
    }

    /// Marks the task as restarting, so that its successor gets the canary version. A volume
    /// request does not identify its container, so only a container that starts after the canary's
    /// exit counts as the successor.
    fn transfer_canary(&self, canary: &Replica) -> io::Result<()> {
        let task = canary.task.clone();
        let set_restarting = self.set_restarting.clone();
        if task.kind.workload_cgroup().is_some() {
            set_restarting(&task);
            return Ok(());
        }
        let processes = canary.open_processes();
        Builder::new()
            .name("canary".to_owned())
            .spawn(move || {
                if processes.iter().all(|process| process.exits_within(ORDER_LIFETIME)) {
                    set_restarting(&task);
                }
            })
            .map(drop)
    }
}

fn order_key(request: &v1::HealthQuestion, order: &v1::RestartOrder) -> OrderKey {
    (order.task.clone(), order.run.clone(), request.change, order.repeats)
}

/// The last run of a workload that is down, if somebody else has asked for its exit.
fn stopped_by_others<'a>(exits: &'a [Exit], run: &Run, state: &WorkloadState) -> Option<&'a Run> {
    state.down_reason()?;
    let last = exits.iter().rfind(|exit| exit.run.workload == run.workload)?;
    (final_report(last)?.is_stopped && !last.run.is_ordered && !last.is_replaced)
        .then_some(&last.run)
}

impl Order {
    fn new(thread: Option<JoinHandle<io::Result<()>>>, is_signal: bool) -> Self {
        Self {
            is_notification: thread.is_none(),
            container: None,
            thread,
            error: None,
            is_signal,
            was_down: false,
            last_mentioned: Instant::now(),
        }
    }

    /// Why the restart has failed, if it has. `down_reason` is the platform's current answer.
    fn failure(&mut self, down_reason: Option<String>) -> Option<String> {
        if self.thread.is_some() || self.is_signal {
            return self.error.clone();
        }
        // A survey lists the exits before it asks the platform, so only the next survey is sure to
        // contain the successor's exit. That exit is the cause that the operator should be given.
        if self.error.is_none() && !self.was_down {
            self.was_down = down_reason.is_some();
            return None;
        }
        self.error.clone().or(down_reason)
    }
}

impl Action {
    /// Chooses how to restart a workload. `replica` is the run that is to be replaced, if it still
    /// runs. `None` if nothing can or need be done now.
    fn choose(
        state: WorkloadState,
        replica: Option<&Replica>,
        order: &v1::RestartOrder,
        only_term: bool,
    ) -> Option<Self> {
        let is_down = state.down_reason().is_some();
        // The leader has checked this too, but an engine may have gone since.
        let will_restart = |replica: &Replica| match replica.status.platform {
            v1::Platform::Job => false,
            v1::Platform::Process => only_term,
            _ => true,
        };
        if !replica.map_or(is_down, will_restart) {
            return None;
        }

        // With `signal:TERM`, the platform restarts only what would otherwise stay down.
        let prefers_signal = only_term && !is_down;
        let grace = Duration::from_secs(order.grace_seconds.into()).max(STOP_TIMEOUT);
        match state {
            WorkloadState::Unresponsive(_) => None,
            // Nothing might start it again after a signal.
            WorkloadState::Removed if replica?.status.platform == v1::Platform::Container => None,
            // Somebody is stopping it, perhaps an earlier worker for this order.
            _ if state.is_stopping() => None,
            WorkloadState::Unit(unit) if !(prefers_signal && unit.text("Restart") == "always") => {
                Some(Self::Unit {
                    name: unit.text("Id").to_owned(),
                    verb: if unit.text("ActiveState") == "active" {
                        "try-restart"
                    } else {
                        "restart"
                    },
                    sockets: unit.sockets().map(str::to_owned).collect(),
                    // systemd would forget a transient unit together with its failure.
                    reset_failed: unit.text("ActiveState") != "active"
                        && unit.text("Transient") != "yes",
                })
            }
            WorkloadState::Container(container)
                if !(container.is_swarm_task()
                    || (prefers_signal && container.always_restarts())) =>
            {
                Some(Self::Container(container))
            }
            _ => Some(Self::Signal {
                processes: replica?.open_processes(),
                kill_after: (!only_term).then_some(grace),
            }),
        }
    }

    fn run(self) -> io::Result<()> {
        match self {
            Self::Unit { name, verb, reset_failed, sockets } => {
                // A crash loop may have used up the unit's start limit. An inactive unit may not be
                // loaded.
                if reset_failed {
                    let _not_loaded = systemctl(&["reset-failed", "--", &name]);
                }
                // The start limit also fails its sockets, without which it cannot serve.
                for socket in &sockets {
                    if systemctl(&["is-failed", "--", socket]).is_ok() {
                        systemctl(&["start", "--", socket])?;
                    }
                }
                systemctl(&[verb, "--", &name]).map(drop)
            }
            Self::Container(container) => container.restart(),
            Self::Signal { processes, kill_after } => {
                let send = |signal| {
                    for process in &processes {
                        let _exited = pidfd_send_signal(&process.pidfd, signal);
                    }
                };
                send(Signal::TERM);
                // The first process of a container ignores a signal for which it has no handler.
                if let Some(grace) = kill_after
                    && !processes.iter().all(|process| process.exits_within(grace))
                {
                    send(Signal::KILL);
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finished_order(error: Option<&str>) -> Order {
        Order { error: error.map(str::to_owned), ..Order::new(None, false) }
    }

    #[test]
    fn a_workload_that_is_down_is_reported_by_the_second_survey() {
        let mut order = finished_order(None);
        let down = || Some("exit code 1".to_owned());
        assert_eq!(order.failure(None), None);
        assert_eq!(order.failure(down()), None);
        assert_eq!(order.failure(down()), down());
        assert_eq!(order.failure(None), None);
    }

    #[test]
    fn an_error_of_the_platform_is_reported_at_once() {
        assert_eq!(finished_order(Some("refused")).failure(None).as_deref(), Some("refused"));
    }
}
