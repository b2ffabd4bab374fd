//! Finds out whether a project's own files append a query to the `url` of a login.

use keyhole_rotator::sources::url_form::UrlForm;
use serde_json::Value;

use super::extension::KEY;
use crate::database::UrlNeed;
use crate::http::{items, text};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UrlUse {
    AppendsQuery,
    Other,
}

/// `key` is the login's key in the compose file. A script inside an image stays unseen.
pub(super) fn need(config: &Value, key: &str) -> UrlNeed {
    let all = |kind: &str| config[kind].as_object().into_iter().flatten();
    let mut uses = Vec::new();
    for (name, secret) in all("secrets") {
        let found = template_uses(text(&secret[KEY]["template"]), key);
        uses.extend(found.map(|found| (found, format!("template {name}"))));
    }
    for (name, service) in all("services") {
        uses.extend(service_use(service, key).map(|found| (found, format!("service {name}"))));
    }
    let first = |kind| uses.iter().find(|(found, _)| *found == kind).map(|(_, user)| user.clone());
    match (first(UrlUse::AppendsQuery), first(UrlUse::Other)) {
        (None, _) => UrlNeed::Unknown,
        (Some(_), None) => UrlNeed::Form(UrlForm::Plain),
        (Some(appender), Some(other)) => UrlNeed::Disputed { appender, other },
    }
}

fn template_uses(template: &str, key: &str) -> impl Iterator<Item = UrlUse> {
    let actions = template.split("{{").filter_map(|part| part.split_once("}}"));
    let urls = actions.filter(move |(action, _)| {
        let has_word = |word: &str| action.split(['"', '`']).any(|part| part == word);
        has_word(key) && has_word("url")
    });
    urls.map(
        |(_, rest)| {
            if rest.trim_start().starts_with('?') { UrlUse::AppendsQuery } else { UrlUse::Other }
        },
    )
}

fn service_use(service: &Value, key: &str) -> Option<UrlUse> {
    let mut expansions = Vec::new();
    for (name, source) in service[KEY]["env"].as_object().into_iter().flatten() {
        if source["secret"] == key && source["field"] == "url" {
            expansions.extend([format!("${name}?"), format!("${{{name}}}?")]);
        }
    }
    for used in items(&service["secrets"]) {
        if used["source"] == key && used[KEY]["field"] == "url" {
            // As in `$(cat /run/secrets/db_login)?`.
            expansions.push(format!("{})?", used["target"].as_str().unwrap_or(key)));
        }
    }
    if expansions.is_empty() {
        return None;
    }
    let mut words = items(&service["entrypoint"]).iter().chain(items(&service["command"]));
    let appends = words.any(|word| {
        let unquoted = text(word).replace(['"', '\'', '\\'], "");
        expansions.iter().any(|expansion| unquoted.contains(expansion))
    });
    Some(if appends { UrlUse::AppendsQuery } else { UrlUse::Other })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn is_appended(config: &Value, key: &str) -> bool {
        need(config, key) == UrlNeed::Form(UrlForm::Plain)
    }

    #[test]
    fn one_user_does_not_decide_for_another() {
        let config = json!({
            "secrets": {"dsn": {KEY: {"template": r#"{{ secret "db" | field "url" }}?a=b"#}}},
            "services": {"db": {}, "web": {KEY: {"env": {"URL": {"secret": "db", "field": "url"}}}}},
        });
        let (appender, other) = ("template dsn".to_owned(), "service web".to_owned());
        assert_eq!(need(&config, "db"), UrlNeed::Disputed { appender, other });
    }

    #[test]
    fn only_a_question_mark_after_this_url_counts() {
        for (template, appends) in [
            (r#"{{ secret "db" | field "url" }}?sslmode=disable"#, true),
            (r#"URL={{secret "db"|field "url" -}} ?a=b"#, true),
            (r#"{{ secret "db" | field "url" }}&a=b"#, false),
            (r#"{{ secret "db2" | field "url" }}?a=b"#, false),
            (r#"/{{ secret "db" | field "dbname" }}?a=b"#, false),
        ] {
            let config = json!({"secrets": {"other": {KEY: {"template": template}}}});
            assert_eq!(is_appended(&config, "db"), appends, "{template}");
        }
        for (script, appends) in [
            (r#"app "$URL"?a=b"#, true),
            ("app ${URL}?a=b", true),
            ("app $(cat /run/secrets/db)?a=b", true),
            ("app ${URL?} ${URL%%[?]*}?a=b $URL2?a", false),
        ] {
            let service = json!({
                "command": ["sh", "-c", script],
                "secrets": [{"source": "db", KEY: {"field": "url"}}],
                KEY: {"env": {"URL": {"secret": "db", "field": "url"}}},
            });
            assert_eq!(
                is_appended(&json!({"services": {"web": service}}), "db"),
                appends,
                "{script}"
            );
        }
    }
}
