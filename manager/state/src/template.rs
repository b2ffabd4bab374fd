//! A template makes a secret, its *result*, from other secrets, its *inputs*.
//!
//! Invariant: the current version of a result is made from the current versions of its inputs. The state cannot
//! read values. But each change of a template or of one of its inputs uses up a version number, so a result
//! that was filled before such a change has the wrong number, and is refused.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyhole_domain::{
    Labels, MAX_RESULTS_BYTES, MAX_TEMPLATE_INPUTS, MAX_TEMPLATES_OF_INPUT, SecretId, SecretName,
    ValueKey, Version,
};

use crate::apply::{ApplyContext, CommandEffects};
use crate::{
    Outcome, Rejection, RenderedResult, RotateItem, RowKey, SealedValue, Secret, SecretVersion,
    State, changed_results,
};

/// How a secret is made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    /// The result.
    pub secret: SecretId,
    /// The text, encrypted as the version [`Version::TEMPLATE`] of the result.
    pub text: Arc<SealedValue>,
    /// A secret for each name in the text, in the order in which the names first appear.
    pub inputs: Vec<SecretId>,
    /// Further secrets that earlier texts had. Programs may still have them from old results.
    pub former_inputs: BTreeSet<SecretId>,
    /// The key, if a grant with `field=` has made this template. Then the result belongs to its only input.
    pub field: Option<String>,
}

/// A template that an operator writes, with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewTemplate {
    /// The name of the result, which is created if there is no secret with its id.
    pub name: SecretName,
    /// All labels of the result.
    pub labels: Labels,
    /// The `index` of the result when the caller read it. 0 for a new one.
    pub expected: u64,
    /// As in [`Template`].
    pub text: SealedValue,
    /// As in [`Template`], each with the version that the result is made from.
    pub inputs: Vec<ValueKey>,
    /// As in [`Template`].
    pub field: Option<String>,
    /// The result's next version.
    pub result: RotateItem,
}

/// What a version of one secret has of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ingredient {
    /// This version.
    Version(Version),
    /// Nothing.
    Absent,
    /// It is no longer stored, or is older than the template, so it may have any version.
    Unknown,
}

impl Secret {
    /// What a version of this secret has of `input`, which may be this secret itself.
    pub fn ingredient(&self, version: Version, input: SecretId) -> Ingredient {
        if input == self.id {
            return Ingredient::Version(version);
        }
        let Some(stored) = self.versions.get(version) else { return Ingredient::Unknown };
        // Before a secret got its template, somebody has probably pasted the input into it.
        if stored.inputs.is_empty() && version != self.current {
            return Ingredient::Unknown;
        }
        let found = stored.inputs.iter().find(|key| key.secret == input);
        found.map_or(Ingredient::Absent, |key| Ingredient::Version(key.version))
    }

    fn current_size(&self) -> u64 {
        self.versions.get(self.current).map_or(0, |current| current.value.size())
    }
}

impl State {
    /// The template of a secret, if it is a result.
    pub fn template(&self, secret: SecretId) -> Option<&Template> {
        self.templates.get(&secret)
    }

    /// The templates that have this input now.
    pub fn templates_of(&self, input: SecretId) -> impl Iterator<Item = &Template> {
        self.templates
            .ever_using(input)
            .filter(move |template| !template.former_inputs.contains(&input))
    }

    /// The secrets through which a program may have a value of this one: itself, and all that were ever made from it.
    pub fn carriers_of(&self, secret: SecretId) -> impl Iterator<Item = &Secret> {
        let results = self.templates.ever_using(secret).map(|template| template.secret);
        [secret].into_iter().chain(results).filter_map(|id| self.secrets.get(&id))
    }

    /// The secrets of which a program that has this one may have a value: itself, and all that it was ever made from.
    pub fn ingredients_of(&self, secret: SecretId) -> impl Iterator<Item = &Secret> {
        let inputs = self.template(secret).into_iter().flat_map(Template::all_inputs);
        [secret].into_iter().chain(inputs).filter_map(|id| self.secrets.get(&id))
    }

    /// The secret whose change has brought the current version of this one. For a result, that is usually an input.
    pub fn cause_of(&self, id: SecretId) -> SecretId {
        let input = || {
            let result = self.secrets.get(&id)?;
            let current = result.versions.get(result.current)?;
            let before = result.versions.get(current.after?)?;
            // An input that has changed since then has left the bytes as they were.
            let is_newer = |input: &ValueKey| {
                let stored = self
                    .secrets
                    .get(&input.secret)
                    .and_then(|secret| secret.versions.get(input.version));
                stored.is_some_and(|stored| stored.index > current.index)
            };
            let mut pairs = current.inputs.iter().zip(&before.inputs);
            pairs
                .find(|(now, then)| now.secret == then.secret && now != then && !is_newer(now))
                .map(|(now, _)| now.secret)
        };
        input().unwrap_or(id)
    }

    /// The secret of which this one is a field.
    pub fn source_of_field(&self, id: SecretId) -> Option<&Secret> {
        self.secrets.get(&self.template(id)?.source_of_field()?)
    }

    pub(crate) fn write_template(
        &mut self,
        context: ApplyContext,
        new: &NewTemplate,
    ) -> Result<CommandEffects, Rejection> {
        self.check_template(new, 0)?;
        let id = new.result.id;
        let mut effects = if self.secrets.contains_key(&id) {
            CommandEffects::rows([], Outcome::Secrets(vec![(id, new.result.version)]))
        } else {
            self.create_secret(context, id, &new.name, &new.labels, &new.result.value)?
        };
        let inputs: Vec<SecretId> = new.inputs.iter().map(|input| input.secret).collect();
        // The new result is made from the current versions, and would not follow a verdict.
        inputs.iter().for_each(|input| self.cancel_canary(*input, &mut effects));
        let before = self.remove_template(id);
        let former =
            before.iter().flat_map(Template::all_inputs).filter(|input| !inputs.contains(input));
        let former_inputs = former.collect();
        self.values.add(&new.text);
        let text = Arc::new(new.text.clone());
        self.templates.insert(Template {
            secret: id,
            text,
            inputs,
            former_inputs,
            field: new.field.clone(),
        });
        effects.rows.insert(RowKey::Template(id));
        let secret = self.secret_mut(id)?;
        secret.labels = new.labels.clone();
        match secret.versions.get(new.result.version).cloned() {
            Some(first) => secret
                .versions
                .insert(Version::FIRST, SecretVersion { inputs: new.inputs.clone(), ..first }),
            None => self.add_version(context, &new.result, &mut effects)?,
        }
        Ok(effects)
    }

    /// `added` is the number of bytes that other commands store first.
    pub(crate) fn check_template(&self, new: &NewTemplate, added: u64) -> Result<(), Rejection> {
        let NewTemplate { name, expected, text, inputs, result, .. } = new;
        let refuse = |why| Err(Rejection::NoTemplate { name: name.to_string(), why });
        let before = self.secrets.get(&result.id);
        let actual = before.map_or(0, |secret| secret.index);
        if actual != *expected
            || result.version != before.map_or(Version::FIRST, |secret| secret.last.next())
        {
            return Err(Rejection::OutOfSequence {
                kind: "secret",
                name: name.to_string(),
                expected: *expected,
                actual,
            });
        }
        if self.secret_id(name).is_some_and(|known| known != result.id) {
            return Err(Rejection::Exists { kind: "secret", name: name.to_string() });
        }
        before.map_or(Ok(()), Secret::check_no_origin)?;
        if self.rotations.contains_key(&result.id) {
            return refuse("a rotator makes its value");
        }
        if self.template(result.id).is_some_and(|template| template.field.is_some()) {
            return refuse("it belongs to a grant with field=");
        }
        if self.templates.ever_using(result.id).next().is_some()
            || inputs.iter().any(|input| input.secret == result.id)
        {
            return refuse("a template is or was made from it");
        }
        if inputs.len() > MAX_TEMPLATE_INPUTS {
            return refuse("it has too many inputs");
        }
        for ValueKey { secret, version } in inputs {
            let input = self.secret(*secret)?;
            let name = input.name.to_string();
            if self.template(*secret).is_some() {
                return Err(Rejection::ResultAsInput { name });
            }
            if input.current != *version {
                return Err(Rejection::ResultsRaced);
            }
            let others = self.templates_of(*secret).filter(|other| other.secret != result.id);
            let sizes: Vec<u64> = others
                .filter_map(|template| self.secrets.get(&template.secret))
                .map(Secret::current_size)
                .collect();
            if sizes.len() >= MAX_TEMPLATES_OF_INPUT
                || sizes.iter().sum::<u64>() + result.value.size() > MAX_RESULTS_BYTES
            {
                return Err(Rejection::TooManyResults { name });
            }
        }
        self.check_value(name, text)?;
        self.check_value(name, &result.value)?;
        self.check_quota(added + text.size() + result.value.size(), 1)
    }

    /// Checks that a command that gives these secrets other current versions brings exactly their results.
    pub(crate) fn check_results(
        &self,
        changed: &[SecretId],
        results: &[RenderedResult],
    ) -> Result<(), Rejection> {
        if let Some(result) = changed.iter().find(|id| self.template(**id).is_some()) {
            return Err(Rejection::IsResult { name: self.secret(*result)?.name.to_string() });
        }
        let due = changed.iter().flat_map(|input| self.templates_of(*input));
        let due: BTreeSet<SecretId> = due.map(|template| template.secret).collect();
        let is_next = |result: &RenderedResult| {
            self.secrets
                .get(&result.id())
                .is_some_and(|known| known.last.next() == result.version())
        };
        if !due.into_iter().eq(results.iter().map(RenderedResult::id))
            || !results.iter().all(is_next)
        {
            return Err(Rejection::ResultsRaced);
        }
        let results: Vec<&RotateItem> = changed_results(results).collect();
        // A result that grows also counts for its other inputs, which must stay able to change.
        let size = |id: SecretId| match results.binary_search_by_key(&id, |template| template.id) {
            Ok(at) => results[at].value.size(),
            Err(_) => self.secrets.get(&id).map_or(0, Secret::current_size),
        };
        let grows = |template: &&RotateItem| {
            self.secrets
                .get(&template.id)
                .is_some_and(|known| known.current_size() < template.value.size())
        };
        let burdened = results
            .iter()
            .copied()
            .filter(grows)
            .filter_map(|template| self.template(template.id))
            .flat_map(|template| &template.inputs);
        let is_over = |input: &SecretId| {
            self.templates_of(*input).map(|template| size(template.secret)).sum::<u64>()
                > MAX_RESULTS_BYTES
        };
        let total: u64 = results.iter().map(|template| template.value.size()).sum();
        if total > MAX_RESULTS_BYTES || burdened.collect::<BTreeSet<_>>().into_iter().any(is_over) {
            return Err(Rejection::ResultsTooLarge);
        }
        Ok(())
    }

    /// What a version of this secret is made from if it is made now.
    pub fn current_inputs(&self, id: SecretId) -> Vec<ValueKey> {
        let inputs = self.template(id).into_iter().flat_map(|template| &template.inputs);
        inputs
            .filter_map(|id| Some(ValueKey { secret: *id, version: self.secrets.get(id)?.current }))
            .collect()
    }

    /// Removes what is made from a secret that is about to go: old results, and fields that no service has. It
    /// changes nothing if one of them has to stay.
    pub(crate) fn release_input(
        &mut self,
        input: &SecretName,
        id: SecretId,
        effects: &mut CommandEffects,
    ) -> Result<(), Rejection> {
        let (fields, templates): (Vec<&Template>, Vec<_>) =
            self.templates_of(id).partition(|template| template.field.is_some());
        let name = input.to_string();
        if !templates.is_empty() {
            let results =
                templates.iter().filter_map(|template| self.secrets.get(&template.secret));
            return Err(Rejection::IsInput {
                name,
                templates: results.map(|result| result.name.to_string()).collect(),
            });
        }
        let has_it = |result: &Secret, version| {
            matches!(result.ingredient(version, id), Ingredient::Version(_))
        };
        let mut services = BTreeSet::new();
        for result in self.carriers_of(id) {
            let is_field = fields.iter().any(|field| field.secret == result.id);
            let holds = |grant: &crate::Grant| {
                grant.secret == result.id
                    && (is_field || grant.pinned.is_some_and(|template| has_it(result, template)))
            };
            let users = self.users_of(result.id).filter(|user| user.all_grants().any(holds));
            services.extend(users.map(|user| user.name.to_string()));
        }
        if !services.is_empty() {
            return Err(Rejection::InUse { name, services: services.into_iter().collect() });
        }
        for mut template in self.templates.ever_using(id).cloned().collect::<Vec<_>>() {
            let result = template.secret;
            if template.field.is_some() {
                self.erase_secret(result, effects);
                continue;
            }
            let secret = self.secret(result)?;
            let old: Vec<Version> =
                secret.versions.numbers().filter(|template| has_it(secret, *template)).collect();
            for version in old {
                self.cancel_canary(result, effects);
                if let Some(dropped) = self.secret_mut(result)?.versions.remove(version) {
                    self.values.remove(&dropped.value);
                    effects.rows.insert(RowKey::Version(result, version));
                }
            }
            template.former_inputs.remove(&id);
            self.templates.insert(template);
            effects.rows.insert(RowKey::Template(result));
        }
        Ok(())
    }

    /// Call this when a service no longer has some grants of these secrets.
    pub(crate) fn release_secrets(
        &mut self,
        secrets: BTreeSet<SecretId>,
        effects: &mut CommandEffects,
    ) {
        let all = secrets
            .iter()
            .flat_map(|id| self.ingredients_of(*id))
            .map(|secret| secret.id)
            .collect();
        for id in secrets {
            if self.template(id).is_some_and(|template| template.field.is_some())
                && self.users_of(id).next().is_none()
            {
                self.erase_secret(id, effects);
            }
        }
        self.prune_versions(all, effects);
    }

    pub(crate) fn remove_template(&mut self, id: SecretId) -> Option<Template> {
        self.templates.remove(id).inspect(|removed| self.values.remove(&removed.text))
    }

    pub(crate) fn verify_results(&self) -> Result<(), String> {
        for template in self.templates.values() {
            let result = self.secrets.get(&template.secret).ok_or("a template has no result")?;
            let made_from = result.versions.get(result.current).map(|current| &current.inputs);
            let inputs = self.current_inputs(result.id);
            let is_plain =
                |input| self.secrets.contains_key(&input) && self.template(input).is_none();
            let mut old = result.versions.iter().flat_map(|(_, version)| &version.inputs);
            if made_from != Some(&inputs)
                || !template.all_inputs().all(is_plain)
                || !old.all(|old| template.all_inputs().any(|input| input == old.secret))
            {
                return Err(format!(
                    "result {} is made from {made_from:?}, and has {template:?}",
                    result.name
                ));
            }
        }
        self.templates
            .is_index_consistent()
            .then_some(())
            .ok_or_else(|| "the index of inputs differs from the templates".into())
    }
}

impl Template {
    /// The secret of which the result is a field, if a grant with `field=` has made it.
    pub fn source_of_field(&self) -> Option<SecretId> {
        self.field.as_ref().and(self.inputs.first().copied())
    }

    pub(crate) fn all_inputs(&self) -> impl Iterator<Item = SecretId> {
        self.inputs.iter().chain(&self.former_inputs).copied()
    }
}
