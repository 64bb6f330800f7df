//! Follows what a broker of RocketMQ holds back: delayed messages, retries, and popped messages that are
//! not acknowledged. It keeps them in internal topics, which can be pulled like any other.
//!
//! Invariant: an update reads the stages in the order in which a message passes them. One that moves on
//! meanwhile is seen twice, never missed.

use super::cluster::Broker;
use super::records::{Original, REAL_QUEUE, REAL_TOPIC, TIMER_OUT_MS};
use super::requests::Offsets;
use super::source::Link;
use super::system::{LEVELS_TOPIC, REVIVE_GROUP, REVIVE_TOPIC, TIMER_TOPIC};
use anyhow::{Context, anyhow};
use ringmq::Queue;
use ringmq_gateway_base::DelayLevels;
use ringmq_gateway_rocketmq::codec::codes::request;
use ringmq_gateway_rocketmq::codec::fields::Fields;
use ringmq_gateway_rocketmq::codec::properties as names;
use ringmq_service::settings::Value as _;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

/// Property of a record that recalls a timer: the message's ID, in 5.3.2 and later after its topic and `+`.
const RECALLS: &str = "TIMER_DEL_UNIQKEY";
/// Property of a timer that RocketMQ has stored again.
const ROLLED: &str = "TIMER_ROLL_TIMES";

/// Tells held messages apart.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Due {
    pub(super) at_ms: u64,
    /// The topic that it goes to.
    pub(super) topic: Box<str>,
    pub(super) id: Box<str>,
}

/// Where a held message is.
#[derive(Debug, Clone)]
pub(super) struct Held {
    pub(super) place: Queue,
    pub(super) offset: u64,
    /// The number of the queue that it goes to.
    pub(super) queue: u32,
    /// It has been copied, or need not be.
    pub(super) is_done: bool,
    /// The checksums of all messages with this [`Due`]. Only one gets a standby.
    pub(super) bodies: BTreeSet<u32>,
}

/// A message that was popped.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Popped {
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
pub(super) type Unacknowledged = BTreeMap<Popped, (u64, u64)>;

/// Applies a record of POP that is due at this time.
fn apply(all: &mut Unacknowledged, original: &Original, due_ms: u64) -> anyhow::Result<()> {
    let record: PopRecord =
        serde_json::from_slice(&original.body).context("a record of POP in the source")?;
    let PopRecord { group, topic, queue, popped_ms, .. } = &record;
    let of = |offset| Popped {
        group: group.clone(),
        topic: topic.clone(),
        queue: *queue,
        offset,
        popped_ms: *popped_ms,
    };
    match original.property(names::TAGS) {
        Some("ck") => {
            let is_open = |at: &u8| *at >= 32 || record.acknowledged >> at & 1 == 0;
            for at in (0..record.count).filter(is_open) {
                let distance = record.distances.get(usize::from(at)).copied().unwrap_or(at.into());
                let again_ms = popped_ms.saturating_add(record.invisible_ms);
                all.insert(of(record.first.saturating_add(distance)), (again_ms, due_ms));
            }
        }
        Some("ack") => _ = all.remove(&of(record.offset)),
        Some("bAck") => record.offsets.iter().for_each(|offset| _ = all.remove(&of(*offset))),
        tag => anyhow::bail!("a record of POP in the source has the unknown tag {tag:?}"),
    }
    Ok(())
}

/// What one broker holds back.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// Everything here was read over this connection. Another master has other offsets.
    link: Option<Rc<Link>>,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) levels: DelayLevels,
    /// See [`Link::delay_offsets`].
    pub(super) delivered: BTreeMap<u32, u64>,
    read: HashMap<Queue, u64>,
    /// Delayed messages and retries.
    pub(super) held: BTreeMap<Due, Held>,
    /// Delayed messages that their producer has recalled, until they would be due.
    pub(super) recalled: BTreeSet<Due>,
    pub(super) popped: Unacknowledged,
    /// The committed offsets of all groups.
    pub(super) offsets: Offsets,
    /// By topic: how many delayed messages producers have sent or recalled.
    pub(super) arrivals: HashMap<Box<str>, u64>,
}

impl Waiting {
    /// Whether everything so far was read over this connection.
    pub(super) fn is_of(&self, link: &Rc<Link>) -> bool {
        self.link.as_ref().is_some_and(|known| Rc::ptr_eq(known, link))
    }

    pub(super) async fn update(&mut self, link: &Rc<Link>, broker: &Broker) -> anyhow::Result<()> {
        if !self.is_of(link) {
            let settings = link.settings().await?;
            let levels =
                settings.get("messageDelayLevel").map(|text| DelayLevels::parse(text)).transpose();
            let levels = levels
                .map_err(|why| anyhow!("the source's messageDelayLevel: {why}"))?
                .unwrap_or_default();
            *self = Waiting { link: Some(Rc::clone(link)), settings, levels, ..Waiting::default() };
        }
        // Timers that are due before this time have been delivered.
        let mut fired_ms = 0;
        if self.is_on("timerWheelEnable") {
            let found = link.ask(request::GET_TIMER_CHECK_POINT, Fields::default(), &[]).await?;
            fired_ms = u64::from_be_bytes(
                *found.body.first_chunk().context("the source's timer checkpoint is empty")?,
            );
        }
        let delivered = link.delay_offsets().await?;
        self.delivered.clone_from(&delivered);
        let delivered = |queue: &Queue| delivered.get(&(queue.id + 1)).copied().unwrap_or(0);
        self.offsets = link.offsets().await?;
        self.held.retain(|due, held| match &*held.place.topic {
            TIMER_TOPIC => due.at_ms >= fired_ms,
            _ => held.offset >= delivered(&held.place),
        });
        self.recalled.retain(|due| due.at_ms >= fired_ms);
        self.popped.retain(|_, (_, due_ms)| *due_ms >= fired_ms);
        for (place, delay) in
            broker.queues(LEVELS_TOPIC).into_iter().zip(self.levels.delays().to_vec())
        {
            let delay_ms = delay.as_millis() as u64;
            let from = self.read.get(&place).copied().unwrap_or(0).max(delivered(&place));
            let hold =
                async |it: Original| self.hold(&place, &it, it.stored_ms.saturating_add(delay_ms));
            let end = link.scan(&place, from, hold).await?;
            self.read.insert(place, end);
        }
        for place in broker.queues(TIMER_TOPIC) {
            let from = self.read.get(&place).copied().unwrap_or(0);
            let hold =
                async |it: Original| match it.property(TIMER_OUT_MS).and_then(|ms| ms.parse().ok())
                {
                    Some(due_ms) if due_ms >= fired_ms => self.hold(&place, &it, due_ms),
                    _ => Ok(()),
                };
            let end = link.scan(&place, from, hold).await?;
            self.read.insert(place, end);
        }
        Ok(())
    }

    /// Whether a setting of the broker is `true`, or names something.
    pub(super) fn is_on(&self, setting: &str) -> bool {
        self.settings.get(setting).is_some_and(|value| !["", "false"].contains(&value.as_str()))
    }

    fn hold(&mut self, place: &Queue, original: &Original, at_ms: u64) -> anyhow::Result<()> {
        let queue = original.property(REAL_QUEUE).and_then(|queue| queue.parse().ok());
        let (Some(topic), Some(queue)) = (original.property(REAL_TOPIC), queue) else {
            // RocketMQ cannot deliver it either.
            return Ok(());
        };
        if topic.starts_with(REVIVE_TOPIC) {
            return match original.property(ROLLED) {
                // Its acknowledgement may have come since it was stored first.
                Some(_) => Ok(()),
                None => apply(&mut self.popped, original, at_ms),
            };
        }
        *self.arrivals.entry(topic.into()).or_default() +=
            u64::from(original.property(ROLLED).is_none());
        let due = |id: &str| Due { at_ms, topic: topic.into(), id: id.into() };
        if let Some(key) = original.property(RECALLS) {
            let id = key.strip_prefix(topic).and_then(|rest| rest.strip_prefix('+')).unwrap_or(key);
            self.held.remove(&due(id));
            self.recalled.insert(due(id));
        } else if !self.recalled.contains(&due(&original.id())) {
            let (place, offset) = (place.clone(), original.offset);
            let mut new = Held { place, offset, queue, is_done: false, bodies: BTreeSet::new() };
            let key = due(&original.id());
            new.bodies = self.held.remove(&key).map(|known| known.bodies).unwrap_or_default();
            new.bodies.insert(original.checksum());
            self.held.insert(key, new);
        }
        Ok(())
    }

    /// Popped messages whose invisible time is over, and that RocketMQ is about to move to a retry topic.
    pub(super) async fn reviving(
        &self,
        link: &Link,
        broker: &Broker,
    ) -> anyhow::Result<Unacknowledged> {
        let mut all = Unacknowledged::new();
        for queue in broker.queues(&format!("{REVIVE_TOPIC}{}", broker.cluster)) {
            // This group commits the last offset that it has handled.
            let from = self.offsets.get(REVIVE_GROUP, &queue).map_or(0, |last| last + 1);
            link.scan(&queue, from, async |original| apply(&mut all, &original, 0)).await?;
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // A failure here is the test's.

    use super::*;
    use crate::records::tests::original;

    #[test]
    fn a_popped_message_waits_until_an_acknowledgement_of_the_same_pop() {
        let mut all = Unacknowledged::new();
        let mut record = |tag: &str, fields: &str| {
            let body = format!(r#"{{"c":"g","t":"t","q":1,"so":10,{fields}}}"#);
            apply(&mut all, &original(body.as_bytes(), &format!("TAGS\u{1}{tag}\u{2}")), 7)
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
        let (mut waiting, place) = (Waiting::default(), Queue::new(TIMER_TOPIC, "b", 0));
        let timer =
            |more: &str| original(b"", &format!("REAL_TOPIC\u{1}t\u{2}REAL_QID\u{1}0\u{2}{more}"));
        for more in
            ["UNIQ_KEY\u{1}a", "UNIQ_KEY\u{1}b", "TIMER_DEL_UNIQKEY\u{1}t+a", "UNIQ_KEY\u{1}a"]
        {
            waiting.hold(&place, &timer(more), 5).unwrap();
        }
        assert_eq!(Vec::from_iter(waiting.held.keys().map(|due| &*due.id)), ["b"]);
    }
}
