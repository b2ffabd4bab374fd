//! A fake node inside the test process. It joins a cluster, claims tasks, and decrypts the values
//! that the manager sends.
//!
//! Invariant: a value is returned only if it was encrypted for this node. The encryption also has
//! to match the secret, version and revision that the manager sent with the value.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use keyhole_domain::{ClusterId, TaskId};
use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_proto::v1::dispatch_client::DispatchClient;
use keyhole_secmem::SecretBytes;
use keyhole_wire::cluster_size::ClusterSize;
use keyhole_wire::seal::{Aad, Protocol, ReceiverKeyPair, SealInfo, StreamOpener};
use keyhole_wire::tls::{
    Identity, LiveTls, ManagerConnection, Timeouts, certificate, connect, connect_manager,
    connect_unverified,
};
use keyhole_wire::token::JoinToken;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// A node that has joined a cluster.
#[derive(Debug)]
pub struct FakeNode {
    live: LiveTls,
    cluster: ClusterId,
    id: String,
    address: String,
    cluster_size: ClusterSize,
}

/// A connection and its TLS exporter secret.
type Connection = (DispatchClient<Channel>, [u8; 32]);

/// One file that the manager has assigned to a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignedFile {
    /// The name of the secret.
    pub name: String,
    /// The version of the secret.
    pub version: u64,
    /// The value in plaintext.
    pub bytes: Vec<u8>,
}

/// Files by task id and target.
pub type AssignedFiles = BTreeMap<(String, String), AssignedFile>;

impl FakeNode {
    /// Joins a cluster with a token, as `keyhole node run` does at its first start.
    pub async fn join(address: SocketAddr, token: &str, hostname: &str) -> Result<Self> {
        let address = address.to_string();
        let token_text = token.trim();
        let token = JoinToken::parse(token_text)?;
        let unpinned = connect_unverified(&address).await?;
        let root = CaClient::new(unpinned).get_root_ca(v1::GetRootCaRequest {}).await?;
        let root = root.into_inner().certificate.to_vec();
        ensure!(token.pins(&root), "the manager's root is not the token's");
        let (key, csr) = certificate::key_and_csr()?;
        let pinned = LiveTls::new(None, vec![root])?;
        let (channel, _) = connect(&address, &pinned).await?;
        let request = v1::JoinRequest {
            token: token_text.to_owned(),
            csr: csr.into(),
            hostname: hostname.to_owned(),
            ..Default::default()
        };
        let issued = CaClient::new(channel).join(request).await?.into_inner();
        let identity = Identity::new(to_vecs(issued.chain), key)?;
        let live = LiveTls::new(Some(identity), to_vecs(issued.roots))?;
        let cluster_size = ClusterSize { nodes: issued.cluster_size };
        Ok(Self { live, cluster: issued.cluster.parse()?, id: issued.id, address, cluster_size })
    }

    /// What the manager has said at the join.
    pub fn cluster_size(&self) -> ClusterSize {
        self.cluster_size
    }

    pub fn id(&self) -> &str {
        &self.id
    }

    /// A copy of the node's certificate and key.
    pub fn identity(&self) -> Identity {
        let identity = self.live.identity().expect("it joined");
        let chain = identity.chain().map(<[u8]>::to_vec).collect();
        let key = SecretBytes::copy_and_wipe(&mut identity.key().as_slice().to_vec());
        Identity::new(chain, key.expect("locked memory")).expect("it is one")
    }

    /// The root CAs that the node trusts.
    pub fn roots(&self) -> Vec<Vec<u8>> {
        self.live.roots()
    }

    /// Claims one new task of each service, and returns all their files in plaintext. This releases
    /// all earlier tasks of this node, because the node reports only the new tasks as running.
    pub async fn files(&self, services: &[&str], manager: &str) -> Result<AssignedFiles> {
        let (_stream, first) = self.open(services, manager).await?;
        collect_files(first.tasks, &first.values)
    }

    /// As [`FakeNode::files`], but returns the whole first assignment, and the open stream.
    pub async fn open(
        &self,
        services: &[&str],
        manager: &str,
    ) -> Result<(AssignmentStream, AssignmentUpdate)> {
        let (mut api, exporter) = self.connect().await?;
        let mut live = Vec::new();
        for service in services {
            live.push(claim(&mut api, service).await?);
        }
        self.assignments((api, exporter), StreamPosition { live, last: None }, manager).await
    }

    /// Connects to any manager, as a real node does.
    pub async fn dial(&self, address: &str, timeouts: Timeouts) -> Result<ManagerConnection> {
        Ok(connect_manager(address, &self.live, timeouts).await?)
    }

    /// Asks for the files of the tasks of an earlier stream.
    pub async fn resume(
        &self,
        connection: ManagerConnection,
        position: StreamPosition,
    ) -> Result<(AssignmentStream, AssignmentUpdate)> {
        let ManagerConnection { channel, exporter, manager } = connection;
        self.assignments((DispatchClient::new(channel), exporter), position, &manager.id).await
    }

    async fn connect(&self) -> Result<Connection> {
        let (channel, exporter) = connect(&self.address, &self.live).await?;
        Ok((DispatchClient::new(channel).max_decoding_message_size(1 << 30), exporter))
    }

    async fn assignments(
        &self,
        (mut api, exporter): Connection,
        position: StreamPosition,
        manager: &str,
    ) -> Result<(AssignmentStream, AssignmentUpdate)> {
        let keys = ReceiverKeyPair::generate()?;
        let request = v1::AssignmentsRequest {
            stream_key: keys.public().as_bytes().to_vec().into(),
            last: position.last,
            live: position.live.clone(),
            answers: true,
            ..Default::default()
        };
        let chunks = api.assignments(request).await?.into_inner();
        let info = SealInfo::new(Protocol::ManagerToNode, &self.cluster, manager, &self.id)
            .exporter(&exporter);
        let (answers, receiver) = mpsc::channel(4);
        let mut answering = api.clone();
        tokio::spawn(
            async move { answering.tell_reads(ReceiverStream::new(receiver)).await.map(drop) },
        );
        let mut stream = AssignmentStream {
            api,
            chunks,
            answers,
            keys,
            info,
            opener: None,
            position,
            version: 1,
        };
        let first = stream.next().await?;
        Ok((stream, first))
    }
}

/// One change of the node's assignment.
#[derive(Debug, Default)]
pub struct AssignmentUpdate {
    /// The tasks that are new or changed.
    pub tasks: Vec<v1::AssignedTaskRecord>,
    /// The new values in plaintext, by secret and version.
    pub values: BTreeMap<(String, u64), Vec<u8>>,
    pub cluster_size: Option<ClusterSize>,
}

/// What a node takes from one stream to the next.
#[derive(Debug, Clone, Default)]
pub struct StreamPosition {
    /// The ids of the node's tasks.
    live: Vec<String>,
    /// The revision of the last change.
    last: Option<v1::RevisionRef>,
}

/// The open stream on which a manager sends a node's assignments.
#[derive(Debug)]
pub struct AssignmentStream {
    api: DispatchClient<Channel>,
    chunks: tonic::Streaming<v1::AssignmentPart>,
    answers: mpsc::Sender<v1::ReadsAnswer>,
    keys: ReceiverKeyPair,
    info: SealInfo,
    opener: Option<StreamOpener>,
    /// The version of the last value.
    version: u64,
    position: StreamPosition,
}

impl AssignmentStream {
    pub fn position(&self) -> StreamPosition {
        self.position.clone()
    }

    /// Claims a new task. Its files come with a later change.
    pub async fn claim(&mut self, service: &str) -> Result<()> {
        self.position.live.push(claim(&mut self.api, service).await?);
        Ok(())
    }

    /// Reports that the node shows the last change.
    pub async fn confirm(&mut self) -> Result<()> {
        let revision = self.position.last;
        self.api.report(v1::ReportRequest { revision, ..Default::default() }).await?;
        Ok(())
    }

    /// Waits for the next change and reads all its chunks. Meanwhile, it answers each poll for
    /// reads with the claim that `cat` has read the last value in every task.
    pub async fn next(&mut self) -> Result<AssignmentUpdate> {
        let mut assigned = AssignmentUpdate::default();
        loop {
            let chunk = self.chunks.message().await?.context("the stream ended early")?;
            if let Some(question) = chunk.question {
                self.send(self.usual_answer(&question)).await?;
                continue;
            }
            if !chunk.enc.is_empty() {
                self.opener = Some(self.keys.stream_opener(&chunk.enc, &self.info)?);
            }
            let opener = self.opener.as_mut().context("no part had HPKE's key")?;
            let revision = chunk.results_in.context("a part without a revision")?;
            for record in &chunk.values {
                let key = record.key.clone().context("a value without a key")?;
                let aad = Aad::new()
                    .text(&key.secret)
                    .number(key.version)
                    .number(revision.incarnation)
                    .number(revision.index);
                let opened = opener.open(&aad, &record.ciphertext)?;
                self.version = key.version;
                assigned.values.insert((key.secret, key.version), opened.as_slice().to_vec());
            }
            assigned.tasks.extend(chunk.tasks);
            if let Some(nodes) = chunk.cluster_size {
                assigned.cluster_size = Some(ClusterSize { nodes });
            }
            if !chunk.more {
                self.position.last = Some(revision);
                return Ok(assigned);
            }
        }
    }

    /// Waits for the next poll, and skips all changes.
    pub async fn next_question(&mut self) -> Result<v1::ReadsQuestion> {
        loop {
            let chunk = self.chunks.message().await?.context("the stream ended early")?;
            if let Some(question) = chunk.question {
                return Ok(question);
            }
        }
    }

    pub async fn send(&self, answer: v1::ReadsAnswer) -> Result<()> {
        self.answers.send(answer).await.context("the manager takes no answers")
    }

    /// The answer that `cat` has read the last value in every task.
    pub fn usual_answer(&self, question: &v1::ReadsQuestion) -> v1::ReadsAnswer {
        let reads = self
            .position
            .live
            .iter()
            .map(|task| v1::SecretReads {
                task: task.clone(),
                secret: question.secret.clone(),
                version: self.version,
                at: 1,
                program: "cat".to_owned(),
                shown: vec![self.version],
                checked: true,
                ..Default::default()
            })
            .collect();
        v1::ReadsAnswer { question: question.number, reads, complete: true, ..Default::default() }
    }
}

fn to_vecs(list: Vec<impl AsRef<[u8]>>) -> Vec<Vec<u8>> {
    list.iter().map(|der| der.as_ref().to_vec()).collect()
}

async fn claim(api: &mut DispatchClient<Channel>, service: &str) -> Result<String> {
    let mut entropy = [0; 16];
    getrandom::fill(&mut entropy).map_err(|error| anyhow::anyhow!("{error}"))?;
    let id = TaskId::from_entropy(entropy).to_string();
    let request = v1::ClaimTaskRequest {
        id: id.clone(),
        service: service.to_owned(),
        cgroup: "/test".to_owned(),
        pod_token: String::new(),
        is_running: false,
        succeeds: String::new(),
    };
    let reply = api.claim_task(request).await?.into_inner();
    ensure!(reply.rejected.is_empty(), "claim of {service}: {}", reply.rejected);
    Ok(id)
}

fn collect_files(
    tasks: Vec<v1::AssignedTaskRecord>,
    values: &BTreeMap<(String, u64), Vec<u8>>,
) -> Result<AssignedFiles> {
    let mut files = AssignedFiles::new();
    for task in tasks {
        if !task.rejected.is_empty() {
            bail!("task {} of {} was rejected: {}", task.id, task.service, task.rejected);
        }
        for grant in task.grants {
            let key = grant.value.context("a grant without a value")?;
            let secret = key.secret;
            let version = key.version;
            let bytes = values.get(&(secret, version)).context("a grant whose value is missing")?;
            ensure!(bytes.len() == grant.size as usize, "{}: size {}", grant.target, grant.size);
            let file = AssignedFile { name: grant.name, version, bytes: bytes.clone() };
            files.insert((task.id.clone(), grant.target), file);
        }
    }
    Ok(files)
}
