//! Finds gateways that died, and takes over the wills of their clients.
//!
//! Each gateway writes a heartbeat record at intervals. One that stops is suspected, and another
//! gateway writes suspicion records to the queue of its heartbeat.
//!
//! Invariants:
//! - silence counts only while a suspicion record can be written: a broker that is offline or full
//!   makes no gateway seem dead;
//! - a gateway leaves a suspect to another one whose suspicion records it reads.

use super::entry::{CLIENT_PREFIX, ClaimStatus, ConnectionRecord, parse_key};
use super::{CLAIM_TIMEOUT, ClientIdClaim, ClientIdRegistry};
use crate::MqttGateway;
use futures_util::future::join_all;
use ringmq::Result;
use ringmq_gateway_base::compacted::{CompactedTable, RecordPosition, TableRow};
use ringmq_gateway_base::time::now_ms;
use ringmq_schema::names::GATEWAY_TOPIC;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const HEARTBEAT_PREFIX: &str = "gateway/";
/// Prefix of the keys of suspicion records about a silent gateway.
const SUSPICION_PREFIX: &str = "silent/";
/// A gateway is dead after this many consecutive suspicion records.
const SUSPICIONS_MAX: u32 = 3;
/// Records that are scanned, or written, in one step.
const PAGE_SIZE: usize = 1_000;
/// How far the clocks of gateways may differ.
const CLOCK_SKEW_MS: u64 = 500;

/// The failure detector's state for another gateway.
struct PeerGatewayLiveness {
    last_heartbeat: RecordPosition,
    /// The last suspicion record of a third gateway, and for how many rounds it was the last one.
    foreign_suspicion: Option<(RecordPosition, u32)>,
    /// Consecutive suspicion records written by this gateway.
    consecutive_suspicions: u32,
}

/// Opens the table, writes the heartbeats of this gateway, and watches those of the others.
pub(crate) async fn watch_gateways(mqtt: Arc<MqttGateway>) {
    let interval = mqtt.config.mqtt_checkpoint_interval;
    let table = open_table(&mqtt, interval).await;
    let watching = async {
        let mut seen = HashMap::new();
        loop {
            sleep(interval).await;
            check_heartbeats(&mqtt, &table, &mut seen).await;
        }
    };
    let renewing = async {
        let mut renewals = table.watch_topic_replacements();
        while renewals.changed().await.is_ok() {
            // The next heartbeat writes the connections' records into the new topic.
            let claims: Vec<_> = mqtt.client_ids.lock_claims().values().cloned().collect();
            for presence in claims {
                let mut state = presence.state();
                (state.view.claim_offset, state.is_dirty) =
                    (None, !state.view.is_first_write_deferred);
                state.mark_admitted_before_write();
            }
        }
    };
    tokio::join!(send_heartbeats(&mqtt, &table, interval), watching, renewing);
}

async fn open_table(mqtt: &Arc<MqttGateway>, interval: Duration) -> Arc<CompactedTable> {
    let registry = &mqtt.client_ids;
    // The first client creates the table, perhaps at another gateway.
    let exists = async {
        while mqtt.admin.route(GATEWAY_TOPIC).await.is_err() {
            sleep(interval).await;
        }
    };
    tokio::select! {
        () = exists => {}
        () = registry.table_needed.notified() => {}
    }
    let table = loop {
        match CompactedTable::open(&mqtt.client, GATEWAY_TOPIC, mqtt.config.mqtt_send_timeout).await
        {
            Ok(table) => break table,
            Err(error) if registry.table_available.send_replace(Some(false)).is_none() => {
                tracing::warn!(%error, "other gateways do not know the MQTT clients of this one");
            }
            Err(_) => {}
        }
        sleep(interval).await;
    };
    let weak = Arc::downgrade(mqtt);
    table.set_observer(move |key, offset, before, value| {
        if let Some(mqtt) = weak.upgrade() {
            ClientIdRegistry::handle_record(&mqtt, key, offset, before, value);
        }
    });
    Arc::clone(registry.table.get_or_init(|| table))
}

async fn send_heartbeats(mqtt: &Arc<MqttGateway>, table: &Arc<CompactedTable>, interval: Duration) {
    let registry = &mqtt.client_ids;
    let key = format!("{HEARTBEAT_PREFIX}{}", registry.gateway_incarnation);
    loop {
        let written = timeout(CLAIM_TIMEOUT, table.put(&key, now_ms().to_string())).await;
        registry.table_available.send_replace(Some(matches!(written, Ok(Ok(_)))));
        if registry.is_table_available() {
            let mut dirty: Vec<_> = registry.lock_claims().values().cloned().collect();
            dirty.retain(|presence| presence.state().is_dirty);
            for presence in dirty {
                let state = presence.state();
                if state.view.status == ClaimStatus::Held {
                    presence.spawn_write(mqtt);
                } else if state.desired_record.is_none() {
                    drop(state);
                    registry.remove_claim(&presence);
                }
            }
        }
        sleep(interval).await;
    }
}

/// Checks the heartbeats of the other gateways.
async fn check_heartbeats(
    mqtt: &Arc<MqttGateway>,
    table: &Arc<CompactedTable>,
    seen: &mut HashMap<Arc<str>, PeerGatewayLiveness>,
) {
    let own = &mqtt.client_ids.gateway_incarnation;
    let (heartbeats, _) = table
        .page(HEARTBEAT_PREFIX, None, usize::MAX, |key| key[HEARTBEAT_PREFIX.len()..] != **own);
    let mut before = std::mem::take(seen);
    let mut suspects = Vec::new();
    for TableRow { key, position, .. } in heartbeats {
        match before.remove(&key).filter(|known| known.last_heartbeat == position) {
            Some(known) => suspects.push(suspect_gateway(mqtt, table, key, known)),
            None => drop(seen.insert(
                key,
                PeerGatewayLiveness {
                    last_heartbeat: position,
                    foreign_suspicion: None,
                    consecutive_suspicions: 0,
                },
            )),
        }
    }
    seen.extend(join_all(suspects).await);
}

/// Handles a gateway that has written no heartbeat since the last check, and takes over once it
/// counts as dead.
async fn suspect_gateway(
    mqtt: &Arc<MqttGateway>,
    table: &Arc<CompactedTable>,
    key: Arc<str>,
    mut seen: PeerGatewayLiveness,
) -> (Arc<str>, PeerGatewayLiveness) {
    let own = &mqtt.client_ids.gateway_incarnation;
    let other = &key[HEARTBEAT_PREFIX.len()..];
    let suspicion = format!("{SUSPICION_PREFIX}{other}");
    if let Some(TableRow { position, .. }) =
        table.find(&suspicion).filter(|suspicion| suspicion.value != **own)
    {
        let earlier = seen.foreign_suspicion.take().filter(|(earlier, _)| *earlier == position);
        let rounds = earlier.map_or(0, |(_, rounds)| rounds + 1);
        (seen.foreign_suspicion, seen.consecutive_suspicions) = (Some((position, rounds)), 0);
        if rounds < SUSPICIONS_MAX {
            return (key, seen);
        }
    }
    let written = timeout(CLAIM_TIMEOUT, table.put_colocated(&key, &suspicion, own.clone())).await;
    let is_silent =
        table.find(&key).is_some_and(|heartbeat| heartbeat.position == seen.last_heartbeat);
    seen.consecutive_suspicions =
        if is_silent && matches!(written, Ok(Ok(_))) { seen.consecutive_suspicions + 1 } else { 0 };
    if seen.consecutive_suspicions >= SUSPICIONS_MAX {
        let takeover = async {
            take_over_gateway(mqtt, table, other).await?;
            table.put_colocated(&key, &suspicion, "").await?;
            table.delete(&key).await
        };
        if let Err(error) = takeover.await {
            tracing::warn!(%error, "wills of a gateway that died are published later");
        }
    }
    (key, seen)
}

/// A hash of a connection's user, and of the topic and body of its will.
fn will_hash(key: &str, entry: &ConnectionRecord) -> Option<u64> {
    let (user, _) = parse_key(key)?;
    let will = entry.will.as_ref()?;
    let mut hasher = DefaultHasher::new();
    (user, &will.name, &will.body).hash(&mut hasher);
    Some(hasher.finish())
}

/// By [`will_hash`], when the newest connection at another gateway began.
async fn newest_connect_ms_by_will_hash(
    table: &CompactedTable,
    dead_gateway: &str,
) -> HashMap<u64, u64> {
    let mut newest: HashMap<u64, u64> = HashMap::new();
    let mut pages = table.pages(CLIENT_PREFIX, PAGE_SIZE);
    while let Some(page) = pages.next_page().await {
        for TableRow { key, value, .. } in page {
            if let Some(entry) =
                ConnectionRecord::decode(&value).filter(|entry| entry.gateway() != dead_gateway)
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
async fn take_over_gateway(
    mqtt: &Arc<MqttGateway>,
    table: &Arc<CompactedTable>,
    dead: &str,
) -> Result<()> {
    let newest = newest_connect_ms_by_will_hash(table, dead).await;
    let heartbeat = table.get(&format!("{HEARTBEAT_PREFIX}{dead}"));
    let heartbeat_ms =
        heartbeat.and_then(|heartbeat| str::from_utf8(&heartbeat).ok()?.parse().ok());
    let alive_ms = heartbeat_ms.unwrap_or(u64::MAX).saturating_sub(CLOCK_SKEW_MS);
    let mut pages = table.pages(CLIENT_PREFIX, PAGE_SIZE);
    while let Some(page) = pages.next_page().await {
        let read = |found: TableRow| Some((ConnectionRecord::decode(&found.value)?, found.key));
        let lost = page.into_iter().filter_map(read).filter(|(entry, _)| entry.gateway() == dead);
        let mut adopting = Vec::new();
        for (mut entry, key) in lost {
            // A client without a fixed id returns under another one, and its will would say that it is offline.
            let returned_ms = will_hash(&key, &entry).and_then(|hash| newest.get(&hash).copied());
            if returned_ms
                .is_some_and(|since_ms| entry.is_same_device_reconnect(since_ms, alive_ms))
            {
                entry.will = None;
            }
            adopting.push(adopt_will(mqtt, table, key, entry));
        }
        let adopted = join_all(adopting).await;
        adopted.into_iter().collect::<Result<()>>()?;
    }
    Ok(())
}

/// Takes over the will of a connection, as if that had just ended here.
async fn adopt_will(
    mqtt: &Arc<MqttGateway>,
    table: &Arc<CompactedTable>,
    key: Arc<str>,
    lost: ConnectionRecord,
) -> Result<()> {
    let registry = &mqtt.client_ids;
    let ConnectionRecord { holder, will: Some(will), due_ms, .. } = lost else {
        // A connection that is open after all writes its record again.
        return table.delete(&key).await.map(drop);
    };
    let due_ms = due_ms.or(Some(now_ms() + u64::from(will.delay) * 1_000));
    let settled = Some(holder.clone());
    let record =
        ConnectionRecord { will: Some(will), due_ms, settled, ..ConnectionRecord::default() };
    let presence = registry.new_claim(Arc::clone(&key), Weak::new(), record);
    let held =
        Arc::clone(registry.lock_claims().entry(key).or_insert_with(|| Arc::clone(&presence)));
    if !Arc::ptr_eq(&held, &presence) {
        // The client is connected to this gateway.
        return Ok(());
    }
    registry.write_record(&presence).await;
    let mqtt = Arc::clone(mqtt);
    tokio::spawn(async move { presence.publish_adopted_will(&mqtt, &holder).await });
    Ok(())
}

impl ClientIdClaim {
    /// Publishes the will of a holder that died, unless another gateway or connection was quicker.
    async fn publish_adopted_will(self: Arc<Self>, mqtt: &MqttGateway, dead: &str) {
        self.wait_until(Duration::MAX, |known| {
            known.claim_offset.is_some() || known.status != ClaimStatus::Held
        })
        .await;
        let earlier = self.state().view.previous_connection.take();
        match earlier {
            Some(earlier) if earlier.holder == dead => self.publish_will_when_due(mqtt).await,
            // The other holder writes its record again.
            Some(_) => mqtt.client_ids.remove_claim(&self),
            None => self.delete_record(mqtt).await,
        }
    }
}
