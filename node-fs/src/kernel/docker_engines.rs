//! Finds the Docker engines of this machine in `/proc`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::processes;

/// The directory in which engines look for sockets of plugins.
const PLUGINS: &str = "run/docker/plugins";
/// The flags of a socket that listens, in `/proc/PID/net/unix`.
const LISTENS: &str = "00010000";

/// The pids of the engines that find this plugin, each with the path of its socket. An engine in another
/// container usually has plugins of its own.
pub fn using_plugin(plugin: &Path) -> BTreeMap<u32, PathBuf> {
    let file = |path: &Path| std::fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    let (Some(ours), Some(name)) = (file(plugin), plugin.file_name()) else {
        return BTreeMap::new();
    };
    let engines = processes::all().unwrap_or_default().into_iter().filter_map(|pid| {
        // Every user may call a program `dockerd`. But only root can use the plugin's socket.
        let is_roots = processes::owner(pid).ok()? == 0;
        let is_engine = is_roots && processes::read(pid, "comm").ok()? == b"dockerd\n";
        let root = processes::root_directory(pid);
        let finds_it = is_engine && file(&root.join(PLUGINS).join(name)) == Some(ours);
        let socket = finds_it.then(|| listens_at(pid)).flatten()?;
        Some((pid, root.join(socket.strip_prefix('/')?)))
    });
    engines.collect()
}

/// The path of the unix socket at which an engine serves its API. An engine opens it before its other
/// sockets, so it has the lowest descriptor of those that listen.
fn listens_at(pid: u32) -> Option<String> {
    let table = processes::read_text(pid, "net/unix").ok()?;
    // The path of each socket that listens, by the target of the links to its descriptors.
    let listening = table.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        match fields[..] {
            [_, _, _, LISTENS, _, _, inode, path] => Some((format!("socket:[{inode}]"), path)),
            _ => None,
        }
    });
    let listening: BTreeMap<String, &str> = listening.collect();
    let descriptors = processes::descriptors(pid).ok()?.flatten();
    let sockets = descriptors
        .filter_map(|(number, target)| Some((number, *listening.get(target.to_str()?)?)));
    sockets.min().map(|(_number, path)| path.to_owned())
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
        let found = listens_at(child.id());
        child.kill().unwrap();
        child.wait().unwrap();
        found.unwrap().into()
    }
}
