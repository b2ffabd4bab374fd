//! Operators are people and tools that call a manager over the network with a certificate. Callers
//! on a manager's local socket need no entry in this table.
//!
//! Invariant: the certificate only proves an operator's id. The role and the scope are in the
//! replicated state, and are checked at each request.

mod copies;
pub mod login;
mod public_issuers;

use std::fmt;

use keyhole_domain::{NodeId, OperatorName, Pod, PodPattern, Timestamp};

pub use self::copies::CredentialCopy;
use crate::date::format_date;
use crate::{Outcome, Rejection, RowKey, Scope, State, apply::CommandEffects};

/// The kind of work that an operator may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// May do everything.
    Admin,
    /// May change secrets and services.
    Writer,
    /// May read, but change nothing.
    Auditor,
    /// May deliver new credentials for secrets that have a source, and revoke old ones.
    Rotator,
    /// May make backups for its recipients, and nothing else.
    Backup,
}

impl Role {
    pub const ALL: [Self; 5] =
        [Self::Admin, Self::Writer, Self::Auditor, Self::Rotator, Self::Backup];
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Admin => "admin",
            Self::Writer => "writer",
            Self::Auditor => "auditor",
            Self::Rotator => "rotator",
            Self::Backup => "backup",
        })
    }
}

/// An operator with a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// The id in the certificate. Ids are never reused.
    pub id: NodeId,
    /// The operator's unique name. The name can be used again after the operator was removed.
    pub name: OperatorName,
    pub role: Role,
    /// The secrets and services that the operator may see and change.
    pub scope: Scope,
    /// SHA-256 of the public key in the certificate (SubjectPublicKeyInfo, DER).
    pub public_key: [u8; 32],
    pub created_at: Timestamp,
    /// The lifetime of the operator's certificates, in seconds.
    pub seconds: u64,
    /// When the newest certificate expires, in Unix seconds.
    pub not_after: u64,
    /// The recipients to which a [`Role::Backup`] operator may encrypt. Empty for other roles.
    pub recipients: Vec<String>,
    /// The pods that log in as this operator with their tokens, from cluster level 3 on. Such an
    /// operator has no long-lived key or certificate, so `public_key` and `not_after` are zero.
    pub pods: Option<PodPattern>,
    /// Whose ID tokens log in as this operator, from cluster level 4 on. It has no key either.
    pub login: Option<login::LoginRule>,
    /// The number of the newest root CA that the operator has been given. `None` before cluster level 4.
    pub renewed_for_ca: Option<u32>,
    /// `None` before cluster level 4.
    pub older_copy: Option<CredentialCopy>,
    /// When its access ends, whatever its certificates say. They are not shortened, so that a later
    /// end needs no new file.
    pub ends_at: Option<Timestamp>,
}

impl Operator {
    /// Whether its certificates are for one long-lived key, and not for logins with tokens.
    pub fn has_key(&self) -> bool {
        self.pods.is_none() && self.login.is_none()
    }

    /// Whether its scope limits the services, but it could grant them any secret.
    pub fn has_half_open_scope(&self) -> bool {
        matches!(self.role, Role::Admin | Role::Writer)
            && self.scope.secrets().is_empty()
            && self.scope.services().iter().any(|pattern| pattern.to_string() != "*")
    }

    /// Fails once its access has ended.
    pub fn check_end(&self, now: Timestamp) -> Result<(), Rejection> {
        match self.ends_at {
            Some(at) if at <= now => {
                Err(Rejection::AccessEnded { name: self.name.to_string(), date: format_date(at) })
            }
            _ => Ok(()),
        }
    }

    /// Fails unless this admin's access lasts at least until `other`. `None` stands for ever.
    pub(crate) fn check_outlasts(&self, other: Option<Timestamp>) -> Result<(), Rejection> {
        match self.ends_at {
            Some(own) if other.is_none_or(|other| other > own) => {
                Err(Rejection::OutlastsCaller { date: format_date(own) })
            }
            _ => Ok(()),
        }
    }

    /// Checks the recipients of a backup by this operator. An empty list means a passphrase.
    ///
    /// # Errors
    /// [`Rejection::OutOfScope`] if this would give the role `backup` a file that it can open itself.
    pub fn check_recipients(&self, recipients: &[String]) -> Result<(), Rejection> {
        if self.role != Role::Backup {
            return Ok(());
        }
        let what = match recipients.iter().find(|recipient| !self.recipients.contains(recipient)) {
            Some(other) => format!("the recipient {other:.80}"),
            None if recipients.is_empty() => "a backup with a passphrase".to_owned(),
            None => return Ok(()),
        };
        Err(Rejection::OutOfScope { name: self.name.to_string(), what })
    }

    /// When the oldest certificate that is still in use expires.
    pub fn certificate_expiry(&self, now: Timestamp) -> Timestamp {
        Timestamp::from_secs(self.copy_in_use(now).map_or(self.not_after, |copy| copy.not_after))
    }
}

impl State {
    /// When an operator is locked out, because the certificate expires or its root CA stops being
    /// trusted.
    pub fn access_expiry(&self, operator: &Operator, now: Timestamp) -> Timestamp {
        let expiry = operator.certificate_expiry(now);
        if let Some(cluster) = self.cluster()
            && self.needs_current_ca(operator, now)
            && let Some(trusted_until) = cluster.former_ca_deadline().or(cluster.ca_since)
        {
            return expiry.min(trusted_until);
        }
        expiry
    }

    /// The operators as which a pod may log in.
    pub fn operators_for_pod(&self, pod: &Pod) -> Vec<&Operator> {
        self.operators
            .values()
            .filter(|operator| operator.pods.as_ref().is_some_and(|pods| pods.admits(pod)))
            .collect()
    }

    /// Finds an operator by id, or else by name. The id is tried first, because a name may look
    /// like the id of another operator.
    pub fn find_operator(&self, text: &str) -> Result<&Operator, Rejection> {
        let by_id = text.parse().ok().and_then(|id| self.operators.get(&id));
        by_id
            .or_else(|| self.operators.values().find(|operator| operator.name.as_str() == text))
            .ok_or_else(|| Rejection::NotFound {
                kind: "operator",
                name: text.chars().take(80).collect(),
            })
    }

    pub(crate) fn create_operator(
        &mut self,
        operator: &Operator,
    ) -> Result<CommandEffects, Rejection> {
        if self.operators.values().any(|existing| existing.name == operator.name) {
            return Err(Rejection::Exists { kind: "operator", name: operator.name.to_string() });
        }
        let id = operator.id;
        let is_id_taken = self.operators.contains_key(&id) || self.nodes.contains_key(&id);
        if is_id_taken || self.members.values().any(|member| member.node == id) {
            return Err(Rejection::IdTaken { kind: "operator", id: id.to_string() });
        }
        self.operators.insert(id, operator.clone());
        Ok(CommandEffects::rows([RowKey::Operator(id)], Outcome::Done))
    }

    pub(crate) fn replace_operator(
        &mut self,
        id: NodeId,
        new: &Operator,
    ) -> Result<CommandEffects, Rejection> {
        let old = self.operators.remove(&id).ok_or_else(|| not_found(id))?;
        let created =
            self.create_operator(&Operator { renewed_for_ca: old.renewed_for_ca, ..new.clone() });
        let mut effects = created.inspect_err(|_| {
            self.operators.insert(id, old);
        })?;
        effects.rows.insert(RowKey::Operator(id));
        // Its users may still have only a previous root CA.
        if let Some(cluster) = &mut self.cluster
            && cluster.uncertified_operators.remove(&id)
        {
            cluster.uncertified_operators.insert(new.id);
            effects.rows.insert(RowKey::Cluster);
        }
        Ok(effects)
    }

    pub(crate) fn renew_operator(
        &mut self,
        id: NodeId,
        not_after: u64,
        presented_ca: u32,
        keeps_former_ca: bool,
    ) -> Result<CommandEffects, Rejection> {
        let operator = self.operators.get_mut(&id).ok_or_else(|| not_found(id))?;
        operator.not_after = operator.not_after.max(not_after);
        let current_ca = self.cluster.as_ref().map(|cluster| cluster.ca_number);
        if keeps_former_ca {
            operator.renewed_for_ca = current_ca;
        }
        // The new certificate may get lost on its way to the operator, so the previous root CAs
        // stay trusted until the operator uses a certificate of the current root CA.
        if current_ca == Some(presented_ca) && !keeps_former_ca {
            Ok(self.release_former_cas(id))
        } else {
            Ok(CommandEffects::rows([RowKey::Operator(id)], Outcome::Done))
        }
    }

    pub(crate) fn set_operator_end(
        &mut self,
        id: NodeId,
        ends_at: Option<Timestamp>,
    ) -> Result<CommandEffects, Rejection> {
        self.operators.get_mut(&id).ok_or_else(|| not_found(id))?.ends_at = ends_at;
        Ok(CommandEffects::rows([RowKey::Operator(id)], Outcome::Done))
    }

    pub(crate) fn remove_operator(&mut self, id: NodeId) -> Result<CommandEffects, Rejection> {
        match self.operators.remove(&id) {
            Some(_) => Ok(self.release_former_cas(id)),
            None => Err(not_found(id)),
        }
    }

    /// Records that this operator no longer needs the previous root CAs.
    fn release_former_cas(&mut self, id: NodeId) -> CommandEffects {
        let mut effects = CommandEffects::rows([RowKey::Operator(id)], Outcome::Done);
        if let Some(cluster) = &mut self.cluster
            && cluster.uncertified_operators.remove(&id)
        {
            effects.rows.insert(RowKey::Cluster);
        }
        effects
    }
}

fn not_found(id: NodeId) -> Rejection {
    Rejection::NotFound { kind: "operator", name: id.to_string() }
}
