//! Credentials that are created at their source. Only the newest run can deliver one, and a revoked
//! credential is never used again.

use super::*;

fn new() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.run(Command::RaiseLevel { level: 1, members: [1].into() }).unwrap();
    cluster
}

fn db() -> SecretId {
    SecretId::from_entropy(id(1))
}

fn version(number: u64) -> Version {
    Version::new(number).unwrap()
}

impl Cluster {
    fn source(&mut self, step: SourceStep) -> Result<CommandEffects, Rejection> {
        self.run(Command::RotateAtSource { id: db(), step })
    }

    fn begin(&mut self) -> Revision {
        self.source(SourceStep::Begin { name: "db".parse().unwrap() }).unwrap();
        self.state.revision()
    }

    fn deliver(
        &mut self,
        run: Revision,
        credential: &str,
        to: u64,
    ) -> Result<CommandEffects, Rejection> {
        let credential = credential.to_owned();
        self.source(SourceStep::Deliver {
            run,
            credential,
            version: version(to),
            value: value(1),
            results: Vec::new(),
            mismatches: Vec::new(),
        })
    }

    /// Creates a credential and delivers it.
    fn renew(&mut self, credential: &str, to: u64) {
        let run = self.begin();
        self.deliver(run, credential, to).unwrap();
    }

    fn revoke(&mut self, number: u64) -> Result<CommandEffects, Rejection> {
        self.source(SourceStep::Ending { version: version(number), now: false })?;
        self.source(SourceStep::Ended {
            version: version(number),
            evidence: String::new(),
            warnings: vec![],
        })
    }

    fn roll_back(&mut self, to: Option<u64>) -> Result<CommandEffects, Rejection> {
        self.run(Command::RollbackSecret { id: db(), to: to.map(version), results: Vec::new() })
    }

    fn living(&self) -> Vec<(u64, &str)> {
        let living = self.state.rotations()[&db()].unrevoked();
        living.map(|(version, credential)| (version.get(), credential.id.as_str())).collect()
    }
}

#[test]
fn only_the_newest_run_delivers_a_credential() {
    let mut cluster = new();
    let stale_run = cluster.begin();
    cluster.renew("shop_a", 1);
    let refused = cluster.deliver(stale_run, "shop_a", 2);
    assert_eq!(refused, Err(Rejection::StaleRun { name: "db".to_owned() }));
    assert_eq!((cluster.secret(1).current, cluster.living()), (version(1), vec![(1, "shop_a")]));
}

#[test]
fn a_revoked_credential_cannot_be_restored_or_pinned() {
    let mut cluster = new();
    cluster.renew("shop_a", 1);
    cluster.renew("shop_b", 2);
    let ended = Err(Rejection::CredentialRevoked { name: "db".to_owned(), version: version(1) });
    // From here on, the source may already have revoked the credential.
    cluster.source(SourceStep::Ending { version: version(1), now: false }).unwrap();
    assert_eq!(
        (cluster.roll_back(None), cluster.roll_back(Some(1))),
        (ended.clone(), ended.clone())
    );
    assert_eq!(cluster.create_service(1, vec![grant(1, "pw", Some(1))], &[]), ended);
    assert_eq!(cluster.living().len(), 2, "a rotator that died has to end it again");
    cluster.revoke(1).unwrap();
    assert_eq!((cluster.roll_back(None), cluster.living()), (ended, vec![(2, "shop_b")]));
}

/// A rotator is about to revoke `shop_a`. Another rotator sees that `shop_a` cannot log in, and has
/// just set a new password for it.
#[test]
fn a_credential_is_not_delivered_while_it_is_being_revoked() {
    let mut cluster = new();
    cluster.renew("shop_a", 1);
    cluster.renew("shop_b", 2);
    cluster.source(SourceStep::Ending { version: version(1), now: false }).unwrap();
    let run = cluster.begin();
    cluster.source(SourceStep::Ending { version: version(1), now: false }).unwrap();
    assert!(matches!(cluster.deliver(run, "shop_a", 3), Err(Rejection::StaleRun { .. })));
    // The other way round, the new password is safe from the rotator that comes too late.
    cluster.renew("shop_a", 3);
    assert!(matches!(cluster.revoke(1), Err(Rejection::CredentialRevoked { .. })));
}

#[test]
fn a_rollback_in_the_middle_makes_the_new_credential_the_old_one() {
    let mut cluster = new();
    cluster.renew("shop_a", 1);
    cluster.renew("shop_b", 2);
    cluster.roll_back(None).unwrap();
    assert!(matches!(cluster.revoke(1), Err(Rejection::StillCurrent { .. })));
    cluster.revoke(2).unwrap();
    assert_eq!(cluster.living(), [(1, "shop_a")]);
}

#[test]
fn a_pin_blocks_revocation_unless_it_is_forced() {
    let mut cluster = new();
    cluster.renew("shop_a", 1);
    cluster.create_service(1, vec![grant(1, "pw", Some(1))], &[]).unwrap();
    cluster.renew("shop_b", 2);
    assert!(matches!(cluster.revoke(1), Err(Rejection::StillPinned { .. })));
    cluster.source(SourceStep::Ending { version: version(1), now: true }).unwrap();
}

#[test]
fn an_urgent_rotation_revokes_the_old_credential_on_delivery() {
    let mut cluster = new();
    cluster.renew("shop_a", 1);
    cluster.run(Command::AskRotation { ids: vec![db()], now: true }).unwrap();
    cluster.renew("shop_b", 2);
    let life = |number| cluster.state.rotations()[&db()].credentials[&version(number)].life;
    assert_eq!(
        (life(1), life(2)),
        (CredentialStatus::Revoking { now: true }, CredentialStatus::Active)
    );
}

#[test]
fn a_new_password_for_a_credential_revokes_its_older_version() {
    let mut cluster = new();
    cluster.renew("shop_a", 1);
    cluster.renew("shop_a", 2);
    assert_eq!(cluster.living(), [(2, "shop_a")]);
}

#[test]
fn a_version_is_kept_until_its_credential_is_revoked() {
    let mut cluster = new();
    cluster.renew("shop_a", 1);
    for to in 2..20 {
        cluster.rotate(1, to).unwrap();
    }
    assert!(cluster.secret(1).versions.contains(version(1)));
    cluster.revoke(1).unwrap();
    cluster.rotate(1, 20).unwrap();
    assert!(!cluster.secret(1).versions.contains(version(1)));
    assert!(cluster.state.rotations()[&db()].credentials.is_empty());
}

#[test]
fn a_request_during_a_run_stays_pending() {
    let mut cluster = new();
    let ask = |now| Command::AskRotation { ids: vec![db()], now };
    cluster.create(1, "db").unwrap();
    let refused = cluster.run(ask(false)).unwrap_err().to_string();
    assert!(refused.contains("keyhole secret rotate db FILE"), "{refused}");
    cluster.renew("shop_a", 2);
    cluster.run(ask(true)).unwrap();
    cluster.run(ask(false)).unwrap();
    let run = cluster.begin();
    cluster.run(ask(false)).unwrap();
    cluster.deliver(run, "shop_b", 3).unwrap();
    let asked = |cluster: &Cluster| cluster.state.rotations()[&db()].asked;
    assert!(asked(&cluster).unwrap().now, "nobody has taken that back");
    cluster.renew("shop_a", 4);
    assert_eq!(asked(&cluster), None);
}

#[test]
fn after_a_restore_only_the_current_credential_counts_and_a_new_one_is_due() {
    let mut cluster = new();
    cluster.renew("shop_a", 1);
    cluster.renew("shop_b", 2);
    cluster.run(Command::ForceNewCluster { member: 1 }).unwrap();
    cluster.begin();
    assert_eq!(cluster.living(), [(2, "shop_b")]);
    cluster.begin();
    assert!(cluster.state.rotations()[&db()].asked.is_some(), "also if the first run has failed");
    cluster.renew("shop_a", 3);
    assert_eq!(cluster.state.rotations()[&db()].asked, None);
}

#[test]
fn a_manually_created_secret_replaces_a_rotators_pending_one() {
    let mut cluster = new();
    cluster.begin();
    let other = SecretId::from_entropy(id(2));
    let name = "db".parse().unwrap();
    cluster.create(2, "db").unwrap();
    let step = SourceStep::Begin { name };
    cluster.run(Command::RotateAtSource { id: other, step }).unwrap();
    assert_eq!(cluster.state.rotations().keys().collect::<Vec<_>>(), [&other]);
    cluster.remove(2).unwrap();
    assert!(cluster.state.rotations().is_empty());
}
