//! What the connections of MQTT clients share: who is connected, who subscribes to what, and the readers.

use super::client_ids::Presences;
use super::index::{PULL_MAX, Pull};
use super::mailbox::{Mailbox, Room};
use super::messages::Delivery;
use super::names::Tree;
use super::packet::{Reason, Refusal, Wanted};
use super::readers::{CLOCK_SKEW, Reader};
use super::record::{self, Places};
use super::retained::{Store, Subscribing};
use super::rules::{NAME, Rules};
use super::sessions::{Sessions, unique};
use super::shared;
use super::start::{MARGIN, Since, Start};
use futures_util::future::try_join_all;
use ringmq::{ClientInfo, ErrorKind, Filter, Queue, Record, SeekTo};
use ringmq_gateway_base::Base;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::owners::Owner;
use ringmq_gateway_base::time::unix_ms;
use ringmq_gateway_base::users::Identity;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::Semaphore;

/// Pause of a client that catches up, while the rate limit of a topic holds its messages back.
const THROTTLED_PAUSE: Duration = Duration::from_millis(200);

/// How often it is looked whether all clients have left.
const CLOSING_STEP: Duration = Duration::from_millis(10);

/// A gateway that stops ends connections in steps of this length, and of at least this many clients.
const DRAIN_STEP: (Duration, usize) = (Duration::from_millis(100), 100);

/// A user and the id of its client: users cannot end each other's connections.
type Client = (Arc<str>, String);
/// By RingMQ topic, with the number of subscriptions that need each.
type Readers = HashMap<Arc<str>, (Arc<Reader>, usize)>;

/// See the module.
pub struct Mqtt {
    base: Arc<Base>,
    pub(crate) rules: Rules,
    pub(crate) retained: Store,
    pub(crate) sessions: Sessions,
    pub(crate) presences: Presences,
    pub(crate) members: shared::Members,
    /// Clients that catch up at a time.
    pub(crate) catching_up: Semaphore,
    /// Memory of the readers' indexes.
    pub(crate) index_bytes: Arc<AtomicUsize>,
    room: Room,
    next: AtomicU64,
    clients: Mutex<HashMap<Client, Arc<Mailbox>>>,
    filters: RwLock<Tree<Arc<Mailbox>>>,
    readers: Mutex<Readers>,
}

/// Keeps readers running while subscriptions are added, which their client may give up at any point.
pub(crate) struct Reading<'a> {
    mqtt: &'a Mqtt,
    readers: Vec<(Arc<str>, Arc<Reader>)>,
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        for (topic, _) in &self.readers {
            self.mqtt.leave_readers(std::slice::from_ref(topic));
        }
    }
}

impl Deref for Mqtt {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl Mqtt {
    /// The state of a gateway without connections.
    pub fn new(base: Arc<Base>) -> anyhow::Result<Mqtt> {
        let config = &base.config;
        let rules = Rules::read(&config.mqtt_topics);
        let id = unique().map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
        Ok(Mqtt {
            rules: rules.map_err(|error| anyhow::anyhow!("mqtt_topics: {error}"))?,
            retained: Store::default(),
            sessions: Sessions::new(id.clone()),
            presences: Presences::new(id),
            members: shared::Members::default(),
            catching_up: Semaphore::new(config.mqtt_catching_up_max),
            index_bytes: Arc::default(),
            room: Room {
                messages: config.mqtt_waiting_max,
                bytes: config.mqtt_waiting_bytes_max,
                subscriptions: config.mqtt_subscriptions_max,
                unacknowledged: config.mqtt_unacknowledged_max,
                lag_ms: config.mqtt_lag_max.as_millis() as u64,
            },
            next: AtomicU64::new(0),
            clients: Mutex::default(),
            filters: RwLock::default(),
            readers: Mutex::default(),
            base,
        })
    }

    fn clients(&self) -> MutexGuard<'_, HashMap<Client, Arc<Mailbox>>> {
        self.clients.lock().expect("nothing panics with it locked")
    }

    fn readers(&self) -> MutexGuard<'_, Readers> {
        self.readers.lock().expect("nothing panics with it locked")
    }

    /// Whether the user with this stamp was deleted.
    pub(crate) fn is_deleted(&self, user: &str, stamp: Option<u64>) -> bool {
        stamp.is_some_and(|stamp| self.accounts.has_ended(&Owner { user: user.into(), stamp }))
    }

    /// A client has connected. An earlier connection with the same id ends.
    pub(crate) fn join(
        &self,
        user: &Arc<str>,
        client: &str,
        address: IpAddr,
        receive_max: Option<u16>,
    ) -> Arc<Mailbox> {
        let number = self.next.fetch_add(1, Relaxed);
        let unacknowledged = self.room.unacknowledged.min(receive_max.unwrap_or(u16::MAX).into());
        let room = Room { unacknowledged, ..self.room };
        let mailbox = Arc::new(Mailbox::new(number, client, address, room));
        let key = (Arc::clone(user), client.to_owned());
        if let Some(earlier) = self.clients().insert(key, Arc::clone(&mailbox)) {
            let text = "another connection has the same client id";
            earlier.end(Refusal::new(Reason::TakenOver, text));
        }
        mailbox
    }

    /// A connection has ended.
    pub(crate) fn leave(&self, user: &Arc<str>, mailbox: &Mailbox) {
        self.unsubscribe(mailbox, &mailbox.filters());
        let key = (Arc::clone(user), mailbox.client().to_owned());
        let mut clients = self.clients();
        if clients.get(&key).is_some_and(|current| current.number == mailbox.number) {
            clients.remove(&key);
        }
    }

    /// Ends all connections within `spread`, so that their clients do not all connect elsewhere at once. Then
    /// waits until the clients know.
    pub(crate) async fn close(&self, spread: Duration, limit: Duration) {
        let refusal = Refusal::new(Reason::ShuttingDown, "the gateway is shutting down");
        let all: Vec<_> = self.clients().values().cloned().collect();
        let (pause, least) = DRAIN_STEP;
        let steps = (spread.div_duration_f64(pause) as usize).max(1);
        for (number, step) in all.chunks(all.len().div_ceil(steps).max(least)).enumerate() {
            if number > 0 {
                tokio::time::sleep(pause).await;
            }
            step.iter().for_each(|mailbox| mailbox.end(refusal.clone()));
        }
        self.clients().values().for_each(|mailbox| mailbox.end(refusal.clone()));
        let begun = Instant::now();
        let is_done = || {
            let has_left = self.clients().is_empty();
            has_left && self.sessions.are_handed_over() && self.presences.are_settled()
        };
        while !is_done() && begun.elapsed() < limit {
            tokio::time::sleep(CLOSING_STEP).await;
        }
    }

    /// Where a subscription begins that its client asked for at this moment. Its readers must run until it is
    /// added.
    pub(crate) async fn start<'a>(
        mqtt: &'a Arc<Mqtt>,
        mailbox: &Mailbox,
        filter: &str,
        asked: Instant,
    ) -> Result<(Start, Reading<'a>), Refusal> {
        let reading = Mqtt::read_for(mqtt, &[filter.to_owned()]).await;
        let reading =
            reading.map_err(|error| Refusal::new(Reason::Unspecified, error.to_string()))?;
        let mut start = Start::default();
        for (topic, reader) in &reading.readers {
            let ends = reader.ends(mqtt, topic, asked).await;
            if !ends.silent.is_empty() {
                tokio::time::sleep_until((asked + MARGIN).into()).await;
            }
            let places = mailbox.places(topic, &reader.next());
            for (queue, end) in ends.offsets {
                if !ends.silent.contains(&queue.broker) {
                    start.know(&queue);
                }
                let queue = queue.to_string();
                if places.get(&queue).is_none_or(|at| at.next < end) {
                    start.since.insert(queue, end);
                }
            }
        }
        start.since_ms =
            unix_ms(SystemTime::now() - asked.elapsed().max(MARGIN)).unsigned_abs() + 1;
        Ok((start, reading))
    }

    /// Starts the readers that these filters need.
    async fn read_for<'a>(mqtt: &'a Arc<Mqtt>, filters: &[String]) -> ringmq::Result<Reading<'a>> {
        let reading = Reading { mqtt, readers: mqtt.use_readers(mqtt.topics(filters)) };
        let starting = reading.readers.iter().map(|(topic, reader)| reader.start(mqtt, topic));
        try_join_all(starting.collect::<Vec<_>>()).await?;
        Ok(reading)
    }

    /// Adds a subscription whose readers run.
    pub(crate) async fn subscribe(
        mqtt: &Arc<Mqtt>,
        identity: &Identity,
        mailbox: &Arc<Mailbox>,
        wanted: Wanted,
    ) -> Result<u8, Refusal> {
        let filter = wanted.filter.clone();
        // Another client may get a shared message, and would not know the packet id.
        let qos = wanted.qos.min(if shared::parts(&filter).is_some() { 1 } else { 2 });
        let topics = mqtt.rules.topics(shared::plain(&filter));
        if topics.is_empty() {
            let text =
                format!("no mapping from MQTT topic filter {filter} to a topic: see mqtt_topics");
            return Err(Refusal::new(Reason::NotAuthorized, text));
        }
        let wanted = Wanted { qos, ..wanted };
        let replaced = mailbox.subscribe(wanted.clone())?;
        if shared::parts(&filter).is_some() {
            let feeder = shared::subscribe(mqtt, identity, mailbox, &wanted).await;
            if feeder.is_err() {
                mailbox.undo_subscribe(&filter, replaced);
            }
            mailbox.feed(&filter, feeder?);
            return Ok(qos);
        }
        if replaced.is_some() {
            return Ok(qos);
        }
        mqtt.use_readers(topics);
        mqtt.filters_mut(|filters| filters.insert(&filter, mailbox.number, Arc::clone(mailbox)));
        Ok(qos)
    }

    /// Counts one more user of the readers of these topics.
    fn use_readers(&self, topics: Vec<Arc<str>>) -> Vec<(Arc<str>, Arc<Reader>)> {
        let mut readers = self.readers();
        let mut used = |topic: Arc<str>| {
            let (reader, users) = readers.entry(Arc::clone(&topic)).or_default();
            *users += 1;
            (topic, Arc::clone(reader))
        };
        topics.into_iter().map(&mut used).collect()
    }

    /// Counts one user less.
    fn leave_readers(&self, topics: &[Arc<str>]) {
        let mut readers = self.readers();
        for topic in topics {
            let Some((_, users)) = readers.get_mut(topic) else { continue };
            *users -= 1;
            if *users == 0 {
                readers.remove(topic);
            }
        }
    }

    /// The topics that a client reads, but for shared subscriptions.
    fn topics(&self, filters: &[String]) -> Vec<Arc<str>> {
        let own = filters.iter().filter(|filter| shared::parts(filter).is_none());
        let mut topics: Vec<_> = own.flat_map(|filter| self.rules.topics(filter)).collect();
        topics.sort();
        topics.dedup();
        topics
    }

    /// Adds the subscriptions of a client to what operators see of it.
    pub(crate) fn describe(&self, mailbox: &Mailbox, mut info: ClientInfo) -> ClientInfo {
        for filter in mailbox.filters() {
            let (group, shown) = match shared::parts(&filter) {
                Some((name, plain)) => {
                    (shared::group(name, plain), shared::selected(&self.rules, plain))
                }
                None => (String::new(), Filter::tag(&filter)),
            };
            for topic in self.rules.topics(shared::plain(&filter)) {
                info = info.subscribe(&group, &*topic, &shown);
            }
        }
        info
    }

    /// Where a client is in all queues that it reads.
    pub(crate) fn places(&self, mailbox: &Mailbox) -> Places {
        let mut places = mailbox.unfinished();
        for topic in self.topics(&mailbox.filters()) {
            if let Some(reader) = self.reader(&topic) {
                let next = reader.next();
                places.extend(mailbox.places(&topic, &next));
                for (queue, id) in &*reader.topic_ids() {
                    if let Some(place) = places.get_mut(&queue.to_string()) {
                        place.topic_id.get_or_insert(*id);
                    }
                }
            }
        }
        places
    }

    /// Where all shared readers are.
    pub(crate) fn read(&self) -> BTreeMap<String, u64> {
        let readers: Vec<_> =
            self.readers().values().map(|(reader, _)| Arc::clone(reader)).collect();
        let mut read = BTreeMap::new();
        for reader in readers {
            read.extend(reader.next().iter().map(|(queue, next)| (queue.to_string(), *next)));
        }
        read
    }

    /// Continues subscriptions of an earlier connection at these places. `is_unsure`: later messages may have
    /// been sent, too. `at_ms`: when the places were noted.
    pub(crate) async fn resume(
        mqtt: &Arc<Mqtt>,
        identity: &Identity,
        mailbox: &Arc<Mailbox>,
        subscriptions: Vec<Wanted>,
        places: Places,
        is_unsure: bool,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let filters: Vec<_> = subscriptions.iter().map(|wanted| wanted.filter.clone()).collect();
        let reading = Mqtt::read_for(mqtt, &filters).await;
        let reading =
            reading.map_err(|error| Refusal::new(Reason::Unavailable, error.to_string()))?;
        mailbox.resume(&places, is_unsure);
        for (topic, reader) in &reading.readers {
            mailbox.resume_topic(topic, &reader.next());
        }
        for mut wanted in subscriptions {
            if shared::parts(&wanted.filter).is_some() {
                mailbox.subscribe(wanted.clone())?;
                let feeder = shared::resume(mqtt, identity.clone(), mailbox, wanted.clone()).await;
                mailbox.feed(&wanted.filter, feeder);
                continue;
            }
            let start = &mut wanted.start;
            start.since.retain(|queue, since| places.get(queue).is_none_or(|at| at.next < *since));
            if start.since_ms == 0 {
                start.since_ms = at_ms;
                places.keys().filter_map(|name| record::queue(name)).for_each(|it| start.know(&it));
            }
            let kept = wanted.is_owed_kept.then(|| Subscribing::new(mailbox));
            Mqtt::subscribe(mqtt, identity, mailbox, wanted.clone()).await?;
            if let Some(kept) = kept {
                kept.finish(mqtt, wanted).await;
            }
        }
        for queue in places.keys().filter_map(|name| record::queue(name)) {
            mqtt.check_topic(mailbox, &queue);
        }
        reading.readers.iter().for_each(|(_, reader)| mailbox.join(&reader.next()));
        Ok(())
    }

    /// Lets a session begin anew in a queue whose topic was created again while the session was offline.
    fn check_topic(&self, mailbox: &Mailbox, queue: &Queue) {
        let Some(known) = mailbox.topic_id(queue) else { return };
        let routed = ringmq::gateway::routed_topic_id(&self.client, queue);
        let Some(routed) = routed.filter(|routed| *routed != known) else { return };
        let Some(reader) = self.reader(&queue.topic) else {
            return mailbox.renew(queue, routed, u64::MAX);
        };
        let next = reader.next();
        // A reader that is still in the old topic tells all clients with the first new message.
        let read = reader.topic_ids().get(queue).copied();
        mailbox.renew(queue, read.unwrap_or(routed), next.get(queue).copied().unwrap_or(u64::MAX));
    }

    fn filters_mut(&self, change: impl FnOnce(&mut Tree<Arc<Mailbox>>)) {
        change(&mut self.filters.write().expect("nothing panics with it locked"));
    }

    /// Ends subscriptions. Returns for each filter whether there was one.
    pub(crate) fn unsubscribe(&self, mailbox: &Mailbox, filters: &[String]) -> Vec<bool> {
        let end = |filter: &String| {
            let had = mailbox.unsubscribe(filter);
            if had && shared::parts(filter).is_none() {
                self.filters_mut(|filters| filters.remove(filter, mailbox.number));
                self.leave_readers(&self.rules.topics(filter));
            }
            mailbox.remove_suspended(filter) || had
        };
        filters.iter().map(end).collect()
    }

    /// The name of a message for clients of MQTT.
    pub(crate) fn name(&self, record: &Record) -> Option<String> {
        self.rules.name(record.topic(), record.tag(), record.property(NAME))
    }

    /// Returns what makes messages for subscribers of records and their names.
    fn deliveries(&self) -> impl FnMut(&Record, String) -> Arc<Delivery> {
        let mut clocks: BTreeMap<Arc<str>, i64> = BTreeMap::new();
        move |record, name| {
            let ahead_ms = clocks
                .entry(Arc::clone(record.queue().host()))
                .or_insert_with_key(|broker| ringmq::gateway::clock_ahead_ms(&self.client, broker));
            let mut delivery = Delivery::read(record, name);
            delivery.stored_ms =
                unix_ms(record.stored_at()).unsigned_abs().saturating_sub_signed(*ahead_ms);
            Arc::new(delivery)
        }
    }

    /// Adds the queues that are new to a reader, each with the offset at which it begins.
    pub(crate) fn discover(&self, next: &mut HashMap<Queue, u64>, queues: Vec<(Queue, u64)>) {
        for (queue, offset) in queues {
            if let Entry::Vacant(new) = next.entry(queue) {
                self.clients().values().for_each(|mailbox| mailbox.discover(new.key(), offset));
                new.insert(offset);
            }
        }
    }

    /// Tells all clients if a record is the first of a topic that was created again.
    fn note_topic(&self, reader: &Reader, record: &Record) {
        let (queue, id) = (record.queue(), ringmq::gateway::topic_id(record));
        let mut ids = reader.topic_ids();
        if ids.get(queue) != Some(&id) && ids.insert(queue.clone(), id).is_some() {
            reader.indexes.forget(queue);
            self.clients().values().for_each(|mailbox| mailbox.renew(queue, id, record.offset()));
        }
    }

    /// Hands messages to the clients that subscribe to them.
    pub(crate) fn deliver(&self, reader: &Reader, records: &[Record]) {
        let (mut next, mut delivery) = (reader.next(), self.deliveries());
        for record in records {
            self.note_topic(reader, record);
            match next.get_mut(record.queue()) {
                Some(next) => {
                    if record.offset() < *next {
                        reader.indexes.forget(record.queue());
                    }
                    *next = record.offset() + 1;
                }
                None => {
                    self.discover(&mut next, vec![(record.queue().clone(), record.offset())]);
                    next.insert(record.queue().clone(), record.offset() + 1);
                }
            }
            let Some(name) = self.name(record) else {
                self.figures.mqtt_unnamed.fetch_add(1, Relaxed);
                continue;
            };
            let mut found = BTreeMap::new();
            let filters = self.filters.read().expect("nothing panics with it locked");
            filters.find(&name, &mut |number, mailbox| {
                found.insert(number, mailbox);
            });
            if found.is_empty() {
                continue;
            }
            let delivery = delivery(record, name);
            found.values().for_each(|mailbox| mailbox.offer(&delivery));
        }
    }

    fn reader(&self, topic: &str) -> Option<Arc<Reader>> {
        self.readers().get(topic).map(|(reader, _)| Arc::clone(reader))
    }

    /// Passes over what a session has missed from this offset on, and does not want.
    async fn skip(&self, mailbox: &Mailbox, queue: &Queue, offset: u64) -> Option<Pull> {
        if let Some(last) = mailbox.last_unfinished(queue).filter(|last| offset <= *last) {
            // No filter may match these any more.
            return Some(Pull { offset, count: PULL_MAX.min((last - offset + 1) as usize) });
        }
        let reader = self.reader(&queue.topic)?;
        // A subscription that is added meanwhile begins here at the earliest.
        let shared = reader.next().get(queue).copied().filter(|shared| offset < *shared)?;
        let filters = mailbox.missed_filters(queue)?;
        let pull = reader.indexes.find(self, (queue, offset..shared), &filters).await?;
        mailbox.pass(queue, offset..pull.offset);
        Some(pull)
    }

    /// The first offset that a session may want in a queue of which it has had nothing.
    async fn first_wanted(&self, mailbox: &Mailbox, queue: &Queue) -> Option<u64> {
        let (mut offsets, mut times) = (Vec::new(), Vec::new());
        for wanted in mailbox.subscriptions().into_iter().filter(|it| !it.is_suspended) {
            match wanted.start.of(queue) {
                _ if !self.topics(&[wanted.filter]).contains(&queue.topic) => {}
                Since::Offset(offset) => offsets.push(offset),
                Since::Ms(ms) => times.push(Duration::from_millis(ms).saturating_sub(CLOCK_SKEW)),
            }
        }
        if let Some(first) = times.into_iter().min() {
            let time = SeekTo::Time(UNIX_EPOCH.checked_add(first)?);
            offsets.push(self.admin.find_offset(queue, time).await.ok()?);
        }
        offsets.into_iter().min()
    }

    /// Reads the log for a client that was offline, or too slow for the shared reader.
    pub(crate) async fn catch_up(
        mqtt: &Mqtt,
        mailbox: &Arc<Mailbox>,
        queue: &Queue,
        mut offset: u64,
    ) -> ringmq::Result<()> {
        let topic_id = mailbox.topic_id(queue);
        // Then `offset` counts in the old topic.
        let is_renewed = || {
            mqtt.check_topic(mailbox, queue);
            mailbox.topic_id(queue) != topic_id
        };
        if offset == 0 && mailbox.is_unplaced(queue) {
            offset = mqtt.first_wanted(mailbox, queue).await.unwrap_or(0);
        }
        let pull = mqtt.skip(mailbox, queue, offset).await;
        let Pull { offset, count } = pull.unwrap_or(Pull { offset, count: PULL_MAX });
        if is_renewed() {
            return Ok(());
        }
        if count == 0 {
            mqtt.hand_over(mailbox, queue, Vec::new(), (offset, u64::MAX));
            return Ok(());
        }
        // The semaphore is never closed.
        let _place = mqtt.catching_up.acquire().await;
        let drops = &mqtt.figures.drops;
        let (records, (next_offset, end), dropped) =
            match ringmq::gateway::pull_limited(&mqtt.admin, queue, offset, count).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    let Ok(Some(gone)) = mqtt.admin.gone(queue).await else { return Err(error) };
                    mailbox.give_up(gone.queue());
                    return Ok(());
                }
                Err(error) => {
                    let next = drops.skip_corrupt(Protocol::Mqtt, queue, error)?;
                    (Vec::new(), (next, u64::MAX), next - offset)
                }
                Ok(None) => {
                    mailbox.pause(&queue.broker, THROTTLED_PAUSE);
                    return Ok(());
                }
                Ok(Some(pulled)) => {
                    let offsets = (pulled.next_offset, pulled.max_offset);
                    let deleted = pulled.min_offset.saturating_sub(offset);
                    drops.record(Protocol::Mqtt, DropReason::Deleted, deleted, queue);
                    (pulled.records, offsets, deleted)
                }
            };
        if is_renewed() {
            return Ok(());
        }
        mailbox.pass(queue, offset..offset + dropped);
        mqtt.figures.mqtt_reread.fetch_add(records.len() as u64, Relaxed);
        let mut delivery = mqtt.deliveries();
        let named = |record: &Record| Some(delivery(record, mqtt.name(record)?));
        let read = records.iter().filter_map(named).collect();
        mqtt.hand_over(mailbox, queue, read, (next_offset, end));
        Ok(())
    }

    /// Gives a client what was read for it up to `next_offset`, in a queue that ends at `end`.
    fn hand_over(
        &self,
        mailbox: &Mailbox,
        queue: &Queue,
        read: Vec<Arc<Delivery>>,
        (next_offset, end): (u64, u64),
    ) {
        let Some(reader) = self.reader(&queue.topic) else {
            // The client has no subscription to the topic any more.
            return match mailbox.last_unfinished(queue) {
                Some(last) => _ = mailbox.catch_up(queue, read, next_offset, end.min(last + 1)),
                None => mailbox.give_up(queue),
            };
        };
        let next = reader.next();
        // A reader that began while the queue's broker was offline does not know the queue. It will not
        // bring what is there already.
        let unknown = if next_offset < end { end } else { 0 };
        let shared = next.get(queue).copied().unwrap_or(unknown);
        let dropped = mailbox.catch_up(queue, read, next_offset, shared);
        self.figures.drops.record(
            Protocol::Mqtt,
            DropReason::SlowClient,
            dropped,
            &mailbox.client(),
        );
    }
}
