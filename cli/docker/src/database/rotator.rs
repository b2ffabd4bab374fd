//! The sections that Compose projects have in `/etc/keyhole/rotator.d`, and the unit that reads them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use keyhole_client::manager::ManagerClient;
use keyhole_client::rotator::registration::Registration;
use keyhole_client::rotator::{CONFIG_FILE, sections};
use keyhole_domain::SecretName;
use keyhole_proto::v1;
use keyhole_rotator::config::{self, Section};
use keyhole_rotator::contract::ListRequest;
use keyhole_rotator::rules::{Difference, differences};
use keyhole_rotator::source::{self, SourcePaths};
use keyhole_terminal::failure::Failure;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

const UNIT: &str = "keyhole-rotator";
const CREDENTIAL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An exclusive lock on the rotator's configuration. Two projects would otherwise replace each other's operator.
pub(super) struct LocalRotator {
    _lock: File,
}

impl LocalRotator {
    /// Checks that the unit exists, and would start with a section for this secret.
    pub(super) async fn check(secret: &SecretName) -> Result<(), Failure> {
        let state = systemctl(&["show", "--value", "--property=LoadState"]).await;
        if !state.is_ok_and(|state| state == "loaded\n") {
            return Err(Failure::new(format!(
                "'database' needs systemd and the unit {UNIT}: install Keyhole's package"
            )));
        }
        let has_files = fs::exists(CONFIG_FILE).unwrap_or(true) || directory().exists();
        if has_files && read_all()?.secrets.contains_key(secret) && !path(secret).exists() {
            return Err(Failure::new(format!(
                "{CONFIG_FILE} already has a section for this secret: remove the section, or \
                 choose another name"
            )));
        }
        Ok(())
    }

    pub(super) async fn lock() -> Result<Self, Failure> {
        sections::create_directory(&directory())?;
        let locked = tokio::task::spawn_blocking(|| {
            let file = File::open(directory())?;
            file.lock().map(|()| file)
        })
        .await
        .map_err(Failure::new)?;
        Ok(Self { _lock: locked.map_err(|error| sections::write_error(&directory(), &error))? })
    }

    /// Makes the rotator run with this section, and waits until the server accepts the current version.
    pub(super) async fn start(
        &self,
        manager: &mut ManagerClient,
        registration: &Registration,
        section: &Section,
        text: &str,
    ) -> Result<(), Failure> {
        let secret = &registration.secret;
        let before = rotation(manager, secret).await?;
        if before.is_stopped {
            set_stopped(manager, secret, false).await?;
        }
        let is_accepted = accepts_current(registration, section, &before).await?;
        let is_written = fs::read_to_string(path(secret)).is_ok_and(|written| written == text);
        if is_accepted
            && is_written
            && before.problem.is_empty()
            && systemctl(&["is-active"]).await.is_ok()
        {
            return Ok(());
        }
        sections::replace(&path(secret), text)?;
        systemctl(&["enable"]).await?;
        // At its start, the rotator compares each server with what Keyhole knows.
        systemctl(&["restart"]).await?;
        if is_accepted { Ok(()) } else { wait_for_version(manager, secret, before.current).await }
    }

    pub(super) async fn remove(&self, secret: &SecretName) -> Result<(), Failure> {
        if let Err(error) = fs::remove_file(path(secret))
            && error.kind() != ErrorKind::NotFound
        {
            return Err(sections::write_error(&path(secret), &error));
        }
        let action: &[&str] =
            if read_all()?.names().is_empty() { &["disable", "--now"] } else { &["try-restart"] };
        systemctl(action).await.map(drop)
    }
}

/// The first line of each file that a project owns.
pub(super) fn header(project: &str) -> String {
    format!("# Each 'keyhole docker compose up' of project {project} replaces this file.\n")
}

/// A project's sections. A user who cannot read them cannot have written any.
pub(super) fn sections_of(project: &str) -> BTreeMap<SecretName, Section> {
    let mut sections = read_all().map(|config| config.secrets).unwrap_or_default();
    sections.retain(|secret, _| {
        fs::read_to_string(path(secret)).is_ok_and(|text| text.starts_with(&header(project)))
    });
    sections
}

/// `shop`, if the section has the roles `shop_a` and `shop_b`.
pub(super) fn role_stem(section: &Section) -> Option<&str> {
    section.settings.get("roles")?[0].as_str()?.strip_suffix("_a")
}

pub(super) async fn set_stopped(
    manager: &mut ManagerClient,
    secret: &SecretName,
    is_stopped: bool,
) -> Result<(), Failure> {
    let step = Some(v1::rotate_at_source_request::Step::SetStopped(is_stopped));
    manager
        .api
        .rotate_at_source(v1::RotateAtSourceRequest { secret: secret.to_string(), step })
        .await?;
    Ok(())
}

fn directory() -> PathBuf {
    config::drop_in_dir(CONFIG_FILE.as_ref())
}

fn path(secret: &SecretName) -> PathBuf {
    directory().join(format!("{secret}.toml"))
}

fn read_all() -> Result<config::RotatorConfig, Failure> {
    config::read(CONFIG_FILE.as_ref()).map_err(Failure::new)
}

pub(super) async fn rotation(
    manager: &mut ManagerClient,
    secret: &SecretName,
) -> Result<v1::RotationInfo, Failure> {
    let rotations = manager.api.list_rotations(v1::ListRequest {}).await?.into_inner().rotations;
    Ok(rotations.into_iter().find(|rotation| rotation.name == secret.as_str()).unwrap_or_default())
}

/// Whether the server accepts the secret's current version.
///
/// Queries the server as the rotator will, so that this also fails if the rotator could not log in.
async fn accepts_current(
    registration: &Registration,
    section: &Section,
    rotation: &v1::RotationInfo,
) -> Result<bool, Failure> {
    let sources = SourcePaths::default().with_wrapper(registration.task_prefix());
    let ids = rotation.credentials.iter().map(|credential| credential.id.clone()).collect();
    let request = ListRequest {
        known: ids,
        try_wrong_password: true,
        may_save: false,
        settings: section.settings.clone(),
    };
    let listed = source::call(&sources, &section.source, &request)
        .await
        .map_err(|error| Failure::new(format!("the rotator cannot use the database: {error}")))?;
    if let Some(text) = listed.unprotected {
        return Err(Failure::new(text));
    }
    let is_refused = differences(rotation, &listed)
        .iter()
        .any(|found| matches!(found, Difference::Refused { .. }));
    Ok(rotation.current != 0 && !is_refused)
}

pub(super) async fn wait_for_version(
    manager: &mut ManagerClient,
    secret: &SecretName,
    old_version: u64,
) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let latest = rotation(manager, secret).await?;
        if latest.current != old_version {
            return Ok(());
        }
        if started.elapsed() > CREDENTIAL_TIMEOUT {
            let reason =
                if latest.problem.is_empty() { "it reports no problem" } else { &latest.problem };
            return Err(Failure::new(format!(
                "timed out waiting for the rotator to create a credential ({reason}): see \
                 'journalctl -u {UNIT}'"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn systemctl(args: &[&str]) -> Result<String, Failure> {
    let output =
        Command::new("systemctl").args(args).arg(UNIT).output().await.map_err(Failure::new)?;
    if !output.status.success() {
        return Err(Failure::new(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
