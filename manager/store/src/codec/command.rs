//! Encodes commands for the Raft log, each with its actor and time, and decodes them.

use keyhole_domain::ValueKey;
use keyhole_proto::v1::envelope::rotate_at_source as step;
use keyhole_proto::v1::{self, actor, envelope};
use keyhole_state::{
    Actor, ClusterChange, Command, Envelope, InitCluster, ItemSync, NewCa, NewField, NewKey,
    NewNode, NewStoreKeys, NewTemplate, NodeChange, RenderedResult, RenewalReason, ResealItem,
    Restoration, RotateItem, RunningTasks, ServiceChange, SourceStep, StoreKeyId,
};

use super::wire::{WireForm, convert, enumeration, mandatory, oneof, record};
use super::{Result, level_in};

/// Encodes an envelope (a command with its actor and time) as a record of the Raft log.
pub fn encode_envelope(envelope: &Envelope) -> v1::Envelope {
    envelope.to_wire()
}

/// Decodes an envelope from a record of the Raft log, and checks every field.
pub fn decode_envelope(envelope: v1::Envelope) -> Result<Envelope> {
    WireForm::from_wire(envelope, "envelope")
}

record!(Envelope as v1::Envelope, "" { at, actor, via, command });

oneof!(Command as envelope::Command,
    fields {
        CreateSecret { id, name, labels, value }
        SetSecretLabels { id, expected, labels }
        SetExpiry { id, version, at }
        RotateSecrets { items, results, mismatches }
        RollbackSecret { id, to, results }
        RollbackSecrets { targets, results, mismatches }
        RemoveSecret { id }
        PurgeSecret { id, name }
        RestoreSecret { id, name, rendered }
        ForgetRemovedSecrets {}
        CreateService { id, name, spec }
        RollbackService { id }
        AbandonReplicas { id }
        OpenWindow { id }
        RemoveService { id }
        ClaimTask { id, service, node, cgroup, pod, is_running, succeeds }
        EndTask { id, node, reason }
        SyncTasks { node, live, seen, ca_number }
        RenewOperator { id, not_after, ca_number, keeps_former_ca }
        NoteOlderCopy { id, copy }
        ReplaceOperator { id, operator }
        SetOperatorEnd { id, ends_at }
        RemoveOperator { id }
        NoteNodeShutdown { node, announced }
        ExpireNode { id }
        ReturnNode { node }
        ForgetExpiredNodes {}
        ShowGroupToken { terms, lifetime_seconds }
        RemoveNode { id, is_forced, successor }
        AddMember { member, keys }
        RemoveMember { id, voters }
        Reseal { items }
        Shred {}
        ShowUnlockKey {}
        NoteUnlockKey { number }
        TransferLeader { to }
        ShowToken { role, is_lasting }
        RotateToken { role, token }
        NoteAuditHead { member, seq, hash }
        NoteCertificate { member, ca_number }
        NoteBackup { recipients }
        ForgetFormerCas {}
        ForceNewCluster { member }
        AskRotation { ids, now }
        RotateAtSource { id, step }
        NoteLevel { node, level }
        NoteNodeCertificate { node, not_before }
        ConfirmRevocations { node, revision }
        ForgetCache { node, revision, services }
        NoteNodeStop { node }
        UpdateRollouts { updates }
        ForbidFallback { ids, includes_current }
        WakeRollouts { node, services, read_at }
        ForgetOrigin { id }
        BeginTrial { items, results, tasks, mismatches }
        EndTrial { id, version, has_passed, reason }
        ApplyServices { changes }
    }
    records {
        Init RotateKeyring RenewStoreKeys ChangeCluster RotateCa Restore WriteTemplate
        UpdateFallback RenderFallback JoinNode
    }
    to_wire {
        Command::SyncItems { items, results, mismatches } => {
            let results = results.to_wire();
            let mismatches = mismatches.to_wire();
            // Level 2 knows only the first form.
            if let [only] = &items[..] {
                let item = envelope::SyncItem { results, mismatches, ..only.to_wire() };
                envelope::Command::SyncItem(item)
            } else {
                let items = items.to_wire();
                envelope::Command::SyncItems(envelope::SyncItems { items, results, mismatches })
            }
        }
        Command::UpdateService { id, expected, spec, running } => {
            envelope::Command::UpdateService(envelope::UpdateService {
                id: id.to_wire(),
                expected: *expected,
                spec: spec.to_wire(),
                keep_running: *running == RunningTasks::Keep,
                revoked: match running {
                    RunningTasks::Follow { revoked } => revoked.to_wire(),
                    RunningTasks::Keep => Vec::new(),
                },
            })
        }
        Command::CreateOperator(new) => {
            envelope::Command::CreateOperator(envelope::CreateOperator { operator: new.to_wire() })
        }
        Command::ChangeNode { id, change } => envelope::Command::ChangeNode(envelope::ChangeNode {
            id: id.to_wire(),
            labels: change.labels.as_ref().map(|set| v1::LabelSet { labels: set.to_wire() }),
            expected: change.expected,
            availability: change.availability.to_wire(),
        }),
        Command::PromoteMember { id, keys } => envelope::Command::SetVoter(envelope::SetVoter {
            id: *id,
            voter: true,
            keys: keys.to_wire(),
            voters: Vec::new(),
        }),
        Command::DemoteMember { id, voters } => envelope::Command::SetVoter(envelope::SetVoter {
            id: *id,
            voter: false,
            keys: None,
            voters: voters.to_wire(),
        }),
        Command::NoteStore { member, under } => envelope::Command::NoteStore(envelope::NoteStore {
            member: *member,
            number: under.number,
            locked: under.locked,
        }),
        Command::RaiseLevel { level, members } => {
            let members = members.to_wire();
            envelope::Command::RaiseLevel(envelope::RaiseLevel { level: *level, members })
        }
    }
    from_wire {
        envelope::Command::SyncItem(mut only) => Command::SyncItems {
            results: WireForm::from_wire(std::mem::take(&mut only.results), "results")?,
            mismatches: WireForm::from_wire(std::mem::take(&mut only.mismatches), "mismatches")?,
            items: vec![WireForm::from_wire(only, "items")?],
        },
        envelope::Command::SyncItems(all) => Command::SyncItems {
            items: WireForm::from_wire(all.items, "items")?,
            results: WireForm::from_wire(all.results, "results")?,
            mismatches: WireForm::from_wire(all.mismatches, "mismatches")?,
        },
        envelope::Command::UpdateService(update) => Command::UpdateService {
            id: WireForm::from_wire(update.id, "id")?,
            expected: update.expected,
            spec: WireForm::from_wire(update.spec, "spec")?,
            running: if update.keep_running {
                RunningTasks::Keep
            } else {
                RunningTasks::Follow { revoked: WireForm::from_wire(update.revoked, "revoked")? }
            },
        },
        envelope::Command::CreateOperator(create) => {
            Command::CreateOperator(WireForm::from_wire(create.operator, "operator")?)
        }
        envelope::Command::ChangeNode(change) => Command::ChangeNode {
            id: WireForm::from_wire(change.id, "id")?,
            change: NodeChange {
                labels: WireForm::from_wire(change.labels.map(|set| set.labels), "labels")?,
                expected: change.expected,
                availability: WireForm::from_wire(change.availability, "availability")?,
            },
        },
        envelope::Command::SetVoter(set) if set.voter => {
            Command::PromoteMember { id: set.id, keys: WireForm::from_wire(set.keys, "keys")? }
        }
        envelope::Command::SetVoter(set) => {
            Command::DemoteMember { id: set.id, voters: WireForm::from_wire(set.voters, "voters")? }
        }
        envelope::Command::NoteStore(note) => Command::NoteStore {
            member: note.member,
            under: StoreKeyId { number: note.number, locked: note.locked },
        },
        envelope::Command::RaiseLevel(raise) => Command::RaiseLevel {
            level: level_in(raise.level)?,
            members: WireForm::from_wire(raise.members, "members")?,
        },
    }
);

oneof!(SourceStep as step::Step,
    fields {
        Begin { name }
        Deliver { run, credential, version, value, results, mismatches }
        Ending { version, now }
        Ended { version, evidence, warnings }
        Proven { evidence }
        SetStopped { is_stopped }
    }
    records {}
    to_wire { SourceStep::Failed { problem } => step::Step::Failed(problem.clone()) }
    from_wire { step::Step::Failed(problem) => SourceStep::Failed { problem } }
);

enumeration!(RenewalReason as envelope::renew_store_keys::Why {
    Autolock, NoAutolock, UnlockKey, Stores, Shred
});

record!(InitCluster as envelope::Init, "" {
    id, ca_certificate, ca_key, value_key, worker_token, manager_token, certificate_seconds, member
});
convert!(
    ItemSync as envelope::SyncItem,
    |sync| envelope::SyncItem {
        item: sync.item.to_wire(),
        seen: sync.seen,
        adopt: sync.adopt,
        new: sync.new.to_wire(),
        changed: sync.changed.to_wire(),
        same: sync.same.to_wire(),
        ..Default::default()
    },
    |wire, _| Ok(Self {
        item: WireForm::from_wire(wire.item, "item")?,
        seen: wire.seen,
        adopt: wire.adopt,
        new: WireForm::from_wire(wire.new, "new")?,
        changed: WireForm::from_wire(wire.changed, "changed")?,
        same: WireForm::from_wire(wire.same, "same")?,
    })
);
record!(NewField as envelope::sync_item::NewField, "field." { id, name, value });
record!(ServiceChange as envelope::apply_services::Change, "change." { id, name, expected, spec });
record!(NewCa as envelope::RotateCa, "" { number as ca_number, certificate, key, former });
record!(NewNode as envelope::JoinNode, "" { id, hostname, machine, terms, is_name_withheld });
record!(NewKey as envelope::RotateKeyring, "" { epoch, key, worker_token, manager_token });
record!(NewStoreKeys as envelope::RenewStoreKeys, "" { number, why, unlock });
record!(NewTemplate as envelope::WriteTemplate, "" { name, labels, expected, text, inputs, field, result });
record!(ResealItem as envelope::reseal::Item, "item." { id, version, from, value });
record!(Restoration as envelope::Restore, "" {
    member, ca_certificate, ca_key, former, epoch, value_key, worker_token, manager_token
});
record!(RotateItem as envelope::rotate_secrets::Item, "item." { id, version, value });
convert!(
    RenderedResult as envelope::rotate_secrets::Item,
    |result| envelope::rotate_secrets::Item {
        id: result.id().to_wire(),
        version: result.version().to_wire(),
        value: result.changed().map(|item| item.value.to_wire()),
    },
    |wire, field| Ok(match wire.value {
        Some(_) => Self::Changed(WireForm::from_wire(wire, field)?),
        None => Self::Unchanged(ValueKey {
            secret: WireForm::from_wire(wire.id, "item.id")?,
            version: WireForm::from_wire(wire.version, "item.version")?,
        }),
    })
);
mandatory!(RenderedResult as envelope::rotate_secrets::Item);

mandatory!(Actor as v1::Actor);

impl WireForm<v1::Actor> for Actor {
    fn to_wire(&self) -> v1::Actor {
        use actor::{Local, Who};
        let who = match self {
            &Self::Local { uid, gid, pid, login_uid } => {
                Who::Local(Local { uid, gid, pid, login_uid })
            }
            Self::Operator { id, .. } => Who::Operator(id.to_wire()),
            Self::Node(id) => Who::Node(id.to_wire()),
            Self::Joiner { address } => Who::Joiner(address.clone()),
            Self::Manager(id) => Who::Manager(*id),
        };
        let subject = match self {
            Self::Operator { subject: Some(subject), .. } => {
                Some(actor::Subject { id: subject.id.clone(), name: subject.name.clone() })
            }
            _ => None,
        };
        v1::Actor { who: Some(who), subject }
    }

    fn from_wire(actor: v1::Actor, _: &'static str) -> Result<Self> {
        use actor::{Local, Who};
        Ok(match super::required("actor.who", actor.who)? {
            Who::Local(Local { uid, gid, pid, login_uid }) => {
                Self::Local { uid, gid, pid, login_uid }
            }
            Who::Operator(id) => Self::Operator {
                id: WireForm::from_wire(id, "actor.operator")?,
                subject: actor.subject.map(|actor::Subject { id, name }| {
                    keyhole_domain::LoginSubject { id, name }.into()
                }),
            },
            Who::Node(id) => Self::Node(WireForm::from_wire(id, "actor.node")?),
            Who::Joiner(address) => Self::Joiner { address },
            Who::Manager(id) => Self::Manager(id),
        })
    }
}

impl WireForm<envelope::ChangeCluster> for ClusterChange {
    fn to_wire(&self) -> envelope::ChangeCluster {
        let (member, address) = self.address.clone().unwrap_or_default();
        envelope::ChangeCluster {
            unconstrained: self.unconstrained.to_wire(),
            quota_bytes: self.quota_bytes,
            certificate_seconds: self.certificate_seconds,
            member,
            address,
        }
    }

    fn from_wire(change: envelope::ChangeCluster, _: &'static str) -> Result<Self> {
        Ok(Self {
            unconstrained: WireForm::from_wire(change.unconstrained, "unconstrained")?,
            quota_bytes: change.quota_bytes,
            certificate_seconds: change.certificate_seconds,
            address: (change.member != 0).then_some((change.member, change.address)),
        })
    }
}

#[cfg(test)]
mod tests;
