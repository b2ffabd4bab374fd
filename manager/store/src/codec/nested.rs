//! The messages that both commands and rows contain.

use keyhole_domain::{GrantId, Pod, Revision, UpdateConfig, ValueKey};
use keyhole_proto::v1;
use keyhole_state::login::{LoginRule, LoginSettings, RequiredClaim};
use keyhole_state::{
    AuditHead, Availability, CredentialCopy, FormerCa, Grant, GrantRequest, KeySeal, Member,
    MemberKeys, Mismatch, Operator, Role, Scope, SealedKey, SealedValue, ServiceRequest,
    ServiceSpec, TokenRecord, TokenRole, UnconstrainedPolicy, UnlockSeal,
};
use keyhole_wire::records::{update_config, update_config_record};

use super::wire::{WireForm, convert, enumeration, mandatory, record};
use super::{DecodeError, Result, revision_in, revision_out};

enumeration!(Availability as v1::Availability { Active, Pause, Drain });
enumeration!(Role as v1::OperatorRole { Admin, Writer, Auditor, Rotator, Backup });
enumeration!(TokenRole as v1::TokenRole { Worker, Manager });
enumeration!(UnconstrainedPolicy as v1::Unconstrained { Allow, Deny });

record!(AuditHead as v1::AuditHead, "audit_head." { seq, hash, at });
record!(CredentialCopy as v1::OlderCopyRecord, "copy." { not_after, ca_number, seen_at });
record!(FormerCa as v1::FormerCa, "former." { certificate, cross, until });
record!(Grant as v1::GrantRecord, "grant." {
    id, secret, target, uid, gid, mode, pinned, reads, window
});
record!(KeySeal as v1::KeySeal, "seal." { enc, ciphertext });
record!(LoginRule as v1::LoginRuleRecord, "login." { settings, claims });
record!(LoginSettings as v1::LoginSettings, "login." {
    issuer, audience, client_id, client_secret, scopes, issuer_ca
});
record!(RequiredClaim as v1::login_rule_record::Claim, "claim." { name, value });
record!(MemberKeys as v1::MemberKeys, "keys." { ca, keyring, ca_number, unlock });
record!(Mismatch as v1::MismatchRecord, "mismatch." {
    certificate, key, matching_certificate, matching_key, is_forced
});
record!(Pod as v1::PodRecord, "pod." { namespace, name, uid, account });
record!(SealedKey as v1::SealedKey, "key." { seals });
record!(SealedValue as v1::SealedValue, "value." { epoch, salt, ciphertext, expires_at });
record!(ServiceRequest as v1::ServiceSpecRecord, "spec." { labels, grants, constraints, pods, any_node, update });
record!(ServiceSpec as v1::ServiceSpecRecord, "spec." { labels, grants, constraints, pods, any_node, update });
record!(TokenRecord as v1::TokenRecord, "token." { hash, salt, epoch });
record!(ValueKey as v1::InputRecord, "input." { secret, version });
record!(UnlockSeal as v1::UnlockSeal, "keys.unlock." { number, seal });

convert!(
    UpdateConfig as Option<v1::UpdateConfig>,
    |config| update_config_record(*config),
    |record, _| Ok(update_config(record))
);
convert!(Revision as v1::RevisionRef, |at| revision_out(*at), |at, _| Ok(revision_in(Some(at))));
convert!(Revision as Option<v1::RevisionRef>, |at| Some(revision_out(*at)), |at, _| Ok(
    revision_in(at)
));

/// A request is stored as a grant with the number 0.
impl WireForm<v1::GrantRecord> for GrantRequest {
    fn to_wire(&self) -> v1::GrantRecord {
        self.with_id(GrantId(0)).to_wire()
    }

    fn from_wire(wire: v1::GrantRecord, field: &'static str) -> Result<Self> {
        Grant::from_wire(wire, field).map(|grant| grant.request())
    }
}

mandatory!(Member as v1::Member);

impl WireForm<v1::Member> for Member {
    fn to_wire(&self) -> v1::Member {
        v1::Member {
            id: self.id,
            node: self.node.to_wire(),
            address: self.address.clone(),
            seal_key: self.seal_key.to_wire(),
            hostname: self.hostname.clone(),
            demoted: !self.voter,
        }
    }

    fn from_wire(member: v1::Member, _: &'static str) -> Result<Self> {
        Ok(Self {
            id: member.id,
            node: WireForm::from_wire(member.node, "member.node")?,
            address: member.address,
            seal_key: WireForm::from_wire(member.seal_key, "member.seal_key")?,
            hostname: member.hostname,
            voter: !member.demoted,
        })
    }
}

mandatory!(Operator as v1::OperatorRow);

impl WireForm<v1::OperatorRow> for Operator {
    fn to_wire(&self) -> v1::OperatorRow {
        v1::OperatorRow {
            id: self.id.to_wire(),
            name: self.name.to_wire(),
            role: self.role.to_wire(),
            secrets: self.scope.secrets().iter().map(ToString::to_string).collect(),
            services: self.scope.services().iter().map(ToString::to_string).collect(),
            public_key: self.public_key.to_wire(),
            created_at: self.created_at.0,
            seconds: self.seconds,
            not_after: self.not_after,
            recipients: self.recipients.clone(),
            pods: self.pods.to_wire(),
            login: self.login.to_wire(),
            renewed_for_ca: self.renewed_for_ca,
            older_copy: self.older_copy.to_wire(),
            ends_at: self.ends_at.to_wire(),
        }
    }

    fn from_wire(row: v1::OperatorRow, _: &'static str) -> Result<Self> {
        let scope = Scope::new(&row.secrets, &row.services);
        Ok(Self {
            id: WireForm::from_wire(row.id, "operator.id")?,
            name: WireForm::from_wire(row.name, "operator.name")?,
            role: WireForm::from_wire(row.role, "operator.role")?,
            scope: scope.map_err(|error| DecodeError::new("operator.scope", error))?,
            public_key: WireForm::from_wire(row.public_key, "operator.public_key")?,
            created_at: WireForm::from_wire(row.created_at, "operator.created_at")?,
            seconds: row.seconds,
            not_after: row.not_after,
            recipients: row.recipients,
            pods: WireForm::from_wire(row.pods, "operator.pods")?,
            login: WireForm::from_wire(row.login, "operator.login")?,
            renewed_for_ca: row.renewed_for_ca,
            older_copy: WireForm::from_wire(row.older_copy, "operator.older_copy")?,
            ends_at: WireForm::from_wire(row.ends_at, "operator.ends_at")?,
        })
    }
}
