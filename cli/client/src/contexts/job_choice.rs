//! Keeps a job without a login from using the context that the runner has for another cluster.
//!
//! Invariant: where a job could mean several clusters, it uses only a context that it has chosen or
//! created. A choice that a job makes there does not affect other jobs.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use keyhole_domain::manager_file;
use keyhole_terminal::failure::Failure;

use super::logins::exists_for_job;
use super::{CURRENT_FILE, ContextStore, DEFAULT, write_current};
use crate::job;
use crate::options::host::has_manager;

impl ContextStore {
    /// `None` outside a job, and if the job has chosen a directory of contexts.
    fn choice_dir(&self) -> Option<PathBuf> {
        Some(job::choice_dir(&self.dir, self.private_dir()?))
    }

    /// The context that this job has chosen or created.
    pub(super) fn job_choice(&self) -> Result<Option<String>, Failure> {
        let Some(dir) = self.choice_dir() else { return Ok(None) };
        if !exists_for_job(&dir)? {
            return Ok(None);
        }
        let file = dir.join(CURRENT_FILE);
        let name = fs::read_to_string(&file)
            .map_err(|error| Failure::new(format!("cannot read {}: {error}", file.display())))?;
        Ok(Some(name.trim().to_owned()))
    }

    /// Records the choice of a job. Returns whether it applies only to that job.
    pub(super) fn choose_for_job(&self, name: &str) -> Result<bool, Failure> {
        let Some(dir) = self.choice_dir() else { return Ok(false) };
        exists_for_job(&dir)?;
        job::remove_finished(&self.dir);
        write_current(&dir, name)?;
        self.is_ambiguous()
    }

    /// Whether this is a job that has to choose a context, and has not done so.
    pub fn job_must_choose(&self) -> Result<bool, Failure> {
        Ok(self.choice_dir().is_some()
            && self.job()?.is_none()
            && self.job_choice()?.is_none()
            && self.is_ambiguous()?)
    }

    /// Refuses the runner's own context `name` for a job that has to choose.
    pub(super) fn check_job_choice(&self, name: &str) -> Result<(), Failure> {
        if self.requested.is_some()
            || (name == DEFAULT && !has_manager())
            || !self.job_must_choose()?
        {
            return Ok(());
        }
        Err(Failure::new(format!(
            "this job has not chosen a cluster, and this machine's context {name} may belong to another \
             one; run 'keyhole login' in this job, or choose with --context {name} or KEYHOLE_CONTEXT={name}"
        )))
    }

    /// Whether a job has ever logged in as this user, or the user's commands could reach several clusters.
    fn is_ambiguous(&self) -> Result<bool, Failure> {
        if job::jobs_dir(&self.dir).exists() {
            return Ok(true);
        }
        let contexts = self.names()?.into_iter().filter_map(|name| self.read(&name).ok());
        let mut clusters =
            BTreeSet::from_iter(contexts.map(|context| context.bundle.cluster.clone()));
        if has_manager() && !self.dir.join(CURRENT_FILE).exists() {
            // Only the machine's node says which cluster that is. Without one, it counts as a further cluster.
            let member = fs::read_to_string(manager_file::member_path(&self.node_socket))
                .unwrap_or_default();
            if !clusters.iter().any(|cluster| manager_file::entry(&member, cluster).is_some()) {
                clusters.insert(DEFAULT.to_owned());
            }
        }
        Ok(clusters.len() > 1)
    }
}
