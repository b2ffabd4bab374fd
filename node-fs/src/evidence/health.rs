//! Reports the health of a service's replicas to the managers, and carries out the leader's
//! restarts and notifications.
//!
//! Invariant: only this module's own threads wait for systemd or an engine, and they hold no lock
//! meanwhile. So a platform that hangs delays no read and no mount.

mod docker_clients;
mod exits;
mod notifications;
mod platforms;
mod quiet;
mod replicas;
mod restarts;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use keyhole_domain::Timestamp;
use keyhole_proto::v1;
use keyhole_view::readers::ProcessId;
use prost::Message;
use tokio::sync::watch;

use self::platforms::Platforms;
use self::quiet::{Activity, QuietServices};
use self::replicas::{HealthHistory, Replica, ReplicaSearch};
use self::restarts::RestartOrders;
pub use self::restarts::SetRestarting;
use crate::evidence::exits::{ExitLog, Receipt, Run};
use crate::evidence::notifier::Notifier;
use crate::evidence::readers::ReaderTracker;
use crate::kernel::cgroups::CgroupRoot;
use crate::kernel::clock::now;
use crate::kernel::systemd;
use crate::serve::view_updater::UpdaterHandle;

/// A manager may wait only 800 ms. If a survey takes longer than this, the reply carries the previous one.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const REPORT_LIFETIME: Duration = Duration::from_secs(15);
/// A manager accepts messages of up to 1 MiB.
const MAX_ANSWER_BYTES: usize = 900 << 10;

type Surveys = BTreeMap<String, Survey>;

/// The latest report on one service.
#[derive(Debug)]
struct Survey {
    change: u64,
    began: Instant,
    report: v1::HealthReport,
}

/// Answers the managers' health polls. Clones share one [`HealthMonitor`].
#[derive(Debug, Clone)]
pub struct HealthHandle {
    requests: Sender<Vec<v1::HealthQuestion>>,
    surveys: watch::Receiver<Surveys>,
}

/// Queries systemd and the container engines, on its own thread.
#[derive(Debug)]
pub struct HealthMonitor {
    requests: Receiver<Vec<v1::HealthQuestion>>,
    surveys: watch::Sender<Surveys>,
    sources: HealthSources,
}

/// What a survey reads.
#[derive(Debug, Clone)]
pub struct HealthSources {
    pub cgroups: Arc<CgroupRoot>,
    /// The tasks and their files.
    pub updater: UpdaterHandle,
    /// Who has read what.
    pub readers: ReaderTracker,
    /// Which programs have exited.
    pub exits: Arc<ExitLog>,
    pub notifier: Arc<Notifier>,
    /// The socket of the volume plugin, by which the node recognises its Docker engines.
    pub plugin: Option<PathBuf>,
}

impl HealthHandle {
    /// The reports that are ready in time. The manager asks again for the others.
    pub async fn answer(mut self, requests: Vec<v1::HealthQuestion>) -> Vec<v1::HealthReport> {
        let asked = Instant::now();
        let asked_at = now().0;
        let _shutting_down = self.requests.send(requests.clone());
        let is_fresh = |surveys: &Surveys| {
            requests.iter().all(|request| {
                matching_survey(surveys, request).is_some_and(|survey| survey.began >= asked)
            })
        };
        drop(tokio::time::timeout(ANSWER_TIMEOUT, self.surveys.wait_for(is_fresh)).await);
        let surveys = self.surveys.borrow();
        let mut reports = Vec::new();
        let mut bytes = 0;
        for survey in requests.iter().filter_map(|request| matching_survey(&surveys, request)) {
            bytes += survey.report.encoded_len();
            if bytes <= MAX_ANSWER_BYTES {
                reports.push(v1::HealthReport { asked_at, ..survey.report.clone() });
            }
        }
        reports
    }
}

fn matching_survey<'a>(surveys: &'a Surveys, request: &v1::HealthQuestion) -> Option<&'a Survey> {
    surveys.get(&request.service).filter(|survey| {
        survey.change == request.change && survey.began.elapsed() < REPORT_LIFETIME
    })
}

impl HealthMonitor {
    /// Nothing is answered before [`Self::start`].
    pub fn new(sources: HealthSources) -> (Self, HealthHandle) {
        let (sender, requests) = channel();
        let (surveys, receiver) = watch::channel(Surveys::new());
        (Self { requests, surveys, sources }, HealthHandle { requests: sender, surveys: receiver })
    }

    pub fn start(self, set_restarting: SetRestarting) -> io::Result<()> {
        std::thread::Builder::new()
            .name("health".to_owned())
            .spawn(move || self.run(set_restarting))?;
        Ok(())
    }

    fn run(self, set_restarting: SetRestarting) {
        let mut orders = RestartOrders::new(set_restarting);
        let mut history = HealthHistory::default();
        let mut quiet = QuietServices::default();
        while let Ok(mut pending) = self.requests.recv() {
            pending.extend(self.requests.try_iter().flatten());
            quiet.note_requests(&pending);
            // Of several requests about one service, the leader's newest wins.
            pending.sort_by_key(|request| (request.change, request.may_act));
            let requests =
                pending.into_iter().map(|request| (request.service.clone(), request)).collect();
            self.survey(&requests, &mut orders, &mut history, &mut quiet);
        }
    }

    /// The replicas of each of these services.
    fn replicas(
        &self,
        requests: &BTreeMap<String, v1::HealthQuestion>,
        platforms: &mut Platforms,
        history: &mut HealthHistory,
        quiet: &mut QuietServices,
    ) -> BTreeMap<String, Vec<Replica>> {
        let (began, activity) = (Instant::now(), Activity::now(&self.sources));
        quiet.forget_old(began);
        let mut replicas = BTreeMap::new();
        let mut due = BTreeMap::new();
        for (service, request) in requests {
            if let Some(known) = quiet.reuse(request, activity, began) {
                replicas.insert(service.clone(), known);
            } else {
                due.insert(service.as_str(), request);
            }
        }
        if !due.is_empty() {
            replicas.extend(ReplicaSearch::new(&self.sources, platforms, history).replicas(&due));
        }
        for (service, request) in due {
            quiet.record(
                request,
                activity,
                began,
                replicas.get(service).map_or(&[], Vec::as_slice),
            );
        }
        replicas
    }

    fn survey(
        &self,
        requests: &BTreeMap<String, v1::HealthQuestion>,
        orders: &mut RestartOrders,
        history: &mut HealthHistory,
        quiet: &mut QuietServices,
    ) {
        let began = Instant::now();
        let observed_at = now().0;
        let sources = &self.sources;
        orders.collect_outcomes();
        self.surveys.send_if_modified(|surveys| {
            surveys.retain(|_, survey| began - survey.began < REPORT_LIFETIME);
            false
        });
        let mut platforms = Platforms::new(sources.plugin.clone());
        let mut all_replicas = self.replicas(requests, &mut platforms, history, quiet);
        // In this order, so that a process that exits meanwhile is in at least one of the lists.
        let mut all_exits = sources.exits.recent(|service| requests.contains_key(service));
        // A state from before an exit would make a deliberate stop look like a crash.
        if all_exits.iter().any(|exit| exit.at.0 >= observed_at) {
            platforms.forget_states();
        }
        for (service, request) in requests {
            let mut replicas = all_replicas.remove(service).unwrap_or_default();
            orders.hold_back(request, &mut replicas);
            let mut exits: Vec<_> =
                all_exits.extract_if(.., |exit| exit.run.service == *service).collect();
            let has_new_exit =
                exits.iter().any(|exit| exit.report.is_none() && !exit.run.is_ordered);
            let late_open_age =
                sources.updater.published_view().windows().last_late_open_age(service);
            let report = v1::HealthReport {
                service: service.clone(),
                asked_at: 0,
                failing_since: sources.exits.failing_since(service),
                late_open_at: late_open_age.map(|age| now().saturating_sub(age).0),
                observed_at,
                exits: exits::report(&mut exits, &replicas, &mut platforms),
                failed_orders: orders.execute(request, &replicas, &exits, &mut platforms, sources),
                replicas: replicas.into_iter().map(|replica| replica.report).collect(),
            };
            // A shutdown stops programs and cancels restarts, which says nothing about their secrets.
            if (has_new_exit || !report.failed_orders.is_empty()) && systemd::is_shutting_down() {
                continue;
            }
            for exit in &exits {
                sources.exits.update(exit);
            }
            self.surveys.send_modify(|surveys| {
                surveys.insert(service.clone(), Survey { change: request.change, began, report });
            });
        }
    }
}

/// How the managers refer to a run.
fn run_key(process: ProcessId) -> String {
    format!("{}.{}", process.pid, process.start)
}

fn run_report(
    run: &Run,
    status: &platforms::RunStatus,
    started_at: Timestamp,
    receipt: Receipt,
) -> v1::RunReport {
    let id = v1::ReplicaRef {
        node: String::new(),
        task: run.task.to_string(),
        name: status.name.clone(),
        run: run_key(run.process),
        platform: status.platform.into(),
        owner: None,
    };
    let (incarnation, index) = receipt.revision;
    v1::RunReport {
        id: Some(id),
        started_at: started_at.0,
        received: Some(v1::RevisionRef { incarnation, index }),
        received_at: receipt.at.0,
        first_read: run
            .first_read
            .map(|(incarnation, index)| v1::RevisionRef { incarnation, index }),
    }
}
