//! Functions for tests and fuzz targets. They run the parsers of the built-in sources, and drop the results.

use super::admin::AdminFile;
use super::{mysql, postgres, redis};

/// Reads the file with an administrator's login.
pub fn admin_file(text: &str) {
    let _ = redis::parse_admin_pairs(&AdminFile::parse(text));
    redis::parse_admin_url(text);
}

/// Reads the text as a database's answer about its sessions or roles.
pub fn database_reply(text: &str) {
    mysql::parse_session(text);
    let _ = postgres::parse_session(text);
    redis::parse_session(text, "shop_a");
    redis::parse_role(&Vec::from_iter(text.lines().map(str::to_owned)), "shop_a");
}
