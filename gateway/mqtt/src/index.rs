//! Where the messages of each MQTT topic lie in a queue. When a fleet reconnects, the gateway reads the queue
//! once, and each session then fetches only its own messages.
//!
//! Invariants:
//! - an index is a cache: where it says nothing, the session reads the log;
//! - in a range that it covers, it has every message with a name.

use super::Mqtt;
use super::names;
use ringmq::Queue;
use ringmq_gateway_base::seek::seek;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, Range};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Most messages of one pull.
pub(crate) const PULL_MAX: usize = 256;
/// Most pulls for which the other sessions of a queue wait.
const SCAN_PULLS_MAX: usize = 256;
/// A session whose filters match more names than this reads the log.
const NAMES_MAX: usize = 2_048;
/// One pull has a session's messages if at least one in so many is its own.
const SPARSE: u64 = 4;
/// An index is dropped after this time, so that its memory serves the next reconnects.
const LIFE: Duration = Duration::from_secs(300);
/// Memory of an offset and of a name beside its text, with the nodes of their trees.
const OFFSET_BYTES: usize = 24;
const NAME_BYTES: usize = 200;

type Locked = Arc<tokio::sync::Mutex<Index>>;

/// The indexes of a topic's queues.
#[derive(Default)]
pub(crate) struct Indexes(Mutex<HashMap<Queue, Locked>>);

/// What a session has to read next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Pull {
    /// None of its messages lies before this.
    pub(crate) offset: u64,
    pub(crate) count: usize,
}

#[derive(Default)]
struct Index {
    /// Ranges of offsets that were read: end by beginning. They do not touch.
    covered: BTreeMap<u64, u64>,
    names: BTreeMap<Arc<str>, BTreeSet<u64>>,
    bytes: usize,
    /// Bytes of all indexes of the gateway.
    total: Arc<AtomicUsize>,
    /// When a scan last failed. Those who waited for it do not try again, one after the other.
    failed: Option<Instant>,
}

impl Drop for Index {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

impl Indexes {
    fn all(&self) -> MutexGuard<'_, HashMap<Queue, Locked>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// The offsets of a queue are given to other messages.
    pub(crate) fn forget(&self, queue: &Queue) {
        self.all().remove(queue);
    }

    fn of(self: &Arc<Self>, mqtt: &Mqtt, queue: &Queue) -> Locked {
        let new = || {
            let (indexes, queue) = (Arc::downgrade(self), queue.clone());
            tokio::spawn(async move {
                tokio::time::sleep(LIFE).await;
                indexes.upgrade().inspect(|indexes| indexes.forget(&queue));
            });
            let mut index = Index::default();
            index.total = Arc::clone(&mqtt.index_bytes);
            Arc::new(index.into())
        };
        Arc::clone(self.all().entry(queue.clone()).or_insert_with(new))
    }

    /// The first messages in a range of offsets that these filters match. `None`: the index cannot tell.
    pub(crate) async fn find(
        self: &Arc<Self>,
        mqtt: &Mqtt,
        (queue, offsets): (&Queue, Range<u64>),
        filters: &[String],
    ) -> Option<Pull> {
        let (asked, index) = (Instant::now(), self.of(mqtt, queue));
        let mut index = index.lock().await;
        if index.covered_from(offsets.start).is_none() && index.failed < Some(asked) {
            index.scan(mqtt, queue, offsets.clone()).await;
        }
        index.find(offsets, filters)
    }
}

impl Index {
    /// The end of the covered range that has this offset.
    fn covered_from(&self, offset: u64) -> Option<u64> {
        let (_, end) = self.covered.range(..=offset).next_back()?;
        (offset < *end).then_some(*end)
    }

    fn cover(&mut self, mut range: Range<u64>) {
        while let Some((&begin, &end)) = self.covered.range(..=range.end).next_back()
            && end >= range.start
        {
            self.covered.remove(&begin);
            range = range.start.min(begin)..range.end.max(end);
        }
        self.covered.insert(range.start, range.end);
    }

    fn add(&mut self, name: &str, offset: u64) {
        let mut bytes = OFFSET_BYTES;
        if let Some(offsets) = self.names.get_mut(name) {
            offsets.insert(offset);
        } else {
            self.names.insert(name.into(), BTreeSet::from([offset]));
            bytes += NAME_BYTES + name.len();
        }
        self.bytes += bytes;
        self.total.fetch_add(bytes, Relaxed);
    }

    /// Reads from the beginning of a range on, up to what is covered.
    async fn scan(&mut self, mqtt: &Mqtt, queue: &Queue, offsets: Range<u64>) {
        let covered = self.covered.range(offsets.start..).next().map(|(begin, _)| *begin);
        let (mut offset, end) = (offsets.start, offsets.end.min(covered.unwrap_or(u64::MAX)));
        for _ in 0..SCAN_PULLS_MAX {
            if offset >= end || self.total.load(Relaxed) >= mqtt.config.mqtt_index_bytes {
                return;
            }
            let count = (end - offset).min(PULL_MAX as u64) as usize;
            let pulled = mqtt.admin.pull(queue, offset, count).await;
            // The session's own pull reports what has expired or is corrupt.
            let Some(pulled) =
                pulled.ok().filter(|it| it.min_offset <= offset && offset < it.next_offset)
            else {
                self.failed = Some(Instant::now());
                return;
            };
            mqtt.figures.mqtt_reread.fetch_add(pulled.records.len() as u64, Relaxed);
            for record in &pulled.records {
                mqtt.name(record).inspect(|name| self.add(name, record.offset()));
            }
            self.cover(offset..pulled.next_offset);
            offset = pulled.next_offset;
        }
    }

    fn find(&self, offsets: Range<u64>, filters: &[String]) -> Option<Pull> {
        let end = self.covered_from(offsets.start)?.min(offsets.end);
        let (mut found, mut left) = (BTreeSet::new(), NAMES_MAX);
        for filter in filters {
            let (judge, most) = (|name: &str| names::seek(filter, name), left.max(1));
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
            let begin = Bound::Included(names::literal(filter));
            if seek(&self.names, (begin, most), judge, take).is_some() {
                return None;
            }
        }
        let offset = found.first().copied().unwrap_or(end);
        let spans = found.iter().map(|own| own - offset + 1).zip(1..);
        let dense = spans.filter(|(span, own)| *span <= (own * SPARSE).min(PULL_MAX as u64));
        Some(Pull { offset, count: dense.last().map_or(0, |(span, _)| span as usize) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(index: &Index, offsets: Range<u64>, filters: &[&str]) -> Option<(u64, usize)> {
        let filters: Vec<_> = filters.iter().map(|filter| (*filter).to_owned()).collect();
        index.find(offsets, &filters).map(|pull| (pull.offset, pull.count))
    }

    #[test]
    fn a_session_pulls_its_own_messages_and_few_others() {
        let mut index = Index::default();
        (10..1_000).for_each(|offset| index.add(&format!("lamps/{}", offset % 100), offset));
        [10..20, 500..1_000, 20..400].into_iter().for_each(|range| index.cover(range));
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
        let mut index = Index::default();
        let count = NAMES_MAX as u64 + 1;
        (0..count).for_each(|offset| index.add(&format!("lamps/{offset}"), offset));
        index.cover(0..count);
        assert_eq!(find(&index, 0..count, &["lamps/+"]), None);
        assert_eq!(find(&index, 0..count, &["+/77"]), Some((77, 1)));
    }
}
