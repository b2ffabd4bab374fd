//! A report of reads that is late, lost or cut short makes its tasks `unknown`, never `current`
//! (guarantee G30).

use keyhole_proto::v1;
use keyhole_tests::fake_node::{AssignmentStream, FakeNode};
use keyhole_tests::operator::Operator;
use keyhole_tests::{Cluster, wait};
use tokio::sync::watch;

/// What becomes of a node's reports.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Delivered,
    Lost,
    /// Each report arrives when the next one is due.
    Late,
    /// The report says that it omits tasks.
    Cut,
    /// The report has no task, and claims to be complete.
    Empty,
}

async fn answer_polls(mut stream: AssignmentStream, fate: watch::Receiver<Fate>) {
    let mut previous = v1::ReadsAnswer::default();
    while let Ok(question) = stream.next_question().await {
        let answer = stream.usual_answer(&question);
        let late = std::mem::replace(&mut previous, answer.clone());
        let fate = *fate.borrow();
        let sent = match fate {
            Fate::Delivered => answer,
            Fate::Lost => continue,
            Fate::Late => late,
            Fate::Cut => v1::ReadsAnswer { reads: Vec::new(), complete: false, ..answer },
            Fate::Empty => v1::ReadsAnswer { reads: Vec::new(), ..answer },
        };
        stream.send(sent).await.expect("the manager takes answers");
    }
}

#[test]
#[ignore = "needs root"]
fn a_task_is_unknown_unless_its_report_arrives_whole_and_in_time() {
    // The node is connected to the first manager, so the second has to ask that one.
    let managers = Cluster::start_many(2);
    let first = &managers[0];
    first.ok_with(["secret", "create", "pw", "-"], b"one");
    first.ok(["service", "create", "--any-node", "web", "--secret", "pw"]);
    let token = first.node_token();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let stream = runtime.block_on(async {
        let operator = Operator::connect(first.socket()).await.unwrap();
        let node = FakeNode::join(first.address(), &token, "alpha").await.unwrap();
        let (mut stream, _) = node.open(&["web"], operator.manager()).await.unwrap();
        stream.confirm().await.unwrap();
        stream
    });
    let (fate, receiver) = watch::channel(Fate::Delivered);
    runtime.spawn(answer_polls(stream, receiver));

    let state =
        |manager: &Cluster| manager.keyhole(["secret", "status", "pw", "--format", "{{.State}}"]);
    let wait_for_reads = |manager: &Cluster, limit| {
        manager.keyhole(["secret", "status", "pw", "--wait=read", "--wait-timeout", limit])
    };
    for manager in &managers {
        fate.send_replace(Fate::Delivered);
        wait::until("a current task", || match state(manager).stdout {
            state if state == "current\n" => Ok(()),
            state => Err(state),
        });
        let waited = wait_for_reads(manager, "30s");
        assert_eq!(waited.code, 0, "{waited:?}");
        for fault in [Fate::Lost, Fate::Late, Fate::Cut, Fate::Empty] {
            fate.send_replace(fault);
            assert_eq!(state(manager).stdout, "unknown\n", "{fault:?}");
            let waited = wait_for_reads(manager, "2s");
            assert_eq!(waited.code, 1, "{fault:?}: {waited:?}");
            assert!(waited.stderr.contains("may still be in use"), "{fault:?}: {waited:?}");
            assert!(!waited.stderr.contains("roll back"), "{fault:?}: {waited:?}");
        }
    }
}
