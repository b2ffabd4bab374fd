//! The invariants of the whole state. Tests check them after each command. A broken invariant is
//! always a bug in the code, never a mistake of an operator.

use std::collections::BTreeSet;

use keyhole_domain::KEPT_VERSIONS;

use crate::keyring::ValueStats;
use crate::{Grant, Service, State};

impl State {
    /// Checks all invariants. The error describes the first broken invariant.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.verify_name_indexes()?;
        self.verify_expiring_or_synced()?;
        self.verify_versions()?;
        self.verify_archive()?;
        self.verify_results()?;
        self.verify_canary_versions()?;
        self.verify_fallbacks()?;
        self.verify_grants()?;
        self.verify_grant_cache()?;
        self.verify_tasks()?;
        self.verify_members()?;
        self.verify_operator_names()?;
        self.verify_store_keys()?;
        self.verify_audit_heads()
    }

    fn verify_audit_heads(&self) -> Result<(), String> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        for (member, heads) in &cluster.audit_heads {
            if !self.members.contains_key(member) || !heads.is_sorted_by(|a, b| a.seq < b.seq) {
                return Err(format!("the audit heads of member {member}: {heads:?}"));
            }
        }
        Ok(())
    }

    fn verify_store_keys(&self) -> Result<(), String> {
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

    fn verify_members(&self) -> Result<(), String> {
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
                return Err(format!("{key:?} is not sealed for exactly the voting members"));
            }
        }
        Ok(())
    }

    fn verify_operator_names(&self) -> Result<(), String> {
        let names: BTreeSet<_> = self.operators.values().map(|operator| &operator.name).collect();
        if names.len() == self.operators.len() {
            Ok(())
        } else {
            Err("two operators have the same name".into())
        }
    }

    fn verify_name_indexes(&self) -> Result<(), String> {
        let secrets: BTreeSet<_> =
            self.secrets.values().map(|secret| (secret.name.clone(), secret.id)).collect();
        let index: BTreeSet<_> =
            self.secret_names.iter().map(|(name, id)| (name.clone(), *id)).collect();
        if secrets != index {
            return Err("the index of secret names differs from the secrets".into());
        }
        let services: BTreeSet<_> =
            self.services.values().map(|service| (service.name.clone(), service.id)).collect();
        let index: BTreeSet<_> =
            self.service_names.iter().map(|(name, id)| (name.clone(), *id)).collect();
        if services == index {
            Ok(())
        } else {
            Err("the index of service names differs from the services".into())
        }
    }

    fn verify_expiring_or_synced(&self) -> Result<(), String> {
        let expected = self.secrets.values().filter(|secret| secret.is_expiring_or_synced());
        if expected.map(|secret| &secret.id).eq(&self.expiring_or_synced) {
            Ok(())
        } else {
            Err("the index of expiring and synced secrets differs from the secrets".into())
        }
    }

    fn verify_versions(&self) -> Result<(), String> {
        let mut values = ValueStats::default();
        for secret in self.secrets.values() {
            let name = &secret.name;
            if !secret.versions.contains(secret.current) {
                return Err(format!("secret {name}: current version {} is gone", secret.current));
            }
            if secret.versions.numbers().next_back().is_none_or(|newest| newest > secret.last) {
                return Err(format!(
                    "secret {name}: a version is higher than the last version created"
                ));
            }
            let rotation = self.rotations.get(&secret.id);
            let unrevoked_count = rotation.map_or(0, |rotation| rotation.unrevoked().count());
            let pinned = self.pinned_versions(secret.id).len()
                + self.last_working_versions(secret.id).count();
            // The other two are the current version and the one before it.
            if secret.versions.len() > KEPT_VERSIONS + pinned + unrevoked_count + 2 {
                return Err(format!("secret {name}: {} versions kept", secret.versions.len()));
            }
            self.stored_values(secret).for_each(|(_, value)| values.add(value));
        }
        let keys = self.cluster.as_ref().map(|cluster| &cluster.keyring);
        if let Some((lost, _)) = self
            .value_epochs()
            .find(|(epoch, _)| !keys.is_some_and(|keys| keys.contains_key(epoch)))
        {
            return Err(format!("values are under key epoch {lost}, which is gone"));
        }
        if values == self.values {
            Ok(())
        } else {
            Err(format!("{:?} counted, {values:?} kept", self.values))
        }
    }

    fn verify_grants(&self) -> Result<(), String> {
        let next = self.cluster.as_ref().map_or(1, |cluster| cluster.next_grant);
        if !self.services.is_index_consistent() {
            return Err("the index of secrets' services differs from the services".into());
        }
        for service in self.services.values() {
            let name = &service.name;
            for grant in service.all_grants() {
                let Some(secret) = self.secrets.get(&grant.secret) else {
                    return Err(format!("service {name}: target {} has no secret", grant.target));
                };
                if service
                    .fixed_version(grant)
                    .is_some_and(|pinned| !secret.versions.contains(pinned))
                {
                    return Err(format!(
                        "service {name}: a pinned version of {} is gone",
                        secret.name
                    ));
                }
                if grant.id.0 >= next {
                    return Err(format!("service {name}: grant id {} is not assigned", grant.id.0));
                }
            }
            Self::verify_targets(service, &service.spec.grants)?;
            for retained in &service.retained {
                Self::verify_targets(service, &retained.grants)?;
            }
        }
        self.verify_retained_grants()
    }

    fn verify_targets(service: &Service, grants: &[Grant]) -> Result<(), String> {
        for (index, first) in grants.iter().enumerate() {
            for second in grants.iter().skip(index + 1) {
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

    fn verify_tasks(&self) -> Result<(), String> {
        if !self.tasks.is_index_consistent() {
            return Err("the task indexes differ from the tasks".into());
        }
        for task in self.tasks.values() {
            if !self.services.contains_key(&task.service) {
                return Err(format!("task {} belongs to an unknown service", task.id));
            }
            if !self.nodes.contains_key(&task.node) {
                return Err(format!("task {} is on an unknown node", task.id));
            }
        }
        Ok(())
    }
}
