//! Finds what managers know about the audit logs of nodes.
//!
//! Each node periodically sends its manager the last line of its audit log, and the manager writes
//! this line into its own audit log. So these lines are the checkpoints of the node's audit log.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use keyhole_wire::chain::ChainedLine;

use super::line::{self, Checkpoint, MetaLine};
use super::read::{next_line, open};

/// The checkpoints of a node's audit log, by the node's id. `files` are the files of this audit
/// log, and `managers` are files of managers' audit logs.
///
/// # Errors
/// A file cannot be read.
pub fn node_checkpoints(
    files: &[PathBuf],
    managers: &[PathBuf],
) -> io::Result<BTreeMap<String, Vec<Checkpoint>>> {
    let mut nodes = BTreeSet::new();
    for file in files {
        for_each_line(file, |body| {
            if let Some(MetaLine::File(start)) = MetaLine::parse(body) {
                nodes.insert(start.manager);
            }
        })?;
    }
    let mut checkpoints: BTreeMap<String, Vec<Checkpoint>> = BTreeMap::new();
    for file in managers {
        for_each_line(file, |body| {
            if let Some((node, checkpoint)) = line::node_head(body)
                && nodes.contains(&node)
            {
                checkpoints.entry(node).or_default().push(checkpoint);
            }
        })?;
    }
    Ok(checkpoints)
}

fn for_each_line(file: &Path, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let with_path =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", file.display()));
    let mut reader = open(file).map_err(with_path)?;
    let mut line = Vec::new();
    while next_line(&mut reader, &mut line).map_err(with_path)? {
        if let Some(chained) = line.strip_suffix(b"\n").and_then(ChainedLine::parse) {
            visit(chained.body);
        }
    }
    Ok(())
}
