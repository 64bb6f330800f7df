//! Files sent by `sendfile`, without RingMQ's code: whole, as one stream of a log, and in answers
//! to requests.

use crate::rig::cold;
use anyhow::Context as _;
use ringmq_load::limits::{CHUNK_BYTES, pair};
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

/// Bytes of one `sendfile`.
const RANGE_BYTES: usize = 256 << 10;
/// Length of a request for one queue, and of the head of its answer, in RingMQ's protocol.
const REQUEST_BYTES: usize = 128;
const HEAD_BYTES: usize = 128;

/// Sends whole files to a socket.
pub fn send_to(near: &TcpStream, paths: &[PathBuf]) -> anyhow::Result<()> {
    for path in paths {
        let file = File::open(path)?;
        let end = file.metadata()?.len();
        send_range(near, &file, 0..end)?;
    }
    Ok(())
}

/// Sends a range of a file to a socket, as far as the file goes.
fn send_range(near: &TcpStream, file: &File, range: Range<u64>) -> std::io::Result<()> {
    let mut offset = range.start;
    while offset < range.end {
        let bytes = RANGE_BYTES.min((range.end - offset) as usize);
        if rustix::fs::sendfile(near, file, Some(&mut offset), bytes)? == 0 {
            break;
        }
    }
    Ok(())
}

/// The files of a log in their order.
#[derive(Debug)]
pub struct Log {
    /// Each with the position at which it ends.
    files: Vec<(File, u64)>,
}

/// The number of a file, and a range of it.
type Piece = (usize, Range<u64>);

impl Log {
    pub fn open(folder: &Path) -> anyhow::Result<Log> {
        let (mut files, mut end) = (Vec::new(), 0);
        for path in cold::files(folder, ".log")? {
            let file = File::open(&path)?;
            end += file.metadata()?.len();
            files.push((file, end));
        }
        Ok(Log { files })
    }

    /// A range of the log in pieces of at most `most` bytes, each in one file.
    fn pieces(&self, range: Range<u64>, most: u64) -> Vec<Piece> {
        let (mut pieces, mut begin) = (Vec::new(), 0);
        for (at, &(_, end)) in self.files.iter().enumerate() {
            let here = range.start.max(begin)..range.end.min(end);
            let starts = here.clone().step_by(most as usize);
            pieces.extend(
                starts.map(|from| {
                    (at, from - begin..here.end.min(from.saturating_add(most)) - begin)
                }),
            );
            begin = end;
        }
        pieces
    }

    fn send(&self, socket: &TcpStream, (file, range): Piece) -> std::io::Result<()> {
        send_range(socket, &self.files[file].0, range)
    }
}

/// One thread sends without waiting for requests: the most that the kernel can do.
#[derive(Debug)]
pub struct Stream {
    log: Arc<Log>,
    orders: Sender<Vec<Piece>>,
    far: TcpStream,
    chunk: Vec<u8>,
}

impl Stream {
    pub fn start(log: &Arc<Log>) -> anyhow::Result<Stream> {
        let ((near, far), (orders, ordered)) = (pair()?, channel::<Vec<Piece>>());
        let sent = Arc::clone(log);
        // The thread ends when the reader does.
        std::thread::spawn(move || -> std::io::Result<()> {
            ordered.into_iter().flatten().try_for_each(|piece| sent.send(&near, piece))
        });
        Ok(Stream { log: Arc::clone(log), orders, far, chunk: vec![0; CHUNK_BYTES] })
    }

    /// Reads a range of the log.
    pub fn read(&mut self, range: Range<u64>) -> anyhow::Result<()> {
        let bytes = range.end - range.start;
        self.orders.send(self.log.pieces(range, u64::MAX)).context("the sender ended")?;
        skip(&mut self.far, &mut self.chunk, bytes)
    }
}

/// The least that a server does for a consumer that catches up: it answers each request with a head
/// and a range of the log. The thread that reads requests must not wait for the disk, so another
/// one sends the range, and returns the connection afterwards. The reader asks for the next range
/// as soon as it has a head.
#[derive(Debug)]
pub struct Answers {
    log: Arc<Log>,
    answer_bytes: u64,
    far: TcpStream,
    chunk: Vec<u8>,
}

impl Answers {
    pub fn start(log: &Arc<Log>, answer_bytes: u64) -> anyhow::Result<Answers> {
        let (near, far) = pair()?;
        let served = Arc::clone(log);
        // The thread ends when the reader does.
        std::thread::spawn(|| serve(near, served));
        Ok(Answers { log: Arc::clone(log), answer_bytes, far, chunk: vec![0; CHUNK_BYTES] })
    }

    /// Reads a range of the log.
    pub fn read(&mut self, range: Range<u64>) -> anyhow::Result<()> {
        let pieces = self.log.pieces(range, self.answer_bytes);
        let mut next = pieces.iter();
        self.ask(next.next())?;
        for (_, range) in &pieces {
            self.far.read_exact(&mut [0; HEAD_BYTES])?;
            self.ask(next.next())?;
            skip(&mut self.far, &mut self.chunk, range.end - range.start)?;
        }
        Ok(())
    }

    fn ask(&mut self, piece: Option<&Piece>) -> std::io::Result<()> {
        let Some((file, range)) = piece else { return Ok(()) };
        let mut request = [0; REQUEST_BYTES];
        let words = [*file as u64, range.start, range.end];
        for (room, word) in request.as_chunks_mut().0.iter_mut().zip(words) {
            *room = word.to_le_bytes();
        }
        self.far.write_all(&request)
    }
}

/// Answers requests until the reader closes the connection.
fn serve(mut socket: TcpStream, log: Arc<Log>) -> anyhow::Result<()> {
    let (lend, lent) = channel::<Piece>();
    let (give_back, back) = channel();
    let sending = socket.try_clone()?;
    std::thread::spawn(move || -> anyhow::Result<()> {
        for piece in lent {
            log.send(&sending, piece)?;
            give_back.send(())?;
        }
        Ok(())
    });
    let mut request = [0; REQUEST_BYTES];
    loop {
        match socket.read_exact(&mut request) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        let word = |at: usize| u64::from_le_bytes(request.as_chunks().0[at]);
        socket.write_all(&[0; HEAD_BYTES])?;
        lend.send((word(0) as usize, word(1)..word(2)))?;
        back.recv()?;
    }
}

/// Reads this many bytes and drops them.
fn skip(socket: &mut TcpStream, chunk: &mut [u8], bytes: u64) -> anyhow::Result<()> {
    let mut left = bytes;
    while left > 0 {
        let most = chunk.len().min(left as usize);
        let read = socket.read(&mut chunk[..most])?;
        anyhow::ensure!(read > 0, "the sender closed the connection");
        left -= read as u64;
    }
    Ok(())
}
