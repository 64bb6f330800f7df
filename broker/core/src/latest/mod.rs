//! Topics that keep the newest message of each key for ever.
//!
//! The key of a message is its first one. `state/latest.rs` knows the newest message of each, and
//! `upkeep/compaction.rs` appends it again before its segment goes.

use crate::context::Context;
use crate::peer::{QueueId, TopicSettings};
use crate::request::{Handled, Refuse, refuse};
use crate::seam::Memory;
use crate::state::latest::{Key, Newest, key_of};
use ringmq_schema::error::Status;
use ringmq_schema::record;

impl<M: Memory> Context<M> {
    /// The keys of messages for a topic that keeps the newest of each. Refuses a message without a key,
    /// and more keys than the shard may have.
    pub(crate) fn keys_of(
        &self,
        id: QueueId,
        settings: &TopicSettings,
        run: &[u8],
    ) -> Result<Vec<Key>, Refuse> {
        let mut keys = Vec::new();
        for (number, found) in record::records(run).flatten().enumerate() {
            let key = key_of(id.queue, &found).ok_or_else(|| {
                let text = format!(
                    "topic {} is compacted, and record {number} of the batch has no key",
                    settings.name
                );
                refuse(Status::BadRecord, text)
            })?;
            keys.push(key);
        }
        self.check_keys_fit(id, &keys)?;
        Ok(keys)
    }

    fn check_keys_fit(&self, id: QueueId, keys: &[Key]) -> Handled {
        let (latest, most) = (&self.state.latest, self.config.latest_keys);
        let is_new = |key: &&Key| !latest.has(id.topic, key);
        if latest.len() + keys.len() <= most || keys.iter().find(is_new).is_none() {
            return Ok(());
        }
        let text = format!(
            "shard {} of broker {} has {} keys in compacted topics; at most {most} are allowed \
             (max_latest_keys)",
            self.config.shard,
            self.config.broker,
            latest.len()
        );
        Err(refuse(Status::TooMany, text))
    }

    /// Notes that messages were appended from `position` on, with these keys.
    pub(crate) fn note_latest(&mut self, topic: u32, position: u64, run: &[u8], keys: Vec<Key>) {
        for (found, key) in record::records(run).flatten().zip(keys) {
            let newest = Newest { key, bytes: found.header.prefix.length.get() };
            self.state.latest.put(topic, position + found.at as u64, newest);
        }
    }
}
