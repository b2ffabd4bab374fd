//! Role-based access control for operators. An operator's role decides which requests are allowed,
//! and the scope limits them to secrets and services with matching names.
//!
//! Invariant: everything is denied unless this module allows it. [`State::apply`] checks each
//! command again against the state at that moment, so an operator who loses rights also has
//! in-flight commands refused.

use keyhole_domain::{NodeId, SecretId, SecretName, ServiceId};

use crate::{
    Actor, Command, Envelope, Operator, Rejection, RenewalReason, Role, Service, SourceStep, State,
};

/// The permission that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    /// The request reads secrets, services or nodes. A scope limits what is visible.
    Read,
    /// The request reads the audit log. A scope limits what is visible.
    ReadAudit,
    /// The request reads facts about the whole cluster.
    ReadCluster,
    /// The request changes secrets or services, or tests a guess of a value. A scope limits which ones.
    Write,
    /// The request changes the credentials of secrets with a source. A scope limits which ones.
    Rotate,
    /// The request changes the cluster, its machines or its operators, or reveals the cluster's
    /// keys and tokens.
    Administer,
    Backup,
    /// The request concerns only the caller's own certificate and connection.
    SelfService,
}

macro_rules! actions {
    ($($permission:ident: $($action:ident)+;)*) => {
        /// All requests that an operator can make. Each variant has the name of its request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ActionKind {
            $($($action,)+)*
        }

        impl ActionKind {
            fn permission(self) -> Permission {
                match self {
                    $($(Self::$action)|+ => Permission::$permission,)*
                }
            }
        }
    };
}

actions! {
    Read:
        ListSecrets InspectSecret SecretStatus ListProblems WatchDelivery ListRotations
        ListServices InspectService ServiceTasks
        ListNodes InspectNode NodeTasks Search
        // The key is public. A refusal is left to the request with the value, which names its secret.
        GetSealKey;
    ReadAudit:
        AskAudit;
    ReadCluster:
        ClusterStatus ListManagers AuditHeads ListOperators InspectOperator;
    Write:
        CreateSecret RotateSecrets ApplySecrets RollbackSecret UpdateSecret RemoveSecret
        CompareSecret RestoreSecret
        CreateService UpdateService ApplyServices RollbackService OpenWindow RemoveService;
    Rotate:
        AskRotation RotateAtSource FollowStore;
    Administer:
        UpdateNode RemoveNode
        PromoteManager DemoteManager RemoveManager TransferLeader
        UpdateCluster RotateKeys RotateCa JoinToken
        CreateOperator SetOperatorEnd RemoveOperator
        RotateStoreKeys Shred UnlockKey Unlock;
    Backup:
        Backup;
    SelfService:
        RenewOperator FindManagers;
}

impl ActionKind {
    /// Whether an operator with this role may make this request. `limited` is true if the operator
    /// has a scope. An operator with a scope may not make requests that concern the whole cluster,
    /// not even as an admin. The names in the request are checked separately, by [`State::permit`].
    pub fn is_allowed(self, role: Role, limited: bool) -> bool {
        match (self.permission(), role) {
            (Permission::SelfService, _) => true,
            (Permission::Read, Role::Admin | Role::Writer | Role::Auditor | Role::Rotator) => true,
            (Permission::ReadAudit, Role::Admin | Role::Auditor) => true,
            (Permission::Backup, Role::Admin | Role::Backup) => !limited,
            (Permission::Write, Role::Admin | Role::Writer) => true,
            (Permission::Rotate, Role::Admin | Role::Writer | Role::Rotator) => true,
            (Permission::ReadCluster, Role::Admin | Role::Auditor)
            | (Permission::Administer, Role::Admin) => !limited,
            _ => false,
        }
    }
}

/// The operator request that produces this command, if there is one.
pub(crate) fn action_for(command: &Command) -> Option<ActionKind> {
    Some(match command {
        Command::CreateSecret { .. } => ActionKind::CreateSecret,
        Command::SetSecretLabels { .. }
        | Command::SetExpiry { .. }
        | Command::ForbidFallback { .. }
        | Command::ForgetOrigin { .. } => ActionKind::UpdateSecret,
        Command::SyncItems { .. } => ActionKind::FollowStore,
        Command::ApplyServices { .. } => ActionKind::ApplyServices,
        Command::RotateSecrets { .. } | Command::BeginTrial { .. } => ActionKind::RotateSecrets,
        Command::WriteTemplate(_) => ActionKind::ApplySecrets,
        Command::RollbackSecret { .. }
        | Command::RollbackSecrets { .. }
        | Command::EndTrial { .. } => ActionKind::RollbackSecret,
        Command::AskRotation { .. } => ActionKind::AskRotation,
        Command::RotateAtSource { .. } => ActionKind::RotateAtSource,
        Command::RemoveSecret { .. } | Command::PurgeSecret { .. } => ActionKind::RemoveSecret,
        Command::RestoreSecret { .. } => ActionKind::RestoreSecret,
        Command::CreateService { .. } => ActionKind::CreateService,
        Command::UpdateService { .. } | Command::AbandonReplicas { .. } => {
            ActionKind::UpdateService
        }
        Command::RollbackService { .. } => ActionKind::RollbackService,
        Command::OpenWindow { .. } => ActionKind::OpenWindow,
        Command::RemoveService { .. } => ActionKind::RemoveService,
        Command::ChangeNode { .. } => ActionKind::UpdateNode,
        Command::RemoveNode { .. } => ActionKind::RemoveNode,
        Command::PromoteMember { .. } => ActionKind::PromoteManager,
        Command::DemoteMember { .. } => ActionKind::DemoteManager,
        Command::RemoveMember { .. } => ActionKind::RemoveManager,
        Command::RotateKeyring(_) => ActionKind::RotateKeys,
        Command::RotateCa(_) => ActionKind::RotateCa,
        Command::TransferLeader { .. } => ActionKind::TransferLeader,
        Command::ShowToken { .. }
        | Command::ShowGroupToken { .. }
        | Command::RotateToken { .. } => ActionKind::JoinToken,
        Command::RenewStoreKeys(new) => match new.why {
            RenewalReason::Autolock | RenewalReason::NoAutolock => ActionKind::UpdateCluster,
            RenewalReason::UnlockKey => ActionKind::UnlockKey,
            RenewalReason::Stores => ActionKind::RotateStoreKeys,
            // Only the leader performs this step of a shred.
            RenewalReason::Shred => return None,
        },
        Command::ShowUnlockKey | Command::NoteUnlockKey { .. } => ActionKind::UnlockKey,
        Command::Shred => ActionKind::Shred,
        // An operator cannot change a manager's address. The manager reports its address itself.
        Command::ChangeCluster(change) if change.address.is_none() => ActionKind::UpdateCluster,
        Command::ForgetFormerCas | Command::RaiseLevel { .. } => ActionKind::UpdateCluster,
        Command::NoteBackup { .. } => ActionKind::Backup,
        Command::CreateOperator(_) | Command::ReplaceOperator { .. } => ActionKind::CreateOperator,
        Command::RenewOperator { .. } => ActionKind::RenewOperator,
        Command::SetOperatorEnd { .. } => ActionKind::SetOperatorEnd,
        Command::RemoveOperator { .. } => ActionKind::RemoveOperator,
        Command::Init(_)
        | Command::ClaimTask { .. }
        | Command::EndTask { .. }
        | Command::SyncTasks { .. }
        | Command::NoteLevel { .. }
        | Command::UpdateRollouts { .. }
        | Command::UpdateFallback(_)
        | Command::RenderFallback(_)
        | Command::ForgetCache { .. }
        | Command::NoteOlderCopy { .. }
        | Command::NoteNodeStop { .. }
        | Command::NoteNodeShutdown { .. }
        | Command::ExpireNode { .. }
        | Command::ReturnNode { .. }
        | Command::ForgetExpiredNodes
        | Command::ForgetRemovedSecrets
        | Command::WakeRollouts { .. }
        | Command::ConfirmRevocations { .. }
        | Command::NoteNodeCertificate { .. }
        | Command::JoinNode(_)
        | Command::AddMember { .. }
        | Command::Reseal { .. }
        | Command::ChangeCluster(_)
        | Command::Restore(_)
        | Command::ForceNewCluster { .. }
        | Command::NoteCertificate { .. }
        | Command::NoteStore { .. }
        | Command::NoteAuditHead { .. } => return None,
    })
}

impl State {
    /// Returns the operator with this id, if the operator's role and scope allow `action` in general.
    /// The names in the request are not checked here.
    ///
    /// # Errors
    /// [`Rejection::UnknownOperator`] or [`Rejection::RoleNotAllowed`].
    pub fn admit_operator(&self, id: NodeId, action: ActionKind) -> Result<&Operator, Rejection> {
        let operator = self.operators.get(&id).ok_or(Rejection::UnknownOperator { id })?;
        let limited = operator.scope.is_limited();
        if action.is_allowed(operator.role, limited) {
            Ok(operator)
        } else {
            Err(Rejection::RoleNotAllowed {
                name: operator.name.to_string(),
                role: operator.role,
                limited,
            })
        }
    }

    /// Authorises a command. For an operator, the role must allow it and every secret and service
    /// that it touches must be in scope. Other callers were authorised when their request arrived.
    ///
    /// # Errors
    /// [`Rejection::NotAnOperatorCommand`] if no operator may run this command, and the errors of
    /// [`Self::admit_operator`]. [`Rejection::NotFound`] or [`Rejection::OutOfScope`] if an object is
    /// not in the operator's scope.
    pub fn permit(&self, envelope: &Envelope) -> Result<(), Rejection> {
        let Actor::Operator { id, .. } = &envelope.actor else {
            return Ok(());
        };
        let Some(action) = action_for(&envelope.command) else {
            return Err(Rejection::NotAnOperatorCommand);
        };
        let check = PermissionCheck { state: self, operator: self.admit_operator(*id, action)? };
        check.operator.check_end(envelope.at)?;
        match &envelope.command {
            Command::CreateSecret { name, .. } => check.secret_name(name),
            Command::PurgeSecret { id, name } => {
                check.secret_name(name)?;
                let secrets = self.removed_secrets().map(|removed| &removed.secret);
                let mut purged = secrets.filter(|secret| secret.id == *id || secret.name == *name);
                purged
                    .try_for_each(|secret| check.removed(secret.id, &self.author(&envelope.actor)))
            }
            Command::RestoreSecret { id, name, rendered } => {
                check.secret_name(name)?;
                check.removed(*id, &self.author(&envelope.actor))?;
                rendered.iter().try_for_each(|new| check.template(new))
            }
            Command::SetSecretLabels { id, .. }
            | Command::SetExpiry { id, .. }
            | Command::RollbackSecret { id, .. }
            | Command::ForgetOrigin { id }
            | Command::RemoveSecret { id } => check.secret(*id),
            Command::SyncItems { items, .. } => items.iter().try_for_each(|sync| {
                let former = self.fields_of(&sync.item).map(|(secret, _)| secret.id);
                sync.existing().chain(former).try_for_each(|id| check.secret(id))?;
                sync.new.iter().try_for_each(|field| check.secret_name(&field.name))
            }),
            Command::ApplyServices { changes } => changes.iter().try_for_each(|change| {
                self.permit(&Envelope {
                    command: change.to_command(),
                    actor: envelope.actor.clone(),
                    ..*envelope
                })
            }),
            // Results may be outside the scope, or nobody could rotate an input that others use.
            Command::RotateSecrets { items, .. } | Command::BeginTrial { items, .. } => {
                items.iter().try_for_each(|item| check.secret(item.id))
            }
            // Anyone who may change one of the secrets could cancel the canary anyway, but passing
            // it changes all of them.
            Command::EndTrial { id, has_passed, .. } => {
                check.secret(*id)?;
                let mut inputs =
                    self.canary_group(*id).into_iter().filter(|id| self.template(*id).is_none());
                check.require(!has_passed || inputs.all(|id| check.secret(id).is_ok()), || {
                    "another secret of this trial".to_owned()
                })
            }
            Command::RollbackSecrets { targets, .. } => {
                targets.iter().try_for_each(|target| check.secret(target.secret))
            }
            Command::WriteTemplate(new) => check.template(new),
            Command::AskRotation { ids, .. } | Command::ForbidFallback { ids, .. } => {
                ids.iter().try_for_each(|id| check.secret(*id))
            }
            Command::RotateAtSource { id, step } => {
                let name = match step {
                    SourceStep::Begin { name } => Some(name),
                    _ => self.rotations.get(id).map(|rotation| &rotation.name),
                };
                let in_scope = name.is_none_or(|name| check.operator.scope.has_secret(name));
                check.require(in_scope, || "this secret".to_owned())
            }
            Command::CreateService { name, spec, .. } => {
                let in_scope = check.operator.scope.has_service(name);
                check.require(in_scope, || format!("service {name}"))?;
                check.grant(name.as_str(), spec.grants.iter().map(|grant| grant.secret))
            }
            Command::UpdateService { id, spec, .. } => {
                let service = check.service(*id)?;
                let before = service.live_grants().map(|grant| grant.secret);
                let after = spec.grants.iter().map(|grant| grant.secret);
                check.grant(service.name.as_str(), before.chain(after))
            }
            Command::RollbackService { id }
            | Command::AbandonReplicas { id }
            | Command::OpenWindow { id }
            | Command::RemoveService { id } => {
                let service = check.service(*id)?;
                check.grant(service.name.as_str(), service.all_grants().map(|grant| grant.secret))
            }
            Command::RenewOperator { id: renewed, .. } => {
                check.require(renewed == id, || format!("the certificate of operator {renewed}"))
            }
            Command::NoteBackup { recipients } => check.operator.check_recipients(recipients),
            Command::CreateOperator(operator) | Command::ReplaceOperator { operator, .. } => {
                check.operator.check_outlasts(operator.ends_at)
            }
            Command::SetOperatorEnd { .. } => check.operator.check_outlasts(None),
            // Only an unscoped admin gets this far with a cluster-wide command. A new command about
            // secrets or services is refused until it has an arm here.
            _ => {
                let is_cluster_wide = action.permission() == Permission::Administer;
                check.require(is_cluster_wide, || "this command".to_owned())
            }
        }
    }

    /// Removes names from an error message if its reader may not see them.
    pub(crate) fn redact_rejection(&self, actor: &Actor, rejection: Rejection) -> Rejection {
        let Actor::Operator { id, .. } = actor else { return rejection };
        let Some(Operator { scope, .. }) = self.operators.get(id) else { return rejection };
        match rejection {
            Rejection::InUse { name, mut services } => {
                redact_names(&mut services, |name| scope.has_service_named(name));
                Rejection::InUse { name, services }
            }
            Rejection::IsInput { name, mut templates } => {
                redact_names(&mut templates, |name| {
                    name.parse().is_ok_and(|name| scope.has_secret(&name))
                });
                Rejection::IsInput { name, templates }
            }
            other => other,
        }
    }
}

/// Replaces the hidden names with their count.
fn redact_names(names: &mut Vec<String>, is_visible: impl Fn(&str) -> bool) {
    let total = names.len();
    names.retain(|name| is_visible(name));
    if names.len() < total {
        names.push(format!("{} out of your scope", total - names.len()));
    }
}

/// The operator whose command is checked, and the state before this command.
struct PermissionCheck<'a> {
    state: &'a State,
    operator: &'a Operator,
}

impl PermissionCheck<'_> {
    fn require(&self, in_scope: bool, what: impl FnOnce() -> String) -> Result<(), Rejection> {
        if in_scope {
            Ok(())
        } else {
            Err(Rejection::OutOfScope { name: self.operator.name.to_string(), what: what() })
        }
    }

    fn secret_name(&self, name: &SecretName) -> Result<(), Rejection> {
        self.require(self.operator.scope.has_secret(name), || format!("secret {name}"))
    }

    /// Checks that a secret is in the operator's scope. If it is not, the error is the same as for
    /// a missing secret, so the operator cannot find out whether the secret exists.
    fn secret(&self, id: SecretId) -> Result<(), Rejection> {
        let in_scope = self.state.scoped_to(&self.operator.scope).secret(id).is_some();
        if in_scope || !self.operator.scope.is_limited() {
            Ok(())
        } else {
            Err(Rejection::NotFound { kind: "secret", name: id.to_string() })
        }
    }

    /// Checks that the operator may restore or purge a removed secret.
    fn removed(&self, id: SecretId, author: &str) -> Result<(), Rejection> {
        let removed = self
            .state
            .removed_secret(id)
            .filter(|removed| self.operator.scope.has_secret(&removed.secret.name));
        let removed = removed
            .ok_or_else(|| Rejection::NotFound { kind: "removed secret", name: id.to_string() })?;
        if removed.author == author || self.operator.role == Role::Admin {
            Ok(())
        } else {
            Err(Rejection::RemovedByOther {
                name: removed.secret.name.to_string(),
                author: removed.author.clone(),
            })
        }
    }

    /// Checks that the operator may write a template. The new inputs must be in scope, because the
    /// author could grant the result. The previous inputs must be too, because the result's readers
    /// lose them.
    fn template(&self, new: &crate::NewTemplate) -> Result<(), Rejection> {
        let name = &new.name;
        let is_field = new.field.is_some() && new.inputs.len() == 1 && new.expected == 0;
        self.require(is_field || self.operator.scope.has_secret(name), || {
            format!("secret {name}")
        })?;
        new.inputs.iter().try_for_each(|input| self.secret(input.secret))?;
        let mut before =
            self.state.template(new.result.id).into_iter().flat_map(|template| &template.inputs);
        self.require(before.all(|input| self.secret(*input).is_ok()), || {
            format!("a secret that {name} is made from")
        })
    }

    fn service(&self, id: ServiceId) -> Result<&Service, Rejection> {
        self.state
            .scoped_to(&self.operator.scope)
            .service(id)
            .ok_or_else(|| Rejection::NotFound { kind: "service", name: id.to_string() })
    }

    /// Checks that these secrets of a service are all in the operator's scope. The list includes
    /// the secrets that the service granted before the change. Otherwise, an operator could change
    /// the constraints and move the service to a machine of their own. There, the operator could
    /// read secrets from outside the scope.
    fn grant(
        &self,
        service: &str,
        mut secrets: impl Iterator<Item = SecretId>,
    ) -> Result<(), Rejection> {
        let visible = self.state.scoped_to(&self.operator.scope);
        let has_hidden =
            secrets.any(|id| self.state.secrets.contains_key(&id) && visible.secret(id).is_none());
        self.require(!has_hidden, || {
            format!("a secret that service {service} grants or granted before")
        })
    }
}
