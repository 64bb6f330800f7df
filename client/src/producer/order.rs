//! Stops a message group when one of its sends fails, so that no later message is stored after the gap.
//!
//! Invariants:
//! - when a batch fails, each later batch of its lane that shares a message group with it fails too,
//!   before anything else is sent. A batch has one result, so that stops its other message groups too;
//! - a message group with a failed `enqueue` accepts no message until the application has got an error:
//!   from the `Delivery` of its first failed message or, if that was dropped, from the next send.
//!
//! The broker rejects a failed batch that arrives late (`ends_earlier` in the request).

use super::lane::{LaneClass, ProducerBatch};
use super::receipt::{BatchOutcome, DeliveryState};
use super::state::ProducerState;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use ringmq_schema::placement::fnv1a;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Beyond this many stopped message groups, those without a `Delivery` are forgotten. Many message
/// groups never get another message, and `close` reports their failures.
const STOPPED_GROUPS_MAX: usize = 65_536;

/// A message of a batch that must not be overtaken by later ones of its message group.
pub(super) struct GroupedMessage {
    pub(super) group_hash: u64,
    /// Its number in the batch, if the application has got its `Delivery`.
    pub(super) enqueued_index: Option<u32>,
}

/// The first failed message of a message group.
struct FailedMessage {
    ledger_sequence: u64,
    outcome: Arc<BatchOutcome>,
    index: u32,
    error: Arc<Error>,
}

impl FailedMessage {
    fn delivery_state(&self) -> DeliveryState {
        self.outcome.delivery_state(self.index)
    }
}

/// The message groups whose failure the application may not have seen, by lane and hash.
#[derive(Default)]
pub(super) struct StoppedGroups(HashMap<(usize, u64), FailedMessage>);

impl StoppedGroups {
    /// Fails if the message group is stopped.
    #[inline]
    pub(super) fn check(&mut self, lane: usize, group_hash: u64) -> Result<()> {
        if self.0.is_empty() { Ok(()) } else { self.check_entry((lane, group_hash)) }
    }

    #[cold]
    fn check_entry(&mut self, key: (usize, u64)) -> Result<()> {
        let Some(failed) = self.0.get(&key) else { return Ok(()) };
        let state = failed.delivery_state();
        let result = match state {
            DeliveryState::ErrorSeen => Ok(()),
            DeliveryState::Held | DeliveryState::Dropped => {
                failed.outcome.failures.get().inspect(|it| it.count_error_returned());
                Err(Error::clone(&failed.error))
            }
        };
        if state != DeliveryState::Held {
            self.0.remove(&key);
        }
        result
    }

    fn add(&mut self, lane: usize, batch: &ProducerBatch, error: &Arc<Error>) {
        let ledger_sequence = batch.ledger_sequence;
        for message in &batch.grouped {
            let Some(index) = message.enqueued_index else { continue };
            let key = (lane, message.group_hash);
            if self.0.get(&key).is_none_or(|known| known.ledger_sequence > ledger_sequence) {
                let (outcome, error) = (Arc::clone(&batch.outcome), Arc::clone(error));
                self.0.insert(key, FailedMessage { ledger_sequence, outcome, index, error });
            }
        }
        if self.0.len() > STOPPED_GROUPS_MAX {
            self.0.retain(|_, failed| failed.delivery_state() == DeliveryState::Held);
        }
    }
}

impl ProducerState {
    /// The hash of the message group within which a message for this lane keeps its order. In a compacted
    /// topic, a key is like a message group.
    #[inline]
    pub(super) fn group_hash_of(&self, lane: usize, message: &Message) -> Option<u64> {
        if self.lanes[lane].class != LaneClass::Ordered {
            return None;
        }
        let is_compacted = || self.topics.get(&message.topic).is_some_and(|it| it.routes_by_key);
        let key = || message.keys.first().filter(|_| is_compacted());
        message.group.as_ref().or_else(key).map(|group| fnv1a(group.as_bytes()))
    }

    /// Stops the message groups of a batch whose messages get this error.
    #[cold]
    pub(super) fn stop_message_groups(
        &mut self,
        lane: usize,
        failed: &ProducerBatch,
        cause: &Error,
    ) {
        if failed.grouped.is_empty() {
            return;
        }
        let text = format!(
            "the message was not sent, because it could overtake an earlier one that failed: {}",
            cause.message()
        );
        let error = Error::new(ErrorKind::EarlierSendFailed, "send", text);
        let error = Arc::new(error.on(cause.target()).caused_by(cause.clone()));
        self.stopped_groups.add(lane, failed, &error);
        let mut stopped: HashSet<u64> = failed.grouped.iter().map(|it| it.group_hash).collect();
        let at = &mut self.lanes[lane];
        at.seal();
        for batch in std::mem::take(&mut at.sealed) {
            let would_overtake = batch.ledger_sequence > failed.ledger_sequence
                && batch.grouped.iter().any(|it| stopped.contains(&it.group_hash));
            if would_overtake {
                stopped.extend(batch.grouped.iter().map(|it| it.group_hash));
                self.stopped_groups.add(lane, &batch, &error);
                self.completed.push((batch, Err(Error::clone(&error))));
            } else {
                at.sealed.push_back(batch);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Flush;
    use std::time::Instant;

    #[test]
    fn at_the_limit_only_message_groups_without_a_delivery_are_forgotten() {
        let now = Instant::now();
        let mut batch = ProducerBatch::new(Vec::new(), Flush::Default, 1, 0, now, now);
        for index in 0..=STOPPED_GROUPS_MAX as u32 {
            batch
                .grouped
                .push(GroupedMessage { group_hash: index.into(), enqueued_index: Some(index) });
            if index != 7 {
                batch.outcome.set_delivery_state(index, DeliveryState::Dropped);
            }
        }
        let mut stopped = StoppedGroups::default();
        stopped.add(0, &batch, &Arc::new(Error::closed("send")));
        assert_eq!(Vec::from_iter(stopped.0.into_keys()), [(0, 7)]);
    }
}
