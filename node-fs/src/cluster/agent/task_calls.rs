//! Keeps the claims and ends of tasks until a manager has answered them. A claim tells the managers
//! that this node runs a task. An end tells them that a task has ended.
//!
//! This module does no I/O. The module `session` makes the calls. Invariant: claims and ends are
//! repeated until a manager has answered. The same call never runs twice at the same time. The
//! caller of a claim gets one answer.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem;

use keyhole_domain::{Assignment, Revision, TaskId};
use keyhole_proto::v1;
use keyhole_wire::records;
use tokio::sync::oneshot;

use super::{ClaimError, PodToken, Request};
use crate::memory::registry::{LiveTasks, Task};

/// Why a task loses its files if the managers do not know its service.
const NO_SERVICE: &str = "its service does not exist; if the service was recreated with the same \
     name, restart the container or the unit";

/// The result of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CallOutcome<T> {
    /// The manager accepted the call.
    Done(T),
    /// The manager refused the call, and would refuse it again.
    Refused(String),
    /// As [`CallOutcome::Refused`], because the managers do not know the task's service.
    NotFound(String),
    /// No answer came, or the answer was a temporary error. The call has to be repeated.
    Lost,
}

/// A call that the session has to make.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum TaskCall {
    Claim(TaskId, v1::ClaimTaskRequest),
    End(TaskId, v1::EndTaskRequest),
}

/// A call that was made, with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CallResult {
    Claim(TaskId, CallOutcome<Revision>),
    End(TaskId, CallOutcome<()>),
}

#[derive(Debug)]
struct Claim {
    request: v1::ClaimTaskRequest,
    is_pod: bool,
    /// The caller that waits for the answer. `None` if the node itself claims the task again,
    /// because the managers have lost the task.
    reply: Option<oneshot::Sender<Result<(), ClaimError>>>,
    in_flight: bool,
}

#[derive(Debug)]
struct PendingEnd {
    reason: String,
    in_flight: bool,
}

/// The claims and ends without an answer, and what is known about earlier claims and ends.
#[derive(Debug, Default)]
pub(super) struct PendingTaskCalls {
    claims: BTreeMap<TaskId, Claim>,
    ends: BTreeMap<TaskId, PendingEnd>,
    tokens: HashMap<TaskId, PodToken>,
    /// The task that is being restarted, by its service.
    restarting: HashMap<String, Task>,
    /// The claimed tasks. Each has the revision in which the managers recorded its claim.
    claimed: HashMap<TaskId, Revision>,
    /// Tasks that the managers did not have. The node is claiming these tasks a second time.
    reclaiming: HashSet<TaskId>,
    /// Ended tasks whose end was already reported to a manager. Each has the revision in which the
    /// managers recorded its claim. A task stays here as long as an assignment from before its end
    /// can still arrive.
    reported_ends: HashMap<TaskId, Revision>,
    /// The incarnation of the last assignment. A restore of the cluster from a backup begins a new
    /// incarnation.
    incarnation: u64,
}

fn claim_request(task: &Task) -> v1::ClaimTaskRequest {
    v1::ClaimTaskRequest {
        id: task.id.to_string(),
        // Another service may have the same name by now. A pod may use that one, if `--pods` allows
        // it.
        service: match task.service_id {
            Some(id) if task.pod().is_none() => id.to_string(),
            _ => task.service.clone(),
        },
        cgroup: task.location().to_string_lossy().into_owned(),
        ..v1::ClaimTaskRequest::default()
    }
}

impl PendingTaskCalls {
    /// Begins with the tasks of the previous worker. These tasks count as claimed.
    pub(super) fn new(claimed: impl IntoIterator<Item = TaskId>) -> Self {
        let claimed = claimed.into_iter().map(|task| (task, Revision::default())).collect();
        Self { claimed, ..Self::default() }
    }

    /// Adds a claim or an end.
    pub(super) fn enqueue(&mut self, request: Request) {
        match request {
            Request::Token { task, token } => {
                self.tokens.insert(task, token);
            }
            Request::Stopping(..) => {}
            Request::Restarting(task) => {
                self.restarting.insert(task.service.clone(), task);
            }
            Request::Claim { task, reply } => {
                let mut request = claim_request(&task);
                if reply.is_none() {
                    self.reclaiming.insert(task.id);
                } else if let Some(restarted) = self.restarting.get(&task.service)
                    && restarted.kind.workload_cgroup() == task.kind.workload_cgroup()
                {
                    request.succeeds = restarted.id.to_string();
                    self.restarting.remove(&task.service);
                }
                let before = self.claims.get(&task.id);
                let in_flight = before.is_some_and(|before| before.in_flight);
                self.claims.insert(
                    task.id,
                    Claim { request, is_pod: task.pod().is_some(), reply, in_flight },
                );
            }
            Request::End { task, reason } => {
                // Remove the claim only if it was not sent. A sent claim may still arrive at the
                // manager, so the end waits until the claim is answered.
                if self.claims.get(&task).is_some_and(|claim| !claim.in_flight) {
                    self.claims.remove(&task);
                }
                self.reclaiming.remove(&task);
                self.tokens.remove(&task);
                self.ends.insert(task, PendingEnd { reason, in_flight: false });
            }
        }
    }

    /// The session that sent the calls has ended. So all calls without an answer have to be sent
    /// again.
    pub(super) fn reset_in_flight(&mut self) {
        self.claims.values_mut().for_each(|claim| claim.in_flight = false);
        self.ends.values_mut().for_each(|end| end.in_flight = false);
    }

    /// Returns the calls that have to be made now. From this moment on, these calls count as sent.
    pub(super) fn take_due(&mut self) -> Vec<TaskCall> {
        let mut due = Vec::new();
        // Drop a claim if its caller does not wait for the answer any more. Such a caller also ends
        // the task.
        self.claims.retain(|task, claim| {
            let is_abandoned = claim.reply.as_ref().is_some_and(oneshot::Sender::is_closed);
            // A pod that has ended has no token any more, so its claim can never be repeated.
            let is_ended_pod = claim.is_pod && self.ends.contains_key(task);
            claim.in_flight || !(is_abandoned || is_ended_pod)
        });
        for (task, claim) in self.claims.iter_mut().filter(|(_, claim)| !claim.in_flight) {
            let pod_token = match self.tokens.get(task) {
                Some(token) => token.0.to_string(),
                None if claim.is_pod => continue,
                None => String::new(),
            };
            claim.in_flight = true;
            due.push(TaskCall::Claim(
                *task,
                v1::ClaimTaskRequest {
                    pod_token,
                    is_running: claim.reply.is_none(),
                    ..claim.request.clone()
                },
            ));
        }
        for (task, end) in &mut self.ends {
            if !end.in_flight && !self.claims.contains_key(task) {
                end.in_flight = true;
                let id = task.to_string();
                let reason = end.reason.clone();
                due.push(TaskCall::End(*task, v1::EndTaskRequest { id, reason }));
            }
        }
        due
    }

    /// Handles the result of a call. If the managers have lost a task and refuse to accept it
    /// again, the task has to end, so it is returned with their reason.
    pub(super) fn complete(&mut self, answer: CallResult) -> Option<(TaskId, String)> {
        match answer {
            CallResult::Claim(task, CallOutcome::Lost) => {
                if let Some(claim) = self.claims.get_mut(&task) {
                    claim.in_flight = false;
                }
                None
            }
            CallResult::Claim(task, CallOutcome::Done(revision)) => {
                let claim = self.claims.remove(&task)?;
                self.claimed.insert(task, revision);
                answer_claim(claim, Ok(()));
                None
            }
            CallResult::Claim(task, CallOutcome::Refused(reason)) => {
                self.refused(task, ClaimError::Refused(reason.clone()))?.then_some((task, reason))
            }
            CallResult::Claim(task, CallOutcome::NotFound(reason)) => self
                .refused(task, ClaimError::UnknownService(reason))?
                .then(|| (task, NO_SERVICE.to_owned())),
            CallResult::End(task, CallOutcome::Lost) => {
                if let Some(end) = self.ends.get_mut(&task) {
                    end.in_flight = false;
                }
                None
            }
            CallResult::End(task, answer) => {
                if let CallOutcome::Refused(reason) | CallOutcome::NotFound(reason) = answer {
                    tracing::warn!(
                        %task, reason,
                        "the managers did not record that a task has stopped"
                    );
                }
                self.ends.remove(&task);
                self.reported_ends.insert(task, self.claimed.remove(&task).unwrap_or_default());
                None
            }
        }
    }

    /// Answers a refused claim. Returns whether the node itself has made it. `None` if there is no
    /// such claim any more.
    fn refused(&mut self, task: TaskId, error: ClaimError) -> Option<bool> {
        let claim = self.claims.remove(&task)?;
        let lost = claim.reply.is_none();
        answer_claim(claim, Err(error));
        self.claimed.remove(&task);
        self.reclaiming.remove(&task);
        Some(lost)
    }

    /// Whether the node is claiming tasks again that the managers are missing.
    pub(super) fn is_reclaiming(&self) -> bool {
        !self.reclaiming.is_empty()
    }

    /// Compares the managers' assignment with the tasks that are live on this node.
    ///
    /// - If the managers lost a claimed task, it is claimed again.
    /// - If they lost the same task a second time, the task is returned, because it has to end.
    /// - If a task is in the assignment but not live on this node, its end is reported to the
    ///   managers.
    pub(super) fn reconcile(&mut self, assignment: &Assignment, live: &LiveTasks) -> Vec<TaskId> {
        let revision = assignment.revision;
        let is_assigned = |task: &TaskId| assignment.find(*task).is_some();
        // After a restore from a backup, the managers may again have tasks that have already ended.
        // The ends of these tasks have to be reported again.
        if mem::replace(&mut self.incarnation, revision.incarnation) != revision.incarnation {
            self.reported_ends.clear();
        }
        self.reported_ends.retain(|task, claimed| *claimed > revision || is_assigned(task));
        self.reclaiming.retain(|task| !is_assigned(task));

        let (unknown, unassigned) = differences(assignment, live);
        for task in unknown {
            // Skip the tasks that this worker knows. Their ends are reported separately, with the
            // real reasons.
            let is_tracked = self.claimed.contains_key(task)
                || self.claims.contains_key(task)
                || self.reported_ends.contains_key(task);
            if !is_tracked {
                let reason = "the node no longer has it".to_owned();
                self.ends.entry(*task).or_insert(PendingEnd { reason, in_flight: false });
            }
        }

        let mut lost = Vec::new();
        for task in unassigned {
            let Some(claimed) = self.claimed.get(&task.id) else { continue };
            // The task is not lost if the assignment is older than the task's claim. It is also not
            // lost while a claim has no answer yet.
            if *claimed > revision || self.claims.contains_key(&task.id) {
                continue;
            }
            if self.reclaiming.insert(task.id) {
                tracing::warn!(task = %task.id, "the managers do not have the task: claiming it again");
                let request = claim_request(task);
                self.claims.insert(
                    task.id,
                    Claim { request, is_pod: task.pod().is_some(), reply: None, in_flight: false },
                );
            } else {
                lost.push(task.id);
            }
        }
        for task in &lost {
            self.claimed.remove(task);
            self.reclaiming.remove(task);
        }
        lost
    }
}

/// The tasks that are only in `assignment`, and those that are only in `live`.
fn differences<'a>(
    assignment: &'a Assignment,
    live: &'a LiveTasks,
) -> (Vec<&'a TaskId>, Vec<&'a Task>) {
    // Both are sorted by id, and usually have the same tasks.
    let mut unknown = Vec::new();
    let mut unassigned = Vec::new();
    let mut running = live.iter().peekable();
    for task in &assignment.tasks {
        while let Some((_, other)) = running.next_if(|(id, _)| **id < task.id) {
            unassigned.push(other.as_ref());
        }
        if running.next_if(|(id, _)| **id == task.id).is_none() {
            unknown.push(&task.id);
        }
    }
    unassigned.extend(running.map(|(_, task)| task.as_ref()));
    (unknown, unassigned)
}

fn answer_claim(claim: Claim, answer: Result<(), ClaimError>) {
    if let Some(reply) = claim.reply {
        // Sending fails if the caller does not wait for the answer any more. In this case, the
        // caller ends the task.
        let _gone = reply.send(answer);
    }
}

/// The revision in which the managers recorded the claim, taken from their reply.
pub(super) fn claimed_in(reply: &v1::ClaimTaskReply) -> Revision {
    records::revision(reply.revision)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use keyhole_domain::{AssignedTask, Timestamp};

    use super::*;

    fn task(n: u8) -> Task {
        Task {
            id: TaskId::from_entropy([n; 16]),
            service: "web".to_owned(),
            service_id: None,
            kind: crate::memory::registry::TaskKind::from_stored(
                n.into(),
                "/cg".into(),
                true,
                None,
            ),
            since: Timestamp(1),
            login_uid: None,
        }
    }

    fn live(numbers: &[u8]) -> LiveTasks {
        numbers.iter().map(|n| (task(*n).id, Arc::new(task(*n)))).collect()
    }

    fn at(index: u64) -> Revision {
        Revision { incarnation: 1, index }
    }

    fn assignment(index: u64, tasks: &[u8]) -> Assignment {
        let assigned = |n: &u8| AssignedTask {
            id: task(*n).id,
            service: "web".parse().unwrap(),
            grants: [].into(),
            rejected: None,
            on_rotate: None,
            is_canary: false,
        };
        Assignment { revision: at(index), tasks: tasks.iter().map(assigned).collect() }
    }

    fn claim(
        task_calls: &mut PendingTaskCalls,
        n: u8,
    ) -> oneshot::Receiver<Result<(), ClaimError>> {
        let (reply, answer) = oneshot::channel();
        task_calls.enqueue(Request::Claim { task: task(n), reply: Some(reply) });
        answer
    }

    fn end(task_calls: &mut PendingTaskCalls, n: u8) {
        task_calls.enqueue(Request::End { task: task(n).id, reason: "over".to_owned() });
    }

    #[test]
    fn a_claim_is_repeated_until_it_is_answered_and_answered_once() {
        let mut task_calls = PendingTaskCalls::default();
        let mut answer = claim(&mut task_calls, 1);
        let first = task_calls.take_due();
        assert!(matches!(first.as_slice(), [TaskCall::Claim(..)]));
        assert_eq!(task_calls.take_due(), [], "not twice at a time");
        task_calls.complete(CallResult::Claim(task(1).id, CallOutcome::Lost));
        assert_eq!(task_calls.take_due(), first);
        task_calls.reset_in_flight();
        assert_eq!(task_calls.take_due(), first, "the session ended");
        task_calls.complete(CallResult::Claim(task(1).id, CallOutcome::Done(at(3))));
        assert_eq!(answer.try_recv().unwrap(), Ok(()));
        assert_eq!(task_calls.take_due(), []);
    }

    #[test]
    fn a_refused_claim_says_why() {
        let mut task_calls = PendingTaskCalls::default();
        let mut answer = claim(&mut task_calls, 1);
        task_calls.take_due();
        let ended = task_calls
            .complete(CallResult::Claim(task(1).id, CallOutcome::Refused("no".to_owned())));
        assert_eq!(ended, None, "who asked for it undoes it");
        assert_eq!(answer.try_recv().unwrap(), Err(ClaimError::Refused("no".to_owned())));
    }

    #[test]
    fn a_task_whose_service_was_removed_says_how_to_get_the_new_one() {
        let mut task_calls = PendingTaskCalls::new([task(1).id]);
        task_calls.reconcile(&assignment(6, &[]), &live(&[1]));
        assert_eq!(task_calls.take_due().len(), 1);
        let unknown = CallOutcome::NotFound("service x not found".to_owned());
        let (lost, reason) = task_calls.complete(CallResult::Claim(task(1).id, unknown)).unwrap();
        assert_eq!(lost, task(1).id);
        assert!(reason.contains("restart"), "{reason}");
    }

    #[test]
    fn an_end_waits_for_the_claim_in_flight() {
        let mut task_calls = PendingTaskCalls::default();
        let _answer = claim(&mut task_calls, 1);
        task_calls.take_due();
        end(&mut task_calls, 1);
        assert_eq!(task_calls.take_due(), []);
        task_calls.complete(CallResult::Claim(task(1).id, CallOutcome::Done(at(3))));
        assert!(matches!(task_calls.take_due().as_slice(), [TaskCall::End(..)]));
        task_calls.complete(CallResult::End(task(1).id, CallOutcome::Lost));
        assert!(
            matches!(task_calls.take_due().as_slice(), [TaskCall::End(..)]),
            "until acknowledged"
        );
        task_calls.complete(CallResult::End(task(1).id, CallOutcome::Done(())));
        assert_eq!(task_calls.take_due(), []);
    }

    #[test]
    fn a_claim_whose_caller_gave_up_is_not_made() {
        let mut task_calls = PendingTaskCalls::default();
        drop(claim(&mut task_calls, 1));
        assert_eq!(task_calls.take_due(), []);
    }

    #[test]
    fn a_task_that_the_managers_lost_is_claimed_once_more_and_then_dropped() {
        let mut task_calls = PendingTaskCalls::new([task(1).id]);
        let live = live(&[1]);
        assert_eq!(task_calls.reconcile(&assignment(5, &[1]), &live), []);
        assert_eq!(task_calls.take_due(), []);
        assert_eq!(task_calls.reconcile(&assignment(6, &[]), &live), []);
        assert!(matches!(task_calls.take_due().as_slice(), [TaskCall::Claim(..)]));
        assert_eq!(task_calls.reconcile(&assignment(7, &[]), &live), [], "its claim is on its way");
        task_calls.complete(CallResult::Claim(task(1).id, CallOutcome::Done(at(8))));
        assert_eq!(task_calls.reconcile(&assignment(7, &[]), &live), [], "older than the claim");
        assert_eq!(task_calls.reconcile(&assignment(9, &[]), &live), [task(1).id]);
        // The managers can also refuse the second claim.
        let mut task_calls = PendingTaskCalls::new([task(1).id]);
        task_calls.reconcile(&assignment(6, &[]), &live);
        task_calls.take_due();
        let ended = task_calls
            .complete(CallResult::Claim(task(1).id, CallOutcome::Refused("no".to_owned())));
        assert_eq!(ended, Some((task(1).id, "no".to_owned())));
    }

    /// To open a stream, a node sends its live tasks and the newest revision that it has seen. The
    /// manager ends the node's other tasks, but only those that were claimed up to this revision.
    /// After a reboot of the machine, the node knows no revision. So the node itself has to report
    /// which tasks have ended.
    #[test]
    fn a_task_that_only_the_managers_have_is_ended() {
        let mut task_calls = PendingTaskCalls::default();
        let _answer = claim(&mut task_calls, 1);
        assert_eq!(task_calls.take_due().len(), 1);
        task_calls.reconcile(&assignment(5, &[1, 2, 3]), &live(&[1, 3]));
        let due = task_calls.take_due();
        let [TaskCall::End(ended, request)] = due.as_slice() else { panic!("{due:?}") };
        assert_eq!((*ended, request.reason.as_str()), (task(2).id, "the node no longer has it"));
        task_calls.reconcile(&assignment(6, &[1, 2, 3]), &live(&[1, 3]));
        assert_eq!(task_calls.take_due(), [], "it is on its way");
        // This worker has claimed task 1 itself. So `reconcile` does not report the end of task 1.
        // Only `end` reports it, with the real reason.
        task_calls.complete(CallResult::Claim(task(1).id, CallOutcome::Done(at(7))));
        task_calls.reconcile(&assignment(7, &[1, 3]), &live(&[3]));
        assert_eq!(task_calls.take_due(), []);
        end(&mut task_calls, 1);
        task_calls.reconcile(&assignment(7, &[1, 3]), &live(&[3]));
        let due = task_calls.take_due();
        let [TaskCall::End(ended, request)] = due.as_slice() else { panic!("{due:?}") };
        assert_eq!((*ended, request.reason.as_str()), (task(1).id, "over"));
    }

    /// Older assignments can still arrive after a manager has confirmed a task's end. Some are from
    /// before the end, and some even from before the claim.
    #[test]
    fn a_confirmed_end_is_not_reported_again() {
        let mut task_calls = PendingTaskCalls::default();
        let _answer = claim(&mut task_calls, 1);
        task_calls.take_due();
        task_calls.complete(CallResult::Claim(task(1).id, CallOutcome::Done(at(5))));
        end(&mut task_calls, 1);
        assert_eq!(task_calls.take_due().len(), 1);
        task_calls.reconcile(&assignment(3, &[]), &live(&[]));
        task_calls.complete(CallResult::End(task(1).id, CallOutcome::Done(())));
        for (index, tasks) in [(4, [].as_slice()), (5, &[1]), (6, &[1]), (7, &[])] {
            task_calls.reconcile(&assignment(index, tasks), &live(&[]));
            assert_eq!(task_calls.take_due(), [], "revision {index}");
        }
        assert!(task_calls.reported_ends.is_empty(), "nothing is kept for ever");
        // Now the cluster is restored from a backup that was made before the task's end.
        task_calls.reported_ends.insert(task(1).id, at(5));
        let mut restored = assignment(6, &[1]);
        restored.revision.incarnation += 1;
        task_calls.reconcile(&restored, &live(&[]));
        assert!(matches!(task_calls.take_due().as_slice(), [TaskCall::End(..)]));
    }

    #[test]
    fn an_unclaimed_task_does_not_count_as_lost() {
        let mut task_calls = PendingTaskCalls::default();
        assert_eq!(task_calls.reconcile(&assignment(6, &[]), &live(&[1])), []);
        assert_eq!(task_calls.take_due(), [], "it is registered, and its claim will come");
    }
}
