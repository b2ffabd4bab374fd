//! Finds the Docker engines of this machine in `/proc`.
//!
//! Invariant: a socket counts as an engine's API only after it has answered as one. An engine also
//! listens for metrics, networks and Swarm, and the order of its sockets depends on how it was
//! started.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::{engine, processes};

/// The directory in which engines look for sockets of plugins.
const PLUGIN_DIR: &str = "run/docker/plugins";
/// The flags of a socket that listens, in `/proc/PID/net/unix`.
const LISTENING: &str = "00010000";

/// The inode of each engine's API socket, by pid. Without this cache, an engine that hangs would
/// delay each search by one timeout for each of its sockets.
static API_INODES: Mutex<BTreeMap<u32, u64>> = Mutex::new(BTreeMap::new());

struct Listener {
    inode: u64,
    /// The path as this process sees it.
    path: PathBuf,
}

/// The pids of the engines that find this plugin, each with the path of its API socket. An engine in
/// another container usually has plugins of its own. An engine is missing until its API has answered.
pub fn using_plugin(plugin: &Path) -> BTreeMap<u32, PathBuf> {
    let file = |path: &Path| std::fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    let (Some(ours), Some(name)) = (file(plugin), plugin.file_name()) else {
        return BTreeMap::new();
    };
    let pids = processes::all().unwrap_or_default();
    API_INODES.lock().retain(|pid, _| pids.contains(pid));
    let engines = pids.into_iter().filter_map(|pid| {
        // Every user may call a program `dockerd`. But only root can use the plugin's socket.
        if processes::owner(pid).ok()? != 0 || processes::read(pid, "comm").ok()? != b"dockerd\n" {
            return None;
        }
        if file(&processes::root_directory(pid).join(PLUGIN_DIR).join(name)) != Some(ours) {
            return None;
        }
        Some((pid, api_socket(pid)?))
    });
    engines.collect()
}

fn api_socket(pid: u32) -> Option<PathBuf> {
    let mut listeners = listeners(pid)?;
    let known_inode = API_INODES.lock().get(&pid).copied();
    if let Some(known) = listeners.iter().find(|listener| Some(listener.inode) == known_inode) {
        return Some(known.path.clone());
    }

    // Trying the usual name first spares the other sockets a request that they do not understand.
    listeners.sort_by_key(|listener| !listener.path.ends_with("docker.sock"));
    let api = listeners.into_iter().find(|listener| engine::answers_ping(&listener.path))?;
    API_INODES.lock().insert(pid, api.inode);
    Some(api.path)
}

/// The Unix sockets with a path at which a process listens.
fn listeners(pid: u32) -> Option<Vec<Listener>> {
    let table = processes::read_text(pid, "net/unix").ok()?;
    let root = processes::root_directory(pid);
    // All listeners of the network namespace, by the target of the links to their descriptors.
    let mut by_link: BTreeMap<String, Listener> = table
        .lines()
        .filter_map(|line| {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let [_, _, _, LISTENING, _, _, inode, path] = fields[..] else { return None };
            let path = root.join(path.strip_prefix('/')?);
            Some((format!("socket:[{inode}]"), Listener { inode: inode.parse().ok()?, path }))
        })
        .collect();
    let descriptors = processes::descriptors(pid).ok()?.flatten();
    Some(descriptors.filter_map(|(_number, link)| by_link.remove(link.to_str()?)).collect())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixListener;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_api_is_the_socket_that_answers_a_ping() {
        let api = "HTTP/1.0 200 OK\r\n\r\nOK";
        let metrics = "HTTP/1.0 404 Not Found\r\n\r\n404 page not found";
        let networks = "invalid character 'G' looking for beginning of value";
        assert_eq!(find_api([api, metrics, networks]).as_deref(), Some("0"));
        assert_eq!(find_api([metrics, networks, api]).as_deref(), Some("2"));
        assert_eq!(find_api([metrics, networks, "HTTP/1.0 200 OK\r\n\r\n<html>"]), None);
    }

    /// Searches a process whose descriptors 0 to 2 listen and give these answers, and returns the
    /// number of the descriptor. This process itself would also have the sockets of other tests.
    fn find_api(answers: [&'static str; 3]) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        let [stdin, stdout, stderr] = std::array::from_fn(|number| {
            let listener = UnixListener::bind(directory.path().join(number.to_string())).unwrap();
            let inherited = OwnedFd::from(listener.try_clone().unwrap());
            std::thread::spawn(move || {
                let (mut client, _) = listener.accept().unwrap();
                BufReader::new(&client).lines().find(|line| line.as_ref().unwrap().is_empty());
                client.write_all(answers[number].as_bytes()).unwrap();
            });
            inherited
        });
        let mut command = Command::new("sleep");
        let mut child =
            command.arg("600").stdin(stdin).stdout(stdout).stderr(stderr).spawn().unwrap();
        let found = api_socket(child.id());
        child.kill().unwrap();
        child.wait().unwrap();
        Some(found?.file_name()?.display().to_string())
    }
}
