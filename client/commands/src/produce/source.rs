//! The input in parts: lines of a file or of stdin, all of it, or generated text.
//!
//! Programs on Windows begin text files with a byte-order mark and end each line with a carriage
//! return. Both are left out of lines, carriage returns only if every line has one, and stderr says
//! so. `--raw` keeps them. In JSON they mean nothing, and a whole input is never changed.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _, SeekFrom, stdin};
use std::path::Path;

use ringmq::Message;
use ringmq_args::{Global, Input, Produce};
use ringmq_schema::limits::RECORD_BYTES_MAX;
use ringmq_terminal::failure::Failure;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

use super::super::lines::{Buffered, LineError, Lines};
use crate::password::is_stdin;

/// Default of `--size`.
const SIZE_DEFAULT: u64 = 1024;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Longest line of JSON: a byte takes up to six characters, and keys and properties come on top.
const JSON_BYTES_MAX: usize = 7 * Message::BODY_BYTES_MAX;

type Reader = Box<dyn AsyncRead + Unpin>;

/// Yields the input of each message.
pub(super) enum Source {
    Lines(Text),
    /// `read` is `None` after the one message.
    Whole {
        from: BufReader<Reader>,
        read: Option<Vec<u8>>,
    },
    Generated {
        next: u64,
        count: u64,
        bytes: usize,
    },
}

/// Lines, without the marks of Windows.
pub(super) struct Text {
    lines: Lines<Reader>,
    bytes_max: usize,
    is_regular_file: bool,
    is_first: bool,
    /// The next line cannot be a message, and stays unread.
    is_refused: bool,
    raw: bool,
    /// Whether each line ends with a carriage return. `None`: unknown, because the input is a pipe.
    ends_with_return: Option<bool>,
    /// Whether marks are left out without a note.
    quiet: bool,
    /// Whether there is nothing more to say about marks that stay in the messages. `--quiet` does
    /// not hide that: a carriage return turns a tombstone into a value.
    has_warned: bool,
}

/// Opens `--file`, unless the input is stdin or generated.
pub(super) fn open_file(args: &Produce) -> Result<Option<File>, Failure> {
    let Some(path) = args.file.as_ref().filter(|path| is_file_name(path)) else { return Ok(None) };
    File::open(path).map(Some).map_err(|error| {
        let message = format!("cannot read {}: {error}", path.display());
        Failure::new(message, "choose another --file, or omit it to read stdin")
    })
}

impl Source {
    /// `file` is the result of [`open_file`].
    pub(super) fn new(
        file: Option<File>,
        args: &Produce,
        global: &Global,
    ) -> Result<Source, Failure> {
        if let Some(count) = args.count {
            let bytes = usize::try_from(args.size.unwrap_or(SIZE_DEFAULT)).unwrap_or(usize::MAX);
            if bytes > Message::BODY_BYTES_MAX {
                let message = format!("--size is {}", above(Message::BODY_BYTES_MAX));
                return Err(Failure::new(message, "choose a --size of at most 4MiB"));
            }
            return Ok(Source::Generated { next: 0, count, bytes });
        }
        let (file, from): (_, Reader) = match file {
            Some(file) => (Some(file.try_clone()?), Box::new(tokio::fs::File::from_std(file))),
            None => {
                if stdin().is_terminal() && !global.quiet {
                    let is_whole = args.input == Input::Whole;
                    let what = if is_whole { "the message" } else { "one message per line" };
                    eprintln!("type {what}; Ctrl-D ends the input");
                }
                (redirected(), Box::new(tokio::io::stdin()))
            }
        };
        #[cfg(unix)]
        let from: Reader = match file.as_ref().map_or(Ok(None), super::pipe::Pipe::open)? {
            Some(pipe) => Box::new(pipe),
            None => from,
        };
        let from = BufReader::new(from);
        if args.input == Input::Whole {
            return Ok(Source::Whole { from, read: Some(Vec::new()) });
        }
        let is_json = args.input == Input::Json;
        let file = match file {
            Some(file) if file.metadata()?.is_file() => Some(file),
            _ => None,
        };
        let is_regular_file = file.is_some();
        let ends_with_return = match file {
            Some(file) if !args.raw && !is_json => Some(each_line_ends_with_return(file)?),
            _ => None,
        };
        let bytes_max = match &args.key_separator {
            _ if is_json => JSON_BYTES_MAX,
            Some(_) => RECORD_BYTES_MAX,
            None => Message::BODY_BYTES_MAX,
        };
        Ok(Source::Lines(Text {
            lines: Lines::new(from, bytes_max),
            bytes_max,
            is_regular_file,
            is_first: true,
            is_refused: false,
            raw: args.raw && !is_json,
            ends_with_return,
            quiet: global.quiet || is_json,
            has_warned: is_json,
        }))
    }

    /// Returns the next body, or `None` at the end. Dropping the future loses nothing.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        match self {
            Source::Lines(text) => {
                let line = text.next().await;
                text.is_refused |= line.is_err();
                line
            }
            Source::Whole { from, read } => whole(from, read).await,
            Source::Generated { next, count, .. } if next == count => Ok(None),
            Source::Generated { next, bytes, .. } => {
                let body = generated(*next, *bytes);
                *next += 1;
                Ok(Some(body))
            }
        }
    }

    /// Whether a line was refused. From that line on, the input is left for [`Source::next_bytes`].
    pub(super) fn is_refused(&self) -> bool {
        matches!(self, Source::Lines(text) if text.is_refused)
    }

    /// Returns the next part of the lines, unchanged. It is empty at the end.
    pub(super) async fn next_bytes(&mut self) -> io::Result<Vec<u8>> {
        match self {
            Source::Lines(text) => text.lines.next_bytes().await,
            Source::Whole { .. } | Source::Generated { .. } => Ok(Vec::new()),
        }
    }

    /// See [`Lines::take_buffered`]. A regular file still has these lines.
    pub(super) fn take_buffered(&mut self) -> Buffered {
        match self {
            Source::Lines(text) if !text.is_regular_file => {
                let buffered = text.lines.take_buffered(text.is_refused);
                text.is_refused |= !buffered.refused.is_empty();
                buffered
            }
            _ => Buffered::default(),
        }
    }

    /// The word for one body in errors.
    pub(super) fn unit(&self) -> &'static str {
        match self {
            Source::Lines(_) => "line",
            Source::Whole { .. } | Source::Generated { .. } => "message",
        }
    }

    /// Whether the lines can be read to their end without waiting for a writer.
    pub(super) fn is_regular_file(&self) -> bool {
        matches!(self, Source::Lines(text) if text.is_regular_file)
    }

    /// What to say about the last line after an interrupt and [`Source::take_buffered`].
    pub(super) fn doubt_about_last_line(&self) -> Option<&'static str> {
        let Source::Lines(text) = self else { return None };
        if text.lines.begun_bytes() > 0 {
            return Some("the unfinished last line was not sent");
        }
        // Ctrl-C also ends a pipe's writer, perhaps within a line.
        let may_be_cut = !text.is_regular_file && (text.lines.has_ended() || text.is_refused);
        may_be_cut.then_some("the last line may be incomplete")
    }
}

impl Text {
    async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        // Only this line waits, so dropping the future loses nothing.
        let line = self.lines.next().await.map_err(|error| unreadable(error, self.bytes_max))?;
        let Some(mut line) = line else { return Ok(None) };
        if self.raw {
            return Ok(Some(line));
        }
        if std::mem::take(&mut self.is_first) {
            self.look_at_first(&mut line)?;
            // An empty file with a byte-order mark has no line.
            if line.is_empty() && self.lines.has_ended() {
                return Ok(None);
            }
            if self.lines.has_ended() && !self.has_warned && line.trim_ascii_end().contains(&b'\r')
            {
                self.has_warned = true;
                eprintln!(
                    "note: the input is one line, because a carriage return does not end a line; \
                     `tr '\\r' '\\n'` converts it"
                );
            }
        }
        if line.starts_with(BYTE_ORDER_MARK) && !std::mem::replace(&mut self.has_warned, true) {
            eprintln!(
                "note: a later line begins with a byte-order mark, which stays in its key or body; \
                 send concatenated files one by one"
            );
        }
        if line.last() == Some(&b'\r') {
            match self.ends_with_return {
                Some(true) => drop(line.pop()),
                _ if std::mem::replace(&mut self.has_warned, true) => {}
                Some(false) => eprintln!(
                    "note: only some lines end with a carriage return, so their messages keep it"
                ),
                None => eprintln!(
                    "note: the lines and so the messages end with a carriage return; with a regular --file it is left out"
                ),
            }
        }
        Ok(Some(line))
    }

    /// Removes the byte-order mark, and says what is left out of the text.
    fn look_at_first(&mut self, line: &mut Vec<u8>) -> Result<(), Failure> {
        if is_utf_16(line) {
            self.lines.put_back(std::mem::take(line));
            return Err(Failure::new(
                "the text is UTF-16, which cannot be cut into lines",
                "convert it with `iconv -f UTF-16 -t UTF-8 FILE`, or send it whole with `--input whole`",
            ));
        }
        if !self.has_warned && resembles_utf_16(line) {
            eprintln!(
                "note: the input is sent as it is, but looks like UTF-16; `iconv -f UTF-16LE -t \
                 UTF-8` converts it (or UTF-16BE)"
            );
        }
        let mut left_out = Vec::new();
        if line.starts_with(BYTE_ORDER_MARK) {
            line.drain(..BYTE_ORDER_MARK.len());
            left_out.push("the byte-order mark before the first line");
        }
        if self.ends_with_return == Some(true) {
            left_out.push("the carriage return at the end of each line");
        }
        if !self.quiet && !left_out.is_empty() {
            eprintln!("note: left out {}; --raw keeps everything", left_out.join(", and "));
        }
        Ok(())
    }
}

/// Reads to the end. What was read stays in `read`, so dropping the future loses nothing.
async fn whole(
    from: &mut BufReader<Reader>,
    read: &mut Option<Vec<u8>>,
) -> Result<Option<Vec<u8>>, Failure> {
    const MAX: usize = Message::BODY_BYTES_MAX;
    while let Some(body) = read {
        let bytes = from.fill_buf().await.map_err(|error| unreadable(LineError::Io(error), MAX))?;
        let length = bytes.len();
        if length == 0 {
            break;
        }
        if body.len() + length > MAX {
            return Err(unreadable(LineError::TooLong, MAX));
        }
        body.extend_from_slice(bytes);
        from.consume(length);
    }
    Ok(read.take())
}

/// `-` means stdin, unless a file has that name.
fn is_file_name(path: &Path) -> bool {
    !is_stdin(path) || path == Path::new("-") && path.exists()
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

/// Whether there is a newline and each one follows a carriage return. Keeps the file's position.
fn each_line_ends_with_return(mut file: File) -> io::Result<bool> {
    let begin = file.stream_position()?;
    let found = looks_at_newlines(&mut io::BufReader::with_capacity(1 << 16, &file));
    file.seek(SeekFrom::Start(begin))?;
    found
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

/// Every other byte is 0. Without a byte-order mark it may also be binary data.
fn resembles_utf_16(line: &[u8]) -> bool {
    let alternates = |pair: &[u8]| (pair[0] == 0) != (pair[1] == 0);
    line.len() > 1 && line.windows(2).all(alternates)
}

/// Returns a body that begins with its number, for people to tell messages apart, and is filled
/// with dots.
fn generated(number: u64, bytes: usize) -> Vec<u8> {
    let mut body = format!("message {number}").into_bytes();
    body.resize(bytes, b'.');
    body
}

fn above(bytes_max: usize) -> String {
    format!("more than {bytes_max} bytes, the limit for a message")
}

fn unreadable(error: LineError, bytes_max: usize) -> Failure {
    match error {
        LineError::TooLong => Failure::new(
            format!("it has {}", above(bytes_max)),
            "split it, or store the content elsewhere and send a link",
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
        assert_eq!(generated(7, 0).len(), 0);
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
