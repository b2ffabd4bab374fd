//! Components that the pages share. `html!` escapes all text, and nothing here bypasses that.

use std::collections::BTreeMap;

use keyhole_proto::v1;
use keyhole_terminal::render::timestamp::TemplateTime;
use keyhole_terminal::text::time;
use maud::{DOCTYPE, Html, Output, ToHtml, html};

use super::route::{ObjectKind, Query, Route};

/// The row limit of a table without pagination.
pub(super) const MAX_ROWS: usize = 200;

/// A rendered page. The browser patches only what has changed. It recognises a row that has moved
/// by the first `data-key` in it.
pub(super) struct Page {
    pub(super) title: String,
    pub(super) sections: Vec<Html>,
}

/// How much attention a state needs, worst first. Each has a sign of its own, beside its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tone {
    Critical,
    Warning,
    Uncertain,
    Busy,
    Plain,
    Good,
}

impl Tone {
    /// Sorts the worst rows first. Rows that need no attention keep their order.
    pub(super) fn rank(self) -> Self {
        self.min(Self::Plain)
    }
}

/// A state, in a few words.
#[derive(Debug, Clone)]
pub(super) struct Badge {
    pub(super) tone: Tone,
    text: String,
}

pub(super) fn ago(at: u64, now: u64) -> Html {
    html! { time datetime=(timestamp(at)) title=(timestamp(at)) { (time::ago(at, now).to_lowercase()) } }
}

/// Such as `2027-01-02T15:04:05Z`.
pub(super) fn timestamp(at: u64) -> String {
    humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + std::time::Duration::from_nanos(at))
        .to_string()
}

/// The page without its data. It is served without authentication.
pub(super) fn frame(route: &Route, query: &Query) -> Html {
    let tab = |path: &str, title: &str, is_open: bool| html! { a href=(path) aria-current=[is_open.then_some("page")] { (title) } };
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Keyhole" }
                link rel="icon" href="/icon.svg";
                link rel="stylesheet" href="/ui.css";
                script type="module" src="/ui.js" {}
            }
            body {
                a.skip href="#main" { "Skip to the content" }
                header {
                    a.brand href="/" { img src="/icon.svg" alt="" width="20" height="20"; "Keyhole" }
                    span.label title="To change something, copy its command to a terminal." { "read-only" }
                    nav aria-label="Pages" {
                        (tab("/", "Overview", *route == Route::Overview))
                        @for kind in ObjectKind::ALL {
                            (tab(kind.list_path(), kind.title(), matches!(route, Route::List(active) | Route::Object(active, _) if *active == kind)))
                        }
                        (tab("/history", "History", *route == Route::History))
                    }
                    form role="search" action="/search" {
                        input #search type="search" name="q" value=(query.get("q")) placeholder="Name or label"
                            aria-label="Search names and labels" aria-keyshortcuts="/" autocomplete="off" spellcheck="false";
                    }
                }
                p #notice role="status" { noscript { "This page needs JavaScript." } }
                main #main tabindex="-1" {}
            }
        }
    }
}

pub(super) fn badge(tone: Tone, text: impl Into<String>) -> Badge {
    Badge { tone, text: text.into() }
}

/// Stands in for a state until the nodes have reported it.
pub(super) fn checking() -> Badge {
    badge(Tone::Plain, "checking")
}

impl ToHtml for Badge {
    fn append_html_to(&self, output: &mut Output) {
        let (class, sign) = match self.tone {
            Tone::Critical => ("critical", "✕"),
            Tone::Warning => ("warning", "!"),
            Tone::Uncertain => ("doubt", "?"),
            Tone::Busy => ("busy", "→"),
            Tone::Plain => ("plain", "○"),
            Tone::Good => ("good", "✓"),
        };
        let badge =
            html! { span.state.(class) { span.sign aria-hidden="true" { (sign) } (self.text) } };
        output.push(badge);
    }
}

/// A cell that identifies its row across updates.
pub(super) fn keyed(key: impl ToHtml, content: impl ToHtml) -> Html {
    html! { span data-key=(key) { (content) } }
}

pub(super) fn link(kind: ObjectKind, name: &str) -> Html {
    html! { a href=(kind.path(name)) { (name) } }
}

/// Links to a node by its id, because two nodes can have one name.
pub(super) fn node_link(id: &str, hostname: &str) -> Html {
    html! { a href=(ObjectKind::Node.path(id)) { (hostname) } }
}

/// The first few of these names.
pub(super) fn links(kind: ObjectKind, names: &[String]) -> Html {
    const SHOWN: usize = 4;
    html! {
        @for (index, name) in names.iter().take(SHOWN).enumerate() { @if index > 0 { ", " } (link(kind, name)) }
        @if names.len() > SHOWN { span.quiet { " and " (names.len() - SHOWN) " more" } }
        @if names.is_empty() { span.quiet { "none" } }
    }
}

/// Each label links to the list of the objects that have it.
pub(super) fn labels(kind: ObjectKind, labels: &BTreeMap<String, String>) -> Html {
    html! {
        @for (key, value) in labels {
            @let label = format!("{key}={value}");
            a.label title=(label) href=(Query::default().link(kind.list_path(), "label", &label)) {
                bdi { (key) @if !value.is_empty() { "=" (value) } }
            }
            " "
        }
    }
}

/// A shell command with a copy button.
pub(super) fn command(text: &str) -> Html {
    html! { span.command { code { (text) } button type="button" data-copy=(text) aria-label={ "Copy " (text) } { "Copy" } } }
}

/// The header of an object's page. It links to the history with the query `filter=key`.
pub(super) fn heading(filter: &str, key: &str, name: &str, facts: &Html) -> Html {
    html! {
        p.kind { (filter) }
        div.title { h1 { (name) } a.button href=(Query::default().link("/history", filter, key)) { "History" } }
        (facts)
    }
}

/// A table, or the sentence `empty`. On a narrow screen, each cell has its heading beside it.
pub(super) fn table<const N: usize>(
    headings: [&str; N],
    rows: impl ExactSizeIterator<Item = [Html; N]>,
    empty: &Html,
) -> Html {
    let count = rows.len();
    html! {
        @if count == 0 {
            p.empty { (empty) }
        } @else {
            table {
                thead { tr { @for heading in headings { th scope="col" { (heading) } } } }
                tbody {
                    @for row in rows.take(MAX_ROWS) {
                        tr { @for (heading, cell) in headings.iter().zip(row) { td data-heading=(heading) { div { (cell) } } } }
                    }
                }
            }
            @if count > MAX_ROWS { p.quiet { "Showing the first " (MAX_ROWS) " of " (count) "." } }
        }
    }
}

pub(super) fn text(text: impl std::fmt::Display) -> Html {
    html! { (text.to_string()) }
}

pub(super) fn node_state(node: &v1::NodeInfo, now: u64) -> Html {
    html! {
        @match (node.connected, node.availability()) {
            _ if node.lapses_at.is_some() => (badge(Tone::Plain, "expired, can return")),
            (false, _) => { (badge(Tone::Warning, "offline")) (last_seen(node.away_since, now)) },
            (true, v1::Availability::Drain) => (badge(Tone::Plain, "online, drained")),
            (true, v1::Availability::Pause) => (badge(Tone::Plain, "online, paused")),
            (true, _) => (badge(Tone::Good, "online")),
        }
    }
}

/// `at` is 0 if unknown.
pub(super) fn last_seen(at: u64, now: u64) -> Html {
    html! { @if at != 0 { span.quiet { ", last seen " (ago(at, now)) } } }
}

/// The expiry date of a version, if it has one.
pub(super) fn expiry(version: &v1::VersionInfo, now: u64) -> Html {
    let at = version.expires_at;
    html! {
        @if at != 0 {
            time datetime=(timestamp(at)) title=(time::expiry(at, now)) { (TemplateTime(at).format("2006-01-02")) }
        }
    }
}
