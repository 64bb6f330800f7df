//! Sessions that outlive their connection, and the gateway. Any gateway can continue them: what it needs is in
//! a table that all of them read ([`super::record`]).
//!
//! Invariants:
//! - the claim with the highest generation says which connection has a session. Whoever reads such a record
//!   of another one ends its own connection, and hands the session over if that is wanted;
//! - a client is let in when its session is claimed durably, and is where the earlier connection left it. If
//!   that does not answer, the session is where the last checkpoint says, and messages may come twice.

use super::Mqtt;
use super::keeper::{HAND_OVER, Keeper, Lost};
use super::mailbox::Mailbox;
use super::packet::{Connect, Reason, Refusal, Retained, Wanted};
use super::permissions;
use super::record::{self, Checkpoint, Places, Stored};
use super::session::Numbers;
use super::start::Start;
use bytes::Bytes;
use ring::rand::{SecureRandom, SystemRandom};
use ringmq_gateway_base::Config;
use ringmq_gateway_base::compacted::{Change, Found, Table};
use ringmq_gateway_base::owners::Owner;
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::users::Identity;
use ringmq_schema::names::MQTT_SESSION_TOPIC;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{Notify, OnceCell};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Pause before the table is tried again.
const PAUSE: Duration = Duration::from_millis(200);
/// Sessions and checkpoints that ended this long ago are deleted. Clocks may differ.
const FORGET: Duration = Duration::from_secs(3_600);
/// Records that are looked at in one step to find them.
const LOOK_MAX: usize = 10_000;

/// See the module.
pub(crate) struct Sessions {
    /// Tells this run of the gateway apart from all others.
    gateway: String,
    next: AtomicU64,
    table: OnceCell<Arc<Table>>,
    /// The table is open.
    opened: Notify,
    /// By key, the sessions of clients that are connected here, or were a moment ago.
    held: Mutex<HashMap<Arc<str>, Arc<Keeper>>>,
    /// Number of the last checkpoint that was begun.
    checkpoint: AtomicU64,
}

/// The session of a client that was let in.
#[derive(Default)]
pub(crate) struct Opened {
    /// `None`: the session ends with the connection.
    pub(crate) keeper: Option<Arc<Keeper>>,
    pub(crate) is_present: bool,
    pub(crate) expiry: u32,
    pub(crate) numbers: Numbers,
    opening: Option<Opening>,
}

impl Opened {
    /// Its connection hands the session over from here on. Until then, dropping this does, and needs the
    /// subscriptions in the mailbox.
    pub(crate) fn serve(&mut self) {
        if let Some(mut opening) = self.opening.take() {
            opening.keeper = None;
        }
    }
}

/// The longest time in seconds for which a session outlives its connection.
pub(crate) fn longest(config: &Config) -> u32 {
    u32::try_from(config.mqtt_session_expiry_max.as_secs()).unwrap_or(u32::MAX)
}

/// A text that nobody else chooses.
pub(crate) fn unique() -> Result<String, Refusal> {
    let mut random = [0; 16];
    let filled = SystemRandom::new().fill(&mut random);
    filled.map_err(|_| Refusal::new(Reason::Unspecified, "the host has no random numbers"))?;
    Ok(format!("{:032x}", u128::from_be_bytes(random)))
}

/// Fails if a user may add no session, and no subscription to one. What it has is always updated.
pub(crate) fn check_limit(mqtt: &Mqtt, table: &Table, user: &str) -> Result<(), Refusal> {
    Ok(mqtt.accounts.check_stored(user, table.usage(user).bytes, MQTT_SESSION_TOPIC)?)
}

fn unavailable(error: ringmq::Error) -> Refusal {
    let text = format!("persistent sessions are not available: {error}");
    Refusal::new(Reason::Unavailable, text)
}

impl Stored {
    pub(crate) fn bytes(&self) -> Bytes {
        // Its keys are strings, so it can be written.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    pub(crate) fn read(bytes: &Bytes) -> Option<Stored> {
        let read = serde_json::from_slice(bytes);
        read.inspect_err(|error| tracing::warn!(%error, "an MQTT session cannot be read")).ok()
    }
}

impl Sessions {
    pub(crate) fn new(gateway: String) -> Sessions {
        let (next, table, opened, held, checkpoint) = Default::default();
        Sessions { gateway, next, table, opened, held, checkpoint }
    }

    fn held(&self) -> MutexGuard<'_, HashMap<Arc<str>, Arc<Keeper>>> {
        self.held.lock().expect("nothing panics with it locked")
    }

    /// Number of the last checkpoint that was begun.
    pub(crate) fn checkpoint(&self) -> u64 {
        self.checkpoint.load(Relaxed)
    }

    /// Whether other gateways can continue all sessions.
    pub(crate) fn are_handed_over(&self) -> bool {
        self.held().is_empty()
    }

    async fn table(&self, mqtt: &Mqtt) -> Result<&Arc<Table>, Refusal> {
        let limit = mqtt.config.mqtt_send_timeout;
        let open = || Table::open_fenced(&mqtt.client, MQTT_SESSION_TOPIC, limit, record::replaces);
        let table = self.table.get_or_try_init(open).await.map_err(unavailable)?;
        self.opened.notify_one();
        Ok(table)
    }

    /// The table with everything that is durable: a claim repeats what it knows of the session, and would
    /// replace the real one by an older one. Waits while the table's broker is away.
    async fn current_table(&self, mqtt: &Mqtt) -> Result<&Arc<Table>, Refusal> {
        let begun = Instant::now();
        loop {
            let refreshed = async {
                let table = self.table(mqtt).await?;
                table.refresh().await.map(|()| table).map_err(unavailable)
            };
            match refreshed.await {
                Err(_) if begun.elapsed() < mqtt.config.mqtt_send_timeout => sleep(PAUSE).await,
                ended => return ended,
            }
        }
    }

    /// Returns the keeper for a new connection, and the one that it follows here.
    fn hold(
        &self,
        key: Arc<str>,
        table: Arc<Table>,
        mailbox: &Arc<Mailbox>,
        owner: Option<Owner>,
    ) -> (Arc<Keeper>, Option<Arc<Keeper>>) {
        let mut held = self.held();
        let holder = match held.get(&key) {
            Some(earlier) if earlier.is_undecided() => earlier.holder.clone(),
            _ => format!("{}/{}", self.gateway, self.next.fetch_add(1, Relaxed)),
        };
        let keeper =
            Arc::new(Keeper::new(Arc::clone(&key), holder, table, Arc::clone(mailbox), owner));
        let earlier = held.insert(key, Arc::clone(&keeper));
        if let Some(earlier) = &earlier {
            // Before a checkpoint can ask it where the session is.
            keeper.follow(Arc::clone(earlier));
        }
        (keeper, earlier)
    }

    /// Forgets a session that was handed over, unless another connection has it here.
    fn forget(&self, keeper: &Arc<Keeper>) {
        let mut held = self.held();
        if held.get(&keeper.key).is_some_and(|current| Arc::ptr_eq(current, keeper)) {
            // A session that it never took over still has to be handed over, and be in checkpoints.
            match keeper.earlier() {
                Some(earlier) => held.insert(Arc::clone(&keeper.key), earlier),
                None => held.remove(&keeper.key),
            };
        }
    }

    /// The client has gone.
    pub(crate) async fn leave(&self, mqtt: &Mqtt, keeper: &Arc<Keeper>) {
        let current = self.held().get(&keeper.key).cloned();
        let is_followed = current.is_some_and(|current| !Arc::ptr_eq(&current, keeper));
        if keeper.leave(mqtt, is_followed).await {
            self.forget(keeper);
        }
    }

    /// Begins or continues the session of a client, and ends that of an earlier connection.
    pub(crate) async fn open(
        mqtt: &Arc<Mqtt>,
        identity: &Identity,
        mailbox: &Arc<Mailbox>,
        connect: &Connect,
    ) -> Result<Opened, Refusal> {
        let sessions = &mqtt.sessions;
        let key: Arc<str> = record::key(&identity.user, mailbox.client()).into();
        let expiry = connect.expiry.min(longest(&mqtt.config));
        if expiry == 0 && connect.is_clean {
            sessions.end(mqtt, &key).await?;
            return Ok(Opened::default());
        }
        let table = Arc::clone(sessions.current_table(mqtt).await?);
        let current = table.get(&key);
        if current.is_none() {
            check_limit(mqtt, &table, &identity.user)?;
        }
        let owner = mqtt.accounts.owner(&identity.user);
        // A new user does not inherit the session of a deleted one with its name.
        let is_orphan = |stored: &Stored| mqtt.is_deleted(&identity.user, stored.owner);
        let is_new = connect.is_clean
            || owner.is_some()
                && current.as_ref().and_then(Stored::read).is_some_and(|it| is_orphan(&it));
        let (keeper, earlier) = sessions.hold(key, table, mailbox, owner);
        // It may be given up at any point.
        let opening = Opening { mqtt: Arc::clone(mqtt), keeper: Some(Arc::clone(&keeper)) };
        let handed = match earlier {
            Some(earlier) => earlier.handed(HAND_OVER).await.filter(|it| !is_orphan(it)),
            None => None,
        };
        let found = claim(mqtt, &keeper, handed, is_new, expiry).await?;
        let opened = resume(mqtt, identity, &keeper, found, expiry).await?;
        Ok(Opened { opening: Some(opening), ..opened })
    }

    /// Ends a session for a client that wants none. A deletion has no generation, so it must follow the last
    /// record of the earlier connection, which would bring the session back.
    async fn end(&self, mqtt: &Mqtt, key: &Arc<str>) -> Result<(), Refusal> {
        let earlier = self.held().remove(key);
        if let Some(earlier) = &earlier {
            earlier.lose(Lost::Gone);
            let _ = timeout(HAND_OVER, earlier.has_written_all()).await;
        }
        // Such a client connects also while the broker of the table is offline.
        let _ = timeout(HAND_OVER, self.released_elsewhere(mqtt, key)).await;
        let Some(table) = self.table.get() else { return Ok(()) };
        if earlier.is_some() || table.get(key).is_some() {
            table.delete(key).await.map_err(unavailable)?;
        }
        Ok(())
    }

    /// Reads what other gateways have stored, and waits until none of them has the session's client.
    async fn released_elsewhere(&self, mqtt: &Mqtt, key: &str) -> Option<()> {
        if !self.table.initialized() {
            // A client that wants no session does not create the table.
            mqtt.admin.route(MQTT_SESSION_TOPIC).await.ok()?;
        }
        let table = self.table(mqtt).await.ok()?;
        table.refresh().await.ok()?;
        let mut changes = table.changes();
        let is_elsewhere = |it: Stored| it.is_connected && it.gateway() != self.gateway;
        while table.get(key).as_ref().and_then(Stored::read).is_some_and(is_elsewhere) {
            // Any change, and a lag too, is a reason to look again.
            let _ = changes.recv().await;
        }
        Some(())
    }
}

/// A session whose client is not served yet.
struct Opening {
    mqtt: Arc<Mqtt>,
    keeper: Option<Arc<Keeper>>,
}

impl Drop for Opening {
    fn drop(&mut self) {
        let Some(keeper) = self.keeper.take() else { return };
        if !keeper.give_up(&self.mqtt) {
            return self.mqtt.sessions.forget(&keeper);
        }
        // It may be claimed. Without a runtime, the process ends.
        let Ok(runtime) = Handle::try_current() else { return };
        let mqtt = Arc::clone(&self.mqtt);
        runtime.spawn(async move { mqtt.sessions.leave(&mqtt, &keeper).await });
    }
}

/// What was left of a session.
enum Left {
    Nothing,
    /// It had ended.
    Ended,
    Session {
        stored: Box<Stored>,
        /// Nobody said where it is now.
        is_unsure: bool,
    },
}

/// The last checkpoint of a session's gateway, if that has not handed it over.
fn checkpoint_of(table: &Table, stored: &Stored) -> Option<Checkpoint> {
    let bytes =
        table.get(&record::gateway_key(stored.gateway())).filter(|_| stored.is_connected)?;
    serde_json::from_slice(&bytes).ok()
}

/// Says to all gateways that this connection has the session. Returns what the earlier one left.
async fn claim(
    mqtt: &Mqtt,
    keeper: &Keeper,
    handed: Option<Stored>,
    is_new: bool,
    expiry: u32,
) -> Result<Left, Refusal> {
    let (table, key) = (&keeper.table, &keeper.key);
    let mut changes = table.changes();
    let read = |value: Option<Bytes>| value.as_ref().and_then(Stored::read);
    let current = read(table.get(key));
    // Without a predecessor, the time ranks it above late records of a session that was deleted.
    let generation = current.as_ref().map(|it| it.generation).filter(|it| *it > 0);
    keeper.succeed(generation.unwrap_or_else(now_ms));
    // The client may have been at another gateway since.
    let is_current = |handed: &Stored| {
        let is_older = |it: &Stored| (1..handed.generation).contains(&it.generation);
        current.as_ref().is_none_or(|it| it.holder == handed.holder || is_older(it))
    };
    let handed = handed.filter(is_current);
    let was_handed = handed.is_some();
    let mut known = handed.or(current).filter(|_| !is_new);
    // Only before the claim: afterwards its gateway forgets the session, and checkpoints leave it out.
    if let Some(known) = &mut known
        && let Some(checkpoint) = checkpoint_of(table, known)
    {
        known.go_on(key, &checkpoint);
    }
    let fresh = || Ok::<_, Refusal>(Stored { name: unique()?, ..Stored::default() });
    keeper.begin(&known.clone().map_or_else(fresh, Ok)?, expiry);
    let is_elsewhere =
        |stored: &&Stored| stored.is_connected && stored.gateway() != mqtt.sessions.gateway;
    let after = known.as_ref().filter(is_elsewhere).map(|stored| stored.holder.clone());
    let written = keeper.write(&Stored { after: after.clone(), ..keeper.record(mqtt, true) }).await;
    // If another claim came first, the client has to connect again.
    written.map_err(|refusal| Refusal { reason: Reason::Unavailable, ..refusal })?;
    let newest = read(table.get(key));
    if newest.is_some_and(|newest| newest.is_connected && newest.holder != keeper.holder) {
        // The client was even quicker.
        keeper.lose(Lost::Gone);
    }
    // Another gateway may have written between the look and the claim.
    let (was_known, mut last) = (known.is_some(), known);
    while let Some(change) = next(&mut changes).filter(|_| !is_new && !was_handed) {
        if change.key != *key {
            continue;
        }
        let stored = read(change.value);
        if stored.as_ref().is_some_and(|stored| stored.holder == keeper.holder) {
            break;
        }
        let both = stored.as_ref().zip(last.as_ref());
        if both.is_none_or(|(stored, last)| stored.version().replaces(&last.version())) {
            last = stored;
        }
    }
    let Some(mut last) = last else {
        return Ok(if was_known { Left::Ended } else { Left::Nothing });
    };
    if last.is_connected && after.is_some_and(|after| after == last.holder) {
        let released = async {
            loop {
                let change = match changes.recv().await {
                    Ok(change) if change.key == *key => change,
                    Ok(_) | Err(RecvError::Lagged(_)) => continue,
                    Err(RecvError::Closed) => return None,
                };
                let stored = read(change.value);
                let is_release =
                    |stored: &Stored| !stored.is_connected && stored.holder == last.holder;
                if let Some(stored) = stored.filter(is_release) {
                    return Some(stored);
                }
            }
        };
        if let Ok(Some(stored)) = timeout(HAND_OVER, released).await {
            last = stored;
        }
    }
    let seen_ms = checkpoint_of(table, &last).map_or(0, |checkpoint| checkpoint.at_ms);
    if last.has_ended(seen_ms, now_ms()) {
        return Ok(Left::Ended);
    }
    let is_unsure = last.is_connected;
    Ok(Left::Session { stored: Box::new(last), is_unsure })
}

/// The next change that is there already.
fn next(changes: &mut Receiver<Change>) -> Option<Change> {
    loop {
        match changes.try_recv() {
            Ok(change) => return Some(change),
            Err(TryRecvError::Lagged(_)) => {}
            Err(TryRecvError::Empty | TryRecvError::Closed) => return None,
        }
    }
}

/// Continues a session that was claimed.
async fn resume(
    mqtt: &Arc<Mqtt>,
    identity: &Identity,
    keeper: &Arc<Keeper>,
    found: Left,
    expiry: u32,
) -> Result<Opened, Refusal> {
    let is_present = matches!(found, Left::Session { .. });
    let (stored, is_unsure) = match found {
        // The claim has everything.
        Left::Nothing => {
            keeper.mailbox.resume(&Places::new(), false);
            keeper.run();
            return Ok(Opened { keeper: Some(Arc::clone(keeper)), expiry, ..Opened::default() });
        }
        Left::Ended => (Stored { name: unique()?, ..Stored::default() }, false),
        Left::Session { stored, is_unsure } => (*stored, is_unsure),
    };
    keeper.begin(&stored, expiry);
    let (incoming, releasing) = stored.once.ids();
    let Stored { subscriptions, places, at_ms, .. } = stored;
    let mut allowed = Vec::new();
    let mut denial = None;
    for wanted in subscriptions {
        match permissions::check_filter(mqtt, (identity, keeper.mailbox.client()), &wanted.filter)
            .await
        {
            // It begins where the last connection ended, and has missed changes of retained messages.
            Ok(()) if wanted.is_suspended => allowed.push(Wanted {
                is_suspended: false,
                is_owed_kept: wanted.retained != Retained::Never,
                start: Start::default(),
                ..wanted
            }),
            Ok(()) => allowed.push(wanted),
            Err(refusal) if refusal.reason == Reason::NotAuthorized => {
                keeper.mailbox.suspend(wanted);
                denial = Some(refusal);
            }
            Err(refusal) => return Err(refusal),
        }
    }
    if let Some(refusal) = denial {
        tracing::info!(client = keeper.mailbox.client(), %refusal, "MQTT subscriptions are suspended");
    }
    Mqtt::resume(mqtt, identity, &keeper.mailbox, allowed, places, is_unsure, at_ms).await?;
    keeper.run();
    keeper.save(mqtt).await?;
    if is_present {
        mqtt.figures.mqtt_resumed.fetch_add(1, Relaxed);
    }
    let numbers = Numbers { incoming, releasing };
    Ok(Opened { keeper: Some(Arc::clone(keeper)), is_present, expiry, numbers, opening: None })
}

/// Follows what other gateways say of sessions, and writes where those are whose clients are here.
pub(crate) async fn look_after(mqtt: Arc<Mqtt>) {
    let (sessions, interval) = (&mqtt.sessions, mqtt.config.mqtt_checkpoint_interval);
    // The first client that needs the table creates it, perhaps at another gateway.
    let exists = async {
        while mqtt.admin.route(MQTT_SESSION_TOPIC).await.is_err() {
            sleep(interval).await;
        }
    };
    tokio::select! {
        () = exists => {}
        () = sessions.opened.notified() => {}
    }
    let table = loop {
        match sessions.table(&mqtt).await {
            Ok(table) => break table,
            Err(refusal) => tracing::warn!(%refusal, "MQTT sessions are not known"),
        }
        sleep(interval).await;
    };
    let (mut changes, mut due) = (table.changes(), Instant::now());
    follow_all(&mqtt, table);
    let (mut read, mut looked, mut renewals) = (BTreeMap::new(), None, table.renewals());
    loop {
        tokio::select! {
            change = changes.recv() => match change {
                Ok(change) => follow(&mqtt, &change.key, change.position.offset, change.value),
                Err(RecvError::Lagged(_)) => follow_all(&mqtt, table),
                Err(RecvError::Closed) => return,
            },
            Ok(()) = renewals.changed() => save_all(&mqtt),
            () = sleep_until(due) => {
                due = Instant::now() + interval;
                write_checkpoint(&mqtt, table, &mut read);
                looked = forget(&mqtt, table, looked);
            }
        }
    }
}

/// Looks at all sessions here: records of them may have been missed.
fn follow_all(mqtt: &Arc<Mqtt>, table: &Table) {
    let held: Vec<_> = mqtt.sessions.held().keys().cloned().collect();
    for found in held.iter().filter_map(|key| table.find(key)) {
        follow(mqtt, &found.key, found.position.offset, Some(found.value));
    }
}

/// A record of a session is new. `offset`: its own.
fn follow(mqtt: &Arc<Mqtt>, key: &Arc<str>, offset: u64, value: Option<Bytes>) {
    let Some(keeper) = mqtt.sessions.held().get(key).cloned() else { return };
    if !keeper.is_after(offset) {
        return;
    }
    let stored = value.as_ref().and_then(Stored::read);
    let lost = match stored {
        None => Lost::Gone,
        Some(stored) if stored.holder == keeper.holder => return,
        Some(stored) if stored.is_connected && !keeper.fences(&stored) => {
            if stored.after.as_ref() == Some(&keeper.holder) { Lost::Wanted } else { Lost::Gone }
        }
        // The session will be stored when it is open.
        Some(_) if !keeper.is_open() => return,
        // The earlier connection was late.
        Some(_) => return save_soon(mqtt, keeper),
    };
    keeper.lose(lost);
}

/// Writes the sessions of connected clients into a topic that has replaced theirs.
fn save_all(mqtt: &Arc<Mqtt>) {
    let held: Vec<_> = mqtt.sessions.held().values().cloned().collect();
    for keeper in held {
        keeper.unclaim();
        if keeper.is_open() {
            save_soon(mqtt, keeper);
        }
    }
}

fn save_soon(mqtt: &Arc<Mqtt>, keeper: Arc<Keeper>) {
    let mqtt = Arc::clone(mqtt);
    tokio::spawn(async move {
        if let Err(refusal) = keeper.save(&mqtt).await {
            keeper.mailbox.end(refusal);
        }
    });
}

/// Writes where the sessions are. `read`: where the readers were the last time. Nobody waits for it.
fn write_checkpoint(mqtt: &Arc<Mqtt>, table: &Arc<Table>, read: &mut BTreeMap<String, u64>) {
    let sessions = &mqtt.sessions;
    let number = sessions.checkpoint.fetch_add(1, Relaxed) + 1;
    let next = std::mem::replace(read, mqtt.read());
    let held: Vec<_> = sessions.held().values().cloned().collect();
    if held.is_empty() {
        return;
    }
    let mut checkpoint = Checkpoint { number, at_ms: now_ms(), next, ..Checkpoint::default() };
    for keeper in &held {
        match keeper.durable_places(mqtt) {
            Some(places) => checkpoint.add(&keeper.key, places),
            None => _ = checkpoint.unsure.insert(keeper.key.to_string()),
        }
    }
    let (mqtt, table) = (Arc::clone(mqtt), Arc::clone(table));
    tokio::spawn(async move {
        let sessions = &mqtt.sessions;
        let bytes = serde_json::to_vec(&checkpoint).unwrap_or_default();
        if let Err(error) = table.put(&record::gateway_key(&sessions.gateway), bytes).await {
            tracing::warn!(%error, "MQTT session checkpoints cannot be stored");
        }
        // Those that could not be handed over before.
        for keeper in held.into_iter().filter(|keeper| keeper.has_left()) {
            sessions.leave(&mqtt, &keeper).await;
        }
    });
}

/// Deletes what ended long ago or with its user, in steps. Returns the last key that was looked at.
fn forget(mqtt: &Arc<Mqtt>, table: &Arc<Table>, after: Option<Arc<str>>) -> Option<Arc<str>> {
    let (entries, last) = table.page("", after.as_deref(), LOOK_MAX, |_| true);
    let now_ms = now_ms().saturating_sub(FORGET.as_millis() as u64);
    let most = mqtt.config.mqtt_session_expiry_max.as_millis() as u64;
    let read = |bytes: &Bytes| serde_json::from_slice::<Checkpoint>(bytes).ok();
    let seen = |gateway: &str| {
        let bytes = table.get(&record::gateway_key(gateway));
        bytes.as_ref().and_then(read).map_or(0, |checkpoint| checkpoint.at_ms)
    };
    let has_ended = |found: &Found<Bytes>| match record::is_session(&found.key) {
        true => Stored::read(&found.value).is_some_and(|stored| {
            mqtt.is_deleted(record::user(&found.key), stored.owner)
                || stored.has_ended(0, now_ms) && stored.has_ended(seen(stored.gateway()), now_ms)
        }),
        false => read(&found.value)
            .is_some_and(|checkpoint| checkpoint.at_ms.saturating_add(most) < now_ms),
    };
    let ended: Vec<_> = entries.into_iter().filter(has_ended).collect();
    if !ended.is_empty() {
        let table = Arc::clone(table);
        tokio::spawn(async move {
            for Found { key, position, .. } in ended {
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
