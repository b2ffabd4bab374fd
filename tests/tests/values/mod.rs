//! Templates, `.env` files and environment variables.

mod dotenv_parsers;
mod quoting;
pub(crate) mod templates;
mod variables;
