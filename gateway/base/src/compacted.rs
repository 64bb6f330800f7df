//! Tables: topics of which only the newest record of each key counts. Gateways keep in them what must outlive
//! a gateway, and each has them in memory.
//!
//! Invariants:
//! - all records of a key are in one queue, and their order there decides. A table can have a rule by
//!   which a late record is ignored (`Table::open_fenced`);
//! - a change returns when it is durable and this gateway has read it. So the gateway then knows everything
//!   that others wrote to the key before.
//!
//! A table is on one broker, so that its keys stay in their queues when other brokers come and go. While that
//! broker is away, the keys stay as they were, and changes wait. If it loses the topic or is given up
//! (`homes.rs`), the table continues in a new topic, empty.

use super::homes::{self, Home};
use super::owners::Owner;
use super::seek::{Seek, seek};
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

/// Name under which tables are written.
const PRODUCER: &str = "ringmq-gateway";
/// Longest wait for records. Afterwards it is only asked again.
const POLL: Duration = Duration::from_secs(5);
/// The same while a table is opened: a queue may end before anything came from it.
const OPENING_POLL: Duration = Duration::from_millis(20);
/// Pause before records are asked for again after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// Changes that wait for whoever follows them.
const CHANGES: usize = 4_096;
/// A table that keeps tombstones has at least this many of the newest, and at most twice as many.
const TOMBSTONES: usize = 16_384;

/// Where a record is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    /// Its queue.
    pub queue: Queue,
    /// Its place in the queue.
    pub offset: u64,
}

/// Ends when a change is durable.
pub type Writing = BoxFuture<'static, Result<Reading>>;
/// Ends when this gateway has read a change that is durable.
pub type Reading = BoxFuture<'static, Position>;

/// What a gateway keeps of a record.
pub trait Value: Clone + Send + 'static {
    /// Whether the fence and the observer get recent tombstones as values.
    const KEEPS_TOMBSTONES: bool = false;

    /// Reads a record. Its body is empty only with `KEEPS_TOMBSTONES`.
    fn read(record: &Record) -> Self;
}

impl Value for Bytes {
    fn read(record: &Record) -> Bytes {
        // A slice would keep the whole answer of the broker in memory.
        Bytes::copy_from_slice(record.body())
    }
}

/// A new value of a key, by this gateway or another one.
#[derive(Debug, Clone)]
pub struct Change<T = Bytes> {
    /// The key.
    pub key: Arc<str>,
    /// Where its record is.
    pub position: Position,
    /// `None`: the key was deleted.
    pub value: Option<T>,
}

/// A key with its value.
#[derive(Debug, Clone)]
pub struct Found<T = Bytes> {
    /// The key.
    pub key: Arc<str>,
    /// Where its record is.
    pub position: Position,
    /// Its value.
    pub value: T,
}

/// What the values of one user take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TableUsage {
    pub keys: usize,
    pub bytes: u64,
}

struct Entry<T> {
    value: T,
    /// The name of its owner, or empty.
    user: Arc<str>,
    bytes: u64,
    /// Its place in [`State::queues`].
    queue: usize,
    offset: u64,
    stored_at: SystemTime,
}

struct State<T> {
    entries: BTreeMap<Arc<str>, Entry<T>>,
    /// Of keys without an entry, in two generations, the newer one first.
    tombstones: [HashMap<Arc<str>, T>; 2],
    /// The sums of `entries`, by user.
    usages: HashMap<Arc<str>, TableUsage>,
    /// The topic's queues, and the next offset of each. Also those of a broker that is offline: without
    /// them, keys would seem to be missing.
    queues: Vec<(Queue, u64)>,
}

/// Is called with a key, the offset of its record, its value so far, and its new value.
type Observer<T> = Box<dyn Fn(&str, u64, Option<&T>, Option<&T>) + Send + Sync>;

/// Whether a new value, the second, replaces the one that a key has.
type Replaces<T> = fn(&T, &T) -> bool;

/// See the module.
pub struct Table<T = Bytes> {
    topic: Arc<str>,
    admin: Admin,
    producer: Producer,
    replaces: Replaces<T>,
    state: Mutex<State<T>>,
    /// Tells that more was read.
    read: watch::Sender<()>,
    changes: broadcast::Sender<Change<T>>,
    renewed: watch::Sender<()>,
    observer: OnceLock<Observer<T>>,
    follower: OnceLock<AbortHandle>,
    /// When the last refresh began that has ended.
    refreshed: tokio::sync::Mutex<Option<Instant>>,
}

impl<T> std::fmt::Debug for Table<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Table").field("topic", &self.topic).finish_non_exhaustive()
    }
}

impl<T> Drop for Table<T> {
    fn drop(&mut self) {
        if let Some(follower) = self.follower.get() {
            follower.abort();
        }
    }
}

impl<T: Value> Table<T> {
    /// Creates the topic if it does not exist, reads it to its end, and follows it from then on. Each change
    /// has this much time to become durable.
    pub async fn open(client: &Client, topic: &str, limit: Duration) -> Result<Arc<Table<T>>> {
        Table::open_fenced(client, topic, limit, |_, _| true).await
    }

    /// Like `open`, but a key keeps its value unless `replaces` allows the new one. Receivers of changes
    /// get both. Compaction keeps the last record, so the value has to be written again after an ignored one.
    pub async fn open_fenced(
        client: &Client,
        topic: &str,
        limit: Duration,
        replaces: Replaces<T>,
    ) -> Result<Arc<Table<T>>> {
        let home = homes::find_or_create(&client.admin(), topic).await?;
        let producer = client.producer(PRODUCER).timeout(limit).idempotent(true);
        let table = Arc::new(Table {
            topic: topic.into(),
            admin: client.admin(),
            producer: producer.build().await?,
            replaces,
            state: Mutex::new(State::new(Vec::new())),
            read: watch::Sender::new(()),
            changes: broadcast::Sender::new(CHANGES),
            renewed: watch::Sender::new(()),
            observer: OnceLock::new(),
            follower: OnceLock::new(),
            refreshed: tokio::sync::Mutex::default(),
        });
        let loaded = table.load(client, home).await?;
        let task = tokio::spawn(follow(Arc::downgrade(&table), client.clone(), loaded));
        let _ = table.follower.set(task.abort_handle());
        Ok(table)
    }

    /// Forgets all keys, and reads the topic at this home to its end.
    async fn load(&self, client: &Client, home: Home) -> Result<(Home, PullConsumer)> {
        *self.state() = State::new(home.queues(&self.topic));
        let ends = self.ends().await?;
        let consumer = client.pull_consumer("").assign_topic(&*self.topic, Filter::all());
        let mut consumer = consumer.from(ConsumeFrom::First).build().await?;
        while ends.iter().any(|(queue, end)| self.state().next(queue) < *end) {
            let records = consumer.poll(OPENING_POLL).await?;
            self.take(&records, consumer.positions());
        }
        Ok((home, consumer))
    }

    /// Changes when the topic was replaced by another. Offsets of the two cannot be compared, and
    /// whoever still needs a key has to write it again.
    pub fn renewals(&self) -> watch::Receiver<()> {
        self.renewed.subscribe()
    }

    /// Where the queues end. Fails while their broker is away.
    async fn ends(&self) -> Result<Vec<(Queue, u64)>> {
        let end = async |queue: Queue| {
            let end = self.admin.find_offset(&queue, SeekTo::Last).await?;
            Ok((queue, end))
        };
        let queues: Vec<_> = self.state().queues.iter().map(|(queue, _)| queue.clone()).collect();
        try_join_all(queues.into_iter().map(end)).await
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().expect("nothing panics with it locked")
    }

    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<T> {
        self.state().entries.get(key).map(|entry| entry.value.clone())
    }

    /// The value of a key, and where its record is.
    pub fn find(&self, key: &str) -> Option<Found<T>> {
        let state = self.state();
        state.entries.get_key_value(key).map(|(key, entry)| state.found(key, entry))
    }

    /// Number of keys.
    pub fn count(&self) -> usize {
        self.state().entries.len()
    }

    /// What the values take that were charged to a user, at any gateway. Empty: those without an owner.
    pub fn usage(&self, user: &str) -> TableUsage {
        self.state().usages.get(user).copied().unwrap_or_default()
    }

    /// The bytes that a user is charged for the value of a key.
    pub fn charged(&self, key: &str, user: &str) -> u64 {
        self.state().entries.get(key).filter(|it| *it.user == *user).map_or(0, |it| it.bytes)
    }

    /// Keys that begin with `prefix`, in alphabetical order, from the one after `after` on. `most` of them are
    /// looked at, and those that `wanted` refuses are left out. If there are more, the last one that was looked
    /// at comes back, too.
    pub fn page(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
        wanted: impl Fn(&str) -> bool,
    ) -> (Vec<Found<T>>, Option<Arc<str>>) {
        self.search((prefix, after), most, |key| match key.starts_with(prefix) {
            true if wanted(key) => Seek::Take,
            true => Seek::Next,
            false => Seek::End,
        })
    }

    /// All keys that begin with `prefix`, in pages of up to `size`.
    pub fn pages<'a>(&'a self, prefix: &'a str, size: usize) -> Pages<'a, T> {
        Pages { table: self, prefix, size, after: None, has_ended: false }
    }

    /// Like `page`, from `first` on, for a `judge` that can rule out ranges of keys.
    pub fn search(
        &self,
        (first, after): (&str, Option<&str>),
        most: usize,
        judge: impl Fn(&str) -> Seek,
    ) -> (Vec<Found<T>>, Option<Arc<str>>) {
        let (state, mut found) = (self.state(), Vec::new());
        let begin = after.map_or(Bound::Included(first), Bound::Excluded);
        let take = |key, entry| found.push(state.found(key, entry));
        let last = seek(&state.entries, (begin, most), judge, take);
        (found, last)
    }

    /// Forgets values that count no more. Their records stay.
    pub fn forget(&self, is_over: impl Fn(&T) -> bool) {
        let State { entries, usages, .. } = &mut *self.state();
        entries.extract_if(.., |_, it| is_over(&it.value)).for_each(|(_, it)| it.refund(usages));
    }

    /// Sets the value of a key. An empty one deletes the key.
    pub async fn put(self: &Arc<Self>, key: &str, value: impl Into<Bytes>) -> Result<Position> {
        self.write(key, Message::new(Arc::clone(&self.topic), value)).await
    }

    /// Like `put`, for a key that is always written into the queue of another one.
    pub async fn put_beside(
        self: &Arc<Self>,
        other: &str,
        key: &str,
        value: impl Into<Bytes>,
    ) -> Result<Position> {
        let message = Message::new(Arc::clone(&self.topic), value);
        Ok(self.enqueue(message.key(key).group(other)).await?.await?.await)
    }

    /// Deletes a key.
    pub async fn delete(self: &Arc<Self>, key: &str) -> Result<Position> {
        self.put(key, Bytes::new()).await
    }

    /// Sets the value of a key to a message of the table's topic, which may have properties.
    pub async fn write(self: &Arc<Self>, key: &str, message: Message) -> Result<Position> {
        Ok(self.begin_write(key, message).await?.await?.await)
    }

    /// Like `write`, but returns once the change has its place in the order of its key.
    pub async fn begin_write(self: &Arc<Self>, key: &str, message: Message) -> Result<Writing> {
        self.enqueue(message.key(key).group(key)).await
    }

    async fn enqueue(self: &Arc<Self>, message: Message) -> Result<Writing> {
        let delivery = self.producer.enqueue(message.flush(Flush::Sync)).await?;
        let (table, mut renewed) = (Arc::clone(self), self.renewals());
        Ok(Box::pin(async move {
            let receipt = delivery.await?;
            let position = Position { queue: (*receipt.queue).clone(), offset: receipt.offset };
            Ok(Box::pin(async move {
                table.read_up_to(&position.queue, position.offset + 1, &mut renewed).await;
                position
            }) as Reading)
        }))
    }

    /// Waits until everything is read that was durable when this was called, at whichever gateway.
    pub async fn refresh(&self) -> Result<()> {
        let asked = Instant::now();
        let mut refreshed = self.refreshed.lock().await;
        // One that began after this call did it for this one, too.
        if refreshed.is_none_or(|begun| begun < asked) {
            let (begun, mut renewed) = (Instant::now(), self.renewals());
            for (queue, end) in self.ends().await? {
                self.read_up_to(&queue, end, &mut renewed).await;
            }
            *refreshed = Some(begun);
        }
        Ok(())
    }

    /// Waits until everything before this offset is read, or until the topic that replaces the offset's is.
    async fn read_up_to(&self, queue: &Queue, end: u64, renewed: &mut watch::Receiver<()>) {
        let mut read = self.read.subscribe();
        while self.state().next(queue) < end {
            // The senders are here.
            tokio::select! {
                _ = read.changed() => {}
                _ = renewed.changed() => return renewed.mark_changed(),
            }
        }
    }

    /// All changes from now on, in the order of their queues. A receiver that is told that it lags has to look
    /// at the table again.
    pub fn changes(&self) -> broadcast::Receiver<Change<T>> {
        self.changes.subscribe()
    }

    /// Calls a function with each record from now on, before anybody else learns of it. The function must not
    /// use the table. A table has one observer.
    pub fn observe(
        &self,
        observer: impl Fn(&str, u64, Option<&T>, Option<&T>) + Send + Sync + 'static,
    ) {
        let _ = self.observer.set(Box::new(observer));
    }

    /// Takes what came. `next`: the offsets after that, since the last records of a queue may be gone.
    fn take(&self, records: &[Record], next: Vec<(Queue, u64)>) {
        let mut state = self.state();
        for record in records {
            let (queue, offset) = (state.queue(record.queue()), record.offset());
            let Some(key) = record.keys().first().map(|key| Arc::<str>::from(*key)) else {
                continue;
            };
            let value = Some(record).filter(|record| !record.body().is_empty()).map(T::read);
            let tombstone = (T::KEEPS_TOMBSTONES && value.is_none()).then(|| T::read(record));
            let old = state.last(&key);
            let new = value.as_ref().or(tombstone.as_ref());
            if let Some(observer) = self.observer.get() {
                observer(&key, offset, old, new);
            }
            let is_fenced = old.zip(new).is_some_and(|(old, new)| !(self.replaces)(old, new));
            if T::KEEPS_TOMBSTONES && !is_fenced {
                state.set_tombstone(&key, tombstone);
            }
            let entry = |value| Entry {
                value,
                user: Owner::of(record).map(|owner| owner.user).unwrap_or_default(),
                bytes: record.stored_bytes().max(record.body().len()) as u64,
                queue,
                offset,
                stored_at: record.stored_at(),
            };
            let is_followed = self.changes.receiver_count() > 0;
            let told = value.clone().filter(|_| is_followed);
            let is_news = is_fenced || state.set(&key, queue, record.stored_at(), value.map(entry));
            if is_news && is_followed {
                let position = Position { queue: record.queue().clone(), offset };
                // Whoever followed may be gone by now.
                let _ = self.changes.send(Change { key, position, value: told });
            }
        }
        for (queue, next) in next {
            let queue = state.queue(&queue);
            state.queues[queue].1 = next;
        }
        drop(state);
        self.read.send_replace(());
    }
}

/// A scan of a table that lets other tasks run between its pages.
pub struct Pages<'a, T> {
    table: &'a Table<T>,
    prefix: &'a str,
    size: usize,
    after: Option<Arc<str>>,
    has_ended: bool,
}

impl<T: Value> Pages<'_, T> {
    pub async fn next_page(&mut self) -> Option<Vec<Found<T>>> {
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

impl<T> Entry<T> {
    fn refund(self, usages: &mut HashMap<Arc<str>, TableUsage>) {
        match usages.get_mut(&self.user) {
            Some(usage) if usage.keys > 1 => {
                usage.keys -= 1;
                usage.bytes -= self.bytes;
            }
            _ => _ = usages.remove(&self.user),
        }
    }
}

impl<T: Clone> State<T> {
    fn new(queues: Vec<Queue>) -> State<T> {
        let queues = queues.into_iter().map(|queue| (queue, 0)).collect();
        State {
            entries: BTreeMap::new(),
            tombstones: Default::default(),
            usages: HashMap::new(),
            queues,
        }
    }

    /// The value of a key, or its tombstone.
    fn last(&self, key: &str) -> Option<&T> {
        let value = self.entries.get(key).map(|entry| &entry.value);
        value.or_else(|| self.tombstones.iter().find_map(|generation| generation.get(key)))
    }

    fn set_tombstone(&mut self, key: &Arc<str>, tombstone: Option<T>) {
        let [newer, older] = &mut self.tombstones;
        older.remove(key);
        newer.remove(key);
        newer.extend(tombstone.map(|tombstone| (Arc::clone(key), tombstone)));
        if newer.len() >= TOMBSTONES {
            *older = std::mem::take(newer);
        }
    }

    /// The number of a queue here.
    fn queue(&mut self, queue: &Queue) -> usize {
        let known = self.queues.iter().position(|(known, _)| known == queue);
        known.unwrap_or_else(|| {
            self.queues.push((queue.clone(), 0));
            self.queues.len() - 1
        })
    }

    /// The next offset of a queue.
    fn next(&self, queue: &Queue) -> u64 {
        self.queues.iter().find(|(known, _)| known == queue).map_or(0, |(_, next)| *next)
    }

    fn found(&self, key: &Arc<str>, entry: &Entry<T>) -> Found<T> {
        let position = Position { queue: self.queues[entry.queue].0.clone(), offset: entry.offset };
        Found { key: Arc::clone(key), position, value: entry.value.clone() }
    }

    /// Returns whether the record counts. It is older than what is known only if its key has moved to another
    /// queue, because a broker was given up.
    fn set(
        &mut self,
        key: &Arc<str>,
        queue: usize,
        at: SystemTime,
        entry: Option<Entry<T>>,
    ) -> bool {
        let known = self.entries.get(key);
        if known.is_some_and(|known| known.queue != queue && known.stored_at > at) {
            return false;
        }
        let replaced = match entry {
            Some(entry) => {
                let usage = self.usages.entry(Arc::clone(&entry.user)).or_default();
                usage.keys += 1;
                usage.bytes += entry.bytes;
                self.entries.insert(Arc::clone(key), entry)
            }
            None => self.entries.remove(key),
        };
        if let Some(replaced) = replaced {
            replaced.refund(&mut self.usages);
        }
        true
    }
}

/// Reads what comes, and reads the topic anew whenever it is elsewhere, for as long as the table exists.
async fn follow<T: Value>(table: Weak<Table<T>>, client: Client, opened: (Home, PullConsumer)) {
    let (mut home, mut consumer) = opened;
    let Some(topic) = table.upgrade().map(|table| Arc::clone(&table.topic)) else { return };
    let admin = client.admin();
    loop {
        tokio::select! {
            () = read(&table, &mut consumer) => return,
            () = homes::left(&admin, &topic, &home) => {}
        }
        let was = home.brokers().collect::<Vec<_>>().join(", ");
        (home, consumer) = loop {
            let Some(table) = table.upgrade() else { return };
            let loading =
                async { table.load(&client, homes::find_or_create(&admin, &topic).await?).await };
            match loading.await {
                Ok(loaded) => {
                    table.renewed.send_replace(());
                    break loaded;
                }
                Err(error) => tracing::warn!(%error, %topic, "a compacted topic cannot be opened"),
            }
            drop(table);
            tokio::time::sleep(PAUSE).await;
        };
        let is = home.brokers().collect::<Vec<_>>().join(", ");
        tracing::warn!(%topic, was, is, "a compacted topic was replaced: what it lacks is lost");
    }
}

/// Returns when the table does not exist any more.
async fn read<T: Value>(table: &Weak<Table<T>>, consumer: &mut PullConsumer) {
    loop {
        let polled = consumer.poll(POLL).await;
        let Some(table) = table.upgrade() else { return };
        match polled {
            Ok(records) => table.take(&records, consumer.positions()),
            // The gateway is stopping.
            Err(error) if error.kind() == ErrorKind::Closed => return,
            Err(error) => {
                tracing::warn!(%error, topic = %table.topic, "a compacted topic cannot be read");
                drop(table);
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_tombstones_are_kept() {
        let mut state = State::new(Vec::new());
        (0..2 * TOMBSTONES).for_each(|at| state.set_tombstone(&at.to_string().into(), Some(at)));
        let kept = [TOMBSTONES - 1, TOMBSTONES].map(|at| state.last(&at.to_string()));
        assert_eq!(kept, [None, Some(&TOMBSTONES)]);
    }

    #[test]
    fn of_two_queues_the_later_record_counts() {
        let mut state = State::new(Vec::new());
        let key = "k".into();
        let mut set = |queue, seconds, value: Option<u32>| {
            let stored_at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            let entry = value.map(|value| Entry {
                value,
                user: "ann".into(),
                bytes: value.into(),
                queue,
                offset: 0,
                stored_at,
            });
            let counts = state.set(&key, queue, stored_at, entry);
            let value = state.entries.get(&key).map(|entry| entry.value);
            let usage = value.map(|value| TableUsage { keys: 1, bytes: value.into() });
            assert_eq!(state.usages.get("ann").copied(), usage);
            (counts, value)
        };
        assert_eq!(set(0, 5, Some(1)), (true, Some(1)));
        // Clocks may step back, and the order in a queue counts.
        assert_eq!(set(0, 4, Some(2)), (true, Some(2)));
        assert_eq!(set(1, 3, None), (false, Some(2)));
        assert_eq!(set(1, 6, None), (true, None));
    }
}
