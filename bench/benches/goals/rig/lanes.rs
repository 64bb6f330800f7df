//! Connections of one thread that keep frames in flight and count the answers.

use super::wire::Wire;
use anyhow::{Context as _, bail};
use ringmq_load::limits::CHUNK_BYTES;
use ringmq_schema::frame::{FrameHeader, HEADER_BYTES};
use ringmq_schema::zerocopy::FromBytes as _;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;
use tokio::io::Interest;

/// Finds whole answers in the bytes that come.
#[derive(Debug)]
pub struct Answers {
    buffer: Vec<u8>,
    filled: usize,
}

impl Answers {
    pub fn new(bytes: usize) -> Answers {
        Answers { buffer: vec![0; bytes], filled: 0 }
    }

    /// Room for the next bytes.
    pub fn room(&mut self) -> &mut [u8] {
        &mut self.buffer[self.filled..]
    }

    /// Takes the next `bytes` of [`Answers::room`]. Calls `each` with the correlation id of every
    /// answer that is whole, and returns their number.
    pub fn came(&mut self, bytes: usize, mut each: impl FnMut(u64)) -> anyhow::Result<u64> {
        if bytes == 0 {
            bail!("the server closed the connection");
        }
        self.filled += bytes;
        let (mut at, mut count) = (0, 0);
        while let Some(head) = self.buffer[at..self.filled].get(..HEADER_BYTES) {
            let header = FrameHeader::read_from_bytes(head).ok().context("a header")?;
            let length = header.length.get() as usize;
            if self.filled - at < length {
                break;
            }
            if header.status.get() != 0 {
                bail!("refused: {}", header.status());
            }
            each(header.correlation.get());
            at += length;
            count += 1;
        }
        self.buffer.copy_within(at..self.filled, 0);
        self.filled -= at;
        Ok(count)
    }
}

/// One connection.
#[derive(Debug)]
pub struct Lane {
    stream: tokio::net::TcpStream,
    answers: Answers,
}

impl Lane {
    /// To a server that speaks the protocol.
    pub fn greet(address: SocketAddr) -> anyhow::Result<Lane> {
        Lane::over(Wire::connect(address)?.stream)
    }

    /// To an echo, which expects no greeting.
    pub fn to_echo(address: SocketAddr) -> anyhow::Result<Lane> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        Lane::over(stream)
    }

    fn over(stream: TcpStream) -> anyhow::Result<Lane> {
        stream.set_nonblocking(true)?;
        let stream = tokio::net::TcpStream::from_std(stream)?;
        Ok(Lane { stream, answers: Answers::new(CHUNK_BYTES) })
    }

    /// Keeps all of `frames`, each of `frame_bytes`, in flight until `until`, and waits for the
    /// last answer. Returns how many frames were answered.
    pub async fn closed_loop(
        &mut self,
        frames: &[u8],
        frame_bytes: usize,
        until: Instant,
    ) -> anyhow::Result<u64> {
        let window = (frames.len() / frame_bytes) as u64;
        // `at` is the position in `frames`, which are sent in turn.
        let (mut started, mut answered, mut at) = (window, 0, 0usize);
        let mut unsent = frames.len();
        while answered < started {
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
            match self.stream.try_read(self.answers.room()) {
                Ok(bytes) => {
                    let came = self.answers.came(bytes, |_| ())?;
                    answered += came;
                    if Instant::now() < until {
                        started += came;
                        unsent += came as usize * frame_bytes;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(answered)
    }
}
