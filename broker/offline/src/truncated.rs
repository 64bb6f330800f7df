//! Reads the records that a replica saved before it truncated its log.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use ringmq_broker::file_names::{IDENTITY, TRUNCATED};
use ringmq_core::offline::topic_id_and_name_in;
use ringmq_schema::record::{self, RecordRef};

use crate::directory::{read_error, read_identity, shard_number};
use crate::error::OfflineError;

/// The files of truncated records in a directory.
#[derive(Debug)]
pub struct TruncatedFiles {
    /// The broker's name, if the directory is its data directory.
    pub broker: Option<String>,
    /// The complete files, each with its shard, in log order.
    pub files: Vec<(u16, PathBuf)>,
}

/// Callback with the shard, a record, and the name of its topic if the file has it.
type RecordVisitor<'a> = dyn FnMut(u16, &RecordRef<'_>, Option<&String>) -> io::Result<()> + 'a;

impl TruncatedFiles {
    /// Lists the files of a data directory, or of a copy of its folder `truncated`.
    pub fn find(path: &Path) -> Result<TruncatedFiles, OfflineError> {
        if path.is_dir()
            && let Some(identity) = read_identity(path)?
        {
            let files = list_files(&path.join(TRUNCATED))?;
            return Ok(TruncatedFiles { broker: Some(identity.broker), files });
        }
        let files = if path.is_dir() { list_files(path)? } else { Vec::new() };
        if files.is_empty() {
            let message =
                format!("{} is no folder with {IDENTITY} or saved messages", path.display());
            let advice =
                "name the data directory of a replica, or a copy of its folder `truncated`";
            return Err(OfflineError::not_found(message, advice));
        }
        Ok(TruncatedFiles { broker: None, files })
    }

    /// Visits each intact message once. Returns a description of each corrupt file.
    pub fn visit_records(
        &self,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<Vec<String>, OfflineError> {
        // A truncation that is repeated after a crash saves some messages again.
        let mut seen = HashSet::new();
        let mut corrupt = Vec::new();
        for (shard, path) in &self.files {
            let bytes = fs::read(path).map_err(|error| read_error(path, &error))?;
            let mut names = BTreeMap::new();
            let mut skipped = bytes.len();
            for found in intact_records(&bytes) {
                let header = found.header;
                skipped -= found.bytes.len();
                names.extend(topic_id_and_name_in(&found));
                if seen.insert((*shard, header.position.get(), header.header_checksum.get())) {
                    visit(*shard, &found, names.get(&header.topic.get()))?;
                }
            }
            if bytes.is_empty() {
                corrupt.push(format!("{} is empty", path.display()));
            } else if skipped > 0 {
                corrupt
                    .push(format!("{} is corrupt: {skipped} bytes were skipped", path.display()));
            }
        }
        Ok(corrupt)
    }
}

fn list_files(directory: &Path) -> Result<Vec<(u16, PathBuf)>, OfflineError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| read_error(directory, &error))?,
    };
    let shard_of = |path: &Path| {
        let name = path.file_name()?.to_str()?.strip_suffix(".records")?;
        u16::try_from(shard_number(name.rsplitn(3, '-').last()?)?).ok()
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| read_error(directory, &error))?.path();
        files.extend(shard_of(&path).map(|shard| (shard, path)));
    }
    files.sort();
    Ok(files)
}

/// The records with valid checksums, also those after corrupt bytes.
fn intact_records(bytes: &[u8]) -> Vec<RecordRef<'_>> {
    let mut all = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        // A header has its length twice. If both agree, the body is not searched for records.
        let Ok((next, Some(found))) = record::read_at(bytes, at) else {
            at += record::ALIGNMENT;
            continue;
        };
        if found.check_header().is_ok() && found.check_payload().is_ok() {
            all.push(found);
        }
        at = next;
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::record::{RecordHeader, RecordKind};
    use ringmq_schema::zerocopy::IntoBytes;

    #[test]
    fn a_flipped_bit_or_truncation_loses_only_the_affected_records() {
        let stored = |queue: u8| {
            let payload = [queue; 40];
            let mut header = RecordHeader::new(RecordKind::Message, payload.len());
            header.payload_checksum = ringmq_schema::checksum::crc32(&payload).into();
            header.update_checksum();
            [header.as_bytes(), &payload].concat()
        };
        let file = [0, 1, 2].map(stored).concat();
        let length = stored(0).len();
        let found = |bytes: &[u8]| -> Vec<usize> {
            intact_records(bytes).iter().map(|record| record.payload[0].into()).collect()
        };
        for bit in 0..file.len() * 8 {
            let mut flipped = file.clone();
            let hit = bit / 8 / length;
            flipped[bit / 8] ^= 1 << (bit % 8);
            let others: Vec<_> = (0..3).filter(|number| *number != hit).collect();
            assert_eq!(found(&flipped), others, "bit {bit}");
            assert_eq!(found(&file[..bit / 8]), others[..hit], "bit {bit}");
        }
    }
}
