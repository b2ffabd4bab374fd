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
    fn step(&mut self, dice: &mut Dice, store: &Store) -> Result<(), StoreError> {
        let content = &mut self.tried;
        let last =
            content.log.last().map(|row| row.position).or(content.purged).unwrap_or_default();
        let some = dice.below(content.log.len() as u64 + 1) as usize;
        let before = content.log[..some].last().map(|row| row.position).or(content.purged);
        match dice.below(10) {
            0..4 => {
                let term = last.term + dice.below(2);
                let rows = Vec::from_iter((1..=1 + dice.below(3)).map(|n| {
                    let len = [10, 300, 2000][dice.below(3) as usize];
                    row(term, last.index + n, &dice.bytes(len))
                }));
                content.log.extend(rows.clone());
                append(store, rows)
            }
            4 => wait(|done| store.save_vote(content.vote.insert(dice.bytes(8)).clone(), done)),
            5 => wait(|done| {
                store.local_put(LOCAL, Some(secret(content.local.insert(dice.bytes(8)))), done)
            }),
            6 => {
                content.log.truncate(some);
                wait(|done| store.truncate_after(before.map(|last| last.index), done))
            }
            kind => {
                // A snapshot of another manager is ahead of the log.
                content.purged =
                    if kind == 7 { Some(at(last.term, last.index + 5)) } else { before };
                content.log.retain(|row| Some(row.position) > content.purged);
                content.rows =
                    (0..dice.below(5)).map(|n| (vec![n as u8], dice.bytes(300))).collect();
                content.applied = Some(APPLIED.to_vec());
                self.generations += 1;
                renew(store, &content.rows, content.purged)?;
                wait(|done| store.flush(done))
            }
        }
    }

    /// Runs the script, with a restart in the middle, until the store fails.
    fn run(&mut self, disk: &MemDisk, seed: u64) -> Result<(), StoreError> {
        let mut dice = Dice(seed);
        for _ in 0..2 {
            let store = open(disk)?;
            for _ in 0..10 {
                match self.step(&mut dice, &store) {
                    Ok(()) => self.acknowledged = self.tried.clone(),
                    // A generation was given up, and the store goes on.
                    Err(_) if store.running().is_ok() => self.tried = self.acknowledged.clone(),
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

/// The ends that a process can come to, with the disk after each.
pub(crate) fn ends(disk: &MemDisk, seed: u64) -> Vec<(&'static str, MemDisk)> {
    let mut dice = Dice(seed);
    let mut ends = vec![("only flushed data", disk.after_power_loss(|| false))];
    ends.extend((0..6).map(|_| ("some sectors", disk.after_power_loss(|| dice.below(3) > 0))));
    // The page cache stays, so the next process may read what is not on the disk.
    disk.state().fault = None;
    ends.push(("killed", disk.clone()));
    ends
}

/// Returns `false` if the script has too few operations.
fn fail(disk: &MemDisk, seed: u64, after: u64, fault: Fault) -> bool {
    disk.state().fault = Some((after, fault));
    let mut model = Model::default();
    if let Err(error) = model.run(disk, seed) {
        assert!(disk.state().struck && error.to_string().contains("/data"), "{error}");
    }
    for (end, image) in ends(disk, after) {
        let what = format!("script {seed}, {fault:?} after {after} operations, {end}");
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
        assert_eq!(names(&image).len(), 4, "{what}: {:?}", names(&image));
        // What the store has shown once must survive the next power failure.
        wait(|done| store.flush(done)).unwrap();
        assert!(found(&image.after_power_loss(|| false)) == Ok(now), "{what}: lost later");
    }
    let struck = disk.state().struck;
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
fn each_operation_that_is_done_by_half_loses_nothing() {
    each_operation(Fault::Half);
}

#[test]
fn a_kill_or_a_power_failure_after_any_operation_loses_nothing() {
    each_operation(Fault::Dead);
}

#[test]
fn a_creation_that_was_cut_short_is_whole_or_can_be_repeated() {
    for after in 0.. {
        let disk = MemDisk::default();
        disk.state().fault = Some((after, Fault::Dead));
        let created = Store::create_on(disk.shared(), &identity(), &kek());
        for (end, image) in ends(&disk, after) {
            if let Err(StoreError::NotInitialised { .. }) = open(&image) {
                assert!(created.is_err());
                Store::create_on(image.shared(), &identity(), &kek()).unwrap();
            }
            assert_eq!(found(&image), Ok(Content::default()), "{after}, {end}");
        }
        if created.is_ok() {
            break;
        }
    }
}
