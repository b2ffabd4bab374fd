//! Does what the [rules](crate::rules) say, for all secrets at the same time.
//!
//! Invariant: the managers know before the source that a credential ends, and they know after the source
//! that it has ended. So no rollback can fall between.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keyhole_domain::SecretName;
use keyhole_proto::v1::rotate_at_source_request::{Begin, End as MayEnd, Ended, Step};
use keyhole_proto::v1::{RotateAtSourceReply, RotationInfo};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::config::Section;
use crate::contract::{Ask, End, Made, Make, NONE_FREE, Run, Test, Used, User};
use crate::rules::{self, Due};
use crate::source;

/// The time between two looks at what the managers want.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause before the next question whether an old credential may end.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The pause after a source has failed. An operator who asks again does not wait for it.
const RETRY: Duration = Duration::from_secs(600);

/// The managers of the cluster.
pub trait Managers: Send + Sync + 'static {
    /// What is known about the secrets of this rotator.
    fn list(&self) -> impl Future<Output = Result<Vec<RotationInfo>, String>> + Send;
    /// Asks for the next step of a secret, or reports one.
    fn step(
        &self,
        secret: &SecretName,
        step: Step,
    ) -> impl Future<Output = Result<RotateAtSourceReply, String>> + Send;
    /// Makes a credential the secret's current version. Returns its number.
    fn deliver(
        &self,
        secret: &SecretName,
        run: &Run,
        made: Made,
    ) -> impl Future<Output = Result<u64, String>> + Send;
}

/// The sources of credentials.
pub trait Sources: Send + Sync + 'static {
    /// Asks the source of a secret.
    fn ask<A: Ask + Send + Sync>(
        &self,
        secret: &Section,
        ask: &A,
    ) -> impl Future<Output = Result<A::Answer, source::Error>> + Send;
}

impl Sources for source::Places {
    async fn ask<A: Ask + Send + Sync>(
        &self,
        secret: &Section,
        ask: &A,
    ) -> Result<A::Answer, source::Error> {
        source::call(self, &secret.source, ask).await
    }
}

/// What the rotator remembers about a secret. After a restart, it begins again without this.
#[derive(Debug, Clone)]
struct Memory {
    /// When to look again.
    next: Instant,
    /// The last pause before a look.
    pause: Duration,
    /// When a source that has failed is asked for a new credential again.
    make_after: Instant,
    /// With this many living credentials, the source had none left.
    full: usize,
    /// The last request of an operator that was seen.
    asked_at: u64,
    /// Since when no login with an old credential was seen, although a program may have it.
    quiet: Option<(u64, Instant)>,
}

impl Memory {
    fn new() -> Self {
        let now = Instant::now();
        let (pause, full) = (LOOK_INTERVAL, usize::MAX);
        Self { next: now, pause, make_after: now, full, asked_at: 0, quiet: None }
    }
}

/// Keeps the credentials of these secrets new until the caller drops the future.
pub async fn run<M: Managers, S: Sources>(
    managers: Arc<M>,
    sources: Arc<S>,
    sections: BTreeMap<SecretName, Section>,
) {
    let sections: Vec<_> =
        sections.into_iter().map(|(name, section)| (name, Arc::new(section))).collect();
    let mut memories: BTreeMap<SecretName, Memory> = BTreeMap::new();
    let (mut passes, mut busy) = (JoinSet::new(), BTreeSet::new());
    let mut said = String::new();
    loop {
        match managers.list().await {
            Ok(known) => {
                said.clear();
                for (name, section) in &sections {
                    let known = known.iter().find(|one| one.name == name.as_str()).cloned();
                    let memory = memories.entry(name.clone()).or_insert_with(Memory::new);
                    let asked_at = known.as_ref().map_or(0, |known| known.asked_at);
                    if asked_at > memory.asked_at {
                        *memory = Memory { asked_at, ..Memory::new() };
                    }
                    if busy.contains(name) || memory.next > Instant::now() {
                        continue;
                    }
                    busy.insert(name.clone());
                    let pass = Pass {
                        managers: managers.clone(),
                        sources: sources.clone(),
                        name: name.clone(),
                        section: section.clone(),
                        memory: memory.clone(),
                        run: String::new(),
                    };
                    passes.spawn(async move {
                        let name = pass.name.clone();
                        (name, pass.work(known).await)
                    });
                }
            }
            Err(why) if why != said => {
                tracing::warn!(why, "cannot ask the managers; trying again every second");
                said = why;
            }
            Err(_) => {}
        }
        let tick = sleep(LOOK_INTERVAL);
        tokio::pin!(tick);
        loop {
            tokio::select! {
                Some(done) = passes.join_next(), if !passes.is_empty() => {
                    let (name, memory) = done.unwrap_or_else(|error| resume_unwind(error.into_panic()));
                    busy.remove(&name);
                    memories.insert(name, memory);
                }
                () = &mut tick => break,
            }
        }
    }
}

/// One look at one secret.
struct Pass<M, S> {
    managers: Arc<M>,
    sources: Arc<S>,
    name: SecretName,
    section: Arc<Section>,
    memory: Memory,
    /// The number of the run that this look has begun. Empty if there is none.
    run: String,
}

impl<M: Managers, S: Sources> Pass<M, S> {
    /// Does what is due, and tells the managers what stands in the way.
    async fn work(mut self, known: Option<RotationInfo>) -> Memory {
        let due = rules::due(self.name.as_str(), self.section.every, known.as_ref(), now());
        let known = known.unwrap_or_default();
        let (mut problems, idle) = (Vec::new(), due.is_empty());
        let mut living = known.credentials.iter().filter(|one| one.ended_at == 0).count();
        for due in due {
            let done = match due {
                Due::Make
                    if living >= self.memory.full || self.memory.make_after > Instant::now() =>
                {
                    // The reason was told when the source refused.
                    if !known.problem.is_empty() {
                        problems.push(known.problem.clone());
                    }
                    continue;
                }
                Due::Make => self.make(living).await,
                Due::End { version, id, decided, now } => {
                    let ended = self.end(version, &id, decided, now).await;
                    living -= usize::from(ended.is_ok());
                    ended.map_err(|why| format!("version {version} ({id}) stays valid: {why}"))
                }
            };
            problems.extend(done.err());
        }
        problems.dedup();
        let problem = problems.join("; ");
        if problem != known.problem {
            if !problem.is_empty() {
                tracing::warn!(secret = %self.name, "{problem}");
            }
            // The managers repeat it to operators. Without them, it is in the log.
            let _ = self.managers.step(&self.name, Step::Failed(problem.clone())).await;
        }
        let is_new = problem != known.problem || problem.is_empty();
        self.memory.pause =
            if is_new { LOOK_INTERVAL } else { (self.memory.pause * 2).min(MAX_PAUSE) };
        self.memory.next = Instant::now() + if idle { Duration::ZERO } else { self.memory.pause };
        self.memory
    }

    async fn make(&mut self, living: usize) -> Result<(), String> {
        if let Err(why) = &self.try_make().await {
            if self.was_interrupted().await {
                return Ok(());
            }
            if why.starts_with(NONE_FREE) {
                self.memory.full = living;
                return Err(format!("{why}; the next one is made when an old one has ended"));
            }
            self.memory.make_after = Instant::now() + RETRY;
            let minutes = RETRY.as_secs() / 60;
            return Err(format!("no new credential: {why}; next try in {minutes} min"));
        }
        self.memory.full = usize::MAX;
        Ok(())
    }

    /// Whether the managers are away, or another rotator has begun a run after the last one of this rotator.
    /// Then the source is not at fault, and the next look shows what is left to do.
    async fn was_interrupted(&self) -> bool {
        let Ok(known) = self.managers.list().await else { return true };
        let known = known.into_iter().find(|one| one.name == self.name.as_str());
        known.is_some_and(|known| !self.run.is_empty() && known.run != self.run)
    }

    async fn try_make(&mut self) -> Result<(), String> {
        let begun = self.managers.step(&self.name, Step::Begin(Begin {})).await?;
        self.run.clone_from(&begun.run);
        let run: Run = begun.run.parse().map_err(|error| format!("{error}"))?;
        let settings = self.section.settings.clone();
        let ask = Make { run: run.clone(), keep: begun.keep, settings: settings.clone() };
        let Made { id, value, expires } = self.ask(&ask).await?;
        let test = Test { id, value, settings };
        self.ask(&test).await?;
        let Test { id, value, .. } = test;
        let version = self
            .managers
            .deliver(&self.name, &run, Made { id: id.clone(), value, expires })
            .await?;
        tracing::info!(secret = %self.name, version, credential = id, "made, tested and delivered a credential");
        Ok(())
    }

    async fn end(
        &mut self,
        version: u64,
        id: &str,
        decided: bool,
        now: bool,
    ) -> Result<(), String> {
        let may_end = |now, only_ask| Step::End(MayEnd { version, now, only_ask });
        let mut evidence = match now {
            true => "an operator wanted its end at once".to_owned(),
            false => "its end was decided before, and is done again".to_owned(),
        };
        let mut forced = now;
        if !decided && !now {
            let needed_by = self.managers.step(&self.name, may_end(false, true)).await?.needed_by;
            let watch = self.section.watch;
            let used = Used { id: id.to_owned(), watch, settings: self.section.settings.clone() };
            if !needed_by.is_empty() {
                if !self.is_quiet(version, &used).await? {
                    return Err(needed_by);
                }
                forced = true;
                evidence = format!("{needed_by}, but nobody has logged in with it for a long time");
            } else if let Some(user) = self.ask(&used).await?.by.first() {
                return Err(format!("{} still logs in with it", user_name(user)));
            } else {
                evidence = format!("no program had it, and nobody has logged in for {watch} s");
            }
        }
        // A program may have read it during the last look.
        let reply = self.managers.step(&self.name, may_end(forced, false)).await?;
        if !reply.needed_by.is_empty() {
            return Err(reply.needed_by);
        }
        let run = reply.run.parse().map_err(|error| format!("{error}"))?;
        let settings = self.section.settings.clone();
        let closed = self.ask(&End { id: id.to_owned(), run, now, settings }).await?.closed;
        if closed > 0 {
            evidence += &format!("; {closed} sessions were closed");
        }
        self.managers.step(&self.name, Step::Ended(Ended { version, evidence })).await?;
        tracing::info!(secret = %self.name, version, credential = id, "ended a credential");
        Ok(())
    }

    /// Whether nobody has logged in for so long that the credential may end, although a program has it.
    async fn is_quiet(&mut self, version: u64, used: &Used) -> Result<bool, String> {
        let Some(end_after) = self.section.end_after else { return Ok(false) };
        let (begun, is_used) = (Instant::now(), !self.ask(used).await?.by.is_empty());
        if is_used || self.memory.quiet.is_none_or(|(of, _)| of != version) {
            self.memory.quiet = (!is_used).then_some((version, begun));
        }
        Ok(self.memory.quiet.is_some_and(|(_, since)| since.elapsed() >= end_after))
    }

    async fn ask<A: Ask + Send + Sync>(&self, ask: &A) -> Result<A::Answer, String> {
        self.sources.ask(&self.section, ask).await.map_err(|error| error.to_string())
    }
}

fn user_name(user: &User) -> String {
    let program = if user.program.is_empty() { "a program" } else { &user.program };
    format!("{program} from {}", user.from)
}

/// Nanoseconds since 1970.
fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
