//! How far a move or a restore has filled a queue.
//!
//! It is stored like an idempotent producer of the queue, under the id of the move. So it is replicated,
//! in snapshots, and follows the queue if that moves on before the source has finished. Each field is the
//! offset of one batch:
//!
//! ```text
//! 0 to 5  the fields of the cursor
//! 6       the first epoch; 0.5.0 does not write it, and ignores it
//! ```

use crate::peer::QueueId;
use crate::state::sequences::{ProducerHistory, ProducerSequences, StoredBatch};
use ringmq_schema::moves::Cursor;

/// The progress of one import into a queue.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct ImportProgress {
    pub(crate) cursor: Cursor,
    /// The epoch of the log in which the import began. 0: an earlier one than any that is known.
    pub(crate) first_epoch: u32,
}

impl ImportProgress {
    /// The form in which it is stored, until it expires some time after `last_ms`.
    pub(crate) fn to_history(self, last_ms: i64) -> ProducerHistory {
        let (words, _) = self.cursor.0.as_chunks::<8>();
        let fields = words.iter().map(|word| u64::from_le_bytes(*word));
        let fields = fields.chain([u64::from(self.first_epoch)]);
        let batch = |(sequence, offset): (u32, u64)| StoredBatch { sequence, offset, position: 0 };
        ProducerHistory {
            batches: (0..).zip(fields).map(batch).collect(),
            min_sequence: 0,
            last_ms,
        }
    }

    fn from_history(history: &ProducerHistory) -> ImportProgress {
        let mut fields = history.batches.iter().map(|batch| batch.offset);
        let mut cursor = Cursor::default();
        for word in cursor.0.as_chunks_mut::<8>().0 {
            *word = fields.next().unwrap_or(0).to_le_bytes();
        }
        let first_epoch = fields.next().and_then(|epoch| epoch.try_into().ok()).unwrap_or(0);
        ImportProgress { cursor, first_epoch }
    }
}

impl ProducerSequences {
    /// The progress of the move or restore with this id, if it has imported anything into the queue.
    pub(crate) fn import_progress(&self, queue: QueueId, move_id: u64) -> Option<ImportProgress> {
        let (id, history) = self.iter_queue(queue, move_id).next()?;
        (id == move_id).then(|| ImportProgress::from_history(history))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_round_trips_and_is_read_without_its_epoch() {
        let progress = ImportProgress { cursor: Cursor::new(1, 2, 3, 4, -5, 6), first_epoch: 7 };
        let mut history = progress.to_history(0);
        assert_eq!(ImportProgress::from_history(&history), progress);
        history.batches.pop_back();
        let of_0_5_0 = ImportProgress { first_epoch: 0, ..progress };
        assert_eq!(ImportProgress::from_history(&history), of_0_5_0);
    }
}
