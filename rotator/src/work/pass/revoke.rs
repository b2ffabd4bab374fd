//! Gathers the evidence that nobody needs a credential, and revokes it.
//!
//! Invariant: the managers learn of a revocation before the source does, and of its completion
//! afterwards. A rollback therefore cannot race with it.

use std::sync::Arc;

use keyhole_domain::rotator::MAY_STILL_ACCEPT;
use keyhole_proto::v1::rotate_at_source_request::{
    Begin, End as EndStep, Ended as EndedStep, Step,
};
use keyhole_proto::v1::{RotateAtSourceReply, UnprovenCredential};

use super::{SecretWorker, StepError, parse_run};
use crate::config::Section;
use crate::contract::{CredentialUser, EndAnswer, EndRequest, RunNumber, UsedBy, UsedRequest};
use crate::rules::{self, AwaitedLogin};
use crate::work::logins::LoginWatch;
use crate::work::parties::{ManagerError, Managers, Sources};

/// The most programs that a warning about open sessions names.
const MAX_LISTED_USERS: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Open sessions stay open.
    Normal,
    /// Revoke the credential even if it is in use, and close its sessions (`--now`).
    Immediate,
}

/// The justification for revoking a credential.
#[derive(Debug, Default)]
struct Evidence {
    /// For the audit log.
    text: String,
    /// For the operator.
    warnings: Vec<String>,
    /// Whether programs may still hold the credential, but do not use it.
    is_unused: bool,
}

impl Evidence {
    fn new(text: &str) -> Self {
        Self { text: text.to_owned(), ..Self::default() }
    }

    /// Records what the source could not observe, and which sessions stay open.
    fn add_caveats(&mut self, used: &UsedBy) {
        if !used.exact {
            self.text +=
                "; the server was only sampled, so a very short login may have been missed";
        }
        for reason in &used.unwatched {
            self.text += &format!("; one server was down, and so not watched ({reason})");
        }
        if !used.by.is_empty() {
            let names: Vec<String> = used.by.iter().take(MAX_LISTED_USERS).map(user_name).collect();
            let open = format!("the sessions of {} stay open", names.join(", "));
            self.text += &format!("; {open}");
            self.warnings.push(open);
        }
    }
}

impl<M: Managers, S: Sources> SecretWorker<M, S> {
    /// Revokes the credential of an old version, unless somebody may need it. `awaited` is the
    /// result of [`rules::awaited_login`].
    pub(super) async fn revoke(
        &mut self,
        version: u64,
        id: &str,
        decided: bool,
        urgency: Urgency,
        awaited: Option<AwaitedLogin<'_>>,
    ) -> Result<(), StepError> {
        let evidence = if urgency == Urgency::Immediate {
            Evidence::new("an operator wanted its end at once")
        } else if decided {
            Evidence::new("its end was decided before, and is done again")
        } else if let Some(awaited) = awaited {
            self.await_login(version, id, awaited).await?
        } else {
            self.gather_evidence(Some(version), id).await?
        };
        self.revoke_version(version, id, urgency, evidence).await
    }

    /// Gathers the evidence about an old credential, and fails while the new one lacks a login.
    async fn await_login(
        &mut self,
        version: u64,
        id: &str,
        awaited: AwaitedLogin<'_>,
    ) -> Result<Evidence, StepError> {
        let (mut evidence, is_proven) = match self.watch_old_and_new(version, id, awaited).await {
            Err(StepError::LoggedIn(user)) if awaited.is_first => {
                let is_partial = self.proof.is_proven && !self.has_all_services(version).await?;
                return Err(if is_partial {
                    self.postpone_for_services(id, awaited, Some(user)).await?
                } else {
                    StepError::Copied(user)
                });
            }
            outcome => outcome?,
        };
        if self.proof.is_needless {
            return Ok(evidence);
        }
        if !is_proven {
            self.postpone_if_current_is_read(version, awaited).await?;
            return Ok(evidence);
        }

        let mut proof = format!("a login with {} was seen", awaited.credential.id);
        if awaited.is_first {
            if !self.has_all_services(version).await? {
                if self.login_watch(id).watched_time() < rules::PROOF_TIMEOUT {
                    return Err(self.postpone_for_services(id, awaited, None).await?);
                }
                proof += &format!(", and none with {id} for a day");
            }
            self.step(Step::Proven(proof.clone())).await?;
        }
        evidence.text += &format!("; {proof}");
        Ok(evidence)
    }

    /// Whether the last watch has seen each running service. The managers are asked after it, because
    /// a job may have run meanwhile.
    async fn has_all_services(&self, version: u64) -> Result<bool, ManagerError> {
        Ok(self.proof.has_addresses(self.usage(Some(version)).await?.proving_addresses as usize))
    }

    /// Reports that only some services have logged in, and returns why the revocation waits.
    async fn postpone_for_services(
        &mut self,
        id: &str,
        awaited: AwaitedLogin<'_>,
        old_user: Option<String>,
    ) -> Result<StepError, ManagerError> {
        let old_user = old_user.or(self.login_watch(id).last_user().as_ref().map(user_name));
        self.step(Step::Unproven(UnprovenCredential {
            version: awaited.credential.version,
            until: u64::MAX,
            is_partial: true,
            has_old_login: old_user.is_some(),
        }))
        .await?;
        Ok(match old_user {
            Some(user) if awaited.deadline.is_none() => StepError::Copied(user),
            _ if awaited.is_overdue => StepError::PartlyProven(self.name.clone()),
            _ => StepError::Unproven,
        })
    }

    /// The continuous watch of an old credential, which starts with the first call.
    fn login_watch(&mut self, id: &str) -> &LoginWatch {
        let time = self.section.end_after.unwrap_or(rules::PROOF_TIMEOUT);
        self.watches.entry(id.to_owned()).or_insert_with(|| {
            LoginWatch::start(self.sources.clone(), self.section.clone(), id, time)
        })
    }

    /// Fails if a program has read the current credential, and is therefore expected to log in with it.
    async fn postpone_if_current_is_read(
        &self,
        version: u64,
        awaited: AwaitedLogin<'_>,
    ) -> Result<(), StepError> {
        let until = match awaited.deadline {
            _ if awaited.is_required && self.proof.sees_logins => u64::MAX,
            Some(deadline) => deadline,
            None => return Ok(()),
        };
        if !self.usage(Some(version)).await?.is_current_read {
            return Ok(());
        }
        let unproven =
            UnprovenCredential { version: awaited.credential.version, until, ..Default::default() };
        self.step(Step::Unproven(unproven)).await?;
        Err(match awaited.deadline {
            Some(_) => StepError::Unproven,
            None => StepError::NeverProven(self.name.clone()),
        })
    }

    /// Returns the evidence about an old credential, and whether the new one has had a login.
    async fn watch_old_and_new(
        &mut self,
        version: u64,
        id: &str,
        awaited: AwaitedLogin<'_>,
    ) -> Result<(Evidence, bool), StepError> {
        let new = awaited.credential;
        let addresses =
            if awaited.is_first { self.usage(Some(version)).await?.proving_addresses } else { 1 };
        let sources = Arc::clone(&self.sources);
        let section = Arc::clone(&self.section);
        let mut proof = std::mem::take(&mut self.proof);
        proof.switch_to(new.version, new.version < version);
        let login =
            async { Ok(proof.find(&*sources, &section, awaited, addresses as usize).await?) };
        let both = tokio::try_join!(self.gather_evidence(Some(version), id), login);
        self.proof = proof;
        both
    }

    /// Gathers evidence that nobody needs a credential. `version` is `None` if no stored version
    /// is known to contain it.
    async fn gather_evidence(
        &mut self,
        version: Option<u64>,
        id: &str,
    ) -> Result<Evidence, StepError> {
        let usage = self.usage(version).await?;
        let needed_by = &usage.needed_by;
        let watch = self.section.watch;
        let mut evidence = Evidence::default();
        if needed_by.is_empty() {
            evidence.text = format!("no program had it, and no login was seen for {watch} s");
        } else {
            let Some(end_after) = self.section.end_after else {
                return Err(StepError::needed(usage));
            };
            if self.login_watch(id).quiet_time() < end_after {
                return Err(StepError::needed(usage));
            }
            let time = humantime::format_duration(end_after);
            evidence.text = format!("{needed_by}, but no login with it was seen for {time}");
            evidence.warnings.push(evidence.text.clone());
            evidence.is_unused = true;
        }

        let used = self.require_no_login(id).await?;
        if used.no_logins && !evidence.is_unused {
            return Ok(Evidence::new("no program had it"));
        }
        evidence.add_caveats(&used);
        Ok(evidence)
    }

    /// Watches a credential, and fails if somebody logs in with it.
    async fn require_no_login(&self, id: &str) -> Result<UsedBy, StepError> {
        let Section { watch, settings, .. } = &*self.section;
        let request = UsedRequest { id: id.to_owned(), watch: *watch, settings: settings.clone() };
        let used = self.call_source(&request).await?;
        match used.by.iter().find(|user| user.logins > 0) {
            Some(user) => Err(StepError::LoggedIn(user_name(user))),
            None => Ok(used),
        }
    }

    /// Asks the managers who still needs `version`, without revoking it.
    async fn usage(&self, version: Option<u64>) -> Result<RotateAtSourceReply, ManagerError> {
        let request =
            EndStep { version: version.unwrap_or(0), only_ask: true, ..EndStep::default() };
        self.step(Step::End(request)).await
    }

    async fn revoke_version(
        &self,
        version: u64,
        id: &str,
        urgency: Urgency,
        evidence: Evidence,
    ) -> Result<(), StepError> {
        let Evidence { mut text, mut warnings, is_unused } = evidence;
        // Check again: a program may have read the version during the watch.
        let reply = self
            .step(Step::End(EndStep {
                version,
                now: urgency == Urgency::Immediate,
                only_ask: false,
                unused: is_unused,
                ignores_health: false,
            }))
            .await?;
        if !reply.needed_by.is_empty() {
            return Err(StepError::needed(reply));
        }

        let revoked = self.revoke_at_source(id, parse_run(&reply)?, urgency).await?;
        if revoked.closed > 0 {
            text += &format!("; {} sessions were closed", revoked.closed);
        }
        let unprotected = self.unprotected.iter().map(|text| format!("{MAY_STILL_ACCEPT}: {text}"));
        for warning in
            revoked.warnings.into_iter().chain(unprotected).chain(self.create_warnings.clone())
        {
            text += &format!("; {warning}");
            warnings.push(warning);
        }
        self.step(Step::Ended(EndedStep { version, evidence: text, warnings })).await?;
        tracing::info!(secret = %self.name, version, credential = id, "revoked a credential");
        Ok(())
    }

    pub(super) async fn revoke_lost(
        &self,
        version: u64,
        id: &str,
        evidence: &str,
    ) -> Result<(), StepError> {
        let evidence = Evidence { is_unused: true, ..Evidence::new(evidence) };
        self.revoke_version(version, id, Urgency::Normal, evidence).await
    }

    pub(super) async fn revoke_again(
        &self,
        version: u64,
        id: &str,
        evidence: &str,
    ) -> Result<(), StepError> {
        let was_revoked = self.revoke_undelivered(id).await?;
        if was_revoked {
            let report = EndedStep { version, evidence: evidence.to_owned(), warnings: Vec::new() };
            self.step(Step::Ended(report)).await?;
        }
        Ok(())
    }

    pub(super) async fn revoke_unknown(&mut self, id: &str) -> Result<(), StepError> {
        let evidence = self.gather_evidence(None, id).await?;
        // Another rotator may have been creating it.
        let info = self.managers.rotation_info(&self.name).await?.unwrap_or_default();
        if info
            .credentials
            .iter()
            .any(|credential| credential.id == id && rules::is_active(credential))
        {
            return Ok(());
        }
        let needed_by = self.usage(None).await?.needed_by;
        if !needed_by.is_empty() && !evidence.is_unused {
            return Err(StepError::Needed(needed_by));
        }
        self.revoke_undelivered(id).await.map(drop)
    }

    /// Frees the role of the current `version`, which the source refuses. The role's actual password may
    /// be in use, so it needs the usual evidence, except that no service can be expected to be healthy.
    pub(super) async fn revoke_displaced(
        &self,
        version: u64,
        id: &str,
        holder: Option<u64>,
    ) -> Result<(), StepError> {
        if let Some(version) = holder {
            let ask =
                EndStep { version, only_ask: true, ignores_health: true, ..EndStep::default() };
            let needed_by = self.step(Step::End(ask)).await?.needed_by;
            if !needed_by.is_empty() {
                return Err(StepError::Needed(needed_by));
            }
        }
        self.require_no_login(id).await?;
        // Another rotator may have repaired it meanwhile. After this step, it can deliver nothing.
        let reply = self.step(Step::Begin(Begin::default())).await?;
        let info = self.managers.rotation_info(&self.name).await?;
        if info.is_some_and(|info| info.current == version) {
            self.revoke_at_source(id, parse_run(&reply)?, Urgency::Normal).await?;
        }
        Ok(())
    }

    /// Revokes a credential that belongs to no version. Starting a new run keeps older runs from
    /// delivering it. Returns false if one already has.
    async fn revoke_undelivered(&self, id: &str) -> Result<bool, StepError> {
        let reply = self.step(Step::Begin(Begin::default())).await?;
        if reply.keep.iter().any(|kept| kept == id) {
            return Ok(false);
        }
        self.revoke_at_source(id, parse_run(&reply)?, Urgency::Normal).await?;
        Ok(true)
    }

    pub(super) async fn revoke_at_source(
        &self,
        id: &str,
        run: RunNumber,
        urgency: Urgency,
    ) -> Result<EndAnswer, StepError> {
        if urgency == Urgency::Normal {
            self.require_precedence().await?;
        }
        let request = EndRequest {
            id: id.to_owned(),
            run,
            now: urgency == Urgency::Immediate,
            check: false,
            settings: self.section.settings.clone(),
        };
        Ok(self.call_source(&request).await?)
    }
}

fn user_name(user: &CredentialUser) -> String {
    let program = if user.program.is_empty() { "a program" } else { &user.program };
    format!("{program} from {}", user.from)
}
