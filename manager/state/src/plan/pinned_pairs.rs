//! Warns of a pin that splits a certificate from its key, now or at the next renewal.

use std::collections::BTreeSet;

use keyhole_domain::{SecretId, ServiceName, Target, ValueKey, Version};

use super::key_pairs::PublicKeys;
use crate::{Command, GrantRequest, ScopedState};

/// The files of a service whose pins change.
#[derive(Debug)]
pub struct PinnedService {
    name: ServiceName,
    files: Vec<GrantedFile>,
}

#[derive(Debug)]
struct GrantedFile {
    target: Target,
    current: ValueKey,
    pinned: Option<Version>,
}

pub fn changed_pins(scoped: ScopedState<'_>, command: &Command) -> Vec<PinnedService> {
    let (name, grants) = match command {
        Command::ApplyServices { changes } => {
            return changes
                .iter()
                .flat_map(|change| changed_pins(scoped, &change.to_command()))
                .collect();
        }
        Command::CreateService { name, spec, .. } => (name, &spec.grants),
        Command::UpdateService { id, spec, .. } => match scoped.service(*id) {
            Some(old) if pins(&old.spec.request().grants) != pins(&spec.grants) => {
                (&old.name, &spec.grants)
            }
            _ => return Vec::new(),
        },
        _ => return Vec::new(),
    };
    if pins(grants).is_empty() {
        return Vec::new();
    }
    let files = grants.iter().filter_map(|grant| {
        let current =
            ValueKey { secret: grant.secret, version: scoped.secret(grant.secret)?.current };
        Some(GrantedFile { target: grant.target.clone(), current, pinned: grant.pinned })
    });
    vec![PinnedService { name: name.clone(), files: files.collect() }]
}

pub(super) fn pins(grants: &[GrantRequest]) -> BTreeSet<(SecretId, Version)> {
    grants.iter().filter_map(|grant| Some((grant.secret, grant.pinned?))).collect()
}

impl PinnedService {
    /// `keys` opens a stored value.
    pub fn check<E>(
        &self,
        keys: impl Fn(ValueKey) -> Result<PublicKeys, E>,
    ) -> Result<Option<String>, E> {
        // A pinned copy beside the current file is a previous key, and a bundle is a pair by itself.
        let mut halves = Vec::new();
        for file in &self.files {
            let current = keys(file.current)?;
            let copies = self.files.iter().filter(|other| other.current == file.current).count();
            if copies == 1 && !current.matches_key(&current) {
                let pinned = file.pinned.map(|version| keys(ValueKey { version, ..file.current }));
                halves.push((&file.target, current, pinned.transpose()?));
            }
        }
        for (certificate, current, pinned) in &halves {
            for (key, _, pinned_key) in
                halves.iter().filter(|(_, other, _)| current.matches_key(other))
            {
                let fault = match (pinned, pinned_key) {
                    (None, None) => continue,
                    (Some(one), Some(other)) if one.matches_key(other) => continue,
                    (Some(_), Some(_)) => "their pinned versions do not match, so TLS will fail",
                    _ => {
                        "only one of them is pinned, so TLS fails whenever the key differs between their versions"
                    }
                };
                return Ok(Some(format!(
                    "service {} has the certificate {certificate} and its key {key}, but {fault}; \
                     pin or unpin both in one command",
                    self.name
                )));
            }
        }
        Ok(None)
    }
}
