//! Finds gateways that died, and takes over the wills of their clients.
//!
//! Each gateway writes a beat at intervals. One that writes none is suspected, and another one
//! writes notes beside its beat.
//!
//! Invariants:
//! - silence counts only while such a note can be written: a broker that is away or full makes no
//!   gateway seem dead;
//! - a gateway leaves a suspect to another one whose notes it reads.

use super::entry::{CLIENT, Entry, Fate, names};
use super::{PATIENCE, Presence, Presences};
use crate::Mqtt;
use futures_util::future::join_all;
use ringmq::Result;
use ringmq_gateway_base::compacted::{Found, Position, Table};
use ringmq_gateway_base::time::now_ms;
use ringmq_schema::names::GATEWAY_TOPIC;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Begins the keys of beats.
const BEAT: &str = "gateway/";
/// Begins the keys of notes about a silent gateway.
const NOTE: &str = "silent/";
/// A gateway is dead after this many notes.
const NOTES: u32 = 3;
/// Records that are looked at, or written, in one step.
const STEP: usize = 1_000;
/// How far the clocks of gateways may differ.
const CLOCK_SKEW_MS: u64 = 500;

/// What was seen of another gateway.
struct Seen {
    beat: Position,
    /// The last note of a third gateway, and for how many rounds it was the last one.
    foreign: Option<(Position, u32)>,
    /// Own notes in a row.
    notes: u32,
}

/// Opens the table, writes the beats of this gateway, and watches those of the others.
pub(crate) async fn watch_gateways(mqtt: Arc<Mqtt>) {
    let interval = mqtt.config.mqtt_checkpoint_interval;
    let table = open(&mqtt, interval).await;
    let watching = async {
        let mut seen = HashMap::new();
        loop {
            sleep(interval).await;
            look(&mqtt, &table, &mut seen).await;
        }
    };
    let renewing = async {
        let mut renewals = table.renewals();
        while renewals.changed().await.is_ok() {
            // The next beat writes their records into the new topic.
            let held: Vec<_> = mqtt.presences.held().values().cloned().collect();
            for presence in held {
                let mut state = presence.state();
                (state.known.claimed, state.is_dirty) = (None, !state.known.is_deferred);
                state.mark_late();
            }
        }
    };
    tokio::join!(beat(&mqtt, &table, interval), watching, renewing);
}

async fn open(mqtt: &Arc<Mqtt>, interval: Duration) -> Arc<Table> {
    let all = &mqtt.presences;
    // The first client creates the table, perhaps at another gateway.
    let exists = async {
        while mqtt.admin.route(GATEWAY_TOPIC).await.is_err() {
            sleep(interval).await;
        }
    };
    tokio::select! {
        () = exists => {}
        () = all.wanted.notified() => {}
    }
    let table = loop {
        match Table::open(&mqtt.client, GATEWAY_TOPIC, mqtt.config.mqtt_send_timeout).await {
            Ok(table) => break table,
            Err(error) if all.works.send_replace(Some(false)).is_none() => {
                tracing::warn!(%error, "other gateways do not know the MQTT clients of this one");
            }
            Err(_) => {}
        }
        sleep(interval).await;
    };
    let weak = Arc::downgrade(mqtt);
    table.observe(move |key, offset, before, value| {
        if let Some(mqtt) = weak.upgrade() {
            Presences::observe(&mqtt, key, offset, before, value);
        }
    });
    Arc::clone(all.table.get_or_init(|| table))
}

async fn beat(mqtt: &Arc<Mqtt>, table: &Arc<Table>, interval: Duration) {
    let all = &mqtt.presences;
    let key = format!("{BEAT}{}", all.gateway);
    loop {
        let written = timeout(PATIENCE, table.put(&key, now_ms().to_string())).await;
        all.works.send_replace(Some(matches!(written, Ok(Ok(_)))));
        if all.works() {
            let mut dirty: Vec<_> = all.held().values().cloned().collect();
            dirty.retain(|presence| presence.state().is_dirty);
            for presence in dirty {
                let state = presence.state();
                if state.known.fate == Fate::Held {
                    presence.write_soon(mqtt);
                } else if state.record.is_none() {
                    drop(state);
                    all.forget(&presence);
                }
            }
        }
        sleep(interval).await;
    }
}

/// Looks at the beats of the other gateways.
async fn look(mqtt: &Arc<Mqtt>, table: &Arc<Table>, seen: &mut HashMap<Arc<str>, Seen>) {
    let own = &mqtt.presences.gateway;
    let (beats, _) = table.page(BEAT, None, usize::MAX, |key| key[BEAT.len()..] != **own);
    let mut before = std::mem::take(seen);
    let mut suspects = Vec::new();
    for Found { key, position, .. } in beats {
        match before.remove(&key).filter(|known| known.beat == position) {
            Some(known) => suspects.push(suspect(mqtt, table, key, known)),
            None => drop(seen.insert(key, Seen { beat: position, foreign: None, notes: 0 })),
        }
    }
    seen.extend(join_all(suspects).await);
}

/// A gateway has written no beat since the last look.
async fn suspect(
    mqtt: &Arc<Mqtt>,
    table: &Arc<Table>,
    key: Arc<str>,
    mut seen: Seen,
) -> (Arc<str>, Seen) {
    let (own, other) = (&mqtt.presences.gateway, &key[BEAT.len()..]);
    let note = format!("{NOTE}{other}");
    if let Some(Found { position, .. }) = table.find(&note).filter(|note| note.value != **own) {
        let earlier = seen.foreign.take().filter(|(earlier, _)| *earlier == position);
        let rounds = earlier.map_or(0, |(_, rounds)| rounds + 1);
        (seen.foreign, seen.notes) = (Some((position, rounds)), 0);
        if rounds < NOTES {
            return (key, seen);
        }
    }
    let written = timeout(PATIENCE, table.put_beside(&key, &note, own.clone())).await;
    let is_silent = table.find(&key).is_some_and(|beat| beat.position == seen.beat);
    seen.notes = if is_silent && matches!(written, Ok(Ok(_))) { seen.notes + 1 } else { 0 };
    if seen.notes >= NOTES {
        let buried = async {
            bury(mqtt, table, other).await?;
            table.put_beside(&key, &note, "").await?;
            table.delete(&key).await
        };
        if let Err(error) = buried.await {
            tracing::warn!(%error, "wills of a gateway that died are published later");
        }
    }
    (key, seen)
}

/// A hash of a connection's user, and of the topic and body of its will.
fn will_hash(key: &str, entry: &Entry) -> Option<u64> {
    let (user, _) = names(key)?;
    let will = entry.will.as_ref()?;
    let mut hasher = DefaultHasher::new();
    (user, &will.name, &will.body).hash(&mut hasher);
    Some(hasher.finish())
}

/// By [`will_hash`], when the newest connection at another gateway began.
async fn newest_wills(table: &Table, dead: &str) -> HashMap<u64, u64> {
    let mut newest: HashMap<u64, u64> = HashMap::new();
    let mut pages = table.pages(CLIENT, STEP);
    while let Some(page) = pages.next_page().await {
        for Found { key, value, .. } in page {
            if let Some(entry) = Entry::read(&value).filter(|entry| entry.gateway() != dead)
                && let Some((hash, since_ms)) = will_hash(&key, &entry).zip(entry.since_ms)
            {
                let known = newest.entry(hash).or_default();
                *known = since_ms.max(*known);
            }
        }
    }
    newest
}

/// Takes over all connections of a gateway that died.
async fn bury(mqtt: &Arc<Mqtt>, table: &Arc<Table>, dead: &str) -> Result<()> {
    let newest = newest_wills(table, dead).await;
    let beat = table.get(&format!("{BEAT}{dead}"));
    let beat_ms = beat.and_then(|beat| str::from_utf8(&beat).ok()?.parse().ok());
    let alive_ms = beat_ms.unwrap_or(u64::MAX).saturating_sub(CLOCK_SKEW_MS);
    let mut pages = table.pages(CLIENT, STEP);
    while let Some(page) = pages.next_page().await {
        let read = |found: Found| Some((Entry::read(&found.value)?, found.key));
        let lost = page.into_iter().filter_map(read).filter(|(entry, _)| entry.gateway() == dead);
        let mut adopting = Vec::new();
        for (mut entry, key) in lost {
            // A client without a fixed id returns under another one, and its will would say that it is offline.
            let returned_ms = will_hash(&key, &entry).and_then(|hash| newest.get(&hash).copied());
            if returned_ms.is_some_and(|since_ms| entry.is_continued_at(since_ms, alive_ms)) {
                entry.will = None;
            }
            adopting.push(adopt(mqtt, table, key, entry));
        }
        let adopted = join_all(adopting).await;
        adopted.into_iter().collect::<Result<()>>()?;
    }
    Ok(())
}

/// Takes over the will of a connection, as if that had just ended here.
async fn adopt(mqtt: &Arc<Mqtt>, table: &Arc<Table>, key: Arc<str>, lost: Entry) -> Result<()> {
    let all = &mqtt.presences;
    let Entry { holder, will: Some(will), due_ms, .. } = lost else {
        // A connection that is open after all writes its record again.
        return table.delete(&key).await.map(drop);
    };
    let due_ms = due_ms.or(Some(now_ms() + u64::from(will.delay) * 1_000));
    let settled = Some(holder.clone());
    let record = Entry { will: Some(will), due_ms, settled, ..Entry::default() };
    let presence = all.presence(Arc::clone(&key), Weak::new(), record);
    let held = Arc::clone(all.held().entry(key).or_insert_with(|| Arc::clone(&presence)));
    if !Arc::ptr_eq(&held, &presence) {
        // The client is here.
        return Ok(());
    }
    all.write(&presence).await;
    let mqtt = Arc::clone(mqtt);
    tokio::spawn(async move { presence.inherit(&mqtt, &holder).await });
    Ok(())
}

impl Presence {
    /// Publishes the will of a holder that died, unless somebody else was quicker.
    async fn inherit(self: Arc<Self>, mqtt: &Mqtt, dead: &str) {
        self.until(Duration::MAX, |known| known.claimed.is_some() || known.fate != Fate::Held)
            .await;
        let earlier = self.state().known.earlier.take();
        match earlier {
            Some(earlier) if earlier.holder == dead => self.wait(mqtt).await,
            // That one writes its record again.
            Some(_) => mqtt.presences.forget(&self),
            None => self.end(mqtt).await,
        }
    }
}
