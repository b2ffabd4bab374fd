//! Where a service runs, and which node has a host name (guarantee G3).

use keyhole_domain::JoinTerms;
use keyhole_state::plan::placement::place_new;
use keyhole_state::plan::service_spec::UpdateArgs;

use super::*;

fn node(n: u8) -> NodeId {
    NodeId::from_entropy(id(n))
}

impl Cluster {
    pub(crate) fn at_level(level: u32) -> Self {
        let mut cluster = Self::new();
        cluster.raise_to(level);
        cluster
    }

    fn raise_to(&mut self, level: u32) {
        self.run(Command::RaiseLevel { level, members: [1].into() }).unwrap();
    }

    /// `terms` has the seconds of `--remove-after` in its first line, and then the labels.
    fn join_as(&mut self, n: u8, hostname: &str, terms: Option<&str>) {
        let terms = terms.and_then(|terms| JoinTerms::from_bytes(terms.as_bytes()));
        self.run(Command::JoinNode(NewNode { terms, ..NewNode::new(node(n), hostname.into()) }))
            .unwrap();
    }

    fn remove_node(&mut self, n: u8, successor: Option<u8>) {
        let command = self.state.removal_command(node(n), false, successor.map(node));
        self.run(command).unwrap();
    }

    fn first_service(&self) -> &Service {
        &self.state.services()[&ServiceId::from_entropy(id(1))]
    }

    /// The nodes that may run service 1.
    fn admitted(&self) -> Vec<u8> {
        (1..=9).filter(|n| self.state.may_serve(node(*n), self.first_service())).collect()
    }

    /// The constraint that a new service gets, or `Err` if it is refused.
    fn placed(&self, constraints: &[&str]) -> Result<Option<String>, ()> {
        let constraints = constraints.iter().map(|text| text.parse().unwrap()).collect();
        let mut spec = ServiceRequest { constraints, ..Default::default() };
        let added = place_new(&self.state, &"web".parse().unwrap(), &mut spec);
        added.map(|added| added.map(|constraint| constraint.to_string())).map_err(drop)
    }
}

#[test]
fn only_a_single_ordinary_node_is_filled_in() {
    let mut cluster = Cluster::at_level(7);
    assert_eq!(cluster.placed(&[]), Err(()));
    cluster.join(1);
    assert_eq!(cluster.placed(&[]), Ok(Some("node.hostname==host1".into())));
    assert_eq!(cluster.placed(&["node.hostname!=host1"]), Err(()));
    cluster.join(2);
    assert_eq!(cluster.placed(&[]), Err(()));
    assert_eq!(cluster.placed(&["node.hostname!=host1"]), Err(()));
    assert_eq!(cluster.placed(&["node.labels.a==b"]), Ok(None));

    for terms in ["60", "60\nrole=web"] {
        let mut cluster = Cluster::at_level(7);
        cluster.join_as(1, "web", Some(terms));
        assert_eq!(cluster.placed(&[]), Err(()), "{terms}");
    }
}

#[test]
fn a_raise_keeps_all_present_nodes_for_both_specs_and_admits_no_later_one() {
    for (constraints, expected) in [(&[][..], &[1, 2][..]), (&["node.hostname!=host2"], &[1])] {
        let mut cluster = Cluster::at_level(6);
        cluster.join(1);
        cluster.join(2);
        cluster.join_as(3, "labelled", Some("60\nrole=web"));
        cluster.create_service(1, vec![], constraints).unwrap();
        let Service { id, index: expected_index, ref spec, .. } = *cluster.first_service();
        let mut spec = spec.request();
        spec.update.parallelism = Some(2);
        let running = RunningTasks::default();
        cluster
            .run(Command::UpdateService { id, expected: expected_index, spec, running })
            .unwrap();
        cluster.claim(9, 1, 1).unwrap();
        assert_eq!(cluster.admitted(), expected);

        cluster.raise_to(7);
        cluster.join(4);
        assert_eq!(cluster.admitted(), expected);
        let service = cluster.first_service();
        assert_eq!(service.previous.as_ref().unwrap().constraints, service.spec.constraints);
    }
}

#[test]
fn a_service_that_a_group_has_run_keeps_any_unlabelled_node() {
    let mut cluster = Cluster::at_level(6);
    cluster.join_as(1, "a", Some("60"));
    cluster.create_service(1, vec![], &[]).unwrap();
    cluster.claim(9, 1, 1).unwrap();
    cluster.raise_to(7);
    cluster.join_as(2, "b", Some("60"));
    cluster.join_as(3, "c", Some("60\nrole=web"));
    assert_eq!(cluster.admitted(), [1, 2]);
}

#[test]
fn a_cluster_that_denied_open_services_stays_closed() {
    let mut cluster = Cluster::at_level(6);
    cluster.join(1);
    cluster.create_service(1, vec![], &[]).unwrap();
    let unconstrained = Some(UnconstrainedPolicy::Deny);
    cluster
        .run(Command::ChangeCluster(ClusterChange { unconstrained, ..Default::default() }))
        .unwrap();
    cluster.raise_to(7);
    assert_eq!(cluster.admitted(), [0; 0]);
}

#[test]
fn a_name_passes_to_a_successor_or_a_later_join_but_not_to_a_waiting_namesake() {
    let mut cluster = Cluster::at_level(7);
    cluster.create_service(1, vec![], &["node.hostname==db"]).unwrap();
    for n in 1..=3 {
        cluster.join_as(n, "db", None);
    }
    assert_eq!(cluster.admitted(), [1]);
    cluster.remove_node(1, Some(2));
    assert_eq!(cluster.admitted(), [2]);
    cluster.remove_node(2, None);
    assert_eq!(cluster.admitted(), [0; 0]);
    cluster.join_as(4, "DB", None);
    assert_eq!(cluster.admitted(), [4]);
}

#[test]
fn a_name_passes_within_a_group_with_the_same_terms() {
    let mut cluster = Cluster::at_level(7);
    cluster.create_service(1, vec![], &["node.hostname==db"]).unwrap();
    cluster.join_as(1, "db", Some("60"));
    cluster.join_as(2, "db", None);
    cluster.join_as(3, "db", Some("61"));
    assert_eq!(cluster.admitted(), [1]);
    cluster.join_as(4, "db", Some("60"));
    assert_eq!(cluster.admitted(), [4]);
}

#[test]
fn adding_a_node_to_a_service_that_is_still_open_keeps_the_others() {
    let mut cluster = Cluster::at_level(6);
    cluster.join(1);
    cluster.join(2);
    cluster.create_service(1, vec![], &[]).unwrap();
    let args = UpdateArgs { node_add: &["host2".to_owned()], ..Default::default() };
    let command = args.command(cluster.state.scoped_to(&Scope::ALL), cluster.first_service());
    cluster.run(command.unwrap()).unwrap();
    assert_eq!(cluster.admitted(), [1, 2]);
}
