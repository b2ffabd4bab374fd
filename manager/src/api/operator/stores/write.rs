//! Writes the changed items of a store in one command. A dry run does everything but propose that command.
//!
//! Invariant: the audit log lists the equal values of each item that is written, left out or checked in a dry
//! run, because they confirm a guess.

use std::collections::BTreeSet;

use keyhole_domain::{SecretId, ValueKey};
use keyhole_evidence::audit::SecretVersionRef;
use keyhole_proto::v1;
use keyhole_proto::v1::follow_store_reply::Refusal;
use keyhole_proto::v1::follow_store_request::Write;
use keyhole_state::plan::results::RenderBudget;
use keyhole_state::{Command, Mismatch, RenderedResult, RotateItem, State, SyncedSecrets};
use tonic::Code;

use super::compare::{ComparedItem, compare};
use super::{By, Reply};
use crate::api::operator::expiries::record_expiries;
use crate::api::operator::key_pairs::KeyPairs;
use crate::api::operator::replies::{ValueWarnings, secrets_changed};
use crate::api::operator::results::{self, RenderError, ResultReport};
use crate::api::operator::values::{EmptyValue, open_stored};
use crate::authz::{Action, Authorized, act};
use crate::manager::{CommandRefusal, MAX_PROPOSE_ATTEMPTS, Manager};
use crate::status::{internal, rejected};

pub(super) async fn write_items(
    manager: &Manager,
    by: &By,
    writes: &[Write],
) -> Reply<v1::FollowStoreReply> {
    let mut attempt = 1;
    loop {
        let _guard = results::retry_lock(manager, attempt).await;
        let mut plan = results::run_blocking(|| SyncPlan::new(manager, by, writes))?;
        if plan.items.is_empty() {
            return Ok(plan.reply(Vec::new()));
        }

        let dry_run = if plan.is_dry_run {
            Some((plan.planned_versions(), manager.view(by, |state| plan.lost_fields(state))))
        } else {
            None
        };
        let (items, expiring): (_, Vec<_>) =
            plan.items.drain(..).map(|item| (item.sync, item.expiring)).unzip();
        let command = Command::SyncItems {
            items,
            results: std::mem::take(&mut plan.results),
            mismatches: std::mem::take(&mut plan.mismatches),
        };
        if let Some((versions, known)) = dry_run {
            manager.check_batch(by, vec![command])?;
            return Ok(v1::FollowStoreReply { known, ..plan.reply(versions) });
        }

        match manager.propose(by, command).await {
            Ok(applied) => {
                // The role `rotator` may not change labels.
                let by_manager = Authorized::for_own_work(manager.own.member);
                record_expiries(manager, &by_manager, expiring.into_iter().flatten().collect())
                    .await;
                return Ok(plan.reply(secrets_changed(manager, by, &applied)?));
            }
            Err(CommandRefusal::Rejected(rejection))
                if results::lost_race(&rejection) && attempt < MAX_PROPOSE_ATTEMPTS =>
            {
                attempt += 1
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
}

/// The items that can be written, and why the others cannot.
#[derive(Default)]
struct SyncPlan {
    is_dry_run: bool,
    items: Vec<ComparedItem>,
    refused: Vec<Refusal>,
    results: Vec<RenderedResult>,
    mismatches: Vec<Mismatch>,
    warnings: ValueWarnings,
    report: ResultReport,
}

impl SyncPlan {
    fn new(manager: &Manager, by: &By, writes: &[Write]) -> Reply<Self> {
        let mut plan =
            Self { is_dry_run: writes.iter().any(|write| write.dry_run), ..Self::default() };
        let mut synced = SyncedSecrets::default();
        for write in writes {
            match plan.check_item(manager, by, write, &mut synced) {
                Ok(item) => plan.items.push(item),
                Err(status) if is_about_item(status.code()) => plan.refused.push(Refusal {
                    item: write.item.clone().unwrap_or_default().name,
                    why: status.message().to_owned(),
                    template: None,
                }),
                Err(status) => return Err(status),
            }
        }
        if plan.is_dry_run {
            audit_equal_values(manager, by, &plan.items);
        }
        plan.render(manager, by)?;
        plan.check_key_pairs(manager, by)?;
        Ok(plan)
    }

    fn check_item(
        &mut self,
        manager: &Manager,
        by: &By,
        write: &Write,
        synced: &mut SyncedSecrets,
    ) -> Reply<ComparedItem> {
        let item = compare(manager, by, write, &mut self.warnings)?;
        if let Err(rejection) = manager.view(by, |state| state.check_item(&item.sync, synced)) {
            audit_equal_values(manager, by, &[item]);
            return Err(rejected(&rejection));
        }
        Ok(item)
    }

    fn changed(&self) -> impl Iterator<Item = &RotateItem> {
        self.items.iter().flat_map(|item| &item.sync.changed)
    }

    /// Renders the results, and leaves out each item that a template does not accept.
    fn render(&mut self, manager: &Manager, by: &By) -> Reply<()> {
        let mut budget = RenderBudget::default();
        (self.results, self.report) = loop {
            match results::render_within_budget(
                manager,
                by,
                self.changed(),
                EmptyValue::Refused,
                &mut budget,
            ) {
                Err(RenderError::Blocked { template, input, reason }) => {
                    let blocked = self.remove_item_with(input)?;
                    let item = blocked.sync.item.name.clone();
                    if !self.is_dry_run {
                        audit_equal_values(manager, by, &[blocked]);
                    }
                    self.refused.push(Refusal {
                        item,
                        why: reason,
                        template: Some(template.to_string()),
                    });
                }
                rendered => break rendered?,
            }
        };
        Ok(())
    }

    fn remove_item_with(&mut self, secret: SecretId) -> Reply<ComparedItem> {
        let position = self
            .items
            .iter()
            .position(|item| item.sync.changed.iter().any(|next| next.id == secret))
            .ok_or_else(|| internal("no item changes the input", secret))?;
        Ok(self.items.remove(position))
    }

    fn check_key_pairs(&mut self, manager: &Manager, by: &By) -> Reply<()> {
        let mut pairs = KeyPairs::new(manager, by);
        for &RotateItem { id, version, ref value } in self.changed() {
            pairs.add_value(
                id,
                &open_stored(manager, by, ValueKey { secret: id, version }, value)?,
            )?;
        }
        // A mismatch is no refusal, because the other half may reach the store a moment later.
        let force = true;
        let broken = pairs.check(self.changed(), force)?;
        self.warnings.extend(broken.warnings);
        self.mismatches = broken
            .mismatches
            .into_iter()
            .map(|pair| Mismatch { is_forced: false, ..pair })
            .collect();
        Ok(())
    }

    fn planned_versions(&self) -> Vec<v1::SecretChanged> {
        let versions = self.items.iter().flat_map(|item| item.sync.new_versions());
        versions
            .map(|(id, version)| v1::SecretChanged {
                id: id.to_string(),
                version: version.get(),
                ..Default::default()
            })
            .collect()
    }

    /// For each item, the secrets that would have no field any more.
    fn lost_fields(&self, state: &State) -> Vec<v1::KnownItem> {
        let mut items = Vec::new();
        for ComparedItem { sync, .. } in &self.items {
            let kept: BTreeSet<_> = sync.existing().collect();
            let lost = state.fields_of(&sync.item).filter(|(secret, _)| !kept.contains(&secret.id));
            let gone = lost.map(|(secret, _)| secret.name.to_string()).collect();
            items.push(v1::KnownItem { name: sync.item.name.clone(), gone, ..Default::default() });
        }
        items
    }

    fn reply(mut self, changed: Vec<v1::SecretChanged>) -> v1::FollowStoreReply {
        let changed =
            changed.into_iter().map(|secret| self.warnings.add_to(self.report.add_to(secret)));
        v1::FollowStoreReply {
            changed: changed.collect(),
            refused: self.refused,
            known: Vec::new(),
        }
    }
}

/// Audits the equal values of items that reach no command. A command's audit event lists its own.
fn audit_equal_values(manager: &Manager, by: &By, items: &[ComparedItem]) {
    let equal: Vec<SecretVersionRef> = manager.view(by, |state| {
        let keys = items.iter().flat_map(|item| &item.sync.same);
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
        manager.audit.record_same_values(by.actor(), act::FollowStore::NAME, &equal);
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
