//! Types the previous release's manual against this program.
//!
//! `scripts/long/previous-guides` puts that release's pages and scenes into the directory
//! `KEYHOLE_PREVIOUS_MANUAL`. They decide what is typed, so a page that has moved since is not skipped.
//! `KEYHOLE_SCENES` is a regular expression that selects some of them.

use std::path::Path;
use std::sync::Mutex;
use std::{env, panic, thread};

use regex::Regex;

use crate::docs::scene::{Release, Scene};

#[test]
#[ignore = "scripts/long/previous-guides prepares the manual"]
fn every_scene_gives_the_same_exit_codes_and_values() {
    let root =
        env::var_os("KEYHOLE_PREVIOUS_MANUAL").expect("scripts/long/previous-guides sets it");
    let selected = Regex::new(&env::var("KEYHOLE_SCENES").unwrap_or_default()).unwrap();
    let mut scenes = Scene::read_all(Path::new(&root));
    scenes.retain(|scene| selected.is_match(&scene.name));
    assert!(!scenes.is_empty(), "no scene matches '{selected}'");

    // Ansible keeps every core busy by itself, whereas the other scenes wait for much of their time.
    let busy = Vec::from_iter(scenes.extract_if(.., |scene| scene.name.ends_with("ansible")));
    let mut failed = run_side_by_side(&scenes, 2 * thread::available_parallelism().unwrap().get());
    failed.extend(run_side_by_side(&busy, 1));
    assert!(failed.is_empty(), "these scenes have failed: {failed:?}");
}

/// Returns the names of the scenes that have failed.
fn run_side_by_side(scenes: &[Scene], threads: usize) -> Vec<&str> {
    let waiting = Mutex::new(scenes.iter());
    let next_scene = || waiting.lock().unwrap().next();
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(scene) = next_scene() {
                    match panic::catch_unwind(|| scene.run(Release::Previous)) {
                        Ok(()) => println!("passed: {}", scene.name),
                        Err(_) => failed.lock().unwrap().push(scene.name.as_str()),
                    }
                }
            });
        }
    });
    failed.into_inner().unwrap()
}
