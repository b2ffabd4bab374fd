//! All cross-process tests are one program, so cargo links only once. Each feature has a directory, and
//! `scripts/test --test system audit::` runs its tests. `audit::queries::` selects one file.

mod access;
mod audit;
mod backup;
mod cli;
mod cluster;
mod compatibility;
mod containers;
mod disk_faults;
mod docs;
mod file_system;
mod harness;
mod install;
mod node;
mod previous_manual;
mod rollouts;
mod rotator;
mod security;
mod status;
mod systemd;
mod values;
mod year;

use std::fs;
use std::path::{Path, PathBuf};

/// A test file without a `mod` line would not even be compiled.
#[test]
fn every_file_is_a_module() {
    assert_all_declared(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests"));
}

fn assert_all_declared(dir: &Path) {
    let candidates: [PathBuf; 3] =
        [dir.join("main.rs"), dir.join("mod.rs"), dir.with_extension("rs")];
    let parent = candidates.into_iter().find(|file| file.exists()).expect("a module");
    let declarations = fs::read_to_string(&parent).unwrap();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let line = format!("mod {};\n", path.file_stem().unwrap().display());
        assert!(path == parent || declarations.contains(&line), "{} is not run", path.display());
        if path.is_dir() {
            assert_all_declared(&path);
        }
    }
}
