//! The smallest loss, which every simulation must notice: that of one message.

use crate::protocol::{ParsedResponse, QueueKey};

/// The first message that any consumer fetches. No fetch ever returns it.
#[derive(Debug, Default)]
pub(crate) struct DroppedMessage(Option<(QueueKey, u64)>);

impl DroppedMessage {
    pub(crate) fn remove_from(&mut self, response: &mut ParsedResponse) {
        let ParsedResponse::Fetched(queues) = response else { return };
        for fetched in queues {
            fetched.records.retain(|record| !self.is(record.queue, record.offset));
        }
    }

    /// Whether this is the message. The first call chooses it.
    pub(crate) fn is(&mut self, queue: QueueKey, offset: u64) -> bool {
        *self.0.get_or_insert((queue, offset)) == (queue, offset)
    }
}
