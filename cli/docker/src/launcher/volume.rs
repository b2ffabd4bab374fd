//! Keeps the launcher in an ordinary volume of the engine, whose name has the launcher's digest
//! (docs/decisions.md#launcher).

use std::io;

use axum::http::Method;
use keyhole_launcher::PROGRAM;
use keyhole_terminal::failure::Failure;
use serde_json::{Value, json};

use super::DIRECTORY;
use crate::LAUNCHER_EXECUTABLE;
use crate::engine::DockerEngine;
use crate::http::{refused, text};
use crate::layout::digest;

/// The last file of the archive. Without it, an earlier upload was interrupted.
const MARKER: &str = "complete";

/// Uploads the launcher, and returns the volume's name. The engine accepts files only through a container, so this
/// creates one from `image` and never starts it.
pub(super) async fn ensure(engine: &DockerEngine, image: &Value) -> Result<String, Failure> {
    check_architecture(engine).await?;
    let name = format!("keyhole_launcher_{}", digest(LAUNCHER_EXECUTABLE));
    // Without `NoCopy`, an image could put a launcher of its own into the shared volume.
    let mount = json!({"Type": "volume", "Source": name, "Target": DIRECTORY, "VolumeOptions": {"NoCopy": true}});
    let request = json!({
        "Image": image["Id"],
        "Entrypoint": [PROGRAM],
        "User": "0:0",
        "HostConfig": {"NetworkMode": "none", "Mounts": [mount]},
    });
    let created = engine.request(Method::POST, "/containers/create", request.to_string()).await?;
    let container = format!("/containers/{}", text(&created["Id"]));
    let uploaded = upload(engine, &container).await;
    engine.request(Method::DELETE, &format!("{container}?v=1"), ()).await?;
    uploaded.map(|()| name)
}

async fn check_architecture(engine: &DockerEngine) -> Result<(), Failure> {
    let launcher_arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        _ => return Ok(()),
    };
    match engine.get("/version").await?.unwrap_or_default()["Arch"].as_str() {
        Some(other) if other != launcher_arch => Err(refused(&format!(
            "variables need the launcher, which is built for {launcher_arch}, but the engine runs on {other}: run this \
             command on the engine's machine"
        ))),
        _ => Ok(()),
    }
}

async fn upload(engine: &DockerEngine, container: &str) -> Result<(), Failure> {
    let directory = format!("{container}/archive?path={DIRECTORY}");
    if !engine.exists(&format!("{directory}/{MARKER}")).await? {
        engine.request(Method::PUT, &directory, archive().map_err(Failure::new)?).await?;
    }
    Ok(())
}

fn archive() -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in [(PROGRAM, LAUNCHER_EXECUTABLE), (MARKER, &[])] {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(0o755);
        archive.append_data(&mut header, name, content)?;
    }
    archive.into_inner()
}
