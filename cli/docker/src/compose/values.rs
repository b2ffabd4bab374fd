//! The values of a project's secrets, from files and variables.

use std::fs::{File, Metadata};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;

use keyhole_domain::check_value_len;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::value::{generate, read_value};

use super::new_keys::ORIGIN_LABEL;
use super::resolver::ComposeResolver;
use super::source::ValueSource;
use crate::plan::{FILE_LABEL, SecretKind, UpdateTrigger, WantedSecret};
use crate::reconcile::Reconciler;
use crate::record::FileAccess;
use crate::session::DockerSession;

/// Reads the value of the secret `name`. `None` if only Keyhole has it.
pub(super) async fn read(
    resolver: &ComposeResolver,
    name: &str,
    source: &ValueSource,
) -> Result<Option<SecretBytes>, Failure> {
    Ok(Some(match source {
        ValueSource::File(path) => read_file(name, path)?,
        ValueSource::Variable(variable) => read_variable(resolver, name, variable).await?,
        ValueSource::Template { text, .. } => {
            SecretBytes::concat(&[text.as_bytes()]).map_err(Failure::new)?
        }
        ValueSource::Generated => generate()?,
        ValueSource::External | ValueSource::Database(_) => return Ok(None),
    }))
}

/// The secret `name`, for a plan.
pub(super) fn wanted(
    resolver: &ComposeResolver,
    name: &str,
    source: &ValueSource,
    access: FileAccess,
    trigger: UpdateTrigger,
) -> WantedSecret {
    let label = match source {
        ValueSource::Generated => {
            (ORIGIN_LABEL.to_owned(), resolver.project_dir().display().to_string())
        }
        _ => (FILE_LABEL.to_owned(), source.path().unwrap_or_default().to_owned()),
    };
    let kind = match source {
        ValueSource::File(_) | ValueSource::Variable(_) => SecretKind::Value,
        ValueSource::Template { inputs, .. } => SecretKind::Template { inputs: inputs.clone() },
        ValueSource::Generated => SecretKind::Generated,
        ValueSource::External | ValueSource::Database(_) => SecretKind::External,
    };
    let source = source.describe();
    WantedSecret { name: name.to_owned(), labels: [label].into(), source, access, kind, trigger }
}

/// Adds the remedy for a file that was deleted after Keyhole had stored its value.
pub(super) async fn suggest_stored(
    session: &DockerSession,
    name: &str,
    source: &ValueSource,
    failure: Failure,
) -> Failure {
    if let ValueSource::File(path) = source
        && matches!(std::fs::exists(path), Ok(false))
        && let Ok(mut reconciler) = Reconciler::connect(session).await
        && let Ok(Some(stored)) = reconciler.secret(name).await
        && stored.labels.get(FILE_LABEL) == Some(path)
    {
        return Failure::new(format!(
            "{failure}; Keyhole has the value as {name}, so replace 'file:' with 'external: true, name: {name}'"
        )).about(name);
    }
    failure
}

async fn read_variable(
    resolver: &ComposeResolver,
    name: &str,
    variable: &str,
) -> Result<SecretBytes, Failure> {
    let to_failure = |reason: &dyn std::fmt::Display| {
        read_error(name, &format!("the variable {variable}"), reason)
    };
    let value = match std::env::var_os(variable) {
        Some(value) => Some(value.into_vec()),
        None => resolver.variable(variable).await?.map(String::into_bytes),
    };
    let mut value = value.ok_or_else(|| {
        to_failure(&"it is not set: set it, or add it to the main project's .env file")
    })?;
    // Check only the upper limit here. Planning decides whether a value may be empty.
    if !value.is_empty() {
        check_value_len(value.len() as u64).map_err(|error| to_failure(&error))?;
    }
    SecretBytes::copy_and_wipe(&mut value).map_err(|error| to_failure(&error))
}

pub(super) fn read_file(name: &str, path: &str) -> Result<SecretBytes, Failure> {
    let file = File::open(path).map_err(|error| read_error(name, path, &error))?;
    if file.metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Err(read_error(
            name,
            path,
            &"it is a directory: define a separate secret for each file in it",
        ));
    }
    read_value(file.as_fd()).map_err(|error| read_error(name, path, &error))
}

/// Owner and mode with which Docker Compose would show the value.
pub(super) fn access(name: &str, source: &ValueSource) -> Result<FileAccess, Failure> {
    let ValueSource::File(path) = source else { return Ok(FileAccess::DEFAULT) };
    std::fs::metadata(path)
        .map(|file| file_access(&file))
        .map_err(|error| read_error(name, path, &error))
}

pub(super) fn file_access(file: &Metadata) -> FileAccess {
    FileAccess { uid: file.uid(), gid: file.gid(), mode: file.mode() & 0o777 }
}

fn read_error(name: &str, location: &str, reason: &dyn std::fmt::Display) -> Failure {
    Failure::new(format!("secret {name}: cannot read {location}: {reason}")).about(name)
}
