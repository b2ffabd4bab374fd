//! Tasks that are missing from the managers' assignment. A task that starts while the managers are
//! unreachable gets the files of a running or recently exited task of the same service. A task that
//! the managers have rejected gets nothing.
//!
//! Invariant: a task gets only files that a manager has assigned to this node for its service, and
//! never those of a canary.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyhole_domain::{
    AssignedTask, Assignment, SecretId, ServiceId, ServiceName, TaskId, Timestamp, ValueKey,
};

/// The exit of a task whose files may be needed again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskExit {
    pub at: Timestamp,
    /// The service's id, if a manager has sent it. The name alone is not enough, because it can be
    /// reused.
    pub service: Option<ServiceId>,
    /// `NAMESPACE/SERVICEACCOUNT`, if the task was a pod.
    pub account: Option<String>,
}

/// What the node shows beyond the managers' assignment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OfflineTasks {
    /// The last task of each service that has exited.
    exited: BTreeMap<ServiceName, (AssignedTask, TaskExit)>,
    /// The tasks that no manager knows yet, and those that the managers have refused.
    started: BTreeMap<TaskId, AssignedTask>,
}

impl OfflineTasks {
    /// Restores the output of [`OfflineTasks::tasks`].
    pub fn resume(tasks: impl IntoIterator<Item = (AssignedTask, Option<TaskExit>)>) -> Self {
        let mut offline = Self::default();
        for (task, exited) in tasks {
            match exited {
                Some(exit) => offline.record_exit(&task, exit),
                None => {
                    offline.started.insert(task.id, task);
                }
            }
        }
        offline
    }

    /// All tasks, in the form that [`OfflineTasks::resume`] needs.
    pub fn tasks(&self) -> impl Iterator<Item = (&AssignedTask, Option<TaskExit>)> {
        let exited = self.exited.values().map(|(task, exit)| (task, Some(exit.clone())));
        exited.chain(self.started.values().map(|task| (task, None)))
    }

    /// Remembers the files of a task that has exited on its own.
    pub fn record_exit(&mut self, task: &AssignedTask, exit: TaskExit) {
        if task.rejected.is_none() && !task.is_canary {
            self.exited.insert(task.service.clone(), (task.clone(), exit));
        }
    }

    /// The id of a service whose last task has exited.
    pub fn service_id(&self, service: &str) -> Option<ServiceId> {
        let mut exited = self.exited.iter();
        exited.find(|(name, _)| name.as_str() == service).and_then(|(_, (_, exit))| exit.service)
    }

    /// Revokes the files of a task that the managers have rejected, and forgets those of its
    /// service. The task stays listed, with the reason.
    pub fn refuse(&mut self, id: TaskId, service: ServiceName, reason: String) {
        self.exited.remove(&service);
        let refused = AssignedTask {
            id,
            service,
            grants: [].into(),
            rejected: Some(reason),
            on_rotate: None,
            is_canary: false,
        };
        self.started.insert(id, refused);
    }

    /// Revokes `secrets` from the service's tasks that started offline, and forgets the service's
    /// cached files.
    pub fn revoke(&mut self, service: &ServiceName, secrets: &BTreeSet<SecretId>) {
        self.exited.remove(service);
        for task in self.started.values_mut().filter(|task| task.service == *service) {
            let kept: Arc<[_]> = task
                .grants
                .iter()
                .filter(|grant| !secrets.contains(&grant.value.secret))
                .cloned()
                .collect();
            // As with a canary, no other task may start with these files: some are missing.
            task.is_canary |= kept.len() < task.grants.len();
            task.grants = kept;
        }
    }

    /// The task that was started with [`OfflineTasks::start`].
    pub fn started(&self, id: TaskId) -> Option<&AssignedTask> {
        self.started.get(&id)
    }

    /// Starts a task with the files of another task of `service`, and returns that task's id, or
    /// `None` if there is none. `live` holds the tasks that run on this node. `account_of` returns
    /// a pod's service account, which must be the same for both tasks.
    pub fn start(
        &mut self,
        id: TaskId,
        service: &str,
        assignment: &Assignment,
        live: &BTreeSet<TaskId>,
        account_of: impl Fn(TaskId) -> Option<String>,
    ) -> Option<TaskId> {
        let account = account_of(id);
        let running = assignment
            .tasks
            .iter()
            .chain(self.started.values())
            .filter(|task| live.contains(&task.id) && account_of(task.id) == account);
        let exited =
            self.exited.values().filter(|(_, exit)| exit.account == account).map(|(task, _)| task);
        let source = running.chain(exited).find(|task| {
            task.service.as_str() == service && task.rejected.is_none() && !task.is_canary
        })?;
        let source_id = source.id;
        self.started.insert(id, AssignedTask { id, ..source.clone() });
        Some(source_id)
    }

    /// Must be called for each new assignment, which overrides what the node remembers.
    pub fn reconcile(&mut self, assignment: &Assignment, live: &BTreeSet<TaskId>) {
        for task in &assignment.tasks {
            let remembered =
                self.exited.contains_key(&task.service) || self.started.contains_key(&task.id);
            if remembered && live.contains(&task.id) {
                self.exited.remove(&task.service);
                self.started.remove(&task.id);
            }
        }
    }

    /// Forgets tasks that no longer run, and the files of services whose last task exited before
    /// `since`. Returns whether anything was removed.
    pub fn prune(&mut self, live: &BTreeSet<TaskId>, since: Timestamp) -> bool {
        let before = (self.started.len(), self.exited.len());
        self.started.retain(|id, _| live.contains(id));
        self.exited.retain(|_, (_, exit)| exit.at > since);
        before != (self.started.len(), self.exited.len())
    }

    /// The services whose files the node has beyond the managers' assignment.
    pub fn services(&self) -> BTreeSet<ServiceName> {
        self.tasks().map(|(task, _)| task.service.clone()).collect()
    }

    /// The values that the next task of a service may need.
    pub fn values(&self) -> BTreeSet<ValueKey> {
        let grants = self.exited.values().flat_map(|(task, _)| task.grants.iter());
        grants.map(|grant| grant.value).collect()
    }

    /// The assignment together with the tasks that no manager knows yet.
    pub fn merge_into(&self, assignment: &Arc<Assignment>) -> Arc<Assignment> {
        if self.started.is_empty() {
            return Arc::clone(assignment);
        }
        let mut merged = Assignment::clone(assignment);
        merged.tasks.extend(self.started.values().cloned());
        // The sort is stable, so the managers' entry wins over a duplicate.
        merged.tasks.sort_by_key(|task| task.id);
        merged.tasks.dedup_by_key(|task| task.id);
        Arc::new(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(n: u8, service: &str) -> AssignedTask {
        AssignedTask {
            id: TaskId::from_entropy([n; 16]),
            service: service.parse().unwrap(),
            grants: [].into(),
            rejected: None,
            on_rotate: None,
            is_canary: false,
        }
    }

    fn exit(at: u64) -> TaskExit {
        TaskExit {
            at: Timestamp(at),
            service: Some(ServiceId::from_entropy([7; 16])),
            account: None,
        }
    }

    fn ids(tasks: &[&AssignedTask]) -> BTreeSet<TaskId> {
        tasks.iter().map(|task| task.id).collect()
    }

    fn assignment(tasks: &[&AssignedTask]) -> Assignment {
        let mut tasks: Vec<AssignedTask> = tasks.iter().map(|task| (*task).clone()).collect();
        tasks.sort_by_key(|task| task.id);
        Assignment { tasks, ..Assignment::default() }
    }

    #[test]
    fn canary_files_are_never_reused() {
        let canary = AssignedTask { is_canary: true, ..task(1, "web") };
        let new = task(2, "web");
        let mut offline = OfflineTasks::default();
        assert_eq!(
            offline.start(new.id, "web", &assignment(&[&canary]), &ids(&[&canary, &new]), |_| None),
            None
        );
        offline.record_exit(&canary, exit(10));
        assert_eq!(offline, OfflineTasks::default());
    }

    #[test]
    fn a_pod_gets_only_the_files_of_its_own_service_account() {
        let [first, new] = [task(1, "web"), task(2, "web")];
        let source = |had: Option<&str>, asks: Option<&str>| {
            let account_of = |id| if id == new.id { asks } else { had }.map(str::to_owned);
            let live = ids(&[&first, &new]);
            let running = OfflineTasks::default().start(
                new.id,
                "web",
                &assignment(&[&first]),
                &live,
                account_of,
            );
            let mut offline = OfflineTasks::default();
            offline.record_exit(&first, TaskExit { account: had.map(str::to_owned), ..exit(10) });
            let exited =
                offline.start(new.id, "web", &Assignment::default(), &ids(&[&new]), account_of);
            assert_eq!(running, exited);
            running
        };
        assert_eq!(source(Some("shop/web"), Some("shop/web")), Some(first.id));
        assert_eq!(source(Some("shop/web"), Some("shop/other")), None);
        assert_eq!(source(Some("shop/web"), None), None);
        assert_eq!(source(None, Some("shop/web")), None);
    }

    #[test]
    fn new_task_gets_the_files_of_a_running_or_recently_exited_task() {
        let new = task(3, "web");
        let api = task(2, "api");
        let web = task(1, "web");
        let assigned = assignment(&[&web, &api]);
        let mut offline = OfflineTasks::default();
        let start = |offline: &mut OfflineTasks, service| {
            offline.start(new.id, service, &assigned, &ids(&[&web]), |_| None)
        };
        assert_eq!(start(&mut offline, "web"), Some(web.id));
        assert_eq!(start(&mut offline, "api"), None, "it does not run");
        let all = offline.merge_into(&Arc::new(assigned.clone()));
        assert_eq!(*all, assignment(&[&web, &api, &new]));

        let mut offline = OfflineTasks::default();
        offline.record_exit(&api, exit(10));
        assert!(!offline.prune(&ids(&[]), Timestamp(9)));
        let source = offline.start(new.id, "api", &Assignment::default(), &ids(&[]), |_| None);
        assert_eq!(source, Some(api.id));
        assert_eq!(
            (offline.service_id("api"), offline.service_id("web")),
            (exit(10).service, None)
        );
        assert_eq!(offline.merge_into(&Arc::new(assigned)).tasks.len(), 3, "each task once");
        assert!(offline.prune(&ids(&[&new]), Timestamp(10)));
        assert!(offline.started(new.id).is_some());
        assert!(offline.prune(&ids(&[]), Timestamp(10)) && offline == OfflineTasks::default());
    }

    #[test]
    fn assignment_overrides_offline_state() {
        let new = task(3, "web");
        let old = task(2, "web");
        let web = task(1, "web");
        let mut offline = OfflineTasks::default();
        offline.record_exit(&old, exit(10));
        let rejected = AssignedTask { rejected: Some("why".to_owned()), ..task(4, "web") };
        offline.record_exit(&rejected, exit(11));
        let source = offline.start(new.id, "web", &Assignment::default(), &ids(&[]), |_| None);
        assert_eq!(source, Some(old.id));
        let again = OfflineTasks::resume(offline.tasks().map(|(task, at)| (task.clone(), at)));
        assert_eq!(again, offline);

        offline.reconcile(&assignment(&[&old]), &ids(&[&new]));
        assert_eq!(again, offline, "a task that has ended says nothing new");
        offline.reconcile(&assignment(&[&web, &new]), &ids(&[&web, &new]));
        assert_eq!(offline, OfflineTasks::default());

        let mut offline = again;
        offline.refuse(new.id, new.service.clone(), "removed".to_owned());
        assert!(offline.values().is_empty());
        let all = offline.merge_into(&Arc::new(assignment(&[])));
        assert_eq!(all.find(new.id).unwrap().rejected.as_deref(), Some("removed"));
        assert_eq!(
            offline.start(web.id, "web", &Assignment::default(), &ids(&[&new]), |_| None),
            None
        );
        offline.reconcile(&assignment(&[&new]), &ids(&[&new]));
        assert_eq!(offline, OfflineTasks::default(), "the managers have it again");
    }
}
