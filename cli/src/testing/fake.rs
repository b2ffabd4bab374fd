//! A fake manager with canned responses.
//!
//! A real manager can run in process without root, but it cannot produce what these tests assert:
//!
//! - Output is compared byte for byte, including ids, timestamps, Raft indexes, tokens and keys. A
//!   real manager uses random numbers and the system clock.
//! - It does not have some calls, such as `ListProblems`, like a manager of another release.
//! - It freezes transient states and faults: a lagging learner, an unfinished shred, and delivery
//!   and backup streams that break off.
//! - It reports connected nodes with tasks and readers. Real nodes need root for FUSE and cgroups.
//! - It records requests with their unsealed values, which the operator API never returns.
//!
//! The tests in `tests/tests` run the CLI against real managers.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use keyhole_domain::ClusterId;
use keyhole_proto::v1::operator_server::{Operator, OperatorServer};
use keyhole_proto::v1::*;
use keyhole_secmem::SecretBytes;
use keyhole_wire::seal::{
    Aad, Protocol, ReceiverKeyPair, ReceiverPublicKey, SealInfo, StreamOpener, seal_one,
};
use tonic::{Request, Response, Status};

use crate::testing::BASE_TIME;

const MINUTE: u64 = 60_000_000_000;

#[derive(Clone)]
pub(super) struct FakeManager {
    key: Arc<ReceiverKeyPair>,
    cluster: ClusterId,
    requests: Arc<Mutex<Vec<String>>>,
    /// Values of one request share a key agreement.
    opener: Arc<Mutex<Option<StreamOpener>>>,
    /// The messages that `WatchDelivery` sends, in this order.
    pub(super) progress: Vec<DeliveryProgress>,
}

impl FakeManager {
    pub(super) fn new() -> Self {
        Self {
            key: Arc::new(ReceiverKeyPair::generate().unwrap()),
            cluster: ClusterId::from_entropy([9; 16]),
            requests: Arc::default(),
            opener: Arc::default(),
            progress: Vec::new(),
        }
    }

    pub(super) fn service(&self) -> OperatorServer<Self> {
        OperatorServer::new(self.clone())
    }

    /// The changes that were requested.
    pub(super) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    fn record(&self, request: String) {
        self.requests.lock().unwrap().push(request);
    }

    fn open(
        &self,
        operation: &str,
        name: &str,
        sealed: Option<SealedInput>,
    ) -> Result<String, Status> {
        let sealed = sealed.ok_or_else(|| Status::invalid_argument("no value"))?;
        let info = SealInfo::new(Protocol::CliToManager, &self.cluster, "operator", "m1");
        let aad = Aad::new().text(operation).text(name);
        let mut opener = self.opener.lock().unwrap();
        if !sealed.enc.is_empty() {
            *opener = Some(self.key.stream_opener(&sealed.enc, &info).unwrap());
        }
        let value = opener.as_mut().unwrap().open(&aad, &sealed.ciphertext).unwrap();
        Ok(String::from_utf8_lossy(value.as_slice()).into_owned())
    }
}

fn id(letter: char) -> String {
    letter.to_string().repeat(25)
}

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
}

fn operator(letter: char, name: &str) -> OperatorInfo {
    OperatorInfo {
        id: id(letter),
        name: name.to_owned(),
        role: OperatorRole::Writer.into(),
        secrets: vec!["web-*".to_owned(), "db".to_owned()],
        services: vec!["web".to_owned()],
        created_at: BASE_TIME,
        expires_at: BASE_TIME + 86_400_000_000_000,
        seconds: 86_400,
        recipients: Vec::new(),
        pods: None,
        login: None,
        ends_at: None,
    }
}

fn secret(letter: char, name: &str, current: u64) -> SecretInfo {
    let versions = (1..=current).map(|version| VersionInfo {
        has_failed_rollout: false,
        is_leaked: false,
        version,
        created_at: BASE_TIME + (version - 1) * MINUTE,
        size: 32,
        current: version == current,
        pinned: version == 1 && current > 1,
        expires_at: if version == 3 { BASE_TIME + 9 * 24 * 60 * MINUTE } else { 0 },
        inputs: Vec::new(),
        author: Default::default(),
        trial: String::new(),
    });
    SecretInfo {
        id: id(letter),
        name: name.to_owned(),
        labels: labels(&[("env", "prod")]),
        created_at: BASE_TIME,
        updated_at: BASE_TIME + (current - 1) * MINUTE,
        index: 12,
        current,
        versions: versions.collect(),
        services: vec!["web".to_owned()],
        ..Default::default()
    }
}

fn service(constraints: &[&str]) -> ServiceInfo {
    let grant = GrantInfo {
        id: 7,
        secret_id: id('a'),
        secret_name: "db10".to_owned(),
        target: "db/password".to_owned(),
        uid: 33,
        gid: 33,
        mode: 0o400,
        pinned: 1,
        reads: String::new(),
        window: 0,
        field: None,
        field_source: String::new(),
    };
    ServiceInfo {
        id: id('s'),
        name: "web".to_owned(),
        created_at: BASE_TIME,
        updated_at: BASE_TIME,
        index: 14,
        spec: Some(SpecInfo {
            omitted_grants: 0,
            any_node: false,
            labels: labels(&[("tier", "front")]),
            grants: vec![grant],
            constraints: constraints.iter().map(|c| (*c).to_owned()).collect(),
            pods: Vec::new(),
            update: Default::default(),
        }),
        previous: None,
        running: 2,
        ..Default::default()
    }
}

fn node(letter: char, hostname: &str, connected: bool) -> NodeInfo {
    NodeInfo {
        id: id(letter),
        hostname: hostname.to_owned(),
        labels: labels(&[("zone", "eu")]),
        availability: Availability::Active.into(),
        joined_at: BASE_TIME,
        index: 3,
        connected,
        address: "10.0.0.7:51000".to_owned(),
        revision: connected.then_some(RevisionRef { incarnation: 1, index: 57 }),
        tasks: 1,
        version: if connected { "0.1.0".to_owned() } else { String::new() },
        away_since: if connected { 0 } else { BASE_TIME },
        ..Default::default()
    }
}

fn manager(letter: char, member: u64) -> ManagerInfo {
    let leader = member == 1;
    ManagerInfo {
        member,
        id: id(letter),
        hostname: format!("manager-{member}"),
        address: format!("10.0.0.{member}:7070"),
        leader,
        voter: leader,
        voter_wanted: true,
        reached: true,
        behind: if leader { 0 } else { 1700 },
        trouble: if leader { String::new() } else { "it is catching up".to_owned() },
        store_number: if leader { 3 } else { 2 },
        store_locked: true,
        store_written_at: if leader { BASE_TIME } else { 0 },
        store_behind: !leader,
        store_work: String::new(),
        version: if leader { "0.2.0" } else { "0.1.0" }.to_owned(),
        away_since: 0,
        ..Default::default()
    }
}

fn task(letter: char, state: &str, reason: &str, ended: bool) -> TaskInfo {
    TaskInfo {
        id: id(letter),
        service_id: id('s'),
        service_name: "web".to_owned(),
        node_id: id('n'),
        node_hostname: "alpha".to_owned(),
        cgroup: "/sys/fs/cgroup/keyhole/x".to_owned(),
        claimed_at: BASE_TIME,
        state: state.to_owned(),
        reason: reason.to_owned(),
        ended_at: if ended { BASE_TIME + MINUTE } else { 0 },
        pod: String::new(),
    }
}

fn changed(name: &str, version: u64) -> SecretChanged {
    SecretChanged {
        has_window: false,
        id: id('a'),
        name: name.to_owned(),
        version,
        revision: Some(RevisionRef { incarnation: 1, index: 60 }),
        expires_at: 0,
        warnings: Vec::new(),
        results: Vec::new(),
        causes_restarts: false,
        reactions: Default::default(),
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

fn removed(letter: char, reference: &str) -> Response<Removed> {
    let name =
        if reference == id(letter) { format!("name-of-{letter}") } else { reference.to_owned() };
    Response::new(Removed { id: id(letter), name, ..Removed::default() })
}

#[tonic::async_trait]
impl Operator for FakeManager {
    async fn get_seal_key(&self, _: Request<GetSealKeyRequest>) -> RpcResult<SealKey> {
        Ok(Response::new(SealKey {
            cluster: self.cluster.to_string(),
            manager: "m1".to_owned(),
            public_key: self.key.public().as_bytes().to_vec().into(),
            ..Default::default()
        }))
    }

    async fn create_secret(
        &self,
        request: Request<CreateSecretRequest>,
    ) -> RpcResult<SecretChanged> {
        let request = request.into_inner();
        let value = self.open("create", &request.name, request.value)?;
        let mut labels: Vec<_> = request.labels.into_iter().collect();
        labels.sort();
        self.record(format!("create {} {labels:?} {value}", request.name));
        Ok(Response::new(changed(&request.name, 1)))
    }

    async fn rotate_secrets(
        &self,
        request: Request<RotateSecretsRequest>,
    ) -> RpcResult<SecretsChanged> {
        let mut secrets = Vec::new();
        for item in request.into_inner().items {
            let value = self.open("rotate", &item.secret, item.value)?;
            self.record(format!("rotate {} {value}", item.secret));
            secrets.push(changed(&item.secret, 2));
        }
        Ok(Response::new(SecretsChanged { secrets }))
    }

    /// Here, `new` does not exist, and `same` has each value already.
    async fn apply_secrets(
        &self,
        request: Request<ApplySecretsRequest>,
    ) -> RpcResult<SecretsApplied> {
        let ApplySecretsRequest { items, labels, .. } = request.into_inner();
        let mut applied = Vec::new();
        for item in items {
            let value = self.open("apply", &item.secret, item.value)?;
            self.record(format!("apply {} {labels:?} {value}", item.secret));
            let created = item.secret == "new";
            let same = item.secret == "same";
            applied.push(secrets_applied::Item {
                secret: Some(changed(&item.secret, if created { 1 } else { 2 })),
                created,
                rotated: !created && !same,
                labelled: same && !labels.is_empty(),
                ..Default::default()
            });
        }
        Ok(Response::new(SecretsApplied { items: applied }))
    }

    async fn compare_secret(
        &self,
        _: Request<CompareSecretRequest>,
    ) -> RpcResult<SecretComparison> {
        Err(Status::unimplemented(""))
    }

    async fn restore_secret(&self, _: Request<RestoreSecretRequest>) -> RpcResult<SecretChanged> {
        Err(Status::unimplemented(""))
    }

    async fn list_removed_secrets(&self, _: Request<ListRequest>) -> RpcResult<RemovedSecretList> {
        Err(Status::unimplemented(""))
    }

    async fn rollback_secrets(
        &self,
        _: Request<RollbackSecretsRequest>,
    ) -> RpcResult<SecretsChanged> {
        Err(Status::unimplemented(""))
    }

    async fn rollback_secret(
        &self,
        request: Request<RollbackSecretRequest>,
    ) -> RpcResult<SecretChanged> {
        let request = request.into_inner();
        self.record(format!("rollback {} {}", request.secret, request.to));
        Ok(Response::new(changed(&request.secret, 1)))
    }

    async fn update_secret(
        &self,
        request: Request<UpdateSecretRequest>,
    ) -> RpcResult<SecretChanged> {
        let request = request.into_inner();
        self.record(format!(
            "label {} {:?} {:?}",
            request.secret, request.label_add, request.label_rm
        ));
        Ok(Response::new(changed(&request.secret, 1)))
    }

    /// The previous specs of two services have the secret `old`.
    async fn remove_secret(&self, request: Request<RemoveSecretRequest>) -> RpcResult<Removed> {
        let RemoveSecretRequest { secret: name, forget_previous, .. } = request.into_inner();
        if name == "db10" {
            return Err(Status::failed_precondition(
                "secret 'db10' is in use by the following service(s): web; remove it from them first",
            ));
        }
        self.record(format!("rm {name}"));
        let mut removed = removed('a', &name);
        if name == "old" && forget_previous {
            removed.get_mut().services = vec!["api".to_owned(), "web".to_owned()];
        }
        Ok(removed)
    }

    async fn list_secrets(&self, _: Request<ListObjectsRequest>) -> RpcResult<SecretList> {
        let secrets = vec![secret('a', "db10", 3), secret('b', "db2", 1)];
        Ok(Response::new(SecretList { secrets }))
    }

    async fn inspect_secret(&self, request: Request<ObjectRequest>) -> RpcResult<SecretInfo> {
        match request.into_inner().object.as_str() {
            "db10" => Ok(Response::new(secret('a', "db10", 2))),
            name => Err(Status::not_found(format!("secret {name} not found"))),
        }
    }

    async fn list_rotations(&self, _: Request<ListRequest>) -> RpcResult<RotationList> {
        Ok(Response::new(RotationList::default()))
    }

    async fn search(&self, _: Request<SearchRequest>) -> RpcResult<SearchResults> {
        Ok(Response::new(SearchResults::default()))
    }

    async fn follow_store(&self, _: Request<FollowStoreRequest>) -> RpcResult<FollowStoreReply> {
        Ok(Response::new(FollowStoreReply::default()))
    }

    async fn apply_services(&self, _: Request<ApplyServicesRequest>) -> RpcResult<ServicesApplied> {
        Ok(Response::new(ServicesApplied::default()))
    }

    async fn ask_rotation(&self, _: Request<AskRotationRequest>) -> RpcResult<RotationList> {
        Ok(Response::new(RotationList::default()))
    }

    async fn rotate_at_source(
        &self,
        _: Request<RotateAtSourceRequest>,
    ) -> RpcResult<RotateAtSourceReply> {
        Ok(Response::new(RotateAtSourceReply::default()))
    }

    async fn list_problems(&self, _: Request<ListProblemsRequest>) -> RpcResult<ProblemList> {
        Err(Status::unimplemented(""))
    }

    async fn rollout_status(&self, _: Request<RolloutStatusRequest>) -> RpcResult<RolloutList> {
        Ok(Response::new(RolloutList::default()))
    }

    async fn secret_statuses(
        &self,
        _: Request<SecretStatusesRequest>,
    ) -> RpcResult<SecretDeliveryList> {
        Err(Status::unimplemented(""))
    }

    async fn secret_status(&self, _: Request<ObjectRequest>) -> RpcResult<SecretDelivery> {
        let judged = |state: &str, uses_old: Verdict| {
            let uses_old = uses_old.into();
            let state = state.to_owned();
            Some(TaskJudgement { state, uses_old, uses_unexpected: uses_old, ..Default::default() })
        };
        let delivery = |letter, version, connected| TaskDelivery {
            judgement: judged(
                if connected { "unknown" } else { "unreachable" },
                Verdict::default(),
            ),
            task: id(letter),
            service: "web".to_owned(),
            node: id('n'),
            hostname: "alpha".to_owned(),
            version,
            entitled: 3,
            connected,
            ..Default::default()
        };
        // A program chooses its own name, and must not control the operator's terminal with it.
        let at = BASE_TIME;
        let program = "ja\x1bva".to_owned();
        let holder = Holder { version: 1, at, program, pid: 7, ..Default::default() };
        let reads = Some(SecretReads { version: 1, holders: vec![holder], ..Default::default() });
        let old = TaskDelivery {
            reads,
            outdated: Verdict::Yes.into(),
            judgement: judged("behind", Verdict::Yes),
            ..delivery('y', 2, true)
        };
        Ok(Response::new(SecretDelivery {
            id: id('a'),
            name: "db10".to_owned(),
            current: 3,
            tasks: vec![delivery('x', 3, true), old, delivery('z', 0, false)],
            ..Default::default()
        }))
    }

    type WatchDeliveryStream =
        Pin<Box<dyn tokio_stream::Stream<Item = Result<DeliveryProgress, Status>> + Send>>;

    async fn watch_delivery(
        &self,
        request: Request<WatchDeliveryRequest>,
    ) -> RpcResult<Self::WatchDeliveryStream> {
        let request = request.into_inner();
        self.record(format!("watch {:?} {}", request.revision, request.secrets.len()));
        let steps: Vec<_> = self.progress.iter().cloned().map(Ok).collect();
        Ok(Response::new(Box::pin(tokio_stream::iter(steps))))
    }

    type BackupStream =
        Pin<Box<dyn tokio_stream::Stream<Item = Result<BackupPart, Status>> + Send>>;

    async fn backup(&self, request: Request<BackupRequest>) -> RpcResult<Self::BackupStream> {
        let request = request.into_inner();
        self.record(format!("backup to {:?} {}", request.recipients, request.passphrase.is_some()));
        let header =
            BackupHeader { cluster: id('c'), incarnation: 1, index: 60, ..Default::default() };
        let first = BackupPart {
            data: b"one ".to_vec().into(),
            header: Some(header),
            ..Default::default()
        };
        let rest = match request.recipients.first().map(String::as_str) {
            Some("age1broken") => {
                Err(Status::internal("cannot make the backup; see the manager's log"))
            }
            _ => Ok(BackupPart { data: b"two".to_vec().into(), ..Default::default() }),
        };
        Ok(Response::new(Box::pin(tokio_stream::iter([Ok(first), rest]))))
    }

    async fn create_service(
        &self,
        request: Request<CreateServiceRequest>,
    ) -> RpcResult<ServiceChanged> {
        let request = request.into_inner();
        self.record(format!(
            "service {} {:?} {:?}",
            request.name, request.grants, request.constraints
        ));
        Ok(Response::new(ServiceChanged {
            added_constraint: Default::default(),
            id: id('s'),
            name: request.name,
            revision: None,
            warnings: vec!["no constraint: any node may run it".to_owned()],
        }))
    }

    async fn update_service(
        &self,
        request: Request<UpdateServiceRequest>,
    ) -> RpcResult<ServiceChanged> {
        let request = request.into_inner();
        self.record(format!("update {:?} {:?}", request.secret_rm, request.constraint_add));
        Ok(Response::new(ServiceChanged {
            id: id('s'),
            name: "web".to_owned(),
            ..Default::default()
        }))
    }

    async fn open_window(&self, request: Request<ObjectRequest>) -> RpcResult<ServiceChanged> {
        let object = request.into_inner().object;
        self.rollback_service(Request::new(RollbackServiceRequest { object, ..Default::default() }))
            .await
    }

    async fn rollback_service(
        &self,
        request: Request<RollbackServiceRequest>,
    ) -> RpcResult<ServiceChanged> {
        match request.into_inner().object.as_str() {
            "future" => Err(Status::unimplemented("")),
            name => Ok(Response::new(ServiceChanged {
                id: id('s'),
                name: name.to_owned(),
                ..Default::default()
            })),
        }
    }

    async fn remove_service(&self, request: Request<RemoveServiceRequest>) -> RpcResult<Removed> {
        let name = request.into_inner().object;
        self.record(format!("rm {name}"));
        Ok(removed('s', &name))
    }

    async fn list_services(&self, _: Request<ListObjectsRequest>) -> RpcResult<ServiceList> {
        Ok(Response::new(ServiceList { services: vec![service(&["node.labels.zone==eu"])] }))
    }

    async fn inspect_service(&self, _: Request<ObjectRequest>) -> RpcResult<ServiceInfo> {
        Ok(Response::new(service(&[])))
    }

    async fn service_tasks(&self, _: Request<ObjectRequest>) -> RpcResult<TaskList> {
        Ok(Response::new(TaskList {
            tasks: vec![
                task('t', "Complete", "", true),
                task('u', "Rejected", "node alpha does not meet\nnode.labels.zone==eu", false),
                task('v', "Running", "", false),
            ],
        }))
    }

    async fn find_managers(&self, _: Request<FindManagersRequest>) -> RpcResult<FoundManagers> {
        Ok(Response::new(FoundManagers { managers: vec!["127.0.0.1:1".to_owned()] }))
    }

    async fn list_managers(&self, _: Request<ListRequest>) -> RpcResult<ManagerList> {
        Ok(Response::new(ManagerList { managers: vec![manager('p', 2), manager('m', 1)] }))
    }

    async fn promote_manager(&self, request: Request<ObjectRequest>) -> RpcResult<ManagerInfo> {
        self.record(request.into_inner().object);
        Ok(Response::new(manager('p', 2)))
    }

    async fn demote_manager(&self, request: Request<ObjectRequest>) -> RpcResult<ManagerInfo> {
        self.record(request.into_inner().object);
        Ok(Response::new(manager('m', 1)))
    }

    async fn remove_manager(&self, request: Request<ObjectRequest>) -> RpcResult<Removed> {
        let name = request.into_inner().object;
        self.record(name.clone());
        Ok(removed('p', &name))
    }

    async fn transfer_leader(&self, request: Request<TransferRequest>) -> RpcResult<ManagerInfo> {
        self.record(request.into_inner().to);
        Ok(Response::new(manager('m', 1)))
    }

    async fn list_nodes(&self, _: Request<ListNodesRequest>) -> RpcResult<NodeList> {
        Ok(Response::new(NodeList {
            nodes: vec![node('o', "beta", false), node('n', "alpha", true)],
            with_expired: true,
        }))
    }

    async fn inspect_node(&self, _: Request<ObjectRequest>) -> RpcResult<NodeInfo> {
        Ok(Response::new(node('n', "alpha", true)))
    }

    async fn update_node(&self, request: Request<UpdateNodeRequest>) -> RpcResult<NodeInfo> {
        let request = request.into_inner();
        self.record(format!("{} {:?} {}", request.node, request.label_add, request.availability));
        Ok(Response::new(node('n', "alpha", true)))
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> RpcResult<Removed> {
        let request = request.into_inner();
        if !request.force {
            return Err(Status::failed_precondition(format!("node {} is connected", request.node)));
        }
        self.record(format!("rm {}", request.node));
        Ok(removed('n', &request.node))
    }

    async fn node_tasks(&self, _: Request<ObjectRequest>) -> RpcResult<TaskList> {
        Ok(Response::new(TaskList { tasks: vec![task('v', "Running", "", false)] }))
    }

    async fn create_operator(
        &self,
        request: Request<CreateOperatorRequest>,
    ) -> RpcResult<OperatorCertificate> {
        let request = request.into_inner();
        if request.name == "taken" {
            return Err(Status::already_exists("operator taken already exists"));
        }
        self.record(format!(
            "create operator {} {:?} {:?} {:?} for {} s",
            request.name,
            request.role(),
            request.secrets,
            request.services,
            request.seconds
        ));
        Ok(Response::new(OperatorCertificate {
            subject: None,
            warning: None,
            operator: Some(operator('o', &request.name)),
            cluster: self.cluster.to_string(),
            chain: vec![vec![1, 2, 3].into()],
            roots: vec![vec![4, 5, 6].into()],
            managers: vec!["10.0.0.1:7070".to_owned()],
        }))
    }

    async fn renew_operator(
        &self,
        _: Request<RenewOperatorRequest>,
    ) -> RpcResult<OperatorCertificate> {
        Err(Status::failed_precondition("use a context"))
    }

    async fn list_operators(&self, _: Request<ListRequest>) -> RpcResult<OperatorList> {
        let admin = OperatorInfo {
            role: OperatorRole::Admin.into(),
            secrets: vec![],
            services: vec![],
            ..operator('p', "root10")
        };
        Ok(Response::new(OperatorList { operators: vec![admin, operator('o', "root2")] }))
    }

    async fn inspect_operator(&self, request: Request<ObjectRequest>) -> RpcResult<OperatorInfo> {
        match request.into_inner().object.as_str() {
            "none" => Err(Status::not_found("operator none not found")),
            name => Ok(Response::new(operator('o', name))),
        }
    }

    async fn set_operator_end(
        &self,
        request: Request<SetOperatorEndRequest>,
    ) -> RpcResult<OperatorInfo> {
        Ok(Response::new(operator('o', &request.into_inner().operator)))
    }

    async fn remove_operator(&self, request: Request<ObjectRequest>) -> RpcResult<Removed> {
        let name = request.into_inner().object;
        self.record(format!("remove operator {name}"));
        Ok(removed('o', &name))
    }

    async fn ask_audit(&self, _: Request<AuditQuestion>) -> RpcResult<AuditAnswer> {
        Ok(Response::new(AuditAnswer::default()))
    }

    async fn audit_heads(&self, _: Request<AuditHeadsRequest>) -> RpcResult<AuditHeadsReply> {
        Ok(Response::new(AuditHeadsReply::default()))
    }

    async fn cluster_status(&self, _: Request<ClusterStatusRequest>) -> RpcResult<ClusterInfo> {
        Ok(Response::new(ClusterInfo {
            warnings: Vec::new(),
            has_group_tokens: false,
            id: id('c'),
            incarnation: 1,
            created_at: BASE_TIME,
            managers: vec![manager('m', 1), manager('p', 2)],
            health: "ok".to_owned(),
            level: 1,
            term: 1,
            last_log: 61,
            applied: 60,
            snapshot: 50,
            unconstrained: Unconstrained::Allow.into(),
            quota_bytes: 1 << 30,
            value_bytes: 96,
            certificate_seconds: 86_400,
            ca_expires_at: BASE_TIME + 20 * 365 * 24 * 60 * MINUTE,
            certificate_expires_at: BASE_TIME + 24 * 60 * MINUTE,
            secrets: 2,
            services: 1,
            nodes: 2,
            connected: 1,
            epoch: 1,
            under_old_keys: 0,
            locked: false,
            autolock: true,
            store_number: 3,
            shred: Some(ShredInfo { at: BASE_TIME, done: false, values: false, members: vec![2] }),
            refused: 3,
            audits: vec![ManagerAudit {
                member: 1,
                id: id('m'),
                heads: vec![AuditHead { seq: 44, hash: Default::default(), at: BASE_TIME }],
            }],
            last_backup_at: BASE_TIME,
            ca_number: 1,
            ca_since: BASE_TIME,
            keys_since: BASE_TIME,
            former_certificates: 0,
            awaited_renewals: Vec::new(),
            ca_certificate: vec![7; 50].into(),
            unlock_key_unseen: false,
            backup_of_former_ca: true,
            former_cas_until: 0,
        }))
    }

    async fn update_cluster(
        &self,
        request: Request<UpdateClusterRequest>,
    ) -> RpcResult<ClusterInfo> {
        let request = request.into_inner();
        self.record(format!("{:?} {:?}", request.quota_bytes, request.certificate_seconds));
        Ok(Response::new(ClusterInfo { id: id('c'), ..Default::default() }))
    }

    async fn rotate_ca(&self, _: Request<RotateCaRequest>) -> RpcResult<ClusterInfo> {
        Ok(Response::new(ClusterInfo { ca_number: 2, ..Default::default() }))
    }

    async fn rotate_keys(&self, _: Request<RotateKeysRequest>) -> RpcResult<ClusterInfo> {
        Ok(Response::new(ClusterInfo { epoch: 2, under_old_keys: 7, ..Default::default() }))
    }

    async fn rotate_store_keys(
        &self,
        _: Request<RotateStoreKeysRequest>,
    ) -> RpcResult<ClusterInfo> {
        Ok(Response::new(ClusterInfo { store_number: 2, ..Default::default() }))
    }

    async fn shred(&self, _: Request<ShredRequest>) -> RpcResult<ClusterInfo> {
        let shred = Some(ShredInfo { at: BASE_TIME, values: true, ..Default::default() });
        Ok(Response::new(ClusterInfo { shred, ..Default::default() }))
    }

    async fn unlock_key(&self, request: Request<UnlockKeyRequest>) -> RpcResult<UnlockKeyReply> {
        let request = request.into_inner();
        self.record(format!("rotate {} seen {}", request.rotate, request.seen));
        if request.seen != 0 {
            return Ok(Response::new(UnlockKeyReply { key: None, number: request.seen }));
        }
        let to = ReceiverPublicKey::try_from(request.reply_key.as_ref()).unwrap();
        let info = SealInfo::new(Protocol::ManagerToCli, &self.cluster, "m1", "operator");
        let key = SecretBytes::copy_and_wipe(&mut b"KHKEY-1-key".to_vec()).unwrap();
        let sealed = seal_one(&to, &info, &Aad::new().text("unlock key"), &key).unwrap();
        let enc = sealed.enc.into();
        let ciphertext = sealed.ciphertext.into();
        Ok(Response::new(UnlockKeyReply { key: Some(SealedInput { enc, ciphertext }), number: 3 }))
    }

    async fn unlock(&self, _: Request<UnlockRequest>) -> RpcResult<UnlockReply> {
        Ok(Response::new(UnlockReply {}))
    }

    async fn join_token(&self, _: Request<JoinTokenRequest>) -> RpcResult<JoinTokenReply> {
        Ok(Response::new(JoinTokenReply {
            has_stale_group_tokens: false,
            expired_nodes: 0,
            expires_at: 0,
            token: "KH-1-digest-secret".to_owned(),
            address: "10.0.0.1:7070".to_owned(),
        }))
    }
}
