//! Runs each check of a new value against each way of writing one.

use std::collections::BTreeMap;

use keyhole_domain::PROJECT_LABEL;
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_at_source_request::{Begin, Deliver, Step};
use keyhole_proto::v1::{follow_store_request, rotate_secrets_request};
use keyhole_wire::seal::InputPurpose;
use keyhole_wire::status::is_question;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use tonic::Status;

use crate::support::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Create,
    Rotate,
    Apply,
    DryApply,
    Rollback,
    Rotator,
    Sync,
    DrySync,
}

const WAYS: [Way; 8] = [
    Way::Create,
    Way::Rotate,
    Way::Apply,
    Way::DryApply,
    Way::Rollback,
    Way::Rotator,
    Way::Sync,
    Way::DrySync,
];

/// What else the cluster has when the value is written.
#[derive(Debug, Clone, Copy)]
enum Surroundings {
    Nothing,
    Service,
    /// A template needs the field `user` of the secret.
    Template,
    /// Another input of that template has a canary version.
    Canary,
    /// A Compose service has the secret, and no container.
    IdleProject,
}

/// One cell of the table. All its names begin with `prefix`.
struct Cell<'a> {
    manager: &'a TestManager,
    operator: Operator,
    number: u8,
    prefix: String,
    name: String,
}

impl<'a> Cell<'a> {
    async fn new(manager: &'a TestManager, number: u8) -> Self {
        let prefix = format!("cell{number}");
        let name = format!("{prefix}.item.value");
        Self { manager, operator: manager.operator().await, number, prefix, name }
    }

    /// Replaces `before` by `value`.
    async fn run(
        &mut self,
        way: Way,
        [before, value]: [&str; 2],
        surroundings: Surroundings,
        force: bool,
    ) -> Result<v1::SecretChanged, Status> {
        let name = self.name.clone();
        match way {
            Way::Create => {}
            Way::Rotator | Way::Sync => drop(self.write(way, before, false).await.unwrap()),
            Way::DrySync => drop(self.write(Way::Sync, before, false).await.unwrap()),
            Way::Rollback => {
                create(&mut self.operator, &name, value.as_bytes()).await.unwrap();
                rotate(&mut self.operator, &name, before.as_bytes()).await.unwrap();
            }
            Way::Rotate | Way::Apply | Way::DryApply => {
                create(&mut self.operator, &name, before.as_bytes()).await.unwrap();
            }
        }
        self.surround(surroundings).await;
        self.write(way, value, force).await
    }

    async fn items(
        &mut self,
        purpose: InputPurpose,
        name: &str,
        value: &str,
    ) -> Vec<rotate_secrets_request::Item> {
        let value = Some(sealed(&mut self.operator, purpose, name, value.as_bytes()).await);
        vec![rotate_secrets_request::Item { secret: name.to_owned(), value }]
    }

    async fn surround(&mut self, surroundings: Surroundings) {
        let name = self.name.clone();
        let service_name = self.prefix.clone();
        let [other, result] = ["other", "result"].map(|word| format!("{service_name}-{word}"));
        match surroundings {
            Surroundings::Nothing => return,
            Surroundings::Service => {
                service(&mut self.operator, &service_name, &[&name], &[]).await;
                return;
            }
            Surroundings::IdleProject => {
                let request = v1::CreateServiceRequest {
                    any_node: Some(true),
                    name: service_name,
                    labels: BTreeMap::from([(PROJECT_LABEL.to_owned(), "shop".to_owned())]),
                    grants: vec![grant(&name)],
                    ..Default::default()
                };
                self.operator.create_service(request).await.unwrap();
                return;
            }
            Surroundings::Template | Surroundings::Canary => {}
        }

        create(&mut self.operator, &other, b"one").await.unwrap();
        let text =
            format!(r#"{{{{ secret "{name}" | field "user" }}}} {{{{ secret "{other}" }}}}"#);
        let items = self.items(InputPurpose::Apply, &result, &text).await;
        let request = v1::ApplySecretsRequest { items, template: true, ..Default::default() };
        self.operator.apply_secrets(request).await.unwrap();
        if matches!(surroundings, Surroundings::Canary) {
            service(&mut self.operator, &service_name, &[&result], &[]).await;
            let node = self.manager.join(&service_name).await;
            let mut stream = node.open(self.manager, &[]).await;
            stream.next().await.unwrap();
            node.claim(self.manager, self.number, &service_name).await.unwrap();
            let request = v1::RotateSecretsRequest {
                items: self.items(InputPurpose::Rotate, &other, "two").await,
                trial: Some(v1::TrialRequest { tasks: vec![task(self.number)] }),
                ..Default::default()
            };
            self.operator.rotate_secrets(request).await.unwrap();
        }
    }

    async fn write(
        &mut self,
        way: Way,
        value: &str,
        force: bool,
    ) -> Result<v1::SecretChanged, Status> {
        let name = self.name.clone();
        let consent = Some(v1::Consent { force, ..Default::default() });
        match way {
            Way::Create => {
                let value = self.items(InputPurpose::Create, &name, value).await.remove(0).value;
                let request =
                    v1::CreateSecretRequest { name, value, consent, ..Default::default() };
                Ok(self.operator.create_secret(request).await?.into_inner())
            }
            Way::Rotate => {
                let items = self.items(InputPurpose::Rotate, &name, value).await;
                let request = v1::RotateSecretsRequest { items, consent, ..Default::default() };
                Ok(self.operator.rotate_secrets(request).await?.into_inner().secrets.remove(0))
            }
            Way::Apply | Way::DryApply => {
                let items = self.items(InputPurpose::Apply, &name, value).await;
                let dry_run = way == Way::DryApply;
                let request =
                    v1::ApplySecretsRequest { items, dry_run, consent, ..Default::default() };
                let mut applied = self.operator.apply_secrets(request).await?.into_inner();
                Ok(applied.items.remove(0).secret.unwrap())
            }
            Way::Rollback => {
                let request =
                    v1::RollbackSecretRequest { secret: name, consent, ..Default::default() };
                Ok(self.operator.rollback_secret(request).await?.into_inner())
            }
            Way::Rotator => self.deliver(value).await,
            Way::Sync | Way::DrySync => self.sync(value, way == Way::DrySync).await,
        }
    }

    async fn deliver(&mut self, value: &str) -> Result<v1::SecretChanged, Status> {
        let name = self.name.clone();
        let request = |step| v1::RotateAtSourceRequest { secret: name.clone(), step: Some(step) };
        let begun = self.operator.rotate_at_source(request(Step::Begin(Begin::default()))).await;
        let run = begun.unwrap().into_inner().run;
        let value = self.items(InputPurpose::Rotate, &name, value).await.remove(0).value;
        let step = Step::Deliver(Deliver { credential: run.clone(), run, value, expires_at: 0 });
        Ok(self.operator.rotate_at_source(request(step)).await?.into_inner().changed.unwrap())
    }

    async fn sync(&mut self, value: &str, dry_run: bool) -> Result<v1::SecretChanged, Status> {
        let request = |step| v1::FollowStoreRequest { step: Some(step) };
        let section = format!("{}.*", self.prefix);
        let known = request(follow_store_request::Step::Known(section.clone()));
        let known = self.operator.follow_store(known).await.unwrap().into_inner().known;
        let seen = known.first().map_or(0, |item| item.seen);
        let item = v1::StoreItem {
            section,
            store: "vault secret/shop".to_owned(),
            address: Some(String::new()),
            name: "item".to_owned(),
            stamp: seen.to_string(),
        };
        let fields = self.items(InputPurpose::Apply, &self.name.clone(), value).await;
        let write = follow_store_request::Write {
            empty_fields: Vec::new(),
            item: Some(item),
            seen,
            adopt: false,
            fields,
            dry_run,
        };
        let all = follow_store_request::WriteAll { items: vec![write] };
        let reply = self.operator.follow_store(request(follow_store_request::Step::WriteAll(all)));
        let mut reply = reply.await?.into_inner();
        match reply.refused.pop() {
            Some(refusal) => Err(Status::failed_precondition(refusal.why)),
            None => Ok(reply.changed.remove(0)),
        }
    }

    async fn inspect(&mut self) -> v1::SecretInfo {
        self.operator.inspect_secret(object(&self.name)).await.unwrap().into_inner()
    }
}

/// A certificate that expires at the beginning of this year, and its key.
fn pair(year: i32) -> [String; 2] {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.not_after = date_time_ymd(year, 1, 1);
    [params.self_signed(&key).unwrap().pem(), key.serialize_pem()]
}

#[tokio::test(flavor = "multi_thread")]
async fn each_check_applies_to_each_way_of_writing() {
    use Surroundings::{Canary, IdleProject, Nothing, Service, Template};
    let [expired, _] = pair(2020);
    let good = pair(2400).concat();
    let [certificate, _] = pair(2400);
    let mismatched = format!("{certificate}{}", pair(2400)[1]);
    let encrypted = certificate + &pem::encode(&pem::Pem::new("ENCRYPTED PRIVATE KEY", *b"0\x01a"));
    let damaged = &expired[..200];
    let [ann, bob] = [r#"{"user": "ann"}"#, r#"{"user": "bob"}"#];

    // One letter for each of `WAYS`: Warns, Refuses, asks a Question, or does not apply.
    let table = [
        (["old", &expired], Nothing, false, "expired on 2020-01-01", "WQQQQQRR"),
        (["old", &expired], Nothing, true, "expired on 2020-01-01", "WWWWW---"),
        ([&pair(2019)[0], &expired], Nothing, false, "expired on 2020-01-01", "-WWW-WWW"),
        (["old", damaged], Nothing, false, "expiry date cannot be read", "WWWWWWWW"),
        ([&good, &mismatched], Service, false, "do not match", "-QQQQWWW"),
        ([&good, &mismatched], Service, true, "do not match", "-WWWW---"),
        ([&good, "password"], Service, false, "has no certificate", "-QQQQ---"),
        ([&good, &encrypted], Nothing, false, "cannot check that", "-WWWWWWW"),
        (["old", "new\n"], Nothing, false, "--trim-newline", "-QQQ----"),
        (["old", "new\n"], IdleProject, false, "no running container", "----WWWW"),
        (["old", "{}\n"], IdleProject, false, "no running container", "-WWW----"),
        (["old\n", "new\n"], IdleProject, false, "no running container", "-WWW----"),
        (["old", ""], Nothing, false, "empty", "RRRR-RRR"),
        ([ann, "{}"], Template, false, "template cell", "-RRRRRRR"),
        ([ann, bob], Canary, false, "cancels the canary", "-WWWWWWW"),
        (["old", "new"], IdleProject, false, "no running container", "-WWWWWWW"),
    ];
    let manager = TestManager::init().await;
    let mut number = 0;
    for (values, surroundings, force, text, expected) in table {
        for (way, expected) in WAYS.into_iter().zip(expected.chars()).filter(|(_, c)| *c != '-') {
            number += 1;
            let mut cell = Cell::new(&manager, number).await;
            let outcome = cell.run(way, values, surroundings, force).await;
            let (letter, said) = match &outcome {
                Ok(changed) => ('W', changed.warnings.clone()),
                Err(status) if is_question(status) => ('Q', vec![status.message().to_owned()]),
                Err(status) => ('R', vec![status.message().to_owned()]),
            };
            assert!(
                letter == expected && matches!(&said[..], [only] if only.contains(text)),
                "{way:?}, {text}: {outcome:?}"
            );

            if way != Way::Create {
                let is_written = outcome.is_ok() && !matches!(way, Way::DryApply | Way::DrySync);
                let is_first = is_written == (way == Way::Rollback);
                assert_eq!(cell.inspect().await.current == 1, is_first, "{way:?}, {text}");
            }
        }
    }

    let request = v1::ListProblemsRequest::default();
    let problems = manager.operator().await.list_problems(request).await.unwrap().into_inner();
    let mismatches = problems.problems.iter().filter(|problem| problem.heading == "MISMATCH");
    assert_eq!(
        mismatches.count(),
        5,
        "the rotator's, the sync's and three forced ones: {problems:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_expiry_date_is_in_the_command_that_writes_the_value() {
    const YEAR_2400_NANOS: u64 = 13_569_465_600_000_000_000;
    let manager = TestManager::init().await;
    let [certificate, _] = pair(2400);
    let ways = [Way::Create, Way::Rotate, Way::Apply, Way::Rollback, Way::Rotator, Way::Sync];
    for (number, way) in (1..).zip(ways) {
        let mut cell = Cell::new(&manager, number).await;
        let changed =
            cell.run(way, ["old", &certificate], Surroundings::Nothing, false).await.unwrap();
        assert_eq!(
            (changed.expires_at, &changed.warnings[..]),
            (YEAR_2400_NANOS, &[][..]),
            "{way:?}"
        );
        let stored = cell.inspect().await;
        assert_eq!(stored.index, changed.revision.unwrap().index, "{way:?}: a second command");
        for version in stored.versions {
            assert_eq!(version.expires_at != 0, version.current, "{way:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_cannot_give_its_consent_is_told_to_upgrade() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    create(&mut operator, "pw", b"old").await.unwrap();
    let refusal = rotate(&mut operator, "pw", b"new\n").await.unwrap_err();
    assert!(!is_question(&refusal) && refusal.message().contains("upgrade this CLI"), "{refusal}");
}
