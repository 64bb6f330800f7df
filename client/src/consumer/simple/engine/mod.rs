//! Requests for messages, to the shards.
//!
//! A call of `receive` asks the shards one after the other. If none has a message, a long poll
//! waits at each of them. Each request is a task of its own, and messages that it brings are kept
//! for the next call, so a dropped `receive` loses nothing. A shard with a waiting long poll has no
//! messages and is not asked. The exception is a shard whose last answer was full: it has more, so
//! every call asks it.
//!
//! Invariants:
//! - calls that follow each other get the messages of a shard in the order in which it hands them
//!   out (see [`Requests`]);
//! - a poll that waits when a message arrives gets it in the same write that stores it;
//! - a message whose invisible time is half over is not handed out any more, but given back;
//! - a message that nobody was handed loses no attempt: it is given back uncounted.

mod ending;
mod prefetch;

use super::Settings;
use super::places::{TopicShard, TopicShardKey, TopicShards, by_priority};
use super::receipts::Receipts;
use super::received::{Received, give_back_all};
use super::requests::{Kind, Outcome, Requests};
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::connection::{Answer, Connection, Request};
use crate::consumer::begin::{Beginnings, MOMENT};
use crate::consumer::{ConsumeFrom, Missed, MissedCause};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::Pool;
use crate::queues::{AT_FIRST, AT_LAST};
use crate::race::{HEAD_START, side_by_side};
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::route::{Routes, TopicRoute};
use crate::rpc::Asker;
use crate::trace::Trace;
use crate::types::Queue;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Pop, PopAnswer, PopArgs, PopQueue, Receipt};
use ringmq_schema::record;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;

/// How long a long poll waits at the broker.
const POLL: Duration = Duration::from_secs(15);
/// Most bytes of an answer.
const BYTES: u32 = 4 << 20;
/// `start` of a `Pop` from where the queues ended when the group began in the topic.
const AT_BEGIN: i64 = -3;
/// Pause before a shard is asked again that was not ready.
const BEGIN_PAUSE: Duration = Duration::from_millis(20);
/// Pause after a failed long poll, and while a topic has no queues.
const PAUSE: Duration = Duration::from_millis(200);
/// How long lower priorities wait for a place that does not respond, unless another one is late already.
const PRIORITY_PATIENCE: Duration = Duration::from_secs(2);

/// See the module.
pub(super) struct Engine {
    pub(super) settings: Settings,
    pub(super) routes: Arc<Routes>,
    pub(super) asker: Asker,
    beginnings: Beginnings,
    pub(super) receipts: Receipts,
    places: TopicShards,
    pub(super) trace: Option<Arc<Trace>>,
    /// Has a receiver for each message that the application holds.
    pub(super) in_process: watch::Sender<()>,
    state: Mutex<State>,
    /// Notified when messages arrived, a request ended, or the consumer was closed.
    changed: Notify,
    runtime: Handle,
}

/// A connection, or room for one. Locked while it is opened.
type Slot = Arc<tokio::sync::Mutex<Option<Arc<Connection>>>>;

/// How a group has begun at a place.
#[derive(Debug, Clone, Copy)]
struct Begun {
    /// Id of the group there.
    group_id: u32,
    /// The start of the broker to which this applies.
    instance: u64,
    /// The broker knows where queues ended when the group began in the topic.
    has_begun: bool,
}

#[derive(Default)]
struct State {
    ready: VecDeque<Received>,
    /// Connections of this consumer only. Closing them ends the waiting long polls.
    connections: HashMap<(Arc<str>, u16), Slot>,
    /// Places where the group has begun.
    begun: HashMap<TopicShardKey, Begun>,
    requests: Requests,
    /// Until when a rate limit holds back a priority topic on a broker. Nobody asks for it meanwhile: a lower
    /// priority would get what the limit allows next.
    throttled: HashMap<(Arc<str>, u32), Instant>,
    /// Places whose last request got no response.
    unresponsive: HashSet<TopicShardKey>,
    rotation: usize,
    tasks: JoinSet<()>,
    /// No `receive` has begun since the last `rest`.
    is_resting: bool,
    /// A task releases the messages that streams leave waiting.
    has_sweeper: bool,
    is_closed: bool,
    /// How closing ended in the first stage of a shutdown.
    drained: Option<Result<()>>,
}

/// Counts a call as long as this exists.
struct Counted<'a> {
    engine: &'a Engine,
    count: fn(&mut Requests) -> &mut usize,
}

impl Counted<'_> {
    fn begin(engine: &Engine, count: fn(&mut Requests) -> &mut usize) -> Counted<'_> {
        *count(&mut engine.lock().requests) += 1;
        Counted { engine, count }
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        *(self.count)(&mut self.engine.lock().requests) -= 1;
    }
}

impl Engine {
    pub(super) fn new(client: &Client, settings: Settings) -> Arc<Engine> {
        let (pool, limit) = (client.inner.pool(), client.inner.request_timeout());
        let asker = Asker { pool: Arc::clone(&pool), limit };
        let engine = Arc::new(Engine {
            beginnings: Beginnings::new(&settings.group, settings.from, asker.clone()),
            settings,
            routes: client.inner.routes(),
            asker,
            receipts: Receipts::new(pool, limit),
            places: TopicShards::default(),
            trace: client.inner.trace().cloned(),
            in_process: watch::Sender::new(()),
            state: Mutex::default(),
            changed: Notify::new(),
            runtime: Handle::current(),
        });
        client.inner.register(&engine);
        engine
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics with it locked")
    }

    fn places(&self) -> Arc<Vec<Arc<TopicShard>>> {
        self.places.get(&self.settings, &self.routes)
    }

    /// Begins the group at every place where it has not begun yet.
    pub(super) fn begin_all(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for subscription in &self.settings.subscriptions {
                self.routes.get(&subscription.topic).await?;
            }
            let topics = self.settings.subscriptions.iter().map(|subscription| &subscription.topic);
            self.beginnings.begin(&self.routes, topics).await?;
            self.places.forget();
            let places = self.places();
            let mut beginning = Vec::new();
            for place in places.iter() {
                beginning.push(self.begin_soon(place));
            }
            let (mut any, mut first) = (false, None);
            let begun = side_by_side(beginning, MOMENT, |begun| {
                any |= begun.is_ok();
                if let Err(error) = begun {
                    first.get_or_insert(error);
                }
                any
            });
            // On a broker that is away or silent, the group begins with the next request to it.
            begun.await;
            match first {
                Some(error) if !any || !error.is_retryable() => Err(error),
                _ => Ok(()),
            }
        })
    }

    /// Begins the group at a place. Repeats this while the shard does not know the topic or the
    /// group yet.
    async fn begin_soon(&self, place: &TopicShard) -> Result<Begun> {
        let deadline = Instant::now() + self.asker.limit;
        loop {
            match self.begin(place).await {
                Err(error)
                    if error.is_retryable()
                        && error.kind() != ErrorKind::Unreachable
                        && Instant::now() < deadline =>
                {
                    tokio::time::sleep(error.retry_after().unwrap_or(BEGIN_PAUSE)).await;
                }
                ended => return ended,
            }
        }
    }

    /// Begins the group at a place.
    async fn begin(&self, place: &TopicShard) -> Result<Begun> {
        if let Some(begun) = self.lock().begun.get(&place.key())
            && begun.instance == place.instance
        {
            return Ok(*begun);
        }
        let group_id = self.asker.group_id(&place.broker, &self.settings.group).await?;
        let has_begun = self.begin_at(place, group_id).await?;
        let mut queues = Vec::new();
        if let ConsumeFrom::Time(_) = self.settings.from {
            let at_ms = self.settings.from.at_ms();
            let wanted: Vec<_> = place.queues.keys().map(|q| (place.topic_id, *q, at_ms)).collect();
            for found in self.asker.search(&place.broker, place.shard, &wanted).await? {
                match Status::from_code(found.status()) {
                    Status::Ok => {
                        queues.push(PopQueue::new(found.queue(), 0, found.offset() as i64));
                    }
                    status => return Err(Error::of_status("search offsets", status)),
                }
            }
        }
        let begun = Begun { group_id, instance: place.instance, has_begun };
        self.ask(place, begun, &queues, 0, Duration::ZERO).await?;
        self.lock().begun.insert(place.key(), begun);
        Ok(begun)
    }

    /// Begins the group in the topic at the broker, if it starts at the last message. Returns
    /// whether the broker knows where the queues ended then.
    async fn begin_at(&self, place: &TopicShard, group_id: u32) -> Result<bool> {
        if self.settings.from != ConsumeFrom::Last {
            return Ok(false);
        }
        let route = self.routes.known(&place.topic);
        match route.as_ref().and_then(|route| route.master(&place.broker)) {
            Some(broker) => self.beginnings.begin_at(broker, &place.topic, group_id).await,
            None => {
                let text = "the topic's route does not name the broker at the moment";
                Err(Error::new(ErrorKind::Unreachable, "receive", text).on(place.name()))
            }
        }
    }

    /// Returns a connection of this consumer only.
    async fn connection(&self, place: &TopicShard) -> Result<Arc<Connection>> {
        let slot = {
            let mut state = self.lock();
            let key = (Arc::clone(&place.broker), place.shard);
            Arc::clone(state.connections.entry(key).or_default())
        };
        let mut slot = slot.lock().await;
        let pool: &Pool = &self.asker.pool;
        if let Some(connection) = slot.as_ref()
            && !connection.is_closed()
            && pool.is_current(&place.broker, connection)
        {
            return Ok(Arc::clone(connection));
        }
        let connection = pool.open(&place.broker, place.shard).await?;
        // Checked after opening: either `stop` sees the connection, or this sees that the consumer
        // is closed.
        if let Some(earlier) = slot.replace(Arc::clone(&connection)) {
            earlier.close(moved());
        }
        if self.lock().is_closed {
            connection.close(Error::closed("receive"));
            return Err(Error::closed("receive"));
        }
        Ok(connection)
    }

    async fn ask(
        &self,
        place: &TopicShard,
        begun: Begun,
        queues: &[PopQueue],
        max_records: u32,
        wait: Duration,
    ) -> Result<Answer> {
        let connection = self.connection(place).await?;
        let address = connection.address();
        tokio::select! {
            biased;
            answer = self.ask_on(&connection, place, begun, queues, max_records, wait) => answer,
            // A master that hangs would keep the request until its time is over.
            () = self.asker.pool.leaves(&place.broker, 0, &address) => {
                connection.close(moved());
                Err(moved().on(place.name()))
            }
        }
    }

    /// A request for no messages ends the long polls on its connection.
    async fn ask_on(
        &self,
        connection: &Connection,
        place: &TopicShard,
        begun: Begun,
        queues: &[PopQueue],
        max_records: u32,
        wait: Duration,
    ) -> Result<Answer> {
        let keep_unwanted = self.settings.keep_unwanted && !place.filter.is_all();
        if keep_unwanted && !connection.keeps_unwanted() {
            let text = "the broker is too old to keep messages for other filters: upgrade it to 0.2.0 or later";
            return Err(Error::new(ErrorKind::Unsupported, "receive", text).on(place.name()));
        }
        let request = Request::new(Opcode::Pop, "receive").shard(place.shard);
        let start = match self.settings.from {
            ConsumeFrom::Last if begun.has_begun => AT_BEGIN,
            ConsumeFrom::Last => AT_LAST,
            // Queues that are added later have no earlier messages.
            ConsumeFrom::First | ConsumeFrom::Time(_) => AT_FIRST,
        };
        let own = place.priority.filter(|_| queues.is_empty()).map(|_| {
            place.queues.keys().map(|id| PopQueue::new(*id, 0, start)).collect::<Vec<_>>()
        });
        let queues = own.as_ref().map_or(queues, |own| own);
        let called = connection.call(request, wait + self.asker.limit, |fbb| {
            let tags = place.filter.hashes().map(|hashes| fbb.create_vector(&hashes));
            let sql = place.filter.sql_text().map(|text| fbb.create_string(text));
            let binds_by = self.settings.binds_by.map(|name| fbb.create_string(name));
            let args = PopArgs {
                group: begun.group_id,
                topic: place.topic_id,
                queues: Some(fbb.create_vector(queues)),
                start,
                tags,
                sql,
                max_records,
                max_bytes: BYTES,
                invisible_ms: self.settings.invisible.as_millis() as u32,
                wait_ms: wait.as_millis() as u32,
                keep_unwanted,
                end_waiting: max_records == 0,
                binds_by,
            };
            Pop::create(fbb, &args)
        });
        let answer = called.await.map_err(|error| error.on(place.name()))?;
        let table = answer.read::<PopAnswer<'_>>("receive")?;
        let missed = table.missed().into_iter().flatten().filter_map(|missed| {
            let queue = (**place.queues.get(&missed.queue())?).clone();
            let is_damaged = missed.status() == Status::Corrupt.code();
            let cause = if is_damaged { MissedCause::Damaged } else { MissedCause::Expired };
            Some(Missed { queue, offsets: missed.from()..missed.to(), cause })
        });
        self.settings.on_missed.tell(missed);
        Ok(answer)
    }

    /// Asks a shard in a task of its own, which keeps the messages. The result is their number.
    fn spawn_pop(
        self: &Arc<Self>,
        place: &Arc<TopicShard>,
        max: usize,
        wait: Duration,
    ) -> oneshot::Receiver<Result<usize>> {
        let (done, answered) = oneshot::channel();
        let (engine, place) = (Arc::clone(self), Arc::clone(place));
        let kind = if wait.is_zero() { Kind::Brief } else { Kind::Poll };
        let mut state = self.lock();
        state.requests.begin(&place.key(), kind);
        while state.tasks.try_join_next().is_some() {}
        state.tasks.spawn(async move {
            let brought = match engine.pop(&place, max, wait).await {
                Ok((received, outcome)) => engine.keep(&place, kind, received, outcome).await,
                Err(error) => {
                    if error.status().is_none() {
                        engine.lock().unresponsive.insert(place.key());
                    }
                    engine.refresh(&place, &error).await;
                    if kind == Kind::Poll {
                        tracing::debug!(%error, "a long poll failed");
                        tokio::time::sleep(PAUSE).await;
                    }
                    engine.lock().requests.end(&place.key(), kind, Outcome::Failed);
                    Err(error)
                }
            };
            engine.release_if_resting();
            engine.changed.notify_waiters();
            // The caller may have been dropped.
            let _ = done.send(brought);
        });
        answered
    }

    /// Waits for the brief request of a call that was dropped, or for a release. Returns whether
    /// there was one.
    async fn await_brief(&self, place: &TopicShardKey) -> bool {
        if !self.lock().requests.is_busy(place) {
            return false;
        }
        let ended = async {
            loop {
                let changed = self.changed.notified();
                if !self.lock().requests.is_busy(place) {
                    return;
                }
                changed.await;
            }
        };
        if tokio::time::timeout(HEAD_START, ended).await.is_err() {
            self.lock().requests.note_silent(place);
        }
        true
    }

    /// Refreshes the route after a refusal that a newer route may solve.
    async fn refresh(&self, place: &TopicShard, error: &Error) {
        use Status as S;
        if let Some(S::UnknownTopic | S::UnknownQueue | S::UnknownGroup | S::NotMaster) =
            error.status()
        {
            self.lock().begun.remove(&place.key());
            // The known route stays valid while no name server answers.
            let _ = self.routes.refresh(&place.topic).await;
            self.places.forget();
        }
    }

    async fn pop(
        self: &Arc<Self>,
        place: &Arc<TopicShard>,
        max: usize,
        wait: Duration,
    ) -> Result<(Vec<Received>, Outcome)> {
        let begun = self.begin(place).await?;
        let group_id = begun.group_id;
        let answer = self.ask(place, begun, &[], max as u32, wait).await?;
        // The invisible time began when the broker recorded it, just before it answered.
        let until = Instant::now() + self.settings.invisible;
        let table = answer.read::<PopAnswer<'_>>("receive")?;
        if place.priority.is_some() && table.throttled_ms() > 0 {
            let resume = Instant::now() + Duration::from_millis(table.throttled_ms().into());
            self.lock().throttled.insert((Arc::clone(&place.broker), place.topic_id), resume);
        }
        let run = answer.run();
        let is_full = table.records().is_some_and(|records| records.len() >= max.max(1))
            || run.len() >= BYTES as usize / 2;
        let (mut at, mut received) = (0, Vec::new());
        for popped in table.records().into_iter().flatten() {
            let (end, _) = record::read_one(&run, at)
                .map_err(|error| Error::protocol("receive", error).on(place.name()))?;
            let bytes = run.slice(at..end);
            at = end;
            let receipt =
                Receipt::new(place.topic_id, popped.queue(), popped.offset(), popped.nonce());
            let arrived;
            let queue = match place.queues.get(&popped.queue()) {
                Some(queue) => queue,
                None => {
                    arrived = Box::pin(self.arrived(place, popped.queue())).await?;
                    &arrived
                }
            };
            match Record::verify(queue, place.shard, bytes) {
                Ok(record) if place.filter.matches(record.tag()) => {
                    let record = record.on_attempt(u32::from(popped.attempt()));
                    let record = record.received_by(&self.asker);
                    let (place, engine) = (Arc::clone(place), Arc::clone(self));
                    received.push(Received::new(record, receipt, group_id, place, until, engine));
                }
                // Another tag with the same hash: the group's filter does not select it.
                Ok(_) => self.receipts.ack_unseen(place.ack_target(group_id), receipt),
                // It is delivered again until its attempts are used up.
                Err(error) => {
                    let offset = popped.offset();
                    tracing::error!(%queue, offset, %error, "a message cannot be read");
                }
            }
        }
        Ok((received, if is_full { Outcome::Full } else { Outcome::Drained }))
    }

    /// A queue that has come to a shard since the pop was sent. Its route is on the way.
    async fn arrived(&self, place: &TopicShard, number: u32) -> Result<Arc<Queue>> {
        let find = |route: &TopicRoute| route.queue_at(&place.broker, number);
        let deadline = Instant::now() + self.asker.limit;
        let route =
            self.routes.get_until(&place.topic, deadline, |route| find(route).is_some()).await?;
        find(&route).map(Arc::new).ok_or_else(|| route.nobody_there())
    }

    /// Ends a request, and keeps its messages for the next call. Returns their number.
    async fn keep(
        &self,
        place: &TopicShard,
        kind: Kind,
        received: Vec<Received>,
        outcome: Outcome,
    ) -> Result<usize> {
        {
            // In one step: the call that takes the messages finds the place free.
            let mut state = self.lock();
            state.requests.end(&place.key(), kind, outcome);
            state.unresponsive.remove(&place.key());
            if !state.is_closed {
                let count = received.len();
                state.ready.extend(received);
                if place.priority.is_some() {
                    // Long polls may have brought messages of several priorities.
                    let ready = state.ready.make_contiguous();
                    ready
                        .sort_by_key(|it| std::cmp::Reverse(it.place.priority.unwrap_or(u32::MAX)));
                }
                return Ok(count);
            }
        }
        give_back_all(&self.receipts, received).await;
        Err(self.closed())
    }

    pub(super) fn take(self: &Arc<Self>, max: usize) -> Vec<Received> {
        let mut state = self.lock();
        let mut late = Vec::new();
        let mut taken = Vec::with_capacity(max.min(state.ready.len()));
        let half_over = Instant::now() + self.settings.invisible / 2;
        while taken.len() < max
            && let Some(message) = state.ready.pop_front()
        {
            if message.until() >= half_over {
                taken.push(message.handed_out());
            } else {
                late.push(message);
            }
        }
        self.give_back_later(&mut state, late);
        taken
    }

    /// When the place may be asked again, if a rate limit holds it back. That time may have passed: only the
    /// next round, which begins with the highest priority, forgets it.
    fn resume_of(&self, place: &TopicShard) -> Option<Instant> {
        place.priority?;
        self.lock().throttled.get(&(Arc::clone(&place.broker), place.topic_id)).copied()
    }

    /// Counts on, for the next place in turn.
    fn turn(&self) -> usize {
        let mut state = self.lock();
        state.rotation = state.rotation.wrapping_add(1);
        state.rotation
    }

    /// Returns at most `max` messages. Each request asks for `pop_max`.
    pub(super) async fn receive(
        self: &Arc<Self>,
        max: usize,
        pop_max: usize,
        wait: Duration,
    ) -> Result<Vec<Received>> {
        self.asker.pool.check_open("receive")?;
        let wait = crate::deadline::capped(wait);
        let deadline = Instant::now() + wait;
        let mut retry = RetryDeadline::new(wait);
        let _call = Counted::begin(self, |requests| &mut requests.calls);
        self.lock().is_resting = false;
        loop {
            let routes = self.routes.changes();
            let places = self.places();
            let (mut failed, mut brought) = (Vec::new(), 0);
            let has_priorities = places.iter().any(|place| place.priority.is_some());
            let ranked =
                if has_priorities { by_priority(&places, self.turn()) } else { Vec::new() };
            self.lock().throttled.retain(|_, resume| *resume > Instant::now());
            for at in 0..places.len() {
                let taken = self.take(max);
                if !taken.is_empty() {
                    return Ok(taken);
                }
                self.check_open()?;
                let place = ranked.get(at).unwrap_or_else(|| &places[self.turn() % places.len()]);
                let key = place.key();
                if self.await_brief(&key).await && !self.lock().ready.is_empty() {
                    brought += 1;
                    continue;
                }
                if self.resume_of(place).is_some() || !self.lock().requests.may_ask(&key) {
                    continue;
                }
                let popping = self.spawn_pop(place, pop_max, Duration::ZERO);
                let is_ranked = place.priority.is_some() && !self.lock().requests.has_silent();
                let patience = if is_ranked { PRIORITY_PATIENCE } else { HEAD_START };
                match tokio::time::timeout(patience, popping).await {
                    Ok(Ok(Ok(count))) => brought += count,
                    Ok(Ok(Err(error))) => failed.push(error),
                    Ok(Err(_)) => return Err(self.closed()),
                    // Asks the other places meanwhile.
                    Err(_) => self.lock().requests.note_silent(&key),
                }
            }
            let taken = self.take(max);
            if !taken.is_empty() {
                return Ok(taken);
            }
            self.check_open()?;
            let left = deadline.saturating_duration_since(Instant::now());
            match failed.pop() {
                Some(error) if failed.len() + 1 == places.len() || !error.is_retryable() => {
                    retry.after(error).await?;
                    continue;
                }
                _ if left.is_zero() => return Ok(Vec::new()),
                // Another call took the messages. There may be more.
                _ if brought > 0 => continue,
                _ => {}
            }
            let until = places
                .iter()
                .filter_map(|place| self.resume_of(place))
                .fold(deadline, Instant::min);
            let open: Vec<_> =
                places.iter().filter(|place| self.resume_of(place).is_none()).cloned().collect();
            let taken = self.wait(&open, max, pop_max, until, routes).await?;
            if !taken.is_empty() {
                return Ok(taken);
            }
        }
    }

    /// Waits with long polls at all places, until a message comes, the time is over, all
    /// requests have ended, or the `routes` from which the places were taken change.
    async fn wait(
        self: &Arc<Self>,
        places: &[Arc<TopicShard>],
        max: usize,
        pop_max: usize,
        deadline: Instant,
        mut routes: watch::Receiver<u64>,
    ) -> Result<Vec<Received>> {
        let _waiting = Counted::begin(self, |requests| &mut requests.waiting);
        places.iter().for_each(|place| self.lock().requests.forget_failure(&place.key()));
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            // After that, or a request that ends meanwhile would leave its place without a poll.
            self.park(places, pop_max, deadline);
            let taken = self.take(max);
            let (has_requests, has_more) = {
                let state = self.lock();
                let keys = || places.iter().map(|place| place.key());
                (
                    keys().any(|key| state.requests.has_requests(&key)),
                    keys().any(|key| state.requests.has_more(&key)),
                )
            };
            if !taken.is_empty() || has_more {
                return Ok(taken);
            }
            self.check_open()?;
            // Without a place, only a new route can bring messages.
            let until = if places.is_empty() {
                deadline.min(Instant::now() + PAUSE)
            } else if has_requests {
                deadline
            } else {
                return Ok(Vec::new());
            };
            tokio::select! {
                () = changed => {}
                _ = routes.changed() => return Ok(self.take(max)),
                () = tokio::time::sleep_until(until.into()) => return Ok(self.take(max)),
            }
        }
    }

    /// Starts a long poll at each place that may have another.
    fn park(self: &Arc<Self>, places: &[Arc<TopicShard>], max: usize, deadline: Instant) {
        let left = deadline.saturating_duration_since(Instant::now());
        let wait = left.min(POLL).max(Duration::from_millis(1));
        for place in places {
            let wants = {
                let state = self.lock();
                !state.is_closed && state.requests.may_poll(&place.key())
            };
            if wants {
                drop(self.spawn_pop(place, max, wait));
            }
        }
    }

    fn closed(&self) -> Error {
        Error::new(ErrorKind::Closed, "receive", "it was closed").on(self.settings.group.as_str())
    }

    fn check_open(&self) -> Result<()> {
        if self.lock().is_closed { Err(self.closed()) } else { Ok(()) }
    }
}

fn moved() -> Error {
    Error::new(ErrorKind::Unknown, "receive", "the broker has moved to another address")
}
