//! Pipelined connections on one thread, which keep frames in flight and count the responses.

use super::bare_client::{BareClient, connect_without_delay};
use anyhow::{Context as _, bail};
use ringmq_load::limits::CHUNK_BYTES;
use ringmq_schema::frame::{FrameHeader, HEADER_BYTES};
use ringmq_schema::zerocopy::FromBytes as _;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;
use tokio::io::Interest;

/// A receive buffer that splits incoming bytes into response frames.
#[derive(Debug)]
pub struct ResponseParser {
    buffer: Vec<u8>,
    filled: usize,
}

impl ResponseParser {
    pub fn new(bytes: usize) -> ResponseParser {
        ResponseParser { buffer: vec![0; bytes], filled: 0 }
    }

    /// The free part of the buffer, for the next read.
    pub fn unfilled(&mut self) -> &mut [u8] {
        &mut self.buffer[self.filled..]
    }

    /// Accounts for `bytes` read into [`ResponseParser::unfilled`]. Calls `on_correlation_id` with the
    /// correlation id of every complete response, and returns their number.
    pub fn parse_and_count_responses(
        &mut self,
        bytes: usize,
        mut on_correlation_id: impl FnMut(u64),
    ) -> anyhow::Result<u64> {
        if bytes == 0 {
            bail!("the server closed the connection");
        }
        self.filled += bytes;
        let mut at = 0;
        let mut count = 0;
        while let Some(head) = self.buffer[at..self.filled].get(..HEADER_BYTES) {
            let header = FrameHeader::read_from_bytes(head).ok().context("a header")?;
            let length = header.length.get() as usize;
            if self.filled - at < length {
                break;
            }
            if header.status.get() != 0 {
                bail!("refused: {}", header.status());
            }
            on_correlation_id(header.correlation.get());
            at += length;
            count += 1;
        }
        self.buffer.copy_within(at..self.filled, 0);
        self.filled -= at;
        Ok(count)
    }
}

/// A connection that keeps a fixed number of frames in flight.
#[derive(Debug)]
pub struct PipelinedConnection {
    stream: tokio::net::TcpStream,
    responses: ResponseParser,
}

impl PipelinedConnection {
    /// Connects to a server that speaks RingMQ's protocol, with the handshake.
    pub fn connect(address: SocketAddr) -> anyhow::Result<PipelinedConnection> {
        PipelinedConnection::from_stream(BareClient::connect(address)?.stream)
    }

    /// Connects to an echo server, without a handshake.
    pub fn connect_to_echo(address: SocketAddr) -> anyhow::Result<PipelinedConnection> {
        let stream = connect_without_delay(address)?;
        PipelinedConnection::from_stream(stream)
    }

    fn from_stream(stream: TcpStream) -> anyhow::Result<PipelinedConnection> {
        stream.set_nonblocking(true)?;
        let stream = tokio::net::TcpStream::from_std(stream)?;
        Ok(PipelinedConnection { stream, responses: ResponseParser::new(CHUNK_BYTES) })
    }

    /// Keeps all of `frames`, each of `frame_bytes`, in flight until `until`, and waits for the
    /// last response. Returns the number of responses.
    pub async fn closed_loop(
        &mut self,
        frames: &[u8],
        frame_bytes: usize,
        until: Instant,
    ) -> anyhow::Result<u64> {
        let window = (frames.len() / frame_bytes) as u64;
        // `at` is the position in `frames`, which are sent cyclically.
        let mut started = window;
        let mut completed = 0;
        let mut at = 0usize;
        let mut unsent = frames.len();
        while completed < started {
            while unsent > 0 {
                let end = frames.len().min(at + unsent);
                match self.stream.try_write(&frames[at..end]) {
                    Ok(bytes) => {
                        unsent -= bytes;
                        at = (at + bytes) % frames.len();
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error.into()),
                }
            }
            let writable = if unsent > 0 { Interest::WRITABLE } else { Interest::READABLE };
            self.stream.ready(Interest::READABLE.add(writable)).await?;
            match self.stream.try_read(self.responses.unfilled()) {
                Ok(bytes) => {
                    let received = self.responses.parse_and_count_responses(bytes, |_| ())?;
                    completed += received;
                    if Instant::now() < until {
                        started += received;
                        unsent += received as usize * frame_bytes;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(completed)
    }
}
