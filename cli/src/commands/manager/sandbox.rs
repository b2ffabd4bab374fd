//! Prepares the start of a packaged unit, as root. It chowns the configured directories to the
//! unit's user, and makes them writable in a systemd drop-in. If root has chosen options that cannot
//! work for this user, the unit runs as root.
//!
//! Invariant: nothing that the unit's user can write escalates that user's privileges. So only
//! root-owned symlinks are followed, and a unit that has run in its sandbox leaves it only for a
//! cause that root alone controls (docs/decisions.md#sandboxes).

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use keyhole_terminal::failure::Failure;
use nix::unistd::User;
use rustix::fs::OFlags;

/// The sandbox hides these directories.
const HIDDEN_DIRS: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// Other things will be put into these directories, even if they have only a key file today.
const SHARED_DIRS: [&str; 6] =
    ["/etc/keyhole", "/var/lib/keyhole", "/media", "/mnt", "/opt", "/srv"];
/// Resets the units' hardening settings that could break a setup which has worked as root.
const AS_ROOT: &str = "User=\nCapabilityBoundingSet=~\nNoNewPrivileges=no\nProtectSystem=no\nProtectHome=no\n\
    PrivateTmp=no\nPrivateDevices=no\nProtectClock=no\nProtectControlGroups=no\nProtectHostname=no\n\
    ProtectKernelLogs=no\nProtectKernelModules=no\nProtectKernelTunables=no\nRestrictAddressFamilies=\n\
    RestrictNamespaces=no\nMemoryDenyWriteExecute=no\nRemoveIPC=no\nSystemCallFilter=\nUMask=0022\n";
/// The drop-in that chooses root sets this variable, so that the daemon can report it.
const UNSANDBOXED: &str = "RUNS_WITHOUT_KEYHOLE_SANDBOX";
/// The kernel's limit on nested symlinks.
const MAX_LINKS: u32 = 40;
const OWNER_ALL: u32 = 0o700;
const OTHERS_READ: u32 = 0o004;
const OTHERS_WRITE: u32 = 0o002;
const OTHERS_EXECUTE: u32 = 0o001;

/// Why a unit cannot run as its own user, and what would change that.
#[derive(Debug)]
pub(crate) enum Obstacle {
    /// Only root can have caused it.
    ChosenByRoot(String),
    /// The unit's user or an operator of the cluster may have caused it.
    Untrusted(String),
}

/// Whether this daemon was started by a unit that has fallen back to root.
pub(crate) fn is_unsandboxed() -> bool {
    std::env::var_os(UNSANDBOXED).is_some()
}

/// The user of a unit, and the lines that its drop-in gets.
pub(crate) struct UnitSandbox {
    user: User,
    settings: String,
    /// The directories to which the unit may write.
    writable: Vec<PathBuf>,
}

impl UnitSandbox {
    /// `unit` is also the name of the user. `configure` requests the access that the unit needs.
    pub(crate) fn prepare(
        unit: &str,
        configure: impl FnOnce(&mut Self) -> Result<(), Obstacle>,
    ) -> Result<(), Failure> {
        // Drop-ins are read in the order of their names, so those of the operator win.
        let dir = PathBuf::from(format!("/run/systemd/system/{unit}.service.d"));
        let file = dir.join("00-sandbox.conf");
        let old_drop_in = fs::read_to_string(&file).unwrap_or_default();
        let configured =
            Self::for_unit(unit, old_drop_in.contains(AS_ROOT)).and_then(|mut sandbox| {
                if let Some(options) = std::env::var_os("KEYHOLE_CONFIG") {
                    sandbox.check_readable(Path::new(&options))?;
                }
                configure(&mut sandbox).map(|()| sandbox.settings)
            });

        // Only root can write the marker, and it survives a reboot.
        let marker = PathBuf::from(format!("/var/lib/keyhole/.{unit}.sandboxed"));
        let (settings, marker_result) = match configured {
            Ok(settings) => (settings, create_marker(&marker)),
            Err(Obstacle::Untrusted(reason)) if marker.exists() => {
                return Err(Failure::new(format!(
                    "{unit} cannot start in its sandbox: {reason}. To run it as root instead, set \
                     User=root with 'systemctl edit {unit}'"
                )));
            }
            Err(Obstacle::Untrusted(reason) | Obstacle::ChosenByRoot(reason)) => {
                eprintln!(
                    "keyhole: warning: {unit} runs without its own user and sandbox: {reason}"
                );
                (format!("{AS_ROOT}Environment={UNSANDBOXED}=1\n"), remove_if_exists(&marker))
            }
        };
        marker_result
            .map_err(|error| Failure::new(format!("cannot write {}: {error}", marker.display())))?;

        let text = if settings.is_empty() { settings } else { format!("[Service]\n{settings}") };
        if text == old_drop_in {
            return Ok(());
        }
        fs::create_dir_all(&dir)
            .and_then(|()| fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)))
            .and_then(|()| fs::write(&file, text))
            .and_then(|()| fs::set_permissions(&file, fs::Permissions::from_mode(0o644)))
            // The command that follows in this unit gets the new settings.
            .and_then(|()| systemctl(&["daemon-reload"]).map(drop))
            .map_err(|error| {
                Failure::new(format!("cannot apply the drop-in {}: {error}", file.display()))
            })
    }

    fn for_unit(unit: &str, was_root: bool) -> Result<Self, Obstacle> {
        let show = |property| {
            systemctl(&["show", "--value", "--property", property, unit])
                .map_err(|error| Obstacle::Untrusted(format!("'systemctl show' failed: {error}")))
        };
        let configured_user = show("User")?;
        let was_reset_by_us = configured_user.is_empty() && was_root;
        if configured_user != unit && !was_reset_by_us {
            return Err(Obstacle::ChosenByRoot("a drop-in sets User=".to_owned()));
        }
        // Without its last argument, `--prepare-unit`, this command line is that of the daemon.
        let mut argv: Vec<String> = std::env::args().collect();
        argv.pop();
        if !show("ExecStart")?.contains(&format!("argv[]={} ;", argv.join(" "))) {
            let reason =
                "a drop-in overrides ExecStart=; put the options into /etc/default/keyhole";
            return Err(Obstacle::ChosenByRoot(reason.to_owned()));
        }

        let user = User::from_name(unit).ok().flatten();
        let user = user.ok_or_else(|| {
            Obstacle::Untrusted("its user is missing; run systemd-sysusers".into())
        })?;
        // A command run by root may have created these for root only. Their contents have their own modes.
        for dir in ["/var/lib/keyhole", "/run/keyhole"] {
            if let Ok(metadata) = fs::metadata(dir)
                && metadata.mode() & OTHERS_EXECUTE == 0
            {
                let mode = fs::Permissions::from_mode(metadata.mode() | OTHERS_EXECUTE);
                fs::set_permissions(dir, mode).map_err(io_obstacle(dir))?;
            }
        }

        // The unit file lists these two, so that a normal start needs no drop-in and no daemon-reload.
        let dir = unit.trim_start_matches("keyhole-");
        let writable =
            ["/var/lib/keyhole", "/run/keyhole"].map(|parent| Path::new(parent).join(dir)).into();
        Ok(Self { user, settings: String::new(), writable })
    }

    /// Adds a line to the drop-in.
    pub(crate) fn set(&mut self, setting: &str) {
        self.settings += setting;
        self.settings.push('\n');
    }

    /// Checks that the user can read a file, if it exists.
    pub(crate) fn check_readable(&self, file: &Path) -> Result<(), Obstacle> {
        self.check_access(file, OTHERS_READ)
    }

    /// Checks that the user can send to a socket, if it exists.
    pub(crate) fn check_writable(&self, socket: &Path) -> Result<(), Obstacle> {
        self.check_access(socket, OTHERS_WRITE)
    }

    fn check_access(&self, path: &Path, permission: u32) -> Result<(), Obstacle> {
        let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let obstacle = |reason| Err(self.obstacle_at(path, reason));
        for path in [path, &real] {
            if let Some(hidden) = HIDDEN_DIRS.iter().find(|hidden| path.starts_with(hidden)) {
                let reason =
                    format!("the sandbox hides {hidden}; move {} out of it", path.display());
                return obstacle(reason);
            }
        }
        let dirs = path.ancestors().skip(1).chain(real.ancestors().skip(1));
        for (path, permission) in dirs.map(|dir| (dir, OTHERS_EXECUTE)).chain([(path, permission)])
        {
            if fs::metadata(path).is_ok_and(|metadata| !self.has_permission(&metadata, permission))
            {
                let name = &self.user.name;
                let path = path.display();
                return obstacle(format!(
                    "user {name} cannot access {path}; change its permissions"
                ));
            }
        }
        Ok(())
    }

    /// Classifies an obstacle by who controls `path`.
    fn obstacle_at(&self, path: &Path, reason: String) -> Obstacle {
        if self.is_untrusted(path, MAX_LINKS) {
            Obstacle::Untrusted(reason)
        } else {
            Obstacle::ChosenByRoot(reason)
        }
    }

    /// Whether anyone but root can change what `path` resolves to, or its mode. The user can also
    /// rename root's symlinks in its own directories, and operators set the modes in `/run/secrets`.
    fn is_untrusted(&self, path: &Path, links_left: u32) -> bool {
        path.ancestors().any(|ancestor| {
            ancestor == Path::new("/run/secrets")
                || fs::symlink_metadata(ancestor).is_ok_and(|metadata| self.owns(&metadata))
                || fs::read_link(ancestor).is_ok_and(|target| {
                    links_left == 0
                        || self.is_untrusted(&ancestor.with_file_name(target), links_left - 1)
                })
        })
    }

    fn has_permission(&self, metadata: &Metadata, permission: u32) -> bool {
        let is_in_group = metadata.gid() == self.user.gid.as_raw();
        // `permission` is a bit for "others", so shift the owner's or the group's bits there.
        let shift = if self.owns(metadata) {
            6
        } else if is_in_group {
            3
        } else {
            0
        };
        (metadata.mode() >> shift) & permission == permission
    }

    fn owns(&self, metadata: &Metadata) -> bool {
        metadata.uid() == self.user.uid.as_raw()
    }

    /// Chowns a directory and its files to the user, and makes it writable. A missing directory is
    /// skipped, because it may appear later.
    pub(crate) fn grant_dir(&mut self, dir: &Path) -> Result<(), Obstacle> {
        let configured = dir;
        let dir = follow_root_owned_links(configured);
        if !fs::symlink_metadata(&dir).is_ok_and(|metadata| metadata.is_dir()) {
            return Ok(());
        }
        // Only the parents need a permission, because the user gets the directory itself.
        self.check_access(configured, 0)?;
        let real = dir.canonicalize().map_err(io_obstacle(&dir))?;
        let text = real.to_str().filter(|text| is_safe_in_unit_file(text)).ok_or_else(|| {
            self.obstacle_at(
                configured,
                format!("systemd would misread the path {}; rename it", real.display()),
            )
        })?;

        let files = fs::read_dir(&real)
            .map_err(io_obstacle(&real))?
            .flatten()
            .filter(|file| file.file_type().is_ok_and(|kind| kind.is_file()));
        for path in files.map(|file| file.path()).chain([real.clone()]) {
            if !fs::symlink_metadata(&path).is_ok_and(|metadata| self.owns(&metadata)) {
                let User { uid, gid, .. } = self.user;
                lchown(&path, Some(uid.as_raw()), Some(gid.as_raw()))
                    .map_err(io_obstacle(&path))?;
            }
        }
        restore_owner_access(&real).map_err(io_obstacle(&real))?;

        if !self.writable.iter().any(|writable| real.starts_with(writable)) {
            self.set(&format!("ReadWritePaths=\"-{text}\""));
            self.writable.push(real);
        }
        Ok(())
    }

    /// Like [`Self::grant_dir`], for the directory of a file that the unit replaces by `FILE.next` or `FILE.new`.
    pub(crate) fn grant_parent_dir(&mut self, configured: &Path) -> Result<(), Obstacle> {
        let file = follow_root_owned_links(configured);
        let (Some(dir), Some(name)) = (file.parent(), file.file_name()) else { return Ok(()) };
        let Ok(metadata) = fs::metadata(dir) else { return Ok(()) };
        let is_ours = |other: io::Result<fs::DirEntry>| {
            let other = other.map(|other| other.file_name()).unwrap_or_default();
            let replacements = [file.with_added_extension("next"), file.with_extension("new")];
            other == "lost+found" || other == name || replacements.contains(&dir.join(other))
        };
        let is_alone = fs::read_dir(dir).is_ok_and(|mut others| others.all(is_ours))
            && !SHARED_DIRS.iter().any(|shared| dir == Path::new(shared));
        if !is_alone && !self.owns(&metadata) {
            let reason = format!(
                "{} is in a shared directory; move it to a directory of its own",
                file.display()
            );
            return Err(self.obstacle_at(configured, reason));
        }
        // The symlinks that lead to the directory matter too, and only `configured` includes them.
        self.grant_dir(dir).map_err(|obstacle| match obstacle {
            Obstacle::ChosenByRoot(reason) => self.obstacle_at(configured, reason),
            untrusted @ Obstacle::Untrusted(_) => untrusted,
        })
    }

    /// Makes `path` a link to `target`, in a directory of the user, so that the user can replace the file, but not its
    /// neighbours. A file that is at `path` moves there.
    pub(crate) fn replace_with_symlink(
        &mut self,
        path: &Path,
        target: &Path,
    ) -> Result<(), Obstacle> {
        let destination = path.parent().unwrap_or(path).join(target);
        let dir = destination.parent().unwrap_or(&destination);
        move_and_symlink(path, target, &destination).map_err(io_obstacle(path))?;
        self.grant_dir(dir)
    }
}

/// Moves the file at `path` to `destination`, and makes `path` a symlink to `target`.
/// `destination` is `target`, resolved relative to the parent of `path`.
fn move_and_symlink(path: &Path, target: &Path, destination: &Path) -> io::Result<()> {
    let dir = destination.parent().unwrap_or(destination);
    for missing in dir.ancestors().collect::<Vec<_>>().into_iter().rev() {
        if !missing.exists() {
            fs::create_dir(missing)?;
            fs::set_permissions(missing, fs::Permissions::from_mode(0o755))?;
        }
    }
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_symlink() && fs::read_link(path)? == target => return Ok(()),
        Ok(_) if path.is_file() => copy_private(path, destination)?,
        _ => {}
    }
    let link = path.with_extension("link");
    remove_if_exists(&link)?;
    symlink(target, &link).and_then(|()| fs::rename(&link, path))
}

fn is_safe_in_unit_file(path: &str) -> bool {
    !path.contains(|c: char| c.is_control() || "\"%\\".contains(c))
}

/// Repairs a `chmod 600` of a directory. Uses a descriptor, because the user could swap in a symlink.
fn restore_owner_access(dir: &Path) -> io::Result<()> {
    let flags = (OFlags::DIRECTORY | OFlags::NOFOLLOW).bits().cast_signed();
    let dir = fs::File::options().read(true).custom_flags(flags).open(dir)?;
    let mode = dir.metadata()?.mode();
    if mode & OWNER_ALL == OWNER_ALL {
        return Ok(());
    }
    dir.set_permissions(fs::Permissions::from_mode(mode | OWNER_ALL))
}

fn create_marker(marker: &Path) -> io::Result<()> {
    // Without this directory, there is no data yet, and the unit does not start.
    if marker.exists() || marker.parent().is_some_and(|dir| !dir.exists()) {
        return Ok(());
    }
    fs::File::create(marker)?.sync_all()
}

fn copy_private(from: &Path, to: &Path) -> io::Result<()> {
    remove_if_exists(to)?;
    let mut copy = fs::File::options().write(true).create_new(true).mode(0o600).open(to)?;
    io::copy(&mut fs::File::open(from)?, &mut copy)?;
    copy.sync_all()
}

fn remove_if_exists(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Resolves `path` even if the final target does not exist.
fn follow_root_owned_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        if !fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.uid() == 0) {
            break;
        }
        let Ok(target) = fs::read_link(&path) else { break };
        path.pop();
        path.push(target);
    }
    path
}

/// Converts an I/O error into an untrusted obstacle.
/// The user can cause such errors, for example by filling the disk.
pub(super) fn io_obstacle(path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Obstacle {
    move |error| {
        Obstacle::Untrusted(format!(
            "cannot give its user access to {}: {error}",
            path.as_ref().display()
        ))
    }
}

fn systemctl(args: &[&str]) -> io::Result<String> {
    let output = Command::new("systemctl").args(args).output()?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()))
    }
}
