//! The commands about services and their nodes.

use keyhole_domain::{Labels, NodeId, OnRotate, Revision, SecretId, ServiceId, TaskId};
use keyhole_state::{Command, GrantRequest, NewNode, ServiceRequest};

pub(super) fn node_cache() -> Vec<Command> {
    let node = NodeId::from_entropy([60; 16]);
    let service = ServiceId::from_entropy([61; 16]);
    let task = TaskId::from_entropy([62; 16]);
    let constraints = vec!["node.hostname==cache".parse().unwrap()];
    let spec = ServiceRequest { constraints, ..Default::default() };
    let revision = Revision { incarnation: 3, index: 1_000 };
    vec![
        Command::JoinNode(NewNode::new(node, "cache".into())),
        Command::CreateService { id: service, name: "cached".parse().unwrap(), spec },
        Command::ClaimTask {
            id: task,
            service,
            node,
            cgroup: "/z".into(),
            pod: None,
            is_running: false,
            succeeds: None,
        },
        Command::EndTask { id: task, node, reason: "done".into() },
        Command::ForgetCache { node, revision, services: vec![service] },
        Command::NoteNodeStop { node },
    ]
}

/// It needs the secrets of `external_store`.
pub(super) fn window() -> [Command; 2] {
    let id = ServiceId::from_entropy([99; 16]);
    let grant = super::grants(SecretId::from_entropy([30; 16])).remove(0);
    let grant = GrantRequest { pinned: None, window: "1m".parse().unwrap(), ..grant };
    let spec = ServiceRequest { grants: vec![grant], ..Default::default() };
    [
        Command::CreateService { id, name: "windowed".parse().unwrap(), spec },
        Command::OpenWindow { id },
    ]
}

/// A history of its own, because only a raise from below level 5 stores the pause.
pub(super) fn level_7() -> Vec<Command> {
    let labels = Labels::new([(OnRotate::LABEL.into(), "restart".into())].into()).unwrap();
    let spec = ServiceRequest { labels, ..Default::default() };
    let id = ServiceId::from_entropy([1; 16]);
    let [old, new] = [2, 3].map(|n| NodeId::from_entropy([n; 16]));
    vec![
        Command::Init(Box::new(keyhole_state::fixture::init_cluster())),
        Command::RaiseLevel { level: 4, members: [1].into() },
        Command::CreateService { id, name: "paced".parse().unwrap(), spec },
        Command::JoinNode(NewNode::new(old, "twin".into())),
        Command::RaiseLevel { level: 7, members: [1].into() },
        Command::CreateService {
            id: ServiceId::from_entropy([4; 16]),
            name: "agent".parse().unwrap(),
            spec: ServiceRequest { any_node: true, ..Default::default() },
        },
        Command::JoinNode(NewNode::new(new, "twin".into())),
        Command::RemoveNode { id: old, is_forced: false, successor: Some(new) },
    ]
}
