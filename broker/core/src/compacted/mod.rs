//! Compacted topics, which keep the newest message of each key for ever.
//!
//! The key of a message is its first one. The shard's state tracks the newest message of each, and
//! `maintenance/compaction.rs` appends it again before its segment is deleted.

use crate::context::ShardContext;
use crate::peer::{QueueId, TopicSettings};
use crate::request::{RequestError, RequestResult, request_error};
use crate::state::compacted::{CompactionKey, LatestRecordOfKey, compaction_key};
use ringmq_schema::error::Status;
use ringmq_schema::record;

impl ShardContext {
    /// Returns the keys of a batch for a compacted topic. Rejects a message without a key, and more
    /// keys than the shard may have.
    pub(crate) fn compaction_keys(
        &self,
        id: QueueId,
        settings: &TopicSettings,
        run: &[u8],
    ) -> Result<Vec<CompactionKey>, RequestError> {
        let mut keys = Vec::new();
        for (number, found) in record::records(run).flatten().enumerate() {
            let key = compaction_key(id.queue, &found).ok_or_else(|| {
                let text = format!(
                    "topic {} is compacted, and record {number} of the batch has no key",
                    settings.name
                );
                request_error(Status::BadRecord, text)
            })?;
            keys.push(key);
        }
        self.check_compacted_key_limit(id, &keys)?;
        Ok(keys)
    }

    fn check_compacted_key_limit(&self, id: QueueId, keys: &[CompactionKey]) -> RequestResult {
        let latest = &self.state.compacted;
        let max = self.config.compacted_keys_max;
        let is_new = |key: &&CompactionKey| !latest.contains_key(id.topic, key);
        if latest.len() + keys.len() <= max || keys.iter().find(is_new).is_none() {
            return Ok(());
        }
        let text = format!(
            "shard {} of broker {} has {} keys in compacted topics; at most {max} are allowed \
             (max_latest_keys)",
            self.config.shard,
            self.config.broker,
            latest.len()
        );
        Err(request_error(Status::TooMany, text))
    }

    /// Records the messages appended from `position` on as the newest for their keys.
    pub(crate) fn update_compacted_keys(
        &mut self,
        topic: u32,
        position: u64,
        run: &[u8],
        keys: Vec<CompactionKey>,
    ) {
        for (found, key) in record::records(run).flatten().zip(keys) {
            let newest = LatestRecordOfKey { key, bytes: found.header.prefix.length.get() };
            self.state.compacted.put(topic, position + found.byte_offset as u64, newest);
        }
    }
}
