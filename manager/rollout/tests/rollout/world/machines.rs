//! What happens on the simulated machines, and what their nodes report.

use std::time::Duration;

use keyhole_domain::{NodeId, Pod, Revision, TaskId, Timestamp, ValueKey, Version};
use keyhole_rollout::{
    Exit, ExitStatus, FailedRestart, Health, Observation, Owner, Receipt, Replica, WorkerFailures,
};
use keyhole_state::{Command, OwnerRef, Platform, ReplicaRef, Step};

use super::{SECOND, Value, Versions, World, secret, secret_id, service};

/// After this long, Docker and Kubernetes call a replica unhealthy that has never passed its check.
const START_PERIOD_SECONDS: u64 = 20;

/// A machine with one replica.
#[derive(Debug)]
pub(crate) struct App {
    pub(crate) id: ReplicaRef,
    /// What the program has read last, and when.
    pub(crate) versions: Versions,
    read_at: Timestamp,
    /// What it has started with, or was last notified of.
    notified: Versions,
    pub(crate) receipt: Receipt,
    pub(crate) started_at: Timestamp,
    /// When it last got a value with which it can become healthy.
    cured_at: Timestamp,
    pub(crate) is_running: bool,
    is_stopped: bool,
    pub(crate) is_offline: bool,
    has_power: bool,
    /// Since when its platform has not answered.
    pub(crate) unknown_since: Option<Timestamp>,
    /// Whether its health check fails, whatever its files are.
    pub(crate) fails_checks: bool,
    /// How long a survey takes. Meanwhile, the node answers with the previous one.
    pub(crate) survey_seconds: u64,
    survey: Option<Survey>,
    /// The files that the node serves while it is offline.
    cache: (Versions, Revision),
    /// What the node has yet to tell the managers.
    unsent: Vec<Command>,
}

impl App {
    pub(crate) fn is_pod(&self) -> bool {
        self.id.owner.is_some()
    }
}

#[derive(Debug, Clone)]
struct Survey {
    change: Option<Revision>,
    at: Timestamp,
    replica: Option<Replica>,
    exits: Vec<Exit>,
}

impl World {
    pub(super) fn add_machine(&mut self, node: NodeId) {
        let versions = self.current_versions();
        self.apps.push(App {
            id: ReplicaRef {
                node,
                task: TaskId::MIN,
                name: "web.service".to_owned(),
                run: String::new(),
                platform: self.platform,
                owner: None,
            },
            versions,
            read_at: self.now,
            notified: versions,
            receipt: Receipt::default(),
            started_at: self.now,
            cured_at: self.now,
            is_running: false,
            is_stopped: false,
            is_offline: false,
            has_power: false,
            unknown_since: None,
            fails_checks: false,
            survey_seconds: 0,
            survey: None,
            cache: (versions, self.state.revision()),
            unsent: Vec::new(),
        });
        self.restart(self.apps.len() - 1);
    }

    /// Makes the replicas the pods of a Deployment. Their kubelets restart them in place after a crash.
    pub(crate) fn add_deployment(&mut self) {
        let owner =
            OwnerRef { kind: "Deployment".into(), namespace: "shop".into(), name: "web".into() };
        // The managers evict pods only for `--on-rotate restart`.
        let platform = if self.reloads() { Platform::Supervised } else { Platform::Pod };
        for app in &mut self.apps {
            app.id.owner = Some(owner.clone().into());
            app.id.platform = platform;
        }
        self.has_restart_policy = true;
        self.update(|spec| spec.pods = vec!["shop/web".parse().unwrap()]);
        (0..self.apps.len()).for_each(|number| self.restart(number));
        self.now.0 += 3600 * SECOND;
    }

    /// The versions that a replica would read now, and the revision that its node shows.
    pub(crate) fn files(&self, app: &App) -> (Versions, Revision) {
        if app.is_offline {
            return app.cache;
        }
        let task = self.state.running_task(&app.id.task);
        let versions = match task.and_then(|task| self.state.assigned_task(task)) {
            Some(task) => [0, 1].map(|number| task.grants[number].value.version),
            None => self.granted(),
        };
        (versions, self.state.revision())
    }

    fn send(&mut self, number: usize, command: Command) {
        self.apps[number].unsent.push(command);
        self.synchronise(number);
    }

    fn synchronise(&mut self, number: usize) {
        if !self.apps[number].is_offline {
            std::mem::take(&mut self.apps[number].unsent)
                .into_iter()
                .for_each(|sent| self.run(sent));
            self.apps[number].cache = (self.granted(), self.state.revision());
        }
    }

    fn claim(&mut self, number: usize, is_running: bool, succeeds: Option<TaskId>) {
        let ReplicaRef { task: id, node, .. } = self.apps[number].id;
        let pod = self.apps[number].is_pod().then(|| Pod {
            namespace: "shop".to_owned(),
            name: id.to_string(),
            uid: id.to_string(),
            account: "web".to_owned(),
        });
        let claim = Command::ClaimTask {
            id,
            service: service(),
            node,
            cgroup: String::new(),
            pod,
            is_running,
            succeeds,
        };
        self.send(number, claim);
    }

    pub(crate) fn restart(&mut self, number: usize) {
        self.replace(number, None);
    }

    /// The new task inherits the canary version of the task that it `succeeds`.
    fn replace(&mut self, number: usize, succeeds: Option<TaskId>) {
        self.stop(number, ExitStatus::Stopped);
        if self.apps[number].is_pod() && self.apps[number].has_power {
            self.delete_pod(number);
        }
        self.started_runs += 1;
        let id = &mut self.apps[number].id;
        id.task = TaskId::from_entropy(self.started_runs.to_be_bytes());
        if !id.has_stable_name() {
            id.name = id.task.to_string();
        }
        self.claim(number, self.apps[number].is_offline, succeeds);
        self.start_run(number);
    }

    /// The containers of a pod restart, and its task stays.
    fn restart_in_place(&mut self, number: usize) {
        self.stop(number, ExitStatus::Stopped);
        self.started_runs += 1;
        self.start_run(number);
    }

    /// The managers leave out the exits of a pod that no longer exists.
    fn delete_pod(&mut self, number: usize) {
        let task = self.apps[number].id.task;
        self.exits.retain(|exit| exit.id.task != task);
        self.end_task(number);
    }

    fn start_run(&mut self, number: usize) {
        let id = &mut self.apps[number].id;
        id.run = self.started_runs.to_string();
        for exit in self.exits.iter_mut().filter(|exit| exit.id.node == id.node) {
            exit.can_start = false;
        }
        let (versions, revision) = self.files(&self.apps[number]);
        let app = &mut self.apps[number];
        app.versions = versions;
        app.notified = versions;
        app.read_at = self.now;
        app.receipt = Receipt { first: revision, revision, at: self.now };
        app.started_at = self.now;
        app.is_running = true;
        app.is_stopped = false;
        app.has_power = true;
        app.unknown_since = None;
    }

    pub(crate) fn stop(&mut self, number: usize, status: ExitStatus) {
        let App { ref id, receipt, started_at, is_running, .. } = self.apps[number];
        if is_running {
            self.exits.push(Exit {
                id: id.clone(),
                started_at,
                at: self.now,
                status,
                receipt,
                is_restarted: self.has_restart_policy,
                can_start: status != ExitStatus::Stopped && id.owner.is_none(),
                is_removed: false,
                is_active: false,
                values: None,
            });
            self.forget_old_crash(number);
            self.apps[number].is_running = false;
            if !self.apps[number].is_pod() {
                self.end_task(number);
            }
        }
    }

    /// A node keeps only the last rounds of a unit's crash loop. Other runs have names of their own.
    fn forget_old_crash(&mut self, number: usize) {
        let is_crash = |exit: &Exit| {
            exit.id.is_same_slot(&self.apps[number].id) && exit.status != ExitStatus::Stopped
        };
        if self.exits.iter().filter(|exit| is_crash(exit)).count() > 16 {
            self.exits.remove(self.exits.iter().position(is_crash).unwrap());
        }
    }

    fn end_task(&mut self, number: usize) {
        let ReplicaRef { task: id, node, .. } = self.apps[number].id;
        self.send(number, Command::EndTask { id, node, reason: String::new() });
    }

    /// Somebody stops a unit or container, so its restart policy does nothing.
    pub(crate) fn stop_by_hand(&mut self, number: usize) {
        self.stop(number, ExitStatus::Stopped);
        self.apps[number].is_stopped = true;
    }

    /// A job of the service starts beside a replica. Returns the version that it gets.
    pub(crate) fn run_job(&mut self, number: usize) -> Version {
        self.started_runs += 1;
        let id = TaskId::from_entropy(self.started_runs.to_be_bytes());
        let node = self.apps[number].id.node;
        self.run(Command::ClaimTask {
            id,
            service: service(),
            node,
            cgroup: String::new(),
            pod: None,
            is_running: false,
            succeeds: None,
        });
        let task = self.state.assigned_task(self.state.running_task(&id).unwrap()).unwrap();
        self.run(Command::EndTask { id, node, reason: String::new() });
        task.grants[0].value.version
    }

    /// The node records no exit.
    pub(crate) fn cut_power(&mut self, number: usize) {
        let app = &mut self.apps[number];
        let had_power = std::mem::take(&mut app.has_power);
        let was_running = std::mem::take(&mut app.is_running);
        app.is_offline = true;
        if app.is_pod() && had_power {
            self.delete_pod(number);
        } else if was_running {
            self.end_task(number);
        }
    }

    /// Reconnects all machines, and boots those without power.
    pub(crate) fn reconnect(&mut self) {
        for number in 0..self.apps.len() {
            self.apps[number].is_offline = false;
            self.synchronise(number);
            if !self.apps[number].has_power {
                self.apps[number].survey = None;
                self.restart(number);
            }
        }
    }

    /// A replica has started with the first version while its node was offline, and is claimed only
    /// now.
    pub(crate) fn claim_late(&mut self, number: usize) {
        self.apps[number].versions[0] = Version::FIRST;
        self.claim(number, true, None);
    }

    /// Starts a replica, whose node then reports its read.
    pub(crate) fn start_late(&mut self, number: usize) {
        self.restart(number);
        let node = self.apps[number].id.node;
        let value = ValueKey { secret: secret(), version: self.current() };
        if self.state.awaits_read(node, &self.state.services()[&service()], value) {
            self.run(Command::WakeRollouts { node, services: vec![service()], read_at: self.now });
        }
    }

    /// A replica is notified of the current version, and exits.
    pub(crate) fn exit_after_signal(&mut self, number: usize, status: ExitStatus) {
        self.record_receipt(number);
        self.stop(number, status);
    }

    fn record_receipt(&mut self, number: usize) {
        let (_, revision) = self.files(&self.apps[number]);
        self.apps[number].receipt = Receipt { revision, at: self.now, ..self.apps[number].receipt };
    }

    /// A running program reads its files again.
    pub(crate) fn reread(&mut self, number: usize) {
        let app = &self.apps[number];
        let (versions, _) = self.files(app);
        if app.is_running && app.versions != versions {
            if self.effect(app.versions) == Value::NeverHealthy {
                self.apps[number].cured_at = self.now;
            }
            self.apps[number].versions = versions;
            self.apps[number].read_at = self.now;
            self.record_receipt(number);
        }
    }

    pub(crate) fn serves(&self, app: &App) -> bool {
        app.is_running
            && ![Value::NeverHealthy, Value::WorkersFail].contains(&self.effect(app.versions))
            && self.now.0 >= app.started_at.0 + self.start_seconds * SECOND
    }

    /// The version of the first secret in each replica that serves.
    pub(crate) fn serving(&self) -> Vec<Version> {
        self.apps.iter().filter(|app| self.serves(app)).map(|app| app.versions[0]).collect()
    }

    pub(crate) fn observe(&self) -> Observation {
        let mut observed = Observation { now: self.now, ..Default::default() };
        observed.failed_restarts.clone_from(&self.failed_restarts);
        if self.has_late_opens {
            observed.late_opens.extend(self.apps.iter().map(|app| (app.id.node, self.now)));
        }
        observed.failing_since.extend(self.failing_since.map(|since| ("worker".to_owned(), since)));
        for app in &self.apps {
            if app.is_offline {
                observed.offline.insert(app.id.node);
            } else if let Some(survey) = self.answer(app) {
                observed.replicas.extend(survey.replica);
                observed.exits.extend(survey.exits);
            } else {
                observed.unresponsive.insert(app.id.node);
            }
        }
        if let Some(id) = &self.apps[0].id.owner {
            let wanted = self.apps.len();
            let unobserved = observed.offline.len() + observed.unresponsive.len();
            observed.owners.insert(*id.clone(), Owner { wanted, unobserved, ..Owner::default() });
        }
        observed
    }

    fn answer(&self, app: &App) -> Option<Survey> {
        if app.survey_seconds == 0 {
            return Some(self.survey(app));
        }
        let change = self.rollout().map(|rollout| rollout.change.revision);
        app.survey.clone().filter(|survey| {
            survey.change == change && self.now.since(survey.at).as_secs() <= app.survey_seconds
        })
    }

    fn survey(&self, app: &App) -> Survey {
        Survey {
            change: self.rollout().map(|rollout| rollout.change.revision),
            at: self.now,
            replica: (app.is_running || app.is_pod()).then(|| self.replica(app)),
            exits: self.exits.iter().filter(|exit| exit.id.node == app.id.node).cloned().collect(),
        }
    }

    fn replica(&self, app: &App) -> Replica {
        let has_failing_workers = self.effect(app.versions) == Value::WorkersFail;
        let age = self.now.since(app.read_at).as_secs();
        let (health, since) = if self.serves(app) || has_failing_workers {
            let ready_at = Timestamp(app.started_at.0 + self.start_seconds * SECOND);
            (Health::Healthy, ready_at.max(app.cured_at))
        } else if !app.is_running {
            (Health::Unhealthy, self.now)
        } else if age >= START_PERIOD_SECONDS
            && (app.is_pod() || app.id.platform == Platform::Container)
        {
            (Health::Unhealthy, Timestamp(app.read_at.0 + START_PERIOD_SECONDS * SECOND))
        } else {
            (Health::Starting, app.read_at)
        };
        let (files, _) = self.files(app);
        let is_outdated = (0..files.len()).any(|secret| {
            app.versions[secret] != files[secret]
                && self
                    .rollout()
                    .is_some_and(|rollout| rollout.secrets.contains(&secret_id(secret)))
        });
        let mut replica = Replica {
            id: app.id.clone(),
            started_at: app.started_at,
            observed_at: self.now,
            health,
            health_since: since.max(self.history_lost_at),
            detail: None,
            receipt: app.receipt,
            is_outdated,
            has_read: !is_outdated && age >= self.reads_after,
            first_read_after: Some(Duration::from_secs(self.first_read_after)),
            is_checked: self.has_checks,
            awaits_notification: self.awaits_notification(app),
            refusal: None,
            worker_failures: Vec::new(),
        };
        if has_failing_workers {
            let count = age.min(self.max_failures);
            replica.worker_failures.push(WorkerFailures {
                program: "worker".to_owned(),
                count: count.try_into().unwrap(),
                first_at: app.read_at,
                last_at: Timestamp(app.read_at.0 + count * SECOND),
                status: ExitStatus::Code(1),
            });
        }
        if app.fails_checks {
            replica.health = Health::Unhealthy;
        }
        if let Some(since) = app.unknown_since {
            replica.health = Health::Unknown;
            replica.health_since = since;
            replica.detail = Some("no answer".to_owned());
        }
        if let Some(receipt) = self.failed_check
            && is_outdated
        {
            replica.health = Health::Unhealthy;
            replica.health_since = receipt.at;
            replica.receipt = Receipt { first: app.receipt.first, ..receipt };
        }
        replica
    }

    fn awaits_notification(&self, app: &App) -> bool {
        let (files, _) = self.files(app);
        let holds_withdrawn = app.versions.iter().zip(files).any(|(held, shown)| *held > shown);
        self.reloads() && (app.notified != files || holds_withdrawn)
    }

    /// The run and the change of the order that a node has yet to carry out.
    fn new_order(&self, app: &App) -> Option<(String, u64)> {
        let rollout = self.rollout()?;
        let Step { replica: target, repeats, .. } =
            rollout.ordered_steps().find(|Step { replica: target, .. }| {
                target.is_same_run(&app.id) || !app.is_running && target.is_same_slot(&app.id)
            })?;
        let order = (target.run.clone(), rollout.change.revision.index);
        let is_broken = self.reloads() && !app.is_running && rollout.broken_by(target).is_some();
        let done = self.orders.iter().filter(|done| **done == order).count();
        let is_new = done == 0 || (done == 1 && is_broken && target.run == app.id.run);
        let is_repeat = *repeats > 0 && done <= *repeats as usize && !app.is_running;
        (is_repeat || (is_new && rollout.progress.pause.is_none())).then_some(order)
    }

    fn carry_out(&mut self, number: usize, order: (String, u64)) {
        let mut steps = self.rollout().unwrap().progress.steps.iter();
        let is_eviction = steps.any(|step| step.replica.run == order.0 && step.is_eviction());
        self.orders.push(order.clone());
        let app = &self.apps[number];
        if is_eviction {
            self.restart(number);
        } else if app.is_stopped && app.id.run == order.0 {
            let ReplicaRef { task, run, .. } = app.id.clone();
            self.failed_restarts.push(FailedRestart { task, run, reason: None });
        } else if !app.is_running {
            self.start_again(number);
        } else if self.reloads() {
            self.record_receipt(number);
            if self.awaits_notification(&self.apps[number]) {
                self.apps[number].notified = self.files(&self.apps[number]).0;
                self.reread(number);
            }
        } else if app.is_pod() {
            self.restart_in_place(number);
        } else {
            self.replace(number, Some(app.id.task));
        }
    }

    fn start_again(&mut self, number: usize) {
        if self.apps[number].is_pod() {
            self.restart_in_place(number);
        } else {
            self.restart(number);
        }
    }

    /// Simulates one second on a machine.
    pub(super) fn step_node(&mut self, number: usize) {
        self.synchronise(number);
        let app = &self.apps[number];
        if !app.is_offline && self.now.as_secs().is_multiple_of(app.survey_seconds.max(1)) {
            let order = self.new_order(app);
            self.apps[number].survey = (app.survey_seconds > 0).then(|| self.survey(app));
            if let Some(order) = order {
                return self.carry_out(number, order);
            }
        }
        let app = &self.apps[number];
        if !app.is_running && app.has_power && !app.is_stopped && self.has_restart_policy {
            self.start_again(number);
        } else if let Value::ExitsAfter(seconds) = self.effect(app.versions)
            && self.now.0 >= app.read_at.0 + seconds * SECOND
        {
            self.stop(number, ExitStatus::Code(1));
        }
    }
}
