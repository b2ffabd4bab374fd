//! A registry of open connections and their peers, so that a removed peer can be disconnected
//! immediately.
//!
//! Invariant: a connection is in the list before its first request can arrive. It stays in the list
//! until the connection is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::{LiveTls, PeerIdentity, Role};

/// The list of open connections. All clones share one list.
#[derive(Clone, Default)]
pub struct Connections {
    registry: Arc<Mutex<Registry>>,
}

#[derive(Default)]
struct Registry {
    next_key: u64,
    /// The connections by number, so the oldest is first.
    live: BTreeMap<u64, Entry>,
    /// The numbers of those that have no client certificate, and were not closed to make room.
    unauthenticated: BTreeSet<u64>,
}

#[derive(Clone)]
struct Entry {
    peer: Option<Arc<PresentedCertificate>>,
    signal: Arc<CloseSignal>,
}

/// The certificate that a peer sent in the handshake.
pub(super) struct PresentedCertificate {
    pub(super) identity: PeerIdentity,
    /// The certificate chain. The peer's own certificate is first.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// When the certificate chain was accepted.
    pub(super) verified_at: UnixTime,
}

impl Connections {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The connections whose peer has this id in its certificate.
    pub fn for_peer(&self, id: &str) -> SelectedConnections {
        self.select(|peer| peer.is_some_and(|peer| peer.id == id))
    }

    /// The connections whose client certificate `live` no longer trusts. This is slow, because it
    /// verifies every certificate again.
    pub fn untrusted(&self, live: &LiveTls) -> SelectedConnections {
        let verifier = live.client_verifier();
        let entries: Vec<Entry> = self.lock().live.values().cloned().collect();
        let untrusted = entries.into_iter().filter(|entry| {
            entry
                .peer
                .as_ref()
                .is_some_and(|peer| !verifier.still_trusts(&peer.chain, peer.verified_at))
        });
        SelectedConnections(untrusted.map(|entry| entry.signal).collect())
    }

    /// The connections of peers with this role whose id fails `is_member`.
    pub fn for_removed_peers(
        &self,
        role: Role,
        is_member: impl Fn(&str) -> bool,
    ) -> SelectedConnections {
        self.select(|peer| peer.is_some_and(|peer| peer.role == role && !is_member(&peer.id)))
    }

    /// Closes all connections, and returns how many there were.
    pub fn close_all(&self) -> usize {
        self.select(|_| true).close()
    }

    /// The number of open connections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.lock().live.len()
    }

    /// Registers a connection. Beyond `max_unauthenticated` connections without a client
    /// certificate, the oldest of them is closed.
    pub(super) fn register(
        &self,
        peer: Option<Arc<PresentedCertificate>>,
        max_unauthenticated: usize,
    ) -> Registration {
        let signal = Arc::new(CloseSignal::default());
        let mut registry = self.lock();
        let key = registry.next_key;
        registry.next_key += 1;
        if peer.is_none() {
            if registry.unauthenticated.len() >= max_unauthenticated.max(1)
                && let Some(oldest) = registry.unauthenticated.pop_first()
            {
                registry.live[&oldest].signal.close();
            }
            registry.unauthenticated.insert(key);
        }
        registry.live.insert(key, Entry { peer, signal: Arc::clone(&signal) });
        Registration { connections: self.clone(), key, signal }
    }

    fn select(&self, predicate: impl Fn(Option<&PeerIdentity>) -> bool) -> SelectedConnections {
        let registry = self.lock();
        let matching = registry
            .live
            .values()
            .filter(|entry| predicate(entry.peer.as_ref().map(|peer| &peer.identity)));
        SelectedConnections(matching.map(|entry| Arc::clone(&entry.signal)).collect())
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }
}

/// A snapshot of connections to close. Later connections are not included, so a rejected peer can
/// reconnect and learn the reason.
#[must_use = "the connections stay open unless they are closed"]
pub struct SelectedConnections(Vec<Arc<CloseSignal>>);

impl SelectedConnections {
    /// Closes these connections with all calls on them, and returns how many there were.
    pub fn close(self) -> usize {
        for signal in &self.0 {
            signal.close();
        }
        self.0.len()
    }
}

impl fmt::Debug for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connections({} live)", self.count())
    }
}

/// Unregisters its connection when dropped.
pub(super) struct Registration {
    connections: Connections,
    key: u64,
    signal: Arc<CloseSignal>,
}

#[derive(Default)]
struct CloseSignal {
    closed: AtomicBool,
    reader: AtomicWaker,
}

impl CloseSignal {
    fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.reader.wake();
    }
}

impl Registration {
    /// Returns `Ready` if the connection has to be closed. Otherwise, the calling task is woken as
    /// soon as the connection has to be closed.
    pub(super) fn poll_closed(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.signal.reader.register(cx.waker());
        if self.is_closed() { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.signal.closed.load(Ordering::Acquire)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut registry = self.connections.lock();
        registry.live.remove(&self.key);
        registry.unauthenticated.remove(&self.key);
    }
}
