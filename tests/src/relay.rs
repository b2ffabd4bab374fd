//! A relay in front of a manager's port. It counts the bytes in both directions, including TLS, and
//! can delay them like a slow network, or block large transfers.
//!
//! The manager advertises the relay's address, so every peer connects through the relay.
//!
//! Invariant: every byte is counted before it is forwarded. So the count includes everything that a
//! receiver has got.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use crate::network::free_address;

/// The number of chunks buffered in each direction before the sender blocks.
const QUEUE_CAPACITY: usize = 1024;

/// A connection counts as a large transfer once it has carried this many bytes in one direction.
/// Heartbeats need minutes for that.
const LARGE_TRANSFER_BYTES: usize = 256 << 10;

/// How the relay slows down what it forwards.
#[derive(Debug, Clone, Copy)]
struct Link {
    delay: Duration,
    /// Bytes per second, on each connection and in each direction.
    rate: Option<u32>,
}

impl Link {
    fn transfer_time(&self, bytes: usize) -> Duration {
        match self.rate {
            Some(rate) => Duration::from_secs_f64(bytes as f64 / f64::from(rate)),
            None => Duration::ZERO,
        }
    }
}

/// The relay. Its threads run until the process ends.
#[derive(Debug)]
pub struct Relay {
    listener: TcpListener,
    bytes: Arc<AtomicU64>,
    /// Large transfers wait while this is locked for writing.
    gate: Arc<RwLock<()>>,
    link: Link,
}

impl Default for Relay {
    fn default() -> Self {
        Self::with_delay(Duration::ZERO)
    }
}

impl Relay {
    /// A relay that delays everything by this time, in each direction.
    pub fn with_delay(delay: Duration) -> Self {
        Self::new(Link { delay, rate: None })
    }

    /// A relay that forwards this many bytes per second, on each connection and in each direction.
    pub fn with_rate(rate: u32) -> Self {
        Self::new(Link { delay: Duration::ZERO, rate: Some(rate) })
    }

    fn new(link: Link) -> Self {
        let listener = TcpListener::bind(free_address()).expect("a loopback address");
        Self { listener, bytes: Arc::default(), gate: Arc::default(), link }
    }

    /// The address where the relay listens.
    pub fn address(&self) -> SocketAddr {
        self.listener.local_addr().expect("it is bound")
    }

    /// From now on, forwards each new connection to `target`.
    pub fn forward_to(&self, target: SocketAddr) {
        let listener = self.listener.try_clone().expect("a descriptor is left");
        let count = Arc::clone(&self.bytes);
        let gate = Arc::clone(&self.gate);
        let link = self.link;
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let count = Arc::clone(&count);
                let gate = Arc::clone(&gate);
                thread::spawn(move || relay_connection(&client, target, &count, &gate, link));
            }
        });
    }

    /// Runs `work` while no large transfer gets through. Other connections keep working, so a
    /// manager still answers heartbeats, but does not receive a large log entry.
    pub fn blocking_large_transfers<T>(&self, work: impl FnOnce() -> T) -> T {
        let _closed = self.gate.write().expect("no earlier panic");
        work()
    }

    /// The number of bytes forwarded so far, in both directions.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst)
    }
}

fn relay_connection(
    client: &TcpStream,
    target: SocketAddr,
    count: &Arc<AtomicU64>,
    gate: &Arc<RwLock<()>>,
    link: Link,
) {
    // Opening a TCP connection takes one round trip, which is twice the delay.
    thread::sleep(link.delay * 2);
    // If the target refuses the connection, close the connection of the peer too.
    let Ok(server) = TcpStream::connect(target) else { return };
    for (from, to) in [(client, &server), (&server, client)] {
        for end in [from, to] {
            end.set_nodelay(true).expect("a TCP connection");
        }
        let from = from.try_clone().expect("descriptors are left");
        let to = to.try_clone().expect("descriptors are left");
        let count = Arc::clone(count);
        let gate = Arc::clone(gate);
        thread::spawn(move || forward(from, to, &count, gate, link));
    }
}

fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    count: &AtomicU64,
    gate: Arc<RwLock<()>>,
    link: Link,
) {
    let (sender, receiver) = sync_channel::<(Instant, Vec<u8>)>(QUEUE_CAPACITY);
    thread::spawn(move || {
        let mut carried = 0;
        for (at, bytes) in receiver {
            carried += bytes.len();
            if carried > LARGE_TRANSFER_BYTES {
                drop(gate.read());
            }
            thread::sleep(
                at.saturating_duration_since(Instant::now()) + link.transfer_time(bytes.len()),
            );
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        // Ignore errors: the connection may be closed already.
        let _ = to.shutdown(Shutdown::Write);
    });
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        count.fetch_add(read as u64, Ordering::SeqCst);
        if sender.send((Instant::now() + link.delay, buffer[..read].to_vec())).is_err() {
            break;
        }
    }
}
