//! What all requests of one `keyhole docker` command share.

use std::collections::BTreeSet;

use axum::extract::Request;
use axum::response::Response;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};

use crate::dry_run::DryRun;
use crate::engine::DockerEngine;
use crate::stack_templates::StackTemplates;

/// One `keyhole docker` command.
#[derive(Debug)]
pub(crate) struct DockerSession {
    /// Receives every request that Keyhole does not handle.
    pub(crate) engine: DockerEngine,
    /// How to connect to the manager. Requests have the caller's own permissions.
    pub(crate) global: GlobalOptions,
    /// `Some` if nothing may be changed.
    pub(crate) dry_run: Option<DryRun>,
    /// Whether a short id prefix finds a secret, as users of `docker secret inspect` expect.
    pub(crate) accepts_short_ids: bool,
    /// Whether secrets are removed as part of removing their stack.
    pub(crate) removes_stack: bool,
    /// The ids of the services that the Swarm may roll back by itself after this command's update.
    pub(crate) may_roll_back: tokio::sync::Mutex<BTreeSet<String>>,
    /// Held from a change in Keyhole until the engine has responded to the matching request.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
    /// Removed services whose containers are still stopping.
    pub(crate) cleanups: PendingCleanups,
    /// The templates of the stack that is being deployed.
    pub(crate) templates: Mutex<StackTemplates>,
    /// The name of the launcher's volume, once the launcher is uploaded.
    pub(crate) launcher_volume: OnceCell<String>,
    /// The ids of the secrets that have got a new value.
    pub(crate) deployed_secrets: Mutex<BTreeSet<String>>,
    /// The names of the secrets whose new value was refused.
    pub(crate) refused_secrets: Mutex<BTreeSet<String>>,
    warned: Mutex<BTreeSet<String>>,
}

impl DockerSession {
    pub(crate) fn new(engine: DockerEngine, global: &GlobalOptions) -> Self {
        Self {
            engine,
            global: global.clone(),
            dry_run: None,
            accepts_short_ids: false,
            removes_stack: false,
            may_roll_back: tokio::sync::Mutex::default(),
            change_lock: tokio::sync::Mutex::default(),
            cleanups: PendingCleanups::default(),
            templates: Mutex::default(),
            launcher_volume: OnceCell::new(),
            deployed_secrets: Mutex::default(),
            refused_secrets: Mutex::default(),
            warned: Mutex::default(),
        }
    }

    pub(crate) async fn manager(&self) -> Result<ManagerClient, Failure> {
        ManagerClient::connect(&self.global).await
    }

    /// Forwards a request to the engine. A dry run simulates the requests that write.
    pub(crate) async fn forward(&self, request: Request) -> Result<Response, Failure> {
        match &self.dry_run {
            Some(dry_run) => dry_run.forward(&self.engine, request).await,
            None => self.engine.forward(request).await,
        }
    }

    /// Prints each distinct warning once, because every replica would repeat it.
    pub(crate) fn warn(&self, text: &str) {
        let mut warned = self.warned.lock();
        if self.dry_run.is_none() && warned.insert(text.to_owned()) {
            Console::stdio().warn(text);
        }
    }

    /// Warns of the failure of work for which no client waits.
    pub(crate) fn warn_if_failed(&self, outcome: Result<(), Failure>) {
        if let Err(failure) = outcome {
            self.warn(&failure.to_string());
        }
    }

    /// Tells of a change that a script's log should show, too.
    pub(crate) fn note(&self, text: &str) {
        if self.dry_run.is_none() {
            Console::stdio().note(text);
        }
    }

    /// Reports progress, on a terminal only.
    pub(crate) fn hint(&self, text: &str) {
        if self.dry_run.is_none() {
            Console::stdio().hint(text);
        }
    }
}

/// Counts the background tasks that outlive their requests.
#[derive(Debug, Default)]
pub(crate) struct PendingCleanups(watch::Sender<usize>);

impl PendingCleanups {
    pub(crate) fn add(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.send_modify(|count| *count += 1);
        let count = self.0.clone();
        tokio::spawn(async move {
            work.await;
            count.send_modify(|count| *count -= 1);
        });
    }

    /// Waits until all tasks have finished.
    pub(crate) async fn finished(&self) {
        // `self` holds the sender, so the channel cannot close.
        let _ = self.0.subscribe().wait_for(|count| *count == 0).await;
    }
}
