//! The process that a caller belongs to, with its name and its ancestors.
//!
//! A program such as `cat` often reads a secret for its parent, as in `PW=$(cat /run/secrets/pw)`,
//! and has exited by the time somebody asks who holds the value. So its ancestors are recorded
//! while it waits for the reply to its `open`.

use std::io;

use keyhole_view::readers::{Process, ProcessId};

use crate::kernel::processes::{ProcessStat, read, read_text};

/// In `PW=$(cat pw | tr -d ' ')`, the shell is the second ancestor.
const MAX_ANCESTORS: usize = 16;

/// Reads a process's name and ancestors. `pid` must be the process id, not a thread id.
pub fn inspect_process(pid: u32) -> io::Result<Process> {
    let ProcessStat { program, mut parent, start, .. } = ProcessStat::read(pid)?;
    let cgroup = |pid: u32| read(pid, "cgroup");
    let process_cgroup = cgroup(pid)?;
    let mut ancestors = Vec::new();
    while parent != 0 && ancestors.len() < MAX_ANCESTORS {
        // If the parent has just exited, its own parent is unknown. A parent outside the cgroup,
        // such as the program behind `docker exec`, does not belong to the task.
        let (Ok(stat), Ok(true)) =
            (ProcessStat::read(parent), cgroup(parent).map(|other| other == process_cgroup))
        else {
            break;
        };
        ancestors.push(ProcessId { pid: parent, start: stat.start });
        parent = stat.parent;
    }
    Ok(Process { id: ProcessId { pid, start }, program, ancestors })
}

/// The name of the program that a process runs now. `None` if the process has exited.
pub fn program_of(id: ProcessId) -> Option<String> {
    let stat = ProcessStat::read(id.pid).ok()?;
    (stat.start == id.start && !stat.is_dead).then_some(stat.program)
}

/// The process that a thread belongs to.
pub(super) fn process_of_thread(tid: u32) -> io::Result<u32> {
    let status = read_text(tid, "status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("Tgid:"));
    line.and_then(|pid| pid.trim().parse().ok()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_process_has_a_name_and_ancestors_until_it_exits() {
        let mut child = Command::new("sleep").arg("100").spawn().unwrap();
        // The program has its name when it is executed, shortly after the fork.
        let process = loop {
            let process = inspect_process(child.id()).unwrap();
            if process.program == "sleep" {
                break process;
            }
        };
        let own = inspect_process(std::process::id()).unwrap();
        assert_eq!(process.ancestors[..2], [own.id, own.ancestors[0]]);
        assert_eq!(program_of(process.id).as_deref(), Some("sleep"));
        let other = ProcessId { start: process.id.start + 1, ..process.id };
        assert_eq!(program_of(other), None);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(program_of(process.id), None);
    }

    #[test]
    fn a_thread_belongs_to_its_process() {
        let thread = std::thread::spawn(|| {
            let tid = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
            (tid, process_of_thread(tid).unwrap())
        });
        let (tid, process) = thread.join().unwrap();
        assert_ne!(tid, process);
        assert_eq!(process, std::process::id());
    }
}
