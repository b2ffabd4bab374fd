//! The components of a worker that answer requests on the supervisor's sockets.
//!
//! Invariant: on a graceful shutdown, a worker answers each request that it has begun. New
//! connections wait in the sockets for the next worker. Not every client can retry: a container
//! engine sends an empty request the second time, and systemd mistakes a broken connection for an
//! empty reply.

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// The running servers.
#[derive(Debug, Default)]
pub struct Servers {
    shutdown: Arc<Notify>,
    running: JoinSet<()>,
}

impl Servers {
    /// Starts a server. It gets a future that is ready when the server has to accept no more
    /// connections. It then answers what it has begun, and returns.
    pub fn start<F>(&mut self, serve: impl FnOnce(ShutdownSignal) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let shutdown = self.shutdown.clone().notified_owned();
        self.running.spawn(serve(Box::pin(shutdown)));
    }

    /// Accepts no more connections, and returns when all requests are answered.
    pub async fn shut_down(mut self) {
        self.shutdown.notify_waiters();
        while self.running.join_next().await.is_some() {}
    }
}

/// Resolves when a server has to shut down.
pub type ShutdownSignal = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// Accepts connections until `shutdown`, and returns when all of them are answered.
pub async fn accept_loop<F>(
    listener: UnixListener,
    mut shutdown: ShutdownSignal,
    handler: impl Fn(UnixStream) -> F,
) -> io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, _peer) = accepted?;
                running.spawn(handler(stream));
            }
            Some(_done) = running.join_next() => {}
            () = &mut shutdown => break,
        }
    }
    while running.join_next().await.is_some() {}
    Ok(())
}
