//! Sends the frames of a request together.
//!
//! hyper flushes a request's headers, its body and its end one by one. Each flush costs a TLS record,
//! a system call and a wake-up of the server.
//!
//! Invariant: a flush waits only for tasks that are ready to run, never for a timer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};
use tokio::task::yield_now;

/// The content of the largest TLS record.
const BUFFER_BYTES: usize = 16 << 10;

/// A stream whose flush first lets other tasks add to what was written.
pub(super) struct BatchedWrites<S> {
    stream: BufWriter<S>,
    pause: Option<BoxFuture<'static, ()>>,
}

impl<S: AsyncWrite> BatchedWrites<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream: BufWriter::with_capacity(BUFFER_BYTES, stream), pause: None }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for BatchedWrites<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BatchedWrites<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.pause = Some(yield_now().boxed());
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.poll_unpin(cx));
            self.pause = None;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use keyhole_proto::v1;
    use keyhole_proto::v1::peer_client::PeerClient;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tonic::transport::Endpoint;

    use crate::http2::handshake;

    /// Frames as in RFC 9113, section 4.1: length, type, flags and stream.
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const SETTINGS_ACK: [u8; 9] = [0, 0, 0, 4, 1, 0, 0, 0, 0];
    const END_OF_FIRST_STREAM: [u8; 9] = [0, 0, 0, 0, 1, 0, 0, 0, 1];

    #[tokio::test]
    async fn a_request_arrives_in_one_piece() {
        let (client, mut server) = duplex(1 << 16);
        server.write_all(&SETTINGS).await.unwrap();
        let channel = handshake(Endpoint::from_static("http://peer"), client).await.unwrap();
        let mut received = Vec::with_capacity(1 << 16);
        while !received.windows(9).any(|frame| frame == SETTINGS_ACK) {
            server.read_buf(&mut received).await.unwrap();
        }

        let reading = tokio::spawn(async move {
            received.clear();
            server.read_buf(&mut received).await.unwrap();
            received
        });
        let request = v1::WatchSessionsRequest { nodes: vec!["n".repeat(2000)], revision: None };
        tokio::spawn(async move { PeerClient::new(channel).watch_sessions(request).await });
        let first_read = reading.await.unwrap();
        assert!(first_read.len() > 2000, "{}", first_read.len());
        assert!(first_read.ends_with(&END_OF_FIRST_STREAM));
    }
}
