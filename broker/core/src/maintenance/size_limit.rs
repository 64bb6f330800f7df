//! Enforces a topic's `retention_bytes` across the broker. Its shards report their sizes to each
//! other; above the limit, the largest are trimmed to the same size.
//!
//! Invariants:
//! - only messages that consumers can read count: no purged ones, and no queue that has left or not arrived;
//! - a report counts only for the version of the topic in which it was measured, so a queue that moves
//!   never counts twice. A missing report counts as 0, which keeps more.

use crate::context::ShardContext;
use crate::interface::{Memory, Outbox};
use crate::peer::{PeerMessage, TopicSizeOnShard};
use crate::state::registry::RegisteredTopic;
use ringmq_schema::placement::shard_of_queue;
use std::collections::BTreeMap;

/// An unchanged size is reported again after this time, for shards that became masters later.
const REPORT_INTERVAL_US: u64 = 10_000_000;

/// The last reports about topics with a size limit. They are not in the log.
#[derive(Debug, Default)]
pub(super) struct TopicSizeReports {
    /// The last report, by topic and shard.
    sizes_by_topic_and_shard: BTreeMap<(u32, u16), TopicSizeOnShard>,
    /// Reports to send, by receiving shard.
    unsent: BTreeMap<u16, Vec<TopicSizeOnShard>>,
    repeat_us: u64,
}

impl TopicSizeReports {
    pub(super) fn update(&mut self, shard: u16, sizes: &[TopicSizeOnShard]) {
        self.sizes_by_topic_and_shard.extend(sizes.iter().map(|size| ((size.topic, shard), *size)));
    }

    /// Returns the bytes of a topic that this shard's sealed segments may hold, if the broker's limit
    /// is `limit`. For both, 0 is no limit.
    pub(super) fn shard_share_of_byte_limit<M: Memory>(
        &mut self,
        cx: &ShardContext<M>,
        id: u32,
        limit: u64,
    ) -> u64 {
        let Some(topic) = cx.state.registry.topic(id).filter(|_| limit > 0) else { return 0 };
        let own = cx.config.shard;
        let size = TopicSizeOnShard {
            topic: id,
            version: topic.version,
            bytes: readable_bytes(cx, topic),
        };
        if self.sizes_by_topic_and_shard.insert((id, own), size) != Some(size) {
            let queues = topic.settings.read_queues.max(topic.settings.write_queues);
            let shards = (0..queues).map(|queue| shard_of_queue(id, queue, cx.config.shards));
            for shard in shards.take(cx.config.shards.into()).filter(|shard| *shard != own) {
                self.unsent.entry(shard).or_default().push(size);
            }
        }
        let reports = self.sizes_by_topic_and_shard.range((id, 0)..=(id, u16::MAX));
        let others = reports.filter(|((_, shard), it)| *shard != own && it.version == size.version);
        let unreadable = cx.state.segment_topics.topic_bytes(id).saturating_sub(size.bytes);
        fair_share(limit, others.map(|(_, it)| it.bytes).collect()).saturating_add(unreadable)
    }

    /// Sends the sizes that have changed.
    pub(super) fn send_reports<M: Memory>(
        &mut self,
        cx: &mut ShardContext<M>,
        out: &mut Outbox<M::Block>,
    ) {
        for (shard, sizes) in std::mem::take(&mut self.unsent) {
            cx.send_to_shard(shard, PeerMessage::TopicSizes(sizes), out);
        }
        if cx.now.mono_us >= self.repeat_us {
            self.repeat_us = cx.now.mono_us + REPORT_INTERVAL_US;
            self.sizes_by_topic_and_shard.retain(|(topic, shard), _| {
                *shard != cx.config.shard && cx.state.registry.topic(*topic).is_some()
            });
        }
    }
}

fn readable_bytes<M: Memory>(cx: &ShardContext<M>, topic: &RegisteredTopic) -> u64 {
    let state = &cx.state;
    if topic.settings.moves.is_none() && !state.removals.was_purged(topic.id) {
        return state.segment_topics.topic_bytes(topic.id);
    }
    let queues = state.queues.slots_of(topic.id).iter().map(|slot| state.queues.at(*slot));
    let open = queues.filter(|queue| !topic.settings.is_queue_closed_by_move(queue.id.queue));
    let readable = open.flat_map(|queue| {
        queue.indexed_ranges.iter().filter(|it| it.first_offset >= queue.min_offset)
    });
    readable.map(|stretch| u64::from(stretch.bytes)).sum()
}

/// Divides a limit evenly, after the shards that need less than an even share have got what they need.
fn fair_share(limit: u64, mut others: Vec<u64>) -> u64 {
    others.sort_unstable();
    let mut left = limit;
    let mut sharing = others.len() as u64 + 1;
    for bytes in &others {
        if *bytes < left.div_ceil(sharing) {
            left -= bytes;
            sharing -= 1;
        }
    }
    let share = left.div_ceil(sharing);
    let kept = others.iter().map(|bytes| share.min(*bytes)).fold(share, u64::saturating_add);
    assert!(kept >= limit, "nothing expires by size below the limit");
    share
}

#[cfg(test)]
mod tests {
    use super::fair_share;

    #[test]
    fn a_shard_gets_what_the_smaller_ones_leave() {
        assert_eq!(fair_share(30, vec![0, 0]), 30);
        assert_eq!(fair_share(30, vec![4, 1]), 25);
        assert_eq!(fair_share(30, vec![90, 4]), 13);
        assert_eq!(fair_share(30, vec![90, 10]), 10);
        assert_eq!(fair_share(1, vec![90, 0]), 1);
        assert_eq!(fair_share(u64::MAX, vec![u64::MAX]), 1 << 63);
        for n in 0..10_000 {
            assert!(fair_share(1 + n / 512, vec![n % 8, n / 8 % 8, n / 64 % 8]) > 0);
        }
    }
}
