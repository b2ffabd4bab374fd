//! Runs a real manager in the test's process. Its operators and nodes are clients over real
//! sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use keyhole_domain::{ClusterId, Revision, TaskId};
use keyhole_manager::app::{self, ManagerConfig, RunningManager};
use keyhole_manager::seal::{input_info, stream_aad, stream_info};
use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_proto::v1::dispatch_client::DispatchClient;
use keyhole_proto::v1::operator_client::OperatorClient;
use keyhole_secmem::SecretBytes;
use keyhole_wire::seal::{
    InputPurpose, ReceiverKeyPair, ReceiverPublicKey, StreamOpener, seal_one,
};
use keyhole_wire::tls::certificate::key_and_csr;
use keyhole_wire::tls::{Identity, LiveTls, connect};
use tempfile::TempDir;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

pub(crate) type Operator = OperatorClient<Channel>;

/// The timeout of each step. A step that takes longer has failed.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn with_timeout<T>(what: &str, work: impl Future<Output = T>) -> T {
    match tokio::time::timeout(STEP_TIMEOUT, work).await {
        Ok(done) => done,
        Err(_) => panic!("{what} takes too long"),
    }
}

/// One manager and its temporary directory.
pub(crate) struct TestManager {
    pub(crate) dir: TempDir,
    pub(crate) running: Option<RunningManager>,
    pub(crate) cert_expiry: Duration,
    pub(crate) listen: String,
}

impl TestManager {
    pub(crate) async fn init() -> Self {
        Self::init_with(Duration::from_secs(3600)).await
    }

    pub(crate) async fn init_with(cert_expiry: Duration) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut manager =
            Self { dir, running: None, cert_expiry, listen: "127.0.0.1:0".to_owned() };
        manager.start(true).await;
        manager
    }

    pub(crate) fn config(&self) -> ManagerConfig {
        ManagerConfig {
            listen: self.listen.clone(),
            socket: self.path("run/manager.sock"),
            cert_expiry: self.cert_expiry,
            ..ManagerConfig::new(self.path("data"))
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) async fn start(&mut self, init: bool) {
        let config = ManagerConfig { init, ..self.config() };
        let running = with_timeout("starting", app::start(config)).await.unwrap();
        self.listen = running.address().to_string();
        self.running = Some(running);
    }

    pub(crate) async fn stop(&mut self) {
        let running = self.running.take().unwrap();
        with_timeout("stopping", running.shutdown()).await.unwrap();
    }

    pub(crate) async fn restart(&mut self) {
        self.stop().await;
        self.start(false).await;
    }

    pub(crate) fn address(&self) -> String {
        self.running.as_ref().unwrap().address().to_string()
    }

    pub(crate) async fn operator(&self) -> Operator {
        OperatorClient::new(unix(&self.path("run/manager.sock")).await.unwrap())
            .max_decoding_message_size(64 << 20)
    }

    pub(crate) async fn token(&self, rotate: bool) -> String {
        let request = v1::JoinTokenRequest {
            role: v1::TokenRole::Worker.into(),
            rotate,
            ..Default::default()
        };
        self.operator().await.join_token(request).await.unwrap().into_inner().token
    }

    /// TLS settings of a caller that trusts this cluster, but has no certificate.
    pub(crate) async fn unauthenticated(&self) -> LiveTls {
        let channel = keyhole_wire::tls::connect_unverified(&self.address()).await.unwrap();
        let root = CaClient::new(channel).get_root_ca(v1::GetRootCaRequest {}).await.unwrap();
        LiveTls::new(None, vec![root.into_inner().certificate.to_vec()]).unwrap()
    }

    pub(crate) async fn join(&self, hostname: &str) -> TestNode {
        let token = self.token(false).await;
        self.join_with(hostname, &token).await.unwrap()
    }

    /// Adds a manager to the cluster, but never runs it. The result has a manager's certificate.
    /// The manager's port is open only while it joins.
    pub(crate) async fn join_manager(&self) -> TestNode {
        let called = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        self.join_manager_at(&called.local_addr().unwrap().to_string()).await.unwrap()
    }

    pub(crate) async fn join_manager_at(&self, address: &str) -> Result<TestNode, Status> {
        let request = v1::JoinTokenRequest {
            role: v1::TokenRole::Manager.into(),
            rotate: false,
            ..Default::default()
        };
        let token = self.operator().await.join_token(request).await.unwrap().into_inner().token;
        let request = v1::JoinRequest {
            token,
            hostname: "absent".to_owned(),
            address: address.to_owned(),
            seal_key: ReceiverKeyPair::generate().unwrap().public().as_bytes().to_vec().into(),
            ..Default::default()
        };
        self.join_by(request).await
    }

    pub(crate) async fn join_with(&self, hostname: &str, token: &str) -> Result<TestNode, Status> {
        self.join_by(v1::JoinRequest {
            token: token.to_owned(),
            hostname: hostname.to_owned(),
            ..Default::default()
        })
        .await
    }

    async fn join_by(&self, request: v1::JoinRequest) -> Result<TestNode, Status> {
        let live = self.unauthenticated().await;
        let (channel, _) = connect(&self.address(), &live).await.unwrap();
        let (key, csr) = key_and_csr().unwrap();
        let request = v1::JoinRequest { csr: csr.into(), ..request };
        let answer = CaClient::new(channel).join(request).await?.into_inner();
        let chain = answer.chain.iter().map(|der| der.to_vec()).collect();
        live.set_identity(Identity::new(chain, key).unwrap()).unwrap();
        Ok(TestNode { id: answer.id, cluster: answer.cluster.parse().unwrap(), live })
    }

    /// Creates an operator whose scope has the patterns `names`, for secrets and for services.
    pub(crate) async fn create_operator(
        &self,
        name: &str,
        role: v1::OperatorRole,
        names: &[&str],
    ) -> TestOperator {
        self.create_operator_for(name, role, names, 3600).await
    }

    /// Like [`Self::create_operator`], with a certificate that is valid for `seconds`.
    pub(crate) async fn create_operator_for(
        &self,
        name: &str,
        role: v1::OperatorRole,
        names: &[&str],
        seconds: u64,
    ) -> TestOperator {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let (key, csr) = key_and_csr().unwrap();
        let mut recipients = Vec::new();
        if role == v1::OperatorRole::Backup {
            recipients.push(age::pq::Identity::generate().to_public().to_string());
        }
        let request = v1::CreateOperatorRequest {
            replaces: None,
            access_seconds: None,
            name: name.to_owned(),
            role: role.into(),
            secrets: names.clone(),
            services: names,
            seconds,
            csr: csr.into(),
            pods: None,
            login: None,
            recipients,
        };
        let created = self.operator().await.create_operator(request).await.unwrap().into_inner();
        let chain: Vec<_> = created.chain.iter().map(|der| der.to_vec()).collect();
        let key_again = SecretBytes::copy_and_wipe(&mut key.as_slice().to_vec()).unwrap();
        let identity = Identity::new(chain, key).unwrap();
        let roots = created.roots.iter().map(|der| der.to_vec()).collect();
        let live = LiveTls::new(Some(identity), roots).unwrap();
        TestOperator { id: created.operator.unwrap().id, live, key: key_again }
    }

    /// All events of the audit log, except those about the audit files themselves.
    pub(crate) fn audit_lines(&self) -> Vec<serde_json::Value> {
        let mut files: Vec<_> = std::fs::read_dir(self.path("data/audit"))
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        files.sort();
        let text: String =
            files.iter().map(|file| std::fs::read_to_string(file).unwrap()).collect();
        let lines = text.lines().map(|line| serde_json::from_str(line).unwrap());
        lines.filter(|line: &serde_json::Value| line.get("file").is_none()).collect()
    }
}

pub(crate) async fn unix(path: &Path) -> Result<Channel, tonic::transport::Error> {
    let path = path.to_owned();
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://local").connect_with_connector(connector).await
}

/// Seals a value as the CLI does.
pub(crate) async fn sealed(
    operator: &mut Operator,
    operation: InputPurpose,
    name: &str,
    value: &[u8],
) -> v1::SealedInput {
    sealed_over(operator, None, operation, name, value).await
}

/// Like [`sealed`]. `exporter` is a key that both ends derive from a TLS connection. If it is
/// given, the manager accepts the value only on that connection.
pub(crate) async fn sealed_over(
    operator: &mut Operator,
    exporter: Option<&[u8; 32]>,
    operation: InputPurpose,
    name: &str,
    value: &[u8],
) -> v1::SealedInput {
    let key = operator.get_seal_key(v1::GetSealKeyRequest {}).await.unwrap().into_inner();
    let cluster: ClusterId = key.cluster.parse().unwrap();
    let to = ReceiverPublicKey::try_from(key.public_key.as_ref()).unwrap();
    let value = SecretBytes::copy_and_wipe(&mut value.to_vec()).unwrap();
    let info = input_info(&cluster, &key.manager, exporter);
    let sealed = seal_one(&to, &info, &operation.aad(name), &value).unwrap();
    v1::SealedInput { enc: sealed.enc.into(), ciphertext: sealed.ciphertext.into() }
}

pub(crate) async fn create(
    operator: &mut Operator,
    name: &str,
    value: &[u8],
) -> Result<v1::SecretChanged, Status> {
    let value = sealed(operator, InputPurpose::Create, name, value).await;
    let request =
        v1::CreateSecretRequest { name: name.to_owned(), value: Some(value), ..Default::default() };
    operator.create_secret(request).await.map(tonic::Response::into_inner)
}

pub(crate) async fn rotate(
    operator: &mut Operator,
    name: &str,
    value: &[u8],
) -> Result<v1::SecretChanged, Status> {
    let value = sealed(operator, InputPurpose::Rotate, name, value).await;
    let item = v1::rotate_secrets_request::Item { secret: name.to_owned(), value: Some(value) };
    let request = v1::RotateSecretsRequest { items: vec![item], ..Default::default() };
    let mut changed = operator.rotate_secrets(request).await?.into_inner().secrets;
    Ok(changed.pop().unwrap())
}

pub(crate) fn grant(source: &str) -> v1::GrantInput {
    v1::GrantInput {
        source: source.to_owned(),
        target: source.to_owned(),
        mode: 0o444,
        ..v1::GrantInput::default()
    }
}

pub(crate) fn object(name: &str) -> v1::ObjectRequest {
    v1::ObjectRequest { object: name.to_owned() }
}

pub(crate) fn service_rollback(name: &str) -> v1::RollbackServiceRequest {
    v1::RollbackServiceRequest { object: name.to_owned(), ..Default::default() }
}

pub(crate) fn service_removal(name: &str) -> v1::RemoveServiceRequest {
    v1::RemoveServiceRequest { object: name.to_owned(), ..Default::default() }
}

/// Removes a secret that no spec of a service has.
pub(crate) fn remove_request(secret: &str) -> v1::RemoveSecretRequest {
    v1::RemoveSecretRequest { purge: false, secret: secret.to_owned(), forget_previous: false }
}

pub(crate) async fn service(
    operator: &mut Operator,
    name: &str,
    secrets: &[&str],
    constraints: &[&str],
) -> v1::ServiceChanged {
    let request = v1::CreateServiceRequest {
        any_node: Some(true),
        name: name.to_owned(),
        labels: Default::default(),
        grants: secrets.iter().map(|secret| grant(secret)).collect(),
        constraints: constraints.iter().map(|text| text.to_string()).collect(),
        pods: Vec::new(),
        ..Default::default()
    };
    operator.create_service(request).await.unwrap().into_inner()
}

pub(crate) fn task(n: u8) -> String {
    TaskId::from_entropy([n; 16]).to_string()
}

#[track_caller]
pub(crate) fn refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, fragment: &str) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), code, "{status:?}");
    assert!(status.message().contains(fragment), "{:?} has no {fragment:?}", status.message());
}

/// An operator who connects over the network.
pub(crate) struct TestOperator {
    pub(crate) id: String,
    pub(crate) live: LiveTls,
    pub(crate) key: SecretBytes,
}

impl TestOperator {
    pub(crate) async fn connect(&self, manager: &TestManager) -> (Operator, [u8; 32]) {
        let (channel, exporter) = connect(&manager.address(), &self.live).await.unwrap();
        (OperatorClient::new(channel), exporter)
    }
}

/// A machine that joined the cluster.
pub(crate) struct TestNode {
    pub(crate) id: String,
    pub(crate) cluster: ClusterId,
    pub(crate) live: LiveTls,
}

impl TestNode {
    pub(crate) async fn dispatch(&self, manager: &TestManager) -> DispatchClient<Channel> {
        let (channel, _) = connect(&manager.address(), &self.live).await.unwrap();
        DispatchClient::new(channel)
    }

    pub(crate) async fn claim(
        &self,
        manager: &TestManager,
        n: u8,
        service: &str,
    ) -> Result<v1::ClaimTaskReply, Status> {
        let request = v1::ClaimTaskRequest {
            id: task(n),
            service: service.to_owned(),
            cgroup: format!("/sys/fs/cgroup/test/{n}"),
            pod_token: String::new(),
            is_running: false,
            succeeds: String::new(),
        };
        let reply = self.dispatch(manager).await.claim_task(request).await?;
        Ok(reply.into_inner())
    }

    pub(crate) async fn open(&self, manager: &TestManager, live: &[String]) -> NodeStream {
        self.open_after(manager, live, None).await.unwrap()
    }

    pub(crate) async fn open_after(
        &self,
        manager: &TestManager,
        live: &[String],
        last: Option<v1::RevisionRef>,
    ) -> Result<NodeStream, Status> {
        let (channel, exporter) = connect(&manager.address(), &self.live).await.unwrap();
        let pair = ReceiverKeyPair::generate().unwrap();
        let mut client = DispatchClient::new(channel).max_decoding_message_size(16 << 20);
        let request = v1::AssignmentsRequest {
            stream_key: pair.public().as_bytes().to_vec().into(),
            last,
            live: live.to_vec(),
            ..Default::default()
        };
        let chunks = client.assignments(request).await?.into_inner();
        let mut operator = manager.operator().await;
        let key = operator.get_seal_key(v1::GetSealKeyRequest {}).await.unwrap().into_inner();
        let info = stream_info(&self.cluster, &key.manager, &self.id, &exporter);
        Ok(NodeStream { client, chunks, pair, info, opener: None, base: Received::default() })
    }
}

/// The node's end of its stream of assignments.
pub(crate) struct NodeStream {
    pub(crate) client: DispatchClient<Channel>,
    chunks: Streaming<v1::AssignmentPart>,
    pair: ReceiverKeyPair,
    info: keyhole_wire::seal::SealInfo,
    opener: Option<StreamOpener>,
    base: Received,
}

/// Everything that a node has received so far, with decrypted values.
#[derive(Debug, Default, Clone)]
pub(crate) struct Received {
    pub(crate) revision: v1::RevisionRef,
    pub(crate) tasks: BTreeMap<String, v1::AssignedTaskRecord>,
    pub(crate) values: BTreeMap<(String, u64), Vec<u8>>,
    /// This field and the next three describe the last update. `complete` says whether the update
    /// was a whole assignment.
    pub(crate) chunks: usize,
    pub(crate) bytes: usize,
    pub(crate) new_values: usize,
    pub(crate) complete: bool,
}

impl Received {
    /// The content of a task's file.
    pub(crate) fn file(&self, task: &str, target: &str) -> Option<&[u8]> {
        let grant = self.tasks.get(task)?.grants.iter().find(|grant| grant.target == target)?;
        let value = grant.value.as_ref()?;
        self.values.get(&(value.secret.clone(), value.version)).map(Vec::as_slice)
    }
}

impl NodeStream {
    pub(crate) async fn next(&mut self) -> Result<Received, Status> {
        let mut received = Received { chunks: 0, bytes: 0, new_values: 0, ..self.base.clone() };
        loop {
            let chunk = with_timeout("an assignment", self.chunks.message()).await?;
            let chunk = chunk.ok_or_else(|| Status::cancelled("the stream ended"))?;
            if self.opener.is_none() {
                self.opener = Some(self.pair.stream_opener(&chunk.enc, &self.info).unwrap());
            }
            received.complete = chunk.applies_to.is_none();
            if received.complete && received.chunks == 0 {
                received = Received { complete: true, ..Received::default() };
            }
            let before = chunk.applies_to.unwrap_or_default();
            assert!(received.complete || before == self.base.revision, "a gap: {before:?}");
            received.revision = chunk.results_in.unwrap();
            received.chunks += 1;
            received.bytes += prost::Message::encoded_len(&chunk);
            received.new_values += chunk.values.len();
            for task in &chunk.removed_tasks {
                received.tasks.remove(task).unwrap();
            }
            for task in chunk.tasks {
                received.tasks.insert(task.id.clone(), task);
            }
            for changed in chunk.changed_grants {
                let task = received.tasks.get_mut(&changed.task).unwrap();
                for grant in changed.grants {
                    let own = task.grants.iter_mut().find(|own| own.id == grant.id);
                    *own.unwrap() = grant;
                }
            }
            for value in chunk.values {
                let opened = self.open(&value, received.revision);
                let key = value.key.unwrap();
                received.values.insert((key.secret, key.version), opened);
            }
            if !chunk.more {
                let grants = received.tasks.values().flat_map(|task| &task.grants);
                let named: BTreeSet<(String, u64)> = grants
                    .map(|grant| grant.value.clone().unwrap())
                    .map(|value| (value.secret, value.version))
                    .collect();
                assert!(
                    named.iter().all(|key| received.values.contains_key(key)),
                    "a value misses"
                );
                received.values.retain(|key, _| named.contains(key));
                self.base = received.clone();
                return Ok(received);
            }
        }
    }

    fn open(&mut self, value: &v1::ValueRecord, revision: v1::RevisionRef) -> Vec<u8> {
        let key = value.key.as_ref().unwrap();
        let value_key = keyhole_domain::ValueKey {
            secret: key.secret.parse().unwrap(),
            version: keyhole_domain::Version::new(key.version).unwrap(),
        };
        let revision = Revision { incarnation: revision.incarnation, index: revision.index };
        let opener = self.opener.as_mut().unwrap();
        let opened = opener.open(&stream_aad(&value_key, revision), &value.ciphertext).unwrap();
        opened.as_slice().to_vec()
    }

    /// Checks that nothing arrives for 300 ms.
    pub(crate) async fn assert_silent(&mut self) {
        let quiet = tokio::time::timeout(Duration::from_millis(300), self.chunks.message()).await;
        assert!(quiet.is_err(), "{quiet:?}");
    }

    pub(crate) async fn report(&mut self, revision: v1::RevisionRef) {
        let request = v1::ReportRequest { revision: Some(revision), ..Default::default() };
        self.client.report(request).await.unwrap();
    }
}
