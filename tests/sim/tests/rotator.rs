//! Rotators in a simulation: their steps come in a random order and take up to a minute, they are killed
//! at any of them, and several work at the same time. The managers' rules are the real ones. The source
//! and the programs are models.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use keyhole_domain::{SecretId, SecretName, Timestamp, Version};
use keyhole_proto::v1::rotate_at_source_request::Step;
use keyhole_proto::v1::{CredentialInfo, RotateAtSourceReply, RotationInfo};
use keyhole_rotator::config::Section;
use keyhole_rotator::contract::{NONE_FREE, NewCredential, RunNumber, SourceRequest, Verb};
use keyhole_rotator::source::Error;
use keyhole_rotator::work::{self, ManagerError, Managers, Sources};
use keyhole_state::{
    Actor, Command, CommandEffects, CredentialStatus, Envelope, Rejection, SealedValue, SourceStep,
    State, fixture,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

const HOUR: Duration = Duration::from_secs(3600);

/// Everything that exists. Clones share it.
#[derive(Clone)]
struct World(Arc<Mutex<Inner>>);

struct Inner {
    rng_state: u64,
    state: State,
    /// The role and the password in each version.
    values: BTreeMap<Version, (String, u64)>,
    /// The roles at the source with their passwords, and the newest run that has changed one.
    roles: BTreeMap<String, Option<u64>>,
    newest_run: String,
    passwords: u64,
    /// What each program has in memory.
    programs: Vec<Option<Version>>,
}

fn db() -> SecretId {
    SecretId::from_entropy([1; 16])
}

impl Inner {
    fn random_below(&mut self, limit: u64) -> u64 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        self.rng_state % limit
    }

    fn apply(&mut self, command: Command) -> Result<CommandEffects, Rejection> {
        let index = self.state.index() + 1;
        let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
        let envelope = Envelope { at: Timestamp(index), actor, via: 1, command };
        self.state.apply(index, &envelope)
    }

    fn source(&mut self, step: SourceStep) -> Result<CommandEffects, String> {
        let command = Command::RotateAtSource { id: db(), step };
        self.apply(command).map_err(|refused| refused.to_string())
    }

    fn run(&self) -> String {
        let rotation = self.state.rotations().get(&db());
        rotation.map_or_else(String::new, |rotation| format!("{:020}", rotation.run.index))
    }

    fn current(&self) -> Option<Version> {
        self.state.secrets().get(&db()).map(|secret| secret.current)
    }

    /// Whether a program can log in with a version.
    fn accepts(&self, version: Version) -> bool {
        let (role, password) = &self.values[&version];
        self.roles[role] == Some(*password)
    }

    fn answer(&mut self, verb: Verb, request: &Value) -> Result<Value, String> {
        let id = request["id"].as_str().unwrap_or_default().to_owned();
        let run = request["run"].as_str().unwrap_or_default();
        if matches!(verb, Verb::Make | Verb::End) {
            if run < self.newest_run.as_str() {
                return Err("a newer run has changed a role".to_owned());
            }
            run.clone_into(&mut self.newest_run);
        }
        match verb {
            Verb::Make => {
                let keep: Vec<&str> =
                    request["keep"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
                let role = self
                    .roles
                    .iter()
                    .filter(|(name, password)| password.is_none() || !keep.contains(&name.as_str()))
                    .min_by_key(|(_, password)| password.is_some())
                    .map(|(name, _)| name.clone())
                    .ok_or_else(|| NONE_FREE.to_owned())?;
                self.passwords += 1;
                self.roles.insert(role.clone(), Some(self.passwords));
                Ok(json!({"id": role, "value": format!("{} {role}", self.passwords)}))
            }
            Verb::Test => match self.roles[&id] {
                Some(password) if request["value"] == format!("{password} {id}") => Ok(json!({})),
                _ => Err("the login failed".to_owned()),
            },
            Verb::Used => Ok(json!({"by": []})),
            Verb::List | Verb::Adopt | Verb::Meet | Verb::Fetch => {
                panic!("{verb} went to a source whose section has no 'compare'")
            }
            Verb::End => {
                self.roles.insert(id, None);
                Ok(json!({"closed": 0}))
            }
        }
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut inner = Inner {
            rng_state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            state: State::default(),
            values: BTreeMap::new(),
            roles: [("a".to_owned(), None), ("b".to_owned(), None)].into(),
            newest_run: String::new(),
            passwords: 0,
            programs: vec![None; 5],
        };
        inner.apply(Command::Init(Box::new(fixture::init_cluster()))).unwrap();
        inner.apply(Command::RaiseLevel { level: 1, members: [1].into() }).unwrap();
        Self(Arc::new(Mutex::new(inner)))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap()
    }

    /// Runs `work` between two random delays. Most are short, and some last up to a minute.
    async fn with_latency<T>(&self, work: impl FnOnce(&mut Inner) -> T) -> T {
        let pause = || {
            let mut inner = self.lock();
            let longest = if inner.random_below(8) == 0 { 60_000 } else { 50 };
            Duration::from_millis(inner.random_below(longest))
        };
        let before = pause();
        sleep(before).await;
        let done = work(&mut self.lock());
        let after = pause();
        sleep(after).await;
        done
    }
}

impl Managers for World {
    async fn list(&self) -> Result<Vec<RotationInfo>, ManagerError> {
        let info = |inner: &mut Inner| {
            let rotation = inner.state.rotations().get(&db())?;
            let credentials =
                rotation.credentials.iter().map(|(version, credential)| CredentialInfo {
                    version: version.get(),
                    id: credential.id.clone(),
                    ending: matches!(credential.life, CredentialStatus::Revoking { .. }),
                    now: matches!(credential.life, CredentialStatus::Revoking { now: true }),
                    ended_at: u64::from(matches!(credential.life, CredentialStatus::Revoked(_))),
                    ..CredentialInfo::default()
                });
            Some(RotationInfo {
                name: "db".to_owned(),
                current: inner.current().map_or(0, Version::get),
                asked_at: rotation.asked.map_or(0, |asked| asked.at.0),
                now: rotation.asked.is_some_and(|asked| asked.now),
                problem: rotation.problem.clone(),
                credentials: credentials.collect(),
                run: inner.run(),
                ..RotationInfo::default()
            })
        };
        Ok(self.with_latency(info).await.into_iter().collect())
    }

    async fn step(&self, _: &SecretName, step: Step) -> Result<RotateAtSourceReply, ManagerError> {
        let version = |number| Version::new(number).unwrap();
        let work = |inner: &mut Inner| match step {
            Step::Begin(_) => {
                inner.source(SourceStep::Begin { name: "db".parse().unwrap() })?;
                let living = inner.state.rotations()[&db()].unrevoked();
                let keep = living.map(|(_, credential)| credential.id.clone()).collect();
                Ok(RotateAtSourceReply { run: inner.run(), keep, ..Default::default() })
            }
            Step::End(end) => {
                let target = version(end.version);
                let users = inner.programs.iter().filter(|held| **held == Some(target)).count();
                let rotation = inner.state.rotations().get(&db());
                let credential = rotation.and_then(|rotation| rotation.credentials.get(&target));
                let is_decided = credential.is_some_and(|credential| {
                    matches!(credential.life, CredentialStatus::Revoking { .. })
                });
                if users > 0 && !end.now && !is_decided {
                    let needed_by = format!("{users} programs still have it");
                    return Ok(RotateAtSourceReply { needed_by, ..Default::default() });
                }
                if !end.only_ask {
                    inner.source(SourceStep::Ending { version: target, now: end.now })?;
                }
                Ok(RotateAtSourceReply { run: inner.run(), ..Default::default() })
            }
            Step::Ended(ended) => {
                let version = version(ended.version);
                let evidence = ended.evidence;
                inner.source(SourceStep::Ended { version, evidence, warnings: ended.warnings })?;
                Ok(RotateAtSourceReply::default())
            }
            Step::Failed(problem) => {
                inner.source(SourceStep::Failed { problem })?;
                Ok(RotateAtSourceReply::default())
            }
            Step::Watch(_)
            | Step::FindProcess(_)
            | Step::Unproven(_)
            | Step::Proven(_)
            | Step::SetStopped(_) => Ok(RotateAtSourceReply::default()),
            Step::Deliver(_) => Err("deliver has a function of its own".to_owned()),
        };
        self.with_latency(work).await.map_err(ManagerError::Refused)
    }

    async fn deliver(
        &self,
        _: &SecretName,
        run: &RunNumber,
        created: &NewCredential,
    ) -> Result<u64, ManagerError> {
        let work = |inner: &mut Inner| {
            let secret = inner.state.secrets().get(&db());
            let next = secret.map_or(Version::FIRST, |secret| secret.last.next());
            let value =
                SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 20], expires_at: None };
            let run =
                keyhole_domain::Revision { incarnation: 1, index: run.as_str().parse().unwrap() };
            let credential = created.id.clone();
            inner.source(SourceStep::Deliver {
                run,
                credential,
                version: next,
                value,
                results: Vec::new(),
                mismatches: Vec::new(),
            })?;
            let text = String::from_utf8(created.value.as_slice().to_vec()).unwrap();
            let password = text.split(' ').next().unwrap().parse().unwrap();
            inner.values.insert(next, (created.id.clone(), password));
            Ok(next.get())
        };
        self.with_latency(work).await.map_err(ManagerError::Refused)
    }
}

impl Sources for World {
    async fn call<A: SourceRequest + Send + Sync>(
        &self,
        _: &Section,
        request: &A,
    ) -> Result<A::Answer, Error> {
        let request = serde_json::to_value(request).unwrap();
        let answer = self.with_latency(|inner| inner.answer(A::VERB, &request)).await;
        let answer = answer.map_err(Error::Refused)?;
        Ok(serde_json::from_value(answer).unwrap())
    }
}

/// Programs log in all the time. Some read the file each time, and others keep what they have read for a
/// while. Returns how many logins there were.
async fn programs(world: World, seed: u64, until: Instant) -> usize {
    let mut logins = 0;
    while Instant::now() < until {
        let pause = {
            let mut inner = world.lock();
            for program in 0..inner.programs.len() {
                let reads = program < 2
                    || inner.random_below(500) == 0
                    || inner.programs[program].is_none();
                if reads {
                    inner.programs[program] = inner.current();
                }
                if let Some(version) = inner.programs[program] {
                    assert!(
                        inner.accepts(version),
                        "seed {seed}: a login with version {version} failed"
                    );
                    logins += 1;
                }
            }
            Duration::from_millis(inner.random_below(2000))
        };
        sleep(pause).await;
    }
    logins
}

async fn simulate(seed: u64) -> usize {
    let world = World::new(seed);
    let section = Section {
        source: "model".to_owned(),
        schedule: None,
        end_after: None,
        watch: 1,
        compare: None,
        bridge: None,
        conflict: None,
        settings: serde_json::Map::new(),
    };
    let sections = BTreeMap::from([("db".parse::<SecretName>().unwrap(), section)]);
    let start = || {
        let shared = Arc::new(world.clone());
        tokio::spawn(work::run(shared.clone(), shared, sections.clone()))
    };
    let logins = tokio::spawn(programs(world.clone(), seed, Instant::now() + 5 * HOUR));
    let mut rotators = [start(), start()];
    for _ in 0..60 {
        let (pause, action, which) = {
            let mut inner = world.lock();
            (
                Duration::from_millis(inner.random_below(180_000)),
                inner.random_below(6),
                inner.random_below(2) as usize,
            )
        };
        sleep(pause).await;
        match action {
            0..3 => {
                rotators[which].abort();
                rotators[which] = start();
            }
            // An error means that there is no credential yet, or no version to go back to.
            3..5 => drop(world.lock().apply(Command::AskRotation { ids: vec![db()], now: false })),
            _ => drop(world.lock().apply(Command::RollbackSecret {
                id: db(),
                to: None,
                results: Vec::new(),
            })),
        }
    }
    sleep(2 * HOUR).await;
    let logins = logins.await.unwrap();
    let inner = world.lock();
    let living = inner.roles.values().flatten().count();
    assert_eq!(living, 1, "seed {seed}: {:?} {:?}", inner.roles, inner.state.rotations());
    assert!(inner.state.secrets()[&db()].last.get() > 1, "seed {seed}: nothing was rotated");
    rotators.iter().for_each(|rotator| rotator.abort());
    logins
}

#[tokio::test(start_paused = true)]
async fn no_login_fails_and_one_credential_is_left_whatever_happens_to_rotators() {
    let seeds = if std::env::var_os("KEYHOLE_SOAK").is_some() { 2000 } else { 5 };
    for seed in 1..=seeds {
        assert!(simulate(seed).await > 1000);
    }
}
