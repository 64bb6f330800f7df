//! A connection on which one server sends requests to another, on tokio.
//!
//! The caller connects the socket, and chooses the timeouts and the maximum frame size.

use bytes::{Buf as _, BytesMut};
use ringmq_access::handshake::{ClientHello, Credentials, Handshake, ServerHello, error_message};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_tls::MaybeTlsStream;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Free space in the buffer before each read.
const READ_BYTES: usize = 16 << 10;

/// A connection to another server, after the handshake.
#[derive(Debug)]
pub struct PeerConnection {
    stream: MaybeTlsStream,
    input: BytesMut,
    frame_bytes_max: u32,
    last_correlation: u64,
    server: ServerHello,
}

/// Another server's response to a request.
#[derive(Debug)]
pub struct PeerResponse {
    /// Correlation id of the request. An error that matches no request says why the connection
    /// closes.
    pub correlation: u64,
    /// The table, or the error with its status and reason.
    pub table: io::Result<Vec<u8>>,
}

impl PeerConnection {
    /// Performs the handshake, and waits at most `response_timeout` for each response.
    pub async fn open(
        stream: MaybeTlsStream,
        hello: ClientHello<'_>,
        credentials: Option<&Credentials>,
        frame_bytes_max: u32,
        response_timeout: Duration,
    ) -> io::Result<PeerConnection> {
        let input = BytesMut::new();
        let server = ServerHello::default();
        let mut out = Vec::new();
        let mut connection =
            PeerConnection { stream, input, frame_bytes_max, last_correlation: 0, server };
        let mut handshake = Handshake::begin(hello, credentials, &mut out);
        while !handshake.is_done() {
            let step = async {
                connection.write(&std::mem::take(&mut out)).await?;
                loop {
                    let taken = connection
                        .consume_frame(|frame| handshake.handle_response(frame, &mut out).cloned());
                    match taken? {
                        Some(server) => return server.map_err(io::Error::other),
                        None => connection.fill_read_buffer().await?,
                    }
                }
            };
            connection.server = with_timeout(response_timeout, step).await?;
        }
        Ok(connection)
    }

    /// Returns the peer's response to `Hello`.
    pub fn server(&self) -> &ServerHello {
        &self.server
    }

    /// Returns the correlation for one more request.
    pub fn next_correlation(&mut self) -> u64 {
        self.last_correlation += 1;
        self.last_correlation
    }

    /// Sends the request that `encode` appends with the given correlation, and returns the table of
    /// its response. Responses to abandoned requests are skipped.
    pub async fn call(&mut self, encode: impl FnOnce(&mut Vec<u8>, u64)) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        let correlation = self.next_correlation();
        encode(&mut out, correlation);
        self.write(&out).await?;
        loop {
            match self.take_response()? {
                Some(response) if response.correlation == correlation => return response.table,
                Some(_) => {}
                None => self.fill_read_buffer().await?,
            }
        }
    }

    /// Sends a frame and returns the next complete frame. If this is cancelled, the connection must
    /// be dropped.
    pub async fn exchange_raw_frame(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.write(request).await?;
        loop {
            match frame::parse(&self.input, self.frame_bytes_max).map_err(io::Error::other)? {
                Some(frame) => {
                    let response = self.input[..frame.header.length.get() as usize].to_vec();
                    self.input.advance(response.len());
                    return Ok(response);
                }
                None => self.fill_read_buffer().await?,
            }
        }
    }

    /// Sends complete frames. If this is cancelled, the connection must be dropped.
    pub async fn write(&mut self, frames: &[u8]) -> io::Result<()> {
        self.stream.write_all(frames).await?;
        self.stream.flush().await
    }

    /// Waits for more bytes. Nothing is lost if this is cancelled.
    pub async fn fill_read_buffer(&mut self) -> io::Result<()> {
        self.input.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it closed the connection")),
            _ => Ok(()),
        }
    }

    /// Takes the next response, if all of it was read.
    pub fn take_response(&mut self) -> io::Result<Option<PeerResponse>> {
        loop {
            match self.consume_frame(|frame| {
                frame.header.is_response().then(|| PeerResponse::from_frame(frame))
            })? {
                Some(None) => {}
                response => return Ok(response.flatten()),
            }
        }
    }

    fn consume_frame<T>(&mut self, handle: impl FnOnce(&Frame<'_>) -> T) -> io::Result<Option<T>> {
        let parsed = frame::parse(&self.input, self.frame_bytes_max).map_err(io::Error::other)?;
        let Some(frame) = parsed else { return Ok(None) };
        let result = handle(&frame);
        let length = frame.header.length.get();
        self.input.advance(length as usize);
        Ok(Some(result))
    }
}

impl PeerResponse {
    fn from_frame(frame: &Frame<'_>) -> PeerResponse {
        let table = match frame.header.status() {
            Status::Ok => Ok(frame.table.to_vec()),
            status => {
                Err(io::Error::other(format!("refused with {status}: {}", error_message(frame))))
            }
        };
        PeerResponse { correlation: frame.header.correlation.get(), table }
    }
}

/// The error of a server that has not responded in time.
pub fn timed_out(timeout: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {timeout:?}"))
}

/// Runs `work`, and fails with a timeout error after `timeout`.
pub async fn with_timeout<T>(
    timeout: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| Err(timed_out(timeout)))
}
