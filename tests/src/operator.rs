//! An [`Operator`] uses the manager's socket directly, without the CLI. So a test can make many
//! changes per second. The operator encrypts each value for the manager, as the CLI does.
//!
//! Invariant: an [`Acked`] exists only for a change that the manager has acknowledged.

use std::path::Path;

use keyhole_domain::ClusterId;
use keyhole_proto::v1;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_secmem::SecretBytes;
use keyhole_wire::seal::{Aad, Protocol, ReceiverPublicKey, SealInfo, seal_one};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// An operator's connection to one manager process.
#[derive(Debug, Clone)]
pub struct Operator {
    /// The gRPC client, for all requests that have no function here.
    pub api: OperatorClient<Channel>,
    key: ReceiverPublicKey,
    info: SealInfo,
    manager: String,
}

/// A change that the manager has acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acked {
    /// The id of the secret.
    pub id: String,
    /// The name of the secret.
    pub name: String,
    /// The current version after the change.
    pub version: u64,
    /// The revision of the cluster's state that contains the change.
    pub revision: v1::RevisionRef,
}

/// Creates secrets with these names one after the other, all with the same value. This is many
/// times faster than one CLI command for each secret.
pub fn create_secrets(socket: &Path, names: impl IntoIterator<Item = String>, value: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let operator = Operator::connect(socket).await.expect("the manager answers");
        for name in names {
            operator.create(&name, value).await.expect("a new secret");
        }
    });
}

impl Operator {
    /// Connects to the manager's socket, and gets the public key with which values have to be
    /// encrypted.
    pub async fn connect(socket: &Path) -> Result<Self, Status> {
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()));
        let channel = endpoint.map_err(unavailable)?.connect().await.map_err(unavailable)?;
        let mut api = OperatorClient::new(channel).max_decoding_message_size(1 << 30);
        let key = api.get_seal_key(v1::GetSealKeyRequest {}).await?.into_inner();
        let cluster: ClusterId = key.cluster.parse().map_err(unavailable)?;
        Ok(Self {
            key: ReceiverPublicKey::try_from(key.public_key.as_ref()).map_err(unavailable)?,
            info: SealInfo::new(Protocol::CliToManager, &cluster, "operator", &key.manager),
            manager: key.manager,
            api,
        })
    }

    /// The id of the manager, as in its certificate.
    pub fn manager(&self) -> &str {
        &self.manager
    }

    /// A new gRPC client on the same connection.
    pub fn api(&self) -> OperatorClient<Channel> {
        self.api.clone()
    }

    /// Creates a secret.
    pub async fn create(&self, name: &str, value: &[u8]) -> Result<Acked, Status> {
        let changed = self.api.clone().create_secret(self.create_request(name, value)).await?;
        Ok(acked(changed.into_inner()))
    }

    /// Builds the request that creates a secret, with the encrypted value, but does not send it.
    pub fn create_request(&self, name: &str, value: &[u8]) -> v1::CreateSecretRequest {
        v1::CreateSecretRequest {
            name: name.to_owned(),
            labels: Default::default(),
            value: Some(self.seal("create", name, value)),
            expires_at: 0,
            ..Default::default()
        }
    }

    /// Adds a new version to a secret.
    pub async fn rotate(&self, name: &str, value: &[u8]) -> Result<Acked, Status> {
        let mut acked = self.rotate_all(&[(name, value)]).await?;
        assert_eq!(acked.len(), 1, "one secret was rotated");
        Ok(acked.remove(0))
    }

    /// Adds a new version to each of several secrets, in one command.
    pub async fn rotate_all(&self, secrets: &[(&str, &[u8])]) -> Result<Vec<Acked>, Status> {
        let items = secrets
            .iter()
            .map(|&(name, value)| v1::rotate_secrets_request::Item {
                secret: name.to_owned(),
                value: Some(self.seal("rotate", name, value)),
            })
            .collect();
        let request = v1::RotateSecretsRequest { items, expires_at: 0, ..Default::default() };
        let changed = self.api.clone().rotate_secrets(request).await?.into_inner();
        Ok(changed.secrets.into_iter().map(acked).collect())
    }

    /// Creates a service. Each grant is a secret, a target and a pinned version. With version 0,
    /// the grant follows the current version.
    pub async fn service(
        &self,
        name: &str,
        grants: &[(String, String, u64)],
    ) -> Result<(), Status> {
        let grants = grants.iter().map(|(source, target, pinned)| v1::GrantInput {
            source: source.clone(),
            target: target.clone(),
            uid: 0,
            gid: 0,
            mode: 0o444,
            pinned: *pinned,
            reads: String::new(),
            window: None,
            field: None,
            ..Default::default()
        });
        let request = v1::CreateServiceRequest {
            any_node: Some(true),
            name: name.to_owned(),
            labels: Default::default(),
            grants: grants.collect(),
            constraints: Vec::new(),
            pods: Vec::new(),
            ..Default::default()
        };
        self.api.clone().create_service(request).await.map(drop)
    }

    /// Waits until every connected node has reported the revision. Returns the manager's last
    /// report about the progress.
    pub async fn delivered(
        &self,
        revision: v1::RevisionRef,
    ) -> Result<v1::DeliveryProgress, Status> {
        let request = v1::WatchDeliveryRequest {
            revision: Some(revision),
            secrets: Vec::new(),
            ..Default::default()
        };
        let mut stream = self.api.clone().watch_delivery(request).await?.into_inner();
        let mut last = v1::DeliveryProgress::default();
        while let Some(progress) = stream.message().await? {
            last = progress;
        }
        Ok(last)
    }

    fn seal(&self, operation: &str, name: &str, value: &[u8]) -> v1::SealedInput {
        let value = SecretBytes::copy_and_wipe(&mut value.to_vec()).expect("locked memory");
        let aad = Aad::new().text(operation).text(name);
        let sealed = seal_one(&self.key, &self.info, &aad, &value).expect("a usable key");
        v1::SealedInput { enc: sealed.enc.into(), ciphertext: sealed.ciphertext.into() }
    }
}

fn acked(changed: v1::SecretChanged) -> Acked {
    Acked {
        id: changed.id,
        name: changed.name,
        version: changed.version,
        revision: changed.revision.expect("a change has a revision"),
    }
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::new(Code::Unavailable, error.to_string())
}
