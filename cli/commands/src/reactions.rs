//! Says which services a change restarts or notifies, because a plain command returns before that.

use std::collections::BTreeMap;

use keyhole_domain::OnRotate;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;

/// A line lists this many services for each action, and counts the others.
const MAX_LISTED: usize = 10;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Run<'a> {
    Dry,
    /// With the command that shows the outcome.
    Real(&'a str),
}

pub(crate) fn announce_for_secrets<'a>(
    console: &mut Console,
    changed: impl IntoIterator<Item = &'a v1::SecretChanged>,
    is_dry_run: bool,
) {
    let mut reactions = BTreeMap::new();
    let mut command = "keyhole secret status --wait=read".to_owned();
    for secret in changed {
        // The wait for one secret covers the whole rollout of its services.
        if secret.reactions.keys().any(|service| !reactions.contains_key(service)) {
            command = format!("{command} {}", secret.name);
            reactions.extend(secret.reactions.clone());
        }
    }
    announce(console, &reactions, if is_dry_run { Run::Dry } else { Run::Real(&command) });
}

/// `reactions` has the `--on-rotate` of each service.
pub(crate) fn announce(console: &mut Console, reactions: &BTreeMap<String, String>, run: Run<'_>) {
    if let Some(text) = describe(reactions, run) {
        console.note(&text);
    }
}

fn describe(reactions: &BTreeMap<String, String>, run: Run<'_>) -> Option<String> {
    let mut by_verb: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (service, action) in reactions {
        let verb = match action.parse() {
            Ok(OnRotate::Reload) => "reload",
            Ok(action) if action.is_restart() => "restart",
            _ => "signal",
        };
        by_verb.entry(verb).or_default().push(service);
    }
    let clauses =
        by_verb.into_iter().map(|(verb, services)| match services.split_at_checked(MAX_LISTED) {
            Some((listed, rest @ [_, ..])) => {
                format!("{verb} {} and {} more", listed.join(", "), rest.len())
            }
            _ => format!("{verb} {}", services.join(", ")),
        });
    let actions = clauses.reduce(|all, clause| format!("{all}, and {clause}"))?;
    Some(match run {
        Run::Dry => format!("Keyhole would {actions}."),
        Run::Real(command) => format!("Keyhole will now {actions}. To follow that: {command}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_grouped_by_their_action_and_a_long_list_is_cut() {
        let mut reactions = BTreeMap::new();
        assert_eq!(describe(&reactions, Run::Dry), None);
        for (service, action) in [("web", "restart"), ("cron", "signal:TERM"), ("db", "signal:HUP")]
        {
            reactions.insert(service.to_owned(), action.to_owned());
        }
        reactions.extend(('a'..='l').map(|name| (name.to_string(), "reload".to_owned())));
        assert_eq!(
            describe(&reactions, Run::Dry).unwrap(),
            "Keyhole would reload a, b, c, d, e, f, g, h, i, j and 2 more, and restart cron, web, and signal db."
        );
    }
}
