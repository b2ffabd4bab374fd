//! Changes and reads on one time line, and their export.
//!
//! Invariant: if the audit may lack a row, page and export say so.

use std::collections::BTreeSet;

use keyhole_proto::v1::{self, AuditKind};
use maud::{Markup, html};
use serde::Serialize;
use tonic::{Code, Status};

use super::parts::{Page, PageRequest, Tone, exact, link, node_link, state, table, text};
use super::route::{ObjectKind, Query};
use crate::commands::audit::questions::{Moment, note, ranges};
use crate::terminal::failure::Failure;
use crate::terminal::text::time;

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
struct TimeLine {
    /// The newest comes first.
    events: Vec<Event>,
    /// Why events may be missing.
    gaps: BTreeSet<String>,
}

impl Event {
    fn of(kind: AuditKind, row: v1::AuditRow, now: u64) -> Self {
        let (action, by, details) = if kind == AuditKind::Changes {
            (row.action, row.actor, row.text)
        } else {
            let again = (row.last != row.first)
                .then(|| format!("again until {}", time::day(row.last, now)));
            let parts =
                [Some(format!("version {}", ranges(&row.versions))), Some(note(&row)), again];
            (
                "read".to_owned(),
                row.program,
                Vec::from_iter(parts.into_iter().flatten().filter(|it| !it.is_empty())).join(", "),
            )
        };
        let v1::AuditRow { first: at, secret, service, node, node_id, outcome, .. } = row;
        Self { at, time: exact(at), action, by, secret, service, node, node_id, outcome, details }
    }
}

async fn time_line(ask: &mut PageRequest<'_>) -> Result<TimeLine, Failure> {
    let query = ask.query;
    let moment = |text: &str| Moment::parse(text).map_err(Status::invalid_argument);
    let question = v1::AuditQuestion {
        secret: query.get("secret").to_owned(),
        service: query.get("service").to_owned(),
        node: query.get("node").to_owned(),
        actor: query.get("operator").to_owned(),
        since: moment(
            Some(query.get("since")).filter(|it| !it.is_empty()).unwrap_or(DEFAULT_SINCE),
        )?
        .nanos(ask.now),
        until: if matches!(query.get("until"), "" | "now") {
            0
        } else {
            moment(query.get("until"))?.last_nanos(ask.now)
        },
        ..Default::default()
    };
    if question.since > ask.now || (1..=question.since).contains(&question.until) {
        return Err(Status::invalid_argument(
            "the period does not begin before its end; times are UTC",
        )
        .into());
    }
    let mut line = TimeLine::default();
    // Operators cannot read values.
    let reads = question.actor.is_empty().then_some(AuditKind::Reads);
    for kind in [AuditKind::Changes].into_iter().chain(reads) {
        let answer = ask.audit(v1::AuditQuestion { kind: kind.into(), ..question.clone() }).await?;
        let answer = answer.ok_or_else(|| {
            Status::permission_denied("only an admin or an auditor may ask the audit")
        })?;
        line.events.extend(answer.rows.into_iter().map(|row| Event::of(kind, row, ask.now)));
        line.gaps.extend(answer.gaps.into_iter().map(|gap| match gap.until {
            u64::MAX => gap.why,
            until => format!("until {}: {}", exact(until), gap.why),
        }));
    }
    line.events.sort_by_key(|event| std::cmp::Reverse(event.at));
    Ok(line)
}

pub(super) async fn page(ask: &mut PageRequest<'_>) -> Result<Page, Failure> {
    let query = ask.query;
    let form = html! {
        h1 { "History" }
        form.filters action="/history" {
            @for (name, title, hint) in FILTERS {
                label { (title) input name=(name) value=(query.get(name)) placeholder=(hint) autocomplete="off" spellcheck="false"; }
            }
            button type="submit" { "Filter" }
        }
    };
    let events = match time_line(ask).await {
        Ok(line) => events(&line, query, ask.now),
        // The form has to stay, so that the filter can be corrected.
        Err(failure)
            if matches!(failure.grpc_code(), Some(Code::NotFound | Code::InvalidArgument)) =>
        {
            html! { p.empty role="alert" { (state(Tone::Bad, "Check the filters:")) " " (failure.to_string().replace("--since", "Since")) } }
        }
        Err(failure) => return Err(failure),
    };
    Ok(Page { title: "History".to_owned(), sections: vec![form, events] })
}

fn events(line: &TimeLine, query: &Query, now: u64) -> Markup {
    let page = query.get("page").parse::<u32>().unwrap_or(0) as usize;
    let row = |event: &Event| {
        let what = html! {
            @if event.action == "read" {
                (link(ObjectKind::Secret, &event.secret)) " in " (link(ObjectKind::Service, &event.service)) " on " (node_link(&event.node_id, &event.node)) ", "
            }
            bdi { (event.details) }
        };
        let action = html! { @if event.outcome == "refused" { (state(Tone::Bad, "refused")) " " } code { (event.action) } };
        [
            html! { time title=(event.time) { (time::day_and_minute(event.at, now)) } },
            action,
            html! { bdi { (event.by) } },
            what,
        ]
    };
    let rows = line.events.iter().skip(page * PAGE_ROWS).take(PAGE_ROWS).map(row);
    html! {
        @for gap in &line.gaps { p { (state(Tone::Doubt, "May be incomplete:")) " " (gap) } }
        (table(["Time (UTC)", "Action", "By", "What"], rows, &text("The audit has nothing for these filters.")))
        nav.pages aria-label="More rows, and export" {
            @if page > 0 { a.button href=(query.link("/history", "page", &(page - 1).to_string())) { "Newer" } }
            @if line.events.len() > (page + 1) * PAGE_ROWS { a.button rel="next" href=(query.link("/history", "page", &(page + 1).to_string())) { "Older" } }
            @for format in ["csv", "json"] {
                button type="button" data-export=(query.link("/export", "format", format)) data-file={ "keyhole-history." (format) } { "Export " (format.to_uppercase()) }
            }
        }
    }
}

pub(super) async fn export(ask: &mut PageRequest<'_>) -> Result<String, Failure> {
    let line = time_line(ask).await?;
    if ask.query.get("format") == "json" {
        return serde_json::to_string_pretty(&line).map_err(Failure::new);
    }
    let gaps = line.gaps.into_iter().map(|details| Event {
        action: "incomplete".to_owned(),
        details,
        ..Event::default()
    });
    let row = |Event { time, action, by, secret, service, node, outcome, details, .. }| {
        [time, action, by, secret, service, node, outcome, details]
            .map(|text| csv_cell(&text))
            .join(",")
            + "\r\n"
    };
    Ok("time,action,by,secret,service,node,outcome,details\r\n".to_owned()
        + &String::from_iter(gaps.chain(line.events).map(row)))
}

/// A program chooses its own name, and a spreadsheet would run one that begins like a formula. Some split a row at `;`
/// in spite of the quotes, so that counts as a beginning, too.
fn csv_cell(text: &str) -> String {
    let harmless = |part: &str| {
        let is_formula =
            part.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
        format!("{}{part}", if is_formula { "'" } else { "" })
    };
    let text = crate::terminal::text::printable(text);
    format!(
        "\"{}\"",
        String::from_iter(text.split_inclusive(';').map(harmless)).replace('"', "\"\"")
    )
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
