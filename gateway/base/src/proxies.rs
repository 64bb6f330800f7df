//! The address of a client behind a proxy: the PROXY protocol's header, which a RingMQ name server or
//! a load balancer puts in front of a connection, and HTTP's `X-Forwarded-For`.
//!
//! Invariant: ACLs depend on the address, so only what a trusted proxy has written counts.

use bytes::{Buf, BytesMut};
use ringmq_access::IpNetwork;
use ringmq_service::settings::SettingValue;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

const PREFIX: &[u8] = b"PROXY ";
/// Longest line.
const LINE_BYTES_MAX: usize = 107;

/// Begins a header of version 2. A command, an address family and the length of the rest follow.
const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const FIXED_BYTES: usize = SIGNATURE.len() + 4;
/// The other command is for the proxy's own health checks.
const PROXY_COMMAND: u8 = 0x21;

/// The setting `trusted_proxies`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedProxies(Vec<IpNetwork>);

impl SettingValue for TrustedProxies {
    fn parse(text: &str) -> Result<TrustedProxies, String> {
        let entries = text.split([';', ',']).map(str::trim).filter(|entry| !entry.is_empty());
        let networks: Result<_, _> = entries.map(str::parse::<IpNetwork>).collect();
        networks.map(TrustedProxies).map_err(|error| error.to_string())
    }

    fn show(&self) -> String {
        Vec::from_iter(self.0.iter().map(ToString::to_string)).join(";")
    }
}

impl TrustedProxies {
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(address))
    }

    /// The client of a request from `peer` with these `X-Forwarded-For` headers: the last address
    /// that is no trusted proxy. The client itself may have written those before it.
    pub fn forwarded_for<'a>(
        &self,
        peer: IpAddr,
        headers: impl DoubleEndedIterator<Item = &'a [u8]>,
    ) -> Result<IpAddr, String> {
        let mut entries = headers.rev().flat_map(|header| header.rsplit(|byte| *byte == b','));
        let mut client = peer;
        while self.contains(client)
            && let Some(entry) = entries.next()
        {
            let text = String::from_utf8_lossy(entry.trim_ascii());
            let with_port = |_| text.parse::<SocketAddr>().map(|address| address.ip());
            client = text.parse().or_else(with_port).map_err(|_| {
                format!("X-Forwarded-For has '{text:.64}', which is not an IP address")
            })?;
        }
        Ok(client)
    }
}

/// Reads the header if there is one: the address of the client, and the one that it connected to.
/// All other bytes stay in `input`. Each read takes at most `read_timeout`.
pub async fn read_header(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
    read_timeout: Duration,
) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
    loop {
        let may_begin_with = |prefix: &[u8]| input.iter().zip(prefix).all(|(a, b)| a == b);
        if may_begin_with(PREFIX) {
            if let Some(end) = input.windows(2).position(|bytes| bytes == b"\r\n") {
                let line = input.split_to(end);
                input.advance(2);
                return match parse(&line) {
                    None if !line.starts_with(b"PROXY UNKNOWN") => Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the PROXY line is malformed",
                    )),
                    addresses => Ok(addresses),
                };
            }
            if input.len() > LINE_BYTES_MAX {
                let text = format!("the PROXY line has more than {LINE_BYTES_MAX} bytes");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        } else if !may_begin_with(SIGNATURE) {
            return Ok(None);
        } else if let Some(&[.., command, family, high, low]) = input.first_chunk::<FIXED_BYTES>()
            && let bytes = FIXED_BYTES + usize::from(u16::from_be_bytes([high, low]))
            && bytes <= input.len()
        {
            let header = input.split_to(bytes);
            let addresses = &header[FIXED_BYTES..];
            return Ok(match (command, family >> 4) {
                (PROXY_COMMAND, 1) => parse_binary::<4>(addresses),
                (PROXY_COMMAND, 2) => parse_binary::<16>(addresses),
                _ => None,
            });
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

fn parse_binary<const IP_BYTES: usize>(bytes: &[u8]) -> Option<(SocketAddr, SocketAddr)>
where
    IpAddr: From<[u8; IP_BYTES]>,
{
    let (from, rest) = bytes.split_first_chunk::<IP_BYTES>()?;
    let (to, rest) = rest.split_first_chunk::<IP_BYTES>()?;
    let (from_port, rest) = rest.split_first_chunk()?;
    let address = |ip: &[u8; IP_BYTES], port: &[u8; 2]| {
        SocketAddr::new(IpAddr::from(*ip), u16::from_be_bytes(*port))
    };
    Some((address(from, from_port), address(to, rest.first_chunk()?)))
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
    async fn a_binary_header_names_both_ends_and_its_extensions_are_skipped() {
        let header = |command, rest: &[u8]| {
            [SIGNATURE, &[command, 0x11, 0, rest.len() as u8], rest, b"POST"].concat()
        };
        let addresses = [10, 0, 0, 9, 10, 0, 0, 1, 0, 80, 0, 81, 4, 0, 0];
        let ends = ("10.0.0.9:80".parse().unwrap(), "10.0.0.1:81".parse().unwrap());
        for (bytes, expected) in [
            (header(PROXY_COMMAND, &addresses), Some(ends)),
            (header(PROXY_COMMAND, &addresses[..11]), None),
            (header(0x20, &addresses), None),
        ] {
            let (read, rest) = read_from_bytes(&bytes).await;
            assert_eq!((read.unwrap(), &*rest), (expected, &b"POST"[..]));
        }
    }

    #[test]
    fn only_addresses_that_trusted_proxies_have_appended_count() {
        let proxies = TrustedProxies::parse("10.0.0.0/8; ::1").unwrap();
        let client = |peer: &str, headers: &[&str]| {
            let headers = headers.iter().map(|header| header.as_bytes());
            proxies.forwarded_for(peer.parse().unwrap(), headers).map(|it| it.to_string())
        };
        assert_eq!(client("192.0.2.1", &["192.0.2.2"]).unwrap(), "192.0.2.1");
        assert_eq!(client("::1", &[]).unwrap(), "::1");
        let chain = ["forged, 192.0.2.7", "192.0.2.2:5000, 10.1.1.1"];
        assert_eq!(client("10.0.0.1", &chain).unwrap(), "192.0.2.2");
        assert!(client("10.0.0.1", &["unknown"]).is_err());
        assert!(TrustedProxies::parse("proxy").is_err());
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
        assert!(read_from_bytes(b"PROXY TCP4 nonsense\r\nx").await.0.is_err());
        assert!(read_from_bytes(&[b"PROXY ".as_slice(), &[b'x'; 200]].concat()).await.0.is_err());
        assert_eq!(read_from_bytes(b"PRO").await.0.unwrap(), None);
    }
}
