//! A daemon under test: its process, log and exit status.

#![expect(unsafe_code, reason = "a child's death signal can be set only between fork and exec")]

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::test_env::TestEnv;
use crate::wait;

/// How long a test waits for a line in the daemon's output.
const LINE_TIMEOUT: Duration = Duration::from_secs(20);

/// A running daemon. When this value is dropped, the daemon gets SIGTERM. If it does not exit
/// within 5 seconds, it gets SIGKILL.
#[derive(Debug)]
pub struct Daemon {
    name: String,
    child: Child,
    exit_status: Option<ExitStatus>,
    lines: Receiver<String>,
    reader: JoinHandle<()>,
    log: PathBuf,
}

impl Daemon {
    /// Starts the daemon and writes stdout and stderr to a log. If the thread that called this
    /// function exits before the daemon, the daemon gets SIGTERM.
    pub fn start(test_env: &TestEnv, name: &str, mut command: Command) -> Self {
        let log = test_env.log(name);
        let (reader, writer) = std::io::pipe().expect("a pipe");
        command
            .stdin(Stdio::null())
            .stdout(writer.try_clone().expect("a second descriptor"))
            .stderr(writer);
        die_with_parent(&mut command, libc::SIGTERM);
        let child = command.spawn().unwrap_or_else(|error| panic!("cannot start {name}: {error}"));
        // `command` still holds the write end of the pipe. Close it, because otherwise the reader
        // never sees the end of the output.
        drop(command);
        let mut file = File::create(&log).expect("the ground's folder is there");
        let (sender, lines) = channel();
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).into_owned();
                let _ = writeln!(file, "{line}");
                let _ = sender.send(line);
            }
        });
        Self { name: name.to_owned(), child, exit_status: None, lines, reader, log }
    }

    pub fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    /// Everything that the daemon has written so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits for a line that contains this word. Lines that an earlier call has read do not count.
    /// Panics if the daemon exits first.
    pub fn wait_for_word(&mut self, word: &str) -> String {
        let deadline = Instant::now() + LINE_TIMEOUT;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(remaining) {
                Ok(line) => {
                    let mut words = line.split(|c: char| !c.is_ascii_alphanumeric());
                    if words.any(|found| found.eq_ignore_ascii_case(word)) {
                        return line;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    panic!(
                        "{} did not say {word:?} in {LINE_TIMEOUT:?}:\n{}",
                        self.name,
                        self.log()
                    )
                }
                Err(RecvTimeoutError::Disconnected) => {
                    let status = self.wait();
                    panic!("{} ended ({status}) before {word:?}:\n{}", self.name, self.log())
                }
            }
        }
    }

    /// Waits until the daemon logs that it is ready. If the daemon exits before that, the error is
    /// its last line.
    pub fn wait_until_ready(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + LINE_TIMEOUT;
        let mut last = String::new();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(remaining) {
                Ok(line) if line.contains(": ready ") => return Ok(()),
                Ok(line) => last = line,
                Err(RecvTimeoutError::Timeout) => {
                    panic!("{} neither serves nor ends:\n{}", self.name, self.log())
                }
                Err(RecvTimeoutError::Disconnected) => {
                    self.wait();
                    return Err(last);
                }
            }
        }
    }

    /// Waits until the daemon exits by itself.
    pub fn wait(&mut self) -> ExitStatus {
        let name = self.name.clone();
        let status = wait::until(&format!("{name} to end"), || {
            self.exit_status().ok_or_else(|| "it runs".to_owned())
        });
        // The daemon's last lines may still be in the pipe. Wait at most one second for them,
        // because a child that the daemon left behind may keep the pipe open.
        let start = Instant::now();
        while !self.reader.is_finished() && start.elapsed() < Duration::from_secs(1) {
            std::thread::sleep(Duration::from_millis(1));
        }
        status
    }

    /// The exit status, if the daemon has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        if self.exit_status.is_none() {
            self.exit_status = self.child.try_wait().expect("our own child");
        }
        self.exit_status
    }

    /// Sends a signal, unless the daemon has exited.
    pub fn signal(&mut self, signal: Signal) {
        if self.exit_status().is_none() {
            let pid = Pid::from_child(&self.child);
            kill_process(pid, signal).expect("our own child can be signalled");
        }
    }

    /// Sends SIGTERM and waits for the exit.
    pub fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) -> ExitStatus {
        self.signal(Signal::KILL);
        self.wait()
    }

    /// Sends SIGTERM, then SIGKILL if needed, and never panics. Returns whether SIGTERM was enough.
    pub(crate) fn shut_down(&mut self, timeout: Duration) -> bool {
        if self.stop_with(Signal::TERM, timeout) {
            return true;
        }
        eprintln!("{} did not end in {timeout:?} after SIGTERM", self.name);
        self.stop_with(Signal::KILL, timeout);
        false
    }

    /// Sends a signal unless the daemon has exited, and never panics. Returns whether the daemon
    /// exited within the limit.
    pub(crate) fn stop_with(&mut self, signal: Signal, timeout: Duration) -> bool {
        let pid = Pid::from_child(&self.child);
        let mut has_exited =
            || self.exit_status.is_some() || matches!(self.child.try_wait(), Ok(Some(_)) | Err(_));
        if has_exited() {
            return true;
        }
        let _ = kill_process(pid, signal);
        let start = Instant::now();
        while start.elapsed() < timeout {
            if has_exited() {
                return true;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        false
    }

    /// The pids of the daemon's child processes.
    pub fn children(&self) -> Vec<i32> {
        let path = format!("/proc/{0}/task/{0}/children", self.pid());
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.shut_down(Duration::from_secs(5));
    }
}

/// Makes the kernel send `signal` to the new process when the thread that started it exits, so that
/// no process is left when a test is killed.
pub fn die_with_parent(command: &mut Command, signal: i32) {
    let set_death_signal = move || {
        rustix::process::set_parent_process_death_signal(Signal::from_named_raw(signal))?;
        Ok(())
    };
    // SAFETY: this runs after the fork of a process with threads. Until exec, only calls like this
    // single system call are allowed.
    unsafe { command.pre_exec(set_death_signal) };
}

/// The exit code, or 128 + the signal number, as in a shell.
pub(crate) fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}
