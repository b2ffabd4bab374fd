//! Components that the pages share. `html!` escapes all text, and nothing here uses `PreEscaped`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use keyhole_client::manager::ManagerClient;
use keyhole_proto::v1;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time;
use maud::{DOCTYPE, Markup, html};
use tonic::Code;

use super::route::{ObjectKind, Query, Route};

/// The row limit of a table without pagination.
pub(super) const MAX_ROWS: usize = 200;

/// What a page needs to fetch its data.
pub(super) struct PageContext<'a> {
    pub(super) manager: ManagerClient,
    pub(super) query: &'a Query,
    pub(super) now: u64,
    pub(super) is_audit_denied: &'a AtomicBool,
}

/// A rendered page. The browser replaces only the sections that have changed,
/// so the others keep focus and selection.
pub(super) struct Page {
    pub(super) title: String,
    pub(super) sections: Vec<Markup>,
}

/// How much attention a state needs. Each has a sign of its own, beside its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tone {
    Good,
    Plain,
    Uncertain,
    Bad,
}

impl PageContext<'_> {
    /// Queries the audit log. Returns `None` if the role may not do that.
    /// A denial is cached, because each one is audited.
    pub(super) async fn audit(
        &mut self,
        query: v1::AuditQuestion,
    ) -> Result<Option<v1::AuditAnswer>, Failure> {
        if self.is_audit_denied.load(Ordering::Relaxed) {
            return Ok(None);
        }
        match self.manager.api.ask_audit(query).await {
            Err(status) if status.code() == Code::PermissionDenied => {
                self.is_audit_denied.store(true, Ordering::Relaxed);
                Ok(None)
            }
            answer => Ok(Some(answer?.into_inner())),
        }
    }

    pub(super) fn ago(&self, at: u64) -> Markup {
        html! { time datetime=(timestamp(at)) title=(timestamp(at)) { (time::ago(at, self.now).to_lowercase()) } }
    }
}

/// Such as `2027-01-02T15:04:05Z`.
pub(super) fn timestamp(at: u64) -> String {
    humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + std::time::Duration::from_nanos(at))
        .to_string()
}

/// The page without its data. It is served without authentication.
pub(super) fn frame(route: &Route, query: &Query) -> Markup {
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
                script src="/ui.js" defer {}
            }
            body {
                a.skip href="#main" { "Skip to the content" }
                header {
                    a.brand href="/" { img src="/icon.svg" alt="" width="20" height="20"; "Keyhole" }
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

pub(super) fn state(tone: Tone, word: &str) -> Markup {
    let (class, sign) = match tone {
        Tone::Good => ("good", "✓"),
        Tone::Plain => ("plain", "○"),
        Tone::Uncertain => ("doubt", "?"),
        Tone::Bad => ("bad", "!"),
    };
    html! { span.state.(class) { span.sign aria-hidden="true" { (sign) } (word) } }
}

pub(super) fn link(kind: ObjectKind, name: &str) -> Markup {
    html! { a href=(kind.path(name)) { (name) } }
}

/// Links to a node by its id, because two nodes can have one name.
pub(super) fn node_link(id: &str, hostname: &str) -> Markup {
    html! { a href=(ObjectKind::Node.path(id)) { (hostname) } }
}

/// The first few of these names.
pub(super) fn links(kind: ObjectKind, names: &[String]) -> Markup {
    const SHOWN: usize = 4;
    html! {
        @for (index, name) in names.iter().take(SHOWN).enumerate() { @if index > 0 { ", " } (link(kind, name)) }
        @if names.len() > SHOWN { span.quiet { " and " (names.len() - SHOWN) " more" } }
        @if names.is_empty() { span.quiet { "none" } }
    }
}

pub(super) fn labels(labels: &BTreeMap<String, String>) -> Markup {
    html! { @for (key, value) in labels { bdi.label { (key) @if !value.is_empty() { "=" (value) } } " " } }
}

/// A shell command with a copy button.
pub(super) fn command(text: &str) -> Markup {
    html! { span.command { code { (text) } button type="button" data-copy=(text) aria-label={ "Copy " (text) } { "Copy" } } }
}

pub(super) fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The header of an object's page. It links to the history with the query `filter=key`.
pub(super) fn heading(filter: &str, key: &str, name: &str, facts: &Markup) -> Markup {
    html! {
        p.kind { (filter) }
        div.title { h1 { (name) } a.button href=(Query::default().link("/history", filter, key)) { "History" } }
        (facts)
    }
}

/// A table, or the sentence `empty`. On a narrow screen, each cell has its heading beside it.
pub(super) fn table<const N: usize>(
    headings: [&str; N],
    rows: impl ExactSizeIterator<Item = [Markup; N]>,
    empty: &Markup,
) -> Markup {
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
            @if count > MAX_ROWS { p.quiet { "These are the first " (MAX_ROWS) " of " (count) "." } }
        }
    }
}

pub(super) fn text(text: impl std::fmt::Display) -> Markup {
    html! { (text.to_string()) }
}

pub(super) fn node_state(node: &v1::NodeInfo, ctx: &PageContext<'_>) -> Markup {
    html! {
        @match (node.connected, node.availability()) {
            (false, _) => { (state(Tone::Bad, "away")) @if node.away_since != 0 { span.quiet { ", left " (ctx.ago(node.away_since)) } } },
            (true, v1::Availability::Drain) => (state(Tone::Plain, "drained")),
            (true, v1::Availability::Pause) => (state(Tone::Plain, "paused")),
            (true, _) => (state(Tone::Good, "connected")),
        }
    }
}
