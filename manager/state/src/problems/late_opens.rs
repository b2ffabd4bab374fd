//! The alarm for opens outside a window.

use std::time::{Duration, UNIX_EPOCH};

use super::{Collector, LateOpens, Problem, ProblemKind};
use crate::{LookupIntent, State};

impl LateOpens {
    pub fn describe(&self, state: &State) -> String {
        let Self { node, target, count, program, pid, at, .. } = self;
        let hostname = state.nodes().get(node).map_or(node.as_str(), |node| &node.hostname);
        let time = at.map_or_else(
            || "in the last hour".to_owned(),
            |at| {
                format!(
                    "at {}",
                    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(at.0))
                )
            },
        );
        let attempts =
            if *count > 1 { format!(", the last of {count} attempts") } else { String::new() };
        format!(
            "{time}, {program:?} (pid {pid}) on {hostname} was refused {target} outside its window{attempts}"
        )
    }
}

impl Collector<'_> {
    pub(super) fn check_late_opens(&mut self) {
        // `status` shows only the first few, and the newest may be an outage.
        let mut all = Vec::from_iter(&self.facts.late_opens);
        all.sort_by_key(|opens| std::cmp::Reverse(opens.at));
        for opens in all {
            let Ok(service) = self.visible.find_service(&opens.service, LookupIntent::Show) else {
                continue;
            };
            let name = service.name.as_str();
            let text = format!(
                "{}; if that was a reload without systemd, run 'keyhole task open-window {name}' \
                 there before each; a slow start needs a longer window=, and a program that \
                 rereads needs window=off; otherwise look for an intruder",
                opens.describe(self.visible.state)
            );
            let command = format!("keyhole audit reads --service {name} --since 1d");
            let problem = Problem::new(ProblemKind::LateOpen, name, text, command);
            self.add(Problem { hostname: self.hostname(opens.node), ..problem.shareable() });
        }
    }
}
