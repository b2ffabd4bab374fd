//! Rule 4 for grants: applies to a service what has changed in Docker's list of files, and nothing else.

use keyhole_domain::Target;
use keyhole_proto::v1;
use keyhole_wire::records::grant_window;

use super::types::{ClusterFacts, PlanRefusal, PlanStep, WantedService};
use crate::record::{FileAccess, Limit, ServiceRecord, WantedFile};

/// The grants of a service after a change of Docker's list.
#[derive(Debug, Default)]
pub(super) struct MergedGrants {
    pub(super) grants: Vec<v1::GrantInfo>,
    /// Grants that Docker created but no longer wants, and whose targets nothing else needs.
    pub(super) dropped: Vec<v1::GrantInfo>,
    pub(super) warnings: Vec<String>,
}

/// A three-way merge. `before` is Docker's previous list, and `present` has the operators' changes.
pub(super) fn merge(
    service: &str,
    before: &[WantedFile],
    wanted: &[WantedFile],
    present: &[v1::GrantInfo],
) -> MergedGrants {
    let mut merged = MergedGrants::default();
    for file in wanted {
        let old = before.iter().find(|old| old.matches(&file.grant()));
        let current = present.iter().find(|grant| grant.target == file.target);
        match (old, current) {
            (Some(old), Some(current)) if file.matches(current) => {
                let changed = old.access.differences(file.access);
                let access = FileAccess::from_grant(current).overlay(file.access, changed);
                if !access.same_readers(file.access) {
                    merged.warnings.push(access_warning(service, file, access));
                }
                let mut grant = with_access(current.clone(), access);
                if file.reads != old.reads && (file.reads.is_some() || old.same_reads(current)) {
                    grant.reads = file.grant().reads;
                }
                if file.window != old.window && (file.window.is_some() || old.same_window(current))
                {
                    grant.window = file.grant().window;
                }
                merged.grants.push(grant);
            }
            (Some(_), Some(replacement)) => merged.grants.push(replacement.clone()),
            (Some(_), None) => merged.warnings.push(format!(
                "service {service} does not get secret {}, because an operator has revoked it; to \
                 grant it again, run 'keyhole service update {service} --secret-add {}'",
                file.secret,
                grant_option(file)
            )),
            (None, current) => {
                // A pin belongs to the secret, also at another target. `reads=` describes the program.
                let same = current.into_iter().chain(present).find(|grant| file.same_source(grant));
                let reads = file.reads.as_ref().or(current.or(same).map(|grant| &grant.reads));
                let window = file.window.or_else(|| grant_window(current.or(same)?));
                merged.grants.push(v1::GrantInfo {
                    pinned: same.map_or(0, |grant| grant.pinned),
                    reads: reads.cloned().unwrap_or_default(),
                    window: window.unwrap_or_default().seconds(),
                    ..file.grant()
                });
            }
        }
    }

    // Keep or drop the grants at other targets, and warn if an operator's grant was displaced.
    for grant in present {
        let is_from_docker = before.iter().any(|file| file.matches(grant));
        let is_free = !wanted.iter().any(|file| conflicts(&file.target, &grant.target));
        if is_free {
            if is_from_docker {
                merged.dropped.push(grant.clone());
            } else {
                merged.grants.push(grant.clone());
            }
            continue;
        }
        let is_from_operator = !is_from_docker || grant.pinned != 0;
        if is_from_operator
            && !merged.grants.iter().any(|kept| to_wanted_file(kept).same_source(grant))
        {
            merged.warnings.push(format!(
                "service {service}: a different secret at {} replaces an operator's grant of {}",
                grant.target, grant.secret_name
            ));
        }
    }
    merged
}

/// Refuses an override file that would widen a grant by accident. A service that has the wider grant
/// already gains nothing, so it must not be kept down.
pub(super) fn check_lost_limits(
    service: &WantedService,
    facts: &ClusterFacts,
) -> Result<Vec<PlanStep>, PlanRefusal> {
    let WantedService { name, wanted, .. } = service;
    let before = facts.services.get(name).and_then(ServiceRecord::from_service).unwrap_or_default();
    let mut warnings = Vec::new();
    for lost in &wanted.lost_limits {
        let [old, new] = [&before, wanted]
            .map(|record| record.files.iter().find(|file| file.target == lost.target));
        let is_wide_already = old.zip(new).is_some_and(|(old, new)| {
            old.secret == new.secret
                && match lost.limit {
                    Limit::Field => old.field.is_none(),
                    Limit::Window => !old.has_window(),
                }
        });
        let text = format!(
            "service {name}: a later entry in 'secrets:' replaces the earlier one, and drops {lost}; \
             repeat the setting there, or write 'x-keyhole: !override {{}}' to drop it"
        );
        if !is_wide_already {
            return Err(PlanRefusal(text));
        }
        warnings.push(PlanStep::Warn(text));
    }
    Ok(warnings)
}

/// Infers Docker's previous list for a service that Keyhole 0.2 created, which has no record.
pub(super) fn infer_files(wanted: &[WantedFile], present: &[v1::GrantInfo]) -> Vec<WantedFile> {
    let mut files = Vec::new();
    for grant in present {
        let mut file = to_wanted_file(grant);
        match wanted.iter().find(|wanted| wanted.matches(grant)) {
            // Inherited settings count as unchanged, because containers may depend on the present owner and mode.
            Some(wanted) => {
                file.access = file.access.overlay(wanted.access, wanted.inherits);
                file.inherits = wanted.inherits;
            }
            None => file.inherits = [true; 3],
        }
        files.push(file);
    }
    files
}

pub(super) fn to_wanted_file(grant: &v1::GrantInfo) -> WantedFile {
    let v1::GrantInput { source, target, field, .. } = to_grant_input(grant);
    WantedFile { field, ..WantedFile::new(source, target, FileAccess::from_grant(grant)) }
}

pub(super) fn to_grant_input(grant: &v1::GrantInfo) -> v1::GrantInput {
    // A field can be pinned only under its own name.
    let (source, field) = if grant.field_source.is_empty() || grant.pinned != 0 {
        (grant.secret_name.clone(), None)
    } else {
        (grant.field_source.clone(), grant.field.clone())
    };
    v1::GrantInput {
        source,
        target: grant.target.clone(),
        uid: grant.uid,
        gid: grant.gid,
        mode: grant.mode,
        pinned: grant.pinned,
        reads: grant.reads.clone(),
        window: Some(grant.window),
        field,
        ..Default::default()
    }
}

/// Whether two targets cannot be in one task.
pub(super) fn conflicts(first: &str, second: &str) -> bool {
    if !first.starts_with(second) && !second.starts_with(first) {
        return false;
    }
    match (first.parse::<Target>(), second.parse::<Target>()) {
        (Ok(first), Ok(second)) => first.conflicts_with(&second),
        _ => false,
    }
}

fn with_access(grant: v1::GrantInfo, FileAccess { uid, gid, mode }: FileAccess) -> v1::GrantInfo {
    v1::GrantInfo { uid, gid, mode, ..grant }
}

fn access_warning(service: &str, file: &WantedFile, kept: FileAccess) -> String {
    let FileAccess { uid, gid, mode } = kept;
    format!(
        "service {service} keeps {} with owner {uid}:{gid} and mode {mode:04o}, which differ from \
         Docker's settings; to apply Docker's settings, run 'keyhole service update {service} \
         --secret-add {}'",
        file.target,
        grant_option(file)
    )
}

fn grant_option(file: &WantedFile) -> String {
    let FileAccess { uid, gid, mode } = file.access;
    let field = file.field.as_ref().map_or_else(String::new, |field| format!(",field={field}"));
    format!(
        "source={}{field},target={},uid={uid},gid={gid},mode={mode:04o}",
        file.secret, file.target
    )
}
