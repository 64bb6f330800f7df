//! The I/O of one AMQP connection: its socket, and its requests to the cluster.

use super::AmqpState;
use super::attach::{self, ConnectionOwner, LinkResource, SendDestination};
use super::coordinator::CoordinatorRequest;
use super::error::{AmqpCondition, AmqpError};
use super::feeder::FeederEvent;
use super::link::LinkId;
use super::outcome::DispositionState;
use super::peer::{ClusterRequest, ConnectionLimits, ConnectionMachine, LinkTermini};
use super::session::{IncomingDelivery, IncomingStoreResult};
use super::state::ClientIdGuard;
use super::transactions::{self, AmqpTransactions};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use futures_util::stream::FuturesUnordered;
use ringmq::{Delivery, Transaction};
use ringmq_gateway_base::budget::StreamBudget;
use ringmq_gateway_base::listing::ListedClient;
use ringmq_gateway_base::login::UserLogin;
use ringmq_gateway_base::passwords::LoginError;
use ringmq_gateway_base::socket::{
    self, PeerIdentity, READ_BYTES_MAX, READ_BYTES_MIN, read, write_or_flush,
};
use ringmq_gateway_base::tls;
use ringmq_gateway_base::users::AuthenticatedClient;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

/// Capacity of the channel from a connection's feeders to the connection.
const FEEDER_CHANNEL_CAPACITY: usize = 64;

/// Serves a connection until it ends. `needs_tls`: the listener accepts only TLS.
pub(crate) async fn serve(
    amqp: Arc<AmqpState>,
    stream: TcpStream,
    needs_tls: bool,
) -> io::Result<()> {
    let timeout = amqp.config.amqp_connect_timeout;
    let opened =
        socket::accept_plain_or_tls(&amqp, tls::ALPN_DEFAULT, stream, needs_tls, timeout).await?;
    let Some((stream, peer_identity)) = opened else { return Ok(()) };
    run_connection(amqp, peer_identity, stream).await
}

/// The result of a request that the connection made to the cluster.
enum ClusterResponse {
    Authenticated(Result<(AuthenticatedClient, Option<Box<UserLogin>>), AmqpError>),
    Attached(LinkId, Result<(LinkTermini, LinkResource), AmqpError>),
    Detached(LinkId, Result<(), AmqpError>),
    Stored(LinkId, IncomingDelivery, Result<DispositionState, AmqpError>),
    /// The result of storing a half message, with its sequence number in the transaction.
    HalfMessageStored(LinkId, IncomingDelivery, u64, Result<Transaction, AmqpError>),
    /// The result of a commit or rollback.
    Discharged(LinkId, IncomingDelivery, Result<(), AmqpError>),
}

/// What happened on a connection.
enum ConnectionEvent {
    Read(io::Result<usize>),
    /// Bytes were written, or `true`: all were flushed.
    Written(io::Result<bool>),
    Response(ClusterResponse),
    /// The result of handing a message to the producer.
    Enqueued(LinkId, IncomingDelivery, Result<Delivery, AmqpError>),
    Feeder(FeederEvent),
    Stopping,
    UserChanged,
    BudgetGranted,
    HeartbeatDue,
    TimedOut,
}

type EnqueueFuture = BoxFuture<'static, (LinkId, IncomingDelivery, Result<Delivery, AmqpError>)>;

/// Where an incoming message goes: to a topic, or to the transaction coordinator.
enum TransferTarget {
    Destination(SendDestination),
    Coordinator,
}

/// Drives one connection's protocol state machine, and executes its requests against the cluster.
struct AmqpConnection {
    amqp: Arc<AmqpState>,
    peer_identity: PeerIdentity,
    /// The user's login; set only if access control is on.
    login: Option<Box<UserLogin>>,
    protocol_machine: ConnectionMachine,
    budget: StreamBudget,
    identity: Option<AuthenticatedClient>,
    owner: Option<ConnectionOwner>,
    client_id_reservation: Option<ClientIdGuard>,
    client_list_entry: Option<Box<ListedClient>>,
    responses: FuturesUnordered<BoxFuture<'static, ClusterResponse>>,
    links: BTreeMap<LinkId, LinkResource>,
    /// Links whose resources are being released.
    detaching: BTreeSet<LinkId>,
    /// Sessions that end when their links have detached; `None` is the whole connection.
    pending_session_ends: Vec<Option<u16>>,
    /// Messages to store, in order. A transaction is discharged only after the messages sent in it.
    to_store: VecDeque<(LinkId, Option<TransferTarget>, IncomingDelivery)>,
    enqueuing: Option<EnqueueFuture>,
    transactions: AmqpTransactions,
    feeder_tx: mpsc::Sender<FeederEvent>,
    feeder_rx: mpsc::Receiver<FeederEvent>,
    stopping: watch::Receiver<bool>,
}

async fn run_connection(
    amqp: Arc<AmqpState>,
    peer_identity: PeerIdentity,
    stream: socket::ClientStream,
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (feeder_tx, feeder_rx) = mpsc::channel(FEEDER_CHANNEL_CAPACITY);
    let mut client = AmqpConnection {
        protocol_machine: ConnectionMachine::new(ConnectionLimits::from_config(&amqp.config))
            .with_certificate(peer_identity.certificate_user.is_some()),
        budget: StreamBudget::new(amqp.budget.share("", "amqp")),
        stopping: amqp.shutdown_signal(),
        amqp,
        peer_identity,
        login: None,
        identity: None,
        owner: None,
        client_id_reservation: None,
        client_list_entry: None,
        responses: FuturesUnordered::new(),
        links: BTreeMap::new(),
        detaching: BTreeSet::new(),
        pending_session_ends: Vec::new(),
        to_store: VecDeque::new(),
        enqueuing: None,
        transactions: AmqpTransactions::default(),
        feeder_tx,
        feeder_rx,
    };
    let served = client.run_io_loop(&mut reader, &mut writer).await;
    let error = client.protocol_machine.close_error().cloned();
    client.protocol_machine.fail_unsettled();
    client.shut_down().await;
    match error {
        Some(error) => Err(io::Error::other(error.to_string())),
        None => served,
    }
}

impl AmqpConnection {
    /// Reads and writes until the connection ends.
    async fn run_io_loop(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let mut input = BytesMut::new();
        let mut read_bytes = READ_BYTES_MIN;
        let mut is_flushed = true;
        let mut last_read = Instant::now();
        // The time that the gateway takes to check a password does not count against the client.
        let mut reading_since = Instant::now();
        let mut taken = Instant::now();
        let mut last_write = Instant::now();
        loop {
            let buffered_bytes = input.len();
            self.process_ready(&mut input);
            if buffered_bytes > READ_BYTES_MAX && input.len() < buffered_bytes {
                // The rest would keep the memory of a large frame.
                input = BytesMut::from(&input[..]);
            }
            let AmqpConnection {
                amqp,
                protocol_machine: peer,
                budget,
                responses,
                enqueuing,
                feeder_rx: fed,
                stopping,
                login,
                ..
            } = self;
            let config = &amqp.config;
            let is_closed = peer.is_closed();
            let has_output = !peer.output().is_empty() || !is_flushed;
            if is_closed && !has_output {
                return Ok(());
            }
            // A frame may be longer than what is usually read at a time.
            let (storing_bytes, arriving_bytes) = peer.storing_and_arriving_bytes(&input);
            let can_read =
                budget.may_read(storing_bytes, arriving_bytes) && peer.can_read() && !is_closed;
            let deadline = match (has_output, peer.is_open()) {
                (true, _) => Some(taken + config.write_timeout),
                (false, _) if !can_read => None,
                (false, true) => Some(last_read + config.amqp_idle_timeout),
                (false, false) => Some(reading_since + config.amqp_connect_timeout),
            };
            let sleep = |until: Instant| tokio::time::sleep_until(until.into());
            let timeout: OptionFuture<_> = deadline.map(sleep).into();
            let heartbeat: OptionFuture<_> =
                peer.heartbeat_interval().map(|interval| sleep(last_write + interval)).into();
            let changed: OptionFuture<_> = login.as_mut().map(|login| login.changed()).into();
            let can_deliver = peer.can_deliver() && !is_closed;
            let event = tokio::select! {
                read = read(reader, &mut input, read_bytes), if can_read => ConnectionEvent::Read(read),
                written = write_or_flush(writer, peer.output()), if has_output => ConnectionEvent::Written(written),
                Some(response) = responses.next() => ConnectionEvent::Response(response),
                Some((id, incoming, taken)) = OptionFuture::from(enqueuing.as_mut()) => {
                    ConnectionEvent::Enqueued(id, incoming, taken)
                }
                Some(fed) = fed.recv(), if can_deliver => ConnectionEvent::Feeder(fed),
                true = wait_for_shutdown(stopping), if !is_closed => ConnectionEvent::Stopping,
                Some(()) = changed, if !is_closed => ConnectionEvent::UserChanged,
                () = budget.granted() => ConnectionEvent::BudgetGranted,
                Some(()) = heartbeat => ConnectionEvent::HeartbeatDue,
                Some(()) = timeout => ConnectionEvent::TimedOut,
            };
            if !has_output {
                taken = Instant::now();
            }
            if !can_read {
                last_read = Instant::now();
                reading_since = last_read;
            }
            match event {
                ConnectionEvent::Read(read) => {
                    // A broken connection is treated as closed.
                    let bytes = read.unwrap_or(0);
                    if bytes == 0 {
                        return Ok(());
                    }
                    read_bytes = socket::next_read_size(bytes, read_bytes);
                    last_read = Instant::now();
                }
                ConnectionEvent::Written(written) => {
                    // A client's message counts only once it is settled, so nothing more is read
                    // after a write error.
                    is_flushed = written?;
                    (taken, last_write) = (Instant::now(), Instant::now());
                }
                ConnectionEvent::Response(response) => self.handle_response(response),
                ConnectionEvent::Enqueued(id, incoming, taken) => {
                    self.handle_enqueued(id, incoming, taken)
                }
                ConnectionEvent::Feeder(fed) => self.handle_feeder_event(fed),
                ConnectionEvent::Stopping => {
                    let text = "the gateway is shutting down";
                    self.protocol_machine
                        .close_with_error(AmqpError::new(AmqpCondition::Forced, text));
                }
                ConnectionEvent::UserChanged => self.reauthorize(),
                ConnectionEvent::BudgetGranted => {}
                ConnectionEvent::HeartbeatDue => {
                    last_write = Instant::now();
                    self.protocol_machine.send_heartbeat();
                }
                ConnectionEvent::TimedOut if has_output => {
                    let text = "the client is not reading its responses";
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
                ConnectionEvent::TimedOut => {
                    let text = if self.protocol_machine.is_open() {
                        "the client exceeded the idle timeout"
                    } else {
                        "the client did not complete its handshake within amqp_connect_timeout"
                    };
                    self.protocol_machine
                        .close_with_error(AmqpError::new(AmqpCondition::ResourceLimit, text));
                }
            }
        }
    }

    /// Closes the connection if its user is no longer authorized for it, or for one of its
    /// consumers.
    fn reauthorize(&mut self) {
        let Some(login) = &self.login else { return };
        let checked = login.user().map_err(str::to_owned).and_then(|user| {
            self.links
                .values()
                .try_for_each(|link| link.authorize(&user, self.peer_identity.address))
        });
        if let Err(reason) = checked {
            self.protocol_machine
                .close_with_error(AmqpError::new(AmqpCondition::Unauthorized, reason));
        }
    }

    /// Does everything that needs no waiting.
    fn process_ready(&mut self, input: &mut BytesMut) {
        while let Some(request) = self.protocol_machine.next_request(input) {
            self.handle_request(request);
        }
        // Drains further feeder events while the output buffer has space.
        while self.protocol_machine.can_deliver()
            && let Ok(fed) = self.feeder_rx.try_recv()
        {
            self.handle_feeder_event(fed);
        }
        self.protocol_machine.send_queued();
        self.amqp.metrics.amqp_out.fetch_add(self.protocol_machine.take_sent_count(), Relaxed);
        self.enqueue_next_incoming();
        self.finish_pending_session_ends();
    }

    fn handle_request(&mut self, request: ClusterRequest) {
        let amqp = Arc::clone(&self.amqp);
        match request {
            ClusterRequest::Authenticate(credentials) => {
                let admitting = authenticate(amqp, self.peer_identity.clone(), credentials);
                self.responses.push(admitting.map(ClusterResponse::Authenticated).boxed());
            }
            ClusterRequest::Open(open) => {
                let Some(identity) = self.identity.clone() else { return };
                let claimed = match open.wants_sole_connection {
                    true => amqp.reserve_client_id(&identity.user, &open.container_id).map(Some),
                    false => Ok(None),
                };
                if claimed.is_ok() {
                    self.client_list_entry =
                        amqp.client_listing.add(&open.container_id, &identity, "amqp", "1.0");
                }
                let sender = format!("{}/{}", identity.user, self.peer_identity.address).into();
                self.owner = Some(ConnectionOwner {
                    identity,
                    container_id: open.container_id.into(),
                    user_and_address: sender,
                    temporaries: Arc::default(),
                });
                self.protocol_machine
                    .complete_open(claimed.map(|claim| self.client_id_reservation = claim));
            }
            ClusterRequest::Attach(id, attach) => {
                let Some(owner) = self.owner.clone() else { return };
                let attaching =
                    attach::attach_link(amqp, owner, id, *attach, self.feeder_tx.clone());
                let attaching =
                    attaching.map(move |attached| ClusterResponse::Attached(id, attached));
                self.responses.push(attaching.boxed());
            }
            ClusterRequest::CreditChanged(id, demand) => {
                if let Some(resource) = self.links.get(&id) {
                    resource.update_demand(demand);
                }
            }
            ClusterRequest::Store(id, incoming) => {
                // The link may end before the message is stored.
                let place = match self.links.get(&id) {
                    Some(LinkResource::Producer(place)) => {
                        place.clone().map(TransferTarget::Destination)
                    }
                    Some(LinkResource::TransactionCoordinator) => Some(TransferTarget::Coordinator),
                    _ => None,
                };
                self.to_store.push_back((id, place, incoming));
            }
            ClusterRequest::FailTransaction(id, error) => self.transactions.mark_failed(&id, error),
            ClusterRequest::EnlistSettlement(id, settlement, done) => {
                self.transactions.enlist_settlement(&id, settlement, done)
            }
            ClusterRequest::Detach(id, is_closed) => {
                let resource = self.links.remove(&id);
                self.detach_link(id, resource, is_closed);
            }
            ClusterRequest::EndSession(channel) => self.pending_session_ends.push(Some(channel)),
            ClusterRequest::Close => self.pending_session_ends.push(None),
        }
    }

    fn detach_link(&mut self, id: LinkId, resource: Option<LinkResource>, is_closed: bool) {
        self.detaching.insert(id);
        self.update_client_list_entry();
        let ending = async move {
            let ended =
                OptionFuture::from(resource.map(|resource| resource.release(is_closed))).await;
            ClusterResponse::Detached(id, ended.unwrap_or(Ok(())))
        };
        self.responses.push(ending.boxed());
    }

    /// Updates the client's subscriptions in the client list that operators see.
    fn update_client_list_entry(&mut self) {
        if let Some(listed) = &mut self.client_list_entry {
            listed.update(|info| {
                self.links.values().fold(info, |info, link| link.add_subscription_to(info))
            });
        }
    }

    /// Ends sessions whose links have detached.
    fn finish_pending_session_ends(&mut self) {
        let AmqpConnection {
            protocol_machine: peer, detaching, pending_session_ends: ends, ..
        } = self;
        ends.retain(|end| match end {
            Some(channel) if detaching.iter().all(|id| id.channel != *channel) => {
                peer.complete_session_end(*channel);
                false
            }
            None if detaching.is_empty() => {
                peer.complete_close();
                false
            }
            _ => true,
        });
    }

    /// Gives the next message to the producer. The order of these calls is that of the messages.
    fn enqueue_next_incoming(&mut self) {
        while self.enqueuing.is_none()
            && let Some((id, destination, incoming)) = self.to_store.pop_front()
        {
            let place = match destination {
                Some(TransferTarget::Coordinator) => {
                    self.handle_coordinator_request(id, incoming);
                    continue;
                }
                Some(TransferTarget::Destination(place)) => Some(place),
                None => None,
            };
            let Some(owner) = &self.owner else { return };
            let (mut message, charge) =
                match attach::build_message(&self.amqp, owner, id, place, &incoming) {
                    Ok(message) => message,
                    Err(error) => {
                        self.handle_stored(id, incoming, Err(error));
                        continue;
                    }
                };
            let user_client =
                if charge.is_some() { &self.amqp.own_client } else { &owner.identity.user_client };
            let user_client = Arc::clone(user_client);
            if let Some(transaction) = incoming.transaction.clone() {
                match self.transactions.begin_send(&transaction) {
                    Ok(number) => {
                        let amqp = Arc::clone(&self.amqp);
                        let storing = transactions::store_half_message(
                            amqp,
                            user_client,
                            transaction,
                            message,
                            charge,
                        );
                        let begun = storing.map(move |it| {
                            ClusterResponse::HalfMessageStored(id, incoming, number, it)
                        });
                        self.responses.push(begun.boxed());
                    }
                    Err(error) => self.handle_stored(id, incoming, Err(error)),
                }
                continue;
            }
            let amqp = Arc::clone(&self.amqp);
            let enqueuing = async move {
                if let Some(charge) = charge {
                    message = match charge.apply(&amqp, message).boxed().await {
                        Ok(message) => message,
                        Err(error) => return (id, incoming, Err(error)),
                    };
                }
                let enqueued = async {
                    user_client.idempotent_producer(&amqp.config).await?.enqueue(message).await
                };
                let enqueued = enqueued.await.map_err(AmqpError::from);
                (id, incoming, enqueued)
            };
            self.enqueuing = Some(enqueuing.boxed());
        }
    }

    fn handle_enqueued(
        &mut self,
        id: LinkId,
        incoming: IncomingDelivery,
        taken: Result<Delivery, AmqpError>,
    ) {
        self.enqueuing = None;
        match taken {
            Ok(delivery) => {
                let stored = delivery.map(move |stored| {
                    let stored =
                        stored.map(|_| DispositionState::Accepted).map_err(AmqpError::from);
                    ClusterResponse::Stored(id, incoming, stored)
                });
                self.responses.push(stored.boxed());
            }
            Err(error) => self.handle_stored(id, incoming, Err(error)),
        }
    }

    /// Handles a request to declare or discharge a transaction.
    fn handle_coordinator_request(&mut self, id: LinkId, incoming: IncomingDelivery) {
        let max_open = self.amqp.config.amqp_sessions_max;
        let result = CoordinatorRequest::decode(incoming.payload.clone()).map_err(AmqpError::from);
        let result = result.and_then(|request| match request {
            CoordinatorRequest::Declare => Ok(Err(self.transactions.declare(max_open)?)),
            CoordinatorRequest::Discharge(txn_id, fails) => {
                Ok(Ok((self.transactions.discharge(&txn_id)?, txn_id, fails)))
            }
        });
        let (ended, txn_id, fails) = match result {
            Ok(Ok(discharge)) => discharge,
            Ok(Err(declared)) => {
                return self.settle_transfer(id, &incoming, DispositionState::Declared(declared));
            }
            Err(error) => {
                return self.settle_transfer(
                    id,
                    &incoming,
                    DispositionState::Rejected(Some(error)),
                );
            }
        };
        let amqp = Arc::clone(&self.amqp);
        let ending = async move {
            let ended = match ended.await {
                Ok(work) if fails => {
                    work.roll_back().await;
                    Ok(())
                }
                Ok(work) => work.commit(&amqp, &txn_id).await,
                Err(_) => Err(AmqpError::new(AmqpCondition::Rollback, "the transaction has ended")),
            };
            ClusterResponse::Discharged(id, incoming, ended)
        };
        self.responses.push(ending.boxed());
    }

    fn settle_transfer(
        &mut self,
        id: LinkId,
        incoming: &IncomingDelivery,
        state: DispositionState,
    ) {
        let &IncomingDelivery { delivery_id: delivery, is_presettled: is_settled, .. } = incoming;
        let bytes = incoming.payload.len();
        self.protocol_machine.complete_store(
            id,
            IncomingStoreResult { delivery_id: delivery, is_presettled: is_settled, bytes, state },
        );
    }

    fn handle_stored(
        &mut self,
        id: LinkId,
        incoming: IncomingDelivery,
        stored: Result<DispositionState, AmqpError>,
    ) {
        let metrics = &self.amqp.metrics;
        let state = match stored {
            Ok(state) => {
                metrics.amqp_in.fetch_add(1, Relaxed);
                state
            }
            Err(error) => {
                let error =
                    attach::explain_send_error(&self.amqp, self.owner.as_ref(), error, &incoming);
                tracing::info!(address = %self.peer_identity.address, refusal = %error, "a message of an AMQP client is refused");
                metrics.amqp_rejected.fetch_add(1, Relaxed);
                if let Some(transaction) = &incoming.transaction {
                    self.transactions.mark_failed(transaction, error.clone());
                }
                DispositionState::Rejected(Some(error))
            }
        };
        self.settle_transfer(id, &incoming, state);
    }

    /// Handles the result of storing a transaction's half message, which consumers do not see yet.
    fn handle_half_message_stored(
        &mut self,
        id: LinkId,
        incoming: IncomingDelivery,
        sequence: u64,
        begun: Result<Transaction, AmqpError>,
    ) {
        let transaction = incoming.transaction.clone().unwrap_or_default();
        let stored = self.transactions.complete_send(&transaction, sequence, begun);
        let state =
            || DispositionState::Transactional(transaction, Box::new(DispositionState::Accepted));
        self.handle_stored(id, incoming, stored.map(|()| state()));
    }

    fn handle_response(&mut self, response: ClusterResponse) {
        match response {
            ClusterResponse::Authenticated(admitted) => {
                if let Ok((identity, _)) = &admitted {
                    self.budget = StreamBudget::new(self.amqp.budget.share(&identity.user, "amqp"));
                }
                let admitted = admitted
                    .map(|(identity, login)| (self.identity, self.login) = (Some(identity), login));
                self.protocol_machine.complete_authentication(admitted);
            }
            ClusterResponse::Attached(id, Ok((terminals, resource))) => {
                // Inserted first, because the client may already have granted credit.
                self.links.insert(id, resource);
                self.update_client_list_entry();
                if !self.protocol_machine.complete_attach(id, Ok(terminals)) {
                    let resource = self.links.remove(&id);
                    self.detach_link(id, resource, false);
                }
            }
            ClusterResponse::Attached(id, Err(error)) => {
                tracing::info!(address = %self.peer_identity.address, refusal = %error, "a link of an AMQP client is refused");
                self.protocol_machine.complete_attach(id, Err(error));
            }
            ClusterResponse::Detached(id, done) => {
                self.detaching.remove(&id);
                self.protocol_machine.complete_detach(id, done);
            }
            ClusterResponse::Stored(id, incoming, stored) => {
                self.handle_stored(id, incoming, stored)
            }
            ClusterResponse::HalfMessageStored(id, incoming, number, it) => {
                self.handle_half_message_stored(id, incoming, number, it)
            }
            ClusterResponse::Discharged(id, incoming, ended) => {
                let rejected = |error| DispositionState::Rejected(Some(error));
                self.settle_transfer(
                    id,
                    &incoming,
                    ended.map_or_else(rejected, |()| DispositionState::Accepted),
                );
            }
        }
    }

    fn handle_feeder_event(&mut self, event: FeederEvent) {
        match event {
            FeederEvent::Message(id, outgoing) => self.protocol_machine.deliver(id, outgoing),
            FeederEvent::DrainedUpToLimit(id, limit) => {
                self.protocol_machine.mark_drained(id, limit)
            }
        }
    }

    /// Stores what the client sent before it disconnected, and releases its unsettled messages.
    async fn shut_down(mut self) {
        self.login = None;
        let links = std::mem::take(&mut self.links);
        links.into_values().for_each(|resource| drop(tokio::spawn(resource.release(false))));
        loop {
            self.enqueue_next_incoming();
            let AmqpConnection { enqueuing, responses, .. } = &mut self;
            tokio::select! {
                Some((id, incoming, taken)) = OptionFuture::from(enqueuing.as_mut()) => {
                    self.handle_enqueued(id, incoming, taken);
                }
                Some(response) = responses.next() => match response {
                    ClusterResponse::Stored(id, incoming, stored) => self.handle_stored(id, incoming, stored),
                    ClusterResponse::HalfMessageStored(id, incoming, number, it) => {
                        self.handle_half_message_stored(id, incoming, number, it);
                    }
                    ClusterResponse::Attached(_, Ok((_, resource))) => drop(tokio::spawn(resource.release(false))),
                    _ => {}
                },
                else => break,
            }
        }
        // Open transactions can no longer be committed.
        self.transactions.roll_back_all().await;
    }
}

/// Waits until the gateway stops.
async fn wait_for_shutdown(stopping: &mut watch::Receiver<bool>) -> bool {
    stopping.wait_for(|stops| *stops).await.is_ok()
}

async fn authenticate(
    amqp: Arc<AmqpState>,
    peer_identity: PeerIdentity,
    credentials: Option<(String, Bytes)>,
) -> Result<(AuthenticatedClient, Option<Box<UserLogin>>), AmqpError> {
    let (user, password) = match &credentials {
        Some((user, password)) => (Some(&**user), Some(&**password)),
        None => (None, None),
    };
    let admitted = async {
        let (user, login) =
            amqp.passwords.authenticate(&amqp, &peer_identity, user, password).await?;
        Ok((AuthenticatedClient::for_user(&amqp, &user, peer_identity.address).await?, login))
    };
    let admitted: Result<_, LoginError> = admitted.await;
    Ok(admitted?)
}
