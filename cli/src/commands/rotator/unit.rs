//! What the packaged rotator needs in its sandbox.

use std::path::Path;

use keyhole_client::rotator::OPERATOR_FILE;
use keyhole_rotator::config::RotatorConfig;
use keyhole_rotator::source::SourcePaths;
use keyhole_terminal::failure::Failure;

use super::RotatorFiles;
use crate::commands::manager::sandbox::{Obstacle, UnitSandbox};

/// The rotator renews its credentials file, but must not change its own settings or sources in `/etc/keyhole`.
const OWN_OPERATOR: &str = "/var/lib/keyhole/rotator/operator";

/// Runs as root before each start of the unit.
pub(super) fn prepare(files: &RotatorFiles, config: &RotatorConfig) -> Result<(), Failure> {
    UnitSandbox::prepare("keyhole-rotator", |sandbox| {
        sandbox.check_readable(&files.file)?;
        for (source, settings) in config.sources() {
            if let Some(program) = SourcePaths::default().custom_program(source) {
                if settings.get("needs-root") != Some(&false.into()) {
                    return Err(Obstacle::ChosenByRoot(format!(
                        "{source} is a custom source, which may need root; if it does not, add \
                         needs-root = false to its sections"
                    )));
                }
                sandbox.check_readable(&program)?;
            }
            for (key, value) in settings.iter() {
                // `path` is a local file only for SOPS.
                if key == "path" && source != "sops" {
                    continue;
                }
                if let Some(path) = value.as_str().map(Path::new)
                    && path.is_absolute()
                {
                    sandbox.check_readable(path)?;
                }
            }
        }

        if let Some(file) = &files.operator
            && file != Path::new(OPERATOR_FILE)
        {
            return sandbox.grant_parent_dir(file);
        }
        // Look at the link itself, because the user can remove the file behind it.
        if Path::new(OPERATOR_FILE).symlink_metadata().is_err() {
            return Err(Obstacle::ChosenByRoot(format!(
                "its credentials file {OPERATOR_FILE} is missing"
            )));
        }
        sandbox.replace_with_symlink(Path::new(OPERATOR_FILE), Path::new(OWN_OPERATOR))
    })
}
