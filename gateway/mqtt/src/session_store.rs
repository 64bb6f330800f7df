//! Persistent sessions, which outlive their connection, and the gateway. Any gateway can resume
//! them: what it needs is in a compacted topic that all of them read ([`super::session_record`]).
//!
//! Invariants:
//! - the claim with the highest generation says which connection has a session. A connection that
//!   reads such a claim of another one ends, and hands the session over if that is requested;
//! - a client is accepted when its session is claimed durably, at the cursors that the earlier
//!   connection left. If that does not respond, the last checkpoint gives the cursors, and messages
//!   may be duplicated.

use super::MqttGateway;
use super::mailbox::ClientMailbox;
use super::packet::{
    ConnectPacket, MqttRejection, MqttSubscription, ReasonCode, RetainedReplayPolicy,
};
use super::permissions;
use super::session::ResumedPacketIds;
use super::session_record::{self, GatewayCheckpoint, QueueCursors, SessionRecord};
use super::session_writer::{HANDOVER_TIMEOUT, SessionTakeover, SessionWriter};
use super::start::SubscriptionStart;
use bytes::Bytes;
use ring::rand::{SecureRandom, SystemRandom};
use ringmq_gateway_base::Config;
use ringmq_gateway_base::compacted::{CompactedTable, TableRow};
use ringmq_gateway_base::owners::StorageOwner;
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::users::AuthenticatedClient;
use ringmq_schema::names::MQTT_SESSION_TOPIC;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, OnceCell};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Backoff after the session topic could not be read.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Sessions and checkpoints that expired this long ago are deleted. Clocks may differ.
const PURGE_GRACE_PERIOD: Duration = Duration::from_secs(3_600);
/// Records that one purge step examines.
const PURGE_BATCH_SIZE: usize = 10_000;

/// The session topic, and the persistent sessions that this gateway holds.
pub(crate) struct SessionStore {
    /// The unique id of this incarnation of the gateway.
    gateway_incarnation: String,
    next_connection: AtomicU64,
    table: OnceCell<Arc<CompactedTable>>,
    /// Notified when `table` is open.
    table_opened: Notify,
    /// By key, the sessions of clients that are connected here, or were a moment ago.
    writers: Mutex<HashMap<Arc<str>, Arc<SessionWriter>>>,
    /// Number of the last checkpoint that was begun.
    last_checkpoint_number: AtomicU64,
}

/// The session of a client that was accepted.
#[derive(Default)]
pub(crate) struct OpenSession {
    /// `None`: the session ends with the connection.
    pub(crate) writer: Option<Arc<SessionWriter>>,
    pub(crate) session_present: bool,
    pub(crate) expiry_s: u32,
    pub(crate) packet_ids: ResumedPacketIds,
    guard: Option<SessionHandoverGuard>,
}

impl OpenSession {
    /// Makes the connection responsible for the handover. Until then, dropping this value hands the
    /// session over, which needs the subscriptions in the mailbox.
    pub(crate) fn disarm_guard(&mut self) {
        if let Some(mut guard) = self.guard.take() {
            guard.writer = None;
        }
    }
}

/// The longest time in seconds for which a session outlives its connection.
pub(crate) fn max_expiry_secs(config: &Config) -> u32 {
    u32::try_from(config.mqtt_session_expiry_max.as_secs()).unwrap_or(u32::MAX)
}

/// A random 128-bit id, in hex.
pub(crate) fn random_id() -> Result<String, MqttRejection> {
    let mut random = [0; 16];
    let filled = SystemRandom::new().fill(&mut random);
    filled.map_err(|_| {
        MqttRejection::new(ReasonCode::Unspecified, "the host has no random numbers")
    })?;
    Ok(format!("{:032x}", u128::from_be_bytes(random)))
}

/// Fails if a user may add no session, and no subscription to one. Existing ones are always
/// updated.
pub(crate) fn check_storage_quota(
    mqtt: &MqttGateway,
    table: &CompactedTable,
    user: &str,
) -> Result<(), MqttRejection> {
    Ok(mqtt.accounts.check_stored_bytes_limit(user, table.usage(user).bytes, MQTT_SESSION_TOPIC)?)
}

fn unavailable(error: ringmq::Error) -> MqttRejection {
    let text = format!("persistent sessions are not available: {error}");
    MqttRejection::new(ReasonCode::Unavailable, text)
}

impl SessionRecord {
    pub(crate) fn encode(&self) -> Bytes {
        // Serialization cannot fail for this type.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    pub(crate) fn decode(bytes: &Bytes) -> Option<SessionRecord> {
        let read = serde_json::from_slice(bytes);
        read.inspect_err(|error| tracing::warn!(%error, "an MQTT session cannot be read")).ok()
    }
}

impl SessionStore {
    pub(crate) fn new(gateway: String) -> SessionStore {
        let (next_connection, table, opened, writers, checkpoint) = Default::default();
        SessionStore {
            gateway_incarnation: gateway,
            next_connection,
            table,
            table_opened: opened,
            writers,
            last_checkpoint_number: checkpoint,
        }
    }

    fn writers(&self) -> MutexGuard<'_, HashMap<Arc<str>, Arc<SessionWriter>>> {
        self.writers.lock().expect("nothing panics with it locked")
    }

    /// Number of the last checkpoint that was begun.
    pub(crate) fn last_checkpoint_number(&self) -> u64 {
        self.last_checkpoint_number.load(Relaxed)
    }

    /// Whether other gateways can continue all sessions.
    pub(crate) fn are_handed_over(&self) -> bool {
        self.writers().is_empty()
    }

    async fn table(&self, mqtt: &MqttGateway) -> Result<&Arc<CompactedTable>, MqttRejection> {
        let timeout = mqtt.config.mqtt_send_timeout;
        let open = || {
            CompactedTable::open_with_replacement_rule(
                &mqtt.client,
                MQTT_SESSION_TOPIC,
                timeout,
                session_record::replaces,
            )
        };
        let table = self.table.get_or_try_init(open).await.map_err(unavailable)?;
        self.table_opened.notify_one();
        Ok(table)
    }

    /// The session table, refreshed with all durable records: a claim copies the known state, and
    /// would otherwise overwrite a newer one. Waits while the topic's broker is offline.
    async fn refreshed_table(
        &self,
        mqtt: &MqttGateway,
    ) -> Result<&Arc<CompactedTable>, MqttRejection> {
        let started = Instant::now();
        loop {
            let refreshed = async {
                let table = self.table(mqtt).await?;
                table.refresh().await.map(|()| table).map_err(unavailable)
            };
            match refreshed.await {
                Err(_) if started.elapsed() < mqtt.config.mqtt_send_timeout => {
                    sleep(RETRY_BACKOFF).await
                }
                result => return result,
            }
        }
    }

    /// Registers the writer for a new connection. Returns it and its predecessor at this gateway.
    fn register_writer(
        &self,
        key: Arc<str>,
        table: Arc<CompactedTable>,
        mailbox: &Arc<ClientMailbox>,
        owner: Option<StorageOwner>,
    ) -> (Arc<SessionWriter>, Option<Arc<SessionWriter>>) {
        let mut writers = self.writers();
        let holder = match writers.get(&key) {
            Some(earlier) if earlier.is_claim_in_doubt() => earlier.connection_id.clone(),
            _ => format!(
                "{}/{}",
                self.gateway_incarnation,
                self.next_connection.fetch_add(1, Relaxed)
            ),
        };
        let writer = Arc::new(SessionWriter::new(
            Arc::clone(&key),
            holder,
            table,
            Arc::clone(mailbox),
            owner,
        ));
        let earlier = writers.insert(key, Arc::clone(&writer));
        if let Some(earlier) = &earlier {
            // Set under the lock, before a checkpoint can read the new writer's cursors.
            writer.set_predecessor(Arc::clone(earlier));
        }
        (writer, earlier)
    }

    /// Forgets a session that was handed over, unless another connection has it here.
    fn unregister_writer(&self, writer: &Arc<SessionWriter>) {
        let mut writers = self.writers();
        if writers.get(&writer.key).is_some_and(|current| Arc::ptr_eq(current, writer)) {
            // A session that it never took over still has to be handed over, and be in checkpoints.
            match writer.predecessor() {
                Some(earlier) => writers.insert(Arc::clone(&writer.key), earlier),
                None => writers.remove(&writer.key),
            };
        }
    }

    /// Hands over the session of a client that has disconnected.
    pub(crate) async fn hand_over(&self, mqtt: &MqttGateway, writer: &Arc<SessionWriter>) {
        let current = self.writers().get(&writer.key).cloned();
        let has_successor = current.is_some_and(|current| !Arc::ptr_eq(&current, writer));
        if writer.hand_over(mqtt, has_successor).await {
            self.unregister_writer(writer);
        }
    }

    /// Starts or resumes the session of a client, and ends that of an earlier connection.
    pub(crate) async fn open(
        mqtt: &Arc<MqttGateway>,
        identity: &AuthenticatedClient,
        mailbox: &Arc<ClientMailbox>,
        connect: &ConnectPacket,
    ) -> Result<OpenSession, MqttRejection> {
        let sessions = &mqtt.sessions;
        let key: Arc<str> = session_record::key(&identity.user, mailbox.client_id()).into();
        let expiry = connect.session_expiry_s.min(max_expiry_secs(&mqtt.config));
        if expiry == 0 && connect.clean_start {
            sessions.discard_session(mqtt, &key).await?;
            return Ok(OpenSession::default());
        }
        let table = Arc::clone(sessions.refreshed_table(mqtt).await?);
        let current = table.get(&key);
        if current.is_none() {
            check_storage_quota(mqtt, &table, &identity.user)?;
        }
        let owner = mqtt.accounts.storage_owner(&identity.user);
        // A new user does not inherit the session of a deleted one with its name.
        let is_orphan = |stored: &SessionRecord| mqtt.is_user_deleted(&identity.user, stored.owner);
        let is_new = connect.clean_start
            || owner.is_some()
                && current
                    .as_ref()
                    .and_then(SessionRecord::decode)
                    .is_some_and(|it| is_orphan(&it));
        let (writer, earlier) = sessions.register_writer(key, table, mailbox, owner);
        // This future may be cancelled at any point.
        let guard =
            SessionHandoverGuard { mqtt: Arc::clone(mqtt), writer: Some(Arc::clone(&writer)) };
        let handover = match earlier {
            Some(earlier) => {
                earlier.wait_for_handover(HANDOVER_TIMEOUT).await.filter(|it| !is_orphan(it))
            }
            None => None,
        };
        let found = claim_session(mqtt, &writer, handover, is_new, expiry).await?;
        let opened = resume_session(mqtt, identity, &writer, found, expiry).await?;
        Ok(OpenSession { guard: Some(guard), ..opened })
    }

    /// Ends a session for a client that wants none. A deletion has no generation, so it must follow the last
    /// record of the earlier connection, which would bring the session back.
    async fn discard_session(
        &self,
        mqtt: &MqttGateway,
        key: &Arc<str>,
    ) -> Result<(), MqttRejection> {
        let earlier = self.writers().remove(key);
        if let Some(earlier) = &earlier {
            earlier.mark_taken_over(SessionTakeover::ReplacedByNewSession);
            let _ = timeout(HANDOVER_TIMEOUT, earlier.wait_for_writes()).await;
        }
        // Such a client connects also while the broker of the session topic is offline.
        let _ = timeout(HANDOVER_TIMEOUT, self.wait_for_remote_release(mqtt, key)).await;
        let Some(table) = self.table.get() else { return Ok(()) };
        if earlier.is_some() || table.get(key).is_some() {
            table.delete(key).await.map_err(unavailable)?;
        }
        Ok(())
    }

    /// Reads what other gateways have stored, and waits until none of them has the session's client.
    async fn wait_for_remote_release(&self, mqtt: &MqttGateway, key: &str) -> Option<()> {
        if !self.table.initialized() {
            // A client that wants no session does not create the session topic.
            mqtt.admin.route(MQTT_SESSION_TOPIC).await.ok()?;
        }
        let table = self.table(mqtt).await.ok()?;
        table.refresh().await.ok()?;
        let mut changes = table.changes_of(key);
        let is_elsewhere =
            |it: SessionRecord| it.is_connected && it.gateway() != self.gateway_incarnation;
        while table.get(key).as_ref().and_then(SessionRecord::decode).is_some_and(is_elsewhere) {
            changes.next().await;
        }
        Some(())
    }
}

/// Hands a session over if the connection ends before its client is served.
struct SessionHandoverGuard {
    mqtt: Arc<MqttGateway>,
    writer: Option<Arc<SessionWriter>>,
}

impl Drop for SessionHandoverGuard {
    fn drop(&mut self) {
        let Some(writer) = self.writer.take() else { return };
        if !writer.abort_open_needs_handover(&self.mqtt) {
            return self.mqtt.sessions.unregister_writer(&writer);
        }
        // The session may be claimed. Without a runtime, the process ends.
        let Ok(runtime) = Handle::try_current() else { return };
        let mqtt = Arc::clone(&self.mqtt);
        runtime.spawn(async move { mqtt.sessions.hand_over(&mqtt, &writer).await });
    }
}

/// What a claim found of the client's previous session.
enum PreviousSession {
    Absent,
    /// The session has expired or was deleted.
    Ended,
    Present {
        stored: Box<SessionRecord>,
        /// The session was not handed over, so messages beyond its cursors may have been sent.
        may_duplicate: bool,
    },
}

/// The last checkpoint of a session's gateway, if that has not handed it over.
fn checkpoint_of_holding_gateway(
    table: &CompactedTable,
    stored: &SessionRecord,
) -> Option<GatewayCheckpoint> {
    let bytes = table
        .get(&session_record::gateway_checkpoint_key(stored.gateway()))
        .filter(|_| stored.is_connected)?;
    serde_json::from_slice(&bytes).ok()
}

/// Writes the record that claims the session for this connection. Returns what the previous one
/// left.
async fn claim_session(
    mqtt: &MqttGateway,
    writer: &SessionWriter,
    handover: Option<SessionRecord>,
    is_new: bool,
    expiry: u32,
) -> Result<PreviousSession, MqttRejection> {
    let table = &writer.table;
    let key = &writer.key;
    let mut changes = table.changes_of(key);
    let read = |value: Option<Bytes>| value.as_ref().and_then(SessionRecord::decode);
    let current = read(table.get(key));
    // Without a predecessor, the time ranks it above late records of a session that was deleted.
    let generation = current.as_ref().map(|it| it.generation).filter(|it| *it > 0);
    writer.advance_generation(generation.unwrap_or_else(now_ms));
    // The client may have been at another gateway since.
    let is_current = |handover: &SessionRecord| {
        let is_older = |it: &SessionRecord| (1..handover.generation).contains(&it.generation);
        current.as_ref().is_none_or(|it| it.holder == handover.holder || is_older(it))
    };
    let handover = handover.filter(is_current);
    let was_handed = handover.is_some();
    let mut known = handover.or(current).filter(|_| !is_new);
    // Only before the claim: afterwards its gateway forgets the session, and checkpoints leave it out.
    if let Some(known) = &mut known
        && let Some(checkpoint) = checkpoint_of_holding_gateway(table, known)
    {
        known.apply_checkpoint(key, &checkpoint);
    }
    let fresh =
        || Ok::<_, MqttRejection>(SessionRecord { name: random_id()?, ..SessionRecord::default() });
    writer.load_record(&known.clone().map_or_else(fresh, Ok)?, expiry);
    let is_elsewhere = |stored: &&SessionRecord| {
        stored.is_connected && stored.gateway() != mqtt.sessions.gateway_incarnation
    };
    let after = known.as_ref().filter(is_elsewhere).map(|stored| stored.holder.clone());
    let written = writer
        .write(&SessionRecord { after: after.clone(), ..writer.next_record(mqtt, true) })
        .await;
    // If another claim came first, the client has to connect again.
    written.map_err(|rejection| MqttRejection { reason: ReasonCode::Unavailable, ..rejection })?;
    let newest = read(table.get(key));
    if newest.is_some_and(|newest| newest.is_connected && newest.holder != writer.connection_id) {
        // The client has already connected again.
        writer.mark_taken_over(SessionTakeover::ReplacedByNewSession);
    }
    // Another gateway may have written between the read and the claim.
    let was_known = known.is_some();
    let mut last = known;
    while let Some(value) = changes.try_next().filter(|_| !is_new && !was_handed) {
        let stored = read(value);
        if stored.as_ref().is_some_and(|stored| stored.holder == writer.connection_id) {
            break;
        }
        let both = stored.as_ref().zip(last.as_ref());
        if both.is_none_or(|(stored, last)| stored.version().replaces(&last.version())) {
            last = stored;
        }
    }
    let Some(mut last) = last else {
        return Ok(if was_known { PreviousSession::Ended } else { PreviousSession::Absent });
    };
    if last.is_connected && after.is_some_and(|after| after == last.holder) {
        let released = async {
            loop {
                let stored = read(changes.next().await);
                let is_release =
                    |stored: &SessionRecord| !stored.is_connected && stored.holder == last.holder;
                if let Some(stored) = stored.filter(is_release) {
                    return stored;
                }
            }
        };
        if let Ok(stored) = timeout(HANDOVER_TIMEOUT, released).await {
            last = stored;
        }
    }
    let seen_ms =
        checkpoint_of_holding_gateway(table, &last).map_or(0, |checkpoint| checkpoint.at_ms);
    if last.has_expired(seen_ms, now_ms()) {
        return Ok(PreviousSession::Ended);
    }
    let may_duplicate = last.is_connected;
    Ok(PreviousSession::Present { stored: Box::new(last), may_duplicate })
}

/// Resumes a session that was claimed.
async fn resume_session(
    mqtt: &Arc<MqttGateway>,
    identity: &AuthenticatedClient,
    writer: &Arc<SessionWriter>,
    found: PreviousSession,
    expiry: u32,
) -> Result<OpenSession, MqttRejection> {
    let is_present = matches!(found, PreviousSession::Present { .. });
    let (stored, may_duplicate) = match found {
        // The claim already has the complete state of a new session.
        PreviousSession::Absent => {
            writer.mailbox.resume(&QueueCursors::new(), false);
            writer.mark_client_connected();
            return Ok(OpenSession {
                writer: Some(Arc::clone(writer)),
                expiry_s: expiry,
                ..OpenSession::default()
            });
        }
        PreviousSession::Ended => {
            (SessionRecord { name: random_id()?, ..SessionRecord::default() }, false)
        }
        PreviousSession::Present { stored, may_duplicate } => (*stored, may_duplicate),
    };
    writer.load_record(&stored, expiry);
    let (incoming, releasing) = stored.once.ids_awaiting_pubrel_pubcomp();
    let SessionRecord { subscriptions, places, at_ms, .. } = stored;
    let mut allowed = Vec::new();
    let mut denial = None;
    for subscription in subscriptions {
        match permissions::check_subscribe(
            mqtt,
            identity,
            writer.mailbox.client_id(),
            &subscription.filter,
        )
        .await
        {
            // The subscription begins where the last connection ended, and has missed changes of
            // retained messages.
            Ok(()) if subscription.is_suspended => allowed.push(MqttSubscription {
                is_suspended: false,
                is_owed_kept: subscription.retained != RetainedReplayPolicy::Never,
                start: SubscriptionStart::default(),
                ..subscription
            }),
            Ok(()) => allowed.push(subscription),
            Err(rejection) if rejection.reason == ReasonCode::NotAuthorized => {
                writer.mailbox.suspend(subscription);
                denial = Some(rejection);
            }
            Err(rejection) => return Err(rejection),
        }
    }
    if let Some(rejection) = denial {
        tracing::info!(client = writer.mailbox.client_id(), refusal = %rejection, "MQTT subscriptions are suspended");
    }
    MqttGateway::resume_subscriptions(
        mqtt,
        identity,
        &writer.mailbox,
        allowed,
        places,
        may_duplicate,
        at_ms,
    )
    .await?;
    writer.mark_client_connected();
    writer.save(mqtt).await?;
    if is_present {
        mqtt.metrics.mqtt_sessions_resumed.fetch_add(1, Relaxed);
    }
    Ok(OpenSession {
        writer: Some(Arc::clone(writer)),
        session_present: is_present,
        expiry_s: expiry,
        packet_ids: ResumedPacketIds { awaiting_pubrel: incoming, pubrels_to_resend: releasing },
        guard: None,
    })
}

/// Watches for takeovers by other gateways, writes checkpoints, and purges expired sessions.
pub(crate) async fn run_maintenance(mqtt: Arc<MqttGateway>) {
    let sessions = &mqtt.sessions;
    let interval = mqtt.config.mqtt_checkpoint_interval;
    // The first client that needs the session topic creates it, perhaps at another gateway.
    let exists = async {
        while mqtt.admin.route(MQTT_SESSION_TOPIC).await.is_err() {
            sleep(interval).await;
        }
    };
    tokio::select! {
        () = exists => {}
        () = sessions.table_opened.notified() => {}
    }
    let table = loop {
        match sessions.table(&mqtt).await {
            Ok(table) => break table,
            Err(rejection) => tracing::warn!(refusal = %rejection, "MQTT sessions are not known"),
        }
        sleep(interval).await;
    };
    let mut changes = table.changes();
    let mut due = Instant::now();
    check_all_takeovers(&mqtt, table);
    let mut reader_offsets = BTreeMap::new();
    let mut purge_cursor = None;
    let mut renewals = table.watch_topic_replacements();
    loop {
        tokio::select! {
            change = changes.recv() => match change {
                Ok(change) => check_takeover(&mqtt, &change.key, change.position.offset, change.value),
                Err(RecvError::Lagged(_)) => check_all_takeovers(&mqtt, table),
                Err(RecvError::Closed) => return,
            },
            Ok(()) = renewals.changed() => save_all(&mqtt),
            () = sleep_until(due) => {
                due = Instant::now() + interval;
                write_checkpoint(&mqtt, table, &mut reader_offsets);
                purge_cursor = purge_expired_page(&mqtt, table, purge_cursor);
            }
        }
    }
}

/// Checks all local sessions for takeovers, because changes may have been missed.
fn check_all_takeovers(mqtt: &Arc<MqttGateway>, table: &CompactedTable) {
    let writers: Vec<_> = mqtt.sessions.writers().keys().cloned().collect();
    for found in writers.iter().filter_map(|key| table.find(key)) {
        check_takeover(mqtt, &found.key, found.position.offset, Some(found.value));
    }
}

/// Handles a new session record at `offset`, which may take the session from a local connection.
fn check_takeover(mqtt: &Arc<MqttGateway>, key: &Arc<str>, offset: u64, value: Option<Bytes>) {
    let Some(writer) = mqtt.sessions.writers().get(key).cloned() else { return };
    if !writer.is_after_claim(offset) {
        return;
    }
    let stored = value.as_ref().and_then(SessionRecord::decode);
    let takeover = match stored {
        None => SessionTakeover::ReplacedByNewSession,
        Some(stored) if stored.holder == writer.connection_id => return,
        Some(stored) if stored.is_connected && !writer.fences_out_record(&stored) => {
            if stored.after.as_ref() == Some(&writer.connection_id) {
                SessionTakeover::AwaitsHandover
            } else {
                SessionTakeover::ReplacedByNewSession
            }
        }
        // The session will be stored when it is open.
        Some(_) if !writer.is_client_connected() => return,
        // A late record of the earlier connection has to be overwritten.
        Some(_) => return spawn_save(mqtt, writer),
    };
    writer.mark_taken_over(takeover);
}

/// Writes the sessions of connected clients into a topic that has replaced theirs.
fn save_all(mqtt: &Arc<MqttGateway>) {
    let writers: Vec<_> = mqtt.sessions.writers().values().cloned().collect();
    for writer in writers {
        writer.clear_claim_offset();
        if writer.is_client_connected() {
            spawn_save(mqtt, writer);
        }
    }
}

fn spawn_save(mqtt: &Arc<MqttGateway>, writer: Arc<SessionWriter>) {
    let mqtt = Arc::clone(mqtt);
    tokio::spawn(async move {
        if let Err(rejection) = writer.save(&mqtt).await {
            writer.mailbox.disconnect(rejection);
        }
    });
}

/// Writes the cursors of all sessions in the background. `reader_offsets`: those of the shared
/// readers at the previous checkpoint.
fn write_checkpoint(
    mqtt: &Arc<MqttGateway>,
    table: &Arc<CompactedTable>,
    reader_offsets: &mut BTreeMap<String, u64>,
) {
    let sessions = &mqtt.sessions;
    let number = sessions.last_checkpoint_number.fetch_add(1, Relaxed) + 1;
    let next = std::mem::replace(reader_offsets, mqtt.reader_offsets());
    let writers: Vec<_> = sessions.writers().values().cloned().collect();
    if writers.is_empty() {
        return;
    }
    let mut checkpoint =
        GatewayCheckpoint { number, at_ms: now_ms(), next, ..GatewayCheckpoint::default() };
    for writer in &writers {
        match writer.durable_cursors(mqtt) {
            Some(cursors) => checkpoint.add_session_if_lagging(&writer.key, cursors),
            None => _ = checkpoint.unsure.insert(writer.key.to_string()),
        }
    }
    let mqtt = Arc::clone(mqtt);
    let table = Arc::clone(table);
    tokio::spawn(async move {
        let sessions = &mqtt.sessions;
        let bytes = serde_json::to_vec(&checkpoint).unwrap_or_default();
        if let Err(error) = table
            .put(&session_record::gateway_checkpoint_key(&sessions.gateway_incarnation), bytes)
            .await
        {
            tracing::warn!(%error, "MQTT session checkpoints cannot be stored");
        }
        // Retries the handovers that failed.
        for writer in writers.into_iter().filter(|writer| writer.has_left()) {
            sessions.hand_over(&mqtt, &writer).await;
        }
    });
}

/// Deletes, in one page of records, what expired long ago or belongs to a deleted user. Returns the
/// last key examined.
fn purge_expired_page(
    mqtt: &Arc<MqttGateway>,
    table: &Arc<CompactedTable>,
    after_key: Option<Arc<str>>,
) -> Option<Arc<str>> {
    let (entries, last) = table.page("", after_key.as_deref(), PURGE_BATCH_SIZE, |_| true);
    let now_ms = now_ms().saturating_sub(PURGE_GRACE_PERIOD.as_millis() as u64);
    let max_expiry_ms = mqtt.config.mqtt_session_expiry_max.as_millis() as u64;
    let read = |bytes: &Bytes| serde_json::from_slice::<GatewayCheckpoint>(bytes).ok();
    let seen = |gateway: &str| {
        let bytes = table.get(&session_record::gateway_checkpoint_key(gateway));
        bytes.as_ref().and_then(read).map_or(0, |checkpoint| checkpoint.at_ms)
    };
    let has_ended = |found: &TableRow<Bytes>| match session_record::is_session(&found.key) {
        true => SessionRecord::decode(&found.value).is_some_and(|stored| {
            mqtt.is_user_deleted(session_record::key_user(&found.key), stored.owner)
                || stored.has_expired(0, now_ms)
                    && stored.has_expired(seen(stored.gateway()), now_ms)
        }),
        false => read(&found.value)
            .is_some_and(|checkpoint| checkpoint.at_ms.saturating_add(max_expiry_ms) < now_ms),
    };
    let ended: Vec<_> = entries.into_iter().filter(has_ended).collect();
    if !ended.is_empty() {
        let table = Arc::clone(table);
        tokio::spawn(async move {
            for TableRow { key, position, .. } in ended {
                // A client may have begun a new session meanwhile.
                if table.find(&key).is_some_and(|current| current.position == position)
                    && let Err(error) = table.delete(&key).await
                {
                    tracing::debug!(%error, "an MQTT session is deleted later");
                }
            }
        });
    }
    last
}
