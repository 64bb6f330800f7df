//! What a replica must know in addition to its log: one page in a file of its own.
//!
//! The file has two blocks of 4 KiB, written in turns. The newest valid one counts, so a torn write
//! leaves the page before it. A shard without the file has never been copied.
//!
//! ```text
//! u32 CRC-32 of the rest, u8 version, u8 leads, u8 task, u8 waits, u64 counter, u64 log_id, u64 replica_id,
//! u32 promised, u32 1 if a controller elects the master, u64 durable, u64 watermark, u64 position of the task, u32 epochs, (u32 number, u64 id, u64 start)*,
//! u32 replicas, (u32 number)*
//! ```

use crate::log::epochs::Epochs;
use crate::position::LogPosition;
use crate::reader::Reader;
use crate::seam::{BLOCK_BYTES, DiskError, LogFiles};
use ringmq_schema::checksum::crc32;

const VERSION: u8 = 1;
/// A position that changes all the time is written at most this often.
pub(crate) const PAGE_US: u64 = 500_000;
/// Most replicas that a page names.
pub const ROSTER_MAX: usize = 16;

/// What a replica does to its log before it copies more.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Task {
    /// Nothing.
    #[default]
    None,
    /// It removes everything from this position on.
    Cut(u64),
    /// It removes everything, and begins at this position.
    Anew(u64),
}

/// The contents of the replica page: a replica's identity, promise, durable end and epochs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// Identity of the log.
    pub log_id: u64,
    /// Random; changes when the disk is replaced.
    pub replica_id: u64,
    /// The replica wrote the units from `durable` on itself, as master.
    pub leads: bool,
    /// Its set acknowledges messages when all members have them.
    pub waits: bool,
    /// This replica takes nothing from masters of lower epochs.
    pub promised: u32,
    /// A controller elects the master of the set, so this replica does not lead by itself.
    pub is_governed: bool,
    /// The log is durable on this replica up to here.
    pub durable: LogPosition,
    /// Up to here, all members had the log when the page was written. It falls only if an operator
    /// accepts a loss, or if the log itself has lost that part.
    pub watermark: LogPosition,
    /// What was begun.
    pub task: Task,
    /// Who wrote the log.
    pub epochs: Epochs,
    /// The numbers of all replicas that the controller knew. A controller that has lost its entries
    /// waits for them.
    pub roster: Vec<u32>,
}

impl Page {
    /// The block to write, padded to its whole length.
    pub fn write(&self, counter: u64) -> Vec<u8> {
        let (task, position) = match self.task {
            Task::None => (0, 0),
            Task::Cut(to) => (1, to),
            Task::Anew(from) => (2, from),
        };
        let mut out = vec![0; 4];
        out.extend_from_slice(&[VERSION, u8::from(self.leads), task, u8::from(self.waits)]);
        let Page { log_id, replica_id, durable, watermark, .. } = *self;
        let promise = u64::from(self.promised) | u64::from(self.is_governed) << 32;
        for number in [counter, log_id, replica_id, promise, durable.0, watermark.0, position] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        self.epochs.write(&mut out);
        assert!(self.roster.len() <= ROSTER_MAX, "the roster fits the block");
        for number in [self.roster.len() as u32].iter().chain(&self.roster) {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.resize(BLOCK_BYTES, 0);
        let checksum = crc32(&out[4..]);
        out[..4].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Reads a block; `None`: it is damaged, or of a newer version.
    pub fn read(block: &[u8]) -> Option<(Page, u64)> {
        let block = block.get(..BLOCK_BYTES)?;
        let mut reader = Reader(block);
        if reader.u32()? != crc32(&block[4..]) || reader.u8()? != VERSION {
            return None;
        }
        let (leads, task, waits) = (reader.u8()? != 0, reader.u8()?, reader.u8()? != 0);
        let (counter, log_id, replica_id) = (reader.u64()?, reader.u64()?, reader.u64()?);
        let (promised, is_governed) = (reader.u32()?, reader.u32()? != 0);
        let (durable, watermark, position) =
            (LogPosition(reader.u64()?), LogPosition(reader.u64()?), reader.u64()?);
        let task = match task {
            0 => Task::None,
            1 => Task::Cut(position),
            2 => Task::Anew(position),
            _ => return None,
        };
        let epochs = Epochs::parse(&mut reader)?;
        let count = reader.u32().filter(|count| *count as usize <= ROSTER_MAX)?;
        let roster = (0..count).map(|_| reader.u32()).collect::<Option<_>>()?;
        let page = Page {
            roster,
            log_id,
            replica_id,
            leads,
            waits,
            durable,
            watermark,
            task,
            epochs,
            promised,
            is_governed,
        };
        Some((page, counter))
    }
}

/// The page, and which block gets its next state.
#[derive(Debug, Clone, Default)]
pub(crate) struct PageFile {
    pub(crate) page: Page,
    counter: u64,
    /// In the last page that was read or written.
    promised: u32,
    /// Whether the file exists.
    pub(crate) exists: bool,
}

impl PageFile {
    /// Reads the page of a log. Without a valid one the replica is new.
    pub(crate) fn open(
        files: &mut dyn LogFiles,
        (log_id, replica_id): (u64, u64),
    ) -> Result<PageFile, DiskError> {
        let blocks = files.replica_page()?;
        let valid = blocks.chunks(BLOCK_BYTES).filter_map(Page::read);
        let newest =
            valid.filter(|(page, _)| page.log_id == log_id).max_by_key(|(_, counter)| *counter);
        Ok(match newest {
            Some((page, counter)) => {
                PageFile { promised: page.promised, page, counter, exists: true }
            }
            None => {
                let page = Page { log_id, replica_id, leads: true, ..Page::default() };
                PageFile { page, counter: 0, promised: 0, exists: false }
            }
        })
    }

    /// The block to write next, and what it gets.
    pub(crate) fn next(&mut self) -> (u64, Vec<u8>) {
        assert!(self.page.promised >= self.promised, "a promise is never taken back");
        self.promised = self.page.promised;
        self.counter += 1;
        self.exists = true;
        (self.counter % 2, self.page.write(self.counter))
    }

    /// The last write failed, so the other block is the only valid one: the next write must spare it.
    pub(crate) fn repeat_block(&mut self) {
        self.counter += 1;
    }

    /// Writes the page before the shard serves.
    pub(crate) fn store(&mut self, files: &mut dyn LogFiles) -> Result<(), DiskError> {
        let (block, bytes) = self.next();
        files.write_replica_page(block, &bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::epochs::{EPOCHS_MAX, Epoch};

    fn sample(task: Task) -> Page {
        let mut epochs = Epochs::default();
        for number in 1..=EPOCHS_MAX as u32 + 3 {
            epochs.begin(Epoch {
                number,
                id: u64::from(number) << 40,
                start: LogPosition(u64::from(number)),
            });
        }
        let (log_id, replica_id, durable, watermark) = (5, 6, LogPosition(1 << 40), LogPosition(7));
        let (leads, waits, promised, is_governed) = (true, true, 77, true);
        Page {
            roster: (0..ROSTER_MAX as u32).collect(),
            promised,
            is_governed,
            log_id,
            replica_id,
            leads,
            waits,
            durable,
            watermark,
            task,
            epochs,
        }
    }

    #[test]
    fn a_page_is_read_as_it_was_written_and_no_other_bytes_are() {
        for task in [Task::None, Task::Cut(4096), Task::Anew(8192)] {
            let page = sample(task);
            let block = page.write(9);
            assert_eq!((block.len(), Page::read(&block)), (BLOCK_BYTES, Some((page, 9))));
            for at in (0..BLOCK_BYTES).step_by(7) {
                let mut damaged = block.clone();
                damaged[at] ^= 0x10;
                assert_eq!(Page::read(&damaged), None, "byte {at}");
            }
            assert_eq!(Page::read(&block[..BLOCK_BYTES - 1]), None);
        }
        assert_eq!(Page::read(&[0; BLOCK_BYTES]), None);
    }
}
