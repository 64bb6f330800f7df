//! The I/O of one MQTT connection: its socket, and its session's requests to the cluster.

use super::MqttGateway;
use super::admission::{AdmittedClient, admit};
use super::client_ids::ClientIdClaim;
use super::mailbox::{ClientMailbox, QueuedDelivery};
use super::packet::{
    MqttRejection, MqttSubscription, PublishProperties, ReasonCode, RejectionPermanence,
};
use super::permissions;
use super::publishing::{self, PublishOrderBarrier, StoreFuture};
use super::retained;
use super::session::{ClusterRequest, MqttSession, Qos2Step, SessionLimits};
use super::session_store;
use super::session_writer::SessionWriter;
use super::shared;
use super::topic_names;
use super::websocket;
use super::wire::{OutboundPublish, PacketTooLarge};
use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt, Join, OptionFuture, Ready, join, ready};
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use ringmq::ErrorKind;
use ringmq_gateway_base::budget::{PAUSE_MAX, StreamBudget, UNRESERVED_BYTES};
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::listing::ListedClient;
use ringmq_gateway_base::login::UserLogin;
use ringmq_gateway_base::socket::{
    self, PeerIdentity, READ_BYTES_MAX, READ_BYTES_MIN, read, write_or_flush,
};
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::tls;
use ringmq_gateway_base::users::AuthenticatedClient;
use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout_at;

/// How long a connection is still read after another one has taken over its client id.
const TAKEOVER_READ_TIME: Duration = Duration::from_millis(20);
/// How long a connection that the gateway has ended waits for its client to close it.
const LINGER: Duration = Duration::from_millis(500);
/// How long a PINGREQ waits for the packets before it: half of the shortest keep-alive.
const PING_WAIT: Duration = Duration::from_millis(500);
/// Backoff before the log is read again after a failure.
const CATCH_UP_BACKOFF: Duration = Duration::from_secs(1);
/// Backoff for a broker that the name servers do not know. It may never return.
const UNKNOWN_BROKER_BACKOFF: Duration = Duration::from_secs(10);

/// Serves a connection until it ends. `needs_tls`: the listener accepts only TLS.
pub(crate) async fn serve(
    mqtt: Arc<MqttGateway>,
    stream: TcpStream,
    needs_tls: bool,
) -> io::Result<()> {
    let timeout = mqtt.config.mqtt_connect_timeout;
    let opened =
        socket::accept_plain_or_tls(&mqtt, tls::ALPN_MQTT, stream, needs_tls, timeout).await?;
    let Some((mut stream, mut peer)) = opened else { return Ok(()) };
    let mut input = BytesMut::new();
    let first = socket::with_timeout(timeout, stream.read_u8()).await?;
    match first {
        // Boxed, so that the upgrade takes no space in the futures of other connections.
        websocket::FIRST_BYTE => {
            let upgrade = websocket::accept(&mqtt.config, stream, &mut peer.address).boxed();
            stream = socket::with_timeout(timeout, upgrade).await?
        }
        first => input.extend([first]),
    }
    run_connection(mqtt, peer, stream, input, first == websocket::FIRST_BYTE).await
}

/// The result of saving the session, and the QoS 2 step that waits for it.
type SessionSaveResult = (Option<Qos2Step>, Result<(), MqttRejection>);

/// The result of a request that the session made to the cluster.
enum ClusterResponse {
    Admitted(Result<Box<AdmittedClient>, MqttRejection>),
    /// The result of handing the message with this sequence number to the producer.
    PublishEnqueued(u64, Result<(StoreFuture, PublishOrderBarrier), MqttRejection>),
    Subscribed(Vec<Result<u8, MqttRejection>>),
    /// Suspended subscriptions were added again.
    SubscriptionsReinstated(Vec<Result<u8, MqttRejection>>),
    Unsubscribed(Vec<bool>, Result<(), MqttRejection>),
}

/// What happened on a connection.
enum ConnectionEvent {
    Read(io::Result<usize>),
    /// Bytes were written, or `true`: all were flushed.
    Written(io::Result<bool>),
    Response(ClusterResponse),
    PublishStored(u64, Result<(), MqttRejection>),
    SessionSaved(Option<Qos2Step>, Result<(), MqttRejection>),
    /// The mailbox has messages or ends the connection, or a wait for a quota or the budget is over.
    Wakeup,
    CaughtUp,
    UserChanged,
    TimedOut,
}

/// Drives one connection's protocol state machine, and executes its requests against the cluster.
struct MqttConnection {
    mqtt: Arc<MqttGateway>,
    peer: PeerIdentity,
    /// The user's login; set only if access control is on.
    login: Option<Box<UserLogin>>,
    /// Suspended subscriptions are allowed again, and wait until no other request is in flight.
    must_reinstate_subscriptions: bool,
    session: MqttSession,
    budget: StreamBudget,
    /// The cluster request in flight. The next packet is processed after it completes.
    pending_request: Option<BoxFuture<'static, ClusterResponse>>,
    publishes_in_flight: FuturesUnordered<Join<Ready<u64>, StoreFuture>>,
    publish_barrier: PublishOrderBarrier,
    /// Saves of the session that are in flight, each with the QoS 2 step that waits for it.
    session_saves_in_flight: FuturesOrdered<BoxFuture<'static, SessionSaveResult>>,
    backlog_read: Option<BoxFuture<'static, ()>>,
    admitted: Option<(AuthenticatedClient, Arc<ClientMailbox>)>,
    /// Set for a persistent session.
    session_writer: Option<Arc<SessionWriter>>,
    client_id_claim: Option<Arc<ClientIdClaim>>,
    client_list_entry: Option<Box<ListedClient>>,
}

async fn run_connection(
    mqtt: Arc<MqttGateway>,
    peer: PeerIdentity,
    stream: socket::ClientStream,
    input: BytesMut,
    is_websocket: bool,
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let limits = SessionLimits::from_config(&mqtt.config);
    let mut client = MqttConnection {
        budget: StreamBudget::new(mqtt.budget.share("", "mqtt")),
        mqtt,
        peer,
        login: None,
        must_reinstate_subscriptions: false,
        session: MqttSession::new(limits),
        pending_request: None,
        publishes_in_flight: FuturesUnordered::new(),
        publish_barrier: PublishOrderBarrier::default(),
        session_saves_in_flight: FuturesOrdered::new(),
        backlog_read: None,
        admitted: None,
        session_writer: None,
        client_id_claim: None,
        client_list_entry: None,
    };
    let served = client.run_io_loop(&mut reader, &mut writer, input).await;
    let ended = client.session.disconnect_reason().cloned();
    let id = client.admitted.as_ref().map(|(_, mailbox)| format!("{:?}: ", mailbox.client_id()));
    // Boxed, so that the cleanup takes no space in the futures of open connections.
    client.shut_down().boxed().await;
    // A WebSocket that ends without a Close frame counts as broken.
    if (ended.is_some() || is_websocket) && served.is_ok() {
        shut_down_and_drain(reader.unsplit(writer)).boxed().await;
    }
    match ended {
        Some(error) => Err(io::Error::other(format!("{}{error}", id.unwrap_or_default()))),
        None => served,
    }
}

/// Lets the client read why its connection ends. Closing a socket with unread bytes resets the connection, and
/// the client's system then discards the DISCONNECT.
async fn shut_down_and_drain(mut stream: socket::ClientStream) {
    let closing = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // The connection ends either way.
    let _ = socket::with_timeout(LINGER, closing).await;
}

impl MqttConnection {
    /// Reads and writes until the connection ends.
    async fn run_io_loop(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
        mut input: BytesMut,
    ) -> io::Result<()> {
        let mut read_bytes = READ_BYTES_MIN;
        // Whether the client has stopped sending, has stopped reading, and has got all that was
        // written.
        let mut is_eof = false;
        let mut write_failed = false;
        let mut is_flushed = true;
        let started = Instant::now();
        let mut last_read = Instant::now();
        let mut last_write = Instant::now();
        let mut pings_due: Option<Instant> = None;
        loop {
            self.process_input(&mut input);
            let ended = self.admitted.as_ref().and_then(|(_, mailbox)| mailbox.disconnect_reason());
            if !self.session.is_closed()
                && ended.as_ref().is_some_and(|error| error.reason == ReasonCode::TakenOver)
            {
                // What the client sent before it connected elsewhere is still processed.
                let last = tokio::time::Instant::now() + TAKEOVER_READ_TIME;
                while let Ok(Ok(1..)) = timeout_at(last, read(reader, &mut input, read_bytes)).await
                {
                    self.process_input(&mut input);
                }
            }
            if let Some(error) = ended {
                self.session.disconnect(error);
            }
            // A client without its PINGRESP reconnects, which adds to the look-ups that it waits for.
            if input.is_empty() || self.admitted.is_none() {
                pings_due = None;
            } else if pings_due.is_none_or(|due| due <= Instant::now()) {
                if pings_due.is_some() {
                    self.session.respond_to_pings_early(&mut input);
                }
                pings_due = Some(Instant::now() + PING_WAIT);
            }
            let pause = self.deliver_or_quota_delay();
            if write_failed {
                self.session.output().clear();
            }
            let MqttConnection {
                mqtt,
                session,
                budget,
                pending_request,
                publishes_in_flight: storing,
                session_saves_in_flight: saving_session,
                backlog_read: catching_up,
                admitted,
                login,
                ..
            } = self;
            let config = &mqtt.config;
            let is_over = session.is_closed();
            let has_output = !write_failed && (!session.output().is_empty() || !is_flushed);
            // What the client sent before it left is still processed. One that gave up waiting is
            // not admitted any more: it may have a newer connection by then.
            let is_done =
                is_eof && (pending_request.is_none() || admitted.is_none()) && input.is_empty();
            if is_done || is_over && !has_output {
                return Ok(());
            }
            let (storing_bytes, arriving_bytes) = session.storing_and_arriving_bytes();
            let has_budget = budget.may_read(storing_bytes, arriving_bytes);
            let can_read = has_budget && !is_eof && !is_over && input.len() < READ_BYTES_MAX;
            let deadline = match (has_output, admitted.is_some()) {
                (true, _) => Some(last_write + config.write_timeout),
                (false, _) if !can_read => None,
                // The client is waiting for the gateway, so it cannot time out.
                (false, false) if pending_request.is_some() => None,
                (false, true) => {
                    let pause_max = (arriving_bytes > UNRESERVED_BYTES).then_some(PAUSE_MAX);
                    session.keep_alive().into_iter().chain(pause_max).min().map(|it| last_read + it)
                }
                (false, false) => Some(started + config.mqtt_connect_timeout),
            };
            // One timer serves all, which keeps idle connections small.
            let resume_at = pause.map(|pause| Instant::now() + pause);
            let until = deadline.into_iter().chain(resume_at).chain(pings_due).min();
            let timer: OptionFuture<_> =
                until.map(|until| tokio::time::sleep_until(until.into())).into();
            let changed: OptionFuture<_> = login.as_mut().map(|login| login.changed()).into();
            let notified: OptionFuture<_> =
                admitted.as_ref().map(|(_, mailbox)| mailbox.wakeup.notified()).into();
            let event = tokio::select! {
                read = read(reader, &mut input, read_bytes), if can_read => ConnectionEvent::Read(read),
                written = write_or_flush(writer, session.output()), if has_output => ConnectionEvent::Written(written),
                Some(response) = OptionFuture::from(pending_request.as_mut()) => ConnectionEvent::Response(response),
                Some((sequence, stored)) = storing.next() => ConnectionEvent::PublishStored(sequence, stored),
                Some((step, saved)) = saving_session.next() => ConnectionEvent::SessionSaved(step, saved),
                Some(()) = OptionFuture::from(catching_up.as_mut()) => ConnectionEvent::CaughtUp,
                () = budget.granted(), if !has_budget => ConnectionEvent::Wakeup,
                Some(()) = notified => ConnectionEvent::Wakeup,
                Some(()) = changed, if !is_over => ConnectionEvent::UserChanged,
                Some(()) = timer => if until == deadline { ConnectionEvent::TimedOut } else { ConnectionEvent::Wakeup },
                else => return Ok(()),
            };
            if !has_output {
                last_write = Instant::now();
            }
            if !can_read {
                last_read = Instant::now();
            }
            match event {
                ConnectionEvent::Read(read) => {
                    // A broken connection is treated as closed.
                    let bytes = read.unwrap_or(0);
                    is_eof = bytes == 0;
                    read_bytes = socket::next_read_size(bytes, read_bytes);
                    last_read = Instant::now();
                }
                ConnectionEvent::Written(Ok(was_flushed)) => {
                    is_flushed = was_flushed;
                    last_write = Instant::now();
                }
                // A device may publish and close at once: what it sent is still processed.
                ConnectionEvent::Written(Err(_)) => write_failed = true,
                ConnectionEvent::Response(response) => {
                    self.pending_request = None;
                    self.handle_response(response);
                }
                ConnectionEvent::PublishStored(sequence, stored) => {
                    self.handle_publish_stored(sequence, stored);
                    // Messages are stored in batches.
                    while let Some(Some((sequence, stored))) =
                        self.publishes_in_flight.next().now_or_never()
                    {
                        self.handle_publish_stored(sequence, stored);
                    }
                }
                ConnectionEvent::SessionSaved(_, Err(error)) => self.session.disconnect(error),
                ConnectionEvent::SessionSaved(step, Ok(())) => {
                    if let Some(step) = step {
                        self.session.finish_qos2_step(step);
                    }
                }
                ConnectionEvent::CaughtUp => self.backlog_read = None,
                ConnectionEvent::Wakeup => {}
                ConnectionEvent::UserChanged => self.reauthorize(),
                ConnectionEvent::TimedOut if has_output => {
                    let text = "the client is not reading its responses";
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
                ConnectionEvent::TimedOut => self.session.handle_idle_timeout(),
            }
        }
    }

    /// Processes the client's packets until one has to wait for the cluster.
    fn process_input(&mut self, input: &mut BytesMut) {
        if self.must_reinstate_subscriptions && self.pending_request.is_none() {
            self.reauthorize();
        }
        while self.pending_request.is_none()
            && let Some(request) = self.session.handle_input(input)
        {
            self.handle_request(request);
            // Most responses are ready at once, and need no iteration of the event loop.
            if let Some(response) = self.pending_request.as_mut().and_then(FutureExt::now_or_never)
            {
                self.pending_request = None;
                self.handle_response(response);
            }
        }
    }

    /// Closes the connection if its user is no longer authorized, and reinstates suspended
    /// subscriptions that are allowed again.
    fn reauthorize(&mut self) {
        let (Some(login), Some((identity, mailbox))) = (&self.login, &self.admitted) else {
            return;
        };
        let allowed = match permissions::reauthorize_subscriptions(&self.mqtt, login, mailbox) {
            Ok(allowed) => allowed,
            Err(error) => return self.session.disconnect(error),
        };
        self.must_reinstate_subscriptions = !allowed.is_empty();
        if self.must_reinstate_subscriptions
            && self.pending_request.is_none()
            && !self.session.is_closed()
        {
            let filters = allowed
                .into_iter()
                .map(|it| Ok(MqttSubscription { is_suspended: false, ..it }))
                .collect();
            let mqtt = Arc::clone(&self.mqtt);
            let subscribing = subscribe(
                mqtt,
                identity.clone(),
                Arc::clone(mailbox),
                self.session_writer.clone(),
                filters,
            );
            self.pending_request =
                Some(subscribing.map(ClusterResponse::SubscriptionsReinstated).boxed());
        }
    }

    /// Sends queued messages, and starts catching up from the log if needed. Returns how long
    /// messages wait for the user's quota.
    fn deliver_or_quota_delay(&mut self) -> Option<Duration> {
        self.record_drops();
        let pause = self.send_queued_or_quota_delay();
        let (_, mailbox) = self.admitted.as_ref()?;
        if self.backlog_read.is_none()
            && let Some((queue, offset)) = mailbox.next_catch_up_position()
        {
            let mqtt = Arc::clone(&self.mqtt);
            let mailbox = Arc::clone(mailbox);
            let reading = async move {
                if let Err(error) = MqttGateway::catch_up(&mqtt, &mailbox, &queue, offset).await {
                    tracing::debug!(%error, "the log cannot be read for an MQTT client");
                    let is_unknown = error.kind() == ErrorKind::NotFound;
                    mailbox.pause_catch_up_from_broker(
                        &queue.broker,
                        if is_unknown { UNKNOWN_BROKER_BACKOFF } else { CATCH_UP_BACKOFF },
                    );
                }
            };
            self.backlog_read = Some(reading.boxed());
        }
        pause
    }

    /// Sends queued messages, as far as flow control and the user's quota allow.
    fn send_queued_or_quota_delay(&mut self) -> Option<Duration> {
        let MqttConnection { mqtt, session, admitted, session_writer, login, .. } = self;
        let (_, mailbox) = admitted.as_ref()?;
        let pause = Cell::new(None);
        let metrics = &mqtt.metrics;
        let must_save = Cell::new(false);
        let mut has_recorded_step = false;
        while session.can_send() {
            let is_free = |waiting: &QueuedDelivery| {
                pause.set(login.as_ref().and_then(|login| login.delivery_delay()));
                if pause.get().is_some() {
                    return false;
                }
                let Some(id) = waiting.qos2_packet_id() else { return true };
                must_save.set(
                    session_writer
                        .as_ref()
                        .is_some_and(|session_writer| session_writer.is_packet_id_reserved(id)),
                );
                !must_save.get() && !session.is_in_flight(id)
            };
            let Some(mut waiting) = mailbox.pop_next(is_free) else { break };
            let id = waiting.qos2_packet_id();
            let delivery = &waiting.delivery;
            let mut properties = delivery.properties_unless_expired(now_ms());
            if let (None, true, Some(id), Some(session_writer)) =
                (&properties, waiting.is_duplicate, id, &*session_writer)
            {
                // The message has expired, but the client may hold its packet id (MQTT 5, 4.3.3).
                if mailbox.was_sent_before_resume(delivery) {
                    properties =
                        Some(PublishProperties { expiry: Some(0), ..delivery.properties.clone() });
                } else {
                    has_recorded_step |= session_writer.apply_qos2_step_needs_save(
                        Qos2Step::PubRec(id),
                        waiting.ack_handle.take(),
                    );
                    session.send_pubrel_without_resend(id);
                }
            }
            // A discarded message counts as consumed, so that it is not redelivered for ever.
            let discard = |reason, done| {
                metrics.drops.record(Protocol::Mqtt, reason, 1, &delivery.mqtt_topic);
                shared::confirm_delivery(done);
            };
            let Some(properties) = properties else {
                discard(DropReason::Expired, waiting.ack_handle);
                continue;
            };
            // Clients disconnect if they get such a topic name.
            if !topic_names::is_valid_text(&delivery.mqtt_topic) {
                discard(DropReason::Unrepresentable, waiting.ack_handle);
                continue;
            }
            let outgoing = OutboundPublish {
                mqtt_topic: &delivery.mqtt_topic,
                body: &delivery.body,
                qos: waiting.qos,
                fixed_packet_id: id,
                is_duplicate: waiting.is_duplicate,
                properties: &properties,
                subscription_ids: &waiting.subscription_ids,
                retain: waiting.retain,
            };
            login.iter().for_each(|login| {
                login.charge_delivered_bytes(delivery.mqtt_topic.len() + delivery.body.len())
            });
            match session.send(&outgoing, &mut waiting.ack_handle) {
                Ok(()) => drop(metrics.mqtt_out.fetch_add(1, Relaxed)),
                Err(PacketTooLarge) => discard(DropReason::TooLarge, waiting.ack_handle),
            }
        }
        if mailbox.take_needs_session_save()
            || has_recorded_step
            || must_save.get() && self.session_saves_in_flight.is_empty()
        {
            self.save_session(None);
        }
        pause.get()
    }

    /// Makes the session durable. The packet for `step` is sent afterwards.
    fn save_session(&mut self, step: Option<Qos2Step>) {
        let Some(session_writer) = self.session_writer.clone() else { return };
        let mqtt = Arc::clone(&self.mqtt);
        let saving = async move { (step, session_writer.save(&mqtt).await) };
        self.session_saves_in_flight.push_back(saving.boxed());
    }

    fn handle_request(&mut self, request: ClusterRequest) {
        let mqtt = Arc::clone(&self.mqtt);
        match request {
            ClusterRequest::Admit(connect) => {
                let admitting = admit(mqtt, self.peer.clone(), connect);
                let admitting =
                    admitting.map(|admitted| ClusterResponse::Admitted(admitted.map(Box::new)));
                self.pending_request = Some(admitting.boxed());
            }
            ClusterRequest::Store(sequence, publish) => {
                let Some((identity, mailbox)) = &self.admitted else { return };
                let mailbox = Arc::clone(mailbox);
                let session_writer = self.session_writer.clone();
                let identity = identity.clone();
                let turn = self.publish_barrier.clone();
                let enqueuing = async move {
                    let client = mailbox.client_id();
                    let enqueued = publishing::submit_publish(
                        &mqtt,
                        &identity,
                        client,
                        session_writer,
                        turn,
                        publish,
                    );
                    ClusterResponse::PublishEnqueued(sequence, enqueued.await)
                };
                self.pending_request = Some(enqueuing.boxed());
            }
            ClusterRequest::Subscribe(filters) => {
                let Some((identity, mailbox)) = self.admitted.clone() else { return };
                let session_writer = self.session_writer.clone();
                // Ordered after the client's earlier publishes, so that the subscription gets what
                // they retained.
                let subscribing = self
                    .publish_barrier
                    .clone()
                    .wait()
                    .then(|()| subscribe(mqtt, identity, mailbox, session_writer, filters));
                self.pending_request = Some(subscribing.map(ClusterResponse::Subscribed).boxed());
            }
            ClusterRequest::Unsubscribe(filters) => {
                let Some((_, mailbox)) = &self.admitted else { return };
                let was_subscribed = mqtt.unsubscribe(mailbox, &filters);
                self.update_client_list_entry();
                let Some(session_writer) = self.session_writer.clone() else {
                    return self.session.finish_unsubscribe(&was_subscribed);
                };
                let saving = async move {
                    ClusterResponse::Unsubscribed(was_subscribed, session_writer.save(&mqtt).await)
                };
                self.pending_request = Some(saving.boxed());
            }
            ClusterRequest::PersistQos2Step(step) => {
                let done = self.session.take_ack_handle(step);
                let Some(session_writer) = &self.session_writer else {
                    shared::confirm_delivery(done);
                    return self.session.finish_qos2_step(step);
                };
                if session_writer.apply_qos2_step_needs_save(step, done) {
                    self.save_session(Some(step));
                } else {
                    self.session.finish_qos2_step(step);
                }
            }
        }
    }

    fn handle_response(&mut self, response: ClusterResponse) {
        match response {
            ClusterResponse::Admitted(Ok(admitted)) => {
                let AdmittedClient {
                    identity,
                    login,
                    mailbox,
                    client_id_claim: presence,
                    client_list_entry: listed,
                    session: opened,
                    conn_ack,
                } = *admitted;
                self.budget = StreamBudget::new(self.mqtt.budget.share(&identity.user, "mqtt"));
                (self.admitted, self.login) = (Some((identity, mailbox)), login);
                (self.session_writer, self.client_id_claim, self.client_list_entry) =
                    (opened.writer, Some(presence), listed);
                self.update_client_list_entry();
                self.session.finish_connect(Ok((&conn_ack, opened.packet_ids)));
            }
            ClusterResponse::Admitted(Err(error)) => self.session.finish_connect(Err(error)),
            ClusterResponse::PublishEnqueued(sequence, Ok((storing, turn))) => {
                self.publish_barrier = turn;
                self.publishes_in_flight.push(join(ready(sequence), storing));
            }
            ClusterResponse::PublishEnqueued(sequence, Err(error)) => {
                self.handle_publish_stored(sequence, Err(error))
            }
            ClusterResponse::Subscribed(results) => {
                self.update_client_list_entry();
                self.session.finish_subscribe(&results);
                // The user may have changed after the filters were checked.
                self.reauthorize();
            }
            ClusterResponse::SubscriptionsReinstated(results) => {
                self.update_client_list_entry();
                // The client cannot be told, and its next connection tries again.
                if let Some(error) = results.into_iter().find_map(Result::err) {
                    self.session.disconnect(error);
                }
                self.reauthorize();
            }
            ClusterResponse::Unsubscribed(was_subscribed, Ok(())) => {
                self.session.finish_unsubscribe(&was_subscribed)
            }
            ClusterResponse::Unsubscribed(_, Err(error)) => self.session.disconnect(error),
        }
    }

    /// Updates the client's subscriptions in the client list that operators see.
    fn update_client_list_entry(&mut self) {
        if let (Some(listed), Some((_, mailbox))) = (&mut self.client_list_entry, &self.admitted) {
            listed.update(|info| self.mqtt.add_subscriptions_to_info(mailbox, info));
        }
    }

    fn handle_publish_stored(&mut self, sequence: u64, stored: Result<(), MqttRejection>) {
        let metrics = &self.mqtt.metrics;
        match &stored {
            Ok(()) => metrics.mqtt_in.fetch_add(1, Relaxed),
            Err(error) => {
                tracing::info!(address = %self.peer.address, refusal = %error, "a message of an MQTT client is refused");
                metrics.mqtt_rejected.fetch_add(1, Relaxed)
            }
        };
        if let (Err(error), Some(session_writer)) = (&stored, &self.session_writer)
            && (self.session.closes_for(sequence, error)
                || error.permanence == RejectionPermanence::Temporary
                    && self.session.publish_expects_ack(sequence)
                    && self.admitted.is_none())
        {
            // The message may be stored when it is sent again, so later ones must not be stored
            // first.
            session_writer.producer_fence().revoke();
        }
        self.session.finish_publish(sequence, stored);
    }

    fn record_drops(&mut self) {
        if let count @ 1.. = self.session.take_dropped() {
            let drops = &self.mqtt.metrics.drops;
            drops.record(Protocol::Mqtt, DropReason::Rejected, count, &self.peer.address);
        }
    }

    /// Forgets the client or hands its session over, and publishes its will.
    async fn shut_down(mut self) {
        // Nothing would poll these futures any more, and they hold locks of the session.
        (self.pending_request, self.backlog_read, self.session_saves_in_flight) =
            Default::default();
        self.login = None;
        let Some((identity, mailbox)) = self.admitted.take() else { return };
        let mqtt = Arc::clone(&self.mqtt);
        let session_writer = self.session_writer.clone();
        if let Some(session_writer) = &session_writer {
            let longest = session_store::max_expiry_secs(&mqtt.config);
            session_writer.snapshot_at_disconnect(
                &mqtt,
                self.session.new_session_expiry_s().map(|expiry| expiry.min(longest)),
            );
        }
        mqtt.unregister_client(&identity.user, &mailbox);
        // Clients with QoS 0 do not wait until their messages are stored.
        while let Some((sequence, stored)) = self.publishes_in_flight.next().await {
            self.handle_publish_stored(sequence, stored);
        }
        self.record_drops();
        let delay = |delay| {
            session_writer
                .as_ref()
                .map_or(0, |session_writer| session_writer.will_delay_capped_by_expiry(delay))
        };
        if let Some(presence) = self.client_id_claim {
            // A will may wait for days, and must not count against the connection limit meanwhile.
            let delay = self.session.will_delay().map(delay);
            let is_shutdown = self
                .session
                .disconnect_reason()
                .is_some_and(|it| it.reason == ReasonCode::ShuttingDown);
            match delay {
                Some(delay) if is_shutdown => {
                    tokio::spawn(presence.hand_over_will_at_shutdown(Arc::clone(&mqtt), delay))
                }
                _ => tokio::spawn(presence.release(Arc::clone(&mqtt), delay)),
            };
        }
        if let Some(session_writer) = &session_writer {
            mqtt.sessions.hand_over(&mqtt, session_writer).await;
        }
    }
}

async fn subscribe(
    mqtt: Arc<MqttGateway>,
    identity: AuthenticatedClient,
    mailbox: Arc<ClientMailbox>,
    session_writer: Option<Arc<SessionWriter>>,
    filters: Vec<Result<MqttSubscription, MqttRejection>>,
) -> Vec<Result<u8, MqttRejection>> {
    let mut results: Vec<Result<u8, MqttRejection>> = Vec::new();
    let requested_at = Instant::now();
    for subscription in filters {
        let subscribed = async {
            let mut subscription = subscription?;
            let is_new = mailbox.check_subscription_limit(&subscription.filter)?;
            if let Some(session_writer) = session_writer.as_ref().filter(|_| is_new) {
                session_store::check_storage_quota(&mqtt, &session_writer.table, &identity.user)?;
            }
            permissions::check_subscribe(
                &mqtt,
                &identity,
                mailbox.client_id(),
                &subscription.filter,
            )
            .await?;
            let (start, _reading) = MqttGateway::subscription_start(
                &mqtt,
                &mailbox,
                &subscription.filter,
                requested_at,
            )
            .await?;
            subscription.start = start;
            let retained_delivery = retained::RetainedReplay::begin(&mailbox, &subscription);
            let qos =
                MqttGateway::subscribe(&mqtt, &identity, &mailbox, subscription.clone()).await?;
            mailbox.remove_suspended(&subscription.filter);
            if let Some(retained_delivery) = retained_delivery {
                retained_delivery.run(&mqtt, MqttSubscription { qos, ..subscription }).await;
            }
            Ok(qos)
        };
        results.push(subscribed.await);
        tokio::task::coop::consume_budget().await;
    }
    if let Some(first) = results.iter().find_map(|result| result.as_ref().err()) {
        let count = results.iter().filter(|result| result.is_err()).count();
        tracing::info!(client = mailbox.client_id(), count, %first, "MQTT subscriptions are refused");
    }
    if let Some(session_writer) = session_writer
        && let Err(error) = session_writer.save(&mqtt).await
    {
        // The connection must not continue with subscriptions that the saved session lacks.
        mailbox.disconnect(error.clone());
        results.iter_mut().for_each(|result| *result = Err(error.clone()));
    }
    results
}
