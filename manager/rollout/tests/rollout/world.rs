//! Three simulated replicas on three nodes, and a leader that polls them every second.

mod machines;

use keyhole_domain::{
    FailureAction, FileMode, Labels, NEWEST_LEVEL, NodeId, OnRotate, Revision, SecretId, ServiceId,
    TaskId, Timestamp, ValueKey, Version,
};
use keyhole_rollout::{Exit, FailedRestart, Phase, Receipt, ReplicaState, Report};
use keyhole_state::problems::{Problem, ProblemFacts, ProblemKind};
use keyhole_state::*;

pub(crate) use machines::App;

const SECOND: u64 = 1_000_000_000;
/// Most tests change only the first secret.
const SECRET_NAMES: [&str; 2] = ["pw", "token"];

/// A version of each secret.
pub(crate) type Versions = [Version; 2];

/// What the application does with a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Value {
    Good,
    ExitsAfter(u64),
    NeverHealthy,
    /// The main process stays healthy, while a worker fails every second.
    WorkersFail,
}

pub(crate) struct World {
    pub(crate) state: State,
    pub(crate) now: Timestamp,
    pub(crate) apps: Vec<App>,
    pub(crate) exits: Vec<Exit>,
    pub(crate) failed_restarts: Vec<FailedRestart>,
    /// Whether a restart policy starts a crashed replica.
    pub(crate) has_restart_policy: bool,
    /// Whether the replicas have a health check or a probe.
    pub(crate) has_checks: bool,
    /// The run and the change of each order that a node has carried out.
    pub(crate) orders: Vec<(String, u64)>,
    /// The fewest replicas that have served at one moment.
    pub(crate) min_serving: usize,
    /// The read with which the health checks of outdated replicas began to fail.
    pub(crate) failed_check: Option<Receipt>,
    /// When the nodes last lost their replicas' health history.
    pub(crate) history_lost_at: Timestamp,
    /// How long the application takes to become healthy.
    pub(crate) start_seconds: u64,
    /// How many seconds after its start the application reads.
    pub(crate) reads_after: u64,
    /// What the nodes report as the time to the first read.
    pub(crate) first_read_after: u64,
    /// Since when workers have been failing.
    pub(crate) failing_since: Option<Timestamp>,
    /// Whether some process is refused a file all the time.
    pub(crate) has_late_opens: bool,
    /// After this many failures, no further worker is started.
    pub(crate) max_failures: u64,
    /// The change that counts as a `rotate --now`, which only a rotator could make.
    pub(crate) urgent_change: Option<Revision>,
    /// When an update has last dismissed a failure.
    pub(crate) dismissed_at: Timestamp,
    /// By secret and version.
    values: [Vec<Value>; 2],
    started_runs: u128,
    platform: Platform,
}

pub(crate) fn secret() -> SecretId {
    secret_id(0)
}

pub(crate) fn secret_id(number: usize) -> SecretId {
    SecretId::from_entropy([number as u8 + 1; 16])
}

pub(crate) fn service() -> ServiceId {
    ServiceId::from_entropy([1; 16])
}

fn sealed() -> SealedValue {
    SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None }
}

impl World {
    pub(crate) fn new(platform: Platform, on_rotate: &str) -> Self {
        Self::at_level(NEWEST_LEVEL, platform, on_rotate)
    }

    pub(crate) fn at_level(level: u32, platform: Platform, on_rotate: &str) -> Self {
        let mut world = Self {
            state: State::default(),
            now: Timestamp(SECOND),
            apps: Vec::new(),
            exits: Vec::new(),
            failed_restarts: Vec::new(),
            has_restart_policy: false,
            has_checks: false,
            orders: Vec::new(),
            min_serving: 3,
            failed_check: None,
            history_lost_at: Timestamp(0),
            start_seconds: 2,
            reads_after: 0,
            first_read_after: 0,
            failing_since: None,
            has_late_opens: false,
            max_failures: u64::MAX,
            urgent_change: None,
            dismissed_at: Timestamp(0),
            values: [vec![Value::Good], vec![Value::Good]],
            started_runs: 0,
            platform,
        };
        world.run(Command::Init(Box::new(fixture::init_cluster())));
        world.run(Command::RaiseLevel { level, members: [1].into() });
        let mut grants = Vec::new();
        for (number, name) in SECRET_NAMES.iter().enumerate() {
            world.run(Command::CreateSecret {
                id: secret_id(number),
                name: name.parse().unwrap(),
                labels: Labels::default(),
                value: sealed(),
            });
            grants.push(GrantRequest {
                secret: secret_id(number),
                target: name.parse().unwrap(),
                uid: 0,
                gid: 0,
                mode: FileMode::DEFAULT,
                pinned: None,
                reads: Default::default(),
                window: keyhole_domain::Window::OFF,
            });
        }
        let label = (on_rotate != "none").then(|| (OnRotate::LABEL.into(), on_rotate.into()));
        let labels = Labels::new(label.into_iter().collect()).unwrap();
        let mut spec =
            ServiceRequest { labels, grants, any_node: level >= 7, ..Default::default() };
        // The tests of fallbacks change this.
        spec.update.failure_action = (level >= 5).then_some(FailureAction::Pause);
        world.run(Command::CreateService { id: service(), name: "web".parse().unwrap(), spec });
        for number in 1..=3 {
            let node = NodeId::from_entropy([number; 16]);
            world.run(Command::JoinNode(NewNode::new(node, format!("host{number}"))));
            world.run(Command::NoteLevel { node, level: NEWEST_LEVEL });
            world.add_machine(node);
        }
        world.now.0 += 3600 * SECOND;
        world
    }

    fn run(&mut self, command: Command) {
        self.try_run(command).unwrap();
    }

    pub(crate) fn try_run(&mut self, command: Command) -> Result<(), Rejection> {
        self.now.0 += 1;
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        self.state
            .apply(self.state.index() + 1, &Envelope { at: self.now, actor, via: 1, command })
            .map(drop)
    }

    pub(crate) fn current(&self) -> Version {
        self.state.secrets()[&secret()].current
    }

    pub(crate) fn current_versions(&self) -> Versions {
        [0, 1].map(|number| self.state.secrets()[&secret_id(number)].current)
    }

    /// The versions that a new task gets.
    pub(crate) fn granted(&self) -> Versions {
        let service = &self.state.services()[&service()];
        let current = self.current_versions();
        [0, 1].map(|number| service.fallback_version(secret_id(number)).unwrap_or(current[number]))
    }

    /// A database changes its mind about a version of the first secret.
    pub(crate) fn set_value(&mut self, version: Version, value: Value) {
        self.values[0][version.get() as usize - 1] = value;
    }

    /// Adds a service with the same secrets, whose task never fails.
    pub(crate) fn add_neighbour(&mut self) -> ServiceId {
        let id = ServiceId::from_entropy([2; 16]);
        let spec = self.state.services()[&service()].spec.request();
        self.run(Command::CreateService { id, name: "api".parse().unwrap(), spec });
        self.run(Command::ClaimTask {
            id: TaskId::from_entropy([2; 16]),
            service: id,
            node: self.apps[0].id.node,
            cgroup: String::new(),
            pod: None,
            is_running: false,
            succeeds: None,
        });
        id
    }

    pub(crate) fn value(&self, secret: usize, version: Version) -> Value {
        self.values[secret][version.get() as usize - 1]
    }

    /// What the application does with both secrets.
    pub(crate) fn effect(&self, versions: Versions) -> Value {
        match self.value(0, versions[0]) {
            Value::Good => self.value(1, versions[1]),
            bad => bad,
        }
    }

    fn next_version(&mut self, secret: usize, value: Value) -> Vec<RotateItem> {
        self.values[secret].push(value);
        let id = secret_id(secret);
        vec![RotateItem { id, version: self.state.secrets()[&id].last.next(), value: sealed() }]
    }

    pub(crate) fn rotate(&mut self, value: Value) {
        self.rotate_secret(0, value);
    }

    pub(crate) fn rotate_secret(&mut self, secret: usize, value: Value) {
        let items = self.next_version(secret, value);
        self.run(Command::RotateSecrets { items, results: Vec::new(), mismatches: Vec::new() });
    }

    /// A rotator delivers a new credential. With `now`, it revokes the others.
    pub(crate) fn deliver(&mut self, secret: usize, value: Value, now: bool) {
        let RotateItem { id, version, value } = self.next_version(secret, value).remove(0);
        if now {
            self.run(Command::AskRotation { ids: vec![id], now });
        }
        let name = SECRET_NAMES[secret].parse().unwrap();
        self.run(Command::RotateAtSource { id, step: SourceStep::Begin { name } });
        let step = SourceStep::Deliver {
            run: self.state.revision(),
            credential: version.to_string(),
            version,
            value,
            results: Vec::new(),
            mismatches: Vec::new(),
        };
        self.run(Command::RotateAtSource { id, step });
    }

    /// Gives a new version to the first replica alone.
    pub(crate) fn begin_canary(&mut self, value: Value) {
        let items = self.next_version(0, value);
        let tasks = [self.apps[0].id.task].into();
        self.run(Command::BeginTrial { items, results: Vec::new(), tasks, mismatches: Vec::new() });
    }

    pub(crate) fn canary_version(&self) -> Option<Version> {
        self.state.secrets()[&secret()].canary.as_ref().map(|canary| canary.version)
    }

    pub(crate) fn end_canary(&mut self, has_passed: bool) {
        if let Some(version) = self.canary_version() {
            self.run(Command::EndTrial {
                id: secret(),
                version,
                has_passed,
                reason: String::new(),
            });
        }
    }

    pub(crate) fn roll_back(&mut self, version: Version) {
        self.run(Command::RollbackSecrets {
            targets: vec![ValueKey { secret: secret(), version }],
            results: Vec::new(),
            mismatches: Vec::new(),
        });
    }

    pub(crate) fn update(&mut self, change: impl FnOnce(&mut ServiceRequest)) {
        let known = &self.state.services()[&service()];
        let mut spec = known.spec.request();
        change(&mut spec);
        let is_repeated = spec == known.spec.request();
        self.run(Command::UpdateService {
            id: service(),
            expected: known.index,
            spec,
            running: RunningTasks::default(),
        });
        if !is_repeated {
            self.dismissed_at = self.now;
        }
    }

    /// Stops all replicas and removes the service, as `compose down` does. Returns the command of `up`.
    pub(crate) fn take_down(&mut self) -> Command {
        (0..self.apps.len()).for_each(|number| self.stop_by_hand(number));
        let spec = self.state.services()[&service()].spec.request();
        self.run(Command::RemoveService { id: service() });
        Command::CreateService { id: service(), name: "web".parse().unwrap(), spec }
    }

    /// A bare `service update --force`.
    pub(crate) fn force(&mut self) {
        if self.state.stores_rollout_history() {
            self.run(Command::AbandonReplicas { id: service() });
        } else {
            self.update(|_| {});
        }
    }

    pub(crate) fn receipt(&self) -> Receipt {
        Receipt { first: self.state.revision(), revision: self.state.revision(), at: self.now }
    }

    pub(crate) fn reloads(&self) -> bool {
        self.state.services()[&service()].spec.on_rotate() == Some(OnRotate::Reload)
    }

    pub(crate) fn rollout(&self) -> Option<&Rollout> {
        self.state.rollouts().get(&service())
    }

    pub(crate) fn report<T>(&self, show: impl FnOnce(Report<'_>) -> T) -> Option<T> {
        let mut rollout = self.rollout()?.clone();
        if self.is_urgent() {
            rollout.change.kind = ChangeKind::UrgentValue;
        }
        Some(self.report_on(&rollout, show))
    }

    /// The report of a poll that began when the state had this `rollout`.
    pub(crate) fn report_on<T>(&self, rollout: &Rollout, show: impl FnOnce(Report<'_>) -> T) -> T {
        show(Report::new(
            self.state.scoped_to(&Scope::ALL),
            &self.state.services()[&service()],
            rollout,
            &self.observe(),
        ))
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.rollout().is_some_and(|rollout| self.urgent_change == Some(rollout.change.revision))
    }

    pub(crate) fn phase(&self) -> Option<Phase> {
        self.report(|report| report.assessment.phase)
    }

    /// The state of each app, as the web UI shows it during a rollout.
    pub(crate) fn replica_states(&self) -> Vec<ReplicaState> {
        let mut statuses = self.report(|report| report.replica_statuses()).unwrap();
        statuses.sort_by_key(|status| status.id.node);
        statuses.into_iter().map(|status| status.state).collect()
    }

    pub(crate) fn restart_warning(&self) -> Option<String> {
        self.report(|report| report.restart_warning())?
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.report(|report| report.problems()).unwrap_or_default()
    }

    /// What `keyhole status` lists about the service.
    pub(crate) fn status(&self) -> Vec<Problem> {
        let outlook = self.report(|report| (service(), report.fallback_outlook()));
        let facts = ProblemFacts {
            now: self.now,
            rollouts: self.problems(),
            fallbacks: outlook.into_iter().collect(),
            ..Default::default()
        };
        let mut problems = problems::problems(self.state.scoped_to(&Scope::ALL), &facts);
        problems.retain(|problem| problem.name == "web");
        problems
    }

    pub(crate) fn problem(&self, kind: ProblemKind) -> Option<Problem> {
        self.problems().into_iter().find(|problem| problem.kind == kind)
    }

    /// Moves the clock to the attempt that `keyhole status` announces. False if there is none.
    pub(crate) fn skip_to_next_attempt(&mut self) -> bool {
        let announced = self.report(|report| report.fallback_outlook().next_attempt).flatten();
        let Some((_, delay)) = announced.as_ref().and_then(|text| text.split_once("again in "))
        else {
            return false;
        };
        self.now.0 += humantime::parse_duration(delay).unwrap().as_secs() * SECOND;
        true
    }

    pub(crate) fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now.0 += SECOND;
            for number in 0..self.apps.len() {
                self.step_node(number);
            }
            self.min_serving = self.min_serving.min(self.serving().len());
            if self.apps.iter().any(|app| self.effect(app.versions) == Value::WorkersFail) {
                self.failing_since.get_or_insert(self.now);
            }
            if self.rollout().is_some_and(|rollout| rollout.progress.is_dormant) {
                continue;
            }
            let Some(assessment) = self.report(|report| report.assessment) else { continue };
            let expected = self.state.rollouts()[&service()].index;
            if let Some(update) = assessment.fallback {
                self.run(Command::UpdateFallback(update));
                self.state.check_invariants().unwrap();
                continue;
            }
            let progress = (!assessment.is_finished).then_some(assessment.progress);
            self.run(Command::UpdateRollouts {
                updates: vec![RolloutUpdate { service: service(), expected, progress }],
            });
        }
    }
}
