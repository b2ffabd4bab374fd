//! Serves a rotator that syncs from an external store. No manager calls the store itself.

mod compare;
mod write;

use std::collections::BTreeMap;

use keyhole_domain::SectionName;
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_request::Step;
use keyhole_state::State;
use tonic::Status;

use self::write::write_items;
use crate::authz::{Authorized, act};
use crate::manager::Manager;
use crate::status::invalid;

type By = Authorized<act::FollowStore>;
type Reply<T> = Result<T, Status>;

/// Each text in a rotator's report is truncated to this length.
const MAX_PROBLEM_CHARS: usize = 1000;
/// The most warnings and templates that a report keeps.
const MAX_REPORTED: usize = 5;

pub(super) async fn sync_step(
    manager: &Manager,
    by: &By,
    request: v1::FollowStoreRequest,
) -> Reply<v1::FollowStoreReply> {
    let mut reply = v1::FollowStoreReply::default();
    match request.step.ok_or_else(|| invalid("the step is missing"))? {
        Step::Known(section) => {
            let section = authorize_section(by, &section)?;
            reply.known = manager.view(by, |state| known_items(state, &section));
        }
        Step::WriteAll(all) => reply = write_items(manager, by, &all.items).await?,
        Step::Report(mut report) => {
            sanitize(&mut report);
            manager.rotators.record_section(authorize_section(by, &report.section)?, report);
        }
    }
    Ok(reply)
}

fn sanitize(report: &mut v1::SectionReport) {
    report.warnings.truncate(MAX_REPORTED);
    report.templates.truncate(MAX_REPORTED);
    let lists = report.warnings.iter_mut().chain(&mut report.templates);
    for text in lists.chain([&mut report.problem, &mut report.store]) {
        let shortened: String = text.chars().take(MAX_PROBLEM_CHARS).collect();
        *text = shortened.replace(char::is_control, " ");
    }
    report.last_success = report.last_success.min(crate::clock::now().0);
}

fn authorize_section(by: &By, text: &str) -> Reply<SectionName> {
    let section: SectionName = text.parse().map_err(invalid)?;
    if by.scope().has_section(&section) {
        Ok(section)
    } else {
        Err(Status::permission_denied(format!(
            "the secrets {section} are not all in your scope: create the rotator's operator with --secrets '{section}'"
        )))
    }
}

fn known_items(state: &State, section: &SectionName) -> Vec<v1::KnownItem> {
    let mut items = BTreeMap::new();
    let all = state.origins_with_prefix(section.prefix());
    for (secret, origin) in all.filter(|(_, origin)| origin.item.section == *section) {
        let item = items.entry(&origin.item.name).or_insert_with(|| v1::KnownItem {
            name: origin.item.name.clone(),
            stamp: origin.item.stamp.clone(),
            seen: origin.index,
            store: Some(origin.item.store.clone()),
            address: origin.item.address.clone(),
            ..Default::default()
        });
        item.secrets += 1;
        if origin.taken.is_none() {
            item.gone.push(secret.name.to_string());
        }
    }
    items.into_values().collect()
}
