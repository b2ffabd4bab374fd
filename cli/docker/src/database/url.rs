//! Keeps or changes the [`UrlForm`] of a project's login.

use keyhole_domain::SecretName;
use keyhole_proto::v1;
use keyhole_rotator::config::Section;
use keyhole_rotator::sources::url_form::UrlForm;
use keyhole_terminal::failure::Failure;

use super::rotator::{rotation, wait_for_version};
use crate::reconcile::Reconciler;
use crate::session::DockerSession;

/// What a project's files say about the form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UrlNeed {
    Unknown,
    Form(UrlForm),
    /// One user appends a query, and another may rely on `sslmode`.
    Disputed {
        appender: String,
        other: String,
    },
}

impl UrlNeed {
    /// The form to switch to. A dispute is decided by the form that the project began with.
    pub(super) fn form(
        &self,
        session: &DockerSession,
        stored: Option<&v1::SecretInfo>,
        section: &Section,
    ) -> Option<UrlForm> {
        let (appender, other, stored) = match (self, stored) {
            (Self::Unknown, _) => return None,
            (Self::Form(form), _) => return Some(*form),
            (Self::Disputed { .. }, None) => return Some(UrlForm::Plain),
            (Self::Disputed { appender, other }, Some(stored)) => (appender, other, stored),
        };
        let oldest = stored.versions.iter().map(|found| found.version).min()?;
        if version_form(stored, oldest, section) == Some(UrlForm::Plain) {
            return Some(UrlForm::Plain);
        }
        if version_form(stored, stored.current, section) == Some(UrlForm::WithSslMode) {
            session.warn(&format!(
                "{appender} appends a query to the url of {}, which keeps its ?sslmode=disable \
                 because {other} may need that: append with '&', or set 'sslmode-in-url: false'",
                stored.name
            ));
        }
        None
    }
}

/// Which form new values get.
#[derive(Debug, Clone, Copy)]
pub(super) enum UrlRule {
    /// That of the value that they replace, also after a rollback. The first has `sslmode`.
    AsCurrent,
    FromNextRotation(UrlForm),
    Now(UrlForm),
}

impl UrlRule {
    pub(super) fn setting(self) -> (&'static str, Option<toml::Value>) {
        match self {
            Self::AsCurrent => ("sslmode", Some("disable".into())),
            Self::FromNextRotation(form) | Self::Now(form) => {
                ("query", form.query().map(toml::Value::from))
            }
        }
    }
}

/// Keeps the form of the current value. If the settings have changed, only the `previous` section
/// can tell that form. A restored project has none.
pub(super) fn keeping_rule(
    stored: Option<&v1::SecretInfo>,
    previous: Option<&Section>,
    next: &Section,
) -> UrlRule {
    let Some((stored, previous)) = stored.zip(previous) else { return UrlRule::AsCurrent };
    match [previous, next].map(|section| version_form(stored, stored.current, section)) {
        [None, None] => UrlRule::FromNextRotation(UrlForm::from_settings(&previous.settings)),
        [Some(form), seen] if seen != Some(form) => UrlRule::FromNextRotation(form),
        _ => UrlRule::AsCurrent,
    }
}

fn version_form(stored: &v1::SecretInfo, version: u64, section: &Section) -> Option<UrlForm> {
    let found = stored.versions.iter().find(|found| found.version == version)?;
    UrlForm::from_size(&section.settings, found.size)
}

/// Replaces a current value that lacks the section's form, because the application cannot use it.
pub(super) async fn enforce(
    session: &DockerSession,
    reconciler: &mut Reconciler<'_>,
    secret: &SecretName,
    section: &Section,
) -> Result<(), Failure> {
    let wanted = UrlForm::from_settings(&section.settings);
    let Some(stored) = reconciler.secret(secret.as_str()).await? else { return Ok(()) };
    if version_form(&stored, stored.current, section).is_none_or(|form| form == wanted) {
        return Ok(());
    }
    let need = match wanted {
        UrlForm::Plain => "the project needs its url without ?sslmode=disable (see sslmode-in-url)",
        UrlForm::WithSslMode => {
            "the project needs its url with ?sslmode=disable (see sslmode-in-url)"
        }
    };

    // The predecessor of a value that has failed is still valid, and occupies the other role.
    let manager = &mut reconciler.manager;
    let credentials = rotation(manager, secret).await?.credentials;
    let other = credentials
        .iter()
        .find(|other| other.version != stored.current && other.ended_at == 0 && !other.ending);
    match other.map(|other| other.version) {
        None => {
            let request = v1::AskRotationRequest { secrets: vec![stored.id], now: false };
            manager.api.ask_rotation(request).await?;
            wait_for_version(manager, secret, stored.current).await?;
            session.warn(&format!("secret {secret} was rotated, because {need}"));
        }
        Some(to) if version_form(&stored, to, section) == Some(wanted) => {
            let consent = Some(v1::Consent::default());
            let request =
                v1::RollbackSecretRequest { secret: stored.id, to, consent, ..Default::default() };
            manager.api.rollback_secret(request).await?;
            session
                .warn(&format!("secret {secret} was rolled back to version {to}, because {need}"));
        }
        Some(version) => {
            return Err(Failure::new(format!(
                "{need}, but no role is free while version {version} is valid; repeat this command \
                 once it is revoked, or after 'keyhole secret rotate --now {secret}', which closes \
                 the applications' connections"
            )));
        }
    }
    Ok(())
}
