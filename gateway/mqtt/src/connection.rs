//! The I/O of one client: its bytes, and what its session asks of the cluster.

use super::Mqtt;
use super::admission::{Admitted, admit};
use super::client_ids::Presence;
use super::keeper::Keeper;
use super::mailbox::{Mailbox, Waiting};
use super::names;
use super::packet::{Permanence, Properties, Reason, Refusal, Wanted};
use super::permissions;
use super::publishing::{self, Storing, Turn};
use super::retained;
use super::session::{Asked, Limits, Session, Step};
use super::sessions;
use super::shared;
use super::websocket;
use super::wire::{Outgoing, TooLarge};
use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt, Join, OptionFuture, Ready, join, ready};
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use ringmq::ErrorKind;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::listing::Listed;
use ringmq_gateway_base::login::Login;
use ringmq_gateway_base::socket::{self, INPUT_BYTES, SMALL_BYTES, Visitor, read, write};
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::tls;
use ringmq_gateway_base::users::Identity;
use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout_at;

/// How long a connection is read that another one has replaced.
const LAST_WORDS: Duration = Duration::from_millis(20);
/// How long a connection that the gateway has ended waits for its client to close it.
const LINGER: Duration = Duration::from_millis(500);
/// How long a PINGREQ waits for the packets before it: half of the shortest keep-alive.
const PING_WAIT: Duration = Duration::from_millis(500);
/// Pause before the log is read again after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// The same for a broker that the name servers do not know. It may never return.
const LONG_PAUSE: Duration = Duration::from_secs(10);

/// Serves a connection until it ends. `needs_tls`: its port takes no others.
pub(crate) async fn serve(mqtt: Arc<Mqtt>, stream: TcpStream, needs_tls: bool) -> io::Result<()> {
    let limit = mqtt.config.mqtt_connect_timeout;
    let opened = socket::open((&mqtt.tls, tls::MQTT), (stream, needs_tls), limit).await?;
    let Some((mut stream, visitor)) = opened else { return Ok(()) };
    let mut input = BytesMut::new();
    let first = socket::within(limit, stream.read_u8()).await?;
    match first {
        // Boxed, so that other connections have no room for it.
        websocket::FIRST => {
            stream = socket::within(limit, websocket::accept(&mqtt.config, stream).boxed()).await?
        }
        first => input.extend([first]),
    }
    run(mqtt, visitor, (stream, input), first == websocket::FIRST).await
}

/// What became of a record of the session, and the step that waits for it.
type Noted = (Option<Step>, Result<(), Refusal>);

/// An answer of the cluster.
enum Answered {
    Admitted(Result<Box<Admitted>, Refusal>),
    /// The message with this number is on its way.
    Taken(u64, Result<(Storing, Turn), Refusal>),
    Subscribed(Vec<Result<u8, Refusal>>),
    /// Suspended subscriptions were added again.
    Reinstated(Vec<Result<u8, Refusal>>),
    Unsubscribed(Vec<bool>, Result<(), Refusal>),
}

/// What happened on a connection.
enum Event {
    Read(io::Result<usize>),
    /// Bytes were written, or `true`: all were flushed.
    Written(io::Result<bool>),
    Answered(Answered),
    Stored(u64, Result<(), Refusal>),
    Noted(Option<Step>, Result<(), Refusal>),
    /// Messages for the client, or the end of its connection.
    Came,
    CaughtUp,
    UserChanged,
    Late,
}

/// See the module.
struct Client {
    mqtt: Arc<Mqtt>,
    visitor: Visitor,
    /// With access control.
    login: Option<Box<Login>>,
    /// Suspended subscriptions are allowed again, and wait until nothing else is being decided.
    must_reinstate: bool,
    session: Session,
    /// What is decided at the moment. The next packet is read afterwards.
    asking: Option<BoxFuture<'static, Answered>>,
    storing: FuturesUnordered<Join<Ready<u64>, Storing>>,
    turn: Turn,
    /// Records of the session that are on their way, and the step that waits for each.
    noting: FuturesOrdered<BoxFuture<'static, Noted>>,
    catching_up: Option<BoxFuture<'static, ()>>,
    joined: Option<(Identity, Arc<Mailbox>)>,
    /// If the session outlives the connection.
    keeper: Option<Arc<Keeper>>,
    presence: Option<Arc<Presence>>,
    listed: Option<Box<Listed>>,
}

async fn run(
    mqtt: Arc<Mqtt>,
    visitor: Visitor,
    (stream, input): (socket::Stream, BytesMut),
    is_websocket: bool,
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let limits = Limits::of(&mqtt.config);
    let mut client = Client {
        mqtt,
        visitor,
        login: None,
        must_reinstate: false,
        session: Session::new(limits),
        asking: None,
        storing: FuturesUnordered::new(),
        turn: Turn::default(),
        noting: FuturesOrdered::new(),
        catching_up: None,
        joined: None,
        keeper: None,
        presence: None,
        listed: None,
    };
    let served = client.exchange(&mut reader, &mut writer, input).await;
    let ended = client.session.ended().cloned();
    let id = client.joined.as_ref().map(|(_, mailbox)| format!("{:?}: ", mailbox.client()));
    // Boxed, so that open connections have no room for it.
    client.leave().boxed().await;
    // A WebSocket that ends without a Close frame counts as broken.
    if (ended.is_some() || is_websocket) && served.is_ok() {
        linger(reader.unsplit(writer)).boxed().await;
    }
    match ended {
        Some(refusal) => Err(io::Error::other(format!("{}{refusal}", id.unwrap_or_default()))),
        None => served,
    }
}

/// Lets the client read why its connection ends. Closing a socket with unread bytes resets the connection, and
/// the client's system then discards the DISCONNECT.
async fn linger(mut stream: socket::Stream) {
    let closing = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // The connection ends either way.
    let _ = socket::within(LINGER, closing).await;
}

impl Client {
    /// Reads and writes until the connection ends.
    async fn exchange(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
        mut input: BytesMut,
    ) -> io::Result<()> {
        let mut room = SMALL_BYTES;
        // The client sends nothing more, reads nothing more, and has all that was written.
        let (mut has_ended, mut is_deaf, mut is_flushed) = (false, false, true);
        let (mut heard, mut taken) = (Instant::now(), Instant::now());
        let mut pings_due: Option<Instant> = None;
        loop {
            self.hear(&mut input);
            let ended = self.joined.as_ref().and_then(|(_, mailbox)| mailbox.ended());
            if !self.session.is_over()
                && ended.as_ref().is_some_and(|why| why.reason == Reason::TakenOver)
            {
                // What the client sent before it connected elsewhere counts.
                let last = tokio::time::Instant::now() + LAST_WORDS;
                while let Ok(Ok(1..)) = timeout_at(last, read(reader, &mut input, room)).await {
                    self.hear(&mut input);
                }
            }
            if let Some(refusal) = ended {
                self.session.end(refusal);
            }
            // A client without its PINGRESP reconnects, which adds to the look-ups that it waits for.
            if input.is_empty() || self.joined.is_none() {
                pings_due = None;
            } else if pings_due.is_none_or(|due| due <= Instant::now()) {
                if pings_due.is_some() {
                    self.session.take_pings(&mut input);
                }
                pings_due = Some(Instant::now() + PING_WAIT);
            }
            let pause = self.go_on();
            if is_deaf {
                self.session.output().clear();
            }
            let Client {
                mqtt, session, asking, storing, noting, catching_up, joined, login, ..
            } = self;
            let (config, is_over) = (&mqtt.config, session.is_over());
            let has_output = !is_deaf && (!session.output().is_empty() || !is_flushed);
            // What the client sent before it left counts. One that gave up waiting is not let in any more: it
            // may have a newer connection by then.
            let is_done = has_ended && (asking.is_none() || joined.is_none()) && input.is_empty();
            if is_done || is_over && !has_output {
                return Ok(());
            }
            let reads = !has_ended && !is_over && input.len() < INPUT_BYTES;
            let patience = match (has_output, joined.is_some()) {
                (true, _) => Some(taken + config.write_timeout),
                (false, _) if !reads => None,
                // It waits for the gateway.
                (false, false) if asking.is_some() => None,
                (false, true) => session.keep_alive().map(|time| heard + time),
                (false, false) => Some(heard + config.mqtt_connect_timeout),
            };
            // One timer serves all, which keeps idle connections small.
            let resumes = pause.map(|pause| Instant::now() + pause);
            let until = patience.into_iter().chain(resumes).chain(pings_due).min();
            let late: OptionFuture<_> =
                until.map(|until| tokio::time::sleep_until(until.into())).into();
            let changed: OptionFuture<_> = login.as_mut().map(|login| login.changed()).into();
            let came: OptionFuture<_> =
                joined.as_ref().map(|(_, mailbox)| mailbox.came.notified()).into();
            let event = tokio::select! {
                read = read(reader, &mut input, room), if reads => Event::Read(read),
                written = write(writer, session.output()), if has_output => Event::Written(written),
                Some(answered) = OptionFuture::from(asking.as_mut()) => Event::Answered(answered),
                Some((number, stored)) = storing.next() => Event::Stored(number, stored),
                Some((step, noted)) = noting.next() => Event::Noted(step, noted),
                Some(()) = OptionFuture::from(catching_up.as_mut()) => Event::CaughtUp,
                Some(()) = came => Event::Came,
                Some(()) = changed, if !is_over => Event::UserChanged,
                Some(()) = late => if until == patience { Event::Late } else { Event::Came },
                else => return Ok(()),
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
                    has_ended = bytes == 0;
                    room = socket::room(bytes, room);
                    heard = Instant::now();
                }
                Event::Written(Ok(was_flushed)) => {
                    is_flushed = was_flushed;
                    taken = Instant::now();
                }
                // A device may publish and close at once: what it sent still counts.
                Event::Written(Err(_)) => is_deaf = true,
                Event::Answered(answered) => {
                    self.asking = None;
                    self.answered(answered);
                }
                Event::Stored(number, stored) => {
                    self.stored(number, stored);
                    // Messages are stored in batches.
                    while let Some(Some((number, stored))) = self.storing.next().now_or_never() {
                        self.stored(number, stored);
                    }
                }
                Event::Noted(_, Err(refusal)) => self.session.end(refusal),
                Event::Noted(step, Ok(())) => {
                    if let Some(step) = step {
                        self.session.noted(step);
                    }
                }
                Event::CaughtUp => self.catching_up = None,
                Event::Came => {}
                Event::UserChanged => self.recheck(),
                Event::Late if has_output => {
                    let text = "the client is not reading its responses";
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
                Event::Late => self.session.silent(),
            }
        }
    }

    /// Takes what the client sent, as far as that can be decided now.
    fn hear(&mut self, input: &mut BytesMut) {
        if self.must_reinstate && self.asking.is_none() {
            self.recheck();
        }
        while self.asking.is_none()
            && let Some(asked) = self.session.take(input)
        {
            self.ask(asked);
            // Most answers are there at once. They need no round of the loop that waits.
            if let Some(answered) = self.asking.as_mut().and_then(FutureExt::now_or_never) {
                self.asking = None;
                self.answered(answered);
            }
        }
    }

    /// Ends the connection if its user may not have it any more, and reinstates what it may have again.
    fn recheck(&mut self) {
        let (Some(login), Some((identity, mailbox))) = (&self.login, &self.joined) else { return };
        let allowed = match permissions::recheck(&self.mqtt, login, mailbox) {
            Ok(allowed) => allowed,
            Err(refusal) => return self.session.end(refusal),
        };
        self.must_reinstate = !allowed.is_empty();
        if self.must_reinstate && self.asking.is_none() && !self.session.is_over() {
            let filters =
                allowed.into_iter().map(|it| Ok(Wanted { is_suspended: false, ..it })).collect();
            let mqtt = Arc::clone(&self.mqtt);
            let subscribing = subscribe(
                mqtt,
                identity.clone(),
                Arc::clone(mailbox),
                self.keeper.clone(),
                filters,
            );
            self.asking = Some(subscribing.map(Answered::Reinstated).boxed());
        }
    }

    /// Does everything else that needs no waiting. Returns how long messages wait for the user's quota.
    fn go_on(&mut self) -> Option<Duration> {
        self.record_drops();
        let pause = self.send();
        let (_, mailbox) = self.joined.as_ref()?;
        if self.catching_up.is_none()
            && let Some((queue, offset)) = mailbox.behind()
        {
            let (mqtt, mailbox) = (Arc::clone(&self.mqtt), Arc::clone(mailbox));
            let reading = async move {
                if let Err(error) = Mqtt::catch_up(&mqtt, &mailbox, &queue, offset).await {
                    tracing::debug!(%error, "the log cannot be read for an MQTT client");
                    let is_unknown = error.kind() == ErrorKind::NotFound;
                    mailbox.pause(&queue.broker, if is_unknown { LONG_PAUSE } else { PAUSE });
                }
            };
            self.catching_up = Some(reading.boxed());
        }
        pause
    }

    /// Sends messages that wait, as far as the client takes them and its user's quota allows.
    fn send(&mut self) -> Option<Duration> {
        let Client { mqtt, session, joined, keeper, login, .. } = self;
        let (_, mailbox) = joined.as_ref()?;
        let pause = Cell::new(None);
        let figures = &mqtt.figures;
        let (must_save, mut is_noted) = (Cell::new(false), false);
        while session.has_room() {
            let is_free = |waiting: &Waiting| {
                pause.set(login.as_ref().and_then(|login| login.pause()));
                if pause.get().is_some() {
                    return false;
                }
                let Some(id) = waiting.packet_id() else { return true };
                must_save.set(keeper.as_ref().is_some_and(|keeper| keeper.is_taken(id)));
                !must_save.get() && !session.uses(id)
            };
            let Some(mut waiting) = mailbox.next(is_free) else { break };
            let (id, delivery) = (waiting.packet_id(), &waiting.delivery);
            let mut properties = delivery.properties_at(now_ms());
            if let (None, true, Some(id), Some(keeper)) =
                (&properties, waiting.is_repeat, id, &*keeper)
            {
                // It has expired, but the client may hold its packet id (MQTT 5, 4.3.3).
                if mailbox.was_sent(delivery) {
                    properties =
                        Some(Properties { expiry: Some(0), ..delivery.properties.clone() });
                } else {
                    is_noted |= keeper.note(Step::Received(id), waiting.done.take());
                    session.release_unsent(id);
                }
            }
            // It counts as consumed, so that it does not come again for ever.
            let discard = |reason, done| {
                figures.drops.record(Protocol::Mqtt, reason, 1, &delivery.name);
                shared::finish(done);
            };
            let Some(properties) = properties else {
                discard(DropReason::Expired, waiting.done);
                continue;
            };
            // Clients end the connection at such a name.
            if !names::is_text(&delivery.name) {
                discard(DropReason::Unrepresentable, waiting.done);
                continue;
            }
            let outgoing = Outgoing {
                name: &delivery.name,
                body: &delivery.body,
                qos: waiting.qos,
                id,
                is_repeat: waiting.is_repeat,
                properties: &properties,
                numbers: &waiting.numbers,
                retain: waiting.retain,
            };
            login.iter().for_each(|login| login.charge(delivery.name.len() + delivery.body.len()));
            match session.send(&outgoing, &mut waiting.done) {
                Ok(()) => drop(figures.mqtt_out.fetch_add(1, Relaxed)),
                Err(TooLarge) => discard(DropReason::TooLarge, waiting.done),
            }
        }
        if mailbox.take_changed() || is_noted || must_save.get() && self.noting.is_empty() {
            self.save(None);
        }
        pause.get()
    }

    /// Makes the session durable. Then the client hears of this step.
    fn save(&mut self, step: Option<Step>) {
        let Some(keeper) = self.keeper.clone() else { return };
        let mqtt = Arc::clone(&self.mqtt);
        let saving = async move { (step, keeper.save(&mqtt).await) };
        self.noting.push_back(saving.boxed());
    }

    fn ask(&mut self, asked: Asked) {
        let mqtt = Arc::clone(&self.mqtt);
        match asked {
            Asked::Admit(connect) => {
                let admitting = admit(mqtt, self.visitor.clone(), connect);
                let admitting =
                    admitting.map(|admitted| Answered::Admitted(admitted.map(Box::new)));
                self.asking = Some(admitting.boxed());
            }
            Asked::Store(number, publish) => {
                let Some((identity, mailbox)) = &self.joined else { return };
                let (mailbox, keeper) = (Arc::clone(mailbox), self.keeper.clone());
                let (identity, turn) = (identity.clone(), self.turn.clone());
                let taking = async move {
                    let client = mailbox.client();
                    let taken = publishing::take(&mqtt, &identity, client, (keeper, turn), publish);
                    Answered::Taken(number, taken.await)
                };
                self.asking = Some(taking.boxed());
            }
            Asked::Subscribe(filters) => {
                let Some((identity, mailbox)) = self.joined.clone() else { return };
                let keeper = self.keeper.clone();
                // It gets what the client has retained before.
                let subscribing = self
                    .turn
                    .clone()
                    .come()
                    .then(|()| subscribe(mqtt, identity, mailbox, keeper, filters));
                self.asking = Some(subscribing.map(Answered::Subscribed).boxed());
            }
            Asked::Unsubscribe(filters) => {
                let Some((_, mailbox)) = &self.joined else { return };
                let had = mqtt.unsubscribe(mailbox, &filters);
                self.list();
                let Some(keeper) = self.keeper.clone() else {
                    return self.session.unsubscribed(&had);
                };
                let saving = async move { Answered::Unsubscribed(had, keeper.save(&mqtt).await) };
                self.asking = Some(saving.boxed());
            }
            Asked::Note(step) => {
                let done = self.session.take_done(step);
                let Some(keeper) = &self.keeper else {
                    shared::finish(done);
                    return self.session.noted(step);
                };
                if keeper.note(step, done) {
                    self.save(Some(step));
                } else {
                    self.session.noted(step);
                }
            }
        }
    }

    fn answered(&mut self, answered: Answered) {
        match answered {
            Answered::Admitted(Ok(admitted)) => {
                let Admitted { identity, login, mailbox, presence, listed, opened, welcome } =
                    *admitted;
                (self.joined, self.login) = (Some((identity, mailbox)), login);
                (self.keeper, self.presence, self.listed) = (opened.keeper, Some(presence), listed);
                self.list();
                self.session.admitted(Ok((&welcome, opened.numbers)));
            }
            Answered::Admitted(Err(refusal)) => self.session.admitted(Err(refusal)),
            Answered::Taken(number, Ok((storing, turn))) => {
                self.turn = turn;
                self.storing.push(join(ready(number), storing));
            }
            Answered::Taken(number, Err(refusal)) => self.stored(number, Err(refusal)),
            Answered::Subscribed(results) => {
                self.list();
                self.session.subscribed(&results);
                // The user may have changed after the filters were checked.
                self.recheck();
            }
            Answered::Reinstated(results) => {
                self.list();
                // The client cannot be told, and its next connection tries again.
                if let Some(refusal) = results.into_iter().find_map(Result::err) {
                    self.session.end(refusal);
                }
                self.recheck();
            }
            Answered::Unsubscribed(had, Ok(())) => self.session.unsubscribed(&had),
            Answered::Unsubscribed(_, Err(refusal)) => self.session.end(refusal),
        }
    }

    /// Shows operators what the client subscribes to.
    fn list(&mut self) {
        if let (Some(listed), Some((_, mailbox))) = (&mut self.listed, &self.joined) {
            listed.show(|info| self.mqtt.describe(mailbox, info));
        }
    }

    fn stored(&mut self, number: u64, stored: Result<(), Refusal>) {
        let figures = &self.mqtt.figures;
        match &stored {
            Ok(()) => figures.mqtt_in.fetch_add(1, Relaxed),
            Err(refusal) => {
                tracing::info!(address = %self.visitor.address, %refusal, "a message of an MQTT client is refused");
                figures.mqtt_refused.fetch_add(1, Relaxed)
            }
        };
        if let (Err(refusal), Some(keeper)) = (&stored, &self.keeper)
            && refusal.permanence == Permanence::Temporary
            && self.session.is_awaited(number)
            && (self.session.is_ended_by(refusal) || self.joined.is_none())
        {
            // It may be stored when it is sent again, so later ones must not be stored first.
            keeper.fence().revoke();
        }
        self.session.stored(number, stored);
    }

    fn record_drops(&mut self) {
        if let count @ 1.. = self.session.take_dropped() {
            let drops = &self.mqtt.figures.drops;
            drops.record(Protocol::Mqtt, DropReason::Rejected, count, &self.visitor.address);
        }
    }

    /// Forgets the client or hands its session over, and publishes its will.
    async fn leave(mut self) {
        // Nobody would finish them, and they hold locks of the session.
        (self.asking, self.catching_up, self.noting) = Default::default();
        self.login = None;
        let Some((identity, mailbox)) = self.joined.take() else { return };
        let (mqtt, keeper) = (Arc::clone(&self.mqtt), self.keeper.clone());
        if let Some(keeper) = &keeper {
            let longest = sessions::longest(&mqtt.config);
            keeper.stop(&mqtt, self.session.expiry().map(|expiry| expiry.min(longest)));
        }
        mqtt.leave(&identity.user, &mailbox);
        // Clients with quality of service 0 do not wait until their messages are stored.
        while let Some((number, stored)) = self.storing.next().await {
            self.stored(number, stored);
        }
        self.record_drops();
        let delay = |delay| keeper.as_ref().map_or(0, |keeper| keeper.will_delay(delay));
        if let Some(presence) = self.presence {
            // A will may wait for days, and holds no place of a connection meanwhile.
            let delay = self.session.will_delay().map(delay);
            let is_shutdown =
                self.session.ended().is_some_and(|it| it.reason == Reason::ShuttingDown);
            match delay {
                Some(delay) if is_shutdown => {
                    tokio::spawn(presence.hand_over(Arc::clone(&mqtt), delay))
                }
                _ => tokio::spawn(presence.leave(Arc::clone(&mqtt), delay)),
            };
        }
        if let Some(keeper) = &keeper {
            mqtt.sessions.leave(&mqtt, keeper).await;
        }
    }
}

async fn subscribe(
    mqtt: Arc<Mqtt>,
    identity: Identity,
    mailbox: Arc<Mailbox>,
    keeper: Option<Arc<Keeper>>,
    filters: Vec<Result<Wanted, Refusal>>,
) -> Vec<Result<u8, Refusal>> {
    let mut results: Vec<Result<u8, Refusal>> = Vec::new();
    let asked = Instant::now();
    for wanted in filters {
        let subscribed = async {
            let mut wanted = wanted?;
            let is_new = mailbox.check_limit(&wanted.filter)?;
            if let Some(keeper) = keeper.as_ref().filter(|_| is_new) {
                sessions::check_limit(&mqtt, &keeper.table, &identity.user)?;
            }
            permissions::check_filter(&mqtt, (&identity, mailbox.client()), &wanted.filter).await?;
            let (start, _reading) = Mqtt::start(&mqtt, &mailbox, &wanted.filter, asked).await?;
            wanted.start = start;
            let kept = retained::Subscribing::begin(&mailbox, &wanted);
            let qos = Mqtt::subscribe(&mqtt, &identity, &mailbox, wanted.clone()).await?;
            mailbox.remove_suspended(&wanted.filter);
            if let Some(kept) = kept {
                kept.finish(&mqtt, Wanted { qos, ..wanted }).await;
            }
            Ok(qos)
        };
        results.push(subscribed.await);
        tokio::task::coop::consume_budget().await;
    }
    if let Some(first) = results.iter().find_map(|result| result.as_ref().err()) {
        let count = results.iter().filter(|result| result.is_err()).count();
        tracing::info!(client = mailbox.client(), count, %first, "MQTT subscriptions are refused");
    }
    if let Some(keeper) = keeper
        && let Err(refusal) = keeper.save(&mqtt).await
    {
        // A connection with less than the client was told must not go on.
        mailbox.end(refusal.clone());
        results.iter_mut().for_each(|result| *result = Err(refusal.clone()));
    }
    results
}
