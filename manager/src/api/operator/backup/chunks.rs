//! Sends a backup to an operator, as a stream of chunks.
//!
//! Invariant: a write waits for a slow operator, but not forever.

use std::io::{self, Write};
use std::time::Duration;

use keyhole_proto::v1;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;
use tonic::Status;

type ChunkSender = mpsc::Sender<Result<v1::BackupPart, Status>>;

/// A chunk is sent as soon as it has this many bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// Splits the written bytes into chunks, with backpressure from the client.
pub(crate) struct ChunkWriter {
    sender: ChunkSender,
    /// The next chunk, without its data.
    chunk: v1::BackupPart,
    bytes: Vec<u8>,
    timeout: Duration,
}

impl ChunkWriter {
    pub(crate) fn new(sender: ChunkSender, chunk: v1::BackupPart, timeout: Duration) -> Self {
        Self { sender, chunk, bytes: Vec::new(), timeout }
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let chunk = std::mem::take(&mut self.chunk);
        let chunk = v1::BackupPart { data: std::mem::take(&mut self.bytes).into(), ..chunk };
        Handle::current().block_on(self.sender.send_timeout(Ok(chunk), self.timeout)).map_err(
            |unsent| match unsent {
                SendTimeoutError::Closed(_) => {
                    io::Error::new(io::ErrorKind::BrokenPipe, "the client closed the connection")
                }
                SendTimeoutError::Timeout(_) => {
                    let reason =
                        format!("the client read nothing for {} s", self.timeout.as_secs());
                    io::Error::new(io::ErrorKind::TimedOut, reason)
                }
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client may stop reading, for example if HOST hangs in `keyhole cluster backup - | ssh
    /// HOST`. As long as the backup lasts, the store cannot free old pages. So the backup has to
    /// time out.
    #[tokio::test]
    async fn a_backup_times_out_if_the_client_stops_reading() {
        let (sender, mut receiver) = mpsc::channel(1);
        let mut out =
            ChunkWriter::new(sender, v1::BackupPart::default(), Duration::from_millis(50));
        let written = tokio::task::spawn_blocking(move || {
            out.write_all(&[1; CHUNK_BYTES])?;
            out.write_all(&[2; CHUNK_BYTES])
        });
        let error = written.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
        assert_eq!(receiver.recv().await.unwrap().unwrap().data, [1; CHUNK_BYTES][..]);
        assert!(receiver.recv().await.is_none());
    }
}
