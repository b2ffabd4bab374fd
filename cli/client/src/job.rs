//! Recognises the job of a pipeline, so that its login stays its own (docs/decisions.md#logins).

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};

/// For each platform, the variables that a job has, and those that tell it apart further.
const PLATFORMS: [(&[&str], &[&str]); 4] = [
    (&["GITHUB_ACTIONS", JOB_TEMP], &["GITHUB_RUN_ID", "GITHUB_RUN_ATTEMPT", "GITHUB_JOB"]),
    (&["GITLAB_CI", "CI_JOB_ID"], &["CI_SERVER_URL"]),
    (&["BUILDKITE_JOB_ID"], &[]),
    (&["CIRCLE_WORKFLOW_JOB_ID"], &["CIRCLE_NODE_INDEX"]),
];
/// The jobs of one matrix on GitHub share their ids. But each runner has this directory, and empties
/// it for each job.
const JOB_TEMP: &str = "RUNNER_TEMP";
const JOBS_DIR: &str = ".jobs";
const CHOICES_DIR: &str = ".choices";
/// A job's directory must outlast its login, or later commands would use other credentials.
const MAX_JOB_TIME: Duration = Duration::from_hours(32 * 24);

/// The directory for this job's logins, which may not exist yet. `None` outside a known job.
/// `is_shared` says that the user has chosen `contexts`.
pub(crate) fn dir(contexts: &Path, is_shared: bool) -> Option<PathBuf> {
    let variable = |name: &str| env::var_os(name).unwrap_or_default();
    let (required, optional) = PLATFORMS
        .into_iter()
        .find(|(required, _)| required.iter().all(|name| !variable(name).is_empty()))?;
    let mut digest = Sha256::new();
    for name in required.iter().chain(optional) {
        digest.update(variable(name).as_encoded_bytes());
        digest.update([0]);
    }
    let id = String::from_iter(digest.finalize()[..16].iter().map(|byte| format!("{byte:02x}")));
    if required.contains(&JOB_TEMP) && !is_shared {
        return Some(Path::new(&variable(JOB_TEMP)).join(format!("keyhole-{id}")));
    }
    Some(jobs_dir(contexts).join(id))
}

/// Exists once a job has logged in, also if the login itself is saved elsewhere.
pub(crate) fn jobs_dir(contexts: &Path) -> PathBuf {
    contexts.join(JOBS_DIR)
}

/// The directory with the name of the context that a job has chosen without a login. It is outside
/// [`jobs_dir`], because a choice says nothing about other jobs.
pub(crate) fn choice_dir(contexts: &Path, job_dir: &Path) -> PathBuf {
    match job_dir.strip_prefix(jobs_dir(contexts)) {
        Ok(id) => contexts.join(CHOICES_DIR).join(id),
        Err(_) => job_dir.with_extension("choice"),
    }
}

pub(crate) fn remove_finished(contexts: &Path) {
    let lists = [JOBS_DIR, CHOICES_DIR].map(|name| fs::read_dir(contexts.join(name)));
    for job in lists.into_iter().flatten().flatten().flatten() {
        let changed = job.metadata().and_then(|dir| dir.modified());
        if changed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > MAX_JOB_TIME)) {
            let _left_for_the_next_login = fs::remove_dir_all(job.path());
        }
    }
}
