//! Helpers for the tests of this crate. They read the test's own memory through /proc, and run the
//! body of one test in a child process.
#![expect(unsafe_code, reason = "tests look at raw memory through the kernel")]

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::{Command, Output};

/// Up to `len` bytes at `address`, read through /proc/self/mem. The result is empty if this memory
/// cannot be read, for example because nothing is mapped there.
pub(crate) fn memory_at(address: usize, len: usize) -> Vec<u8> {
    let memory = fs::File::open("/proc/self/mem").unwrap();
    // A buffer of the same size could be the freed block that the caller wants to read.
    let mut bytes = Vec::with_capacity(len + 4096);
    bytes.resize(len, 0);
    match memory.read_at(&mut bytes, address as u64) {
        Ok(read) => bytes.truncate(read),
        Err(_) => bytes.clear(),
    }
    bytes
}

pub(crate) fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle)
}

/// The locked memory of this process in KiB: `VmLck` of /proc/self/status.
pub(crate) fn vm_locked_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmLck:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// The `VmFlags` in /proc/self/smaps of the mapping that contains `address`.
pub(crate) fn smaps_flags(address: usize) -> Vec<String> {
    let smaps = fs::read_to_string("/proc/self/smaps").unwrap();
    let mut inside = false;
    for line in smaps.lines() {
        if let Some((start, end)) = line.split(' ').next().and_then(|range| range.split_once('-'))
            && let (Ok(start), Ok(end)) =
                (usize::from_str_radix(start, 16), usize::from_str_radix(end, 16))
        {
            inside = (start..end).contains(&address);
        } else if inside && let Some(flags) = line.strip_prefix("VmFlags:") {
            return flags.split_whitespace().map(str::to_owned).collect();
        }
    }
    panic!("no mapping holds {address:#x}");
}

const CHILD_ENV: &str = "KEYHOLE_SECMEM_TEST_CHILD";

/// The output of a child process. In the child itself, this is `None`.
pub(crate) struct ChildOutput(Option<Output>);

impl ChildOutput {
    /// Calls `check` with the child's output. Does nothing in the child itself.
    pub(crate) fn in_parent(&self, check: impl FnOnce(&Output)) {
        if let Some(output) = &self.0 {
            check(output);
        }
    }

    pub(crate) fn assert_prints(&self, expected: &str) {
        self.in_parent(|output| {
            let printed = String::from_utf8_lossy(&output.stdout);
            assert!(printed.contains(expected), "{output:?}");
        });
    }
}

/// Runs `body` in a child process. The child runs only the test `name`, which calls this function
/// again. In the child, this function then runs `body`. `body` gets the value of the environment
/// variable that [`CHILD_ENV`] names.
pub(crate) fn in_child(name: &str, body: impl FnOnce(&str)) -> ChildOutput {
    in_child_with(name, "1", body)
}

pub(crate) fn in_child_with(name: &str, arg: &str, body: impl FnOnce(&str)) -> ChildOutput {
    if let Ok(arg) = std::env::var(CHILD_ENV) {
        body(&arg);
        return ChildOutput(None);
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([name, "--exact", "--nocapture", "--test-threads=1"]).env(CHILD_ENV, arg);
    ChildOutput(Some(command.output().unwrap()))
}

/// Runs `body` in its own process. Tests use this function when the kernel counts something for the
/// whole process. The test fails if `body` fails.
pub(crate) fn in_own_process(name: &str, body: impl FnOnce()) {
    in_child(name, |_| {
        body();
        println!("it went well");
    })
    .assert_prints("it went well");
}

/// A pipe that yields `contents`, then EOF.
pub(crate) fn pipe_with(contents: Vec<u8>) -> std::io::PipeReader {
    let (reader, mut writer) = std::io::pipe().unwrap();
    std::thread::spawn(move || {
        use std::io::Write;
        // Ignore errors: the reader may stop early.
        let _ = writer.write_all(&contents);
    });
    reader
}

/// Whether `fd` is closed on exec.
pub(crate) fn closes_on_exec(fd: i32) -> bool {
    // SAFETY: F_GETFD has no memory arguments.
    let flags = unsafe { libc::fcntl(fd, libc::F_GETFD) };
    assert!(flags >= 0);
    flags & libc::FD_CLOEXEC != 0
}
