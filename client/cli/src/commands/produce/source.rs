//! The source of the bodies: lines of a file or of stdin, or generated text.
//!
//! Programs on Windows begin text files with a byte-order mark and end each line with a carriage
//! return. Both are left out, carriage returns only if every line has one, and stderr says so.
//! `--raw` keeps them.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _, SeekFrom, stdin};

use ringmq::Message;
use tokio::io::{AsyncBufRead, BufReader};

use super::super::lines::{LineError, Lines};
use crate::args::{Global, Produce};
use crate::failure::Failure;

/// Default of `--size`.
const SIZE_DEFAULT: u64 = 1024;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Yields the bodies of the messages.
pub(super) enum Source {
    Lines(Text),
    Generated { next: u64, count: u64, bytes: u64 },
}

/// Lines, without the marks of Windows.
pub(super) struct Text {
    lines: Lines<Box<dyn AsyncBufRead + Unpin>>,
    is_first: bool,
    raw: bool,
    /// Whether each line ends with a carriage return. `None`: unknown, because the input is a pipe.
    ends_with_return: Option<bool>,
    quiet: bool,
}

impl Source {
    pub(super) fn open(args: &Produce, global: &Global) -> Result<Source, Failure> {
        if let Some(count) = args.count {
            let bytes = args.size.unwrap_or(SIZE_DEFAULT);
            return Ok(Source::Generated { next: 0, count, bytes });
        }
        let (file, from): (_, Box<dyn AsyncBufRead + Unpin>) = match &args.file {
            Some(path) => {
                let opened = File::open(path).and_then(|file| Ok((file.try_clone()?, file)));
                let (clone, file) = opened.map_err(|error| {
                    let message = format!("cannot read {}: {error}", path.display());
                    Failure::new(message, "choose another --file")
                })?;
                (Some(clone), Box::new(BufReader::new(tokio::fs::File::from_std(file))))
            }
            None => {
                if stdin().is_terminal() && !global.quiet {
                    eprintln!("type one message per line; Ctrl-D ends the input");
                }
                (redirected(), Box::new(BufReader::new(tokio::io::stdin())))
            }
        };
        let ends_with_return = match file {
            Some(file) if !args.raw => each_line_ends_with_return(file)?,
            _ => None,
        };
        Ok(Source::Lines(Text {
            lines: Lines::new(from, Message::BODY_BYTES_MAX),
            is_first: true,
            raw: args.raw,
            ends_with_return,
            quiet: global.quiet,
        }))
    }

    /// Returns the next body, or `None` at the end. Dropping the future loses nothing.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        match self {
            Source::Lines(text) => text.next().await,
            Source::Generated { next, count, .. } if next == count => Ok(None),
            Source::Generated { next, bytes, .. } => {
                let body = generated(*next, *bytes);
                *next += 1;
                Ok(Some(body))
            }
        }
    }

    /// The word for one body in errors.
    pub(super) fn unit(&self) -> &'static str {
        match self {
            Source::Lines(_) => "line",
            Source::Generated { .. } => "message",
        }
    }

    /// Whether a line was read in part.
    pub(super) fn is_within_a_line(&self) -> bool {
        matches!(self, Source::Lines(text) if text.lines.begun_bytes() > 0)
    }
}

impl Text {
    async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        // Only this line waits, so dropping the future loses nothing.
        let Some(mut line) = self.lines.next().await.map_err(unreadable)? else { return Ok(None) };
        if self.raw {
            return Ok(Some(line));
        }
        if std::mem::take(&mut self.is_first) {
            self.look_at_first(&mut line)?;
        }
        if self.ends_with_return == Some(true) && line.last() == Some(&b'\r') {
            line.pop();
        }
        Ok(Some(line))
    }

    /// Removes the byte-order mark, and says what is left out of the text.
    fn look_at_first(&mut self, line: &mut Vec<u8>) -> Result<(), Failure> {
        if is_utf_16(line) {
            return Err(Failure::new(
                "the text is UTF-16, which cannot be cut into lines",
                "convert it with `iconv -f UTF-16 -t UTF-8 FILE`, or send it unchanged with --raw",
            ));
        }
        let mut left_out = Vec::new();
        if line.starts_with(BYTE_ORDER_MARK) {
            line.drain(..BYTE_ORDER_MARK.len());
            left_out.push("the byte-order mark before the first line");
        }
        if self.ends_with_return == Some(true) {
            left_out.push("the carriage return at the end of each line");
        }
        if self.quiet {
            return Ok(());
        }
        if !left_out.is_empty() {
            eprintln!("note: left out {}; --raw keeps everything", left_out.join(", and "));
        }
        if self.ends_with_return.is_none() && line.last() == Some(&b'\r') {
            eprintln!(
                "note: the lines and so the messages end with a carriage return; with --file it is left out"
            );
        }
        Ok(())
    }
}

/// The file from which stdin is redirected.
fn redirected() -> Option<File> {
    #[cfg(unix)]
    {
        use std::os::fd::AsFd as _;
        stdin().as_fd().try_clone_to_owned().ok().map(File::from)
    }
    #[cfg(not(unix))]
    None
}

/// Whether there is a newline and each one follows a carriage return. `None` for an input that can
/// be read only once. Keeps the file's position.
fn each_line_ends_with_return(mut file: File) -> io::Result<Option<bool>> {
    if !file.metadata()?.is_file() {
        return Ok(None);
    }
    let begin = file.stream_position()?;
    let found = looks_at_newlines(&mut io::BufReader::with_capacity(1 << 16, &file));
    file.seek(SeekFrom::Start(begin))?;
    found.map(Some)
}

/// Stops reading at the first newline without a carriage return.
fn looks_at_newlines(from: &mut impl io::BufRead) -> io::Result<bool> {
    let (mut before, mut found) = (0, false);
    loop {
        let bytes = from.fill_buf()?;
        let Some(last) = bytes.last().copied() else { return Ok(found) };
        for (at, _) in bytes.iter().enumerate().filter(|(_, byte)| **byte == b'\n') {
            let in_front = if at == 0 { before } else { bytes[at - 1] };
            if in_front != b'\r' {
                return Ok(false);
            }
            found = true;
        }
        before = last;
        let read = bytes.len();
        from.consume(read);
    }
}

/// Text that begins with the byte-order mark of UTF-16 and a character of ASCII.
fn is_utf_16(text: &[u8]) -> bool {
    matches!(text, [0xff, 0xfe, 1..=255, 0, ..] | [0xfe, 0xff, 0, 1..=255, ..])
}

/// Returns a body that begins with its number, for people to tell messages apart, and is filled
/// with dots.
fn generated(number: u64, bytes: u64) -> Vec<u8> {
    let mut body = format!("message {number}").into_bytes();
    body.resize(usize::try_from(bytes).unwrap_or(usize::MAX).max(1), b'.');
    body
}

fn unreadable(error: LineError) -> Failure {
    match error {
        LineError::TooLong => Failure::new(
            format!("it has more than {} bytes, the limit of a message", Message::BODY_BYTES_MAX),
            "split the line, or store the content elsewhere and send a link",
        ),
        LineError::Io(error) => Failure::new(
            format!("the input cannot be read: {error}"),
            "check the file or command that writes the input",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_bodies_have_the_size_asked_for() {
        assert_eq!(generated(7, 20), b"message 7...........");
        assert_eq!(generated(7, 3), b"mes");
        assert_eq!(generated(7, 0).len(), 1);
    }

    #[test]
    fn carriage_returns_count_when_each_line_has_one() {
        let looks = |text: &[u8], buffer| {
            looks_at_newlines(&mut io::BufReader::with_capacity(buffer, text)).unwrap()
        };
        for buffer in 1..5 {
            assert!(looks(b"a\r\nb\r\nc", buffer));
            for text in [&b""[..], b"a", b"a\r", b"a\nb\r\n", b"a\r\nb\n", b"\n\r"] {
                assert!(!looks(text, buffer), "{text:?} by {buffer}");
            }
        }
    }

    #[test]
    fn utf_16_is_known_by_its_mark() {
        assert!(is_utf_16(b"\xff\xfeo\0n\0e\0\n") && is_utf_16(b"\xfe\xff\0o\0n\0e\0"));
        assert!(!is_utf_16(b"\xff\xfe") && !is_utf_16(b"one") && !is_utf_16(b"\xff\xfeone"));
    }
}
