//! A registry of open connections and their peers, so that a removed peer can be disconnected
//! immediately.
//!
//! Invariant: a connection is in the list before its first request can arrive. It stays in the list
//! until the connection is dropped.

use std::collections::BTreeMap;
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
    list: Arc<Mutex<List>>,
}

#[derive(Default)]
struct List {
    next: u64,
    /// The connections by number, so the oldest is first.
    live: BTreeMap<u64, ListedConnection>,
}

#[derive(Clone)]
struct ListedConnection {
    peer: Option<Arc<PresentedCertificate>>,
    switch: Arc<Switch>,
}

/// The certificate that a peer sent in the handshake.
pub(super) struct PresentedCertificate {
    pub(super) identity: PeerIdentity,
    /// The certificate chain. The peer's own certificate is first.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// When the certificate chain was accepted.
    pub(super) at: UnixTime,
}

impl Connections {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The connections whose peer has this id in its certificate.
    pub fn of_peer(&self, id: &str) -> ChosenConnections {
        self.choose(|peer| peer.is_some_and(|peer| peer.id == id))
    }

    /// The connections whose client certificate `live` no longer trusts. This is slow, because it
    /// verifies every certificate again.
    pub fn strange(&self, live: &LiveTls) -> ChosenConnections {
        let clients = live.clients();
        let all: Vec<ListedConnection> = self.list().live.values().cloned().collect();
        let untrusted = all.into_iter().filter(|listed| {
            listed.peer.as_ref().is_some_and(|peer| !clients.believes(&peer.chain, peer.at))
        });
        ChosenConnections(untrusted.map(|listed| listed.switch).collect())
    }

    /// The connections of peers with this role whose id fails `is_member`.
    pub fn gone(&self, role: Role, stays: impl Fn(&str) -> bool) -> ChosenConnections {
        self.choose(|peer| peer.is_some_and(|peer| peer.role == role && !stays(&peer.id)))
    }

    /// Closes all connections, and returns how many there were.
    pub fn close_all(&self) -> usize {
        self.choose(|_| true).close()
    }

    /// The number of open connections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.list().live.len()
    }

    /// Registers a connection. Beyond `max_unauthenticated` connections without a client
    /// certificate, the oldest of them is closed.
    pub(super) fn register(
        &self,
        peer: Option<Arc<PresentedCertificate>>,
        strangers: usize,
    ) -> Registration {
        let switch = Arc::new(Switch::default());
        let mut list = self.list();
        if peer.is_none() {
            let open = |listed: &&ListedConnection| {
                listed.peer.is_none() && !listed.switch.off.load(Ordering::Acquire)
            };
            if list.live.values().filter(open).count() >= strangers.max(1)
                && let Some(oldest) = list.live.values().find(open)
            {
                oldest.switch.close();
            }
        }
        let key = list.next;
        list.next += 1;
        list.live.insert(key, ListedConnection { peer, switch: Arc::clone(&switch) });
        Registration { connections: self.clone(), key, switch }
    }

    fn choose(&self, predicate: impl Fn(Option<&PeerIdentity>) -> bool) -> ChosenConnections {
        let list = self.list();
        let matching = list
            .live
            .values()
            .filter(|listed| predicate(listed.peer.as_ref().map(|peer| &peer.identity)));
        ChosenConnections(matching.map(|listed| Arc::clone(&listed.switch)).collect())
    }

    fn list(&self) -> MutexGuard<'_, List> {
        self.list.lock()
    }
}

/// A snapshot of connections to close. Later connections are not included, so a rejected peer can
/// reconnect and learn the reason.
#[must_use = "they go on unless they are closed"]
pub struct ChosenConnections(Vec<Arc<Switch>>);

impl ChosenConnections {
    /// Closes these connections with all calls on them, and returns how many there were.
    pub fn close(self) -> usize {
        for switch in &self.0 {
            switch.close();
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
    switch: Arc<Switch>,
}

#[derive(Default)]
struct Switch {
    off: AtomicBool,
    reader: AtomicWaker,
}

impl Switch {
    fn close(&self) {
        self.off.store(true, Ordering::Release);
        self.reader.wake();
    }
}

impl Registration {
    /// Returns `Ready` if the connection has to be closed. Otherwise, the calling task is woken as
    /// soon as the connection has to be closed.
    pub(super) fn poll_closed(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.switch.reader.register(cx.waker());
        if self.is_closed() { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.switch.off.load(Ordering::Acquire)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.connections.list().live.remove(&self.key);
    }
}
