//! A database login that a rotation is to revoke.

use std::sync::Arc;

use keyhole_tests::{CommandOutput, wait};

use super::RECOVERY_TIMEOUT;
use super::host::Host;

const REFUSALS: [&str; 2] = ["authentication failed", "not permitted to log in"];

pub(super) struct Login {
    host: Arc<Host>,
    /// Runs `psql` as the database's administrator.
    psql: &'static str,
    url: String,
    /// What the database had stored for the role at first.
    role: String,
}

impl Login {
    pub(super) fn new(host: Arc<Host>, url: &str) -> Self {
        let psql = match host.role() {
            "shop" | "single" => "docker exec shop-db-1 psql -U shop",
            // `runuser` and `su` would log their command line, with the URL.
            _ => "setpriv --reuid postgres env -C / psql",
        };
        let mut login = Self { host, psql, url: url.to_owned(), role: String::new() };
        login.role = login.stored_role();
        login
    }

    /// Tries the login only once its role has changed, because the rotator keeps a password that is in use.
    pub(super) fn is_revoked(&self) -> bool {
        if self.stored_role() == self.role {
            return false;
        }
        let log_in = format!(r#"{} -c '' "$(cat)""#, self.psql);
        wait::until_within(RECOVERY_TIMEOUT, "the database's verdict", || {
            let CommandOutput { code, stdout, .. } = self.host.run_with(&log_in, &self.url);
            let is_refused = REFUSALS.iter().any(|text| stdout.contains(text));
            if is_refused || code == 0 { Ok(is_refused) } else { Err(stdout) }
        })
    }

    fn stored_role(&self) -> String {
        let user = self.url.split(['/', ':']).nth(3).expect("the URL has a user");
        let query =
            format!("SELECT rolpassword, rolcanlogin FROM pg_authid WHERE rolname = '{user}'");
        self.host.until(&format!(r#"{} -tAc "{query}" | grep ."#, self.psql))
    }
}
