//! Checks that each clause of docs/spec/file-system.md has exactly one test, and each numbered test a
//! clause.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The numbers of all clauses. Each clause is found by `**S12.**` at the beginning of a line.
fn clauses(document: &str) -> Vec<u32> {
    let starts = document.lines().filter_map(|line| line.strip_prefix("**S"));
    starts.filter_map(|rest| rest.split_once(".**")?.0.parse().ok()).collect()
}

/// The numbers of all tests, with their files. Each test is found by `fn s12_...` after `#[test]`.
fn tests(dir: &Path) -> BTreeMap<u32, Vec<String>> {
    let mut found: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let file = path.file_name().unwrap().to_string_lossy().into_owned();
        let text = fs::read_to_string(&path).unwrap();
        for piece in text.split("#[test]\n#[ignore = \"needs root\"]\nfn s").skip(1) {
            let digits = piece.split(|c: char| !c.is_ascii_digit()).next().unwrap();
            if let Ok(number) = digits.parse() {
                let name = piece.split('(').next().unwrap();
                found.entry(number).or_default().push(format!("{file}: s{name}"));
            }
        }
    }
    found
}

#[test]
fn every_clause_has_its_test_and_every_test_its_clause() {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let document = fs::read_to_string(crate_dir.join("../docs/spec/file-system.md")).unwrap();
    let tests = tests(&crate_dir.join("tests/file_system"));
    let numbers = clauses(&document);
    let unique: BTreeSet<u32> = numbers.iter().copied().collect();
    assert_eq!(unique.len(), numbers.len(), "a number is used twice: {numbers:?}");
    assert!(unique.len() > 60, "only {} clauses were found", unique.len());
    let untested: Vec<_> = unique.iter().filter(|number| !tests.contains_key(number)).collect();
    assert!(untested.is_empty(), "clauses without a test: {untested:?}");
    let strays: Vec<_> = tests.iter().filter(|(number, _)| !unique.contains(number)).collect();
    assert!(strays.is_empty(), "tests without a clause: {strays:?}");
    let doubled: Vec<_> = tests.values().filter(|names| names.len() > 1).collect();
    assert!(doubled.is_empty(), "one number, several tests: {doubled:?}");
}
