//! Which connection has a client id, among all gateways, and what becomes of its will. Each
//! connection has a record in a table that all gateways read.
//!
//! Invariants:
//! - the newest record of an open connection has the id. An older connection ends when its gateway
//!   reads that record. Only a record that is written late goes by the time of its connection;
//! - the will of the older connection is published before the newer one is let in. Its own gateway
//!   does that, or the newer connection if that gateway does not answer;
//! - a will that the newer connection cannot wait for is dropped: it would contradict what that one
//!   publishes. So while the table cannot tell whether the client is back, its will waits;
//! - other gateways publish the wills of a gateway that died or stopped (`watch.rs`);
//! - a connection that is not admitted inherits the will that its claim has cancelled;
//! - clients are let in without the table, too. Their records are written when it is back.

mod entry;
mod watch;

pub(crate) use watch::watch_gateways;

use super::mailbox::Mailbox;
use super::packet::{Publish, Reason, Refusal};
use super::publishing;
use crate::Mqtt;
use bytes::Bytes;
use entry::{Entry, Fate, Knowledge, Will};
use ringmq_gateway_base::compacted::Table;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::users::Identity;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::watch::Sender;
use tokio::time::timeout;

/// How long a client waits for the table, and for the gateway of its earlier connection.
const PATIENCE: Duration = Duration::from_secs(2);
/// A connection without a will needs no record if it is shorter than this.
const SHORT: Duration = Duration::from_secs(1);
/// Pause before the table is tried again.
const PAUSE: Duration = Duration::from_millis(200);

/// The connections of this gateway.
pub(crate) struct Presences {
    /// Tells this run of the gateway apart from all others.
    gateway: String,
    next: AtomicU64,
    table: OnceLock<Arc<Table>>,
    /// A client needs the table.
    wanted: Notify,
    /// Whether the last attempt to open or write the table succeeded. `None`: there was none.
    works: Sender<Option<bool>>,
    /// By key, connections whose record is there or has to be written.
    held: Mutex<HashMap<Arc<str>, Arc<Presence>>>,
}

/// One connection, until its will is published or not needed.
pub(crate) struct Presence {
    key: Arc<str>,
    holder: String,
    mailbox: Weak<Mailbox>,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    known: Knowledge,
    /// What the table is to say. `None`: nothing.
    record: Option<Entry>,
    /// The table does not say so.
    is_dirty: bool,
    /// The connection at this gateway that it has replaced.
    replaced: Weak<Presence>,
    /// Until the client is admitted: the record of its previous connection, or an empty one.
    displaced: Option<Box<Entry>>,
}

impl State {
    /// Notes whose will the claim cancels, unless the client is admitted already.
    fn displace(&mut self, entry: Option<Entry>) {
        if let Some(displaced) = &mut self.displaced {
            **displaced = entry.unwrap_or_default();
        }
    }

    /// The client is let in before its record is written.
    fn mark_late(&mut self) {
        self.known.is_late = true;
        self.record.iter_mut().for_each(|record| record.is_late = true);
    }
}

/// Whether the client of a record may be publishing already. If it waits after all, it publishes the
/// earlier will itself.
fn may_be_let_in(record: &Entry) -> bool {
    let age_ms = record.since_ms.map_or(0, |since_ms| now_ms().saturating_sub(since_ms));
    record.is_late || Duration::from_millis(age_ms) >= PATIENCE
}

impl Presences {
    pub(crate) fn new(gateway: String) -> Presences {
        let (next, table, wanted, held) = Default::default();
        Presences { gateway, next, table, wanted, works: Sender::new(None), held }
    }

    fn held(&self) -> MutexGuard<'_, HashMap<Arc<str>, Arc<Presence>>> {
        self.held.lock().expect("nothing panics with it locked")
    }

    /// Whether the gateway can stop without others publishing wills of clients that are not lost.
    pub(crate) fn are_settled(&self) -> bool {
        let waits = |presence: &Arc<Presence>| {
            let State { record, is_dirty, .. } = &*presence.state();
            !is_dirty && record.as_ref().is_some_and(|entry| entry.due_ms.is_some())
        };
        self.held().values().all(waits)
    }

    /// A client has connected. An earlier connection at this gateway is replaced.
    pub(crate) fn join(
        &self,
        identity: &Identity,
        mailbox: &Arc<Mailbox>,
        will: Option<(Publish, u32)>,
        owner: Option<u64>,
    ) -> Arc<Presence> {
        let will =
            will.map(|(will, delay)| Box::new(Will::new(will, delay, identity.address, owner)));
        let key = entry::key(&identity.user, mailbox.client()).into();
        let record = Entry { will, since_ms: Some(now_ms()), ..Entry::default() };
        let presence = self.presence(key, Arc::downgrade(mailbox), record);
        presence.state().displaced = Some(Box::default());
        if let Some(earlier) = self.held().insert(Arc::clone(&presence.key), Arc::clone(&presence))
        {
            earlier.update(|known| {
                (known.fate, known.is_replaced_here) = (known.fate.max(Fate::Replaced), true);
            });
            let previous = {
                let state = earlier.state();
                state.displaced.as_deref().or(state.record.as_ref()).cloned()
            };
            let mut state = presence.state();
            state.displace(previous);
            state.replaced = Arc::downgrade(&earlier);
        }
        presence
    }

    fn presence(&self, key: Arc<str>, mailbox: Weak<Mailbox>, record: Entry) -> Arc<Presence> {
        let holder = format!("{}/{}", self.gateway, self.next.fetch_add(1, Relaxed));
        let known = Knowledge { since_ms: record.since_ms, ..Knowledge::default() };
        let record = Some(Entry { holder: holder.clone(), ..record });
        let state = Mutex::new(State { known, record, is_dirty: true, ..State::default() });
        Arc::new(Presence { key, holder, mailbox, state, changed: Notify::new() })
    }

    /// Takes a record that was read. `before`: the one that it replaces.
    fn observe(
        mqtt: &Arc<Mqtt>,
        key: &str,
        offset: u64,
        before: Option<&Bytes>,
        value: Option<&Bytes>,
    ) {
        let Some(presence) = mqtt.presences.held().get(key).cloned() else { return };
        let is_here = |entry: &Entry| entry.gateway() == mqtt.presences.gateway;
        // The claim may be that of an earlier attempt of the client.
        if let Some(before) = before.and_then(Entry::read).filter(|it| !is_here(it))
            && value.and_then(Entry::read).is_some_and(|it| is_here(&it) && it.due_ms.is_none())
        {
            presence.state().displace(Some(before));
        }
        let is_hidden = presence.update(|known| {
            if known.claimed.is_none() {
                known.earlier = before.and_then(Entry::read);
            }
            let (was_held, record) = (known.fate == Fate::Held, value.and_then(Entry::read));
            let is_let_in = record.as_ref().is_some_and(may_be_let_in);
            known.read(&presence.holder, offset, record);
            if was_held && known.fate == Fate::Replaced && is_let_in {
                known.fate = Fate::Settled;
            }
            known.is_hidden && known.fate == Fate::Held
        });
        if is_hidden {
            presence.state().is_dirty = true;
            // Not at once for a will that waits: two of them would hide each other without a pause.
            if presence.is_open() {
                presence.write_soon(mqtt);
            }
        }
    }

    /// Writes the record of a connection. If that fails, `watch.rs` tries it again.
    async fn write(&self, presence: &Arc<Presence>) {
        if presence.is_open() && presence.fate() != Fate::Held {
            // The record would end the newer connection.
            return;
        }
        let value = |presence: &Presence| presence.state().record.clone();
        let (mut written, mut is_durable) = (value(presence), false);
        if let Some(table) = self.table.get() {
            presence.state().is_dirty = false;
            is_durable = loop {
                let claimed = presence.state().known.claimed;
                let bytes = written.clone().map(|record| Entry { claimed, ..record }.bytes());
                let put = table.put(&presence.key, bytes.unwrap_or_default()).await;
                // The record may have changed, and its write may have overtaken this one.
                let newest = value(presence);
                if put.is_err() || newest == written || presence.fate() != Fate::Held {
                    break put.is_ok();
                }
                written = newest;
            };
        }
        let mut state = presence.state();
        state.is_dirty |= !is_durable;
        let is_over = state.record.is_none() && (is_durable || self.table.get().is_none());
        drop(state);
        if is_over {
            self.forget(presence);
        }
    }

    /// Reads what other gateways have written, unless the client has a newer connection here. A
    /// gateway that was frozen learns that others have published the will.
    async fn catch_up(&self, presence: &Presence, beat: Duration) {
        let Some(table) = self.table.get() else { return };
        let refresh = || async {
            while table.refresh().await.is_err() {
                tokio::time::sleep(PAUSE).await;
            }
        };
        let reading = async {
            let (begun, has_failed) = (Instant::now(), *self.works.borrow() == Some(false));
            refresh().await;
            if has_failed || begun.elapsed() >= PATIENCE {
                // Clients that were let in during the outage are recorded at their gateway's next beat.
                tokio::time::sleep(beat + 2 * PATIENCE).await;
                refresh().await;
            }
        };
        let is_decided = |known: &Knowledge| known.is_replaced_here || known.fate == Fate::Settled;
        tokio::select! {
            biased;
            _ = presence.until(Duration::MAX, is_decided) => {}
            () = reading => {}
        }
    }

    /// Whether no gateway had a record of this key when the call began. One that was read later would
    /// be taken for the claim of a newer connection.
    async fn has_no_record(&self, key: &str) -> bool {
        let Some(table) = self.table.get().filter(|table| table.get(key).is_none()) else {
            return false;
        };
        // Clients are let in without the table, too.
        let _ = timeout(PATIENCE, table.refresh()).await;
        table.get(key).is_none()
    }

    fn forget(&self, presence: &Arc<Presence>) {
        presence.update(|known| known.is_over = true);
        let mut held = self.held();
        if held.get(&presence.key).is_some_and(|current| Arc::ptr_eq(current, presence)) {
            held.remove(&presence.key);
        }
    }

    fn works(&self) -> bool {
        *self.works.borrow() == Some(true)
    }
}

impl Presence {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics with it locked")
    }

    fn fate(&self) -> Fate {
        self.state().known.fate
    }

    /// Whether its record says that the client is connected.
    fn is_open(&self) -> bool {
        self.state().record.as_ref().is_some_and(|record| record.due_ms.is_none())
    }

    fn update<T>(&self, change: impl FnOnce(&mut Knowledge) -> T) -> T {
        let result = change(&mut self.state().known);
        if let Some(mailbox) = self.mailbox.upgrade().filter(|_| self.fate() != Fate::Held) {
            let text = "another connection has the same client id";
            mailbox.end(Refusal::new(Reason::TakenOver, text));
        }
        self.changed.notify_waiters();
        result
    }

    /// Waits for a condition. Returns whether it was met in time.
    async fn until(&self, limit: Duration, is_met: impl Fn(&Knowledge) -> bool) -> bool {
        let waiting = async {
            loop {
                let changed = self.changed.notified();
                if is_met(&self.state().known) {
                    return;
                }
                changed.await;
            }
        };
        timeout(limit, waiting).await.is_ok()
    }

    /// Tells all gateways of the connection, and deals with the will of an earlier one.
    /// `is_clean`: the session of that one ends, so its will waits no longer.
    pub(crate) async fn claim(self: &Arc<Self>, mqtt: &Arc<Mqtt>, is_clean: bool) {
        self.announce(mqtt, is_clean).await;
        let replaced = std::mem::take(&mut self.state().replaced).upgrade();
        if let Some(replaced) = replaced.filter(|replaced| replaced.has_will()) {
            replaced.until(PATIENCE, |known| known.is_over).await;
            replaced.update(|known| known.fate = Fate::Settled);
        }
    }

    fn has_will(&self) -> bool {
        self.state().record.as_ref().is_some_and(|record| record.will.is_some())
    }

    /// The part of a claim that goes through the table.
    async fn announce(self: &Arc<Self>, mqtt: &Arc<Mqtt>, is_clean: bool) {
        let all = &mqtt.presences;
        all.wanted.notify_one();
        let mut works = all.works.subscribe();
        let _ = timeout(PATIENCE, async { works.wait_for(Option::is_some).await.is_ok() }).await;
        if !all.works() {
            return self.state().mark_late();
        }
        if !self.has_will() && all.has_no_record(&self.key).await {
            return self.defer(mqtt);
        }
        self.write_soon(mqtt);
        if !self.until(PATIENCE, |known| known.claimed.is_some()).await {
            return;
        }
        self.until(PATIENCE, |known| !known.waits() || known.fate != Fate::Held).await;
        let Some(earlier) = self.state().known.earlier.take() else { return };
        let is_here = earlier.gateway() == all.gateway;
        let Entry { holder, will: Some(will), due_ms, is_handed_over: false, .. } = earlier else {
            return;
        };
        if due_ms.is_none() {
            if is_here {
                // It is slow, and does it itself.
                return;
            }
            if let Some(record) = &mut self.state().record {
                record.settled = Some(holder);
            }
            self.write_soon(mqtt);
        }
        if is_clean || due_ms.map_or(will.delay == 0, |due_ms| due_ms <= now_ms()) {
            // Its broker may be offline. What the producer has by then stays ahead of the client's messages.
            let _ = timeout(2 * PATIENCE, self.publish(mqtt, *will, false)).await;
        }
    }

    /// Writes the first record only if the client stays. Many send one message with a random id, and
    /// brokers would remember each id for a day.
    fn defer(self: &Arc<Self>, mqtt: &Arc<Mqtt>) {
        let mut state = self.state();
        (state.known.is_deferred, state.is_dirty) = (true, false);
        state.mark_late();
        let (mqtt, presence) = (Arc::clone(mqtt), Arc::clone(self));
        tokio::spawn(async move {
            tokio::time::sleep(SHORT).await;
            if std::mem::take(&mut presence.state().known.is_deferred) {
                presence.write_soon(&mqtt);
            }
        });
    }

    fn write_soon(self: &Arc<Self>, mqtt: &Arc<Mqtt>) {
        let (mqtt, presence) = (Arc::clone(mqtt), Arc::clone(self));
        tokio::spawn(async move { mqtt.presences.write(&presence).await });
    }

    /// The client is admitted, so the will of its previous connection is void.
    pub(crate) fn admit(&self) {
        self.state().displaced = None;
    }

    /// The client was refused, or gave up. The will of its previous connection is due after all.
    pub(crate) async fn withdraw(self: Arc<Self>, mqtt: Arc<Mqtt>) {
        let all = &mqtt.presences;
        let was_deferred = {
            let mut state = self.state();
            state.is_dirty = false;
            state.mark_late();
            state.record.iter_mut().for_each(|record| record.will = None);
            std::mem::take(&mut state.known.is_deferred)
        };
        if !was_deferred {
            // A claim that is still in flight cancels a will at another gateway.
            all.catch_up(&self, mqtt.config.mqtt_checkpoint_interval).await;
            self.until(PATIENCE, |known| known.claimed.is_some() || known.fate != Fate::Held).await;
        }
        if self.inherit_displaced() {
            all.write(&self).await;
            self.wait(&mqtt).await;
        } else if was_deferred || self.fate() == Fate::Settled {
            all.forget(&self);
        } else {
            self.end(&mqtt).await;
        }
    }

    /// Puts the displaced will into the record. Returns whether there is one, and the client is not back.
    fn inherit_displaced(&self) -> bool {
        let State { displaced, record, known, .. } = &mut *self.state();
        let displaced = displaced.take_if(|_| known.fate == Fate::Held).map(|entry| *entry);
        let (Some(Entry { will: Some(will), due_ms, .. }), Some(record)) = (displaced, record)
        else {
            return false;
        };
        record.due_ms = due_ms.or(Some(now_ms() + u64::from(will.delay) * 1_000));
        record.will = Some(will);
        true
    }

    /// The gateway stops. Another one publishes the will when it misses the heartbeats, unless the client is back.
    pub(crate) async fn hand_over(self: Arc<Self>, mqtt: Arc<Mqtt>, delay: u32) {
        if self.fate() != Fate::Held {
            return self.leave(mqtt, None).await;
        }
        if let Some(record) = &mut self.state().record {
            record.due_ms = Some(now_ms() + u64::from(delay) * 1_000);
            record.is_handed_over = true;
        }
        mqtt.presences.write(&self).await;
    }

    /// The connection has ended. `delay`: seconds until its will is published; `None`: it is not.
    pub(crate) async fn leave(self: Arc<Self>, mqtt: Arc<Mqtt>, delay: Option<u32>) {
        let all = &mqtt.presences;
        if std::mem::take(&mut self.state().known.is_deferred) {
            return all.forget(&self);
        }
        let will = self.state().record.as_ref().and_then(|record| record.will.clone());
        if delay.is_some() {
            all.catch_up(&self, mqtt.config.mqtt_checkpoint_interval).await;
        }
        match (self.fate(), will, delay) {
            (Fate::Settled, ..) | (Fate::Replaced, None, _) => return all.forget(&self),
            (_, Some(will), Some(0)) => self.publish(&mqtt, *will, true).await,
            (_, Some(_), Some(delay)) => {
                let due_ms = now_ms() + u64::from(delay) * 1_000;
                if let Some(record) = &mut self.state().record {
                    record.due_ms = Some(due_ms);
                }
                all.write(&self).await;
                return self.wait(&mqtt).await;
            }
            _ => {}
        }
        self.end(&mqtt).await;
    }

    /// Publishes the will when it is due, unless the client returns before.
    async fn wait(self: &Arc<Self>, mqtt: &Mqtt) {
        let Some(Entry { will, due_ms, .. }) = self.state().record.clone() else { return };
        let left = Duration::from_millis(due_ms.unwrap_or(0).saturating_sub(now_ms()));
        if !self.until(left, |known| known.fate != Fate::Held).await {
            mqtt.presences.catch_up(self, mqtt.config.mqtt_checkpoint_interval).await;
        }
        if self.fate() != Fate::Held {
            return mqtt.presences.forget(self);
        }
        if let Some(will) = will {
            self.publish(mqtt, *will, true).await;
        }
        self.end(mqtt).await;
    }

    async fn end(self: &Arc<Self>, mqtt: &Mqtt) {
        self.state().record = None;
        self.update(|known| known.is_over = true);
        mqtt.presences.write(self).await;
    }

    /// Publishes a will of this client, with the rights of its user. `is_gone`: the client is not connecting.
    async fn publish(&self, mqtt: &Mqtt, will: Will, is_gone: bool) {
        let (Some((user, client)), Some(address)) = (entry::names(&self.key), will.address) else {
            return;
        };
        if mqtt.is_deleted(user, will.owner) {
            return mqtt.figures.drops.record(Protocol::Mqtt, DropReason::Rejected, 1, &client);
        }
        // Once its client is back, the will would contradict what that has published.
        let is_due = || is_gone && self.fate() == Fate::Held;
        match Identity::for_mqtt(mqtt, user, address).await {
            Ok(identity) => tokio::select! {
                biased;
                _ = self.until(Duration::MAX, |known| known.fate == Fate::Settled) => {}
                () = publishing::will(mqtt, &identity, client, will.into_publish(), &is_due) => {}
            },
            Err(refusal) => tracing::warn!(client, %refusal, "the will of an MQTT client is lost"),
        }
    }
}
