//! Classifies an exit with its platform's help: was it deliberate, and is the workload still down?

use std::collections::BTreeSet;

use keyhole_domain::{Timestamp, Verdict};
use keyhole_proto::v1::{self, Platform};
use prost::Message;

use super::platforms::{Platforms, WorkloadState};
use super::replicas::Replica;
use super::run_report;
use crate::evidence::exits::Exit;
use crate::evidence::workload::Workload;
use crate::kernel::process_handle::{TICK_NANOS, started_at};
use crate::kernel::processes::ProcessStat;
use crate::kernel::systemd::{self, UnitState};

/// The position of the exit code in a wait(2) status.
const EXIT_CODE_SHIFT: u32 = 8;
/// systemd logs a stop after it has sent the signal, so the exit may come first.
const STOP_LOG_DELAY_NANOS: u64 = 1_000_000_000;

/// Reports the exits of one service, and caches final results in each [`Exit`].
pub(super) fn report(
    exits: &mut [Exit],
    replicas: &[Replica],
    platforms: &mut Platforms,
) -> Vec<v1::ExitReport> {
    let running: Vec<&Replica> = replicas
        .iter()
        .filter(|replica| !exits.iter().any(|exit| exit.run.process == replica.run.process))
        .collect();
    let mut later: BTreeSet<Workload> =
        running.iter().map(|replica| replica.run.workload.clone()).collect();
    let mut reports = Vec::new();
    for exit in exits.iter_mut().rev() {
        exit.is_replaced |= !later.insert(exit.run.workload.clone());
        let mut report = final_report(exit).unwrap_or_else(|| classify(exit, &running, platforms));
        // Only a deliberate stop matters of a run that has not read anything.
        if !report.is_stopped && !exit.has_recent_receipt() {
            continue;
        }
        if !exit.is_replaced {
            add_current_state(&mut report, exit, &platforms.query(&exit.run.workload));
        }
        let values = exit.versions.values().into_iter();
        report.versions =
            values.map(|value| (value.secret.to_string(), value.version.get())).collect();
        reports.push(report);
    }
    reports
}

/// `None` until the platform has noticed the exit.
pub(super) fn final_report(exit: &Exit) -> Option<v1::ExitReport> {
    v1::ExitReport::decode(exit.report.as_deref()?).ok()
}

/// Adds what has become of a workload since its last exit.
fn add_current_state(report: &mut v1::ExitReport, exit: &mut Exit, state: &WorkloadState) {
    report.can_start =
        !report.is_stopped && state.down_reason().is_some() && !state.needs_no_start();
    match state {
        WorkloadState::Removed => {
            report.is_removed = true;
            exit.is_replaced = true;
            exit.report = Some(report.encode_to_vec());
        }
        WorkloadState::Unit(unit) => report.is_active = unit.remains_active(),
        _ => {}
    }
}

/// Whether the platform's log shows that somebody has asked for this exit.
fn logged_stop(exit: &Exit, report: &v1::ExitReport, platforms: &mut Platforms) -> Verdict {
    let has_succeeded = report.status == Some(0);
    match &exit.run.workload {
        Workload::Docker(id) if !has_succeeded => platforms.was_container_stopped(id, exit),
        // The journal is slow, so it is not asked about each run of a job or a crash loop.
        Workload::Unit(_) if exit.is_replaced && (has_succeeded || report.is_restarted) => {
            Verdict::Unknown
        }
        Workload::Unit(name)
            if platforms.unit(name).is_some_and(|unit| !(has_succeeded && unit.is_job())) =>
        {
            // The restart that began this run is logged just before it.
            let since = Timestamp(exit.started_at.0 + 2 * TICK_NANOS);
            match systemd::has_logged_stop(name, since, Timestamp(exit.at.0 + STOP_LOG_DELAY_NANOS))
            {
                Ok(true) => Verdict::Yes,
                Ok(false) => Verdict::No,
                Err(_) => Verdict::Unknown,
            }
        }
        // The managers ignore the exits of a pod that somebody has deleted.
        Workload::Pod(_) => Verdict::No,
        _ => Verdict::Unknown,
    }
}

fn classify(exit: &mut Exit, running: &[&Replica], platforms: &mut Platforms) -> v1::ExitReport {
    let run = &exit.run;
    let state = platforms.query(&run.workload);
    let mut status = state.status(run);
    // A server may also exit with 0 when it is stopped.
    let may_have_completed = exit.status == Some(0) && status.platform != Platform::Unit;
    let mut report = v1::ExitReport {
        at: exit.at.0,
        status: exit.status,
        // After a reboot, no platform remembers which programs the shutdown has stopped.
        is_stopped: run.is_ordered || (!may_have_completed && is_before_boot(exit.at)),
        ..Default::default()
    };
    // The platform may not have noticed the exit yet.
    let mut is_final = true;
    match &state {
        WorkloadState::Unit(unit) => {
            let pid = u64::from(run.process.pid);
            is_final = unit.number("MainPID") != pid && unit.text("ActiveState") != "deactivating";
            add_unit_details(&mut report, unit, exit, running);
        }
        WorkloadState::Container(container) => {
            is_final = container.state.pid != run.process.pid;
            report.is_restarted = container.restart_count > 0;
            if container.is_down() && !exit.is_replaced {
                report.is_out_of_memory = container.state.oom_killed;
                report.status =
                    report.status.or(Some(container.state.exit_code << EXIT_CODE_SHIFT));
            }
        }
        // Without its name, no successor could be recognised.
        WorkloadState::Unresponsive(_) => {
            is_final = false;
            status.platform = Platform::Job;
        }
        // As after `docker run --rm`.
        WorkloadState::Removed if status.platform == Platform::Container => {
            status.platform = Platform::Job;
        }
        WorkloadState::Removed | WorkloadState::NoPlatform => {}
    }
    if !report.is_stopped && !report.is_out_of_memory {
        let verdict = logged_stop(exit, &report, platforms);
        report.is_stopped = verdict == Verdict::Yes;
        report.is_unasked = verdict == Verdict::No;
    }
    report.is_restarted |= !is_final && !report.is_stopped && state.always_restarts();
    report.run = Some(run_report(run, &status, exit.started_at, exit.receipt));
    if is_final {
        exit.report = Some(report.encode_to_vec());
    }
    report
}

fn is_before_boot(at: Timestamp) -> bool {
    ProcessStat::read(1).is_ok_and(|init| at < started_at(init.id(1)))
}

fn add_unit_details(
    report: &mut v1::ExitReport,
    unit: &UnitState,
    exit: &Exit,
    running: &[&Replica],
) {
    let run = &exit.run;
    report.is_restarted = unit.number("NRestarts") > 0 || unit.text("SubState") == "auto-restart";
    if unit.number("ExecMainPID") == u64::from(run.process.pid) {
        report.is_out_of_memory = unit.text("Result") == "oom-kill";

        let shift = if unit.number("ExecMainCode") == libc::CLD_EXITED as u64 {
            EXIT_CODE_SHIFT
        } else {
            0
        };
        report.status =
            report.status.or(i32::try_from(unit.number("ExecMainStatus") << shift).ok());
    } else if !report.is_restarted
        && running
            .iter()
            .any(|replica| (replica.run.task, &replica.run.workload) == (run.task, &run.workload))
    {
        // It was a helper, such as an `ExecStartPre=`, and the unit is still running.
        report.is_stopped = true;
    }
    // `NRestarts` may be from earlier crashes, and would make idle exits look like a crash loop.
    if unit.is_socket_activated() && report.status == Some(0) && unit.text("Result") == "success" {
        report.is_restarted = false;
    }
    report.is_stopped |= unit.was_stopped() && !exit.is_replaced && !report.is_out_of_memory;
}
