//! The parts of a worker that answer requests on the supervisor's sockets.
//!
//! Invariant: a worker that ends as planned answers each request that it has begun. New connections wait
//! in the sockets for the next worker. Not everybody can repeat a request: a container engine sends an
//! empty one the second time, and systemd takes a broken connection for an empty answer.

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// The running servers.
#[derive(Debug, Default)]
pub struct Servers {
    end: Arc<Notify>,
    running: JoinSet<()>,
}

impl Servers {
    /// Starts a server. It gets a future that is ready when the server has to accept no more
    /// connections. It then answers what it has begun, and returns.
    pub fn start<F>(&mut self, serve: impl FnOnce(ShutdownSignal) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let end = self.end.clone().notified_owned();
        self.running.spawn(serve(Box::pin(end)));
    }

    /// Accepts no more connections, and returns when all requests are answered.
    pub async fn finish(mut self) {
        self.end.notify_waiters();
        while self.running.join_next().await.is_some() {}
    }
}

/// Is ready when a server has to end.
pub type ShutdownSignal = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// Accepts connections until `end`, and returns when all of them are answered.
pub async fn answer_each<F>(
    listener: UnixListener,
    mut end: ShutdownSignal,
    answer: impl Fn(UnixStream) -> F,
) -> io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => drop(running.spawn(answer(accepted?.0))),
            Some(_done) = running.join_next() => {}
            () = &mut end => break,
        }
    }
    while running.join_next().await.is_some() {}
    Ok(())
}
