//! Checks that this manager could restart, while its data can still be rescued from memory.
//!
//! Invariant: the check changes neither the replicated state nor a key file.

mod lost_address;

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use keyhole_state::problems::{Problem, ProblemKind};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::authz::{Authorized, OwnWork};
use crate::key_file::KeyFile;
use crate::keys::KeyError;
use crate::manager::Manager;
use crate::store::{Store, StoreError};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the whole database is read.
const READ_INTERVAL: Duration = Duration::from_secs(3600);
/// A finding counts only if it lasts this long, because a change of keys or of the generation has
/// several steps.
const CONFIRM_DELAY: Duration = Duration::from_secs(1);

/// The service manager's unit that will start this manager the next time.
pub trait ServiceUnit: fmt::Debug + Send + Sync {
    /// Reads the unit's current settings. This may block.
    fn inspect(&self) -> UnitReport;
}

/// How the next start will differ from this one.
#[derive(Debug, Default)]
pub struct UnitReport {
    /// The newly configured key file, if the settings have changed.
    pub key_file: Option<PathBuf>,
    /// What else `keyhole status` should show.
    pub problems: Vec<Problem>,
}

/// Finds what would keep this manager from starting.
pub(crate) struct StartCheck {
    key_file: PathBuf,
    unit: Option<Arc<dyn ServiceUnit>>,
    /// When the database was last verified, and its snapshot's modification time then.
    last_read: Option<(Instant, Option<SystemTime>)>,
}

impl StartCheck {
    /// Counts the database as verified, because the start has just read all of it.
    pub(crate) fn new(
        store: &Store,
        key_file: PathBuf,
        unit: Option<Arc<dyn ServiceUnit>>,
    ) -> Self {
        let last_read = store.check_files_exist().ok().map(|modified| (Instant::now(), modified));
        Self { key_file, unit, last_read }
    }

    fn problems(&mut self, store: &Store) -> Vec<Problem> {
        let unit = self.unit.as_ref().map(|unit| unit.inspect()).unwrap_or_default();
        let mut problems = Vec::new();
        if let Err(error) = self.check_database(store) {
            let text = format!(
                "would not start again: {error}; create a backup while it is still running"
            );
            problems.push(blocker(text, "keyhole cluster backup --help"));
        }
        problems.extend(check_key_file(store, &self.key_file, unit.key_file.as_deref()));
        problems.extend(unit.problems);
        problems
    }

    fn check_database(&mut self, store: &Store) -> Result<(), StoreError> {
        let modified = store.check_files_exist()?;
        if self.last_read.is_some_and(|(at, then)| at.elapsed() < READ_INTERVAL && then == modified)
        {
            return Ok(());
        }
        store.check_content()?;
        self.last_read = Some((Instant::now(), modified));
        Ok(())
    }
}

/// Returns a problem if the key file would not open the store at the next start.
/// `next` is the key file of the next start, if it differs from `current`.
fn check_key_file(store: &Store, current: &Path, next: Option<&Path>) -> Option<Problem> {
    let sealed = store.as_sealed();
    if sealed.is_locked() {
        return None;
    }
    let file = next.unwrap_or(current);
    let name = file.display();
    let opens = KeyFile::new(file.to_owned()).opens(&sealed);
    if matches!(opens, Ok(true)) {
        return None;
    }

    if next.is_some() {
        let text = format!(
            "would not start again: it is now configured with the key file {name}, but its key is \
             in {}; on its machine, run",
            current.display()
        );
        return Some(blocker(text, "editor /etc/default/keyhole"));
    }
    let reason = match opens {
        Ok(_) => format!("the key in {name} does not decrypt its database"),
        Err(error) if is_permission_error(&error) => {
            let user = rustix::process::geteuid().as_raw();
            let text = format!("may not start again: {error}; on its machine, run");
            return Some(blocker(text, &format!("chown {user} '{name}' && chmod 600 '{name}'")));
        }
        Err(error) => error.to_string(),
    };
    let text = format!(
        "would not start again: {reason}; restore the correct key file, or rotate the database key \
         while the manager is still running"
    );
    Some(blocker(text, "keyhole cluster rotate-store-keys --wait"))
}

fn is_permission_error(error: &KeyError) -> bool {
    match error {
        KeyError::Io { source, .. } => source.kind() == ErrorKind::PermissionDenied,
        error => matches!(error, KeyError::Exposed { .. }),
    }
}

fn blocker(text: String, command: &str) -> Problem {
    Problem::new(ProblemKind::NextStart, "", text, command)
}

pub(crate) async fn watch_next_start(
    manager: Arc<Manager>,
    by: Authorized<OwnWork>,
    mut check: StartCheck,
) {
    let mut previous = Vec::new();
    loop {
        let replica = manager.own_replica(&by).clone();
        let checked = spawn_blocking(move || (check.problems(replica.store()), check)).await;
        let Ok((mut found, returned)) = checked else { return };
        check = returned;
        found.extend(lost_address::check(manager.own_replica(&by).store(), &manager.own.address));
        let confirmed: Vec<Problem> = found
            .iter()
            .filter(|problem| problem.exit_code() == 0 || previous.contains(*problem))
            .cloned()
            .collect();
        let delay = if confirmed == found { CHECK_INTERVAL } else { CONFIRM_DELAY };
        let before = std::mem::replace(&mut *manager.own_problems.lock(), confirmed.clone());
        for new in confirmed.iter().filter(|new| new.exit_code() > 0 && !before.contains(new)) {
            tracing::error!("this manager {}: {}", new.text, new.command);
        }
        previous = found;
        sleep(delay).await;
    }
}
