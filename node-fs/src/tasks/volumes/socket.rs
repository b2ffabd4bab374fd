//! The sockets on which container engines call the volume plugin. The supervisor holds them, so
//! that requests wait while no worker runs.

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use axum::Router;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;

use super::{Volumes, plugin};
use crate::tasks::servers::{Servers, ShutdownSignal, accept_loop};

/// Starts to serve the sockets.
pub fn serve(servers: &mut Servers, sockets: Vec<UnixListener>, volumes: Arc<Volumes>) {
    start_servers(servers, sockets, &plugin::routes(volumes));
}

/// Answers each request with this error. Without an answer, an engine would wait, also when it
/// starts containers without secrets.
pub fn refuse(servers: &mut Servers, sockets: Vec<UnixListener>, reason: &'static str) {
    start_servers(servers, sockets, &plugin::refusals(reason));
}

fn start_servers(servers: &mut Servers, sockets: Vec<UnixListener>, routes: &Router) {
    for socket in sockets {
        let routes = routes.clone();
        servers.start(|shutdown| async move {
            if let Err(error) = serve_socket(socket, routes, shutdown).await {
                tracing::error!(
                    %error,
                    "the volume plugin failed; containers cannot mount Keyhole volumes"
                );
            }
        });
    }
}

/// Serves one request per connection, because a second request could arrive just as this worker
/// exits.
async fn serve_socket(
    socket: UnixListener,
    routes: Router,
    shutdown: ShutdownSignal,
) -> io::Result<()> {
    let mut server = Builder::new(TokioExecutor::new()).http1_only();
    server.http1().keep_alive(false);
    accept_loop(socket, shutdown, |connection| {
        let server = server.clone();
        let routes = TowerToHyperService::new(routes.clone());
        async move {
            let result = server.serve_connection(TokioIo::new(connection), routes).await;
            if let Err(error) = result {
                tracing::debug!(%error, "cannot answer a container engine's request");
            }
        }
    })
    .await
}
