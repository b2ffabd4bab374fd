//! The kinds of callers. Each action is for one of these kinds.
//!
//! Invariant: `admit` allows only the listed cases. Everything else is denied, and the reason tells
//! the caller what to do.

use keyhole_domain::NodeId;
use keyhole_state::{ActionKind, Node, Scope, State};
use keyhole_wire::tls::{PeerIdentity, Role, key_id};
use tonic::Code;

use super::{Caller, LocalPeer};
use crate::clock;

/// What a caller with an earlier key of a node is told.
pub(crate) const OLD_IDENTITY: &str = "this identity is an old copy, because the node has used another key since; remove \
    the file `identity` in the node's data directory, and join again with a token";

/// Why a caller was denied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    /// `Unauthenticated` if the caller did not prove an identity, else `PermissionDenied`.
    pub code: Code,
    /// The reason that the caller sees.
    pub reason: String,
    /// If the caller is a manager that was removed, the id in its certificate.
    pub removed_manager: Option<String>,
}

impl Denial {
    pub(super) fn new(code: Code, reason: impl Into<String>) -> Self {
        Self { code, reason: reason.into(), removed_manager: None }
    }
}

/// A kind of caller.
pub trait Subject: Sized + Send + Sync {
    /// Returns the caller as this kind of subject. Fails if the caller is of another kind, or may
    /// not call now. An operator also needs the right `act`.
    fn admit(caller: &Caller, state: &State, act: Option<ActionKind>) -> Result<Self, Denial>;
}

/// An administrator of the cluster: a user on a manager's machine, or the holder of an operator's
/// certificate.
#[derive(Debug)]
pub struct OperatorSubject {
    id: Option<NodeId>,
    scope: Scope,
    exporter: Option<[u8; 32]>,
    not_after: Option<u64>,
    authority: Vec<u8>,
}

impl OperatorSubject {
    /// The id in the certificate; `None` for callers on the local socket.
    pub fn id(&self) -> Option<NodeId> {
        self.id
    }

    /// When the caller's certificate expires, in Unix seconds; `None` on the local socket.
    pub fn not_after(&self) -> Option<u64> {
        self.not_after
    }

    /// The operator's scope. It says which secrets and services the operator may see and change.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// The TLS exporter of the caller's connection, a secret that only both ends know; `None` on
    /// the local socket.
    pub fn exporter(&self) -> Option<&[u8; 32]> {
        self.exporter.as_ref()
    }

    /// Key id of the CA that signed the caller's certificate; empty without a certificate.
    pub fn authority(&self) -> &[u8] {
        &self.authority
    }
}

impl Subject for OperatorSubject {
    fn admit(caller: &Caller, state: &State, act: Option<ActionKind>) -> Result<Self, Denial> {
        match caller {
            Caller::Local(peer) if peer.is_admin() => Ok(Self {
                id: None,
                scope: Scope::ALL,
                exporter: None,
                not_after: None,
                authority: Vec::new(),
            }),
            Caller::Local(LocalPeer { uid, .. }) => Err(Denial::new(
                Code::PermissionDenied,
                format!("user {uid} is neither root nor in the group 'keyhole'"),
            )),
            Caller::Remote(peer) => remote_operator(caller, state, act).map(|(id, scope)| Self {
                id: Some(id),
                scope,
                exporter: Some(peer.exporter),
                not_after: peer.identity.as_ref().map(|identity| identity.not_after),
                authority: peer
                    .identity
                    .as_ref()
                    .map_or_else(Vec::new, |identity| identity.authority.clone()),
            }),
            Caller::Unknown => Err(no_certificate()),
        }
    }
}

/// Checks an operator who calls over TLS. The certificate proves only the operator's id and key.
/// The operator's role and scope come from the replicated state.
fn remote_operator(
    caller: &Caller,
    state: &State,
    act: Option<ActionKind>,
) -> Result<(NodeId, Scope), Denial> {
    let denied = |reason: String| Denial::new(Code::PermissionDenied, reason);
    let identity = unexpired_identity(caller, state)?;
    if identity.role != Role::Operator {
        return Err(denied(format!("a {}'s certificate is not an operator's", identity.role)));
    }
    let act = act.ok_or_else(|| denied("operators may not do this".to_owned()))?;
    let id = identity.id.parse().map_err(|_| no_certificate())?;
    if identity.login.is_some() && !state.operators().contains_key(&id) {
        return Err(denied(
            "the operator of this login was removed or updated; log in again".to_owned(),
        ));
    }
    let operator = state.admit_operator(id, act).map_err(|refused| denied(refused.to_string()))?;
    operator.check_end(crate::clock::now()).map_err(|ended| denied(ended.to_string()))?;
    if !operator.has_key() {
        // No key is pinned, and a removed manager may have the key of a former root CA. The TLS
        // handshake has verified that `authority` really signed the certificate.
        if state
            .cluster()
            .is_none_or(|cluster| key_id(&cluster.ca_certificate) != identity.authority)
        {
            return Err(Denial::new(
                Code::Unauthenticated,
                "the root CA has changed; log in again".to_owned(),
            ));
        }
        Ok((id, operator.scope.clone()))
    } else if identity.public_key == operator.public_key {
        Ok((id, operator.scope.clone()))
    } else {
        Err(denied(format!("the certificate of operator {} has another key", operator.name)))
    }
}

/// A node of the cluster.
#[derive(Debug)]
pub struct MemberNode {
    id: NodeId,
    exporter: [u8; 32],
    authority: Vec<u8>,
    address: String,
    not_before: u64,
    not_after: u64,
}

impl MemberNode {
    /// The id in the node's certificate.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The TLS exporter of the node's connection, a secret that only both ends know.
    pub fn exporter(&self) -> &[u8; 32] {
        &self.exporter
    }

    /// Key id of the CA that signed the node's certificate.
    pub fn authority(&self) -> &[u8] {
        &self.authority
    }

    /// The address from which the node called.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The first second in which the node's certificate is valid, in seconds since 1970.
    pub fn not_before(&self) -> u64 {
        self.not_before
    }

    /// The last second in which the node's certificate is valid, in seconds since 1970.
    pub fn not_after(&self) -> u64 {
        self.not_after
    }
}

impl Subject for MemberNode {
    fn admit(caller: &Caller, state: &State, _: Option<ActionKind>) -> Result<Self, Denial> {
        // The old certificate of a running node still serves the calls that are on their way.
        let identity =
            unexpired_identity(caller, state).map_err(|denied| {
                match cluster_identity(caller, state) {
                    Ok(old)
                        if find_node(old, state)
                            .is_some_and(|node| node.has_newer_certificate(old.not_before)) =>
                    {
                        Denial::new(Code::Unauthenticated, OLD_IDENTITY)
                    }
                    _ => denied,
                }
            })?;
        if identity.role != Role::Node {
            let reason = format!("a {}'s certificate is not a node's", identity.role);
            return Err(Denial::new(Code::PermissionDenied, reason));
        }
        let id = member_id(identity, state)?;
        match caller {
            Caller::Remote(peer) => Ok(Self {
                id,
                exporter: peer.exporter,
                authority: identity.authority.clone(),
                address: peer.addr.to_string(),
                not_before: identity.not_before,
                not_after: identity.not_after,
            }),
            Caller::Local(_) | Caller::Unknown => Err(no_certificate()),
        }
    }
}

/// Another manager that is a member of the cluster now.
#[derive(Debug)]
pub struct MemberManager {
    member: u64,
}

impl MemberManager {
    /// The other manager's Raft id. 0 as long as this manager has not received the cluster's state.
    pub fn member(&self) -> u64 {
        self.member
    }
}

impl Subject for MemberManager {
    fn admit(caller: &Caller, state: &State, _: Option<ActionKind>) -> Result<Self, Denial> {
        let identity = manager_identity(caller, state)?;
        if state.cluster().is_none() {
            return Ok(Self { member: 0 });
        }
        let member = state.members().values().find(|member| member.node.as_str() == identity.id);
        member.map(|member| Self { member: member.id }).ok_or_else(|| {
            let reason = format!("manager {} is not a member of this cluster", identity.id);
            Denial::new(Code::PermissionDenied, reason)
        })
    }
}

/// Another manager that has a certificate of this cluster and was not removed. The other manager
/// may have joined while this manager was off. Then this manager learns of the other manager only
/// through its calls. Raft's own rules decide whether to accept these calls.
#[derive(Debug)]
pub struct RaftPeer {
    demoted: Option<u64>,
}

impl RaftPeer {
    /// The other manager's Raft id, if it has no vote in this manager's state.
    pub fn demoted(&self) -> Option<u64> {
        self.demoted
    }
}

impl Subject for RaftPeer {
    fn admit(caller: &Caller, state: &State, _: Option<ActionKind>) -> Result<Self, Denial> {
        let identity = manager_identity(caller, state)?;
        let member = state.members().values().find(|member| member.node.as_str() == identity.id);
        Ok(Self { demoted: member.filter(|member| !member.voter).map(|member| member.id) })
    }
}

/// The caller's certificate, if it belongs to a manager that was not removed.
fn manager_identity<'a>(caller: &'a Caller, state: &State) -> Result<&'a PeerIdentity, Denial> {
    // If this manager has just joined, it does not have the cluster's state yet. But TLS has
    // already checked that the caller belongs to the same cluster.
    let identity = match (state.cluster(), caller) {
        (None, Caller::Remote(peer)) => peer.identity.as_ref().ok_or_else(no_certificate)?,
        _ => unexpired_identity(caller, state)?,
    };
    match identity.role {
        Role::Manager if state.was_removed(&identity.id) => Err(Denial {
            code: Code::PermissionDenied,
            reason: format!("manager {} was removed from this cluster", identity.id),
            removed_manager: Some(identity.id.clone()),
        }),
        Role::Manager => Ok(identity),
        role => {
            let reason = format!("a {role}'s certificate is not a manager's");
            Err(Denial::new(Code::PermissionDenied, reason))
        }
    }
}

/// Any caller that has reached the TLS port, even without a certificate.
#[derive(Debug)]
pub struct UnauthenticatedCaller {
    address: String,
}

impl UnauthenticatedCaller {
    pub fn address(&self) -> &str {
        &self.address
    }
}

impl Subject for UnauthenticatedCaller {
    fn admit(caller: &Caller, _: &State, _: Option<ActionKind>) -> Result<Self, Denial> {
        match caller {
            Caller::Remote(peer) => Ok(Self { address: peer.addr.to_string() }),
            Caller::Local(_) | Caller::Unknown => Err(no_certificate()),
        }
    }
}

/// The holder of a certificate that may be renewed. This is allowed even for some time after the
/// certificate has expired.
#[derive(Debug)]
pub struct RenewalCaller {
    id: NodeId,
    role: Role,
    authority: Vec<u8>,
}

impl RenewalCaller {
    /// The id in the certificate.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The role in the certificate.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Key id of the CA that signed the certificate.
    pub fn authority(&self) -> &[u8] {
        &self.authority
    }
}

impl Subject for RenewalCaller {
    fn admit(caller: &Caller, state: &State, _: Option<ActionKind>) -> Result<Self, Denial> {
        let identity = cluster_identity(caller, state)?;
        let id = member_id(identity, state)?;
        let PeerIdentity { role, not_before, .. } = *identity;
        if find_node(identity, state)
            .is_some_and(|node| !node.may_renew(not_before, is_expired(identity)))
        {
            return Err(Denial::new(Code::Unauthenticated, OLD_IDENTITY));
        }
        Ok(Self { id, role, authority: identity.authority.clone() })
    }
}

/// Root on the machine of a cluster's only manager. It can read the key of the root CA from the disk.
#[derive(Debug)]
pub struct LocalRoot(());

impl Subject for LocalRoot {
    fn admit(caller: &Caller, state: &State, _: Option<ActionKind>) -> Result<Self, Denial> {
        let reason = match caller {
            Caller::Local(LocalPeer { uid: 0, .. }) if state.members().len() == 1 => {
                return Ok(Self(()));
            }
            Caller::Local(LocalPeer { uid: 0, .. }) => "this needs a cluster with only one manager",
            Caller::Remote(peer) if peer.identity.is_none() => return Err(no_certificate()),
            _ => "only root may do this, on the manager's local socket",
        };
        Err(Denial::new(Code::PermissionDenied, reason))
    }
}

fn find_node<'a>(identity: &PeerIdentity, state: &'a State) -> Option<&'a Node> {
    if identity.role != Role::Node {
        return None;
    }
    state.member_or_expired_node(identity.id.parse().ok()?)
}

fn is_expired(identity: &PeerIdentity) -> bool {
    identity.expired || identity.not_after < clock::unix_seconds()
}

fn no_certificate() -> Denial {
    Denial::new(Code::Unauthenticated, "no client certificate; join the cluster first")
}

/// The caller's certificate, if it is of this cluster. The certificate may have expired.
fn cluster_identity<'a>(caller: &'a Caller, state: &State) -> Result<&'a PeerIdentity, Denial> {
    let Caller::Remote(peer) = caller else {
        return Err(no_certificate());
    };
    let identity = peer.identity.as_ref().ok_or_else(no_certificate)?;
    let ours = state.cluster().is_some_and(|c| c.id == identity.cluster);
    if ours {
        Ok(identity)
    } else {
        Err(Denial::new(
            Code::PermissionDenied,
            format!("the certificate is from another cluster ({})", identity.cluster),
        ))
    }
}

/// The caller's certificate, if it is valid now. This is checked for each request, because a
/// certificate can expire while its connection is open.
fn unexpired_identity<'a>(caller: &'a Caller, state: &State) -> Result<&'a PeerIdentity, Denial> {
    let identity = cluster_identity(caller, state)?;
    if !is_expired(identity) {
        Ok(identity)
    } else {
        Err(Denial::new(
            Code::Unauthenticated,
            match identity.role {
                Role::Operator if identity.login.is_some() => "the login has expired; log in again",
                Role::Operator => {
                    "the operator's certificate has expired; ask an administrator to remove this operator and create it \
                 again (is one of the clocks wrong?)"
                }
                Role::Node | Role::Manager => {
                    "the certificate has expired; it can only be renewed (is one of the clocks wrong?)"
                }
            },
        ))
    }
}

/// The id in the certificate, if the cluster still has a machine with this id and role.
fn member_id(identity: &PeerIdentity, state: &State) -> Result<NodeId, Denial> {
    let id = identity.id.parse::<NodeId>().ok().filter(|id| match identity.role {
        Role::Node => state.member_or_expired_node(*id).is_some(),
        Role::Manager => state.members().values().any(|member| member.node == *id),
        Role::Operator => false,
    });
    id.ok_or_else(|| {
        let role = identity.role;
        let id = &identity.id;
        let reason =
            format!("{role} {id} is not a member of this cluster (any more); join it again");
        Denial::new(Code::PermissionDenied, reason)
    })
}

#[cfg(test)]
mod tests {
    use keyhole_domain::{ClusterId, Timestamp};
    use keyhole_state::{Actor, Command, Envelope, Operator, Role as OperatorRole, fixture};
    use keyhole_wire::tls::PeerInfo;

    use super::*;

    fn id(n: u8) -> NodeId {
        NodeId::from_entropy([n; 16])
    }

    /// A cluster with operator 2. The operator's public key is 32 bytes, each with the value 2.
    fn state() -> State {
        let operator = Operator {
            id: id(2),
            name: "ann".parse().unwrap(),
            role: OperatorRole::Auditor,
            scope: Scope::ALL,
            public_key: [2; 32],
            created_at: Timestamp(1),
            seconds: 60,
            not_after: u64::MAX,
            recipients: Vec::new(),
            pods: None,
            login: None,
            renewed_for_ca: None,
            older_copy: None,
            ends_at: None,
        };
        let for_pods = Operator {
            id: id(4),
            name: "ci".parse().unwrap(),
            pods: "ci/*".parse().ok(),
            ..operator.clone()
        };
        let mut state = State::default();
        let commands = [
            Command::Init(Box::new(fixture::init_cluster())),
            Command::CreateOperator(Box::new(operator)),
            Command::RaiseLevel { level: 3, members: [1].into() },
            Command::CreateOperator(Box::new(for_pods)),
        ];
        for (index, command) in (1..).zip(commands) {
            let actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };
            state.apply(index, &Envelope { at: Timestamp(1), actor, via: 1, command }).unwrap();
        }
        state
    }

    fn refused(change: impl FnOnce(&mut PeerIdentity), act: Option<ActionKind>) -> Option<String> {
        let mut identity = PeerIdentity {
            cluster: ClusterId::from_entropy([0; 16]),
            role: Role::Operator,
            id: id(2).to_string(),
            login: None,
            serial: String::new(),
            not_before: 0,
            not_after: u64::MAX,
            public_key: [2; 32],
            authority: Vec::new(),
            expired: false,
        };
        change(&mut identity);
        let addr = ([127, 0, 0, 1], 1).into();
        let peer = PeerInfo { addr, identity: Some(identity), exporter: [0; 32] };
        let admitted = OperatorSubject::admit(&Caller::Remote(Box::new(peer)), &state(), act);
        admitted.err().map(|denied| denied.reason)
    }

    #[test]
    fn the_group_keyhole_renews_no_certificate() {
        for (uid, is_admitted) in [(0, true), (1000, false)] {
            let peer = LocalPeer { uid, gid: 0, pid: 1, login_uid: None, is_in_group: true };
            assert_eq!(LocalRoot::admit(&Caller::Local(peer), &state(), None).is_ok(), is_admitted);
        }
    }

    #[test]
    fn an_operator_needs_its_pinned_key_and_a_role_that_permits_the_action() {
        let list = Some(ActionKind::ListSecrets);
        assert_eq!(refused(|_| (), list), None);
        for (why, expected) in [
            (refused(|peer| peer.public_key = [3; 32], list), "has another key"),
            (refused(|peer| peer.id = id(3).to_string(), list), "not known"),
            (
                refused(|peer| (peer.id, peer.authority) = (id(4).to_string(), vec![9]), list),
                "root CA",
            ),
            (refused(|peer| peer.role = Role::Node, list), "is not an operator's"),
            (refused(|peer| peer.not_after = 1, list), "has expired"),
            (
                refused(|peer| peer.cluster = ClusterId::from_entropy([1; 16]), list),
                "another cluster",
            ),
            (refused(|_| (), Some(ActionKind::CreateSecret)), "auditor"),
            (refused(|_| (), None), "operators may not do this"),
        ] {
            let why = why.unwrap_or_default();
            assert!(why.contains(expected), "{expected}: {why:?}");
        }
    }
}
