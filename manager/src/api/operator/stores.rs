//! What a rotator needs to follow an external store. The rules are in `keyhole_state`, and no manager calls a store.
//!
//! Invariant: a write that has compared values is in the audit, which names the equal ones.

use std::collections::BTreeMap;

use keyhole_domain::{SecretId, SecretName, SectionName, ValueKey, Version};
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_request::{Step, Write};
use keyhole_secmem::SecretBytes;
use keyhole_state::{
    Command, ItemSync, Mismatch, NewField, Rejection, RotateItem, State, StoreItem,
};
use tonic::Status;

use super::key_pairs::KeyPairs;
use super::results;
use super::secrets::{self, EmptyValue, ExpiringVersion, SealingKey, ValueWarnings, stored_value};
use crate::authz::{Authorized, act};
use crate::manager::{ATTEMPTS, CommandRefusal, Manager, entropy};
use crate::seal::{InputFor, InputOpener};
use crate::status::{invalid, rejected};

type By = Authorized<act::FollowStore>;
type Reply<T> = Result<T, Status>;

/// Of a rotator's report, only so many characters are kept.
const MAX_PROBLEM_CHARS: usize = 1000;

pub(super) async fn follow(
    manager: &Manager,
    by: &By,
    request: v1::FollowStoreRequest,
) -> Reply<v1::FollowStoreReply> {
    if manager.view(by, State::level) < 2 {
        return Err(rejected(&Rejection::NeedsLevel {
            what: "an external store".to_owned(),
            level: 2,
        }));
    }
    let mut reply = v1::FollowStoreReply::default();
    match request.step.ok_or_else(|| invalid("the step is missing"))? {
        Step::Known(section) => {
            let section = section_in(by, &section)?;
            reply.known = manager.view(by, |state| known(state, &section));
        }
        Step::Write(request) => reply.changed = write(manager, by, request).await?,
        Step::Report(mut report) => {
            let visible = |letter: char| if letter.is_control() { ' ' } else { letter };
            report.problem = report.problem.chars().take(MAX_PROBLEM_CHARS).map(visible).collect();
            report.last_success = report.last_success.min(crate::clock::now().0);
            manager.rotators.note_section(section_in(by, &report.section)?, report);
        }
    }
    Ok(reply)
}

fn section_in(by: &By, text: &str) -> Reply<SectionName> {
    let section: SectionName = text.parse().map_err(invalid)?;
    if by.scope().has_section(&section) {
        Ok(section)
    } else {
        Err(Status::permission_denied(format!(
            "the secrets {section} are not all in your scope: create the rotator's operator with --secrets '{section}'"
        )))
    }
}

fn known(state: &State, section: &SectionName) -> Vec<v1::KnownItem> {
    let mut items = BTreeMap::new();
    let all = state.origins_from(section.prefix());
    for (secret, origin) in all.filter(|(_, origin)| origin.item.section == *section) {
        let item = items.entry(&origin.item.name).or_insert_with(|| v1::KnownItem {
            name: origin.item.name.clone(),
            stamp: origin.item.stamp.clone(),
            seen: origin.index,
            ..Default::default()
        });
        item.secrets += 1;
        item.gone.extend(origin.taken.is_none().then(|| secret.name.to_string()));
    }
    items.into_values().collect()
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

async fn write(manager: &Manager, by: &By, request: Write) -> Reply<Vec<v1::SecretChanged>> {
    let v1::StoreItem { section, store, name, stamp } = request.item.clone().unwrap_or_default();
    let item = StoreItem { section: section_in(by, &section)?, store, name, stamp };
    let mut attempt = 1;
    loop {
        let _turn = results::turn(manager, attempt).await;
        let known = manager.view(by, |state| look(state, &item, &request))?;
        if request.dry_run {
            return Ok(Vec::new());
        }
        let (sync, mismatches, expiring, mut warnings) =
            plan(manager, by, &item, &request, &known)?;
        let (results, mut report) = results::of(manager, by, &sync.changed)?;
        match manager
            .propose(by, Command::SyncItems { items: vec![sync], results, mismatches })
            .await
        {
            Ok(done) => {
                // The role `rotator` may not change labels.
                secrets::note_expiries(
                    manager,
                    &Authorized::of_member(manager.own.member),
                    expiring,
                )
                .await;
                let changed = secrets::all_changed(manager, by, &done)?.into_iter();
                return Ok(changed.map(|it| warnings.add_to(report.add_to(it))).collect());
            }
            Err(CommandRefusal::Rejected(why))
                if results::was_overtaken(&why) && attempt < ATTEMPTS =>
            {
                attempt += 1
            }
            Err(refused) => return Err(refused.into()),
        }
    }
}

/// The secrets of the fields. What the state would refuse is refused here, so that it costs no entry of the log.
fn look(state: &State, item: &StoreItem, request: &Write) -> Reply<Vec<Option<KnownField>>> {
    state.check_seen(item, request.seen).map_err(|why| rejected(&why))?;
    let look = |field: &v1::rotate_secrets_request::Item| {
        let name: SecretName = field.secret.parse().map_err(invalid)?;
        if !field.secret.starts_with(item.section.prefix()) {
            return Err(invalid(format!(
                "secret {name} does not belong to section {}",
                item.section
            )));
        }
        let Some(secret) = state.secret_id(&name).and_then(|id| state.secrets().get(&id)) else {
            return Ok(None);
        };
        state.check_field(secret, item, request.adopt).map_err(|why| rejected(&why))?;
        Ok(Some(KnownField {
            id: secret.id,
            current: secret.current,
            next: secret.last.next(),
            taken: secret.origin.as_ref().and_then(|origin| origin.taken),
            is_adopted: secret.origin.is_none(),
        }))
    };
    request.fields.iter().map(look).collect()
}

fn plan(
    manager: &Manager,
    by: &By,
    item: &StoreItem,
    request: &Write,
    known: &[Option<KnownField>],
) -> Reply<(ItemSync, Vec<Mismatch>, Vec<ExpiringVersion>, ValueWarnings)> {
    let info = secrets::info_of(manager, by);
    let mut opener = InputOpener::new(&manager.input_key, &info);
    let open = |field: &v1::rotate_secrets_request::Item| {
        secrets::open(
            &mut opener,
            InputFor::Apply,
            &field.secret,
            field.value.as_ref(),
            EmptyValue::Refused,
        )
    };
    let values = request.fields.iter().map(open).collect::<Reply<Vec<_>>>()?;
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
        item: item.clone(),
        seen: request.seen,
        adopt: request.adopt,
        new: Vec::new(),
        changed: Vec::new(),
        same: Vec::new(),
    };
    let key = SealingKey::of(manager, by)?;
    let mut expiring = Vec::new();
    let mut warnings = ValueWarnings::default();
    let mut pairs = KeyPairs::new(manager, by);
    for ((field, known), value) in request.fields.iter().zip(known).zip(values) {
        let (id, version) = match *known {
            None => (SecretId::from_entropy(entropy()?), Version::FIRST),
            Some(KnownField { id, current, next, taken, .. }) => {
                let same = match taken.filter(|_| !has_changed) {
                    None => has(id, Some(current), &value)?.then_some(current),
                    taken => taken,
                };
                if let Some(version) = same {
                    sync.same.push(ValueKey { secret: id, version });
                    continue;
                }
                (id, next)
            }
        };
        let expires = warnings.expiry(id, &field.secret, &value, 0);
        expiring.extend(expires.map(|at| ExpiringVersion { id, version, at }));
        pairs.bring(id, &value)?;
        let value = key.seal(ValueKey { secret: id, version }, value)?;
        if known.is_some() {
            sync.changed.push(RotateItem { id, version, value });
        } else {
            sync.new.push(NewField { id, name: field.secret.parse().map_err(invalid)?, value });
        }
    }
    // The store is the truth, and a certificate and its key may be in two items.
    let broken = pairs.check(&sync.changed, true)?;
    warnings.extend(broken.warnings);
    let mismatches =
        broken.mismatches.into_iter().map(|pair| Mismatch { is_forced: false, ..pair });
    Ok((sync, mismatches.collect(), expiring, warnings))
}
