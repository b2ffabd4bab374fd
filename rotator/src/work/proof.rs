//! Looks for evidence that a new credential works for an application: a login that is not the rotator's.
//!
//! Invariant: the rotator logs in with a credential only between its own watches.

use std::collections::BTreeSet;
use std::time::Duration;

use super::parties::Sources;
use crate::config::Section;
use crate::contract::{CredentialUser, OWN_PROGRAM, UNKNOWN_ADDRESS, UsedBy, UsedRequest};
use crate::rules::AwaitedLogin;
use crate::source;

/// However short `watch` is, an application gets this many seconds to read the credential and log in.
const MIN_WATCH_SECONDS: u64 = 5;

/// What has been seen of the logins with one credential.
#[derive(Debug, Default)]
pub(super) struct LoginProof {
    pub(super) version: u64,
    /// The sessions that predate the delivery. A pool may have kept them since the role's previous
    /// password.
    earlier: Option<BTreeSet<String>>,
    pub(super) is_proven: bool,
    /// Where the clients were during the last watch. Earlier ones do not count, because a restarted
    /// container may get another address.
    addresses: BTreeSet<String>,
    /// Whether the source has shown that it can see logins at all.
    pub(super) sees_logins: bool,
    /// Whether the source has declared that it has no logins.
    pub(super) is_needless: bool,
}

impl LoginProof {
    pub(super) async fn before_delivery(
        sources: &impl Sources,
        section: &Section,
        id: &str,
    ) -> Self {
        let used = sources
            .call(
                section,
                &UsedRequest { id: id.to_owned(), watch: 0, settings: section.settings.clone() },
            )
            .await;
        let complete = used.ok().filter(|used| used.unwatched.is_empty());
        Self { earlier: complete.and_then(|used| used.sessions), ..Self::default() }
    }

    /// Resets the proof if another version has become current, or the rotator has restarted.
    pub(super) fn switch_to(&mut self, version: u64, is_rollback: bool) {
        if self.version != version {
            // A pool that never left the restored version does not log in again, so its sessions count.
            let earlier = is_rollback.then(BTreeSet::new);
            *self = Self { version, earlier, ..Self::default() };
        }
    }

    /// Watches the source until it shows a login, or the watch times out. With several
    /// `wanted_addresses`, it also watches for those.
    pub(super) async fn find(
        &mut self,
        sources: &impl Sources,
        section: &Section,
        awaited: AwaitedLogin<'_>,
        wanted_addresses: usize,
    ) -> Result<bool, source::Error> {
        self.addresses.clear();
        let id = &awaited.credential.id;
        for watch in [1, section.watch.max(MIN_WATCH_SECONDS) - 1] {
            if !self.is_proven || !self.has_addresses(wanted_addresses) {
                let request =
                    UsedRequest { id: id.to_owned(), watch, settings: section.settings.clone() };
                let used = sources.call(section, &request).await?;
                if used.no_logins {
                    self.is_needless = true;
                    break;
                }
                self.sees_logins = used.exact || used.sessions.is_some();
                let clients = used.by.iter().filter(|user| is_later(user, awaited));
                self.addresses.extend(clients.filter_map(client_address).map(str::to_owned));
                self.is_proven |= self.shows_login(&used)
                    || (self.earlier.is_none() && has_later_session(&used, awaited));
                if self.earlier.is_none() && used.unwatched.is_empty() {
                    self.earlier = used.sessions;
                }
            }
        }
        Ok(self.is_proven)
    }

    /// For a single service, any login will do, even one without an address.
    pub(super) fn has_addresses(&self, count: usize) -> bool {
        count <= self.addresses.len().max(1)
    }

    fn shows_login(&self, used: &UsedBy) -> bool {
        used.by.iter().any(|user| user.logins > 0)
            || used
                .sessions
                .as_ref()
                .zip(self.earlier.as_ref())
                .is_some_and(|(now, earlier)| !now.is_subset(earlier))
    }
}

/// Whether a session began after the delivery. A restarted rotator has no list of the earlier ones.
fn has_later_session(used: &UsedBy, awaited: AwaitedLogin<'_>) -> bool {
    used.by.iter().any(|user| is_later(user, awaited))
}

fn is_later(user: &CredentialUser, awaited: AwaitedLogin<'_>) -> bool {
    let delivered_at = Duration::from_nanos(awaited.delivered_at).as_secs();
    user.program != OWN_PROGRAM
        && user
            .last
            .map_or(!awaited.may_have_old_sessions, |logged_in_at| logged_in_at >= delivered_at)
}

/// One program may reach a server on its own machine in several ways, so these count as one.
fn client_address(user: &CredentialUser) -> Option<&str> {
    match user.from.as_str() {
        UNKNOWN_ADDRESS => None,
        "localhost" | "127.0.0.1" | "::1" => Some("local"),
        address => Some(address),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_pool_is_proof_after_a_restart() {
        for (program, last, may_have_old_sessions, is_proof) in [
            ("java", Some(11), true, true),
            ("java", Some(9), false, false),
            ("java", None, false, true),
            ("java", None, true, false),
            (OWN_PROGRAM, Some(11), false, false),
        ] {
            let user =
                CredentialUser { from: "local".into(), program: program.into(), logins: 0, last };
            let awaited = AwaitedLogin {
                credential: &Default::default(),
                delivered_at: 10_000_000_000,
                may_have_old_sessions,
                deadline: None,
                is_first: true,
                is_required: true,
                is_overdue: false,
            };
            let used = UsedBy { by: vec![user], ..Default::default() };
            assert_eq!(has_later_session(&used, awaited), is_proof, "{used:?}");
        }
    }

    #[test]
    fn session_from_before_the_delivery_proves_nothing() {
        let ids = |id: &str| Some(BTreeSet::from([id.to_owned()]));
        let used = UsedBy { sessions: ids("7"), ..Default::default() };
        let is_proof = |earlier| LoginProof { earlier, ..Default::default() }.shows_login(&used);
        assert_eq!([ids("7"), None, ids("6")].map(is_proof), [false, false, true]);
    }
}
