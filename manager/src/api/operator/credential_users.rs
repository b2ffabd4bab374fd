//! Finds out who may still need an old credential.
//!
//! Invariant: "nobody" needs an answer from each node that may have run one of the secret's services. The
//! rotator may not see all tasks, so the reasons name only services and nodes.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{NodeId, ReadPattern, SecretId, Version};
use keyhole_proto::v1;
use keyhole_state::{Ingredient, LookupIntent, ScopedState, Service};

use super::delivery;
use crate::authz::{Authorized, act};
use crate::manager::Manager;
use crate::other_managers::ClusterSessions;
use crate::questions::NodeAnswers;
use crate::reads::{self, SecretCarrier};

/// So many names are given in one reason.
const NAMED: usize = 5;

/// Why the credential of this version has to stay. Empty if nothing speaks for it. `None` stands for a
/// credential that no stored version is known to have, so that each version but the current one counts.
pub(super) async fn needed_by(
    manager: &Manager,
    by: &Authorized<act::RotateAtSource>,
    id: SecretId,
    version: Option<Version>,
) -> String {
    let questions: Vec<(SecretId, BTreeSet<NodeId>)> = manager.view(by, |state| {
        let nodes = |id: SecretId| {
            let past =
                state.users_of(id).filter(|it| grants(it, id)).flat_map(|it| state.past_nodes(it));
            (id, past.chain(delivery::nodes_with_tasks(state, id)).collect())
        };
        state.carriers_of(id).map(|carrier| nodes(carrier.id)).collect()
    });
    let nodes = questions.iter().flat_map(|(_, nodes)| nodes).copied().collect();
    let form = v1::ReadsQuestion::default();
    let (sessions, answers) = tokio::join!(
        ClusterSessions::gather(manager, nodes),
        reads::gather_each(manager, &form, questions)
    );
    manager.read_scoped(by, |seen| {
        let secrets = seen.state.secrets();
        let mut users = Users::default();
        for (carrier, asked, answers) in &answers {
            let Some((secret, carrier)) = secrets.get(&id).zip(secrets.get(carrier)) else {
                continue;
            };
            let way = SecretCarrier { secret, carrier };
            let mut inquiry = Inquiry { seen, way, version, answers, users: &mut users };
            inquiry.look_at_tasks(&sessions);
            inquiry.look_for_copies();
            // Such a node goes on starting tasks with the files that it has.
            users.silent.extend(asked.iter().filter(|node| answers.of_node(**node).is_none()));
        }
        users.reasons(seen)
    })
}

fn grants(service: &Service, secret: SecretId) -> bool {
    service.live_grants().any(|grant| grant.secret == secret)
}

/// What speaks for a credential.
#[derive(Default)]
struct Users {
    programs: u64,
    /// Nodes that do not say what was read.
    silent: BTreeSet<NodeId>,
    /// Nodes whose tasks still see the version.
    late: BTreeSet<NodeId>,
    /// Services whose last read was of the version.
    copying: BTreeSet<String>,
}

struct Inquiry<'a> {
    seen: ScopedState<'a>,
    way: SecretCarrier<'a>,
    version: Option<Version>,
    answers: &'a NodeAnswers,
    users: &'a mut Users,
}

impl Inquiry<'_> {
    /// Whether the carrier's version with this number may have the credential. 0 is no version.
    fn may_have_it(&self, number: u64) -> bool {
        match (self.way.ingredient(number), self.version) {
            (Ingredient::Absent, _) => false,
            (Ingredient::Unknown, _) => true,
            (Ingredient::Version(has), Some(version)) => has == version,
            (Ingredient::Version(has), None) => has != self.way.secret.current,
        }
    }

    fn pattern(&self, service: &Service) -> ReadPattern {
        self.seen.state.read_patterns(service.id).remove(&self.way.carrier.id).unwrap_or_default()
    }

    fn look_at_tasks(&mut self, sessions: &ClusterSessions) {
        let state = self.seen.state;
        let by_task = self.answers.by_task();
        for service in state.users_of(self.way.carrier.id) {
            let pattern = self.pattern(service);
            for task in state.tasks_of_service(service.id).filter(|task| task.end.is_none()) {
                let shown = delivery::deliveries(sessions, state, self.way.carrier, task);
                let reads =
                    by_task.get(&(task.node, task.id)).map(|it| reads::counted(it, pattern));
                // A node says nothing about a task whose service has the secret only in its previous spec.
                let is_complete =
                    self.answers.of_node(task.node).is_some_and(|answer| answer.complete);
                let has_doubt = |reads: &v1::SecretReads| reads::doubt(reads).is_some();
                if reads.as_ref().map_or(!is_complete || !shown.is_empty(), has_doubt) {
                    self.users.silent.insert(task.node);
                }
                let reads = reads.unwrap_or_default();
                let holders =
                    reads.holders.iter().filter(|holder| self.may_have_it(holder.version));
                let holders: BTreeMap<u32, u32> = holders.map(|it| (it.pid, it.more)).collect();
                self.users.programs +=
                    holders.values().map(|more| 1 + u64::from(*more)).sum::<u64>();
                let mut visible = shown.iter().map(|shown| shown.version).chain(reads.shown);
                if visible.any(|version| self.may_have_it(version)) {
                    self.users.late.insert(task.node);
                }
            }
        }
    }

    /// An installer copies a login into a configuration file, and the service never reads the secret again.
    fn look_for_copies(&mut self) {
        let mut last: BTreeMap<_, (&Service, &v1::ServiceRead)> = BTreeMap::new();
        for read in self.answers.all().flat_map(|(_, answer)| &answer.service_reads) {
            let Ok(service) = self.seen.state.find_service(&read.service, LookupIntent::Grant)
            else {
                continue;
            };
            let newest = last.entry(service.id).or_insert((service, read));
            if read.at > newest.1.at {
                newest.1 = read;
            }
        }
        for (service, read) in last.into_values() {
            if self.may_have_it(read.version)
                && grants(service, self.way.carrier.id)
                && self.pattern(service) != ReadPattern::EachUse
            {
                let name = self.seen.service(service.id).map(|service| service.name.to_string());
                self.users
                    .copying
                    .insert(name.unwrap_or_else(|| "one outside your scope".to_owned()));
            }
        }
    }
}

impl Users {
    fn reasons(self, seen: ScopedState<'_>) -> String {
        let Self { programs, silent, late, copying } = self;
        let listed =
            |names: BTreeSet<String>| Vec::from_iter(names.into_iter().take(NAMED)).join(", ");
        let hosts = |nodes: &BTreeSet<NodeId>| {
            let name = |id: &NodeId| {
                seen.state.nodes().get(id).map_or_else(|| id.to_string(), |it| it.hostname.clone())
            };
            listed(nodes.iter().map(name).collect())
        };
        let mut reasons = Vec::new();
        match programs {
            0 if copying.is_empty() => {}
            0 => reasons.push(format!(
                "service {} has read it and no other version since, so it may have a copy",
                listed(copying)
            )),
            1 => reasons.push("1 program still has it".to_owned()),
            several => reasons.push(format!("{several} programs still have it")),
        }
        if !silent.is_empty() {
            reasons.push(format!("nobody knows what was read on {}", hosts(&silent)));
        }
        if !late.is_empty() {
            reasons.push(format!("tasks can still read it on {}", hosts(&late)));
        }
        reasons.join("; ")
    }
}
