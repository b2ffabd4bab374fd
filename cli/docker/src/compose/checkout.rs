//! Finds out where a project is, compared with the places that its secrets have recorded.

use std::fs;
use std::io::ErrorKind;

use keyhole_client::places::places;
use keyhole_terminal::failure::Failure;

use super::dropped_keys::declares_name;
use super::resolver::ComposeResolver;
use crate::plan::{ADMIT_VARIABLE, Checkout, DockerRequest, Owner};
use crate::reconcile::Reconciler;

/// Tells the reconciler from where the request's values come.
pub(super) async fn observe(
    reconciler: &mut Reconciler<'_>,
    resolver: &ComposeResolver,
    request: &DockerRequest,
) -> Result<(), Failure> {
    let own = resolver.project_dir();
    let real = fs::canonicalize(&own).ok();
    let directory = own.display().to_string();
    let admitted = std::env::var(ADMIT_VARIABLE).ok().map(Owner::Project);
    let mut checkout = Checkout {
        aliases: [directory.clone()].into(),
        directory,
        is_admitted: admitted.as_ref() == Some(&request.owner),
        ..Checkout::default()
    };
    let mut has_other = false;
    for place in reconciler.secrets_for(request).await?.values().flat_map(places) {
        match fs::canonicalize(&place.directory) {
            Ok(other) if Some(&other) == real.as_ref() => {
                checkout.aliases.insert(place.directory);
                continue;
            }
            Err(error) if error.kind() == ErrorKind::NotFound && !place.directory.is_empty() => {
                checkout.missing.insert(place.directory);
            }
            _ => {}
        }
        has_other = true;
    }
    // The name matters only beside another directory, and finding it may take a call of Docker Compose.
    let is_named =
        has_other && (resolver.files().any(declares_name) || resolver.has_given_name().await?);
    reconciler.set_checkout(Checkout { is_unnamed: !is_named, ..checkout });
    Ok(())
}
