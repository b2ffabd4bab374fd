//! A scope limits an operator to certain secrets and services. Their names must match the patterns
//! of the scope.
//!
//! Invariant: an operator cannot see an object outside the scope. The object is in no list, and is
//! not found by its name or id.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::str::FromStr;

use keyhole_domain::{SecretId, SecretName, ServiceId, ServiceName, ValueKey, Version};

use crate::resolve::{unique_match, with_id_prefix};
use crate::{LookupIntent, Rejection, Secret, Service, State};

/// The limit for a scope's secret patterns, and separately for its service patterns.
const MAX_PATTERNS: usize = 64;
/// Equal to the longest secret name.
const MAX_PATTERN_BYTES: usize = 64;

/// Why a scope is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScopeError {
    #[error(
        "invalid pattern {text:?}: write 1 to {MAX_PATTERN_BYTES} characters of [a-zA-Z0-9-_.], with * for any \
         characters and ? for one"
    )]
    Pattern { text: String },
    #[error("{count} patterns given; a scope can have at most {MAX_PATTERNS} of each kind")]
    TooMany { count: usize },
}

/// A pattern for names. `*` matches any number of characters, `?` matches one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern(String);

impl Pattern {
    /// Whether the pattern matches a whole name.
    pub fn matches(&self, name: &str) -> bool {
        let pattern = self.0.as_bytes();
        let name = name.as_bytes();
        let mut pattern_pos = 0;
        let mut name_pos = 0;
        // The position of the last `*` in the pattern, and the end of the text that this `*`
        // matches. If the rest of the name does not match, the `*` has to match one more character.
        let mut star: Option<(usize, usize)> = None;
        while name_pos < name.len() {
            match pattern.get(pattern_pos) {
                Some(b'*') => {
                    star = Some((pattern_pos, name_pos));
                    pattern_pos += 1;
                }
                Some(byte) if *byte == b'?' || name.get(name_pos) == Some(byte) => {
                    pattern_pos += 1;
                    name_pos += 1;
                }
                _ => match &mut star {
                    Some((star_pos, star_end)) => {
                        *star_end += 1;
                        pattern_pos = *star_pos + 1;
                        name_pos = *star_end;
                    }
                    None => return false,
                },
            }
        }
        pattern.iter().skip(pattern_pos).all(|byte| *byte == b'*')
    }
}

impl FromStr for Pattern {
    type Err = ScopeError;

    fn from_str(text: &str) -> Result<Self, ScopeError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.*?".contains(&byte);
        if (1..=MAX_PATTERN_BYTES).contains(&text.len()) && text.bytes().all(is_allowed) {
            Ok(Self(text.to_owned()))
        } else {
            Err(ScopeError::Pattern { text: text.chars().take(80).collect() })
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The patterns of an operator's scope. If there is no pattern for secrets, all secrets match. The
/// same holds for services.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Scope {
    secrets: Vec<Pattern>,
    services: Vec<Pattern>,
}

impl Scope {
    /// The scope that contains everything.
    pub const ALL: Self = Self { secrets: Vec::new(), services: Vec::new() };

    /// Parses a scope from its patterns.
    pub fn new(secrets: &[String], services: &[String]) -> Result<Self, ScopeError> {
        Ok(Self { secrets: parse_patterns(secrets)?, services: parse_patterns(services)? })
    }

    /// Whether the scope has any pattern.
    pub fn is_limited(&self) -> bool {
        !self.secrets.is_empty() || !self.services.is_empty()
    }

    /// The patterns for the names of secrets.
    pub fn secrets(&self) -> &[Pattern] {
        &self.secrets
    }

    /// The patterns for the names of services.
    pub fn services(&self) -> &[Pattern] {
        &self.services
    }

    /// Whether a secret with this name is in the scope.
    pub fn has_secret(&self, name: &SecretName) -> bool {
        self.has_secret_named(name.as_str(), None)
    }

    /// Whether every name that a section can produce is in scope. The section's reports may mention
    /// any of its items.
    pub fn has_section(&self, section: &keyhole_domain::SectionName) -> bool {
        self.secrets.is_empty()
            || self
                .secrets
                .iter()
                .any(|pattern| pattern.0.ends_with('*') && pattern.matches(section.prefix()))
    }

    /// Whether a secret is in scope. A field is matched by the name of its source, `field_of`,
    /// rather than by its own. Both the state and the audit log use this rule.
    pub fn has_secret_named(&self, name: &str, field_of: Option<&str>) -> bool {
        matches_any(&self.secrets, field_of.unwrap_or(name))
    }

    /// As [`Self::has_service`], for a name from the audit log.
    pub fn has_service_named(&self, name: &str) -> bool {
        matches_any(&self.services, name)
    }

    /// Whether a service with this name is in the scope.
    pub fn has_service(&self, name: &ServiceName) -> bool {
        matches_any(&self.services, name.as_str())
    }
}

fn parse_patterns(texts: &[String]) -> Result<Vec<Pattern>, ScopeError> {
    if texts.len() > MAX_PATTERNS {
        Err(ScopeError::TooMany { count: texts.len() })
    } else {
        texts.iter().map(|text| text.parse()).collect()
    }
}

fn matches_any(patterns: &[Pattern], name: &str) -> bool {
    patterns.is_empty() || patterns.iter().any(|pattern| pattern.matches(name))
}

fn entries_after<I: Ord, V>(entries: &BTreeMap<I, V>, last: Option<I>) -> impl Iterator<Item = &V> {
    let start = last.map_or(Bound::Unbounded, Bound::Excluded);
    entries.range((start, Bound::Unbounded)).map(|(_, entry)| entry)
}

static ALL: Scope = Scope::ALL;

/// The part of the state that an operator with this scope may see.
#[derive(Debug, Clone, Copy)]
pub struct ScopedState<'a> {
    /// The whole state, for things that no scope hides, such as nodes and settings.
    pub state: &'a State,
    scope: &'a Scope,
}

impl State {
    /// The whole state, as callers without a scope see it.
    pub(crate) fn unscoped(&self) -> ScopedState<'_> {
        self.scoped_to(&ALL)
    }

    /// The part of the state that is in `scope`.
    pub fn scoped_to<'a>(&'a self, scope: &'a Scope) -> ScopedState<'a> {
        ScopedState { state: self, scope }
    }
}

impl<'a> ScopedState<'a> {
    fn has_secret(self, secret: &Secret) -> bool {
        let source = self.state.source_of_field(secret.id).map(|source| source.name.as_str());
        self.scope.has_secret_named(secret.name.as_str(), source)
    }

    /// Whether a secret of this name is in the scope. It need not exist.
    pub fn has_secret_name(self, name: &SecretName) -> bool {
        self.scope.has_secret(name)
    }

    /// The visible secrets, in the order of their ids.
    pub fn secrets(self) -> impl Iterator<Item = &'a Secret> {
        self.secrets_after(None)
    }

    /// The visible secrets whose ids come after `last`, in the order of their ids.
    pub fn secrets_after(self, last: Option<SecretId>) -> impl Iterator<Item = &'a Secret> {
        entries_after(&self.state.secrets, last).filter(move |secret| self.has_secret(secret))
    }

    /// As [`Self::secrets_after`], but only those with an expiry date or an external origin.
    pub fn expiring_or_synced_after(
        self,
        last: Option<SecretId>,
    ) -> impl Iterator<Item = &'a Secret> {
        let start = last.map_or(Bound::Unbounded, Bound::Excluded);
        let ids = self.state.expiring_or_synced.range((start, Bound::Unbounded));
        ids.filter_map(move |id| self.secret(*id))
    }

    /// The visible services, in the order of their ids.
    pub fn services(self) -> impl Iterator<Item = &'a Service> {
        self.services_after(None)
    }

    /// The visible services whose ids come after `last`, in the order of their ids.
    pub fn services_after(self, last: Option<ServiceId>) -> impl Iterator<Item = &'a Service> {
        entries_after(&self.state.services, last)
            .filter(move |service| self.scope.has_service(&service.name))
    }

    /// The secret with this id, if it is visible.
    pub fn secret(self, id: SecretId) -> Option<&'a Secret> {
        self.state.secrets.get(&id).filter(|secret| self.has_secret(secret))
    }

    /// The service with this id, if it is visible.
    pub fn service(self, id: ServiceId) -> Option<&'a Service> {
        self.state.services.get(&id).filter(|service| self.scope.has_service(&service.name))
    }

    /// Finds a secret by full id, then by name, then by id prefix. `intent` sets the minimum prefix
    /// length.
    pub fn find_secret(self, text: &str, intent: LookupIntent) -> Result<&'a Secret, Rejection> {
        if let Some(secret) = text.parse().ok().and_then(|id| self.secret(id)) {
            return Ok(secret);
        }
        let named = text.parse().ok().and_then(|name| self.state.secret_names.get(&name));
        match named.and_then(|id| self.secret(*id)) {
            Some(secret) => Ok(secret),
            None => {
                let by_prefix = with_id_prefix(&self.state.secrets, text);
                let visible = by_prefix.filter(|secret| self.has_secret(secret));
                unique_match("secret", text, intent, visible)
            }
        }
    }

    /// Finds the service that an operator named, in the same way as [`Self::find_secret`].
    pub fn find_service(self, text: &str, intent: LookupIntent) -> Result<&'a Service, Rejection> {
        if let Some(service) = text.parse().ok().and_then(|id| self.service(id)) {
            return Ok(service);
        }
        let named = text.parse().ok().and_then(|name| self.state.service_names.get(&name));
        match named.and_then(|id| self.service(*id)) {
            Some(service) => Ok(service),
            None => {
                let by_prefix = with_id_prefix(&self.state.services, text);
                let visible = by_prefix.filter(|service| self.scope.has_service(&service.name));
                unique_match("service", text, intent, visible)
            }
        }
    }

    /// The names of the visible services that use a secret, sorted.
    pub fn users_of(self, secret: SecretId) -> Vec<String> {
        self.state
            .services_using(secret)
            .into_iter()
            .filter(|name| self.has_service_named(name))
            .collect()
    }

    /// The names of the visible services that get each version of a secret, also through a template.
    pub fn users_by_version(self, secret: SecretId) -> BTreeMap<Version, BTreeSet<String>> {
        let mut users = BTreeMap::<_, BTreeSet<_>>::new();
        let results = self.state.templates_of(secret).map(|template| template.secret);
        for granted in results.chain([secret]).filter_map(|id| self.state.secrets.get(&id)) {
            for name in self.users_of(granted.id) {
                let Ok(service) = self.find_service(&name, LookupIntent::Grant) else { continue };
                for grant in service.live_grants().filter(|grant| grant.secret == granted.id) {
                    let version = service.fixed_version(grant).unwrap_or(granted.current);
                    let own = ValueKey { secret: granted.id, version };
                    let stored = granted.versions.get(version);
                    let inputs = stored.into_iter().flat_map(|stored| stored.inputs.iter());
                    for key in inputs.chain([&own]).filter(|key| key.secret == secret) {
                        users.entry(key.version).or_default().insert(name.clone());
                    }
                }
            }
        }
        users
    }

    /// Whether a template or a visible service uses the secret.
    pub fn is_used(self, secret: SecretId) -> bool {
        self.state.services.has_user(secret, |service| self.scope.has_service(&service.name))
            || self.state.templates_of(secret).next().is_some()
    }

    /// Whether a service of this name is in the scope. It need not exist.
    pub fn has_service_named(self, name: &str) -> bool {
        matches_any(&self.scope.services, name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn pattern(text: &str) -> Pattern {
        text.parse().unwrap()
    }

    #[test]
    fn stars_and_question_marks_match_as_in_a_shell() {
        for (text, yes, no) in [
            ("web-*", &["web-", "web-a", "web-a-b"][..], &["web", "aweb-", "Web-a"][..]),
            ("*", &["", "a"], &[]),
            ("a?c", &["abc", "a.c"], &["ac", "abbc"]),
            ("*-key", &["-key", "a-key", "a-key-key"], &["a-key-", "key"]),
            ("a*b*c", &["abc", "axbxbxc"], &["ab", "acb"]),
            ("a.b", &["a.b"], &["aXb"]),
        ] {
            yes.iter().for_each(|name| assert!(pattern(text).matches(name), "{text} {name}"));
            no.iter().for_each(|name| assert!(!pattern(text).matches(name), "{text} {name}"));
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for text in ["", "a b", "[a]", "a/b", "é", "a\n", &"x".repeat(65)] {
            assert!(text.parse::<Pattern>().is_err(), "{text:?}");
        }
        let many = vec!["a".to_owned(); 65];
        assert_eq!(Scope::new(&[], &many), Err(ScopeError::TooMany { count: 65 }));
    }

    /// A slow matcher that is simple enough to be obviously correct.
    fn naive(pattern: &[u8], name: &[u8]) -> bool {
        match (pattern.first(), name.first()) {
            (None, None) => true,
            (Some(b'*'), _) => {
                naive(&pattern[1..], name) || (!name.is_empty() && naive(pattern, &name[1..]))
            }
            (Some(b'?'), Some(_)) => naive(&pattern[1..], &name[1..]),
            (Some(a), Some(b)) if a == b => naive(&pattern[1..], &name[1..]),
            _ => false,
        }
    }

    proptest! {
        #[test]
        fn matches_agrees_with_a_naive_implementation(text in "[ab*?]{1,8}", name in "[ab]{0,8}") {
            prop_assert_eq!(pattern(&text).matches(&name), naive(text.as_bytes(), name.as_bytes()));
        }
    }
}
