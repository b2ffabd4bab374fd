//! Notes about an operator that accompany the list of exposed versions.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use keyhole_state::{Role, Scope, Secret, State};

use super::{Moment, OperatorHistory};
use crate::event::Rights;
use crate::query::access::access_path;
use crate::query::parse_uid;
use crate::record::operator_rights;

impl OperatorHistory {
    /// One sentence for each risk that the rows do not show.
    pub(in crate::query) fn notes(&self, state: &State, viewer: &Scope) -> Vec<String> {
        let name = &self.name;
        let mut notes: Vec<String> = self.describe_reach(state, viewer).into_iter().collect();
        if !self.is_active && !self.routes.is_empty() {
            notes.push(format!(
                "this operator's changes still apply, and may expose new values too; before you \
                 rotate, review 'keyhole audit changes --actor {name}'"
            ));
        }
        if viewer.is_limited() {
            return notes;
        }
        if let Some(end) = self.removed
            && !self.is_active
            && !self.acted_as.is_empty()
        {
            notes.push(format!(
                "without a new login, the access of {name} ends no later than {}",
                humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(end.at))
            ));
        }
        if self.has_earlier_values {
            notes.push(
                "this operator also knows values from before the period; for offboarding, ask \
                 without a period"
                    .to_owned(),
            );
        }
        for (token, history) in [("node", &self.worker_token), ("manager", &self.manager_token)] {
            if history.periods().any(|(_, replaced)| replaced == Moment::NEVER) {
                notes.push(format!(
                    "this operator has seen a join token that was not replaced; before you \
                     rotate, run 'keyhole cluster join-token --rotate {token}'"
                ));
            }
        }
        let operators = state.operators().values().map(|operator| operator.name.as_str());
        let created: Vec<&str> =
            operators.filter(|name| self.created_operators.contains(*name)).collect();
        if !created.is_empty() {
            notes.push(format!(
                "this operator created other operators, or changed them, and may still have access to them: {}",
                created.join(", ")
            ));
        }
        notes
    }

    /// Describes how many secrets the operator's role and scope could reach.
    fn describe_reach(&self, state: &State, viewer: &Scope) -> Option<String> {
        let name = &self.name;
        let mut held_rights: Vec<Rights> = self.rights.values().cloned().collect();
        held_rights.extend(state.find_operator(name).map(operator_rights));
        let shared = self.acted_as.keys().filter_map(|id| state.find_operator(id).ok());
        held_rights.extend(shared.map(operator_rights));
        if held_rights.is_empty() {
            parse_uid(name)?;
            return Some(format!(
                "{name} is a local user, and on a manager could access every secret"
            ));
        }
        let parsed: Vec<(Role, Scope)> = held_rights.iter().filter_map(Rights::parse).collect();
        let visible: Vec<&Secret> = state.scoped_to(viewer).secrets().collect();
        let reached = visible.iter().filter(|secret| {
            parsed.iter().any(|(role, scope)| access_path(state, *role, scope, secret.id).is_some())
        });
        let share = format!("{} of today's {} secrets", reached.count(), visible.len());
        // The operator's patterns may reveal names outside the viewer's scope.
        if viewer.is_limited() {
            return Some(format!(
                "the role and scope of {name} allowed access to {share} in your scope"
            ));
        }
        let rights: BTreeSet<String> = held_rights.iter().map(Rights::describe).collect();
        Some(format!("as {}, {name} could access {share}", Vec::from_iter(rights).join(" and as ")))
    }
}

impl Rights {
    fn parse(&self) -> Option<(Role, Scope)> {
        let role = Role::ALL.into_iter().find(|role| role.to_string() == self.role)?;
        Some((role, Scope::new(&self.secrets, &self.services).ok()?))
    }

    fn describe(&self) -> String {
        match self.secrets.as_slice() {
            [] => self.role.clone(),
            patterns => format!("{} for {}", self.role, patterns.join(", ")),
        }
    }
}
