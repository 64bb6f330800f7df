//! Enforces a topic's `retention_bytes` across the broker. Its shards report their sizes to each
//! other; above the limit, the largest are trimmed to the same size, their *share*.
//!
//! Whole segments expire first, which is cheap. With many shards a share is less than a segment, so
//! a shard that is still far above it expires single messages.
//!
//! Invariants:
//! - only messages that consumers can read count: no purged ones, and no queue that has left or not arrived;
//! - a report counts only for the version of the topic in which it was measured, so a queue that moves
//!   never counts twice. A missing report counts as 0, which keeps more;
//! - a shard withdraws its report in the step in which it purges, and so before the purge is acknowledged;
//! - only changes are reported: the shards of a broker start together, and lose no message.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::maintenance::readable_bytes::{ReadableTopicSize, StepProgress};
use crate::peer::{PeerMessage, TopicSizeOnShard};
use ringmq_schema::placement::shard_of_queue;
use std::collections::{BTreeMap, BTreeSet};

/// Single messages expire once a shard exceeds its share by one part in this many. A share of a few
/// segments never gets there, and so costs no reads of indexes.
const EXCESS_DIVISOR: u64 = 2;
/// A difference of one part in this many is not worth a report at once, nor further expiry.
const TOLERANCE_DIVISOR: u64 = 16;
/// Interval between reports of a size that has grown by less than the tolerance.
const REPORT_INTERVAL_US: u64 = 10_000_000;
/// Entries of queues that one step examines: about 100 µs.
const ENTRIES_PER_STEP: usize = 32 << 10;
/// Pause before unfinished topics continue, in which the pages of their indexes arrive.
const RESUME_US: u64 = 5_000;

/// The sizes of topics with a size limit. They are not in the log.
#[derive(Debug, Default)]
pub(super) struct TopicSizeLimits {
    own_by_topic: BTreeMap<u32, OwnTopicSize>,
    /// The last reports of the other shards.
    others_by_topic_and_shard: BTreeMap<(u32, u16), TopicSizeOnShard>,
    /// Topics whose own report is not sent yet.
    unsent: BTreeSet<u32>,
    /// Topics that are being measured or trimmed, and when they continue.
    unfinished: BTreeSet<u32>,
    resume_us: u64,
    /// Entries that this step may still examine.
    work: usize,
    cleanup_us: u64,
}

#[derive(Debug, Default)]
struct OwnTopicSize {
    readable: ReadableTopicSize,
    /// The topic's version and bytes in the last report, and its time.
    reported: (u64, u64),
    reported_us: u64,
    is_trimming: bool,
}

/// What a shard has of a topic, and what it must keep.
#[derive(Debug, Clone, Copy)]
pub(super) struct ShardShare {
    pub(super) readable_bytes: u64,
    pub(super) share_bytes: u64,
}

impl TopicSizeLimits {
    pub(super) fn update(&mut self, shard: u16, sizes: &[TopicSizeOnShard]) {
        self.others_by_topic_and_shard.extend(sizes.iter().map(|it| ((it.topic, shard), *it)));
    }

    /// When unfinished topics continue, in `Now::mono_us`.
    pub(super) fn next_wake(&self) -> Option<u64> {
        (!self.unfinished.is_empty()).then_some(self.resume_us)
    }

    /// Begins a step. Returns at most `max` unfinished topics that are to be examined again.
    pub(super) fn begin_step(&mut self, now_us: u64, max: usize) -> Vec<u32> {
        self.work = ENTRIES_PER_STEP;
        if self.unfinished.is_empty() || now_us < self.resume_us {
            return Vec::new();
        }
        self.resume_us = now_us + RESUME_US;
        std::iter::from_fn(|| self.unfinished.pop_first()).take(max).collect()
    }

    fn note_progress(&mut self, topic: u32, progress: StepProgress, now_us: u64) {
        if progress == StepProgress::Unfinished {
            self.resume_us = self.resume_us.max(now_us + 1);
            self.unfinished.insert(topic);
        }
    }

    /// Reports a size of 0, until the topic is measured again.
    fn withdraw_report(&mut self, topic: u32) {
        if self.own_by_topic.remove(&topic).is_some() {
            self.unsent.insert(topic);
        }
    }

    /// Withdraws the reports of purged topics at once. In the time until the next round, other shards
    /// would expire new messages to make space for purged ones.
    pub(super) fn report_purges(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        if !cx.state.removals.newly_purged_topics.is_empty() {
            let topics = std::mem::take(&mut cx.state.removals.newly_purged_topics);
            topics.into_iter().for_each(|topic| self.withdraw_report(topic));
            self.send_reports(cx, out);
        }
    }

    /// Measures a topic, and divides the broker's `limit` for it. `None`: it has none.
    pub(super) fn share_of_limit(
        &mut self,
        cx: &mut ShardContext,
        topic: u32,
        limit: u64,
        out: &mut Outbox,
    ) -> Option<ShardShare> {
        if limit == 0 {
            // The last report would be stale when the topic gets a limit again.
            self.withdraw_report(topic);
            return None;
        }
        let version = cx.state.registry.topic(topic)?.version;
        let now_us = cx.now.mono_us;
        let own = self.own_by_topic.entry(topic).or_default();
        let progress = own.readable.measure(cx, topic, &mut self.work, out);
        let bytes = own.readable.bytes();
        let (reported_version, reported) = own.reported;
        let is_due = reported_version != version
            || !(reported..=reported + reported / TOLERANCE_DIVISOR).contains(&bytes)
            || bytes != reported && now_us >= own.reported_us + REPORT_INTERVAL_US;
        if is_due {
            (own.reported, own.reported_us) = ((version, bytes), now_us);
            self.unsent.insert(topic);
        }
        self.note_progress(topic, progress, now_us);
        let reports = self.others_by_topic_and_shard.range((topic, 0)..=(topic, u16::MAX));
        let others = reports.filter(|(_, it)| it.version == version).map(|(_, it)| it.bytes);
        Some(ShardShare { readable_bytes: bytes, share_bytes: fair_share(limit, others.collect()) })
    }

    /// Expires a topic's oldest messages, if the shard has far more than its share.
    pub(super) fn trim_to_share(
        &mut self,
        cx: &mut ShardContext,
        topic: u32,
        share: u64,
        out: &mut Outbox,
    ) {
        let Some(own) = self.own_by_topic.get_mut(&topic) else { return };
        let tolerance = share / TOLERANCE_DIVISOR;
        if own.readable.bytes().saturating_sub(share) <= tolerance {
            own.is_trimming = false;
            return;
        }
        // Whole segments may have expired since the share was computed.
        let mut progress = own.readable.measure(cx, topic, &mut self.work, out);
        let excess = own.readable.bytes().saturating_sub(share);
        // A user who is blocked by its quota sends nothing, so its topics would not grow further.
        own.is_trimming |= excess > share / EXCESS_DIVISOR || cx.is_near_stored_limit(topic);
        if own.is_trimming && progress == StepProgress::Finished {
            let bytes = excess.saturating_sub(tolerance)..excess;
            let oldest;
            (oldest, progress) = own.readable.take_oldest(cx, bytes, &mut self.work, out);
            own.is_trimming = progress == StepProgress::Unfinished;
            cx.expire_before_offsets(&oldest.min_offsets_by_slot, out);
        }
        self.note_progress(topic, progress, cx.now.mono_us);
    }

    /// Sends the sizes that have changed, in one message to each shard that has their queues.
    pub(super) fn send_reports(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let registry = &cx.state.registry;
        let mut by_shard = BTreeMap::<u16, Vec<TopicSizeOnShard>>::new();
        for topic in
            std::mem::take(&mut self.unsent).into_iter().filter_map(|id| registry.topic(id))
        {
            let own = self.own_by_topic.get(&topic.id);
            let (version, bytes) = own.map_or((topic.version, 0), |it| it.reported);
            let queues = topic.settings.read_queues.max(topic.settings.write_queues);
            let shards = (0..queues).map(|queue| shard_of_queue(topic.id, queue, cx.config.shards));
            for shard in shards.take(cx.config.shards.into()).filter(|it| *it != cx.config.shard) {
                let size = TopicSizeOnShard { topic: topic.id, version, bytes };
                by_shard.entry(shard).or_default().push(size);
            }
        }
        if cx.now.mono_us >= self.cleanup_us {
            self.cleanup_us = cx.now.mono_us + REPORT_INTERVAL_US;
            self.own_by_topic.retain(|topic, _| !registry.is_deleted(*topic));
            self.others_by_topic_and_shard.retain(|(topic, _), _| !registry.is_deleted(*topic));
        }
        for (shard, sizes) in by_shard {
            cx.send_to_shard(shard, PeerMessage::TopicSizes(sizes), out);
        }
    }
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
