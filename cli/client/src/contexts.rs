//! Keeps the contexts in `~/.keyhole/contexts`. Each context has its own directory there. One more
//! file has the name of the current context. Once a pipeline's job has tried to log in, it has a
//! directory of the same form, which takes precedence.
//!
//! Invariant: a context's name is a plain file name, and the context `default` has no directory. New
//! addresses of managers are written to a separate file, so they do not change the file with the
//! private key.

mod job_choice;
mod local_node;
mod logins;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time;
use keyhole_wire::tls::{ConnectError, Exporter, LiveTls};
use tonic::transport::Channel;

use crate::atomic_file;
use crate::bundle::{CredentialBundle, NewCredentialsFile};
use crate::connection::{self, UnusableManager};
use crate::job;
use crate::options::global::GlobalOptions;
use crate::options::host::{ManagerAddress, has_manager};

/// The context that always exists. It uses the manager's socket on this machine.
pub const DEFAULT: &str = "default";
/// The operator's credentials, in a context's directory.
const CREDENTIALS_FILE: &str = "operator.toml";
/// The managers' current addresses, one on each line. This file is created in the context's directory
/// when the addresses first differ from those in the credentials file.
const MANAGERS_FILE: &str = "managers";
/// The file with the name of the current context.
const CURRENT_FILE: &str = ".current";

/// The stored contexts, and the one that this command selects.
#[derive(Clone)]
pub struct ContextStore {
    dir: PathBuf,
    /// Whether the user has chosen `dir`, so that it also gets the logins of jobs.
    is_shared: bool,
    job_dir: Option<PathBuf>,
    /// The context from `--context` or `--host`. `None` selects the current context.
    requested: Option<String>,
    node_socket: PathBuf,
}

impl ContextStore {
    /// Finds the directory of contexts: `--context-dir`, or `.keyhole/contexts` in the home directory.
    pub fn open(global: &GlobalOptions) -> Result<Self, Failure> {
        let requested = match &global.host {
            Some(_) => Some(DEFAULT.to_owned()),
            None => global.context.clone(),
        };
        let node_socket = global.node_socket.clone();
        // Without HOME, as under a systemd timer, this asks the user database.
        let home = || std::env::home_dir().filter(|home| home.is_absolute());
        let dir = global.context_dir.clone().or_else(|| Some(home()?.join(".keyhole/contexts")));
        let dir = dir.ok_or_else(|| {
            Failure::new("cannot find the context directory: set HOME or KEYHOLE_CONTEXT_DIR")
        })?;
        let is_shared = global.context_dir.is_some();
        Ok(Self { job_dir: job::dir(&dir, is_shared), dir, is_shared, requested, node_socket })
    }

    /// Options that go on selecting the same context after `context use`.
    pub fn pin(global: &GlobalOptions) -> Result<GlobalOptions, Failure> {
        let name =
            Self::selected_context(global)?.map_or(DEFAULT.to_owned(), |context| context.name);
        Ok(GlobalOptions { context: Some(name), ..global.clone() })
    }

    /// The context that this command uses. `None` if the command uses the socket on this machine,
    /// or if `--host` names a manager for which there is no login.
    pub fn selected_context(global: &GlobalOptions) -> Result<Option<Context>, Failure> {
        let context = Self::requested_context(global)?;
        if global.is_manager_inherited
            && let Ok(contexts) = Self::open(global)
        {
            contexts.check_inherited(context.as_ref())?;
        }
        Ok(context)
    }

    fn requested_context(global: &GlobalOptions) -> Result<Option<Context>, Failure> {
        if global.host.is_some() {
            return Ok(Self::login_at_host(global));
        }
        let contexts = match Self::open(global) {
            Ok(contexts) => contexts,
            // Without a home directory, `context use` cannot have set a context.
            Err(_) if global.context.as_ref().is_none_or(|name| name == DEFAULT) => {
                return Ok(None);
            }
            Err(failure) => return Err(failure),
        };
        // On a manager's machine, timers have always used its socket, whatever the current context is.
        let has_home = std::env::var_os("HOME").is_some_and(|home| !home.is_empty());
        let is_named = global.context.is_some()
            || contexts.is_shared
            || contexts.job()?.is_some()
            || contexts.job_choice()?.is_some();
        if !has_home && !is_named && has_manager() {
            return contexts.check_job_choice(DEFAULT).map(|()| None);
        }
        let name = match contexts.selected_name() {
            // A service's user may not be able to read its home directory.
            Err(_) if !has_home && !is_named => return Ok(None),
            name => name?,
        };
        contexts.check_job_choice(&name)?;
        if name == DEFAULT {
            return Ok(None);
        }
        contexts.read(&name).map(Some)
    }

    /// The current context, if it has a login at `--host` and the command has no other credentials.
    fn login_at_host(global: &GlobalOptions) -> Option<Context> {
        let (Some(ManagerAddress::Tcp(address)), None, None) =
            (&global.host, &global.cert, &global.pod_token)
        else {
            return None;
        };
        let contexts = Self::open(global).ok()?;
        let name = global.context.clone().or_else(|| contexts.current().ok())?;
        contexts.read(&name).ok().filter(|context| {
            context.bundle.subject.is_some() && context.bundle.managers.contains(address)
        })
    }

    /// The name of the context that this command uses.
    pub fn selected_name(&self) -> Result<String, Failure> {
        match &self.requested {
            Some(name) => Ok(name.clone()),
            None => self.current(),
        }
    }

    /// The name of the current context, which `context use` has set.
    pub fn current(&self) -> Result<String, Failure> {
        let job = self.job()?;
        if job.is_none()
            && let Some(name) = self.job_choice()?
        {
            return Ok(name);
        }
        match fs::read_to_string(job.unwrap_or(&self.dir).join(CURRENT_FILE)) {
            Ok(name) => Ok(name.trim().to_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => match job {
                None => Ok(DEFAULT.to_owned()),
                Some(_) => Err(Failure::new(
                    "this job's login has failed; repeat 'keyhole login', or choose other \
                     credentials with --context",
                )),
            },
            Err(error) => Err(self.io_failure("read", CURRENT_FILE, &error)),
        }
    }

    /// Deselects a removed context. A job keeps its choice, or it would go on through a manager's socket.
    pub fn deselect(&self, name: &str) -> Result<(), Failure> {
        let users = Self { job_dir: None, ..self.clone() };
        if users.current()? == name && !self.dir.join(name).exists() {
            users.set_current(DEFAULT)?;
        }
        Ok(())
    }

    /// Makes a context the current one.
    pub fn set_current(&self, name: &str) -> Result<(), Failure> {
        if name != DEFAULT {
            self.read(name)?;
        }
        if let Some(job) = self.job()? {
            write_current(job, name)?;
            if !self.is_shared {
                return Ok(());
            }
        } else if self.choose_for_job(name)? {
            return Ok(());
        }
        if name != DEFAULT {
            return write_current(&self.dir, name);
        }
        match fs::remove_file(self.dir.join(CURRENT_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.io_failure("remove", CURRENT_FILE, &error))
            }
            _ => Ok(()),
        }
    }

    /// The names of all contexts except `default`, sorted.
    pub fn names(&self) -> Result<Vec<String>, Failure> {
        let mut names = BTreeSet::new();
        for dir in self.job()?.into_iter().chain([self.dir.as_path()]) {
            let entries = match fs::read_dir(dir) {
                Ok(entries) => entries,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(self.io_failure("list", "", &error)),
            };
            names.extend(entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()));
        }
        Ok(names.into_iter().filter(|name| validate_name(name).is_ok()).collect())
    }

    fn context_dir(&self, name: &str) -> Result<PathBuf, Failure> {
        validate_name(name)?;
        let own = self.job()?.map(|job| job.join(name)).filter(|dir| dir.exists());
        Ok(own.unwrap_or_else(|| self.dir.join(name)))
    }

    /// Reads a context, with the newest addresses of its managers. Returns an error if there is no
    /// context with this name.
    pub fn read(&self, name: &str) -> Result<Context, Failure> {
        self.read_in(self.context_dir(name)?, name)
    }

    fn read_in(&self, dir: PathBuf, name: &str) -> Result<Context, Failure> {
        let path = dir.join(CREDENTIALS_FILE);
        if !path.exists() {
            if dir.parent() == self.job_dir.as_deref() {
                return Err(Failure::new(format!(
                    "this job's login for context {name} has failed or was removed; repeat 'keyhole login', or \
                     choose other credentials with --context"
                )));
            }
            let advice = match self.names().unwrap_or_default().join(", ") {
                names if names.is_empty() => {
                    format!("create it with 'keyhole context create {name} --from FILE'")
                }
                names => format!("your contexts are: {names}"),
            };
            return Err(Failure::new(format!("context {name} not found; {advice}")).about(name));
        }
        let mut bundle = CredentialBundle::read(&path)?;
        // If the file `managers` cannot be read, use the addresses in the credentials file. The
        // next connection writes `managers` again if necessary.
        let learned = fs::read_to_string(dir.join(MANAGERS_FILE)).unwrap_or_default();
        if !bundle.managers_given && !learned.is_empty() {
            bundle.managers = learned.lines().map(str::to_owned).collect();
        }
        let node_socket = self.node_socket.clone();
        Ok(Context { name: name.to_owned(), dir, bundle, node_socket, is_rotator: false })
    }

    /// Stores a new context. Returns an error if the name is taken or not allowed.
    pub fn create(&self, name: &str, bundle: &CredentialBundle) -> Result<(), Failure> {
        validate_name(name)?;
        let dir = self.dir.join(name);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)
            .map_err(|error| self.io_failure("create", "", &error))?;
        DirBuilder::new().mode(0o700).create(&dir).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => {
                Failure::new(format!("context {name} already exists")).about(name)
            }
            _ => self.io_failure("create", name, &error),
        })?;
        write_new_bundle(&dir.join(CREDENTIALS_FILE), bundle).inspect_err(|_| {
            let _ = fs::remove_dir(&dir);
        })?;
        self.forget_failed_login(name);
        Ok(())
    }

    /// Replaces the credentials file of a context.
    pub fn replace(&self, context: &Context) -> Result<(), Failure> {
        context.bundle.replace(&self.context_dir(&context.name)?.join(CREDENTIALS_FILE))
    }

    /// Gives a context new addresses, as [`Context::move_to`] does, and saves it.
    pub async fn set_managers(
        &self,
        name: &str,
        managers: Vec<String>,
    ) -> Result<Context, Failure> {
        let mut context = self.read(name)?;
        context.move_to(managers).await?;
        self.replace(&context)?;
        match fs::remove_file(context.dir.join(MANAGERS_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.io_failure("update", name, &error))
            }
            _ => Ok(context),
        }
    }

    /// Deletes a context with its credentials. Returns an error if there is no context with this
    /// name.
    pub fn remove(&self, name: &str) -> Result<(), Failure> {
        let dir = self.context_dir(name)?;
        // The directory goes on hiding a key file of this name, also from a second removal.
        if dir.parent() == self.job_dir.as_deref() {
            return match fs::remove_file(dir.join(CREDENTIALS_FILE)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    Err(self.io_failure("remove", name, &error))
                }
                _ => Ok(()),
            };
        }
        // Do not delete a directory that is not a context.
        if !dir.join(CREDENTIALS_FILE).exists() {
            return Err(Failure::new(format!("context {name} not found")).about(name));
        }
        fs::remove_dir_all(dir).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                Failure::new(format!("context {name} not found")).about(name)
            }
            _ => self.io_failure("remove", name, &error),
        })
    }

    fn io_failure(&self, action: &str, entry: &str, error: &io::Error) -> Failure {
        Failure::new(format!("cannot {action} {}: {error}", self.dir.join(entry).display()))
    }
}

fn write_current(dir: &Path, name: &str) -> Result<(), Failure> {
    let _lock = create_and_lock(dir)?;
    let file = dir.join(CURRENT_FILE);
    let written = atomic_file::replace(&file, format!("{name}\n").as_bytes(), 0o644);
    written.map_err(|error| Failure::new(format!("cannot write {}: {error}", file.display())))
}

/// Makes simultaneous commands write in turn.
fn create_and_lock(dir: &Path) -> Result<fs::File, Failure> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let opened = created.and_then(|()| fs::File::open(dir));
    let opened = opened
        .map_err(|error| Failure::new(format!("cannot create {}: {error}", dir.display())))?;
    // NFS cannot lock a directory, and a single command needs no lock.
    let _unsupported = opened.lock();
    Ok(opened)
}

fn write_new_bundle(path: &Path, bundle: &CredentialBundle) -> Result<(), Failure> {
    let mut file = NewCredentialsFile::create(path)?;
    file.write(bundle)?;
    file.keep();
    Ok(())
}

fn validate_name(name: &str) -> Result<(), Failure> {
    let is_valid = name.len() <= 64
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.+-".contains(&byte));
    if is_valid && name != DEFAULT {
        return Ok(());
    }
    Err(Failure::new(match name {
        DEFAULT => "the context 'default' is built in and always refers to this machine's socket".to_owned(),
        _ => format!(
            "invalid context name {name:?}: only 1 to 64 characters of [a-zA-Z0-9_.+-] are allowed, and the first must be \
             [a-zA-Z0-9]"
        ),
    })
    .about(name))
}

/// An operator's access to one cluster.
pub struct Context {
    /// The context's name on this machine.
    pub name: String,
    /// The directory that has the context's files.
    pub dir: PathBuf,
    pub bundle: CredentialBundle,
    /// This machine's node may know where the managers have moved.
    node_socket: PathBuf,
    /// The rotator has only a credentials file, and keeps the addresses in it current by itself.
    is_rotator: bool,
}

impl Context {
    /// Reads the rotator's credentials file.
    pub fn for_rotator(path: &Path, global: &GlobalOptions) -> Result<Self, Failure> {
        Ok(Self {
            name: "rotator".to_owned(),
            dir: path.parent().map(Path::to_owned).unwrap_or_default(),
            bundle: CredentialBundle::read(path)?,
            node_socket: global.node_socket.clone(),
            is_rotator: true,
        })
    }

    #[must_use]
    pub fn with_bundle(&self, bundle: CredentialBundle) -> Self {
        Self {
            name: self.name.clone(),
            dir: self.dir.clone(),
            bundle,
            node_socket: self.node_socket.clone(),
            is_rotator: self.is_rotator,
        }
    }

    /// Takes new addresses without saving them. Fails unless a manager of this cluster answers there.
    pub async fn move_to(&mut self, managers: Vec<String>) -> Result<(), Failure> {
        let connection = connection::manager_over_tls(&managers, &self.unexpired_tls()?)
            .await
            .map_err(|errors| self.no_manager_available(&errors, "; nothing was changed"))?;
        // Other addresses than the managers' own lead through a gateway, and have to stay.
        let is_gateway = managers.iter().any(|given| !connection.managers.contains(given));
        self.bundle.managers_given = is_gateway;
        self.bundle.managers = if is_gateway { managers } else { connection.managers };
        Ok(())
    }

    /// Whether the key file was saved more than a day ago, unlike a pipeline's throwaway copy.
    pub fn is_lasting(&self) -> bool {
        let saved = fs::metadata(self.dir.join(CREDENTIALS_FILE)).and_then(|file| file.modified());
        saved.is_ok_and(|saved| saved.elapsed().is_ok_and(|age| age > Duration::from_hours(24)))
    }

    /// Connects to the context's managers, and uses the first one that accepts requests.
    pub(crate) async fn connect(&self) -> Result<(Channel, Exporter), Failure> {
        let tls = self.unexpired_tls()?;
        let connection = match self.followed_node()? {
            Some(node) => self.connect_through_node(&node, &tls).await?,
            None => connection::manager_over_tls(&self.addresses(), &tls)
                .await
                .map_err(|errors| self.no_manager_available(&errors, &self.moving_advice()))?,
        };
        self.save_managers(&connection.managers);
        Ok((connection.channel, connection.exporter))
    }

    /// The known addresses, and then the one that this machine's node uses.
    fn addresses(&self) -> Vec<String> {
        let mut addresses = self.bundle.managers.clone();
        if !self.bundle.managers_given
            && let Some(address) = self.manager_of_node()
            && !addresses.contains(&address)
        {
            addresses.push(address);
        }
        addresses
    }

    fn moving_advice(&self) -> String {
        let command = if self.is_rotator {
            "rotator update".to_owned()
        } else {
            format!("context update {}", self.name)
        };
        format!("; if the managers have moved, run 'keyhole {command} --managers HOST:PORT'")
    }

    fn unexpired_tls(&self) -> Result<LiveTls, Failure> {
        let live = self.bundle.tls().map_err(|reason| self.unusable(&reason))?;
        let expires_at_nanos =
            live.identity().map_or(0, |identity| identity.subject().not_after) * 1_000_000_000;
        let now = time::now();
        if expires_at_nanos < now && self.bundle.subject.is_some() {
            return Err(Failure::new(format!(
                "the login has expired; run 'keyhole --context {} login {}'",
                self.name, self.bundle.operator
            )));
        }
        if expires_at_nanos < now {
            let last_step = if self.is_rotator {
                "put the new file in place of the rotator's".to_owned()
            } else {
                format!(
                    "run 'keyhole context rm {0}' and 'keyhole context create {0} --from FILE'",
                    self.name
                )
            };
            return Err(Failure::new(format!(
                "the certificate of context {} expired {}; ask an administrator to remove operator {} and create it again, \
                 as 'keyhole status' shows on a manager, and {last_step} (or is this machine's clock wrong?)",
                self.name,
                time::until(expires_at_nanos, now).to_lowercase(),
                self.bundle.operator
            )));
        }
        Ok(live)
    }

    pub(crate) fn unusable(&self, reason: &str) -> Failure {
        Failure::new(format!("context {} is unusable: {reason}", self.name))
    }

    fn no_manager_available(&self, errors: &[UnusableManager], advice: &str) -> Failure {
        let has_other_ca = errors.iter().any(|error| {
            matches!(
                error,
                UnusableManager::Connect(
                    ConnectError::UnknownIssuer { .. } | ConnectError::RetiredCa { .. }
                )
            )
        });
        let advice = if has_other_ca {
            "; if the cluster's root CA has changed, ask an administrator for a new credentials \
             file"
        } else {
            advice
        };
        let reasons = errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        Failure::new(format!("no manager of context {} is available: {reasons}{advice}", self.name))
    }

    /// Saves the managers' current addresses for later commands.
    fn save_managers(&self, managers: &[String]) {
        if self.is_rotator || !self.bundle.should_learn(managers) {
            return;
        }
        let text = managers.join("\n") + "\n";
        // Ignore an error. This command can run without the file, and the next command tries to
        // write the file again.
        let _ = atomic_file::replace(&self.dir.join(MANAGERS_FILE), text.as_bytes(), 0o644);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_file_names() {
        for name in ["a", "prod-eu.1+x_y", &"a".repeat(64)] {
            assert!(validate_name(name).is_ok(), "{name}");
        }
        for name in ["", ".", "..", ".a", "a/b", "-a", "default", "a b", &"a".repeat(65)] {
            assert!(validate_name(name).is_err(), "{name}");
        }
    }
}
