//! The gRPC service `Operator`, which operators call with the CLI.
//!
//! Invariant: each RPC is one action of [`act`]. Its handler needs the proof that the caller may do
//! this action. The rules for changes are not here, but in the crate `keyhole-state`.

mod abandoned_canaries;
mod apply;
mod audit_heads;
mod audit_queries;
mod backup;
mod canaries;
mod cluster;
mod cluster_info;
mod compare;
mod credential_users;
mod delivery;
mod expiries;
mod fields;
mod first_versions;
mod grant_edits;
mod leaks;
mod lists;
mod locked;
mod managers;
mod nodes;
pub(super) mod operators;
mod origins;
mod preview;
pub(crate) mod problems;
mod removals;
mod replies;
mod results;
mod rollbacks;
mod rollouts;
mod rotations;
mod search;
mod secret_status;
mod secrets;
mod service_file;
mod services;
mod store_keys;
mod stores;
mod tasks;
mod templates;
mod write;

use std::sync::Arc;

use keyhole_audit::SecretRef;
use keyhole_proto::v1;
use keyhole_state::ActionKind;
use keyhole_state::plan::PlanError;
use keyhole_wire::status::truncate_status;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use crate::authz::{Action, Authorized, AuthorizedOperator, Caller, act, names_secrets};
use crate::manager::Manager;
use crate::status::rejected;

pub(crate) use locked::{LockedApi, locked};

/// What the audit log says where the caller gets "not found".
const OUTSIDE_SCOPE: &str = "not in the operator's scope";

/// The gRPC service `Operator`. One type serves both cases, because tonic's server is compiled again
/// for each type.
#[derive(Clone)]
pub(crate) enum OperatorApi {
    Running(Arc<Manager>),
    /// Answers only four calls. All others fail, and the error says that the manager is locked.
    Locked(LockedApi),
}

impl OperatorApi {
    fn manager(&self) -> Result<&Arc<Manager>, Status> {
        match self {
            Self::Running(manager) => Ok(manager),
            Self::Locked(_) => Err(locked()),
        }
    }
}

/// Checks the caller in the latest state, because the handler looks up names there, and another
/// manager may have changed them just now.
///
/// A new secret needs no look-up. So it is enough if the state of this manager admits the
/// caller: `State::apply` checks the caller's role and scope again, in the latest state.
async fn authorize<A: Action, T: Send + Sync>(
    manager: &Manager,
    request: &Request<T>,
) -> Result<Authorized<A>, Status> {
    match A::ACT {
        Some(ActionKind::CreateSecret) => manager.authorize_or_catch_up(request).await,
        _ => manager.authorize_latest(request).await,
    }
}

/// Authorizes a request that shows why there is no quorum. Only a local caller gets an answer
/// without one, because a remote caller may have been removed through another manager. Also
/// returns whether this manager has the latest state.
async fn authorize_without_quorum<A: Action, T: Send + Sync>(
    manager: &Manager,
    request: &Request<T>,
) -> Result<(Authorized<A>, bool), Status> {
    if !Caller::is_local(request) {
        return Ok((manager.authorize_latest(request).await?, true));
    }
    let is_current = manager.catch_up_briefly().await;
    Ok((manager.authorize(request)?, is_current))
}

fn to_status(error: PlanError) -> Status {
    match error {
        PlanError::Rejected(rejection) => rejected(&rejection),
        PlanError::InvalidArgument(message) => Status::invalid_argument(message),
        PlanError::NotFound(message) => Status::not_found(message),
        PlanError::FailedPrecondition(message) => Status::failed_precondition(message),
    }
}

/// Returns `None` for an empty string, which is how protobuf encodes an absent one.
fn non_empty(text: &str) -> Option<&str> {
    if text.is_empty() { None } else { Some(text) }
}

/// Audits "not found" as a refusal if the caller's scope is limited, because the object may exist
/// outside that scope.
fn audit_scoped_not_found(manager: &Manager, by: &AuthorizedOperator, status: &Status) {
    if status.code() == Code::NotFound && by.scope().is_limited() {
        let hidden = hidden_secrets(manager, by);
        let reason = if hidden.is_empty() { status.message() } else { OUTSIDE_SCOPE };
        manager.audit.record_attempt(by.actor(), by.action(), reason, hidden);
    }
}

/// The secrets that the request names, and that exist outside the caller's scope.
fn hidden_secrets(manager: &Manager, by: &AuthorizedOperator) -> Vec<SecretRef> {
    manager.read_scoped(by, |scoped| {
        by.named_secrets().resolve(scoped.state, |secret| scoped.secret(secret.id).is_none())
    })
}

macro_rules! operator_api {
    ($($method:ident($request:ident $(, $annotate:ident)?) -> $reply:ident: $action:ident, $handler:path $(, $wrapper:path)?;)*) => {
        #[tonic::async_trait]
        impl v1::operator_server::Operator for OperatorApi {
            $(async fn $method(
                &self,
                request: Request<v1::$request>,
            ) -> Result<Response<v1::$reply>, Status> {
                let manager = self.manager()?;
                $(let request = $annotate(request);)?
                let by = authorize::<act::$action, _>(manager, &request).await?;
                let work = $handler(manager, &by, request.into_inner());
                $(let work = $wrapper(manager, &by, Box::pin(work));)?
                let done = work.await;
                done.inspect_err(|status| audit_scoped_not_found(manager, &by, status)).map(Response::new).map_err(truncate_status)
            })*

            async fn get_seal_key(
                &self,
                request: Request<v1::GetSealKeyRequest>,
            ) -> Result<Response<v1::SealKey>, Status> {
                if let Self::Locked(api) = self {
                    return api.seal_key(&request).map(Response::new);
                }
                let manager = self.manager()?;
                let by = manager.authorize_latest::<act::GetSealKey, _>(&request).await?;
                secrets::seal_key(manager, &by, request.into_inner()).await.map(Response::new)
            }

            async fn unlock(
                &self,
                request: Request<v1::UnlockRequest>,
            ) -> Result<Response<v1::UnlockReply>, Status> {
                if let Self::Locked(api) = self {
                    return api.unlock_with_request(request).await.map(Response::new);
                }
                let manager = self.manager()?;
                manager.authorize::<act::Unlock, _>(&request)?;
                Err(Status::failed_precondition("this manager is not locked"))
            }

            // Without a leader, this manager cannot catch up with the cluster. A local caller still
            // gets an answer: no manager leads. A remote caller may have been removed through
            // another manager, so this manager has to catch up first.
            async fn cluster_status(
                &self,
                request: Request<v1::ClusterStatusRequest>,
            ) -> Result<Response<v1::ClusterInfo>, Status> {
                if let Self::Locked(api) = self {
                    return api.status(&request).map(Response::new);
                }
                let manager = self.manager()?;
                let by = if Caller::is_local(&request) {
                    manager.authorize::<act::ClusterStatus, _>(&request)?
                } else {
                    manager.authorize_latest::<act::ClusterStatus, _>(&request).await?
                };
                cluster::status(manager, &by).await.map(Response::new)
            }

            async fn list_managers(
                &self,
                request: Request<v1::ListRequest>,
            ) -> Result<Response<v1::ManagerList>, Status> {
                let manager = self.manager()?;
                let (by, _) = authorize_without_quorum::<act::ListManagers, _>(manager, &request).await?;
                managers::list(manager, &by, request.into_inner()).await.map(Response::new)
            }

            async fn list_problems(
                &self,
                request: Request<v1::ListProblemsRequest>,
            ) -> Result<Response<v1::ProblemList>, Status> {
                if let Self::Locked(api) = self {
                    return api.status(&request).map(problems::locked_list).map(Response::new);
                }
                let manager = self.manager()?;
                let (by, is_current) = authorize_without_quorum::<act::ListProblems, _>(manager, &request).await?;
                let sees_cluster = manager.allows::<act::ClusterStatus, _>(&request);
                let skip_unused = request.get_ref().skip_unused;
                let viewer = problems::ProblemViewer { scope: by.scope(), sees_cluster, skip_unused };
                problems::list(manager, &by, viewer, is_current).await.map(Response::new)
            }

            type WatchDeliveryStream = ReceiverStream<Result<v1::DeliveryProgress, Status>>;

            async fn watch_delivery(
                &self,
                request: Request<v1::WatchDeliveryRequest>,
            ) -> Result<Response<Self::WatchDeliveryStream>, Status> {
                let manager = self.manager()?;
                let by = manager.authorize_latest::<act::WatchDelivery, _>(&request).await?;
                delivery::watch(manager.clone(), by, request.into_inner()).map(Response::new)
            }

            type BackupStream = ReceiverStream<Result<v1::BackupPart, Status>>;

            async fn backup(
                &self,
                request: Request<v1::BackupRequest>,
            ) -> Result<Response<Self::BackupStream>, Status> {
                let manager = self.manager()?;
                let by = manager.authorize_latest::<act::Backup, _>(&request).await?;
                backup::start(manager.clone(), by, request.into_inner()).await.map(Response::new)
            }
        }
    };
}

operator_api! {
    create_secret(CreateSecretRequest, names_secrets) -> SecretChanged: CreateSecret, secrets::create;
    rotate_secrets(RotateSecretsRequest, names_secrets) -> SecretsChanged: RotateSecrets, secrets::rotate;
    apply_secrets(ApplySecretsRequest, names_secrets) -> SecretsApplied: ApplySecrets, apply::apply;
    compare_secret(CompareSecretRequest, names_secrets) -> SecretComparison: CompareSecret, compare::compare;
    rollback_secret(RollbackSecretRequest, names_secrets) -> SecretChanged: RollbackSecret, rollbacks::rollback_one;
    rollback_secrets(RollbackSecretsRequest, names_secrets) -> SecretsChanged: RollbackSecret, rollbacks::rollback_many;
    update_secret(UpdateSecretRequest, names_secrets) -> SecretChanged: UpdateSecret, secrets::update;
    remove_secret(RemoveSecretRequest, names_secrets) -> Removed: RemoveSecret, removals::remove, abandoned_canaries::with_warnings;
    restore_secret(RestoreSecretRequest) -> SecretChanged: RestoreSecret, removals::restore;
    list_removed_secrets(ListRequest) -> RemovedSecretList: ListSecrets, removals::list;
    list_secrets(ListObjectsRequest) -> SecretList: ListSecrets, lists::secrets;
    inspect_secret(ObjectRequest, names_secrets) -> SecretInfo: InspectSecret, secrets::inspect;
    secret_status(ObjectRequest, names_secrets) -> SecretDelivery: SecretStatus, secret_status::secret_status;
    secret_statuses(SecretStatusesRequest) -> SecretDeliveryList: SecretStatus, secret_status::secret_statuses;
    rollout_status(RolloutStatusRequest) -> RolloutList: SecretStatus, rollouts::status;
    ask_rotation(AskRotationRequest, names_secrets) -> RotationList: AskRotation, rotations::request_rotation;
    list_rotations(ListRequest) -> RotationList: ListRotations, rotations::list;
    rotate_at_source(RotateAtSourceRequest) -> RotateAtSourceReply: RotateAtSource, rotations::step;
    follow_store(FollowStoreRequest) -> FollowStoreReply: FollowStore, stores::sync_step;
    apply_services(ApplyServicesRequest, names_secrets) -> ServicesApplied: ApplyServices, service_file::apply, abandoned_canaries::with_warnings;
    create_service(CreateServiceRequest, names_secrets) -> ServiceChanged: CreateService, services::create, abandoned_canaries::with_warnings;
    update_service(UpdateServiceRequest, names_secrets) -> ServiceChanged: UpdateService, services::update, abandoned_canaries::with_warnings;
    rollback_service(RollbackServiceRequest) -> ServiceChanged: RollbackService, services::rollback;
    open_window(ObjectRequest) -> ServiceChanged: OpenWindow, services::open_window;
    remove_service(RemoveServiceRequest) -> Removed: RemoveService, services::remove, abandoned_canaries::with_warnings;
    list_services(ListObjectsRequest) -> ServiceList: ListServices, lists::services;
    inspect_service(ObjectRequest) -> ServiceInfo: InspectService, services::inspect;
    service_tasks(ObjectRequest) -> TaskList: ServiceTasks, tasks::list_for_service;
    search(SearchRequest) -> SearchResults: Search, search::search;
    list_nodes(ListNodesRequest) -> NodeList: ListNodes, nodes::list;
    inspect_node(ObjectRequest) -> NodeInfo: InspectNode, nodes::inspect;
    update_node(UpdateNodeRequest) -> NodeInfo: UpdateNode, nodes::update;
    remove_node(RemoveNodeRequest) -> Removed: RemoveNode, nodes::remove;
    node_tasks(ObjectRequest) -> TaskList: NodeTasks, tasks::list_for_node;
    update_cluster(UpdateClusterRequest) -> ClusterInfo: UpdateCluster, cluster::update;
    find_managers(FindManagersRequest) -> FoundManagers: FindManagers, managers::find_managers;
    promote_manager(ObjectRequest) -> ManagerInfo: PromoteManager, managers::promote;
    demote_manager(ObjectRequest) -> ManagerInfo: DemoteManager, managers::demote;
    remove_manager(ObjectRequest) -> Removed: RemoveManager, managers::remove;
    transfer_leader(TransferRequest) -> ManagerInfo: TransferLeader, managers::transfer_leader;
    rotate_keys(RotateKeysRequest) -> ClusterInfo: RotateKeys, cluster::rotate_keys;
    rotate_ca(RotateCaRequest) -> ClusterInfo: RotateCa, cluster::rotate_ca;
    rotate_store_keys(RotateStoreKeysRequest) -> ClusterInfo: RotateStoreKeys, store_keys::rotate_store_keys;
    shred(ShredRequest) -> ClusterInfo: Shred, store_keys::shred;
    unlock_key(UnlockKeyRequest) -> UnlockKeyReply: UnlockKey, store_keys::unlock_key;
    join_token(JoinTokenRequest) -> JoinTokenReply: JoinToken, cluster::join_token;
    create_operator(CreateOperatorRequest) -> OperatorCertificate: CreateOperator, operators::create;
    renew_operator(RenewOperatorRequest) -> OperatorCertificate: RenewOperator, operators::renew;
    list_operators(ListRequest) -> OperatorList: ListOperators, operators::list;
    inspect_operator(ObjectRequest) -> OperatorInfo: InspectOperator, operators::inspect;
    remove_operator(ObjectRequest) -> Removed: RemoveOperator, operators::remove;
    set_operator_end(SetOperatorEndRequest) -> OperatorInfo: SetOperatorEnd, operators::set_end;
    audit_heads(AuditHeadsRequest) -> AuditHeadsReply: AuditHeads, audit_heads::heads;
    ask_audit(AuditQuestion) -> AuditAnswer: AskAudit, audit_queries::query;
}
