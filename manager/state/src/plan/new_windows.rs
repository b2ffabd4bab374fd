//! Refuses a new window that would cut a running program off from its file.

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::{NodeId, ServiceId, ServiceName, Window};

use super::PlanError;
use crate::{Command, Grant, ServiceRequest, State};

/// A program that has been quiet for longer has probably finished a slow start.
const ONGOING_PERIOD: Duration = Duration::from_secs(60);
/// Many programs open a file several times in the first seconds.
const USUAL_START: Duration = Duration::from_secs(5);

/// A window for a file that running tasks have without one, or with a longer one.
#[derive(Debug)]
pub struct NewWindow {
    pub service: ServiceName,
    /// The present grant of the file.
    pub grant: Grant,
    pub nodes: BTreeSet<NodeId>,
    length: Window,
}

/// What a node has seen of one task.
#[derive(Debug)]
pub struct Rereads<'a> {
    pub hostname: &'a str,
    pub program: &'a str,
    /// Several opens came at least this long after the last start or reload.
    pub delay: Duration,
    /// Of the last open.
    pub age: Duration,
}

pub fn new_windows(state: &State, command: &Command) -> Vec<NewWindow> {
    match command {
        Command::UpdateService { id, spec, .. } => in_spec(state, *id, spec),
        Command::RollbackService { id } => {
            let previous = state.services().get(id).and_then(|service| service.previous.as_ref());
            previous.map_or_else(Vec::new, |spec| in_spec(state, *id, &spec.request()))
        }
        Command::ApplyServices { changes } => {
            changes.iter().flat_map(|change| new_windows(state, &change.to_command())).collect()
        }
        _ => Vec::new(),
    }
}

fn in_spec(state: &State, id: ServiceId, spec: &ServiceRequest) -> Vec<NewWindow> {
    let windows = spec.grants.iter().filter(|wanted| wanted.window.is_on()).filter_map(|wanted| {
        let service = state.services().get(&id)?;
        let grant = service.live_grants().find(|grant| grant.target == wanted.target)?;
        (!grant.window.is_on() || wanted.window.seconds() < grant.window.seconds()).then(|| {
            NewWindow {
                service: service.name.clone(),
                grant: grant.clone(),
                nodes: state.tasks_of_service(id).running().map(|task| task.node).collect(),
                length: wanted.window,
            }
        })
    });
    windows.filter(|window| !window.nodes.is_empty()).collect()
}

impl NewWindow {
    /// Returns a warning if the program has not yet run for longer than the window.
    /// `way_out` says how to skip this check.
    pub fn check(&self, rereads: &Rereads<'_>, way_out: &str) -> Result<Option<String>, PlanError> {
        let Self { service, grant: Grant { target, .. }, length, .. } = self;
        let Rereads { hostname, program, delay, age } = *rereads;
        let seen = format!(
            "service {service}: {program:?} on {hostname} keeps opening {target}, last {}s ago",
            age.as_secs()
        );
        // An operator may have opened the old window for these reads, so this is no proof.
        if delay > length.duration() && self.grant.window.is_on() {
            return Ok(Some(format!(
                "{seen}, so window={length} cuts it off; to undo this: keyhole service rollback {service}"
            )));
        }
        if delay > length.duration() {
            return Err(PlanError::FailedPrecondition(format!(
                "{seen}, so window={length} would cut it off. The service was not changed. Let \
                 it read the file only when it starts or reloads, or {way_out}"
            )));
        }
        Ok((delay > USUAL_START && age < ONGOING_PERIOD).then(|| {
            format!("{seen}; unless it is still starting, window={length} will cut it off")
        }))
    }

    pub fn unanswered_warning(&self, hostname: &str) -> String {
        format!(
            "service {}: cannot check whether the window of {} cuts a program off, because node \
             {hostname} has not answered; watch 'keyhole status'",
            self.service, self.grant.target
        )
    }
}
