//! Keeps the record of one session up to date, while its client is connected here.
//!
//! Invariants:
//! - [`Keeper::save`] returns when a record is durable that has everything from before the call. Callers that
//!   come together share one record;
//! - a session that is left stays here until that is durable. So each checkpoint of this gateway knows where
//!   the session is;
//! - whoever lost the session writes nothing, unless the next holder waits for it. A record that was
//!   on its way is ignored, and its client hears nothing of it.

use super::Mqtt;
use super::mailbox::Mailbox;
use super::packet::{Reason, Refusal, Wanted};
use super::qos2::{self, Once};
use super::record::{Places, Stored};
use super::session::Step;
use super::shared::{self, Done};
use ringmq::gateway::Fence;
use ringmq::{Message, MessageId};
use ringmq_gateway_base::compacted::Table;
use ringmq_gateway_base::owners::Owner;
use ringmq_gateway_base::time::now_ms;
use ringmq_schema::names::MQTT_SESSION_TOPIC;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long the earlier connection of a client may take to hand its session over.
pub(crate) const HAND_OVER: Duration = Duration::from_secs(2);
/// For this long after a record was begun that counts, no other connection serves the client: it would wait
/// for the hand-over. The rest of that time is for the message to be stored.
const LEASE: Duration = Duration::from_secs(HAND_OVER.as_secs() / 2);
/// Writes to renew the lease. With a slow broker, each may take longer than the lease.
const RENEWALS_MAX: usize = 3;
/// Far more records than a connection writes after another one has followed it.
const LATE_RECORDS_MAX: u64 = 1 << 20;

/// Who has the session now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lost {
    /// Somebody who waits until it is handed over.
    Wanted,
    /// Somebody who began a new one.
    Gone,
}

#[derive(Default)]
struct State {
    name: String,
    generation: u64,
    sequence: u64,
    /// When the last write began whose record counted.
    confirmed: Option<Instant>,
    expiry: u32,
    once: Once,
    /// Made for the first message of the client.
    fence: Option<Arc<Fence>>,
    /// While the client is not connected: its subscriptions, and where it is.
    still: Option<(Vec<Wanted>, Places)>,
    /// While it is not known yet where the client is: who knows.
    earlier: Option<Arc<Keeper>>,
    /// The offset of the first record that this connection wrote.
    claimed: Option<u64>,
    lost: Option<Lost>,
    has_left: bool,
}

/// See the module.
pub(crate) struct Keeper {
    pub(crate) key: Arc<str>,
    /// The gateway, and the connection there.
    pub(crate) holder: String,
    pub(crate) table: Arc<Table>,
    pub(crate) mailbox: Arc<Mailbox>,
    owner: Option<Owner>,
    state: Mutex<State>,
    /// Messages with quality of service 2 that the client has received, and those of them that a durable
    /// record has. Locked while a message leaves the mailbox for `once`, and while both are read.
    received: Mutex<(u64, u64)>,
    /// Records that were wanted.
    wanted: AtomicU64,
    /// Of these, those that are durable.
    saved: tokio::sync::Mutex<u64>,
    /// The last record, for the next connection at this gateway.
    handed: watch::Sender<Option<Stored>>,
}

impl Keeper {
    pub(crate) fn new(
        key: Arc<str>,
        holder: String,
        table: Arc<Table>,
        mailbox: Arc<Mailbox>,
        owner: Option<Owner>,
    ) -> Keeper {
        let (state, received, wanted, saved) = Default::default();
        Keeper {
            key,
            holder,
            table,
            mailbox,
            owner,
            state,
            received,
            wanted,
            saved,
            handed: watch::Sender::new(None),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics with it locked")
    }

    fn received(&self) -> MutexGuard<'_, (u64, u64)> {
        self.received.lock().expect("nothing panics with it locked")
    }

    /// Takes over from an earlier connection at this gateway.
    pub(crate) fn follow(&self, earlier: Arc<Keeper>) {
        self.state().earlier = Some(earlier);
    }

    /// The last connection at this gateway that has claimed the session, until this one takes over.
    pub(crate) fn earlier(&self) -> Option<Arc<Keeper>> {
        let earlier = self.state().earlier.clone()?;
        let has_claimed = earlier.state().generation > 0;
        if has_claimed { Some(earlier) } else { earlier.earlier() }
    }

    /// Whether its client has gone while its claim may still be in flight. The next connection here repeats that
    /// claim as the same holder. A higher generation could arrive late, and undo what the client has done at
    /// another gateway by then.
    pub(crate) fn is_undecided(&self) -> bool {
        let state = self.state();
        state.has_left && state.confirmed.is_none()
    }

    /// Takes a generation above this one, and above that of an earlier holder.
    pub(crate) fn succeed(&self, generation: u64) {
        let (least, sequence) = self.earlier().map_or((0, 0), |earlier| {
            let state = earlier.state();
            if earlier.holder == self.holder {
                (state.generation, state.sequence + LATE_RECORDS_MAX)
            } else {
                (state.generation + 1, 0)
            }
        });
        let mut state = self.state();
        (state.generation, state.sequence) = (least.max(generation + 1), sequence);
    }

    /// Whether a record of another connection is ignored after one of this connection.
    pub(crate) fn fences(&self, stored: &Stored) -> bool {
        (1..=self.state().generation).contains(&stored.generation)
    }

    /// Continues what a record says.
    pub(crate) fn begin(&self, stored: &Stored, expiry: u32) {
        // What an earlier connection handed over may not be durable.
        self.received().0 += 1;
        let mut state = self.state();
        state.name.clone_from(&stored.name);
        state.expiry = expiry;
        state.once = stored.once.clone().resume();
        state.still = Some((stored.subscriptions.clone(), stored.places.clone()));
        state.earlier = None;
    }

    /// The first record of this connection is at this offset.
    pub(crate) fn claimed(&self, offset: u64) {
        self.state().claimed.get_or_insert(offset);
    }

    /// The table continues in another topic, which has no record of this connection.
    pub(crate) fn unclaim(&self) {
        self.state().claimed = None;
    }

    /// Whether a record at this offset is newer than the first one of this connection.
    pub(crate) fn is_after(&self, offset: u64) -> bool {
        self.state().claimed.is_some_and(|claimed| offset > claimed)
    }

    /// The client is connected, and its mailbox knows where it is.
    pub(crate) fn run(&self) {
        self.state().still = None;
    }

    /// Whether the client is connected, and its mailbox knows where it is.
    pub(crate) fn is_open(&self) -> bool {
        let state = self.state();
        state.still.is_none() && state.earlier.is_none()
    }

    /// Where the client is.
    pub(crate) fn places(&self, mqtt: &Mqtt) -> Places {
        let earlier = {
            let state = self.state();
            if let Some((_, places)) = &state.still {
                return places.clone();
            }
            state.earlier.clone()
        };
        let places = earlier.map_or_else(|| mqtt.places(&self.mailbox), |it| it.places(mqtt));
        // The client may have left meanwhile, which empties its mailbox.
        self.state().still.as_ref().map_or(places, |(_, places)| places.clone())
    }

    /// Where the client is, for a checkpoint. `None`: the places leave out a message whose packet id is not
    /// durable yet, and the next gateway would neither send nor release that message.
    pub(crate) fn durable_places(&self, mqtt: &Mqtt) -> Option<Places> {
        let earlier = self.state().earlier.clone();
        if let Some(earlier) = earlier {
            return earlier.durable_places(mqtt);
        }
        let received = self.received();
        (received.0 == received.1).then(|| self.places(mqtt))
    }

    /// The next record. Makes it part of the count of records.
    pub(crate) fn record(&self, mqtt: &Mqtt, is_connected: bool) -> Stored {
        let received = self.received();
        // Begun before the places are looked up: a later checkpoint is newer.
        let checkpoint = mqtt.sessions.checkpoint();
        let places = self.places(mqtt);
        let mut state = self.state();
        let subscriptions = match &state.still {
            Some((subscriptions, _)) => subscriptions.clone(),
            None => self.mailbox.subscriptions(),
        };
        state.sequence += 1;
        Stored {
            holder: self.holder.clone(),
            generation: state.generation,
            sequence: state.sequence,
            is_connected,
            after: None,
            at_ms: now_ms(),
            expiry: state.expiry,
            owner: self.owner.as_ref().map(|owner| owner.stamp),
            name: state.name.clone(),
            checkpoint,
            subscriptions,
            places,
            once: state.once.begin(),
            received: received.0,
        }
    }

    /// Writes a record. Fails with [`Reason::TakenOver`] if it does not count.
    pub(crate) async fn write(&self, stored: &Stored) -> Result<(), Refusal> {
        let begun = Instant::now();
        let mut message = Message::new(MQTT_SESSION_TOPIC, stored.bytes());
        if let Some(owner) = &self.owner {
            message = owner.mark(message);
        }
        let written = self.table.write(&self.key, message).await;
        let position = written.map_err(|error| {
            Refusal::new(Reason::Unavailable, format!("the session cannot be stored: {error}"))
        })?;
        self.claimed(position.offset);
        self.check_holder(position.offset).await?;
        self.state().confirmed = Some(begun);
        self.state().once.written(&stored.once);
        self.received().1 = stored.received;
        Ok(())
    }

    /// Fails if a later connection has the session. `offset`: of the record that was just written.
    async fn check_holder(&self, offset: u64) -> Result<(), Refusal> {
        let Some(found) = self.table.find(&self.key) else { return Ok(()) };
        let generation = self.state().generation;
        let is_later = |it: &Stored| it.holder != self.holder && it.generation >= generation;
        let Some(later) = Stored::read(&found.value).filter(is_later) else { return Ok(()) };
        let is_wanted = later.after.as_ref() == Some(&self.holder);
        self.lose(if is_wanted { Lost::Wanted } else { Lost::Gone });
        // Compaction would keep the ignored record. Whoever waits for the session writes next anyway.
        if found.position.offset < offset
            && !is_wanted
            && let Err(error) = self.table.put(&self.key, found.value).await
        {
            tracing::warn!(%error, "an outdated record of an MQTT session is not overwritten");
        }
        Err(Refusal::new(Reason::TakenOver, "another connection has the session"))
    }

    /// Makes sure that no other connection serves the client at the moment.
    pub(crate) async fn confirm(&self, mqtt: &Mqtt) -> Result<(), Refusal> {
        for _ in 0..RENEWALS_MAX {
            if self.state().confirmed.is_some_and(|at| at.elapsed() < LEASE) {
                break;
            }
            self.save(mqtt).await?;
        }
        Ok(())
    }

    /// Makes the session durable as it is now.
    pub(crate) async fn save(&self, mqtt: &Mqtt) -> Result<(), Refusal> {
        let wanted = self.wanted.fetch_add(1, Relaxed) + 1;
        let mut saved = self.saved.lock().await;
        if *saved >= wanted {
            return Ok(());
        }
        if self.has_left() {
            // No checkpoint would know of the session that this record says is connected.
            return Ok(());
        }
        if self.state().lost.is_some() {
            return Err(Refusal::new(Reason::TakenOver, "another gateway has the session"));
        }
        let begun = self.wanted.load(Relaxed);
        self.write(&self.record(mqtt, true)).await?;
        *saved = begun;
        Ok(())
    }

    /// Notes a step of a message with quality of service 2. `done`: the session owes the client this message
    /// no more. Returns whether the client must wait until the step is durable.
    pub(crate) fn note(&self, step: Step, done: Option<Done>) -> bool {
        let mut received = self.received();
        received.0 += u64::from(matches!(step, Step::Received(_)));
        shared::finish(done);
        let once = &mut self.state().once;
        match step {
            Step::Received(id) => once.receive(id),
            Step::Completed(id) => once.complete(id),
            Step::Released(id) => once.finish(id),
        }
        !matches!(step, Step::Completed(_))
    }

    /// Whether a packet id must not be used, because the record tells the client to forget it.
    pub(crate) fn is_taken(&self, id: u16) -> bool {
        self.state().once.is_taken(id)
    }

    /// The fence for the messages of this connection.
    pub(crate) fn fence(&self) -> Arc<Fence> {
        let State { fence, name, generation, .. } = &mut *self.state();
        Arc::clone(fence.get_or_insert_with(|| Arc::new(qos2::fence(name, *generation))))
    }

    /// Ids that a message may have which came on an earlier connection.
    pub(crate) fn candidates(&self, id: u16) -> Vec<(u64, MessageId)> {
        let state = self.state();
        let numbers = state.once.candidates(id).into_iter();
        numbers.map(|number| (number, qos2::message_id(&state.name, id, number))).collect()
    }

    /// A message that came on an earlier connection is stored, with this number.
    pub(crate) fn found(&self, id: u16, number: u64) {
        self.state().once.found(id, number);
    }

    /// No earlier connection has stored a message with this one of the candidates, or one before it.
    pub(crate) fn missed(&self, id: u16, number: u64) {
        self.state().once.missed(id, number);
    }

    /// The id for a message of the client, which it sends for the first time or again.
    pub(crate) fn message_id(&self, id: u16, is_repeat: bool) -> MessageId {
        let mut state = self.state();
        let number = state.once.take(id, is_repeat);
        qos2::message_id(&state.name, id, number)
    }

    /// Another connection has the session. Returns whether that is news.
    pub(crate) fn lose(&self, lost: Lost) -> bool {
        let is_news = self.state().lost.replace(lost).is_none();
        self.mailbox.end(Refusal::new(Reason::TakenOver, "another connection has the session"));
        is_news
    }

    /// The client has gone. From now on, the session stays where it is.
    pub(crate) fn stop(&self, mqtt: &Mqtt, expiry: Option<u32>) {
        let (places, subscriptions) = (self.places(mqtt), self.mailbox.subscriptions());
        let mut state = self.state();
        state.still.get_or_insert((subscriptions, places));
        if let Some(expiry) = expiry {
            state.expiry = expiry;
        }
    }

    /// How many seconds the will of the client may wait: not longer than the session.
    pub(crate) fn will_delay(&self, delay: u32) -> u32 {
        delay.min(self.state().expiry)
    }

    /// The client has gone before it was let in. Returns whether the session has to be handed over.
    pub(crate) fn give_up(&self, mqtt: &Mqtt) -> bool {
        // Even a record whose write failed may be stored, and say that the client is connected here.
        let has_written = !self.state().name.is_empty();
        if has_written {
            self.stop(mqtt, None);
            self.state().has_left = true;
        }
        has_written
    }

    /// Hands the session over to whoever wants it. Returns whether that is done. `is_followed`: another
    /// connection at this gateway does.
    pub(crate) async fn leave(&self, mqtt: &Mqtt, is_followed: bool) -> bool {
        // No other record may be on its way.
        let _saved = self.saved.lock().await;
        let lost = {
            let mut state = self.state();
            state.has_left = true;
            state.lost
        };
        let stored = self.record(mqtt, false);
        self.handed.send_replace(Some(stored.clone()));
        if is_followed || lost == Some(Lost::Gone) {
            return true;
        }
        let left = match stored.expiry {
            0 => self.table.delete(&self.key).await.map(drop).map_err(|error| error.to_string()),
            _ => match self.write(&stored).await {
                Err(refusal) if refusal.reason != Reason::TakenOver => Err(refusal.to_string()),
                _ => Ok(()),
            },
        };
        if let Err(error) = &left {
            tracing::warn!(%error, client = self.mailbox.client(), "an MQTT session is handed over later");
        }
        left.is_ok()
    }

    /// Whether the client has gone, and the session was not handed over yet.
    pub(crate) fn has_left(&self) -> bool {
        self.state().has_left
    }

    /// Returns when the client has gone, and no record of this connection is in flight.
    pub(crate) async fn has_written_all(&self) {
        let _ = self.handed.subscribe().wait_for(Option::is_some).await;
        // The hand-over is announced before its record is written.
        drop(self.saved.lock().await);
    }

    /// What the connection hands over to the next one at this gateway, if it does within this time.
    pub(crate) async fn handed(&self, limit: Duration) -> Option<Stored> {
        let mut handed = self.handed.subscribe();
        let waited = tokio::time::timeout(limit, handed.wait_for(Option::is_some)).await;
        waited.ok()?.ok()?.clone()
    }
}
