//! Parses and builds the URLs of the pages.

use std::collections::BTreeMap;

use percent_encoding::{
    AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode,
};

const IN_PATH: &AsciiSet = &CONTROLS.add(b' ');
const IN_NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The kinds of objects that have pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObjectKind {
    Secret,
    Service,
    Node,
}

impl ObjectKind {
    pub(super) const ALL: [Self; 3] = [Self::Secret, Self::Service, Self::Node];

    pub(super) fn list_path(self) -> &'static str {
        match self {
            Self::Secret => "/secrets",
            Self::Service => "/services",
            Self::Node => "/nodes",
        }
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Secret => "Secrets",
            Self::Service => "Services",
            Self::Node => "Nodes",
        }
    }

    pub(super) fn path(self, name: &str) -> String {
        format!("{}/{}", self.list_path(), utf8_percent_encode(name, IN_NAME))
    }
}

/// What a page shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Route {
    Overview,
    Search,
    History,
    List(ObjectKind),
    Object(ObjectKind, String),
}

impl Route {
    pub(crate) fn parse(path: &str) -> Option<Self> {
        match path.trim_end_matches('/') {
            "" => Some(Self::Overview),
            "/search" => Some(Self::Search),
            "/history" => Some(Self::History),
            path => ObjectKind::ALL.into_iter().find_map(|kind| {
                match path.strip_prefix(kind.list_path())? {
                    "" => Some(Self::List(kind)),
                    rest => Some(Self::Object(
                        kind,
                        percent_decode_str(rest.strip_prefix('/')?).decode_utf8().ok()?.into(),
                    )),
                }
            }),
        }
    }
}

/// A URL's query string.
#[derive(Debug, Clone, Default)]
pub(crate) struct Query(BTreeMap<String, String>);

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        let pairs = form_urlencoded::parse(text.as_bytes());
        Self(pairs.map(|(key, value)| (key.into_owned(), value.trim().to_owned())).collect())
    }

    pub(super) fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    /// `path` with this query, in which `key` has another value. Empty values are left out.
    pub(super) fn link(&self, path: &str, key: &str, value: &str) -> String {
        let pairs: Vec<_> = self
            .0
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .filter(|(other, _)| *other != key)
            .chain([(key, value)])
            .filter(|(_, value)| !value.is_empty())
            .map(|(key, value)| {
                format!(
                    "{}={}",
                    utf8_percent_encode(key, IN_NAME),
                    utf8_percent_encode(value, IN_NAME)
                )
            })
            .collect();
        format!("{path}?{}", pairs.join("&"))
    }
}

/// Extracts the path and query from a path or a full URL. `None` if there is no such page.
pub(super) fn path_from_arg(text: &str) -> Option<String> {
    let text = text.split('#').next()?;
    let text = text
        .strip_prefix("http://")
        .map_or(text, |rest| rest.split_once('/').map_or("", |(_, path)| path));
    let path = format!("/{}", utf8_percent_encode(text.trim_start_matches('/'), IN_PATH));
    Route::parse(path.split('?').next()?).map(|_| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_leads_to_its_object_whatever_the_name() {
        let name = "a/b?c#d é";
        assert_eq!(
            Route::parse(&ObjectKind::Node.path(name)),
            Some(Route::Object(ObjectKind::Node, name.into()))
        );
        let link = Query::parse("q=+a+%26b+&after=x&bare").link("/nodes", "after", "");
        assert_eq!(link, "/nodes?q=a%20%26b");
    }

    #[test]
    fn a_pasted_url_loses_its_port_and_its_token() {
        assert_eq!(
            path_from_arg("http://127.0.0.1:1/history?secret=db#token").as_deref(),
            Some("/history?secret=db")
        );
        assert_eq!(path_from_arg("secrets/db").as_deref(), Some("/secrets/db"));
        assert_eq!(path_from_arg("/secretsdb"), None);
    }
}
