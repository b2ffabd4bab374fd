//! Finds the edits of a grant that would cut a running program off from its file.

use std::collections::BTreeSet;
use std::time::Duration;

use keyhole_domain::{NodeId, ServiceId, ServiceName};

use super::PlanError;
use crate::{Command, Grant, GrantRequest, ServiceRequest, State};

/// A program that has been quiet for longer has probably finished a slow start.
const ONGOING_PERIOD: Duration = Duration::from_secs(60);
/// Many programs open a file several times in the first seconds.
const USUAL_START: Duration = Duration::from_secs(5);

const READABLE_BY_ALL: u16 = 0o444;

/// An edit that may restrict who can open a file of running tasks, or when.
#[derive(Debug)]
pub struct GrantEdit {
    pub service: ServiceName,
    /// The present grant of the file.
    pub grant: Grant,
    pub nodes: BTreeSet<NodeId>,
    wanted: GrantRequest,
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

/// A running user of a task who has opened the file, and whom its mode binds.
#[derive(Debug)]
pub struct Opener<'a> {
    pub hostname: &'a str,
    pub program: &'a str,
    pub uid: u32,
    pub groups: &'a [u32],
}

#[derive(Debug)]
pub enum WindowFinding {
    CutsOff(String),
    /// The program has not yet run for longer than the window.
    MayCutOff(String),
}

pub fn restricting_edits(state: &State, command: &Command) -> Vec<GrantEdit> {
    match command {
        Command::UpdateService { id, spec, .. } => in_spec(state, *id, spec),
        Command::RollbackService { id } => {
            let previous = state.services().get(id).and_then(|service| service.previous.as_ref());
            previous.map_or_else(Vec::new, |spec| in_spec(state, *id, &spec.request()))
        }
        Command::ApplyServices { changes } => changes
            .iter()
            .flat_map(|change| restricting_edits(state, &change.to_command()))
            .collect(),
        _ => Vec::new(),
    }
}

fn in_spec(state: &State, id: ServiceId, spec: &ServiceRequest) -> Vec<GrantEdit> {
    let Some(service) = state.services().get(&id) else { return Vec::new() };
    let edits = spec.grants.iter().filter_map(|wanted| {
        let grant = service.live_grants().find(|grant| grant.target == wanted.target)?;
        (shortens_window(grant, wanted) || restricts_readers(grant, wanted)).then(|| GrantEdit {
            service: service.name.clone(),
            grant: grant.clone(),
            nodes: state.tasks_of_service(id).running().map(|task| task.node).collect(),
            wanted: wanted.clone(),
        })
    });
    edits.filter(|edit| !edit.nodes.is_empty()).collect()
}

fn shortens_window(grant: &Grant, wanted: &GrantRequest) -> bool {
    wanted.window.is_on()
        && (!grant.window.is_on() || wanted.window.seconds() < grant.window.seconds())
}

fn restricts_readers(grant: &Grant, wanted: &GrantRequest) -> bool {
    wanted.mode.bits() & READABLE_BY_ALL != READABLE_BY_ALL
        && (grant.uid, grant.gid, grant.mode) != (wanted.uid, wanted.gid, wanted.mode)
}

impl GrantEdit {
    pub fn shortens_window(&self) -> bool {
        shortens_window(&self.grant, &self.wanted)
    }

    pub fn restricts_readers(&self) -> bool {
        restricts_readers(&self.grant, &self.wanted)
    }

    /// Says so if the new owner and mode lock this user out.
    pub fn check_opener(&self, opener: &Opener<'_>) -> Option<String> {
        let GrantRequest { target, uid, gid, mode, .. } = &self.wanted;
        let Opener { hostname, program, uid: user, groups } = *opener;
        let read_bit = if user == *uid {
            0o400
        } else if groups.contains(gid) {
            0o040
        } else {
            0o004
        };
        (mode.bits() & read_bit == 0).then(|| {
            format!(
                "service {}: {program:?} on {hostname} opens {target} as uid {user}, so \
                 uid={uid},gid={gid},mode={mode} locks it out; set uid={user} in the grant",
                self.service
            )
        })
    }

    /// Fails if a file gets its first window, and the program reads it later than that.
    /// `way_out` says how to skip this check.
    pub fn check_window(
        &self,
        rereads: &Rereads<'_>,
        way_out: &str,
    ) -> Result<Option<WindowFinding>, PlanError> {
        let Self { service, wanted: GrantRequest { target, window: length, .. }, .. } = self;
        let Rereads { hostname, program, delay, age } = *rereads;
        let seen = format!(
            "service {service}: {program:?} on {hostname} keeps opening {target}, last {}s ago",
            age.as_secs()
        );
        // An operator may have opened the old window for these reads, so this is no proof.
        if delay > length.duration() && self.grant.window.is_on() {
            return Ok(Some(WindowFinding::CutsOff(format!(
                "{seen}, so window={length} cuts it off"
            ))));
        }
        if delay > length.duration() {
            return Err(PlanError::FailedPrecondition(format!(
                "{seen}, so window={length} would cut it off. The service was not changed. Let \
                 it read the file only when it starts or reloads, or {way_out}"
            )));
        }
        Ok((delay > USUAL_START && age < ONGOING_PERIOD).then(|| {
            WindowFinding::MayCutOff(format!(
                "{seen}; unless it is still starting, window={length} will cut it off"
            ))
        }))
    }

    pub fn unanswered_warning(&self, hostname: &str) -> String {
        format!(
            "service {}: cannot check whether the change of {} cuts a program off, because node \
             {hostname} has not answered; watch 'keyhole status'",
            self.service, self.grant.target
        )
    }
}
