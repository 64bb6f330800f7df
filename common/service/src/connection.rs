//! A connection on which one server sends requests to another, on tokio.
//!
//! The caller connects the socket, and chooses the time limits and the longest frame.

use bytes::{Buf as _, BytesMut};
use ringmq_access::exchange::{ClientHello, Credentials, Handshake, ServerHello, reason};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_tls::Stream;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Free space in the buffer before each read.
const READ_BYTES: usize = 16 << 10;

/// A connection whose handshake is done.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    input: BytesMut,
    frame_bytes_max: u32,
    correlation: u64,
    server: ServerHello,
}

/// What the other server sent for a request.
#[derive(Debug)]
pub struct Response {
    /// That of the request. An error that is for no request says why the connection ends.
    pub correlation: u64,
    /// The table, or the error with its status and reason.
    pub table: io::Result<Vec<u8>>,
}

impl Connection {
    /// Does the handshake. Each of its responses may take `response_time_max`.
    pub async fn open(
        stream: Stream,
        hello: ClientHello<'_>,
        credentials: Option<&Credentials>,
        frame_bytes_max: u32,
        response_time_max: Duration,
    ) -> io::Result<Connection> {
        let (input, server, mut out) = (BytesMut::new(), ServerHello::default(), Vec::new());
        let mut connection = Connection { stream, input, frame_bytes_max, correlation: 0, server };
        let mut handshake = Handshake::begin(hello, credentials, &mut out);
        while !handshake.is_done() {
            let step = async {
                connection.write(&std::mem::take(&mut out)).await?;
                loop {
                    let taken = connection.take(|frame| handshake.take(frame, &mut out).cloned());
                    match taken? {
                        Some(server) => return server.map_err(io::Error::other),
                        None => connection.read().await?,
                    }
                }
            };
            connection.server = within(response_time_max, step).await?;
        }
        Ok(connection)
    }

    /// Returns who the other side is.
    pub fn server(&self) -> &ServerHello {
        &self.server
    }

    /// Returns the correlation for one more request.
    pub fn next_correlation(&mut self) -> u64 {
        self.correlation += 1;
        self.correlation
    }

    /// Sends the request that `encode` appends with the given correlation, and returns the table of
    /// its response. Responses to requests that were given up are skipped.
    pub async fn call(&mut self, encode: impl FnOnce(&mut Vec<u8>, u64)) -> io::Result<Vec<u8>> {
        let (mut out, correlation) = (Vec::new(), self.next_correlation());
        encode(&mut out, correlation);
        self.write(&out).await?;
        loop {
            match self.take_response()? {
                Some(response) if response.correlation == correlation => return response.table,
                Some(_) => {}
                None => self.read().await?,
            }
        }
    }

    /// Sends a frame and returns the next one, whole. If this is cancelled, the connection must be dropped.
    pub async fn exchange(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.write(request).await?;
        loop {
            match frame::parse(&self.input, self.frame_bytes_max).map_err(io::Error::other)? {
                Some(frame) => {
                    let response = self.input[..frame.header.length.get() as usize].to_vec();
                    self.input.advance(response.len());
                    return Ok(response);
                }
                None => self.read().await?,
            }
        }
    }

    /// Sends whole frames. If this is cancelled, the connection must be dropped.
    pub async fn write(&mut self, frames: &[u8]) -> io::Result<()> {
        self.stream.write_all(frames).await?;
        self.stream.flush().await
    }

    /// Waits for more bytes. Nothing is lost if this is cancelled.
    pub async fn read(&mut self) -> io::Result<()> {
        self.input.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it closed the connection")),
            _ => Ok(()),
        }
    }

    /// Takes the next response, if all of it was read.
    pub fn take_response(&mut self) -> io::Result<Option<Response>> {
        loop {
            match self.take(|frame| frame.header.is_answer().then(|| Response::of(frame)))? {
                Some(None) => {}
                response => return Ok(response.flatten()),
            }
        }
    }

    fn take<T>(&mut self, with: impl FnOnce(&Frame<'_>) -> T) -> io::Result<Option<T>> {
        let parsed = frame::parse(&self.input, self.frame_bytes_max).map_err(io::Error::other)?;
        let Some(frame) = parsed else { return Ok(None) };
        let (taken, length) = (with(&frame), frame.header.length.get());
        self.input.advance(length as usize);
        Ok(Some(taken))
    }
}

impl Response {
    fn of(frame: &Frame<'_>) -> Response {
        let table = match frame.header.status() {
            Status::Ok => Ok(frame.table.to_vec()),
            status => Err(io::Error::other(format!("refused with {status}: {}", reason(frame)))),
        };
        Response { correlation: frame.header.correlation.get(), table }
    }
}

/// The error of a server that has not responded in time.
pub fn timed_out(limit: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {limit:?}"))
}

/// Gives up `work` after `limit`.
pub async fn within<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(timed_out(limit)))
}
