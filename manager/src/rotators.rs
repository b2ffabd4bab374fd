//! The rotators' recent reports to this manager. They are not replicated, because a rotator reports
//! every few seconds.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use keyhole_domain::{SecretName, SectionName};
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_at_source_request::Watch;
use parking_lot::Mutex;

/// A rotator that has missed three reports is considered gone.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the last success of a section is remembered after its rotator has gone.
const SECTION_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 60 * 60);

const MAX_PROCESSES: usize = 1024;

/// Two rotators of a section may read different stores, and one must not hide the other's problem.
type ReportsByStore = BTreeMap<String, (Instant, v1::SectionReport)>;

/// The latest reports, each with its arrival time.
#[derive(Debug, Default)]
pub(crate) struct RotatorReports {
    secrets: Mutex<BTreeMap<SecretName, (Instant, Watch)>>,
    /// Readers must check that an entry still refers to the current version.
    unproven: Mutex<BTreeMap<SecretName, v1::UnprovenCredential>>,
    sections: Mutex<BTreeMap<SectionName, ReportsByStore>>,
    /// In the order of their last reports. They do not time out, because a rotator that has lost the
    /// managers may still reach its source.
    processes: Mutex<VecDeque<u64>>,
}

impl RotatorReports {
    pub(crate) fn record(&self, secret: SecretName, watch: Watch) {
        self.secrets.lock().insert(secret, (Instant::now(), watch));
        let mut processes = self.processes.lock();
        processes.retain(|process| *process != watch.process);
        processes.push_front(watch.process);
        processes.truncate(MAX_PROCESSES);
    }

    pub(crate) fn processes(&self) -> Vec<u64> {
        self.processes.lock().iter().copied().collect()
    }

    pub(crate) fn record_unproven(&self, secret: SecretName, unproven: v1::UnprovenCredential) {
        self.unproven.lock().insert(secret, unproven);
    }

    pub(crate) fn record_section(&self, section: SectionName, mut report: v1::SectionReport) {
        let mut sections = self.sections.lock();
        let reports = sections.entry(section).or_default();
        // A restarted rotator has forgotten its last success.
        for (_, before) in reports.values() {
            report.last_success = report.last_success.max(before.last_success);
        }
        reports.retain(|_, (at, _)| at.elapsed() < REPORT_TIMEOUT);
        reports.insert(report.store.clone(), (Instant::now(), report));
    }

    pub(crate) fn sections(&self) -> Vec<v1::SectionReport> {
        let mut sections = self.sections.lock();
        sections
            .retain(|_, reports| reports.values().any(|(at, _)| at.elapsed() < SECTION_TIMEOUT));
        sections
            .values()
            .flat_map(BTreeMap::values)
            .map(|(at, report)| v1::SectionReport {
                is_followed: at.elapsed() < REPORT_TIMEOUT,
                ..report.clone()
            })
            .collect()
    }

    pub(crate) fn recent(&self) -> Vec<v1::WatchedSecret> {
        let mut reports = self.secrets.lock();
        reports.retain(|_, (at, _)| at.elapsed() < REPORT_TIMEOUT);
        let mut unproven = self.unproven.lock();
        unproven.retain(|secret, _| reports.contains_key(secret));
        reports
            .iter()
            .map(|(secret, (_, watch))| v1::WatchedSecret {
                secret: secret.to_string(),
                every_seconds: watch.every_seconds,
                is_unsandboxed: watch.is_unsandboxed,
                is_loopback: watch.is_loopback,
                is_paused: watch.is_paused,
                unproven: unproven.get(secret).copied(),
            })
            .collect()
    }
}
