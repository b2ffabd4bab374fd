//! Saves logins as contexts.
//!
//! Invariant: once a job has tried to log in, its commands use that login or fail. An empty directory
//! of the job stands for a failed login, and hides any other context of that name.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use keyhole_terminal::failure::Failure;

use super::{
    CREDENTIALS_FILE, Context, ContextStore, MANAGERS_FILE, create_and_lock, validate_name,
    write_current,
};
use crate::bundle::CredentialBundle;
use crate::job;

impl ContextStore {
    pub fn is_in_job(&self) -> bool {
        self.job_dir.is_some()
    }

    /// The job's directory, if the job has tried to log in.
    pub(super) fn job(&self) -> Result<Option<&Path>, Failure> {
        match &self.job_dir {
            Some(dir) if exists_for_job(dir)? => Ok(Some(dir)),
            _ => Ok(None),
        }
    }

    /// Refuses other credentials than the job's, if only the runner's settings have selected them.
    pub(super) fn check_inherited(&self, selected: Option<&Context>) -> Result<(), Failure> {
        let Some(job) = self.job()? else { return Ok(()) };
        let own = self.current()?;
        let is_own_login = selected.is_some_and(|context| {
            context.bundle.subject.is_some() && (self.is_shared || context.dir.starts_with(job))
        });
        if is_own_login || self.selected_name()? == own {
            return Ok(());
        }
        Err(Failure::new(format!(
            "this job has run 'keyhole login' for context {own}, but KEYHOLE_CONTEXT, KEYHOLE_HOST or \
             the options file selects other credentials; unset that, or choose with --context or --host"
        )))
    }

    /// Selects the context for the rest of the job, whatever becomes of the login.
    pub fn begin_login(&self, name: &str) -> Result<(), Failure> {
        let Some(job) = &self.job_dir else { return validate_name(name) };
        create_and_lock(job)?;
        self.job()?;
        validate_name(name)?;
        create_and_lock(&job.join(name))?;
        job::remove_finished(&self.dir);
        write_current(job, name)
    }

    /// Drops the job's earlier login under this name, which may be for another cluster.
    pub fn fail_login(&self, name: &str) {
        if let Some(job) = &self.job_dir {
            let _had_none = fs::remove_file(job.join(name).join(CREDENTIALS_FILE));
        }
    }

    pub(super) fn forget_failed_login(&self, name: &str) {
        if let Some(job) = &self.job_dir {
            let _had_none = fs::remove_dir(job.join(name));
        }
    }

    /// The context of this name, even if a failed login hides it.
    pub fn previous_login(&self, name: &str) -> Option<Context> {
        validate_name(name).ok()?;
        self.read(name).or_else(|_| self.read_in(self.dir.join(name), name)).ok()
    }

    /// Fails if a login would replace a key file, or a login that others have for another cluster.
    pub fn check_login(&self, name: &str, cluster: Option<&str>) -> Result<(), Failure> {
        let file = self.dir.join(name).join(CREDENTIALS_FILE);
        if self.private_dir().is_some() || !file.exists() {
            return Ok(());
        }
        let previous = CredentialBundle::read(&file)?;
        let reason = match cluster {
            _ if previous.subject.is_none() => "has a key file",
            Some(cluster) if cluster != previous.cluster => "belongs to another cluster",
            _ => return Ok(()),
        };
        Err(Failure::new(format!(
            "context {name} {reason}; choose another name for this login with --context"
        )))
    }

    pub fn save_login(&self, name: &str, bundle: &CredentialBundle) -> Result<(), Failure> {
        let dir = self.private_dir().unwrap_or(&self.dir).join(name);
        let _lock = create_and_lock(&dir)?;
        self.check_login(name, Some(&bundle.cluster))?;
        bundle.replace(&dir.join(CREDENTIALS_FILE))?;
        let _had_none = fs::remove_file(dir.join(MANAGERS_FILE));
        self.forget_failed_login(name);
        if self.is_in_job() {
            // A login in the runner's temporary directory works without a writable home.
            let _only_a_marker = create_and_lock(&job::jobs_dir(&self.dir));
        }
        Ok(())
    }

    pub(super) fn private_dir(&self) -> Option<&Path> {
        if self.is_shared { None } else { self.job_dir.as_deref() }
    }
}

/// Whether a job's directory exists. In /tmp, another user could lead the job to a cluster of theirs.
pub(super) fn exists_for_job(dir: &Path) -> Result<bool, Failure> {
    let owner = |dir: &Path| Some(fs::symlink_metadata(dir).ok()?.uid());
    let Some(uid) = owner(dir) else { return Ok(false) };
    if uid != rustix::process::geteuid().as_raw() && Some(uid) != dir.parent().and_then(owner) {
        return Err(Failure::new(format!(
            "{} belongs to another user; run all of this job's commands as one user",
            dir.display()
        )));
    }
    Ok(true)
}
