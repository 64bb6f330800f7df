//! Where a fetch stands: in its queues, in a log-order scan, in a backlog, and after its response.

use crate::interface::ConnectionId;
use crate::peer::{GroupMemberId, QueueId};
use crate::queue::{CachedRecordLocation, IndexedOffsetRange};

/// One queue of a fetch, with the offset that the fetch has reached in it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchQueueCursor {
    pub(crate) id: QueueId,
    pub(crate) slot: u32,
    /// The offset in the request.
    pub(crate) requested_offset: u64,
    /// The next offset to examine: the requested one, advanced past the records that filters have
    /// skipped.
    pub(crate) offset: u64,
    pub(crate) generation: u32,
    /// Index into the filters plus one; 0 without a filter.
    pub(crate) filter_number: u16,
    /// The record at this offset is known to match the filter.
    pub(crate) matched_offset: Option<u64>,
    /// Its record or its index could not be read.
    pub(crate) read_failed: bool,
    /// The queue cannot be served, and the response has its error. Its records are not looked up.
    pub(super) has_error: bool,
}

impl FetchQueueCursor {
    /// Whether the response may contain records of this queue.
    pub(super) fn is_served(&self) -> bool {
        self.slot != u32::MAX && !self.read_failed && !self.has_error
    }
}

/// A queue whose records may be in a run.
#[derive(Debug)]
pub(crate) struct TransferQueueCandidate {
    /// Number of the segment that holds the queue's next requested record.
    pub(super) segment: u32,
    /// Number of the queue's stretch in the segment's directory.
    pub(super) stretch_number: u32,
    /// Row of that record in the order of the log. `None`: the queue had records in the last run,
    /// and its next row is requested.
    pub(super) next_log_order_row: Option<u32>,
    /// Index of the queue in the fetch.
    pub(super) queue_index: u32,
    /// Number of its records in the run.
    pub(super) records_in_run: u32,
}

impl TransferQueueCandidate {
    /// Creates a candidate for the queue at `queue_index` in a fetch, if its next record was found
    /// in an index.
    pub(crate) fn from_found(
        queue_index: usize,
        found: &CachedRecordLocation,
    ) -> Option<TransferQueueCandidate> {
        let segment = found.segment;
        let row = Some(found.entry.log_order_row);
        let queue_index = queue_index as u32;
        found.directory_row.map(|number| TransferQueueCandidate {
            segment,
            stretch_number: number,
            next_log_order_row: row,
            queue_index,
            records_in_run: 0,
        })
    }

    /// Creates a candidate for the queue at `queue_index` in a fetch, whose next record is the
    /// first of this stretch.
    pub(super) fn from_stretch(
        queue_index: usize,
        stretch: &IndexedOffsetRange,
    ) -> TransferQueueCandidate {
        let IndexedOffsetRange {
            segment,
            directory_row: number,
            first_log_order_row: first_row,
            ..
        } = *stretch;
        TransferQueueCandidate {
            segment,
            stretch_number: number,
            next_log_order_row: Some(first_row),
            queue_index: queue_index as u32,
            records_in_run: 0,
        }
    }
}

/// The position of a fetch that scans a segment's index in log order.
#[derive(Debug)]
pub(crate) struct LogOrderScan {
    /// Number of the segment being scanned.
    pub(crate) segment: u32,
    /// Sorted by `number`.
    pub(super) candidates: Vec<TransferQueueCandidate>,
    /// No record before this row is requested.
    pub(super) next_row: u32,
    /// The run ended before a record that is not requested.
    pub(super) ended_at_unrequested: bool,
    /// The index generation when the scan began. The scan is invalid once that changes.
    pub(super) index_generation: u64,
}

impl LogOrderScan {
    /// Returns the candidate list, so that its allocation is reused.
    pub(super) fn into_candidates(self) -> Vec<TransferQueueCandidate> {
        self.candidates
    }
}

/// A connection that got a run a moment ago.
#[derive(Debug)]
pub(super) struct BacklogReader {
    pub(super) connection: ConnectionId,
    pub(super) last_run_us: u64,
    /// The highest end of its runs.
    pub(super) front: u64,
    /// Grows with the bytes of its runs, and shrinks with those between them.
    pub(super) credit_bytes: u64,
    /// A part of the cache is set aside for it.
    pub(super) has_windows: bool,
}

/// The last fetch of a connection, advanced to the offsets after its response.
#[derive(Debug)]
pub(crate) struct ResumableFetch {
    pub(super) group: u32,
    pub(super) member: GroupMemberId,
    /// The encoded queue list of a request that would continue after the response.
    pub(super) encoded_queues: Vec<u8>,
    pub(super) queues: Vec<FetchQueueCursor>,
    pub(super) scan: Option<LogOrderScan>,
    pub(super) checked_us: u64,
}
