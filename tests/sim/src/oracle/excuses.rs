//! Names the exception under which each acknowledged message of a run is gone.

use super::messages::{MessageHistory, MessageJournal, MessageState};
use ringmq_test_support::safety::{ExcuseCounts, SafetyException};

impl MessageJournal {
    /// The acknowledged messages that the checks have allowed to be missing at the end of the run.
    pub fn excused(&self) -> ExcuseCounts {
        let mut counts = ExcuseCounts::default();
        let acknowledged = self.messages.iter().filter(|message| message.was_acknowledged);
        counts.extend(acknowledged.filter_map(|message| self.excuse(message)));
        counts
    }

    fn excuse(&self, message: &MessageHistory) -> Option<SafetyException> {
        let is_lost = message.state == MessageState::LostInRestart
            || message.may_be_lost && message.offset.is_none();
        if message.recalled {
            return Some(SafetyException::Deletion);
        } else if is_lost && message.sent.sync {
            assert!(self.has_corruption(message.sent.shard), "nothing excuses {message:?}");
            return Some(SafetyException::Corruption);
        } else if is_lost {
            return Some(SafetyException::PowerLoss);
        }
        let (queue, offset) = self.queues.get(&message.sent.queue).zip(message.offset)?;
        if queue.corrupt_offsets.contains(&offset) {
            return Some(SafetyException::Corruption);
        }
        (offset < queue.min_offset).then_some(SafetyException::Retention)
    }
}
