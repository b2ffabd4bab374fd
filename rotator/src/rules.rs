//! When a credential is created, and when it is revoked.
//!
//! There are two rules instead of a sequence of steps. (A) If a new credential is due, create, test
//! and deliver it. (B) If a non-current version has an active credential that nobody needs, revoke
//! it. Crashes, retries and rollbacks therefore need no special handling. A source can also revert
//! to an older state; [`differences`] detects that.

use std::time::Duration;

use keyhole_proto::v1::{CredentialInfo, RotationInfo};

use crate::contract::{ActiveCredential, CredentialList, RunNumber};
use crate::schedule::{Schedule, nanos};

/// Without a login with the new credential, the old one stays valid for this long.
pub(crate) const PROOF_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Leaves time for a day of watching, even if a restart of the rotator has begun it anew.
const OVERDUE_DELAY: Duration = Duration::from_hours(3 * 24);

/// What is due for one secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DueStep {
    Create,
    Revoke {
        version: u64,
        /// The source's name for it.
        id: String,
        /// Whether the managers have already committed to the revocation.
        decided: bool,
        /// Whether to revoke immediately, even if the credential is in use.
        now: bool,
    },
}

/// Whether a credential has not been revoked yet.
pub(crate) fn is_active(credential: &CredentialInfo) -> bool {
    credential.ended_at == 0
}

/// Returns the time of an operator's pending rotation request, in Unix nanoseconds.
pub(crate) fn requested_at(info: &RotationInfo) -> Option<u64> {
    (info.asked_at != 0).then_some(info.asked_at)
}

/// Whether an operator has reported a leak, by requesting a rotation with `--now`.
pub(crate) fn is_leaked(info: &RotationInfo) -> bool {
    requested_at(info).is_some() && info.now
}

/// The steps that are due, most urgent first. `info` is the managers' record of the secret, or
/// `None` before its first credential. Times are Unix nanoseconds.
pub fn due_steps(
    name: &str,
    schedule: Option<Schedule>,
    info: Option<&RotationInfo>,
    now_nanos: u64,
) -> Vec<DueStep> {
    let Some(info) = info else {
        return vec![DueStep::Create];
    };
    let leaked = is_leaked(info);
    let mut steps = Vec::new();
    for credential in &info.credentials {
        if is_active(credential) && credential.version != info.current {
            steps.push(DueStep::Revoke {
                version: credential.version,
                id: credential.id.clone(),
                decided: credential.ending,
                now: credential.now || leaked,
            });
        }
    }
    if is_rotation_due(name, schedule, info, now_nanos) {
        // This comes last: after a leak, an older credential may have to be revoked to free a role.
        steps.push(DueStep::Create);
    }
    steps
}

fn is_rotation_due(
    name: &str,
    schedule: Option<Schedule>,
    info: &RotationInfo,
    now_nanos: u64,
) -> bool {
    let next = schedule.map(|schedule| schedule.next(name, info.made_at, now_nanos));
    requested_at(info).is_some() || info.restored || next.is_some_and(|next| next <= now_nanos)
}

/// A login with the current credential, for which the revocation of another one waits.
#[derive(Debug, Clone, Copy)]
pub struct AwaitedLogin<'a> {
    pub credential: &'a CredentialInfo,
    /// When the newest credential was delivered, in Unix nanoseconds.
    pub delivered_at: u64,
    /// Whether sessions may have stayed open when its role's previous password was revoked.
    pub may_have_old_sessions: bool,
    /// When the wait ends, in Unix nanoseconds. `None` if that has passed, or the next rotation is due.
    pub deadline: Option<u64>,
    /// Whether it would be the first login with a rotated credential.
    pub is_first: bool,
    /// Whether the wait outlasts its deadline, because the application may have copied its first login.
    pub is_required: bool,
    /// Whether a wait for several services is a problem: a rotation is due, or it has lasted too long.
    pub is_overdue: bool,
}

/// The login for which the revocation of version `old` waits, if any.
pub fn awaited_login(
    info: &RotationInfo,
    old: u64,
    end_after: Option<Duration>,
    is_rotation_due: bool,
    now_nanos: u64,
) -> Option<AwaitedLogin<'_>> {
    let credential =
        info.credentials.iter().find(|credential| credential.version == info.current)?;
    let timeout = end_after.map_or(PROOF_TIMEOUT, |time| time.min(PROOF_TIMEOUT));
    let deadline = info.made_at.saturating_add(nanos(timeout));
    // The next rotation needs the role.
    let deadline = (now_nanos < deadline && !is_rotation_due).then_some(deadline);
    let is_first = info.needs_proof && old < info.current;
    let is_required = is_first && end_after.is_none();
    let previous = info
        .credentials
        .iter()
        .rfind(|other| other.id == credential.id && other.version < credential.version);
    (deadline.is_some() || is_required).then_some(AwaitedLogin {
        delivered_at: info.made_at,
        may_have_old_sessions: previous.is_some_and(|previous| !previous.warnings.is_empty()),
        credential,
        deadline,
        is_first,
        is_required,
        is_overdue: is_rotation_due
            || now_nanos > info.made_at.saturating_add(nanos(OVERDUE_DELAY)),
    })
}

/// A way in which a source differs from what the managers know.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// A revoked credential can log in again. Nobody needed it before, so it is revoked
    /// immediately.
    Revived { version: u64, id: String },
    /// No server accepts an old version's password any more, so revoking it is harmless.
    Lost { version: u64, id: String },
    /// A credential can log in, and no stored version is known to have its password.
    Unknown { id: String },
    /// The current version's credential has another password on all servers. `holder` is the earlier
    /// version with that password, if Keyhole has ever delivered it.
    Displaced { version: u64, id: String, holder: Option<u64> },
    /// A server does not accept the current version.
    Refused { version: u64, id: String },
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Revived { version, id } => {
                write!(f, "{id} can log in again, although version {version} was revoked")
            }
            Self::Lost { version, id } => {
                write!(f, "the source has lost the password of version {version} ({id})")
            }
            Self::Unknown { id } => {
                write!(f, "{id} can log in with a password that Keyhole does not know")
            }
            Self::Displaced { version, id, .. } => {
                write!(f, "{id} has another password than that of version {version}")
            }
            Self::Refused { version, id } => {
                write!(f, "the source does not accept the current version {version} ({id})")
            }
        }
    }
}

/// Compares the source's active credentials with the managers' record. Differences that lead to a
/// revocation come first, because they free a role.
pub fn differences(info: &RotationInfo, listed: &CredentialList) -> Vec<Difference> {
    // A value that an operator has set may use any of the roles.
    if !info.credentials.iter().any(|credential| credential.version == info.current) {
        return Vec::new();
    }
    let newest = if info.restored { None } else { info.run.parse::<RunNumber>().ok() };
    // After a restore of the cluster, a program may have a password that its managers have never seen.
    let is_same_incarnation = |copy: &ActiveCredential| {
        copy.run
            .as_ref()
            .zip(newest.as_ref())
            .is_some_and(|(run, newest)| run.is_same_incarnation(newest))
    };

    let mut differences = Vec::new();
    for credential in
        info.credentials.iter().filter(|credential| is_active(credential) && !credential.ending)
    {
        let copies: Vec<_> =
            listed.servers.iter().flatten().filter(|copy| copy.id == credential.id).collect();
        let matching = copies.iter().filter(|copy| password_matches(copy, credential)).count();
        let id = credential.id.clone();
        let version = credential.version;
        let is_lost = matching == 0 && copies.iter().copied().all(is_same_incarnation);
        if version == info.current && matching < listed.servers.len() {
            // Servers that differ among themselves may have the passwords of several versions.
            if is_lost
                && let Some(copy) = copies.first()
                && copies.iter().all(|other| other.run == copy.run)
            {
                let mut earlier = info.credentials.iter().filter(|other| other.id == id);
                let holder = earlier.rfind(|other| password_matches(copy, other));
                let holder = holder.map(|holder| holder.version);
                differences.push(Difference::Displaced { version, id: id.clone(), holder });
            }
            differences.push(Difference::Refused { version, id });
        } else if version != info.current && is_lost {
            differences.push(Difference::Lost { version, id });
        }
    }

    // The reverse check: logins at the source that the managers do not consider active.
    for copy in listed.servers.iter().flatten() {
        let id = copy.id.clone();
        match info.credentials.iter().rfind(|credential| credential.id == id) {
            Some(credential) if is_active(credential) => {}
            Some(credential) if is_same_incarnation(copy) && copy.run < newest => {
                differences.push(Difference::Revived { version: credential.version, id });
            }
            _ => differences.push(Difference::Unknown { id }),
        }
    }

    differences.sort();
    differences.dedup();
    differences
}

/// Whether the run that last changed the role could be the one that created `credential`.
fn password_matches(copy: &ActiveCredential, credential: &CredentialInfo) -> bool {
    if credential.made_before == 0 {
        return true;
    }
    let index = copy.run.as_ref().and_then(RunNumber::index);
    index.is_none_or(|index| (credential.made_after..credential.made_before).contains(&index))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    fn credential(version: u64, id: &str) -> CredentialInfo {
        CredentialInfo { version, id: id.to_owned(), ..Default::default() }
    }

    fn known() -> RotationInfo {
        RotationInfo {
            current: 2,
            made_at: 7,
            credentials: vec![credential(1, "a"), credential(2, "b")],
            ..Default::default()
        }
    }

    fn revoke(now: bool) -> DueStep {
        DueStep::Revoke { version: 1, id: "a".to_owned(), decided: false, now }
    }

    #[test]
    fn old_credential_is_revoked_and_new_one_is_created_on_request() {
        let mut known = known();
        assert_eq!(due_steps("db", None, None, 0), [DueStep::Create]);
        assert_eq!(due_steps("db", None, Some(&known), 9), [revoke(false)]);
        known.asked_at = 8;
        assert_eq!(due_steps("db", None, Some(&known), 9), [revoke(false), DueStep::Create]);
        known.now = true;
        assert_eq!(due_steps("db", None, Some(&known), 9), [revoke(true), DueStep::Create]);
        known.asked_at = 0;
        known.now = false;
        known.credentials[0].ended_at = 8;
        assert_eq!(due_steps("db", None, Some(&known), 9), []);
        known.restored = true;
        assert_eq!(due_steps("db", None, Some(&known), 9), [DueStep::Create]);
    }

    #[test]
    fn an_old_credential_waits_one_day_at_most_for_a_login_with_the_new_one() {
        let waits =
            |end_after, now| awaited_login(&known(), 1, Some(end_after), false, now).is_some();
        assert!(waits(7 * DAY, nanos(DAY)));
        assert!(!waits(7 * DAY, nanos(DAY) + 7));
        assert!(!waits(DAY / 2, nanos(DAY)));
        let rolled_back = RotationInfo { current: 1, ..known() };
        assert_eq!(awaited_login(&rolled_back, 2, None, false, 9).unwrap().credential.version, 1);
    }

    #[test]
    fn the_first_login_is_awaited_for_ever_except_with_end_after_or_after_a_rollback() {
        let info = RotationInfo { needs_proof: true, ..known() };
        let later = nanos(31 * DAY);
        assert!(awaited_login(&info, 1, None, true, later).unwrap().is_required);
        assert!(awaited_login(&info, 1, Some(DAY), false, later).is_none());
        let rolled_back = RotationInfo { current: 1, ..info };
        assert!(!awaited_login(&rolled_back, 2, None, false, 9).unwrap().is_first);
    }

    #[test]
    fn a_rollback_turns_the_new_credential_into_the_old_one() {
        let known = RotationInfo { current: 1, ..known() };
        let new = DueStep::Revoke { version: 2, id: "b".to_owned(), decided: false, now: false };
        assert_eq!(due_steps("db", None, Some(&known), 9), [new]);
    }

    /// Version 1 had `a`, version 2 has `b`, and version 3 has `a` again. They were delivered at 10, 20 and 30.
    fn differences_with(servers: &[&[(&str, &str)]], is_revoked: bool) -> Vec<String> {
        let made = |version: u64, id, ended_at| CredentialInfo {
            made_after: 10 * (version - 1),
            made_before: 10 * version,
            ended_at,
            ..credential(version, id)
        };
        let credentials = vec![made(1, "a", 1), made(2, "b", is_revoked.into()), made(3, "a", 0)];
        let known = RotationInfo { current: 3, credentials, run: "7-35".to_owned(), ..known() };
        let copy = |(id, run): &(&str, &str)| ActiveCredential {
            id: (*id).to_owned(),
            run: run.parse().ok(),
        };
        let servers = servers.iter().map(|active| active.iter().map(copy).collect()).collect();
        let found = differences(&known, &CredentialList { servers, ..CredentialList::default() });
        found
            .iter()
            .map(|difference| format!("{difference:?}").split(' ').next().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn reverted_source_is_detected_by_run_numbers() {
        let right = [("a", "7-29"), ("b", "7-19")];
        assert_eq!(differences_with(&[&right], false), [""; 0]);
        assert_eq!(differences_with(&[&right[..1]], true), [""; 0]);
        assert_eq!(differences_with(&[&right], true), ["Revived"]);
        assert_eq!(differences_with(&[&right[1..]], true), ["Revived", "Refused"]);
        assert_eq!(differences_with(&[&[("a", "7-09")]], false), ["Lost", "Displaced", "Refused"]);
        // The current version still works on one server, so its role is in use.
        assert_eq!(differences_with(&[&right, &[("a", "7-09")]], false), ["Refused"]);
        // A program may have a password from before a restore of the cluster.
        assert_eq!(differences_with(&[&[("a", "6-99"), ("b", "7-19")]], false), ["Refused"]);
        // The old version still works on one server, so its programs keep it.
        assert_eq!(differences_with(&[&right, &[]], false), ["Refused"]);
    }

    #[test]
    fn password_from_before_a_restore_or_adoption_is_not_revoked_blindly() {
        for run in ["6-19", "0-adopted", ""] {
            assert_eq!(
                differences_with(&[&[("a", "7-29"), ("b", run)]], true),
                ["Unknown"],
                "{run}"
            );
        }
        assert_eq!(differences_with(&[&[("a", "7-29"), ("b", "6-99")]], false), [""; 0]);
        assert_eq!(
            differences_with(&[&[("a", "7-29"), ("b", "7-35")]], true),
            ["Unknown"],
            "it is being made"
        );
    }

    #[test]
    fn rotations_are_never_late_and_spread_over_the_day() {
        let every = |every| Schedule { every, at: None };
        let last = 20_000 * DAY.as_nanos() as u64;
        let times: Vec<u64> =
            (0..100).map(|n| every(30 * DAY).next(&format!("s{n}"), last, last) - last).collect();
        let hour = DAY.as_nanos() as u64 / 24;
        assert!(times.iter().all(|time| (29 * 24 * hour..=30 * 24 * hour).contains(time)));
        let hours: std::collections::BTreeSet<u64> = times.iter().map(|time| time / hour).collect();
        assert!(hours.len() > 15, "{hours:?}");
        // After a week without a rotator, one rotation is due, not seven.
        let known =
            RotationInfo { made_at: last, credentials: vec![credential(2, "b")], ..known() };
        let later = last + 7 * 24 * hour;
        assert_eq!(due_steps("db", Some(every(DAY)), Some(&known), later), [DueStep::Create]);
        let after = RotationInfo { made_at: later, ..known };
        assert_eq!(due_steps("db", Some(every(DAY)), Some(&after), later + hour), []);
    }
}
