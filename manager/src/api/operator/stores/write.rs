//! Writes the changed items of a store in one command. A dry run does everything but propose that command.
//!
//! Invariant: the audit log lists the equal values of each item that is written, left out or checked in a dry
//! run, because they confirm a guess.

use std::collections::BTreeSet;

use keyhole_audit::SecretVersionRef;
use keyhole_domain::SecretId;
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_reply::Refusal;
use keyhole_proto::v1::follow_store_request::Write;
use keyhole_state::plan::doubts::Consent;
use keyhole_state::{Command, ItemSync, State, SyncedSecrets};
use tonic::Code;

use super::compare::compare;
use super::{By, Reply};
use crate::api::operator::results::RenderError;
use crate::api::operator::write::{
    CheckedVersions, NewVersions, WriteOptions, WritePlan, Writer, Written, write,
};
use crate::manager::Manager;
use crate::status::{internal, rejected};
use crate::values::run_blocking;

pub(super) async fn write_items(
    manager: &Manager,
    by: &By,
    writes: &[Write],
) -> Reply<v1::FollowStoreReply> {
    let dry_run = writes.iter().any(|write| write.dry_run);
    let options = WriteOptions {
        // The other half may reach the store a moment later.
        consent: Consent { is_piecewise: true, ..Consent::default() },
        writer: Writer::Rotator,
        dry_run,
        ..WriteOptions::default()
    };
    let mut reply = v1::FollowStoreReply::default();
    let mut plan = |versions: &mut NewVersions<'_>, _: &Written| {
        let mut sync = SyncPlan { manager, by, dry_run, items: Vec::new(), refused: Vec::new() };
        let CheckedVersions { results, mismatches, findings } = run_blocking(|| {
            sync.compare_all(writes, versions)?;
            sync.finish(versions)
        })?;
        let SyncPlan { items, refused, .. } = sync;
        reply.refused = refused;
        if dry_run {
            reply.known = manager.view(by, |state| lost_fields(state, &items));
        }
        let command =
            (!items.is_empty()).then_some(Command::SyncItems { items, results, mismatches });
        Ok(WritePlan::single(command, findings))
    };
    let changed = write(manager, by, options, &mut plan).await?.secrets;
    Ok(v1::FollowStoreReply { changed, ..reply })
}

/// The items that can be written, and why the others cannot.
struct SyncPlan<'a> {
    manager: &'a Manager,
    by: &'a By,
    dry_run: bool,
    items: Vec<ItemSync>,
    refused: Vec<Refusal>,
}

impl SyncPlan<'_> {
    fn compare_all(&mut self, writes: &[Write], versions: &mut NewVersions<'_>) -> Reply<()> {
        let mut synced = SyncedSecrets::default();
        for write in writes {
            match self.check_item(write, versions, &mut synced) {
                Ok(item) => self.items.push(item),
                Err(status) if is_about_item(status.code()) => self.refused.push(Refusal {
                    item: write.item.clone().unwrap_or_default().name,
                    why: status.message().to_owned(),
                    template: None,
                }),
                Err(status) => return Err(status),
            }
        }
        if self.dry_run {
            audit_equal_values(self.manager, self.by, &self.items);
        }
        Ok(())
    }

    fn check_item(
        &self,
        write: &Write,
        versions: &mut NewVersions<'_>,
        synced: &mut SyncedSecrets,
    ) -> Reply<ItemSync> {
        let Self { manager, by, .. } = *self;
        // Kept apart until the item is accepted, because a refused one may name another item's secret.
        let mut own = versions.branch()?;
        let item = compare(manager, by, write, &mut own)?;
        let checked = own.judge_item().and_then(|()| {
            manager
                .view(by, |state| state.check_item(&item, synced))
                .map_err(|rejection| rejected(&rejection))
        });
        if let Err(status) = checked {
            audit_equal_values(manager, by, &[item]);
            return Err(status);
        }
        versions.merge(own);
        Ok(item)
    }

    /// Leaves out each item that a template does not accept.
    fn finish(&mut self, versions: &mut NewVersions<'_>) -> Reply<CheckedVersions> {
        loop {
            let (template, input, why) = match versions.finish() {
                Err(RenderError::Blocked { template, input, reason }) => (template, input, reason),
                checked => return Ok(checked?),
            };
            let blocked = self.remove_item_with(input)?;
            blocked.new_versions().for_each(|(id, _)| versions.remove(id));
            let item = blocked.item.name.clone();
            if !self.dry_run {
                audit_equal_values(self.manager, self.by, &[blocked]);
            }
            self.refused.push(Refusal { item, why, template: Some(template.to_string()) });
        }
    }

    fn remove_item_with(&mut self, secret: SecretId) -> Reply<ItemSync> {
        let position = self
            .items
            .iter()
            .position(|item| item.changed.iter().any(|next| next.id == secret))
            .ok_or_else(|| internal("no item changes the input", secret))?;
        Ok(self.items.remove(position))
    }
}

/// For each item, the secrets that would have no field any more.
fn lost_fields(state: &State, items: &[ItemSync]) -> Vec<v1::KnownItem> {
    let mut known = Vec::new();
    for sync in items {
        let kept: BTreeSet<_> = sync.existing().collect();
        let lost = state.fields_of(&sync.item).filter(|(secret, _)| !kept.contains(&secret.id));
        let gone = lost.map(|(secret, _)| secret.name.to_string()).collect();
        known.push(v1::KnownItem { name: sync.item.name.clone(), gone, ..Default::default() });
    }
    known
}

/// Audits the equal values of items that reach no command. A command's audit event lists its own.
fn audit_equal_values(manager: &Manager, by: &By, items: &[ItemSync]) {
    let equal: Vec<SecretVersionRef> = manager.view(by, |state| {
        let keys = items.iter().flat_map(|item| &item.same);
        keys.filter_map(|key| {
            Some(SecretVersionRef::plain(
                key.secret,
                &state.secrets().get(&key.secret)?.name,
                key.version,
            ))
        })
        .collect()
    });
    if !equal.is_empty() {
        manager.audit.record_same_values(by.actor(), by.action(), &equal);
    }
}

/// Whether the other items may succeed. If another run was faster, the whole request is outdated.
fn is_about_item(code: Code) -> bool {
    matches!(
        code,
        Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::AlreadyExists
            | Code::ResourceExhausted
    )
}
