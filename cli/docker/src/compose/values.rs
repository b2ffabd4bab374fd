//! The values of a project's secrets, from files and variables.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;

use keyhole_domain::{ValueForm, check_value_len};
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

/// The variables of some secrets that are not in this process's environment, but in the project's files.
#[derive(Default)]
pub(super) struct ProjectVariables(BTreeMap<String, String>);

impl ProjectVariables {
    /// Asks Docker Compose once for all of them.
    pub(super) async fn fetch(
        resolver: &ComposeResolver,
        sources: impl IntoIterator<Item = &ValueSource>,
    ) -> Result<Self, Failure> {
        let names = sources.into_iter().filter_map(|source| match source {
            ValueSource::Variable(name) if std::env::var_os(name).is_none() => Some(name.as_str()),
            _ => None,
        });
        let names = Vec::from_iter(names.filter(|name| can_be_interpolated(name)));
        resolver.variables(&names).await.map(Self)
    }
}

/// Docker Compose tells the value of a variable only in place of `${NAME}`.
fn can_be_interpolated(name: &str) -> bool {
    !name.starts_with(|first: char| first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Reads the value of the secret `name`. `None` if only Keyhole has it.
pub(super) fn read(
    variables: &ProjectVariables,
    name: &str,
    source: &ValueSource,
) -> Result<Option<SecretBytes>, Failure> {
    Ok(Some(match source {
        ValueSource::File(path) => read_file(name, path)?,
        ValueSource::Variable(variable) => read_variable(variables, name, variable)?,
        ValueSource::Template { text, .. } => {
            SecretBytes::concat(&[text.as_bytes()]).map_err(Failure::new)?
        }
        ValueSource::Generated(form) => generate(*form)?,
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
    let labels = match source {
        ValueSource::Generated(form) => {
            let origin = (ORIGIN_LABEL.to_owned(), resolver.project_dir().display().to_string());
            [origin].into_iter().chain(form.map(ValueForm::label)).collect()
        }
        _ => [(FILE_LABEL.to_owned(), source.path().unwrap_or_default().to_owned())].into(),
    };
    let kind = match source {
        ValueSource::File(_) | ValueSource::Variable(_) => SecretKind::Value,
        ValueSource::Template { inputs, .. } => SecretKind::Template { inputs: inputs.clone() },
        ValueSource::Generated(_) => SecretKind::Generated,
        ValueSource::External | ValueSource::Database(_) => SecretKind::External,
    };
    let source = source.describe();
    WantedSecret { name: name.to_owned(), labels, source, access, kind, trigger }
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

fn read_variable(
    variables: &ProjectVariables,
    name: &str,
    variable: &str,
) -> Result<SecretBytes, Failure> {
    let to_failure = |reason: &dyn std::fmt::Display| {
        read_error(name, &format!("the variable {variable}"), reason)
    };
    let value = match std::env::var_os(variable) {
        Some(value) => Some(value.into_vec()),
        None if !can_be_interpolated(variable) => {
            return Err(to_failure(
                &"a name from a .env file may only have letters, digits and '_', and no digit \
                  first: rename it, or set it in the environment",
            ));
        }
        None => variables.0.get(variable).map(|value| value.as_bytes().to_vec()),
    };
    let mut value = value.ok_or_else(|| {
        to_failure(
            &"it is not set, or not UTF-8: set it, or add it to the main project's .env file",
        )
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
