//! A service defines which secrets its tasks may read, and the paths of the files. It also defines
//! on which nodes its tasks may run.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{
    Constraint, FailureAction, FileMode, GrantId, Labels, MAX_CONSTRAINT_BYTES, MAX_CONSTRAINTS,
    MAX_GRANTS, PodPattern, ReadPattern, SecretId, ServiceId, ServiceName, Target, Timestamp,
    UpdateConfig, Version, Window,
};

use crate::{
    Fallback, GrantRequest, Outcome, Rejection, RetainedGrants, RowKey, RunningTasks, State,
    apply::{ApplyContext, CommandEffects},
};

/// A grant gives the tasks of a service one secret as a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// A grant gets a new id whenever its file changes in any way.
    pub id: GrantId,
    /// The secret that the grant gives access to.
    pub secret: SecretId,
    /// The path of the file below the mount point.
    pub target: Target,
    /// The user id that owns the file.
    pub uid: u32,
    /// The group id of the file.
    pub gid: u32,
    /// The file's permission bits.
    pub mode: FileMode,
    /// The version that the file always shows. `None` if the file follows the current version.
    pub pinned: Option<Version>,
    /// How the programs use the file.
    pub reads: ReadPattern,
    pub window: Window,
}

impl Grant {
    /// Whether the request is for the same file. How and when programs use the file makes no difference.
    pub fn is_same_file(&self, request: &GrantRequest) -> bool {
        let GrantRequest { secret, target, uid, gid, mode, pinned, reads: _, window: _ } = request;
        (self.secret, &self.target, self.uid) == (*secret, target, *uid)
            && (self.gid, self.mode, self.pinned) == (*gid, *mode, *pinned)
    }

    /// A request for an identical grant, which would keep its id.
    pub fn request(&self) -> GrantRequest {
        let Self { id: _, secret, target, uid, gid, mode, pinned, reads, window } = self.clone();
        GrantRequest { secret, target, uid, gid, mode, pinned, reads, window }
    }
}

impl GrantRequest {
    /// The grant that results from this request.
    pub fn with_id(&self, id: GrantId) -> Grant {
        let Self { secret, target, uid, gid, mode, pinned, reads, window } = self.clone();
        Grant { id, secret, target, uid, gid, mode, pinned, reads, window }
    }
}

/// The settings of a service. Operators can replace them, and can go back to the previous ones.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceSpec {
    pub labels: Labels,
    /// The grants, in the order in which the operator gave them.
    pub grants: Vec<Grant>,
    /// A task gets its secrets only if its node meets all constraints.
    pub constraints: Vec<Constraint>,
    /// If there are any, only these pods get the secrets. Otherwise no pod does.
    pub pods: Vec<PodPattern>,
    /// Whether it may run without a constraint that selects machines, and without `pods`.
    pub any_node: bool,
    /// How fast the tasks get a new version.
    pub update: UpdateConfig,
}

/// A service: a named set of secrets for its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The id of the service, which never changes.
    pub id: ServiceId,
    /// The unique name of the service.
    pub name: ServiceName,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The log index of the last change. It corresponds to Docker's `Version.Index`.
    pub index: u64,
    /// The current spec.
    pub spec: ServiceSpec,
    /// The previous spec, for a rollback. The secrets in this spec cannot be removed, so a rollback
    /// always finds them.
    pub previous: Option<ServiceSpec>,
    /// The grants of running tasks that differ from the spec.
    pub retained: Vec<RetainedGrants>,
    /// How often operators have asked to open the windows.
    pub window_requests: u64,
    pub fallback: Option<Box<Fallback>>,
    /// Whether its failure action `pause` comes from a raise of the cluster level, and not from an
    /// operator. A service file that sets no action keeps it.
    pub has_inherited_pause: bool,
    /// When a raise of the cluster level chose its machines. `None` once somebody has changed them.
    pub placed_by_raise_at: Option<Timestamp>,
}

impl Service {
    /// All grants of the current and the previous spec, and the retained ones. The secrets in these
    /// grants count as used, so they cannot be removed.
    pub(crate) fn all_grants(&self) -> impl Iterator<Item = &Grant> {
        self.live_grants().chain(self.previous.iter().flat_map(|spec| &spec.grants))
    }
}

/// A requested [`ServiceSpec`], whose grants have no ids yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceRequest {
    pub labels: Labels,
    pub grants: Vec<GrantRequest>,
    pub constraints: Vec<Constraint>,
    pub pods: Vec<PodPattern>,
    pub any_node: bool,
    pub update: UpdateConfig,
}

impl ServiceSpec {
    /// Whether [`crate::UnconstrainedPolicy`] decides about the service, below cluster level 7.
    pub fn is_unconstrained(&self) -> bool {
        self.constraints.is_empty() && self.pods.is_empty()
    }

    /// A request that changes nothing.
    pub fn request(&self) -> ServiceRequest {
        let Self { labels, grants, constraints, pods, any_node, update } = self.clone();
        ServiceRequest {
            labels,
            grants: grants.iter().map(Grant::request).collect(),
            constraints,
            pods,
            any_node,
            update,
        }
    }
}

impl State {
    pub(crate) fn create_service(
        &mut self,
        ApplyContext { at, index }: ApplyContext,
        id: ServiceId,
        name: &ServiceName,
        request: &ServiceRequest,
    ) -> Result<CommandEffects, Rejection> {
        if self.service_names.contains_key(name) {
            return Err(Rejection::Exists { kind: "service", name: name.to_string() });
        }
        if self.services.contains_key(&id) {
            return Err(Rejection::IdTaken { kind: "service", id: id.to_string() });
        }
        let spec = self.build_spec(request, &[])?;
        self.service_names.insert(name.clone(), id);
        self.services.insert(Service {
            id,
            name: name.clone(),
            created_at: at,
            updated_at: at,
            index,
            spec,
            previous: None,
            retained: Vec::new(),
            window_requests: 0,
            fallback: None,
            has_inherited_pause: false,
            placed_by_raise_at: None,
        });
        // The cluster's row is written too, because it has the counter of grant ids.
        Ok(CommandEffects::rows([RowKey::Cluster, RowKey::Service(id)], Outcome::Service(id)))
    }

    pub(crate) fn update_service(
        &mut self,
        context: ApplyContext,
        id: ServiceId,
        expected: u64,
        request: &ServiceRequest,
        running: &RunningTasks,
        released: &mut BTreeSet<SecretId>,
    ) -> Result<CommandEffects, Rejection> {
        let service = self.service(id)?;
        if service.index != expected {
            let name = service.name.to_string();
            let actual = service.index;
            return Err(Rejection::OutOfSequence { kind: "service", name, expected, actual });
        }
        self.check_nodes_for_windows(id, request)?;
        let before: Vec<Grant> = service.live_grants().cloned().collect();
        let spec = self.build_spec(request, &before)?;
        self.replace_spec(context, id, spec, running, released)
    }

    /// Validates a request. Grants that are also in `before` keep their ids.
    fn build_spec(
        &mut self,
        request: &ServiceRequest,
        before: &[Grant],
    ) -> Result<ServiceSpec, Rejection> {
        self.check_spec(request)?;
        let ServiceRequest { labels, grants, constraints, pods, any_node, update } =
            request.clone();
        let grants = self.assign_grant_ids(&grants, before)?;
        Ok(ServiceSpec { labels, grants, constraints, pods, any_node, update })
    }

    /// Checks that a service may have this spec.
    pub fn check_spec(&self, request: &ServiceRequest) -> Result<(), Rejection> {
        Self::check_spec_size(request, request.grants.len())?;
        self.check_grants(&request.grants)
    }

    /// The limits of a spec with this many grants. A manager checks them before it proposes a command,
    /// which would take all of an oversized spec into the Raft log and the audit log.
    pub(crate) fn check_spec_size(
        request: &ServiceRequest,
        grants: usize,
    ) -> Result<(), Rejection> {
        Self::check_constraints(&request.constraints, &request.pods)?;
        if grants > MAX_GRANTS {
            return Err(Rejection::TooManyGrants { count: grants });
        }
        Ok(())
    }

    /// Runs `change`, which collects the secrets of the grants that it drops, and then releases
    /// those secrets.
    pub(crate) fn with_released_secrets(
        &mut self,
        change: impl FnOnce(&mut Self, &mut BTreeSet<SecretId>) -> Result<CommandEffects, Rejection>,
    ) -> Result<CommandEffects, Rejection> {
        let mut released = BTreeSet::new();
        let mut effects = change(self, &mut released)?;
        self.release_secrets(released, &mut effects);
        Ok(effects)
    }

    pub(crate) fn rollback_service(
        &mut self,
        context: ApplyContext,
        id: ServiceId,
        released: &mut BTreeSet<SecretId>,
    ) -> Result<CommandEffects, Rejection> {
        let service = self.service(id)?;
        let Some(previous) = service.previous.clone() else {
            return Err(Rejection::NoPreviousSpec { name: service.name.to_string() });
        };
        self.check_nodes_for_windows(id, &previous.request())?;
        for grant in &previous.grants {
            self.check_credential(grant.secret, grant.pinned)?;
        }
        self.replace_spec(context, id, previous, &RunningTasks::default(), released)
    }

    pub(crate) fn remove_service(
        &mut self,
        id: ServiceId,
        released: &mut BTreeSet<SecretId>,
    ) -> Result<CommandEffects, Rejection> {
        let name = self.service(id)?.name.clone();
        let nodes = self.invalidate_service(id);
        let rows = [RowKey::Service(id)];
        let mut effects =
            CommandEffects { nodes, ..CommandEffects::rows(rows, Outcome::Service(id)) };
        let tasks: Vec<_> = self.tasks.by_service(id).map(|task| task.id).collect();
        for task in tasks {
            if let Some(task) = self.tasks.remove(&task) {
                effects.rows.insert(RowKey::Task(task.id));
            }
        }
        self.service_names.remove(&name);
        if let Some(service) = self.services.remove(id) {
            released.extend(service.all_grants().map(|grant| grant.secret));
            self.note_former_user(&service, &[], &mut effects);
        }
        Ok(effects)
    }

    fn replace_spec(
        &mut self,
        ApplyContext { at, index }: ApplyContext,
        id: ServiceId,
        spec: ServiceSpec,
        running: &RunningTasks,
        released: &mut BTreeSet<SecretId>,
    ) -> Result<CommandEffects, Rejection> {
        let nodes = self.invalidate_service(id);
        let Some(mut service) = self.services.remove(id) else {
            return Err(not_found(id));
        };
        let rows = [RowKey::Cluster, RowKey::Service(id)];
        let mut effects =
            CommandEffects { nodes, ..CommandEffects::rows(rows, Outcome::Service(id)) };
        self.note_former_user(&service, &spec.grants, &mut effects);
        released.extend(service.retained_grants().map(|grant| grant.secret));
        let live = self.tasks_of_service(id).running();
        service.update_retained_grants(&spec.grants, running, live.map(|task| task.id));
        service.has_inherited_pause &= spec.update.failure_action == Some(FailureAction::Pause);
        if (&spec.constraints, spec.any_node) != (&service.spec.constraints, service.spec.any_node)
        {
            service.placed_by_raise_at = None;
        }
        let dropped = service.previous.replace(std::mem::replace(&mut service.spec, spec));
        service.updated_at = at;
        service.index = index;
        self.services.insert(service);
        // Some versions may have been kept only because the dropped spec pinned them.
        released.extend(dropped.iter().flat_map(|spec| &spec.grants).map(|grant| grant.secret));
        Ok(effects)
    }

    /// Turns requests into grants. An unchanged grant keeps its id, so that its file keeps its
    /// inode.
    fn assign_grant_ids(
        &mut self,
        requests: &[GrantRequest],
        before: &[Grant],
    ) -> Result<Vec<Grant>, Rejection> {
        let cluster = self.cluster_mut()?;
        let mut grants = Vec::with_capacity(requests.len());
        for request in requests {
            if let Some(unchanged) = before.iter().find(|grant| grant.is_same_file(request)) {
                grants.push(request.with_id(unchanged.id));
            } else {
                grants.push(request.with_id(GrantId(cluster.next_grant)));
                cluster.next_grant += 1;
            }
        }
        Ok(grants)
    }

    pub(crate) fn check_constraints(
        constraints: &[Constraint],
        pods: &[PodPattern],
    ) -> Result<(), Rejection> {
        let count = constraints.len() + pods.len();
        let texts =
            constraints.iter().map(ToString::to_string).chain(pods.iter().map(ToString::to_string));
        let bytes = texts.map(|text| text.len()).sum();
        if count > MAX_CONSTRAINTS || bytes > MAX_CONSTRAINT_BYTES {
            Err(Rejection::TooManyConstraints { count, bytes })
        } else {
            Ok(())
        }
    }

    fn check_grants(&self, requests: &[GrantRequest]) -> Result<(), Rejection> {
        for request in requests {
            let secret = self.secret(request.secret)?;
            if request.window.is_on() && request.reads == ReadPattern::EachUse {
                return Err(Rejection::WindowWithEachUse { target: request.target.clone() });
            }
            if let Some(version) = request.pinned
                && !secret.versions.contains(version)
            {
                let kept = secret.versions.numbers().collect();
                return Err(Rejection::NoVersion { name: secret.name.to_string(), version, kept });
            }
            if let Some(canary_version) = &secret.canary
                && request.pinned == Some(canary_version.version)
            {
                return Err(Rejection::IsCanaryVersion {
                    name: secret.name.to_string(),
                    version: canary_version.version,
                });
            }
            self.check_credential(request.secret, request.pinned)?;
        }
        self.check_target_conflicts(requests)
    }

    fn check_target_conflicts(&self, requests: &[GrantRequest]) -> Result<(), Rejection> {
        // Sort the targets by path components. If any two targets conflict, then two neighbours in
        // this order conflict too, so only neighbours have to be compared.
        let mut sorted: Vec<&GrantRequest> = requests.iter().collect();
        sorted.sort_by(|a, b| a.target.components().cmp(b.target.components()));
        for [first, second] in sorted.array_windows() {
            if first.target.conflicts_with(&second.target) {
                return Err(Rejection::TargetConflict {
                    first: self.secret(first.secret)?.name.to_string(),
                    second: self.secret(second.secret)?.name.to_string(),
                    target: second.target.clone(),
                });
            }
        }
        Ok(())
    }

    /// The names of the services that use a secret, sorted.
    pub(crate) fn services_using(&self, secret: SecretId) -> Vec<String> {
        let names: BTreeSet<&ServiceName> =
            self.services.users_of(secret).map(|service| &service.name).collect();
        names.into_iter().map(ToString::to_string).collect()
    }

    /// How a service's programs use each of its secrets. If a secret has several grants, the
    /// strictest wins.
    pub fn read_patterns(&self, service: ServiceId) -> BTreeMap<SecretId, ReadPattern> {
        let mut patterns = BTreeMap::new();
        for grant in self.services.get(&service).into_iter().flat_map(Service::live_grants) {
            let pattern = patterns.entry(grant.secret).or_insert(grant.reads);
            *pattern = grant.reads.min(*pattern);
        }
        patterns
    }

    /// The versions of a secret that a grant or a fallback pins, directly or through a template's result.
    pub fn pinned_versions(&self, secret: SecretId) -> BTreeSet<Version> {
        let mut versions: BTreeSet<Version> = self.fallback_versions(secret).collect();
        for carrier in self.secret_and_results(secret) {
            for pinned in self.services.pinned_versions(carrier.id) {
                if let crate::ContainedInput::Version(version) =
                    carrier.contained_input(pinned, secret)
                {
                    versions.insert(version);
                }
            }
        }
        versions
    }

    pub(crate) fn service(&self, id: ServiceId) -> Result<&Service, Rejection> {
        self.services.get(&id).ok_or_else(|| not_found(id))
    }
}

fn not_found(id: ServiceId) -> Rejection {
    Rejection::NotFound { kind: "service", name: id.to_string() }
}
