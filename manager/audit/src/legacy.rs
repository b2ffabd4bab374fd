//! Recovers the facts of a line that was written below cluster level 3.
//!
//! This is the only code that parses audit log texts. They are released, so they never change.
//! Invariant: unrecognised text remains free text, which scoped viewers never see.

use std::collections::BTreeMap;

use super::event::{
    Change, ChangeKind, Event, Format, MachineRef, Object, Refusal, RefusalKind, Rights, Route,
    ServiceRef, Token,
};
use super::value::{SecretRef, SecretVersionRef};

/// If a field's plain name was already in use, its source's name was truncated to this length.
const SOURCE_CHARS_IN_FIELD: usize = 45;

/// The fields that a legacy line has instead of facts.
pub(super) struct TextFields {
    pub(super) objects: Vec<String>,
    pub(super) why: Option<String>,
    /// `None` before 0.3.
    pub(super) details: Option<Vec<String>>,
    pub(super) secrets: Vec<String>,
    pub(super) service: Option<String>,
}

/// The secrets of a line, by name.
type Secrets = BTreeMap<String, SecretRef>;

pub(super) fn recover_facts(event: &mut Event, fields: TextFields) {
    let TextFields { objects, why, details, mut secrets, service } = fields;
    event.format = if details.is_some() { Format::Text } else { Format::ObjectsOnly };
    for value in event.values_mut() {
        value.field_of = source_of_field(&value.secret, &value.inputs);
    }
    if details.is_none() && event.action.starts_with("secret.") {
        secrets =
            objects.iter().filter_map(|text| text.split(' ').next()).map(Into::into).collect();
    }
    let secrets = secret_refs(&secrets);
    event.facts.refusal =
        why.map(|text| Refusal { kind: RefusalKind::Unknown, users: Vec::new(), text: Some(text) });
    event.facts.objects = (0..objects.len())
        .map(|position| {
            parse_object(&event.action, &objects, position, &secrets, service.as_deref())
        })
        .collect();
    event.facts.changes = details
        .into_iter()
        .flatten()
        .map(|text| parse_change(event, text, &secrets, service.as_deref()))
        .collect();
    event.facts.secrets = secrets.into_values().collect();
    if event.succeeded() {
        event.facts.routes = routes(event);
        add_ended_canaries(event);
    }
}

/// Returns the name of the secret of which `name` is a field. Legacy lines do not mark fields, but
/// a field's name starts with the name of its only input.
pub(super) fn source_of_field(name: &str, inputs: &[SecretVersionRef]) -> Option<String> {
    let [input] = inputs else { return None };
    is_named_after(name, &input.secret).then(|| input.secret.clone())
}

fn is_named_after(field: &str, source: &str) -> bool {
    let short = source.get(..SOURCE_CHARS_IN_FIELD).unwrap_or(source);
    [source, short]
        .iter()
        .any(|source| field.strip_prefix(source).is_some_and(|key| key.starts_with(".field.")))
}

fn secret_refs(names: &[String]) -> Secrets {
    let mut secrets = Secrets::new();
    for name in names {
        let mut secret = SecretRef { name: name.clone(), ..SecretRef::default() };
        if name.contains(".field.") {
            secret.field_of = names.iter().find(|source| is_named_after(name, source)).cloned();
        }
        secrets.insert(name.clone(), secret);
    }
    secrets
}

/// Parses `app.env v3 from db v2 and api_key v1`.
pub(super) fn parse_version(text: &str) -> Option<SecretVersionRef> {
    let Some((result, inputs)) = text.split_once(" from ") else {
        return parse_plain_version(text);
    };
    let words: Vec<&str> = inputs.split(' ').collect();
    // An input may be called `and`, so the words are counted.
    let inputs = words.chunks(3).map(|input| parse_plain_version(&input.get(..2)?.join(" ")));
    let inputs: Vec<SecretVersionRef> = inputs.collect::<Option<_>>()?;
    let result = parse_plain_version(result)?;
    Some(SecretVersionRef { field_of: source_of_field(&result.secret, &inputs), inputs, ..result })
}

/// Parses `db v2`.
fn parse_plain_version(text: &str) -> Option<SecretVersionRef> {
    let (name, version) = text.split_once(" v")?;
    if name.contains(' ') {
        return None;
    }
    Some(SecretVersionRef {
        secret: name.into(),
        version: version.parse().ok()?,
        ..SecretVersionRef::default()
    })
}

fn parse_object(
    action: &str,
    objects: &[String],
    position: usize,
    secrets: &Secrets,
    service: Option<&str>,
) -> Object {
    let text = &objects[position];
    let service_named = |name: &str| ServiceRef { id: String::new(), name: name.to_owned() };
    let family = action.split('.').next().unwrap_or_default();
    let named = text.strip_suffix(')').and_then(|text| text.rsplit_once(" ("));
    match (family, action, position, named) {
        ("secret", ..) => parse_secret_object(text, position == 0, secrets),
        ("service", ..) | (_, "task.claim", 1, _) => Object::Service(service_named(text)),
        (_, "task.claim" | "task.end", 0, _) => {
            Object::Task { id: text.clone(), service: service_named(service.unwrap_or_default()) }
        }
        ("operator", _, 0, Some((name, id))) => Object::Operator {
            id: id.to_owned(),
            name: Some(name.to_owned()),
            rights: rights(&objects[1..]),
        },
        (.., Some((hostname, id))) => {
            let machine = MachineRef { id: id.to_owned(), hostname: Some(hostname.to_owned()) };
            match family {
                "node" | "task" => Object::Node(machine),
                _ => Object::Manager(machine),
            }
        }
        ("cluster", ..) if text == "worker" => Object::Token(Token::Worker),
        ("cluster", ..) if text == "manager" => Object::Token(Token::Manager),
        _ => Object::Text(text.clone()),
    }
}

fn parse_secret_object(text: &str, is_first: bool, secrets: &Secrets) -> Object {
    let unchanged = text.strip_suffix(" unchanged").and_then(|name| secrets.get(name));
    if let Some(value) = parse_version(text) {
        Object::Version(value)
    } else if let Some(secret) = unchanged {
        Object::Unchanged(SecretVersionRef::new(secret.clone(), SecretVersionRef::UNKNOWN_VERSION))
    } else if let Some(secret) = secrets.get(text) {
        Object::Secret(secret.clone())
    } else if is_first {
        Object::Secret(SecretRef { name: text.to_owned(), ..SecretRef::default() })
    } else {
        Object::Text(text.to_owned())
    }
}

/// Parses the objects of `operator.create` that follow the operator.
fn rights(objects: &[String]) -> Option<Rights> {
    let patterns = |kind: &str| {
        objects.iter().filter_map(|text| text.strip_prefix(kind)).map(Into::into).collect()
    };
    let role = objects.first()?.clone();
    Some(Rights { role, secrets: patterns("secrets "), services: patterns("services ") })
}

fn parse_change(event: &Event, text: String, secrets: &Secrets, service: Option<&str>) -> Change {
    if event.action == "secret.template"
        && let Some(name) = text.strip_prefix("dropped input ")
        && let Some(input) = secrets.get(name)
    {
        return ChangeKind::InputDropped(input.clone()).into();
    }
    if event.action == "node.level"
        && let Some(level) = text.strip_prefix("upgraded from level ")
        && let Ok(from_level) = level.parse()
    {
        return ChangeKind::NodeUpgraded { from_level }.into();
    }
    let (service, text) = match text.split_once(": ") {
        Some((service, text)) if event.is_service_apply() => (Some(service), text),
        _ => (service, text.as_str()),
    };
    let words = text.split([' ', ',', '(', ')']);
    let secrets = words.filter_map(|word| secrets.get(word)).cloned().collect();
    Change {
        service: service.map(Into::into),
        what: ChangeKind::Text { text: text.to_owned(), secrets },
    }
}

fn routes(event: &Event) -> Vec<Route> {
    let objects = event.facts.objects.iter();
    match &*event.action {
        "secret.template" => {
            let is_field = objects.clone().any(|object| match object {
                Object::Version(result) => result.field_of.is_some(),
                _ => false,
            });
            if is_field {
                return Vec::new();
            }
            let granted = event.undo.replaced.iter().map(|result| Route::Result(result.id.clone()));
            granted.chain([Route::Unknown]).collect()
        }
        "cluster.update" => vec![Route::Unknown],
        action => objects
            .filter_map(|object| match object {
                Object::Service(service) => Some(Route::Service(service.name.clone())),
                Object::Node(node) if action == "node.update" => Some(Route::Node(node.id.clone())),
                _ => None,
            })
            .collect(),
    }
}

/// Adds a change for each canary that the event ended implicitly. A canary version counts as
/// pinned, so a `secret.*` command that removes a pin must have ended a canary.
fn add_ended_canaries(event: &mut Event) {
    if !event.action.starts_with("secret.") || event.action.starts_with("secret.trial-") {
        return;
    }
    let ended: BTreeMap<&str, &SecretVersionRef> = event
        .undo
        .grants
        .iter()
        .flat_map(|change| &change.went)
        .filter(|value| value.pinned)
        .map(|value| (value.id.as_str(), value))
        .collect();
    for value in ended.into_values() {
        event.facts.secrets.extend(value.with_inputs().map(SecretVersionRef::secret_ref));
        event.facts.changes.push(ChangeKind::CanaryEnded(value.clone()).into());
    }
}
