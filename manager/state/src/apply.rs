//! Applies commands to the replicated state. Invariant: the objects in the state change only
//! through [`State::apply`].

use std::collections::BTreeSet;

use keyhole_domain::{NodeId, SecretId, ServiceId, Timestamp, Version};

use crate::{
    Actor, AuditHead, Command, Envelope, Rejection, RowKey, State, Task, TokenRole, min_level,
};

/// The effects of a command on the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandEffects {
    /// The rows that were added, changed or removed. The database writes only these.
    pub rows: BTreeSet<RowKey>,
    /// The nodes to notify, because their tasks, files or list of managers may have changed.
    pub nodes: BTreeSet<NodeId>,
    /// The response to the caller.
    pub outcome: Outcome,
}

/// The response to a successful command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// There is nothing more to report.
    Done,
    /// The secrets that were created or changed, each with its current version.
    Secrets(Vec<(SecretId, Version)>),
    /// The service that was created, changed or removed.
    Service(ServiceId),
    /// The node that was created, changed or removed.
    Node(NodeId),
    /// A node's claim of a task was recorded. Rejected claims are recorded too.
    Claimed {
        /// Why the task gets no secrets, or `None` if the claim was accepted.
        rejected: Option<String>,
    },
}

/// The timestamp and log index of the command being applied.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ApplyContext {
    pub(crate) at: Timestamp,
    pub(crate) index: u64,
}

impl CommandEffects {
    pub(crate) fn rows(rows: impl IntoIterator<Item = RowKey>, outcome: Outcome) -> Self {
        Self { rows: rows.into_iter().collect(), nodes: BTreeSet::new(), outcome }
    }
}

impl State {
    /// Applies the command at a log index.
    ///
    /// All managers get the same result from the same state and command. A refused command changes
    /// only the log index of the state.
    pub fn apply(&mut self, index: u64, envelope: &Envelope) -> Result<CommandEffects, Rejection> {
        self.index = index;
        if self.cluster.is_none() && !matches!(envelope.command, Command::Init(_)) {
            return Err(Rejection::NotInitialised);
        }
        self.permit(envelope)?;

        let entitlements = self.affected_entitlements(&envelope.command);
        let is_urgent = self.is_urgent(&envelope.command);
        let result = self.dispatch(index, envelope);
        let switches = std::mem::take(&mut self.switches);
        let mut effects = result.map_err(|rejection| {
            self.replaced.clear();
            self.redact_rejection(&envelope.actor, rejection)
        })?;

        self.track_revocations(&envelope.command, entitlements, &mut effects);
        // Rollouts come first, because their rollback target needs the mismatch that this command
        // repairs.
        self.track_rollouts(envelope, switches, is_urgent, &mut effects);
        self.replaced.clear();
        self.track_mismatches(&envelope.command, &mut effects);
        if self.level >= min_level::VERSION_AUTHORS {
            self.record_authors(&envelope.actor, &effects);
        }
        self.index_changed_secrets(&effects);
        self.trim_archive(&mut effects);
        Ok(effects)
    }

    fn index_changed_secrets(&mut self, effects: &CommandEffects) {
        for row in &effects.rows {
            let (RowKey::Secret(id) | RowKey::Version(id, _)) = row else { continue };
            if self.secrets.get(id).is_some_and(|secret| secret.is_expiring_or_synced()) {
                self.expiring_or_synced.insert(*id);
            } else {
                self.expiring_or_synced.remove(id);
            }
        }
    }

    /// Records who has made the versions of the current command, and whether through a template.
    fn record_authors(&mut self, actor: &Actor, effects: &CommandEffects) {
        for row in &effects.rows {
            let RowKey::Version(id, _) = row else { continue };
            let author = self.author(actor);
            let is_written =
                self.level >= min_level::WRITTEN_VERSIONS && self.template(*id).is_none();
            let newest = self.secrets.get_mut(id).and_then(|secret| secret.versions.newest_mut());
            if let Some(new) = newest.filter(|newest| newest.index == self.index) {
                new.author = author.into();
                new.is_written = is_written;
            }
        }
    }

    pub(crate) fn author(&self, actor: &Actor) -> String {
        match actor {
            Actor::Operator { id, subject } => {
                self.operators.get(id).map(|operator| match subject {
                    Some(subject) => format!("{subject} as {}", operator.name),
                    None => operator.name.to_string(),
                })
            }
            Actor::Local { uid, login_uid, .. } => Some(local_author(*uid, *login_uid)),
            Actor::Node(_) | Actor::Joiner { .. } | Actor::Manager(_) => None,
        }
        .unwrap_or_default()
    }

    fn dispatch(&mut self, index: u64, envelope: &Envelope) -> Result<CommandEffects, Rejection> {
        let at = envelope.at;
        let context = ApplyContext { at, index };
        match &envelope.command {
            Command::Init(init) => self.init(at, init),
            Command::CreateSecret { id, name, labels, value } => {
                self.create_secret(context, *id, name, labels, value)
            }
            Command::SetSecretLabels { id, expected, labels } => {
                self.set_secret_labels(context, *id, *expected, labels)
            }
            Command::SetExpiry { id, version, at } => self.set_expiry(context, *id, *version, *at),
            Command::RotateSecrets { items, results, .. } => {
                self.rotate_secrets(context, items, results)
            }
            Command::WriteTemplate(new) => self.write_template(context, new),
            Command::RollbackSecret { id, to, results } => {
                self.rollback_secret(context, *id, *to, results)
            }
            Command::RollbackSecrets { targets, results, .. } => {
                self.rollback_secrets(context, targets, results)
            }
            Command::RemoveSecret { id } => self.remove_secret(context, &envelope.actor, *id),
            Command::PurgeSecret { id, name } => self.purge_secret(*id, name),
            Command::RestoreSecret { id, name, rendered } => {
                self.restore_secret(context, *id, name, rendered.as_deref())
            }
            Command::ForgetRemovedSecrets => Ok(self.forget_removed_secrets(at)),
            Command::CreateService { id, name, spec } => {
                self.create_service(context, *id, name, spec)
            }
            Command::UpdateService { id, expected, spec, running } => {
                self.with_released_secrets(|state, released| {
                    state.update_service(context, *id, *expected, spec, running, released)
                })
            }
            Command::RollbackService { id } => self.with_released_secrets(|state, released| {
                state.rollback_service(context, *id, released)
            }),
            Command::RemoveService { id } => {
                self.with_released_secrets(|state, released| state.remove_service(*id, released))
            }
            Command::ApplyServices { changes } => self.apply_services(context, changes),
            Command::SyncItems { items, results, .. } => self.sync_items(context, items, results),
            Command::ForgetOrigin { id } => self.forget_origin(*id),
            Command::ClaimTask { id, service, node, cgroup, pod, is_running, succeeds } => {
                let task = Task {
                    id: *id,
                    service: *service,
                    node: *node,
                    cgroup: cgroup.clone(),
                    pod: pod.clone(),
                    claimed_at: at,
                    claimed_index: index,
                    waits_for_node: false,
                    end: None,
                };
                let mut effects = self.claim_task(task, *is_running)?;
                if let Some(canary) = succeeds.or_else(|| self.ended_canary(*service, *node)) {
                    self.transfer_canary(canary, *id, &mut effects);
                }
                if !is_running {
                    self.transfer_attempt(*id, *succeeds, &mut effects);
                }
                Ok(effects)
            }
            Command::BeginTrial { items, results, tasks, .. } => {
                self.begin_canary(context, items, results, tasks)
            }
            Command::EndTrial { id, version, has_passed, .. } => {
                self.end_canary(context, *id, *version, *has_passed)
            }
            Command::EndTask { id, node, reason } => self.end_task(at, *id, *node, reason),
            Command::SyncTasks { node, live, seen, ca_number } => {
                self.sync_tasks(at, *node, live, *seen, *ca_number)
            }
            Command::CreateOperator(operator) => self.create_operator(operator),
            Command::ReplaceOperator { id, operator } => self.replace_operator(*id, operator),
            Command::NoteOlderCopy { id, copy } => self.note_older_copy(*id, *copy),
            Command::RenewOperator { id, not_after, ca_number, keeps_former_ca } => {
                self.renew_operator(*id, *not_after, *ca_number, *keeps_former_ca)
            }
            Command::RemoveOperator { id } => self.remove_operator(*id),
            Command::SetOperatorEnd { id, ends_at } => self.set_operator_end(*id, *ends_at),
            Command::JoinNode(new) => self.add_or_replace_node(context, new),
            Command::NoteNodeShutdown { node, announced } => {
                self.note_node_shutdown(at, *node, *announced)
            }
            Command::ExpireNode { id } => self.expire_node(at, *id),
            Command::ReturnNode { node } => self.return_node(*node),
            Command::ForgetExpiredNodes => Ok(self.forget_expired_nodes(at)),
            Command::ShowGroupToken { terms, lifetime_seconds } => {
                self.show_group_token(at, terms, *lifetime_seconds)
            }
            Command::ChangeNode { id, change } => self.change_node(index, *id, change),
            Command::RemoveNode { id, is_forced: false, successor } => {
                self.remove_untrusted_node(*id, *successor)
            }
            Command::RemoveNode { id, is_forced: true, .. } => self.force_remove_node(at, *id),
            Command::AddMember { member, keys } => self.add_member(member, keys),
            Command::PromoteMember { id, keys } => self.promote(*id, keys),
            Command::DemoteMember { id, voters } => self.demote(*id, voters),
            Command::RotateKeyring(new) => self.rotate_keyring(at, new),
            Command::Reseal { items } => self.reseal(items),
            Command::RemoveMember { id, voters } => self.remove_member(at, *id, voters),
            Command::RenewStoreKeys(new) => self.renew_store_keys(new),
            Command::NoteStore { member, under } => self.note_store(at, *member, *under),
            Command::Shred => self.shred(at),
            Command::ShowUnlockKey => self.show_unlock_key(),
            Command::NoteUnlockKey { number } => self.note_unlock_key(*number),
            Command::ShowToken { role: TokenRole::Manager, is_lasting: true } => {
                self.cluster_mut()?.manager_token_shown_at.get_or_insert(at);
                Ok(CommandEffects::rows([RowKey::Cluster], Outcome::Done))
            }
            // These commands change nothing. They go through the Raft log only to be audited.
            Command::ShowToken { .. } | Command::TransferLeader { .. } => {
                Ok(CommandEffects::rows([], Outcome::Done))
            }
            Command::RotateToken { role, token } => self.rotate_token(*role, token),
            Command::ChangeCluster(change) => self.change_cluster(change),
            Command::NoteAuditHead { member, seq, hash } => {
                self.note_audit_head(*member, AuditHead { seq: *seq, hash: *hash, at })
            }
            Command::RotateCa(new) => self.rotate_ca(at, new),
            Command::NoteCertificate { member, ca_number } => {
                self.note_certificate(*member, *ca_number)
            }
            Command::NoteBackup { .. } => self.note_backup(at),
            Command::ForgetFormerCas => self.forget_former_cas(),
            Command::Restore(new) => self.restore(at, new),
            Command::ForceNewCluster { member } => self.force_new_cluster(at, *member),
            Command::RaiseLevel { level, members } => self.raise_level(at, *level, members),
            Command::AskRotation { ids, now } => self.ask_rotation(context, ids, *now),
            Command::RotateAtSource { id, step } => self.apply_source_step(context, *id, step),
            Command::NoteLevel { node, level } => self.note_level(*node, *level),
            Command::NoteNodeCertificate { node, not_before } => {
                self.note_node_certificate(*node, *not_before)
            }
            Command::UpdateRollouts { updates } => self.update_rollouts(updates),
            Command::UpdateFallback(update) => self.update_fallback(at, update),
            Command::RenderFallback(result) => self.store_fallback_result(context, result),
            Command::ForbidFallback { ids, includes_current } => {
                self.forbid_fallback(ids, *includes_current)
            }
            Command::ConfirmRevocations { node, revision } => {
                self.confirm_revocations(*node, *revision)
            }
            Command::WakeRollouts { services, read_at, .. } => {
                Ok(self.wake_rollouts(services, *read_at, context.at))
            }
            Command::AbandonReplicas { id } => self.abandon_replicas(at, *id),
            Command::OpenWindow { id } => self.open_window(*id),
            Command::NoteNodeStop { node } => self.note_node_stop(*node, context.at),
            Command::ForgetCache { node, revision, services } => {
                self.forget_cache(*node, *revision, services)
            }
        }
    }

    /// Moves the log index past an entry that has no command. Such an entry is a new leader's blank
    /// entry, or a change of Raft's membership.
    pub fn skip(&mut self, index: u64) {
        self.index = index;
    }
}

/// How a local user appears as the author of a version or of an audit event.
pub fn local_author(uid: u32, login_uid: Option<u32>) -> String {
    format!("uid {}", login_uid.unwrap_or(uid))
}

/// Parses `root`, `1000` and `uid 1000`.
pub fn parse_uid(text: &str) -> Option<u32> {
    match text {
        "root" => Some(0),
        _ => text.trim_start_matches("uid").trim_start_matches([' ', ':']).parse().ok(),
    }
}
