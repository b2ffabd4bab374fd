//! The demo, the packages, and setting up a cluster.

mod demo;
mod newcomer;
mod packages;
mod readers;
mod setup;
