//! Corrects the kubelet's requests before the HTTP/2 library sees them. When the kubelet registers
//! a driver, it sends the socket's path as `:authority`, and `h2` refuses such a request
//! (hyperium/h2, pull request 487).
//!
//! Invariant: the new value is never longer than the old one. So the server's table of earlier
//! headers keeps each entry at least as long as the kubelet's does, and later requests can refer to
//! it (RFC 7541, 4.4).

use std::io;
use std::ops::Range;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// The default of SETTINGS_MAX_FRAME_SIZE, which the server does not raise.
const MAX_FRAME_BYTES: usize = 16 << 10;
const HEADERS_FRAME: u8 = 1;
/// The flags for padding and priority, with which the headers would begin later. gRPC uses neither.
const PADDED_OR_PRIORITY: u8 = 0x28;
/// The index of `:authority` in the HPACK static table.
const AUTHORITY: usize = 1;
/// A string of one letter.
const REPLACEMENT: [u8; 2] = [1, b'k'];

/// Wraps a connection, so that each request has a valid authority.
pub(super) fn rewrite(mut kubelet: UnixStream) -> DuplexStream {
    let (served, server) = tokio::io::duplex(MAX_FRAME_BYTES);
    tokio::spawn(async move {
        let (from_kubelet, mut to_kubelet) = kubelet.split();
        let (mut from_server, to_server) = tokio::io::split(server);
        // Whichever end closes, the other one sees that.
        tokio::select! {
            _ = forward(from_kubelet, to_server) => {}
            _ = tokio::io::copy(&mut from_server, &mut to_kubelet) => {}
        }
    });
    served
}

pub(crate) async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    loop {
        let mut header = [0; FRAME_HEADER_BYTES];
        from.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, ..] = header;
        let length = usize::from(u16::from_be_bytes([middle, low]));
        if high != 0 || length > MAX_FRAME_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut body = vec![0; length];
        from.read_exact(&mut body).await?;
        if kind == HEADERS_FRAME
            && flags & PADDED_OR_PRIORITY == 0
            && let Some(value) =
                find_authority(&body).filter(|value| value.len() > REPLACEMENT.len())
        {
            body.splice(value, REPLACEMENT);
            let length = u16::try_from(body.len()).map_err(io::Error::other)?;
            header[1..3].copy_from_slice(&length.to_be_bytes());
        }
        to.write_all(&header).await?;
        to.write_all(&body).await?;
    }
}

/// The range of a literal `:authority` value in a header block (RFC 7541, 6).
fn find_authority(block: &[u8]) -> Option<Range<usize>> {
    let mut at = 0;
    loop {
        let (bits, has_value) = match block.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = read_integer(block, &mut at, bits)?;
        if !has_value {
            continue;
        }
        if name == 0 {
            skip_string(block, &mut at)?;
        }
        let value = skip_string(block, &mut at)?;
        if name == AUTHORITY {
            return Some(value);
        }
    }
}

/// Skips a string literal, and returns its range, including the length prefix.
fn skip_string(block: &[u8], at: &mut usize) -> Option<Range<usize>> {
    let start = *at;
    let length = read_integer(block, at, 7)?;
    *at += length;
    (*at <= block.len()).then_some(start..*at)
}

/// Reads an integer with a prefix of `bits` bits (RFC 7541, 5.1). No frame has room for a long one.
fn read_integer(block: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut next = || {
        *at += 1;
        block.get(*at - 1).copied().map(usize::from)
    };
    let prefix_max = (1 << bits) - 1;
    let mut number = next()? & prefix_max;
    if number < prefix_max {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_authority_is_found_behind_fields_of_each_kind() {
        let before =
            [&b"\x3f\xe1\x1f\x83\x44\x02/a\x00\x01n\x7f\x01"[..], &[1; 128], b"\x41"].concat();
        let block = [&before[..], b"\x07/a.sock\x86"].concat();
        assert_eq!(find_authority(&block), Some(before.len()..block.len() - 1));
        assert_eq!(find_authority(&block[..block.len() - 2]), None);
    }

    proptest! {
        #[test]
        fn the_range_is_in_bounds_for_any_input(block: Vec<u8>) {
            prop_assert!(find_authority(&block).is_none_or(|value| value.end <= block.len()));
        }
    }
}
