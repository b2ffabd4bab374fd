//! Makes Docker engines discover the volume plugin before somebody uses it.
//!
//! A Swarm starts a service with Keyhole's volume only on machines whose engine reports the plugin.
//! But an engine looks for plugins only when it lists volumes or needs one. So the node asks each
//! new engine for its volumes once.
//!
//! Invariant: an engine that does not answer costs a line in the log, and nothing waits for it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::kernel::docker_engines;

/// The time between two searches for new engines.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// How long an engine may take to answer. It asks all its plugins, and those of other vendors may
/// be slow.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
const REQUEST: &[u8] = b"GET /volumes HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n";

/// Asks each engine that can see the plugin's socket, for as long as this process runs.
pub async fn announce_plugin(plugin: PathBuf) {
    // The pids of the engines, and whether each has answered.
    let mut asked: BTreeMap<u32, bool> = BTreeMap::new();
    loop {
        let plugin = plugin.clone();
        let found = tokio::task::spawn_blocking(move || docker_engines::using_plugin(&plugin))
            .await
            .unwrap_or_default();
        asked.retain(|pid, _| found.contains_key(pid));
        for (pid, socket) in found {
            if asked.get(&pid) == Some(&true) {
                continue;
            }
            let result = tokio::time::timeout(ANSWER_TIMEOUT, list_volumes(&socket))
                .await
                .unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()));
            let is_first = asked.insert(pid, result.is_ok()).is_none();
            if is_first && let Err(error) = result {
                tracing::warn!(
                    %error, pid,
                    "cannot list a Docker engine's volumes; until this succeeds, Swarm may not \
                     schedule services with secrets on this machine"
                );
            }
        }
        tokio::time::sleep(SEARCH_INTERVAL).await;
    }
}

async fn list_volumes(socket: &Path) -> io::Result<()> {
    let mut engine = UnixStream::connect(socket).await?;
    engine.write_all(REQUEST).await?;
    let mut status = [0; 12];
    engine.read_exact(&mut status).await?;
    if status.ends_with(b" 200") {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&status).into_owned()))
    }
}
