//! Plans the removal of a secret, and finds removed ones.

use keyhole_domain::{SecretId, SecretName, ServiceName, Timestamp, redact_secret_name};

use super::PlanError;
use crate::{
    Command, LookupIntent, Rejection, RemovedSecret, RunningTasks, ScopedState, Secret, Service,
};

/// The removed secret that an operator means: by its id, or else the last one of that name.
pub fn find_removed<'a>(
    scoped: ScopedState<'a>,
    text: &str,
    now: Timestamp,
) -> Result<&'a RemovedSecret, PlanError> {
    let is_named = |removed: &&RemovedSecret| removed.secret.name.as_str() == text;
    let has_id = |removed: &&RemovedSecret| {
        LookupIntent::Change.accepts(text.len()) && removed.secret.id.to_string().starts_with(text)
    };
    let named =
        visible_removed(scoped, now).filter(is_named).max_by_key(|removed| removed.secret.index);
    named.or_else(|| visible_removed(scoped, now).find(has_id)).ok_or_else(|| {
        PlanError::NotFound(format!(
            "there is no removed secret {}; 'keyhole secret ls -f removed=true' lists those that can be restored",
            redact_secret_name(text)
        ))
    })
}

/// The secrets in the scope that can be restored.
pub fn visible_removed(
    scoped: ScopedState<'_>,
    now: Timestamp,
) -> impl Iterator<Item = &RemovedSecret> {
    let removed = scoped.state.removed_secrets();
    removed.filter(move |removed| {
        now < removed.restorable_until() && scoped.has_secret_name(&removed.secret.name)
    })
}

/// What `--purge` means if no secret has this name or id: a removed one, or the marks that one has left.
pub fn find_archived(scoped: ScopedState<'_>, text: &str) -> Option<(SecretId, SecretName)> {
    if let Ok(RemovedSecret { secret, .. }) = find_removed(scoped, text, Timestamp(0)) {
        return Some((secret.id, secret.name.clone()));
    }
    let name = text.parse().ok().filter(|name| scoped.has_secret_name(name))?;
    Some((scoped.state.marks(&name).first()?.0.secret, name))
}

/// The next service whose previous spec must forget `secret`, and the command for that. The command
/// is an update without changes, which overwrites the previous spec with the current one.
///
/// `None` if there is no such service, or if any service would block the removal anyway.
pub fn next_previous_spec(
    scoped: ScopedState<'_>,
    secret: SecretId,
) -> Option<(ServiceName, Command)> {
    if scoped.state.users_of(secret).any(|service| blocks_removal(scoped, service, secret)) {
        return None;
    }
    let service = scoped.state.users_of(secret).next()?;
    let command = Command::UpdateService {
        id: service.id,
        expected: service.index,
        spec: service.spec.request(),
        running: RunningTasks::default(),
    };
    Some((service.name.clone(), command))
}

fn blocks_removal(scoped: ScopedState<'_>, service: &Service, secret: SecretId) -> bool {
    let is_granted = service.live_grants().any(|grant| grant.secret == secret);
    let is_pinned = service
        .previous
        .iter()
        .flat_map(|spec| &spec.grants)
        .any(|grant| grant.secret == secret && grant.pinned.is_some());
    let may_update = scoped.service(service.id).is_some()
        && service.live_grants().all(|grant| scoped.secret(grant.secret).is_some());
    is_granted || is_pinned || !may_update
}

/// Rewords [`Rejection::InUse`], so that it mentions previous specs only if one of them is the cause.
pub fn explain_rejection(
    scoped: ScopedState<'_>,
    secret: SecretId,
    rejection: Rejection,
) -> PlanError {
    let Rejection::InUse { name, services } = &rejection else { return rejection.into() };
    if scoped.state.users_of(secret).next().is_none() {
        return PlanError::FailedPrecondition(format!(
            "secret '{name}' is in use by {}, through a grant with field= or a pinned version of \
             a rendered secret: remove that grant; a previous spec counts until the service is \
             updated again",
            services.join(", ")
        ));
    }
    let retainer = scoped.state.users_of(secret).find(|service| {
        !spec_grants(service, secret)
            && service.retained_grants().any(|grant| grant.secret == secret)
    });
    if let Some(retainer) = retainer
        && let Some(Service { name: service, .. }) = scoped.service(retainer.id)
        && let Some(Secret { name: secret, .. }) = scoped.secret(secret)
    {
        return PlanError::FailedPrecondition(format!(
            "secret {secret} is in use by containers of {service} that were started with it: wait \
             until they are replaced, or revoke it with 'keyhole service update {service} \
             --secret-rm {secret}'"
        ));
    }
    if scoped.state.users_of(secret).all(|service| spec_grants(service, secret)) {
        return PlanError::FailedPrecondition(Rejection::in_use(name, services));
    }
    rejection.into()
}

fn spec_grants(service: &Service, secret: SecretId) -> bool {
    service.spec.grants.iter().any(|grant| grant.secret == secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::service_spec::{GrantArgs, UpdateArgs};
    use crate::plan::testing::{TestCluster, grant, scope, version};

    /// The running service `web` has replaced `old_grant` with a grant of `new`.
    fn after_replacing(
        old_grant: GrantArgs<'_>,
        keep_running: bool,
    ) -> (TestCluster, [SecretId; 2]) {
        let (mut cluster, ids) = TestCluster::with_secrets(["old", "new"]);
        let web = cluster.create_service("web", &[old_grant]);
        cluster.start_task(web, 3);
        let args = UpdateArgs {
            secret_rm: &["old".to_owned()],
            secret_add: vec![grant("new")],
            keep_running,
            ..Default::default()
        };
        cluster.update(web, args).unwrap();
        (cluster, ids)
    }

    fn removal_error(cluster: &mut TestCluster, id: SecretId) -> String {
        let rejection = cluster.try_apply(Command::RemoveSecret { id }).unwrap_err();
        explain_rejection(cluster.unscoped(), id, rejection).to_string()
    }

    #[test]
    fn forgetting_the_previous_spec_allows_the_removal() {
        let (mut cluster, [old, new]) = after_replacing(grant("old"), false);
        assert!(removal_error(&mut cluster, old).contains("previous spec"));
        assert!(!removal_error(&mut cluster, new).contains("previous spec"));
        let (_, command) = next_previous_spec(cluster.unscoped(), old).unwrap();
        cluster.apply(command);
        assert_eq!(next_previous_spec(cluster.unscoped(), old), None);
        cluster.apply(Command::RemoveSecret { id: old });
    }

    #[test]
    fn a_pin_or_a_retained_grant_keeps_the_previous_spec() {
        let pinned = GrantArgs { pinned: Some(version(1)), ..grant("old") };
        let (cluster, [old, _]) = after_replacing(pinned, false);
        assert_eq!(next_previous_spec(cluster.unscoped(), old), None);

        let (mut cluster, [old, _]) = after_replacing(grant("old"), true);
        assert_eq!(next_previous_spec(cluster.unscoped(), old), None);
        assert!(removal_error(&mut cluster, old).contains("containers of web"));
    }

    #[test]
    fn the_scope_must_cover_the_service_and_all_its_secrets() {
        let (cluster, [old, _]) = after_replacing(grant("old"), false);
        for scope in [scope("*", "api"), scope("old", "*")] {
            assert_eq!(next_previous_spec(cluster.state.scoped_to(&scope), old), None);
        }
    }
}
