//! Keeps the record of one persistent session up to date while its client is connected to this
//! gateway.
//!
//! Invariants:
//! - [`SessionWriter::save`] returns when a record with all changes from before the call is
//!   durable. Concurrent callers share one record;
//! - a disconnected session stays here until its last record is durable, so each checkpoint of this
//!   gateway has its cursors;
//! - a connection that lost the session writes nothing, unless the next holder waits for the
//!   handover. A record that was in flight is ignored, and is not acknowledged to the client.

use super::MqttGateway;
use super::mailbox::ClientMailbox;
use super::packet::{MqttRejection, MqttSubscription, ReasonCode};
use super::qos2::{self, Qos2State};
use super::session::Qos2Step;
use super::session_record::{QueueCursors, SessionRecord};
use super::shared::{self, AckHandle};
use ringmq::gateway::Fence;
use ringmq::{Message, MessageId};
use ringmq_gateway_base::compacted::CompactedTable;
use ringmq_gateway_base::owners::StorageOwner;
use ringmq_gateway_base::time::now_ms;
use ringmq_schema::names::MQTT_SESSION_TOPIC;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long the earlier connection of a client may take to hand its session over.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after the start of an accepted write, no other connection serves the client,
/// because it would wait for the handover. The rest of the handover timeout is for storing the
/// message.
const LEASE: Duration = Duration::from_secs(HANDOVER_TIMEOUT.as_secs() / 2);
/// Maximum number of writes to renew the lease. With a slow broker, each may take longer than the
/// lease.
const RENEWALS_MAX: usize = 3;
/// Far more records than a connection writes after another one has replaced it.
const LATE_RECORDS_MAX: u64 = 1 << 20;

/// How another connection took the session over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionTakeover {
    /// The new connection waits for the handover.
    AwaitsHandover,
    /// The new connection started a new session.
    ReplacedByNewSession,
}

#[derive(Default)]
struct SessionWriterState {
    unique_session_name: String,
    generation: u64,
    sequence: u64,
    /// When the last accepted write started.
    lease_start: Option<Instant>,
    expiry_s: u32,
    qos2: Qos2State,
    /// Created for the client's first message.
    fence: Option<Arc<Fence>>,
    /// The client's subscriptions and cursors while it is not connected.
    offline_state: Option<(Vec<MqttSubscription>, QueueCursors)>,
    /// The writer of the previous connection, which has the cursors until this one loads them.
    predecessor: Option<Arc<SessionWriter>>,
    /// The offset of the first record that this connection wrote.
    claim_offset: Option<u64>,
    takeover: Option<SessionTakeover>,
    has_left: bool,
}

/// Writes the record of a persistent session on behalf of one connection.
pub(crate) struct SessionWriter {
    pub(crate) key: Arc<str>,
    /// Identifies this connection, as `GATEWAY/NUMBER`.
    pub(crate) connection_id: String,
    pub(crate) table: Arc<CompactedTable>,
    pub(crate) mailbox: Arc<ClientMailbox>,
    owner: Option<StorageOwner>,
    state: Mutex<SessionWriterState>,
    /// The number of PUBRECs from the client, and how many of them a durable record covers. Locked
    /// while a message moves from the mailbox to `qos2`, and while both are read.
    pubrecs_received_and_durable: Mutex<(u64, u64)>,
    /// The number of saves that were requested.
    saves_requested: AtomicU64,
    /// The number of requested saves that are durable.
    saves_durable: tokio::sync::Mutex<u64>,
    /// The last record, for the next connection at this gateway.
    handover_record: watch::Sender<Option<SessionRecord>>,
}

impl SessionWriter {
    pub(crate) fn new(
        key: Arc<str>,
        holder: String,
        table: Arc<CompactedTable>,
        mailbox: Arc<ClientMailbox>,
        owner: Option<StorageOwner>,
    ) -> SessionWriter {
        let (state, pubrec_counts, saves_requested, saves_durable) = Default::default();
        SessionWriter {
            key,
            connection_id: holder,
            table,
            mailbox,
            owner,
            state,
            pubrecs_received_and_durable: pubrec_counts,
            saves_requested,
            saves_durable,
            handover_record: watch::Sender::new(None),
        }
    }

    fn state(&self) -> MutexGuard<'_, SessionWriterState> {
        self.state.lock().expect("nothing panics with it locked")
    }

    fn pubrecs_received_and_durable(&self) -> MutexGuard<'_, (u64, u64)> {
        self.pubrecs_received_and_durable.lock().expect("nothing panics with it locked")
    }

    /// Takes over from an earlier connection at this gateway.
    pub(crate) fn set_predecessor(&self, earlier: Arc<SessionWriter>) {
        self.state().predecessor = Some(earlier);
    }

    /// The last connection at this gateway that has claimed the session, until this one takes over.
    pub(crate) fn predecessor(&self) -> Option<Arc<SessionWriter>> {
        let earlier = self.state().predecessor.clone()?;
        let has_claimed = earlier.state().generation > 0;
        if has_claimed { Some(earlier) } else { earlier.predecessor() }
    }

    /// Whether its client has gone while its claim may still be in flight. The next connection here repeats that
    /// claim as the same holder. A higher generation could arrive late, and undo what the client has done at
    /// another gateway by then.
    pub(crate) fn is_claim_in_doubt(&self) -> bool {
        let state = self.state();
        state.has_left && state.lease_start.is_none()
    }

    /// Takes a generation above `generation`, and above that of an earlier holder.
    pub(crate) fn advance_generation(&self, generation: u64) {
        let (min, sequence) = self.predecessor().map_or((0, 0), |earlier| {
            let state = earlier.state();
            if earlier.connection_id == self.connection_id {
                (state.generation, state.sequence + LATE_RECORDS_MAX)
            } else {
                (state.generation + 1, 0)
            }
        });
        let mut state = self.state();
        (state.generation, state.sequence) = (min.max(generation + 1), sequence);
    }

    /// Whether a record of another connection is ignored after one of this connection.
    pub(crate) fn fences_out_record(&self, stored: &SessionRecord) -> bool {
        (1..=self.state().generation).contains(&stored.generation)
    }

    /// Loads the session's state from a record.
    pub(crate) fn load_record(&self, stored: &SessionRecord, expiry: u32) {
        // What an earlier connection handed over may not be durable.
        self.pubrecs_received_and_durable().0 += 1;
        let mut state = self.state();
        state.unique_session_name.clone_from(&stored.name);
        state.expiry_s = expiry;
        state.qos2 = stored.once.clone().resume();
        state.offline_state = Some((stored.subscriptions.clone(), stored.places.clone()));
        state.predecessor = None;
    }

    /// Remembers the offset of this connection's first record.
    pub(crate) fn set_claim_offset(&self, offset: u64) {
        self.state().claim_offset.get_or_insert(offset);
    }

    /// Called when the session topic was replaced by one that has no record of this connection.
    pub(crate) fn clear_claim_offset(&self) {
        self.state().claim_offset = None;
    }

    /// Whether a record at this offset is newer than the first one of this connection.
    pub(crate) fn is_after_claim(&self, offset: u64) -> bool {
        self.state().claim_offset.is_some_and(|claimed| offset > claimed)
    }

    /// Marks the client as connected. From now on, its mailbox has the cursors.
    pub(crate) fn mark_client_connected(&self) {
        self.state().offline_state = None;
    }

    /// Whether the client is connected, and its mailbox has the cursors.
    pub(crate) fn is_client_connected(&self) -> bool {
        let state = self.state();
        state.offline_state.is_none() && state.predecessor.is_none()
    }

    /// The session's cursor in each queue.
    pub(crate) fn cursors(&self, mqtt: &MqttGateway) -> QueueCursors {
        let earlier = {
            let state = self.state();
            if let Some((_, places)) = &state.offline_state {
                return places.clone();
            }
            state.predecessor.clone()
        };
        let places = earlier.map_or_else(|| mqtt.cursors(&self.mailbox), |it| it.cursors(mqtt));
        // The client may have left meanwhile, which empties its mailbox.
        self.state().offline_state.as_ref().map_or(places, |(_, places)| places.clone())
    }

    /// The session's cursors for a checkpoint. `None`: they leave out a message whose packet id is
    /// not durable yet, and the next gateway would neither send nor release that message.
    pub(crate) fn durable_cursors(&self, mqtt: &MqttGateway) -> Option<QueueCursors> {
        let earlier = self.state().predecessor.clone();
        if let Some(earlier) = earlier {
            return earlier.durable_cursors(mqtt);
        }
        let received = self.pubrecs_received_and_durable();
        (received.0 == received.1).then(|| self.cursors(mqtt))
    }

    /// Builds the next session record, and advances the sequence number.
    pub(crate) fn next_record(&self, mqtt: &MqttGateway, is_connected: bool) -> SessionRecord {
        let received = self.pubrecs_received_and_durable();
        // Read before the cursors, so that any later checkpoint is newer than they are.
        let checkpoint = mqtt.sessions.last_checkpoint_number();
        let places = self.cursors(mqtt);
        let mut state = self.state();
        let subscriptions = match &state.offline_state {
            Some((subscriptions, _)) => subscriptions.clone(),
            None => self.mailbox.subscriptions(),
        };
        state.sequence += 1;
        SessionRecord {
            holder: self.connection_id.clone(),
            generation: state.generation,
            sequence: state.sequence,
            is_connected,
            after: None,
            at_ms: now_ms(),
            expiry: state.expiry_s,
            owner: self.owner.as_ref().map(|owner| owner.user_change_stamp),
            name: state.unique_session_name.clone(),
            checkpoint,
            subscriptions,
            places,
            once: state.qos2.next_snapshot_to_persist(),
            received: received.0,
        }
    }

    /// Writes a record. Fails with [`ReasonCode::TakenOver`] if a later connection has the session.
    pub(crate) async fn write(&self, stored: &SessionRecord) -> Result<(), MqttRejection> {
        let started = Instant::now();
        let mut message = Message::new(MQTT_SESSION_TOPIC, stored.encode());
        if let Some(owner) = &self.owner {
            message = owner.add_owner_property(message);
        }
        let written = self.table.write(&self.key, message).await;
        let position = written.map_err(|error| {
            MqttRejection::new(
                ReasonCode::Unavailable,
                format!("the session cannot be stored: {error}"),
            )
        })?;
        self.set_claim_offset(position.offset);
        self.check_not_taken_over(position.offset).await?;
        self.state().lease_start = Some(started);
        self.state().qos2.mark_durable(&stored.once);
        self.pubrecs_received_and_durable().1 = stored.received;
        Ok(())
    }

    /// Fails if a later connection has the session. `offset`: of the record that was just written.
    async fn check_not_taken_over(&self, offset: u64) -> Result<(), MqttRejection> {
        let Some(found) = self.table.find(&self.key) else { return Ok(()) };
        let generation = self.state().generation;
        let is_later =
            |it: &SessionRecord| it.holder != self.connection_id && it.generation >= generation;
        let Some(later) = SessionRecord::decode(&found.value).filter(is_later) else {
            return Ok(());
        };
        let awaits_handover = later.after.as_ref() == Some(&self.connection_id);
        self.mark_taken_over(if awaits_handover {
            SessionTakeover::AwaitsHandover
        } else {
            SessionTakeover::ReplacedByNewSession
        });
        // Compaction would keep the ignored record. A connection that waits for the handover writes
        // next anyway.
        if found.position.offset < offset
            && !awaits_handover
            && let Err(error) = self.table.put(&self.key, found.value).await
        {
            tracing::warn!(%error, "an outdated record of an MQTT session is not overwritten");
        }
        Err(MqttRejection::new(ReasonCode::TakenOver, "another connection has the session"))
    }

    /// Makes sure that no other connection serves the client at the moment.
    pub(crate) async fn ensure_lease(&self, mqtt: &MqttGateway) -> Result<(), MqttRejection> {
        for _ in 0..RENEWALS_MAX {
            if self.state().lease_start.is_some_and(|at| at.elapsed() < LEASE) {
                break;
            }
            self.save(mqtt).await?;
        }
        Ok(())
    }

    /// Makes the session durable as it is now.
    pub(crate) async fn save(&self, mqtt: &MqttGateway) -> Result<(), MqttRejection> {
        let ticket = self.saves_requested.fetch_add(1, Relaxed) + 1;
        let mut saved = self.saves_durable.lock().await;
        if *saved >= ticket {
            return Ok(());
        }
        if self.has_left() {
            // No checkpoint would know of the session that this record says is connected.
            return Ok(());
        }
        if self.state().takeover.is_some() {
            return Err(MqttRejection::new(
                ReasonCode::TakenOver,
                "another gateway has the session",
            ));
        }
        let covered = self.saves_requested.load(Relaxed);
        self.write(&self.next_record(mqtt, true)).await?;
        *saved = covered;
        Ok(())
    }

    /// Applies a step of a QoS 2 handshake, and confirms the delivery in `ack_handle`. Returns whether
    /// the client must wait until the step is durable.
    pub(crate) fn apply_qos2_step_needs_save(
        &self,
        step: Qos2Step,
        ack_handle: Option<AckHandle>,
    ) -> bool {
        let mut received = self.pubrecs_received_and_durable();
        received.0 += u64::from(matches!(step, Qos2Step::PubRec(_)));
        shared::confirm_delivery(ack_handle);
        let once = &mut self.state().qos2;
        match step {
            Qos2Step::PubRec(id) => once.handle_pubrec(id),
            Qos2Step::PubComp(id) => once.handle_pubcomp(id),
            Qos2Step::PubRel(id) => once.handle_pubrel(id),
        }
        !matches!(step, Qos2Step::PubComp(_))
    }

    /// Whether a packet id must not be used, because the stored record would cause a PUBREL for it.
    pub(crate) fn is_packet_id_reserved(&self, id: u16) -> bool {
        self.state().qos2.is_reserved(id)
    }

    /// The fence for the messages of this connection.
    pub(crate) fn producer_fence(&self) -> Arc<Fence> {
        let SessionWriterState { fence, unique_session_name: name, generation, .. } =
            &mut *self.state();
        Arc::clone(
            fence.get_or_insert_with(|| Arc::new(qos2::session_producer_fence(name, *generation))),
        )
    }

    /// The message ids under which an earlier connection may have stored the PUBLISH with this
    /// packet id.
    pub(crate) fn candidate_message_ids(&self, packet_id: u16) -> Vec<(u64, MessageId)> {
        let state = self.state();
        let numbers = state.qos2.candidate_record_numbers(packet_id).into_iter();
        numbers
            .map(|number| (number, qos2::message_id(&state.unique_session_name, packet_id, number)))
            .collect()
    }

    /// Records that an earlier connection stored the message under this candidate number.
    pub(crate) fn record_lookup_hit(&self, packet_id: u16, record_number: u64) {
        self.state().qos2.record_lookup_hit(packet_id, record_number);
    }

    /// Records that no earlier connection stored a message under this candidate number, or one
    /// before it.
    pub(crate) fn record_lookup_miss(&self, packet_id: u16, record_number: u64) {
        self.state().qos2.record_lookup_miss(packet_id, record_number);
    }

    /// The message id for a new or retransmitted QoS 2 PUBLISH.
    pub(crate) fn qos2_message_id(&self, packet_id: u16, is_duplicate: bool) -> MessageId {
        let mut state = self.state();
        let number = state.qos2.assign_record_number(packet_id, is_duplicate);
        qos2::message_id(&state.unique_session_name, packet_id, number)
    }

    /// Ends the connection because another one has the session. Returns `true` the first time.
    pub(crate) fn mark_taken_over(&self, takeover: SessionTakeover) -> bool {
        let is_first = self.state().takeover.replace(takeover).is_none();
        self.mailbox.disconnect(MqttRejection::new(
            ReasonCode::TakenOver,
            "another connection has the session",
        ));
        is_first
    }

    /// Freezes the subscriptions and cursors after the client has disconnected.
    pub(crate) fn snapshot_at_disconnect(&self, mqtt: &MqttGateway, expiry: Option<u32>) {
        let places = self.cursors(mqtt);
        let subscriptions = self.mailbox.subscriptions();
        let mut state = self.state();
        state.offline_state.get_or_insert((subscriptions, places));
        if let Some(expiry) = expiry {
            state.expiry_s = expiry;
        }
    }

    /// How many seconds the will of the client may wait: not longer than the session.
    pub(crate) fn will_delay_capped_by_expiry(&self, delay: u32) -> u32 {
        delay.min(self.state().expiry_s)
    }

    /// Handles a client that left before its CONNACK. Returns whether the session has to be handed
    /// over.
    pub(crate) fn abort_open_needs_handover(&self, mqtt: &MqttGateway) -> bool {
        // Even a record whose write failed may be stored, and say that the client is connected here.
        let has_written = !self.state().unique_session_name.is_empty();
        if has_written {
            self.snapshot_at_disconnect(mqtt, None);
            self.state().has_left = true;
        }
        has_written
    }

    /// Hands the session over to the next connection, and returns whether that succeeded.
    /// `has_successor`: that connection is at this gateway.
    pub(crate) async fn hand_over(&self, mqtt: &MqttGateway, has_successor: bool) -> bool {
        // No other record may be in flight.
        let _saved = self.saves_durable.lock().await;
        let takeover = {
            let mut state = self.state();
            state.has_left = true;
            state.takeover
        };
        let stored = self.next_record(mqtt, false);
        self.handover_record.send_replace(Some(stored.clone()));
        if has_successor || takeover == Some(SessionTakeover::ReplacedByNewSession) {
            return true;
        }
        let result = match stored.expiry {
            0 => self.table.delete(&self.key).await.map(drop).map_err(|error| error.to_string()),
            _ => match self.write(&stored).await {
                Err(rejection) if rejection.reason != ReasonCode::TakenOver => {
                    Err(rejection.to_string())
                }
                _ => Ok(()),
            },
        };
        if let Err(error) = &result {
            tracing::warn!(%error, client = self.mailbox.client_id(), "an MQTT session is handed over later");
        }
        result.is_ok()
    }

    /// Whether the client has gone, and the session was not handed over yet.
    pub(crate) fn has_left(&self) -> bool {
        self.state().has_left
    }

    /// Returns when the client has gone, and no record of this connection is in flight.
    pub(crate) async fn wait_for_writes(&self) {
        let _ = self.handover_record.subscribe().wait_for(Option::is_some).await;
        // The hand-over is announced before its record is written.
        drop(self.saves_durable.lock().await);
    }

    /// Waits for the record that this connection hands over to the next one at this gateway.
    pub(crate) async fn wait_for_handover(&self, timeout: Duration) -> Option<SessionRecord> {
        let mut handed = self.handover_record.subscribe();
        let waited = tokio::time::timeout(timeout, handed.wait_for(Option::is_some)).await;
        waited.ok()?.ok()?.clone()
    }
}
