//! The first revocation of a login that two services share, in simulated time.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keyhole_domain::SecretName;
use keyhole_proto::v1::rotate_at_source_request::Step;
use keyhole_proto::v1::{CredentialInfo, RotateAtSourceReply, RotationInfo};
use keyhole_rotator::config::{self, Section};
use keyhole_rotator::contract::{NewCredential, RunNumber, SourceRequest, Verb};
use keyhole_rotator::source::Error;
use keyhole_rotator::work::{self, ManagerError, Managers, Sources};
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Who logs in with a role in a minute of the test.
type Clients = fn(&str, u64) -> Vec<&'static str>;

struct World {
    started: Instant,
    delivered_at: SystemTime,
    clients: Clients,
    problem: Mutex<String>,
    revoked: Notify,
}

impl Managers for World {
    async fn list(&self) -> Result<Vec<RotationInfo>, ManagerError> {
        let credentials = [(1, "old"), (2, "new")].map(|(version, id)| CredentialInfo {
            version,
            id: id.into(),
            ..Default::default()
        });
        Ok(vec![RotationInfo {
            name: "db".into(),
            current: 2,
            made_at: self
                .delivered_at
                .duration_since(UNIX_EPOCH)
                .unwrap()
                .as_nanos()
                .try_into()
                .unwrap(),
            needs_proof: true,
            credentials: credentials.into(),
            ..Default::default()
        }])
    }

    async fn step(&self, _: &SecretName, step: Step) -> Result<RotateAtSourceReply, ManagerError> {
        if let Step::Failed(problem) = step {
            *self.problem.lock().unwrap() = problem;
        }
        Ok(RotateAtSourceReply {
            run: "1".into(),
            is_current_read: true,
            proving_addresses: 2,
            ..Default::default()
        })
    }

    async fn deliver(
        &self,
        _: &SecretName,
        _: &RunNumber,
        _: &NewCredential,
    ) -> Result<u64, ManagerError> {
        unreachable!("no rotation is due")
    }
}

impl Sources for World {
    async fn call<A: SourceRequest + Send + Sync>(
        &self,
        _: &Section,
        request: &A,
    ) -> Result<A::Answer, Error> {
        let request = serde_json::to_value(request).unwrap();
        let answer = if A::VERB == Verb::End {
            self.revoked.notify_one();
            json!({"closed": 0})
        } else {
            sleep(Duration::from_secs(request["watch"].as_u64().unwrap())).await;
            let minute = self.started.elapsed().as_secs() / 60;
            let clients = (self.clients)(request["id"].as_str().unwrap(), minute);
            json!({"by": Vec::from_iter(clients.iter().map(|from| json!({"from": from}))), "exact": true})
        };
        Ok(serde_json::from_value(answer).unwrap())
    }
}

/// The hours until the revocation, and the last problem. The new credential is `age_days` old.
async fn simulate(age_days: u64, clients: Clients) -> (u64, String) {
    let world = Arc::new(World {
        started: Instant::now(),
        delivered_at: SystemTime::now() - Duration::from_hours(24 * age_days),
        clients,
        problem: Mutex::default(),
        revoked: Notify::new(),
    });
    let sections = config::parse("[db]\nsource = 'model'").unwrap().secrets;
    tokio::select! {
        () = work::run(world.clone(), world.clone(), sections) => {}
        () = world.revoked.notified() => {}
        () = sleep(Duration::from_hours(30)) => {}
    }
    (world.started.elapsed().as_secs() / 3600, world.problem.lock().unwrap().clone())
}

/// The exporter logs in all the time, and the application once with its copy.
fn one_old_login(role: &str, minute: u64) -> Vec<&'static str> {
    match (role, minute) {
        ("new", _) => vec!["exporter"],
        (_, 130) => vec!["web"],
        _ => Vec::new(),
    }
}

#[tokio::test(start_paused = true)]
async fn the_login_of_the_last_service_ends_the_wait() {
    let clients: Clients = |role, minute| match (role, minute) {
        ("new", ..30) => vec!["exporter", "an unknown address"],
        ("new", 30..40) => Vec::new(),
        ("new", 40..70) => vec!["restarted exporter"],
        ("new", _) => vec!["restarted exporter", "web"],
        _ => Vec::new(),
    };
    assert_eq!(simulate(0, clients).await, (1, String::new()));
    assert!(simulate(4, clients).await.1.contains("not every service is known to log in"));
}

#[tokio::test(start_paused = true)]
async fn an_old_login_begins_the_day_anew() {
    assert_eq!(simulate(0, one_old_login).await, (26, String::new()));
    assert!(simulate(2, one_old_login).await.1.contains("from web still logs in with it"));
}
