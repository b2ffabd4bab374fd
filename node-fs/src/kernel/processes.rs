//! What `/proc` says about a process.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use keyhole_view::readers::{KernelMoment, ProcessId};
use rustix::time::{ClockId, clock_gettime};

/// The kernel counts the start times of processes in these units, on every processor that Keyhole
/// supports (`USER_HZ`).
pub const TICKS_PER_SECOND: u64 = 100;

/// A process, as `/proc/PID/stat` describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessStat {
    /// The name of its program, with at most 15 bytes. The program can choose any bytes.
    pub program: String,
    /// The parent's pid, or 0 if the parent is outside the node's pid namespace.
    pub parent: u32,
    pub session: u32,
    /// When it was started, in ticks since the boot.
    pub start: u64,
    /// Whether it is a zombie.
    pub is_dead: bool,
    /// As from wait(2). It is meaningless while the process is alive.
    pub exit_status: Option<i32>,
}

/// Reads a file of a process, such as `status`. A program's name may be any bytes, and the kernel
/// may truncate it inside a character, so `read_to_string` would fail.
pub fn read_text(pid: u32, file: &str) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&read(pid, file)?).into_owned())
}

/// The user who has logged in and started a process, which `sudo` does not change. A daemon has none.
pub fn login_uid(pid: u32) -> Option<u32> {
    let uid = read_text(pid, "loginuid").ok()?.trim().parse().ok()?;
    (uid != u32::MAX).then_some(uid)
}

/// The bytes of a file of a process.
pub fn read(pid: u32, file: &str) -> io::Result<Vec<u8>> {
    std::fs::read(path_of(pid, file))
}

/// Opens a file of a process or a thread. The descriptor stays bound to it, even if another one
/// reuses its pid.
pub fn open(pid: u32, file: &str) -> io::Result<File> {
    File::open(path_of(pid, file))
}

fn path_of(pid: u32, file: &str) -> PathBuf {
    format!("/proc/{pid}/{file}").into()
}

/// The current directory of a process.
pub fn current_directory(pid: u32) -> io::Result<PathBuf> {
    std::fs::read_link(path_of(pid, "cwd"))
}

/// The path at which this process finds what another one has at `/`.
pub fn root_directory(pid: u32) -> PathBuf {
    path_of(pid, "root")
}

/// The effective uid of a process.
pub fn owner(pid: u32) -> io::Result<u32> {
    Ok(std::fs::metadata(path_of(pid, ""))?.uid())
}

/// The descriptors of a process, each with what it has open. Those that are closed meanwhile are
/// omitted.
pub fn descriptors(pid: u32) -> io::Result<impl Iterator<Item = io::Result<(u32, PathBuf)>>> {
    Ok(std::fs::read_dir(path_of(pid, "fd"))?.filter_map(|entry| descriptor(entry).transpose()))
}

fn descriptor(entry: io::Result<std::fs::DirEntry>) -> io::Result<Option<(u32, PathBuf)>> {
    let entry = entry?;
    let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
    match std::fs::read_link(entry.path()) {
        Err(error) if is_gone(&error) => Ok(None),
        target => Ok(number.zip(Some(target?))),
    }
}

/// Opens this process's namespace of a kind, such as `mnt`.
pub fn own_namespace(kind: &str) -> io::Result<File> {
    File::open(format!("/proc/self/ns/{kind}"))
}

/// The cgroups of this process, one line for each hierarchy.
pub fn own_cgroups() -> io::Result<String> {
    std::fs::read_to_string("/proc/self/cgroup")
}

/// Whether a path leads through a per-process link, and so means something else to another process.
pub fn is_process_link(path: &Path) -> bool {
    path.starts_with("/proc")
}

/// The file with the id of this boot.
pub const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// The id of this boot.
pub fn boot_id() -> io::Result<String> {
    Ok(std::fs::read_to_string(BOOT_ID_FILE)?.trim().to_owned())
}

/// Whether an error of a file in `/proc/PID` says that the process has exited.
pub fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH)
}

/// The pids of all processes.
pub fn all() -> io::Result<Vec<u32>> {
    let mut pids = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        pids.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    Ok(pids)
}

/// The pids of a process in the node's pid namespace, and in each one below it.
pub fn namespace_pids(pid: u32) -> io::Result<Vec<u32>> {
    let status = read_text(pid, "status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    Ok(line.split_whitespace().filter_map(|number| number.parse().ok()).collect())
}

/// The clock ticks since the boot.
pub fn tick() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec.unsigned_abs() * TICKS_PER_SECOND
        + time.tv_nsec.unsigned_abs() * TICKS_PER_SECOND / 1_000_000_000
}

/// The time since the boot at a clock tick.
pub fn since_boot(tick: u64) -> Duration {
    Duration::from_millis(tick.saturating_mul(1000 / TICKS_PER_SECOND))
}

/// The current tick and the newest pid. This costs one read of a file that stays open.
pub fn moment() -> KernelMoment {
    KernelMoment { last_pid: last_pid(), tick: tick() }
}

fn last_pid() -> Option<u32> {
    static LOAD: OnceLock<Option<File>> = OnceLock::new();
    let file = LOAD.get_or_init(|| File::open("/proc/loadavg").ok()).as_ref()?;
    let mut text = [0; 128];
    let length = file.read_at(&mut text, 0).ok()?;
    std::str::from_utf8(&text[..length]).ok()?.split_whitespace().nth(4)?.parse().ok()
}

impl ProcessStat {
    /// Reads the file of a process. The error is `NotFound` if the process has exited.
    pub fn read(pid: u32) -> io::Result<Self> {
        Self::parse(&read_text(pid, "stat")?).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// `None` if the process has exited.
    pub fn read_if_alive(pid: u32) -> io::Result<Option<Self>> {
        match Self::read(pid) {
            Ok(stat) => Ok((!stat.is_dead).then_some(stat)),
            Err(error) if is_gone(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn id(&self, pid: u32) -> ProcessId {
        ProcessId { pid, start: self.start }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        // The name may have spaces and parentheses.
        let program = text.find('(')?;
        let rest = text.rfind(')')?;
        let fields: Vec<&str> = text.get(rest + 1..)?.split_ascii_whitespace().collect();
        Some(Self {
            program: text.get(program + 1..rest)?.to_owned(),
            // The state is that of the first thread, which may exit before the others.
            is_dead: ["Z", "X"].contains(fields.first()?) && ["0", "1"].contains(fields.get(17)?),
            exit_status: fields.get(49).and_then(|status| status.parse().ok()),
            // A process that is being removed has the session -1.
            session: fields.get(3)?.parse().unwrap_or_default(),
            parent: fields.get(1)?.parse().ok()?,
            start: fields.get(19)?.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_have_parentheses() {
        let text = "7 (a) S (b) R 5 7 7 0 -1 4 0 0 0 0 0 0 0 0 20 0 1 0 1234 0 0";
        let stat = ProcessStat::parse(text).unwrap();
        assert_eq!((stat.program.as_str(), stat.parent, stat.start), ("a) S (b", 5, 1234));
        assert_eq!(ProcessStat::parse("7 (a) R"), None);
    }
}
