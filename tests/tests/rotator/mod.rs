//! The rotator: database passwords, and syncs from external stores.

mod applications;
mod mysql_clients;
pub(crate) mod postgres;
mod postgres_tls;
mod store_products;
pub(crate) mod sync;
mod unit;
