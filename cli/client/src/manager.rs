//! The connection to a manager, and the parts of requests that all commands need.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_terminal::failure::Failure;
use keyhole_wire::tls;
use keyhole_wire::tls::certificate::csr_for_key;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use tonic::transport::Channel;

use crate::bundle::CredentialBundle;
use crate::connection;
use crate::contexts::{Context, ContextStore};
use crate::credentials;
use crate::options::global::GlobalOptions;
use crate::options::host::{self, ManagerAddress};
use crate::seal::SealRecipient;

/// Largest accepted response. Responses grow with the number of objects in the cluster.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// A connection to a manager. Clones share it.
#[derive(Clone)]
pub struct ManagerClient {
    pub api: OperatorClient<Channel>,
    exporter: Option<[u8; 32]>,
    /// The options that chose the manager.
    options: Option<Arc<GlobalOptions>>,
}

impl ManagerClient {
    /// Connects to the manager of the current context or of `--host`.
    pub async fn connect(global: &GlobalOptions) -> Result<Self, Failure> {
        let client = Self::connect_waiting(global, Duration::ZERO).await?;
        Ok(Self { options: Some(Arc::new(global.clone())), ..client })
    }

    /// Replaces a broken connection. If no manager answers, the next request fails as the last one did.
    pub async fn reconnect(&mut self) {
        if let Some(global) = &self.options
            && let Ok(client) = Self::connect(global).await
        {
            *self = client;
        }
    }

    /// As [`Self::connect`], but extends the response timeout by `wait`.
    pub async fn connect_waiting(global: &GlobalOptions, wait: Duration) -> Result<Self, Failure> {
        if let Some(context) = ContextStore::selected_context(global)? {
            let client = Self::connect_to_context(&context).await?;
            if context.is_lasting() {
                // The old certificate still works, and the next command tries again.
                let _ = renew_by_itself(global, &context).await;
            }
            return Ok(client);
        }
        let (channel, exporter) = match &global.host {
            None if !host::has_manager() => return Err(no_manager_here(global)),
            None => {
                let path = Path::new(host::MANAGER_SOCKET);
                let channel = connection::manager_over_unix_waiting(path, wait).await;
                (channel.map_err(|failure| unselected_context(global).unwrap_or(failure))?, None)
            }
            Some(ManagerAddress::Unix(path)) => {
                (connection::manager_over_unix_waiting(path, wait).await?, None)
            }
            Some(ManagerAddress::Tcp(address)) => {
                let live = match &global.pod_token {
                    Some(file) => credentials::log_in(global, address, file).await?,
                    None => credentials::load(global)?,
                };
                let (channel, exporter) = tls::connect(address, &live).await.map_err(|error| {
                    Failure::new(format!("cannot reach the manager at tcp://{error}"))
                })?;
                (channel, Some(exporter))
            }
        };
        Ok(Self::from_channel(channel, exporter))
    }

    /// Connects to a manager of the context.
    pub async fn connect_to_context(context: &Context) -> Result<Self, Failure> {
        let (channel, exporter) = context.connect().await?;
        Ok(Self::from_channel(channel, Some(exporter)))
    }

    fn from_channel(channel: Channel, exporter: Option<[u8; 32]>) -> Self {
        let api = OperatorClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        Self { api, exporter, options: None }
    }

    /// Gets the public key with which values are sealed (encrypted) for this manager.
    pub async fn seal_recipient(&mut self) -> Result<SealRecipient, Failure> {
        let key = self.api.get_seal_key(v1::GetSealKeyRequest {}).await?;
        SealRecipient::new(key.get_ref(), self.exporter.as_ref())
    }
}

/// A request about one object.
pub fn object_request(text: &str) -> v1::ObjectRequest {
    v1::ObjectRequest { object: text.to_owned() }
}

/// Turns an error into a failure about the object with this name.
pub fn failure_about<E: Into<Failure>>(name: &str) -> impl Fn(E) -> Failure {
    move |error| error.into().about(name)
}

/// Renews a context's certificate without saving it. Also returns its expiry time.
///
/// `is_lasting` is `None` for a rotator, whose file has no other copy.
pub async fn renew_certificate(
    context: &Context,
    is_lasting: Option<bool>,
) -> Result<(Context, u64), Failure> {
    let mut manager = ManagerClient::connect_to_context(context).await?;
    let key = context.bundle.key().map_err(|reason| context.unusable(&reason))?;
    let request = v1::RenewOperatorRequest {
        csr: csr_for_key(&key).map_err(Failure::new)?.into(),
        is_lasting,
    };
    let renewed = manager.api.renew_operator(request).await?.into_inner();
    let mut bundle = CredentialBundle::new(&renewed, &key);
    bundle.inherit_settings(&context.bundle);
    Ok((context.with_bundle(bundle), renewed.operator.unwrap_or_default().expires_at))
}

async fn renew_by_itself(global: &GlobalOptions, context: &Context) -> Result<(), Failure> {
    access(&context.dir, Access::WRITE_OK).map_err(Failure::new)?;
    // Of several commands that start together, one renews.
    let lock = std::fs::File::open(&context.dir).map_err(Failure::new)?;
    lock.try_lock().map_err(Failure::new)?;
    if context.is_lasting() {
        let (renewed, _) = renew_certificate(context, Some(true)).await?;
        ContextStore::open(global)?.replace(&renewed)?;
    }
    Ok(())
}

/// The error for a user who may not use the socket, but has a context. The usual advice, to join the
/// group, would make them an admin.
fn unselected_context(global: &GlobalOptions) -> Option<Failure> {
    if access(host::MANAGER_SOCKET, Access::WRITE_OK) != Err(Errno::ACCESS) {
        return None;
    }
    let names = ContextStore::open(global).and_then(|store| store.names()).ok()?;
    Some(Failure::new(format!(
        "no context is selected, and you may not use the manager's socket. Run 'keyhole context \
         use {}'",
        names.first()?
    )))
}

/// Returns the error for a machine without a manager. Its advice depends on whether it has a node.
fn no_manager_here(global: &GlobalOptions) -> Failure {
    let remote = "a context ('keyhole context create --help'), --host or KEYHOLE_HOST";
    let names = ContextStore::open(global).and_then(|store| store.names()).unwrap_or_default();
    let reason = if let Some(name) = names.first() {
        format!(
            "this machine has no manager, and no context is selected. Run 'keyhole context use \
             {name}'"
        )
    } else if global.node_socket.exists() || Path::new("/var/lib/keyhole/node").exists() {
        format!(
            "this machine has only a node. Run the command on a manager's machine, or use {remote}"
        )
    } else {
        format!(
            "this machine has no manager. Create a cluster with 'keyhole cluster init', or \
             connect to one with {remote}"
        )
    };
    let failure = Failure::new(format!(
        "cannot reach the manager at unix://{}: {reason}",
        host::MANAGER_SOCKET
    ));
    if std::env::var_os("SUDO_USER").is_some() && names.is_empty() {
        return failure
            .with_details(["to use your own contexts, run the command without sudo".to_owned()]);
    }
    failure
}
