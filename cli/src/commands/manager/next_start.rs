//! Detects problems that the packaged manager would have at its next start by systemd.

use std::fs;
use std::path::Path;

use keyhole_manager::app::{ManagerConfig, ServiceUnit, UnitReport};
use keyhole_manager::problems::{Problem, ProblemKind};

use super::ManagerRunArgs;
use super::sandbox::is_unsandboxed;
use crate::options::unit_file::{CommandLine, UNIT_FILE, UnitFile};

const UNIT: &str = "keyhole-manager.service";

/// The unit `keyhole-manager`, seen from its own process.
#[derive(Debug)]
pub(super) struct PackagedUnit {
    command_line: CommandLine,
    /// The settings at startup. A drop-in may add to them, so only changes to them are reported.
    at_start: Option<ManagerConfig>,
}

impl PackagedUnit {
    /// `None` if something else has started this process.
    pub(super) fn detect(command_line: CommandLine) -> Option<Self> {
        let cgroups = fs::read_to_string("/proc/self/cgroup").ok()?;
        if !cgroups.lines().any(|line| line.rsplit('/').next() == Some(UNIT)) {
            return None;
        }
        let variables = UnitFile::read().ok().map(|file| file.variables());
        let at_start = variables.and_then(|variables| ManagerRunArgs::unit_config(&variables).ok());
        Some(Self { command_line, at_start })
    }

    fn compare_settings(&self, at_start: &ManagerConfig, file: &UnitFile, report: &mut UnitReport) {
        let mut texts: Vec<String> = file.warnings(self.command_line);
        match ManagerRunArgs::unit_config(&file.variables()) {
            Err(error) => texts.push(format!("would not start again: {error}")),
            Ok(next) => {
                if next.kek() != at_start.kek() {
                    report.key_file = Some(next.kek());
                }
                if at_start.unlock_with.is_some() && next.unlock_with.is_none() {
                    let text = "its auto-unlock program is no longer configured, so it would stay \
                        locked after a restart; on its machine, run";
                    report.problems.push(settings_problem(ProblemKind::ManualStart, text));
                }
            }
        }
        for text in texts {
            report.problems.push(settings_problem(
                ProblemKind::NextStart,
                &format!("{text}; on its machine, run"),
            ));
        }
    }
}

impl ServiceUnit for PackagedUnit {
    fn inspect(&self) -> UnitReport {
        let mut report = UnitReport::default();
        // An operator may have made the file readable only by root.
        if let (Some(at_start), Ok(file)) = (&self.at_start, UnitFile::read()) {
            self.compare_settings(at_start, &file, &mut report);
        }
        if is_unsandboxed() {
            let text = "the manager runs without its own user and sandbox; for the reason, run on \
                its machine";
            let command = "journalctl -u keyhole-manager -g sandbox";
            report.problems.push(Problem::new(ProblemKind::NoSandbox, "", text, command));
        }
        if !is_enabled() {
            let text = "its unit is not enabled, so it will not start after a reboot; on its \
                machine, run";
            let command = "systemctl enable keyhole-manager";
            report.problems.push(Problem::new(ProblemKind::ManualStart, "", text, command));
        }
        report
    }
}

fn settings_problem(kind: ProblemKind, text: &str) -> Problem {
    Problem::new(kind, "", text, format!("editor {UNIT_FILE}"))
}

/// Whether a directory such as `multi-user.target.wants` has a link to the unit.
fn is_enabled() -> bool {
    let Ok(entries) = fs::read_dir(Path::new("/etc/systemd/system")) else { return true };
    entries.flatten().any(|entry| entry.path().join(UNIT).is_symlink())
}
