//! A file of checked records.
//!
//! Each record begins with `b"RMQC"`, its length and a CRC-32 of the rest (4 bytes each, little
//! endian), and then 8 bytes that say how far the file was durable when the record was written.
//!
//! They tell a write that a crash cut short from damage: if a later record says that the bad place
//! was durable, the file is damaged, and reading fails. Dropping the rest could take back a vote.
//! Otherwise the bad place and everything after it was never confirmed, and is dropped.
//!
//! Room is zeroed in advance. A write then changes no metadata, and does not wait for what others
//! write to the same file system.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 4] = b"RMQC";
const HEAD: usize = 20;
/// Bytes that are zeroed at once.
const ROOM: u64 = 64 << 10;

/// What a file has.
#[derive(Debug, Default)]
pub struct Read {
    /// Whole records, in order.
    pub records: Vec<Vec<u8>>,
    /// Bytes that they take.
    pub len: u64,
}

/// Reads a file. One that does not exist has no records.
pub fn read(path: &Path) -> io::Result<Read> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Read::default()),
        Err(error) => return Err(named(path, "reading", &error)),
    };
    let (mut records, mut at) = (Vec::new(), 0);
    while let Some((_, record)) = record_at(&bytes[at..]) {
        records.push(record.to_vec());
        at += HEAD + record.len();
    }
    let was_durable =
        |from: &usize| record_at(&bytes[*from..]).is_some_and(|(durable, _)| durable > at as u64);
    if let Some(next) = (at + 1..bytes.len()).find(was_durable) {
        let text = format!(
            "{} is corrupt between byte {at} and byte {next}. If the other name servers run, replace \
             this one: give it an empty data directory, and a new number in `controller` and `peers`",
            path.display()
        );
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(Read { records, len: at as u64 })
}

/// Returns the record that begins here, and how far the file was durable.
fn record_at(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (len, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<4>()?;
    let (checksum, rest) = rest.split_first_chunk::<4>()?;
    let checked = rest.get(..(u32::from_le_bytes(*len) as usize).checked_add(8)?)?;
    let (durable, record) = checked.split_first_chunk::<8>()?;
    let is_whole = crc32fast::hash(checked) == u32::from_le_bytes(*checksum);
    is_whole.then_some((u64::from_le_bytes(*durable), record))
}

fn encode(records: &[Vec<u8>], durable: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in records {
        let checked = [&durable.to_le_bytes(), &record[..]].concat();
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&(record.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&crc32fast::hash(&checked).to_le_bytes());
        bytes.extend_from_slice(&checked);
    }
    bytes
}

fn named(path: &Path, doing: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{doing} {}: {error}", path.display()))
}

/// A file that grows.
#[derive(Debug)]
pub struct Records {
    path: PathBuf,
    file: File,
    /// End of the last record.
    len: u64,
    /// The file is durable up to here.
    durable: u64,
    /// The file is zeroed up to here.
    room: u64,
    /// A write failed, so nobody knows what the disk has.
    failed: bool,
}

impl Records {
    /// Opens a file behind its last whole record, and returns the records.
    pub fn open(path: &Path) -> io::Result<(Records, Vec<Vec<u8>>)> {
        let Read { records, len } = read(path)?;
        if len == 0 {
            return Ok((Records::replace(path, &[])?, records));
        }
        let open = || {
            let file = OpenOptions::new().write(true).open(path)?;
            // What follows could look like the next record one day.
            file.set_len(len)?;
            file.sync_all()?;
            io::Result::Ok(file)
        };
        let file = open().map_err(|error| named(path, "opening", &error))?;
        Ok((Records::at(path, file, len), records))
    }

    fn at(path: &Path, file: File, len: u64) -> Records {
        let path = path.to_owned();
        Records { path, file, len, durable: len, room: len, failed: false }
    }

    /// Replaces a file by one with these records. After a crash there is the old or the new one.
    pub fn replace(path: &Path, records: &[Vec<u8>]) -> io::Result<Records> {
        let new = path.with_extension("new");
        let len = records.iter().map(|record| (HEAD + record.len()) as u64).sum();
        let write = || {
            // A file that is left from a crash is written over.
            let mut file = File::create(&new)?;
            // The file gets its name when all of it is durable.
            file.write_all(&encode(records, len))?;
            file.sync_all()?;
            std::fs::rename(&new, path)?;
            path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())?;
            io::Result::Ok(file)
        };
        let file = write().map_err(|error| named(path, "writing", &error))?;
        Ok(Records::at(path, file, len))
    }

    /// Appends records. They are durable when this returns, if `durable` asks for it.
    pub fn append(&mut self, records: &[Vec<u8>], durable: bool) -> io::Result<()> {
        if self.failed {
            let text = format!("an earlier write to {} failed: restart", self.path.display());
            return Err(io::Error::other(text));
        }
        let written = self.write(&encode(records, self.durable), durable);
        self.failed = written.is_err();
        written.map_err(|error| named(&self.path, "writing", &error))
    }

    fn write(&mut self, bytes: &[u8], durable: bool) -> io::Result<()> {
        let end = self.len + bytes.len() as u64;
        if end > self.room {
            let room = end.next_multiple_of(ROOM);
            self.file.write_all_at(&vec![0; (room - self.room) as usize], self.room)?;
            self.file.sync_all()?;
            (self.room, self.durable) = (room, self.len);
        }
        self.file.write_all_at(bytes, self.len)?;
        self.len = end;
        if durable {
            self.file.sync_data()?;
            self.durable = end;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_cut_short_is_dropped_and_damage_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let (mut file, records) = Records::open(&path).unwrap();
        assert!(records.is_empty());
        let all = [b"one".to_vec(), b"two".to_vec(), b"three".to_vec(), b"four".to_vec()];
        file.append(&all[..1], true).unwrap();
        file.append(&all[1..2], true).unwrap();
        // Of one write, any part may reach the disk.
        file.append(&all[2..], true).unwrap();
        let whole = std::fs::read(&path).unwrap();
        assert_eq!(read(&path).unwrap().records, all);
        let (two, end) = (2 * (HEAD + 3), 4 * HEAD + 15);
        for at in 0..end {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            std::fs::write(&path, damaged).unwrap();
            match Records::open(&path) {
                // The last write says that the first two records were durable.
                Err(error) => assert!(at < two, "{error} at {at}"),
                Ok((mut file, records)) => {
                    assert!(at >= two, "byte {at}");
                    let kept = if at < two + HEAD + 5 { 2 } else { 3 };
                    assert_eq!(records, all[..kept], "byte {at}");
                    file.append(&all[..1], true).unwrap();
                    assert_eq!(read(&path).unwrap().records.len(), kept + 1);
                }
            }
        }
    }
}
