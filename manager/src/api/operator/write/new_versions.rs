//! Checks, seals and renders the values of one attempt to write.
//!
//! Invariant: each value is sealed before the next one is opened, because locked memory is scarce.
//! Only its public facts are kept.

use std::collections::BTreeMap;

use keyhole_domain::{Labels, SecretId, SecretName, Timestamp, ValueKey, Version};
use keyhole_evidence::{database_admin_warnings, idle_project_warnings};
use keyhole_state::plan::key_pairs::{KeyPairs, MismatchPolicy, PairFindings, PublicKeys};
use keyhole_state::plan::results::RenderBudget;
use keyhole_state::plan::values::{ValueFacts, ValueFinding};
use keyhole_state::{Command, Mismatch, NewTemplate, RenderedResult, RotateItem};

use super::{Reply, WriteOptions, Writer};
use crate::api::operator::leaks::find_mark;
use crate::api::operator::replies::WriteReport;
use crate::api::operator::results::{RenderError, render_results};
use crate::authz::AuthorizedOperator;
use crate::clock;
use crate::manager::{Manager, entropy};
use crate::seal::{OpaqueValue, SealingKey};
use crate::values::{EmptyValue, open_stored, seal_for_log, sealing_key, stored_value};
use keyhole_state::plan::doubts::Doubt;
use tonic::Status;

/// The size of the smallest private key, which is one for Ed25519 in DER.
const MIN_KEY_BYTES: u64 = 48;

pub(crate) struct NewVersions<'a> {
    manager: &'a Manager,
    by: &'a AuthorizedOperator,
    options: WriteOptions<'a>,
    key: SealingKey,
    values: BTreeMap<SecretId, CheckedValue>,
    /// The results of new template texts, each with its name.
    new_results: Vec<(String, RotateItem)>,
    budget: RenderBudget,
}

#[derive(Default)]
struct CheckedValue {
    /// `None` if the secret is new, or keeps its value.
    replacement: Option<RotateItem>,
    /// `None` if the secret is new, or its value is not part of the write.
    keys: Option<PublicKeys>,
    doubts: Vec<Doubt>,
    warnings: Vec<String>,
}

/// What the command that replaces values must carry, and what the caller has to learn.
pub(crate) struct CheckedVersions {
    pub(crate) results: Vec<RenderedResult>,
    pub(crate) mismatches: Vec<Mismatch>,
    pub(crate) findings: Findings,
}

/// Only [`NewVersions::finish`] returns this, so no plan can skip the checks.
pub(crate) struct Findings {
    pub(super) report: WriteReport,
    /// The report has them as warnings, too.
    pub(super) doubts: Vec<Doubt>,
}

impl<'a> NewVersions<'a> {
    pub(super) fn new(
        manager: &'a Manager,
        by: &'a AuthorizedOperator,
        options: WriteOptions<'a>,
    ) -> Reply<Self> {
        Ok(Self {
            manager,
            by,
            options,
            key: sealing_key(manager, by)?,
            values: BTreeMap::new(),
            new_results: Vec::new(),
            budget: RenderBudget::default(),
        })
    }

    /// Adds a new version. `name` is how messages refer to its secret.
    pub(crate) fn add(
        &mut self,
        name: &str,
        key: ValueKey,
        value: OpaqueValue,
    ) -> Reply<RotateItem> {
        let facts = value.facts();
        let expires_at = facts.expiry(self.options.expires_at);
        let mut checked = self.check(name, key.secret, &value, &facts, self.options.expires_at)?;
        if key.version != Version::FIRST {
            checked.doubts.extend(
                self.replacement_mistakes(key.secret, &value)?.into_iter().map(Doubt::Mistake),
            );
        }
        let value = seal_for_log(&self.key, key, value, expires_at)?;
        let item = RotateItem { id: key.secret, version: key.version, value };

        if key.version != Version::FIRST {
            checked.replacement = Some(item.clone());
            checked.keys = Some(facts.keys);
        }
        self.values.insert(key.secret, checked);
        Ok(item)
    }

    /// Adds a new secret, and returns the command that creates it.
    pub(crate) fn create(
        &mut self,
        name: SecretName,
        labels: Labels,
        value: OpaqueValue,
    ) -> Reply<(SecretId, Command)> {
        let id = SecretId::from_entropy(entropy()?);
        let key = ValueKey { secret: id, version: Version::FIRST };
        let value = self.add(name.as_str(), key, value)?.value;
        Ok((id, Command::CreateSecret { id, name, labels, value }))
    }

    /// Adds a stored version that becomes current again.
    pub(crate) fn restore(&mut self, item: &RotateItem) -> Reply<()> {
        let key = ValueKey { secret: item.id, version: item.version };
        let value = open_stored(self.manager, self.by, key, &item.value)?;
        let facts = value.facts();
        let stored = self.manager.view(self.by, |state| {
            let secret = state.secrets().get(&item.id)?;
            Some((secret.name.to_string(), secret.expiry(item.version)))
        });
        let (name, expires_at) = stored.unwrap_or_default();
        let mut checked = self.check(&name, item.id, &value, &facts, expires_at)?;
        checked.warnings.extend(
            self.manager.read_scoped(self.by, |scoped| database_admin_warnings(scoped, item.id)),
        );
        checked.replacement = Some(item.clone());
        checked.keys = Some(facts.keys);
        self.values.insert(item.id, checked);
        Ok(())
    }

    /// Adds a secret that already has its value, which may be one half of a pair.
    pub(crate) fn keep(&mut self, id: SecretId, value: &OpaqueValue) -> ValueFacts {
        let facts = value.facts();
        self.values.entry(id).or_default().keys = Some(facts.keys.clone());
        facts
    }

    /// Adds the result of a template whose text is new.
    pub(crate) fn add_result(&mut self, template: &NewTemplate) {
        self.new_results.push((template.name.to_string(), template.result.clone()));
    }

    pub(crate) fn warn(&mut self, id: SecretId, warnings: impl IntoIterator<Item = String>) {
        self.values.entry(id).or_default().warnings.extend(warnings);
    }

    pub(crate) fn doubt(&mut self, id: SecretId, doubts: impl IntoIterator<Item = Doubt>) {
        self.values.entry(id).or_default().doubts.extend(doubts);
    }

    /// Fails if a sync has to skip the item that consists of these values. A user name may rightly return
    /// with a new password, so a marked value counts only if all others are marked too.
    pub(crate) fn judge_item(&mut self) -> Reply<()> {
        let is_leak = |doubt: &Doubt| matches!(doubt, Doubt::Leak(_));
        if !self.values.values().all(|value| value.doubts.iter().any(is_leak)) {
            self.values.values_mut().for_each(|value| value.doubts.retain(|doubt| !is_leak(doubt)));
        }
        match self.values.values().flat_map(|value| &value.doubts).next() {
            Some(doubt) => Err(Status::failed_precondition(format!(
                "{}; replace it in the external store",
                doubt.text()
            ))),
            None => Ok(()),
        }
    }

    /// An empty set, for values that the caller may yet reject together.
    pub(crate) fn branch(&self) -> Reply<Self> {
        Self::new(self.manager, self.by, self.options)
    }

    pub(crate) fn merge(&mut self, branch: Self) {
        self.values.extend(branch.values);
    }

    /// Leaves a secret out after all.
    pub(crate) fn remove(&mut self, id: SecretId) {
        self.values.remove(&id);
    }

    /// Renders the results, and checks the values together. After [`RenderError::Blocked`], the caller
    /// may remove the input and call this again.
    pub(in crate::api::operator) fn finish(&mut self) -> Result<CheckedVersions, RenderError> {
        let Self { manager, by, options, .. } = *self;
        let changed = self.values.values().filter_map(|value| value.replacement.as_ref());
        let (results, mut report) =
            render_results(manager, by, changed, options.empty, &mut self.budget)?;

        let mut doubts = Vec::new();
        for (id, value) in &self.values {
            doubts.extend(value.doubts.iter().map(|doubt| (*id, doubt.clone())));
            value.warnings.iter().for_each(|text| report.warn(*id, text.clone()));
            if value.replacement.is_some() && options.writer != Writer::Project {
                let warnings = manager.read_scoped(by, |scoped| idle_project_warnings(scoped, *id));
                warnings.into_iter().for_each(|text| report.warn(*id, text));
            }
        }
        let PairFindings { broken, warnings, mismatches } = self.check_key_pairs()?;
        let of_results = self.check_results(&mut doubts)?;
        for (id, text) in warnings.into_iter().chain(of_results.warnings) {
            report.warn(id, text);
        }
        for (id, text) in broken.into_iter().chain(of_results.broken) {
            if options.consent.is_piecewise {
                report.warn(id, text);
            } else {
                doubts.push((id, Doubt::Mistake(text)));
            }
        }

        doubts.iter().for_each(|(id, doubt)| report.warn(*id, doubt.text().to_owned()));
        let doubts = doubts.into_iter().map(|(_, doubt)| doubt).collect();
        Ok(CheckedVersions { results, mismatches, findings: Findings { report, doubts } })
    }

    /// The checks of each value that becomes current. `name` may be an id.
    fn check(
        &self,
        name: &str,
        id: SecretId,
        value: &OpaqueValue,
        facts: &ValueFacts,
        given: Option<Timestamp>,
    ) -> Reply<CheckedValue> {
        let mut checked = self.check_expiry(name, id, facts, given);
        checked.doubts.extend(self.leak(name, id, value)?);
        Ok(checked)
    }

    fn leak(&self, name: &str, id: SecretId, value: &OpaqueValue) -> Reply<Option<Doubt>> {
        let Self { manager, by, .. } = *self;
        let stored_name = manager.view(by, |state| Some(state.secrets().get(&id)?.name.clone()));
        let Some(name) = stored_name.or_else(|| name.parse().ok()) else { return Ok(None) };
        Ok(find_mark(manager, by, &name, value)?.map(|mark| {
            let owner = if mark.secret == id { "" } else { "an earlier secret " };
            Doubt::Leak(format!(
                "this is the value of version {} of {owner}{name}, which is marked as leaked",
                mark.version
            ))
        }))
    }

    fn check_expiry(
        &self,
        name: &str,
        id: SecretId,
        facts: &ValueFacts,
        given: Option<Timestamp>,
    ) -> CheckedValue {
        let now = clock::now();
        let replaces_valid = self.manager.view(self.by, |state| {
            let secret = state.secrets().get(&id);
            secret.is_some_and(|secret| secret.expiry(secret.current).is_none_or(|at| at > now))
        });
        let mut checked = CheckedValue::default();
        match facts.check(name, given, now) {
            Some(ValueFinding::Expired(text)) if replaces_valid => {
                checked.doubts.push(Doubt::Mistake(text))
            }
            Some(ValueFinding::Expired(text) | ValueFinding::Undecided(text)) => {
                checked.warnings.push(text)
            }
            None => {}
        }
        checked
    }

    /// What suggests that `value` should not replace the current one.
    fn replacement_mistakes(&self, id: SecretId, value: &OpaqueValue) -> Reply<Vec<String>> {
        let Self { manager, by, options, .. } = *self;
        let found = manager.view(by, |state| {
            let secret = state.secrets().get(&id)?;
            Some((secret.name.clone(), secret.current, state.is_rotated(id)))
        });
        let Some((name, current, is_rotated)) = found else { return Ok(Vec::new()) };
        let Some(before) = stored_value(manager, by, id, current)? else { return Ok(Vec::new()) };

        let mut mistakes = Vec::new();
        // Docker passes on any file, so only an operator has asked for an empty value.
        let may_empty = match options.writer {
            Writer::Operator => options.empty == EmptyValue::Allowed,
            Writer::Project => false,
            Writer::Rotator => is_rotated,
        };
        let is_blank = value.blanks(&before);
        if !may_empty && (is_blank || value.empties_field_of(&before)) {
            let what = if is_blank { "is empty" } else { "empties one of its fields" };
            let option =
                if options.writer == Writer::Operator { ", which needs --allow-empty" } else { "" };
            mistakes.push(format!("the new value of {name} {what}{option}"));
        }
        if let Some(tool) = value.encrypts(&before) {
            mistakes.push(format!("the new value of {name} is still encrypted with {tool}"));
        }
        if options.writer == Writer::Rotator {
            return Ok(mistakes);
        }

        mistakes.extend(manager.read_scoped(by, |scoped| database_admin_warnings(scoped, id)));
        if is_rotated {
            mistakes.push(format!(
                "a rotator creates the values of {name}, and its source would never learn this one; \
                 for a new credential, run 'keyhole secret rotate {name}'"
            ));
        }
        if options.is_generated && !is_rotated && before.has_structure() {
            mistakes.push(format!(
                "{name} is no password, but has a format such as that of a key file, a URL or JSON, \
                 which a random value does not have; leave it out, and rotate it with a file"
            ));
        }
        if !is_blank && value.adds_newline_to(&before) {
            let how = if options.writer == Writer::Project {
                " from its file"
            } else {
                ", for example with --trim-newline"
            };
            mistakes.push(format!("the new value of {name} ends with a newline, unlike the present one; remove that{how}"));
        }
        Ok(mistakes)
    }

    fn check_key_pairs(&self) -> Reply<PairFindings> {
        let Self { manager, by, .. } = *self;
        let changed = self.values.values().filter_map(|value| value.replacement.as_ref());
        let versions = changed.map(|item| (item.id, item.version)).collect();
        let mut pairs = manager.view(by, |state| KeyPairs::new(state, versions));
        for (id, value) in &self.values {
            if let Some(after) = &value.keys {
                pairs.add_value(*id, self.current_keys(*id)?, after);
            }
        }
        for id in manager.view(by, |state| pairs.partners(state)) {
            pairs.add_partner(id, self.current_keys(id)?);
        }
        let policy =
            if self.options.consent.force { MismatchPolicy::Force } else { MismatchPolicy::Hold };
        Ok(manager.read_scoped(by, |scoped| pairs.check(scoped, policy)))
    }

    /// Checks the results of new texts like other values. A rotation checks the inputs instead.
    fn check_results(&self, doubts: &mut Vec<(SecretId, Doubt)>) -> Reply<PairFindings> {
        let Self { manager, by, .. } = *self;
        let results = &self.new_results;
        let mut warnings = Vec::new();
        let versions = results.iter().map(|(_, item)| (item.id, item.version)).collect();
        let mut pairs = manager.view(by, |state| KeyPairs::new(state, versions));
        for (name, item) in results {
            let key = ValueKey { secret: item.id, version: item.version };
            let value = open_stored(manager, by, key, &item.value)?;
            let facts = value.facts();
            doubts.extend(self.leak(name, item.id, &value)?.map(|leak| (item.id, leak)));
            let current = manager.view(by, |state| Some(state.secrets().get(&item.id)?.current));
            let before = current
                .map(|version| stored_value(manager, by, item.id, version))
                .transpose()?
                .flatten();
            // A result has no stored expiry date.
            let was_valid = before.as_ref().is_some_and(|before| {
                before.facts().certificate_expiry.is_none_or(|at| at > clock::now())
            });
            match facts.check(name, None, clock::now()) {
                Some(ValueFinding::Expired(text)) if was_valid => {
                    doubts.push((item.id, Doubt::Mistake(text)))
                }
                Some(ValueFinding::Expired(text)) => warnings.push((item.id, text)),
                _ => {}
            }
            if before.is_some_and(|before| value.blanks(&before)) {
                doubts
                    .push((item.id, Doubt::Mistake(format!("the new result of {name} is empty"))));
            }
            pairs.add_value(item.id, self.current_keys(item.id)?, &facts.keys);
        }
        for id in manager.view(by, |state| pairs.partners_of_results(state)) {
            pairs.add_partner(id, self.current_keys(id)?);
        }
        let mut found =
            manager.read_scoped(by, |scoped| pairs.check(scoped, MismatchPolicy::Force));
        found.warnings.extend(warnings);
        Ok(found)
    }

    fn current_keys(&self, id: SecretId) -> Reply<PublicKeys> {
        let version = self.manager.view(self.by, |state| {
            let secret = state.secrets().get(&id)?;
            let size = secret.versions.get(secret.current)?.value.size();
            (size >= MIN_KEY_BYTES).then_some(secret.current)
        });
        let Some(version) = version else { return Ok(PublicKeys::default()) };
        let value = stored_value(self.manager, self.by, id, version)?;
        Ok(value.map(|value| value.facts().keys).unwrap_or_default())
    }
}
