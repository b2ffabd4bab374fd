//! `env` and `env-file` under the `x-keyhole` of a service.

use keyhole_launcher::{Environment, Variable};
use serde_json::Value;

use super::extension::{KEY, Settings};
use super::source::listed_name;
use crate::http::text;
use crate::layout::FileTarget;
use crate::record::WantedFile;

/// The name is not repeated, because `PASSWORD: hunter2` is an easy mistake.
const UNLISTED: &str = "it must name a secret that the service also lists under 'secrets'";

/// The variables of a service. `files` has its listed secrets, and gets those that only variables need.
pub(super) fn environment(
    config: &Value,
    service: &Value,
    files: &mut Vec<(WantedFile, FileTarget)>,
) -> Result<Environment, String> {
    let mut environment = Environment::default();
    let whole = match service[KEY].get("env-file") {
        Some(Value::Array(keys)) => keys.as_slice(),
        key => key.map_or(&[][..], std::slice::from_ref),
    };
    for key in whole {
        let secret = listed_name(config, service, text(key));
        let listed = files.iter_mut().find(|(file, _)| secret.as_ref() == Some(&file.secret));
        environment.files.push(share(listed.ok_or(format!("{KEY}.env-file: {UNLISTED}"))?));
    }
    let Some(variables) = service[KEY].get("env") else { return Ok(environment) };
    for (name, source) in variables
        .as_object()
        .ok_or(format!("{KEY}.env must be a mapping, as in 'API_KEY: api_key'"))?
    {
        let path = format!("{KEY}.env.{}", name.split('=').next().unwrap_or_default());
        let about = |why: String| format!("{path}: {why}");
        if !service["environment"][name].is_null() {
            return Err(about(
                "'environment' or 'env_file' sets it too: remove it there".to_owned(),
            ));
        }
        let (key, field) = if source.is_object() {
            let settings = Settings::new(path.clone(), source, &["secret", "field"])?;
            (settings.text("secret")?, settings.text("field")?)
        } else {
            (source.as_str(), None)
        };
        let secret = key.and_then(|key| listed_name(config, service, key));
        let secret = secret.ok_or_else(|| about(UNLISTED.to_owned()))?;
        let file = file_for(name, &secret, field, files).map_err(about)?;
        environment
            .variables
            .push(Variable::new(name, &file).map_err(|error| about(error.to_string()))?);
    }
    Ok(environment)
}

/// A variable reads the listed file where it can, so that an operator's pin holds for both.
fn file_for(
    name: &str,
    secret: &str,
    field: Option<&str>,
    files: &mut Vec<(WantedFile, FileTarget)>,
) -> Result<String, String> {
    if let Some(same) =
        files.iter_mut().find(|(file, _)| file.secret == secret && file.field.as_deref() == field)
    {
        return Ok(share(same));
    }
    let (listed, _) = files.iter().find(|(file, _)| file.secret == secret).ok_or(UNLISTED)?;
    let place = FileTarget::for_variable(name).map_err(|_| "this is not a valid name")?;
    let mut file = WantedFile::new(secret.to_owned(), place.target.to_string(), listed.access);
    file.field = field.map(str::to_owned);
    file.reads.clone_from(&listed.reads);
    let path = place.path.clone();
    files.push((file, place));
    Ok(path)
}

/// Every user of a container sees its variables, so the mode of the file on the host does not count.
fn share((file, place): &mut (WantedFile, FileTarget)) -> String {
    file.inherits = [false; 3];
    place.path.clone()
}
