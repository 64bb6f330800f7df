//! Reads lines from a stream.
//!
//! Invariant: the beginning of a line is kept until the rest arrives, also if the future that waits
//! for the rest is dropped.

use std::io;

use futures_util::FutureExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::task::coop::unconstrained;

/// A cancellation-safe reader of lines with a maximum length.
pub(super) struct LineReader<R> {
    reader: BufReader<R>,
    /// The part of the next line that was read.
    partial_line: Vec<u8>,
    /// Longest allowed line, without its newline.
    bytes_max: usize,
    has_ended: bool,
    /// Whether [`LineReader::next_raw_line_or_part`] has returned only the beginning of a line that is too long.
    is_within_overlong_line: bool,
}

/// Input that was read from the stream, but not yet returned.
#[derive(Default)]
pub(super) struct BufferedInput {
    pub(super) lines: Vec<Vec<u8>>,
    /// The bytes after these lines, if they cannot be sent.
    pub(super) unsendable_tail: Vec<u8>,
}

/// Why there is no next line.
#[derive(Debug)]
pub(super) enum LineError {
    /// The line is longer than the limit.
    TooLong,
    /// The stream cannot be read.
    Io(io::Error),
}

impl<R: AsyncRead + Unpin> LineReader<R> {
    pub(super) fn new(reader: BufReader<R>, bytes_max: usize) -> LineReader<R> {
        LineReader {
            reader,
            partial_line: Vec::new(),
            bytes_max,
            has_ended: false,
            is_within_overlong_line: false,
        }
    }

    /// The next line without its newline, or `None` at the end. A last line may lack the newline.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, LineError> {
        // A terminal reports EOF only once.
        if self.has_ended {
            return Ok(None);
        }
        loop {
            // This is the only await. It consumes nothing, so dropping the future loses nothing.
            let bytes = self.reader.fill_buf().await.map_err(LineError::Io)?;
            if bytes.is_empty() {
                self.has_ended = true;
                let last = std::mem::take(&mut self.partial_line);
                return Ok((!last.is_empty()).then_some(last));
            }
            let newline = bytes.iter().position(|byte| *byte == b'\n');
            let part = &bytes[..newline.unwrap_or(bytes.len())];
            if self.partial_line.len() + part.len() > self.bytes_max {
                return Err(LineError::TooLong);
            }
            self.partial_line.extend_from_slice(part);
            let used = part.len() + usize::from(newline.is_some());
            self.reader.consume(used);
            if newline.is_some() {
                return Ok(Some(std::mem::take(&mut self.partial_line)));
            }
        }
    }

    /// Takes all input that was read from the stream, except for an unfinished line that could be
    /// mistaken for a message. With `is_rejected`, no more messages are parsed from this stream, so
    /// every byte is taken.
    pub(super) fn take_buffered(&mut self, is_rejected: bool) -> BufferedInput {
        self.partial_line.extend_from_slice(self.reader.buffer());
        self.reader.consume(self.reader.buffer().len());
        let mut lines: Vec<_> =
            self.partial_line.split(|byte| *byte == b'\n').map(Vec::from).collect();
        self.partial_line = lines.pop().unwrap_or_default();
        self.is_within_overlong_line &= lines.is_empty();
        lines.extend(self.finish_line_without_waiting());
        let mut rejected = Vec::new();
        if is_rejected || self.is_too_long() {
            rejected = std::mem::take(&mut self.partial_line);
        } else if self.has_ended && !self.partial_line.is_empty() {
            lines.push(std::mem::take(&mut self.partial_line));
        }
        BufferedInput { lines, unsendable_tail: rejected }
    }

    /// Reads up to the newline of the partial line if that needs no wait, so that the stream's next
    /// reader starts with a complete line. A line that is too long may never end, and stays split.
    fn finish_line_without_waiting(&mut self) -> Option<Vec<u8>> {
        while !self.partial_line.is_empty() && !self.has_ended && !self.is_too_long() {
            let mut byte = [0];
            match unconstrained(self.reader.get_mut().read(&mut byte)).now_or_never()?.ok()? {
                0 => self.has_ended = true,
                _ if byte == *b"\n" => return Some(std::mem::take(&mut self.partial_line)),
                _ => self.partial_line.extend(byte),
            }
        }
        None
    }

    fn is_too_long(&self) -> bool {
        self.is_within_overlong_line || self.partial_line.len() > self.bytes_max
    }

    /// Undoes the last [`LineReader::next`], which returned this line.
    pub(super) fn put_back(&mut self, line: Vec<u8>) {
        self.partial_line = line;
        self.partial_line.extend((!self.has_ended).then_some(b'\n'));
    }

    /// The next line with its newline, or the next part of one that is too long. Empty at the end.
    pub(super) async fn next_raw_line_or_part(&mut self) -> io::Result<Vec<u8>> {
        if !self.has_ended && !self.partial_line.ends_with(b"\n") {
            let capacity = (self.bytes_max + 1).saturating_sub(self.partial_line.len());
            (&mut self.reader)
                .take(capacity as u64)
                .read_until(b'\n', &mut self.partial_line)
                .await?;
            let lacks_newline = !self.partial_line.ends_with(b"\n");
            self.is_within_overlong_line =
                lacks_newline && self.partial_line.len() > self.bytes_max;
            self.has_ended = lacks_newline && !self.is_within_overlong_line;
        }
        Ok(std::mem::take(&mut self.partial_line))
    }

    /// Whether the end of the stream was read. A line that came with it has no newline.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Number of bytes that were read of an unfinished line.
    pub(super) fn partial_line_bytes(&self) -> usize {
        self.partial_line.len()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use tokio::io::AsyncWriteExt as _;

    use super::*;

    async fn read_all(text: &[u8]) -> Vec<Vec<u8>> {
        let mut lines = LineReader::new(BufReader::new(text), 8);
        let mut all = Vec::new();
        while let Some(line) = lines.next().await.unwrap() {
            all.push(line);
        }
        all
    }

    #[tokio::test]
    async fn lines_end_with_a_newline_or_the_stream() {
        assert_eq!(read_all(b"").await, Vec::<Vec<u8>>::new());
        assert_eq!(read_all(b"one\n\ntwo").await, [&b"one"[..], b"", b"two"]);
        assert_eq!(read_all(b"\n").await, [b""]);
        assert_eq!(read_all(b"\xff\x00\r\n12345678\n").await, [&b"\xff\x00\r"[..], b"12345678"]);
    }

    #[tokio::test]
    async fn a_partial_line_survives_cancellation() {
        let (mut writer, reader) = tokio::io::duplex(64);
        let mut lines = LineReader::new(BufReader::new(reader), 100);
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

    /// Copies `text` like `--failed`, and is interrupted after `steps`. Returns the copy and the rest.
    async fn copy_until_interrupt(text: &[u8], buffer: usize, steps: usize) -> (Vec<u8>, &[u8]) {
        let mut lines = LineReader::new(BufReader::with_capacity(buffer, text), 4);
        let mut copy = Vec::new();
        let mut is_rejected = false;
        let with_newline = |line: Vec<u8>| line.into_iter().chain(*b"\n");
        for _ in 0..steps {
            if is_rejected {
                copy.extend(lines.next_raw_line_or_part().await.unwrap());
            } else if let Ok(line) = lines.next().await {
                copy.extend(line.into_iter().flat_map(with_newline));
            } else {
                is_rejected = true;
            }
        }
        let buffered = lines.take_buffered(is_rejected);
        copy.extend(
            buffered.lines.into_iter().flat_map(with_newline).chain(buffered.unsendable_tail),
        );
        (copy, lines.reader.into_inner())
    }

    #[tokio::test]
    async fn no_interrupt_loses_a_byte_or_splits_a_line_within_the_limit() {
        for text in ["a\n\nbcde\nfg", "a\n12345\nbcd\nefg\n", "1234567\n\nab\n123456\ncd"] {
            for (buffer, steps) in (1..4).flat_map(|buffer| (0..24).map(move |at| (buffer, at))) {
                let (copy, rest) = copy_until_interrupt(text.as_bytes(), buffer, steps).await;
                let case = format!("{text:?} by {buffer}, after {steps}");
                let partial_bytes = copy.rsplit(|byte| *byte == b'\n').next().unwrap().len();
                assert!(partial_bytes == 0 || partial_bytes > 4 || rest.is_empty(), "{case}");
                let both = String::from_utf8([&copy, rest].concat()).unwrap();
                assert_eq!(both.trim_end(), text.trim_end(), "{case}");
            }
        }
    }

    #[tokio::test]
    async fn an_interrupt_reads_no_more_of_a_line_that_is_too_long() {
        for (steps, read) in [(1, 6), (2, 6), (3, 12)] {
            let (copy, rest) = copy_until_interrupt(&[b'x'; 100], 3, steps).await;
            assert_eq!((copy.len(), rest.len()), (read, 100 - read));
        }
    }

    #[tokio::test]
    async fn nothing_is_read_after_the_end() {
        let mut lines = LineReader::new(BufReader::new(&b"one"[..]), 8);
        assert_eq!(lines.next().await.unwrap().unwrap(), b"one");
        *lines.reader.get_mut() = b"typed later\n";
        assert_eq!(lines.next().await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_line_above_the_limit_is_rejected_before_it_is_buffered() {
        let mut lines = LineReader::new(BufReader::with_capacity(4, &b"1234\n12345678"[..]), 7);
        assert_eq!(lines.next().await.unwrap().unwrap(), b"1234");
        assert!(matches!(lines.next().await, Err(LineError::TooLong)));
    }
}
