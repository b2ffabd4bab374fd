//! `audit verify`: checks the audit files and prints one line for each problem.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_manager::audit::{
    ChainHead, Checkpoint, Finding, Verifier, VerifyReport, files as list_manager_files,
    node_checkpoints, open,
};
use keyhole_node_fs::evidence::audit;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time;

use super::{AuditSource, read_failure};

/// Arguments of `keyhole audit verify`.
#[derive(Debug, Args)]
pub(crate) struct AuditVerifyArgs {
    #[command(flatten)]
    source: AuditSource,
    /// Check the files without contacting a manager; cannot detect a truncated log
    #[arg(long)]
    offline: bool,
    /// Accept that --audit-keep has removed old files
    #[arg(long)]
    allow_removed: bool,
    /// Verify a node's audit log against the checkpoints in this data directory of a manager
    #[arg(long, value_name = "DIR")]
    checkpoints: Vec<PathBuf>,
    /// Files to check, oldest first; default: all in the data directory
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
}

impl AuditVerifyArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let node_files = self.node_files()?;
        if !node_files.is_empty() {
            return self.verify_node(&node_files, console);
        }
        if !self.checkpoints.is_empty() {
            return Err(Failure::usage(
                "--checkpoints applies only to a node's audit log; specify the node's data \
                 directory with --data-dir",
            ));
        }

        // Ask the cluster first, then read the files. In the other order, the manager could write a
        // new line after the files were read. If the cluster then named this line, the line would
        // seem to be missing.
        let checkpoints = if self.offline { None } else { Some(fetch_checkpoints(global).await?) };
        let is_whole_log = self.files.is_empty();
        let files = if is_whole_log {
            self.source.files()?.into_iter().map(|(_, path)| path).collect()
        } else {
            self.files
        };
        let now = console.now();
        let mut verifier = Verifier::new(checkpoints, is_whole_log);
        if self.allow_removed {
            verifier.allow_removal();
        }
        read_all(&mut verifier, &files)?;
        let report = verifier.finish();

        let checkpoint_summary = if self.offline {
            "not compared with the cluster's checkpoints (--offline)".to_owned()
        } else if let Some(newest) = &report.newest {
            describe_checkpoint("the cluster", newest, &report, now)
        } else {
            "the cluster has no checkpoint of this log yet".to_owned()
        };
        print_report("manager", &report, &checkpoint_summary, console)
    }

    /// The files to verify if they are those of a node, oldest first. Empty if they are a manager's.
    fn node_files(&self) -> Result<Vec<PathBuf>, Failure> {
        if !self.files.is_empty() {
            let mut files = self.files.clone();
            files.retain(|file| is_node_file(file));
            // The glob `opens.jsonl*` lists the newest file first, and `opens.jsonl.4` last.
            files.sort_by(|one, other| other.file_name().cmp(&one.file_name()));
            return Ok(files);
        }
        let dir = self.source.data_dir.join("audit");
        let node_files = audit::files(&dir).map_err(|error| read_failure(&dir, &error))?;
        let is_managers = node_files.is_empty() || self.source.files().is_ok();
        Ok(if is_managers { Vec::new() } else { node_files })
    }

    fn verify_node(&self, files: &[PathBuf], console: &mut Console) -> Result<(), Failure> {
        let mut manager_files = Vec::new();
        for data_dir in &self.checkpoints {
            let dir = data_dir.join("audit");
            let files = list_manager_files(&dir).map_err(|error| read_failure(&dir, &error))?;
            if files.is_empty() {
                return Err(Failure::new(format!(
                    "there is no manager's audit log in {}; specify a manager's data directory \
                     with --checkpoints",
                    dir.display()
                )));
            }
            manager_files.extend(files.into_iter().map(|(_, path)| path));
        }
        // Read the managers' files first. Otherwise, a line that the node writes meanwhile would seem to
        // be missing.
        let checkpoints = if manager_files.is_empty() {
            None
        } else {
            Some(
                node_checkpoints(files, &manager_files)
                    .map_err(|error| Failure::new(format!("cannot read the audit log: {error}")))?,
            )
        };

        let now = console.now();
        let mut verifier = Verifier::for_node(checkpoints, self.files.is_empty());
        read_all(&mut verifier, files)?;
        let report = verifier.finish();
        let checkpoint_summary = match &report.newest {
            None => "not compared with its managers' checkpoints (--checkpoints)".to_owned(),
            Some(newest) => describe_checkpoint("its managers", newest, &report, now),
        };
        print_report("node", &report, &checkpoint_summary, console)
    }
}

fn is_node_file(file: &Path) -> bool {
    file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("opens.jsonl"))
}

/// `kind` is "manager" or "node".
fn print_report(
    kind: &str,
    report: &VerifyReport,
    checkpoint_summary: &str,
    console: &mut Console,
) -> Result<(), Failure> {
    let notes = report.notes.iter().map(|note| format!("note: {}", format_finding(note)));
    let printed = notes
        .chain(report.problems.iter().map(format_finding))
        .try_for_each(|finding| console.line(&finding));
    let VerifyReport { writer, lines, files, .. } = report;
    let count = report.problems.len();
    // The exit code must report problems even if printing failed, as when `head` closes the pipe.
    if count > 0 {
        return Err(Failure::new(format!(
            "the audit log of {kind} {} failed verification: {count} problem(s) found",
            if writer.is_empty() { "(unknown)" } else { writer }
        )));
    }
    printed?;
    let files = if *files == 1 { "1 file".to_owned() } else { format!("{files} files") };
    console
        .line(&format!("whole: {lines} lines in {files} of {kind} {writer}; {checkpoint_summary}"))
}

/// The checkpoints by manager id. A checkpoint is a past head of an audit log, as recorded by the
/// cluster.
async fn fetch_checkpoints(
    global: &GlobalOptions,
) -> Result<BTreeMap<String, Vec<Checkpoint>>, Failure> {
    let mut manager = ManagerClient::connect(global).await.map_err(|failure| {
        Failure::new(format!("{failure}; use --offline to check the files without a manager"))
    })?;
    let reply = manager.api.audit_heads(v1::AuditHeadsRequest {}).await?.into_inner();
    let mut checkpoints = BTreeMap::new();
    for audit in reply.managers {
        let heads = audit.heads.iter().map(decode_checkpoint).collect::<Result<_, _>>()?;
        checkpoints.insert(audit.id, heads);
    }
    Ok(checkpoints)
}

fn decode_checkpoint(head: &v1::AuditHead) -> Result<Checkpoint, Failure> {
    let hash = head
        .hash
        .as_ref()
        .try_into()
        .map_err(|_| Failure::new("the manager answered with a hash that is not 32 bytes"))?;
    Ok(Checkpoint { head: ChainHead { seq: head.seq, hash }, at: head.at })
}

fn read_all(verifier: &mut Verifier, files: &[PathBuf]) -> Result<(), Failure> {
    for path in files {
        let name = path.file_name().unwrap_or(path.as_os_str()).to_string_lossy();
        open(path)
            .and_then(|file| verifier.verify_file(&name, file))
            .map_err(|error| read_failure(path, &error))?;
    }
    Ok(())
}

fn format_finding(finding: &Finding) -> String {
    format!("{}:{}: {}", finding.file, finding.line, finding.what)
}

fn describe_checkpoint(
    recorder: &str,
    newest: &Checkpoint,
    report: &VerifyReport,
    now: u64,
) -> String {
    let count = report.matching;
    let line = newest.head.seq;
    let when = time::ago(newest.at, now).to_lowercase();
    format!("matches {count} checkpoint(s) from {recorder}, the latest at line {line}, {when}")
}
