//! Whether the URL of a Compose project's PostgreSQL ends with `?sslmode=disable`
//! (docs/decisions.md#compose-databases).
//!
//! Applications depend on either form. Only they can read a value, but its size tells its form,
//! because all passwords have one length.

use super::login::{Login, Password};
use super::postgres::Postgres;
use super::verbs::{parse_settings, secret_value};
use crate::contract::Settings;

const SSLMODE: &str = "sslmode";
const QUERY: &str = "query";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UrlForm {
    Plain,
    WithSslMode,
}

impl UrlForm {
    /// The form of the values that a project's section creates.
    pub fn from_settings(settings: &Settings) -> Self {
        if settings.contains_key(SSLMODE) || settings.contains_key(QUERY) {
            Self::WithSslMode
        } else {
            Self::Plain
        }
    }

    /// The form of a stored value. `None` if other settings have created it.
    pub fn from_size(settings: &Settings, size: u64) -> Option<Self> {
        [Self::Plain, Self::WithSslMode].into_iter().find(|form| form.size(settings) == Some(size))
    }

    /// The setting `query` that gives this form.
    pub fn query(self) -> Option<&'static str> {
        (self == Self::WithSslMode).then_some("sslmode=disable")
    }

    fn size(self, settings: &Settings) -> Option<u64> {
        let mut settings = parse_settings::<Postgres>(settings.clone()).ok()?;
        settings.sslmode = None;
        settings.query = self.query().map(str::to_owned);
        let login = Login::new(&settings.roles[0], &Password::random().ok()?);
        Some(secret_value::<Postgres>(&settings, &login).ok()?.len() as u64)
    }
}

/// The settings for the successor of a value. `sslmode` does not choose a project's form, because
/// Keyhole 0.5 added it also where the application relies on the plain form.
pub(crate) fn keeping_form(settings: &Settings, current_size: u64) -> Settings {
    let mut settings = settings.clone();
    if settings.get(SSLMODE).is_some_and(|mode| mode == "disable")
        && UrlForm::from_size(&settings, current_size) == Some(UrlForm::Plain)
    {
        settings.remove(SSLMODE);
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These are the sizes of the README's login under Keyhole 0.4 and 0.5.
    #[test]
    fn a_section_of_0_5_keeps_either_form() {
        let settings = serde_json::json!({
            "name": "shop_db_login", "host": "db", "port": 5432, "dbname": "shop",
            "roles": ["shop_a", "shop_b"], "admin": "/x", "format": "json", "sslmode": "disable",
        });
        let settings = settings.as_object().unwrap();
        for (size, form) in [(177, UrlForm::Plain), (193, UrlForm::WithSslMode)] {
            assert_eq!(UrlForm::from_size(settings, size), Some(form));
            assert_eq!(UrlForm::from_settings(&keeping_form(settings, size)), form);
        }
        assert_eq!(keeping_form(settings, 0), *settings);
    }
}
