//! `keyhole rotator check`: tests a source with a throwaway credential.
//!
//! Invariant: the check closes no session, lets no server rewrite a file, and revokes the credential
//! that it created even if a step fails.

use std::error::Error;

use keyhole_domain::SecretName;
use keyhole_proto::v1::rotate_at_source_request::{Begin, Step};
use tokio::time::sleep;

use crate::config::Section;
use crate::contract::{
    AdoptRequest, EndRequest, ListRequest, MakeRequest, RunNumber, TestRequest, UsedRequest,
};
use crate::rules;
use crate::work::copies::{CopyError, require_precedence};
use crate::work::{Managers, REPORT_INTERVAL, Sources};

/// The result of a successful check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckReport {
    pub login: LoginTest,
    pub warnings: Vec<String>,
}

/// Whether the check could log in with a throwaway credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoginTest {
    /// The throwaway credential `id` worked.
    Passed { id: String },
    /// No role is free until this old credential is revoked. That is normal after a rotation.
    AwaitsRevocation { version: u64, id: String },
}

/// Checks one secret. With `adopt`, the rotator takes over roles and a value that it did not
/// create.
pub async fn check(
    managers: &impl Managers,
    sources: &impl Sources,
    name: &SecretName,
    section: &Section,
    adopt: bool,
) -> Result<CheckReport, Box<dyn Error>> {
    if let Some(conflict) = &section.conflict {
        return Err(conflict.as_str().into());
    }
    match require_precedence(managers, sources, name, section).await {
        // A manager that has just restarted knows no rotator before its next heartbeat, and the
        // session of a stopped rotator lingers for a moment. Neither is a reason to shut a copy down.
        Err(CopyError::Found) => {
            sleep(2 * REPORT_INTERVAL).await;
            require_precedence(managers, sources, name, section).await?;
        }
        result => result?,
    }
    let settings = || section.settings.clone();
    let warnings = if sources.compare_interval(section).is_some() {
        compare_with_source(managers, sources, name, section, adopt).await?
    } else {
        Vec::new()
    };

    let begun = managers.step(name, Step::Begin(Begin { adopt })).await?;
    let run: RunNumber = begun.run.parse()?;
    let make = MakeRequest {
        run: run.clone(),
        keep: begun.keep,
        known: begun.known,
        now: false,
        check: true,
        settings: settings(),
    };
    let created = match sources.call(section, &make).await {
        Ok(created) => created,
        Err(error) if error.is_none_free() => {
            let info = managers.rotation_info(name).await?.unwrap_or_default();
            let old = info.credentials.iter().find(|credential| {
                rules::is_active(credential) && credential.version != info.current
            });
            let Some(old) = old else { return Err(error.into()) };
            // After a leak, or once the managers have decided, the revocation should be done.
            if old.ending || old.now || rules::is_leaked(&info) {
                let reason = format!(
                    "version {} ({}) is due for revocation, but is still valid; see 'keyhole \
                     rotator ls' and 'systemctl status keyhole-rotator'",
                    old.version, old.id
                );
                return Err(reason.into());
            }
            let login = LoginTest::AwaitsRevocation { version: old.version, id: old.id.clone() };
            return Ok(CheckReport { login, warnings });
        }
        Err(error) => return Err(error.into()),
    };

    let test =
        TestRequest { id: created.id, value: created.value, now: false, settings: settings() };
    let tested = async {
        sources.call(section, &test).await?;
        sources
            .call(section, &UsedRequest { id: test.id.clone(), watch: 0, settings: settings() })
            .await
    }
    .await;
    let end =
        EndRequest { id: test.id.clone(), run, now: false, check: true, settings: settings() };
    let revoked = sources.call(section, &end).await;
    tested?;
    revoked?;
    Ok(CheckReport { login: LoginTest::Passed { id: test.id }, warnings })
}

/// Compares the source's credentials with the managers' records, and returns the warnings.
async fn compare_with_source(
    managers: &impl Managers,
    sources: &impl Sources,
    name: &SecretName,
    section: &Section,
    adopt: bool,
) -> Result<Vec<String>, Box<dyn Error>> {
    let info = managers.rotation_info(name).await?.unwrap_or_default();
    let ids: Vec<_> = info.credentials.iter().map(|credential| credential.id.clone()).collect();
    let settings = section.settings.clone();
    if adopt {
        let request = AdoptRequest { known: ids.clone(), settings: settings.clone() };
        sources.call(section, &request).await?;
    }
    let listed = sources
        .call(
            section,
            &ListRequest { known: ids, try_wrong_password: true, may_save: false, settings },
        )
        .await?;

    let mut problems = listed.problems.clone();
    let mut warnings = Vec::new();
    for difference in rules::differences(&info, &listed) {
        if matches!(difference, rules::Difference::Unknown { .. }) {
            warnings.push(format!("{difference}; the rotator revokes it once it is unused"));
        } else {
            problems.push(format!("{difference}; a running rotator repairs this within minutes"));
        }
    }
    if section.must_refuse_wrong_password() {
        problems.extend(listed.unprotected);
    } else {
        warnings.extend(listed.unprotected);
    }
    if !problems.is_empty() {
        return Err(problems.join("; ").into());
    }
    warnings.extend(listed.reminders);
    warnings.extend(listed.warnings);
    Ok(warnings)
}
