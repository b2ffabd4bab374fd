//! Finds the settings under `x-keyhole` that Docker Compose has dropped.
//!
//! Compose 5 merges the key across override files and `extends`, but Compose 2.26 keeps only the last
//! one. So this module merges the files by itself, only to compare the names of their keys.

use std::path::Path;

use keyhole_domain::decode_text;
use serde_json::Value;
use yaml_rust2::YamlLoader;
use yaml_rust2::parser::{Event, MarkedEventReceiver, Parser};
use yaml_rust2::scanner::{Marker, TScalarStyle};

use super::extension::KEY;
use super::model::ProjectModel;
use super::resolver::{ComposeResolver, yaml_to_json};
use crate::http::{items, text};
use crate::layout::FileTarget;
use crate::record::{Limit, LostLimit};

/// Marks a node with the tag `!override` or `!reset`, which drops earlier settings on purpose.
const REPLACES: &str = "!replaces";
/// Compose refuses cycles of `extends` and `include`, but a file may change after it has read it.
const MAX_DEPTH: usize = 20;

/// Refuses each service that would start without one of its settings, or one of its secrets'.
pub(super) fn refuse(model: &mut ProjectModel, resolver: &ComposeResolver, config: &Value) {
    let declared = match load_all(resolver.files(), &resolver.project_dir(), 0) {
        Ok(declared) => declared,
        // Only the services are refused, so that `down` still works.
        Err(reason) => {
            model.services.values_mut().for_each(|service| *service = Err(reason.clone()));
            return;
        }
    };
    let dropped = |kind: &str, name: &str| {
        missing(&declared[kind][name][KEY], &config[kind][name][KEY])
            .map(|path| format!("{kind}.{name}.{KEY}{path}"))
    };
    for (name, service) in &mut model.services {
        let mut secrets = items(&config["services"][name]["secrets"]).iter();
        let path = dropped("services", name)
            .or_else(|| secrets.find_map(|used| dropped("secrets", text(&used["source"]))));
        if let Some(path) = path {
            *service = Err(format!(
                "{path} would be lost, because this Docker Compose replaces all of {KEY} in an \
                 override file or with 'extends': repeat the earlier settings there, or write \
                 '{KEY}: !override' to drop them"
            ));
        } else if let Ok(service) = service {
            service.record.lost_limits =
                lost_limits(&declared["services"][name], &config["services"][name]);
        }
    }
}

/// Whether a compose file gives its project a name.
pub(super) fn declares_name(file: &Path) -> bool {
    read(file).unwrap_or_default().iter().any(|document| document["name"].is_string())
}

/// The limits that a later entry for the same file has dropped. Every version of Compose replaces such an
/// entry as a whole. Planning refuses them, unless the service has done without them so far.
fn lost_limits(declared: &Value, resolved: &Value) -> Vec<LostLimit> {
    let lost = lost_keys(items(&declared["secrets"]), items(&resolved["secrets"]));
    let limits = lost.filter_map(|(entry, limit)| {
        let target = entry["target"].as_str().unwrap_or(file_of(entry).0);
        Some(LostLimit { target: FileTarget::parse(target).ok()?.target.to_string(), limit })
    });
    limits.collect()
}

fn lost_keys<'a>(
    declared: &'a [Value],
    resolved: &'a [Value],
) -> impl Iterator<Item = (&'a Value, Limit)> {
    let candidates =
        resolved.iter().flat_map(|entry| [Limit::Field, Limit::Window].map(|limit| (entry, limit)));
    candidates.filter(|(entry, limit)| {
        let key = limit.key();
        let same = || declared.iter().filter(|other| file_of(other) == file_of(entry));
        entry[KEY][key].is_null()
            && same().any(|other| !other[KEY][key].is_null())
            && !same().any(|other| replaces(other) || replaces(&other[KEY]))
    })
}

/// The source and the target of an entry in a service's `secrets:`.
fn file_of(entry: &Value) -> (&str, &str) {
    let source = text(entry.get("source").unwrap_or(entry));
    let target = entry["target"].as_str().unwrap_or(source);
    (source, target.trim_prefix("/run/secrets/"))
}

/// The path of the first declared key that the resolved project lacks.
fn missing(declared: &Value, resolved: &Value) -> Option<String> {
    match declared {
        Value::Null => None,
        _ if resolved.is_null() && replaces(declared) => None,
        // A variable may get another source.
        Value::Object(entries) if entries.contains_key("secret") => {
            resolved.is_null().then(String::new)
        }
        Value::Object(entries) => entries
            .iter()
            .find_map(|(key, value)| Some(format!(".{key}{}", missing(value, &resolved[key])?))),
        Value::Array(names) => {
            let mut literals =
                names.iter().filter(|name| !replaces(name) && !text(name).contains('$'));
            literals
                .any(|name| name != resolved && !items(resolved).contains(name))
                .then(String::new)
        }
        _ => resolved.is_null().then(String::new),
    }
}

fn replaces(value: &Value) -> bool {
    [value, &value[0], &value[REPLACES]].iter().any(|marker| *marker == REPLACES)
}

pub(super) fn merge(base: &mut Value, later: Value) {
    match (base, later) {
        (base, later) if replaces(&later) => *base = later,
        (Value::Object(base), Value::Object(later)) => {
            for (key, value) in later {
                merge(base.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::Array(base), Value::Array(later)) => base.extend(later),
        (_, Value::Null) => {}
        (base, later) => *base = later,
    }
}

fn load_all(
    files: impl IntoIterator<Item: AsRef<Path>>,
    dir: &Path,
    depth: usize,
) -> Result<Value, String> {
    let mut merged = Value::Null;
    let files = files.into_iter().map(|file| read(file.as_ref()));
    for document in files.collect::<Result<Vec<_>, _>>()?.into_iter().flatten() {
        for include in items(&document["include"]) {
            let paths = one_or_many(include.get("path").unwrap_or(include));
            let files = Vec::from_iter(paths.iter().map(|path| dir.join(text(path))));
            if let Some(first) = files.first()
                && depth < MAX_DEPTH
            {
                merge(&mut merged, load_all(&files, &first.with_file_name("."), depth + 1)?);
            }
        }
        let mut extended = document.clone();
        let services = extended.get_mut("services").and_then(Value::as_object_mut);
        for (name, service) in services.into_iter().flatten() {
            *service = extended_service(&document, name, dir, depth)?;
        }
        merge(&mut merged, extended);
    }
    Ok(merged)
}

fn extended_service(
    document: &Value,
    name: &str,
    dir: &Path,
    depth: usize,
) -> Result<Value, String> {
    let service = &document["services"][name];
    let extends = &service["extends"];
    let mut merged = Value::Null;
    if let Some(base) = extends.get("service").unwrap_or(extends).as_str()
        && depth < MAX_DEPTH
    {
        merged = match extends["file"].as_str().map(|file| dir.join(file)) {
            Some(file) => {
                let other = read(&file)?.pop().unwrap_or_default();
                extended_service(&other, base, &file.with_file_name("."), depth + 1)?
            }
            None => extended_service(document, base, dir, depth + 1)?,
        };
    }
    merge(&mut merged, service.clone());
    Ok(merged)
}

fn one_or_many(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// The documents of a file. Only Compose can read some, such as one whose path has a variable.
fn read(file: &Path) -> Result<Vec<Value>, String> {
    let bytes = std::fs::read(file).unwrap_or_default();
    let text = decode_text(&bytes).map_err(|error| format!("{}, {error}", file.display()))?;
    Ok(parse(text))
}

pub(super) fn parse(text: &str) -> Vec<Value> {
    let mut loader = TagMarker::default();
    let _unreadable = Parser::new_from_str(text).load(&mut loader, true);
    let mut documents = Vec::from_iter(loader.0.documents().iter().cloned().map(yaml_to_json));
    documents.iter_mut().for_each(expand_merge_keys);
    documents
}

/// Applies YAML's `<<`, which adds only the keys that a mapping lacks.
fn expand_merge_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(expand_merge_keys),
        Value::Object(entries) => {
            entries.values_mut().for_each(expand_merge_keys);
            let bases = entries.remove("<<").unwrap_or_default();
            for (key, value) in one_or_many(&bases).iter().filter_map(Value::as_object).flatten() {
                entries.entry(key).or_insert_with(|| value.clone());
            }
        }
        _ => {}
    }
}

/// A loader that turns Compose's tags into [`REPLACES`]. The library's own one discards them.
#[derive(Default)]
struct TagMarker(YamlLoader);

impl MarkedEventReceiver for TagMarker {
    fn on_event(&mut self, event: Event, mark: Marker) {
        let marker = || Event::Scalar(REPLACES.to_owned(), TScalarStyle::Plain, 0, None);
        let events = match &event {
            Event::Scalar(.., Some(tag)) if tag.handle == "!" => vec![marker()],
            Event::SequenceStart(_, Some(tag)) if tag.handle == "!" => vec![event, marker()],
            Event::MappingStart(_, Some(tag)) if tag.handle == "!" => {
                vec![event, marker(), marker()]
            }
            _ => vec![event],
        };
        for event in events {
            self.0.on_event(event, mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_limit_is_lost_only_to_a_later_entry_for_the_same_file() {
        let limited = json!({"source": "j", KEY: {"field": "user"}});
        let plain = json!({"source": "j", "target": "/run/secrets/j"});
        let beside = json!({"source": "j", "target": "all"});
        let on_purpose = json!({"source": "j", KEY: {REPLACES: REPLACES}});
        for (later, resolved, is_lost) in [
            (json!("j"), vec![plain.clone()], true),
            (on_purpose, vec![plain], false),
            (beside.clone(), vec![limited.clone(), beside], false),
        ] {
            let declared = [limited.clone(), later];
            let lost = Vec::from_iter(lost_keys(&declared, &resolved).map(|(_, limit)| limit));
            assert_eq!(lost, Vec::from_iter(is_lost.then_some(Limit::Field)), "{declared:?}");
        }
    }

    #[test]
    fn only_a_key_that_is_dropped_by_accident_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["base.yaml", "later.yaml"].map(|name| dir.path().join(name));
        let base = "\u{feff}x-a: &a {x-keyhole: {env: {A: a}}}\r\nservices: {web: {<<: *a}}";
        std::fs::write(&files[0], base).unwrap();
        for (name, service, is_dropped) in [
            ("web", "{x-keyhole: {env: {B: b}}}", true),
            ("web", "{x-keyhole: !override {env: {B: b}}}", false),
            ("web", "{x-keyhole: {env: {A: !reset null, B: b}}}", false),
            ("web", "!override {x-keyhole: {env: {B: b}}}", false),
            ("job", "{x-keyhole: {env: {B: b}}}", false),
            ("job", "{extends: {file: base.yaml, service: web}, x-keyhole: {env: {B: b}}}", true),
            ("job", "{extends: job, x-keyhole: {env: {B: b}}}", false),
        ] {
            std::fs::write(&files[1], format!("services: {{{name}: {service}}}")).unwrap();
            let declared = &load_all(&files, dir.path(), 0).unwrap()["services"][name][KEY];
            let path = missing(declared, &json!({"env": {"B": "b"}}));
            assert_eq!(path.as_deref(), is_dropped.then_some(".env.A"), "{service}");
            assert_eq!(missing(declared, &json!({"env": {"A": "a", "B": "b"}})), None);
        }
    }

    #[test]
    fn a_file_in_another_encoding_is_not_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("compose.yaml");
        std::fs::write(dir.path().join("base.yaml"), b"\xff\xfe{\0}\0").unwrap();
        for text in
            ["include: [base.yaml]", "services: {a: {extends: {file: base.yaml, service: b}}}"]
        {
            std::fs::write(&file, text).unwrap();
            let error = load_all([&file], dir.path(), 0).unwrap_err();
            assert!(error.contains("base.yaml, line 1: this is not UTF-8"), "{error}");
        }
    }
}
