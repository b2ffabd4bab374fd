//! Removed secrets and marks in the archive.

use keyhole_domain::{NEWEST_LEVEL, RESTORE_PERIOD};

use super::*;

fn secret_id(n: u8) -> SecretId {
    SecretId::from_entropy(id(n))
}

impl Cluster {
    /// Also checks that the database would hold the new state.
    fn run_stored(&mut self, command: Command) -> Result<(), Rejection> {
        let before = self.state.clone();
        let effects = self.run(command)?;
        let keys = before.row_keys().into_iter().chain(effects.rows.iter().copied());
        let source = |key| if effects.rows.contains(&key) { &self.state } else { &before };
        let rows = BTreeSet::from_iter(keys).into_iter().filter_map(|key| source(key).row(key));
        assert_eq!(State::from_rows(self.index, rows), self.state);
        Ok(())
    }

    fn restore(&mut self, n: u8, name: &str) -> Result<(), Rejection> {
        self.run_stored(Command::RestoreSecret {
            id: secret_id(n),
            name: name.parse().unwrap(),
            rendered: None,
        })
    }

    fn mark_old_versions(&mut self, n: u8) {
        self.run(Command::ForbidFallback { ids: vec![secret_id(n)], includes_current: false })
            .unwrap();
    }

    fn marks(&self, name: &str) -> BTreeSet<u64> {
        self.state.marks(&name.parse().unwrap()).iter().map(|(key, _)| key.version.get()).collect()
    }

    fn removed(&self) -> BTreeSet<&str> {
        self.state.removed_secrets().map(|removed| removed.secret.name.as_str()).collect()
    }
}

/// The secret `db` has had 13 versions, and the first one, which is pruned, is marked.
fn with_pruned_mark() -> Cluster {
    let mut cluster = Cluster::at_level(NEWEST_LEVEL);
    cluster.create(1, "db").unwrap();
    cluster.rotate(1, 2).unwrap();
    cluster.mark_old_versions(1);
    for version in 3..=13 {
        cluster.rotate(1, version).unwrap();
    }
    assert!(!cluster.secret(1).versions.contains(Version::FIRST));
    cluster
}

#[test]
fn a_secret_returns_whole_under_a_free_name_and_both_names_keep_its_marks() {
    let mut cluster = with_pruned_mark();
    let versions = cluster.secret(1).versions.clone();
    cluster.run_stored(Command::RemoveSecret { id: secret_id(1) }).unwrap();
    assert!(cluster.create_service(1, vec![grant(1, "a", None)], &["node.id==a"]).is_err());
    cluster.create(2, "db").unwrap();

    assert_eq!(cluster.restore(1, "db").unwrap_err().kind(), RejectionKind::AlreadyExists);
    cluster.restore(1, "old").unwrap();
    assert_eq!(cluster.secret(1).versions, versions);
    assert_eq!([cluster.marks("db"), cluster.marks("old")], [[1].into(), [1].into()]);
    assert_eq!(cluster.restore(1, "again").unwrap_err().kind(), RejectionKind::NotFound);
    cluster.remove(1).unwrap();
    assert_eq!(cluster.marks("db"), [1].into());
}

#[test]
fn after_seven_days_only_the_marks_are_left() {
    let mut cluster = with_pruned_mark();
    cluster.remove(1).unwrap();
    cluster.index += u64::try_from(RESTORE_PERIOD.as_nanos()).unwrap() - 2;
    cluster.run_stored(Command::ForgetRemovedSecrets).unwrap();
    assert_eq!(cluster.removed(), ["db"].into());

    assert_eq!(cluster.restore(1, "db").unwrap_err().kind(), RejectionKind::NotFound);
    cluster.run_stored(Command::ForgetRemovedSecrets).unwrap();
    assert_eq!((cluster.removed(), cluster.marks("db")), ([].into(), [1].into()));
}

#[test]
fn a_purge_and_a_shred_keep_nothing() {
    let purge = || Command::PurgeSecret { id: secret_id(1), name: "db".parse().unwrap() };
    let remove = || Command::RemoveSecret { id: secret_id(1) };
    for commands in [vec![purge()], vec![remove(), purge()], vec![remove(), Command::Shred]] {
        let mut cluster = with_pruned_mark();
        commands.into_iter().try_for_each(|command| cluster.run_stored(command)).unwrap();
        let rows = cluster.state.row_keys();
        assert_eq!(rows, [RowKey::Cluster, RowKey::Member(1), RowKey::Level].into());
    }
}

#[test]
fn the_oldest_removed_secret_makes_room_for_a_write() {
    let mut cluster = Cluster::at_level(NEWEST_LEVEL);
    cluster
        .run(Command::ChangeCluster(ClusterChange { quota_bytes: Some(3), ..Default::default() }))
        .unwrap();
    for (n, name) in [(3, "oldest"), (1, "newer"), (2, "newest")] {
        cluster.create(n, name).unwrap();
        cluster.remove(n).unwrap();
    }
    cluster.create(4, "live").unwrap();
    assert_eq!(cluster.removed(), ["newer", "newest"].into());
}

#[test]
fn only_the_newest_marks_outlive_their_versions() {
    let mut cluster = with_pruned_mark();
    for version in 14..=60 {
        cluster.rotate(1, version).unwrap();
        cluster.mark_old_versions(1);
    }
    assert_eq!(cluster.marks("db"), (19..60).collect());
}

#[test]
fn below_level_7_nothing_is_kept() {
    let mut cluster = Cluster::at_level(6);
    cluster.create(1, "db").unwrap();
    cluster.remove(1).unwrap();
    assert_eq!(cluster.removed(), [].into());
}
