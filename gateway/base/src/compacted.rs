//! In-memory tables of compacted topics, in which only the newest record of each key counts.
//! Gateways use them for state that must outlive a gateway.
//!
//! Invariants:
//! - all records of a key are in one queue, and their order there decides. A table can have a rule by
//!   which a late record is ignored (`CompactedTable::open_with_replacement_rule`);
//! - a change returns when it is durable and this gateway has read it. So the gateway then knows everything
//!   that others wrote to the key before.
//!
//! A table is on one broker, so that its keys stay in their queues when other brokers come and go.
//! While that broker is offline, the keys stay as they were, and changes wait. If it loses the
//! topic or is abandoned by an operator (`table_locations.rs`), the table continues in a new topic, empty.

use super::key_changes::{KeyChanges, KeyWatchers};
use super::owners::StorageOwner;
use super::seek::{KeyScanDecision, scan_matching_keys};
use super::table_locations::{self, CompactedTopicMasters};
use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use ringmq::{
    Admin, Client, ConsumeFrom, ErrorKind, Filter, Flush, Message, Producer, PullConsumer, Queue,
    Record, Result, SeekTo,
};
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{broadcast, watch};
use tokio::task::AbortHandle;

/// The producer group that writes the tables.
const PRODUCER_GROUP: &str = "ringmq-gateway";
/// Timeout of one long poll for records.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll timeout while a table is loaded. It is short, because a queue may end without yielding a
/// record.
const LOAD_POLL_TIMEOUT: Duration = Duration::from_millis(20);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Changes that are buffered for a slow subscriber.
const CHANGE_CHANNEL_CAPACITY: usize = 4_096;
/// A table that keeps tombstones has at least this many of the newest, and at most twice as many.
const TOMBSTONES_PER_GENERATION: usize = 16_384;

/// The queue and offset of a record in a compacted topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordPosition {
    /// The record's queue.
    pub queue: Queue,
    /// The record's offset in the queue.
    pub offset: u64,
}

/// Completes when a change is durable.
pub type WriteFuture = BoxFuture<'static, Result<ReadBackFuture>>;
/// Completes when this gateway has read a durable change back.
pub type ReadBackFuture = BoxFuture<'static, RecordPosition>;

/// The in-memory form of a compacted topic's record.
pub trait TableValue: Clone + Send + 'static {
    /// Whether the fence and the observer get recent tombstones as values.
    const KEEPS_TOMBSTONES: bool = false;

    /// Decodes a record. Its body is empty only with `KEEPS_TOMBSTONES`.
    fn from_record(record: &Record) -> Self;
}

impl TableValue for Bytes {
    fn from_record(record: &Record) -> Bytes {
        // A slice would keep the whole response of the broker in memory.
        Bytes::copy_from_slice(record.body())
    }
}

/// A new value of a key, by this gateway or another one.
#[derive(Debug, Clone)]
pub struct TableChange<T = Bytes> {
    /// The key.
    pub key: Arc<str>,
    /// Where its record is.
    pub position: RecordPosition,
    /// `None`: the key was deleted.
    pub value: Option<T>,
}

/// A key with its value.
#[derive(Debug, Clone)]
pub struct TableRow<T = Bytes> {
    /// The key.
    pub key: Arc<str>,
    /// Where its record is.
    pub position: RecordPosition,
    /// Its value.
    pub value: T,
}

/// The number and total size of one user's values in a table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UserTableUsage {
    pub keys: usize,
    pub bytes: u64,
}

struct TableEntry<T> {
    value: T,
    /// The name of its owner, or empty.
    owner_name: Arc<str>,
    bytes: u64,
    /// Index of the record's queue in [`TableState::queues_with_next_offset`].
    queue_index: usize,
    offset: u64,
    stored_at: SystemTime,
}

struct TableState<T> {
    entries: BTreeMap<Arc<str>, TableEntry<T>>,
    /// Tombstones of keys without an entry, in two generations, the newer one first.
    tombstone_generations: [HashMap<Arc<str>, T>; 2],
    /// The totals of `entries`, by user.
    usage_by_user: HashMap<Arc<str>, UserTableUsage>,
    /// The topic's queues, and the next offset of each. Also those of a broker that is offline: without
    /// them, keys would seem to be missing.
    queues_with_next_offset: Vec<(Queue, u64)>,
}

/// Called with a key, the offset of its record, its old value, and its new value.
type TableObserver<T> = Box<dyn Fn(&str, u64, Option<&T>, Option<&T>) + Send + Sync>;

/// Decides whether a new value (second argument) replaces a key's current one (first argument).
type ValueReplacementRule<T> = fn(&T, &T) -> bool;

/// An in-memory key-value view of a compacted topic. Writes go through the topic.
pub struct CompactedTable<T = Bytes> {
    topic: Arc<str>,
    admin: Admin,
    producer: Producer,
    may_replace_value: ValueReplacementRule<T>,
    state: Mutex<TableState<T>>,
    /// Signals that more records were applied.
    progress: watch::Sender<()>,
    changes: broadcast::Sender<TableChange<T>>,
    key_watchers: KeyWatchers<Option<T>>,
    topic_replaced: watch::Sender<()>,
    observer: OnceLock<TableObserver<T>>,
    tailing_task: OnceLock<AbortHandle>,
    /// Start time of the last completed refresh.
    last_refresh_started_at: tokio::sync::Mutex<Option<Instant>>,
}

impl<T> std::fmt::Debug for CompactedTable<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CompactedTable").field("topic", &self.topic).finish_non_exhaustive()
    }
}

impl<T> Drop for CompactedTable<T> {
    fn drop(&mut self) {
        if let Some(follower) = self.tailing_task.get() {
            follower.abort();
        }
    }
}

impl<T: TableValue> CompactedTable<T> {
    /// Creates the topic if it does not exist, reads it to its end, and follows it from then on.
    /// Each change has `timeout` to become durable.
    pub async fn open(
        client: &Client,
        topic: &str,
        timeout: Duration,
    ) -> Result<Arc<CompactedTable<T>>> {
        CompactedTable::open_with_replacement_rule(client, topic, timeout, |_, _| true).await
    }

    /// Like `open`, but a key keeps its value unless `replaces` allows the new one. Receivers of changes
    /// get both. Compaction keeps the last record, so the value has to be written again after an ignored one.
    pub async fn open_with_replacement_rule(
        client: &Client,
        topic: &str,
        timeout: Duration,
        replaces: ValueReplacementRule<T>,
    ) -> Result<Arc<CompactedTable<T>>> {
        let location = table_locations::find_or_create(&client.admin(), topic).await?;
        let producer = ringmq::gateway::relaying(client.producer(PRODUCER_GROUP));
        let producer = producer.timeout(timeout).idempotent(true);
        let table = Arc::new(CompactedTable {
            topic: topic.into(),
            admin: client.admin(),
            producer: producer.build().await?,
            may_replace_value: replaces,
            state: Mutex::new(TableState::new(Vec::new())),
            progress: watch::Sender::new(()),
            changes: broadcast::Sender::new(CHANGE_CHANNEL_CAPACITY),
            key_watchers: KeyWatchers::default(),
            topic_replaced: watch::Sender::new(()),
            observer: OnceLock::new(),
            tailing_task: OnceLock::new(),
            last_refresh_started_at: tokio::sync::Mutex::default(),
        });
        let (location, consumer) = table.load(client, location).await?;
        let task =
            tokio::spawn(follow_topic(Arc::downgrade(&table), client.clone(), location, consumer));
        let _ = table.tailing_task.set(task.abort_handle());
        Ok(table)
    }

    /// Forgets all keys, and reads the topic at this location to its end.
    async fn load(
        &self,
        client: &Client,
        location: CompactedTopicMasters,
    ) -> Result<(CompactedTopicMasters, PullConsumer)> {
        *self.state() = TableState::new(location.queues(&self.topic));
        let ends = self.end_offsets().await?;
        let consumer = client.pull_consumer("").assign_topic(&*self.topic, Filter::all());
        let mut consumer = consumer.from(ConsumeFrom::First).build().await?;
        while ends.iter().any(|(queue, end)| self.state().next_offset(queue) < *end) {
            let records = consumer.poll(LOAD_POLL_TIMEOUT).await?;
            self.apply_records(&records, consumer.positions());
        }
        Ok((location, consumer))
    }

    /// Changes when the topic was replaced by another. Offsets of the two cannot be compared, and
    /// whoever still needs a key has to write it again.
    pub fn watch_topic_replacements(&self) -> watch::Receiver<()> {
        self.topic_replaced.subscribe()
    }

    /// The end offset of each queue. Fails while their broker is offline.
    async fn end_offsets(&self) -> Result<Vec<(Queue, u64)>> {
        let end = async |queue: Queue| {
            let end = self.admin.find_offset(&queue, SeekTo::Last).await?;
            Ok((queue, end))
        };
        let queues: Vec<_> =
            self.state().queues_with_next_offset.iter().map(|(queue, _)| queue.clone()).collect();
        try_join_all(queues.into_iter().map(end)).await
    }

    fn state(&self) -> MutexGuard<'_, TableState<T>> {
        self.state.lock().expect("nothing panics with it locked")
    }

    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<T> {
        self.state().entries.get(key).map(|entry| entry.value.clone())
    }

    /// The value of a key, and where its record is.
    pub fn find(&self, key: &str) -> Option<TableRow<T>> {
        let state = self.state();
        state.entries.get_key_value(key).map(|(key, entry)| state.row(key, entry))
    }

    /// Number of keys.
    pub fn count(&self) -> usize {
        self.state().entries.len()
    }

    /// The usage charged to a user, by any gateway. The empty name selects values without an owner.
    pub fn usage(&self, user: &str) -> UserTableUsage {
        self.state().usage_by_user.get(user).copied().unwrap_or_default()
    }

    /// The bytes that a user is charged for the value of a key.
    pub fn charged_bytes(&self, key: &str, user: &str) -> u64 {
        self.state().entries.get(key).filter(|it| *it.owner_name == *user).map_or(0, |it| it.bytes)
    }

    /// Scans up to `max_keys` keys that begin with `prefix`, in order, starting after `after`, and
    /// returns those that `filter` accepts. If more keys remain, also returns the last scanned key.
    pub fn page(
        &self,
        prefix: &str,
        after: Option<&str>,
        max_keys: usize,
        filter: impl Fn(&str) -> bool,
    ) -> (Vec<TableRow<T>>, Option<Arc<str>>) {
        self.search(prefix, after, max_keys, |key| match key.starts_with(prefix) {
            true if filter(key) => KeyScanDecision::Match,
            true => KeyScanDecision::NoMatch,
            false => KeyScanDecision::End,
        })
    }

    /// All keys that begin with `prefix`, in pages of up to `size`.
    pub fn pages<'a>(&'a self, prefix: &'a str, size: usize) -> TableScan<'a, T> {
        TableScan { table: self, prefix, size, after: None, has_ended: false }
    }

    /// Like `page`, from `first` on, with a function `decide` that can rule out ranges of keys.
    pub fn search(
        &self,
        first: &str,
        after: Option<&str>,
        max_keys: usize,
        decide: impl Fn(&str) -> KeyScanDecision,
    ) -> (Vec<TableRow<T>>, Option<Arc<str>>) {
        let state = self.state();
        let mut found = Vec::new();
        let begin = after.map_or(Bound::Included(first), Bound::Excluded);
        let take = |key, entry| found.push(state.row(key, entry));
        let last = scan_matching_keys(&state.entries, begin, max_keys, decide, take);
        (found, last)
    }

    /// Removes obsolete values from memory. Their records stay in the topic.
    pub fn evict_from_memory(&self, is_obsolete: impl Fn(&T) -> bool) {
        let TableState { entries, usage_by_user: usages, .. } = &mut *self.state();
        entries
            .extract_if(.., |_, it| is_obsolete(&it.value))
            .for_each(|(_, it)| it.subtract_usage(usages));
    }

    /// Sets the value of a key. An empty one deletes the key.
    pub async fn put(
        self: &Arc<Self>,
        key: &str,
        value: impl Into<Bytes>,
    ) -> Result<RecordPosition> {
        self.write(key, Message::new(Arc::clone(&self.topic), value)).await
    }

    /// Like `put`, for a key that is always written into the queue of the key `routing_key`.
    pub async fn put_colocated(
        self: &Arc<Self>,
        routing_key: &str,
        key: &str,
        value: impl Into<Bytes>,
    ) -> Result<RecordPosition> {
        let message = Message::new(Arc::clone(&self.topic), value);
        Ok(self.enqueue(message.key(key).group(routing_key)).await?.await?.await)
    }

    /// Deletes a key.
    pub async fn delete(self: &Arc<Self>, key: &str) -> Result<RecordPosition> {
        self.put(key, Bytes::new()).await
    }

    /// Sets the value of a key to a message of the table's topic, which may have properties.
    pub async fn write(self: &Arc<Self>, key: &str, message: Message) -> Result<RecordPosition> {
        Ok(self.begin_write(key, message).await?.await?.await)
    }

    /// Like `write`, but returns once the change is enqueued, which fixes its order among the key's
    /// changes.
    pub async fn begin_write(self: &Arc<Self>, key: &str, message: Message) -> Result<WriteFuture> {
        self.enqueue(message.key(key).group(key)).await
    }

    async fn enqueue(self: &Arc<Self>, message: Message) -> Result<WriteFuture> {
        let delivery = self.producer.enqueue(message.flush(Flush::Sync)).await?;
        let table = Arc::clone(self);
        let mut replaced = self.watch_topic_replacements();
        Ok(Box::pin(async move {
            let receipt = delivery.await?;
            let position =
                RecordPosition { queue: (*receipt.queue).clone(), offset: receipt.offset };
            Ok(Box::pin(async move {
                table.wait_until_read_to(&position.queue, position.offset + 1, &mut replaced).await;
                position
            }) as ReadBackFuture)
        }))
    }

    /// Waits until everything is read that was durable when this was called, at whichever gateway.
    pub async fn refresh(&self) -> Result<()> {
        let called_at = Instant::now();
        let mut refreshed = self.last_refresh_started_at.lock().await;
        // A refresh that began after this call covers it too.
        if refreshed.is_none_or(|begun| begun < called_at) {
            let begun = Instant::now();
            let mut replaced = self.watch_topic_replacements();
            for (queue, end) in self.end_offsets().await? {
                self.wait_until_read_to(&queue, end, &mut replaced).await;
            }
            *refreshed = Some(begun);
        }
        Ok(())
    }

    /// Waits until everything before this offset is read, or until the topic was replaced and
    /// reloaded.
    async fn wait_until_read_to(
        &self,
        queue: &Queue,
        end: u64,
        replaced: &mut watch::Receiver<()>,
    ) {
        let mut read = self.progress.subscribe();
        while self.state().next_offset(queue) < end {
            // Cannot fail: `self` owns the senders.
            tokio::select! {
                _ = read.changed() => {}
                _ = replaced.changed() => return replaced.mark_changed(),
            }
        }
    }

    /// All changes from now on, in the order of their queues. A receiver that lags has to scan the
    /// table again.
    pub fn changes(&self) -> broadcast::Receiver<TableChange<T>> {
        self.changes.subscribe()
    }

    /// The values of one key from now on; `None` for a deletion.
    pub fn changes_of(&self, key: &str) -> KeyChanges<'_, Option<T>> {
        self.key_watchers.watch(key)
    }

    /// Calls a function with each record from now on, before anybody else learns of it. The function must not
    /// use the table. A table has one observer.
    pub fn set_observer(
        &self,
        observer: impl Fn(&str, u64, Option<&T>, Option<&T>) + Send + Sync + 'static,
    ) {
        let _ = self.observer.set(Box::new(observer));
    }

    /// Applies polled records. `next`: the consumer's offsets afterwards, since the last records of
    /// a queue may be gone.
    fn apply_records(&self, records: &[Record], next: Vec<(Queue, u64)>) {
        let mut state = self.state();
        for record in records {
            let queue = state.queue_index(record.queue());
            let offset = record.offset();
            let Some(key) = record.keys().first().map(|key| Arc::<str>::from(*key)) else {
                continue;
            };
            let value = Some(record).filter(|record| !record.body().is_empty()).map(T::from_record);
            let tombstone =
                (T::KEEPS_TOMBSTONES && value.is_none()).then(|| T::from_record(record));
            let old = state.value_or_tombstone(&key);
            let new = value.as_ref().or(tombstone.as_ref());
            if let Some(observer) = self.observer.get() {
                observer(&key, offset, old, new);
            }
            let is_fenced =
                old.zip(new).is_some_and(|(old, new)| !(self.may_replace_value)(old, new));
            if T::KEEPS_TOMBSTONES && !is_fenced {
                state.set_tombstone(&key, tombstone);
            }
            let entry = |value| TableEntry {
                value,
                owner_name: StorageOwner::from_record(record)
                    .map(|owner| owner.user)
                    .unwrap_or_default(),
                bytes: record.stored_bytes().max(record.body().len()) as u64,
                queue_index: queue,
                offset,
                stored_at: record.stored_at(),
            };
            let has_subscribers = self.changes.receiver_count() > 0;
            let is_watched = self.key_watchers.is_watched(&key);
            let notified_value = value.clone().filter(|_| has_subscribers || is_watched);
            let should_notify = is_fenced
                || state.apply_unless_stale(&key, queue, record.stored_at(), value.map(entry));
            if should_notify && is_watched {
                self.key_watchers.notify(&key, &notified_value);
            }
            if should_notify && has_subscribers {
                let position = RecordPosition { queue: record.queue().clone(), offset };
                // The subscribers may be gone by now.
                let _ = self.changes.send(TableChange { key, position, value: notified_value });
            }
        }
        for (queue, next) in next {
            let queue = state.queue_index(&queue);
            state.queues_with_next_offset[queue].1 = next;
        }
        drop(state);
        self.progress.send_replace(());
    }
}

/// A scan of a table that lets other tasks run between its pages.
pub struct TableScan<'a, T> {
    table: &'a CompactedTable<T>,
    prefix: &'a str,
    size: usize,
    after: Option<Arc<str>>,
    has_ended: bool,
}

impl<T: TableValue> TableScan<'_, T> {
    pub async fn next_page(&mut self) -> Option<Vec<TableRow<T>>> {
        if self.has_ended {
            return None;
        }
        tokio::task::yield_now().await;
        let (page, last) = self.table.page(self.prefix, self.after.as_deref(), self.size, |_| true);
        self.has_ended = last.is_none();
        self.after = last;
        Some(page)
    }
}

impl<T> TableEntry<T> {
    fn subtract_usage(self, usages: &mut HashMap<Arc<str>, UserTableUsage>) {
        match usages.get_mut(&self.owner_name) {
            Some(usage) if usage.keys > 1 => {
                usage.keys -= 1;
                usage.bytes -= self.bytes;
            }
            _ => _ = usages.remove(&self.owner_name),
        }
    }
}

impl<T: Clone> TableState<T> {
    fn new(queues: Vec<Queue>) -> TableState<T> {
        let queues = queues.into_iter().map(|queue| (queue, 0)).collect();
        TableState {
            entries: BTreeMap::new(),
            tombstone_generations: Default::default(),
            usage_by_user: HashMap::new(),
            queues_with_next_offset: queues,
        }
    }

    /// The value of a key, or its tombstone.
    fn value_or_tombstone(&self, key: &str) -> Option<&T> {
        let value = self.entries.get(key).map(|entry| &entry.value);
        value.or_else(|| {
            self.tombstone_generations.iter().find_map(|generation| generation.get(key))
        })
    }

    fn set_tombstone(&mut self, key: &Arc<str>, tombstone: Option<T>) {
        let [newer, older] = &mut self.tombstone_generations;
        older.remove(key);
        newer.remove(key);
        newer.extend(tombstone.map(|tombstone| (Arc::clone(key), tombstone)));
        if newer.len() >= TOMBSTONES_PER_GENERATION {
            *older = std::mem::take(newer);
        }
    }

    /// The index of a queue in `queues`. Adds the queue if it is new.
    fn queue_index(&mut self, queue: &Queue) -> usize {
        let known = self.queues_with_next_offset.iter().position(|(known, _)| known == queue);
        known.unwrap_or_else(|| {
            self.queues_with_next_offset.push((queue.clone(), 0));
            self.queues_with_next_offset.len() - 1
        })
    }

    fn next_offset(&self, queue: &Queue) -> u64 {
        self.queues_with_next_offset
            .iter()
            .find(|(known, _)| known == queue)
            .map_or(0, |(_, next)| *next)
    }

    fn row(&self, key: &Arc<str>, entry: &TableEntry<T>) -> TableRow<T> {
        let position = RecordPosition {
            queue: self.queues_with_next_offset[entry.queue_index].0.clone(),
            offset: entry.offset,
        };
        TableRow { key: Arc::clone(key), position, value: entry.value.clone() }
    }

    /// Sets or deletes a key, and returns whether the record was applied. A record can be stale
    /// only if its key has moved to another queue, because a broker was abandoned.
    fn apply_unless_stale(
        &mut self,
        key: &Arc<str>,
        queue: usize,
        at: SystemTime,
        entry: Option<TableEntry<T>>,
    ) -> bool {
        let known = self.entries.get(key);
        if known.is_some_and(|known| known.queue_index != queue && known.stored_at > at) {
            return false;
        }
        let replaced = match entry {
            Some(entry) => {
                let usage = self.usage_by_user.entry(Arc::clone(&entry.owner_name)).or_default();
                usage.keys += 1;
                usage.bytes += entry.bytes;
                self.entries.insert(Arc::clone(key), entry)
            }
            None => self.entries.remove(key),
        };
        if let Some(replaced) = replaced {
            replaced.subtract_usage(&mut self.usage_by_user);
        }
        true
    }
}

/// Applies new records, and reloads the topic whenever its location changes, for as long as the
/// table exists.
async fn follow_topic<T: TableValue>(
    table: Weak<CompactedTable<T>>,
    client: Client,
    mut location: CompactedTopicMasters,
    mut consumer: PullConsumer,
) {
    let Some(topic) = table.upgrade().map(|table| Arc::clone(&table.topic)) else { return };
    let admin = client.admin();
    loop {
        tokio::select! {
            () = poll_records(&table, &mut consumer) => return,
            () = table_locations::wait_for_relocation(&admin, &topic, &location) => {}
        }
        let was = location.brokers().collect::<Vec<_>>().join(", ");
        (location, consumer) = loop {
            let Some(table) = table.upgrade() else { return };
            let loading = async {
                table.load(&client, table_locations::find_or_create(&admin, &topic).await?).await
            };
            match loading.await {
                Ok(loaded) => {
                    table.topic_replaced.send_replace(());
                    break loaded;
                }
                Err(error) => tracing::warn!(%error, %topic, "a compacted topic cannot be opened"),
            }
            drop(table);
            tokio::time::sleep(RETRY_BACKOFF).await;
        };
        let is = location.brokers().collect::<Vec<_>>().join(", ");
        tracing::warn!(%topic, was, is, "a compacted topic was replaced: what it lacks is lost");
    }
}

/// Polls and applies records until the table is dropped or the client is closed.
async fn poll_records<T: TableValue>(table: &Weak<CompactedTable<T>>, consumer: &mut PullConsumer) {
    loop {
        let polled = consumer.poll(POLL_TIMEOUT).await;
        let Some(table) = table.upgrade() else { return };
        match polled {
            Ok(records) => table.apply_records(&records, consumer.positions()),
            // The gateway is stopping.
            Err(error) if error.kind() == ErrorKind::Closed => return,
            Err(error) => {
                tracing::warn!(%error, topic = %table.topic, "a compacted topic cannot be read");
                drop(table);
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_tombstones_are_kept() {
        let mut state = TableState::new(Vec::new());
        (0..2 * TOMBSTONES_PER_GENERATION)
            .for_each(|at| state.set_tombstone(&at.to_string().into(), Some(at)));
        let kept = [TOMBSTONES_PER_GENERATION - 1, TOMBSTONES_PER_GENERATION]
            .map(|at| state.value_or_tombstone(&at.to_string()));
        assert_eq!(kept, [None, Some(&TOMBSTONES_PER_GENERATION)]);
    }

    #[test]
    fn across_queues_the_later_record_wins() {
        let mut state = TableState::new(Vec::new());
        let key = "k".into();
        let mut set = |queue, seconds, value: Option<u32>| {
            let stored_at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            let entry = value.map(|value| TableEntry {
                value,
                owner_name: "ann".into(),
                bytes: value.into(),
                queue_index: queue,
                offset: 0,
                stored_at,
            });
            let is_applied = state.apply_unless_stale(&key, queue, stored_at, entry);
            let value = state.entries.get(&key).map(|entry| entry.value);
            let usage = value.map(|value| UserTableUsage { keys: 1, bytes: value.into() });
            assert_eq!(state.usage_by_user.get("ann").copied(), usage);
            (is_applied, value)
        };
        assert_eq!(set(0, 5, Some(1)), (true, Some(1)));
        // Clocks may step back, and within a queue the offset order wins.
        assert_eq!(set(0, 4, Some(2)), (true, Some(2)));
        assert_eq!(set(1, 3, None), (false, Some(2)));
        assert_eq!(set(1, 6, None), (true, None));
    }
}
