//! Looks for data that a service has written before.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use keyhole_terminal::failure::Failure;
use serde_json::Value;

use crate::engine::DockerEngine;
use crate::http::{items, text};

/// A new checkout or disk has these, too.
const PLACEHOLDERS: [&str; 4] = [".gitignore", ".gitkeep", ".keep", "lost+found"];
/// Nothing in them survives a reboot.
const SYSTEM_DIRS: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];
const CONFIGURATION_DIRS: [&str; 2] = ["/etc", "/docker-entrypoint-initdb.d"];
/// Any other single file is taken for configuration.
const DATABASE_EXTENSIONS: [&str; 3] = ["db", "sqlite", "sqlite3"];
const DATA_WORDS: [&str; 4] = ["data", "db", "storage", "uploads"];

/// Names a writable mount of the service that is not empty. On another machine, any existing
/// volume counts, and no directory does.
pub(super) async fn find(
    engine: &DockerEngine,
    config: &Value,
    service: &Value,
) -> Result<Option<String>, Failure> {
    let is_local = matches!(engine, DockerEngine::Socket(_));
    for mount in items(&service["volumes"]).iter().filter(|mount| mount["read_only"] != true) {
        let source = text(&mount["source"]);
        let volume = &config["volumes"][source];
        // A volume of the local driver may be a bind mount.
        let path = Path::new(volume["driver_opts"]["device"].as_str().unwrap_or(source));
        if is_local && path.is_absolute() && is_data(path, Path::new(text(&mount["target"]))) {
            return Ok(Some(path.display().to_string()));
        }
        if let Some(name) = volume["name"].as_str()
            && let Some(found) = engine.get(&format!("/volumes/{name}")).await?
            && found["Driver"] != "keyhole"
        {
            let dir = Path::new(text(&found["Mountpoint"]));
            let is_visible = is_local
                && found["Driver"] == "local"
                && found["Options"]["device"].is_null()
                && dir.exists();
            if !is_visible || may_have_files(dir) {
                return Ok(Some(format!("the volume {name}")));
            }
        }
    }
    Ok(None)
}

/// A first deployment may mount its source or configuration, so a directory needs a sign of data.
fn is_data(source: &Path, target: &Path) -> bool {
    if SYSTEM_DIRS.iter().any(|dir| source.starts_with(dir))
        || CONFIGURATION_DIRS.iter().any(|dir| target.starts_with(dir))
    {
        return false;
    }
    let entries = fs::read_dir(source).into_iter().flatten().flatten();
    let has_sign = target.parent() == Some("/var/lib".as_ref())
        || [source, target].into_iter().any(has_data_name)
        || entries.map(|entry| entry.path()).any(|file| is_database(&file));
    is_database(source) || (has_sign && may_have_files(source))
}

fn has_data_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.split(['-', '_', '.']).any(|word| DATA_WORDS.iter().any(|known| word.ends_with(known)))
}

fn is_database(path: &Path) -> bool {
    DATABASE_EXTENSIONS.iter().any(|known| path.extension() == Some(known.as_ref()))
        && fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0)
}

fn may_have_files(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(entries) => entries
            .flatten()
            .filter(|entry| PLACEHOLDERS.iter().all(|name| entry.file_name() != *name))
            .any(|entry| {
                !entry.file_type().is_ok_and(|kind| kind.is_dir()) || may_have_files(&entry.path())
            }),
        // A database closes its directory to other users.
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fresh_checkout_has_no_data() {
        let root = tempfile::tempdir_in("/tmp").unwrap();
        let has_data = |path: &str| is_data(&root.path().join(path), Path::new("/app"));
        fs::create_dir_all(root.path().join("data/uploads")).unwrap();
        for file in ["data/.gitkeep", "nginx.conf", "app.sqlite"] {
            fs::write(root.path().join(file), "text").unwrap();
        }
        assert_eq!(["data", "missing", "nginx.conf", "/proc"].map(has_data), [false; 4]);
        fs::write(root.path().join("data/uploads/1"), "text").unwrap();
        assert_eq!(["data", "app.sqlite"].map(has_data), [true; 2]);

        fs::rename(root.path().join("data"), root.path().join("src")).unwrap();
        assert!(!has_data("src"));
        assert!(is_data(&root.path().join("src"), Path::new("/var/lib/app")));
        assert!(!is_data(&root.path().join("src"), Path::new("/var/lib/grafana/dashboards")));
        fs::rename(root.path().join("src"), root.path().join("db")).unwrap();
        assert!(!is_data(&root.path().join("db"), Path::new("/docker-entrypoint-initdb.d")));
    }
}
