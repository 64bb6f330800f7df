//! Which connection has a client id, among all gateways, and what becomes of its will. Each
//! connection has a record in a compacted topic (the table) that all gateways read.
//!
//! Invariants:
//! - the newest record of an open connection has the id. An older connection ends when its gateway
//!   reads that record. Only a record that is written late is ordered by its connect time instead;
//! - the will of the older connection is published before the newer one is admitted. Its own
//!   gateway does that, or the newer connection if that gateway does not respond;
//! - a will that the newer connection cannot wait for is dropped: it would contradict what that one
//!   publishes. So while the table cannot tell whether the client is back, its will waits;
//! - other gateways publish the wills of a gateway that died or stopped (`watch.rs`);
//! - a connection that is not admitted inherits the will that its claim has cancelled;
//! - clients are admitted even while the table is unavailable. Their records are written when it is
//!   back.

mod entry;
mod watch;

pub(crate) use watch::watch_gateways;

use super::mailbox::ClientMailbox;
use super::packet::{MqttRejection, PublishPacket, ReasonCode};
use super::publishing;
use crate::MqttGateway;
use bytes::Bytes;
use entry::{ClaimStatus, ClaimView, ConnectionRecord, StoredWill};
use ringmq_gateway_base::compacted::CompactedTable;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::users::AuthenticatedClient;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::watch::Sender;
use tokio::time::timeout;

/// How long a client waits for the table, and for the gateway of its earlier connection.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection without a will needs no record if it is shorter than this.
const RECORD_DEFERRAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// The client ids that this gateway's connections hold, and the table in which all gateways record
/// theirs.
pub(crate) struct ClientIdRegistry {
    /// Tells this incarnation of the gateway apart from all others.
    gateway_incarnation: String,
    next_connection_number: AtomicU64,
    table: OnceLock<Arc<CompactedTable>>,
    /// Notified when a client needs the table.
    table_needed: Notify,
    /// Whether the last attempt to open or write the table succeeded. `None`: there was none.
    table_available: Sender<Option<bool>>,
    /// By key, connections whose record is there or has to be written.
    claims: Mutex<HashMap<Arc<str>, Arc<ClientIdClaim>>>,
}

/// One connection's claim to a client id. It lasts until the will is published or not needed.
pub(crate) struct ClientIdClaim {
    key: Arc<str>,
    connection_id: String,
    mailbox: Weak<ClientMailbox>,
    state: Mutex<ClaimState>,
    changed: Notify,
}

#[derive(Default)]
struct ClaimState {
    view: ClaimView,
    /// The record that the table should have. `None`: the key should be deleted.
    desired_record: Option<ConnectionRecord>,
    /// `record` still has to be written to the table.
    is_dirty: bool,
    /// The connection at this gateway that this one has replaced.
    replaced_local_claim: Weak<ClientIdClaim>,
    /// Until the client is admitted: the record of its previous connection, or an empty one.
    displaced_record: Option<Box<ConnectionRecord>>,
}

impl ClaimState {
    /// Records whose will the claim cancels, unless the client is admitted already.
    fn set_displaced(&mut self, entry: Option<ConnectionRecord>) {
        if let Some(displaced) = &mut self.displaced_record {
            **displaced = entry.unwrap_or_default();
        }
    }

    /// Records that the client is admitted before its record is written.
    fn mark_admitted_before_write(&mut self) {
        self.view.is_admitted_before_write = true;
        self.desired_record.iter_mut().for_each(|record| record.is_late = true);
    }
}

/// Whether the client of a record may be publishing already. If it waits after all, it publishes the
/// earlier will itself.
fn may_already_be_admitted(record: &ConnectionRecord) -> bool {
    let age_ms = record.since_ms.map_or(0, |since_ms| now_ms().saturating_sub(since_ms));
    record.is_late || Duration::from_millis(age_ms) >= CLAIM_TIMEOUT
}

impl ClientIdRegistry {
    pub(crate) fn new(gateway: String) -> ClientIdRegistry {
        let (next_number, table, table_needed, claims) = Default::default();
        ClientIdRegistry {
            gateway_incarnation: gateway,
            next_connection_number: next_number,
            table,
            table_needed,
            table_available: Sender::new(None),
            claims,
        }
    }

    fn lock_claims(&self) -> MutexGuard<'_, HashMap<Arc<str>, Arc<ClientIdClaim>>> {
        self.claims.lock().expect("nothing panics with it locked")
    }

    /// Whether the gateway can stop without others publishing wills of clients that are not lost.
    pub(crate) fn are_all_wills_handed_over(&self) -> bool {
        let is_recorded_as_ended = |presence: &Arc<ClientIdClaim>| {
            let ClaimState { desired_record: record, is_dirty, .. } = &*presence.state();
            !is_dirty && record.as_ref().is_some_and(|entry| entry.due_ms.is_some())
        };
        self.lock_claims().values().all(is_recorded_as_ended)
    }

    /// Registers a new connection. An earlier connection at this gateway is replaced.
    pub(crate) fn register(
        &self,
        identity: &AuthenticatedClient,
        mailbox: &Arc<ClientMailbox>,
        will: Option<(PublishPacket, u32)>,
        user_stamp: Option<u64>,
    ) -> Arc<ClientIdClaim> {
        let will = will.map(|(will, delay)| {
            Box::new(StoredWill::new(will, delay, identity.address, user_stamp))
        });
        let key = entry::client_key(&identity.user, mailbox.client_id()).into();
        let record =
            ConnectionRecord { will, since_ms: Some(now_ms()), ..ConnectionRecord::default() };
        let presence = self.new_claim(key, Arc::downgrade(mailbox), record);
        presence.state().displaced_record = Some(Box::default());
        if let Some(earlier) =
            self.lock_claims().insert(Arc::clone(&presence.key), Arc::clone(&presence))
        {
            earlier.update(|view| {
                (view.status, view.is_replaced_here) =
                    (view.status.max(ClaimStatus::Replaced), true);
            });
            let previous = {
                let state = earlier.state();
                state.displaced_record.as_deref().or(state.desired_record.as_ref()).cloned()
            };
            let mut state = presence.state();
            state.set_displaced(previous);
            state.replaced_local_claim = Arc::downgrade(&earlier);
        }
        presence
    }

    fn new_claim(
        &self,
        key: Arc<str>,
        mailbox: Weak<ClientMailbox>,
        record: ConnectionRecord,
    ) -> Arc<ClientIdClaim> {
        let holder = format!(
            "{}/{}",
            self.gateway_incarnation,
            self.next_connection_number.fetch_add(1, Relaxed)
        );
        let view = ClaimView { connected_at_ms: record.since_ms, ..ClaimView::default() };
        let record = Some(ConnectionRecord { holder: holder.clone(), ..record });
        let state = Mutex::new(ClaimState {
            view,
            desired_record: record,
            is_dirty: true,
            ..ClaimState::default()
        });
        Arc::new(ClientIdClaim {
            key,
            connection_id: holder,
            mailbox,
            state,
            changed: Notify::new(),
        })
    }

    /// Handles a record read from the table. `before`: the one that it replaces.
    fn handle_record(
        mqtt: &Arc<MqttGateway>,
        key: &str,
        offset: u64,
        before: Option<&Bytes>,
        value: Option<&Bytes>,
    ) {
        let Some(presence) = mqtt.client_ids.lock_claims().get(key).cloned() else { return };
        let is_local =
            |entry: &ConnectionRecord| entry.gateway() == mqtt.client_ids.gateway_incarnation;
        // The claim may be that of an earlier attempt of the client.
        if let Some(before) = before.and_then(ConnectionRecord::decode).filter(|it| !is_local(it))
            && value
                .and_then(ConnectionRecord::decode)
                .is_some_and(|it| is_local(&it) && it.due_ms.is_none())
        {
            presence.state().set_displaced(Some(before));
        }
        let is_hidden = presence.update(|view| {
            if view.claim_offset.is_none() {
                view.previous_connection = before.and_then(ConnectionRecord::decode);
            }
            let was_held = view.status == ClaimStatus::Held;
            let record = value.and_then(ConnectionRecord::decode);
            let is_admitted = record.as_ref().is_some_and(may_already_be_admitted);
            view.apply_record(&presence.connection_id, offset, record);
            if was_held && view.status == ClaimStatus::Replaced && is_admitted {
                view.status = ClaimStatus::WillResolved;
            }
            view.is_overwritten && view.status == ClaimStatus::Held
        });
        if is_hidden {
            presence.state().is_dirty = true;
            // Not at once for a pending will: two such records would overwrite each other in a
            // tight loop.
            if presence.is_recorded_as_connected() {
                presence.spawn_write(mqtt);
            }
        }
    }

    /// Writes the record of a connection. If that fails, `watch.rs` tries it again.
    async fn write_record(&self, presence: &Arc<ClientIdClaim>) {
        if presence.is_recorded_as_connected() && presence.status() != ClaimStatus::Held {
            // The record would end the newer connection.
            return;
        }
        let value = |presence: &ClientIdClaim| presence.state().desired_record.clone();
        let mut written = value(presence);
        let mut is_durable = false;
        if let Some(table) = self.table.get() {
            presence.state().is_dirty = false;
            is_durable = loop {
                let claimed = presence.state().view.claim_offset;
                let bytes =
                    written.clone().map(|record| ConnectionRecord { claimed, ..record }.encode());
                let put = table.put(&presence.key, bytes.unwrap_or_default()).await;
                // The record may have changed, and its write may have overtaken this one.
                let newest = value(presence);
                if put.is_err() || newest == written || presence.status() != ClaimStatus::Held {
                    break put.is_ok();
                }
                written = newest;
            };
        }
        let mut state = presence.state();
        state.is_dirty |= !is_durable;
        let is_over = state.desired_record.is_none() && (is_durable || self.table.get().is_none());
        drop(state);
        if is_over {
            self.remove_claim(presence);
        }
    }

    /// Reads what other gateways have written, unless the client has a newer connection here. A
    /// gateway that was frozen learns that others have published the will.
    async fn catch_up_with_table(&self, presence: &ClientIdClaim, heartbeat_interval: Duration) {
        let Some(table) = self.table.get() else { return };
        let refresh = || async {
            while table.refresh().await.is_err() {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        };
        let reading = async {
            let started_at = Instant::now();
            let has_failed = *self.table_available.borrow() == Some(false);
            refresh().await;
            if has_failed || started_at.elapsed() >= CLAIM_TIMEOUT {
                // Clients that were admitted during the outage are recorded at their gateway's next
                // heartbeat.
                tokio::time::sleep(heartbeat_interval + 2 * CLAIM_TIMEOUT).await;
                refresh().await;
            }
        };
        let is_decided =
            |view: &ClaimView| view.is_replaced_here || view.status == ClaimStatus::WillResolved;
        tokio::select! {
            biased;
            _ = presence.wait_until(Duration::MAX, is_decided) => {}
            () = reading => {}
        }
    }

    /// Whether no gateway had a record of this key when the call began. One that was read later would
    /// be taken for the claim of a newer connection.
    async fn has_no_record(&self, key: &str) -> bool {
        let Some(table) = self.table.get().filter(|table| table.get(key).is_none()) else {
            return false;
        };
        // Clients are admitted even if the refresh fails.
        let _ = timeout(CLAIM_TIMEOUT, table.refresh()).await;
        table.get(key).is_none()
    }

    fn remove_claim(&self, presence: &Arc<ClientIdClaim>) {
        presence.update(|view| view.is_will_settled = true);
        let mut held = self.lock_claims();
        if held.get(&presence.key).is_some_and(|current| Arc::ptr_eq(current, presence)) {
            held.remove(&presence.key);
        }
    }

    fn is_table_available(&self) -> bool {
        *self.table_available.borrow() == Some(true)
    }
}

impl ClientIdClaim {
    fn state(&self) -> MutexGuard<'_, ClaimState> {
        self.state.lock().expect("nothing panics with it locked")
    }

    fn status(&self) -> ClaimStatus {
        self.state().view.status
    }

    /// Whether the claim's record says that the client is connected.
    fn is_recorded_as_connected(&self) -> bool {
        self.state().desired_record.as_ref().is_some_and(|record| record.due_ms.is_none())
    }

    fn update<T>(&self, change: impl FnOnce(&mut ClaimView) -> T) -> T {
        let result = change(&mut self.state().view);
        if let Some(mailbox) = self.mailbox.upgrade().filter(|_| self.status() != ClaimStatus::Held)
        {
            let text = "another connection has the same client id";
            mailbox.disconnect(MqttRejection::new(ReasonCode::TakenOver, text));
        }
        self.changed.notify_waiters();
        result
    }

    /// Waits for a condition. Returns whether it was met in time.
    async fn wait_until(&self, max_wait: Duration, is_met: impl Fn(&ClaimView) -> bool) -> bool {
        let waiting = async {
            loop {
                let changed = self.changed.notified();
                if is_met(&self.state().view) {
                    return;
                }
                changed.await;
            }
        };
        timeout(max_wait, waiting).await.is_ok()
    }

    /// Announces the connection to all gateways, and resolves the will of an earlier one.
    /// `is_clean`: the session of that one ends, so its will waits no longer.
    pub(crate) async fn claim(self: &Arc<Self>, mqtt: &Arc<MqttGateway>, is_clean: bool) {
        self.announce(mqtt, is_clean).await;
        let replaced = std::mem::take(&mut self.state().replaced_local_claim).upgrade();
        if let Some(replaced) = replaced.filter(|replaced| replaced.has_will()) {
            replaced.wait_until(CLAIM_TIMEOUT, |view| view.is_will_settled).await;
            replaced.update(|view| view.status = ClaimStatus::WillResolved);
        }
    }

    fn has_will(&self) -> bool {
        self.state().desired_record.as_ref().is_some_and(|record| record.will.is_some())
    }

    /// The part of a claim that goes through the table.
    async fn announce(self: &Arc<Self>, mqtt: &Arc<MqttGateway>, is_clean: bool) {
        let registry = &mqtt.client_ids;
        registry.table_needed.notify_one();
        let mut available = registry.table_available.subscribe();
        let _ = timeout(CLAIM_TIMEOUT, async { available.wait_for(Option::is_some).await.is_ok() })
            .await;
        if !registry.is_table_available() {
            return self.state().mark_admitted_before_write();
        }
        if !self.has_will() && registry.has_no_record(&self.key).await {
            return self.defer_first_record_write(mqtt);
        }
        self.spawn_write(mqtt);
        if !self.wait_until(CLAIM_TIMEOUT, |view| view.claim_offset.is_some()).await {
            return;
        }
        self.wait_until(CLAIM_TIMEOUT, |view| {
            !view.awaits_earlier_will() || view.status != ClaimStatus::Held
        })
        .await;
        let Some(earlier) = self.state().view.previous_connection.take() else { return };
        let is_local = earlier.gateway() == registry.gateway_incarnation;
        let ConnectionRecord { holder, will: Some(will), due_ms, is_handed_over: false, .. } =
            earlier
        else {
            return;
        };
        if due_ms.is_none() {
            if is_local {
                // The earlier connection is only slow, and publishes its will itself.
                return;
            }
            if let Some(record) = &mut self.state().desired_record {
                record.settled = Some(holder);
            }
            self.spawn_write(mqtt);
        }
        if is_clean || due_ms.map_or(will.delay == 0, |due_ms| due_ms <= now_ms()) {
            // The will's broker may be offline. What the producer has by then stays ahead of the
            // client's messages.
            let _ = timeout(2 * CLAIM_TIMEOUT, self.publish_will(mqtt, *will, false)).await;
        }
    }

    /// Writes the first record only if the client stays. Many send one message with a random id, and
    /// brokers would remember each id for a day.
    fn defer_first_record_write(self: &Arc<Self>, mqtt: &Arc<MqttGateway>) {
        let mut state = self.state();
        (state.view.is_first_write_deferred, state.is_dirty) = (true, false);
        state.mark_admitted_before_write();
        let mqtt = Arc::clone(mqtt);
        let presence = Arc::clone(self);
        tokio::spawn(async move {
            tokio::time::sleep(RECORD_DEFERRAL).await;
            if std::mem::take(&mut presence.state().view.is_first_write_deferred) {
                presence.spawn_write(&mqtt);
            }
        });
    }

    fn spawn_write(self: &Arc<Self>, mqtt: &Arc<MqttGateway>) {
        let mqtt = Arc::clone(mqtt);
        let presence = Arc::clone(self);
        tokio::spawn(async move { mqtt.client_ids.write_record(&presence).await });
    }

    /// The client is admitted, so the will of its previous connection is cancelled.
    pub(crate) fn mark_admitted(&self) {
        self.state().displaced_record = None;
    }

    /// Withdraws the claim of a client that was rejected, or gave up. The will of its previous
    /// connection is due after all.
    pub(crate) async fn withdraw(self: Arc<Self>, mqtt: Arc<MqttGateway>) {
        let registry = &mqtt.client_ids;
        let was_deferred = {
            let mut state = self.state();
            state.is_dirty = false;
            state.mark_admitted_before_write();
            state.desired_record.iter_mut().for_each(|record| record.will = None);
            std::mem::take(&mut state.view.is_first_write_deferred)
        };
        if !was_deferred {
            // A claim that is still in flight cancels a will at another gateway.
            registry.catch_up_with_table(&self, mqtt.config.mqtt_checkpoint_interval).await;
            self.wait_until(CLAIM_TIMEOUT, |view| {
                view.claim_offset.is_some() || view.status != ClaimStatus::Held
            })
            .await;
        }
        if self.inherit_displaced_will() {
            registry.write_record(&self).await;
            self.publish_will_when_due(&mqtt).await;
        } else if was_deferred || self.status() == ClaimStatus::WillResolved {
            registry.remove_claim(&self);
        } else {
            self.delete_record(&mqtt).await;
        }
    }

    /// Puts the displaced will into the record. Returns whether there is one, and the client is not back.
    fn inherit_displaced_will(&self) -> bool {
        let ClaimState { displaced_record: displaced, desired_record: record, view, .. } =
            &mut *self.state();
        let displaced = displaced.take_if(|_| view.status == ClaimStatus::Held).map(|entry| *entry);
        let (Some(ConnectionRecord { will: Some(will), due_ms, .. }), Some(record)) =
            (displaced, record)
        else {
            return false;
        };
        record.due_ms = due_ms.or(Some(now_ms() + u64::from(will.delay) * 1_000));
        record.will = Some(will);
        true
    }

    /// Hands the will over at shutdown. Another gateway publishes it when it misses the heartbeats,
    /// unless the client is back.
    pub(crate) async fn hand_over_will_at_shutdown(
        self: Arc<Self>,
        mqtt: Arc<MqttGateway>,
        will_delay_s: u32,
    ) {
        if self.status() != ClaimStatus::Held {
            return self.release(mqtt, None).await;
        }
        if let Some(record) = &mut self.state().desired_record {
            record.due_ms = Some(now_ms() + u64::from(will_delay_s) * 1_000);
            record.is_handed_over = true;
        }
        mqtt.client_ids.write_record(&self).await;
    }

    /// Releases the claim of a connection that has ended. `will_delay_s`: seconds until its will is
    /// published; `None`: it is not.
    pub(crate) async fn release(
        self: Arc<Self>,
        mqtt: Arc<MqttGateway>,
        will_delay_s: Option<u32>,
    ) {
        let registry = &mqtt.client_ids;
        if std::mem::take(&mut self.state().view.is_first_write_deferred) {
            return registry.remove_claim(&self);
        }
        let will = self.state().desired_record.as_ref().and_then(|record| record.will.clone());
        if will_delay_s.is_some() {
            registry.catch_up_with_table(&self, mqtt.config.mqtt_checkpoint_interval).await;
        }
        match (self.status(), will, will_delay_s) {
            (ClaimStatus::WillResolved, ..) | (ClaimStatus::Replaced, None, _) => {
                return registry.remove_claim(&self);
            }
            (_, Some(will), Some(0)) => self.publish_will(&mqtt, *will, true).await,
            (_, Some(_), Some(will_delay_s)) => {
                let due_ms = now_ms() + u64::from(will_delay_s) * 1_000;
                if let Some(record) = &mut self.state().desired_record {
                    record.due_ms = Some(due_ms);
                }
                registry.write_record(&self).await;
                return self.publish_will_when_due(&mqtt).await;
            }
            _ => {}
        }
        self.delete_record(&mqtt).await;
    }

    /// Publishes the will when it is due, unless the client returns before.
    async fn publish_will_when_due(self: &Arc<Self>, mqtt: &MqttGateway) {
        let Some(ConnectionRecord { will, due_ms, .. }) = self.state().desired_record.clone()
        else {
            return;
        };
        let remaining = Duration::from_millis(due_ms.unwrap_or(0).saturating_sub(now_ms()));
        if !self.wait_until(remaining, |view| view.status != ClaimStatus::Held).await {
            mqtt.client_ids.catch_up_with_table(self, mqtt.config.mqtt_checkpoint_interval).await;
        }
        if self.status() != ClaimStatus::Held {
            return mqtt.client_ids.remove_claim(self);
        }
        if let Some(will) = will {
            self.publish_will(mqtt, *will, true).await;
        }
        self.delete_record(mqtt).await;
    }

    async fn delete_record(self: &Arc<Self>, mqtt: &MqttGateway) {
        self.state().desired_record = None;
        self.update(|view| view.is_will_settled = true);
        mqtt.client_ids.write_record(self).await;
    }

    /// Publishes a will of this client, with the permissions of its user. `is_gone`: the client is
    /// not connecting.
    async fn publish_will(&self, mqtt: &MqttGateway, will: StoredWill, is_gone: bool) {
        let (Some((user, client)), Some(address)) = (entry::parse_key(&self.key), will.address)
        else {
            return;
        };
        if mqtt.is_user_deleted(user, will.owner) {
            return mqtt.metrics.drops.record(Protocol::Mqtt, DropReason::Rejected, 1, &client);
        }
        // Once its client is back, the will would contradict what that has published.
        let is_due = || is_gone && self.status() == ClaimStatus::Held;
        match AuthenticatedClient::for_mqtt(mqtt, user, address).await {
            Ok(identity) => tokio::select! {
                biased;
                _ = self.wait_until(Duration::MAX, |view| view.status == ClaimStatus::WillResolved) => {}
                () = publishing::publish_will(mqtt, &identity, client, will.into_publish(), &is_due) => {}
            },
            Err(error) => {
                tracing::warn!(client, refusal = %error, "the will of an MQTT client is lost")
            }
        }
    }
}
