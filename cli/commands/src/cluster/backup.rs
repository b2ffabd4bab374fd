//! `keyhole cluster backup` writes the cluster's data to one encrypted file.
//!
//! Invariant: a backup file gets its name only when it is complete.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::num::NonZeroUsize;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use keyhole_client::manager::ManagerClient;
use keyhole_client::options::global::GlobalOptions;
use keyhole_proto::v1;
use keyhole_terminal::console::Console;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::value::protect_process;
use keyhole_wire::seal::InputPurpose;
use rustix::fs::{AtFlags, CWD, RenameFlags, fsync, linkat, renameat_with};
use rustix::io::Errno;
use tonic::Streaming;

use super::backup_series;
use super::passphrase::{prompt_twice, read_passphrase_line};

/// Arguments of `keyhole cluster backup`.
#[derive(Debug, Args)]
pub struct ClusterBackupArgs {
    /// Encrypt to this age recipient (age1...); can be repeated
    #[arg(short, long, value_name = "AGE1...", conflicts_with = "passphrase_file")]
    recipient: Vec<String>,
    /// Encrypt with the passphrase in this file, or - for standard input
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Replace an existing file
    #[arg(long)]
    overwrite: bool,
    /// Treat FILE as a directory: add a dated backup, and keep only the newest COUNT of this cluster
    #[arg(long, value_name = "COUNT", conflicts_with = "overwrite")]
    keep: Option<NonZeroUsize>,
    /// File to write, or - for standard output
    file: PathBuf,
}

impl ClusterBackupArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
    ) -> Result<(), Failure> {
        protect_process()?;
        let to_stdout = self.file.as_os_str() == "-";
        if self.keep.is_some() && (to_stdout || !self.file.is_dir()) {
            return Err(Failure::usage(format!(
                "--keep needs a directory, but {} is not a directory",
                self.file.display()
            )));
        }
        if to_stdout && io::stdout().is_terminal() {
            return Err(Failure::usage(
                "cannot write a backup to a terminal; specify a file, or redirect the output",
            ));
        }

        let passphrase = match &self.passphrase_file {
            Some(source) => Some(read_passphrase_line(console, source)?),
            None if self.recipient.is_empty() => Some(prompt_twice(console)?),
            None => None,
        };
        let mut manager = ManagerClient::connect(global).await?;
        let passphrase = match passphrase {
            Some(passphrase) => {
                let recipient = manager.seal_recipient().await?;
                Some(recipient.seal(InputPurpose::Backup, "passphrase", &passphrase)?)
            }
            None => None,
        };
        let request = v1::BackupRequest {
            recipients: self.recipient.clone(),
            passphrase,
            confirms: true,
            ..Default::default()
        };

        if to_stdout {
            let chunks = manager.api.backup(request).await?.into_inner();
            let first = write_chunks(chunks, &mut io::stdout().lock()).await?;
            sync_stdout()?;
            confirm_stored(&mut manager, console, &first).await;
            return Ok(());
        }
        self.write_file(&mut manager, request, console).await
    }

    /// Stores the backup in its file. With `--keep`, it then removes the oldest backups.
    async fn write_file(
        &self,
        manager: &mut ManagerClient,
        request: v1::BackupRequest,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut path =
            if self.keep.is_some() { self.file.join(".keyhole") } else { self.file.clone() };
        let mut file = AtomicFile::create(&path, self.overwrite)?;
        let chunks = manager.api.backup(request).await?.into_inner();
        let first = write_chunks(chunks, &mut file.file).await?;
        let header = first.header.clone().unwrap_or_default();
        if self.keep.is_some() {
            path = self.file.join(backup_series::file_name(&header)?);
            file.destination.clone_from(&path);
        }
        file.persist()?;
        confirm_stored(manager, console, &first).await;

        if let Some(count) = self.keep {
            backup_series::prune(&self.file, &header, count)?;
        }
        console.line(&format!(
            "{}: cluster {} at revision {}.{}",
            path.display(),
            header.cluster,
            header.incarnation,
            header.index
        ))
    }
}

/// Writes all chunks to `out`, and returns the first, which has the backup's header.
async fn write_chunks(
    mut chunks: Streaming<v1::BackupPart>,
    out: &mut impl Write,
) -> Result<v1::BackupPart, Failure> {
    let mut first = None;
    while let Some(chunk) = chunks.message().await? {
        out.write_all(&chunk.data).map_err(stream_failure)?;
        first.get_or_insert(chunk);
    }
    out.flush().map_err(stream_failure)?;
    Ok(first.unwrap_or_default())
}

fn stream_failure(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot write the backup: {error}"))
}

/// Syncs standard output to the disk if it is a file.
fn sync_stdout() -> Result<(), Failure> {
    match fsync(io::stdout()) {
        // It is a pipe or a device.
        Err(Errno::INVAL | Errno::ROFS | Errno::NOTSUP) => Ok(()),
        synced => synced.map_err(stream_failure),
    }
}

/// Tells the manager that the backup is stored. Until then, it does not count as the last backup.
async fn confirm_stored(
    manager: &mut ManagerClient,
    console: &mut Console,
    first: &v1::BackupPart,
) {
    let Some(header) = &first.header else { return };
    let request = v1::BackupRequest { stored: header.at, ..Default::default() };
    if let Err(status) = manager.api.backup(request).await {
        console.warn(&format!(
            "the backup is complete, but it could not be recorded for 'keyhole cluster status': {}",
            Failure::from(status)
        ));
    }
}

/// A file that gets its final name only when it is complete. If this value is dropped earlier, the
/// file is deleted.
struct AtomicFile {
    file: File,
    /// Whether `temp_path` is this file. Otherwise that name may belong to another process, and must
    /// not be deleted.
    is_linked: bool,
    temp_path: PathBuf,
    destination: PathBuf,
    overwrite: bool,
}

impl AtomicFile {
    fn create(destination: &Path, overwrite: bool) -> Result<Self, Failure> {
        let to_failure = |error: io::Error| file_failure(destination, &error);
        if destination.is_dir() {
            return Err(Failure::new(format!(
                "cannot write {}: it is a directory; give a file name, or add --keep N to keep \
                 the newest N backups there",
                destination.display()
            )));
        }
        if destination.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Err(Failure::new(format!(
                "cannot write {}: it is not a regular file; write to standard output (-) and redirect it there",
                destination.display()
            )));
        }
        if !overwrite && destination.symlink_metadata().is_ok() {
            return Err(to_failure(io::ErrorKind::AlreadyExists.into()));
        }
        let mut name = destination.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.part", std::process::id()));
        let temp_path = destination.with_file_name(name);
        let mut options = OpenOptions::new();
        options.write(true).mode(0o600);
        // An O_TMPFILE leaves nothing behind if this process is killed. Where that is unsupported,
        // fall back to a named temporary file.
        #[cfg(target_os = "linux")]
        let unnamed = options
            .clone()
            .custom_flags(rustix::fs::OFlags::TMPFILE.bits().cast_signed())
            .open(parent_dir(destination));
        #[cfg(not(target_os = "linux"))]
        let unnamed = Err(io::ErrorKind::Unsupported);
        let (file, is_linked) = match unnamed {
            Ok(file) => (file, false),
            Err(_) => (options.create_new(true).open(&temp_path).map_err(to_failure)?, true),
        };
        Ok(Self { file, is_linked, temp_path, destination: destination.to_owned(), overwrite })
    }

    fn persist(mut self) -> Result<(), Failure> {
        let destination = self.destination.clone();
        let to_failure = |error: io::Error| file_failure(&destination, &error);
        self.file.sync_all().map_err(to_failure)?;
        if !self.is_linked {
            let fd_path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            linkat(CWD, fd_path, CWD, &self.temp_path, AtFlags::SYMLINK_FOLLOW)
                .map_err(|error| to_failure(error.into()))?;
            self.is_linked = true;
        }
        if self.overwrite {
            fs::rename(&self.temp_path, &self.destination).map_err(to_failure)?;
        } else {
            rename_noreplace(&self.temp_path, &self.destination).map_err(to_failure)?;
        }
        File::open(parent_dir(&self.destination)).and_then(|dir| dir.sync_all()).map_err(to_failure)
    }
}

fn parent_dir(destination: &Path) -> &Path {
    let dir = destination.parent().filter(|dir| !dir.is_empty());
    dir.unwrap_or(Path::new("."))
}

fn rename_noreplace(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // Some file systems, such as NFS, do not support the flag NOREPLACE.
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => link_and_unlink(from, to),
        renamed => Ok(renamed?),
    }
}

/// The non-atomic fallback of [`rename_noreplace`]: the file briefly has both names.
fn link_and_unlink(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to)?;
    fs::remove_file(from)
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if self.is_linked {
            // After a successful rename, there is nothing to remove.
            let _ = fs::remove_file(&self.temp_path);
        }
    }
}

fn file_failure(destination: &Path, error: &io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::AlreadyExists => "; choose another name, or use --overwrite",
        _ => "",
    };
    Failure::new(format!("cannot write {}: {error}{hint}", destination.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_not_replaced_by_a_file() {
        let refused = AtomicFile::create(Path::new("/dev/null"), true).map(drop).unwrap_err();
        assert!(refused.to_string().contains("standard output"), "{refused}");
    }

    #[test]
    fn a_file_has_no_name_until_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let destination = dir.path().join("b.age");
        for (text, overwrite) in [("first", false), ("second", true)] {
            let mut new = AtomicFile::create(&destination, overwrite).unwrap();
            new.file.write_all(text.as_bytes()).unwrap();
            let there = fs::read_dir(dir.path()).unwrap().count();
            assert_eq!(there, usize::from(overwrite), "what is there if it is killed now");
            new.persist().unwrap();
            assert_eq!(fs::read_to_string(&destination).unwrap(), text);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    /// Two containers can share a directory, and can have processes with the same id. Both processes
    /// then use the same temporary name.
    #[test]
    fn the_temporary_file_of_another_process_is_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let new = AtomicFile::create(&dir.path().join("b.age"), false).unwrap();
        let theirs = new.temp_path.clone();
        fs::write(&theirs, "theirs").unwrap();
        new.persist().unwrap_err();
        assert_eq!(fs::read_to_string(&theirs).unwrap(), "theirs");
    }

    #[test]
    fn neither_rename_strategy_replaces_an_existing_file() {
        for rename in [rename_noreplace, link_and_unlink] {
            let dir = tempfile::tempdir().unwrap();
            let from = dir.path().join("b.age.1.part");
            let to = dir.path().join("b.age");
            fs::write(&from, "new").unwrap();
            fs::write(&to, "there before").unwrap();
            let refused = rename(&from, &to).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists, "{refused}");
            assert_eq!(fs::read_to_string(&to).unwrap(), "there before");
            assert_eq!(fs::read_to_string(&from).unwrap(), "new");
            fs::remove_file(&to).unwrap();
            rename(&from, &to).unwrap();
            assert_eq!(fs::read_to_string(&to).unwrap(), "new");
            assert!(!from.exists(), "one name is left");
        }
    }
}
