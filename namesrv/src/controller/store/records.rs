//! A file of checksummed records.
//!
//! Each record begins with `b"RMQC"`, its length and a CRC-32 of the rest (4 bytes each, little
//! endian), and then 8 bytes that say how far the file was durable when the record was written.
//!
//! That position distinguishes a torn write from corruption: if a later record says that the
//! invalid bytes were durable, the file is corrupt and reading fails, because dropping the rest
//! could revoke a vote. Otherwise nothing from there on was ever acknowledged, and it is dropped.
//!
//! Space is zeroed in advance. A write then changes no metadata, and does not wait for what others
//! write to the same file system.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 4] = b"RMQC";
const HEADER_BYTES: usize = 20;
/// Bytes that are zeroed at once.
const ZERO_FILL_BYTES: u64 = 64 << 10;

/// The valid contents of a record file.
#[derive(Debug, Default)]
pub struct RecordFileContents {
    /// Intact records, in order.
    pub records: Vec<Vec<u8>>,
    /// Length of these records in the file, in bytes.
    pub intact_bytes: u64,
}

/// Reads a file. One that does not exist has no records.
pub fn read(path: &Path) -> io::Result<RecordFileContents> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok(RecordFileContents::default());
        }
        Err(error) => return Err(error_with_path(path, "reading", &error)),
    };
    let mut records = Vec::new();
    let mut at = 0;
    while let Some((_, record)) = parse_durable_len_and_record(&bytes[at..]) {
        records.push(record.to_vec());
        at += HEADER_BYTES + record.len();
    }
    let was_durable = |from: &usize| {
        parse_durable_len_and_record(&bytes[*from..])
            .is_some_and(|(durable, _)| durable > at as u64)
    };
    if let Some(next) = (at + 1..bytes.len()).find(was_durable) {
        let text = format!(
            "{} is corrupt between byte {at} and byte {next}. If the other name servers run, replace \
             this one: give it an empty data directory, and a new number in `controller` and `peers`",
            path.display()
        );
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(RecordFileContents { records, intact_bytes: at as u64 })
}

/// Returns the record that begins here, and how far the file was durable.
fn parse_durable_len_and_record(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (len, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<4>()?;
    let (checksum, rest) = rest.split_first_chunk::<4>()?;
    let checked = rest.get(..(u32::from_le_bytes(*len) as usize).checked_add(8)?)?;
    let (durable, record) = checked.split_first_chunk::<8>()?;
    let is_intact = crc32fast::hash(checked) == u32::from_le_bytes(*checksum);
    is_intact.then_some((u64::from_le_bytes(*durable), record))
}

fn encode(records: &[Vec<u8>], durable_len: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in records {
        let checked = [&durable_len.to_le_bytes(), &record[..]].concat();
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&(record.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&crc32fast::hash(&checked).to_le_bytes());
        bytes.extend_from_slice(&checked);
    }
    bytes
}

fn error_with_path(path: &Path, operation: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{operation} {}: {error}", path.display()))
}

/// An append-only file of checksummed records.
#[derive(Debug)]
pub struct RecordFile {
    path: PathBuf,
    file: File,
    /// End of the last record.
    len: u64,
    /// The file is durable up to here.
    durable_len: u64,
    /// The file is zeroed up to here.
    zeroed_end: u64,
    /// A write failed, so the contents on disk are unknown.
    has_write_failed: bool,
}

impl RecordFile {
    /// Opens a file for appending after its last intact record, and returns the records.
    pub fn open(path: &Path) -> io::Result<(RecordFile, Vec<Vec<u8>>)> {
        let RecordFileContents { records, intact_bytes: len } = read(path)?;
        if len == 0 {
            return Ok((RecordFile::replace(path, &[])?, records));
        }
        let open = || {
            let file = OpenOptions::new().write(true).open(path)?;
            // Truncate the torn tail: it could later be mistaken for a record.
            file.set_len(len)?;
            file.sync_all()?;
            io::Result::Ok(file)
        };
        let file = open().map_err(|error| error_with_path(path, "opening", &error))?;
        Ok((RecordFile::from_file(path, file, len), records))
    }

    fn from_file(path: &Path, file: File, len: u64) -> RecordFile {
        let path = path.to_owned();
        RecordFile { path, file, len, durable_len: len, zeroed_end: len, has_write_failed: false }
    }

    /// Replaces a file by one with these records. After a crash there is the old or the new one.
    pub fn replace(path: &Path, records: &[Vec<u8>]) -> io::Result<RecordFile> {
        let len = records.iter().map(|record| (HEADER_BYTES + record.len()) as u64).sum();
        let file = ringmq_text::atomic_file::replace(path, &encode(records, len))
            .map_err(|error| error_with_path(path, "writing", &error))?;
        Ok(RecordFile::from_file(path, file, len))
    }

    /// Appends records. They are durable when this returns, if `durable` is set.
    pub fn append(&mut self, records: &[Vec<u8>], durable: bool) -> io::Result<()> {
        if self.has_write_failed {
            let text = format!("an earlier write to {} failed: restart", self.path.display());
            return Err(io::Error::other(text));
        }
        let written = self.write(&encode(records, self.durable_len), durable);
        self.has_write_failed = written.is_err();
        written.map_err(|error| error_with_path(&self.path, "writing", &error))
    }

    fn write(&mut self, bytes: &[u8], durable: bool) -> io::Result<()> {
        let end = self.len + bytes.len() as u64;
        if end > self.zeroed_end {
            let zeroed_end = end.next_multiple_of(ZERO_FILL_BYTES);
            self.file
                .write_all_at(&vec![0; (zeroed_end - self.zeroed_end) as usize], self.zeroed_end)?;
            self.file.sync_all()?;
            (self.zeroed_end, self.durable_len) = (zeroed_end, self.len);
        }
        self.file.write_all_at(bytes, self.len)?;
        self.len = end;
        if durable {
            self.file.sync_data()?;
            self.durable_len = end;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_write_is_dropped_and_corruption_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let (mut file, records) = RecordFile::open(&path).unwrap();
        assert!(records.is_empty());
        let all = [b"one".to_vec(), b"two".to_vec(), b"three".to_vec(), b"four".to_vec()];
        file.append(&all[..1], true).unwrap();
        file.append(&all[1..2], true).unwrap();
        // Of one write, any part may reach the disk.
        file.append(&all[2..], true).unwrap();
        let intact = std::fs::read(&path).unwrap();
        assert_eq!(read(&path).unwrap().records, all);
        let two = 2 * (HEADER_BYTES + 3);
        let end = 4 * HEADER_BYTES + 15;
        for at in 0..end {
            let mut corrupt = intact.clone();
            corrupt[at] ^= 1;
            std::fs::write(&path, corrupt).unwrap();
            match RecordFile::open(&path) {
                // The last write says that the first two records were durable.
                Err(error) => assert!(at < two, "{error} at {at}"),
                Ok((mut file, records)) => {
                    assert!(at >= two, "byte {at}");
                    let kept = if at < two + HEADER_BYTES + 5 { 2 } else { 3 };
                    assert_eq!(records, all[..kept], "byte {at}");
                    file.append(&all[..1], true).unwrap();
                    assert_eq!(read(&path).unwrap().records.len(), kept + 1);
                }
            }
        }
    }
}
