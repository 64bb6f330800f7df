//! Tracks the pending messages of a RocketMQ broker: delayed messages, retries, and popped messages
//! that are not acknowledged. The broker keeps them in internal topics, which can be pulled like
//! any other.
//!
//! Invariant: an update reads the stages in the order in which a message passes them. One that moves on
//! meanwhile is seen twice, never missed.

use super::cluster::SourceBroker;
use super::records::{REAL_QUEUE, REAL_TOPIC, SourceMessage, TIMER_OUT_MS};
use super::requests::CommittedOffsets;
use super::source::SourceConnection;
use super::system::{DELAY_LEVELS_TOPIC, REVIVE_GROUP, REVIVE_TOPIC, TIMER_TOPIC};
use anyhow::{Context, anyhow};
use ringmq::Queue;
use ringmq_gateway_base::DelayLevels;
use ringmq_gateway_rocketmq::codec::codes::request;
use ringmq_gateway_rocketmq::codec::fields::HeaderFields;
use ringmq_gateway_rocketmq::codec::properties as names;
use ringmq_service::settings::SettingValue as _;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

/// Property of a record that recalls a timer: the message's ID, in 5.3.2 and later after its topic and `+`.
const RECALL_PROPERTY: &str = "TIMER_DEL_UNIQKEY";
/// Property of a timer that RocketMQ has stored again.
const ROLLED_PROPERTY: &str = "TIMER_ROLL_TIMES";

/// Identifies a delayed message or retry by its due time, topic and ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DelayedKey {
    pub(super) due_ms: u64,
    /// The topic that the message is delivered to.
    pub(super) topic: Box<str>,
    pub(super) id: Box<str>,
}

/// Where a delayed message or retry waits in the source.
#[derive(Debug, Clone)]
pub(super) struct DelayedEntry {
    pub(super) internal_queue: Queue,
    pub(super) offset: u64,
    /// The number of the queue that the message is delivered to.
    pub(super) destination_queue_id: u32,
    /// The message has been copied, or need not be.
    pub(super) needs_no_copy: bool,
    /// The checksums of all messages with this [`DelayedKey`]. Only one gets a standby.
    pub(super) body_checksums: BTreeSet<u32>,
}

/// Identifies one pop of a message by a group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoppedMessage {
    pub(super) group: String,
    pub(super) topic: String,
    pub(super) queue: u32,
    pub(super) offset: u64,
    popped_ms: u64,
}

/// A checkpoint, which lists popped messages, or an acknowledgement.
#[derive(Debug, Deserialize)]
struct PopRecord {
    #[serde(rename = "c", alias = "consumerGroup")]
    group: String,
    #[serde(rename = "t", alias = "topic")]
    topic: String,
    #[serde(rename = "q", alias = "queueId", default)]
    queue: u32,
    #[serde(rename = "pt", alias = "popTime")]
    popped_ms: u64,
    #[serde(rename = "it", default)]
    invisible_ms: u64,
    #[serde(rename = "so", alias = "startOffset", default)]
    first: u64,
    #[serde(rename = "n", default)]
    count: u8,
    /// The distance of each message from `first`. Empty: they follow each other.
    #[serde(rename = "d", default)]
    distances: Vec<u64>,
    /// A bit for each message that is acknowledged.
    #[serde(rename = "bm", default)]
    acknowledged: i64,
    #[serde(rename = "ao", alias = "ackOffset", default)]
    offset: u64,
    #[serde(rename = "aol", alias = "ackOffsetList", default)]
    offsets: Vec<u64>,
}

/// Popped messages without an acknowledgement: when each is redelivered, and when its checkpoint is due.
pub(super) type UnackedPops = BTreeMap<PoppedMessage, (u64, u64)>;

/// Applies a POP checkpoint or acknowledgement that is due at this time.
fn apply_pop_record(
    all: &mut UnackedPops,
    original: &SourceMessage,
    due_ms: u64,
) -> anyhow::Result<()> {
    let record: PopRecord =
        serde_json::from_slice(&original.body).context("a record of POP in the source")?;
    let PopRecord { group, topic, queue, popped_ms, .. } = &record;
    let popped_at = |offset| PoppedMessage {
        group: group.clone(),
        topic: topic.clone(),
        queue: *queue,
        offset,
        popped_ms: *popped_ms,
    };
    match original.property(names::TAGS) {
        Some("ck") => {
            let is_unacked = |at: &u8| *at >= 32 || record.acknowledged >> at & 1 == 0;
            for at in (0..record.count).filter(is_unacked) {
                let distance = record.distances.get(usize::from(at)).copied().unwrap_or(at.into());
                let visible_ms = popped_ms.saturating_add(record.invisible_ms);
                all.insert(popped_at(record.first.saturating_add(distance)), (visible_ms, due_ms));
            }
        }
        Some("ack") => _ = all.remove(&popped_at(record.offset)),
        Some("bAck") => {
            record.offsets.iter().for_each(|offset| _ = all.remove(&popped_at(*offset)))
        }
        tag => anyhow::bail!("a record of POP in the source has the unknown tag {tag:?}"),
    }
    Ok(())
}

/// The delayed messages, retries and unacknowledged pops of one source broker.
#[derive(Debug, Default)]
pub(super) struct PendingMessages {
    /// Everything here was read over this connection. Another master has other offsets.
    connection: Option<Rc<SourceConnection>>,
    pub(super) broker_settings: BTreeMap<String, String>,
    pub(super) delay_levels: DelayLevels,
    /// By delay level, the offset up to which its messages are delivered.
    pub(super) delivered_offsets_by_level: BTreeMap<u32, u64>,
    scanned_offsets: HashMap<Queue, u64>,
    /// Delayed messages and retries.
    pub(super) delayed: BTreeMap<DelayedKey, DelayedEntry>,
    /// Delayed messages that their producer has recalled, until they would be due.
    pub(super) recalled: BTreeSet<DelayedKey>,
    pub(super) unacked_pops: UnackedPops,
    /// The committed offsets of all groups.
    pub(super) committed_offsets: CommittedOffsets,
    /// By topic: how many delayed messages producers have sent or recalled.
    pub(super) delayed_arrivals_by_topic: HashMap<Box<str>, u64>,
}

impl PendingMessages {
    /// Whether everything so far was read over this connection.
    pub(super) fn is_from_connection(&self, link: &Rc<SourceConnection>) -> bool {
        self.connection.as_ref().is_some_and(|known| Rc::ptr_eq(known, link))
    }

    pub(super) async fn update(
        &mut self,
        link: &Rc<SourceConnection>,
        broker: &SourceBroker,
    ) -> anyhow::Result<()> {
        if !self.is_from_connection(link) {
            let settings = link.settings().await?;
            let levels =
                settings.get("messageDelayLevel").map(|text| DelayLevels::parse(text)).transpose();
            let levels = levels
                .map_err(|reason| anyhow!("the source's messageDelayLevel: {reason}"))?
                .unwrap_or_default();
            *self = PendingMessages {
                connection: Some(Rc::clone(link)),
                broker_settings: settings,
                delay_levels: levels,
                ..PendingMessages::default()
            };
        }
        // Timers that are due before this time have been delivered.
        let mut fired_ms = 0;
        if self.is_enabled("timerWheelEnable") {
            let response =
                link.call(request::GET_TIMER_CHECK_POINT, HeaderFields::default(), &[]).await?;
            fired_ms = u64::from_be_bytes(
                *response.body.first_chunk().context("the source's timer checkpoint is empty")?,
            );
        }
        let delivered = link.delay_offsets().await?;
        self.delivered_offsets_by_level.clone_from(&delivered);
        let delivered = |queue: &Queue| delivered.get(&(queue.id + 1)).copied().unwrap_or(0);
        self.committed_offsets = link.committed_offsets().await?;
        self.delayed.retain(|due, held| match &*held.internal_queue.topic {
            TIMER_TOPIC => due.due_ms >= fired_ms,
            _ => held.offset >= delivered(&held.internal_queue),
        });
        self.recalled.retain(|due| due.due_ms >= fired_ms);
        self.unacked_pops.retain(|_, (_, due_ms)| *due_ms >= fired_ms);
        for (internal_queue, delay) in
            broker.queues(DELAY_LEVELS_TOPIC).into_iter().zip(self.delay_levels.delays().to_vec())
        {
            let delay_ms = delay.as_millis() as u64;
            let from = self
                .scanned_offsets
                .get(&internal_queue)
                .copied()
                .unwrap_or(0)
                .max(delivered(&internal_queue));
            let hold = async |it: SourceMessage| {
                self.track_deferred_message(
                    &internal_queue,
                    &it,
                    it.stored_ms.saturating_add(delay_ms),
                )
            };
            let end = link.scan(&internal_queue, from, hold).await?;
            self.scanned_offsets.insert(internal_queue, end);
        }
        for internal_queue in broker.queues(TIMER_TOPIC) {
            let from = self.scanned_offsets.get(&internal_queue).copied().unwrap_or(0);
            let hold = async |it: SourceMessage| match it
                .property(TIMER_OUT_MS)
                .and_then(|ms| ms.parse().ok())
            {
                Some(due_ms) if due_ms >= fired_ms => {
                    self.track_deferred_message(&internal_queue, &it, due_ms)
                }
                _ => Ok(()),
            };
            let end = link.scan(&internal_queue, from, hold).await?;
            self.scanned_offsets.insert(internal_queue, end);
        }
        Ok(())
    }

    /// Whether a setting of the broker is `true`, or names something.
    pub(super) fn is_enabled(&self, setting: &str) -> bool {
        self.broker_settings
            .get(setting)
            .is_some_and(|value| !["", "false"].contains(&value.as_str()))
    }

    fn track_deferred_message(
        &mut self,
        internal_queue: &Queue,
        original: &SourceMessage,
        at_ms: u64,
    ) -> anyhow::Result<()> {
        let queue = original.property(REAL_QUEUE).and_then(|queue| queue.parse().ok());
        let (Some(topic), Some(queue)) = (original.property(REAL_TOPIC), queue) else {
            // RocketMQ cannot deliver such a message either.
            return Ok(());
        };
        if topic.starts_with(REVIVE_TOPIC) {
            return match original.property(ROLLED_PROPERTY) {
                // Its acknowledgement may have come since it was stored first.
                Some(_) => Ok(()),
                None => apply_pop_record(&mut self.unacked_pops, original, at_ms),
            };
        }
        *self.delayed_arrivals_by_topic.entry(topic.into()).or_default() +=
            u64::from(original.property(ROLLED_PROPERTY).is_none());
        let due = |id: &str| DelayedKey { due_ms: at_ms, topic: topic.into(), id: id.into() };
        if let Some(key) = original.property(RECALL_PROPERTY) {
            let id = key.strip_prefix(topic).and_then(|rest| rest.strip_prefix('+')).unwrap_or(key);
            self.delayed.remove(&due(id));
            self.recalled.insert(due(id));
        } else if !self.recalled.contains(&due(&original.id())) {
            let mut new = DelayedEntry {
                internal_queue: internal_queue.clone(),
                offset: original.offset,
                destination_queue_id: queue,
                needs_no_copy: false,
                body_checksums: BTreeSet::new(),
            };
            let key = due(&original.id());
            new.body_checksums =
                self.delayed.remove(&key).map(|known| known.body_checksums).unwrap_or_default();
            new.body_checksums.insert(original.body_checksum());
            self.delayed.insert(key, new);
        }
        Ok(())
    }

    /// Popped messages whose invisible time is over, and that RocketMQ is about to move to a retry topic.
    pub(super) async fn pops_awaiting_revive(
        &self,
        link: &SourceConnection,
        broker: &SourceBroker,
    ) -> anyhow::Result<UnackedPops> {
        let mut all = UnackedPops::new();
        for queue in broker.queues(&format!("{REVIVE_TOPIC}{}", broker.cluster)) {
            // This group commits the last offset that it has handled.
            let from = self.committed_offsets.get(REVIVE_GROUP, &queue).map_or(0, |last| last + 1);
            link.scan(&queue, from, async |original| apply_pop_record(&mut all, &original, 0))
                .await?;
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::source_message;

    #[test]
    fn a_popped_message_waits_until_an_acknowledgement_of_the_same_pop() {
        let mut all = UnackedPops::new();
        let mut record = |tag: &str, fields: &str| {
            let body = format!(r#"{{"c":"g","t":"t","q":1,"so":10,{fields}}}"#);
            apply_pop_record(
                &mut all,
                &source_message(body.as_bytes(), &format!("TAGS\u{1}{tag}\u{2}")),
                7,
            )
        };
        record("ck", r#""pt":100,"it":50,"n":5,"d":[0,1,4,5,6],"bm":2"#).unwrap();
        record("ack", r#""pt":100,"ao":10"#).unwrap();
        record("ack", r#""pt":99,"ao":14"#).unwrap();
        record("bAck", r#""pt":100,"aol":[15]"#).unwrap();
        assert!(record("other", r#""pt":100"#).is_err());
        let left: Vec<_> = all.iter().map(|(popped, times)| (popped.offset, *times)).collect();
        assert_eq!(left, [(14, (150, 7)), (16, (150, 7))]);
    }

    #[test]
    fn a_recalled_timer_stays_recalled_when_it_is_stored_again() {
        let mut pending = PendingMessages::default();
        let internal_queue = Queue::new(TIMER_TOPIC, "b", 0);
        let timer = |more: &str| {
            source_message(b"", &format!("REAL_TOPIC\u{1}t\u{2}REAL_QID\u{1}0\u{2}{more}"))
        };
        for more in
            ["UNIQ_KEY\u{1}a", "UNIQ_KEY\u{1}b", "TIMER_DEL_UNIQKEY\u{1}t+a", "UNIQ_KEY\u{1}a"]
        {
            pending.track_deferred_message(&internal_queue, &timer(more), 5).unwrap();
        }
        assert_eq!(Vec::from_iter(pending.delayed.keys().map(|due| &*due.id)), ["b"]);
    }
}
