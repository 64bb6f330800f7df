//! Baselines that use `sendfile` without RingMQ's code: for entire files, for a log as one stream,
//! and in responses to requests.

use crate::rig::page_cache;
use anyhow::Context as _;
use ringmq_load::limits::{CHUNK_BYTES, socket_pair};
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

/// Bytes of one `sendfile`.
const RANGE_BYTES: usize = 256 << 10;
/// Length of a request for one queue, and of the header of its response, in RingMQ's protocol.
const REQUEST_BYTES: usize = 128;
const RESPONSE_HEADER_BYTES: usize = 128;

/// Sends whole files to a socket.
pub fn send_files(sending: &TcpStream, paths: &[PathBuf]) -> anyhow::Result<()> {
    for path in paths {
        let file = File::open(path)?;
        let end = file.metadata()?.len();
        send_range(sending, &file, 0..end)?;
    }
    Ok(())
}

/// Sends a range of a file to a socket, as far as the file goes.
fn send_range(sending: &TcpStream, file: &File, range: Range<u64>) -> std::io::Result<()> {
    let mut offset = range.start;
    while offset < range.end {
        let bytes = RANGE_BYTES.min((range.end - offset) as usize);
        if rustix::fs::sendfile(sending, file, Some(&mut offset), bytes)? == 0 {
            break;
        }
    }
    Ok(())
}

/// The files of a log in their order.
#[derive(Debug)]
pub struct SegmentFiles {
    /// Each file with the log position at which it ends.
    files: Vec<(File, u64)>,
}

/// A file's index, and a byte range in it.
type FileIndexAndRange = (usize, Range<u64>);

impl SegmentFiles {
    pub fn open(directory: &Path) -> anyhow::Result<SegmentFiles> {
        let mut files = Vec::new();
        let mut end = 0;
        for path in page_cache::list_files(directory, ".log")? {
            let file = File::open(&path)?;
            end += file.metadata()?.len();
            files.push((file, end));
        }
        Ok(SegmentFiles { files })
    }

    /// Splits a range of the log into pieces of at most `max_bytes`, each within one file.
    fn split_range(&self, range: Range<u64>, max_bytes: u64) -> Vec<FileIndexAndRange> {
        let mut pieces = Vec::new();
        let mut begin = 0;
        for (at, &(_, end)) in self.files.iter().enumerate() {
            let here = range.start.max(begin)..range.end.min(end);
            let starts = here.clone().step_by(max_bytes as usize);
            pieces.extend(starts.map(|from| {
                (at, from - begin..here.end.min(from.saturating_add(max_bytes)) - begin)
            }));
            begin = end;
        }
        pieces
    }

    fn send(&self, socket: &TcpStream, (file, range): FileIndexAndRange) -> std::io::Result<()> {
        send_range(socket, &self.files[file].0, range)
    }
}

/// A baseline that streams the log from one thread without waiting for requests: the kernel's upper
/// bound.
#[derive(Debug)]
pub struct SendfileStreamBaseline {
    log: Arc<SegmentFiles>,
    jobs: Sender<Vec<FileIndexAndRange>>,
    receiving: TcpStream,
    discard_buffer: Vec<u8>,
}

impl SendfileStreamBaseline {
    pub fn start(log: &Arc<SegmentFiles>) -> anyhow::Result<SendfileStreamBaseline> {
        let (sending, receiving) = socket_pair()?;
        let (jobs, queued) = channel::<Vec<FileIndexAndRange>>();
        let sent = Arc::clone(log);
        // The thread ends when the reader does.
        std::thread::spawn(move || -> std::io::Result<()> {
            queued.into_iter().flatten().try_for_each(|piece| sent.send(&sending, piece))
        });
        Ok(SendfileStreamBaseline {
            log: Arc::clone(log),
            jobs,
            receiving,
            discard_buffer: vec![0; CHUNK_BYTES],
        })
    }

    /// Reads a range of the log.
    pub fn read(&mut self, range: Range<u64>) -> anyhow::Result<()> {
        let bytes = range.end - range.start;
        self.jobs.send(self.log.split_range(range, u64::MAX)).context("the sender ended")?;
        discard_bytes(&mut self.receiving, &mut self.discard_buffer, bytes)
    }
}

/// A minimal server for a consumer that catches up: it responds to each request with a header and a
/// range of the log. The thread that reads requests must not wait for the disk, so another one
/// sends the range, and returns the connection afterwards. The reader requests the next range as
/// soon as it has a header.
#[derive(Debug)]
pub struct SendfileFetchBaseline {
    log: Arc<SegmentFiles>,
    response_bytes: u64,
    receiving: TcpStream,
    discard_buffer: Vec<u8>,
}

impl SendfileFetchBaseline {
    pub fn start(
        log: &Arc<SegmentFiles>,
        response_bytes: u64,
    ) -> anyhow::Result<SendfileFetchBaseline> {
        let (sending, receiving) = socket_pair()?;
        let served = Arc::clone(log);
        // The thread ends when the reader does.
        std::thread::spawn(|| serve(sending, served));
        Ok(SendfileFetchBaseline {
            log: Arc::clone(log),
            response_bytes,
            receiving,
            discard_buffer: vec![0; CHUNK_BYTES],
        })
    }

    /// Reads a range of the log.
    pub fn read(&mut self, range: Range<u64>) -> anyhow::Result<()> {
        let pieces = self.log.split_range(range, self.response_bytes);
        let mut next = pieces.iter();
        self.send_request(next.next())?;
        for (_, range) in &pieces {
            self.receiving.read_exact(&mut [0; RESPONSE_HEADER_BYTES])?;
            self.send_request(next.next())?;
            discard_bytes(&mut self.receiving, &mut self.discard_buffer, range.end - range.start)?;
        }
        Ok(())
    }

    fn send_request(&mut self, piece: Option<&FileIndexAndRange>) -> std::io::Result<()> {
        let Some((file, range)) = piece else { return Ok(()) };
        let mut request = [0; REQUEST_BYTES];
        let words = [*file as u64, range.start, range.end];
        for (slot, word) in request.as_chunks_mut().0.iter_mut().zip(words) {
            *slot = word.to_le_bytes();
        }
        self.receiving.write_all(&request)
    }
}

/// Serves requests until the reader closes the connection.
fn serve(mut socket: TcpStream, log: Arc<SegmentFiles>) -> anyhow::Result<()> {
    let (jobs, queued) = channel::<FileIndexAndRange>();
    let (done, completions) = channel();
    let sending = socket.try_clone()?;
    std::thread::spawn(move || -> anyhow::Result<()> {
        for piece in queued {
            log.send(&sending, piece)?;
            done.send(())?;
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
        socket.write_all(&[0; RESPONSE_HEADER_BYTES])?;
        jobs.send((word(0) as usize, word(1)..word(2)))?;
        completions.recv()?;
    }
}

/// Reads this many bytes and drops them.
fn discard_bytes(socket: &mut TcpStream, chunk: &mut [u8], bytes: u64) -> anyhow::Result<()> {
    let mut left = bytes;
    while left > 0 {
        let max_bytes = chunk.len().min(left as usize);
        let read = socket.read(&mut chunk[..max_bytes])?;
        anyhow::ensure!(read > 0, "the sender closed the connection");
        left -= read as u64;
    }
    Ok(())
}
