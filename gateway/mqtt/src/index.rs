//! An index of a queue's offsets by MQTT topic. When a fleet reconnects, the gateway reads the
//! queue once, and each session then fetches only its own messages.
//!
//! Invariants:
//! - an index is a cache: for offsets that it does not cover, the session reads the log;
//! - in a range that it covers, it has every message with an MQTT topic.

use super::MqttGateway;
use super::topic_names;
use ringmq::Queue;
use ringmq_gateway_base::seek::scan_matching_keys;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, Range};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Maximum number of messages in one pull.
pub(crate) const PULL_MAX: usize = 256;
/// Maximum number of pulls in one scan, during which the other sessions of the queue wait.
const SCAN_PULLS_MAX: usize = 256;
/// A session whose filters match more MQTT topics than this reads the log.
const MATCHED_TOPICS_MAX: usize = 2_048;
/// A range is read in one pull if at least one in this many of its messages is for the session.
const SPARSITY_MAX: u64 = 4;
/// An index is dropped after this time, so that its memory serves the next reconnects.
const INDEX_TTL: Duration = Duration::from_secs(300);
/// Memory overhead of an offset, and below of an MQTT topic, including tree nodes.
const OFFSET_BYTES: usize = 24;
const NAME_BYTES: usize = 200;

type SharedIndex = Arc<tokio::sync::Mutex<CatchUpIndex>>;

/// The indexes of a topic's queues.
#[derive(Default)]
pub(crate) struct CatchUpIndexes(Mutex<HashMap<Queue, SharedIndex>>);

/// What a session has to read next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PullRange {
    /// The session has no message before this offset.
    pub(crate) offset: u64,
    pub(crate) count: usize,
}

#[derive(Default)]
struct CatchUpIndex {
    /// The scanned offset ranges, as a map from start to end. They are never adjacent.
    indexed_ranges: BTreeMap<u64, u64>,
    offsets_by_topic: BTreeMap<Arc<str>, BTreeSet<u64>>,
    memory_bytes: usize,
    /// Bytes of all indexes of the gateway.
    all_indexes_bytes: Arc<AtomicUsize>,
    /// When a scan last failed. Sessions that waited for that scan do not each retry it.
    scan_failed_at: Option<Instant>,
}

impl Drop for CatchUpIndex {
    fn drop(&mut self) {
        self.all_indexes_bytes.fetch_sub(self.memory_bytes, Relaxed);
    }
}

impl CatchUpIndexes {
    fn lock(&self) -> MutexGuard<'_, HashMap<Queue, SharedIndex>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// Drops the index of a queue, for example because its offsets now belong to other messages.
    pub(crate) fn invalidate(&self, queue: &Queue) {
        self.lock().remove(queue);
    }

    fn get_or_create(self: &Arc<Self>, mqtt: &MqttGateway, queue: &Queue) -> SharedIndex {
        let new = || {
            let indexes = Arc::downgrade(self);
            let queue = queue.clone();
            tokio::spawn(async move {
                tokio::time::sleep(INDEX_TTL).await;
                indexes.upgrade().inspect(|indexes| indexes.invalidate(&queue));
            });
            let mut index = CatchUpIndex::default();
            index.all_indexes_bytes = Arc::clone(&mqtt.index_bytes);
            Arc::new(index.into())
        };
        Arc::clone(self.lock().entry(queue.clone()).or_insert_with(new))
    }

    /// The first messages in a range of offsets that these filters match. `None`: the index cannot tell.
    pub(crate) async fn next_matching_range(
        self: &Arc<Self>,
        mqtt: &MqttGateway,
        queue: &Queue,
        offsets: Range<u64>,
        filters: &[String],
    ) -> Option<PullRange> {
        let requested_at = Instant::now();
        let index = self.get_or_create(mqtt, queue);
        let mut index = index.lock().await;
        if index.covered_end(offsets.start).is_none() && index.scan_failed_at < Some(requested_at) {
            index.index_from_log(mqtt, queue, offsets.clone()).await;
        }
        index.next_matching_range(offsets, filters)
    }
}

impl CatchUpIndex {
    /// The end of the covered range that has this offset.
    fn covered_end(&self, offset: u64) -> Option<u64> {
        let (_, end) = self.indexed_ranges.range(..=offset).next_back()?;
        (offset < *end).then_some(*end)
    }

    fn mark_covered(&mut self, mut range: Range<u64>) {
        while let Some((&begin, &end)) = self.indexed_ranges.range(..=range.end).next_back()
            && end >= range.start
        {
            self.indexed_ranges.remove(&begin);
            range = range.start.min(begin)..range.end.max(end);
        }
        self.indexed_ranges.insert(range.start, range.end);
    }

    fn add(&mut self, name: &str, offset: u64) {
        let mut bytes = OFFSET_BYTES;
        if let Some(offsets) = self.offsets_by_topic.get_mut(name) {
            offsets.insert(offset);
        } else {
            self.offsets_by_topic.insert(name.into(), BTreeSet::from([offset]));
            bytes += NAME_BYTES + name.len();
        }
        self.memory_bytes += bytes;
        self.all_indexes_bytes.fetch_add(bytes, Relaxed);
    }

    /// Indexes the log from the start of a range up to the next covered range.
    async fn index_from_log(&mut self, mqtt: &MqttGateway, queue: &Queue, offsets: Range<u64>) {
        let covered = self.indexed_ranges.range(offsets.start..).next().map(|(begin, _)| *begin);
        let mut offset = offsets.start;
        let end = offsets.end.min(covered.unwrap_or(u64::MAX));
        for _ in 0..SCAN_PULLS_MAX {
            if offset >= end || self.all_indexes_bytes.load(Relaxed) >= mqtt.config.mqtt_index_bytes
            {
                return;
            }
            let count = (end - offset).min(PULL_MAX as u64) as usize;
            let pulled = mqtt.admin.pull(queue, offset, count).await;
            // The session's own pull reports what has expired or is corrupt.
            let Some(pulled) =
                pulled.ok().filter(|it| it.min_offset <= offset && offset < it.next_offset)
            else {
                self.scan_failed_at = Some(Instant::now());
                return;
            };
            mqtt.metrics.mqtt_reread_from_log.fetch_add(pulled.records.len() as u64, Relaxed);
            for record in &pulled.records {
                mqtt.mqtt_topic(record).inspect(|name| self.add(name, record.offset()));
            }
            self.mark_covered(offset..pulled.next_offset);
            offset = pulled.next_offset;
        }
    }

    fn next_matching_range(&self, offsets: Range<u64>, filters: &[String]) -> Option<PullRange> {
        let end = self.covered_end(offsets.start)?.min(offsets.end);
        let mut found = BTreeSet::new();
        let mut left = MATCHED_TOPICS_MAX;
        for filter in filters {
            let matcher = |name: &str| topic_names::match_or_skip_in_sorted_names(filter, name);
            let max = left.max(1);
            let take = |_, own: &BTreeSet<u64>| {
                left = left.saturating_sub(1);
                for offset in own.range(offsets.start..end) {
                    if found.len() >= PULL_MAX && found.last() < Some(offset) {
                        break;
                    }
                    if found.insert(*offset) && found.len() > PULL_MAX {
                        found.pop_last();
                    }
                }
            };
            let begin = Bound::Included(topic_names::literal_prefix(filter));
            if scan_matching_keys(&self.offsets_by_topic, begin, max, matcher, take).is_some() {
                return None;
            }
        }
        let offset = found.first().copied().unwrap_or(end);
        let spans = found.iter().map(|own| own - offset + 1).zip(1..);
        let dense = spans.filter(|(span, own)| *span <= (own * SPARSITY_MAX).min(PULL_MAX as u64));
        Some(PullRange { offset, count: dense.last().map_or(0, |(span, _)| span as usize) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(index: &CatchUpIndex, offsets: Range<u64>, filters: &[&str]) -> Option<(u64, usize)> {
        let filters: Vec<_> = filters.iter().map(|filter| (*filter).to_owned()).collect();
        index.next_matching_range(offsets, &filters).map(|pull| (pull.offset, pull.count))
    }

    #[test]
    fn a_session_pulls_its_own_messages_and_few_others() {
        let mut index = CatchUpIndex::default();
        (10..1_000).for_each(|offset| index.add(&format!("lamps/{}", offset % 100), offset));
        [10..20, 500..1_000, 20..400].into_iter().for_each(|range| index.mark_covered(range));
        assert_eq!(find(&index, 10..900, &["lamps/7"]), Some((107, 1)));
        assert_eq!(find(&index, 10..900, &["+/7", "lamps/9"]), Some((107, 3)));
        assert_eq!(find(&index, 10..900, &["lamps/#"]), Some((10, PULL_MAX)));
        // Nothing is skipped beyond what is covered, or what the shared reader has passed.
        assert_eq!(find(&index, 308..900, &["lamps/7"]), Some((400, 0)));
        assert_eq!(find(&index, 808..900, &["lamps/7"]), Some((900, 0)));
        assert_eq!([5, 400].map(|from| find(&index, from..900, &["lamps/7"])), [None, None]);
    }

    #[test]
    fn a_filter_that_matches_many_names_is_not_looked_up() {
        let mut index = CatchUpIndex::default();
        let count = MATCHED_TOPICS_MAX as u64 + 1;
        (0..count).for_each(|offset| index.add(&format!("lamps/{offset}"), offset));
        index.mark_covered(0..count);
        assert_eq!(find(&index, 0..count, &["lamps/+"]), None);
        assert_eq!(find(&index, 0..count, &["+/77"]), Some((77, 1)));
    }
}
