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
use ringmq_terminal::failure::Failure;
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output::count;

use super::source::Source;

/// An error names at most this many ranges.
const RANGES_MAX: usize = 20;

/// Messages that are not known to be stored.
#[derive(Default)]
pub(super) struct Unsent<'a> {
    to: Option<(&'a Path, File)>,
    /// Failed and abandoned messages, by number. The bodies are empty if there is no file.
    bodies: BTreeMap<u64, Bytes>,
    /// Input after them that cannot be sent.
    refused: Vec<u8>,
}

impl<'a> Unsent<'a> {
    /// Creates the file before anything is sent, so that an error shows before it is needed.
    pub(super) fn new(path: Option<&'a Path>) -> Result<Unsent<'a>, Failure> {
        let open = |path: &'a Path| match File::create_new(path) {
            Ok(file) => Ok((path, file)),
            Err(error) => {
                let message = format!("cannot create {}: {error}", path.display());
                Err(Failure::new(message, "choose another --failed"))
            }
        };
        Ok(Unsent { to: path.map(open).transpose()?, ..Unsent::default() })
    }

    /// What [`Unsent::add`] needs of a line: nothing if there is no file.
    pub(super) fn copy_of(&self, line: &Bytes) -> Bytes {
        if self.to.is_some() { line.clone() } else { Bytes::new() }
    }

    /// Notes a message that failed, or whose acknowledgement is not awaited.
    pub(super) fn add(&mut self, number: u64, line: Bytes) {
        self.bodies.insert(number, line);
    }

    /// Notes the bytes with which the file ends.
    pub(super) fn end_with(&mut self, refused: Vec<u8>) {
        self.refused = refused;
    }

    /// The numbers of these messages, as in `3, 5-9`.
    pub(super) fn numbers(&self) -> String {
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for number in self.bodies.keys() {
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
    pub(super) async fn write(
        &mut self,
        rest: Option<&mut Source>,
        interrupt: &mut Interrupt,
    ) -> Result<u64, Failure> {
        let Some((path, file)) = self.to.take() else { return Ok(0) };
        let (mut to, mut lines) = (BufWriter::new(file), self.bodies.len() as u64);
        self.bodies.values().try_for_each(|body| write_line(&mut to, body))?;
        to.write_all(&self.refused)?;
        lines += u64::from(!self.refused.is_empty());
        // The rest of the input may take long, and the process may be killed meanwhile.
        to.flush()?;
        if let Some(source) = rest {
            tokio::select! {
                // First, because a pipe that is always full uses up the task's budget.
                biased;
                () = interrupt.wait() => return Err(end_copy(source, &mut to)?),
                copied = copy_lines(source, &mut to) => lines += copied?,
            }
        }
        to.flush()?;
        if lines == 0 {
            fs::remove_file(path)?;
        }
        Ok(lines)
    }

    /// The file's path, until the file is written.
    pub(super) fn path(&self) -> Option<&'a Path> {
        self.to.as_ref().map(|(path, _)| *path)
    }
}

/// Says what the file at `path` has after it was written.
pub(super) fn describe(path: &Path, written: &Result<u64, Failure>) -> String {
    let path = path.display();
    match written {
        Ok(lines) => format!("{} not stored: see {path}", count(*lines, "line")),
        Err(failure) => format!("{path} is missing the rest of the input: {}", failure.message),
    }
}

fn write_line(to: &mut impl io::Write, line: &[u8]) -> io::Result<()> {
    to.write_all(line)?;
    to.write_all(b"\n")
}

/// Writes what an interrupted copy has read. Returns what to report.
fn end_copy(source: &mut Source, to: &mut impl io::Write) -> io::Result<Failure> {
    let buffered = source.take_buffered();
    buffered.lines.iter().try_for_each(|line| write_line(to, line))?;
    to.write_all(&buffered.refused)?;
    to.flush()?;
    let mut notes = vec!["interrupted after the file's last line"];
    notes.extend(source.doubt_about_last_line());
    Ok(Failure::new(notes.join(", "), ""))
}

/// Copies the rest of the input. Returns the number of lines.
async fn copy_lines(source: &mut Source, to: &mut impl io::Write) -> Result<u64, Failure> {
    let mut lines = 0;
    while !source.is_refused() {
        match source.next().await {
            Ok(Some(line)) => write_line(to, &line)?,
            Ok(None) => return Ok(lines),
            Err(_) if source.is_refused() => break,
            Err(failure) => return Err(failure),
        }
        lines += 1;
    }
    Ok(lines + copy_bytes(source, to).await?)
}

/// Copies the input from a refused line on, byte for byte. Returns the number of lines.
async fn copy_bytes(source: &mut Source, to: &mut impl io::Write) -> io::Result<u64> {
    let (mut lines, mut is_begun) = (0, false);
    loop {
        let bytes = source.next_bytes().await?;
        let Some(last) = bytes.last() else { return Ok(lines + u64::from(is_begun)) };
        is_begun = *last != b'\n';
        lines += u64::from(!is_begun);
        to.write_all(&bytes)?;
    }
}
