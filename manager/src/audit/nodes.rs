//! Finds what managers know about the audits of nodes.
//!
//! Each node regularly tells its manager the last line of its audit, and the manager writes this line
//! into its own audit. So these lines are the checkpoints of the node's audit.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use keyhole_wire::chain::ChainedLine;

use super::line::{self, OfItself};
use super::read::{next_line, open};
use super::verify::Checkpoint;

/// The checkpoints of a node's audit, by the node's id. `files` are the files of this audit, and
/// `managers` are files of managers' audits.
///
/// # Errors
/// A file cannot be read.
pub fn node_checkpoints(
    files: &[PathBuf],
    managers: &[PathBuf],
) -> io::Result<BTreeMap<String, Vec<Checkpoint>>> {
    let mut nodes = BTreeSet::new();
    for file in files {
        each_line(file, |body| {
            if let Some(OfItself::File(start)) = OfItself::read(body) {
                nodes.insert(start.manager);
            }
        })?;
    }
    let mut found: BTreeMap<String, Vec<Checkpoint>> = BTreeMap::new();
    for file in managers {
        each_line(file, |body| {
            if let Some((node, noted)) =
                line::node_head(body).filter(|(node, _)| nodes.contains(node))
            {
                found.entry(node).or_default().push(noted);
            }
        })?;
    }
    Ok(found)
}

fn each_line(file: &Path, mut take: impl FnMut(&[u8])) -> io::Result<()> {
    let named =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", file.display()));
    let mut reader = open(file).map_err(named)?;
    let mut line = Vec::new();
    while next_line(&mut reader, &mut line).map_err(named)? {
        if let Some(chained) = line.strip_suffix(b"\n").and_then(ChainedLine::parse) {
            take(chained.body);
        }
    }
    Ok(())
}
