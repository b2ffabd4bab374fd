//! How tasks begin and end: through the control socket, volumes of Docker and Podman, and
//! credentials of systemd.

pub mod control;
pub mod credentials;
pub mod csi;
pub mod decoders;
pub mod servers;
pub mod volumes;
