//! The mirror's progress, for the command's output and for `/metrics`.

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use ringmq::Queue;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The mirror's progress in one topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicProgress {
    /// The topic's name.
    pub topic: String,
    /// Messages that this run copied.
    pub copied: u64,
    /// Messages that are still to be copied, as far as that is known.
    pub lag_messages: u64,
    /// Messages that were deleted in the source before they could be copied, or skipped as invalid.
    pub missed: u64,
    /// The age of the last copied message, in the queue that is furthest behind.
    pub lag: Duration,
    /// Source queues that cannot be read at the moment, or were not read yet.
    pub unreadable_queues: u64,
    /// Waiting delayed messages that this run copied.
    pub copied_delayed: u64,
    /// Retries that this run copied.
    pub copied_retries: u64,
    /// Dead letters that this run copied.
    pub copied_dead_letters: u64,
}

/// The mirror's progress in one source queue.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct QueueProgress {
    /// All messages before this source offset are copied.
    pub(super) next_source_offset: u64,
    pub(super) lag_messages: u64,
    pub(super) lag: Duration,
    /// Whether the last request for this queue succeeded.
    pub(super) last_request_succeeded: bool,
}

#[derive(Debug, Default)]
struct ProgressState {
    topics: BTreeMap<Arc<str>, TopicProgress>,
    queues: BTreeMap<Queue, QueueProgress>,
    /// Unreachable source brokers.
    offline_brokers: Vec<String>,
}

/// The progress of all topics.
#[derive(Debug, Default)]
pub struct MirrorProgress(Mutex<ProgressState>);

impl MirrorProgress {
    fn lock(&self) -> MutexGuard<'_, ProgressState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn update_topic(&self, topic: &Arc<str>, change: impl FnOnce(&mut TopicProgress)) {
        change(self.lock().topics.entry(Arc::clone(topic)).or_default());
    }

    pub(super) fn queue_progress(&self, queue: &Queue) -> Option<QueueProgress> {
        self.lock().queues.get(queue).copied()
    }

    /// Sets a queue's progress. `None`: the queue is not copied any more.
    pub(super) fn set_queue_progress(&self, queue: &Queue, position: Option<QueueProgress>) {
        match position {
            Some(position) => self.lock().queues.insert(queue.clone(), position),
            None => self.lock().queues.remove(queue),
        };
    }

    pub(super) fn set_offline(&self, brokers: Vec<String>) {
        self.lock().offline_brokers = brokers;
    }

    /// The unreachable source brokers. They may have more than any topic's progress says.
    pub fn offline_brokers(&self) -> Vec<String> {
        self.lock().offline_brokers.clone()
    }

    /// The progress of each topic.
    pub fn topics(&self) -> Vec<TopicProgress> {
        let table = self.lock();
        let mut topics = table.topics.clone();
        for (queue, position) in &table.queues {
            let topic = topics.entry(Arc::clone(&queue.topic)).or_default();
            topic.lag_messages += position.lag_messages;
            topic.lag = topic.lag.max(position.lag);
            topic.unreadable_queues += u64::from(!position.last_request_succeeded);
        }
        topics
            .into_iter()
            .map(|(topic, progress)| TopicProgress { topic: topic.to_string(), ..progress })
            .collect()
    }
}

/// A metric with a value for each topic: name, help, value.
type TopicMetric = (&'static str, &'static str, fn(&TopicProgress) -> u64);

const COUNTERS: [TopicMetric; 5] = [
    ("copied_messages", "Messages that were copied", |progress| progress.copied),
    ("missed_messages", "Messages that the source had deleted, or that were invalid", |progress| {
        progress.missed
    }),
    ("copied_delayed_messages", "Waiting delayed messages that were copied", |progress| {
        progress.copied_delayed
    }),
    ("copied_retries", "Retries that were copied", |progress| progress.copied_retries),
    ("copied_dead_letters", "Dead letters that were copied", |progress| {
        progress.copied_dead_letters
    }),
];
const GAUGES: [TopicMetric; 3] = [
    ("lag_messages", "Messages that are still to be copied", |progress| progress.lag_messages),
    ("lag_seconds", "Age of the last copy in the queue that is furthest behind", |progress| {
        progress.lag.as_secs()
    }),
    ("unknown_queues", "Source queues that cannot be read", |progress| progress.unreadable_queues),
];

impl ringmq_service::http::StatusReporter for MirrorProgress {
    fn metrics(&self) -> Result<String, std::fmt::Error> {
        let mut registry = Registry::with_prefix("ringmq_mirror");
        let topics = self.topics();
        // The library does not escape labels, and topic names from the source are not trusted.
        let label =
            |progress: &TopicProgress| [("topic", progress.topic.escape_default().to_string())];
        for (name, help, value) in COUNTERS {
            let family = Family::<_, Counter>::default();
            topics.iter().for_each(|progress| {
                _ = family.get_or_create(&label(progress)).inc_by(value(progress))
            });
            registry.register(name, help, family);
        }
        for (name, help, value) in GAUGES {
            let family = Family::<_, Gauge>::default();
            topics.iter().for_each(|progress| {
                _ = family.get_or_create(&label(progress)).set(value(progress) as i64)
            });
            registry.register(name, help, family);
        }
        let offline = Gauge::<i64>::default();
        offline.set(self.offline_brokers().len() as i64);
        registry.register("offline_brokers", "Brokers of the source that cannot be asked", offline);
        let mut text = String::new();
        encode(&mut text, &registry)?;
        Ok(text)
    }

    fn readiness(&self) -> Result<String, String> {
        match &self.offline_brokers()[..] {
            [] => Ok("ready".to_owned()),
            offline => Err(format!("{} brokers of the source cannot be asked", offline.len())),
        }
    }
}
