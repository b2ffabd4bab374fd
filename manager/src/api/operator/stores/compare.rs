//! Compares the fields of one item with their secrets.

use keyhole_domain::{SecretId, SecretName, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_request::Write;
use keyhole_secmem::SecretBytes;
use keyhole_state::{ItemSync, NewField, Rejection, RotateItem, State, StoreItem};

use super::{By, Reply, authorize_section};
use crate::api::operator::expiries::ExpiringVersion;
use crate::api::operator::replies::ValueWarnings;
use crate::api::operator::values::{EmptyValue, SealingKey, open_sent, seal_info, stored_value};
use crate::manager::{Manager, entropy};
use crate::seal::{InputFor, InputOpener};
use crate::status::{invalid, rejected};

/// What has to be written for an item.
pub(super) struct ComparedItem {
    pub(super) sync: ItemSync,
    pub(super) expiring: Vec<ExpiringVersion>,
}

/// A field whose secret exists.
#[derive(Debug, Clone, Copy)]
struct KnownField {
    id: SecretId,
    current: Version,
    next: Version,
    /// `None` if the item has not had the field.
    taken: Option<Version>,
    is_adopted: bool,
}

pub(super) fn compare(
    manager: &Manager,
    by: &By,
    request: &Write,
    warnings: &mut ValueWarnings,
) -> Reply<ComparedItem> {
    let v1::StoreItem { section, store, mut address, name, stamp } =
        request.item.clone().unwrap_or_default();
    if manager.view(by, State::level) < 3 {
        if name.is_empty() {
            let what = "a sync of a single item".to_owned();
            return Err(rejected(&Rejection::NeedsLevel { what, level: 3 }));
        }
        address = None;
    }
    let item = StoreItem { section: authorize_section(by, &section)?, store, address, name, stamp };
    let known = manager.view(by, |state| known_fields(state, &item, request))?;
    let values = open_values(manager, by, request)?;
    let has = |id, version: Option<Version>, value: &SecretBytes| -> Reply<bool> {
        let Some(version) = version else { return Ok(false) };
        Ok(stored_value(manager, by, id, version)?.is_some_and(|stored| stored == *value))
    };
    // A stamp also changes with labels, or with other items of a file. A rollback outlasts that.
    let mut has_changed = false;
    for (known, value) in known.iter().zip(&values) {
        if let Some(known) = known.filter(|known| !known.is_adopted) {
            has_changed |= !has(known.id, known.taken, value)?;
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
    let key = SealingKey::current(manager, by)?;
    let mut expiring = Vec::new();
    for ((field, known), value) in request.fields.iter().zip(known).zip(values) {
        let (id, version) = match known {
            None => (SecretId::from_entropy(entropy()?), Version::FIRST),
            Some(KnownField { id, current, next, taken, .. }) => {
                let same = if has_changed || taken.is_none() {
                    has(id, Some(current), &value)?.then_some(current)
                } else {
                    taken
                };
                if let Some(version) = same {
                    sync.same.push(ValueKey { secret: id, version });
                    continue;
                }
                (id, next)
            }
        };
        let expires = warnings.check_expiry(id, &field.secret, &value, 0);
        expiring.extend(expires.map(|at| ExpiringVersion { id, version, at }));
        let value = key.seal(ValueKey { secret: id, version }, value)?;
        if known.is_some() {
            sync.changed.push(RotateItem { id, version, value });
        } else {
            sync.new.push(NewField { id, name: field.secret.parse().map_err(invalid)?, value });
        }
    }
    Ok(ComparedItem { sync, expiring })
}

/// The secret of each field. An item that may not write one of them is refused before any value is compared.
fn known_fields(
    state: &State,
    item: &StoreItem,
    request: &Write,
) -> Reply<Vec<Option<KnownField>>> {
    state.check_seen(item, request.seen).map_err(|why| rejected(&why))?;
    if !request.adopt {
        state.check_store(item).map_err(|why| rejected(&why))?;
    }
    let mut known = Vec::new();
    for field in &request.fields {
        let name: SecretName = field.secret.parse().map_err(invalid)?;
        if !field.secret.starts_with(item.section.prefix()) {
            return Err(invalid(format!(
                "secret {name} does not belong to section {}",
                item.section
            )));
        }
        let secret = state.secret_id(&name).and_then(|id| state.secrets().get(&id));
        if let Some(secret) = secret {
            state.check_field(secret, item, request.adopt).map_err(|why| rejected(&why))?;
        }
        known.push(secret.map(|secret| KnownField {
            id: secret.id,
            current: secret.current,
            next: secret.last.next(),
            taken: secret.origin.as_ref().and_then(|origin| origin.taken),
            is_adopted: secret.origin.is_none(),
        }));
    }
    Ok(known)
}

fn open_values(manager: &Manager, by: &By, request: &Write) -> Reply<Vec<SecretBytes>> {
    let info = seal_info(manager, by);
    let mut opener = InputOpener::new(&manager.input_key, &info);
    let mut values = Vec::new();
    for field in &request.fields {
        let sealed = field.value.as_ref();
        values.push(open_sent(
            &mut opener,
            InputFor::Apply,
            &field.secret,
            sealed,
            EmptyValue::Refused,
        )?);
    }
    Ok(values)
}
