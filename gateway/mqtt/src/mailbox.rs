//! The messages that wait for one client, and its subscriptions.
//!
//! Invariants:
//! - a client that reads slowly delays nobody else: what does not fit here is left in the log, whatever
//!   its QoS;
//! - a client gets each message of a queue once and in order. From the first one that was left in the log,
//!   it gets the queue's messages from there, until it has caught up with the reader that all share;
//! - a session that outlives the connection owes its client each message that this has not acknowledged, and
//!   everything from the first one on that was not sent. So another connection can continue it;
//! - a message that was sent with QoS 2 is owed even without a subscription. Until it is released, the client
//!   would take the next message with its packet id for a duplicate.

use super::messages::Delivery;
use super::names;
use super::packet::{Reason, Refusal, Wanted};
use super::record::{self, Place, Places};
use super::shared::{self, Done, Feeder};
use super::subscriptions::Subscriptions;
use ringmq::Queue;
use ringmq_gateway_base::time::now_ms;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;

/// A message for a client, as its subscriptions want it.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) delivery: Arc<Delivery>,
    pub(crate) qos: u8,
    /// Numbers of the subscriptions that match.
    pub(crate) numbers: Vec<u32>,
    /// The client gets it with the retain flag.
    pub(crate) retain: bool,
    /// The client may have it already.
    pub(crate) is_repeat: bool,
    /// Who waits until the client has it.
    pub(crate) done: Option<Done>,
}

impl Waiting {
    /// Its packet id, if that is not for the connection to choose.
    pub(crate) fn packet_id(&self) -> Option<u16> {
        (self.qos > 1).then(|| self.delivery.packet_id())
    }
}

/// Where a client is in a queue, if that is not where the shared reader is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum At {
    /// It reads the log from this offset.
    Behind(u64),
    /// It has everything before this offset.
    Ahead(u64),
}

/// How a session continues in a queue.
#[derive(Debug, Clone, Copy)]
struct Resumed {
    /// The client had everything before this offset but what it is owed.
    next: u64,
    /// It was away when the messages before this offset came. It does not get those with quality of
    /// service 0.
    until: u64,
    /// It has caught up, and fallen behind again because it gets more than it reads.
    is_lagging: bool,
}

/// What came of an offer.
#[derive(Debug, PartialEq, Eq)]
enum Offered {
    Taken,
    /// No subscription matches.
    Unwanted,
    Full,
    /// It has QoS 0, and has waited too long for the client.
    Stale,
}

#[derive(Debug, Default)]
struct Inner {
    subscriptions: Subscriptions,
    /// By filter, the subscriptions that the user's ACLs deny.
    suspended: BTreeMap<String, Wanted>,
    /// When the client last fell behind the shared reader, in ms since 1970.
    lagging_since_ms: Option<u64>,
    waiting: VecDeque<Waiting>,
    bytes: usize,
    at: BTreeMap<Queue, At>,
    /// The last queue from which the log was read.
    caught_up: Option<Queue>,
    /// Brokers whose logs could not be read a moment ago.
    paused: HashSet<Arc<str>>,
    /// The session outlives the connection.
    is_lasting: bool,
    /// What the client has not acknowledged, in sessions that last: offsets, and the QoS of each.
    owed: BTreeMap<Queue, BTreeMap<u64, u8>>,
    resumed: BTreeMap<Queue, Resumed>,
    /// The topics in which its offsets count. Without an entry, it is that of the shared reader.
    topic_ids: BTreeMap<Queue, u32>,
    /// Topics that the session read on its earlier connection.
    resumed_topics: Vec<Arc<str>>,
    /// Its earlier gateway did not hand it over.
    is_unsure: bool,
    /// By filter, what takes messages for shared subscriptions.
    feeders: HashMap<String, Feeder>,
    /// Subscriptions for which kept messages are on their way.
    kept: usize,
    /// Meanwhile, names of messages that replace a kept one, and came first.
    newer: HashSet<String>,
    /// A subscription has changed, and its client did not ask for that.
    is_changed: bool,
    ended: Option<Refusal>,
}

/// Most messages and bytes that wait, and most subscriptions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
    pub(crate) subscriptions: usize,
    /// Messages that the client takes before it acknowledges the first.
    pub(crate) unacknowledged: usize,
    /// How long a QoS 0 message waits in the log for the client.
    pub(crate) lag_ms: u64,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Mailbox {
    /// Tells it apart from all others of the gateway.
    pub(crate) number: u64,
    client: String,
    /// Where the client is.
    pub(crate) address: IpAddr,
    pub(crate) room: Room,
    inner: Mutex<Inner>,
    /// Something waits, or the connection has to end.
    pub(crate) came: Notify,
}

impl Mailbox {
    pub(crate) fn new(number: u64, client: &str, address: IpAddr, room: Room) -> Mailbox {
        let (inner, came) = Default::default();
        Mailbox { number, client: client.to_owned(), address, room, inner, came }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("nothing panics with it locked")
    }

    /// The id of the client.
    pub(crate) fn client(&self) -> &str {
        &self.client
    }

    /// Adds a subscription, or replaces the one with the same filter, whose beginning stays. Returns the
    /// replaced one.
    pub(crate) fn subscribe(&self, wanted: Wanted) -> Result<Option<Wanted>, Refusal> {
        let mut inner = self.lock();
        inner.check_limit(&wanted.filter, self.room)?;
        if let Some(same) = inner.subscriptions.find(&wanted.filter) {
            let wanted = Wanted { start: same.start.clone(), ..wanted };
            return Ok(Some(std::mem::replace(same, wanted)));
        }
        inner.subscriptions.add(wanted);
        Ok(None)
    }

    /// Fails if a subscription with this filter would be one too many. Returns whether it is new.
    pub(crate) fn check_limit(&self, filter: &str) -> Result<bool, Refusal> {
        self.lock().check_limit(filter, self.room)
    }

    /// Whether an active subscription has this filter.
    pub(crate) fn has(&self, filter: &str) -> bool {
        self.lock().subscriptions.find(filter).is_some()
    }

    /// Keeps a subscription in the session, without any messages for it.
    pub(crate) fn suspend(&self, wanted: Wanted) {
        self.lock()
            .suspended
            .insert(wanted.filter.clone(), Wanted { is_suspended: true, ..wanted });
    }

    pub(crate) fn suspended(&self) -> Vec<Wanted> {
        self.lock().suspended.values().cloned().collect()
    }

    /// Returns whether a subscription with this filter was suspended.
    pub(crate) fn remove_suspended(&self, filter: &str) -> bool {
        self.lock().suspended.remove(filter).is_some()
    }

    /// Undoes [`Mailbox::subscribe`]. The subscription that it replaced goes on, unless it has ended meanwhile.
    pub(crate) fn undo_subscribe(&self, filter: &str, replaced: Option<Wanted>) {
        let Some(replaced) = replaced else {
            self.unsubscribe(filter);
            return;
        };
        let mut inner = self.lock();
        if let Some(same) = inner.subscriptions.find(filter) {
            *same = replaced;
        }
    }

    /// Returns whether there was a subscription with this filter.
    pub(crate) fn unsubscribe(&self, filter: &str) -> bool {
        let mut inner = self.lock();
        let had = inner.subscriptions.remove(filter);
        inner.feeders.remove(filter);
        if inner.is_lasting {
            inner.drop_unsent(filter);
        }
        if inner.subscriptions.count() == 0 {
            let mut at = std::mem::take(&mut inner.at);
            at.retain(|queue, _| inner.last_unfinished(queue).is_some());
            inner.at = at;
        }
        had
    }

    /// A shared subscription gets its messages from here. It may have ended meanwhile.
    pub(crate) fn feed(&self, filter: &str, feeder: Feeder) {
        let mut inner = self.lock();
        if inner.subscriptions.find(filter).is_some() {
            inner.feeders.insert(filter.to_owned(), feeder);
        }
    }

    /// Takes a message of a shared subscription, which has its own limit.
    pub(crate) fn push(&self, waiting: Waiting) {
        self.lock().push(waiting);
        self.came.notify_one();
    }

    /// Kept messages will come for a subscription.
    pub(crate) fn begin_kept(&self) {
        self.lock().kept += 1;
    }

    /// Notes whether the client of a subscription has to acknowledge kept messages. `is_late`: the session was
    /// saved since the subscription began.
    pub(crate) fn owe_kept(&self, filter: &str, is_owed: bool, is_late: bool) {
        let mut inner = self.lock();
        inner.is_changed |= is_late;
        if let Some(wanted) = inner.subscriptions.find(filter) {
            wanted.is_owed_kept = is_owed;
        }
        self.came.notify_one();
    }

    /// Whether the session has to be saved.
    pub(crate) fn take_changed(&self) -> bool {
        std::mem::take(&mut self.lock().is_changed)
    }

    /// All of them came.
    pub(crate) fn end_kept(&self) {
        let mut inner = self.lock();
        inner.kept -= 1;
        if inner.kept == 0 {
            inner.newer = HashSet::new();
        }
    }

    /// Takes a kept message, unless the client got a newer one. `done` is told when the client has it.
    pub(crate) fn push_kept(&self, wanted: &Wanted, delivery: Arc<Delivery>, done: Done) {
        let is_own = delivery.publisher.as_deref() == Some(&*self.client);
        let mut inner = self.lock();
        if is_own && wanted.no_local || inner.newer.contains(&delivery.name) {
            drop(inner);
            return shared::finish(Some(done));
        }
        // A session that continues gets all of them again, if it has not acknowledged all.
        let qos = wanted.qos.min(delivery.qos).min(if inner.is_lasting { 1 } else { 2 });
        let (numbers, done) = (wanted.number.into_iter().collect(), Some(done));
        inner.push(Waiting { delivery, qos, numbers, retain: true, is_repeat: false, done });
        self.came.notify_one();
    }

    /// All subscriptions, also the suspended ones.
    pub(crate) fn subscriptions(&self) -> Vec<Wanted> {
        let inner = self.lock();
        inner.subscriptions.iter().chain(inner.suspended.values()).cloned().collect()
    }

    /// The filters of all active subscriptions.
    pub(crate) fn filters(&self) -> Vec<String> {
        self.lock().subscriptions.iter().map(|known| known.filter.clone()).collect()
    }

    /// Takes a message from the shared reader.
    pub(crate) fn offer(&self, delivery: &Arc<Delivery>) {
        let mut inner = self.lock();
        match inner.at.get(&delivery.queue) {
            Some(At::Behind(_)) => return,
            Some(At::Ahead(next)) if delivery.offset < *next => return,
            Some(At::Ahead(_)) => drop(inner.at.remove(&delivery.queue)),
            None => {}
        }
        match inner.take(delivery, &self.client, self.room, 0) {
            Offered::Taken => self.came.notify_one(),
            Offered::Unwanted | Offered::Stale => {}
            Offered::Full => {
                if !inner.at.values().any(|at| matches!(at, At::Behind(_))) {
                    inner.lagging_since_ms = None;
                }
                inner.lagging_since_ms.get_or_insert_with(now_ms);
                inner.at.insert(delivery.queue.clone(), At::Behind(delivery.offset));
                if let Some(resumed) = inner.resumed.get_mut(&delivery.queue) {
                    resumed.is_lagging = true;
                }
                self.came.notify_one();
            }
        }
    }

    /// The session outlives the connection, and continues here. `is_unsure`: messages after these places may
    /// have been sent, too.
    pub(crate) fn resume(&self, places: &Places, is_unsure: bool) {
        let mut inner = self.lock();
        (inner.is_lasting, inner.is_unsure) = (true, is_unsure);
        for (name, place) in places {
            let Some(queue) = record::queue(name) else { continue };
            inner.topic_ids.extend(place.topic_id.map(|id| (queue.clone(), id)));
            let next = place.next;
            let first = place.owed.first().map_or(next, |first| next.min(*first));
            inner.at.insert(queue.clone(), At::Behind(first));
            let sent = |offset: &u64| (*offset, 1 + u8::from(place.qos_2.contains(offset)));
            inner.owed.insert(queue.clone(), place.owed.iter().map(sent).collect());
            inner.resumed.insert(queue, Resumed { next, until: u64::MAX, is_lagging: false });
        }
    }

    /// The session has subscriptions to this topic. `next`: where the shared reader is, and must stay meanwhile.
    pub(crate) fn resume_topic(&self, topic: &Arc<str>, next: &HashMap<Queue, u64>) {
        self.lock().resumed_topics.push(Arc::clone(topic));
        next.iter().for_each(|(queue, shared)| self.discover(queue, *shared));
    }

    /// The shared reader brings a queue from this offset on. A session without a place there may be older than
    /// the reader, and catches up from the start of its subscriptions.
    pub(crate) fn discover(&self, queue: &Queue, shared: u64) {
        let mut inner = self.lock();
        if let Some(resumed) = inner.resumed.get_mut(queue) {
            resumed.until = resumed.until.min(shared);
        } else if inner.resumed_topics.contains(&queue.topic) {
            let resumed = Resumed { next: 0, until: shared, is_lagging: false };
            inner.resumed.insert(queue.clone(), resumed);
            inner.at.insert(queue.clone(), At::Behind(0));
            self.came.notify_one();
        }
    }

    /// Whether the session had got nothing of a queue when it was resumed.
    pub(crate) fn is_unplaced(&self, queue: &Queue) -> bool {
        self.lock().resumed.get(queue).is_some_and(|resumed| resumed.next == 0)
    }

    /// The last message of a queue that was sent with QoS 2, and not acknowledged.
    pub(crate) fn last_unfinished(&self, queue: &Queue) -> Option<u64> {
        self.lock().last_unfinished(queue)
    }

    /// Places for such messages, which count even in topics without a subscription.
    pub(crate) fn unfinished(&self) -> Places {
        let inner = self.lock();
        let place = |queue: &Queue| {
            inner.last_unfinished(queue)?;
            let (last, _) = inner.owed.get(queue)?.last_key_value()?;
            Some((queue.to_string(), inner.place(queue, last + 1)))
        };
        inner.owed.keys().filter_map(place).collect()
    }

    /// The shared reader hands messages to the client, too. `next`: where it is, and must stay meanwhile.
    pub(crate) fn join(&self, next: &HashMap<Queue, u64>) {
        let mut inner = self.lock();
        let Inner { at, owed, resumed, .. } = &mut *inner;
        for (queue, shared) in next {
            if let Some(resumed) = resumed.get_mut(queue) {
                resumed.until = resumed.until.min(*shared);
            }
            let is_owed = owed.get(queue).is_some_and(|owed| !owed.is_empty());
            match at.get(queue) {
                Some(At::Behind(offset)) if offset == shared && !is_owed => drop(at.remove(queue)),
                Some(At::Behind(offset)) if offset > shared && !is_owed => {
                    let offset = *offset;
                    at.insert(queue.clone(), At::Ahead(offset));
                }
                _ => {}
            }
        }
    }

    /// Whether an earlier connection is known to have sent this message.
    pub(crate) fn was_sent(&self, delivery: &Delivery) -> bool {
        self.lock().resumed.get(&delivery.queue).is_some_and(|it| delivery.offset < it.next)
    }

    /// The client has acknowledged a message.
    pub(crate) fn acknowledged(&self, queue: &Queue, offset: u64) {
        if let Some(owed) = self.lock().owed.get_mut(queue) {
            owed.remove(&offset);
        }
    }

    /// Where the client is in the queues of a topic. `next`: where the shared reader is, and must stay
    /// meanwhile.
    pub(crate) fn places(&self, topic: &str, next: &HashMap<Queue, u64>) -> Places {
        let inner = self.lock();
        let mut unsent: HashMap<&Queue, u64> = HashMap::new();
        for waiting in inner.waiting.iter().filter(|waiting| waiting.done.is_none()) {
            let (queue, offset) = (&waiting.delivery.queue, waiting.delivery.offset);
            if !inner.owes(queue, offset) {
                unsent.entry(queue).or_insert(offset);
            }
        }
        let known = next.keys().chain(inner.at.keys()).filter(|queue| *queue.topic == *topic);
        let place = |queue: &Queue| {
            let read = match inner.at.get(queue) {
                Some(At::Behind(offset) | At::Ahead(offset)) => *offset,
                None => next.get(queue).copied().unwrap_or(0),
            };
            let had = inner.resumed.get(queue).map_or(0, |resumed| resumed.next);
            let next = unsent.get(queue).map_or(read, |first| read.min(*first)).max(had);
            inner.place(queue, next)
        };
        known.map(|queue| (queue.to_string(), place(queue))).collect()
    }

    /// A queue from which the client must read the log, and from where, once half of the room is free.
    pub(crate) fn behind(&self) -> Option<(Queue, u64)> {
        let mut inner = self.lock();
        if inner.waiting.len() > self.room.messages / 2 || inner.bytes > self.room.bytes / 2 {
            return None;
        }
        let behind = |(queue, at): (&Queue, &At)| match at {
            At::Behind(offset) if !inner.paused.contains(&queue.broker) => {
                Some((queue.clone(), *offset))
            }
            _ => None,
        };
        // One after the other: a long backlog holds up no other queue.
        let after = inner.caught_up.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let later = inner.at.range((after, Bound::Unbounded)).find_map(behind);
        let next = later.or_else(|| inner.at.iter().find_map(behind))?;
        inner.caught_up = Some(next.0.clone());
        Some(next)
    }

    /// Leaves the queues of a broker out of [`Mailbox::behind`] for a time. Those of others go on.
    pub(crate) fn pause(self: &Arc<Self>, broker: &Arc<str>, time: Duration) {
        self.lock().paused.insert(Arc::clone(broker));
        let (mailbox, broker) = (Arc::downgrade(self), Arc::clone(broker));
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            let Some(mailbox) = mailbox.upgrade() else { return };
            mailbox.lock().paused.remove(&broker);
            mailbox.came.notify_one();
        });
    }

    /// The filters by which a session that continues finds what it has missed in a queue. `None`: it does not.
    pub(crate) fn missed_filters(&self, queue: &Queue) -> Option<Vec<String>> {
        let is_resuming = self.lock().resumed.get(queue).is_some_and(|it| !it.is_lagging);
        is_resuming.then(|| self.filters())
    }

    /// No subscription matches the messages at these offsets, or the log no longer has them.
    pub(crate) fn pass(&self, queue: &Queue, offsets: Range<u64>) {
        if let Some(owed) = self.lock().owed.get_mut(queue) {
            owed.retain(|offset, _| !offsets.contains(offset));
        }
    }

    /// A queue exists no more: its messages are lost for everybody.
    pub(crate) fn give_up(&self, queue: &Queue) {
        let mut inner = self.lock();
        inner.at.remove(queue);
        inner.owed.remove(queue);
        inner.resumed.remove(queue);
    }

    /// The topic in which the session's offsets of a queue count, if it need not be that of the shared reader.
    pub(crate) fn topic_id(&self, queue: &Queue) -> Option<u32> {
        self.lock().topic_ids.get(queue).copied()
    }

    /// A queue's topic was created again, so the session has had nothing of it. `shared`: the next offset of the
    /// shared reader, which must not read meanwhile.
    pub(crate) fn renew(&self, queue: &Queue, topic_id: u32, shared: u64) {
        let mut inner = self.lock();
        if inner.topic_ids.insert(queue.clone(), topic_id) == Some(topic_id) {
            return;
        }
        inner.owed.remove(queue);
        inner.subscriptions.iter_mut().for_each(|wanted| wanted.start.forget(queue));
        if let Some(resumed) = inner.resumed.get_mut(queue) {
            *resumed = Resumed { next: 0, until: shared, is_lagging: false };
        }
        if let Some(at) = inner.at.get_mut(queue) {
            *at = At::Behind(0);
        }
        inner.is_changed |= inner.is_lasting;
        self.came.notify_one();
    }

    /// Takes messages that were read from the log. `next`: the offset after them. `shared`: the next offset
    /// of the shared reader, which must not read meanwhile. Returns how many were dropped for the client's lag.
    pub(crate) fn catch_up(
        &self,
        queue: &Queue,
        read: impl IntoIterator<Item = Arc<Delivery>>,
        next: u64,
        shared: u64,
    ) -> u64 {
        let mut inner = self.lock();
        // The client may have ended its subscriptions.
        if !matches!(inner.at.get(queue), Some(At::Behind(_))) {
            return 0;
        }
        let limit_ms = now_ms().saturating_sub(self.room.lag_ms);
        // A burst of old messages, as after an outage, does not make a client slow.
        let is_slow = *inner.lagging_since_ms.get_or_insert_with(now_ms) <= limit_ms;
        let stale_ms = if is_slow { limit_ms } else { 0 };
        let mut dropped = 0;
        let full = read.into_iter().find(|delivery| {
            let offered = inner.take(delivery, &self.client, self.room, stale_ms);
            dropped += u64::from(offered == Offered::Stale);
            offered == Offered::Full
        });
        let next = full.as_ref().map_or_else(|| inner.wanted_from(queue, next), |one| one.offset);
        if full.is_some() || next < shared {
            inner.at.insert(queue.clone(), At::Behind(next));
        } else if next > shared {
            inner.at.insert(queue.clone(), At::Ahead(next));
        } else {
            inner.at.remove(queue);
        }
        self.came.notify_one();
        dropped
    }

    /// The next message for the client, if it can be sent now.
    pub(crate) fn next(self: &Arc<Self>, is_fine: impl Fn(&Waiting) -> bool) -> Option<Waiting> {
        let mut inner = self.lock();
        if !inner.waiting.front().is_some_and(is_fine) {
            return None;
        }
        let mut next = inner.waiting.pop_front()?;
        inner.bytes -= next.delivery.bytes();
        if inner.is_lasting && next.done.is_none() && next.qos > 0 {
            let Delivery { queue, offset, .. } = &*next.delivery;
            inner.owed.entry(queue.clone()).or_default().insert(*offset, next.qos);
            next.done = Some(Done::Owed(Arc::clone(self), Arc::clone(&next.delivery)));
        }
        Some(next)
    }

    /// Ends the client's connection.
    pub(crate) fn end(&self, refusal: Refusal) {
        self.lock().ended.get_or_insert(refusal);
        self.came.notify_one();
    }

    /// Why the connection has to end.
    pub(crate) fn ended(&self) -> Option<Refusal> {
        self.lock().ended.clone()
    }
}

impl Inner {
    fn check_limit(&mut self, filter: &str, room: Room) -> Result<bool, Refusal> {
        let most = room.subscriptions;
        let is_new =
            self.subscriptions.find(filter).is_none() && !self.suspended.contains_key(filter);
        if !is_new || self.subscriptions.count() + self.suspended.len() < most {
            return Ok(is_new);
        }
        let text = format!("the client has {most} subscriptions: see mqtt_subscriptions_max");
        Err(Refusal::new(Reason::QuotaExceeded, text))
    }

    fn push(&mut self, waiting: Waiting) {
        self.bytes += waiting.delivery.bytes();
        self.waiting.push_back(waiting);
    }

    /// Drops the QoS 2 messages that only a subscription wanted which has ended. If this gateway sent them and
    /// died, the next one would not release their packet ids.
    fn drop_unsent(&mut self, filter: &str) {
        let Inner { waiting, subscriptions, bytes, .. } = self;
        waiting.retain(|Waiting { delivery, qos, is_repeat, .. }| {
            let stays = *qos < 2
                || *is_repeat
                || !names::matches(filter, &delivery.name)
                || subscriptions.matching(&delivery.name).next().is_some();
            *bytes -= if stays { 0 } else { delivery.bytes() };
            stays
        });
    }

    fn owes(&self, queue: &Queue, offset: u64) -> bool {
        self.owed.get(queue).is_some_and(|owed| owed.contains_key(&offset))
    }

    fn last_unfinished(&self, queue: &Queue) -> Option<u64> {
        self.owed.get(queue)?.iter().rfind(|(_, qos)| **qos > 1).map(|(offset, _)| *offset)
    }

    fn place(&self, queue: &Queue, next: u64) -> Place {
        let owed = self.owed.get(queue).into_iter().flatten();
        let sent = |least| owed.clone().filter(|it| *it.1 >= least).map(|it| *it.0).collect();
        Place { next, owed: sent(1), qos_2: sent(2), topic_id: self.topic_ids.get(queue).copied() }
    }

    /// The first offset from this one on that a session which continues may want.
    fn wanted_from(&self, queue: &Queue, next: u64) -> u64 {
        let Some(resumed) = self.resumed.get(queue).filter(|resumed| next < resumed.next) else {
            return next;
        };
        let owed = self.owed.get(queue).and_then(|owed| owed.range(next..resumed.next).next());
        owed.map_or(resumed.next, |(offset, _)| *offset)
    }

    /// Whether the client may have had a message of this quality of service on an earlier connection. `None`:
    /// it does not get it now.
    fn is_repeat(&self, delivery: &Delivery, qos: u8) -> Option<bool> {
        let Some(resumed) = self.resumed.get(&delivery.queue) else { return Some(false) };
        let is_owed = self.owes(&delivery.queue, delivery.offset);
        if delivery.offset < resumed.next {
            return is_owed.then_some(true);
        }
        let was_away = delivery.offset < resumed.until;
        (qos > 0 || !was_away).then_some(was_away && self.is_unsure)
    }

    /// Puts a message into the queue if a subscription wants it. With QoS 0, it must not be older than `stale_ms`.
    fn take(
        &mut self,
        delivery: &Arc<Delivery>,
        client: &str,
        room: Room,
        stale_ms: u64,
    ) -> Offered {
        let is_own = delivery.publisher.as_deref() == Some(client);
        let wants = |wanted: &&Wanted| {
            let is_older =
                wanted.start.is_after(&delivery.queue, delivery.offset, delivery.stored_ms);
            !(is_older || is_own && wanted.no_local)
        };
        let wanted = self.subscriptions.matching(&delivery.name).filter(wants);
        let sent = self.owed.get(&delivery.queue).and_then(|it| it.get(&delivery.offset).copied());
        let unfinished = sent.filter(|qos| *qos > 1);
        let Some(qos) = wanted.clone().map(|wanted| wanted.qos).max().or(unfinished) else {
            // The subscription may have ended while the message was on its way.
            self.owed.get_mut(&delivery.queue).map(|owed| owed.remove(&delivery.offset));
            return Offered::Unwanted;
        };
        // A message that was on its way needs its acknowledgement, whatever the subscription says by now.
        let qos = qos.min(delivery.qos).max(sent.unwrap_or(0));
        let Some(is_repeat) = self.is_repeat(delivery, qos) else {
            return Offered::Unwanted;
        };
        if qos == 0 && delivery.stored_ms < stale_ms {
            return Offered::Stale;
        }
        let bytes = self.bytes + delivery.bytes();
        // A message that is larger than all room waits alone.
        if !self.waiting.is_empty() && (self.waiting.len() >= room.messages || bytes > room.bytes) {
            return Offered::Full;
        }
        let retain = delivery.retain && wanted.clone().any(|wanted| wanted.as_published);
        let numbers = wanted.filter_map(|wanted| wanted.number).collect();
        if self.kept > 0 && delivery.retain {
            self.newer.insert(delivery.name.clone());
        }
        let (delivery, done) = (Arc::clone(delivery), None);
        self.waiting.push_back(Waiting { delivery, qos, numbers, retain, is_repeat, done });
        self.bytes = bytes;
        Offered::Taken
    }
}
