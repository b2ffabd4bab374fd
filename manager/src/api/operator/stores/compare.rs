//! Compares the fields of one item with their secrets.

use keyhole_domain::{SecretId, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_request::Write;
use keyhole_state::plan::store_sync::{check_empty_fields, known_fields};
use keyhole_state::{ItemSync, NewField, StoreItem};
use keyhole_wire::seal::InputPurpose;

use super::{By, Reply, authorize_section};
use crate::api::operator::to_status;
use crate::api::operator::write::NewVersions;
use crate::manager::{Manager, entropy};
use crate::seal::OpaqueValue;
use crate::status::invalid;
use crate::values::{EmptyValue, input_opener, is_stored_as, open_sent};

/// Returns what has to be written for an item, and adds its new values to `versions`.
pub(super) fn compare(
    manager: &Manager,
    by: &By,
    request: &Write,
    versions: &mut NewVersions<'_>,
) -> Reply<ItemSync> {
    let v1::StoreItem { section, store, address, name, stamp } =
        request.item.clone().unwrap_or_default();
    let item = StoreItem { section: authorize_section(by, &section)?, store, address, name, stamp };

    let names = request.fields.iter().map(|field| field.secret.as_str());
    let existing = manager
        .view(by, |state| known_fields(state, &item, names, request.seen, request.adopt))
        .map_err(to_status)?;
    manager
        .view(by, |state| check_empty_fields(state, &item, &request.empty_fields))
        .map_err(to_status)?;
    let values = open_values(manager, by, request)?;
    let mut is_edited = false;
    for (existing, value) in existing.iter().zip(&values) {
        if let Some(existing) = existing {
            is_edited |= existing.is_edited(|stored| is_stored_as(manager, by, stored, value))?;
        }
    }

    let mut sync = ItemSync {
        item,
        seen: request.seen,
        adopt: request.adopt,
        new: Vec::new(),
        changed: Vec::new(),
        same: Vec::new(),
    };
    for ((field, existing), value) in request.fields.iter().zip(existing).zip(values) {
        let (id, version) = match existing {
            None => (SecretId::from_entropy(entropy()?), Version::FIRST),
            Some(existing) => {
                let matching = existing.matching_version(is_edited, |stored| {
                    is_stored_as(manager, by, stored, &value)
                })?;
                if let Some(version) = matching {
                    sync.same.push(ValueKey { secret: existing.id, version });
                    continue;
                }
                (existing.id, existing.next)
            }
        };
        let item = versions.add(&field.secret, ValueKey { secret: id, version }, value)?;
        if existing.is_some() {
            sync.changed.push(item);
        } else {
            let name = field.secret.parse().map_err(invalid)?;
            sync.new.push(NewField { id, name, value: item.value });
        }
    }
    Ok(sync)
}

fn open_values(manager: &Manager, by: &By, request: &Write) -> Reply<Vec<OpaqueValue>> {
    let mut opener = input_opener(manager, by);
    let mut values = Vec::new();
    for field in &request.fields {
        let sealed = field.value.as_ref();
        values.push(open_sent(
            &mut opener,
            InputPurpose::Apply,
            &field.secret,
            sealed,
            EmptyValue::Refused,
        )?);
    }
    Ok(values)
}
