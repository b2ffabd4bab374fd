//! The names of the store's files, and which generation in a directory is the store.
//!
//! Invariant: the store is the generation with the highest `snapshot-N`. Files of a later generation
//! exist only beside its `snapshot-N.next`. Otherwise, that generation has lost its snapshot.
use super::StoreError;
use super::disk::Disk;

const UNFINISHED: &str = ".next";

/// The three files of a generation. The letter is stored in the file's header.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum FileKind {
    Snapshot = b'S',
    Log = b'L',
    Mark = b'M',
}

impl FileKind {
    pub(super) fn name(self, generation: u64) -> String {
        match self {
            Self::Snapshot => format!("snapshot-{generation}"),
            Self::Log => format!("log-{generation}"),
            Self::Mark => format!("mark-{generation}"),
        }
    }
}

/// The name of a snapshot whose generation is not the store yet.
pub(super) fn unfinished(generation: u64) -> String {
    FileKind::Snapshot.name(generation) + UNFINISHED
}

/// The generation that a file belongs to. `None` if the store creates no such file.
pub(super) fn generation_of(name: &str) -> Option<u64> {
    let number = name.split(['-', '.']).nth(1)?.parse().ok()?;
    let ours = [FileKind::Snapshot, FileKind::Log, FileKind::Mark].map(|kind| kind.name(number));
    (ours.iter().any(|ours| ours == name) || name == unfinished(number)).then_some(number)
}

/// The number of the generation that is the store, and the name of one of its files.
pub(super) fn current(names: &[String]) -> Option<(u64, &String)> {
    names
        .iter()
        .filter_map(|name| Some((generation_of(name)?, name)))
        .filter(|&(number, _)| {
            names.contains(&FileKind::Snapshot.name(number)) || !names.contains(&unfinished(number))
        })
        .max()
}

/// Removes the files of all generations except `keep`.
pub(super) fn remove_other_generations(disk: &dyn Disk, keep: u64) -> Result<(), StoreError> {
    let mut names = disk.names()?;
    names.retain(|name| generation_of(name).is_some_and(|number| number != keep));
    names.sort_by_key(|name| name.ends_with(UNFINISHED));
    for name in names {
        if name.ends_with(UNFINISHED) {
            disk.sync_with_context()?;
        }
        disk.remove_with_context(&name)?;
    }
    Ok(())
}
