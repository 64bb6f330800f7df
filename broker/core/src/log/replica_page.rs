//! What a replica must know in addition to its log: one page in a file of its own.
//!
//! The file has two blocks of 4 KiB, written alternately. The newest valid one is used, so a torn
//! write leaves the previous page. A shard without the file has never been replicated.
//!
//! ```text
//! u32 CRC-32 of the rest, u8 version, u8 leads, u8 task, u8 waits, u64 counter, u64 log_id, u64 replica_id,
//! u32 promised, u32 1 if a controller elects the master, u64 durable, u64 watermark, u64 position of the task, u32 epochs, (u32 number, u64 id, u64 start)*,
//! u32 replicas, (u32 number)*,
//! u8 1 if only learners have replicated the log, a learner's i64 complete_until_ms, u64 complete_end, i64 contact_ms, u64 lag_bytes,
//! u32 expected replicas + 1, (u32 number)*
//! ```
//!
//! Release 0.5.0 ignores the last line, and writes zeros there. Earlier ones do so with the last two.

use crate::interface::{BLOCK_BYTES, DiskError, LogFiles};
use crate::log::epochs::EpochHistory;
use crate::position::LogPosition;
use crate::reader::ByteReader;
use ringmq_schema::checksum::crc32;

const VERSION: u8 = 1;
/// Minimum interval between page writes for a position that changes continuously.
pub(crate) const PAGE_WRITE_INTERVAL_US: u64 = 500_000;
/// Maximum number of replicas in a page's roster.
pub const ROSTER_MAX: usize = 16;
/// Stands for an expected replica whose number is not known: a master of 0.5.0 does not tell its own.
pub(crate) const UNKNOWN_REPLICA: u32 = u32::MAX;

/// A truncation that a replica must finish before it replicates more.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PendingTruncation {
    /// No truncation is pending.
    #[default]
    None,
    /// Remove everything from this position on.
    Truncate(u64),
    /// Remove everything, and replicate from this position.
    Resync(u64),
}

/// How much of its replica set's log a learner has. All zero: it cannot be promoted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LearnerCheckpoint {
    /// All that was acknowledged before this time is in the log, by the master's clock.
    pub complete_until_ms: i64,
    /// That lies before this position, and so does the record of each hole before it.
    pub complete_end: LogPosition,
    /// When the master last responded, by the learner's clock.
    pub contact_ms: i64,
    /// How much longer the master's log was then.
    pub lag_bytes: u64,
}

/// The contents of the replica page: a replica's identity, promised epoch, durable end and epochs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaPage {
    /// Identity of the log.
    pub log_id: u64,
    /// Random; changes when the disk is replaced.
    pub replica_id: u64,
    /// The replica wrote the units from `durable` on itself, as master.
    pub is_master: bool,
    /// The replica set acknowledges messages only when all in-sync replicas have them.
    pub sync_replication: bool,
    /// This replica accepts nothing from masters of lower epochs.
    pub promised_epoch: u32,
    /// A controller elects the master, so this replica never becomes master by itself.
    pub has_controller: bool,
    /// The log is durable on this replica up to here.
    pub durable: LogPosition,
    /// Up to here, all in-sync replicas had the log when the page was written. It falls only if an
    /// operator accepts a loss, or if the log itself has lost that part.
    pub watermark: LogPosition,
    /// The truncation in progress.
    pub truncation: PendingTruncation,
    /// The epoch history of the log.
    pub epochs: EpochHistory,
    /// The numbers of all replicas that the controller knew. A controller that has lost its entries
    /// waits for them.
    pub replica_numbers: Vec<u32>,
    /// The page exists only because a learner needs the epochs: the log has never had a slave.
    pub has_only_learners: bool,
    /// What a learner has.
    pub learner: LearnerCheckpoint,
    /// The other replicas that have been in sync with this one or its master, and that no operator
    /// has forgotten. While there is one, a master without a `role` does not acknowledge alone.
    pub expected_replicas: Vec<u32>,
}

impl ReplicaPage {
    /// Whether the log has other replicas than learners, or has had them. Only then does a master
    /// wait for a repair, or expect to be replaced.
    pub fn is_in_replica_set(&self) -> bool {
        !self.has_only_learners || self.has_controller
    }

    /// Encodes the page, padded to a full block.
    pub fn encode(&self, counter: u64) -> Vec<u8> {
        let (task, position) = match self.truncation {
            PendingTruncation::None => (0, 0),
            PendingTruncation::Truncate(to) => (1, to),
            PendingTruncation::Resync(from) => (2, from),
        };
        let mut out = vec![0; 4];
        out.extend_from_slice(&[
            VERSION,
            u8::from(self.is_master),
            task,
            u8::from(self.sync_replication),
        ]);
        let ReplicaPage { log_id, replica_id, durable, watermark, .. } = *self;
        let promise = u64::from(self.promised_epoch) | u64::from(self.has_controller) << 32;
        for number in [counter, log_id, replica_id, promise, durable.0, watermark.0, position] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        self.epochs.encode(&mut out);
        assert!(self.replica_numbers.len() <= ROSTER_MAX, "the roster fits the block");
        for number in [self.replica_numbers.len() as u32].iter().chain(&self.replica_numbers) {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.push(u8::from(self.has_only_learners));
        let LearnerCheckpoint { complete_until_ms, complete_end, contact_ms, lag_bytes } =
            self.learner;
        for number in [complete_until_ms as u64, complete_end.0, contact_ms as u64, lag_bytes] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let expected = &self.expected_replicas;
        assert!(expected.len() <= ROSTER_MAX, "the expected replicas fit the block");
        for number in [expected.len() as u32 + 1].iter().chain(expected) {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.resize(BLOCK_BYTES, 0);
        let checksum = crc32(&out[4..]);
        out[..4].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes a page and its write counter; `None`: the block is corrupt, or of a newer version.
    pub fn decode(block: &[u8]) -> Option<(ReplicaPage, u64)> {
        let block = block.get(..BLOCK_BYTES)?;
        let mut reader = ByteReader(block);
        if reader.u32()? != crc32(&block[4..]) || reader.u8()? != VERSION {
            return None;
        }
        let is_master = reader.u8()? != 0;
        let truncation = reader.u8()?;
        let sync_replication = reader.u8()? != 0;
        let counter = reader.u64()?;
        let log_id = reader.u64()?;
        let replica_id = reader.u64()?;
        let promised_epoch = reader.u32()?;
        let has_controller = reader.u32()? != 0;
        let durable = LogPosition(reader.u64()?);
        let watermark = LogPosition(reader.u64()?);
        let position = reader.u64()?;
        let truncation = match truncation {
            0 => PendingTruncation::None,
            1 => PendingTruncation::Truncate(position),
            2 => PendingTruncation::Resync(position),
            _ => return None,
        };
        let epochs = EpochHistory::decode(&mut reader)?;
        let count = reader.u32().filter(|count| *count as usize <= ROSTER_MAX)?;
        let roster = (0..count).map(|_| reader.u32()).collect::<Option<_>>()?;
        let has_only_learners = reader.u8()? != 0;
        let learner = LearnerCheckpoint {
            complete_until_ms: reader.u64()? as i64,
            complete_end: LogPosition(reader.u64()?),
            contact_ms: reader.u64()? as i64,
            lag_bytes: reader.u64()?,
        };
        let expected_replicas = match reader.u32()?.checked_sub(1) {
            Some(count) if count as usize > ROSTER_MAX => return None,
            Some(count) => (0..count).map(|_| reader.u32()).collect::<Option<_>>()?,
            // The slave of a `sync_master` of 0.5.0 needed a second copy when it was elected.
            None if sync_replication && !has_only_learners => vec![UNKNOWN_REPLICA],
            None => Vec::new(),
        };
        let page = ReplicaPage {
            expected_replicas,
            has_only_learners,
            learner,
            replica_numbers: roster,
            log_id,
            replica_id,
            is_master,
            sync_replication,
            durable,
            watermark,
            truncation,
            epochs,
            promised_epoch,
            has_controller,
        };
        Some((page, counter))
    }
}

/// The replica page, and which of the file's two blocks is written next.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplicaPageFile {
    pub(crate) page: ReplicaPage,
    write_counter: u64,
    /// The promised epoch in the last page that was read or written.
    stored_promised_epoch: u32,
    /// Whether the file exists.
    pub(crate) exists: bool,
}

impl ReplicaPageFile {
    /// Reads the page of a log. Without a valid one the replica is new.
    pub(crate) fn open(
        files: &mut dyn LogFiles,
        log_id: u64,
        replica_id: u64,
    ) -> Result<ReplicaPageFile, DiskError> {
        let blocks = files.replica_page()?;
        let valid = blocks.chunks(BLOCK_BYTES).filter_map(ReplicaPage::decode);
        let newest =
            valid.filter(|(page, _)| page.log_id == log_id).max_by_key(|(_, counter)| *counter);
        Ok(match newest {
            Some((page, counter)) => ReplicaPageFile {
                stored_promised_epoch: page.promised_epoch,
                page,
                write_counter: counter,
                exists: true,
            },
            None => {
                let page =
                    ReplicaPage { log_id, replica_id, is_master: true, ..ReplicaPage::default() };
                ReplicaPageFile { page, write_counter: 0, stored_promised_epoch: 0, exists: false }
            }
        })
    }

    /// See [`ReplicaPage::is_in_replica_set`].
    pub(crate) fn is_in_replica_set(&self) -> bool {
        self.exists && self.page.is_in_replica_set()
    }

    /// The index and contents of the block to write next.
    pub(crate) fn next_block_to_write(&mut self) -> (u64, Vec<u8>) {
        assert!(
            self.page.promised_epoch >= self.stored_promised_epoch,
            "a promise is never taken back"
        );
        self.stored_promised_epoch = self.page.promised_epoch;
        self.write_counter += 1;
        self.exists = true;
        (self.write_counter % 2, self.page.encode(self.write_counter))
    }

    /// The last write failed, so the other block is the only valid one: the next write must not
    /// overwrite it.
    pub(crate) fn retry_same_block(&mut self) {
        self.write_counter += 1;
    }

    /// Writes the page before the shard serves.
    pub(crate) fn store(&mut self, files: &mut dyn LogFiles) -> Result<(), DiskError> {
        let (block, bytes) = self.next_block_to_write();
        files.write_replica_page(block, &bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::epochs::{EPOCHS_MAX, Epoch};

    fn sample(truncation: PendingTruncation) -> ReplicaPage {
        let mut epochs = EpochHistory::default();
        for number in 1..=EPOCHS_MAX as u32 + 3 {
            epochs.begin(Epoch {
                number,
                id: u64::from(number) << 40,
                start: LogPosition(u64::from(number)),
            });
        }
        let log_id = 5;
        let replica_id = 6;
        let durable = LogPosition(1 << 40);
        let watermark = LogPosition(7);
        let is_master = true;
        let sync_replication = true;
        let promised_epoch = 77;
        let has_controller = true;
        ReplicaPage {
            expected_replicas: (1..=ROSTER_MAX as u32).collect(),
            has_only_learners: true,
            learner: LearnerCheckpoint {
                complete_until_ms: 8,
                complete_end: LogPosition(9),
                contact_ms: 10,
                lag_bytes: 11,
            },
            replica_numbers: (0..ROSTER_MAX as u32).collect(),
            promised_epoch,
            has_controller,
            log_id,
            replica_id,
            is_master,
            sync_replication,
            durable,
            watermark,
            truncation,
            epochs,
        }
    }

    #[test]
    fn a_synchronous_page_of_an_earlier_release_expects_a_replica() {
        for sync_replication in [false, true] {
            let mut block = ReplicaPage { sync_replication, ..ReplicaPage::default() }.encode(1);
            assert_eq!(ReplicaPage::decode(&block).unwrap().0.expected_replicas, [0; 0]);
            let count_at = block.iter().rposition(|byte| *byte != 0).unwrap();
            block[count_at] = 0;
            let checksum = crc32(&block[4..]);
            block[..4].copy_from_slice(&checksum.to_le_bytes());
            let expected = ReplicaPage::decode(&block).unwrap().0.expected_replicas;
            assert_eq!(expected, Vec::from_iter(sync_replication.then_some(UNKNOWN_REPLICA)));
        }
    }

    #[test]
    fn a_page_round_trips_and_corrupt_blocks_are_rejected() {
        for task in [
            PendingTruncation::None,
            PendingTruncation::Truncate(4096),
            PendingTruncation::Resync(8192),
        ] {
            let page = sample(task);
            let block = page.encode(9);
            assert_eq!((block.len(), ReplicaPage::decode(&block)), (BLOCK_BYTES, Some((page, 9))));
            for at in (0..BLOCK_BYTES).step_by(7) {
                let mut corrupt = block.clone();
                corrupt[at] ^= 0x10;
                assert_eq!(ReplicaPage::decode(&corrupt), None, "byte {at}");
            }
            assert_eq!(ReplicaPage::decode(&block[..BLOCK_BYTES - 1]), None);
        }
        assert_eq!(ReplicaPage::decode(&[0; BLOCK_BYTES]), None);
    }
}
