//! Tests of a manager through its API, with real sockets, real TLS and a real store in temporary
//! directories.
#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a failing step of a test is its failure"
)]

mod apply;
mod dispatch;
mod local_renewal;
mod operator;
mod operators;
mod own_ca;
mod removal;
mod socket;
mod start;
mod support;
mod trust;
mod writes;
