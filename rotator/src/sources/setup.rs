//! What a database needs before its first rotation: the administrator's SQL, and the rotator's own login.
//!
//! Invariant: the SQL contains only a hash of the password, and is idempotent.

mod mysql;
mod postgres;
mod sha_crypt;

use keyhole_secmem::SecretBytes;

use super::failure::Failure;
use super::login::{Login, Password};
pub use super::settings::{SYSTEM_CAS, has_remote_address};
use super::settings::{Settings, is_plain};
use crate::contract;

/// The servers for which Keyhole writes the SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    Postgres,
    /// MySQL and MariaDB.
    Mysql,
}

impl Dialect {
    /// The name of its source in a section.
    pub fn source_name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
        }
    }

    /// Fails if this machine does not have the server's client.
    pub fn require_client(self) -> Result<(), Failure> {
        match self {
            Self::Postgres => super::postgres::PSQL.require_installed(),
            Self::Mysql => super::mysql::MYSQL.require_installed(),
        }
    }

    fn max_name_bytes(self) -> usize {
        match self {
            Self::Postgres => 63,
            Self::Mysql => 32,
        }
    }
}

/// How the SQL treats existing logins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetupMode {
    /// Revoke the old role's password, unless somebody may need it.
    RevokeLogin,
    /// Leave the old role unchanged.
    KeepLogin,
    /// Change no existing login, because nobody reviews the SQL. On MySQL, the old role may be
    /// missing.
    Unattended,
}

/// The roles of one section.
pub struct Setup {
    dialect: Dialect,
    mode: SetupMode,
    settings: Settings,
    like: String,
    rotator: String,
    password: Password,
}

/// The names of the two roles that alternate in place of `like`.
pub fn alternating_role_names(like: &str) -> [String; 2] {
    ["a", "b"].map(|letter| format!("{like}_{letter}"))
}

impl Setup {
    /// Plans roles with the privileges of `like`, and generates a password for the rotator.
    pub fn new(
        dialect: Dialect,
        mode: SetupMode,
        settings: contract::Settings,
        like: &str,
    ) -> Result<Self, Failure> {
        if !is_plain(like, b"_-.") {
            return Err(Failure::new(format!(
                "invalid --like {like:?}: only letters, digits and _-. are allowed; create the \
                 roles and the section by hand"
            )));
        }
        let rotator = format!("{like}_rotator");
        if rotator.len() > dialect.max_name_bytes() {
            return Err(Failure::new(format!(
                "the role name {rotator} is too long for the server; create the roles and the \
                 section by hand"
            )));
        }
        let settings = Settings::read(settings)?;
        Ok(Self {
            dialect,
            mode,
            settings,
            like: like.to_owned(),
            rotator,
            password: Password::random()?,
        })
    }

    /// Keeps the password of an earlier [`Self::login`]. Returns false if that is the login of another user.
    pub fn reuse_password(&mut self, login: &SecretBytes) -> bool {
        let Some(login) = Login::from_value(login).ok().filter(|login| login.user == self.rotator)
        else {
            return false;
        };
        self.password = login.into_password();
        true
    }

    /// The script for an administrator.
    pub fn sql(&self) -> Result<String, Failure> {
        match self.dialect {
            Dialect::Postgres => postgres::sql(self),
            Dialect::Mysql => mysql::sql(self),
        }
    }

    /// The content of the file `admin`.
    pub fn login(&self) -> Result<SecretBytes, Failure> {
        let group = if self.dialect == Dialect::Postgres { "[admin]" } else { "[client]" };
        let parts = [group, "\nuser=", &self.rotator, "\npassword=", self.password.as_str(), "\n"];
        SecretBytes::concat(&parts.map(str::as_bytes))
            .map_err(|error| Failure::new(error.to_string()))
    }
}
