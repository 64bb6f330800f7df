//! Saves the messages that a replica is about to truncate.
//!
//! A replica refuses to truncate below the high watermark in its page. That page is up to half a second
//! old after a crash, so the replica cannot tell whether the messages above it were acknowledged.
//!
//! Invariants:
//! - the file is durable, under its name, before the truncation begins. If not all messages can be
//!   saved, nothing is truncated;
//! - it is a run of records, as the log had them. Its name follows from its first and last message, so
//!   a truncation that is repeated after a crash never replaces a file with less;
//! - no server reads or deletes such a file.

use crate::directory::sync_directory;
use anyhow::Context;
use ringmq_core::offline::{Check, Event, Log, Walk};
use ringmq_core::replicate::page::{Page, Task};
use ringmq_core::{LogFiles, SegmentFile};
use ringmq_schema::record::{FLAG_KEPT, Kind, RecordHeader, RecordRef};
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

/// Saves what the truncation in a replica page will remove, if it has one, as a file in `folder`.
pub(crate) fn save(
    files: &mut dyn LogFiles,
    page: &Page,
    shard: u16,
    folder: &Path,
    bytes_max: u64,
) -> anyhow::Result<()> {
    let watermark = page.watermark.0;
    let from = match page.task {
        Task::None => return Ok(()),
        Task::Cut(from) => from,
        Task::Anew(_) => watermark,
    };
    let new = folder.join(format!("shard-{shard:04}.new"));
    let mut tail = Tail { folder, new, watermark, bytes_max, topics: Vec::new(), saved: None };
    let log = Log { id: page.log_id, shard: shard.into() };
    let saved = tail.read(files, log, from).and_then(|()| tail.finish(shard));
    if saved.is_err() {
        // It takes space that the next start needs.
        let _ = fs::remove_file(&tail.new);
    }
    saved.with_context(|| {
        format!(
            "shard {shard} does not truncate its log, because it cannot save the messages in {}",
            folder.display()
        )
    })
}

/// Counts the files that were saved in a folder.
pub(crate) fn count(folder: &Path) -> usize {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter(|entry| entry.path().extension().is_some_and(|it| it == "records")).count()
}

/// The end of a log on its way into a file, which is made for the first message.
struct Tail<'a> {
    folder: &'a Path,
    new: PathBuf,
    /// Messages below it have expired, are replicated again, or were given up by an operator.
    watermark: u64,
    bytes_max: u64,
    /// Records of topics since the last message. The master may give their ids to other topics.
    topics: Vec<u8>,
    saved: Option<Saved>,
}

struct Saved {
    file: BufWriter<File>,
    messages: u64,
    bytes: u64,
    first_position: u64,
    last_checksum: u32,
}

impl Tail<'_> {
    fn read(&mut self, files: &mut dyn LogFiles, log: Log, from: u64) -> anyhow::Result<()> {
        let (mut walk, mut written) = (Walk::new(Some(log), Check::Everything), Ok(()));
        let mut corrupt = None;
        for segment in files.segments()? {
            let base = segment.base.max(from);
            let bytes = (segment.base + segment.bytes).saturating_sub(base);
            let read = &mut |position, out: &mut [u8]| files.read(position, out).is_ok();
            let walked = walk.segment(SegmentFile { base, bytes }, read, &mut |event| {
                match event {
                    Event::Record { position, record, .. } => {
                        written = self.take(position, &record)
                    }
                    Event::Damage(range) if range.to > self.watermark => {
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
        // Beyond the durable end it is a torn write, or what a recycled file had before.
        if let Some(position) = corrupt.filter(|position| *position < walk.flushed()) {
            let shard = log.shard;
            tracing::warn!(shard, position, "a corrupt range is truncated, and cannot be saved");
        }
        written
    }

    fn take(&mut self, position: u64, record: &RecordRef<'_>) -> anyhow::Result<()> {
        if record.header.prefix.kind == Kind::Topic as u8 {
            self.topics.extend_from_slice(record.bytes);
        }
        if position < self.watermark || !is_original(record.header) {
            return Ok(());
        }
        let saved = match &mut self.saved {
            Some(saved) => saved,
            none => {
                fs::create_dir_all(self.folder)?;
                let file = BufWriter::with_capacity(1 << 20, File::create(&self.new)?);
                let first_position = position;
                none.insert(Saved { file, messages: 0, bytes: 0, first_position, last_checksum: 0 })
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
        saved.file.write_all(&std::mem::take(&mut self.topics))?;
        Ok(saved.file.write_all(record.bytes)?)
    }

    fn finish(&mut self, shard: u16) -> anyhow::Result<()> {
        let Some(saved) = self.saved.take() else { return Ok(()) };
        let Saved { file, messages, first_position, last_checksum, .. } = saved;
        file.into_inner()?.sync_all()?;
        let name = format!("shard-{shard:04}-{first_position:020}-{last_checksum:08x}.records");
        let path = self.folder.join(name);
        // A truncation that was interrupted may have left gaps between the same two records.
        if fs::exists(&path)? && fs::metadata(&path)?.len() > fs::metadata(&self.new)?.len() {
            fs::remove_file(&self.new)?;
        } else {
            fs::rename(&self.new, &path)?;
        }
        sync_directory(self.folder)?;
        sync_directory(&self.folder.join(".."))?;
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
fn is_original(header: &RecordHeader) -> bool {
    match Kind::from_code(header.prefix.kind) {
        Some(Kind::Message) => header.flags.get() & FLAG_KEPT == 0,
        Some(Kind::Timer | Kind::Half) => header.offset.get() == 0,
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
    struct Replica {
        directory: tempfile::TempDir,
        files: RecoveryFiles,
    }

    fn unit(number: u64) -> Vec<u8> {
        let position = number * UNIT;
        let kind = match number {
            3 => Kind::Timer,
            4 => Kind::Half,
            5 => Kind::Offsets,
            _ => Kind::Message,
        };
        let mut header = RecordHeader::new(kind, 0);
        header.flags = if number == 6 { FLAG_KEPT } else { 0 }.into();
        (header.queue, header.epoch) = ((number as u32).into(), 1.into());
        header.position = (position + UNIT_HEADER_BYTES as u64).into();
        header.seal();
        let unit = UnitHeader::new(UNIT as u32, position, 1, 0, position, LOG_ID, 0, 1);
        let mut bytes = [unit.as_bytes(), header.as_bytes()].concat();
        bytes.resize(BLOCK_BYTES, 0);
        record::write_padding(&mut bytes[UNIT_HEADER_BYTES + HEADER_BYTES..], false);
        bytes
    }

    impl Replica {
        fn new() -> Replica {
            let directory = tempfile::tempdir().unwrap();
            for first in [0, 4] {
                let segment: Vec<u8> = (first..first + 4).flat_map(unit).collect();
                fs::write(directory.path().join(file_name(first * UNIT)), segment).unwrap();
            }
            Replica { files: RecoveryFiles::open(directory.path().to_owned()).unwrap(), directory }
        }

        fn folder(&self) -> PathBuf {
            self.directory.path().join("truncated")
        }

        /// Returns the units whose records are in each file afterwards.
        fn save(&mut self, task: Task, watermark: u64, max: u64) -> anyhow::Result<Vec<Vec<u32>>> {
            let watermark = LogPosition(watermark);
            let page = Page { log_id: LOG_ID, task, watermark, ..Page::default() };
            let folder = self.folder();
            save(&mut self.files, &page, 0, &folder, max)?;
            let units = |entry: std::io::Result<fs::DirEntry>| {
                let bytes = fs::read(entry.unwrap().path()).unwrap();
                record::records(&bytes).map(|found| found.unwrap().header.queue.get()).collect()
            };
            let mut all: Vec<_> = fs::read_dir(folder).into_iter().flatten().map(units).collect();
            all.sort();
            Ok(all)
        }
    }

    #[test]
    fn the_messages_above_the_cut_and_the_watermark_are_saved() {
        let saved = |task, watermark| Replica::new().save(task, watermark, u64::MAX).unwrap();
        assert_eq!(saved(Task::Cut(2 * UNIT), UNIT), [[2, 3, 4, 7]]);
        assert_eq!(saved(Task::Cut(UNIT), 4 * UNIT), [[4, 7]]);
        assert_eq!(saved(Task::Anew(99 * UNIT), UNIT), [[1, 2, 3, 4, 7]]);
        assert!(saved(Task::Cut(8 * UNIT), 0).is_empty());
        assert!(saved(Task::None, 0).is_empty());
    }

    #[test]
    fn more_than_the_limit_is_an_error_and_leaves_no_file() {
        let (mut replica, all) = (Replica::new(), 6 * HEADER_BYTES as u64);
        for max in [0, all - 1] {
            let error = format!("{:#}", replica.save(Task::Cut(0), 0, max).unwrap_err());
            assert!(error.contains(&format!("save_truncated_bytes, which is {max}")), "{error}");
            assert_eq!(fs::read_dir(replica.folder()).unwrap().count(), 0);
        }
        assert_eq!(replica.save(Task::Cut(0), 0, all).unwrap(), [[0, 1, 2, 3, 4, 7]]);
        assert_eq!(count(&replica.folder()), 1);
    }

    #[test]
    fn a_truncation_that_is_repeated_keeps_what_the_first_one_saved() {
        let mut replica = Replica::new();
        for wiped in [0, 0, 3] {
            replica.files.wipe(wiped * UNIT, UNIT).unwrap();
            assert_eq!(replica.save(Task::Cut(2 * UNIT), 0, u64::MAX).unwrap(), [[2, 3, 4, 7]]);
        }
        replica.files.remove_segment(4 * UNIT).unwrap();
        let saved = replica.save(Task::Cut(2 * UNIT), 0, u64::MAX).unwrap();
        assert_eq!(saved, [vec![2], vec![2, 3, 4, 7]]);
    }

    #[test]
    fn a_failure_to_save_is_an_error_that_names_the_folder() {
        let mut replica = Replica::new();
        fs::write(replica.folder(), "not a folder").unwrap();
        let error = replica.save(Task::Cut(0), 0, u64::MAX).unwrap_err().to_string();
        assert!(error.contains(replica.folder().to_str().unwrap()), "{error}");
    }
}
