//! The PROXY protocol, version 1: the line that a RingMQ name server or a load balancer puts in
//! front of a forwarded connection.

use bytes::{Buf, BytesMut};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

const PREFIX: &[u8] = b"PROXY ";
/// Longest line.
const LINE_BYTES_MAX: usize = 107;

/// Reads the line if there is one: the address of the client, and the one that it connected to. All
/// other bytes stay in `input`. Each read takes at most `read_timeout`.
pub(crate) async fn read_header(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
    read_timeout: Duration,
) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
    loop {
        let compared = input.len().min(PREFIX.len());
        if input[..compared] != PREFIX[..compared] {
            return Ok(None);
        }
        if let Some(end) = input.windows(2).position(|bytes| bytes == b"\r\n") {
            let line = input.split_to(end);
            input.advance(2);
            return Ok(parse(&line));
        }
        if input.len() > LINE_BYTES_MAX {
            let text = format!("the PROXY line has more than {LINE_BYTES_MAX} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let read = timeout(read_timeout, stream.read_buf(input)).await;
        if read.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))? == 0 {
            return Ok(None);
        }
    }
}

fn parse(line: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let mut words = std::str::from_utf8(line).ok()?.split(' ').skip(2);
    let from = words.next()?.parse().ok()?;
    let to = words.next()?.parse().ok()?;
    let from_port = words.next()?.parse().ok()?;
    let to_port = words.next()?.parse().ok()?;
    Some((SocketAddr::new(from, from_port), SocketAddr::new(to, to_port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_from_bytes(
        mut bytes: &[u8],
    ) -> (io::Result<Option<(SocketAddr, SocketAddr)>>, BytesMut) {
        let mut rest = BytesMut::new();
        let read = read_header(&mut bytes, &mut rest, Duration::from_secs(60)).await;
        (read, rest)
    }

    #[tokio::test]
    async fn a_line_names_both_ends_and_other_bytes_stay() {
        let (read, rest) = read_from_bytes(b"PROXY TCP4 10.0.0.9 10.0.0.1 5000 9876\r\n\0\0").await;
        let ends = ("10.0.0.9:5000".parse().unwrap(), "10.0.0.1:9876".parse().unwrap());
        assert_eq!(read.unwrap(), Some(ends));
        assert_eq!(&*rest, b"\0\0");
        let (read, rest) = read_from_bytes(b"PROXY UNKNOWN\r\nx").await;
        assert_eq!((read.unwrap(), &*rest), (None, &b"x"[..]));
        let (read, rest) = read_from_bytes(b"\0\0\x01\x02PROXY").await;
        assert_eq!((read.unwrap(), &*rest), (None, &b"\0\0\x01\x02PROXY"[..]));
        assert!(read_from_bytes(&[b"PROXY ".as_slice(), &[b'x'; 200]].concat()).await.0.is_err());
        assert_eq!(read_from_bytes(b"PRO").await.0.unwrap(), None);
    }
}
