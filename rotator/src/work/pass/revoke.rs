//! Gathers the evidence that nobody needs a credential, and revokes it.
//!
//! Invariant: the managers learn of a revocation before the source does, and of its completion
//! afterwards. A rollback therefore cannot race with it.

use std::sync::Arc;

use keyhole_proto::v1::rotate_at_source_request::{
    Begin, End as EndStep, Ended as EndedStep, Step,
};
use keyhole_proto::v1::{CredentialInfo, RotateAtSourceReply, UnprovenCredential};

use super::{SecretWorker, StepError, parse_run};
use crate::contract::{CredentialUser, EndAnswer, EndRequest, RunNumber, UsedRequest};
use crate::source;
use crate::work::logins::LoginWatch;
use crate::work::parties::{ManagerError, Managers, Sources};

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
}

impl<M: Managers, S: Sources> SecretWorker<M, S> {
    pub(super) async fn revoke(
        &mut self,
        version: u64,
        id: &str,
        decided: bool,
        now: bool,
        awaited: Option<(&CredentialInfo, u64)>,
    ) -> Result<(), StepError> {
        let evidence = if now {
            Evidence::new("an operator wanted its end at once")
        } else if decided {
            Evidence::new("its end was decided before, and is done again")
        } else if let Some((new, until)) = awaited {
            let (evidence, is_proven) = self.watch_old_and_new(version, id, new).await?;
            if !is_proven && self.usage(Some(version)).await?.is_current_read {
                let unproven = UnprovenCredential { version: new.version, until };
                self.step(Step::Unproven(unproven)).await?;
                return Err(StepError::Unproven);
            }
            evidence
        } else {
            self.gather_evidence(Some(version), id).await?
        };
        self.revoke_version(version, id, now, evidence).await
    }

    /// The evidence about an old credential, and whether somebody has logged in with the `new` one.
    async fn watch_old_and_new(
        &mut self,
        version: u64,
        id: &str,
        new: &CredentialInfo,
    ) -> Result<(Evidence, bool), StepError> {
        let sources = Arc::clone(&self.sources);
        let section = Arc::clone(&self.section);
        let mut proof = std::mem::take(&mut self.proof);
        proof.switch_to(new.version, new.version < version);
        let login = async { Ok(proof.find(&*sources, &section, &new.id).await?) };
        let both = tokio::try_join!(self.gather_evidence(Some(version), id), login);
        self.proof = proof;
        let (mut evidence, is_proven) = both?;
        if is_proven {
            evidence.text += &format!("; somebody has logged in with {}", new.id);
        }
        Ok((evidence, is_proven))
    }

    /// Gathers evidence that nobody needs a credential. `version` is `None` if no stored version
    /// is known to contain it.
    async fn gather_evidence(
        &mut self,
        version: Option<u64>,
        id: &str,
    ) -> Result<Evidence, StepError> {
        let needed_by = self.usage(version).await?.needed_by;
        let watch = self.section.watch;
        let mut evidence = Evidence::default();
        if needed_by.is_empty() {
            evidence.text = format!("no program had it, and nobody has logged in for {watch} s");
        } else {
            let Some(end_after) = self.section.end_after else {
                return Err(StepError::Needed(needed_by));
            };
            let logins = self.watches.entry(id.to_owned()).or_insert_with(|| {
                LoginWatch::start(self.sources.clone(), self.section.clone(), id, end_after)
            });
            if logins.quiet_time() < end_after {
                return Err(StepError::Needed(needed_by));
            }
            let time = humantime::format_duration(end_after);
            evidence.text = format!("{needed_by}, but nobody has logged in with it for {time}");
            evidence.warnings.push(evidence.text.clone());
            evidence.is_unused = true;
        }
        let used = self
            .call_source(&UsedRequest {
                id: id.to_owned(),
                watch,
                settings: self.section.settings.clone(),
            })
            .await?;
        if let Some(user) = used.by.iter().find(|user| user.logins > 0) {
            return Err(StepError::Needed(format!("{} still logs in with it", user_name(user))));
        }
        if !used.exact {
            evidence.text +=
                "; the server was only sampled, so a very short login may have been missed";
        }
        for reason in &used.unwatched {
            evidence.text += &format!("; one server was down, and so not watched ({reason})");
        }
        if !used.by.is_empty() {
            let names: Vec<String> = used.by.iter().take(5).map(user_name).collect();
            let open = format!("the sessions of {} stay open", names.join(", "));
            evidence.text += &format!("; {open}");
            evidence.warnings.push(open);
        }
        Ok(evidence)
    }

    async fn usage(&self, version: Option<u64>) -> Result<RotateAtSourceReply, ManagerError> {
        let request =
            EndStep { version: version.unwrap_or(0), only_ask: true, ..EndStep::default() };
        self.step(Step::End(request)).await
    }

    async fn revoke_version(
        &self,
        version: u64,
        id: &str,
        now: bool,
        evidence: Evidence,
    ) -> Result<(), StepError> {
        let Evidence { mut text, mut warnings, is_unused } = evidence;
        // Check again: a program may have read the version during the watch.
        let reply = self
            .step(Step::End(EndStep { version, now, only_ask: false, unused: is_unused }))
            .await?;
        if !reply.needed_by.is_empty() {
            return Err(StepError::Needed(reply.needed_by));
        }
        let revoked = self.revoke_at_source(id, parse_run(&reply)?, now).await?;
        if revoked.closed > 0 {
            text += &format!("; {} sessions were closed", revoked.closed);
        }
        for warning in revoked.warnings {
            text += &format!("; {warning}");
            warnings.push(warning);
        }
        self.step(Step::Ended(EndedStep { version, evidence: text, warnings })).await?;
        tracing::info!(secret = %self.name, version, credential = id, "ended a credential");
        Ok(())
    }

    pub(super) async fn revoke_lost(
        &self,
        version: u64,
        id: &str,
        evidence: &str,
    ) -> Result<(), StepError> {
        let evidence = Evidence { is_unused: true, ..Evidence::new(evidence) };
        self.revoke_version(version, id, false, evidence).await
    }

    pub(super) async fn revoke_again(
        &self,
        version: u64,
        id: &str,
        evidence: &str,
    ) -> Result<(), StepError> {
        if self.revoke_undelivered(id).await? {
            let report = EndedStep { version, evidence: evidence.to_owned(), warnings: Vec::new() };
            self.step(Step::Ended(report)).await?;
        }
        Ok(())
    }

    pub(super) async fn revoke_unknown(&mut self, id: &str) -> Result<(), StepError> {
        let evidence = self.gather_evidence(None, id).await?;
        // Another rotator may have been creating it.
        let known = self.managers.rotation_info(&self.name).await?.unwrap_or_default();
        if known
            .credentials
            .iter()
            .any(|credential| credential.id == id && credential.ended_at == 0)
        {
            return Ok(());
        }
        let needed_by = self.usage(None).await?.needed_by;
        if !needed_by.is_empty() && !evidence.is_unused {
            return Err(StepError::Needed(needed_by));
        }
        self.revoke_undelivered(id).await.map(drop)
    }

    /// Revokes a credential that belongs to no version. Starting a new run keeps older runs from
    /// delivering it. Returns false if one already has.
    async fn revoke_undelivered(&self, id: &str) -> Result<bool, StepError> {
        let reply = self.step(Step::Begin(Begin::default())).await?;
        if reply.keep.iter().any(|kept| kept == id) {
            return Ok(false);
        }
        self.revoke_at_source(id, parse_run(&reply)?, false).await?;
        Ok(true)
    }

    pub(super) async fn revoke_at_source(
        &self,
        id: &str,
        run: RunNumber,
        now: bool,
    ) -> Result<EndAnswer, source::Error> {
        self.call_source(&EndRequest {
            id: id.to_owned(),
            run,
            now,
            settings: self.section.settings.clone(),
        })
        .await
    }
}

fn user_name(user: &CredentialUser) -> String {
    let program = if user.program.is_empty() { "a program" } else { &user.program };
    format!("{program} from {}", user.from)
}
