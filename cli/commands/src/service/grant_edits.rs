//! The rule of `--secret-add`: if the service has that secret at that target, the given options
//! change and the others stay. Otherwise it gets a new file.

use keyhole_domain::{FileMode, GrantEdit, SHORT_ID_LEN, Target, Version, Window, shell_quote};
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use keyhole_wire::records::grant_window;

/// Completes the request's grants, which were parsed from `texts`. Returns the warnings.
pub(super) fn merge(
    service: &v1::ServiceInfo,
    texts: &[String],
    request: &mut v1::UpdateServiceRequest,
) -> Result<Vec<String>, Failure> {
    let name = &service.name;
    let mut kept = service.spec.clone().unwrap_or_default().grants;
    let removed = take_removed(&mut kept, &request.secret_rm);
    let targets = Vec::from_iter(request.secret_add.iter().map(|added| added.target.clone()));
    let mut warnings = Vec::new();
    for (text, added) in texts.iter().zip(&mut request.secret_add) {
        let edit: GrantEdit = text.parse().map_err(Failure::new)?;
        let is_at_target = |grant: &&v1::GrantInfo| grant.target == edit.target.as_str();
        let mut same_secret = kept.iter().filter(|grant| has_source(grant, &edit));
        if let Some(grant) = same_secret.clone().find(is_at_target) {
            keep_other_options(added, &edit, grant);
            continue;
        }
        if let Some(other) = kept.iter().find(is_at_target) {
            return Err(taken_target(name, other, &edit));
        }

        let has_moved =
            |grant: &&v1::GrantInfo| has_source(grant, &edit) && !targets.contains(&grant.target);
        if let Some(old) = removed.iter().find(is_at_target).or(removed.iter().find(has_moved))
            && let Some(lost) = lost_options(old, &edit)
        {
            warnings.push(format!(
                "the new grant of {} lacks {lost}, which the removed one had. To undo this, run \
                 'keyhole service rollback {name}'; then repeat the update with those options",
                edit.source
            ));
        } else if let Some(first) = same_secret.next()
            && !edit.is_target_given
        {
            warnings.push(second_file_warning(name, text, &edit, first)?);
        }
    }
    Ok(warnings)
}

fn taken_target(service: &str, other: &v1::GrantInfo, edit: &GrantEdit) -> Failure {
    let source = match (other.secret_name.as_str(), &other.field) {
        ("", _) => "a secret outside your scope".to_owned(),
        (_, Some(field)) => format!("the field {field} of {}", other.field_source),
        (name, None) => name.to_owned(),
    };
    let target = shell_quote(&other.target);
    Failure::new(format!(
        "conflicting target: service {service} already has {source} as the file {target}; to \
         replace that grant, add --secret-rm {target}, or choose another target="
    ))
    .with_details(
        lost_options(other, edit)
            .map(|lost| format!("to keep the file as it is, also add {lost} to the new grant")),
    )
}

/// As on the manager, a secret and its fields take precedence over a target.
fn take_removed(grants: &mut Vec<v1::GrantInfo>, texts: &[String]) -> Vec<v1::GrantInfo> {
    let mut removed = Vec::new();
    for text in texts {
        let is_secret = |grant: &v1::GrantInfo| {
            [&grant.secret_name, &grant.field_source].contains(&text)
                || (text.len() >= SHORT_ID_LEN && grant.secret_id.starts_with(text))
        };
        if grants.iter().any(is_secret) {
            removed.extend(grants.extract_if(.., |grant| is_secret(grant)));
        } else if let Ok(target) = text.parse::<Target>() {
            removed.extend(grants.extract_if(.., |grant| grant.target == target.as_str()));
        }
    }
    removed
}

fn has_source(grant: &v1::GrantInfo, edit: &GrantEdit) -> bool {
    let source = edit.source.as_str();
    match edit.field {
        Some(_) => grant.field == edit.field && grant.field_source == source,
        None => grant.secret_name == source || grant.secret_id == source,
    }
}

fn keep_other_options(added: &mut v1::GrantInput, edit: &GrantEdit, grant: &v1::GrantInfo) {
    added.uid = edit.uid.unwrap_or(grant.uid);
    added.gid = edit.gid.unwrap_or(grant.gid);
    added.mode = edit.mode.map_or(grant.mode, |mode| mode.bits().into());
    added.pinned = edit.pinned.map_or(grant.pinned, |pin| pin.map_or(0, Version::get));
    added.reads = edit.reads.map_or_else(|| grant.reads.clone(), |reads| reads.to_record());
    added.window = Some(edit.window.map_or(grant.window, Window::seconds));
    added.replaces = true;
}

/// The options of `old` that fall back to their defaults.
fn lost_options(old: &v1::GrantInfo, edit: &GrantEdit) -> Option<String> {
    let mut lost = Vec::new();
    if !edit.is_target_given && old.target != edit.target.as_str() {
        lost.push(format!("target={}", old.target));
    }
    for (key, given, before) in [("uid", edit.uid, old.uid), ("gid", edit.gid, old.gid)] {
        if given.is_none() && before != 0 {
            lost.push(format!("{key}={before}"));
        }
    }
    if edit.mode.is_none() && old.mode != u32::from(FileMode::DEFAULT.bits()) {
        lost.push(format!("mode={:04o}", old.mode));
    }
    if let (None, Some(window)) = (edit.window, grant_window(old)) {
        lost.push(format!("window={window}"));
    }
    (!lost.is_empty()).then(|| lost.join(","))
}

/// A second file is allowed, as in Docker. But with a window, the secret would only seem protected.
fn second_file_warning(
    service: &str,
    text: &str,
    edit: &GrantEdit,
    first: &v1::GrantInfo,
) -> Result<String, Failure> {
    let (source, target) = (&edit.source, &first.target);
    if edit.window.is_some() {
        return Err(Failure::new(format!(
            "the service has {source} as the file {target}, which would not get this window; add \
             target={target}"
        )));
    }
    let key = if text.contains('=') { "" } else { "source=" };
    Ok(format!(
        "service {service} gets {source} as a second file, {}, with mode {}{}. To change the file \
         {target} instead: keyhole service rollback {service} && keyhole service update {service} \
         --secret-add {}",
        edit.target,
        edit.mode.unwrap_or(FileMode::DEFAULT),
        if grant_window(first).is_some() { " and without a window" } else { "" },
        shell_quote(&format!("{key}{text},target={target}"))
    ))
}
