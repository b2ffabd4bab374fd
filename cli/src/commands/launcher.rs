//! `keyhole launcher`: writes out the static program that sets variables in containers.

use std::fs::Permissions;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use keyhole_docker::LAUNCHER_EXECUTABLE;
use keyhole_launcher::PROGRAM;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use tempfile::NamedTempFile;

/// Examples at the end of `keyhole launcher --help`.
pub(crate) const EXAMPLES: &str = "Examples:\n  \
    keyhole launcher /opt/keyhole\n\n\
    In a container, start the application as: keyhole-launch --env DB_PASSWORD=db_password -- ./app";

/// Arguments of `keyhole launcher`.
#[derive(Debug, Args)]
pub(crate) struct LauncherArgs {
    /// Directory to write keyhole-launch to
    directory: PathBuf,
}

impl LauncherArgs {
    pub(crate) fn run(self, console: &mut Console) -> Result<(), Failure> {
        let path = self.directory.join(PROGRAM);
        self.write(&path).map_err(|error| {
            Failure::new(format!(
                "cannot write {}: {}; choose a writable directory",
                path.display(),
                error.kind()
            ))
        })?;
        console.line(&path.display().to_string())
    }

    /// Writes the launcher atomically, so that containers can start while it is replaced.
    fn write(&self, path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        let mut file = NamedTempFile::new_in(&self.directory)?;
        file.write_all(LAUNCHER_EXECUTABLE)?;
        file.as_file().set_permissions(Permissions::from_mode(0o755))?;
        Ok(file.into_temp_path().persist(path)?)
    }
}
