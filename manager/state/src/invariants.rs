//! The invariants of the whole state. Tests check them after each command. A broken invariant is
//! always a bug in the code, never a mistake of an operator.

use std::collections::BTreeSet;

use keyhole_domain::KEPT_VERSIONS;

use crate::keyring::ValueCount;
use crate::{Grant, Service, State};

impl State {
    /// Checks all invariants. The error describes the first broken invariant.
    pub fn invariants(&self) -> Result<(), String> {
        self.names_match()?;
        self.versions_are_kept()?;
        self.results_are_current()?;
        self.trials_hold()?;
        self.grants_resolve()?;
        self.resolved_grants_hold()?;
        self.tasks_belong()?;
        self.members_hold_the_keys()?;
        self.operators_are_apart()?;
        self.stores_are_members()?;
        self.audit_heads_rise()
    }

    fn audit_heads_rise(&self) -> Result<(), String> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        for (member, heads) in &cluster.audit_heads {
            if !self.members.contains_key(member) || !heads.is_sorted_by(|a, b| a.seq < b.seq) {
                return Err(format!("the audit heads of member {member}: {heads:?}"));
            }
        }
        Ok(())
    }

    fn stores_are_members(&self) -> Result<(), String> {
        let Some(keys) = self.cluster.as_ref().map(|cluster| &cluster.store_keys) else {
            return Ok(());
        };
        for (id, written) in &keys.written {
            if !self.members.contains_key(id) || written.under.number > keys.number {
                return Err(format!("the store of member {id}: {written:?} of {}", keys.number));
            }
        }
        if keys.seen > keys.number {
            return Err(format!(
                "unlock key {} was seen, but {} is newest",
                keys.seen, keys.number
            ));
        }
        match keys.shred.and_then(|shred| shred.stores) {
            Some((number, _)) if number > keys.number => {
                Err(format!("shredding waits for keys {number}, but {} are newest", keys.number))
            }
            _ => Ok(()),
        }
    }

    fn members_hold_the_keys(&self) -> Result<(), String> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        if self.voters().is_empty() {
            return Err("no member has a vote".into());
        }
        if let Some(id) = self.members.keys().find(|id| **id >= cluster.next_member) {
            return Err(format!("the id of member {id} was never assigned"));
        }
        let unlock = &cluster.store_keys.unlock;
        for key in cluster.keyring.values().chain([&cluster.ca_key]).chain(unlock) {
            if !key.seals.keys().eq(self.voters().iter()) {
                return Err(format!("{key:?} is not sealed for exactly those that vote"));
            }
        }
        Ok(())
    }

    fn operators_are_apart(&self) -> Result<(), String> {
        let names: BTreeSet<_> = self.operators.values().map(|one| &one.name).collect();
        if names.len() == self.operators.len() {
            Ok(())
        } else {
            Err("two operators have one name".into())
        }
    }

    fn names_match(&self) -> Result<(), String> {
        let secrets: BTreeSet<_> = self.secrets.values().map(|s| (s.name.clone(), s.id)).collect();
        let index: BTreeSet<_> = self.secret_names.iter().map(|(n, id)| (n.clone(), *id)).collect();
        if secrets != index {
            return Err("the index of secret names differs from the secrets".into());
        }
        let services: BTreeSet<_> =
            self.services.values().map(|s| (s.name.clone(), s.id)).collect();
        let index: BTreeSet<_> =
            self.service_names.iter().map(|(n, id)| (n.clone(), *id)).collect();
        if services == index {
            Ok(())
        } else {
            Err("the index of service names differs from the services".into())
        }
    }

    fn versions_are_kept(&self) -> Result<(), String> {
        let mut values = ValueCount::default();
        for secret in self.secrets.values() {
            let name = &secret.name;
            if !secret.versions.contains(secret.current) {
                return Err(format!("secret {name}: current version {} is gone", secret.current));
            }
            if secret.versions.numbers().next_back().is_none_or(|newest| newest > secret.last) {
                return Err(format!("secret {name}: a version is above the last one made"));
            }
            let rotation = self.rotations.get(&secret.id);
            let living = rotation.map_or(0, |rotation| rotation.living().count());
            let pinned = self.pinned_versions(secret.id).len();
            if secret.versions.len() > KEPT_VERSIONS + pinned + living + 2 {
                return Err(format!("secret {name}: {} versions kept", secret.versions.len()));
            }
            self.stored_values(secret).for_each(|(_, value)| values.add(value));
        }
        let keys = self.cluster.as_ref().map(|cluster| &cluster.keyring);
        if let Some(lost) =
            values.by_epoch.keys().find(|e| !keys.is_some_and(|k| k.contains_key(e)))
        {
            return Err(format!("values are under key epoch {lost}, which is gone"));
        }
        if values == self.values {
            Ok(())
        } else {
            Err(format!("{:?} counted, {values:?} kept", self.values))
        }
    }

    fn grants_resolve(&self) -> Result<(), String> {
        let next = self.cluster.as_ref().map_or(1, |cluster| cluster.next_grant);
        if !self.services.match_grants() {
            return Err("the index of secrets' services differs from the services".into());
        }
        for service in self.services.values() {
            let name = &service.name;
            for grant in service.all_grants() {
                let Some(secret) = self.secrets.get(&grant.secret) else {
                    return Err(format!("service {name}: target {} has no secret", grant.target));
                };
                if grant.pinned.is_some_and(|pinned| !secret.versions.contains(pinned)) {
                    return Err(format!(
                        "service {name}: a pinned version of {} is gone",
                        secret.name
                    ));
                }
                if grant.id.0 >= next {
                    return Err(format!("service {name}: grant id {} is not assigned", grant.id.0));
                }
            }
            Self::targets_are_apart(service, &service.spec.grants)?;
            for retained in &service.retained {
                Self::targets_are_apart(service, &retained.grants)?;
            }
        }
        self.retained_grants_have_tasks()
    }

    fn targets_are_apart(service: &Service, grants: &[Grant]) -> Result<(), String> {
        for (at, first) in grants.iter().enumerate() {
            for second in grants.iter().skip(at + 1) {
                if first.target.conflicts_with(&second.target) {
                    return Err(format!(
                        "service {}: target {} twice",
                        service.name, second.target
                    ));
                }
            }
        }
        Ok(())
    }

    fn tasks_belong(&self) -> Result<(), String> {
        if !self.tasks.match_indexes() {
            return Err("an index of the tasks differs from them".into());
        }
        for task in self.tasks.values() {
            if !self.services.contains_key(&task.service) {
                return Err(format!("task {} is of no service", task.id));
            }
            if !self.nodes.contains_key(&task.node) {
                return Err(format!("task {} is on no node", task.id));
            }
        }
        Ok(())
    }
}
