//! Finds, creates and opens the store in a directory.
//!
//! Invariant: a store that opens has every acknowledged change. Every other store is refused with an
//! error that names the file, except by `--force-new-cluster`.
use super::disk::{Dir, Disk, list_dir};
use super::frames::FrameFile;
use super::generation_key::{GenerationKey, LocalSecrets};
use super::log::{Log, ShortLog};
use super::names::{self, FileKind};
use super::{
    DraftGeneration, Memory, OnFatal, RowLoader, SealedFor, SealedStore, SharedStore, Snapshot,
    Store,
};
use super::{StoreError, StoreIdentity, StoreWriter, WriterThread, legacy};
use crate::keys::Kek;
use std::path::Path;
use std::sync::Arc;
use std::thread;

impl Store {
    /// Whether `dir` holds a store, even a damaged one.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        list_dir(dir).is_ok_and(|names| has_store(&names))
    }

    /// Whether a file with this name may remain from an interrupted creation.
    pub fn is_leftover(name: &str) -> bool {
        names::generation_of(name) == Some(1) || legacy::LEFTOVERS.contains(&name)
    }

    /// Creates an empty store in `dir`, with a new key. `kek` encrypts this key.
    pub fn create(dir: &Path, identity: &StoreIdentity, kek: &Kek) -> Result<(), StoreError> {
        Self::create_on(Dir::lock(dir)?, identity, kek)
    }

    /// Like [`Self::create`], on any disk.
    pub fn create_on(
        disk: Arc<dyn Disk>,
        identity: &StoreIdentity,
        kek: &Kek,
    ) -> Result<(), StoreError> {
        let draft = Self::first_draft(disk, identity, kek, SealedFor::default())?;
        draft.complete(None, &LocalSecrets::new(), Vec::new())?.install_first()
    }

    /// Begins the first generation in a directory without a store.
    pub fn first_draft(
        disk: Arc<dyn Disk>,
        identity: &StoreIdentity,
        kek: &Kek,
        sealed_for: SealedFor,
    ) -> Result<DraftGeneration, StoreError> {
        if has_store(&disk.names()?) {
            return Err(StoreError::AlreadyInitialised { dir: disk.dir() });
        }
        let key = GenerationKey::new(identity.clone(), 1, kek, sealed_for)?;
        DraftGeneration::new(disk, key, None)
    }

    /// Reads the header of the store in `dir`.
    pub fn read_header(dir: &Path) -> Result<SealedStore, StoreError> {
        let disk = Dir::lock(dir)?;
        match legacy::recover_and_find(&*disk)? {
            Some(header) => Ok(header),
            None => current_header(&*disk),
        }
    }

    /// Reads the header of a complete generation that never became the store, because the manager
    /// was killed.
    #[must_use]
    pub fn read_abandoned_header(dir: &Path, current: &SealedStore) -> Option<SealedStore> {
        let disk = Dir::lock(dir).ok()?;
        let name = names::unfinished(current.generation + 1);
        legacy::abandoned_rewrite(&*disk).or_else(|| header(&*disk, &name).ok())
    }

    /// Opens the store in `dir`, checks all of it, and gives every row of its snapshot to `load`.
    /// If a later write fails, `on_fatal` is called once. Then the process has to stop.
    pub fn open(
        dir: &Path,
        kek: &Kek,
        on_fatal: OnFatal,
        load: RowLoader<'_>,
    ) -> Result<Self, StoreError> {
        Self::open_on(Dir::lock(dir)?, kek, on_fatal, load)
    }

    /// Like [`Self::open`], on any disk.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        kek: &Kek,
        on_fatal: OnFatal,
        load: RowLoader<'_>,
    ) -> Result<Self, StoreError> {
        let (store, writer) = Self::open_stepped(disk.clone(), kek, on_fatal, load)?;
        store.with_writer(writer, &*disk)
    }

    /// Like [`Self::open`], but accepts a copy that was made while its manager ran. Also returns
    /// how many commits the copy is missing.
    pub fn open_copy(
        dir: &Path,
        kek: &Kek,
        load: RowLoader<'_>,
    ) -> Result<(Self, u64), StoreError> {
        let disk = Dir::lock(dir)?;
        let (store, writer) =
            Self::read(disk.clone(), kek, Box::new(|_| ()), load, ShortLog::Accept)?;
        let missing = writer.log.missing_frames;
        Ok((store.with_writer(writer, &*disk)?, missing))
    }

    fn with_writer(mut self, writer: StoreWriter, disk: &dyn Disk) -> Result<Self, StoreError> {
        let thread = thread::Builder::new()
            .name("store-writer".to_owned())
            .spawn(|| writer.run())
            .map_err(|e| StoreError::io("start the writer thread for", &disk.dir(), &e))?;
        self.writer = Some(WriterThread::new(thread));
        Ok(self)
    }

    /// Like [`Self::open_on`], but the caller runs the writer step by step. The result of a
    /// simulation must not depend on how threads are scheduled.
    pub fn open_stepped(
        disk: Arc<dyn Disk>,
        kek: &Kek,
        on_fatal: OnFatal,
        load: RowLoader<'_>,
    ) -> Result<(Self, StoreWriter), StoreError> {
        Self::read(disk, kek, on_fatal, load, ShortLog::Reject)
    }

    fn read(
        disk: Arc<dyn Disk>,
        kek: &Kek,
        on_fatal: OnFatal,
        mut load: RowLoader<'_>,
        on_short_log: ShortLog,
    ) -> Result<(Self, StoreWriter), StoreError> {
        if legacy::recover_and_find(&*disk)?.is_some() {
            legacy::migrate(&disk, kek, load)?;
            load = &|_, _| Ok(());
        }

        let header = current_header(&*disk)?;
        let number = header.generation;
        let identity = header.identity.clone();
        let key = Arc::new(GenerationKey::from_header(
            header,
            kek,
            &disk.name(&FileKind::Snapshot.name(number)),
        )?);
        let open = |kind| FrameFile::open(&*disk, kind, &key);
        let snapshot = Arc::new(Snapshot::open(open(FileKind::Snapshot)?)?);
        let mut log = Log::new(open(FileKind::Log)?, open(FileKind::Mark)?);

        let replayed = thread::scope(|scope| {
            let replay = thread::Builder::new()
                .spawn_scoped(scope, || log.replay(on_short_log))
                .map_err(|e| StoreError::io("start a thread to read", &disk.dir(), &e))?;
            snapshot.for_each(|key, value| load(key, value).map(|()| true))?;
            replay.join().unwrap_or(Err(StoreError::Stopped))
        })?;

        // The last process may have been killed between its rename and its flush of the directory.
        disk.sync_with_context()?;
        names::remove_other_generations(&*disk, number)?;

        let shared = Arc::new(SharedStore::new(Memory {
            disk: Some(disk),
            local_secrets: Arc::new(
                key.open_secrets(replayed.local_secrets.as_ref().unwrap_or(&snapshot.summary.own))?,
            ),
            snapshot,
            compacted: replayed.index.purged,
            log: replayed.index,
            log_file: log.file.clone(),
            log_size: log.end.offset,
            vote: replayed.vote,
            progress: replayed.progress,
            queue: Default::default(),
            failure: None,
        }));
        let store = Self { identity, shared: shared.clone(), writer: None };
        let on_fatal = Some(on_fatal);
        let progress = replayed.progress;
        Ok((store, StoreWriter { shared, log, on_fatal, progress, mark_written_at: None }))
    }
}

fn has_store(names: &[String]) -> bool {
    names::current(names).is_some() || legacy::is_present(names)
}

/// The header of the generation that is the store.
fn current_header(disk: &dyn Disk) -> Result<SealedStore, StoreError> {
    let names = disk.names()?;
    let Some((number, other)) = names::current(&names) else {
        return Err(StoreError::NotInitialised { dir: disk.dir() });
    };
    let files = [FileKind::Snapshot, FileKind::Log, FileKind::Mark].map(|kind| kind.name(number));
    if let Some(file) = files.iter().find(|file| !names.contains(file)) {
        return Err(StoreError::Missing { file: disk.name(file), other: disk.name(other) });
    }
    let header = header(disk, &files[0])?;
    if header.generation != number {
        let reason = format!("it belongs to generation {}", header.generation);
        return Err(StoreError::damaged(&disk.name(&files[0]), reason));
    }
    Ok(header)
}

fn header(disk: &dyn Disk, snapshot: &str) -> Result<SealedStore, StoreError> {
    let name = disk.name(snapshot);
    let file = disk.open_existing(snapshot).map_err(|e| StoreError::io("open", &name, &e))?;
    SealedStore::read(&*file, FileKind::Snapshot, &name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_to_a_truncated_copy_do_not_hide_the_truncation() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let kek = Kek::create(&dir.join("kek")).unwrap();
        let identity = StoreIdentity { cluster: "c".into(), manager: "m".into(), member: 1 };
        Store::create(dir, &identity, &kek).unwrap();
        let open = || Store::open(dir, &kek, Box::new(|_| ()), &|_, _| Ok(()));
        let commit = |store: Store| {
            let (done, written) = std::sync::mpsc::channel();
            store.save_vote(vec![1], Box::new(move |outcome| done.send(outcome).unwrap()));
            written.recv().unwrap().unwrap();
        };
        let copied = std::fs::read(dir.join("log-1")).unwrap();
        commit(open().unwrap());
        std::fs::write(dir.join("log-1"), copied).unwrap();
        let (copy, missing) = Store::open_copy(dir, &kek, &|_, _| Ok(())).unwrap();
        assert_eq!(missing, 1);
        commit(copy);
        assert!(matches!(open(), Err(StoreError::RolledBack { .. })));
    }
}
