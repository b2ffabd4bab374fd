//! Redacts events for viewers with a limited scope.
//!
//! Invariant: redaction happens before an event is filtered or rendered. The matches are
//! exhaustive, so a new kind of object or change cannot slip through.

use keyhole_state::Scope;

use super::event::{Change, ChangeKind, Event, Facts, Grant, Object, Route};
use super::value::{SecretRef, SecretVersionRef};

/// Stands for the name of a result outside the scope, if one of its inputs is inside.
const HIDDEN_RESULT: &str = "(a rendered secret outside your scope)";

impl SecretRef {
    pub(super) fn is_in(&self, scope: &Scope) -> bool {
        scope.has_secret_named(&self.name, self.field_of.as_deref())
    }

    fn hidden() -> Self {
        Self { name: HIDDEN_RESULT.to_owned(), ..Self::default() }
    }
}

impl SecretVersionRef {
    pub(super) fn is_in(&self, scope: &Scope) -> bool {
        scope.has_secret_named(&self.secret, self.field_of.as_deref())
    }

    fn restricted(mut self, scope: &Scope) -> Option<Self> {
        self.inputs.retain(|input| input.is_in(scope));
        if self.is_in(scope) {
            Some(self)
        } else if self.inputs.is_empty() {
            None
        } else {
            Some(Self { inputs: self.inputs, ..Self::new(SecretRef::hidden(), self.version) })
        }
    }
}

impl Grant {
    fn restricted(mut self, scope: &Scope) -> Option<Self> {
        self.inputs.retain(|input| input.is_in(scope));
        if self.secret.is_in(scope) {
            Some(self)
        } else if self.inputs.is_empty() {
            None
        } else {
            Some(Self { secret: SecretRef::hidden(), ..self })
        }
    }
}

impl Object {
    fn restricted(self, scope: &Scope) -> Option<Self> {
        let is_visible = match &self {
            Self::Version(value) => return value.clone().restricted(scope).map(Self::Version),
            Self::Unchanged(value) => return value.clone().restricted(scope).map(Self::Unchanged),
            Self::Secret(secret) => secret.is_in(scope),
            Self::Service(service) | Self::Task { service, .. } => {
                scope.has_service_named(&service.name)
            }
            Self::Node(_) | Self::Manager(_) | Self::Token(_) | Self::Setting(_) => true,
            Self::Operator { .. } | Self::Text(_) => false,
        };
        is_visible.then_some(self)
    }
}

impl Change {
    pub(super) fn concerns_hidden_service(&self, scope: &Scope) -> bool {
        self.service.as_ref().is_some_and(|service| !scope.has_service_named(service))
    }

    fn restricted(self, scope: &Scope) -> Option<Self> {
        if self.concerns_hidden_service(scope) {
            return None;
        }
        let what = match self.what {
            ChangeKind::Granted(grant) => ChangeKind::Granted(grant.restricted(scope)?),
            ChangeKind::Revoked(grant) => ChangeKind::Revoked(grant.restricted(scope)?),
            ChangeKind::CanaryEnded(value) => ChangeKind::CanaryEnded(value.restricted(scope)?),
            ChangeKind::InputDropped(secret) | ChangeKind::SecretRolledBack { secret, .. }
                if !secret.is_in(scope) =>
            {
                return None;
            }
            ChangeKind::Text { .. } => return None,
            what @ (ChangeKind::InputDropped(_)
            | ChangeKind::Created
            | ChangeKind::Removed
            | ChangeKind::ItemAdded { .. }
            | ChangeKind::ItemRemoved { .. }
            | ChangeKind::LabelSet { .. }
            | ChangeKind::LabelRemoved { .. }
            | ChangeKind::Setting { .. }
            | ChangeKind::OnRotate { .. }
            | ChangeKind::CanaryTask { .. }
            | ChangeKind::Synced { .. }
            | ChangeKind::OriginRemoved
            | ChangeKind::RolledBack { .. }
            | ChangeKind::SecretRolledBack { .. }
            | ChangeKind::TaskEnded { .. }
            | ChangeKind::NodeUpgraded { .. }
            | ChangeKind::TokenWithoutEnd) => what,
        };
        Some(Self { what, ..self })
    }
}

impl Facts {
    /// The facts that are visible in `scope`. `None` unless they concern a service in scope or, if
    /// they concern no service at all, a secret in scope.
    pub(super) fn restricted(self, scope: &Scope) -> Option<Self> {
        if !scope.is_limited() {
            return Some(self);
        }
        let has_services = self.services().next().is_some();
        let has_subject = self.has_subject_in(scope);
        let Self { objects, mut changes, mut secrets, mut refusal, mut routes } = self;
        let visible_objects = |objects: Vec<Object>| -> Vec<Object> {
            objects.into_iter().filter_map(|object| object.restricted(scope)).collect()
        };
        let mut objects = visible_objects(objects);
        secrets.retain(|secret| secret.is_in(scope));
        if !has_subject {
            if has_services || secrets.is_empty() {
                return None;
            }
            // The command was about something else, and only has side effects in the scope.
            objects.retain(|object| !object.secrets().is_empty());
            changes.retain(|change| !change.secrets().is_empty());
        }
        if let Some(refusal) = &mut refusal {
            refusal.text = None;
            refusal.users = visible_objects(std::mem::take(&mut refusal.users));
        }
        routes.retain(|route| match route {
            Route::Service(name) => scope.has_service_named(name),
            Route::Node(_) | Route::Result(_) | Route::Unknown => true,
        });
        let changes = changes.into_iter().filter_map(|change| change.restricted(scope)).collect();
        Some(Self { objects, changes, secrets, refusal, routes })
    }

    fn has_subject_in(&self, scope: &Scope) -> bool {
        self.objects.iter().any(|object| match object {
            Object::Secret(secret) => secret.is_in(scope),
            Object::Version(value) | Object::Unchanged(value) => value.is_in(scope),
            other => other.service().is_some_and(|service| scope.has_service_named(&service.name)),
        })
    }
}

impl Event {
    /// Whether nothing needs redacting, so that the raw line can be shown.
    pub(super) fn is_fully_visible(&self, scope: &Scope) -> bool {
        let undo = &self.undo;
        let granted = undo.grants.iter().flat_map(|change| change.came.iter().chain(&change.went));
        let values = granted.chain(&undo.replaced).chain(&self.written);
        let with_grants = undo.grants.iter().map(|change| &change.service);
        let mut services = with_grants.chain(undo.tasks.iter().map(|count| &count.service));
        values.flat_map(SecretVersionRef::with_inputs).all(|value| value.is_in(scope))
            && services.all(|service| scope.has_service_named(service))
            && self.facts.clone().restricted(scope).as_ref() == Some(&self.facts)
    }
}
