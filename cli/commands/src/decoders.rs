//! Functions for tests and fuzz targets. They run the parsers of these commands, and drop the results.

use crate::service::file;
use crate::ui::route::{Query, Route};

/// Reads the file of `service apply`.
pub fn service_file(bytes: &[u8]) {
    let _ = file::parse(bytes);
}

/// Reads what a browser sends to the web UI.
pub fn url(text: &str) {
    Route::parse(text);
    Query::parse(text);
}
