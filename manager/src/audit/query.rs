//! Answers questions from the files of one manager's audit. There is no index.
//!
//! Invariant: an answer has nothing from outside the caller's scope, and names each gap that may hide a row.

mod scan;
mod tail;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;

use keyhole_proto::v1;
use keyhole_state::{AuditValue, ExposedParty, ExposedVersions, Exposure, Scope, names_node};

use super::line::{ReadLine, Who};
use scan::{ActionLine, Gap, MissingLines, ScannedLine, scan};

/// The most changes in one answer.
pub(crate) const MAX_CHANGES: usize = 10_000;
/// The most rows about reads in one answer.
const MAX_READS: usize = 50_000;
/// The most bytes of text for one change.
const MAX_TEXT: usize = 1_000;
/// The row of a change names at most so many of its secrets.
const MAX_NAMED_SECRETS: usize = 16;
/// Without this gap, an auditor with a scope would take the visible services for all that had the secret.
pub(crate) const HIDDEN_SERVICES: &str = "has rows about services outside your scope";
const DAY: u64 = 86_400 * 1_000_000_000;

/// One question to the files in a folder.
#[derive(Debug)]
pub(crate) struct AuditQuery {
    pub(crate) folder: PathBuf,
    pub(crate) question: v1::AuditQuestion,
    pub(crate) scope: Scope,
    /// The id that the operator of the question has now. Older lines lack the name.
    pub(crate) actor_id: String,
    /// The gaps, each with its newest time, and whether a line has named what the question asks about.
    found: RefCell<(BTreeMap<&'static str, u64>, bool)>,
}

/// What an operator has got besides single values.
#[derive(Debug, Default)]
pub(crate) struct OperatorReach {
    /// When they last made a backup.
    pub(crate) backup: Option<u64>,
    /// Until when a join token for managers that they saw was valid.
    pub(crate) token: Option<u64>,
}

impl AuditQuery {
    pub(crate) fn new(folder: PathBuf, question: v1::AuditQuestion, scope: Scope) -> Self {
        Self { folder, question, scope, actor_id: String::new(), found: RefCell::default() }
    }

    /// An answer with these rows, and with what the scan has found out about its own completeness.
    pub(crate) fn answer(&self, rows: Vec<v1::AuditRow>) -> v1::AuditAnswer {
        let (gaps, is_known) = self.found.take();
        let gaps = gaps.into_iter().map(|(why, until)| v1::AuditGap { until, why: why.to_owned() });
        v1::AuditAnswer { rows, gaps: gaps.collect(), is_known, ..Default::default() }
    }

    /// The newest changes that fit the question.
    pub(crate) fn changes(&self) -> io::Result<Vec<v1::AuditRow>> {
        let mut index = 0;
        let pick = |line| match line {
            ScannedLine::Change(line) => {
                index = line.index;
                self.change_row(line)
            }
            // The index of the change before it gives the row its place.
            ScannedLine::Refused(line) if !self.question.actor.is_empty() => {
                self.change_row(ActionLine { index, ..line })
            }
            ScannedLine::Gap(gap) => self.note_gap(&gap, MissingLines::Changes).and(None),
            _ => None,
        };
        let mut rows = Vec::new();
        scan(&self.folder, self.question.since, MAX_CHANGES + 1, pick, |row| {
            rows.push(row);
            if rows.len() > MAX_CHANGES {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        if let Some(first) = rows.get(MAX_CHANGES) {
            self.gap(
                first.first,
                "has more changes than one answer takes; ask for them with --until",
            );
        }
        rows.truncate(MAX_CHANGES);
        Ok(rows)
    }

    fn change_row(&self, mut line: ActionLine) -> Option<v1::AuditRow> {
        let v1::AuditQuestion { secret, service, node, actor, .. } = &self.question;
        guess_names(&mut line);
        self.narrow(&mut line);
        let is_of_node = !node.is_empty() && line.objects.iter().any(|it| is_node(node, it));
        let fits = (secret.is_empty() || line.secrets.contains(secret))
            && (service.is_empty() || *service == line.service)
            && (node.is_empty() || is_of_node)
            && (actor.is_empty() || self.is_actor(&line.actor));
        if !fits {
            return None;
        }
        if !self.sees_some(&line) {
            if line.secrets.iter().any(|it| self.has_secret(it)) && self.is_in_period(line.at) {
                self.gap(u64::MAX, HIDDEN_SERVICES);
            }
            return None;
        }
        self.found.borrow_mut().1 = true;
        // Tasks come and go all day, so their lines need a question about them.
        let is_routine = matches!(line.actor, Who::Node { .. }) && !is_of_node && actor.is_empty();
        if is_routine || !self.is_in_period(line.at) {
            return None;
        }
        let hidden: BTreeSet<_> = line.secrets.iter().filter(|it| !self.has_secret(it)).collect();
        let names =
            |text: &str, name: &str| text.split([' ', ',', '(', ')']).any(|word| word == name);
        let is_shown = |text: &String| !hidden.iter().any(|name| names(text, name));
        let mut details = line.details.unwrap_or_default();
        details.retain(is_shown);
        // A result names its inputs, as in `app.env v3 from db v2 and api_key v1`.
        for object in &mut line.objects {
            let Some((result, inputs)) = object.split_once(" from ") else { continue };
            if !inputs.split(' ').step_by(3).all(|input| self.has_secret(input)) {
                *object = result.to_owned();
            }
        }
        line.objects.retain(is_shown);
        if !secret.is_empty() && line.service.is_empty() && line.action != "secret.template" {
            line.objects.retain(|text| names(text, secret));
        } else if !secret.is_empty() && !line.service.is_empty() {
            details.retain(|text| names(text, secret));
        }
        details.extend(line.why.as_ref().map(|why| format!("refused: {why}")).filter(is_shown));
        let objects = line.objects.join(", ");
        let parts = [objects, details.join("; ")];
        let mut text = Vec::from_iter(parts.into_iter().filter(|it| !it.is_empty())).join(": ");
        if text.len() > MAX_TEXT {
            text.truncate(text.floor_char_boundary(MAX_TEXT));
            text += "… (--secret shows the rest)";
        }
        let secrets = line
            .secrets
            .iter()
            .filter(|it| self.has_secret(it) && (secret.is_empty() || *it == secret));
        let node = line.objects.first().filter(|_| line.action.starts_with("node."));
        Some(v1::AuditRow {
            secret: Vec::from_iter(secrets.take(MAX_NAMED_SECRETS).cloned()).join(" "),
            node: node.and_then(|it| it.rsplit_once(" (")).unwrap_or_default().0.to_owned(),
            index: line.index,
            first: line.at,
            actor: line.actor.to_string(),
            action: line.action,
            text,
            service: line.service,
            outcome: if line.why.is_some() { "refused" } else { "done" }.to_owned(),
            ..Default::default()
        })
    }

    /// Leaves of a line about several services what concerns those in the question and the scope.
    fn narrow(&self, line: &mut ActionLine) {
        let Some(first) = line.services.first() else { return };
        let asked = &self.question.service;
        line.objects
            .retain(|it| self.scope.has_service_named(it) && (asked.is_empty() || asked == it));
        line.service = line.objects.first().unwrap_or(first).clone();
        let is_left = |text: &String| {
            text.split_once(": ").is_some_and(|(name, _)| line.objects.iter().any(|it| it == name))
        };
        line.details.iter_mut().for_each(|details| details.retain(is_left));
    }

    /// The reads that fit the question, with one row for all days.
    pub(crate) fn reads(&self) -> io::Result<Vec<v1::AuditRow>> {
        // A node reports only the first read of each day.
        let since = self.question.since / DAY * DAY;
        let mut rows = BTreeMap::new();
        let pick = |line| {
            match line {
                ScannedLine::Read(read) if read.first >= since => self.add_read(read, &mut rows),
                ScannedLine::Gap(gap) => _ = self.note_gap(&gap, MissingLines::Reads),
                ScannedLine::Change(line) => self.recognise(&line),
                _ => {}
            }
            None::<()>
        };
        scan(&self.folder, since, 0, pick, ControlFlow::Continue)?;
        Ok(rows.into_values().collect())
    }

    fn add_read(&self, read: ReadLine, rows: &mut BTreeMap<String, v1::AuditRow>) {
        let v1::AuditQuestion { secret, service, node, actor, until, .. } = &self.question;
        let is_node = |text: &str| names_node(text, &read.node, &read.hostname);
        let fits = (service.is_empty() || *service == read.service)
            && (node.is_empty() || is_node(node))
            && (actor.is_empty()
                || [&read.service, &read.program].contains(&actor)
                || is_node(actor))
            && (*until == 0 || read.first <= *until);
        let is_use = self.question.kind() == v1::AuditKind::Unused;
        if !fits || is_use && read.outcome != "allowed" {
            return;
        }
        let inputs = read.inputs.iter().filter(|_| !is_use);
        let inputs = inputs.map(|input| (&input.secret, input.version, read.secret.as_str()));
        for (name, version, through) in [(&read.secret, read.version, "")].into_iter().chain(inputs)
        {
            // The grant of a template's result is in use, whichever of its inputs the question names.
            if !(secret.is_empty() || secret == name || is_use) || !self.has_secret(name) {
                continue;
            }
            if !self.scope.has_service_named(&read.service) {
                if !is_use {
                    self.gap(u64::MAX, HIDDEN_SERVICES);
                }
                continue;
            }
            self.found.borrow_mut().1 |= secret.is_empty() || secret == name;
            let mut row = v1::AuditRow {
                secret: name.clone(),
                service: read.service.clone(),
                ..Default::default()
            };
            if !is_use {
                row.versions = vec![version];
                row.node.clone_from(&read.hostname);
                row.node_id.clone_from(&read.node);
                row.program.clone_from(&read.program);
                row.outcome.clone_from(&read.outcome);
                row.text = if self.has_secret(through) { through } else { "" }.to_owned();
            }
            let key = row_key(&row);
            if rows.len() >= MAX_READS && !is_use && !rows.contains_key(&key) {
                self.gap(
                    u64::MAX,
                    "has more reads than one answer takes; name a secret, service or node",
                );
                continue;
            }
            let row = rows.entry(key).or_insert(v1::AuditRow { first: u64::MAX, ..row });
            row.first = row.first.min(read.first);
            row.last = row.last.max(read.first);
            row.count = row.count.max(read.count);
        }
    }

    /// Takes back the changes up to the log index `last`, with which `walk` has begun.
    pub(crate) fn exposed(
        &self,
        mut walk: Exposure,
        party: &ExposedParty,
        last: u64,
    ) -> io::Result<(ExposedVersions, OperatorReach)> {
        /// A line is much larger than what most steps need of it.
        enum Step {
            Undo(keyhole_state::Undo),
            OfOperator(Box<ActionLine>),
            NewToken(u64),
            OperatorRemoved,
            Gap,
        }
        let is_operator = |line: &ActionLine| {
            *party == ExposedParty::Operator && line.why.is_none() && self.is_actor(&line.actor)
        };
        let pick = |line| match line {
            ScannedLine::Change(line) if line.index > last => None,
            ScannedLine::Change(mut line) => {
                self.recognise(&line);
                if is_operator(&line) {
                    return Some(Step::OfOperator(line.into()));
                }
                let names_actor = line.objects.iter().any(|it| is_node(&self.question.actor, it));
                if line.action == "operator.rm" && line.why.is_none() && names_actor {
                    return Some(Step::OperatorRemoved);
                }
                party.narrow(&mut line.undo);
                if replaces_token(&line) {
                    return Some(Step::NewToken(line.at));
                }
                (!line.undo.is_empty()).then_some(Step::Undo(line.undo))
            }
            ScannedLine::Backup(line) if is_operator(&line) => Some(Step::OfOperator(
                ActionLine { action: "cluster.backup".into(), ..line }.into(),
            )),
            ScannedLine::SameValues(line) if is_operator(&line) => {
                Some(Step::OfOperator(line.into()))
            }
            // What lies before a gap cannot be taken back.
            ScannedLine::Gap(gap) => self.note_gap(&gap, MissingLines::Changes).map(|()| Step::Gap),
            _ => None,
        };
        let mut reach = OperatorReach::default();
        let mut token_end = u64::MAX;
        scan(&self.folder, self.question.since, usize::MAX, pick, |step| {
            match step {
                Step::Gap => return ControlFlow::Break(()),
                Step::Undo(undo) => walk.undo(undo),
                Step::OperatorRemoved => walk.forget_later_versions(),
                Step::NewToken(at) => token_end = at,
                Step::OfOperator(line) => {
                    self.found.borrow_mut().1 = true;
                    if line.action.starts_with("cluster.join-token.") && line.objects == ["manager"]
                    {
                        reach.token.get_or_insert(token_end);
                    }
                    if replaces_token(&line) {
                        token_end = line.at;
                    }
                    if line.action == "cluster.backup" {
                        reach.backup.get_or_insert(line.at);
                    }
                    note_operator(&mut walk, *line);
                }
            }
            ControlFlow::Continue(())
        })?;
        Ok((walk.finish(), reach))
    }

    /// Notes if a line names the node, the service, the secret or the operator of the question.
    fn recognise(&self, line: &ActionLine) {
        let v1::AuditQuestion { secret, service, node, actor, .. } = &self.question;
        let is_named = |text: &String| line.objects.iter().any(|object| is_node(text, object));
        let is_known = (secret.is_empty() || line.secrets.contains(secret))
            && (service.is_empty() || *service == line.service || line.services.contains(service))
            && [node, actor].into_iter().all(|text| text.is_empty() || is_named(text));
        // Operators read no values, so a question for their reads is a mistake.
        let is_known =
            is_known && (actor.is_empty() || self.question.kind() == v1::AuditKind::Exposed);
        if is_known && (line.secrets.is_empty() && line.service.is_empty() || self.sees_some(line))
        {
            self.found.borrow_mut().1 = true;
        }
    }

    fn is_actor(&self, who: &Who) -> bool {
        let actor = self.question.actor.as_str();
        match who {
            Who::Operator { id, name } => {
                name == actor || *id == self.actor_id || names_node(actor, id, name)
            }
            Who::Local { uid, login_uid, .. } => {
                let actor = if actor == "root" { "0" } else { actor };
                let number = actor.trim_start_matches("uid").trim_start_matches([' ', ':']).parse();
                number.is_ok_and(|number: u32| number == *uid || Some(number) == *login_uid)
            }
            Who::Node { id } => *id == self.actor_id || names_node(actor, id, id),
            Who::Joiner { .. } | Who::Manager { .. } => who.to_string() == actor,
        }
    }

    /// Whether the scope has the line's service, and one of its secrets.
    fn sees_some(&self, line: &ActionLine) -> bool {
        let has_service = self.scope.has_service_named(&line.service);
        match (line.service.is_empty(), line.secrets.iter().any(|it| self.has_secret(it))) {
            _ if !self.scope.is_limited() => true,
            (true, has_secret) => has_secret,
            (false, _) => has_service,
        }
    }

    fn has_secret(&self, name: &str) -> bool {
        self.scope.has_secret_named(name, None)
    }

    fn is_in_period(&self, at: u64) -> bool {
        let v1::AuditQuestion { since, until, .. } = self.question;
        at >= since && (until == 0 || at <= until)
    }

    /// `Some` if the gap matters for lines of this kind.
    fn note_gap(&self, gap: &Gap, needed: MissingLines) -> Option<()> {
        [needed, MissingLines::All].contains(&gap.hidden).then(|| self.gap(gap.until, gap.why))
    }

    fn gap(&self, until: u64, why: &'static str) {
        let gaps = &mut self.found.borrow_mut().0;
        let newest = gaps.entry(why).or_default();
        *newest = until.max(*newest);
    }
}

/// What makes rows of several days or managers the same row.
pub(crate) fn row_key(row: &v1::AuditRow) -> String {
    let v1::AuditRow { secret, secret_id, service, node_id, program, outcome, text, .. } = row;
    let version = row.versions.first().filter(|_| secret_id.is_empty());
    format!(
        "{secret}\0{secret_id}\0{service}\0{node_id}\0{version:?}\0{program}\0{outcome}\0{text}"
    )
}

fn note_operator(walk: &mut Exposure, line: ActionLine) {
    const CHANGED: &str = "changed the service";
    // Only the line about values that were the same has no details.
    let confirmed = line.objects.iter().filter(|_| line.details.is_none()).filter_map(|object| {
        let (secret, version) = object.split_once(" v")?;
        let version = version.parse().ok()?;
        Some(AuditValue {
            secret: secret.into(),
            id: String::new(),
            version,
            pinned: false,
            inputs: vec![],
        })
    });
    confirmed.for_each(|value| walk.note_value(&value, "sent the same value"));
    line.written.iter().for_each(|value| walk.note_value(value, "wrote it"));
    let services = || line.services.iter().chain([&line.service]);
    services().for_each(|service| walk.note_service(service, CHANGED));
    walk.undo(line.undo);
    services().for_each(|service| walk.note_service(service, CHANGED));
}

fn replaces_token(line: &ActionLine) -> bool {
    let is_rotation = line.action == "cluster.join-token.rotate" && line.objects == ["manager"];
    line.why.is_none() && (is_rotation || line.action == "cluster.rotate-keys")
}

/// Whether `text` names an object of the form `NAME (ID)`.
fn is_node(text: &str, object: &str) -> bool {
    let parts = object.strip_suffix(')').and_then(|object| object.rsplit_once(" ("));
    parts.is_some_and(|(name, id)| names_node(text, id, name))
}

/// Lines of releases before 0.3 have the names only among their objects.
fn guess_names(line: &mut ActionLine) {
    let first_word = |object: &String| object.split(' ').next().unwrap_or_default().to_owned();
    match line.action.split('.').next().filter(|_| line.details.is_none()) {
        Some("secret") => line.secrets = line.objects.iter().map(first_word).collect(),
        Some("service") => line.service = line.objects.concat(),
        _ => {}
    }
}
