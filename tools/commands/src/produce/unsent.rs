//! Messages that are not stored: by number, and with `--failed` as lines of a file that can be sent
//! again.
//!
//! Invariant: each line of the input is either acknowledged or in the file, in the order of the
//! input. Only an interrupt leaves input unread, and the command reports that.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use bytes::Bytes;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::count;

use super::source::ProduceInput;

/// An error names at most this many ranges.
const RANGES_MAX: usize = 20;

/// Messages that are not known to be stored.
#[derive(Default)]
pub(super) struct UnsentMessages<'a> {
    failed_file: Option<(&'a Path, File)>,
    /// Failed and abandoned messages, by number. The bodies are empty if there is no file.
    lines_by_number: BTreeMap<u64, Bytes>,
    /// Input after those messages that cannot be sent.
    unsendable_tail: Vec<u8>,
}

impl<'a> UnsentMessages<'a> {
    /// Creates the file before anything is sent, so that an error shows before it is needed.
    pub(super) fn new(path: Option<&'a Path>) -> Result<UnsentMessages<'a>, CommandError> {
        let open = |path: &'a Path| match File::create_new(path) {
            Ok(file) => Ok((path, file)),
            Err(error) => {
                let message = format!("cannot create {}: {error}", path.display());
                Err(CommandError::new(message, "choose another --failed"))
            }
        };
        Ok(UnsentMessages { failed_file: path.map(open).transpose()?, ..UnsentMessages::default() })
    }

    /// What [`UnsentMessages::add`] needs of a line: nothing if there is no file.
    pub(super) fn line_to_keep(&self, line: &Bytes) -> Bytes {
        if self.failed_file.is_some() { line.clone() } else { Bytes::new() }
    }

    /// Records a message that failed, or whose acknowledgement is not awaited.
    pub(super) fn add(&mut self, number: u64, line: Bytes) {
        self.lines_by_number.insert(number, line);
    }

    /// Sets the rejected bytes with which the file ends.
    pub(super) fn set_rejected_tail(&mut self, rejected: Vec<u8>) {
        self.unsendable_tail = rejected;
    }

    /// The numbers of these messages, as in `3, 5-9`.
    pub(super) fn format_numbers(&self) -> String {
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for number in self.lines_by_number.keys() {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == *number => *last = *number,
                _ => ranges.push((*number, *number)),
            }
        }
        let name = |(first, last): &(u64, u64)| {
            if first == last { first.to_string() } else { format!("{first}-{last}") }
        };
        let named = ranges.iter().take(RANGES_MAX).map(name);
        let mut text = named.collect::<Vec<_>>().join(", ");
        if ranges.len() > RANGES_MAX {
            let more = count((ranges.len() - RANGES_MAX) as u64, "more range");
            text.push_str(&format!(" and {more}"));
        }
        text
    }

    /// Writes these messages to the file, and after them the rest of the input, if it is given.
    /// An interrupt ends that, because an input may never end. Returns the number of lines. Removes
    /// the file if there is none.
    pub(super) async fn write_failed_file(
        &mut self,
        rest: Option<&mut ProduceInput>,
        interrupt: &mut InterruptListener,
    ) -> Result<u64, CommandError> {
        let Some((path, file)) = self.failed_file.take() else { return Ok(0) };
        let mut out = BufWriter::new(file);
        let mut lines = self.lines_by_number.len() as u64;
        self.lines_by_number.values().try_for_each(|body| write_line(&mut out, body))?;
        out.write_all(&self.unsendable_tail)?;
        lines += u64::from(!self.unsendable_tail.is_empty());
        // The rest of the input may take long, and the process may be killed meanwhile.
        out.flush()?;
        if let Some(source) = rest {
            tokio::select! {
                // First, because a pipe that is always full uses up the task's budget.
                biased;
                () = interrupt.wait() => return Err(finish_interrupted_copy(source, &mut out)?),
                copied = copy_lines(source, &mut out) => lines += copied?,
            }
        }
        out.flush()?;
        if lines == 0 {
            fs::remove_file(path)?;
        }
        Ok(lines)
    }

    /// The file's path, until the file is written.
    pub(super) fn path(&self) -> Option<&'a Path> {
        self.failed_file.as_ref().map(|(path, _)| *path)
    }
}

/// Describes what the file at `path` has after it was written.
pub(super) fn describe_failed_file(path: &Path, written: &Result<u64, CommandError>) -> String {
    let path = path.display();
    match written {
        Ok(lines) => format!("{} not stored: see {path}", count(*lines, "line")),
        Err(failure) => format!("{path} is missing the rest of the input: {}", failure.message),
    }
}

fn write_line(out: &mut impl io::Write, line: &[u8]) -> io::Result<()> {
    out.write_all(line)?;
    out.write_all(b"\n")
}

/// Writes what an interrupted copy has read. Returns what to report.
fn finish_interrupted_copy(
    source: &mut ProduceInput,
    out: &mut impl io::Write,
) -> io::Result<CommandError> {
    let buffered = source.take_buffered();
    buffered.lines.iter().try_for_each(|line| write_line(out, line))?;
    out.write_all(&buffered.unsendable_tail)?;
    out.flush()?;
    let mut notes = vec!["interrupted after the file's last line"];
    notes.extend(source.last_line_warning());
    Ok(CommandError::new(notes.join(", "), ""))
}

/// Copies the rest of the input. Returns the number of lines.
async fn copy_lines(
    source: &mut ProduceInput,
    out: &mut impl io::Write,
) -> Result<u64, CommandError> {
    let mut lines = 0;
    while !source.has_rejected_line() {
        match source.next().await {
            Ok(Some(line)) => write_line(out, &line)?,
            Ok(None) => return Ok(lines),
            Err(_) if source.has_rejected_line() => break,
            Err(failure) => return Err(failure),
        }
        lines += 1;
    }
    Ok(lines + copy_bytes(source, out).await?)
}

/// Copies the input from a rejected line on, byte for byte. Returns the number of lines.
async fn copy_bytes(source: &mut ProduceInput, out: &mut impl io::Write) -> io::Result<u64> {
    let mut lines = 0;
    let mut is_mid_line = false;
    loop {
        let bytes = source.next_raw_line_or_part().await?;
        let Some(last) = bytes.last() else { return Ok(lines + u64::from(is_mid_line)) };
        is_mid_line = *last != b'\n';
        lines += u64::from(!is_mid_line);
        out.write_all(&bytes)?;
    }
}
