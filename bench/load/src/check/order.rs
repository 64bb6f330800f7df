//! Checks the order of one queue's messages, after sorting them by offset.

use std::collections::{BTreeMap, HashMap};

use super::faults::DeliveryFaults;

/// Max messages of one queue that are buffered behind a missing offset before it counts as a gap. A
/// client holds far fewer per queue (1000).
pub(super) const REORDER_BUFFER_MAX: usize = 65_536;

/// Run id and stream number. Sequence numbers increase within a stream.
pub(super) type StreamId = (u64, u32);

/// Stream and sequence of a message; `None` if its order does not matter.
pub(super) type OrderKey = Option<(StreamId, u64)>;

/// Detects offset gaps and reordering in one queue.
#[derive(Debug, Default)]
pub(super) struct QueueOrderChecker {
    /// The next expected offset. All lower ones have been checked.
    pub(super) next_offset: Option<u64>,
    /// Messages that wait for a lower offset, by offset.
    pub(super) buffered: BTreeMap<u64, OrderKey>,
    /// Highest sequence of each stream so far.
    highest_sequence: HashMap<StreamId, u64>,
}

impl QueueOrderChecker {
    /// Creates a checker for a queue that starts at `offset`, if that is known.
    pub(super) fn starting_at(offset: Option<u64>) -> QueueOrderChecker {
        QueueOrderChecker { next_offset: offset, ..QueueOrderChecker::default() }
    }

    /// Adds a message, and continues as far as offsets are contiguous.
    pub(super) fn insert(
        &mut self,
        broker: &str,
        queue: u32,
        offset: u64,
        order_key: OrderKey,
        faults: &mut DeliveryFaults,
    ) {
        match self.next_offset {
            Some(next) if offset < next => return,
            Some(next) if offset == next => {
                self.check_next(broker, queue as usize, offset, order_key, faults);
            }
            _ => {
                self.buffered.entry(offset).or_insert(order_key);
            }
        }
        self.drain_contiguous(broker, queue as usize, faults);
        if self.buffered.len() > REORDER_BUFFER_MAX {
            self.skip_gap(broker, queue as usize, faults);
        }
    }

    /// Checks buffered messages until an offset is missing.
    fn drain_contiguous(&mut self, broker: &str, queue: usize, faults: &mut DeliveryFaults) {
        while let Some(next) = self.next_offset {
            let Some(order_key) = self.buffered.remove(&next) else { break };
            self.check_next(broker, queue, next, order_key, faults);
        }
    }

    /// Counts the offsets before the first buffered message as a gap, and continues after it.
    pub(super) fn skip_gap(&mut self, broker: &str, queue: usize, faults: &mut DeliveryFaults) {
        let Some((&first, _)) = self.buffered.first_key_value() else { return };
        let next = self.next_offset.unwrap_or(first);
        if first > next {
            faults.record(
                |f| &mut f.offset_gaps,
                first - next,
                || format!("{broker}/{queue} has nothing at offset {next}"),
            );
        }
        self.next_offset = Some(first);
        self.drain_contiguous(broker, queue, faults);
    }

    fn check_next(
        &mut self,
        broker: &str,
        queue: usize,
        offset: u64,
        order_key: OrderKey,
        faults: &mut DeliveryFaults,
    ) {
        self.next_offset = Some(offset + 1);
        let Some((stream, sequence)) = order_key else { return };
        let last = self.highest_sequence.entry(stream).or_insert(sequence);
        let stream = stream.1;
        if sequence < *last {
            let last = *last;
            faults.record(
                |f| &mut f.out_of_order,
                1,
                || {
                    format!(
                        "message {sequence} of stream {stream} comes after {last} at \
                     {broker}/{queue}@{offset}"
                    )
                },
            );
        } else {
            *last = sequence;
        }
    }
}
