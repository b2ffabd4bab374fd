//! `audit verify`: checks the audit files and prints one line for each problem.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use keyhole_manager::audit::{
    ChainHead, Checkpoint, Finding, Verifier, VerifyReport, files as managers_files,
    node_checkpoints, open,
};
use keyhole_node_fs::serve::audit;
use keyhole_proto::v1;

use super::{AuditSource, unreadable};
use crate::client::manager::ManagerClient;
use crate::options::global::GlobalOptions;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::text::time;

/// Arguments of `keyhole audit verify`.
#[derive(Debug, Args)]
pub(crate) struct AuditVerifyArgs {
    #[command(flatten)]
    place: AuditSource,
    /// Check the files without asking a manager; misses lines cut off at the end
    #[arg(long)]
    offline: bool,
    /// Accept that --audit-keep has removed old files
    #[arg(long)]
    allow_removed: bool,
    /// Data folder of a manager that knows the node's last lines
    #[arg(long, value_name = "DIR")]
    checkpoints: Vec<PathBuf>,
    /// Files to check, oldest first; default: all in the data folder
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
}

impl AuditVerifyArgs {
    pub(super) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let of_node = self.files_of_node()?;
        if !of_node.is_empty() {
            return self.verify_node(&of_node, console);
        }
        if !self.checkpoints.is_empty() {
            return Err(Failure::usage(
                "--checkpoints is only for the audit of a node; name the node's data folder with --data-dir",
            ));
        }
        // Ask the cluster first, then read the files. In the other order, the manager could write a
        // new line after the files were read. If the cluster then named this line, the line would
        // seem to be missing.
        let noted = if self.offline { None } else { Some(noted(global).await?) };
        let all = self.files.is_empty();
        let files = if all {
            self.place.files()?.into_iter().map(|(_, path)| path).collect()
        } else {
            self.files
        };
        let now = console.now();
        let mut verifier = Verifier::new(noted, all);
        if self.allow_removed {
            verifier.allow_removal();
        }
        read_all(&mut verifier, &files)?;
        let heads = |report: &VerifyReport| match &report.newest {
            _ if self.offline => "not compared with what the cluster noted (--offline)".to_owned(),
            None => "the cluster has noted none of them yet".to_owned(),
            Some(newest) => noted_by("the cluster", newest, report, now),
        };
        print("manager", &verifier.finish(), heads, console)
    }

    /// The files to verify if they are those of a node, oldest first. Empty if they are a manager's.
    fn files_of_node(&self) -> Result<Vec<PathBuf>, Failure> {
        if !self.files.is_empty() {
            let mut files = self.files.clone();
            files.retain(|file| is_of_node(file));
            // `opens.jsonl*` names the newest file first, and `opens.jsonl.4` last.
            files.sort_by(|one, other| other.file_name().cmp(&one.file_name()));
            return Ok(files);
        }
        let folder = self.place.data_dir.join("audit");
        let of_node = audit::files(&folder).map_err(|error| unreadable(&folder, &error))?;
        let is_managers = of_node.is_empty() || self.place.files().is_ok();
        Ok(if is_managers { Vec::new() } else { of_node })
    }

    fn verify_node(&self, files: &[PathBuf], console: &mut Console) -> Result<(), Failure> {
        let mut of_managers = Vec::new();
        for data_dir in &self.checkpoints {
            let folder = data_dir.join("audit");
            let files = managers_files(&folder).map_err(|error| unreadable(&folder, &error))?;
            if files.is_empty() {
                return Err(Failure::new(format!(
                    "there are no audit files of a manager in {}; name a manager's data folder with --checkpoints",
                    folder.display()
                )));
            }
            of_managers.extend(files.into_iter().map(|(_, path)| path));
        }
        // Read the managers' files first. Otherwise, a line that the node writes meanwhile would seem to
        // be missing.
        let noted = if of_managers.is_empty() {
            None
        } else {
            Some(
                node_checkpoints(files, &of_managers)
                    .map_err(|error| Failure::new(format!("cannot read the audit: {error}")))?,
            )
        };
        let now = console.now();
        let mut verifier = Verifier::of_node(noted, self.files.is_empty());
        read_all(&mut verifier, files)?;
        let heads = |report: &VerifyReport| match &report.newest {
            None => "not compared with what its managers noted (--checkpoints)".to_owned(),
            Some(newest) => noted_by("its managers", newest, report, now),
        };
        print("node", &verifier.finish(), heads, console)
    }
}

fn is_of_node(file: &Path) -> bool {
    file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("opens.jsonl"))
}

/// Prints what was found. `kind` is "manager" or "node", and `heads` says how the lines compare with their
/// checkpoints.
fn print(
    kind: &str,
    report: &VerifyReport,
    heads: impl FnOnce(&VerifyReport) -> String,
    console: &mut Console,
) -> Result<(), Failure> {
    let notes = report.notes.iter().map(|note| format!("note: {}", text(note)));
    let said = notes
        .chain(report.problems.iter().map(text))
        .try_for_each(|finding| console.line(&finding));
    let VerifyReport { writer, lines, files, .. } = report;
    match report.problems.len() {
        // If there are problems, ignore an error while printing them. Such an error comes, for
        // example, if `head` has closed the pipe. The exit code must still report the problems.
        0 => said.and_then(|()| {
            let files = if *files == 1 { "1 file".to_owned() } else { format!("{files} files") };
            let heads = heads(report);
            console.line(&format!("whole: {lines} lines in {files} of {kind} {writer}; {heads}"))
        }),
        count => Err(Failure::new(format!(
            "the audit of {kind} {} is not whole: {count} problem(s) found",
            if writer.is_empty() { "(unknown)" } else { writer }
        ))),
    }
}

/// The checkpoints of each manager's audit, by the manager's id. A checkpoint is the last line that
/// an audit had at some time, as the cluster has recorded it.
async fn noted(global: &GlobalOptions) -> Result<BTreeMap<String, Vec<Checkpoint>>, Failure> {
    let mut manager = ManagerClient::connect(global).await.map_err(|failure| {
        Failure::new(format!("{failure}; --offline looks at the files alone"))
    })?;
    let reply = manager.api.audit_heads(v1::AuditHeadsRequest {}).await?.into_inner();
    let heads = |audit: v1::ManagerAudit| {
        let heads = audit.heads.iter().map(head).collect::<Result<_, _>>()?;
        Ok((audit.id, heads))
    };
    reply.managers.into_iter().map(heads).collect()
}

fn head(head: &v1::AuditHead) -> Result<Checkpoint, Failure> {
    let hash = head.hash.as_ref().try_into();
    let hash =
        hash.map_err(|_| Failure::new("the manager answered with a hash that is not 32 bytes"))?;
    Ok(Checkpoint { head: ChainHead { seq: head.seq, hash }, at: head.at })
}

fn read_all(verifier: &mut Verifier, files: &[PathBuf]) -> Result<(), Failure> {
    for path in files {
        let name = path.file_name().unwrap_or(path.as_os_str()).to_string_lossy();
        open(path)
            .and_then(|file| verifier.file(&name, file))
            .map_err(|error| unreadable(path, &error))?;
    }
    Ok(())
}

fn text(finding: &Finding) -> String {
    format!("{}:{}: {}", finding.file, finding.line, finding.what)
}

fn noted_by(who: &str, newest: &Checkpoint, report: &VerifyReport, now: u64) -> String {
    let count = report.matching;
    let line = newest.head.seq;
    let when = time::ago(newest.at, now).to_lowercase();
    format!("{who} noted {count} of them, last line {line}, {when}")
}
