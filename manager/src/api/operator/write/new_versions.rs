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
use crate::api::operator::replies::WriteReport;
use crate::api::operator::results::{RenderError, render_results};
use crate::api::operator::to_status;
use crate::authz::AuthorizedOperator;
use crate::clock;
use crate::manager::{Manager, entropy};
use crate::seal::{OpaqueValue, SealingKey};
use crate::values::{open_stored, seal_for_log, sealing_key, stored_value};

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
    finding: Option<ValueFinding>,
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
    /// Describes the values that have already expired.
    pub(super) expired: Option<String>,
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
        let value = seal_for_log(&self.key, key, value, expires_at)?;
        let item = RotateItem { id: key.secret, version: key.version, value };

        let mut checked = check(name, &facts, self.options.expires_at);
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
        let facts = open_stored(self.manager, self.by, key, &item.value)?.facts();
        let stored = self.manager.view(self.by, |state| {
            let secret = state.secrets().get(&item.id)?;
            Some((secret.name.to_string(), secret.expiry(item.version)))
        });
        let (name, expires_at) = stored.unwrap_or_default();
        let mut checked = check(&name, &facts, expires_at);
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

        let mut expired = Vec::new();
        for (id, value) in &self.values {
            if let Some(ValueFinding::Expired(text)) = &value.finding {
                expired.push(text);
            }
            if let Some(ValueFinding::Expired(text) | ValueFinding::Undecided(text)) =
                &value.finding
            {
                report.warn(*id, text.clone());
            }
            value.warnings.iter().for_each(|text| report.warn(*id, text.clone()));
            if value.replacement.is_some() {
                manager.read_scoped(by, |scoped| {
                    let mut warnings = database_admin_warnings(scoped, *id);
                    if options.writer != Writer::Project {
                        warnings.extend(idle_project_warnings(scoped, *id));
                    }
                    warnings.into_iter().for_each(|text| report.warn(*id, text));
                });
            }
        }
        let PairFindings { warnings, mismatches } = self.check_key_pairs()?;
        warnings.into_iter().for_each(|(id, text)| report.warn(id, text));
        report.warn_of_command(self.check_results()?);

        let expired = match expired[..] {
            [] => None,
            [only] => Some(only.clone()),
            [first, ..] => Some(format!("{first}; {} values have expired in all", expired.len())),
        };
        Ok(CheckedVersions { results, mismatches, findings: Findings { report, expired } })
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
        manager
            .read_scoped(by, |scoped| pairs.check(scoped, self.options.mismatch))
            .map_err(to_status)
    }

    /// Checks the results of new texts like other values, but only for warnings. A rotation checks the inputs instead.
    fn check_results(&self) -> Reply<Vec<String>> {
        let Self { manager, by, .. } = *self;
        let results = &self.new_results;
        let mut warnings = Vec::new();
        let versions = results.iter().map(|(_, item)| (item.id, item.version)).collect();
        let mut pairs = manager.view(by, |state| KeyPairs::new(state, versions));
        for (name, item) in results {
            let key = ValueKey { secret: item.id, version: item.version };
            let facts = open_stored(manager, by, key, &item.value)?.facts();
            if let Some(ValueFinding::Expired(text)) = facts.check(name, None, clock::now()) {
                warnings.push(text);
            }
            pairs.add_value(item.id, self.current_keys(item.id)?, &facts.keys);
        }
        for id in manager.view(by, |state| pairs.partners_of_results(state)) {
            pairs.add_partner(id, self.current_keys(id)?);
        }
        let found = manager.read_scoped(by, |scoped| pairs.check(scoped, MismatchPolicy::Force));
        warnings.extend(found.map_err(to_status)?.warnings.into_iter().map(|(_, text)| text));
        Ok(warnings)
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

fn check(name: &str, facts: &ValueFacts, given: Option<Timestamp>) -> CheckedValue {
    CheckedValue { finding: facts.check(name, given, clock::now()), ..CheckedValue::default() }
}
