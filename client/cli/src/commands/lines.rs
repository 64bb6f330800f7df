//! Reads lines from a stream.
//!
//! Invariant: the beginning of a line is kept until the rest arrives, also if the future that waits
//! for the rest is dropped.

use std::io;

use futures_util::FutureExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::task::coop::unconstrained;

/// A stream of lines.
pub(super) struct Lines<R> {
    from: BufReader<R>,
    /// The part of the next line that was read.
    begun: Vec<u8>,
    /// Longest allowed line, without its newline.
    bytes_max: usize,
    has_ended: bool,
}

/// Why there is no next line.
#[derive(Debug)]
pub(super) enum LineError {
    /// The line is longer than the limit.
    TooLong,
    /// The stream cannot be read.
    Io(io::Error),
}

impl<R: AsyncRead + Unpin> Lines<R> {
    pub(super) fn new(from: BufReader<R>, bytes_max: usize) -> Lines<R> {
        Lines { from, begun: Vec::new(), bytes_max, has_ended: false }
    }

    /// The next line without its newline, or `None` at the end. A last line may lack the newline.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, LineError> {
        // A terminal reports its end only once.
        if self.has_ended {
            return Ok(None);
        }
        loop {
            // Only this line waits. It consumes nothing, so dropping the future loses nothing.
            let bytes = self.from.fill_buf().await.map_err(LineError::Io)?;
            if bytes.is_empty() {
                self.has_ended = true;
                let last = std::mem::take(&mut self.begun);
                return Ok((!last.is_empty()).then_some(last));
            }
            let newline = bytes.iter().position(|byte| *byte == b'\n');
            let part = &bytes[..newline.unwrap_or(bytes.len())];
            if self.begun.len() + part.len() > self.bytes_max {
                return Err(LineError::TooLong);
            }
            self.begun.extend_from_slice(part);
            let used = part.len() + usize::from(newline.is_some());
            self.from.consume(used);
            if newline.is_some() {
                return Ok(Some(std::mem::take(&mut self.begun)));
            }
        }
    }

    /// The complete lines that have left the stream. It finishes a begun line if that needs no wait,
    /// so that the stream's next reader starts with a whole line.
    pub(super) fn take_buffered(&mut self) -> Vec<Vec<u8>> {
        self.begun.extend_from_slice(self.from.buffer());
        self.from.consume(self.from.buffer().len());
        let mut lines: Vec<_> = self.begun.split(|byte| *byte == b'\n').map(Vec::from).collect();
        self.begun = lines.pop().unwrap_or_default();
        while (1..=self.bytes_max).contains(&self.begun.len()) {
            match unconstrained(self.from.get_mut().read_u8()).now_or_never() {
                Some(Ok(b'\n')) => lines.push(std::mem::take(&mut self.begun)),
                Some(Ok(byte)) => self.begun.push(byte),
                Some(Err(_)) | None => break,
            }
        }
        lines
    }

    /// Undoes the last [`Lines::next`], which returned this line.
    pub(super) fn put_back(&mut self, line: Vec<u8>) {
        self.begun = line;
        self.begun.extend((!self.has_ended).then_some(b'\n'));
    }

    /// The next bytes that no line has had, whatever they are. Empty at the end.
    pub(super) async fn next_bytes(&mut self) -> io::Result<Vec<u8>> {
        if !self.begun.is_empty() {
            return Ok(std::mem::take(&mut self.begun));
        }
        let bytes = self.from.fill_buf().await?.to_vec();
        self.from.consume(bytes.len());
        Ok(bytes)
    }

    /// Whether the end of the stream was read. A line that came with it has no newline.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Number of bytes that were read of an unfinished line.
    pub(super) fn begun_bytes(&self) -> usize {
        self.begun.len()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use tokio::io::AsyncWriteExt as _;

    use super::*;

    async fn all(text: &[u8]) -> Vec<Vec<u8>> {
        let mut lines = Lines::new(BufReader::new(text), 8);
        let mut all = Vec::new();
        while let Some(line) = lines.next().await.unwrap() {
            all.push(line);
        }
        all
    }

    #[tokio::test]
    async fn lines_end_with_a_newline_or_the_stream() {
        assert_eq!(all(b"").await, Vec::<Vec<u8>>::new());
        assert_eq!(all(b"one\n\ntwo").await, [&b"one"[..], b"", b"two"]);
        assert_eq!(all(b"\n").await, [b""]);
        assert_eq!(all(b"\xff\x00\r\n12345678\n").await, [&b"\xff\x00\r"[..], b"12345678"]);
    }

    #[tokio::test]
    async fn a_line_survives_that_waiting_for_it_is_given_up() {
        let (mut writer, reader) = tokio::io::duplex(64);
        let mut lines = Lines::new(BufReader::new(reader), 100);
        for part in ["first ", "half, ", "second half"] {
            writer.write_all(part.as_bytes()).await.unwrap();
            let mut next = std::pin::pin!(lines.next());
            let polled =
                std::future::poll_fn(|context| Poll::Ready(next.as_mut().poll(context))).await;
            assert!(polled.is_pending(), "the line has no end yet");
        }
        writer.write_all(b"\n").await.unwrap();
        assert_eq!(lines.next().await.unwrap().unwrap(), b"first half, second half");
    }

    #[tokio::test]
    async fn nothing_is_read_after_the_end() {
        let mut lines = Lines::new(BufReader::new(&b"one"[..]), 8);
        assert_eq!(lines.next().await.unwrap().unwrap(), b"one");
        *lines.from.get_mut() = b"typed later\n";
        assert_eq!(lines.next().await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_line_above_the_limit_is_refused_before_it_is_held() {
        let mut lines = Lines::new(BufReader::with_capacity(4, &b"1234\n12345678"[..]), 7);
        assert_eq!(lines.next().await.unwrap().unwrap(), b"1234");
        assert!(matches!(lines.next().await, Err(LineError::TooLong)));
    }
}
