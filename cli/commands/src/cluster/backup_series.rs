//! The dated files of `keyhole cluster backup --keep`.
//!
//! Invariant: only backups of the same cluster are removed, so a new and empty cluster cannot replace the useful ones.

use std::num::NonZeroUsize;
use std::path::Path;
use std::{fs, io};

use keyhole_domain::ClusterId;
use keyhole_proto::v1::BackupHeader;
use keyhole_terminal::failure::Failure;
use keyhole_terminal::text::time;

/// Returns the name of a backup's file. The names sort by time, and have no
/// colons, which SMB refuses.
pub(super) fn file_name(header: &BackupHeader) -> Result<String, Failure> {
    let cluster: ClusterId = header.cluster.parse().map_err(Failure::new)?;
    Ok(format!("keyhole-{cluster}-{:.19}Z.age", time::rfc3339(header.at)).replace(':', ""))
}

/// Keeps this backup, and the `count - 1` newest others.
pub(super) fn prune(
    directory: &Path,
    newest: &BackupHeader,
    count: NonZeroUsize,
) -> Result<(), Failure> {
    let to_failure = |error: io::Error| {
        Failure::new(format!(
            "the backup is complete, but old backups in {} cannot be removed: {error}",
            directory.display()
        ))
    };
    let newest_name = file_name(newest)?;
    let prefix = format!("keyhole-{}-", newest.cluster);
    let mut others = Vec::new();
    for entry in fs::read_dir(directory).map_err(to_failure)? {
        let name = entry.map_err(to_failure)?.file_name().to_string_lossy().into_owned();
        if name.starts_with(&prefix)
            && name.ends_with("Z.age")
            && name.len() == newest_name.len()
            && name != newest_name
        {
            others.push(name);
        }
    }
    others.sort();
    for name in others.iter().rev().skip(count.get() - 1) {
        fs::remove_file(directory.join(name)).map_err(to_failure)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_backups_of_this_cluster_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let backups = [(1, 1), (1, 2), (1, 3), (2, 1)].map(|(cluster, second)| BackupHeader {
            cluster: ClusterId::from_entropy([cluster; 16]).to_string(),
            at: second * 1_000_000_000,
            ..Default::default()
        });
        let paths =
            backups.each_ref().map(|header| directory.path().join(file_name(header).unwrap()));
        paths.iter().for_each(|path| fs::write(path, "").unwrap());
        // The clock was set back before this one.
        prune(directory.path(), &backups[0], NonZeroUsize::new(2).unwrap()).unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, true, true]);
    }
}
