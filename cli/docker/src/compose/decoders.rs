//! Functions for tests and fuzz targets. They run the parsers of Compose files, and drop the results.

use serde_json::Value;

use super::{dropped_keys, resolver};

/// Reads the text as the output of `docker compose config`, and as a file whose documents override each other.
pub fn compose_file(text: &str) {
    let _ = resolver::parse(text);
    let mut merged = Value::Null;
    for document in dropped_keys::parse(text) {
        dropped_keys::merge(&mut merged, document);
    }
}
