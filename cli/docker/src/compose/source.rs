//! Where the value of a project's secret comes from.

use std::collections::BTreeMap;

use keyhole_domain::{ParsedTemplate, ValueForm};
use serde_json::Value;

use super::database_settings;
use super::extension::{self, Settings};
use crate::database::Database;
use crate::http::{items, text};

/// The source of a secret in the top-level `secrets:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ValueSource {
    File(String),
    Variable(String),
    /// `inputs` has the [`secret_name`] of each secret that the text names.
    Template {
        text: String,
        inputs: BTreeMap<String, String>,
    },
    Generated(Option<ValueForm>),
    Database(Database),
    External,
}

/// The name of the secret with this key. With `x-keyhole`, an external secret is the project's own.
pub(super) fn secret_name(config: &Value, key: &str) -> Result<String, String> {
    let secret = &config["secrets"][key];
    match secret["name"].as_str().ok_or("it is not defined")? {
        name if name == key && has_settings(secret) => {
            Ok(format!("{}_{key}", text(&config["name"])))
        }
        name => Ok(name.to_owned()),
    }
}

fn has_settings(secret: &Value) -> bool {
    secret[extension::KEY].as_object().is_some_and(|settings| !settings.is_empty())
}

/// As [`secret_name`], but only if the service lists the secret. Docker Compose drops unlisted ones.
pub(super) fn listed_name(config: &Value, service: &Value, key: &str) -> Option<String> {
    items(&service["secrets"]).iter().find(|used| used["source"] == key)?;
    secret_name(config, key).ok()
}

/// Whether the project uses the secret with this name, and cannot create it again.
pub(super) fn is_external(config: &Value, name: &str) -> bool {
    config["secrets"].as_object().into_iter().flatten().any(|(key, secret)| {
        secret["name"] == name
            && ValueSource::parse(config, &Value::Null, key) == Ok(ValueSource::External)
    })
}

impl ValueSource {
    pub(super) fn parse(config: &Value, service: &Value, key: &str) -> Result<Self, String> {
        let secret = &config["secrets"][key];
        let settings = Settings::from_parent(
            secret,
            &["at", "database", "every", "generate", "login-test", "sslmode-in-url", "template"],
        )?;
        for key in ["database", "every", "at", "login-test", "sslmode-in-url"] {
            settings.allow_one_of(&["generate", "template", key])?;
        }
        let source = if secret["external"] != true {
            Self::from_docker_keys(secret)?
        } else if let Some(form) = settings.true_or_parsed("generate")? {
            Self::Generated(form)
        } else if let Some(text) = settings.text("template")? {
            Self::template(config, service, text)
                .map_err(|reason| settings.error("template", &reason))?
        } else if has_settings(secret) {
            Self::Database(database_settings::parse(
                config,
                key,
                &secret_name(config, key)?,
                &settings,
            )?)
        } else {
            return Ok(Self::External);
        };
        check_unique_name(config, key)?;
        Ok(source)
    }

    fn from_docker_keys(secret: &Value) -> Result<Self, &'static str> {
        if secret.get(extension::KEY).is_some() {
            return Err(
                "x-keyhole needs 'external: true', so that plain Docker Compose refuses to start \
                 without Keyhole",
            );
        }
        if !secret["driver"].is_null() {
            return Err(
                "Keyhole does not support secret drivers: remove 'driver', and provide the value \
                 with 'file' or 'environment'",
            );
        }
        if !secret["template_driver"].is_null() {
            return Err(
                "template_driver works only in a stack, as in Docker: use 'external: true' and \
                 'x-keyhole: {template: TEXT}'",
            );
        }
        match (secret["file"].as_str(), secret["environment"].as_str()) {
            (Some(path), _) => Ok(Self::File(path.to_owned())),
            (_, Some(variable)) => Ok(Self::Variable(variable.to_owned())),
            _ => Err("it has neither 'file' nor 'environment' in the compose file"),
        }
    }

    fn template(config: &Value, service: &Value, text: &str) -> Result<Self, String> {
        let mut inputs = BTreeMap::new();
        let template = ParsedTemplate::parse(text.as_bytes()).map_err(|error| error.to_string())?;
        for input in template.inputs {
            let name = listed_name(config, service, input.as_str()).ok_or_else(|| {
                format!("the template uses {input}: add that secret to the service's 'secrets'")
            })?;
            inputs.insert(input.to_string(), name);
        }
        if inputs.is_empty() {
            return Err(r#"it must be the template's text, with at least one {{ secret "NAME" }}"#
                .to_owned());
        }
        Ok(Self::Template { text: text.to_owned(), inputs })
    }

    pub(super) fn describe(&self) -> String {
        match self {
            Self::File(path) => format!("the file {path}"),
            Self::Variable(name) => format!("the variable {name}"),
            _ => "the template".to_owned(),
        }
    }

    pub(super) fn path(&self) -> Option<&str> {
        match self {
            Self::File(path) => Some(path),
            _ => None,
        }
    }
}

fn check_unique_name(config: &Value, key: &str) -> Result<(), String> {
    let name = secret_name(config, key)?;
    let secret = &config["secrets"][key];
    for (other, definition) in config["secrets"].as_object().into_iter().flatten() {
        if secret_name(config, other).as_ref() == Ok(&name)
            && ["file", "environment", "external", extension::KEY]
                .iter()
                .any(|key| definition[key] != secret[key])
        {
            return Err(format!(
                "this secret and {other} are both named {name}: rename one of them"
            ));
        }
    }
    Ok(())
}
