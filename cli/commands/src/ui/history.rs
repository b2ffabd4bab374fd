//! The changes and the reads, and their export.
//!
//! Invariant: if the audit log may have a gap, both the page and the export say so.

use std::collections::BTreeSet;

use keyhole_proto::v1::{self, AuditKind};
use keyhole_state::parse_uid;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time;
use maud::{Html, html};
use serde::Serialize;
use tonic::Status;

use super::components::{Page, Tone, badge, keyed, link, node_link, table, text, timestamp};
use super::context::PageContext;
use super::route::{ObjectKind, Query};
use crate::audit::query::{WHOLE_DAYS, read_note, version_ranges};
use crate::audit::time_arg::TimeArg;

const DEFAULT_SINCE: &str = "7d";
const PAGE_ROWS: usize = 100;
const FILTERS: [(&str, &str, &str); 6] = [
    ("secret", "Secret", ""),
    ("service", "Service", ""),
    ("node", "Node", ""),
    ("operator", "Operator", ""),
    ("since", "Since", DEFAULT_SINCE),
    ("until", "Until", "now"),
];

/// A change or a read.
#[derive(Debug, Default, Serialize)]
struct Event {
    #[serde(skip)]
    at: u64,
    time: String,
    action: String,
    by: String,
    secret: String,
    service: String,
    node: String,
    #[serde(skip)]
    node_id: String,
    outcome: String,
    details: String,
}

#[derive(Debug, Default, Serialize)]
struct Timeline {
    /// The newest comes first.
    events: Vec<Event>,
    /// Why events may be missing.
    gaps: BTreeSet<String>,
}

impl Event {
    fn from_row(kind: AuditKind, row: v1::AuditRow, now: u64) -> Self {
        let (action, by, details) = if kind == AuditKind::Changes {
            (row.action, row.actor, row.text)
        } else {
            let mut details =
                vec![format!("version {}", version_ranges(&row.versions)), read_note(&row)];
            if row.last != row.first {
                details.push(format!("again until {}", time::day(row.last, now)));
            }
            details.retain(|detail| !detail.is_empty());
            ("read".to_owned(), row.program, details.join(", "))
        };
        let v1::AuditRow { first: at, secret, service, node, node_id, outcome, .. } = row;
        Self {
            at,
            time: timestamp(at),
            action,
            by,
            secret,
            service,
            node,
            node_id,
            outcome,
            details,
        }
    }
}

async fn fetch_timeline(ctx: &mut PageContext<'_>) -> Result<Timeline, Failure> {
    let query = ctx.query;
    let parse_time = |text: &str| TimeArg::parse(text).map_err(Status::invalid_argument);
    let since = match query.get("since") {
        "" => DEFAULT_SINCE,
        since => since,
    };
    let filter = v1::AuditQuestion {
        secret: query.get("secret").to_owned(),
        service: query.get("service").to_owned(),
        node: query.get("node").to_owned(),
        actor: query.get("operator").to_owned(),
        since: parse_time(since)?.nanos(ctx.now),
        until: match query.get("until") {
            "" | "now" => 0,
            until => parse_time(until)?.last_nanos(ctx.now),
        },
        ..Default::default()
    };
    let ends_before_start = filter.until != 0 && filter.until <= filter.since;
    if filter.since > ctx.now || ends_before_start {
        return Err(
            Status::invalid_argument("Since must be earlier than Until; times are UTC").into()
        );
    }

    let mut timeline = Timeline::default();
    let mut kinds = vec![AuditKind::Changes];
    // An operator cannot read values, but a local user can.
    if filter.actor.is_empty() || parse_uid(&filter.actor).is_some() {
        kinds.push(AuditKind::Reads);
    }
    for kind in kinds {
        let answer = ctx.audit(v1::AuditQuestion { kind: kind.into(), ..filter.clone() }).await?;
        let answer = answer.ok_or_else(|| {
            Status::permission_denied("only an admin or an auditor may query the audit log")
        })?;
        timeline
            .events
            .extend(answer.rows.into_iter().map(|row| Event::from_row(kind, row, ctx.now)));
        timeline.gaps.extend(answer.notes);
        timeline.gaps.extend(answer.gaps.into_iter().map(|gap| match gap.until {
            u64::MAX => gap.why,
            until => format!("until {}: {}", timestamp(until), gap.why),
        }));
    }
    timeline.events.sort_by_key(|event| std::cmp::Reverse(event.at));
    Ok(timeline)
}

pub(super) async fn page(ctx: &mut PageContext<'_>) -> Result<Page, Failure> {
    let timeline = fetch_timeline(ctx).await?;
    Ok(page_with(ctx.query, events(&timeline, ctx.query, ctx.now)))
}

/// The page for a filter that was refused. The form stays, so that the filter can be corrected.
pub(super) fn filter_error(query: &Query, failure: &Failure) -> Page {
    let message = failure.to_string().replace("--since", "Since");
    page_with(
        query,
        html! { p.empty role="alert" { (badge(Tone::Warning, "Check the filters:")) " " (message) } },
    )
}

fn page_with(query: &Query, events: Html) -> Page {
    let form = html! {
        div.title {
            h1 { "History" }
            @for format in ["csv", "json"] {
                button type="button" data-export=(query.link("/export", "format", format)) data-file={ "keyhole-history." (format) } { "Export " (format.to_uppercase()) }
            }
        }
        form.filters action="/history" {
            @for (name, title, hint) in FILTERS {
                label { (title) input name=(name) value=(query.get(name)) placeholder=(hint) autocomplete="off" spellcheck="false"; }
            }
            button type="submit" { "Filter" }
        }
    };
    Page { title: "History".to_owned(), sections: vec![form, events] }
}

fn event_row(event: &Event, now: u64) -> [Html; 4] {
    let description = html! {
        @if event.action == "read" {
            (link(ObjectKind::Secret, &event.secret)) " in " (link(ObjectKind::Service, &event.service)) " on " (node_link(&event.node_id, &event.node)) ", "
        }
        bdi { (event.details) }
    };
    let action = html! { @if event.outcome == "refused" { (badge(Tone::Warning, "refused")) " " } code { (event.action) } };
    [
        keyed(
            event.at,
            html! { time title=(event.time) { (time::day_and_minute(event.at, now)) } },
        ),
        action,
        html! { bdi { (event.by) } },
        description,
    ]
}

fn events(timeline: &Timeline, query: &Query, now: u64) -> Html {
    let (reads, changes): (Vec<_>, Vec<_>) =
        timeline.events.iter().partition(|event| event.action == "read");
    html! {
        @for gap in &timeline.gaps { p { (badge(Tone::Uncertain, "May be incomplete:")) " " (gap) } }
        h2 { "Changes" }
        (paged_table(&changes, "page", query, now))
        h2 { "Reads" }
        p.quiet { (WHOLE_DAYS) }
        (paged_table(&reads, "reads", query, now))
    }
}

/// `key` is the query's parameter with the number of the page.
fn paged_table(events: &[&Event], key: &str, query: &Query, now: u64) -> Html {
    let page = query.get(key).parse::<u32>().unwrap_or(0) as usize;
    let rows =
        events.iter().skip(page * PAGE_ROWS).take(PAGE_ROWS).map(|event| event_row(event, now));
    let link = |page: usize| query.link("/history", key, &page.to_string());
    html! {
        (table(["Time (UTC)", "Action", "By", "What"], rows, &text("No audit events match these filters.")))
        nav.pages aria-label="More rows" {
            @if page > 0 { a.button href=(link(page - 1)) { "Newer" } }
            @if events.len() > (page + 1) * PAGE_ROWS { a.button rel="next" href=(link(page + 1)) { "Older" } }
        }
    }
}

pub(super) async fn export(ctx: &mut PageContext<'_>) -> Result<String, Failure> {
    let timeline = fetch_timeline(ctx).await?;
    if ctx.query.get("format") == "json" {
        return serde_json::to_string_pretty(&timeline).map_err(Failure::new);
    }
    let gaps = timeline.gaps.into_iter().map(|details| Event {
        action: "incomplete".to_owned(),
        details,
        ..Event::default()
    });
    let mut csv = "time,action,by,secret,service,node,outcome,details\r\n".to_owned();
    for event in gaps.chain(timeline.events) {
        let Event { time, action, by, secret, service, node, outcome, details, .. } = event;
        let cells = [time, action, by, secret, service, node, outcome, details];
        csv += &cells.map(|text| csv_cell(&text)).join(",");
        csv += "\r\n";
    }
    Ok(csv)
}

/// Guards against CSV injection: a program chooses its own name, and a spreadsheet would evaluate a
/// name that starts like a formula. Some split at `;` despite the quotes, so that starts a cell too.
fn csv_cell(text: &str) -> String {
    let mut escaped = String::new();
    for part in keyhole_terminal::text::printable(text).split_inclusive(';') {
        if part.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']) {
            escaped.push('\'');
        }
        escaped += part;
    }
    format!("\"{}\"", escaped.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_formula_stays_text() {
        let cells = ["=1+1", "\t@x", "a;-2", "say \"a\",\nb"].map(csv_cell);
        assert_eq!(cells, ["\"'=1+1\"", "\"' @x\"", "\"a;'-2\"", "\"say \"\"a\"\", b\""]);
    }
}
