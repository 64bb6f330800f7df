//! Tracks each topic's messages in sealed segments, and decides when they expire.

use crate::index::TopicTotalsRow;
use crate::interface::Now;
use std::collections::{BTreeMap, VecDeque};

/// Size and newest store time of one topic's messages in one sealed segment.
#[derive(Debug, Clone, Copy)]
struct TopicShareOfSegment {
    segment: u32,
    pub(crate) bytes: u64,
    newest_ms: i64,
}

/// The sealed segments with messages of one topic, oldest first.
#[derive(Debug, Default)]
struct TopicSegmentList {
    segments: VecDeque<TopicShareOfSegment>,
    pub(crate) bytes: u64,
}

/// When the newest messages of a segment were stored, in `Now::mono_us`. A time that is not known
/// exactly is taken as later, so that messages are kept.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StoreTimeBounds {
    /// Lower bound. `None`: unknown, so only the wall clock applies.
    pub(crate) earliest_us: Option<u64>,
    /// Upper bound.
    pub(crate) latest_us: u64,
}

/// The unexpired topics and bytes of a segment.
#[derive(Debug, Default)]
struct SegmentLiveUsage {
    live_topics: usize,
    pub(crate) bytes: u64,
    store_times: StoreTimeBounds,
}

/// A topic's retention time and size, with the current time to check them against.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetentionPolicy {
    /// Retention time; 0: forever.
    pub(crate) retention_ms: u64,
    /// Messages expire once newer segments hold this many bytes; 0: there is no limit by size.
    pub(crate) retention_bytes: u64,
    /// Wall-clock time, see [`JumpGuardedWallClock`](crate::clock::JumpGuardedWallClock).
    pub(crate) wall_ms: i64,
    pub(crate) now_us: u64,
}

impl RetentionPolicy {
    /// This policy with its retention time extended by `ms`.
    pub(crate) fn extended_by(self, ms: u64) -> RetentionPolicy {
        RetentionPolicy {
            retention_ms: if self.retention_ms == 0 {
                0
            } else {
                self.retention_ms.saturating_add(ms)
            },
            ..self
        }
    }

    /// Whether messages have expired. The newest was stored at wall-clock time `newest_ms`, within
    /// `span`.
    pub(crate) fn is_too_old(&self, newest_ms: i64, span: StoreTimeBounds) -> bool {
        let is_too_old =
            |since_us: u64| self.now_us.saturating_sub(since_us) / 1000 > self.retention_ms;
        let by_wall_clock = || {
            let keep_ms = i64::try_from(self.retention_ms).unwrap_or(i64::MAX);
            newest_ms < self.wall_ms.saturating_sub(keep_ms)
        };
        // A wrong clock may have given the messages a store time far in the future or past.
        self.retention_ms > 0
            && (is_too_old(span.latest_us)
                || by_wall_clock() && span.earliest_us.is_none_or(is_too_old))
    }
}

/// The unexpired messages of each topic in sealed segments: their size and age.
#[derive(Debug, Default)]
pub(crate) struct SegmentRetentionTable {
    topics: BTreeMap<u32, TopicSegmentList>,
    usage_by_segment: BTreeMap<u32, SegmentLiveUsage>,
}

impl SegmentRetentionTable {
    /// Adds a newly indexed segment, ignoring messages of deleted topics.
    pub(crate) fn insert(
        &mut self,
        segment: u32,
        span: StoreTimeBounds,
        topics: &[TopicTotalsRow],
        is_deleted: impl Fn(u32) -> bool,
    ) {
        let mut usage = SegmentLiveUsage { store_times: span, ..SegmentLiveUsage::default() };
        for rows in topics.iter().filter(|rows| !is_deleted(rows.topic)) {
            usage.live_topics += 1;
            usage.bytes += rows.bytes;
            let parts = self.topics.entry(rows.topic).or_default();
            parts.bytes += rows.bytes;
            let part =
                TopicShareOfSegment { segment, bytes: rows.bytes, newest_ms: rows.newest_ms };
            parts.segments.push_back(part);
        }
        self.usage_by_segment.insert(segment, usage);
    }

    /// Adds the recovered messages of a repaired and reindexed segment. `is_readable`: whether
    /// consumers can read a topic's messages in this segment.
    pub(crate) fn add_repaired(
        &mut self,
        segment: u32,
        topics: &[TopicTotalsRow],
        is_readable: impl Fn(u32) -> bool,
    ) {
        let Some(usage) = self.usage_by_segment.get_mut(&segment) else { return };
        for rows in topics.iter().filter(|rows| is_readable(rows.topic)) {
            let parts = self.topics.entry(rows.topic).or_default();
            let at = match parts.segments.binary_search_by_key(&segment, |part| part.segment) {
                Ok(at) => at,
                Err(at) => {
                    usage.live_topics += 1;
                    parts
                        .segments
                        .insert(at, TopicShareOfSegment { segment, bytes: 0, newest_ms: i64::MIN });
                    at
                }
            };
            let part = &mut parts.segments[at];
            let added_bytes = rows.bytes.saturating_sub(part.bytes);
            part.newest_ms = part.newest_ms.max(rows.newest_ms);
            part.bytes += added_bytes;
            parts.bytes += added_bytes;
            usage.bytes += added_bytes;
        }
    }

    /// Lists a topic that may have no sealed segment yet.
    pub(crate) fn track_topic(&mut self, topic: u32) {
        self.topics.entry(topic).or_default();
    }

    /// The next topics after this one that own messages.
    pub(crate) fn topics_after(&self, last: Option<u32>) -> impl Iterator<Item = u32> + '_ {
        let from = last.map_or(0, |last| last.saturating_add(1));
        self.topics.range(from..).map(|(topic, _)| *topic)
    }

    /// How many topics own messages.
    pub(crate) fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Removes a deleted segment.
    pub(crate) fn remove_segment(&mut self, segment: u32) {
        self.usage_by_segment.remove(&segment);
    }

    /// Sets `now` as the upper bound of the store times in all sealed segments.
    pub(crate) fn set_latest_store_times(&mut self, now: Now) {
        for usage in self.usage_by_segment.values_mut() {
            usage.store_times.latest_us = now.mono_us;
        }
    }

    /// Store time of the newest message that a sealed segment holds of a topic.
    pub(crate) fn newest_ms(&self, topic: u32, segment: u32) -> Option<i64> {
        let parts = &self.topics.get(&topic)?.segments;
        let at = parts.binary_search_by_key(&segment, |part| part.segment).ok()?;
        Some(parts[at].newest_ms)
    }

    /// Releases a deleted topic's share of all segments.
    pub(super) fn forget_topic(&mut self, topic: u32) {
        for part in self.topics.remove(&topic).unwrap_or_default().segments {
            self.release_usage(part.segment, part.bytes);
        }
    }

    /// Forgets all deleted topics.
    pub(super) fn forget_topics_if(&mut self, is_deleted: impl Fn(u32) -> bool) {
        let gone: Vec<u32> =
            self.topics.keys().copied().filter(|topic| is_deleted(*topic)).collect();
        gone.into_iter().for_each(|topic| self.forget_topic(topic));
    }

    fn release_usage(&mut self, segment: u32, bytes: u64) {
        if let Some(usage) = self.usage_by_segment.get_mut(&segment) {
            usage.live_topics -= 1;
            usage.bytes -= bytes;
        }
    }

    /// The oldest segment with messages of a topic, if they are past retention. `corrected_ms`
    /// gives the time that a correct clock would have shown in a segment.
    pub(crate) fn next_to_expire(
        &self,
        topic: u32,
        policy: RetentionPolicy,
        corrected_ms: impl Fn(u32, i64) -> i64,
    ) -> Option<u32> {
        let parts = self.topics.get(&topic)?;
        let front = parts.segments.front()?;
        let span = self
            .usage_by_segment
            .get(&front.segment)
            .map_or(StoreTimeBounds::default(), |usage| usage.store_times);
        let is_old = policy.is_too_old(corrected_ms(front.segment, front.newest_ms), span);
        let is_over_size =
            policy.retention_bytes > 0 && parts.bytes - front.bytes >= policy.retention_bytes;
        (is_old || is_over_size).then_some(front.segment)
    }

    /// Bytes of a topic's messages.
    pub(crate) fn topic_bytes(&self, topic: u32) -> u64 {
        self.topics.get(&topic).map_or(0, |parts| parts.bytes)
    }

    /// The oldest segment with messages of a topic.
    pub(crate) fn oldest_segment(&self, topic: u32) -> Option<u32> {
        self.topics.get(&topic)?.segments.front().map(|part| part.segment)
    }

    /// Whether the topics of a segment are known.
    pub(crate) fn is_indexed(&self, segment: u32) -> bool {
        self.usage_by_segment.contains_key(&segment)
    }

    /// Whether a segment is indexed and no topic owns anything in it.
    pub(crate) fn is_expired(&self, segment: u32) -> bool {
        self.live_topic_count(segment) == Some(0)
    }

    /// How many topics own messages in a segment; `None`: it is not indexed.
    pub(crate) fn live_topic_count(&self, segment: u32) -> Option<usize> {
        self.usage_by_segment.get(&segment).map(|usage| usage.live_topics)
    }

    /// Bytes of the messages in a segment that topics own.
    pub(crate) fn live_bytes(&self, segment: u32) -> u64 {
        self.usage_by_segment.get(&segment).map_or(0, |usage| usage.bytes)
    }

    /// Whether a topic still needs its messages in a segment.
    pub(crate) fn is_retained(&self, topic: u32, segment: u32) -> bool {
        let parts = self.topics.get(&topic).map(|parts| &parts.segments);
        parts.and_then(VecDeque::front).is_some_and(|front| front.segment <= segment)
    }

    /// Expires a topic up to and including this segment.
    pub(crate) fn expire_through(&mut self, topic: u32, segment: u32) {
        while let Some(parts) = self.topics.get_mut(&topic)
            && let Some(front) = parts.segments.pop_front_if(|front| front.segment <= segment)
        {
            parts.bytes -= front.bytes;
            self.release_usage(front.segment, front.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(topic: u32, bytes: u64, newest_ms: i64) -> TopicTotalsRow {
        TopicTotalsRow { topic, records: 1, bytes, newest_ms }
    }

    /// Returns the last segment that has expired for topic 1.
    fn expire(segments: &mut SegmentRetentionTable, policy: RetentionPolicy) -> Option<u32> {
        let mut last = None;
        while let Some(segment) = segments.next_to_expire(1, policy, |_, ms| ms) {
            segments.expire_through(1, segment);
            last = Some(segment);
        }
        last
    }

    /// A policy at this wall-clock time, one second after the process started.
    fn retention(ms: u64, bytes: u64, wall_ms: i64) -> RetentionPolicy {
        RetentionPolicy { retention_ms: ms, retention_bytes: bytes, wall_ms, now_us: 1_000_000 }
    }

    #[test]
    fn each_topic_expires_by_its_own_time_and_bytes() {
        let mut segments = SegmentRetentionTable::default();
        let span = StoreTimeBounds { earliest_us: None, latest_us: 1_000_000 };
        for n in 0..4 {
            segments.insert(
                n,
                span,
                &[rows(1, 100, i64::from(n) * 10), rows(2, 1, i64::from(n)), rows(3, 1, 0)],
                |topic| topic == 3,
            );
        }
        assert_eq!(expire(&mut segments, retention(5, 0, 5)), None);
        assert_eq!(expire(&mut segments, retention(5, 0, 16)), Some(1), "two are older than 11");
        assert!(!segments.is_expired(0), "the other topic owns something there");
        assert_eq!(
            expire(&mut segments, retention(0, 101, i64::MAX)),
            None,
            "one alone has 100 bytes"
        );
        assert_eq!(expire(&mut segments, retention(0, 100, 0)), Some(2));
        segments.forget_topic(2);
        assert!(segments.is_expired(0) && segments.is_expired(2));
        assert!(!segments.is_expired(3) && !segments.is_expired(4), "4 is not indexed");
        assert_eq!(expire(&mut segments, retention(1, 0, i64::MAX)), Some(3));
        assert!(segments.is_expired(3));
    }

    #[test]
    fn elapsed_time_takes_precedence_over_the_store_time() {
        let span =
            |begun_us, ended_us| StoreTimeBounds { earliest_us: begun_us, latest_us: ended_us };
        let keep = retention(500, 0, 10_000);
        assert!(keep.is_too_old(9_499, span(None, 900_000)), "stored before the shard was opened");
        assert!(!keep.is_too_old(9_500, span(None, 900_000)));
        assert!(
            !keep.is_too_old(0, span(Some(500_000), 900_000)),
            "half a second ago at the earliest"
        );
        assert!(keep.is_too_old(0, span(Some(499_000), 900_000)));
        assert!(keep.is_too_old(i64::MAX, span(None, 499_000)), "half a second ago at the latest");
    }
}
