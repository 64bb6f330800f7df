//! The I/O of one client: its bytes, and what its connection asks of the cluster.

use super::Amqp;
use super::coordinator::Request;
use super::feeder::Fed;
use super::link::LinkId;
use super::links::{self, Owner, Place, Resource};
use super::outcome::State;
use super::peer::{Asked, Limits, Peer, Terminals};
use super::refusal::{Condition, Refusal};
use super::session::{Answer, Incoming};
use super::state::Claim;
use super::transactions::{self, Transactions};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use futures_util::stream::FuturesUnordered;
use ringmq::{Delivery, Transaction};
use ringmq_gateway_base::listing::Listed;
use ringmq_gateway_base::login::Login;
use ringmq_gateway_base::passwords::Rejected;
use ringmq_gateway_base::socket::{self, SMALL_BYTES, Visitor, read, write};
use ringmq_gateway_base::tls;
use ringmq_gateway_base::users::Identity;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

/// Messages for a client between those who receive them and its connection.
const FED_MAX: usize = 64;

/// Serves a connection until it ends. `needs_tls`: its port takes no others.
pub(crate) async fn serve(amqp: Arc<Amqp>, stream: TcpStream, needs_tls: bool) -> io::Result<()> {
    let limit = amqp.config.amqp_connect_timeout;
    let opened = socket::open((&amqp.tls, tls::ANY), (stream, needs_tls), limit).await?;
    let Some((stream, visitor)) = opened else { return Ok(()) };
    run(amqp, visitor, stream).await
}

/// An answer of the cluster.
enum Answered {
    Admitted(Result<(Identity, Option<Box<Login>>), Refusal>),
    Attached(LinkId, Result<(Terminals, Resource), Refusal>),
    Detached(LinkId, Result<(), Refusal>),
    Stored(LinkId, Incoming, Result<State, Refusal>),
    /// A message that belongs to a transaction, with its number there.
    Begun(LinkId, Incoming, u64, Result<Transaction, Refusal>),
    /// A transaction has ended as the client wanted, or not.
    Ended(LinkId, Incoming, Result<(), Refusal>),
}

/// What happened on a connection.
enum Event {
    Read(io::Result<usize>),
    /// Bytes were written, or `true`: all were flushed.
    Written(io::Result<bool>),
    Answered(Answered),
    /// A message is on its way to the cluster.
    Taken(LinkId, Incoming, Result<Delivery, Refusal>),
    Fed(Fed),
    Stopping,
    UserChanged,
    Beat,
    Late,
}

type Taking = BoxFuture<'static, (LinkId, Incoming, Result<Delivery, Refusal>)>;

/// What a message of the client leads to.
enum Destination {
    Place(Place),
    Coordinator,
}

/// See the module.
struct Client {
    amqp: Arc<Amqp>,
    visitor: Visitor,
    /// With access control.
    login: Option<Box<Login>>,
    peer: Peer,
    identity: Option<Identity>,
    owner: Option<Owner>,
    claim: Option<Claim>,
    listed: Option<Box<Listed>>,
    answers: FuturesUnordered<BoxFuture<'static, Answered>>,
    links: BTreeMap<LinkId, Resource>,
    /// Links that are being tidied up.
    leaving: BTreeSet<LinkId>,
    /// Sessions that end when their links have left; `None` is the whole connection.
    ends: Vec<Option<u16>>,
    /// Messages that are stored in this order. A transaction ends after those that were sent in it.
    to_store: VecDeque<(LinkId, Option<Destination>, Incoming)>,
    taking: Option<Taking>,
    transactions: Transactions,
    out: mpsc::Sender<Fed>,
    fed: mpsc::Receiver<Fed>,
    stopping: watch::Receiver<bool>,
}

async fn run(amqp: Arc<Amqp>, visitor: Visitor, stream: socket::Stream) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (out, fed) = mpsc::channel(FED_MAX);
    let mut client = Client {
        peer: Peer::new(Limits::of(&amqp.config)).certified(visitor.certified.is_some()),
        stopping: amqp.stopping(),
        amqp,
        visitor,
        login: None,
        identity: None,
        owner: None,
        claim: None,
        listed: None,
        answers: FuturesUnordered::new(),
        links: BTreeMap::new(),
        leaving: BTreeSet::new(),
        ends: Vec::new(),
        to_store: VecDeque::new(),
        taking: None,
        transactions: Transactions::default(),
        out,
        fed,
    };
    let served = client.exchange(&mut reader, &mut writer).await;
    let refusal = client.peer.refusal().cloned();
    client.peer.count_unsettled();
    client.leave().await;
    match refusal {
        Some(refusal) => Err(io::Error::other(refusal.to_string())),
        None => served,
    }
}

impl Client {
    /// Reads and writes until the connection ends.
    async fn exchange(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let (mut input, mut room) = (BytesMut::new(), SMALL_BYTES);
        let mut is_flushed = true;
        let (mut heard, mut taken, mut said) = (Instant::now(), Instant::now(), Instant::now());
        loop {
            self.go_on(&mut input);
            let Client { amqp, peer, answers, taking, fed, stopping, login, .. } = self;
            let (config, is_over) = (&amqp.config, peer.is_over());
            let has_output = !peer.output().is_empty() || !is_flushed;
            if is_over && !has_output {
                return Ok(());
            }
            // A frame may be longer than what is usually read at a time.
            let reads = peer.listens() && !is_over;
            let patience = match (has_output, peer.is_open()) {
                (true, _) => Some(taken + config.write_timeout),
                (false, _) if !reads => None,
                (false, true) => Some(heard + config.amqp_idle_timeout),
                (false, false) => Some(heard + config.amqp_connect_timeout),
            };
            let sleep = |until: Instant| tokio::time::sleep_until(until.into());
            let late: OptionFuture<_> = patience.map(sleep).into();
            let beat: OptionFuture<_> = peer.beat().map(|every| sleep(said + every)).into();
            let changed: OptionFuture<_> = login.as_mut().map(|login| login.changed()).into();
            let takes = peer.has_room() && !is_over;
            let event = tokio::select! {
                read = read(reader, &mut input, room), if reads => Event::Read(read),
                written = write(writer, peer.output()), if has_output => Event::Written(written),
                Some(answered) = answers.next() => Event::Answered(answered),
                Some((id, incoming, taken)) = OptionFuture::from(taking.as_mut()) => {
                    Event::Taken(id, incoming, taken)
                }
                Some(fed) = fed.recv(), if takes => Event::Fed(fed),
                true = stops(stopping), if !is_over => Event::Stopping,
                Some(()) = changed, if !is_over => Event::UserChanged,
                Some(()) = beat => Event::Beat,
                Some(()) = late => Event::Late,
            };
            if !has_output {
                taken = Instant::now();
            }
            if !reads {
                heard = Instant::now();
            }
            match event {
                Event::Read(read) => {
                    // A connection that broke has ended, too.
                    let bytes = read.unwrap_or(0);
                    if bytes == 0 {
                        return Ok(());
                    }
                    room = socket::room(bytes, room);
                    heard = Instant::now();
                }
                Event::Written(written) => {
                    // What a client sent counts only once it is settled, so nothing more is read.
                    is_flushed = written?;
                    (taken, said) = (Instant::now(), Instant::now());
                }
                Event::Answered(answered) => self.answered(answered),
                Event::Taken(id, incoming, taken) => self.taken(id, incoming, taken),
                Event::Fed(fed) => self.feed(fed),
                Event::Stopping => {
                    let text = "the gateway is shutting down";
                    self.peer.end(Refusal::new(Condition::Forced, text));
                }
                Event::UserChanged => self.recheck(),
                Event::Beat => {
                    said = Instant::now();
                    self.peer.say_alive();
                }
                Event::Late if has_output => {
                    let text = "the client is not reading its responses";
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
                Event::Late => {
                    let text = "the client exceeded the idle timeout";
                    self.peer.end(Refusal::new(Condition::ResourceLimit, text));
                }
            }
        }
    }

    /// Ends the connection if its user may not have it, or one of its consumers, any more.
    fn recheck(&mut self) {
        let Some(login) = &self.login else { return };
        let checked = login.user().map_err(str::to_owned).and_then(|user| {
            self.links.values().try_for_each(|link| link.check(&user, self.visitor.address))
        });
        if let Err(why) = checked {
            self.peer.end(Refusal::new(Condition::Unauthorized, why));
        }
    }

    /// Does everything that needs no waiting.
    fn go_on(&mut self, input: &mut BytesMut) {
        while let Some(asked) = self.peer.take(input) {
            self.ask(asked);
        }
        // Others may wait in the same channel, and have room now.
        while self.peer.has_room()
            && let Ok(fed) = self.fed.try_recv()
        {
            self.feed(fed);
        }
        self.peer.pump();
        self.amqp.figures.amqp_out.fetch_add(self.peer.take_sent(), Relaxed);
        self.store_next();
        self.end_next();
    }

    fn ask(&mut self, asked: Asked) {
        let amqp = Arc::clone(&self.amqp);
        match asked {
            Asked::Admit(credentials) => {
                let admitting = admit(amqp, self.visitor.clone(), credentials);
                self.answers.push(admitting.map(Answered::Admitted).boxed());
            }
            Asked::Open(open) => {
                let Some(identity) = self.identity.clone() else { return };
                let claimed = match open.is_sole {
                    true => amqp.claim(&identity.user, &open.container).map(Some),
                    false => Ok(None),
                };
                if claimed.is_ok() {
                    let protocol = ("amqp", "1.0");
                    self.listed = amqp.listing.add(&open.container, &identity, protocol);
                }
                let (container, temporaries) = (open.container.into(), Arc::default());
                let sender = format!("{}/{}", identity.user, self.visitor.address).into();
                self.owner = Some(Owner { identity, container, sender, temporaries });
                self.peer.opened(claimed.map(|claim| self.claim = claim));
            }
            Asked::Attach(id, attach) => {
                let Some(owner) = self.owner.clone() else { return };
                let attaching = links::attach(amqp, owner, id, *attach, self.out.clone());
                let attaching = attaching.map(move |attached| Answered::Attached(id, attached));
                self.answers.push(attaching.boxed());
            }
            Asked::Demand(id, demand) => {
                if let Some(resource) = self.links.get(&id) {
                    resource.demand(demand);
                }
            }
            Asked::Store(id, incoming) => {
                // The link may end before the message is stored.
                let place = match self.links.get(&id) {
                    Some(Resource::Inlet(place)) => place.clone().map(Destination::Place),
                    Some(Resource::Coordinator) => Some(Destination::Coordinator),
                    _ => None,
                };
                self.to_store.push_back((id, place, incoming));
            }
            Asked::Spoil(id, refusal) => self.transactions.spoil(&id, refusal),
            Asked::Promise(id, ending, done) => self.transactions.promise(&id, ending, done),
            Asked::Detach(id, is_closed) => {
                let resource = self.links.remove(&id);
                self.end_link(id, resource, is_closed);
            }
            Asked::End(channel) => self.ends.push(Some(channel)),
            Asked::Close => self.ends.push(None),
        }
    }

    fn end_link(&mut self, id: LinkId, resource: Option<Resource>, is_closed: bool) {
        self.leaving.insert(id);
        self.list();
        let ending = async move {
            let ended = OptionFuture::from(resource.map(|resource| resource.end(is_closed))).await;
            Answered::Detached(id, ended.unwrap_or(Ok(())))
        };
        self.answers.push(ending.boxed());
    }

    /// Shows operators what the client consumes.
    fn list(&mut self) {
        if let Some(listed) = &mut self.listed {
            listed.show(|info| self.links.values().fold(info, |info, link| link.describe(info)));
        }
    }

    /// Ends sessions whose links have left.
    fn end_next(&mut self) {
        let Client { peer, leaving, ends, .. } = self;
        ends.retain(|end| match end {
            Some(channel) if leaving.iter().all(|id| id.channel != *channel) => {
                peer.ended(*channel);
                false
            }
            None if leaving.is_empty() => {
                peer.closed();
                false
            }
            _ => true,
        });
    }

    /// Gives the next message to the producer. The order of these calls is that of the messages.
    fn store_next(&mut self) {
        while self.taking.is_none()
            && let Some((id, destination, incoming)) = self.to_store.pop_front()
        {
            let place = match destination {
                Some(Destination::Coordinator) => {
                    self.coordinate(id, incoming);
                    continue;
                }
                Some(Destination::Place(place)) => Some(place),
                None => None,
            };
            let Some(owner) = &self.owner else { return };
            let (mut message, charge) = match links::message(owner, id, place, &incoming) {
                Ok(message) => message,
                Err(refusal) => {
                    self.stored(id, incoming, Err(refusal));
                    continue;
                }
            };
            let agent = if charge.is_some() { &self.amqp.own } else { &owner.identity.agent };
            let agent = Arc::clone(agent);
            if let Some(transaction) = incoming.transaction.clone() {
                match self.transactions.begin(&transaction) {
                    Ok(number) => {
                        let amqp = Arc::clone(&self.amqp);
                        let storing =
                            transactions::store(amqp, agent, transaction, message, charge);
                        let begun =
                            storing.map(move |it| Answered::Begun(id, incoming, number, it));
                        self.answers.push(begun.boxed());
                    }
                    Err(refusal) => self.stored(id, incoming, Err(refusal)),
                }
                continue;
            }
            let amqp = Arc::clone(&self.amqp);
            let taking = async move {
                if let Some(charge) = charge {
                    message = match charge.apply(&amqp, message).boxed().await {
                        Ok(message) => message,
                        Err(refusal) => return (id, incoming, Err(refusal)),
                    };
                }
                let taken = async { agent.patient(&amqp.config).await?.enqueue(message).await };
                let taken = taken.await.map_err(Refusal::from);
                (id, incoming, taken)
            };
            self.taking = Some(taking.boxed());
        }
    }

    fn taken(&mut self, id: LinkId, incoming: Incoming, taken: Result<Delivery, Refusal>) {
        self.taking = None;
        match taken {
            Ok(delivery) => {
                let stored = delivery.map(move |stored| {
                    let stored = stored.map(|_| State::Accepted).map_err(Refusal::from);
                    Answered::Stored(id, incoming, stored)
                });
                self.answers.push(stored.boxed());
            }
            Err(refusal) => self.stored(id, incoming, Err(refusal)),
        }
    }

    /// Answers a request to begin or end a transaction.
    fn coordinate(&mut self, id: LinkId, incoming: Incoming) {
        let most = self.amqp.config.amqp_sessions_max;
        let answer = Request::read(incoming.payload.clone()).map_err(Refusal::from);
        let answer = answer.and_then(|request| match request {
            Request::Declare => Ok(Err(self.transactions.declare(most)?)),
            Request::Discharge(of, fails) => Ok(Ok((self.transactions.discharge(&of)?, of, fails))),
        });
        let (ended, of, fails) = match answer {
            Ok(Ok(discharge)) => discharge,
            Ok(Err(declared)) => return self.answer(id, &incoming, State::Declared(declared)),
            Err(refusal) => return self.answer(id, &incoming, State::Rejected(Some(refusal))),
        };
        let amqp = Arc::clone(&self.amqp);
        let ending = async move {
            let ended = match ended.await {
                Ok(work) if fails => {
                    work.roll_back().await;
                    Ok(())
                }
                Ok(work) => work.commit(&amqp, &of).await,
                Err(_) => Err(Refusal::new(Condition::Rollback, "the transaction has ended")),
            };
            Answered::Ended(id, incoming, ended)
        };
        self.answers.push(ending.boxed());
    }

    fn answer(&mut self, id: LinkId, incoming: &Incoming, state: State) {
        let &Incoming { delivery, is_settled, .. } = incoming;
        let bytes = incoming.payload.len();
        self.peer.stored(id, Answer { delivery, is_settled, bytes, state });
    }

    fn stored(&mut self, id: LinkId, incoming: Incoming, stored: Result<State, Refusal>) {
        let figures = &self.amqp.figures;
        let state = match stored {
            Ok(state) => {
                figures.amqp_in.fetch_add(1, Relaxed);
                state
            }
            Err(refusal) => {
                let refusal =
                    links::not_stored(&self.amqp, self.owner.as_ref(), refusal, &incoming);
                tracing::info!(address = %self.visitor.address, %refusal, "a message of an AMQP client is refused");
                figures.amqp_refused.fetch_add(1, Relaxed);
                if let Some(transaction) = &incoming.transaction {
                    self.transactions.spoil(transaction, refusal.clone());
                }
                State::Rejected(Some(refusal))
            }
        };
        self.answer(id, &incoming, state);
    }

    /// A message of a transaction is stored, and nobody sees it yet.
    fn begun(
        &mut self,
        id: LinkId,
        incoming: Incoming,
        number: u64,
        begun: Result<Transaction, Refusal>,
    ) {
        let transaction = incoming.transaction.clone().unwrap_or_default();
        let stored = self.transactions.stored(&transaction, number, begun);
        let state = || State::Transactional(transaction, Box::new(State::Accepted));
        self.stored(id, incoming, stored.map(|()| state()));
    }

    fn answered(&mut self, answered: Answered) {
        match answered {
            Answered::Admitted(admitted) => {
                let admitted = admitted
                    .map(|(identity, login)| (self.identity, self.login) = (Some(identity), login));
                self.peer.admitted(admitted);
            }
            Answered::Attached(id, Ok((terminals, resource))) => {
                // First, because the client may want messages already.
                self.links.insert(id, resource);
                self.list();
                if !self.peer.attached(id, Ok(terminals)) {
                    let resource = self.links.remove(&id);
                    self.end_link(id, resource, false);
                }
            }
            Answered::Attached(id, Err(refusal)) => {
                tracing::info!(address = %self.visitor.address, %refusal, "a link of an AMQP client is refused");
                self.peer.attached(id, Err(refusal));
            }
            Answered::Detached(id, done) => {
                self.leaving.remove(&id);
                self.peer.detached(id, done);
            }
            Answered::Stored(id, incoming, stored) => self.stored(id, incoming, stored),
            Answered::Begun(id, incoming, number, it) => self.begun(id, incoming, number, it),
            Answered::Ended(id, incoming, ended) => {
                let rejected = |refusal| State::Rejected(Some(refusal));
                self.answer(id, &incoming, ended.map_or_else(rejected, |()| State::Accepted));
            }
        }
    }

    fn feed(&mut self, fed: Fed) {
        match fed {
            Fed::Message(id, outgoing) => self.peer.deliver(id, outgoing),
            Fed::Dry(id, limit) => self.peer.dry(id, limit),
        }
    }

    /// Stores what the client sent before it left, and lets others have what it did not settle.
    async fn leave(mut self) {
        self.login = None;
        let links = std::mem::take(&mut self.links);
        links.into_values().for_each(|resource| drop(tokio::spawn(resource.end(false))));
        loop {
            self.store_next();
            let Client { taking, answers, .. } = &mut self;
            tokio::select! {
                Some((id, incoming, taken)) = OptionFuture::from(taking.as_mut()) => {
                    self.taken(id, incoming, taken);
                }
                Some(answered) = answers.next() => match answered {
                    Answered::Stored(id, incoming, stored) => self.stored(id, incoming, stored),
                    Answered::Begun(id, incoming, number, it) => {
                        self.begun(id, incoming, number, it);
                    }
                    Answered::Attached(_, Ok((_, resource))) => drop(tokio::spawn(resource.end(false))),
                    _ => {}
                },
                else => break,
            }
        }
        // Nobody can commit them any more.
        self.transactions.roll_back().await;
    }
}

/// Waits until the gateway stops.
async fn stops(stopping: &mut watch::Receiver<bool>) -> bool {
    stopping.wait_for(|stops| *stops).await.is_ok()
}

async fn admit(
    amqp: Arc<Amqp>,
    visitor: Visitor,
    credentials: Option<(String, Bytes)>,
) -> Result<(Identity, Option<Box<Login>>), Refusal> {
    let (user, password) = match &credentials {
        Some((user, password)) => (Some(&**user), Some(&**password)),
        None => (None, None),
    };
    let admitted = async {
        let (user, login) = amqp.passwords.admit(&amqp, &visitor, user, password).await?;
        Ok((Identity::of(&amqp, &user, visitor.address).await?, login))
    };
    let admitted: Result<_, Rejected> = admitted.await;
    Ok(admitted?)
}
