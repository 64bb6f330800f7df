//! What sealed segments hold of each topic, and how long messages are kept.

use crate::index::TopicRows;
use crate::seam::Now;
use std::collections::{BTreeMap, VecDeque};

/// What one sealed segment holds of one topic.
#[derive(Debug, Clone, Copy)]
struct Part {
    segment: u32,
    pub(crate) bytes: u64,
    newest_ms: i64,
}

/// What all sealed segments hold of one topic.
#[derive(Debug, Default)]
struct Parts {
    parts: VecDeque<Part>,
    pub(crate) bytes: u64,
}

/// When the newest messages of a segment were stored, in `Now::mono_us`. A time that is not known
/// exactly is taken as later, so that messages are kept.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Span {
    /// Not before this. `None`: unknown, only the wall clock tells.
    pub(crate) begun_us: Option<u64>,
    /// Not after this.
    pub(crate) ended_us: u64,
}

/// What topics still need in a segment.
#[derive(Debug, Default)]
struct Owned {
    topics: usize,
    pub(crate) bytes: u64,
    span: Span,
}

/// How long and how much of a topic is kept, and the time to judge by.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Keep {
    /// 0: forever.
    pub(crate) ms: u64,
    /// Messages expire once newer segments hold this many bytes; 0: there is no limit by size.
    pub(crate) bytes: u64,
    /// The time of day, see [`Clock`](crate::clock::Clock).
    pub(crate) day_ms: i64,
    pub(crate) now_us: u64,
}

impl Keep {
    /// The same, but for this much longer.
    pub(crate) fn longer(self, ms: u64) -> Keep {
        Keep { ms: if self.ms == 0 { 0 } else { self.ms.saturating_add(ms) }, ..self }
    }

    /// Whether messages have expired. The newest was stored at the time of day `newest_ms`, within
    /// `span`.
    pub(crate) fn is_too_old(&self, newest_ms: i64, span: Span) -> bool {
        let is_too_old = |since_us: u64| self.now_us.saturating_sub(since_us) / 1000 > self.ms;
        let by_day = || {
            let keep_ms = i64::try_from(self.ms).unwrap_or(i64::MAX);
            newest_ms < self.day_ms.saturating_sub(keep_ms)
        };
        // A wrong clock may have given them a time far ahead or far back.
        self.ms > 0
            && (is_too_old(span.ended_us) || by_day() && span.begun_us.is_none_or(is_too_old))
    }
}

/// What sealed segments hold of each topic, without what has expired.
#[derive(Debug, Default)]
pub(crate) struct SegmentTopics {
    topics: BTreeMap<u32, Parts>,
    owners: BTreeMap<u32, Owned>,
}

impl SegmentTopics {
    /// A segment was indexed. Its messages of deleted topics belong to nobody.
    pub(crate) fn insert(
        &mut self,
        segment: u32,
        span: Span,
        topics: &[TopicRows],
        is_gone: impl Fn(u32) -> bool,
    ) {
        let mut owned = Owned { span, ..Owned::default() };
        for rows in topics.iter().filter(|rows| !is_gone(rows.topic)) {
            owned.topics += 1;
            owned.bytes += rows.bytes;
            let parts = self.topics.entry(rows.topic).or_default();
            parts.bytes += rows.bytes;
            let part = Part { segment, bytes: rows.bytes, newest_ms: rows.newest_ms };
            parts.parts.push_back(part);
        }
        self.owners.insert(segment, owned);
    }

    /// A segment was repaired and has a new index, with messages that were lost before. `is_there`: whether
    /// consumers can read messages of a topic in this segment.
    pub(crate) fn refill(
        &mut self,
        segment: u32,
        topics: &[TopicRows],
        is_there: impl Fn(u32) -> bool,
    ) {
        let Some(owned) = self.owners.get_mut(&segment) else { return };
        for rows in topics.iter().filter(|rows| is_there(rows.topic)) {
            let parts = self.topics.entry(rows.topic).or_default();
            let at = match parts.parts.binary_search_by_key(&segment, |part| part.segment) {
                Ok(at) => at,
                Err(at) => {
                    owned.topics += 1;
                    parts.parts.insert(at, Part { segment, bytes: 0, newest_ms: i64::MIN });
                    at
                }
            };
            let part = &mut parts.parts[at];
            let more = rows.bytes.saturating_sub(part.bytes);
            part.newest_ms = part.newest_ms.max(rows.newest_ms);
            part.bytes += more;
            parts.bytes += more;
            owned.bytes += more;
        }
    }

    /// The next topics after this one that own messages.
    pub(crate) fn topics_after(&self, last: Option<u32>) -> impl Iterator<Item = u32> + '_ {
        let from = last.map_or(0, |last| last.saturating_add(1));
        self.topics.range(from..).map(|(topic, _)| *topic)
    }

    /// How many topics own messages.
    pub(crate) fn topics(&self) -> usize {
        self.topics.len()
    }

    /// A segment was deleted.
    pub(crate) fn retire(&mut self, segment: u32) {
        self.owners.remove(&segment);
    }

    /// All records in sealed segments were stored before now.
    pub(crate) fn end_spans(&mut self, now: Now) {
        for owned in self.owners.values_mut() {
            owned.span.ended_us = now.mono_us;
        }
    }

    /// Store time of the newest message that a sealed segment holds of a topic.
    pub(crate) fn newest_ms(&self, topic: u32, segment: u32) -> Option<i64> {
        let parts = &self.topics.get(&topic)?.parts;
        let at = parts.binary_search_by_key(&segment, |part| part.segment).ok()?;
        Some(parts[at].newest_ms)
    }

    /// A topic was deleted: it no longer owns anything.
    pub(super) fn forget(&mut self, topic: u32) {
        for part in self.topics.remove(&topic).unwrap_or_default().parts {
            self.disown(part.segment, part.bytes);
        }
    }

    /// Forgets all deleted topics.
    pub(super) fn forget_if(&mut self, is_gone: impl Fn(u32) -> bool) {
        let gone: Vec<u32> = self.topics.keys().copied().filter(|topic| is_gone(*topic)).collect();
        gone.into_iter().for_each(|topic| self.forget(topic));
    }

    fn disown(&mut self, segment: u32, bytes: u64) {
        if let Some(owned) = self.owners.get_mut(&segment) {
            owned.topics -= 1;
            owned.bytes -= bytes;
        }
    }

    /// Drops what a topic need not keep. Returns the last segment that expired for it. `present_ms`
    /// gives the time that a correct clock would have shown in a segment. Only what consumers can see
    /// expires (`is_visible`).
    pub(crate) fn expire(
        &mut self,
        topic: u32,
        keep: Keep,
        is_visible: impl Fn(u32) -> bool,
        present_ms: impl Fn(u32, i64) -> i64,
    ) -> Option<u32> {
        let mut last = None;
        while let Some(segment) = self.due(topic, keep, &present_ms).filter(|s| is_visible(*s)) {
            self.expire_through(topic, segment);
            last = Some(segment);
        }
        last
    }

    /// The oldest segment with messages of a topic, if the topic need not keep these.
    pub(crate) fn due(
        &self,
        topic: u32,
        keep: Keep,
        present_ms: impl Fn(u32, i64) -> i64,
    ) -> Option<u32> {
        let parts = self.topics.get(&topic)?;
        let front = parts.parts.front()?;
        let span = self.owners.get(&front.segment).map_or(Span::default(), |owned| owned.span);
        let is_old = keep.is_too_old(present_ms(front.segment, front.newest_ms), span);
        let is_much = keep.bytes > 0 && parts.bytes - front.bytes >= keep.bytes;
        (is_old || is_much).then_some(front.segment)
    }

    /// Bytes of a topic's messages.
    pub(crate) fn bytes_of(&self, topic: u32) -> u64 {
        self.topics.get(&topic).map_or(0, |parts| parts.bytes)
    }

    /// The oldest segment with messages of a topic.
    pub(crate) fn first_of(&self, topic: u32) -> Option<u32> {
        self.topics.get(&topic)?.parts.front().map(|part| part.segment)
    }

    /// Whether the topics of a segment are known.
    pub(crate) fn has(&self, segment: u32) -> bool {
        self.owners.contains_key(&segment)
    }

    /// Whether a segment is indexed and no topic owns anything in it.
    pub(crate) fn is_expired(&self, segment: u32) -> bool {
        self.owners(segment) == Some(0)
    }

    /// How many topics own messages in a segment; `None`: it is not indexed.
    pub(crate) fn owners(&self, segment: u32) -> Option<usize> {
        self.owners.get(&segment).map(|owned| owned.topics)
    }

    /// Bytes of the messages in a segment that topics own.
    pub(crate) fn live_bytes(&self, segment: u32) -> u64 {
        self.owners.get(&segment).map_or(0, |owned| owned.bytes)
    }

    /// Whether a topic still needs its messages in a segment.
    pub(crate) fn owns(&self, topic: u32, segment: u32) -> bool {
        let parts = self.topics.get(&topic).map(|parts| &parts.parts);
        parts.and_then(VecDeque::front).is_some_and(|front| front.segment <= segment)
    }

    /// A topic has expired up to and including this segment.
    pub(super) fn expire_through(&mut self, topic: u32, segment: u32) {
        while let Some(parts) = self.topics.get_mut(&topic)
            && let Some(front) = parts.parts.pop_front_if(|front| front.segment <= segment)
        {
            parts.bytes -= front.bytes;
            self.disown(front.segment, front.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(topic: u32, bytes: u64, newest_ms: i64) -> TopicRows {
        TopicRows { topic, records: 1, bytes, newest_ms }
    }

    fn as_it_is(_segment: u32, ms: i64) -> i64 {
        ms
    }

    /// At this time of day, one second after the start of the process.
    fn keep(ms: u64, bytes: u64, day_ms: i64) -> Keep {
        Keep { ms, bytes, day_ms, now_us: 1_000_000 }
    }

    #[test]
    fn each_topic_expires_by_its_own_time_and_bytes() {
        let mut segments = SegmentTopics::default();
        let span = Span { begun_us: None, ended_us: 1_000_000 };
        for n in 0..4 {
            segments.insert(
                n,
                span,
                &[rows(1, 100, i64::from(n) * 10), rows(2, 1, i64::from(n)), rows(3, 1, 0)],
                |topic| topic == 3,
            );
        }
        assert_eq!(segments.expire(1, keep(5, 0, 5), |_| true, as_it_is), None);
        assert_eq!(
            segments.expire(1, keep(5, 0, 16), |_| false, as_it_is),
            None,
            "nobody saw them"
        );
        assert_eq!(
            segments.expire(1, keep(5, 0, 16), |_| true, as_it_is),
            Some(1),
            "two are older than 11"
        );
        assert!(!segments.is_expired(0), "the other topic owns something there");
        assert_eq!(
            segments.expire(1, keep(0, 101, i64::MAX), |_| true, as_it_is),
            None,
            "one alone has 100 bytes"
        );
        assert_eq!(segments.expire(1, keep(0, 100, 0), |_| true, as_it_is), Some(2));
        segments.forget(2);
        assert!(segments.is_expired(0) && segments.is_expired(2));
        assert!(!segments.is_expired(3) && !segments.is_expired(4), "4 is not indexed");
        assert_eq!(segments.expire(1, keep(1, 0, i64::MAX), |_| true, as_it_is), Some(3));
        assert!(segments.is_expired(3));
    }

    #[test]
    fn passed_time_counts_more_than_the_store_time() {
        let span = |begun_us, ended_us| Span { begun_us, ended_us };
        let keep = keep(500, 0, 10_000);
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
