//! What the consumers of the traffic's topic must get: every message that the topic has, and each
//! message group in order. That holds for the orderly listener, and for a new group at the end. The host of a
//! moved queue gives no offset that an earlier host has given.

use super::messages::MessageModel;
use super::{HistoryViolation, HistoryViolationKind, JournaledStep, violation_for};
use crate::driver::{ClusterObservation, TrafficReceipt};
use crate::step::{HistoryBroker, MessageNumber, TRAFFIC_MESSAGE_GROUPS};
use ringmq_test_support::order::find_out_of_order;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct TrafficModel {
    acknowledged: BTreeSet<MessageNumber>,
    delivered: Vec<MessageNumber>,
    receipt_by_offset: BTreeMap<((HistoryBroker, u32), u64), TrafficReceipt>,
    /// Two messages to which different brokers have given the same offset, the earlier one first.
    with_equal_offsets: Vec<(MessageNumber, MessageNumber)>,
}

impl TrafficModel {
    pub(super) fn apply(&mut self, event: &JournaledStep<'_>) {
        for receipt in &event.outcome.traffic.acknowledged {
            self.acknowledged.insert(receipt.number);
            let earlier = self.receipt_by_offset.insert((receipt.queue, receipt.offset), *receipt);
            let earlier = earlier.filter(|it| it.host != receipt.host);
            self.with_equal_offsets.extend(earlier.map(|it| (it.number, receipt.number)));
        }
        self.delivered.extend(&event.outcome.traffic.delivered);
    }

    pub(super) fn check(
        &self,
        observation: &ClusterObservation,
        messages: &MessageModel,
        has_consumed: bool,
    ) -> Vec<HistoryViolation> {
        // What an earlier host has lost with its disk, or in a failover, never reached a later one.
        let reused = self.with_equal_offsets.iter().filter(|(earlier, later)| {
            let earlier = &messages.sent[earlier];
            earlier.intact_receiver.is_some()
                && earlier.stray_under.is_none()
                && observation.readable.contains(later)
        });
        let mut violations = Vec::from_iter(violation_for(
            HistoryViolationKind::ReusedOffset,
            "messages",
            reused.map(|it| it.1),
        ));
        let readable = &self.acknowledged & &observation.readable;
        for (who, received) in
            [("the listener", &self.delivered), ("a new group", &observation.replayed)]
        {
            let counted = received.iter().filter(|it| self.acknowledged.contains(it));
            let late =
                find_out_of_order(counted.map(|it| u64::from(*it)), TRAFFIC_MESSAGE_GROUPS.into());
            let late = late.into_iter().map(|it| it as MessageNumber);
            violations.extend(violation_for(HistoryViolationKind::Reordered, who, late));
            let received: BTreeSet<MessageNumber> = received.iter().copied().collect();
            let skipped = readable.difference(&received).copied().filter(|_| has_consumed);
            violations.extend(violation_for(HistoryViolationKind::Skipped, who, skipped));
        }
        violations
    }
}
