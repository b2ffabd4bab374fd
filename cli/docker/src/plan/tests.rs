//! Tests of the rules for which real engines would need several machines or an older release.

use keyhole_proto::v1;

use super::*;
use crate::record::{FileAccess, ServiceRecord, WantedFile};

const PRIVATE: FileAccess = FileAccess { uid: 999, gid: 999, mode: 0o600 };

/// A fake cluster that applies the plan steps that these tests inspect.
struct Keyhole {
    facts: ClusterFacts,
    warnings: Vec<String>,
}

impl Keyhole {
    fn new() -> Self {
        let mut keyhole = Self { facts: ClusterFacts::default(), warnings: Vec::new() };
        keyhole.on("a").facts.matches.insert("pw".into(), ValueMatch::Current);
        keyhole
    }

    fn on(&mut self, machine: &str) -> &mut Self {
        self.facts.machine.name = machine.into();
        self.facts.machine.node = Some(machine.into());
        let nodes = &mut self.facts.machine.all_nodes;
        if nodes.iter().all(|node| node.hostname != machine) {
            nodes.push(v1::NodeInfo { hostname: machine.into(), ..Default::default() });
        }
        self
    }

    fn secret(&mut self, name: &str, labels: impl IntoIterator<Item = (String, String)>) {
        let labels = labels.into_iter().collect();
        let secret =
            v1::SecretInfo { id: name.into(), name: name.into(), labels, ..Default::default() };
        self.facts.secrets.insert(name.into(), secret);
    }

    fn spec(&mut self) -> &mut v1::SpecInfo {
        self.facts.services.get_mut("shop_web").unwrap().spec.as_mut().unwrap()
    }

    fn grants(&mut self) -> Vec<String> {
        self.spec()
            .grants
            .iter()
            .map(|grant| {
                format!("{}={} {} {:o}", grant.target, grant.secret_name, grant.uid, grant.mode)
            })
            .collect()
    }

    /// Plans and applies a request. Returns the steps other than warnings.
    fn run(&mut self, request: &DockerRequest) -> Vec<PlanStep> {
        let mut steps = plan(request, &self.facts).unwrap();
        self.warnings.clear();
        steps.iter().cloned().for_each(|change| self.apply(change));
        steps.retain(|change| !matches!(change, PlanStep::Warn(_)));
        steps
    }

    fn apply(&mut self, change: PlanStep) {
        match change {
            PlanStep::Warn(text) | PlanStep::Note(text) => self.warnings.push(text),
            PlanStep::CreateSecret { name, labels, .. } => self.secret(&name, labels),
            PlanStep::LabelSecret(request) => {
                self.facts
                    .secrets
                    .get_mut(&request.secret)
                    .unwrap()
                    .labels
                    .extend(request.label_add);
            }
            PlanStep::CreateService(v1::CreateServiceRequest {
                name,
                labels,
                grants,
                constraints,
                pods,
                update,
                any_node,
                consent: _,
            }) => {
                let spec = Some(v1::SpecInfo {
                    omitted_grants: 0,
                    any_node: any_node == Some(true),
                    labels,
                    grants: grants.into_iter().map(grant).collect(),
                    constraints,
                    pods,
                    update,
                });
                let service = v1::ServiceInfo {
                    id: name.clone(),
                    name: name.clone(),
                    spec,
                    ..Default::default()
                };
                self.facts.services.insert(name, service);
            }
            PlanStep::UpdateService(request) => {
                let spec = self.spec();
                spec.grants.retain(|grant| !request.secret_rm.contains(&grant.secret_id));
                spec.grants.extend(request.secret_add.into_iter().map(grant));
                spec.constraints.retain(|constraint| !request.constraint_rm.contains(constraint));
                spec.constraints.extend(request.constraint_add);
                spec.labels.retain(|key, _| !request.label_rm.contains(key));
                spec.labels.extend(request.label_add);
                spec.update = request.update.or(spec.update);
            }
            PlanStep::RemoveService { id } => drop(self.facts.services.remove(&id)),
            PlanStep::RequireSameValue { .. }
            | PlanStep::ApplyValues { .. }
            | PlanStep::KeepValue { .. }
            | PlanStep::WriteTemplate { .. } => {}
        }
    }

    /// Creates `shop_web` as Keyhole 0.2 did.
    fn made_by_0_2(&mut self, secret: &str) {
        let grants = vec![v1::GrantInput {
            source: secret.into(),
            target: secret.into(),
            mode: 0o444,
            ..Default::default()
        }];
        let request = v1::CreateServiceRequest {
            name: "shop_web".into(),
            labels: project_labels("shop").into(),
            grants,
            constraints: vec![],
            pods: Vec::new(),
            ..Default::default()
        };
        self.apply(PlanStep::CreateService(request));
    }
}

fn project_labels(project: &str) -> [(String, String); 1] {
    [(PROJECT_LABEL.to_owned(), project.to_owned())]
}

fn grant(input: v1::GrantInput) -> v1::GrantInfo {
    let v1::GrantInput { source, target, uid, gid, mode, pinned, reads, window, .. } = input;
    v1::GrantInfo {
        id: 0,
        secret_id: source.clone(),
        secret_name: source,
        target,
        uid,
        gid,
        mode,
        pinned,
        reads,
        window: window.unwrap_or(0),
        field: None,
        field_source: String::new(),
    }
}

/// The project `shop`, whose service `web` has these secrets from private files.
fn shop(secrets: &[&str], stage: ContainerStage) -> DockerRequest {
    let secret = |name: &&str| WantedSecret {
        name: (*name).to_owned(),
        labels: [(FILE_LABEL.to_owned(), format!("/srv/shop/{name}"))].into(),
        source: format!("the file {name}"),
        access: PRIVATE,
        kind: SecretKind::Value,
        trigger: UpdateTrigger::Deploy,
    };
    let file = |name: &&str| WantedFile {
        secret: (*name).to_owned(),
        target: (*name).to_owned(),
        access: FileAccess::DEFAULT,
        inherits: [true; 3],
        field: None,
        reads: None,
        window: None,
        force_window: false,
    };
    let wanted =
        ServiceRecord { files: secrets.iter().map(file).collect(), ..ServiceRecord::default() };
    DockerRequest {
        owner: Owner::Project("shop".into()),
        secrets: secrets.iter().map(secret).collect(),
        services: vec![WantedService { name: "shop_web".into(), wanted, before: None, stage }],
    }
}

fn up(secrets: &[&str]) -> DockerRequest {
    shop(secrets, ContainerStage::Replaced)
}

fn down() -> DockerRequest {
    shop(&[], ContainerStage::Removed)
}

#[test]
fn a_labelled_machine_turns_the_list_into_ids() {
    let node = |id: &str, hostname: &str, is_restricted, connected| v1::NodeInfo {
        id: id.into(),
        hostname: hostname.into(),
        is_restricted,
        connected,
        ..Default::default()
    };
    let mut keyhole = Keyhole::new();
    keyhole.facts.machine.all_nodes = vec![
        node("1", "A", false, true),
        node("2", "a", true, false),
        node("3", "b", true, false),
        node("4", "b", true, true),
    ];
    for (machine, list) in
        [("a", "node.hostname in a"), ("b", "node.id in 1,4"), ("a", "node.id in 1,4")]
    {
        keyhole.on(machine).run(&up(&["pw"]));
        assert_eq!(keyhole.spec().constraints, [list]);
    }
    keyhole.on("a").run(&down());
    assert_eq!(keyhole.spec().constraints, ["node.id in 4"]);
}

#[test]
fn a_project_is_limited_to_the_machines_that_run_it() {
    let mut keyhole = Keyhole::new();
    for machine in ["a", "b", "a", "c"] {
        keyhole.on(machine).run(&up(&["pw"]));
    }
    assert_eq!(keyhole.spec().constraints, ["node.hostname in a,b,c"]);
    keyhole.on("b").run(&down());
    keyhole.on("a").run(&down());
    assert_eq!(keyhole.spec().constraints, ["node.hostname in c"]);
    assert_eq!(keyhole.grants(), ["pw=pw 999 600"], "the containers on c may only be stopped");
    keyhole.on("c").run(&down());
    assert!(keyhole.facts.services.is_empty());
}

#[test]
fn a_moved_project_forgets_its_removed_machine() {
    let mut keyhole = Keyhole::new();
    keyhole.run(&up(&["pw"]));
    keyhole.facts.machine.all_nodes.clear();
    keyhole.on("b").run(&up(&["pw"]));
    assert_eq!(keyhole.spec().constraints, ["node.hostname in b"]);
}

#[test]
fn the_failure_action_follows_the_project() {
    use v1::FailureAction::{Default, Pause, Rollback};

    let mut keyhole = Keyhole::new();
    for (action, sent) in [
        (Some("rollback"), Rollback),
        (Some("continue"), Pause),
        (Some("stop"), Pause),
        (None, Default),
    ] {
        let mut request = up(&["pw"]);
        request.services[0].wanted.failure_action = action.map(str::to_owned);
        keyhole.run(&request);
        assert_eq!(
            keyhole.spec().update.and_then(|update| update.failure_action),
            Some(sent.into())
        );
    }
}

#[test]
fn down_keeps_a_service_that_has_fallen_back() {
    let mut keyhole = Keyhole::new();
    keyhole.run(&up(&["pw"]));
    keyhole.facts.services.get_mut("shop_web").unwrap().has_fallback = true;
    assert!(keyhole.run(&down()).is_empty());
    assert!(keyhole.warnings[0].contains("has fallen back"));
}

#[test]
fn down_keeps_a_service_during_its_restart() {
    let mut keyhole = Keyhole::new();
    keyhole.run(&up(&["pw"]));
    keyhole.facts.services.get_mut("shop_web").unwrap().is_restarting = true;
    assert!(keyhole.run(&down()).is_empty());
    assert!(keyhole.warnings[0].contains("its restart"));
}

#[test]
fn an_operators_list_of_machines_is_never_extended() {
    let mut keyhole = Keyhole::new();
    keyhole.run(&up(&["pw"]));
    keyhole.spec().constraints = vec!["node.hostname in a,z".into()];
    plan(&up(&["pw"]), &keyhole.on("b").facts).unwrap_err();
    for request in [up(&["pw"]), down(), up(&["pw", "key"])] {
        keyhole.on("z").run(&request);
        assert_eq!(keyhole.spec().constraints, ["node.hostname in a,z"]);
    }
}

#[test]
fn an_engine_without_a_node_is_refused() {
    let mut keyhole = Keyhole::new();
    keyhole.facts.machine.node = None;
    let refusal = format!("{:?}", plan(&up(&["pw"]), &keyhole.facts).unwrap_err());
    assert!(refusal.contains("no node has that name"), "{refusal}");
}

#[test]
fn a_project_of_0_2_keeps_its_objects_and_modes_until_it_is_down() {
    let mut keyhole = Keyhole::new();
    keyhole.secret("pw", []);
    keyhole.made_by_0_2("pw");
    for _ in 0..2 {
        let steps = keyhole.run(&up(&["pw"]));
        let applied = steps.iter().find_map(|step| match step {
            PlanStep::ApplyValues { secrets, .. } => Some(secrets[0].id.as_str()),
            _ => None,
        });
        assert_eq!(applied, Some("pw"), "{steps:?}");
        assert_eq!(keyhole.grants(), ["pw=pw 0 444"]);
        assert!(keyhole.spec().constraints.is_empty());
        assert!(keyhole.warnings[0].contains("source=pw,target=pw,uid=999,gid=999,mode=0600"));
    }
    keyhole.run(&down());
    keyhole.run(&up(&["pw"]));
    assert_eq!(keyhole.grants(), ["pw=pw 999 600"]);
    assert!(!keyhole.facts.secrets["pw"].labels.contains_key(PROJECT_LABEL), "'down -v' leaves it");
}

#[test]
fn a_secret_of_another_project_is_never_adopted() {
    let mut keyhole = Keyhole::new();
    keyhole.secret("pw", project_labels("blog"));
    keyhole.made_by_0_2("pw");
    let steps = keyhole.run(&up(&["pw"]));
    let [PlanStep::CreateSecret { name, .. }, PlanStep::UpdateService(_)] = &steps[..] else {
        panic!("{steps:?}")
    };
    assert_eq!(keyhole.grants(), [format!("pw={name} 999 600")]);
    // The project keeps its own name when the first one is free again.
    keyhole.facts.secrets.remove("pw");
    let steps = keyhole.run(&up(&["pw"]));
    assert!(
        matches!(&steps[..], [PlanStep::ApplyValues { secrets, .. }] if secrets[0].id == *name),
        "{steps:?}"
    );
}

#[test]
fn each_machine_that_supplied_a_secret_under_0_7_may_still_change_it() {
    let mut keyhole = Keyhole::new();
    let file = (FILE_LABEL.to_owned(), "/srv/shop/pw".to_owned());
    keyhole.secret("pw", project_labels("shop").into_iter().chain([file]));
    keyhole.facts.matches.insert("pw".into(), ValueMatch::Different);
    let mut may_write = |machine: &str, directory: &str, origins: &[&str]| {
        let facts = &mut keyhole.on(machine).facts;
        facts.secrets.get_mut("pw").unwrap().imported_from =
            origins.iter().map(|origin| (*origin).to_owned()).collect();
        facts.checkout =
            Checkout { directory: directory.into(), is_unnamed: true, ..Checkout::default() };
        let mut request = up(&["pw"]);
        request.secrets[0].labels.insert(FILE_LABEL.to_owned(), format!("{directory}/pw"));
        plan(&request, facts).is_ok()
    };
    assert!(may_write("a", "/srv/shop", &["a"]));
    assert!(may_write("b", "/opt/shop", &["a", "b"]));
    assert!(may_write("b", "/opt/shop", &[]), "0.2 recorded no origins");
    assert!(!may_write("b", "/srv/shop", &["a", "b/read"]));
    assert!(!may_write("a", "/srv/blog/shop", &["a"]));
}

#[test]
fn a_service_of_another_owner_is_refused_before_any_change() {
    let mut keyhole = Keyhole::new();
    keyhole.run(&up(&["pw"]));
    for owner in [Owner::Project("shop_".into()), Owner::Stack("shop".into()), Owner::Swarm] {
        let refusal = plan(&DockerRequest { owner, ..up(&["new"]) }, &keyhole.facts).unwrap_err();
        assert!(refusal.0.contains("shop_web belongs to project shop"), "{refusal:?}");
    }
}

#[test]
fn where_tasks_cannot_keep_their_grants_old_files_stay_until_the_containers_are_replaced() {
    let mut keyhole = Keyhole::new();
    keyhole.facts.machine.shares_tasks = true;
    keyhole.run(&up(&["old"]));
    keyhole.run(&shop(&["new"], ContainerStage::Undecided));
    assert_eq!(keyhole.grants(), ["old=old 999 600"]);
    for _ in 0..2 {
        keyhole.run(&shop(&["new"], ContainerStage::Replacing));
        assert_eq!(keyhole.grants(), ["new=new 999 600", "old=old 999 600"]);
    }
    let steps = keyhole.run(&up(&["new"]));
    assert!(
        matches!(steps.last(), Some(PlanStep::UpdateService(request)) if !request.keep_running)
    );
    assert_eq!(keyhole.grants(), ["new=new 999 600"]);
}

#[test]
fn an_operator_who_may_only_read_never_compares_a_value() {
    let mut keyhole = Keyhole::new();
    keyhole.run(&up(&["pw"]));
    keyhole.facts.is_read_only = true;
    for trigger in [UpdateTrigger::OneOff, UpdateTrigger::Start] {
        let mut request = up(&["pw"]);
        request.secrets[0].trigger = trigger;
        assert_eq!(keyhole.run(&request), [], "it would take the value");
    }
}

#[test]
fn an_operators_owner_and_mode_outlive_the_secret() {
    let mut keyhole = Keyhole::new();
    keyhole.run(&up(&["pw"]));
    let grant = &mut keyhole.spec().grants[0];
    grant.uid = 33;
    grant.mode = 0o400;
    grant.pinned = 1;
    keyhole.run(&shop(&[], ContainerStage::Removed));
    let steps = release_secret(&keyhole.facts.services["shop_web"], "pw");
    steps.into_iter().for_each(|change| keyhole.apply(change));
    assert_eq!(keyhole.grants(), [""; 0]);
    assert_eq!(
        keyhole.warnings.last().unwrap(),
        "removing secret pw also removes its version pin in service shop_web"
    );
    keyhole.facts.secrets.clear();
    keyhole.run(&up(&["pw"]));
    assert_eq!(keyhole.grants(), ["pw=pw 33 400"]);
    assert_eq!(keyhole.spec().grants[0].pinned, 0);
}

#[test]
fn a_machine_that_an_operator_has_excluded_is_refused_before_any_change() {
    let mut keyhole = Keyhole::new();
    keyhole.run(&up(&["pw"]));
    keyhole.spec().constraints.push("node.hostname!=b".into());
    keyhole.run(&up(&["pw"]));
    let refusal = plan(&up(&["pw"]), &keyhole.on("b").facts).unwrap_err();
    assert!(refusal.0.contains("gets no secrets on b"), "{refusal:?}");
    plan(&shop(&[], ContainerStage::Removed), &keyhole.facts).unwrap();
}

#[test]
fn each_deployment_renews_the_machines_of_a_swarm_and_names_a_labelled_one_by_its_id() {
    let mut keyhole = Keyhole::new();
    let deploy = DockerRequest { owner: Owner::Stack("shop".into()), ..up(&["pw"]) };
    let ids = [1, 2].map(|n| keyhole_domain::NodeId::from_entropy([n; 16]).to_string());
    keyhole.on("b");
    for (node, id) in keyhole.facts.machine.all_nodes.iter_mut().zip(&ids) {
        node.id.clone_from(id);
    }
    for (machines, is_labelled, expected) in [
        (&["a"][..], false, "node.hostname==a".to_owned()),
        (&["a", "b"], false, "node.hostname in a,b".to_owned()),
        (&["a", "b"], true, format!("node.id in {}", ids.join(","))),
        (&["a"], true, "node.hostname==a".to_owned()),
    ] {
        keyhole.facts.swarm_machines = machines.iter().map(|name| (*name).to_owned()).collect();
        keyhole.facts.machine.all_nodes[1].is_restricted = is_labelled;
        keyhole.run(&deploy);
        assert_eq!(keyhole.spec().constraints, [expected]);
    }
}
