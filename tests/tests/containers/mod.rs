//! Docker, Podman, Compose, Swarm and the kubelet.

pub(crate) mod compose;
mod compose_changes;
mod compose_database;
mod compose_hooks;
mod compose_keys;
mod compose_rollouts;
mod compose_sequences;
mod compose_values;
mod docker_oracle;
mod engines;
mod kubelet;
mod swarm;
mod volumes;
