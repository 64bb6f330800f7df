//! The input of `topic produce`, split into messages: the lines of a file or stdin, the whole
//! input, or generated text.
//!
//! Programs on Windows begin text files with a byte-order mark and end each line with a carriage
//! return. Both are stripped from lines, carriage returns only if every line has one, with a note
//! on stderr. `--raw` keeps them. In JSON they mean nothing, and a whole input is never changed.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _, SeekFrom, stdin};
use std::path::Path;

use ringmq::Message;
use ringmq_args::{GlobalOptions, InputFormat, TopicProduceArgs};
use ringmq_schema::limits::RECORD_BYTES_MAX;
use ringmq_terminal::failure::CommandError;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

use super::super::lines::{BufferedInput, LineError, LineReader};
use crate::password::is_stdin;

/// Default of `--size`.
const SIZE_DEFAULT: u64 = 1024;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Longest line of JSON: a byte takes up to six characters, and keys and properties come on top.
const JSON_BYTES_MAX: usize = 7 * Message::BODY_BYTES_MAX;

type InputStream = Box<dyn AsyncRead + Unpin>;

/// Yields the input of each message.
pub(super) enum ProduceInput {
    Lines(LineInput),
    /// The whole input is one message. `buffer` is `None` once it has been returned.
    Whole {
        reader: BufReader<InputStream>,
        buffer: Option<Vec<u8>>,
    },
    Generated {
        next: u64,
        count: u64,
        bytes: usize,
    },
}

/// Input lines, stripped of the byte-order mark and carriage returns of Windows.
pub(super) struct LineInput {
    lines: LineReader<InputStream>,
    bytes_max: usize,
    is_regular_file: bool,
    is_first: bool,
    /// The next line cannot be a message, and stays unread.
    has_rejected_line: bool,
    keeps_bom_and_cr: bool,
    /// Whether each line ends with a carriage return. `None`: unknown, because the input is a pipe.
    is_crlf: Option<bool>,
    /// Whether a byte-order mark and carriage returns are stripped without a note.
    quiet: bool,
    /// Whether no more warnings are due about a byte-order mark or carriage returns that stay in
    /// messages. `--quiet` does not suppress them: a carriage return turns a tombstone into a
    /// value.
    has_warned: bool,
}

/// Opens `--file`, unless the input is stdin or generated.
pub(super) fn open_file(args: &TopicProduceArgs) -> Result<Option<File>, CommandError> {
    let Some(path) = args.file.as_ref().filter(|path| is_file_name(path)) else { return Ok(None) };
    File::open(path).map(Some).map_err(|error| {
        let message = format!("cannot read {}: {error}", path.display());
        CommandError::new(message, "choose another --file, or omit it to read stdin")
    })
}

impl ProduceInput {
    /// `file` is the result of [`open_file`].
    pub(super) fn new(
        file: Option<File>,
        args: &TopicProduceArgs,
        global: &GlobalOptions,
    ) -> Result<ProduceInput, CommandError> {
        if let Some(count) = args.count {
            let bytes = usize::try_from(args.size.unwrap_or(SIZE_DEFAULT)).unwrap_or(usize::MAX);
            if bytes > Message::BODY_BYTES_MAX {
                let message = format!("--size is {}", over_limit_text(Message::BODY_BYTES_MAX));
                return Err(CommandError::new(message, "choose a --size of at most 4MiB"));
            }
            return Ok(ProduceInput::Generated { next: 0, count, bytes });
        }
        let (file, reader): (_, InputStream) = match file {
            Some(file) => (Some(file.try_clone()?), Box::new(tokio::fs::File::from_std(file))),
            None => {
                if stdin().is_terminal() && !global.quiet {
                    let is_whole = args.input == InputFormat::Whole;
                    let what = if is_whole { "the message" } else { "one message per line" };
                    eprintln!("type {what}; Ctrl-D ends the input");
                }
                (stdin_file(), Box::new(tokio::io::stdin()))
            }
        };
        #[cfg(unix)]
        let reader: InputStream =
            match file.as_ref().map_or(Ok(None), super::pipe::CancellablePipe::open)? {
                Some(pipe) => Box::new(pipe),
                None => reader,
            };
        let reader = BufReader::new(reader);
        if args.input == InputFormat::Whole {
            return Ok(ProduceInput::Whole { reader, buffer: Some(Vec::new()) });
        }
        let is_json = args.input == InputFormat::Json;
        let file = match file {
            Some(file) if file.metadata()?.is_file() => Some(file),
            _ => None,
        };
        let is_regular_file = file.is_some();
        let is_crlf = match file {
            Some(file) if !args.raw && !is_json => Some(is_crlf_file(file)?),
            _ => None,
        };
        let bytes_max = match &args.key_separator {
            _ if is_json => JSON_BYTES_MAX,
            Some(_) => RECORD_BYTES_MAX,
            None => Message::BODY_BYTES_MAX,
        };
        Ok(ProduceInput::Lines(LineInput {
            lines: LineReader::new(reader, bytes_max),
            bytes_max,
            is_regular_file,
            is_first: true,
            has_rejected_line: false,
            keeps_bom_and_cr: args.raw && !is_json,
            is_crlf,
            quiet: global.quiet || is_json,
            has_warned: is_json,
        }))
    }

    /// Returns the next body, or `None` at the end. Dropping the future loses nothing.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, CommandError> {
        match self {
            ProduceInput::Lines(text) => {
                let line = text.next().await;
                text.has_rejected_line |= line.is_err();
                line
            }
            ProduceInput::Whole { reader, buffer } => read_whole_input(reader, buffer).await,
            ProduceInput::Generated { next, count, .. } if next == count => Ok(None),
            ProduceInput::Generated { next, bytes, .. } => {
                let body = generate_body(*next, *bytes);
                *next += 1;
                Ok(Some(body))
            }
        }
    }

    /// Whether a line was rejected. From that line on, the input is left for
    /// [`ProduceInput::next_raw_line_or_part`].
    pub(super) fn has_rejected_line(&self) -> bool {
        matches!(self, ProduceInput::Lines(text) if text.has_rejected_line)
    }

    /// Returns the next part of the lines, unchanged. It is empty at the end.
    pub(super) async fn next_raw_line_or_part(&mut self) -> io::Result<Vec<u8>> {
        match self {
            ProduceInput::Lines(text) => text.lines.next_raw_line_or_part().await,
            ProduceInput::Whole { .. } | ProduceInput::Generated { .. } => Ok(Vec::new()),
        }
    }

    /// Takes the lines that were read ahead, except from a regular file, which still has them.
    pub(super) fn take_buffered(&mut self) -> BufferedInput {
        match self {
            ProduceInput::Lines(text) if !text.is_regular_file => {
                let buffered = text.lines.take_buffered(text.has_rejected_line);
                text.has_rejected_line |= !buffered.unsendable_tail.is_empty();
                buffered
            }
            _ => BufferedInput::default(),
        }
    }

    /// The word for one body in errors.
    pub(super) fn unit_name(&self) -> &'static str {
        match self {
            ProduceInput::Lines(_) => "line",
            ProduceInput::Whole { .. } | ProduceInput::Generated { .. } => "message",
        }
    }

    /// Whether the lines can be read to their end without waiting for a writer.
    pub(super) fn is_regular_file(&self) -> bool {
        matches!(self, ProduceInput::Lines(text) if text.is_regular_file)
    }

    /// A warning about the last line after an interrupt and [`ProduceInput::take_buffered`].
    pub(super) fn last_line_warning(&self) -> Option<&'static str> {
        let ProduceInput::Lines(text) = self else { return None };
        if text.lines.partial_line_bytes() > 0 {
            return Some("the unfinished last line was not sent");
        }
        // Ctrl-C also ends a pipe's writer, perhaps within a line.
        let may_be_cut =
            !text.is_regular_file && (text.lines.has_ended() || text.has_rejected_line);
        may_be_cut.then_some("the last line may be incomplete")
    }
}

impl LineInput {
    async fn next(&mut self) -> Result<Option<Vec<u8>>, CommandError> {
        // This is the only await, so dropping the future loses nothing.
        let line = self.lines.next().await.map_err(|error| input_failure(error, self.bytes_max))?;
        let Some(mut line) = line else { return Ok(None) };
        if self.keeps_bom_and_cr {
            return Ok(Some(line));
        }
        if std::mem::take(&mut self.is_first) {
            self.inspect_first_line(&mut line)?;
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
            match self.is_crlf {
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

    /// Rejects UTF-16, removes the byte-order mark, and reports what is stripped from the text.
    fn inspect_first_line(&mut self, line: &mut Vec<u8>) -> Result<(), CommandError> {
        if matches!(line[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            self.lines.put_back(std::mem::take(line));
            return Err(CommandError::new(
                "the text is UTF-16, which cannot be cut into lines",
                "convert it with `iconv -f UTF-16 -t UTF-8 FILE`, or send it whole with `--input whole`",
            ));
        }
        let mut stripped = Vec::new();
        if line.starts_with(BYTE_ORDER_MARK) {
            line.drain(..BYTE_ORDER_MARK.len());
            stripped.push("the byte-order mark before the first line");
        }
        if self.is_crlf == Some(true) {
            stripped.push("the carriage return at the end of each line");
        }
        if !self.quiet && !stripped.is_empty() {
            eprintln!("note: left out {}; --raw keeps everything", stripped.join(", and "));
        }
        Ok(())
    }
}

/// Reads to the end. What was read stays in `buffer`, so dropping the future loses nothing.
async fn read_whole_input(
    reader: &mut BufReader<InputStream>,
    buffer: &mut Option<Vec<u8>>,
) -> Result<Option<Vec<u8>>, CommandError> {
    const MAX: usize = Message::BODY_BYTES_MAX;
    while let Some(body) = buffer {
        let bytes =
            reader.fill_buf().await.map_err(|error| input_failure(LineError::Io(error), MAX))?;
        let length = bytes.len();
        if length == 0 {
            break;
        }
        if body.len() + length > MAX {
            return Err(input_failure(LineError::TooLong, MAX));
        }
        body.extend_from_slice(bytes);
        reader.consume(length);
    }
    Ok(buffer.take())
}

/// `-` means stdin, unless a file has that name.
fn is_file_name(path: &Path) -> bool {
    !is_stdin(path) || path == Path::new("-") && path.exists()
}

/// The file from which stdin is redirected.
fn stdin_file() -> Option<File> {
    #[cfg(unix)]
    {
        use std::os::fd::AsFd as _;
        stdin().as_fd().try_clone_to_owned().ok().map(File::from)
    }
    #[cfg(not(unix))]
    None
}

/// Whether there is a newline and each one follows a carriage return. Keeps the file's position.
fn is_crlf_file(mut file: File) -> io::Result<bool> {
    let begin = file.stream_position()?;
    let found = has_only_crlf(&mut io::BufReader::with_capacity(1 << 16, &file));
    file.seek(SeekFrom::Start(begin))?;
    found
}

/// Whether a stream has newlines, all of them CRLF. Stops reading at the first bare newline.
fn has_only_crlf(reader: &mut impl io::BufRead) -> io::Result<bool> {
    let mut before = 0;
    let mut found = false;
    loop {
        let bytes = reader.fill_buf()?;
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
        reader.consume(read);
    }
}

/// Returns a body that begins with its number, for people to tell messages apart, and is filled
/// with dots.
fn generate_body(number: u64, bytes: usize) -> Vec<u8> {
    let mut body = format!("message {number}").into_bytes();
    body.resize(bytes, b'.');
    body
}

fn over_limit_text(bytes_max: usize) -> String {
    format!("more than {bytes_max} bytes, the limit for a message")
}

fn input_failure(error: LineError, bytes_max: usize) -> CommandError {
    match error {
        LineError::TooLong => CommandError::new(
            format!("it has {}", over_limit_text(bytes_max)),
            "split it, or store the content elsewhere and send a link",
        ),
        LineError::Io(error) => CommandError::new(
            format!("the input cannot be read: {error}"),
            "check the file or command that writes the input",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_bodies_have_the_requested_size() {
        assert_eq!(generate_body(7, 20), b"message 7...........");
        assert_eq!(generate_body(7, 3), b"mes");
        assert_eq!(generate_body(7, 0).len(), 0);
    }

    #[test]
    fn crlf_is_detected_only_if_every_line_has_it() {
        let is_crlf = |text: &[u8], buffer| {
            has_only_crlf(&mut io::BufReader::with_capacity(buffer, text)).unwrap()
        };
        for buffer in 1..5 {
            assert!(is_crlf(b"a\r\nb\r\nc", buffer));
            for text in [&b""[..], b"a", b"a\r", b"a\nb\r\n", b"a\r\nb\n", b"\n\r"] {
                assert!(!is_crlf(text, buffer), "{text:?} by {buffer}");
            }
        }
    }
}
