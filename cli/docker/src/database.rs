//! Rotates the login of a database that runs in a Compose project (docs/decisions.md#compose-databases).
//!
//! Invariant: every step can be repeated, so each `up` also repairs what is missing.

mod container;
mod network;
mod owner;
mod rotator;
mod url;

use std::time::Duration;

use keyhole_client::rotator::registration::{LABEL, Registration};
use keyhole_client::rotator::{OPERATOR_FILE, sections};
use keyhole_domain::SecretName;
use keyhole_proto::v1;
use keyhole_rotator::config;
use keyhole_rotator::sources::setup::{Dialect, Setup, SetupMode, alternating_role_names};
use keyhole_rotator::sources::url_form::UrlForm;
use keyhole_terminal::failure::Failure;

use self::container::{DatabaseContainer, ServerSettings};
use self::network::PrivateNetwork;
pub(crate) use self::network::restore_pruned;
use self::owner::{OWNER_LABEL, owner};
use self::rotator::{LocalRotator, header, role_stem, sections_of, set_stopped};
pub(crate) use self::url::UrlNeed;
use self::url::UrlRule;
use crate::engine::DockerEngine;
use crate::http::{refused, text};
use crate::reconcile::Reconciler;
use crate::session::DockerSession;

/// A secret with `x-keyhole: {database: …}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Database {
    pub(crate) project: String,
    pub(crate) secret: SecretName,
    /// The Compose service of the server, which is also its host name.
    pub(crate) service: String,
    pub(crate) dialect: Dialect,
    pub(crate) every: Duration,
    pub(crate) at: Option<String>,
    pub(crate) login_test: bool,
    pub(crate) url_need: UrlNeed,
    /// Why the first start of the server would leave a volume that cannot be rotated.
    pub(crate) first_start_problem: Option<String>,
}

impl Database {
    /// Checks that this machine can rotate the secret. It changes nothing.
    pub(crate) async fn check(&self, session: &DockerSession) -> Result<(), Failure> {
        self.registration(session).await.map(drop).map_err(|failure| self.refusal(&failure))
    }

    /// Creates the roles in the running server, and returns when the secret has a credential that it accepts.
    pub(crate) async fn set_up(
        &self,
        session: &DockerSession,
        container: &str,
    ) -> Result<(), Failure> {
        self.try_set_up(session, container).await.map_err(|failure| self.refusal(&failure))
    }

    fn refusal(&self, failure: &Failure) -> Failure {
        refused(&format!("secret {}: {failure}", self.secret))
    }

    async fn try_set_up(&self, session: &DockerSession, container: &str) -> Result<(), Failure> {
        let registration = self.registration(session).await?;
        let network = PrivateNetwork::attach(&session.engine, &self.secret, container).await?;
        let container = DatabaseContainer { session, database: self, id: container };
        let mut server_settings = container.server_settings().await?;
        container.wait_for_server((network.address, server_settings.port).into()).await?;

        let rotator = LocalRotator::lock().await?;
        let previous = sections_of(&self.project).remove(&self.secret);
        // Keep the existing role names, or nothing would revoke their passwords.
        if let Some(user) = previous.as_ref().and_then(role_stem) {
            user.clone_into(&mut server_settings.user);
        }
        let text_for = |rule| self.section(&server_settings, rule, &network, &registration);
        let mut reconciler = Reconciler::connect(session).await?;
        let stored = reconciler.secret(self.secret.as_str()).await?;
        let next = self.parse_section(&text_for(UrlRule::AsCurrent))?;
        let is_without_tls = container.is_without_tls().await?;
        let rule = match self.url_need.form(session, stored.as_ref(), &next) {
            Some(form) if is_without_tls || form == UrlForm::Plain => UrlRule::Now(form),
            None if is_without_tls => url::keeping_rule(stored.as_ref(), previous.as_ref(), &next),
            _ => UrlRule::FromNextRotation(UrlForm::Plain),
        };
        let text = text_for(rule);
        let section = self.parse_section(&text)?;
        let mut setup = Setup::new(
            self.dialect,
            SetupMode::Unattended,
            section.settings.clone(),
            &server_settings.user,
        )
        .map_err(Failure::new)?;

        let mut manager = reconciler.manager.clone();
        let login = registration.login_for(&mut manager, &mut setup).await?;
        container.run_sql(&setup.sql().map_err(Failure::new)?).await?;
        owner::take_over(session, &mut reconciler, &self.project, &registration).await?;
        let labels = [(OWNER_LABEL.to_owned(), owner(&self.project, &registration))].into();
        registration.store(&mut manager, OPERATOR_FILE.as_ref(), &login, labels).await?;
        rotator.start(&mut manager, &registration, &section, &text).await?;
        if let UrlRule::Now(_) = rule {
            url::enforce(session, &mut reconciler, &self.secret, &section).await?;
        }
        Ok(())
    }

    fn parse_section(&self, text: &str) -> Result<config::Section, Failure> {
        config::parse(text).map_err(Failure::new)?.secrets.remove(&self.secret).ok_or_else(|| {
            Failure::new("the generated rotator configuration has no section for this secret")
        })
    }

    /// Checks that this machine and project may rotate the secret, and returns its registration.
    async fn registration(&self, session: &DockerSession) -> Result<Registration, Failure> {
        if !rustix::process::geteuid().is_root()
            || matches!(session.engine, DockerEngine::Remote(_))
        {
            return Err(Failure::new(
                "'database' sets up this machine's rotator: run the command as root on the engine's machine",
            ));
        }
        self.dialect.require_client().map_err(Failure::new)?;
        LocalRotator::check(&self.secret).await?;

        let mut reconciler = Reconciler::connect(session).await?;
        let registration =
            Registration::new(&session.global, &mut reconciler.manager, &self.secret).await?;

        owner::check(&mut reconciler, &self.project, &registration).await?;
        Ok(registration)
    }

    fn section(
        &self,
        server_settings: &ServerSettings,
        url_rule: UrlRule,
        network: &PrivateNetwork,
        registration: &Registration,
    ) -> String {
        let settings = [
            ("source", Some(self.dialect.source_name().into())),
            ("host", Some(self.service.as_str().into())),
            ("rotator-host", Some(network.address.to_string().into())),
            ("bridge", Some(network.bridge.as_str().into())),
            ("port", Some(i64::from(server_settings.port).into())),
            ("dbname", Some(server_settings.dbname.as_str().into())),
            ("roles", Some(alternating_role_names(&server_settings.user).to_vec().into())),
            ("admin", Some(registration.login_path.display().to_string().into())),
            ("login-test", (!self.login_test).then_some(false.into())),
            url_rule.setting(),
            ("format", Some("json".into())),
            ("every", Some(sections::format_interval(self.every).into())),
            ("at", self.at.as_deref().map(toml::Value::from)),
        ];
        let section = sections::format_section(&self.secret, &settings);
        header(&self.project) + &section
    }
}

/// Stops the rotations of a project that are not among `declared`. Their secrets and logins stay.
/// `is_elsewhere` gets the names of a secret and of its server, and can spare that rotation.
pub(crate) async fn stop_undeclared(
    session: &DockerSession,
    project: &str,
    declared: &[&Database],
    is_elsewhere: impl AsyncFn(&str, &str) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() || matches!(session.engine, DockerEngine::Remote(_)) {
        return Ok(());
    }
    for (secret, section) in sections_of(project) {
        let server = section.settings.get("host").map(text).unwrap_or_default();
        // Another secret may have roles of the same names there.
        let is_taken_over = declared.iter().any(|database| database.service == server);
        if declared.iter().any(|database| database.secret == secret)
            || (!is_taken_over && is_elsewhere(secret.as_str(), server).await?)
        {
            continue;
        }
        let mut reconciler = Reconciler::connect(session).await?;
        let registration =
            Registration::new(&session.global, &mut reconciler.manager, &secret).await?;
        PrivateNetwork::detach(&session.engine, &secret).await?;
        LocalRotator::lock().await?.remove(&secret).await?;

        let mut text = format!(
            "secret {secret} no longer rotates, because no service in the file has it as a \
             'database'. Its login keeps working. Once nothing uses it, run 'keyhole secret rm \
             {secret} {}'",
            registration.login
        );
        if !is_taken_over && let Some(stem) = role_stem(&section) {
            text += &format!(", and in the database: {}", drop_roles_sql(&section.source, stem));
        }
        session.warn(&text);
        // It marks the secret as the project's, for a later `up` or `down -v`.
        if let Some(login) = reconciler.secret(&registration.login).await? {
            registration.withdraw_login(&mut reconciler.manager, &login).await?;
        }
        session.warn_if_failed(set_stopped(&mut reconciler.manager, &secret, true).await);
    }
    Ok(())
}

fn drop_roles_sql(source: &str, stem: &str) -> String {
    if source == Dialect::Postgres.source_name() {
        format!(
            r#"DROP OWNED BY "{stem}_rotator"; DROP ROLE "{stem}_a", "{stem}_b", "{stem}_rotator";"#
        )
    } else {
        // Views and triggers stop working without their definer.
        format!("DROP USER '{stem}_rotator'; ALTER USER '{stem}_a', '{stem}_b' ACCOUNT LOCK;")
    }
}

/// Removes the rotations of a project whose databases have no containers any more. `secrets` are all of Keyhole's.
pub(crate) async fn remove_unused(
    session: &DockerSession,
    project: &str,
    secrets: &[v1::SecretInfo],
    is_meant: impl Fn(&SecretName) -> bool,
) -> Result<(), Failure> {
    for login in secrets {
        let Some(found) = login.labels.get(OWNER_LABEL) else { continue };
        if found.split('@').next() != Some(project) {
            continue;
        }
        let Some(Ok(secret)) = login.labels.get(LABEL).map(|name| name.parse::<SecretName>())
        else {
            continue;
        };
        if !is_meant(&secret) {
            continue;
        }
        let mut reconciler = Reconciler::connect(session).await?;
        let registration =
            Registration::new(&session.global, &mut reconciler.manager, &secret).await?;
        if *found != owner(project, &registration) {
            continue;
        }
        let is_network_gone = PrivateNetwork::remove(&session.engine, &secret).await?;
        if !is_network_gone {
            continue;
        }
        // Without its network the rotation is paused, so the rotator does not create the secret again.
        if reconciler.secret(secret.as_str()).await?.is_some() {
            reconciler.remove_secret(secret.as_str()).await?;
        }
        LocalRotator::lock().await?.remove(&secret).await?;
        registration.remove_login(&mut reconciler.manager, login).await?;
    }
    Ok(())
}
