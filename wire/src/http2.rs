//! Starts HTTP/2 on an open connection, and waits until the server responds.
//!
//! Invariant: a [`Channel`] from this module never reconnects.

mod batched_writes;

use std::error::Error as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Error, Uri};
use tower::service_fn;

use crate::format::USER_AGENT;
use batched_writes::BatchedWrites;

/// Why HTTP/2 could not be started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    #[error(transparent)]
    Setup(#[from] Error),
    /// The connection failed with an OS or TLS error.
    #[error(transparent)]
    Stream(io::Error),
    #[error("the connection closed before the server answered")]
    ClosedEarly,
}

/// The connection was already closed when a request was made on it.
#[derive(Debug, thiserror::Error)]
#[error("the connection closed")]
struct ConnectionEnded;

/// Whether a call failed without being sent, because its connection was already closed. Such a call
/// is safe to retry.
#[must_use]
pub fn never_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectionEnded>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Starts HTTP/2 on `stream` and returns once the server has sent its first bytes.
///
/// A server that is stopping may still accept a connection, but never serve it. Without this wait,
/// the first request on such a connection would be lost without an error.
pub async fn handshake<S>(endpoint: Endpoint, stream: S) -> Result<Channel, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (sender, first_read) = oneshot::channel();
    let stream = BatchedWrites::new(FirstRead { stream, sender: Some(sender) });
    let slot = Arc::new(Mutex::new(Some(stream)));
    let connector = service_fn(move |_: Uri| {
        let stream = slot.lock().take();
        async move { stream.map(TokioIo::new).ok_or(ConnectionEnded) }
    });
    let channel = endpoint.user_agent(USER_AGENT)?.connect_with_connector(connector).await?;
    match first_read.await {
        Ok(Ok(())) => Ok(channel),
        Ok(Err(error)) => Err(HandshakeError::Stream(error)),
        Err(_dropped) => Err(HandshakeError::ClosedEarly),
    }
}

/// A stream that reports the result of its first read to [`handshake`].
struct FirstRead<S> {
    stream: S,
    sender: Option<oneshot::Sender<io::Result<()>>>,
}

impl<S: AsyncRead + Unpin> FirstRead<S> {
    /// Reports a write error to [`handshake`] if nothing has been read yet. It first tries to read a
    /// TLS alert from the server, which explains more than "broken pipe".
    fn report_write_error(&mut self, cx: &mut Context<'_>, error: io::Error) -> io::Error {
        let Some(sender) = self.sender.take() else { return error };
        let kind = error.kind();
        let mut scratch = [0; 1];
        let read = Pin::new(&mut self.stream).poll_read(cx, &mut ReadBuf::new(&mut scratch));
        let reason = match read {
            Poll::Ready(Err(reason)) => reason,
            _ => error,
        };
        // The caller may have given up.
        let _ = sender.send(Err(reason));
        kind.into()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FirstRead<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let outcome = std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        let Some(sender) = self.sender.take() else {
            return Poll::Ready(outcome);
        };
        let is_eof = buffer.filled().len() == before;
        // The sends fail harmlessly if the caller has given up.
        Poll::Ready(match outcome {
            Ok(()) => {
                let result = if is_eof { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) };
                let _ = sender.send(result);
                Ok(())
            }
            Err(error) => {
                let kind = error.kind();
                let _ = sender.send(Err(error));
                Err(kind.into())
            }
        })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for FirstRead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let outcome = std::task::ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        Poll::Ready(outcome.map_err(|error| self.report_write_error(cx, error)))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = std::task::ready!(Pin::new(&mut self.stream).poll_flush(cx));
        Poll::Ready(outcome.map_err(|error| self.report_write_error(cx, error)))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
