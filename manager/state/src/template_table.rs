//! The table of templates, with an index by input. Each rotation has to find the templates of its
//! secrets.
//!
//! Invariant: the index has exactly the secrets of `Template::all_inputs`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use keyhole_domain::SecretId;

use crate::Template;

/// The table of templates. It can be read like a map by the id of the result.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TemplateTable {
    by_result: BTreeMap<SecretId, Template>,
    /// Each input with each of its results.
    uses: BTreeSet<(SecretId, SecretId)>,
}

impl Deref for TemplateTable {
    type Target = BTreeMap<SecretId, Template>;

    fn deref(&self) -> &Self::Target {
        &self.by_result
    }
}

fn uses(template: &Template) -> impl Iterator<Item = (SecretId, SecretId)> {
    template.all_inputs().map(|input| (input, template.secret))
}

impl TemplateTable {
    /// Adds a template, replacing any with the same result.
    pub(crate) fn insert(&mut self, template: Template) {
        self.remove(template.secret);
        self.uses.extend(uses(&template));
        self.by_result.insert(template.secret, template);
    }

    pub(crate) fn remove(&mut self, result: SecretId) -> Option<Template> {
        let template = self.by_result.remove(&result)?;
        for entry in uses(&template) {
            self.uses.remove(&entry);
        }
        Some(template)
    }

    /// The templates that have or had this input, in the order of their results' ids.
    pub(crate) fn ever_using(&self, input: SecretId) -> impl Iterator<Item = &Template> {
        self.uses
            .range((input, SecretId::MIN)..)
            .take_while(move |(id, _)| *id == input)
            .filter_map(|(_, result)| self.by_result.get(result))
    }

    pub(crate) fn is_index_consistent(&self) -> bool {
        self.uses == self.by_result.values().flat_map(uses).collect()
    }
}
