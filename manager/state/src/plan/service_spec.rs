//! Builds the spec of a service from the arguments of `service create` and `service update`.
//!
//! The arguments arrive unparsed, so that syntax errors and failed lookups are reported in one order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;

use keyhole_domain::{
    FileMode, GrantId, Labels, MAX_CONSTRAINTS, OnRotate, ReadPattern, SecretId, Target,
    UpdateConfig, Version, Window, redact_secret_name,
};

use super::labels::edit_labels;
use super::{PlanError, placement};
use crate::{
    Command, Grant, GrantRequest, LookupIntent, Rejection, RunningTasks, ScopedState, Service,
    ServiceRequest, State, Template,
};

/// A grant as the operator wrote it.
#[derive(Debug, Clone, Copy, Default)]
pub struct GrantArgs<'a> {
    /// The name or id of the secret.
    pub source: &'a str,
    /// The key of `field=`. [`Self::resolve`] ignores it, because the field may not exist yet.
    pub field: Option<&'a str>,
    /// Defaults to the name of the secret.
    pub target: Option<&'a str>,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub pinned: Option<Version>,
    pub reads: &'a str,
    pub window_seconds: Option<u32>,
    /// Whether the client has merged this with the grant at its target. Otherwise, a duplicate is an error.
    pub replaces: bool,
}

impl GrantArgs<'_> {
    pub fn resolve(&self, scoped: ScopedState<'_>) -> Result<GrantRequest, PlanError> {
        let secret = scoped.find_secret(self.source, LookupIntent::Grant)?;
        let target = self.target.unwrap_or(secret.name.as_str());
        // To the kernel, `u32::MAX` does not stand for a user or group. For example, `chown` with this
        // number leaves the owner as it is.
        if self.uid == u32::MAX || self.gid == u32::MAX {
            let max = u32::MAX - 1;
            let message =
                format!("secret {}: uid and gid must be numbers from 0 to {max}", secret.name);
            return Err(PlanError::invalid(message));
        }
        Ok(GrantRequest {
            secret: secret.id,
            target: target.parse().map_err(PlanError::invalid)?,
            uid: self.uid,
            gid: self.gid,
            mode: FileMode::new(self.mode).map_err(PlanError::invalid)?,
            pinned: self.pinned,
            reads: ReadPattern::from_record(self.reads).map_err(PlanError::invalid)?,
            window: Window::from_seconds(self.window_seconds.unwrap_or(0))
                .map_err(PlanError::invalid)?,
        })
    }
}

/// A whole service as the operator wrote it.
#[derive(Debug, Clone, Default)]
pub struct ServiceArgs<'a> {
    pub name: &'a str,
    pub labels: BTreeMap<String, String>,
    pub grants: Vec<GrantArgs<'a>>,
    pub constraints: &'a [String],
    pub pods: &'a [String],
    /// `None` if a service file does not have this key.
    pub any_node: Option<bool>,
    pub update: UpdateConfig,
}

impl ServiceArgs<'_> {
    /// Validates everything but the grants, whose fields may have to be created first.
    pub fn spec_without_grants(&self) -> Result<ServiceRequest, PlanError> {
        check_on_rotate(&self.labels)?;
        let constraints =
            self.constraints.iter().map(|text| text.parse().map_err(PlanError::invalid));
        let mut spec = ServiceRequest {
            labels: Labels::new(self.labels.clone()).map_err(PlanError::invalid)?,
            grants: Vec::new(),
            constraints: constraints.collect::<Result<_, _>>()?,
            pods: append_unique(Vec::new(), self.pods)?,
            any_node: false,
            update: self.update,
        };
        spec.any_node = self.any_node == Some(true) && !spec.has_own_machines();
        State::check_spec_size(&spec, self.grants.len())?;
        Ok(spec)
    }
}

/// Changes to a service. Removals are applied before additions.
#[derive(Debug, Clone, Default)]
pub struct UpdateArgs<'a> {
    /// The index at which the caller read the service, for a compare-and-swap.
    pub expected: Option<u64>,
    /// Secrets or targets.
    pub secret_rm: &'a [String],
    pub secret_add: Vec<GrantArgs<'a>>,
    pub label_rm: &'a [String],
    pub label_add: BTreeMap<String, String>,
    pub constraint_rm: &'a [String],
    pub constraint_add: &'a [String],
    pub pods_rm: &'a [String],
    pub pods_add: &'a [String],
    /// Host names or ids of nodes to admit.
    pub node_add: &'a [String],
    pub any_node: bool,
    pub update: Option<UpdateConfig>,
    /// Whether `update` leaves the failure action as it is.
    pub keeps_failure_action: bool,
    /// Whether running tasks keep their current grants.
    pub keep_running: bool,
}

impl UpdateArgs<'_> {
    /// The command that replaces the spec of `service`.
    pub fn command(
        &self,
        scoped: ScopedState<'_>,
        service: &Service,
    ) -> Result<Command, PlanError> {
        let Service { name, spec, .. } = service;
        if let Some(expected) = self.expected
            && expected != service.index
        {
            return Err(PlanError::Rejected(Rejection::OutOfSequence {
                kind: "service",
                name: name.to_string(),
                expected,
                actual: service.index,
            }));
        }
        let (kept, mut revoked) = self.remove_grants(scoped, service)?;
        let grants = self.add_grants(scoped, &kept)?;
        // A grant that is removed and added again is not revoked.
        for retained in service.retained_grants() {
            if grants.iter().any(|grant| retained.is_same_file(grant)) {
                revoked.remove(&retained.id);
            }
        }
        let running =
            if self.keep_running { RunningTasks::Keep } else { RunningTasks::Follow { revoked } };
        let labels = edit_labels(&spec.labels, self.label_rm, &self.label_add)?;
        let constraints =
            edit_list(&spec.constraints, self.constraint_rm, self.constraint_add, |missing| {
                format!("service {name} has no constraint {missing}")
            })?;
        let pods = edit_list(&spec.pods, self.pods_rm, self.pods_add, |missing| {
            format!("service {name} has no --pods {missing}")
        })?;
        let mut update = self.update.unwrap_or(spec.update);
        if self.keeps_failure_action {
            update.failure_action = spec.update.failure_action;
        }
        let mut spec =
            ServiceRequest { labels, grants, constraints, pods, any_node: spec.any_node, update };
        for node in self.node_add {
            placement::add_node(scoped.state, &mut spec, node)?;
        }
        placement::check_update(service, &mut spec, self.any_node)?;
        State::check_spec_size(&spec, spec.grants.len())?;
        Ok(Command::UpdateService { id: service.id, expected: service.index, spec, running })
    }

    /// The part of this update that says where the service runs, without `--pods-rm`.
    pub fn only_placement(&self) -> Self {
        let &Self { constraint_rm, constraint_add, pods_add, node_add, any_node, .. } = self;
        Self { constraint_rm, constraint_add, pods_add, node_add, any_node, ..Self::default() }
    }

    /// Warns of each `--secret-rm` that may have meant one file, but is also the secret of others.
    pub fn ambiguous_removals(&self, scoped: ScopedState<'_>, service: &Service) -> Vec<String> {
        let Service { name, spec, .. } = service;
        let mut warnings = Vec::new();
        for text in self.secret_rm {
            let removed = matching_grants(scoped, spec.grants.iter(), text);
            let is_added = |target: &str| {
                self.secret_add.iter().any(|added| added.target.unwrap_or(added.source) == target)
            };
            let lost = spec.grants.iter().filter(|grant| removed.contains(&grant.id));
            let lost = lost.map(|grant| grant.target.as_str()).filter(|target| !is_added(target));
            let lost = Vec::from_iter(lost);
            if lost.len() > 1 && lost.contains(&text.as_str()) {
                warnings.push(format!(
                    "service {name} loses all files of the secret {text}: {}. To remove only the \
                     file {text}: keyhole service rollback {name} && keyhole service update {name} \
                     --secret-rm ./{text}",
                    lost.join(", ")
                ));
            }
        }
        warnings
    }

    /// Returns the grants that stay in the spec, and the retained grants to revoke.
    fn remove_grants<'s>(
        &self,
        scoped: ScopedState<'_>,
        service: &'s Service,
    ) -> Result<(Vec<&'s Grant>, BTreeSet<GrantId>), PlanError> {
        let mut kept: Vec<&Grant> = service.spec.grants.iter().collect();
        let mut revoked = BTreeSet::new();
        for text in self.secret_rm {
            let removed = matching_grants(scoped, kept.iter().copied(), text);
            let retained = matching_grants(scoped, service.retained_grants(), text);
            if removed.is_empty() && retained.is_empty() {
                // A target is not a valid secret name, but only `NAME=VALUE` looks like a value.
                let display_name = if text.contains('=') {
                    redact_secret_name(text).to_owned()
                } else {
                    format!("{text:?}")
                };
                return Err(PlanError::NotFound(format!(
                    "service {} has no grant with the secret or the target {display_name}",
                    service.name
                )));
            }
            kept.retain(|grant| !removed.contains(&grant.id));
            revoked.extend(retained);
        }
        Ok((kept, revoked))
    }

    fn add_grants(
        &self,
        scoped: ScopedState<'_>,
        kept: &[&Grant],
    ) -> Result<Vec<GrantRequest>, PlanError> {
        let mut grants: Vec<GrantRequest> = kept.iter().copied().map(Grant::request).collect();
        let mut by_target: BTreeMap<&Target, usize> =
            kept.iter().map(|grant| &grant.target).zip(0..).collect();
        for args in &self.secret_add {
            let added = args.resolve(scoped)?;
            match by_target.remove(&added.target) {
                Some(index) if args.replaces && kept[index].secret == added.secret => {
                    grants[index] = added
                }
                _ => grants.push(added),
            }
        }
        Ok(grants)
    }
}

/// The grants of the secret `text` and of its fields. If there are none, the grants with the target
/// `text`.
fn matching_grants<'a>(
    scoped: ScopedState<'_>,
    grants: impl Iterator<Item = &'a Grant>,
    text: &str,
) -> BTreeSet<GrantId> {
    let secret: Option<SecretId> =
        scoped.find_secret(text, LookupIntent::Change).ok().map(|secret| secret.id);
    let target: Option<Target> = text.parse().ok();
    let (mut matching, others): (Vec<&Grant>, Vec<&Grant>) = grants.partition(|grant| {
        let source = scoped.state.template(grant.secret).and_then(Template::source_of_field);
        secret.is_some_and(|secret| grant.secret == secret || source == Some(secret))
    });
    if matching.is_empty() {
        matching.extend(others.into_iter().filter(|grant| Some(&grant.target) == target.as_ref()));
    }
    matching.into_iter().map(|grant| grant.id).collect()
}

/// Returns the list after the removals and additions. `missing` formats the error for removing an
/// entry that does not exist.
fn edit_list<T: FromStr<Err: Display> + Clone + PartialEq>(
    before: &[T],
    removed: &[String],
    added: &[String],
    missing: impl Fn(&T) -> String,
) -> Result<Vec<T>, PlanError> {
    let mut list = before.to_vec();
    for text in removed {
        let unwanted: T = text.parse().map_err(PlanError::invalid)?;
        if !list.contains(&unwanted) {
            return Err(PlanError::NotFound(missing(&unwanted)));
        }
        list.retain(|kept| *kept != unwanted);
    }
    append_unique(list, added)
}

fn append_unique<T: FromStr<Err: Display> + PartialEq>(
    mut list: Vec<T>,
    added: &[String],
) -> Result<Vec<T>, PlanError> {
    for text in added {
        let new = text.parse().map_err(PlanError::invalid)?;
        // The state rejects a list that is too long, so the quadratic search can stop there.
        if list.len() > MAX_CONSTRAINTS || !list.contains(&new) {
            list.push(new);
        }
    }
    Ok(list)
}

/// Validates the label of `--on-rotate`. Nodes would ignore an invalid value, and no program would
/// be notified.
pub fn check_on_rotate(labels: &BTreeMap<String, String>) -> Result<(), PlanError> {
    match labels.get(OnRotate::LABEL).map(|text| text.parse::<OnRotate>()) {
        Some(Err(error)) => Err(PlanError::invalid(format!("label {}: {error}", OnRotate::LABEL))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::testing::{TestCluster, grant};

    fn targets(service: &Service) -> Vec<String> {
        service.spec.grants.iter().map(|grant| grant.target.to_string()).collect()
    }

    #[test]
    fn removal_matches_a_secret_and_its_fields_before_a_target() {
        let (mut cluster, [db, _]) = TestCluster::with_secrets(["db", "tls"]);
        cluster.create_template("user", &[db], Some("user"));
        let grants = [
            GrantArgs { target: Some("whole"), ..grant("db") },
            grant("user"),
            GrantArgs { target: Some("db"), ..grant("tls") },
        ];
        let web = cluster.create_service("web", &grants);
        let remove = UpdateArgs { secret_rm: &["db".to_owned()], ..Default::default() };
        assert_eq!(targets(cluster.update(web, remove.clone()).unwrap()), ["db"]);
        assert!(targets(cluster.update(web, remove.clone()).unwrap()).is_empty());
        assert!(matches!(cluster.update(web, remove), Err(PlanError::NotFound(_))));
    }

    #[test]
    fn an_error_does_not_echo_what_looks_like_a_value() {
        let (mut cluster, []) = TestCluster::with_secrets([]);
        let web = cluster.create_service("web", &[]);
        let remove = UpdateArgs { secret_rm: &["db=hunter2".to_owned()], ..Default::default() };
        assert!(!cluster.update(web, remove).unwrap_err().to_string().contains("hunter2"));
    }

    #[test]
    fn only_a_merged_grant_may_change_an_existing_file() {
        let (mut cluster, _) = TestCluster::with_secrets(["db"]);
        let web = cluster.create_service("web", &[grant("db")]);
        for replaces in [false, true] {
            let secret_add = vec![GrantArgs { uid: 7, replaces, ..grant("db") }];
            let outcome = cluster.update(web, UpdateArgs { secret_add, ..Default::default() });
            assert_eq!(outcome.ok().map(|web| web.spec.grants[0].uid), replaces.then_some(7));
        }
    }

    #[test]
    fn a_retained_grant_is_revoked_unless_it_is_added_again() {
        let (mut cluster, _) = TestCluster::with_secrets(["db"]);
        let web = cluster.create_service("web", &[grant("db")]);
        cluster.start_task(web, 3);
        let remove = UpdateArgs { secret_rm: &["db".to_owned()], ..Default::default() };
        let service = cluster
            .update(web, UpdateArgs { keep_running: true, ..remove.clone() })
            .unwrap()
            .clone();
        for (secret_add, expected) in [(vec![], 1), (vec![grant("db")], 0)] {
            let args = UpdateArgs { secret_add, ..remove.clone() };
            match args.command(cluster.unscoped(), &service) {
                Ok(Command::UpdateService {
                    running: RunningTasks::Follow { revoked }, ..
                }) => assert_eq!(revoked.len(), expected),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn a_stale_index_is_rejected() {
        let (mut cluster, []) = TestCluster::with_secrets([]);
        let web = cluster.create_service("web", &[]);
        let args = UpdateArgs { expected: Some(cluster.state.index()), ..Default::default() };
        cluster.update(web, args.clone()).unwrap();
        let error = cluster.update(web, args).unwrap_err();
        assert!(matches!(error, PlanError::Rejected(Rejection::OutOfSequence { .. })));
    }

    #[test]
    fn lists_apply_removals_first_and_skip_duplicates() {
        let added = ["2".to_owned(), "1".to_owned()];
        assert_eq!(edit_list(&[1, 2], &added[1..], &added, u8::to_string), Ok(vec![2, 1]));
        assert_eq!(
            edit_list(&[1], &added, &[], u8::to_string),
            Err(PlanError::NotFound("2".to_owned()))
        );
    }
}
