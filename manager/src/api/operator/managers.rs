//! Shows, promotes, demotes and removes managers, and transfers leadership.
//!
//! Invariant: if the remaining managers would have no quorum after a change, the change is refused
//! at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use keyhole_proto::v1;
use keyhole_state::{Command, Member, Rejection, State};
use tonic::Status;

use super::non_empty;
use crate::api::operator_copies;
use crate::authz::{Authorized, AuthorizedCaller, act};
use crate::clock;
use crate::manager::Manager;
use crate::peer_reports::ClusterSessions;
use crate::raft::{FollowerProgress, PeerFailure, RaftStatus, Stall, UNREACHABLE_AFTER};
use crate::seal::KeyHolderProof;
use crate::status::{internal, rejected};

type Reply<T> = Result<T, Status>;

/// How long to wait at most until Raft has completed a change of its members.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check which managers have answered the leader. This is four times as often as the
/// leader sends heartbeats.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A follower that is more than this many log entries behind is shown as catching up.
const CATCHING_UP_ENTRIES: u64 = 1000;
/// As the target of a leadership transfer, selects the voter with the most log entries.
const ANY_VOTER: u64 = 0;

pub(super) async fn find_managers(
    manager: &Manager,
    by: &Authorized<act::FindManagers>,
    _: v1::FindManagersRequest,
) -> Reply<v1::FoundManagers> {
    // Every command of a context begins with this request. After a refusal, it tries the other managers.
    let has_older_manager =
        manager.raise_watch.lock().pending.as_ref().is_some_and(|raise| raise.has_older_manager);
    if has_older_manager && manager.view(by, State::is_below_floor) {
        return Err(manager.level_refusal());
    }
    operator_copies::record_if_older(manager, by).await;
    Ok(v1::FoundManagers { managers: manager.view(by, voter_addresses) })
}

/// The addresses of all managers with a vote. Only these managers have the cluster's keys, which
/// most requests need.
pub(super) fn voter_addresses(state: &State) -> Vec<String> {
    let voters = state.members().values().filter(|member| member.voter);
    voters.map(|member| member.address.clone()).collect()
}

pub(super) async fn list(
    manager: &Manager,
    by: &Authorized<act::ListManagers>,
    _: v1::ListRequest,
) -> Reply<v1::ManagerList> {
    let sessions = ClusterSessions::gather(manager, BTreeSet::new()).await;
    Ok(v1::ManagerList { managers: describe_all(manager, by, Some(&sessions)).await })
}

pub(super) async fn promote(
    manager: &Manager,
    by: &Authorized<act::PromoteManager>,
    request: v1::ObjectRequest,
) -> Reply<v1::ManagerInfo> {
    let id = find(manager, by, &request.object)?;
    let keys = manager.view_cluster(by, |state, cluster| {
        let member =
            state.members().get(&id).ok_or_else(|| rejected(&Rejection::NoMember { id }))?;
        manager
            .keyring
            .seal_keys_for(cluster, member, &KeyHolderProof::by_promotion(by))
            .map_err(|e| internal("cannot seal the cluster's keys", e))
    })?;
    manager.propose(by, Command::PromoteMember { id, keys }).await?;
    // The promoted manager may have to catch up first. Then the answer shows that it does not vote
    // yet.
    manager.wait_raft(by, MEMBERSHIP_TIMEOUT, |raft| raft.voters.contains(&id)).await;
    describe_one(manager, by, id).await
}

pub(super) async fn demote(
    manager: &Manager,
    by: &Authorized<act::DemoteManager>,
    request: v1::ObjectRequest,
) -> Reply<v1::ManagerInfo> {
    let id = find(manager, by, &request.object)?;
    let voters = prepare_vote_removal(manager, by, id).await?;
    manager.propose(by, Command::DemoteMember { id, voters }).await?;
    let is_voter = |raft: &RaftStatus| raft.voters.contains(&id);
    wait_for_vote_removal(
        manager,
        by,
        id,
        is_voter,
        "demoted",
        "'keyhole manager ls' shows it as a learner",
    )
    .await?;
    describe_one(manager, by, id).await
}

pub(super) async fn remove(
    manager: &Manager,
    by: &Authorized<act::RemoveManager>,
    request: v1::ObjectRequest,
) -> Reply<v1::Removed> {
    let id = find(manager, by, &request.object)?;
    let (node, name) = manager.view(by, |state| {
        let Some(member) = state.members().get(&id) else { return Default::default() };
        // Host names may be ambiguous, so the reply uses one only if the request did.
        let name =
            if request.object == member.hostname { &member.hostname } else { &member.address };
        (member.node.to_string(), name.clone())
    });
    let voters = prepare_vote_removal(manager, by, id).await?;
    manager.propose(by, Command::RemoveMember { id, voters }).await?;
    // If this manager removes itself, it never learns that the change was committed. So it does not
    // wait for that.
    let is_voter = |raft: &RaftStatus| raft.member != id && raft.voters.contains(&id);
    wait_for_vote_removal(manager, by, id, is_voter, "removed", "it stops by itself").await?;
    Ok(v1::Removed { id: node, name, ..v1::Removed::default() })
}

pub(super) async fn transfer_leader(
    manager: &Manager,
    by: &Authorized<act::TransferLeader>,
    request: v1::TransferRequest,
) -> Reply<v1::ManagerInfo> {
    let to = match request.to.as_str() {
        "" => ANY_VOTER,
        text => find(manager, by, text)?,
    };
    let to = match manager.replica_status(by).leader {
        Some(leader) if leader == to => to,
        _ => {
            manager.propose(by, Command::TransferLeader { to }).await?;
            manager.transfer_leadership(to).await?
        }
    };
    describe_one(manager, by, to).await
}

fn find(manager: &Manager, by: &AuthorizedCaller, text: &str) -> Reply<u64> {
    let found = manager.view(by, |state| state.find_member(text).map(|member| member.id));
    found.map_err(|e| rejected(&e))
}

/// Checks that the cluster keeps a quorum without the vote of member `id`, and fails otherwise. If
/// this member leads, leadership is transferred to another member. Returns the members that had a
/// vote during the check.
///
/// A member that has just failed may still look reachable. So only members that have answered since
/// the beginning of this call count as reachable.
async fn prepare_vote_removal(
    manager: &Manager,
    by: &AuthorizedCaller,
    id: u64,
) -> Reply<BTreeSet<u64>> {
    let started = Instant::now();
    loop {
        let elapsed = started.elapsed();
        let (_, progress) = manager.replication_progress().await?;
        let raft = manager.replica_status(by);
        let voting: BTreeSet<u64> =
            raft.members.iter().filter(|(_, (_, votes))| *votes).map(|(id, _)| *id).collect();
        let silence =
            |id: &u64| progress.get(id).and_then(|other| other.since_contact).unwrap_or(elapsed);
        let reached = progress
            .keys()
            .filter(|id| silence(id) < elapsed)
            .chain(&raft.leader)
            .copied()
            .collect();
        let voters = manager.view(by, |state| {
            state.check_quorum_without(id, &voting, &reached).map(|()| state.voters())
        });
        match voters {
            Ok(voters) => {
                if raft.leader == Some(id) {
                    manager.transfer_leadership(ANY_VOTER).await?;
                }
                return Ok(voters);
            }
            Err(refusal) => {
                let may_still_answer = voting
                    .iter()
                    .any(|id| !reached.contains(id) && silence(id) < UNREACHABLE_AFTER);
                if !may_still_answer {
                    return Err(rejected(&refusal));
                }
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until the vote of member `id` no longer counts, and fails if this takes too long. The
/// operator may switch this manager off as soon as the command returns. If its vote still counted
/// then, the other managers might have no quorum.
async fn wait_for_vote_removal(
    manager: &Manager,
    by: &AuthorizedCaller,
    id: u64,
    is_voter: impl Fn(&RaftStatus) -> bool,
    done: &str,
    until: &str,
) -> Reply<()> {
    let removed = manager.wait_raft(by, MEMBERSHIP_TIMEOUT, |raft| {
        !is_voter(raft) && !raft.members.get(&id).is_some_and(|(_, votes)| *votes)
    });
    if removed.await {
        return Ok(());
    }
    Err(Status::deadline_exceeded(format!(
        "manager {id} is {done}, but a quorum has not confirmed this yet, and its vote still \
         counts: keep it running until {until}"
    )))
}

async fn describe_one(manager: &Manager, by: &AuthorizedCaller, id: u64) -> Reply<v1::ManagerInfo> {
    let managers = describe_all(manager, by, None).await;
    let found = managers.into_iter().find(|manager| manager.member == id);
    found.ok_or_else(|| Status::not_found(format!("no member has the id {id}")))
}

/// All managers, as the leader sees them. Without a leader, the answer has what this manager knows.
/// `sessions` adds what the managers report about themselves.
pub(super) async fn describe_all(
    manager: &Manager,
    by: &AuthorizedCaller,
    sessions: Option<&ClusterSessions>,
) -> Vec<v1::ManagerInfo> {
    let progress = manager.replication_progress().await.ok();
    let raft = manager.replica_status(by);
    let failures = manager.peers().failures();
    let facts = ManagerFacts { raft, progress, failures, sessions };
    manager.view(by, |state| {
        state.members().values().map(|member| facts.info(state, member)).collect()
    })
}

/// What is known about the managers, apart from the replicated state.
struct ManagerFacts<'a> {
    raft: RaftStatus,
    /// The leader's last log index, and the progress of its followers. `None` without a leader.
    progress: Option<(u64, BTreeMap<u64, FollowerProgress>)>,
    /// Which managers this manager does not reach.
    failures: BTreeMap<u64, PeerFailure>,
    sessions: Option<&'a ClusterSessions>,
}

impl ManagerFacts<'_> {
    fn info(&self, state: &State, member: &Member) -> v1::ManagerInfo {
        let store = state.store_report(member.id);
        // Without a report from the leader, a manager is reachable if it has answered this one.
        let answers = match (&self.progress, self.sessions) {
            (None, Some(sessions)) => Some(sessions.version(member.id).is_some()),
            _ => None,
        };
        let leader = self.raft.leader == Some(member.id) && answers != Some(false);
        let progress = self.progress.as_ref().and_then(|(_, others)| others.get(&member.id));
        let last = self.progress.as_ref().map_or(self.raft.last_log, |(last, _)| *last);
        let behind = match (leader, progress) {
            (false, Some(progress)) => last.saturating_sub(progress.matched),
            _ => 0,
        };
        let reached =
            leader || answers == Some(true) || progress.is_some_and(FollowerProgress::is_reachable);
        let store_work = self.sessions.map(|sessions| sessions.store_work(member.id));
        let version = self.sessions.and_then(|sessions| sessions.version(member.id));
        v1::ManagerInfo {
            member: member.id,
            id: member.node.to_string(),
            hostname: member.hostname.clone(),
            address: member.address.clone(),
            leader,
            voter: self.raft.voters.contains(&member.id),
            voter_wanted: member.voter,
            reached,
            behind,
            trouble: self.trouble(member, reached, behind).unwrap_or_default(),
            store_number: store.under.number,
            store_locked: store.under.locked,
            store_written_at: store.at.0,
            store_behind: state.store_is_behind(member.id),
            store_work: store_work.unwrap_or_default().to_owned(),
            version: version.unwrap_or_default().to_owned(),
            away_since: if reached {
                0
            } else {
                self.offline_for(member, progress).map_or(0, clock::nanos_ago)
            },
            is_stalled: progress.is_some_and(|progress| progress.stall.is_some()),
            problems: self.problems(member).to_vec(),
            has_unlock_program: self
                .sessions
                .and_then(|sessions| sessions.has_unlock_program(member.id)),
        }
    }

    fn problems(&self, member: &Member) -> &[v1::Problem] {
        self.sessions.map_or(&[], |sessions| sessions.problems(member.id))
    }

    fn offline_for(
        &self,
        member: &Member,
        progress: Option<&FollowerProgress>,
    ) -> Option<Duration> {
        // A new leader has never had an answer from a manager that was already offline.
        progress
            .and_then(|progress| progress.since_contact.or(progress.failing_for))
            .or_else(|| Some(self.failures.get(&member.id)?.since.elapsed()))
    }

    /// Describes the most important problem of a manager, if it has any.
    fn trouble(&self, member: &Member, reached: bool, behind: u64) -> Option<String> {
        let progress = self.progress.as_ref().and_then(|(_, others)| others.get(&member.id));
        // The disk comes first, because a manager with a slow disk may answer the leader too late.
        self.disk_trouble(member, progress)
            .or_else(|| self.network_trouble(member, progress, reached))
            .or_else(|| self.membership_trouble(member, behind).map(str::to_owned))
            .or_else(|| {
                let problem = self.problems(member).iter().find(|problem| problem.exit_code > 0)?;
                Some(problem.text.clone())
            })
    }

    fn disk_trouble(&self, member: &Member, progress: Option<&FollowerProgress>) -> Option<String> {
        if progress.is_some_and(|progress| progress.log_reverted) {
            let text = "its disk was restored from an old copy: remove this manager, empty its \
                 data directory and join it again";
            return Some(text.to_owned());
        }
        let slow = non_empty(self.sessions?.slow_disk(member.id))?;
        Some(format!("its disk is slow: {slow}"))
    }

    fn network_trouble(
        &self,
        member: &Member,
        progress: Option<&FollowerProgress>,
        reached: bool,
    ) -> Option<String> {
        if self.progress.is_none() {
            return Some(match self.failures.get(&member.id) {
                Some(failure) => format!(
                    "the manager that you queried can reach neither a leader nor this manager: {}",
                    failure.reason
                ),
                None => "the manager that you queried cannot reach a leader".to_owned(),
            });
        }
        if let Some(FollowerProgress { stall: Some(stall), .. }) = progress {
            let text = match stall {
                Stall::CannotReplicate => {
                    "it answers heartbeats, but changes do not reach it: check the MTU and the bandwidth between the managers"
                }
                Stall::CannotCallLeader => {
                    "it answers heartbeats, but its calls do not reach the leader: check the MTU, the firewall and the \
                     leader's address"
                }
            };
            return Some(text.to_owned());
        }
        if reached {
            return None;
        }
        Some(match progress.and_then(|progress| non_empty(&progress.failure)) {
            Some(failure) => format!("the leader cannot reach it: {failure}"),
            None => "the leader cannot reach it".to_owned(),
        })
    }

    fn membership_trouble(&self, member: &Member, behind: u64) -> Option<&'static str> {
        let votes_now = self.raft.voters.contains(&member.id);
        if behind > CATCHING_UP_ENTRIES {
            Some("it is catching up")
        } else if votes_now == member.voter {
            None
        } else if member.voter {
            Some("it becomes a voter once it has caught up and all other voters are reachable")
        } else {
            Some("it remains a voter until the change is committed")
        }
    }
}
