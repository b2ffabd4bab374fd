//! Tests of the roles and scopes of operators. No command may let an operator reach objects outside
//! the operator's scope (guarantee G23). This must also hold if other operators change the same
//! objects.

#![expect(clippy::unwrap_used, reason = "a step that fails here fails the test")]

use std::collections::{BTreeMap, BTreeSet};

use keyhole_domain::{FileMode, Labels, NodeId, SecretId, ServiceId, Timestamp, Version};
use keyhole_state::*;
use proptest::prelude::*;

fn secret(n: u8) -> SecretId {
    SecretId::from_entropy([n; 16])
}
fn service(n: u8) -> ServiceId {
    ServiceId::from_entropy([n; 16])
}
fn operator(n: u8) -> NodeId {
    NodeId::from_entropy([n; 16])
}

const LOCAL: Actor = Actor::Local { uid: 0, gid: 0, pid: 1, login_uid: None };

fn value() -> SealedValue {
    SealedValue { epoch: 1, salt: [0; 32], ciphertext: vec![0; 17], expires_at: None }
}

fn grant(n: u8) -> GrantRequest {
    GrantRequest {
        secret: secret(n),
        target: format!("t{n}").parse().unwrap(),
        uid: 0,
        gid: 0,
        mode: FileMode::DEFAULT,
        pinned: None,
        reads: keyhole_domain::ReadPattern::Once,
        window: keyhole_domain::Window::OFF,
    }
}

fn create(n: u8, name: &str) -> Command {
    let name = name.parse().unwrap();
    Command::CreateSecret { id: secret(n), name, labels: Labels::default(), value: value() }
}

fn create_service(n: u8, name: &str, grants: &[u8]) -> Command {
    Command::CreateService {
        id: service(n),
        name: name.parse().unwrap(),
        spec: ServiceRequest {
            any_node: false,
            labels: Labels::default(),
            grants: grants.iter().map(|n| grant(*n)).collect(),
            constraints: vec![],
            pods: Vec::new(),
            update: Default::default(),
        },
    }
}

/// A previous root CA must stay trusted until all operators have renewed their certificates.
/// Otherwise, an operator with a valid old certificate would be locked out (G26).
#[test]
fn a_former_ca_is_trusted_until_operators_have_renewed() {
    let mut cluster = Cluster::new();
    let late = Timestamp(u64::MAX - 1);
    let holders = cluster.state.cluster().unwrap().ca_key.clone();
    let former = cluster.state.cluster().unwrap().ca_certificate.clone();
    let new = NewCa {
        number: 1,
        certificate: vec![9],
        key: holders,
        former: FormerCa { certificate: former, cross: vec![7], until: Timestamp(u64::MAX) },
    };
    cluster.run_ok(LOCAL, Command::RotateCa(Box::new(new)));
    cluster.run_ok(Actor::Manager(1), Command::NoteCertificate { member: 1, ca_number: 1 });
    let ids: Vec<NodeId> = cluster.state.operators().keys().copied().collect();
    assert_eq!(cluster.state.outdated_certificate_count(), ids.len());
    let (first, rest) = ids.split_first().unwrap();
    let renew = |ca_number| Command::RenewOperator {
        id: *first,
        not_after: 1 << 40,
        ca_number,
        keeps_former_ca: false,
    };
    cluster.run_ok(Actor::Operator { id: *first, subject: None }, renew(0));
    assert_eq!(
        cluster.state.outdated_certificate_count(),
        ids.len(),
        "the new one may be lost on its way"
    );
    cluster.run_ok(Actor::Operator { id: *first, subject: None }, renew(1));
    assert_eq!(cluster.state.outdated_certificate_count(), ids.len() - 1, "the operator has it");
    for id in rest {
        assert!(!cluster.state.can_drop_former_cas(late));
        cluster.run_ok(LOCAL, Command::RemoveOperator { id: *id });
    }
    assert!(cluster.state.can_drop_former_cas(late));
}

struct Cluster {
    state: State,
    index: u64,
}

impl Cluster {
    /// A cluster with three secrets: `web-a` (1), `web-b` (2) and `db` (3). Service `web` (1)
    /// grants `web-a`, and service `api` (2) grants `db`. Each role has two operators. Operators 11
    /// to 15 have no scope, and operators 21 to 25 have the scope `web*`.
    fn new() -> Self {
        let mut cluster = Self { state: State::default(), index: 0 };
        cluster.run_ok(LOCAL, init());
        cluster.run_ok(LOCAL, Command::RaiseLevel { level: 2, members: [1].into() });
        for (n, name) in [(1, "web-a"), (2, "web-b"), (3, "db")] {
            cluster.run_ok(LOCAL, create(n, name));
        }
        cluster.run_ok(LOCAL, create_service(1, "web", &[1]));
        cluster.run_ok(LOCAL, create_service(2, "api", &[3]));
        for (n, role) in (11..).zip(Role::ALL) {
            cluster.run_ok(LOCAL, new_operator(n, role, &[]));
            cluster.run_ok(LOCAL, new_operator(n + 10, role, &["web*"]));
        }
        cluster
    }

    fn run(&mut self, actor: Actor, command: Command) -> Result<CommandEffects, Rejection> {
        self.index += 1;
        let envelope = Envelope { at: Timestamp(self.index), actor, via: 1, command };
        let before = self.state.clone();
        let result = self.state.apply(self.index, &envelope);
        self.state.check_invariants().unwrap();
        if result.is_err() {
            let mut same = before;
            same.skip(self.index);
            assert_eq!(same, self.state, "a refused command changed something");
        }
        result
    }

    #[track_caller]
    fn run_ok(&mut self, actor: Actor, command: Command) {
        self.run(actor, command).unwrap();
    }

    #[track_caller]
    fn assert_refused(&mut self, n: u8, command: Command, message: &str) {
        let refused = self.run(as_operator(n), command).unwrap_err();
        assert!(refused.to_string().contains(message), "{refused}");
    }

    fn update(&self, n: u8, grants: &[u8], constraints: &[&str]) -> Command {
        Command::UpdateService {
            running: RunningTasks::default(),
            id: service(n),
            expected: self.state.services()[&service(n)].index,
            spec: ServiceRequest {
                any_node: false,
                labels: Labels::default(),
                grants: grants.iter().map(|n| grant(*n)).collect(),
                constraints: constraints.iter().map(|text| text.parse().unwrap()).collect(),
                pods: Vec::new(),
                update: Default::default(),
            },
        }
    }
}

fn as_operator(n: u8) -> Actor {
    Actor::Operator { id: operator(n), subject: None }
}

fn new_operator(n: u8, role: Role, patterns: &[&str]) -> Command {
    let patterns: Vec<String> = patterns.iter().map(|text| (*text).to_owned()).collect();
    Command::CreateOperator(Box::new(Operator {
        id: operator(n),
        name: format!("op{n}").parse().unwrap(),
        role,
        scope: Scope::new(&patterns, &patterns).unwrap(),
        public_key: [n; 32],
        created_at: Timestamp(1),
        seconds: 60,
        not_after: 100,
        recipients: Vec::new(),
        pods: None,
        login: None,
        renewed_for_ca: None,
        older_copy: None,
        ends_at: None,
    }))
}

fn init() -> Command {
    Command::Init(Box::new(fixture::init_cluster()))
}

fn rotate(n: u8, to: u64) -> Command {
    let version = Version::new(to).unwrap();
    Command::RotateSecrets {
        items: vec![RotateItem { id: secret(n), version, value: value() }],
        results: Vec::new(),
        mismatches: Vec::new(),
    }
}

/// Commands that only some operators may run. Each command comes with the request that leads to it.
fn commands(cluster: &Cluster) -> Vec<(ActionKind, Command)> {
    let token = TokenRecord { hash: [0; 32], salt: [0; 32], epoch: 1 };
    let node = operator(99);
    vec![
        (ActionKind::CreateSecret, create(9, "web-z")),
        (
            ActionKind::UpdateSecret,
            Command::SetSecretLabels { id: secret(1), expected: 0, labels: Labels::default() },
        ),
        (ActionKind::RotateSecrets, rotate(1, 2)),
        (
            ActionKind::RollbackSecret,
            Command::RollbackSecret { id: secret(1), to: None, results: Vec::new() },
        ),
        (ActionKind::RemoveSecret, Command::RemoveSecret { id: secret(2) }),
        (ActionKind::CreateService, create_service(9, "web-z", &[1])),
        (ActionKind::UpdateService, cluster.update(1, &[1, 2], &[])),
        (ActionKind::RollbackService, Command::RollbackService { id: service(1) }),
        (ActionKind::OpenWindow, Command::OpenWindow { id: service(1) }),
        (ActionKind::RemoveService, Command::RemoveService { id: service(1) }),
        (ActionKind::UpdateNode, Command::ChangeNode { id: node, change: NodeChange::default() }),
        (
            ActionKind::RemoveNode,
            Command::RemoveNode { id: node, is_forced: false, successor: None },
        ),
        (ActionKind::DemoteManager, Command::DemoteMember { id: 7, voters: [].into() }),
        (ActionKind::RemoveManager, Command::RemoveMember { id: 7, voters: [].into() }),
        (ActionKind::TransferLeader, Command::TransferLeader { to: 7 }),
        (ActionKind::JoinToken, Command::ShowToken { role: TokenRole::Manager, is_lasting: false }),
        (ActionKind::JoinToken, Command::RotateToken { role: TokenRole::Worker, token }),
        (ActionKind::UpdateCluster, Command::ChangeCluster(ClusterChange::default())),
        (ActionKind::CreateOperator, new_operator(40, Role::Admin, &[])),
        (ActionKind::RemoveOperator, Command::RemoveOperator { id: operator(13) }),
    ]
}

fn denied(result: &Result<CommandEffects, Rejection>) -> bool {
    result.as_ref().is_err_and(|refused| refused.kind() == RejectionKind::PermissionDenied)
}

/// All secrets and services in the commands of this test are in the operators' scope. So only two
/// things decide whether a command is refused: the operator's role, and whether the operator has a
/// scope.
#[test]
fn each_role_has_exactly_the_permissions_in_the_table() {
    for (n, role, limited) in
        (0..6).map(|at| (11 + at % 3 + at / 3 * 10, Role::ALL[usize::from(at % 3)], at > 2))
    {
        let count = commands(&Cluster::new()).len();
        for at in 0..count {
            let mut cluster = Cluster::new();
            cluster.run_ok(LOCAL, Command::RaiseLevel { level: 4, members: [1].into() });
            let (act, command) = commands(&cluster).swap_remove(at);
            let result = cluster.run(as_operator(n), command);
            assert_eq!(
                denied(&result),
                !act.is_allowed(role, limited),
                "{role} {limited} {act:?} {result:?}"
            );
        }
    }
}

/// An operator's name may look like the id of another operator. If names were looked up first, this
/// id would find the wrong operator. Somebody could then remove the wrong operator.
#[test]
fn an_operator_id_takes_precedence_over_an_identical_name() {
    let mut cluster = Cluster::new();
    let real = operator(11);
    let Command::CreateOperator(decoy) = new_operator(1, Role::Admin, &[]) else { panic!("one") };
    let decoy = Operator { name: real.as_str().parse().unwrap(), ..*decoy };
    let name = decoy.name.clone();
    cluster.run_ok(as_operator(11), Command::CreateOperator(Box::new(decoy)));
    assert_eq!(cluster.state.find_operator(name.as_str()).unwrap().id, real);
}

#[test]
fn internal_commands_are_denied_even_to_admins() {
    let mut cluster = Cluster::new();
    let address = ClusterChange { address: Some((1, "evil:1".into())), ..Default::default() };
    for command in [
        Command::NoteAuditHead { member: 1, seq: 1, hash: [0; 32] },
        Command::ChangeCluster(address),
        Command::JoinNode(NewNode::new(operator(98), "x".into())),
        Command::Reseal { items: vec![] },
        Command::SyncTasks { node: operator(98), live: vec![], seen: None, ca_number: 0 },
    ] {
        cluster.assert_refused(11, command, "operators may not do this");
    }
}

/// A manager that has not yet applied the removal may still forward the command.
#[test]
fn a_command_that_overlaps_a_renewal_is_no_older_copy() {
    let mut cluster = Cluster::new();
    cluster.run_ok(LOCAL, Command::RaiseLevel { level: 4, members: [1].into() });
    // Its newest certificate was issued in second 40.
    let is_copy_at = |second: u64| {
        let seen_at = Timestamp(second * 1_000_000_000);
        let presented = CredentialCopy { not_after: 90, ca_number: 0, seen_at };
        cluster.state.is_unrecorded_copy(operator(22), presented)
    };
    assert_eq!([40, 45, 46].map(is_copy_at), [false, false, true]);
}

#[test]
fn a_removed_operator_creates_no_secret() {
    let mut cluster = Cluster::new();
    cluster.run_ok(as_operator(12), create(8, "before"));
    cluster.run_ok(LOCAL, Command::RemoveOperator { id: operator(12) });
    cluster.assert_refused(12, create(9, "after"), "is not known to this cluster");
}

#[test]
fn a_scoped_operator_cannot_make_cluster_wide_changes() {
    let mut cluster = Cluster::new();
    let message = "op21 is an admin with a scope, which may not do this";
    for command in [
        new_operator(60, Role::Admin, &[]),
        Command::RemoveOperator { id: operator(11) },
        Command::ChangeNode { id: operator(99), change: NodeChange::default() },
        Command::ChangeCluster(ClusterChange::default()),
    ] {
        cluster.assert_refused(21, command, message);
    }
    for act in [ActionKind::ClusterStatus, ActionKind::AuditHeads, ActionKind::ListOperators] {
        assert!(!act.is_allowed(Role::Auditor, true) && !act.is_allowed(Role::Writer, false));
    }
}

#[test]
fn out_of_scope_objects_cannot_be_changed_or_seen() {
    let mut cluster = Cluster::new();
    for n in [21, 22] {
        cluster.assert_refused(
            n,
            create(8, "db2"),
            "secret db2 is not in the scope of operator op2",
        );
        cluster.assert_refused(
            n,
            create_service(8, "api2", &[]),
            "service api2 is not in the scope",
        );
        // These objects are outside the scope. The error must be the same as for missing objects.
        for command in [
            rotate(3, 2),
            Command::RemoveSecret { id: secret(3) },
            Command::RollbackSecret { id: secret(3), to: None, results: Vec::new() },
            Command::SetSecretLabels { id: secret(3), expected: 0, labels: Labels::default() },
            Command::RemoveService { id: service(2) },
            Command::RollbackService { id: service(2) },
            cluster.update(2, &[], &[]),
        ] {
            cluster.assert_refused(n, command, "not found");
        }
        let both = [rotate(1, 2), rotate(3, 2)].map(|command| match command {
            Command::RotateSecrets { mut items, .. } => items.remove(0),
            other => panic!("{other:?}"),
        });
        cluster.assert_refused(
            n,
            Command::RotateSecrets {
                items: both.to_vec(),
                results: Vec::new(),
                mismatches: Vec::new(),
            },
            "not found",
        );
    }
    let scope = &cluster.state.operators()[&operator(22)].scope;
    let visible = cluster.state.scoped_to(scope);
    assert_eq!(visible.secrets().map(|s| s.name.as_str()).collect::<Vec<_>>(), ["web-a", "web-b"]);
    assert_eq!(visible.services().map(|s| s.name.as_str()).collect::<Vec<_>>(), ["web"]);
    for text in ["db", secret(3).as_str(), &secret(3).as_str()[..20]] {
        let unknown = visible.find_secret(text, LookupIntent::Show).unwrap_err().to_string();
        assert_eq!(unknown, format!("secret {text} not found"));
    }
    for text in ["api", service(2).as_str()] {
        assert!(visible.find_service(text, LookupIntent::Show).is_err(), "{text}");
    }
    assert_eq!(visible.find_secret("web-a", LookupIntent::Show).unwrap().id, secret(1));
    let web = service(1);
    assert_eq!(visible.find_service(&web.as_str()[..20], LookupIntent::Show).unwrap().id, web);
}

#[test]
fn old_and_new_grants_of_a_service_must_be_in_scope() {
    let mut cluster = Cluster::new();
    let message = "a secret that service web grants or granted before";
    cluster.assert_refused(
        22,
        create_service(8, "web-x", &[3]),
        "a secret that service web-x grants",
    );
    let add = cluster.update(1, &[1, 3], &[]);
    cluster.assert_refused(22, add.clone(), message);
    cluster.run_ok(LOCAL, add);
    // Now `web` also grants `db`, which is outside the writer's scope. So the writer may no longer
    // change this service at all. The writer may not even remove `db` from it.
    for command in [
        cluster.update(1, &[1, 3], &["node.hostname==mine"]),
        cluster.update(1, &[1, 3], &[]),
        cluster.update(1, &[1], &[]),
        Command::RollbackService { id: service(1) },
        Command::RemoveService { id: service(1) },
    ] {
        cluster.assert_refused(22, command, message);
    }
    let without = cluster.update(1, &[1], &[]);
    cluster.run_ok(LOCAL, without);
    // The previous spec still grants `db`.
    cluster.assert_refused(22, Command::RollbackService { id: service(1) }, message);
    cluster.assert_refused(22, Command::RemoveService { id: service(1) }, message);
    let mine = cluster.update(1, &[1, 2], &["node.hostname==mine"]);
    cluster.run_ok(as_operator(22), mine);
    cluster.run_ok(as_operator(22), Command::RollbackService { id: service(1) });
}

#[test]
fn a_rejection_reveals_no_out_of_scope_names() {
    let mut cluster = Cluster::new();
    cluster.run_ok(LOCAL, create_service(5, "other", &[2]));
    let refused =
        cluster.run(as_operator(22), Command::RemoveSecret { id: secret(2) }).unwrap_err();
    assert_eq!(
        refused,
        Rejection::InUse { name: "web-b".into(), services: vec!["1 out of your scope".into()] }
    );
}

#[test]
fn a_recreated_operator_has_a_new_identity() {
    let mut cluster = Cluster::new();
    cluster.run_ok(as_operator(11), Command::RemoveOperator { id: operator(12) });
    cluster.assert_refused(12, rotate(1, 2), "not known to this cluster");
    let Command::CreateOperator(mut again) = new_operator(50, Role::Writer, &[]) else {
        panic!("new_operator makes another command")
    };
    again.name = "op12".parse().unwrap();
    cluster.run_ok(LOCAL, Command::CreateOperator(again.clone()));
    cluster.assert_refused(12, rotate(1, 2), "not known to this cluster");
    cluster.run_ok(as_operator(50), rotate(1, 2));
    again.id = operator(51);
    cluster.assert_refused(11, Command::CreateOperator(again), "already exists");
}

#[test]
fn a_certificate_is_renewed_by_its_own_operator() {
    let mut cluster = Cluster::new();
    let renew = |n| Command::RenewOperator {
        id: operator(n),
        not_after: 500,
        ca_number: 0,
        keeps_former_ca: false,
    };
    cluster.assert_refused(11, renew(12), "not in the scope");
    cluster.run_ok(as_operator(23), renew(23));
    assert_eq!(cluster.state.operators()[&operator(23)].not_after, 500);
    let earlier = Command::RenewOperator {
        id: operator(23),
        not_after: 400,
        ca_number: 0,
        keeps_former_ca: false,
    };
    cluster.run_ok(as_operator(23), earlier);
    assert_eq!(cluster.state.operators()[&operator(23)].not_after, 500);
}

#[test]
fn forwarded_commands_are_authorised_again() {
    let cluster = Cluster::new();
    let forward = |n, command| {
        let envelope = Envelope { at: Timestamp(1), actor: as_operator(n), via: 1, command };
        cluster.state.admit_forwarded(1, &envelope)
    };
    assert_eq!(forward(22, rotate(1, 2)), Ok(()));
    assert_eq!(forward(11, new_operator(60, Role::Writer, &[])), Ok(()));
    assert!(forward(22, rotate(3, 2)).is_err(), "out of the scope");
    assert!(forward(13, rotate(1, 2)).is_err(), "an auditor");
    assert!(forward(77, rotate(1, 2)).is_err(), "nobody");
}

fn step() -> impl Strategy<Value = (bool, u8, Vec<u8>, u8)> {
    (any::<bool>(), 0..5_u8, prop::collection::vec(1..4_u8, 0..3), 1..3_u8)
}

/// For each service that grants secrets from outside the scope, the map has these secrets and the
/// service's constraints.
type Foreign = BTreeMap<ServiceId, (BTreeSet<SecretId>, Vec<String>)>;

fn foreign(state: &State, scope: &Scope) -> Foreign {
    let visible = state.scoped_to(scope);
    let mut foreign = Foreign::new();
    for service in state.services().values() {
        let grants = service.spec.grants.iter().map(|grant| grant.secret);
        let hidden: BTreeSet<_> = grants.filter(|id| visible.secret(*id).is_none()).collect();
        if !hidden.is_empty() {
            let constraints = service.spec.constraints.iter().map(ToString::to_string).collect();
            foreign.insert(service.id, (hidden, constraints));
        }
    }
    foreign
}

fn cases() -> u32 {
    if std::env::var_os("KEYHOLE_SOAK").is_some() { 4000 } else { 100 }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), ..ProptestConfig::default() })]

    /// A writer with a scope cannot start, move or end the delivery of a secret outside that scope.
    /// This must hold whatever an administrator does in between.
    #[test]
    fn no_command_of_a_writer_reaches_a_secret_out_of_the_scope(
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let mut cluster = Cluster::new();
        let scope = cluster.state.operators()[&operator(22)].scope.clone();
        for (admin, kind, mut grants, n) in steps {
            grants.sort_unstable();
            grants.dedup();
            let exists = cluster.state.services().contains_key(&service(n));
            let name = ["web", "api"][usize::from(n) - 1];
            let command = match kind {
                0 => create_service(n, name, &grants),
                1 if exists => cluster.update(n, &grants, &[]),
                2 if exists => cluster.update(n, &grants, &["node.hostname==mine"]),
                3 => Command::RollbackService { id: service(n) },
                _ => Command::RemoveService { id: service(n) },
            };
            let before = foreign(&cluster.state, &scope);
            let actor = if admin { LOCAL } else { as_operator(22) };
            let _ = cluster.run(actor, command);
            if !admin {
                prop_assert_eq!(before, foreign(&cluster.state, &scope));
            }
        }
    }
}
