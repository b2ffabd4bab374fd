//! The rotator's connection to the managers.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keyhole_client::bundle::CredentialBundle;
use keyhole_client::contexts::Context;
use keyhole_client::manager::{ManagerClient, object_request, renew_certificate};
use keyhole_client::options::global::GlobalOptions;
use keyhole_domain::SecretName;
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_at_source_request::{Deliver, Step};
use keyhole_rotator::contract::{NewCredential, RunNumber};
use keyhole_rotator::work::{ManagerError, Managers};
use keyhole_terminal::failure::Failure;
use keyhole_wire::seal::InputPurpose;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::RotatorFiles;

/// The certificate of a running rotator is renewed at least once in this time.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(6 * 60 * 60);
/// A pod logs in again well before its certificate expires.
const LOGIN_INTERVAL: Duration = Duration::from_secs(20 * 60);
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, the rotator tries another manager.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A client that reconnects after failures, and renews its certificate.
pub(super) struct RotatorClient {
    global: GlobalOptions,
    operator: Option<PathBuf>,
    connection: Mutex<Connection>,
}

struct Connection {
    manager: Option<ManagerClient>,
    /// When to renew the certificate.
    renew_at: Instant,
}

impl RotatorClient {
    pub(super) fn new(global: &GlobalOptions, files: &RotatorFiles) -> Result<Self, Failure> {
        let operator = files.operator();
        if let Some(path) = &operator {
            CredentialBundle::read(path)?;
        }
        let renew_at = Instant::now() + MAX_RENEWAL_INTERVAL;
        let connection = Mutex::new(Connection { manager: None, renew_at });
        Ok(Self { global: global.clone(), operator, connection })
    }

    /// At a boot, the rotator may start before a manager has accepted its machine's node.
    pub(super) async fn wait_for_node(&self) -> Result<(), Failure> {
        let Some(path) = &self.operator else { return Ok(()) };
        let mut is_logged = false;
        while Context::for_rotator(path, &self.global)?.awaits_node()
            && let Err(error) = self.connect().await
        {
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!("{error}");
            }
            sleep(NODE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Renews the rotator's certificate now, and whenever that is due.
    pub(super) fn renewing(mut self) -> Self {
        self.connection.get_mut().renew_at = Instant::now();
        self
    }

    /// The open connection, or a new one. Many requests can use it at the same time.
    async fn connect(&self) -> Result<ManagerClient, Failure> {
        let mut connection = self.connection.lock().await;
        let has_certificate = self.operator.is_some() || self.global.pod_token.is_some();
        let is_due = has_certificate && connection.renew_at <= Instant::now();
        if !is_due && let Some(manager) = &connection.manager {
            return Ok(manager.clone());
        }
        let manager = match &self.operator {
            Some(path) => {
                let mut context = Context::for_rotator(path, &self.global)?;
                if is_due {
                    context = renew_and_save(context, path).await?;
                    connection.renew_at = Instant::now() + until_renewal(&context)?;
                }
                ManagerClient::connect_to_context(&context).await?
            }
            None => {
                connection.renew_at = Instant::now() + LOGIN_INTERVAL;
                ManagerClient::connect(&self.global).await?
            }
        };
        connection.manager = Some(manager.clone());
        Ok(manager)
    }

    /// Sends a request. If no manager answers it, the next request uses a new connection.
    pub(super) async fn call<T>(
        &self,
        request: impl AsyncFnOnce(&mut ManagerClient) -> Result<T, Status>,
    ) -> Result<T, ManagerError> {
        let response = timeout(RESPONSE_TIMEOUT, async {
            let mut manager = self.connect().await.map_err(|failure| failure.to_string())?;
            Ok::<_, String>(request(&mut manager).await)
        })
        .await
        .unwrap_or_else(|_| {
            Err(format!("no manager answered in {} s", RESPONSE_TIMEOUT.as_secs()))
        });
        let error = match response {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) if is_refusal(&status) => {
                return Err(ManagerError::Refused(status.message().to_owned()));
            }
            // The file may have another operator by now.
            Ok(Err(status)) if status.code() == Code::PermissionDenied => {
                ManagerError::Refused(status.message().to_owned())
            }
            Ok(Err(status)) => ManagerError::Unreachable(status.message().to_owned()),
            Err(reason) => ManagerError::Unreachable(reason),
        };
        self.connection.lock().await.manager = None;
        Err(error)
    }

    /// Saves the managers' addresses if they have changed. The next connection reads them from the file.
    pub(super) async fn learn_managers(&self) -> Result<(), Failure> {
        let Some(path) = &self.operator else { return Ok(()) };
        let found = self
            .call(async |manager| manager.api.find_managers(v1::FindManagersRequest {}).await)
            .await;
        let managers = found.map_err(Failure::new)?.into_inner().managers;
        let mut bundle = CredentialBundle::read(path)?;
        if bundle.should_learn(&managers) {
            bundle.managers = managers;
            bundle.replace(path)?;
            tracing::info!(managers = bundle.describe_managers(), "the managers have changed");
        }
        Ok(())
    }

    /// Whether a secret with exactly this name exists.
    pub(super) async fn has_secret(&self, name: &SecretName) -> bool {
        let found = self
            .call(async |manager| manager.api.inspect_secret(object_request(name.as_str())).await)
            .await;
        found.is_ok_and(|found| found.get_ref().name == name.as_str())
    }
}

/// Whether the refusal is final, so that another manager would repeat it.
fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition
            | Code::Aborted
            | Code::NotFound
            | Code::AlreadyExists
            | Code::InvalidArgument
            | Code::ResourceExhausted
    )
}

/// The time until the certificate has to be renewed. Half of its lifetime is left then, or more.
fn until_renewal(context: &Context) -> Result<Duration, Failure> {
    let identity = context.bundle.identity().map_err(Failure::new)?;
    let expires_at = UNIX_EPOCH + Duration::from_secs(identity.subject().not_after);
    let left = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
    Ok((left / 2).min(MAX_RENEWAL_INTERVAL))
}

/// Renews and saves the rotator's certificate. If the managers issue none, the old one stays in use.
async fn renew_and_save(context: Context, path: &Path) -> Result<Context, Failure> {
    match renew_certificate(&context, None).await {
        Ok((context, _)) => {
            context.bundle.replace(path)?;
            Ok(context)
        }
        Err(error) => {
            tracing::warn!(%error, "cannot renew the rotator's certificate");
            Ok(context)
        }
    }
}

impl Managers for RotatorClient {
    async fn list(&self) -> Result<Vec<v1::RotationInfo>, ManagerError> {
        self.call(async |manager| {
            Ok(manager.api.list_rotations(v1::ListRequest {}).await?.into_inner().rotations)
        })
        .await
    }

    async fn step(
        &self,
        secret: &SecretName,
        step: Step,
    ) -> Result<v1::RotateAtSourceReply, ManagerError> {
        let request = v1::RotateAtSourceRequest { secret: secret.to_string(), step: Some(step) };
        self.call(async |manager| Ok(manager.api.rotate_at_source(request).await?.into_inner()))
            .await
    }

    async fn deliver(
        &self,
        secret: &SecretName,
        run: &RunNumber,
        credential: &NewCredential,
    ) -> Result<u64, ManagerError> {
        self.call(async |manager| {
            let unavailable = |failure: Failure| Status::unavailable(failure.to_string());
            let recipient = manager.seal_recipient().await.map_err(unavailable)?;
            let value = recipient
                .seal(InputPurpose::Rotate, secret.as_str(), &credential.value)
                .map_err(unavailable)?;
            let step = Deliver {
                run: run.to_string(),
                credential: credential.id.clone(),
                value: Some(value),
                expires_at: credential.expires.unwrap_or(0).saturating_mul(1_000_000_000),
            };
            let step = Some(Step::Deliver(step));
            let request = v1::RotateAtSourceRequest { secret: secret.to_string(), step };
            let done = manager.api.rotate_at_source(request).await?.into_inner();
            let changed = done.changed.unwrap_or_default();
            for warning in &changed.warnings {
                tracing::warn!(%secret, "{warning}");
            }
            Ok(changed.version)
        })
        .await
    }
}
