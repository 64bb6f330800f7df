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
    /// Whether [`Lines::next_bytes`] has returned only the beginning of a line that is too long.
    is_split: bool,
}

/// What has left the stream, and was not returned yet.
#[derive(Default)]
pub(super) struct Buffered {
    pub(super) lines: Vec<Vec<u8>>,
    /// The bytes after these lines, if they cannot be sent.
    pub(super) refused: Vec<u8>,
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
        Lines { from, begun: Vec::new(), bytes_max, has_ended: false, is_split: false }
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

    /// Takes what has left the stream, except for an unfinished line that could pass for a message.
    /// `is_refused`: no more messages are cut from this stream, so every byte is taken.
    pub(super) fn take_buffered(&mut self, is_refused: bool) -> Buffered {
        self.begun.extend_from_slice(self.from.buffer());
        self.from.consume(self.from.buffer().len());
        let mut lines: Vec<_> = self.begun.split(|byte| *byte == b'\n').map(Vec::from).collect();
        self.begun = lines.pop().unwrap_or_default();
        self.is_split &= lines.is_empty();
        lines.extend(self.finish_line());
        let mut refused = Vec::new();
        if is_refused || self.is_too_long() {
            refused = std::mem::take(&mut self.begun);
        } else if self.has_ended && !self.begun.is_empty() {
            lines.push(std::mem::take(&mut self.begun));
        }
        Buffered { lines, refused }
    }

    /// Reads up to the newline of the begun line if that needs no wait, so that the stream's next
    /// reader starts with a whole line. A line that is too long may never end, and stays split.
    fn finish_line(&mut self) -> Option<Vec<u8>> {
        while !self.begun.is_empty() && !self.has_ended && !self.is_too_long() {
            let mut byte = [0];
            match unconstrained(self.from.get_mut().read(&mut byte)).now_or_never()?.ok()? {
                0 => self.has_ended = true,
                _ if byte == *b"\n" => return Some(std::mem::take(&mut self.begun)),
                _ => self.begun.extend(byte),
            }
        }
        None
    }

    fn is_too_long(&self) -> bool {
        self.is_split || self.begun.len() > self.bytes_max
    }

    /// Undoes the last [`Lines::next`], which returned this line.
    pub(super) fn put_back(&mut self, line: Vec<u8>) {
        self.begun = line;
        self.begun.extend((!self.has_ended).then_some(b'\n'));
    }

    /// The next line with its newline, or the next part of one that is too long. Empty at the end.
    pub(super) async fn next_bytes(&mut self) -> io::Result<Vec<u8>> {
        if !self.has_ended && !self.begun.ends_with(b"\n") {
            let room = (self.bytes_max + 1).saturating_sub(self.begun.len());
            (&mut self.from).take(room as u64).read_until(b'\n', &mut self.begun).await?;
            let lacks_newline = !self.begun.ends_with(b"\n");
            self.is_split = lacks_newline && self.begun.len() > self.bytes_max;
            self.has_ended = lacks_newline && !self.is_split;
        }
        Ok(std::mem::take(&mut self.begun))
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

    /// Copies `text` like `--failed`, and is interrupted after `steps`. Returns the copy and the rest.
    async fn interrupted(text: &[u8], buffer: usize, steps: usize) -> (Vec<u8>, &[u8]) {
        let mut lines = Lines::new(BufReader::with_capacity(buffer, text), 4);
        let (mut copy, mut is_refused) = (Vec::new(), false);
        let ended = |line: Vec<u8>| line.into_iter().chain(*b"\n");
        for _ in 0..steps {
            if is_refused {
                copy.extend(lines.next_bytes().await.unwrap());
            } else if let Ok(line) = lines.next().await {
                copy.extend(line.into_iter().flat_map(ended));
            } else {
                is_refused = true;
            }
        }
        let buffered = lines.take_buffered(is_refused);
        copy.extend(buffered.lines.into_iter().flat_map(ended).chain(buffered.refused));
        (copy, lines.from.into_inner())
    }

    #[tokio::test]
    async fn no_interrupt_loses_a_byte_or_splits_a_line_within_the_limit() {
        for text in ["a\n\nbcde\nfg", "a\n12345\nbcd\nefg\n", "1234567\n\nab\n123456\ncd"] {
            for (buffer, steps) in (1..4).flat_map(|buffer| (0..24).map(move |at| (buffer, at))) {
                let (copy, rest) = interrupted(text.as_bytes(), buffer, steps).await;
                let case = format!("{text:?} by {buffer}, after {steps}");
                let begun = copy.rsplit(|byte| *byte == b'\n').next().unwrap().len();
                assert!(begun == 0 || begun > 4 || rest.is_empty(), "{case}");
                let both = String::from_utf8([&copy, rest].concat()).unwrap();
                assert_eq!(both.trim_end(), text.trim_end(), "{case}");
            }
        }
    }

    #[tokio::test]
    async fn an_interrupt_reads_no_more_of_a_line_that_is_too_long() {
        for (steps, read) in [(1, 6), (2, 6), (3, 12)] {
            let (copy, rest) = interrupted(&[b'x'; 100], 3, steps).await;
            assert_eq!((copy.len(), rest.len()), (read, 100 - read));
        }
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
