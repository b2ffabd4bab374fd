//! Finds the Docker engines of this machine in `/proc`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::processes;

/// The directory in which engines look for sockets of plugins.
const PLUGIN_DIR: &str = "run/docker/plugins";
/// The flags of a socket that listens, in `/proc/PID/net/unix`.
const LISTENING: &str = "00010000";

/// The pids of the engines that find this plugin, each with the path of its socket. An engine in
/// another container usually has plugins of its own.
pub fn using_plugin(plugin: &Path) -> BTreeMap<u32, PathBuf> {
    let file = |path: &Path| std::fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    let (Some(ours), Some(name)) = (file(plugin), plugin.file_name()) else {
        return BTreeMap::new();
    };
    let engines = processes::all().unwrap_or_default().into_iter().filter_map(|pid| {
        // Every user may call a program `dockerd`. But only root can use the plugin's socket.
        if processes::owner(pid).ok()? != 0 || processes::read(pid, "comm").ok()? != b"dockerd\n" {
            return None;
        }
        let root = processes::root_directory(pid);
        if file(&root.join(PLUGIN_DIR).join(name)) != Some(ours) {
            return None;
        }
        let socket = api_socket(pid)?;
        Some((pid, root.join(socket.strip_prefix('/')?)))
    });
    engines.collect()
}

/// The path of the unix socket at which an engine serves its API. An engine opens it before its
/// other sockets, so it has the lowest descriptor of those that listen.
fn api_socket(pid: u32) -> Option<String> {
    let table = processes::read_text(pid, "net/unix").ok()?;
    // The path of each socket that listens, by the target of the links to its descriptors.
    let listening: BTreeMap<String, &str> = table
        .lines()
        .filter_map(|line| {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            match fields[..] {
                [_, _, _, LISTENING, _, _, inode, path] => {
                    Some((format!("socket:[{inode}]"), path))
                }
                _ => None,
            }
        })
        .collect();
    processes::descriptors(pid)
        .ok()?
        .flatten()
        .filter_map(|(number, target)| Some((number, *listening.get(target.to_str()?)?)))
        .min()
        .map(|(_number, path)| path.to_owned())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::{UnixListener, UnixStream};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_first_socket_that_listens_is_the_engines() {
        let directory = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|name| directory.path().join(name));
        let api = UnixListener::bind(&first).unwrap();
        let other = UnixListener::bind(&second).unwrap();
        let _client = UnixStream::connect(&first).unwrap();
        assert_eq!(found_in_process_with(OwnedFd::from(api).into(), &other), first);
        assert_eq!(found_in_process_with(Stdio::null(), &other), second);
    }

    /// Searches a process that has these two descriptors, and a connected socket between them. This
    /// process itself would also have the sockets of other tests.
    fn found_in_process_with(first: Stdio, last: &UnixListener) -> PathBuf {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let mut child = Command::new("sh")
            .args(["-c", "echo; exec sleep 600"])
            .stdin(first)
            .stdout(OwnedFd::from(theirs))
            .stderr(OwnedFd::from(last.try_clone().unwrap()))
            .spawn()
            .unwrap();
        ours.read_exact(&mut [0]).unwrap();
        let found = api_socket(child.id());
        child.kill().unwrap();
        child.wait().unwrap();
        found.unwrap().into()
    }
}
