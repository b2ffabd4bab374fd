//! `keyhole docker`: Docker's own client, with Keyhole's secrets.
//!
//! The client talks to a proxy on a private socket. The proxy serves secrets from Keyhole and forwards
//! everything else. So each option and each format is Docker's own, and the engine never sees a value.
//!
//! Reading order of the modules. Each uses only those above it:
//!
//! - `args`, `program`, `http` and `engine`: Docker's command line, its program and its engine
//! - `layout`: names, and the volumes that put each secret at its path
//! - `record`: the last configuration that Docker applied to a service
//! - `plan`: the rules, as one function without I/O
//! - `dry_run` and `replay`: a first run of `stack deploy`, which changes nothing
//! - `stack_templates` and `session`: what the requests of one command share
//! - `spec` and `machines`: what a Swarm's service asks for, and the nodes of an engine or a Swarm
//! - `reconcile`: executes a plan
//! - `retire`: removes what no container uses any more
//! - `templates`, `secrets` and `services`: the requests about a Swarm
//! - `launcher`: gives containers their variables
//! - `run`: single containers with `--secret`
//! - `database`: sets up the rotator for a project's database
//! - `compose`: projects, and the requests about their containers
//! - `proxy`: serves the socket and routes each request
//! - `client`: runs the client with a private socket

mod args;
mod client;
mod compose;
mod database;
mod dry_run;
mod engine;
mod foreground;
mod http;
mod launcher;
mod layout;
mod machines;
mod plan;
mod program;
mod proxy;
mod reconcile;
mod record;
mod replay;
mod retire;
mod run;
mod secrets;
mod services;
mod session;
mod spec;
mod stack_templates;
mod templates;

pub use client::{admit, release_secret, run, serve};
pub use compose::decoders;
pub use machines::is_in_swarm;

/// The launcher, as `build.rs` has linked it.
pub static LAUNCHER_EXECUTABLE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/keyhole-launch"));
