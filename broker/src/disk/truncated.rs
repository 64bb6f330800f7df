//! Saves the messages that a replica is about to truncate.
//!
//! A replica refuses to truncate below the high watermark in its page. That page is up to half a second
//! old after a crash, so the replica cannot tell whether the messages above it were acknowledged.
//!
//! Invariants:
//! - the file is durable, under its name, before the truncation begins. If not all messages can be
//!   saved, nothing is truncated;
//! - it is a sequence of records, as the log had them. Its name follows from its first and last
//!   message, so a truncation that is repeated after a crash never replaces a file with less;
//! - no server reads or deletes such a file.

use crate::directory::sync_directory;
use anyhow::Context;
use ringmq_core::offline::{LogIdentity, LogWalker, VerifyLevel, WalkEvent};
use ringmq_core::replicate::page::{PendingTruncation, ReplicaPage};
use ringmq_core::{LogFiles, SegmentFile};
use ringmq_schema::record::{FLAG_REAPPENDED, RecordHeader, RecordKind, RecordRef};
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

/// If the replica page has a pending truncation, saves the messages that it will remove to a file
/// in `dir`.
pub(crate) fn save_messages(
    files: &mut dyn LogFiles,
    page: &ReplicaPage,
    shard: u16,
    dir: &Path,
    bytes_max: u64,
) -> anyhow::Result<()> {
    let watermark = page.watermark.0;
    let from = match page.truncation {
        PendingTruncation::None => return Ok(()),
        PendingTruncation::Truncate(from) => from,
        PendingTruncation::Resync(_) => watermark,
    };
    let temp_path = dir.join(format!("shard-{shard:04}.new"));
    let mut saver = TruncatedMessageSaver {
        dir,
        temp_path,
        watermark,
        bytes_max,
        pending_topic_records: Vec::new(),
        saved: None,
    };
    let log = LogIdentity { id: page.log_id, shard: shard.into() };
    let saved = saver.scan_log(files, log, from).and_then(|()| saver.finish(shard));
    if saved.is_err() {
        // The partial file would use space that the next start needs.
        let _ = fs::remove_file(&saver.temp_path);
    }
    saved.with_context(|| {
        format!(
            "shard {shard} does not truncate its log, because it cannot save the messages in {}",
            dir.display()
        )
    })
}

/// Counts the files of truncated messages in `dir`.
pub(crate) fn count_files(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.path().extension().is_some_and(|it| it == "records")).count()
}

/// Copies the messages at the end of a log into a file, which is created at the first message.
struct TruncatedMessageSaver<'a> {
    dir: &'a Path,
    temp_path: PathBuf,
    /// Messages below this high watermark have expired, are replicated again, or were given up by
    /// an operator.
    watermark: u64,
    bytes_max: u64,
    /// Records of topics since the last message. The master may give their ids to other topics.
    pending_topic_records: Vec<u8>,
    saved: Option<TruncatedMessagesFile>,
}

struct TruncatedMessagesFile {
    file: BufWriter<File>,
    messages: u64,
    bytes: u64,
    first_position: u64,
    last_checksum: u32,
}

impl TruncatedMessageSaver<'_> {
    fn scan_log(
        &mut self,
        files: &mut dyn LogFiles,
        log: LogIdentity,
        from: u64,
    ) -> anyhow::Result<()> {
        let mut walk = LogWalker::new(Some(log), VerifyLevel::Everything);
        let mut written = Ok(());
        let mut corrupt = None;
        let mut read_error = None;
        for segment in files.segments()? {
            let base = segment.base.max(from);
            let bytes = (segment.base + segment.bytes).saturating_sub(base);
            // After a failure, zeros end the walk quickly.
            let read = &mut |position, out: &mut [u8]| {
                read_error = read_error.take().or_else(|| files.read(position, out).err());
                if read_error.is_some() {
                    out.fill(0);
                }
                true
            };
            let walked = walk.walk_segment(SegmentFile { base, bytes }, read, &mut |event| {
                match event {
                    WalkEvent::Record { position, record, .. } => {
                        written = self.save_record(position, &record)
                    }
                    WalkEvent::Corruption(range) if range.to > self.watermark => {
                        corrupt.get_or_insert(range.from);
                    }
                    _ => {}
                }
                if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            if walked.is_break() {
                break;
            }
        }
        if let Some(error) = read_error {
            return Err(error.into());
        }
        // Corruption beyond the durable end is a torn write, or what a recycled file had before.
        if let Some(position) = corrupt.filter(|position| *position < walk.flushed()) {
            let shard = log.shard;
            tracing::warn!(shard, position, "a corrupt range is truncated, and cannot be saved");
        }
        written
    }

    fn save_record(&mut self, position: u64, record: &RecordRef<'_>) -> anyhow::Result<()> {
        if record.header.prefix.kind == RecordKind::Topic as u8 {
            self.pending_topic_records.extend_from_slice(record.bytes);
        }
        if position < self.watermark || !is_original_message(record.header) {
            return Ok(());
        }
        let saved = match &mut self.saved {
            Some(saved) => saved,
            none => {
                fs::create_dir_all(self.dir)?;
                let file = BufWriter::with_capacity(1 << 20, File::create(&self.temp_path)?);
                let first_position = position;
                none.insert(TruncatedMessagesFile {
                    file,
                    messages: 0,
                    bytes: 0,
                    first_position,
                    last_checksum: 0,
                })
            }
        };
        saved.messages += 1;
        saved.bytes += record.bytes.len() as u64;
        saved.last_checksum = record.header.header_checksum.get();
        anyhow::ensure!(
            saved.bytes <= self.bytes_max,
            "they exceed save_truncated_bytes, which is {}: raise it, or keep this data directory \
             and start the broker with a new, empty one",
            self.bytes_max
        );
        saved.file.write_all(&std::mem::take(&mut self.pending_topic_records))?;
        Ok(saved.file.write_all(record.bytes)?)
    }

    fn finish(&mut self, shard: u16) -> anyhow::Result<()> {
        let Some(saved) = self.saved.take() else { return Ok(()) };
        let TruncatedMessagesFile { file, messages, first_position, last_checksum, .. } = saved;
        file.into_inner()?.sync_all()?;
        let name = format!("shard-{shard:04}-{first_position:020}-{last_checksum:08x}.records");
        let path = self.dir.join(name);
        // A truncation that was interrupted may have left gaps between the same two records.
        if fs::exists(&path)? && fs::metadata(&path)?.len() > fs::metadata(&self.temp_path)?.len() {
            fs::remove_file(&self.temp_path)?;
        } else {
            fs::rename(&self.temp_path, &path)?;
        }
        sync_directory(self.dir)?;
        sync_directory(&self.dir.join(".."))?;
        tracing::warn!(
            shard,
            messages,
            file = %path.display(),
            "saved messages that are truncated from the log. They can include acknowledged ones \
             if the master's disk was restored or lost writes: `ringmq log truncated` lists and \
             exports them"
        );
        Ok(())
    }
}

/// Whether a record is a message, and not a copy that retention or compaction made of an older one.
fn is_original_message(header: &RecordHeader) -> bool {
    match RecordKind::from_code(header.prefix.kind) {
        Some(RecordKind::Message) => header.flags.get() & FLAG_REAPPENDED == 0,
        Some(RecordKind::Timer | RecordKind::Half) => header.offset.get() == 0,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::names::file_name;
    use crate::disk::recovery::RecoveryFiles;
    use ringmq_core::{BLOCK_BYTES, LogPosition};
    use ringmq_schema::record::{self, HEADER_BYTES, UNIT_HEADER_BYTES, UnitHeader};
    use ringmq_schema::zerocopy::IntoBytes;

    const UNIT: u64 = BLOCK_BYTES as u64;
    const LOG_ID: u64 = 9;

    /// Two segments of four units, each with one record whose queue is the number of the unit. Unit 5
    /// has offsets, and unit 6 a message that compaction appended again.
    struct TestReplica {
        directory: tempfile::TempDir,
        files: RecoveryFiles,
    }

    fn unit(number: u64) -> Vec<u8> {
        let position = number * UNIT;
        let kind = match number {
            3 => RecordKind::Timer,
            4 => RecordKind::Half,
            5 => RecordKind::Offsets,
            _ => RecordKind::Message,
        };
        let mut header = RecordHeader::new(kind, 0);
        header.flags = if number == 6 { FLAG_REAPPENDED } else { 0 }.into();
        (header.queue, header.epoch) = ((number as u32).into(), 1.into());
        header.position = (position + UNIT_HEADER_BYTES as u64).into();
        header.update_checksum();
        let unit = UnitHeader::new(UNIT as u32, position, 1, 0, position, LOG_ID, 0, 1);
        let mut bytes = [unit.as_bytes(), header.as_bytes()].concat();
        bytes.resize(BLOCK_BYTES, 0);
        record::write_padding(&mut bytes[UNIT_HEADER_BYTES + HEADER_BYTES..], false);
        bytes
    }

    impl TestReplica {
        fn new() -> TestReplica {
            let directory = tempfile::tempdir().unwrap();
            for first in [0, 4] {
                let segment: Vec<u8> = (first..first + 4).flat_map(unit).collect();
                fs::write(directory.path().join(file_name(first * UNIT)), segment).unwrap();
            }
            TestReplica {
                files: RecoveryFiles::open(directory.path().to_owned()).unwrap(),
                directory,
            }
        }

        fn truncated_dir(&self) -> PathBuf {
            self.directory.path().join("truncated")
        }

        /// Returns the units whose records are in each file afterwards.
        fn save(
            &mut self,
            task: PendingTruncation,
            watermark: u64,
            max: u64,
        ) -> anyhow::Result<Vec<Vec<u32>>> {
            let watermark = LogPosition(watermark);
            let page = ReplicaPage {
                log_id: LOG_ID,
                truncation: task,
                watermark,
                ..ReplicaPage::default()
            };
            let dir = self.truncated_dir();
            save_messages(&mut self.files, &page, 0, &dir, max)?;
            let units = |entry: std::io::Result<fs::DirEntry>| {
                let bytes = fs::read(entry.unwrap().path()).unwrap();
                record::records(&bytes).map(|found| found.unwrap().header.queue.get()).collect()
            };
            let mut all: Vec<_> = fs::read_dir(dir).into_iter().flatten().map(units).collect();
            all.sort();
            Ok(all)
        }
    }

    #[test]
    fn messages_above_the_truncation_point_and_the_watermark_are_saved() {
        let saved = |task, watermark| TestReplica::new().save(task, watermark, u64::MAX).unwrap();
        assert_eq!(saved(PendingTruncation::Truncate(2 * UNIT), UNIT), [[2, 3, 4, 7]]);
        assert_eq!(saved(PendingTruncation::Truncate(UNIT), 4 * UNIT), [[4, 7]]);
        assert_eq!(saved(PendingTruncation::Resync(99 * UNIT), UNIT), [[1, 2, 3, 4, 7]]);
        assert!(saved(PendingTruncation::Truncate(8 * UNIT), 0).is_empty());
        assert!(saved(PendingTruncation::None, 0).is_empty());
    }

    #[test]
    fn more_than_the_limit_is_an_error_and_leaves_no_file() {
        let mut replica = TestReplica::new();
        let all = 6 * HEADER_BYTES as u64;
        for max in [0, all - 1] {
            let error =
                format!("{:#}", replica.save(PendingTruncation::Truncate(0), 0, max).unwrap_err());
            assert!(error.contains(&format!("save_truncated_bytes, which is {max}")), "{error}");
            assert_eq!(fs::read_dir(replica.truncated_dir()).unwrap().count(), 0);
        }
        assert_eq!(
            replica.save(PendingTruncation::Truncate(0), 0, all).unwrap(),
            [[0, 1, 2, 3, 4, 7]]
        );
        assert_eq!(count_files(&replica.truncated_dir()), 1);
    }

    #[test]
    fn a_truncation_that_is_repeated_keeps_what_the_first_one_saved() {
        let mut replica = TestReplica::new();
        for wiped in [0, 0, 3] {
            replica.files.write_zeros(wiped * UNIT, UNIT).unwrap();
            assert_eq!(
                replica.save(PendingTruncation::Truncate(2 * UNIT), 0, u64::MAX).unwrap(),
                [[2, 3, 4, 7]]
            );
        }
        replica.files.remove_segment(4 * UNIT).unwrap();
        let saved = replica.save(PendingTruncation::Truncate(2 * UNIT), 0, u64::MAX).unwrap();
        assert_eq!(saved, [vec![2], vec![2, 3, 4, 7]]);
    }

    #[test]
    fn messages_that_cannot_be_read_are_not_truncated() {
        let mut replica = TestReplica::new();
        fs::write(replica.directory.path().join(file_name(4 * UNIT)), unit(4)).unwrap();
        let error = replica.save(PendingTruncation::Truncate(0), 0, u64::MAX).unwrap_err();
        assert!(format!("{error:#}").contains("bytes at position"), "{error:#}");
        assert_eq!(count_files(&replica.truncated_dir()), 0);
    }

    #[test]
    fn a_failure_to_save_is_an_error_that_names_the_directory() {
        let mut replica = TestReplica::new();
        fs::write(replica.truncated_dir(), "not a folder").unwrap();
        let error =
            replica.save(PendingTruncation::Truncate(0), 0, u64::MAX).unwrap_err().to_string();
        assert!(error.contains(replica.truncated_dir().to_str().unwrap()), "{error}");
    }
}
