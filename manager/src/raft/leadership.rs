//! Raft's vote, leader and membership, for tasks that wait for a change of these.
//!
//! openraft's own channel also has the time of the leader's last call. On a follower, it would wake
//! each of these tasks for every write.

use super::types::TypeConfig;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

pub(super) type Leadership = RaftServerMetrics<TypeConfig>;

/// The returned channel closes when Raft stops.
pub(super) fn watch_leadership(
    mut server: WatchReceiverOf<TypeConfig, Leadership>,
) -> watch::Receiver<Leadership> {
    let (sender, receiver) = watch::channel(without_contact(&server.borrow_and_update()));
    tokio::spawn(async move {
        while server.changed().await.is_ok() {
            let latest = without_contact(&server.borrow_and_update());
            if *sender.borrow() != latest {
                sender.send_replace(latest);
            }
        }
    });
    receiver
}

fn without_contact(metrics: &Leadership) -> Leadership {
    Leadership { last_leader_contact: None, ..metrics.clone() }
}

#[cfg(test)]
mod tests {
    use openraft::RaftMetrics;
    use openraft::async_runtime::watch::WatchSender;
    use openraft::type_config::TypeConfigExt;

    use super::*;

    #[tokio::test]
    async fn a_new_leader_wakes_a_task_but_its_calls_do_not() {
        let initial = RaftMetrics::<TypeConfig>::new_initial(1);
        let mut metrics = Leadership {
            id: initial.id,
            vote: initial.vote,
            state: initial.state,
            current_leader: None,
            last_leader_contact: None,
            membership_config: initial.membership_config,
            committed_membership_config: initial.committed_membership_config,
        };
        let (raft, server) = TypeConfig::watch_channel(metrics.clone());
        let mut leadership = watch_leadership(server);

        metrics.current_leader = Some(2);
        raft.send(metrics.clone()).unwrap();
        leadership.changed().await.unwrap();
        assert_eq!(leadership.borrow().current_leader, Some(2));

        metrics.last_leader_contact = Some(TypeConfig::now().into());
        raft.send(metrics).unwrap();
        drop(raft);
        assert!(leadership.changed().await.is_err(), "it closes without another change");
    }
}
