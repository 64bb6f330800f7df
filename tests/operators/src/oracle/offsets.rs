//! A broker that has lost the end of its log gives no offset that it had given before.

use super::knowledge::BrokerKnowledge;
use super::{HistoryViolation, HistoryViolationKind, JournaledStep, violation_for};
use crate::driver::TrafficReceipt;
use crate::step::{
    HistoryBroker, HistoryStep, HistoryTopic, MessageNumber, MetadataObject, TRAFFIC_TOPIC,
};
use std::collections::BTreeMap;

/// A host, a topic, the name of a queue, and an offset.
type GivenOffset = (HistoryBroker, HistoryTopic, (HistoryBroker, u32), u64);

#[derive(Default)]
pub(super) struct OffsetModel {
    /// For each offset: whether its host has been restored, salvaged or promoted since.
    is_before_loss: BTreeMap<GivenOffset, bool>,
    reused_by: Vec<MessageNumber>,
    /// The last release has run, so a directory may not be finalized.
    has_released_broker: bool,
}

impl OffsetModel {
    pub(super) fn apply(&mut self, event: &JournaledStep<'_>) {
        match *event.step {
            HistoryStep::Start { released, .. } => self.has_released_broker |= released,
            // A topic that is created again begins at 0.
            HistoryStep::Create { object: MetadataObject::Topic(topic), .. }
            | HistoryStep::Delete { object: MetadataObject::Topic(topic), .. }
            | HistoryStep::RestoreTopic { topic, .. } => {
                self.is_before_loss.retain(|given, _| given.1 != topic)
            }
            HistoryStep::Decommission(broker) => {
                self.is_before_loss.retain(|given, _| given.0 != broker)
            }
            // Its messages are in another log.
            HistoryStep::RunOnEmptyDirectory { .. } => return,
            HistoryStep::Send(ref batch) | HistoryStep::LoseFirstSite { ref batch, .. } => {
                self.record(batch.topic, &event.outcome.receipts)
            }
            _ => {}
        }
        self.record(TRAFFIC_TOPIC, &event.outcome.traffic.acknowledged);
        for (given, is_before_loss) in &mut self.is_before_loss {
            *is_before_loss |= match *event.step {
                HistoryStep::Restore(broker) | HistoryStep::Salvage { broker, .. } => {
                    given.0 == broker
                }
                HistoryStep::LoseFirstSite { .. } => true,
                _ => false,
            };
        }
    }

    fn record(&mut self, topic: HistoryTopic, receipts: &[TrafficReceipt]) {
        for &TrafficReceipt { number, host, queue, offset } in receipts {
            if self.is_before_loss.insert((host, topic, queue, offset), false) == Some(true) {
                self.reused_by.push(number);
            }
        }
    }

    pub(super) fn check(&self, knowledge: &BrokerKnowledge) -> Option<HistoryViolation> {
        // A broker whose clock is behind takes a topic for newer than its restore.
        let applies = !self.has_released_broker && !knowledge.has_skew();
        let reused = self.reused_by.iter().copied().filter(|_| applies);
        violation_for(HistoryViolationKind::ReusedOffset, "after a loss", reused)
    }
}
