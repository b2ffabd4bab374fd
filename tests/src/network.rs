//! A private network for one test. Each host is a network namespace, and all hosts are on one
//! bridge. Connections between the hosts can be cut, in one or both directions, and slowed down.
//!
//! A namespace lives as long as the process that holds it, and these processes exit with the test.
//! A cut is a blackhole route: packets disappear, and the connections see only silence.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use crate::daemon::die_with_parent;
use crate::wait;

/// A network namespace, and the process that keeps it alive. This process only waits for the end of
/// its input.
#[derive(Debug)]
struct Namespace {
    holder: Child,
}

impl Namespace {
    fn new() -> Self {
        let mut command = Command::new("unshare");
        command.args(["--net", "cat"]).stdin(Stdio::piped()).stdout(Stdio::null());
        die_with_parent(&mut command, libc::SIGKILL);
        let holder = command.spawn().expect("unshare is there");
        let namespace = Self { holder };
        let own = std::fs::read_link("/proc/self/ns/net").expect("proc is mounted");
        wait::until("a network namespace", || {
            let now = std::fs::read_link(namespace.path()).map_err(|error| error.to_string())?;
            if now == own { Err("not yet".to_owned()) } else { Ok(()) }
        });
        namespace
    }

    fn path(&self) -> String {
        format!("/proc/{}/ns/net", self.holder.id())
    }

    fn ip(&self, command_line: &str) {
        self.run(&format!("ip {command_line}"));
    }

    /// Runs a command in the namespace. Panics if the command fails.
    fn run(&self, command_line: &str) {
        let output = self.try_run(command_line);
        assert!(
            output.status.success(),
            "{command_line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    fn try_run(&self, command_line: &str) -> std::process::Output {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.path())).args(command_line.split(' '));
        command.output().expect("nsenter is there")
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Some hosts that are connected by a bridge.
#[derive(Debug)]
pub struct Network {
    hosts: Vec<Namespace>,
    hub: Namespace,
}

impl Network {
    /// Creates a network with this many hosts, numbered from 0. Every host can reach every other
    /// host.
    pub fn new(hosts: usize) -> Self {
        let hub = Namespace::new();
        hub.ip("link add hub type bridge");
        hub.ip("link set hub up");
        let hosts: Vec<Namespace> = (0..hosts).map(|_| Namespace::new()).collect();
        for (at, host) in hosts.iter().enumerate() {
            let pid = host.holder.id();
            hub.ip(&format!("link add line{at} type veth peer name eth0 netns {pid}"));
            hub.ip(&format!("link set line{at} master hub up"));
            host.ip(&format!("addr add {}/24 dev eth0", address(at)));
            host.ip("link set eth0 up");
            host.ip("link set lo up");
        }
        Self { hosts, hub }
    }

    /// The number of hosts.
    pub fn hosts(&self) -> usize {
        self.hosts.len()
    }

    /// The address where the manager of a host listens.
    pub fn address(&self, host: usize) -> SocketAddr {
        (address(host), 7070).into()
    }

    /// The command prefix that runs a command on a host.
    pub fn command_prefix(&self, host: usize) -> Vec<String> {
        vec!["nsenter".to_owned(), format!("--net={}", self.hosts[host].path())]
    }

    /// From now on, nothing that host `from` sends reaches host `to`.
    pub fn cut(&self, from: usize, to: usize) {
        self.hosts[from].ip(&format!("route replace blackhole {}/32", address(to)));
    }

    /// Cuts a host off from all others, in both directions.
    pub fn isolate(&self, host: usize) {
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            self.cut(host, other);
            self.cut(other, host);
        }
    }

    /// As [`Self::isolate`], but the host notices it at once where the kernel can close its
    /// sockets.
    pub fn unplug(&self, host: usize) {
        self.isolate(host);
        let _without_kernel_support = self.hosts[host].try_run("ss --tcp --kill");
    }

    /// Limits a host to 50 kB per second in each direction. Packets wait for up to 0.4 s. Packets
    /// that would wait longer are lost.
    pub fn slow(&self, host: usize) {
        const QDISC: &str = "root tbf rate 400kbit burst 5kb latency 400ms";
        self.hosts[host].run(&format!("tc qdisc replace dev eth0 {QDISC}"));
        self.hub.run(&format!("tc qdisc replace dev line{host} {QDISC}"));
    }

    /// Silently drops the packets of more than 1,000 bytes that this host sends or should receive,
    /// as a tunnel with a wrong MTU does.
    pub fn drop_large_packets(&self, host: usize) {
        for host in &self.hosts {
            host.ip("link set eth0 gso_max_segs 1");
        }
        self.hub.ip(&format!("link set line{host} mtu 1000"));
    }

    /// Removes all partitions and rate limits.
    pub fn heal(&self) {
        for (from, host) in self.hosts.iter().enumerate() {
            // Ignore errors: the connection may not have been slowed down.
            let _ = host.try_run("tc qdisc del dev eth0 root");
            let _ = self.hub.try_run(&format!("tc qdisc del dev line{from} root"));
            for to in (0..self.hosts.len()).filter(|to| *to != from) {
                // Ignore errors: this direction may not have been cut.
                let _ = host.try_run(&format!("ip route del blackhole {}/32", address(to)));
            }
        }
    }
}

fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, u8::try_from(host + 1).expect("few hosts"))
}

/// A loopback address that no other test process uses, because the IP address contains this
/// process's pid. No two calls return the same one.
pub fn free_address() -> SocketAddr {
    static TAKEN: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    let pid = std::process::id();
    let host = Ipv4Addr::new(127, 64 | (pid >> 16) as u8, (pid >> 8) as u8, pid as u8);
    loop {
        // If another thread forks now, its child keeps the socket until `exec`. A listening socket
        // would block the port for that long.
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).expect("a socket has this option");
        socket.bind((host, 0).into()).expect("a loopback address");
        let address = socket.local_addr().expect("it is bound");
        if TAKEN.lock().expect("no panic while it is held").insert(address) {
            return address;
        }
    }
}
