//! Renews the rotator's certificate on a single server that was off, or suspended, until it expired.
//!
//! Only root may ask for that. So the packaged unit does it before each start, and the rotator, which has
//! a user of its own, exits to get there.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use keyhole_client::bundle::CredentialBundle;
use keyhole_client::options::host::{MANAGER_SOCKET, has_manager};
use keyhole_terminal::failure::Failure;
use keyhole_wire::local_renewal::renew_locally;
use rustix::fs::{Mode, OFlags};

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A failure is only logged, because the rotator's first request then says what to do.
pub(super) async fn renew_as_root(operator: &Path) {
    if rustix::process::geteuid().is_root()
        && can_be_renewed(operator)
        && let Err(error) = renew(operator).await
    {
        tracing::warn!(%error, "cannot renew the rotator's certificate through this machine's manager");
    }
}

async fn renew(operator: &Path) -> Result<(), Failure> {
    // The rotator's user owns the target, and could replace it with a link to a file of root.
    let target =
        fs::read_link(operator).map_or(operator.to_owned(), |to| operator.with_file_name(to));
    let file = rustix::fs::open(
        &target,
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    );
    let mut bundle =
        CredentialBundle::read_from(File::from(file.map_err(Failure::new)?), target.display())?;
    let identity = bundle.identity().map_err(Failure::new)?;
    bundle.set_certificate(&renew_locally(Path::new(MANAGER_SOCKET), &identity).await?);
    bundle.replace(operator)
}

/// Returns once a restart would help, and never if nothing restarts this rotator.
pub(super) async fn until_restart_is_due(operator: Option<&Path>) -> Failure {
    let credentials = std::env::var_os("CREDENTIALS_DIRECTORY").unwrap_or_default();
    let is_packaged = Path::new(&credentials).ends_with("keyhole-rotator.service");
    let (Some(operator), true) = (operator, is_packaged) else {
        return std::future::pending().await;
    };
    while !can_be_renewed(operator) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    Failure::new("the rotator's certificate has expired; its unit renews it at the next start")
}

fn can_be_renewed(operator: &Path) -> bool {
    let identity = CredentialBundle::read(operator).ok().and_then(|bundle| bundle.identity().ok());
    has_manager() && identity.is_some_and(|identity| identity.subject().expired)
}
