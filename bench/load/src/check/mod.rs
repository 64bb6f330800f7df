//! Verifies in every run that the messages that were sent are received.
//!
//! Senders record acknowledged messages, and receivers pass on every message that they get. The
//! checker keeps a bit for each message on both sides and a small window for each queue, so a
//! hundred million messages take some 25 MB.
//!
//! Definitions:
//! - *lost*: acknowledged and never received;
//! - *duplicated*: received again, at the same offset or at another;
//! - *out of order*: the sequence of a stream falls while offsets of a queue rise. A concurrent
//!   listener may get messages in any order, so they are sorted by offset first;
//! - *corrupt*: the stamp has its magic number, but the checksum is wrong;
//! - *gap*: an offset that was never received, between two that were. Offsets of a queue are
//!   contiguous (promise: fifo).
//!
//! Messages of other runs and other applications count as foreign, which is not a fault.

mod bit_set;
mod faults;
mod order;

use std::collections::HashMap;

pub use faults::DeliveryFaults;

use bit_set::BitSet;
use order::{QueueOrderChecker, StreamId};

use crate::payload::{self, MessageStamp, StampError};

/// Detects lost, duplicated, reordered and corrupt messages in one run.
#[derive(Debug)]
pub struct DeliveryChecker {
    /// The run whose messages count; `None`: all runs.
    run_id: Option<u64>,
    /// The first offset of every queue, if it is known: of a new topic, or of one that is read from
    /// its beginning.
    start_offset: Option<u64>,
    acknowledged: HashMap<StreamId, BitSet>,
    received: HashMap<StreamId, BitSet>,
    order_checkers_by_broker: HashMap<String, Vec<QueueOrderChecker>>,
    faults: DeliveryFaults,
    foreign_messages: u64,
}

/// The result of [`DeliveryChecker::receive`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArrivalKind {
    /// A message of this run, for the first time.
    First(MessageStamp),
    /// A message of this run that was received before.
    Duplicate(MessageStamp),
    /// A message of another run or application.
    Foreign,
    /// A message whose checksum is wrong.
    Corrupt,
}

impl DeliveryChecker {
    /// A checker for one run. `start_offset` is the first offset of every queue, if it is known.
    pub fn new(run: u64, start_offset: Option<u64>) -> DeliveryChecker {
        DeliveryChecker { run_id: Some(run), ..DeliveryChecker::for_any_run(start_offset) }
    }

    /// A checker for the measured messages of all runs.
    pub fn for_any_run(start_offset: Option<u64>) -> DeliveryChecker {
        DeliveryChecker {
            run_id: None,
            start_offset,
            acknowledged: HashMap::new(),
            received: HashMap::new(),
            order_checkers_by_broker: HashMap::new(),
            faults: DeliveryFaults::default(),
            foreign_messages: 0,
        }
    }

    /// Records that `sequence` of `stream` was acknowledged.
    pub fn acknowledge(&mut self, stream: u32, sequence: u64) {
        let run = self.run_id.expect("a checker with acknowledgements is for one run");
        self.acknowledged.entry((run, stream)).or_default().insert(sequence);
    }

    /// Sets the first offset of a queue, before its first message arrives.
    pub fn set_start_offset(&mut self, broker: &str, queue: u32, offset: u64) {
        self.queue_order(broker, queue).0.next_offset = Some(offset);
    }

    /// Checks a received message.
    pub fn receive(&mut self, broker: &str, queue: u32, offset: u64, body: &[u8]) -> ArrivalKind {
        let arrival = match payload::read_stamp(body) {
            Ok(stamp) if self.run_id.is_none_or(|run| run == stamp.run_id) => {
                if self
                    .received
                    .entry((stamp.run_id, stamp.stream))
                    .or_default()
                    .insert(stamp.sequence)
                {
                    ArrivalKind::First(stamp)
                } else {
                    self.faults.record(
                        |f| &mut f.duplicated,
                        1,
                        || {
                            format!(
                                "{} was duplicated at {broker}/{queue}@{offset}",
                                describe_message(&stamp)
                            )
                        },
                    );
                    ArrivalKind::Duplicate(stamp)
                }
            }
            Ok(_) | Err(StampError::Foreign) => {
                self.foreign_messages += 1;
                ArrivalKind::Foreign
            }
            Err(StampError::Corrupt) => {
                self.faults.record(
                    |f| &mut f.corrupt,
                    1,
                    || format!("the body at {broker}/{queue}@{offset} fails its checksum"),
                );
                ArrivalKind::Corrupt
            }
        };
        let mark = match arrival {
            ArrivalKind::First(stamp) => Some(((stamp.run_id, stamp.stream), stamp.sequence)),
            _ => None,
        };
        let (order, faults) = self.queue_order(broker, queue);
        order.insert(broker, queue, offset, mark, faults);
        arrival
    }

    /// Number of distinct messages of the run that were received.
    pub fn distinct_received_count(&self) -> u64 {
        self.received.values().map(|bits| bits.count).sum()
    }

    /// Messages that were acknowledged.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.values().map(|bits| bits.count).sum()
    }

    /// Acknowledged messages that have not been received yet.
    pub fn acked_but_not_received(&self) -> u64 {
        let empty = BitSet::default();
        let missing = |(stream, bits): (&StreamId, &BitSet)| {
            bits.difference_count_and_first(self.received.get(stream).unwrap_or(&empty)).0
        };
        self.acknowledged.iter().map(missing).sum()
    }

    /// Messages that are not of this run.
    pub fn foreign_message_count(&self) -> u64 {
        self.foreign_messages
    }

    /// The faults so far, without those that only show at the end.
    pub fn faults_so_far(&self) -> &DeliveryFaults {
        &self.faults
    }

    /// Returns the faults of the run. Acknowledged messages that were not received count as lost.
    pub fn finish(mut self) -> DeliveryFaults {
        let acknowledged = std::mem::take(&mut self.acknowledged);
        let empty = BitSet::default();
        for (stream, bits) in &acknowledged {
            let (count, first) =
                bits.difference_count_and_first(self.received.get(stream).unwrap_or(&empty));
            let stream = stream.1;
            if let Some(sequence) = first {
                self.faults.record(
                    |f| &mut f.lost,
                    count,
                    || {
                        format!(
                            "message {sequence} of stream {stream} was acknowledged but never \
                             received"
                        )
                    },
                );
            }
        }
        self.finish_queues();
        self.faults
    }

    /// Checks the messages that are still buffered behind a missing offset.
    fn finish_queues(&mut self) {
        for (broker, orders) in &mut self.order_checkers_by_broker {
            for (queue, order) in orders.iter_mut().enumerate() {
                while !order.buffered.is_empty() {
                    order.skip_gap(broker, queue, &mut self.faults);
                }
            }
        }
    }

    fn queue_order(
        &mut self,
        broker: &str,
        queue: u32,
    ) -> (&mut QueueOrderChecker, &mut DeliveryFaults) {
        if !self.order_checkers_by_broker.contains_key(broker) {
            self.order_checkers_by_broker.insert(broker.to_owned(), Vec::new());
        }
        let orders = self.order_checkers_by_broker.get_mut(broker).expect("inserted above");
        let at = queue as usize;
        if at >= orders.len() {
            let start_offset = self.start_offset;
            orders.resize_with(at + 1, || QueueOrderChecker::starting_at(start_offset));
        }
        (&mut orders[at], &mut self.faults)
    }
}

fn describe_message(stamp: &MessageStamp) -> String {
    format!("message {} of stream {}", stamp.sequence, stamp.stream)
}

#[cfg(test)]
mod tests {
    use super::order::REORDER_BUFFER_MAX;
    use super::*;
    use crate::payload::BodyGenerator;

    /// Ten acknowledged messages of one stream, in one queue.
    fn checker_with_acks() -> (DeliveryChecker, Vec<Vec<u8>>) {
        let mut checker = DeliveryChecker::new(9, Some(0));
        let mut template = BodyGenerator::new(9, 1, 64);
        let bodies = (0..10)
            .map(|_| {
                let (sequence, body) = template.next(0);
                checker.acknowledge(1, sequence);
                body
            })
            .collect();
        (checker, bodies)
    }

    #[test]
    fn a_complete_run_is_clean() {
        let (mut checker, bodies) = checker_with_acks();
        for (offset, body) in bodies.iter().enumerate() {
            assert!(matches!(checker.receive("b", 0, offset as u64, body), ArrivalKind::First(_)));
        }
        assert_eq!((checker.distinct_received_count(), checker.acknowledged()), (10, 10));
        assert_eq!(checker.acked_but_not_received(), 0);
        let faults = checker.finish();
        assert!(faults.is_clean(), "{faults}");
    }

    #[test]
    fn arrivals_of_a_concurrent_listener_are_put_back_in_order() {
        let (mut checker, bodies) = checker_with_acks();
        for offset in [3, 1, 0, 2, 7, 9, 8, 4, 6, 5] {
            checker.receive("b", 0, offset as u64, &bodies[offset]);
        }
        let faults = checker.finish();
        assert!(faults.is_clean(), "{faults}");
    }

    #[test]
    fn a_planted_loss_is_found() {
        let (mut checker, bodies) = checker_with_acks();
        for (offset, body) in bodies.iter().enumerate().filter(|(offset, _)| *offset != 4) {
            // The offsets have no gap: the message was never stored.
            let offset = if offset > 4 { offset - 1 } else { offset };
            checker.receive("b", 0, offset as u64, body);
        }
        assert_eq!(checker.acked_but_not_received(), 1);
        let faults = checker.finish();
        assert_eq!((faults.lost, faults.total()), (1, 1), "{faults}");
        assert!(faults.examples[0].contains("message 4 of stream 1"), "{:?}", faults.examples);
    }

    #[test]
    fn a_lost_tail_is_found() {
        let (mut checker, bodies) = checker_with_acks();
        for (offset, body) in bodies.iter().enumerate().take(7) {
            checker.receive("b", 0, offset as u64, body);
        }
        assert_eq!(checker.finish().lost, 3);
    }

    #[test]
    fn planted_duplicates_are_found_at_the_same_offset_and_at_another() {
        let (mut checker, bodies) = checker_with_acks();
        for (offset, body) in bodies.iter().enumerate() {
            checker.receive("b", 0, offset as u64, body);
        }
        assert!(matches!(checker.receive("b", 0, 3, &bodies[3]), ArrivalKind::Duplicate(_)));
        assert!(matches!(checker.receive("b", 0, 10, &bodies[5]), ArrivalKind::Duplicate(_)));
        let faults = checker.finish();
        assert_eq!((faults.duplicated, faults.total()), (2, 2), "{faults}");
        assert_eq!(faults.examples.len(), 1, "one example of a kind");
    }

    #[test]
    fn planted_disorder_is_found() {
        let (mut checker, mut bodies) = checker_with_acks();
        bodies.swap(4, 5);
        for (offset, body) in bodies.iter().enumerate() {
            checker.receive("b", 0, offset as u64, body);
        }
        let faults = checker.finish();
        assert_eq!((faults.out_of_order, faults.total()), (1, 1), "{faults}");
    }

    #[test]
    fn planted_corruption_is_found_and_counts_as_loss_too() {
        let (mut checker, mut bodies) = checker_with_acks();
        bodies[6][50] ^= 1;
        for (offset, body) in bodies.iter().enumerate() {
            checker.receive("b", 0, offset as u64, body);
        }
        let faults = checker.finish();
        assert_eq!((faults.corrupt, faults.lost, faults.total()), (1, 1, 2), "{faults}");
    }

    #[test]
    fn a_planted_gap_is_found_at_the_start_and_in_the_middle() {
        let (mut checker, bodies) = checker_with_acks();
        for (offset, body) in bodies.iter().enumerate() {
            let offset = if offset >= 5 { offset + 3 } else { offset + 1 };
            checker.receive("b", 0, offset as u64, body);
        }
        let faults = checker.finish();
        assert_eq!((faults.offset_gaps, faults.total()), (3, 3), "{faults}");
        assert!(faults.examples[0].contains("offset 0"), "{:?}", faults.examples);
    }

    #[test]
    fn a_known_start_is_no_gap_and_waiting_arrivals_are_bounded() {
        let mut checker = DeliveryChecker::new(9, None);
        checker.set_start_offset("b", 2, 100);
        let mut template = BodyGenerator::new(9, 0, 64);
        checker.receive("b", 2, 100, &template.next(0).1);
        for offset in 0..=REORDER_BUFFER_MAX as u64 {
            checker.receive("b", 3, 1_000 + offset, &template.next(0).1);
        }
        assert!(
            checker.order_checkers_by_broker["b"][3].buffered.is_empty(),
            "the window moved on"
        );
        assert!(checker.finish().is_clean());
    }

    #[test]
    fn other_runs_are_foreign_and_queues_do_not_mix() {
        let (mut checker, bodies) = checker_with_acks();
        assert_eq!(checker.receive("b", 0, 0, b"hello"), ArrivalKind::Foreign);
        assert_eq!(
            checker.receive("b", 0, 1, &BodyGenerator::new(8, 1, 64).next(0).1),
            ArrivalKind::Foreign
        );
        for (at, body) in bodies.iter().enumerate() {
            // Even ones in one queue, odd ones in a queue of the same number at another broker.
            let (broker, base) = if at % 2 == 0 { ("b", 2) } else { ("c", 0) };
            checker.receive(broker, 0, base + at as u64 / 2, body);
        }
        assert_eq!(checker.foreign_message_count(), 2);
        assert!(checker.finish().is_clean());
    }
}
