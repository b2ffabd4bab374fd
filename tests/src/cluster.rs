//! Managers under test, each with its own data directory, address and operator socket. Tests also run
//! the CLI against them.

use std::ffi::OsStr;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::Signal;

use crate::clock::{Clock, move_clock};
use crate::command::{CommandOutput, command_on, plain_command, run};
use crate::daemon::{Daemon, die_with_parent};
use crate::network::Network;
use crate::network::free_address;
use crate::operator::create_secrets;
use crate::relay::Relay;
use crate::test_env::TestEnv;
use crate::wait;

/// The number in the directory name of the next manager that joins a cluster.
static NEXT_MANAGER: AtomicU32 = AtomicU32::new(2);

/// One manager of a cluster, with functions that run the CLI against this manager. Each other
/// manager of the cluster has a `Cluster` value of its own.
#[derive(Debug)]
pub struct Cluster {
    manager: Daemon,
    address: SocketAddr,
    listen: SocketAddr,
    socket: PathBuf,
    data: PathBuf,
    args: Vec<String>,
    env: Vec<(String, String)>,
    command_prefix: Vec<String>,
    days: i32,
    test_env: Arc<TestEnv>,
}

/// Where and how a manager runs.
struct Placement {
    /// The address that other managers and nodes use.
    address: SocketAddr,
    listen: SocketAddr,
    /// The command prefix that runs the manager on its host ([`Network::command_prefix`]). Empty
    /// for this machine.
    command_prefix: Vec<String>,
    env: Vec<(String, String)>,
}

impl Placement {
    fn local(env: Vec<(String, String)>) -> Self {
        let address = free_address();
        Self { address, listen: address, command_prefix: Vec::new(), env }
    }

    /// A manager that nodes and other managers reach only through a relay.
    fn behind(relay: &Relay) -> Self {
        let local = Self::local(Vec::new());
        relay.forward_to(local.listen);
        Self { address: relay.address(), ..local }
    }
}

fn wait_for_voters(managers: &[Cluster]) {
    wait::until("all managers to vote", || {
        let roles = managers[0].ok(["manager", "ls", "--format", "{{.Role}}"]);
        if roles == "Voter\n".repeat(managers.len()) { Ok(()) } else { Err(roles) }
    });
}

impl Cluster {
    /// Starts a new cluster with one manager, and waits until the manager is ready.
    pub fn start() -> Self {
        Self::start_on(Arc::new(TestEnv::new()))
    }

    /// As [`Cluster::start`], but shares the directory, cgroup and logs of an existing [`TestEnv`].
    pub fn start_on(test_env: Arc<TestEnv>) -> Self {
        Self::start_with(test_env, &[])
    }

    /// As [`Cluster::start_on`], with more arguments for `keyhole manager run`. Later starts of
    /// this manager use them too.
    pub fn start_with(test_env: Arc<TestEnv>, args: &[&str]) -> Self {
        Self::start_with_vars(test_env, args, Vec::new())
    }

    /// As [`Cluster::start_with`], with more environment variables.
    pub fn start_with_vars(
        test_env: Arc<TestEnv>,
        args: &[&str],
        env: Vec<(String, String)>,
    ) -> Self {
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        Self::bootstrap(test_env, Placement::local(env), &args)
    }

    fn bootstrap(test_env: Arc<TestEnv>, placement: Placement, args: &[String]) -> Self {
        let Placement { address, listen, command_prefix, env } = placement;
        let socket = test_env.dir().join("m.sock");
        let data = test_env.dir().join("m");
        let mut command = manager_command(&command_prefix, &data, (listen, address), &socket);
        if !args.iter().any(|arg| arg == "--kubernetes") {
            command.arg("--init");
        }
        command.args(args).envs(env.iter().cloned());
        let mut manager = Daemon::start(&test_env, "manager", command);
        manager.wait_for_word("ready");
        let args = args.to_vec();
        Self {
            manager,
            address,
            listen,
            socket,
            data,
            args,
            env,
            command_prefix,
            days: 0,
            test_env,
        }
    }

    /// Starts a cluster of this many managers, and waits until all of them are voters.
    pub fn start_many(managers: usize) -> Vec<Self> {
        let mut all = vec![Self::start()];
        while all.len() < managers {
            let next = all[0].join();
            all.push(next);
        }
        wait_for_voters(&all);
        all
    }

    /// Starts a cluster with as many managers as there are clocks. The first manager runs on the
    /// first host of the network with the first clock, and so on. Waits until all managers vote.
    pub fn start_on_network(
        test_env: &Arc<TestEnv>,
        network: &Network,
        clocks: &[Clock],
    ) -> Vec<Self> {
        let placement = |host: usize| Placement {
            address: network.address(host),
            listen: network.address(host),
            command_prefix: network.command_prefix(host),
            env: clocks[host].environment(),
        };
        let mut all = vec![Self::bootstrap(test_env.clone(), placement(0), &[])];
        for host in 1..clocks.len() {
            let next = all[0].join_at(placement(host));
            all.push(next);
        }
        wait_for_voters(&all);
        all
    }

    /// Starts a cluster of this many managers with slow connections, and waits until all of them
    /// vote. Each message to another manager arrives after `delay`, and so does its answer.
    pub fn start_with_latency(managers: usize, delay: Duration) -> Vec<Self> {
        let first = Placement::behind(&Relay::with_delay(delay));
        let mut all = vec![Self::bootstrap(Arc::new(TestEnv::new()), first, &[])];
        while all.len() < managers {
            let next = all[0].join_behind(&Relay::with_delay(delay));
            all.push(next);
        }
        wait_for_voters(&all);
        all
    }

    /// The index of the leader, as reported by any of the managers.
    pub fn leader(managers: &[Self]) -> usize {
        wait::until("a leader", || {
            let args = ["manager", "ls", "-f", "status=leader", "--format", "{{.Address}}"];
            for manager in managers {
                let leader = manager.keyhole(args).stdout;
                let index =
                    managers.iter().position(|other| other.address().to_string() == leader.trim());
                if let Some(index) = index {
                    return Ok(index);
                }
            }
            Err("none".to_owned())
        })
    }

    /// Clears the extra arguments, for later starts and for the managers that join this one.
    pub fn clear_args(&mut self) {
        self.args.clear();
    }

    /// Starts another manager that joins this manager's cluster, and waits until it is ready.
    pub fn join(&self) -> Self {
        self.join_at(Placement {
            command_prefix: self.command_prefix.clone(),
            ..Placement::local(self.env.clone())
        })
    }

    /// As [`Cluster::join`], but nodes and other managers reach the new manager only through a
    /// relay.
    pub fn join_behind(&self, relay: &Relay) -> Self {
        self.join_at(Placement::behind(relay))
    }

    fn join_at(&self, placement: Placement) -> Self {
        let number = NEXT_MANAGER.fetch_add(1, Ordering::Relaxed);
        let dir = self.test_env.dir();
        let socket = dir.join(format!("m{number}.sock"));
        let data = dir.join(format!("m{number}"));
        let token = dir.join(format!("m{number}.token"));
        fs::write(&token, self.ok(["cluster", "join-token", "-q", "manager"])).expect("our folder");
        let Placement { address, listen, command_prefix, env } = placement;
        let mut command = manager_command(&command_prefix, &data, (listen, address), &socket);
        command.args(["--join", &self.address.to_string(), "--token-file"]).arg(&token);
        command.args(&self.args).envs(env.iter().cloned());
        let mut manager = Daemon::start(&self.test_env, "manager", command);
        manager.wait_for_word("ready");
        let args = self.args.clone();
        let test_env = self.test_env.clone();
        Self {
            manager,
            address,
            listen,
            socket,
            data,
            args,
            env,
            command_prefix,
            days: 0,
            test_env,
        }
    }

    /// The directory, cgroup and logs of this test.
    pub fn test_env(&self) -> &Arc<TestEnv> {
        &self.test_env
    }

    /// The address where nodes and other managers reach this manager.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The path of the operator socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn manager(&mut self) -> &mut Daemon {
        &mut self.manager
    }

    /// Sends a signal, and waits for the manager to exit.
    pub fn stop(&mut self, signal: Signal) -> ExitStatus {
        self.manager.signal(signal);
        self.manager.wait()
    }

    /// Stops the manager with a signal, and starts it again with the same directory and address.
    pub fn restart(&mut self, signal: Signal) {
        self.stop(signal);
        self.resume();
    }

    /// Changes the address for later starts. After the next start, nodes and managers that know
    /// only the old address do not find this manager.
    pub fn set_address(&mut self, address: SocketAddr) {
        self.listen = address;
        self.address = address;
    }

    /// Sets the manager's clock to this many days after today, for later starts.
    pub fn set_days(&mut self, days: i32) {
        self.days = days;
    }

    /// Starts a stopped manager, and waits until it says that it is locked.
    pub fn resume_locked(&mut self) {
        self.resume_locked_with(&[]);
    }

    /// As [`Cluster::resume_locked`], with more arguments for this start only.
    pub fn resume_locked_with(&mut self, args: &[&str]) {
        self.spawn(args);
        self.manager.wait_for_word("locked");
    }

    /// Starts a stopped manager that has to fail, and returns its log.
    pub fn fails_to_start(&mut self) -> String {
        self.spawn(&[]);
        self.manager.wait();
        self.manager.log()
    }

    /// Starts a stopped manager, and waits until it is ready.
    pub fn resume(&mut self) {
        self.resume_with(&[]);
    }

    /// As [`Cluster::resume`], with more arguments for this start only.
    pub fn resume_with(&mut self, args: &[&str]) {
        self.spawn(args);
        self.manager.wait_for_word("ready");
    }

    fn spawn(&mut self, args: &[&str]) {
        let at = (self.listen, self.address);
        let mut command = manager_command(&self.command_prefix, &self.data, at, &self.socket);
        command.args(args).args(&self.args).envs(self.env.iter().cloned());
        move_clock(&mut command, self.days);
        self.manager = Daemon::start(&self.test_env, "manager", command);
    }

    /// Returns a join token for a new node.
    pub fn node_token(&self) -> String {
        self.ok(["cluster", "join-token", "-q", "worker"]).trim().to_owned()
    }

    /// A token that tests can compare. Any other contains its expiry, and so differs from second to second.
    pub fn lasting_node_token(&self) -> String {
        self.ok(["cluster", "join-token", "-q", "--expiry=never", "node"]).trim().to_owned()
    }

    /// Creates secrets with these names, all with the same value.
    pub fn create_secrets(&self, names: impl IntoIterator<Item = String>, value: &[u8]) {
        create_secrets(&self.socket, names, value);
    }

    /// A command that runs the CLI against this manager.
    pub fn command<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        let mut command = plain_command();
        command.arg("--host").arg(format!("unix://{}", self.socket.display())).args(args);
        die_with_parent(&mut command, libc::SIGKILL);
        command
    }

    /// Runs the CLI with an empty standard input.
    pub fn keyhole<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> CommandOutput {
        self.keyhole_with(args, b"")
    }

    /// Runs the CLI with these bytes on standard input.
    pub fn keyhole_with<S: AsRef<OsStr>>(
        &self,
        args: impl IntoIterator<Item = S>,
        stdin: &[u8],
    ) -> CommandOutput {
        run(self.command(args), stdin)
    }

    /// Runs the CLI and returns its stdout. Panics if the command fails.
    #[track_caller]
    pub fn ok<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> String {
        self.ok_with(args, b"")
    }

    /// As [`Cluster::ok`], with these bytes on standard input.
    #[track_caller]
    pub fn ok_with<S: AsRef<OsStr>>(
        &self,
        args: impl IntoIterator<Item = S>,
        stdin: &[u8],
    ) -> String {
        let args: Vec<_> = args.into_iter().map(|arg| arg.as_ref().to_owned()).collect();
        let output = self.keyhole_with(&args, stdin);
        assert_eq!(output.code, 0, "keyhole {args:?} failed: {}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Runs the CLI and returns its one message on stderr, with its indented details. Panics unless
    /// the exit code is 1.
    #[track_caller]
    pub fn refused<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> String {
        self.refused_with(args, b"")
    }

    /// As [`Cluster::refused`], with these bytes on standard input.
    #[track_caller]
    pub fn refused_with<S: AsRef<OsStr>>(
        &self,
        args: impl IntoIterator<Item = S>,
        stdin: &[u8],
    ) -> String {
        let args: Vec<_> = args.into_iter().map(|arg| arg.as_ref().to_owned()).collect();
        let output = self.keyhole_with(&args, stdin);
        assert_eq!(output.code, 1, "keyhole {args:?}: {}{}", output.stdout, output.stderr);
        let errors = output.stderr.trim_end().lines().filter(|line| !line.starts_with("  "));
        assert_eq!(errors.count(), 1, "one error, with indented details: {}", output.stderr);
        output.stderr.trim_end().to_owned()
    }
}

/// Uses SIGKILL. After SIGTERM, a leader waits up to 3 seconds to transfer leadership, which is
/// pointless when all managers are being stopped.
impl Drop for Cluster {
    fn drop(&mut self) {
        self.manager.stop_with(Signal::KILL, Duration::from_secs(5));
    }
}

/// `keyhole manager run`, which listens on `listen` and advertises `address`.
fn manager_command(
    command_prefix: &[String],
    data: &Path,
    (listen, address): (SocketAddr, SocketAddr),
    socket: &Path,
) -> Command {
    let mut command = command_on(command_prefix);
    command.args(["manager", "run", "--data-dir"]).arg(data);
    command.arg("--listen").arg(listen.to_string()).arg("--socket").arg(socket);
    if address != listen {
        command.arg("--advertise").arg(address.to_string());
    }
    command
}
