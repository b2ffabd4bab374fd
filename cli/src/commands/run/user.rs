//! `--uid` and `--gid` of `keyhole run`.

use std::ffi::OsString;
use std::io;
use std::process::Command;

use nix::unistd::{Uid, User};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// The group for `--uid` without `--gid`: the account's own, or else the number of the uid.
pub(super) fn default_group(uid: u32) -> u32 {
    match User::from_uid(Uid::from_raw(uid)) {
        Ok(Some(account)) => account.gid.as_raw(),
        Ok(None) | Err(_) => uid,
    }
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
