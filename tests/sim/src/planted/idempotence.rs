//! Planted bugs in the deduplication of idempotent producers.

use super::{RuntimeBug, RuntimeBugInjector};
use crate::protocol::{ParsedResponse, ProduceAck, QueueKey, RequestIntent, SimRequest, sequences};
use ringmq_schema::frame;
use ringmq_schema::record::{self, UNIT_HEADER_BYTES};
use std::collections::BTreeMap;

/// Added to a producer id, so that the broker does not know it.
const UNKNOWN_PRODUCER_OFFSET: u64 = 1 << 32;

/// Sequence numbers and log locations of the idempotent batches seen so far.
#[derive(Debug, Default)]
pub(super) struct SeenBatches {
    /// The last sequence number, by producer and queue.
    last_sequence: BTreeMap<(u64, QueueKey), u32>,
    /// By id of a message: offset and position where it is written, or will be.
    locations: BTreeMap<[u8; 16], (u64, u64)>,
}

impl RuntimeBugInjector {
    /// May change the producer id or the sequence number of a batch before its shard sees it.
    pub(super) fn tamper_sequence(&mut self, queue: QueueKey, is_resend: bool, bytes: &mut [u8]) {
        let run_bytes = request_records(bytes).len();
        let at = bytes.len() - run_bytes;
        let run = &mut bytes[at..];
        let Some((producer, sequence, _)) = sequences::read_producer_sequence(run) else { return };
        if is_resend {
            if self.triggers(RuntimeBug::BatchForgotten, 2) {
                sequences::set_producer_sequence(run, producer + UNKNOWN_PRODUCER_OFFSET, sequence);
            }
            return;
        }
        let last = self.batches.last_sequence.insert((producer, queue), sequence);
        if let Some(last) = last.filter(|_| self.triggers(RuntimeBug::NumberReused, 5)) {
            sequences::set_producer_sequence(run, producer, last);
        }
    }

    /// Records where the messages of a write unit will be.
    pub(super) fn record_locations(&mut self, unit: &[u8]) {
        if self.bug == Some(RuntimeBug::RepeatAnsweredEarly) {
            let found = record::records(&unit[UNIT_HEADER_BYTES..]).flatten();
            let locations = found.map(|found| {
                let header = found.header;
                (header.message_id, (header.offset.get(), header.position.get()))
            });
            self.batches.locations.extend(locations);
        }
    }

    /// May acknowledge a resent batch at once, without waiting for its first copy to be durable.
    pub(super) fn ack_duplicate_early(&mut self, request: &SimRequest) -> Option<ParsedResponse> {
        let RequestIntent::IdempotentProduce { count, is_resend: true, .. } = request.intent else {
            return None;
        };
        let (.., id) = sequences::read_producer_sequence(request_records(&request.bytes))?;
        let (base_offset, position) = *self.batches.locations.get(&id)?;
        let ack = ProduceAck { base_offset, records: count, position };
        self.triggers(RuntimeBug::RepeatAnsweredEarly, 1).then_some(ParsedResponse::Produced(ack))
    }
}

fn request_records(request: &[u8]) -> &[u8] {
    frame::parse(request, u32::MAX).ok().flatten().map_or(&[], |frame| frame.records)
}
