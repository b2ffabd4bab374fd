//! Joins a cluster as a new manager, with a join token. The manager gets only its identity and its
//! certificate here. The leader sends it the cluster's state later.
//!
//! Invariant: the join token has the digest of the root CA. The token is sent only over a TLS
//! connection that was verified against this CA.

use std::path::Path;
use std::time::Duration;

use keyhole_proto::v1;
use keyhole_proto::v1::ca_client::CaClient;
use keyhole_wire::file::{MAX_CREDENTIAL_BYTES, read_file};
use keyhole_wire::tls::certificate::key_and_csr;
use keyhole_wire::tls::{Identity, LiveTls, Role, connect, connect_unverified};
use keyhole_wire::token::JoinToken;

use super::{JoinManager, StartError};
use crate::ca::certificate_record::ManagerCredentials;
use crate::seal::MemberKey;
use crate::store::StoreIdentity;

/// How long the cluster may take to admit a manager. A majority of the managers has to agree.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(20);

/// What a manager has after the cluster has admitted it. The manager does not take part in Raft
/// yet.
pub(super) struct JoinOutcome {
    pub(super) identity: StoreIdentity,
    /// The manager's own HPKE key pair.
    pub(super) pair: MemberKey,
    pub(super) credentials: ManagerCredentials,
}

/// Joins the cluster of the manager at `join.address`. `address` is where other machines reach the
/// new manager.
pub(super) async fn join(
    join: &JoinManager,
    address: &str,
    hostname: &str,
) -> Result<JoinOutcome, StartError> {
    let token = read_token(&join.token_file)?;
    let root = pinned_root(&join.address, &token)
        .await
        .map_err(|reason| StartError::Join { address: join.address.clone(), reason })?;
    join_with(&join.address, &token.reveal(), root, address, hostname).await
}

/// Sends a token to the manager at `peer_address`, if it has a certificate of the CA `root`.
pub(super) async fn join_with(
    peer_address: &str,
    token: &str,
    root: Vec<u8>,
    address: &str,
    hostname: &str,
) -> Result<JoinOutcome, StartError> {
    let join_failure =
        |reason: String| StartError::Join { address: peer_address.to_owned(), reason };
    let join_error = |e: &dyn std::fmt::Display| join_failure(e.to_string());
    let tls = LiveTls::new(None, vec![root.clone()]).map_err(|e| join_error(&e))?;
    let (channel, _) = connect(peer_address, &tls).await.map_err(|e| join_error(&e))?;
    let (key, csr) = key_and_csr().map_err(|e| join_error(&e))?;
    let pair = MemberKey::generate().map_err(|e| join_error(&e))?;
    let request = v1::JoinRequest {
        token: token.to_owned(),
        csr: csr.into(),
        hostname: hostname.to_owned(),
        seal_key: pair.public().to_vec().into(),
        address: address.to_owned(),
    };
    let mut ca = CaClient::new(channel);
    let reply = tokio::time::timeout(ADMISSION_TIMEOUT, ca.join(request))
        .await
        .map_err(|_| join_failure(format!("no answer within {} s", ADMISSION_TIMEOUT.as_secs())))?;
    let reply = reply.map_err(|status| join_failure(status.message().to_owned()))?.into_inner();
    if reply.member == 0 {
        return Err(join_failure(
            "the token is for nodes; get a token for managers with 'keyhole cluster join-token manager'"
                .to_owned(),
        ));
    }
    let chain = reply.chain.iter().map(|der| der.to_vec()).collect();
    let identity = Identity::new(chain, key).map_err(|e| join_error(&e))?;
    let subject = identity.subject();
    if subject.role != Role::Manager
        || subject.id != reply.id
        || subject.cluster.as_str() != reply.cluster
    {
        return Err(join_failure(
            "it issued a certificate that is not for this manager".to_owned(),
        ));
    }
    // If this manager replaces a lost one, the root CA may just have been replaced.
    let mut roots: Vec<Vec<u8>> = reply.roots.iter().map(|der| der.to_vec()).collect();
    if !roots.contains(&root) {
        roots.push(root);
    }
    Ok(JoinOutcome {
        identity: StoreIdentity { cluster: reply.cluster, manager: reply.id, member: reply.member },
        pair,
        credentials: ManagerCredentials { identity, roots },
    })
}

pub(super) fn read_token(file: &Path) -> Result<JoinToken, StartError> {
    let text = read_file(file, MAX_CREDENTIAL_BYTES).map_err(|e| StartError::token(file, &e))?;
    JoinToken::parse(&text).map_err(|e| StartError::token(file, &e))
}

/// Fetches the root CA's certificate from a manager that is not verified yet. The certificate is
/// accepted only if its digest is in the token.
async fn pinned_root(address: &str, token: &JoinToken) -> Result<Vec<u8>, String> {
    let channel = connect_unverified(address).await.map_err(|e| e.to_string())?;
    let root = CaClient::new(channel).get_root_ca(v1::GetRootCaRequest {}).await;
    let root = root.map_err(|status| status.message().to_owned())?.into_inner().certificate;
    if token.pins(&root) {
        Ok(root.to_vec())
    } else {
        Err("its root CA does not match the join token; check the address, and get the current \
             token with 'keyhole cluster join-token manager', because tokens change with the root \
             CA"
        .to_owned())
    }
}
