//! `keyhole cluster backup` writes the cluster's data to one encrypted file.
//! `keyhole cluster restore` makes a new cluster from such a file.
//!
//! Invariant: a passphrase is only in locked memory, or sealed (encrypted) for the manager. A
//! backup file gets its name only when it is complete.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use keyhole_manager::app;
use keyhole_manager::backup::{BackupKey, only_line};
use keyhole_manager::unlock::UnlockProgram;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_wire::unlock_key::unlock_key_text;
use rustix::fs::{AtFlags, CWD, OFlags, RenameFlags, fsync, linkat, renameat_with};
use rustix::io::Errno;
use tonic::Streaming;

use super::backup_series;
use super::lock::show_first_key;
use super::setup::RestoredKeys;
use crate::client::credentials::expect_file;
use crate::client::manager::ManagerClient;
use crate::client::seal::SealPurpose;
use crate::options::global::GlobalOptions;
use crate::options::unit_file::CommandLine;
use crate::terminal::console::Console;
use crate::terminal::failure::Failure;
use crate::terminal::prompt::{EndKey, hidden};
use crate::terminal::text::{natural, time};
use crate::terminal::value::protect_process;

/// Largest accepted passphrase, and largest file of age identities (private keys), in bytes.
const LONGEST_PASSPHRASE: usize = 4096;
const LONGEST_IDENTITIES: usize = 64 << 10;

/// Arguments of `keyhole cluster backup`.
#[derive(Debug, Args)]
pub(crate) struct ClusterBackupArgs {
    /// Encrypt to this age recipient (age1...); can be repeated
    #[arg(short, long, value_name = "AGE1...", conflicts_with = "passphrase_file")]
    recipient: Vec<String>,
    /// Encrypt to the passphrase in this file, or - for standard input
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

/// Arguments of `keyhole cluster restore`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("unlock"))]
pub(crate) struct ClusterRestoreArgs {
    /// Backup to restore
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Folder for the manager's store; must be empty or missing
    #[arg(long, value_name = "DIR", required_unless_present = "check")]
    data_dir: Option<PathBuf>,
    /// Only check the backup, and compare it with the cluster
    #[arg(long, conflicts_with_all = ["data_dir", "kek_file", "unlock_with"])]
    check: bool,
    /// File with the backup's passphrase, or - for standard input
    #[arg(long, value_name = "FILE", group = "unlock")]
    passphrase_file: Option<PathBuf>,
    /// File with age identities (AGE-SECRET-KEY-1...) of a recipient
    #[arg(long, value_name = "FILE", group = "unlock")]
    identity_file: Option<PathBuf>,
    /// File with the key that encrypts the store's keys, mode 0600 [default: in the data folder]
    #[arg(long, value_name = "FILE")]
    kek_file: Option<PathBuf>,
    /// Keep no key file, and let this program unlock the manager: tpm, tang, or your own
    #[arg(long, value_name = "NAME", conflicts_with = "kek_file")]
    unlock_with: Option<UnlockProgram>,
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
                "--keep needs a directory, and {} is none",
                self.file.display()
            )));
        }
        if to_stdout && io::stdout().is_terminal() {
            return Err(Failure::usage(
                "a backup is not written to a terminal; give a file, or a pipe",
            ));
        }
        let passphrase = match (&self.passphrase_file, self.recipient.is_empty()) {
            (Some(source), _) => Some(line_from(console, source)?),
            (None, true) => Some(asked_twice(console)?),
            (None, false) => None,
        };
        let mut manager = ManagerClient::connect(global).await?;
        let passphrase = match passphrase {
            Some(passphrase) => {
                let receiver = manager.receiver().await?;
                Some(receiver.seal(SealPurpose::Backup, "passphrase", &passphrase)?)
            }
            None => None,
        };
        let request = v1::BackupRequest {
            recipients: self.recipient,
            passphrase,
            confirms: true,
            ..Default::default()
        };
        if to_stdout {
            let parts = manager.api.backup(request).await?.into_inner();
            let first = take(parts, &mut io::stdout().lock()).await?;
            sync_stdout()?;
            confirm(&mut manager, console, &first).await;
            return Ok(());
        }
        let mut path =
            if self.keep.is_some() { self.file.join(".keyhole") } else { self.file.clone() };
        let mut file = NewFile::beside(&path, self.overwrite)?;
        let parts = manager.api.backup(request).await?.into_inner();
        let first = take(parts, &mut file.file).await?;
        let header = first.header.clone().unwrap_or_default();
        if self.keep.is_some() {
            path = self.file.join(backup_series::file_name(&header)?);
            file.place.clone_from(&path);
        }
        file.put_in_place()?;
        confirm(&mut manager, console, &first).await;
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

/// Writes all parts to `out`, and returns the first part, which has the header of the backup.
async fn take(
    mut parts: Streaming<v1::BackupPart>,
    out: &mut impl Write,
) -> Result<v1::BackupPart, Failure> {
    let mut first = None;
    while let Some(part) = parts.message().await? {
        out.write_all(&part.data).map_err(unwritten)?;
        first.get_or_insert(part);
    }
    out.flush().map_err(unwritten)?;
    Ok(first.unwrap_or_default())
}

fn unwritten(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot write the backup: {error}"))
}

/// Syncs standard output to the disk if it is a file.
fn sync_stdout() -> Result<(), Failure> {
    match fsync(io::stdout()) {
        // It is a pipe or a device.
        Err(Errno::INVAL | Errno::ROFS | Errno::NOTSUP) => Ok(()),
        synced => synced.map_err(unwritten),
    }
}

/// Tells the manager that the backup is stored. Until then, it does not count as the last backup.
async fn confirm(manager: &mut ManagerClient, console: &mut Console, first: &v1::BackupPart) {
    // A manager of an older version has counted the backup when it began.
    let Some(header) = first.header.as_ref().filter(|_| first.unconfirmed) else { return };
    let request = v1::BackupRequest { stored: header.at, ..Default::default() };
    if let Err(status) = manager.api.backup(request).await {
        console.warn(&format!(
            "the backup is complete, but 'keyhole cluster status' does not show it: {}",
            Failure::from(status)
        ));
    }
}

/// A file that gets its final name only when it is complete. If this value is dropped earlier, the
/// file is deleted.
struct NewFile {
    file: File,
    /// Whether the file already has the name `work`. If it does not, a file with this name may
    /// belong to another process, and must not be deleted.
    named: bool,
    work: PathBuf,
    place: PathBuf,
    overwrite: bool,
}

impl NewFile {
    fn beside(place: &Path, overwrite: bool) -> Result<Self, Failure> {
        let failed = |error: io::Error| failed(place, &error);
        if place.metadata().is_ok_and(|there| !there.is_file()) {
            return Err(Failure::new(format!(
                "cannot write {}: it is not a regular file; write to standard output (-) and redirect it there",
                place.display()
            )));
        }
        if !overwrite && place.symlink_metadata().is_ok() {
            return Err(failed(io::ErrorKind::AlreadyExists.into()));
        }
        let mut name = place.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.part", std::process::id()));
        let work = place.with_file_name(name);
        let mut options = OpenOptions::new();
        options.write(true).mode(0o600);
        // Try to make a file without a name (O_TMPFILE). If this process is killed, nothing is left
        // of such a file. On file systems without this feature, the file gets the name `work` at
        // once.
        let unnamed = OFlags::TMPFILE.bits().cast_signed();
        let (file, named) = match options.clone().custom_flags(unnamed).open(folder_of(place)) {
            Ok(file) => (file, false),
            Err(_) => (options.create_new(true).open(&work).map_err(failed)?, true),
        };
        Ok(Self { file, named, work, place: place.to_owned(), overwrite })
    }

    fn put_in_place(mut self) -> Result<(), Failure> {
        let place = self.place.clone();
        let failed = |error: io::Error| failed(&place, &error);
        self.file.sync_all().map_err(failed)?;
        if !self.named {
            let itself = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            let linked = linkat(CWD, itself, CWD, &self.work, AtFlags::SYMLINK_FOLLOW);
            linked.map_err(|error| failed(error.into()))?;
            self.named = true;
        }
        let placed = if self.overwrite {
            fs::rename(&self.work, &self.place)
        } else {
            rename_new(&self.work, &self.place)
        };
        placed.map_err(failed)?;
        File::open(folder_of(&self.place)).and_then(|folder| folder.sync_all()).map_err(failed)
    }
}

fn folder_of(place: &Path) -> &Path {
    let folder = place.parent().filter(|folder| !folder.as_os_str().is_empty());
    folder.unwrap_or(Path::new("."))
}

/// Renames a file, but never replaces an existing file.
fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // Some file systems, such as NFS, do not support the flag NOREPLACE.
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => link_new(from, to),
        renamed => Ok(renamed?),
    }
}

/// Does the same as [`rename_new`], in two steps. Between the two steps, the file has both names.
/// Neither step replaces a file.
fn link_new(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to)?;
    fs::remove_file(from)
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if self.named {
            // If the file already has its final name, no file has the name `work`. This call then
            // does nothing.
            let _ = fs::remove_file(&self.work);
        }
    }
}

fn failed(place: &Path, error: &io::Error) -> Failure {
    let mend = match error.kind() {
        io::ErrorKind::AlreadyExists => "; give another name, or --overwrite",
        _ => "",
    };
    Failure::new(format!("cannot write {}: {error}{mend}", place.display()))
}

impl ClusterRestoreArgs {
    pub(crate) async fn run(
        self,
        global: &GlobalOptions,
        console: &mut Console,
        command_line: CommandLine,
    ) -> Result<(), Failure> {
        protect_process()?;
        let unlock = match (&self.passphrase_file, &self.identity_file) {
            (_, Some(source)) => {
                expect_file("identity-file", source)?;
                let identities = read(source, "the identities", LONGEST_IDENTITIES)?;
                BackupKey::Identities(identities)
            }
            (Some(source), None) => BackupKey::Passphrase(passphrase_from(console, source)?),
            (None, None) => BackupKey::Passphrase(asked(console, "Passphrase of the backup: ")?),
        };
        let Some(data_dir) = self.data_dir else {
            return check(&self.from, &unlock, global, console).await;
        };
        let kek_file = self.kek_file.as_deref();
        let keys = RestoredKeys::plan(console, command_line, &data_dir, kek_file, self.unlock_with)
            .await?;
        let options = app::RestoreOptions {
            data_dir: data_dir.clone(),
            from: self.from,
            unlock,
            kek_file: keys.config.kek_file.clone(),
            autolock: keys.autolock.as_ref(),
        };
        let restored = app::restore(options);
        let restored = restored.map_err(|error| Failure::new(error.to_string()))?;
        let app::RestoreSummary {
            cluster,
            incarnation,
            taken_at,
            secrets,
            services,
            nodes,
            has_lost_autolock,
        } = restored;
        console.line(&format!(
            "restored cluster {cluster} as of {}: incarnation {incarnation}, {} secrets, {services} services, {nodes} nodes",
            time::rfc3339(taken_at.0),
            secrets.len()
        ))?;
        let mut start = format!("keyhole manager run --data-dir {}", data_dir.display());
        if let (Some(key), Some(program)) = (&keys.autolock, &keys.config.unlock_with) {
            let text = unlock_key_text(key.key()).map_err(Failure::new)?;
            show_first_key(
                console,
                program,
                std::str::from_utf8(text.as_slice()).map_err(Failure::new)?,
            )?;
            start += &format!(" --unlock-with {program}");
        } else if let Some(file) = &keys.config.kek_file {
            start += &format!(" --kek-file {}", file.display());
        }
        if has_lost_autolock {
            console.warn(&format!(
                "the cluster had autolock, but now the key file {} opens its database. Restore again with \
                 --unlock-with, or run 'keyhole cluster update --autolock=true' when the manager runs",
                keys.config.kek().display()
            ));
        }
        console.hint(&format!("Start it with: {start} --listen HOST:PORT"));
        keys.save()
    }
}

/// `keyhole cluster restore --check`: reads the whole backup, and writes nothing.
async fn check(
    from: &Path,
    unlock: &BackupKey,
    global: &GlobalOptions,
    console: &mut Console,
) -> Result<(), Failure> {
    let backup = app::check(from, unlock).map_err(|error| Failure::new(error.to_string()))?;
    console.line(&format!(
        "can be restored: cluster {} as of {}, {} secrets, {} services, {} nodes",
        backup.cluster,
        time::rfc3339(backup.taken_at.0),
        backup.secrets.len(),
        backup.services,
        backup.nodes
    ))?;
    match newer_than(&backup, global).await {
        Ok(newer) if newer.is_empty() => console.line("no secret of the cluster is newer"),
        Ok(newer) => newer.iter().try_for_each(|line| console.line(line)),
        Err(failure) => {
            console.warn(&format!("not compared with the running cluster: {failure}"));
            Ok(())
        }
    }
}

/// One line for each secret of the running cluster that is missing in the backup, or that has a newer
/// version now.
async fn newer_than(
    backup: &app::RestoreSummary,
    global: &GlobalOptions,
) -> Result<Vec<String>, Failure> {
    let mut manager = ManagerClient::connect(global).await?;
    let cluster = manager.api.cluster_status(v1::ClusterStatusRequest {}).await?.into_inner().id;
    if cluster != backup.cluster.as_str() {
        return Err(Failure::new(format!("the manager is of another cluster ({cluster})")));
    }
    let mut secrets = manager.api.list_secrets(v1::ListRequest {}).await?.into_inner().secrets;
    secrets.sort_by(|a, b| natural::compare(&a.name, &b.name));
    let difference = |secret: &v1::SecretInfo| {
        let newest = secret.versions.iter().map(|version| version.version).max()?;
        match secret.id.parse().ok().and_then(|id| backup.secrets.get(&id)) {
            None => Some(format!("{}: not in the backup", secret.name)),
            Some(last) if last.get() < newest => {
                Some(format!("{}: version {newest}, in the backup version {last}", secret.name))
            }
            Some(_) => None,
        }
    };
    Ok(secrets.iter().filter_map(difference).collect())
}

/// Reads a passphrase from a file or standard input. An editor may have added a line end or a
/// byte-order mark. Both are left out, because a person who types the passphrase later cannot type
/// them.
fn line_from(console: &mut Console, source: &Path) -> Result<SecretBytes, Failure> {
    let failed = |why: &dyn std::fmt::Display| {
        Failure::new(format!("cannot use {}: {why}", source.display()))
    };
    let text = passphrase_from(console, source)?;
    let line = only_line(text.as_slice()).map_err(|why| failed(&why))?;
    if line.trim() != line {
        console.warn(&format!(
            "the passphrase in {} begins or ends with white space, which is a part of it and has to be typed, too",
            source.display()
        ));
    }
    let mut passphrase = SecretBytes::zeroed(line.len()).map_err(|e| failed(&e))?;
    passphrase.as_mut_slice().copy_from_slice(line.as_bytes());
    Ok(passphrase)
}

fn passphrase_from(console: &mut Console, source: &Path) -> Result<SecretBytes, Failure> {
    if source.as_os_str() == "-" && io::stdin().is_terminal() {
        return asked(console, "Passphrase: ");
    }
    expect_file("passphrase-file", source)?;
    read(source, "the passphrase", LONGEST_PASSPHRASE)
}

fn read(source: &Path, what: &str, limit: usize) -> Result<SecretBytes, Failure> {
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(format!("cannot read {what} from {}: {error}", source.display()))
    };
    if source.as_os_str() == "-" {
        return SecretBytes::read_from(io::stdin().as_fd(), limit).map_err(|e| failed(&e));
    }
    let file = File::open(source).map_err(|e| failed(&e))?;
    SecretBytes::read_from(file.as_fd(), limit).map_err(|e| failed(&e))
}

fn asked_twice(console: &mut Console) -> Result<SecretBytes, Failure> {
    let first = asked(console, "Passphrase for the backup: ")?;
    if asked(console, "Repeat the passphrase: ")? == first {
        Ok(first)
    } else {
        Err(Failure::new("the two passphrases differ; nothing was written"))
    }
}

/// Asks for one line at the terminal. The terminal does not show the typed text.
fn asked(console: &mut Console, question: &str) -> Result<SecretBytes, Failure> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(Failure::usage(
            "no passphrase: give --passphrase-file FILE, or run this command at a terminal and type it",
        ));
    }
    hidden(console, question, LONGEST_PASSPHRASE, EndKey::Enter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_not_replaced_by_a_file() {
        let refused = NewFile::beside(Path::new("/dev/null"), true).map(drop).unwrap_err();
        assert!(refused.to_string().contains("standard output"), "{refused}");
    }

    #[test]
    fn a_file_has_no_name_until_it_is_whole() {
        let folder = tempfile::tempdir().unwrap();
        let place = folder.path().join("b.age");
        for (text, overwrite) in [("first", false), ("second", true)] {
            let mut new = NewFile::beside(&place, overwrite).unwrap();
            new.file.write_all(text.as_bytes()).unwrap();
            let there = fs::read_dir(folder.path()).unwrap().count();
            assert_eq!(there, usize::from(overwrite), "what is there if it is killed now");
            new.put_in_place().unwrap();
            assert_eq!(fs::read_to_string(&place).unwrap(), text);
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        }
    }

    /// Two containers can share a folder, and can have processes with the same id. Both processes
    /// then use the same temporary name.
    #[test]
    fn what_another_one_is_writing_stays() {
        let folder = tempfile::tempdir().unwrap();
        let new = NewFile::beside(&folder.path().join("b.age"), false).unwrap();
        let theirs = new.work.clone();
        fs::write(&theirs, "theirs").unwrap();
        new.put_in_place().unwrap_err();
        assert_eq!(fs::read_to_string(&theirs).unwrap(), "theirs");
    }

    #[test]
    fn a_new_name_replaces_nothing_whichever_way_the_file_system_knows() {
        for way in [rename_new, link_new] {
            let folder = tempfile::tempdir().unwrap();
            let from = folder.path().join("b.age.1.part");
            let to = folder.path().join("b.age");
            fs::write(&from, "new").unwrap();
            fs::write(&to, "there before").unwrap();
            let refused = way(&from, &to).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists, "{refused}");
            assert_eq!(fs::read_to_string(&to).unwrap(), "there before");
            assert_eq!(fs::read_to_string(&from).unwrap(), "new");
            fs::remove_file(&to).unwrap();
            way(&from, &to).unwrap();
            assert_eq!(fs::read_to_string(&to).unwrap(), "new");
            assert!(!from.exists(), "one name is left");
        }
    }
}
