//! The cluster of a login, and the context that keeps its certificate.

use std::error::Error;
use std::time::Duration;

use keyhole_client::bundle::CredentialBundle;
use keyhole_client::contexts::{Context, ContextStore};
use keyhole_client::credentials::certificates;
use keyhole_client::options::global::GlobalOptions;
use keyhole_client::options::host::{ManagerAddress, has_manager};
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_wire::tls::{self, ConnectError, LiveTls, key_id};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Many jobs may start together behind one address, and the managers' rate limit lasts a second.
const RATE_LIMIT_RETRIES: usize = 10;

pub(super) struct LoginContext {
    contexts: ContextStore,
    name: String,
    /// The previous login, or else the current context.
    known: Option<Context>,
    should_select: bool,
}

impl LoginContext {
    pub(super) fn begin(global: &GlobalOptions, operator: &str) -> Result<Self, Failure> {
        let contexts = ContextStore::open(global)?;
        // Another login of this job may be about to select its context.
        let current = contexts.current().and_then(|name| contexts.read(&name)).ok();
        let name = match (&global.context, &current) {
            (Some(name), _) => name.clone(),
            (None, Some(current)) if current.bundle.operator == operator => current.name.clone(),
            _ => operator.to_owned(),
        };
        // This is about later shells and jobs. `begin_login` selects it for this job.
        let should_select = (contexts.is_in_job() || !has_manager())
            && (global.context.is_none() || current.is_none());
        let known = contexts.previous_login(&name).or(current);
        contexts.begin_login(&name)?;
        contexts.check_login(&name, None)?;
        Ok(Self { contexts, name, known, should_select })
    }

    pub(super) fn known(&self) -> Option<&CredentialBundle> {
        self.known.as_ref().map(|context| &context.bundle)
    }

    pub(super) fn fail(&self) {
        self.contexts.fail_login(&self.name);
    }

    pub(super) fn save(
        &self,
        bundle: &CredentialBundle,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let Self { contexts, name, .. } = self;
        contexts.save_login(name, bundle)?;
        if self.should_select {
            contexts.set_current(name)?;
        } else if contexts.current()? != *name {
            console
                .note(&format!("Use it with '--context {name}', or 'keyhole context use {name}'."));
        }
        Ok(())
    }
}

pub(super) struct LoginTarget {
    managers: Vec<String>,
    are_managers_given: bool,
    roots: Vec<Vec<u8>>,
}

impl LoginTarget {
    /// What the command line omits comes from `known`.
    pub(super) fn new(
        global: &GlobalOptions,
        known: Option<&CredentialBundle>,
        mut managers: Vec<String>,
    ) -> Result<Self, Failure> {
        if let Some(ManagerAddress::Tcp(address)) = &global.host {
            managers.push(address.clone());
        }
        let mut are_managers_given = true;
        if let Some(known) = known
            && managers.is_empty()
        {
            managers.clone_from(&known.managers);
            are_managers_given = known.managers_given;
        }
        let roots = match (&global.ca, known) {
            (Some(file), _) => certificates(file)?,
            (None, Some(known)) => known.roots().map_err(Failure::new)?,
            (None, None) => Vec::new(),
        };
        if managers.is_empty() || roots.is_empty() {
            return Err(Failure::usage(
                "a first login needs --managers HOST:PORT and --ca FILE; an administrator gets \
                 that file from 'keyhole cluster ca'",
            ));
        }
        Ok(Self { managers, are_managers_given, roots })
    }

    pub(super) fn trusted_cas(&self) -> impl Iterator<Item = Vec<u8>> {
        self.roots.iter().map(|root| key_id(root))
    }

    /// Sends a request to the first manager that can answer it. The request must be safe to repeat.
    pub(super) async fn call<T>(
        &self,
        send: impl AsyncFn(CaClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let anonymous = LiveTls::new(None, self.roots.clone()).map_err(Failure::new)?;
        let mut reasons = Vec::new();
        for address in &self.managers {
            let manager = match tls::connect(address, &anonymous).await {
                Ok((channel, _)) => CaClient::new(channel),
                Err(error) => {
                    reasons.push(explain(&error));
                    continue;
                }
            };
            let mut outcome = send(manager.clone()).await;
            for _ in 0..RATE_LIMIT_RETRIES {
                if outcome.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted) {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    outcome = send(manager.clone()).await;
                }
            }
            match outcome {
                Err(status) if status.code() == Code::Unavailable || status.source().is_some() => {
                    reasons.push(format!("{address}: {}", Failure::from(status)))
                }
                outcome => return Ok(outcome?.into_inner()),
            }
        }
        Err(Failure::new(format!("cannot log in: {}", reasons.join("; "))))
    }

    pub(super) fn keep_gateway(self, bundle: &mut CredentialBundle) {
        // Other addresses than the managers' own lead through a gateway, and have to stay.
        if self.are_managers_given && self.managers.iter().any(|own| !bundle.managers.contains(own))
        {
            bundle.managers = self.managers;
            bundle.managers_given = true;
        }
    }
}

fn explain(error: &ConnectError) -> String {
    match error {
        ConnectError::UnknownIssuer { .. } | ConnectError::RetiredCa { .. } => {
            format!("{error} (--ca needs the current output of 'keyhole cluster ca')")
        }
        _ => error.to_string(),
    }
}
