//! Prepares the start of a packaged unit, as root: gives its user the directories that its options name, and tells
//! systemd of them in a drop-in. If root has chosen options that this user could not follow, the unit runs as root.
//!
//! Invariant: nothing that the unit's user can write leads to more rights for that user. So only root's links are followed,
//! and a unit that has run in its sandbox leaves it only for a cause that root alone controls (ADR 21).

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::User;
use rustix::fs::OFlags;

use crate::terminal::failure::Failure;

/// The sandbox hides these folders.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// Other things will be put into these folders, even if they have only a key file today.
const SHARED: [&str; 6] = ["/etc/keyhole", "/var/lib/keyhole", "/media", "/mnt", "/opt", "/srv"];
/// Takes back those settings of the units that could stop something which has worked for root.
const AS_ROOT: &str = "User=\nCapabilityBoundingSet=~\nNoNewPrivileges=no\nProtectSystem=no\nProtectHome=no\n\
    PrivateTmp=no\nPrivateDevices=no\nProtectClock=no\nProtectControlGroups=no\nProtectHostname=no\n\
    ProtectKernelLogs=no\nProtectKernelModules=no\nProtectKernelTunables=no\nRestrictAddressFamilies=\n\
    RestrictNamespaces=no\nMemoryDenyWriteExecute=no\nRemoveIPC=no\nSystemCallFilter=\nUMask=0022\n";
/// The drop-in that chooses root sets this variable, so that the daemon can report it.
const UNSANDBOXED: &str = "RUNS_WITHOUT_KEYHOLE_SANDBOX";
/// The kernel follows at most so many links.
const MAX_LINKS: u32 = 40;
const OWNER_ALL: u32 = 0o700;
const OTHERS_READ: u32 = 0o004;
const OTHERS_WRITE: u32 = 0o002;
const OTHERS_ENTER: u32 = 0o001;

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
    /// The folders to which the unit may write.
    writable: Vec<PathBuf>,
}

impl UnitSandbox {
    /// `unit` is also the name of the user. `fit` asks for all that the unit's options need.
    pub(crate) fn prepare(
        unit: &str,
        fit: impl FnOnce(&mut Self) -> Result<(), Obstacle>,
    ) -> Result<(), Failure> {
        // Drop-ins are read in the order of their names, so those of the operator win.
        let folder = PathBuf::from(format!("/run/systemd/system/{unit}.service.d"));
        let file = folder.join("00-sandbox.conf");
        let before = fs::read_to_string(&file).unwrap_or_default();
        let fitted = Self::of(unit, before.contains(AS_ROOT)).and_then(|mut sandbox| {
            if let Some(options) = std::env::var_os("KEYHOLE_CONFIG") {
                sandbox.read(Path::new(&options))?;
            }
            fit(&mut sandbox).map(|()| sandbox.settings)
        });
        // It lies where only root can write, and outlives a reboot.
        let marker = PathBuf::from(format!("/var/lib/keyhole/.{unit}.sandboxed"));
        let (settings, marked) = match fitted {
            Ok(settings) => (settings, mark(&marker)),
            Err(Obstacle::Untrusted(why)) if marker.exists() => {
                return Err(Failure::new(format!(
                    "{unit} cannot start in its sandbox: {why}. To run it as root instead, set User=root with \
                     'systemctl edit {unit}'"
                )));
            }
            Err(Obstacle::Untrusted(why) | Obstacle::ChosenByRoot(why)) => {
                eprintln!("keyhole: warning: {unit} runs without its own user and sandbox: {why}");
                (format!("{AS_ROOT}Environment={UNSANDBOXED}=1\n"), remove(&marker))
            }
        };
        marked
            .map_err(|error| Failure::new(format!("cannot write {}: {error}", marker.display())))?;
        let text = if settings.is_empty() { settings } else { format!("[Service]\n{settings}") };
        if text == before {
            return Ok(());
        }
        fs::create_dir_all(&folder)
            .and_then(|()| fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)))
            .and_then(|()| fs::write(&file, text))
            .and_then(|()| fs::set_permissions(&file, fs::Permissions::from_mode(0o644)))
            // The command that follows in this unit gets the new settings.
            .and_then(|()| systemctl(&["daemon-reload"]).map(drop))
            .map_err(|error| {
                Failure::new(format!("cannot put {} in force: {error}", file.display()))
            })
    }

    fn of(unit: &str, was_root: bool) -> Result<Self, Obstacle> {
        let show = |property| {
            systemctl(&["show", "--value", "--property", property, unit]).map_err(|error| {
                Obstacle::Untrusted(format!("systemctl does not show it: {error}"))
            })
        };
        let named = show("User")?;
        if named != unit && !(named.is_empty() && was_root) {
            return Err(Obstacle::ChosenByRoot("a drop-in sets User=".to_owned()));
        }
        let mut own: Vec<String> = std::env::args().collect();
        own.pop();
        if !show("ExecStart")?.contains(&format!("argv[]={} ;", own.join(" "))) {
            let why = "a drop-in replaces its command; put the options into /etc/default/keyhole";
            return Err(Obstacle::ChosenByRoot(why.to_owned()));
        }
        let user = User::from_name(unit).ok().flatten();
        let user = user.ok_or_else(|| {
            Obstacle::Untrusted("its user is missing; run systemd-sysusers".into())
        })?;
        // A command of root may have made these only for root. What is in them has its own mode.
        for folder in ["/var/lib/keyhole", "/run/keyhole"] {
            let closed = fs::metadata(folder).ok().filter(|it| it.mode() & OTHERS_ENTER == 0);
            let Some(found) = closed else { continue };
            let mode = fs::Permissions::from_mode(found.mode() | OTHERS_ENTER);
            fs::set_permissions(folder, mode).map_err(refused(folder))?;
        }
        // The unit itself names these two, so that a usual start needs no drop-in and no reload of systemd.
        let folder = unit.trim_start_matches("keyhole-");
        let writable =
            ["/var/lib/keyhole", "/run/keyhole"].map(|it| Path::new(it).join(folder)).into();
        Ok(Self { user, settings: String::new(), writable })
    }

    /// Adds a line to the drop-in.
    pub(crate) fn set(&mut self, setting: &str) {
        self.settings += setting;
        self.settings.push('\n');
    }

    /// Checks that the user can read a file, if it exists.
    pub(crate) fn read(&self, file: &Path) -> Result<(), Obstacle> {
        self.reach(file, OTHERS_READ)
    }

    /// Checks that the user can send to a socket, if it exists.
    pub(crate) fn send_to(&self, socket: &Path) -> Result<(), Obstacle> {
        self.reach(socket, OTHERS_WRITE)
    }

    fn reach(&self, path: &Path, right: u32) -> Result<(), Obstacle> {
        let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let obstacle = |why| Err(self.obstacle_at(path, why));
        for path in [path, &real] {
            if let Some(hidden) = HIDDEN.iter().find(|hidden| path.starts_with(hidden)) {
                let why = format!("the sandbox hides {hidden}; move {} out of it", path.display());
                return obstacle(why);
            }
        }
        let folders = path.ancestors().skip(1).chain(real.ancestors().skip(1));
        for (path, right) in folders.map(|folder| (folder, OTHERS_ENTER)).chain([(path, right)]) {
            if fs::metadata(path).is_ok_and(|found| !self.may(&found, right)) {
                let name = &self.user.name;
                let path = path.display();
                return obstacle(format!("the mode of {path} keeps {name} out; open it"));
            }
        }
        Ok(())
    }

    /// An obstacle on the way to `path`.
    fn obstacle_at(&self, path: &Path, why: String) -> Obstacle {
        if self.is_untrusted(path, MAX_LINKS) {
            Obstacle::Untrusted(why)
        } else {
            Obstacle::ChosenByRoot(why)
        }
    }

    /// Whether somebody else than root can change where `path` leads, or its mode. The user can also rename root's
    /// links in its own directories, and operators set the modes in `/run/secrets`.
    fn is_untrusted(&self, path: &Path, links_left: u32) -> bool {
        path.ancestors().any(|part| {
            let leads_on = |target: PathBuf| {
                links_left == 0 || self.is_untrusted(&part.with_file_name(target), links_left - 1)
            };
            part == Path::new("/run/secrets")
                || fs::symlink_metadata(part).is_ok_and(|found| self.owns(&found))
                || fs::read_link(part).is_ok_and(leads_on)
        })
    }

    fn may(&self, found: &Metadata, right: u32) -> bool {
        let is_in_group = found.gid() == self.user.gid.as_raw();
        let shift = if self.owns(found) { 6 } else { 3 * u32::from(is_in_group) };
        (found.mode() >> shift) & right == right
    }

    fn owns(&self, found: &Metadata) -> bool {
        found.uid() == self.user.uid.as_raw()
    }

    /// Gives the user a folder with the files in it, and lets it write there. A missing folder may come later.
    pub(crate) fn take(&mut self, folder: &Path) -> Result<(), Obstacle> {
        let named = folder;
        let folder = follow_roots_links(named);
        if !fs::symlink_metadata(&folder).is_ok_and(|found| found.is_dir()) {
            return Ok(());
        }
        self.reach(named, 0)?;
        let real = folder.canonicalize().map_err(refused(&folder))?;
        let is_plain =
            |text: &&str| !text.contains(|c: char| c.is_control() || "\"%\\".contains(c));
        let text = real.to_str().filter(is_plain).ok_or_else(|| {
            self.obstacle_at(
                named,
                format!("systemd would misread the path {}; rename it", real.display()),
            )
        })?;
        let files = fs::read_dir(&real).map_err(refused(&real))?.flatten();
        let files = files.filter(|file| file.file_type().is_ok_and(|kind| kind.is_file()));
        for path in files.map(|file| file.path()).chain([real.clone()]) {
            if !fs::symlink_metadata(&path).is_ok_and(|found| self.owns(&found)) {
                let User { uid, gid, .. } = self.user;
                lchown(&path, Some(uid.as_raw()), Some(gid.as_raw())).map_err(refused(&path))?;
            }
        }
        open_to_owner(&real).map_err(refused(&real))?;
        if !self.writable.iter().any(|known| real.starts_with(known)) {
            self.set(&format!("ReadWritePaths=\"-{text}\""));
            self.writable.push(real);
        }
        Ok(())
    }

    /// As [`Self::take`], for the folder of a file that the unit replaces by `FILE.next` or `FILE.new`.
    pub(crate) fn take_folder_of(&mut self, named: &Path) -> Result<(), Obstacle> {
        let file = follow_roots_links(named);
        let (Some(folder), Some(name)) = (file.parent(), file.file_name()) else { return Ok(()) };
        let Ok(found) = fs::metadata(folder) else { return Ok(()) };
        let is_ours = |other: io::Result<fs::DirEntry>| {
            let other = other.map(|other| other.file_name()).unwrap_or_default();
            let is_next = [file.with_added_extension("next"), file.with_extension("new")];
            other == "lost+found" || other == name || is_next.contains(&folder.join(other))
        };
        let is_alone = fs::read_dir(folder).is_ok_and(|mut others| others.all(is_ours))
            && !SHARED.iter().any(|shared| folder == Path::new(shared));
        if !is_alone && !self.owns(&found) {
            let why = format!("{} shares its folder; give it one of its own", file.display());
            return Err(self.obstacle_at(named, why));
        }
        // The way to the directory counts too, and only `named` has it.
        self.take(folder).map_err(|obstacle| match obstacle {
            Obstacle::ChosenByRoot(why) => self.obstacle_at(named, why),
            untrusted @ Obstacle::Untrusted(_) => untrusted,
        })
    }

    /// Makes `path` a link to `target`, in a folder of the user. So the user can replace the file, but not its
    /// neighbours. A file that is at `path` moves there.
    pub(crate) fn divert(&mut self, path: &Path, target: &Path) -> Result<(), Obstacle> {
        let place = path.parent().unwrap_or(path).join(target);
        let folder = place.parent().unwrap_or(&place);
        let made = || {
            for missing in folder.ancestors().collect::<Vec<_>>().into_iter().rev() {
                if !missing.exists() {
                    fs::create_dir(missing)?;
                    fs::set_permissions(missing, fs::Permissions::from_mode(0o755))?;
                }
            }
            match fs::symlink_metadata(path) {
                Ok(found) if found.is_symlink() && fs::read_link(path)? == target => return Ok(()),
                Ok(_) if path.is_file() => copy_private(path, &place)?,
                _ => {}
            }
            let link = path.with_extension("link");
            remove(&link)?;
            symlink(target, &link).and_then(|()| fs::rename(&link, path))
        };
        made().map_err(refused(path))?;
        self.take(folder)
    }
}

/// Repairs a `chmod 600` of a directory. It goes by a descriptor, because the user could put a link in its place.
fn open_to_owner(folder: &Path) -> io::Result<()> {
    let flags = (OFlags::DIRECTORY | OFlags::NOFOLLOW).bits().cast_signed();
    let folder = fs::File::options().read(true).custom_flags(flags).open(folder)?;
    let mode = folder.metadata()?.mode();
    if mode & OWNER_ALL == OWNER_ALL {
        return Ok(());
    }
    folder.set_permissions(fs::Permissions::from_mode(mode | OWNER_ALL))
}

fn mark(marker: &Path) -> io::Result<()> {
    // Without this directory, there is no data yet, and the unit does not start.
    if marker.exists() || marker.parent().is_some_and(|folder| !folder.exists()) {
        return Ok(());
    }
    fs::File::create(marker)?.sync_all()
}

fn copy_private(from: &Path, to: &Path) -> io::Result<()> {
    remove(to)?;
    let mut copy = fs::File::options().write(true).create_new(true).mode(0o600).open(to)?;
    io::copy(&mut fs::File::open(from)?, &mut copy)?;
    copy.sync_all()
}

fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Where a link leads, also if nothing is there.
fn follow_roots_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let is_roots = fs::symlink_metadata(&path).is_ok_and(|found| found.uid() == 0);
        let Some(target) = fs::read_link(&path).ok().filter(|_| is_roots) else { break };
        path.pop();
        path.push(target);
    }
    path
}

/// The user can cause such errors, for example by filling the disk.
pub(super) fn refused(path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Obstacle {
    move |error| Obstacle::Untrusted(format!("cannot give it {}: {error}", path.as_ref().display()))
}

fn systemctl(words: &[&str]) -> io::Result<String> {
    let ran = Command::new("systemctl").args(words).output()?;
    if ran.status.success() {
        Ok(String::from_utf8_lossy(&ran.stdout).trim().to_owned())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&ran.stderr).trim()))
    }
}
