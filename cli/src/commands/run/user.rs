//! `--uid` and `--gid` of `keyhole run`.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use keyhole_terminal::console::Console;
use nix::unistd::{Uid, User};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// The group for `--uid` without `--gid`: the account's own, or else the number of the uid. Releases
/// before 0.7 always used that number, so it also stays if a file in `mount` depends on it.
pub(super) fn default_group(uid: u32, mount: &Path, console: &mut Console) -> u32 {
    let Ok(Some(account)) = User::from_uid(Uid::from_raw(uid)) else { return uid };
    let own = account.gid.as_raw();
    if own != uid
        && let Some(file) = find_file_for_group_only(mount, uid)
    {
        console.warn(&format!(
            "running with the group {uid}, because only that group can read {}, but the group of {} \
             is {own}; add --gid {uid} to keep this, or grant the file with gid={own}",
            file.display(),
            account.name
        ));
        return uid;
    }
    own
}

/// Finds a file that the user `id` can read only as a member of the group `id`.
fn find_file_for_group_only(dir: &Path, id: u32) -> Option<PathBuf> {
    std::fs::read_dir(dir).ok()?.flatten().find_map(|entry| {
        let file = entry.metadata().ok()?;
        if file.is_dir() {
            return find_file_for_group_only(&entry.path(), id);
        }
        (file.uid() != id && file.gid() == id && file.mode() & 0o044 == 0o040).then(|| entry.path())
    })
}

/// Sets the user and group of this thread, and drops all other groups. The real, effective and saved
/// ids all change, so that the command cannot change back.
pub(super) fn switch(uid: Option<u32>, gid: Option<u32>) -> io::Result<()> {
    let Some(gid) = gid else {
        return Ok(());
    };
    let group = rustix::fs::Gid::from_raw(gid);
    set_thread_groups(&[group])?;
    set_thread_res_gid(group, group, group)?;
    if let Some(uid) = uid {
        let user = rustix::fs::Uid::from_raw(uid);
        set_thread_res_uid(user, user, user)?;
    }
    Ok(())
}

/// Gives the command the `HOME`, `USER` and `LOGNAME` of `uid` in place of the caller's. Any other
/// value was chosen on purpose, as with `Environment=HOME=/srv/app`, and stays.
pub(super) fn set_variables(uid: u32, command: &mut Command) {
    let callers = variables(Uid::effective());
    for ((name, value), (_, callers)) in variables(Uid::from_raw(uid)).into_iter().zip(callers) {
        let inherited = std::env::var_os(name);
        if inherited.is_some() && inherited != callers {
            continue;
        }
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
}

/// As in Docker, a uid without an account has the home directory `/`.
fn variables(uid: Uid) -> [(&'static str, Option<OsString>); 3] {
    let (home, name) = match User::from_uid(uid) {
        Ok(Some(user)) => (user.dir.into(), Some(OsString::from(user.name))),
        Ok(None) | Err(_) => ("/".into(), None),
    };
    [("HOME", Some(home)), ("USER", name.clone()), ("LOGNAME", name)]
}
