//! The test's handle to a probe. It sends requests, and waits for each answer until a deadline.
//! When the handle is dropped, the probe is killed.

use std::cell::RefCell;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::binary::probe_binary;
use crate::daemon::{die_with_parent, exit_code};
use crate::probe_protocol::{Errno, ProbeRequest, ProbeResponse};
use crate::test_env::TestEnv;

/// How long one answer may take. If a mount hangs, the test fails after this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A file descriptor of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fd(pub i32);

/// A process that makes system calls when the test asks. When this value is dropped, the process is
/// killed.
#[derive(Debug)]
pub struct Probe {
    child: RefCell<Child>,
    input: RefCell<Option<ChildStdin>>,
    responses: Receiver<String>,
    log: PathBuf,
    pid: i32,
    pub(crate) test_env: Arc<TestEnv>,
}

/// Describes a probe that could not be started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunFailed {
    pub code: i32,
    pub stderr: String,
}

impl Probe {
    /// Starts a probe in the cgroup of the test process, so the probe belongs to no task.
    pub fn outsider(test_env: &Arc<TestEnv>) -> Self {
        let command = Command::new(probe_binary());
        Self::start(test_env, "outsider", command).expect("the probe runs")
    }

    /// Starts a probe and moves it into this cgroup.
    pub fn in_cgroup(test_env: &Arc<TestEnv>, cgroup: &Path) -> Self {
        let probe = Self::outsider(test_env);
        probe.join(cgroup);
        probe
    }

    /// Starts a probe through a command that eventually executes its binary, such as `keyhole run
    /// -- probe`.
    pub fn start(
        test_env: &Arc<TestEnv>,
        name: &str,
        mut command: Command,
    ) -> Result<Self, RunFailed> {
        let log = test_env.log(name);
        let file = File::create(&log).expect("the ground's folder is there");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(file);
        die_with_parent(&mut command, libc::SIGKILL);
        let mut child = command.spawn().expect("the command can be started");
        let input = RefCell::new(child.stdin.take());
        let output = child.stdout.take().expect("it is piped");
        let (sender, responses) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        let test_env = Arc::clone(test_env);
        let mut probe =
            Self { child: RefCell::new(child), input, responses, log, pid: 0, test_env };
        // Wait longer for the first line than for later answers, because the command may be
        // `keyhole run --wait`.
        match probe.responses.recv_timeout(2 * RESPONSE_TIMEOUT) {
            Ok(line) => {
                probe.pid = line.parse().expect("a probe says its pid first");
                Ok(probe)
            }
            Err(_) => Err(probe.failure()),
        }
    }

    fn failure(&self) -> RunFailed {
        let mut child = self.child.borrow_mut();
        // Stdout may close shortly before the process exits. Wait for the exit code, but only
        // briefly, because the process may hang.
        let start = std::time::Instant::now();
        let mut exit_status = None;
        while exit_status.is_none() && start.elapsed() < Duration::from_secs(2) {
            exit_status = child.try_wait().ok().flatten();
            std::thread::yield_now();
        }
        let code = exit_status.map_or(-1, exit_code);
        RunFailed { code, stderr: std::fs::read_to_string(&self.log).unwrap_or_default() }
    }

    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// The directory of the probe's cgroup.
    pub fn cgroup(&self) -> PathBuf {
        let text =
            std::fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).expect("the probe lives");
        let path = text.lines().find_map(|line| line.strip_prefix("0::/"));
        crate::cgroup::cgroup_root().join(path.expect("it is in the v2 hierarchy"))
    }

    /// Starts another process in the same task: in the same mount namespace and the same cgroup.
    pub fn spawn_sibling(&self) -> Self {
        let mut command = Command::new("nsenter");
        command.arg(format!("--mount=/proc/{}/ns/mnt", self.pid)).arg(probe_binary());
        let sibling = Self::start(&self.test_env, "mate", command).expect("the probe runs");
        sibling.join(&self.cgroup());
        sibling
    }

    /// The temporary directory of the test, which is outside the mount.
    pub fn scratch(&self) -> &Path {
        self.test_env.dir()
    }

    /// Makes one request and waits for the answer.
    #[track_caller]
    pub fn request(&self, request: &ProbeRequest) -> Result<ProbeResponse, Errno> {
        self.send(request);
        self.receive(request)
    }

    /// Sends a request that may take long. [`Probe::receive`] returns the answer.
    #[track_caller]
    pub fn send(&self, request: &ProbeRequest) {
        let line = serde_json::to_string(request).expect("a request is plain data");
        let mut input = self.input.borrow_mut();
        let input = input.as_mut().expect("it was not told to end");
        writeln!(input, "{line}").expect("the probe lives");
    }

    /// Waits for the answer to a request that [`Probe::send`] has sent.
    #[track_caller]
    pub fn receive(&self, request: &ProbeRequest) -> Result<ProbeResponse, Errno> {
        let Ok(line) = self.responses.recv_timeout(RESPONSE_TIMEOUT) else {
            let failed = self.failure();
            panic!(
                "{request:?} had no answer in {RESPONSE_TIMEOUT:?} from probe {}: {failed:?}",
                self.pid
            );
        };
        match serde_json::from_str(&line).expect("a probe answers in JSON") {
            ProbeResponse::Failed(errno) => Err(errno),
            response => Ok(response),
        }
    }

    /// Closes the probe's stdin, which makes it exit, and returns the exit code.
    pub fn exit(self) -> i32 {
        self.input.borrow_mut().take();
        let status = self.child.borrow_mut().wait().expect("our own child");
        exit_code(status)
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        let child = self.child.get_mut();
        let _ = child.kill();
        let start = std::time::Instant::now();
        // Do not wait forever. If the process hangs in a mount, it exits only when that mount's
        // node is stopped.
        while matches!(child.try_wait(), Ok(None)) && start.elapsed() < Duration::from_secs(5) {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}
