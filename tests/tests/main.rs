//! All cross-process tests are one program with a module for each file. So cargo links only one
//! program. `scripts/test --test system disk::` runs the tests of one file, here `disk.rs`.

mod apply;
mod audit;
mod audit_questions;
mod audit_truth;
mod backup;
mod backup_keys;
mod bad_input;
mod bad_values;
mod boots;
mod ca;
mod canary;
mod cli_bad_input;
mod cli_contract;
mod cli_terminal;
mod compose;
mod compose_database;
mod compose_second_day;
mod containers;
mod copies;
mod dev;
mod disk;
mod disk_join;
mod disk_node;
mod disk_restore;
mod docker;
mod docker_oracle;
mod docs;
mod env_readers;
mod failover;
mod formats;
mod golden;
mod harness;
mod history;
mod isolation;
mod kernels;
mod kubelet;
mod late_files;
mod leak;
mod levels;
mod limits;
mod load;
mod lock;
mod main_path;
mod main_path_errors;
mod main_path_life;
mod managers;
mod managers_keys;
mod many_secrets;
mod maximums;
mod meaning;
mod membership;
mod metrics;
mod mistakes;
mod model;
mod mysql_clients;
mod node_audit;
mod offline;
mod old_disks;
mod operators;
mod packages;
mod problems;
mod quoting;
mod readers;
mod recovery;
mod reload;
mod restart;
mod rollout;
mod rotator;
mod sandbox;
mod semantics_attrs;
mod semantics_caller;
mod semantics_dirs;
mod semantics_document;
mod semantics_mutations;
mod semantics_names;
mod semantics_open;
mod semantics_read;
mod semantics_versions;
mod service_file;
mod setup;
mod shred;
mod status;
mod store_products;
mod stores;
mod systemd;
mod task_directories;
mod templates;
mod troubles;
mod truth;
mod ui;
mod unlock;
mod variables;
mod volumes;
mod worker_death;

/// A test file without a `mod` line above would not even be compiled.
#[test]
fn every_file_is_a_module() {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let main = std::fs::read_to_string(dir.join("main.rs")).unwrap();
    for entry in std::fs::read_dir(dir).unwrap() {
        let file = entry.unwrap().file_name().into_string().unwrap();
        let module = format!("mod {};", file.trim_end_matches(".rs"));
        assert!(file == "main.rs" || main.lines().any(|line| line == module), "{file} is not run");
    }
}
