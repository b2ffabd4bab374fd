//! Single steps of rollouts in Kubernetes. `tests/kubernetes/rollout.py` has the real controllers.

use keyhole_rollout::{FailedRestart, Health, Observation, Owner, Report};
use keyhole_state::{OwnerRef, Platform, ReplicaRef, Rollout, Scope};

use crate::world::{Value, World};

static EVERYTHING: Scope = Scope::ALL;

/// Three outdated pods just after a rotation. A test edits the observation between the steps.
struct Scene {
    world: World,
    rollout: Rollout,
    observed: Observation,
}

impl Scene {
    fn new() -> Self {
        let mut world = World::new(Platform::Pod, "restart");
        world.rotate(Value::Good);
        Self { rollout: world.rollout().unwrap().clone(), observed: world.observe(), world }
    }

    fn report(&self) -> Report<'_> {
        let state = &self.world.state;
        let service = &state.services()[&self.rollout.service];
        Report::new(state.scoped_to(&EVERYTHING), service, &self.rollout, &self.observed)
    }

    /// Returns how each pod of the batch is restarted.
    fn step(&mut self, seconds: u64) -> Vec<Platform> {
        self.observed.now.0 += seconds * 1_000_000_000;
        self.rollout.progress = self.report().assessment.progress;
        self.rollout.ordered_runs().map(|replica| replica.platform).collect()
    }

    /// Gives all pods this owner.
    fn set_owner(&mut self, owner: Owner) {
        let id =
            OwnerRef { kind: "Deployment".into(), namespace: "shop".into(), name: "web".into() };
        for pod in &mut self.observed.replicas {
            pod.id.owner = Some(id.clone().into());
        }
        self.observed.owners = [(id, owner)].into();
    }

    fn scale(&mut self, wanted: usize) {
        self.set_owner(Owner { wanted, ..Owner::default() });
    }

    fn summary(&self) -> String {
        self.report().summary().unwrap()
    }

    fn set_health(&mut self, health: Health) {
        self.observed.replicas.iter_mut().for_each(|replica| replica.health = health);
    }
}

#[test]
fn only_unready_pods_restart_in_place_if_their_eviction_is_refused() {
    for (health, batch) in
        [(Health::Healthy, vec![Platform::Pod]), (Health::Unhealthy, vec![Platform::Supervised; 3])]
    {
        let mut scene = Scene::new();
        scene.set_health(health);
        scene.step(1);
        for step in &mut scene.rollout.progress.steps {
            step.refusal = Some("the budget".to_owned());
        }
        assert_eq!(scene.step(1), batch);
        assert!(!scene.report().advice()[0].contains("rollback"));
    }
}

#[test]
fn no_rollback_is_advised_to_a_version_with_which_all_were_unhealthy() {
    for (before, is_advised) in [(Health::Healthy, true), (Health::Unhealthy, false)] {
        let mut scene = Scene::new();
        scene.set_health(before);
        scene.step(1);
        let ReplicaRef { task, run, .. } = scene.rollout.progress.steps[0].replica.clone();
        scene.observed.replicas.clear();
        let reason = Some("it does not start".to_owned());
        scene.observed.failed_restarts.push(FailedRestart { task, run, reason });
        scene.step(400);
        assert_eq!(scene.report().advice()[0].contains("rollback --to 1"), is_advised);
    }
}

#[test]
fn an_evicted_pod_needs_a_successor_only_while_its_owner_wants_one() {
    let mut scene = Scene::new();
    scene.scale(3);
    scene.step(1);
    let evicted = scene.rollout.progress.steps[0].replica.clone();
    scene.observed.replicas.retain(|pod| pod.id != evicted);
    scene.set_owner(Owner { wanted: 3, unobserved: 1, ..Owner::default() });
    scene.step(100);
    assert!(scene.summary().ends_with("has no running replacement"));
    scene.scale(2);
    scene.step(1);
    assert!(scene.summary().ends_with("is being restarted"));
}

#[test]
fn a_pod_that_finds_no_machine_delays_a_step_and_is_mentioned() {
    let mut scene = Scene::new();
    scene.scale(4);
    assert_eq!(scene.step(29), []);
    assert_eq!(scene.step(2), [Platform::Pod]);
    scene.rollout.progress.steps.clear();
    scene.observed.replicas.iter_mut().for_each(|pod| pod.is_outdated = false);
    let remarks = scene.report().remarks();
    assert_eq!(remarks.last().unwrap(), "Deployment shop/web has only 3 of its 4 pods");
}

#[test]
fn a_rollback_spares_the_pod_that_has_served_through_a_failed_roll() {
    let mut scene = Scene::new();
    scene.observed.replicas.truncate(1);
    let rolled_for = scene.rollout.change.revision.index;
    scene.set_owner(Owner { wanted: 1, rolled_for, ..Owner::default() });
    scene.step(1);
    scene.step(400);
    assert!(scene.summary().contains("is late") && scene.summary().contains("it runs until"));
    scene.rollout.change.revision.index += 1;
    scene.rollout.progress.pause = None;
    scene.observed.replicas[0].is_outdated = false;
    assert_eq!(scene.step(1), []);
}

#[test]
fn a_rollback_replaces_the_crashed_pod_of_a_roll() {
    let mut scene = Scene::new();
    let rolled_for = scene.rollout.change.revision.index;
    scene.set_owner(Owner { wanted: 1, rolled_for, ..Owner::default() });
    let mut new = scene.observed.replicas.split_off(1).remove(0);
    scene.step(1);
    new.health = Health::Unhealthy;
    scene.observed.replicas.push(new.clone());
    scene.observed.replicas.iter_mut().for_each(|pod| pod.is_outdated = false);
    scene.rollout.change.revision.index += 1;
    scene.step(1);
    assert_eq!(Vec::from_iter(scene.rollout.ordered_runs()), [&new.id]);

    scene.observed.replicas.pop();
    scene.set_owner(Owner { wanted: 1, rolled_for: rolled_for + 1, ..Owner::default() });
    assert_eq!(scene.step(1), [Platform::Pod], "the rollback waits for the next pod");
}

#[test]
fn the_last_ready_pod_is_protected_if_its_owner_wants_more() {
    for (ready, wanted, is_last) in [(1, 2, true), (2, 3, false), (1, 1, false)] {
        let mut scene = Scene::new();
        scene.scale(wanted);
        scene.observed.replicas[ready..].iter_mut().for_each(|pod| pod.health = Health::Starting);
        assert_eq!(scene.observed.is_last_serving(&scene.observed.replicas[0].id), is_last);
    }
}

#[test]
fn no_rollback_is_advised_to_a_failed_repair() {
    let mut scene = Scene::new();
    scene.set_health(Health::Unhealthy);
    scene.step(1);
    scene.set_health(Health::Starting);
    scene.world.rotate(Value::Good);
    scene.rollout.change = scene.world.rollout().unwrap().change.clone();
    scene.step(1);
    scene.observed.replicas.clear();
    assert!(scene.report().advice()[0].contains("it was down before"));
}

#[test]
fn a_held_budget_makes_a_step_late_and_keeps_its_order() {
    let mut scene = Scene::new();
    scene.step(1);
    scene.rollout.progress.steps[0].refusal = Some("the budget".to_owned());
    assert_eq!(scene.step(3600), [Platform::Pod]);
    assert!(scene.summary().starts_with("the rollout is late"));
    assert!(!scene.report().advice().concat().contains("rollback"));
    assert_eq!(scene.rollout.progress.pause, None);
}

#[test]
fn a_pod_that_restarts_in_place_gets_time_to_read() {
    let mut scene = Scene::new();
    scene.set_health(Health::Unhealthy);
    scene.step(1);
    for step in &mut scene.rollout.progress.steps {
        step.refusal = Some("the budget".to_owned());
    }
    scene.step(1);

    for health in [Health::Starting, Health::Healthy] {
        for pod in &mut scene.observed.replicas {
            pod.id.run = "next".to_owned();
            pod.health_since = pod.observed_at;
        }
        scene.set_health(health);
        assert_eq!(scene.step(1), [Platform::Supervised; 3]);
    }

    // Only an init container reads the secret.
    scene.observed.replicas.iter_mut().for_each(|pod| pod.observed_at.0 += 300_000_000_000);
    assert_eq!(scene.step(300), [Platform::Pod]);
}

#[test]
fn an_eviction_is_withdrawn_when_a_template_is_staged() {
    let mut scene = Scene::new();
    scene.scale(3);
    assert_eq!(scene.step(1), [Platform::Pod]);
    let held_back = [scene.rollout.progress.steps[0].replica.task].into();
    scene.set_owner(Owner { wanted: 3, held_back, ..Owner::default() });
    assert_eq!(scene.step(1), [Platform::Pod], "its init container needs a new pod");
    scene.observed.replicas.iter_mut().for_each(|pod| pod.id.platform = Platform::Supervised);
    assert_eq!(scene.step(1), [Platform::Supervised]);
}

#[test]
fn the_back_off_of_a_restart_in_place_is_no_failure() {
    let mut scene = Scene::new();
    scene.observed.replicas.truncate(1);
    scene.observed.replicas[0].id.platform = Platform::Supervised;
    assert_eq!(scene.step(1), [Platform::Supervised]);
    let pod = &mut scene.observed.replicas[0];
    pod.id.run = "none".to_owned();
    pod.receipt.revision = scene.rollout.change.revision;
    pod.receipt.at = scene.observed.now;
    pod.health = Health::Unhealthy;
    pod.health_since = scene.observed.now;
    scene.step(1);
    assert_eq!(scene.rollout.progress.failure, None);
}

#[test]
fn a_quota_is_named_at_once_while_it_blocks_a_successor() {
    let mut scene = Scene::new();
    scene.observed.replicas.truncate(1);
    let rolled_for = scene.rollout.change.revision.index;
    let creation_error = Some("exceeded quota: small".to_owned());
    scene.set_owner(Owner { wanted: 1, rolled_for, creation_error, ..Owner::default() });
    scene.step(1);
    let cause =
        "(Deployment shop/web cannot create a pod: exceeded quota: small; raise that quota)";
    assert!(scene.summary().ends_with(cause) && !scene.report().is_progressing());
    scene.observed.replicas.clear();
    assert!(scene.summary().ends_with(cause), "{}", scene.summary());
}
