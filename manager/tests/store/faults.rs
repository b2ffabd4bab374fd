//! A script of random changes and new generations runs again and again, and each time another
//! operation of the disk fails. Then the process is killed, or the power fails.
//!
//! The store must keep all acknowledged changes, and may have only changes that were really made.
//! By default, every fifth operation of one script fails. With KEYHOLE_SOAK, each one of 30 scripts.
use crate::support::*;
use keyhole_manager::store::{Store, StoreError};

/// What the store may have.
#[derive(Default)]
struct Model {
    /// The content after the last change, even if this change has failed.
    tried: Content,
    acknowledged: Content,
    generations: u32,
}

impl Model {
    /// Makes a random change to the store and to the model.
    fn step(&mut self, rng: &mut Rng, store: &Store) -> Result<(), StoreError> {
        let content = &mut self.tried;
        let last =
            content.log.last().map(|row| row.position).or(content.purged).unwrap_or_default();
        let prefix_len = rng.below(content.log.len() as u64 + 1) as usize;
        let before = content.log[..prefix_len].last().map(|row| row.position).or(content.purged);
        match rng.below(10) {
            0..4 => {
                let term = last.term + rng.below(2);
                let rows = Vec::from_iter((1..=1 + rng.below(3)).map(|n| {
                    let len = [10, 300, 2000][rng.below(3) as usize];
                    row(term, last.index + n, &rng.bytes(len))
                }));
                content.log.extend(rows.clone());
                append(store, rows)
            }
            4 => wait(|done| store.save_vote(content.vote.insert(rng.bytes(8)).clone(), done)),
            5 => wait(|done| {
                store.local_put(LOCAL, Some(secret(content.local.insert(rng.bytes(8)))), done)
            }),
            6 => {
                content.log.truncate(prefix_len);
                wait(|done| store.truncate_after(before.map(|last| last.index), done))
            }
            kind => {
                // A snapshot of another manager is ahead of the log.
                content.purged =
                    if kind == 7 { Some(at(last.term, last.index + 5)) } else { before };
                content.log.retain(|row| Some(row.position) > content.purged);
                content.rows = (0..rng.below(5)).map(|n| (vec![n as u8], rng.bytes(300))).collect();
                content.applied = Some(APPLIED.to_vec());
                self.generations += 1;
                renew(store, &content.rows, content.purged)?;
                wait(|done| store.flush(done))
            }
        }
    }

    /// Runs the script, with a restart in the middle, until the store fails.
    fn run(&mut self, disk: &MemDisk, seed: u64) -> Result<(), StoreError> {
        let mut rng = Rng(seed);
        for _ in 0..2 {
            let store = open(disk)?;
            for _ in 0..10 {
                match self.step(&mut rng, &store) {
                    Ok(()) => self.acknowledged = self.tried.clone(),
                    // A generation was abandoned, and the store keeps running.
                    Err(_) if store.check_running().is_ok() => {
                        self.tried = self.acknowledged.clone()
                    }
                    Err(error) => {
                        assert_eq!(wait(|done| store.flush(done)), Err(error.clone()));
                        return Err(error);
                    }
                }
                assert!(content(&store)? == self.acknowledged, "readers see something else");
            }
        }
        Ok(())
    }
}

/// The ways in which the process can die, each with the resulting disk.
pub(crate) fn crash_images(disk: &MemDisk, seed: u64) -> Vec<(&'static str, MemDisk)> {
    let mut rng = Rng(seed);
    let mut crash_images = vec![("only flushed data", disk.after_power_loss(|| false))];
    crash_images
        .extend((0..6).map(|_| ("some sectors", disk.after_power_loss(|| rng.below(3) > 0))));
    // The page cache stays, so the next process may read what is not on the disk.
    disk.state().fault = None;
    crash_images.push(("killed", disk.clone()));
    crash_images
}

/// Returns `false` if the script has too few operations.
fn fail(disk: &MemDisk, seed: u64, after: u64, fault: Fault) -> bool {
    disk.state().fault = Some((after, fault));
    let mut model = Model::default();
    if let Err(error) = model.run(disk, seed) {
        assert!(disk.state().fault_fired && error.to_string().contains("/data"), "{error}");
    }
    for (crash, image) in crash_images(disk, after) {
        let what = format!("script {seed}, {fault:?} after {after} operations, {crash}");
        let store = match open(&image) {
            Ok(store) => store,
            // A real disk does not write half a sector.
            Err(error) if fault == Fault::Half && error.to_string().contains("/data/mark-") => {
                continue;
            }
            Err(error) => panic!("{what}: {error}"),
        };
        let now = content(&store).unwrap();
        assert!(now == model.acknowledged || now == model.tried, "{what}: something is lost");
        assert_eq!(names(&image).len(), 3, "{what}: {:?}", names(&image));
        // What the store has shown once must survive the next power failure.
        wait(|done| store.flush(done)).unwrap();
        assert!(reopen(&image.after_power_loss(|| false)) == Ok(now), "{what}: lost later");
    }
    let struck = disk.state().fault_fired;
    assert!(struck || seed > 1 || model.generations >= 3, "the script has few generations");
    struck
}

fn each_operation(fault: Fault) {
    let new = new_disk();
    let (seeds, step) = if std::env::var_os("KEYHOLE_SOAK").is_some() { (30, 1) } else { (1, 5) };
    for seed in 1..=seeds {
        let positions = (0..).step_by(step);
        let last =
            positions.take_while(|after| fail(&new.after_kill(), seed, *after, fault)).last();
        assert!(last >= Some(60), "only {last:?} operations");
    }
}

#[test]
fn each_operation_that_fails_loses_nothing() {
    each_operation(Fault::Io);
}

#[test]
fn a_torn_operation_loses_nothing() {
    each_operation(Fault::Half);
}

#[test]
fn a_kill_or_a_power_failure_after_any_operation_loses_nothing() {
    each_operation(Fault::Dead);
}

#[test]
fn an_interrupted_creation_is_complete_or_can_be_repeated() {
    for after in 0.. {
        let disk = MemDisk::default();
        disk.state().fault = Some((after, Fault::Dead));
        let created = Store::create_on(disk.shared(), &identity(), &kek());
        for (crash, image) in crash_images(&disk, after) {
            if let Err(StoreError::NotInitialised { .. }) = open(&image) {
                assert!(created.is_err());
                Store::create_on(image.shared(), &identity(), &kek()).unwrap();
            }
            assert_eq!(reopen(&image), Ok(Content::default()), "{after}, {crash}");
        }
        if created.is_ok() {
            break;
        }
    }
}
