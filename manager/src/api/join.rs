//! The gRPC service `Ca`. It gives out the root CA's certificate, and renews other certificates. It
//! also admits nodes and managers that have a join token.

mod local_renewal;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyhole_domain::{JoinTerms, NodeId, PREVIOUS_LEVEL};
use keyhole_proto::v1;
use keyhole_state::plan::join_token::expiry_refusal;
use keyhole_state::{Command, Member, NewNode, Rejection, State, TokenRole};
use keyhole_wire::format;
use keyhole_wire::tls::Role;
use keyhole_wire::tls::certificate::{BACKDATE_INTERVAL, csr_public_key};
use keyhole_wire::token::JoinToken;
use tokio::net::TcpStream;
use tonic::{Request, Response, Status};

use super::login;
use crate::authz::{Action, Authorized, AuthorizedCaller, act};
use crate::background::node_expiry::return_if_expired;
use crate::background::root_ca::wait_for_current_certificate;
use crate::ca::{CaError, CertificateHolder, ca_number_for_authority, issue};
use crate::clock;
use crate::kubernetes::{self, KubernetesApi, TokenError};
use crate::manager::{CommandRefusal, MAX_PROPOSE_ATTEMPTS, Manager, entropy};
use crate::peer_reports::ClusterSessions;
use crate::raft::UNREACHABLE_AFTER;
use crate::seal::{KeyHolderProof, VerifiedToken};
use crate::status::{internal, invalid};

/// How long a joining manager may take to accept a connection.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to check whether the manager at the same address still answers the leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest `HOST:PORT` of a manager.
const MAX_ADDRESS_BYTES: usize = 300;

type Reply<T> = Result<Response<T>, Status>;

/// The gRPC service `Ca`. Its clones share one manager.
#[derive(Clone)]
pub struct CaApi(pub(crate) Arc<Manager>);

#[tonic::async_trait]
impl v1::ca_server::Ca for CaApi {
    async fn get_root_ca(&self, request: Request<v1::GetRootCaRequest>) -> Reply<v1::RootCa> {
        let by = self.0.authorize::<act::GetRootCa, _>(&request)?;
        // The caller may get a new root CA here. It then trusts only this CA, and calls again at
        // once. So this manager first waits until it has a certificate of the new CA itself.
        wait_for_current_certificate(&self.0, &by).await?;
        self.0.view_cluster(&by, |_, cluster| {
            let certificate = cluster.ca_certificate.clone().into();
            Ok(Response::new(v1::RootCa { certificate }))
        })
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Reply<v1::Certificate> {
        let by = self.0.authorize_latest::<act::Join, _>(&request).await?;
        let level = format::level(request.metadata());
        join(&self.0, &by, request.into_inner(), level).await.map(Response::new)
    }

    async fn log_in(&self, request: Request<v1::LogInRequest>) -> Reply<v1::Certificate> {
        let by = self.0.authorize_latest::<act::LogIn, _>(&request).await?;
        super::pod_login::log_in(&self.0, &by, request.get_ref()).await.map(Response::new)
    }

    async fn get_login_settings(
        &self,
        request: Request<v1::ObjectRequest>,
    ) -> Reply<v1::LoginSettings> {
        let by = login::authorize(&self.0, &request).await?;
        login::settings(&self.0, &by, &request.get_ref().object).map(Response::new)
    }

    async fn exchange_token(
        &self,
        request: Request<v1::ExchangeTokenRequest>,
    ) -> Reply<v1::OperatorCertificate> {
        let by = login::authorize(&self.0, &request).await?;
        login::exchange(&self.0, &by, request.get_ref()).await.map(Response::new)
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Reply<v1::Certificate> {
        let mut by = self.0.authorize_or_catch_up::<act::Renew, _>(&request).await?;
        if by.subject().role() == Role::Node {
            // A lagging manager would mistake a replaced key for the current one.
            by = self.0.authorize_latest(&request).await?;
        }

        let holder = CertificateHolder { id: by.subject().id(), role: by.subject().role() };
        let issues_its_own = self.0.view_cluster(&by, |state, cluster| {
            Ok(state.must_self_issue(
                holder.id,
                ca_number_for_authority(cluster, by.subject().authority()),
            ))
        })?;
        if issues_its_own {
            let reason = "a voting manager issues its own certificates, so it cannot renew one of a replaced root CA; if \
                          it was promoted while it was off, demote it, and promote it again when it is back";
            self.0.audit.record_refusal(by.actor(), act::Renew::NAME, reason);
            return Err(Status::permission_denied(reason));
        }

        return_if_expired(&self.0, &by, holder.id).await?;
        let csr = request.into_inner().csr;
        // If a clock was set back, the new certificate begins earlier than the one that the state knows.
        let not_before = clock::unix_seconds().saturating_sub(BACKDATE_INTERVAL.as_secs());
        let is_earlier = self.0.view(&by, |state| {
            state.nodes().get(&holder.id).is_some_and(|node| node.has_newer_certificate(not_before))
        });
        if is_earlier {
            self.0
                .propose(&by, Command::NoteNodeCertificate { node: holder.id, not_before })
                .await?;
        }
        issue_certificate(&self.0, &by, holder, &csr).map(Response::new)
    }

    async fn renew_locally(
        &self,
        request: Request<v1::RenewLocallyRequest>,
    ) -> Reply<v1::Certificate> {
        let by = self.0.authorize_latest::<act::RenewLocally, _>(&request).await?;
        local_renewal::renew(&self.0, &by, request.get_ref()).await.map(Response::new)
    }
}

async fn join(
    manager: &Manager,
    by: &Authorized<act::Join>,
    request: v1::JoinRequest,
    level: u32,
) -> Result<v1::Certificate, Status> {
    // Check the whole request before the replicated state gets an entry for the new machine.
    check_hostname(&request.hostname)?;
    csr_public_key(&request.csr).map_err(invalid)?;
    let admission = match &manager.kubernetes {
        Some(api) if kubernetes::is_jwt(&request.token) => {
            admit_pod(manager, by, api, &request).await?
        }
        _ => {
            let (token, terms) = check_join_token(manager, by, request.token)?;
            Admission {
                as_manager: KeyHolderProof::by_token(&token),
                hostname: request.hostname,
                machine: None,
                terms,
            }
        }
    };

    // Only a joining manager sends a seal key. If a manager sends a worker token, refuse the
    // request. Otherwise the manager would be registered as a node that never connects.
    let is_node = request.seal_key.is_empty();
    match (&admission.as_manager, is_node) {
        (None, false) => Err(Status::permission_denied(
            "the token is for nodes; get a token for managers with 'keyhole cluster join-token manager'",
        )),
        (Some(_), true) => Err(Status::permission_denied(
            "the token is for managers; get a token for nodes with 'keyhole cluster join-token \
             node'",
        )),
        (None, true) => {
            let (id, warning) = add_node(manager, by, admission).await?;
            let holder = CertificateHolder { id, role: Role::Node };
            Ok(v1::Certificate { warning, ..issue_certificate(manager, by, holder, &request.csr)? })
        }
        (Some(proof), false) => {
            check_manager_level(manager, by, level)?;
            let seal_key = <[u8; 32]>::try_from(request.seal_key.as_ref())
                .map_err(|_| invalid("the X25519 key of a joining manager must have 32 bytes"))?;
            let member =
                add_member(manager, by, proof, &admission.hostname, &request.address, seal_key)
                    .await?;
            let holder = CertificateHolder { id: member.node, role: Role::Manager };
            let issued = issue_certificate(manager, by, holder, &request.csr)?;
            Ok(v1::Certificate { member: member.id, ..issued })
        }
    }
}

/// Fails if a joining manager, which supports levels up to `level`, is too old for the cluster.
fn check_manager_level(
    manager: &Manager,
    by: &Authorized<act::Join>,
    level: u32,
) -> Result<(), Status> {
    let current = manager.view(by, State::level);
    let needed = current.max(PREVIOUS_LEVEL);
    if level < needed {
        return Err(Status::failed_precondition(format!(
            "the cluster is at level {current} and its managers must support level {needed}, but \
             this keyhole supports only levels up to {level}; install version {}",
            env!("CARGO_PKG_VERSION")
        )));
    }
    Ok(())
}

/// Adds a manager to the cluster. The new manager gets the next Raft id. The cluster's keys are
/// sealed for the new manager.
async fn add_member(
    manager: &Manager,
    by: &Authorized<act::Join>,
    proof: &KeyHolderProof,
    hostname: &str,
    address: &str,
    seal_key: [u8; 32],
) -> Result<Member, Status> {
    if !is_host_and_port(address) {
        return Err(invalid("the address of a manager must be HOST:PORT; set it with --advertise"));
    }
    check_reachable(address).await?;
    remove_former_member(manager, by, address).await?;
    for _ in 0..MAX_PROPOSE_ATTEMPTS {
        let node = NodeId::from_entropy(entropy()?);
        let (member, keys) = manager.view_cluster(by, |_, cluster| {
            let member = Member {
                id: cluster.next_member,
                node,
                hostname: hostname.to_owned(),
                address: address.to_owned(),
                seal_key,
                voter: true,
            };
            let keys = manager
                .keyring
                .seal_keys_for(cluster, &member, proof)
                .map_err(|e| internal("cannot seal the cluster's keys", e))?;
            Ok((member, keys))
        })?;
        match manager.propose(by, Command::AddMember { member: member.clone(), keys }).await {
            Ok(_) => return Ok(member),
            // Another manager joined, or a key changed in the meantime. Try again with the next id
            // and the current keys.
            Err(CommandRefusal::Rejected(
                Rejection::IdTaken { .. } | Rejection::KeysRaced { .. },
            )) => continue,
            Err(refusal) => return Err(refusal.into()),
        }
    }
    Err(Status::aborted("too many managers are joining at the same time; try again"))
}

fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    !host.is_empty()
        && port.parse::<u16>().is_ok_and(|port| port != 0)
        && address.len() <= MAX_ADDRESS_BYTES
        && !address.contains(|c: char| c.is_whitespace() || c.is_control())
}

/// Removes the member that had this address before. A manager that returns with an empty data
/// directory joins under a new identity. Its former vote would otherwise still count, and after a
/// second such return, the cluster would have no quorum.
///
/// Fails if the manager at this address still answers, because then the address is wrong.
async fn remove_former_member(
    manager: &Manager,
    by: &Authorized<act::Join>,
    address: &str,
) -> Result<(), Status> {
    let started = Instant::now();
    loop {
        let former = manager.view(by, |state| {
            state
                .members()
                .values()
                .find(|member| member.address == address)
                .map(|member| member.id)
        });
        let Some(id) = former else { return Ok(()) };
        let elapsed = started.elapsed();
        let (_, progress) = manager.replication_progress().await?;
        let silent = progress.get(&id).map(|former| former.since_contact.unwrap_or(elapsed));
        match silent {
            Some(silent) if silent >= UNREACHABLE_AFTER => {
                tracing::warn!(
                    address,
                    manager = id,
                    "replacing an unreachable manager with a new manager at the same address"
                );
                // An unreachable manager cannot be missed in any majority, so it does not matter who
                // else votes.
                let remove = Command::RemoveMember { id, voters: BTreeSet::new() };
                manager.propose(by, remove).await?;
                return Ok(());
            }
            Some(silent) if silent >= elapsed => tokio::time::sleep(CHECK_INTERVAL).await,
            // The manager has answered since this call began, or it leads.
            _ => {
                return Err(Status::failed_precondition(format!(
                    "manager {id} already runs at {address}; set --advertise to the new manager's \
                     own address"
                )));
            }
        }
    }
}

/// Checks that the joining manager can be reached at its address, where it already listens. With a
/// wrong address, the new manager would get no calls from the other managers. It would not even
/// learn of its own removal.
async fn check_reachable(address: &str) -> Result<(), Status> {
    let connected = tokio::time::timeout(CALLBACK_TIMEOUT, TcpStream::connect(address))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    connected.map(drop).map_err(|error| {
        Status::failed_precondition(format!(
            "the new manager is unreachable at {address}: {error}; set --advertise to an address \
             that the other managers can reach"
        ))
    })
}

fn check_hostname(text: &str) -> Result<(), Status> {
    if (1..=253).contains(&text.len())
        && !text.contains(|c: char| c.is_whitespace() || c.is_control())
    {
        Ok(())
    } else {
        Err(invalid("the host name must have 1 to 253 characters without white space"))
    }
}

/// The identity that a token grants to its holder.
struct Admission {
    /// `None` for a node.
    as_manager: Option<KeyHolderProof>,
    hostname: String,
    /// The uid of the machine in Kubernetes.
    machine: Option<String>,
    terms: Option<JoinTerms>,
}

/// Checks the token of a service account. The name comes from the token, so that a node cannot get the
/// secrets of another machine.
async fn admit_pod(
    manager: &Manager,
    by: &Authorized<act::Join>,
    api: &KubernetesApi,
    request: &v1::JoinRequest,
) -> Result<Admission, Status> {
    let refuse = |reason: String| {
        manager.audit.record_refusal(by.actor(), act::Join::NAME, &reason);
        Status::permission_denied(reason)
    };
    let holder = api.review_token(&request.token).await.map_err(|error| match error {
        TokenError::Refused(_) => refuse(error.to_string()),
        TokenError::Unchecked(_) => error.into(),
    })?;
    let is_node = request.seal_key.is_empty();
    match (api.join_role(&holder.pod), is_node) {
        (Some(TokenRole::Worker), true) => Ok(Admission {
            as_manager: None,
            hostname: holder.machine_name,
            machine: Some(holder.machine_uid),
            terms: None,
        }),
        (Some(TokenRole::Manager), false) => {
            let as_manager = api.manager_pod(&holder).as_ref().map(KeyHolderProof::by_pod);
            Ok(Admission { as_manager, hostname: holder.pod.name, machine: None, terms: None })
        }
        _ => Err(refuse(format!(
            "the service account {} may not join as a {}",
            holder.pod.full_account(),
            if is_node { "node" } else { "manager" }
        ))),
    }
}

/// Checks a join token, and also returns its terms. A refusal is written to the audit log.
fn check_join_token(
    manager: &Manager,
    by: &Authorized<act::Join>,
    text: String,
) -> Result<(VerifiedToken, Option<JoinTerms>), Status> {
    let text = zeroize::Zeroizing::new(text);
    let refuse = |reason: &str| {
        manager.audit.record_refusal(by.actor(), act::Join::NAME, reason);
        Err(Status::permission_denied(reason))
    };
    let token = match JoinToken::parse(&text) {
        Ok(token) => token,
        Err(error) => return refuse(&error.to_string()),
    };
    let (is_ours, verified) = manager.view_cluster(by, |_, cluster| {
        let verified = manager
            .keyring
            .verify_token(cluster, &token)
            .map_err(|error| internal("cannot check the join token", error))?;
        Ok((token.pins(&cluster.ca_certificate), verified))
    })?;
    if let Some(verified) = &verified
        && let Some(reason) = manager.view(by, |state| {
            expiry_refusal(state, verified.role(), &token.terms, verified.expiry, clock::now())
        })
    {
        return refuse(&reason);
    }
    match (is_ours, verified) {
        (true, Some(verified)) => {
            Ok((verified, Some(token.terms).filter(|terms| !terms.is_empty())))
        }
        (true, None) => refuse(
            "the join token is not valid (any more); get the current one with 'keyhole cluster join-token node' (or \
             'manager') and the options of the old one",
        ),
        (false, _) => refuse("the join token is of another cluster"),
    }
}

/// Returns the new node's id, and a warning if its host name belongs to another node.
async fn add_node(
    manager: &Manager,
    by: &Authorized<act::Join>,
    Admission { hostname, machine, terms, .. }: Admission,
) -> Result<(NodeId, Option<String>), Status> {
    let id = NodeId::from_entropy(entropy()?);
    let machine = machine.unwrap_or_default();
    let mut new = NewNode { id, hostname, machine, terms, is_name_withheld: false };
    if manager.view(by, |state| state.name_owners(&new.hostname).next().is_some()) {
        let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
        let is_connected = |node| sessions.view(node).connected;
        new.is_name_withheld =
            manager.view(by, |state| state.keeper_of_name(&new, is_connected).is_some());
    }
    manager.propose(by, Command::JoinNode(new)).await?;

    let warning = manager.view(by, |state| {
        let node = state.nodes().get(&id).filter(|node| node.is_name_withheld)?;
        Some(format!(
            "the name {} belongs to another node, so this one meets no host name constraint; {}",
            node.hostname,
            state.takeover_advice(node)
        ))
    });
    Ok((id, warning))
}

fn issue_certificate(
    manager: &Manager,
    by: &AuthorizedCaller,
    holder: CertificateHolder,
    csr: &[u8],
) -> Result<v1::Certificate, Status> {
    manager.view_cluster(by, |state, cluster| {
        let leaf = issue(cluster, &manager.keyring, holder, csr).map_err(|error| match error {
            CaError::Certificate(error) => invalid(error),
            error => internal("cannot issue a certificate", error),
        })?;
        let mut chain = vec![leaf];
        if holder.role == Role::Manager {
            // Nodes and operators that have not renewed yet trust only a previous root CA.
            chain.extend(cluster.cross_certificates(clock::now()));
        }
        let members = state.members().values();
        Ok(v1::Certificate {
            id: holder.id.to_string(),
            cluster: cluster.id.to_string(),
            chain: chain.into_iter().map(Into::into).collect(),
            roots: vec![cluster.ca_certificate.clone().into()],
            managers: members.map(|member| member.address.clone()).collect(),
            member: 0,
            warning: None,
            cluster_size: manager.sessions.cluster_size().nodes,
        })
    })
}
