//! `database` and the keys that go with it, under the `x-keyhole` of a secret.

use std::time::Duration;

use keyhole_domain::SecretName;
use keyhole_rotator::schedule::Schedule;
use keyhole_rotator::sources::setup::Dialect;
use keyhole_rotator::sources::url_form::UrlForm;
use serde_json::{Map, Value};

use super::extension::{KEY, Settings};
use super::url_query;
use crate::database::{Database, UrlNeed};
use crate::http::{items, text};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(30 * 24 * 60 * 60);

pub(super) fn parse(
    config: &Value,
    key: &str,
    secret: &str,
    settings: &Settings<'_>,
) -> Result<Database, String> {
    let service = settings.text("database")?.ok_or_else(|| {
        settings.error(
            "database",
            "it is required with 'every', 'at', 'login-test' or 'sslmode-in-url'",
        )
    })?;
    let server =
        find_service(config, service).map_err(|reason| settings.error("database", &reason))?;
    let dialect = check_server(config, service, server)
        .map_err(|reason| settings.error("database", reason))?;
    let every =
        settings.parsed::<humantime::Duration>("every")?.map_or(DEFAULT_INTERVAL, Duration::from);
    let at = settings.text("at")?;
    Schedule::new(Duration::from_secs(every.as_secs()), at)
        .map_err(|reason| format!("{KEY}: {reason}"))?;
    let login_test = settings.flag("login-test")?.unwrap_or(true);
    let url_need = match settings.flag("sslmode-in-url")? {
        Some(_) if dialect != Dialect::Postgres => {
            return Err(
                settings.error("sslmode-in-url", "it applies only to PostgreSQL: remove it")
            );
        }
        Some(true) => UrlNeed::Form(UrlForm::WithSslMode),
        Some(false) => UrlNeed::Form(UrlForm::Plain),
        None => url_query::need(config, key),
    };
    Ok(Database {
        project: text(&config["name"]).to_owned(),
        secret: secret.parse::<SecretName>().map_err(|error| error.to_string())?,
        service: service.to_owned(),
        dialect,
        every,
        at: at.map(str::to_owned),
        login_test,
        url_need,
        first_start_problem: first_start_problem(server, login_test),
    })
}

/// The error omits `name`, which could be a connection URL with a password.
fn find_service<'a>(config: &'a Value, name: &str) -> Result<&'a Value, String> {
    let services = &config["services"];
    services.get(name).ok_or_else(|| {
        let names: Vec<&str> =
            services.as_object().into_iter().flat_map(Map::keys).map(String::as_str).collect();
        format!("no such service; this project's services are: {}", names.join(", "))
    })
}

/// Checks that the rotator can manage the database service `name`, and returns its SQL dialect.
fn check_server(config: &Value, name: &str, server: &Value) -> Result<Dialect, &'static str> {
    let is_login = |secret: &Value| secret[KEY]["database"] == name;
    let secrets = config["secrets"].as_object().into_iter().flat_map(Map::values);
    if secrets.filter(|secret| is_login(secret)).count() > 1 {
        return Err(
            "another secret already uses this database: share one secret between the services",
        );
    }
    if items(&server["secrets"])
        .iter()
        .any(|used| is_login(&config["secrets"][text(&used["source"])]))
    {
        return Err(
            "the database must start before this secret exists: remove the secret from the \
             database's 'secrets'",
        );
    }
    if !server["network_mode"].is_null() {
        return Err(
            "the rotator cannot reach a service with network_mode: remove that setting, or use \
             'keyhole rotator add'",
        );
    }
    let variables = [&server["environment"], &server[KEY]["env"]]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(Map::keys);
    let mut hints = variables.map(String::as_str).chain([text(&server["image"])]);
    hints.find_map(dialect).ok_or("the service has neither POSTGRES_ nor MARIADB_ variables; for other servers, see 'keyhole rotator add'")
}

/// Whether a service is a database, by its image or by a secret's `database`.
pub(super) fn is_server(config: &Value, service: &Value) -> bool {
    let mut secrets = config["secrets"].as_object().into_iter().flat_map(Map::values);
    dialect(text(&service["image"])).is_some()
        || secrets.any(|secret| config["services"][text(&secret[KEY]["database"])] == *service)
}

/// The official images apply these variables once, when they initialise a volume.
fn first_start_problem(server: &Value, login_test: bool) -> Option<String> {
    let is_set = |name: &str| {
        [name.to_owned(), format!("{name}_FILE")].iter().any(|name| {
            !text(&server["environment"][name]).is_empty() || !server[KEY]["env"][name].is_null()
        })
    };
    let unusable = [
        "MARIADB_RANDOM_ROOT_PASSWORD",
        "MYSQL_RANDOM_ROOT_PASSWORD",
        "MYSQL_ONETIME_PASSWORD",
        "MARIADB_ROOT_PASSWORD_HASH",
    ];
    if let Some(name) = unusable.into_iter().find(|name| is_set(name)) {
        return Some(format!(
            "with {name}, Keyhole cannot log in as root: remove that variable, and set MYSQL_ROOT_PASSWORD_FILE to a secret"
        ));
    }
    if login_test && server["environment"]["POSTGRES_HOST_AUTH_METHOD"] == "trust" {
        return Some("with POSTGRES_HOST_AUTH_METHOD=trust, the database accepts any password: remove that variable".to_owned());
    }
    // Another image, or a secret's env-file, may set the variable.
    let is_official =
        ["mariadb", "mysql"].map(Some).contains(&text(&server["image"]).split([':', '@']).next());
    let has_name = is_set("MARIADB_DATABASE")
        || is_set("MYSQL_DATABASE")
        || !server[KEY]["env-file"].is_null();
    (is_official && !has_name)
        .then(|| "it does not specify a database: set MYSQL_DATABASE".to_owned())
}

/// Guesses the dialect from the name of a variable or of an image.
fn dialect(hint: &str) -> Option<Dialect> {
    match hint.rsplit('/').next()?.split(['_', ':', '@']).next()?.to_ascii_lowercase().as_str() {
        "postgres" => Some(Dialect::Postgres),
        "mariadb" | "mysql" => Some(Dialect::Mysql),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_would_spoil_a_new_volume_are_found() {
        for (image, name, value, is_refused) in [
            ("own", "MYSQL_RANDOM_ROOT_PASSWORD", "1", true),
            ("own", "MYSQL_RANDOM_ROOT_PASSWORD", "", false),
            ("postgres:18", "POSTGRES_HOST_AUTH_METHOD", "trust", true),
            ("mariadb:11", "MARIADB_USER", "shop", true),
            ("mariadb:11", "MARIADB_DATABASE_FILE", "/name", false),
        ] {
            let server = serde_json::json!({"image": image, "environment": {name: value}});
            assert_eq!(first_start_problem(&server, true).is_some(), is_refused, "{server}");
        }
    }

    #[test]
    fn a_misspelt_database_lists_the_services() {
        let config = serde_json::json!({"services": {"db": {}, "web": {}}});
        assert!(find_service(&config, "db").is_ok());
        assert_eq!(
            find_service(&config, "bd").unwrap_err(),
            "no such service; this project's services are: db, web"
        );
    }
}
