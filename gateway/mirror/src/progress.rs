//! How far the copies are, for the command's output and for `/metrics`.

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use ringmq::Queue;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How far the copies of one topic are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Which topic.
    pub topic: String,
    /// Messages that this run copied.
    pub copied: u64,
    /// Messages that are still to be copied, as far as that is known.
    pub behind: u64,
    /// Messages that were deleted in the source before they could be copied, or skipped as invalid.
    pub missed: u64,
    /// How long the source had stored the last copy, in the queue that is furthest behind.
    pub lag: Duration,
    /// Source queues that cannot be read at the moment, or were not read yet.
    pub unknown_queues: u64,
    /// Waiting delayed messages that this run copied.
    pub delayed: u64,
    /// Retries that this run copied.
    pub retries: u64,
    /// Dead letters that this run copied.
    pub dead_letters: u64,
}

/// Where the copying of a source queue is.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Position {
    /// All messages before this source offset are copied.
    pub(super) next: u64,
    pub(super) behind: u64,
    pub(super) lag: Duration,
    /// Its last request succeeded.
    pub(super) is_known: bool,
}

#[derive(Debug, Default)]
struct Table {
    topics: BTreeMap<Arc<str>, Progress>,
    queues: BTreeMap<Queue, Position>,
    /// Brokers of the source that cannot be asked.
    offline: Vec<String>,
}

/// The progress of all topics.
#[derive(Debug, Default)]
pub struct Board(Mutex<Table>);

impl Board {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn count(&self, topic: &Arc<str>, change: impl FnOnce(&mut Progress)) {
        change(self.table().topics.entry(Arc::clone(topic)).or_default());
    }

    pub(super) fn position(&self, queue: &Queue) -> Option<Position> {
        self.table().queues.get(queue).copied()
    }

    /// `None`: the queue is not copied any more.
    pub(super) fn set(&self, queue: &Queue, position: Option<Position>) {
        match position {
            Some(position) => self.table().queues.insert(queue.clone(), position),
            None => self.table().queues.remove(queue),
        };
    }

    pub(super) fn set_offline(&self, brokers: Vec<String>) {
        self.table().offline = brokers;
    }

    /// The brokers of the source that cannot be asked. They may have more than any topic's progress says.
    pub fn offline(&self) -> Vec<String> {
        self.table().offline.clone()
    }

    /// The progress of each topic.
    pub fn topics(&self) -> Vec<Progress> {
        let table = self.table();
        let mut topics = table.topics.clone();
        for (queue, position) in &table.queues {
            let topic = topics.entry(Arc::clone(&queue.topic)).or_default();
            topic.behind += position.behind;
            topic.lag = topic.lag.max(position.lag);
            topic.unknown_queues += u64::from(!position.is_known);
        }
        topics.into_iter().map(|(topic, of)| Progress { topic: topic.to_string(), ..of }).collect()
    }
}

/// A metric with a value for each topic: name, help, value.
type OfTopic = (&'static str, &'static str, fn(&Progress) -> u64);

const COUNTERS: [OfTopic; 5] = [
    ("copied_messages", "Messages that were copied", |of| of.copied),
    ("missed_messages", "Messages that the source had deleted, or that were invalid", |of| {
        of.missed
    }),
    ("copied_delayed_messages", "Waiting delayed messages that were copied", |of| of.delayed),
    ("copied_retries", "Retries that were copied", |of| of.retries),
    ("copied_dead_letters", "Dead letters that were copied", |of| of.dead_letters),
];
const GAUGES: [OfTopic; 3] = [
    ("lag_messages", "Messages that are still to be copied", |of| of.behind),
    ("lag_seconds", "Age of the last copy in the queue that is furthest behind", |of| {
        of.lag.as_secs()
    }),
    ("unknown_queues", "Source queues that cannot be read", |of| of.unknown_queues),
];

impl ringmq_service::http::Report for Board {
    fn metrics(&self) -> Result<String, std::fmt::Error> {
        let (mut registry, topics) = (Registry::with_prefix("ringmq_mirror"), self.topics());
        // The library does not escape, and the source is trusted with no more than names.
        let label = |of: &Progress| [("topic", of.topic.escape_default().to_string())];
        for (name, help, value) in COUNTERS {
            let family = Family::<_, Counter>::default();
            topics.iter().for_each(|of| _ = family.get_or_create(&label(of)).inc_by(value(of)));
            registry.register(name, help, family);
        }
        for (name, help, value) in GAUGES {
            let family = Family::<_, Gauge>::default();
            topics.iter().for_each(|of| _ = family.get_or_create(&label(of)).set(value(of) as i64));
            registry.register(name, help, family);
        }
        let offline = Gauge::<i64>::default();
        offline.set(self.offline().len() as i64);
        registry.register("offline_brokers", "Brokers of the source that cannot be asked", offline);
        let mut text = String::new();
        encode(&mut text, &registry)?;
        Ok(text)
    }

    fn readiness(&self) -> Result<String, String> {
        match &self.offline()[..] {
            [] => Ok("ready".to_owned()),
            offline => Err(format!("{} brokers of the source cannot be asked", offline.len())),
        }
    }
}
