//! Gives a Keyhole service the secrets that a service of Docker has.
//!
//! No container may start without its files, so the secrets change first and the containers second. A
//! file that only the old containers have stays until Docker has accepted the change.

use std::collections::BTreeSet;

use keyhole_proto::v1;
use tonic::Code;

use crate::failure::Failure;
use crate::operator::{ManagerClient, about, object};

/// The beginning of the constraints that come from Docker. An operator may add others.
const HOSTNAME: &str = "node.hostname";

/// The secrets of a service, and the machines that get them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Access {
    /// The secrets and their files.
    pub(super) grants: Vec<v1::GrantInput>,
    /// Constraints about host names.
    pub(super) hostnames: Vec<String>,
}

/// A Keyhole service that belongs to a service of Docker.
#[derive(Debug, Clone)]
pub(super) struct Service {
    /// The name in Keyhole.
    pub(super) name: String,
    /// Key and value of a label that says for what this service was made. An existing service without
    /// this label is left alone.
    pub(super) label: (&'static str, String),
}

/// A change of a service's secrets. It has to be finished or taken back.
#[derive(Debug)]
#[must_use]
pub(super) struct Pending {
    service: Service,
    wanted: Access,
    /// `None` if the service is new.
    before: Option<Access>,
}

impl Service {
    /// The service in Keyhole, if there is one. It is an error if it was not made for this service of
    /// Docker.
    pub(super) async fn find(
        &self,
        manager: &mut ManagerClient,
    ) -> Result<Option<v1::ServiceInfo>, Failure> {
        let name = &self.name;
        let found = match manager.api.inspect_service(object(name)).await {
            Ok(found) => found.into_inner(),
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            Err(status) => return Err(about(name)(status)),
        };
        // The beginning of an id finds a service with another name.
        if found.name != *name {
            return Ok(None);
        }
        let (key, value) = &self.label;
        match found.spec.as_ref().and_then(|spec| spec.labels.get(*key)) {
            Some(found_value) if found_value == value => Ok(Some(found)),
            _ => Err(Failure::new(format!(
                "Keyhole's service {name} was not made by 'keyhole docker': remove it with 'keyhole service rm {name}', or \
                 choose another name"
            ))
            .about(name)),
        }
    }

    /// Gives the service the wanted secrets, and creates it if necessary. Until the change is
    /// finished, the service also keeps its other files.
    pub(super) async fn grant(
        self,
        manager: &mut ManagerClient,
        wanted: Access,
    ) -> Result<Pending, Failure> {
        let Some(found) = self.find(manager).await? else {
            let request = v1::CreateServiceRequest {
                name: self.name.clone(),
                labels: [(self.label.0.to_owned(), self.label.1.clone())].into(),
                grants: wanted.grants.clone(),
                constraints: wanted.hostnames.clone(),
            };
            manager.api.create_service(request).await.map_err(about(&self.name))?;
            return Ok(Pending { service: self, wanted, before: None });
        };
        let before = access(&found);
        let mut both = wanted.clone();
        let replaced = |old: &&v1::GrantInput| wanted.grants.iter().any(|g| g.target == old.target);
        both.grants.extend(before.grants.iter().filter(|old| !replaced(old)).cloned());
        set(manager, &found, &both).await?;
        Ok(Pending { service: self, wanted, before: Some(before) })
    }

    /// Removes the service. It is no error if there is none.
    pub(super) async fn remove(&self, manager: &mut ManagerClient) -> Result<(), Failure> {
        if self.find(manager).await?.is_some() {
            manager.api.remove_service(object(&self.name)).await.map_err(about(&self.name))?;
        }
        Ok(())
    }
}

impl Pending {
    /// Whether no file has to be taken away.
    pub(super) fn is_finished(&self) -> bool {
        let is_kept =
            |old: &v1::GrantInput| self.wanted.grants.iter().any(|new| new.target == old.target);
        self.before.as_ref().is_none_or(|before| before.grants.iter().all(is_kept))
    }

    /// Takes the files away that only the old containers have.
    pub(super) async fn finish(self, manager: &mut ManagerClient) -> Result<(), Failure> {
        match self.service.find(manager).await? {
            Some(found) => set(manager, &found, &self.wanted).await,
            None => Ok(()),
        }
    }

    /// Takes the change back, because Docker has refused it.
    pub(super) async fn undo(self, manager: &mut ManagerClient) -> Result<(), Failure> {
        match (self.service.find(manager).await?, self.before) {
            (Some(found), Some(before)) => set(manager, &found, &before).await,
            (Some(_), None) => self.service.remove(manager).await,
            (None, _) => Ok(()),
        }
    }
}

/// Gives an existing service exactly this access.
async fn set(
    manager: &mut ManagerClient,
    service: &v1::ServiceInfo,
    wanted: &Access,
) -> Result<(), Failure> {
    let Some(request) = change(service, wanted) else {
        return Ok(());
    };
    manager.api.update_service(request).await.map_err(about(&service.name))?;
    Ok(())
}

/// The request that gives the service exactly this access, or `None` if the service has it already.
fn change(service: &v1::ServiceInfo, wanted: &Access) -> Option<v1::UpdateServiceRequest> {
    let spec = service.spec.clone().unwrap_or_default();
    // Docker knows nothing of `reads=`, so what the operator has set stays.
    let with_reads = |new: &v1::GrantInput| {
        let old =
            spec.grants.iter().find(|old| is_same_secret(old, new) && old.target == new.target);
        v1::GrantInput { reads: old.map_or(&new.reads, |old| &old.reads).clone(), ..new.clone() }
    };
    let grants: Vec<v1::GrantInput> = wanted.grants.iter().map(with_reads).collect();
    let kept = |new: &v1::GrantInput| spec.grants.iter().any(|old| is_same(old, new));
    let same = spec.grants.len() == grants.len() && grants.iter().all(kept);
    let old = access(service).hostnames.into_iter().collect::<BTreeSet<_>>();
    let new = wanted.hostnames.iter().cloned().collect::<BTreeSet<_>>();
    if same && old == new {
        return None;
    }
    // Every secret is revoked and granted in one step. A grant that is the same afterwards stays.
    let secrets: BTreeSet<_> = spec.grants.into_iter().map(|grant| grant.secret_id).collect();
    Some(v1::UpdateServiceRequest {
        service: service.id.clone(),
        secret_rm: secrets.into_iter().collect(),
        secret_add: grants,
        constraint_rm: old.difference(&new).cloned().collect(),
        constraint_add: new.difference(&old).cloned().collect(),
        ..Default::default()
    })
}

/// What an existing service may read, and where.
pub(super) fn access(service: &v1::ServiceInfo) -> Access {
    let spec = service.spec.clone().unwrap_or_default();
    Access {
        grants: spec.grants.iter().map(input).collect(),
        hostnames: spec.constraints.into_iter().filter(|c| c.starts_with(HOSTNAME)).collect(),
    }
}

fn is_same_secret(old: &v1::GrantInfo, new: &v1::GrantInput) -> bool {
    new.source == old.secret_id || new.source == old.secret_name
}

fn is_same(old: &v1::GrantInfo, new: &v1::GrantInput) -> bool {
    is_same_secret(old, new) && v1::GrantInput { source: new.source.clone(), ..input(old) } == *new
}

fn input(grant: &v1::GrantInfo) -> v1::GrantInput {
    v1::GrantInput {
        source: grant.secret_id.clone(),
        target: grant.target.clone(),
        uid: grant.uid,
        gid: grant.gid,
        mode: grant.mode,
        pinned: grant.pinned,
        reads: grant.reads.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(grants: Vec<v1::GrantInfo>, constraints: &[&str]) -> v1::ServiceInfo {
        let constraints = constraints.iter().map(|text| (*text).to_owned()).collect();
        let spec = v1::SpecInfo { grants, constraints, ..Default::default() };
        v1::ServiceInfo { id: "s1".into(), spec: Some(spec), ..Default::default() }
    }

    fn grant(id: &str, target: &str) -> v1::GrantInfo {
        v1::GrantInfo {
            secret_id: id.into(),
            secret_name: format!("name-{id}"),
            target: target.into(),
            mode: 0o444,
            ..Default::default()
        }
    }

    #[test]
    fn the_same_secrets_by_name_or_id_are_no_change() {
        let now = service(vec![grant("a", "x"), grant("b", "y")], &["node.labels.zone==eu"]);
        let by = |source: &str, target: &str| v1::GrantInput {
            source: source.into(),
            ..input(&grant("", target))
        };
        let wanted = Access { grants: vec![by("name-b", "y"), by("a", "x")], hostnames: vec![] };
        assert_eq!(change(&now, &wanted), None);

        let other =
            Access { grants: vec![by("a", "x")], hostnames: vec!["node.hostname==n".into()] };
        let request = change(&now, &other).unwrap();
        assert_eq!(request.secret_rm, ["a", "b"]);
        assert_eq!(request.secret_add, other.grants);
        // The operator's own constraint stays.
        assert_eq!((request.constraint_rm, request.constraint_add), (vec![], other.hostnames));
    }
}
