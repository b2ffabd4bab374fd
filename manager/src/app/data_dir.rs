//! Helpers for the data directory and the audit log, shared by a normal start, a restore and
//! `--force-new-cluster`.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use keyhole_state::Actor;

use super::{ManagerConfig, StartError};
use crate::audit::AuditLog;
use crate::raft::{LogEvent, LogObserver};
use crate::store::Store;

/// Fails if the data directory is not empty. Only the key file, `lost+found` and the remains of an
/// interrupted initialisation are allowed in it.
pub(super) fn ensure_empty(dir: &Path, kek: &Path) -> Result<(), StartError> {
    const ALLOWED: [&str; 3] = ["audit", "kek.new", "lost+found"];
    let has_store = Store::exists(dir);
    let read_error = |e| dir_error("read", dir, e);
    for entry in fs::read_dir(dir).map_err(read_error)? {
        let entry = entry.map_err(read_error)?;
        let name = entry.file_name();
        let is_allowed = ALLOWED.iter().any(|known| name == *known)
            || entry.path() == kek
            || !has_store && name.to_str().is_some_and(Store::is_leftover);
        let inside = if name == "audit" {
            first_nonempty_file(&entry.path()).map_err(read_error)?
        } else {
            None
        };
        let found = match inside {
            Some(file) => Path::new(&name).join(file),
            None if is_allowed => continue,
            None => Path::new(&name).to_owned(),
        };
        return Err(StartError::NotEmpty {
            dir: dir.display().to_string(),
            found: found.display().to_string(),
        });
    }
    let mode = fs::metadata(dir).map_err(read_error)?.mode() & 0o777;
    if mode & 0o077 != 0 {
        tracing::warn!(
            folder = %dir.display(),
            "the data directory is accessible to other users (mode {mode:04o}); run chmod 700 on \
             it"
        );
    }
    Ok(())
}

/// The first file of the audit log that is not empty, if there is one. Such a file is from another
/// cluster. The changes of a new cluster could be mistaken for changes that already have a line
/// there. A failed start leaves only an empty file.
fn first_nonempty_file(audit: &Path) -> io::Result<Option<OsString>> {
    for file in fs::read_dir(audit)? {
        let file = file?;
        // Present if the audit log has its own filesystem.
        if file.file_name() == "lost+found" {
            continue;
        }
        let found = file.metadata()?;
        if !found.is_file() || found.len() > 0 {
            return Ok(Some(file.file_name()));
        }
    }
    Ok(None)
}

pub(super) fn dir_error(doing: &'static str, dir: &Path, source: io::Error) -> StartError {
    StartError::Dir { doing, dir: dir.display().to_string(), source }
}

pub(super) fn open_audit_log(config: &ManagerConfig) -> Result<Arc<AuditLog>, StartError> {
    let dir = config.data_dir.join("audit");
    AuditLog::open(&dir, &config.audit)
        .map(Arc::new)
        .map_err(|e| dir_error("open the audit log in", &dir, e))
}

/// A Raft observer that writes each applied change to the audit log.
pub(super) fn audit_observer(audit: Arc<AuditLog>) -> LogObserver {
    Arc::new(move |observed| match observed {
        LogEvent::Opened(index) => audit.resume_after(index),
        LogEvent::Applied(records) => audit.record_applied(records),
        LogEvent::Skipped { from, to } => audit.record_skipped(from, to),
    })
}

pub(super) fn own_hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

pub(super) fn random<const N: usize>() -> Result<[u8; N], StartError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|e| StartError::system("generate random bytes", e))?;
    Ok(bytes)
}

/// The user that runs this process, for the audit log.
pub(super) fn process_actor() -> Actor {
    use rustix::process::{getegid, geteuid, getpid};
    let pid = getpid().as_raw_nonzero().get();
    Actor::Local {
        uid: geteuid().as_raw(),
        gid: getegid().as_raw(),
        pid: pid.unsigned_abs(),
        login_uid: None,
    }
}
