//! Finds the binaries that tests run. They are in the directory of the build profile with which the
//! test was built.

use std::path::PathBuf;

/// The `keyhole` binary. The environment variable `KEYHOLE_BIN` can name another file.
pub fn keyhole_binary() -> PathBuf {
    if let Some(path) = std::env::var_os("KEYHOLE_BIN") {
        return path.into();
    }
    find_binary("keyhole", "cargo build -p keyhole-cli")
}

/// The program with only the commands of operators.
pub fn client_binary() -> PathBuf {
    find_binary("keyhole-client", "cargo build -p keyhole-commands")
}

/// The binary of [`Probe`](crate::Probe), which makes system calls when a test asks.
pub fn probe_binary() -> PathBuf {
    find_binary("probe", "cargo build -p keyhole-tests --bins")
}

/// The binary that opens, reads and checks secrets until it is told to stop.
pub fn reader_binary() -> PathBuf {
    find_binary("reader", "cargo build -p keyhole-tests --bins")
}

/// The binary that keeps bytes on its heap, so that a memory scan can find them.
pub fn scan_target_binary() -> PathBuf {
    find_binary("scan_target", "cargo build -p keyhole-tests --bins")
}

/// The binary that measures performance.
pub fn bench_binary() -> PathBuf {
    find_binary("bench", "cargo build -p keyhole-tests --bins")
}

/// The binary that writes a node's files as a node does.
pub fn node_files_binary() -> PathBuf {
    find_binary("node_files", "cargo build -p keyhole-tests --bins")
}

fn find_binary(name: &str, build_command: &str) -> PathBuf {
    let current_exe = std::env::current_exe().expect("this executable has a path");
    // A test executable is in `target/PROFILE/build/PACKAGE/HASH/out`. The benchmark is
    // `target/PROFILE/bench`.
    let dirs = current_exe.ancestors().skip(1).take(5);
    let found = dirs.map(|dir| dir.join(name)).find(|path| path.is_file());
    found.unwrap_or_else(|| {
        panic!(
            "no binary {name:?} beside {}: run `{build_command}` with the same profile first",
            current_exe.display()
        )
    })
}
