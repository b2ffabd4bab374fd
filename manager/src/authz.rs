//! Decides who may do what. Each RPC is one action, and its handler needs an [`Authorized`] for
//! that action. Only [`AuthorizationGate::authorize`] creates an [`Authorized`] for a caller.
//!
//! Invariant: a certificate proves only the caller's id. At each call, the replicated state decides
//! what this caller may do. Each refusal is recorded and counted.

mod body_filter;
mod caller;
mod named_secrets;
mod subject;

pub(crate) use body_filter::drop_unauthorized_body;
pub(crate) use caller::is_in_operator_group;
pub use caller::{Caller, LocalPeer, operator_group};
pub(crate) use named_secrets::{NamedSecrets, names_secrets};
pub(crate) use subject::OLD_IDENTITY;
pub use subject::{
    Denial, LocalRoot, MemberManager, MemberNode, OperatorSubject, RaftPeer, RenewalCaller,
    Subject, UnauthenticatedCaller,
};

use std::ops::Deref;
use std::sync::Arc;

use keyhole_domain::NodeId;
use keyhole_state::{ActionKind, Actor, Rejection, Scope, State};
use tonic::{Code, Request, Status};

use crate::audit::AuditLog;
use crate::raft::{RaftHandle, removed_status};

/// Something that a caller can ask for, such as the rotation of a secret.
pub trait Action: Send + Sync + 'static {
    /// The action's name in the audit log.
    const NAME: &'static str;
    /// The kind of caller that may ask for this action.
    type Subject: Subject;
    const REQUIREMENT: Requirement;
    /// The permission that an operator needs for this action. `None` if the action is not for
    /// operators.
    const ACT: Option<ActionKind>;
}

/// What a manager needs for an action. Each variant includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Requirement {
    Nothing,
    /// The cluster's keys.
    Keys,
    /// A cluster level that is not below the floor.
    Floor,
}

/// The proof that a caller may do the action `A` now.
///
/// A function that serves several actions takes one of the types to which this one dereferences. A
/// generic function would be compiled again for each action.
#[derive(Debug)]
pub struct Authorized<A: Action>(AuthorizedAs<A::Subject>);

/// The proof that a caller of the kind `S` may do some action.
#[derive(Debug)]
pub struct AuthorizedAs<S> {
    caller: AuthorizedCaller,
    subject: S,
}

pub type AuthorizedOperator = AuthorizedAs<OperatorSubject>;

/// The proof that some caller may do some action.
#[derive(Debug)]
pub struct AuthorizedCaller {
    actor: Actor,
    action: &'static str,
    named: NamedSecrets,
}

impl<A: Action> Authorized<A> {
    fn new(actor: Actor, subject: A::Subject, named: NamedSecrets) -> Self {
        Self(AuthorizedAs { caller: AuthorizedCaller { actor, action: A::NAME, named }, subject })
    }
}

impl<A: Action> Deref for Authorized<A> {
    type Target = AuthorizedAs<A::Subject>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<S> AuthorizedAs<S> {
    /// The caller, with what the action needs to know about it.
    pub fn subject(&self) -> &S {
        &self.subject
    }
}

impl<S> Deref for AuthorizedAs<S> {
    type Target = AuthorizedCaller;

    fn deref(&self) -> &Self::Target {
        &self.caller
    }
}

impl AuthorizedCaller {
    /// The caller, for the audit log.
    pub fn actor(&self) -> &Actor {
        &self.actor
    }

    /// The action's name in the audit log.
    pub fn action(&self) -> &'static str {
        self.action
    }

    pub(crate) fn named_secrets(&self) -> &NamedSecrets {
        &self.named
    }
}

/// The action for everything that a manager does by itself. For example, it reports its address and
/// the last line of its audit log.
#[derive(Debug)]
pub struct OwnWork;

impl Action for OwnWork {
    const NAME: &'static str = "manager.own";
    type Subject = OwnManager;
    const REQUIREMENT: Requirement = Requirement::Nothing;
    const ACT: Option<ActionKind> = None;
}

/// The subject of [`OwnWork`]: this manager itself. No caller can be this subject.
#[derive(Debug)]
pub struct OwnManager(());

impl Subject for OwnManager {
    fn admit(_: &Caller, _: &State, _: Option<ActionKind>) -> Result<Self, Denial> {
        Err(Denial::new(Code::PermissionDenied, "only this manager itself may do this"))
    }
}

impl Authorized<OwnWork> {
    /// The proof for this process's own work. `member` is this manager's Raft id.
    pub(crate) fn for_own_work(member: u64) -> Self {
        Self::new(Actor::Manager(member), OwnManager(()), NamedSecrets::default())
    }
}

impl AuthorizedOperator {
    /// The operator's scope. It says which secrets and services the operator may see and change.
    pub fn scope(&self) -> &Scope {
        self.subject.scope()
    }
}

macro_rules! actions {
    ($($subject:ident, $requirement:ident: $($name:ident $text:literal),+;)*) => {
        /// All actions. Each has the name of its type, its name in the audit log, and the
        /// permission that an operator needs.
        pub const ACTIONS: &[(&str, &str, Option<ActionKind>)] =
            &[$($((stringify!($name), $text, act_of!($subject $name)),)+)*];
        $($(
        #[doc = concat!("`", $text, "`")]
        #[derive(Debug)]
        pub struct $name;

        impl Action for $name {
            const NAME: &'static str = $text;
            type Subject = $subject;
            const REQUIREMENT: Requirement = Requirement::$requirement;
            const ACT: Option<ActionKind> = act_of!($subject $name);
        }
    )+)*};
}

macro_rules! act_of {
    (OperatorSubject $name:ident) => {
        Some(ActionKind::$name)
    };
    ($subject:ident $name:ident) => {
        None
    };
}

/// One type for each action.
pub mod act {
    use super::{
        Action, ActionKind, LocalRoot, MemberManager, MemberNode, OperatorSubject, RaftPeer,
        RenewalCaller, Requirement, UnauthenticatedCaller,
    };

    actions! {
        OperatorSubject, Floor:
            CreateSecret "secret.create",
            RotateSecrets "secret.rotate",
            ApplySecrets "secret.apply",
            CompareSecret "secret.compare",
            RollbackSecret "secret.rollback",
            UpdateSecret "secret.update",
            RemoveSecret "secret.rm",
            RestoreSecret "secret.restore",
            ListSecrets "secret.ls",
            InspectSecret "secret.inspect",
            SecretStatus "secret.status",
            AskAudit "audit.ask",
            WatchDelivery "secret.watch",
            AskRotation "secret.ask",
            ListRotations "secret.rotations",
            RotateAtSource "secret.rotate-at-source",
            FollowStore "secret.sync",
            ApplyServices "service.apply",
            CreateService "service.create",
            UpdateService "service.update",
            RollbackService "service.rollback",
            OpenWindow "service.open-window",
            RemoveService "service.rm",
            ListServices "service.ls",
            InspectService "service.inspect",
            ServiceTasks "service.ps",
            Search "cluster.search",
            ListNodes "node.ls",
            InspectNode "node.inspect",
            UpdateNode "node.update",
            RemoveNode "node.rm",
            NodeTasks "node.ps",
            PromoteManager "manager.promote",
            DemoteManager "manager.demote",
            RemoveManager "manager.rm",
            TransferLeader "manager.transfer-leader",
            RotateKeys "cluster.rotate-keys",
            RotateCa "cluster.ca.rotate",
            CreateOperator "operator.create",
            RenewOperator "operator.renew",
            ListOperators "operator.ls",
            InspectOperator "operator.inspect",
            SetOperatorEnd "operator.expiry",
            RemoveOperator "operator.rm",
            RotateStoreKeys "cluster.rotate-store-keys",
            Shred "cluster.shred",
            UnlockKey "cluster.unlock-key",
            JoinToken "cluster.join-token";
        OperatorSubject, Keys:
            GetSealKey "cluster.seal-key",
            FindManagers "manager.find",
            UpdateCluster "cluster.update",
            Backup "cluster.backup";
        OperatorSubject, Nothing:
            ClusterStatus "cluster.status",
            ListManagers "manager.ls",
            ListProblems "cluster.problems",
            Unlock "cluster.unlock",
            AuditHeads "audit.heads";
        MemberNode, Floor:
            Assignments "dispatch.assignments",
            ClaimTask "task.claim",
            EndTask "task.end",
            Report "dispatch.report";
        // A refusal for the level names managers, which a caller without a token must not learn.
        UnauthenticatedCaller, Keys:
            Join "node.join",
            LogIn "operator.log-in";
        UnauthenticatedCaller, Nothing:
            GetRootCa "ca.root";
        RenewalCaller, Floor:
            Renew "ca.renew";
        LocalRoot, Floor:
            RenewLocally "ca.renew-locally";
        RaftPeer, Nothing:
            Raft "manager.raft";
        MemberManager, Nothing:
            Forward "manager.forward";
    }
}

/// Checks who may do what, and records refusals.
pub struct AuthorizationGate {
    replica: RaftHandle,
    audit: Arc<AuditLog>,
}

impl AuthorizationGate {
    pub(crate) fn new(replica: RaftHandle, audit: Arc<AuditLog>) -> Self {
        Self { replica, audit }
    }

    /// Checks whether the caller of a request may do `A`. Only this function creates an
    /// [`Authorized`] for a caller.
    pub fn authorize<A: Action, T>(&self, request: &Request<T>) -> Result<Authorized<A>, Status> {
        let caller = Caller::from_request(request);
        if let Actor::Operator { id, .. } = caller.actor()
            && let Some(name) =
                self.replica.read(|state| Some(state.operators().get(&id)?.name.to_string()))
        {
            self.audit.set_operator_name(id, name);
        }
        let named = NamedSecrets::of(request);
        match self.replica.read(|state| A::Subject::admit(&caller, state, A::ACT)) {
            Ok(subject) => Ok(Authorized::new(caller.actor(), subject, named)),
            Err(denied) => {
                let secrets = self.replica.read(|state| named.resolve(state, |_| true));
                self.audit.record_attempt(&caller.actor(), A::NAME, &denied.reason, secrets);
                Err(match denied.removed_manager {
                    // `removed_status` makes the removed manager stop. So send it only
                    // when Raft no longer counts this manager's vote.
                    Some(id) if !self.replica.is_voter(&id) => removed_status(denied.reason),
                    _ => Status::new(denied.code, denied.reason),
                })
            }
        }
    }

    /// Whether this manager's copy of the replicated state would refuse the caller. This check does
    /// not record a refusal.
    pub(crate) fn would_refuse<A: Action, T>(&self, request: &Request<T>) -> bool {
        let caller = Caller::from_request(request);
        self.replica.read(|state| A::Subject::admit(&caller, state, A::ACT).is_err())
    }

    /// Fails if the caller is an operator whose access is over. Long-running calls check this
    /// periodically, and abort when it fails.
    pub(crate) fn check_still_operator(&self, by: &Actor) -> Result<(), Rejection> {
        let Actor::Operator { id, .. } = *by else { return Ok(()) };
        self.replica.read(|state| {
            let operator = state.operators().get(&id).ok_or(Rejection::UnknownOperator { id })?;
            operator.check_end(crate::clock::now())
        })
    }

    /// Whether a node is still in the cluster. The stream to the node checks this after each
    /// change, and closes if the node was removed.
    pub(crate) fn is_still_member(&self, node: NodeId) -> bool {
        self.replica.read(|state| state.nodes().contains_key(&node))
    }
}
