//! Recent metrics for the charts: the last five minutes as polled, the last hour in steps of ten
//! seconds. Merged steps keep the longest delays.

use ringmq::Queue;
use ringmq_inspect::cluster::{ClusterSnapshot, GroupLagState, GroupRow};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const FINE_WINDOW_SECONDS: u64 = 300;
const COARSE_WINDOW_SECONDS: u64 = 3600;
const COARSE_STEP_SECONDS: u64 = 10;
/// Maximum number of queue delays per sample. The longest are kept.
const DELAYS_MAX: usize = 300;
/// Maximum number of topic rates per sample. The highest are kept.
const TOPICS_MAX: usize = 100;
/// Maximum number of shards whose utilization a sample keeps.
const SHARDS_MAX: usize = 256;

/// A delay below this is drawn as zero.
const DELAY_MIN: Duration = Duration::from_secs(1);

type GroupQueueKey = (Arc<str>, Queue);
/// A broker name and a shard number.
pub(crate) type ShardKey = (String, u16);

#[derive(Debug, Clone, Default)]
struct HistorySample {
    /// Unix time in seconds.
    at: u64,
    in_rate: f64,
    out_rate: f64,
    delays: BTreeMap<GroupQueueKey, u32>,
    /// Incoming messages per second, by topic.
    topics: BTreeMap<String, f64>,
    /// Utilization of each shard, from 0 to 1.
    busy: BTreeMap<ShardKey, f32>,
}

/// The metrics of one cluster poll that go into the history.
#[derive(Debug, Default)]
pub(super) struct PolledMetrics {
    /// Messages per second produced, and delivered to consumers.
    pub(super) in_rate: f64,
    pub(super) out_rate: f64,
    /// Age of the oldest unconsumed message, by group and queue.
    pub(super) delays: Vec<(GroupQueueKey, Duration)>,
    /// Incoming messages per second, by topic.
    pub(super) topics: Vec<(String, f64)>,
    /// Utilization of each shard, from 0 to 1.
    pub(super) busy: Vec<(ShardKey, f64)>,
}

/// Metric samples of the last five minutes (`fine`) and of the last hour (`coarse`).
#[derive(Debug, Default)]
pub(super) struct MetricsHistory {
    fine: VecDeque<HistorySample>,
    coarse: VecDeque<HistorySample>,
}

/// Named chart lines, each with one value per timestamp.
#[derive(Debug, Default)]
pub(crate) struct TimeSeries {
    pub(crate) at: Vec<u64>,
    pub(crate) lines: BTreeMap<String, Vec<f64>>,
}

impl MetricsHistory {
    /// Adds the metrics polled at this time, and drops expired samples.
    pub(super) fn push(&mut self, at: SystemTime, metrics: PolledMetrics) {
        let PolledMetrics { in_rate, out_rate, mut delays, mut topics, mut busy } = metrics;
        busy.truncate(SHARDS_MAX);
        let busy = busy.into_iter().map(|(shard, share)| (shard, share as f32)).collect();
        topics.retain(|(_, rate)| *rate > 0.0);
        topics.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        topics.truncate(TOPICS_MAX);
        let topics = topics.into_iter().collect();
        delays.retain(|(_, delay)| *delay >= DELAY_MIN);
        delays.sort_by_key(|(_, delay)| std::cmp::Reverse(*delay));
        delays.truncate(DELAYS_MAX);
        let seconds = |delay: Duration| u32::try_from(delay.as_secs()).unwrap_or(u32::MAX);
        let delays = delays.into_iter().map(|(key, delay)| (key, seconds(delay))).collect();
        let at = ringmq_units::epoch_ms(at) / 1000;
        let point = HistorySample { at, in_rate, out_rate, delays, topics, busy };
        match self
            .coarse
            .back_mut()
            .filter(|last| last.at / COARSE_STEP_SECONDS == at / COARSE_STEP_SECONDS)
        {
            Some(last) => last.merge(&point),
            None => self.coarse.push_back(point.clone()),
        }
        // A change triggers an immediate poll, so two samples can fall in the same second.
        match self.fine.back_mut().filter(|last| last.at == at) {
            Some(last) => last.merge(&point),
            None => self.fine.push_back(point),
        }
        let drop_before = |points: &mut VecDeque<HistorySample>, begin: u64| {
            while points.front().is_some_and(|point| point.at < begin) {
                points.pop_front();
            }
        };
        drop_before(&mut self.fine, at.saturating_sub(FINE_WINDOW_SECONDS));
        drop_before(&mut self.coarse, at.saturating_sub(COARSE_WINDOW_SECONDS));
    }

    /// The fine samples if they cover the entire history, otherwise the coarse ones.
    fn samples(&self) -> &VecDeque<HistorySample> {
        let first = |points: &VecDeque<HistorySample>| {
            points.front().map(|point| point.at / COARSE_STEP_SECONDS)
        };
        if first(&self.fine) <= first(&self.coarse) { &self.fine } else { &self.coarse }
    }

    /// Timestamps, and the messages per second produced and delivered to consumers.
    pub(super) fn rates(&self) -> (Vec<u64>, Vec<f64>, Vec<f64>) {
        let points = self.samples();
        let series = |value: fn(&HistorySample) -> f64| points.iter().map(value).collect();
        (points.iter().map(|p| p.at).collect(), series(|p| p.in_rate), series(|p| p.out_rate))
    }

    /// Timestamps, and a topic's incoming messages per second.
    pub(super) fn topic_in_rate_series(&self, name: &str) -> (Vec<u64>, Vec<f64>) {
        let rate = |point: &HistorySample| point.topics.get(name).copied().unwrap_or(0.0);
        self.samples().iter().map(|point| (point.at, rate(point))).unzip()
    }

    /// Timestamps, and the utilization of each shard in percent.
    pub(super) fn shard_utilization(&self) -> (Vec<u64>, BTreeMap<ShardKey, Vec<f64>>) {
        let points = self.samples();
        let mut lines: BTreeMap<ShardKey, Vec<f64>> = BTreeMap::new();
        for (index, point) in points.iter().enumerate() {
            for (shard, share) in &point.busy {
                let line = lines.entry(shard.clone()).or_insert_with(|| vec![0.0; points.len()]);
                line[index] = f64::from(*share * 100.0).round();
            }
        }
        (points.iter().map(|point| point.at).collect(), lines)
    }

    /// Delays of each queue of a group that was ever delayed, in seconds, by the queue's name.
    pub(super) fn queue_lag_time_series(&self, group: &str) -> TimeSeries {
        let points = self.samples();
        let mut series = TimeSeries {
            at: points.iter().map(|point| point.at).collect(),
            ..TimeSeries::default()
        };
        for (index, point) in points.iter().enumerate() {
            for ((_, queue), delay) in point.delays.iter().filter(|((name, _), _)| **name == *group)
            {
                let line = series.lines.entry(queue.to_string());
                let line = line.or_insert_with(|| vec![0.0; points.len()]);
                line[index] = f64::from(*delay);
            }
        }
        series
    }
}

impl HistorySample {
    /// Merges a later sample of the same step: takes its rates, and keeps the longer delays.
    fn merge(&mut self, later: &HistorySample) {
        (self.in_rate, self.out_rate) = (later.in_rate, later.out_rate);
        self.topics.clone_from(&later.topics);
        self.busy.clone_from(&later.busy);
        for (key, delay) in &later.delays {
            let longest = self.delays.entry(key.clone()).or_default();
            *longest = (*longest).max(*delay);
        }
    }
}

/// Extracts the metrics for the charts from a snapshot.
pub(super) fn extract_metrics(snapshot: &ClusterSnapshot) -> PolledMetrics {
    let queue_delays = |group: &GroupRow| {
        let name = Arc::clone(&group.name);
        let queues = group.queues.clone().into_iter();
        queues.map(move |queue| ((Arc::clone(&name), queue.queue), queue.oldest_unconsumed_age))
    };
    let active = snapshot.groups.iter().filter(|group| group.state != GroupLagState::Unused);
    let topics = snapshot.topics.iter().map(|topic| (topic.name.clone(), topic.in_rate));
    let busy = snapshot.brokers.iter().filter(|broker| broker.unresponsive_since.is_none());
    let busy = busy.flat_map(|broker| {
        let shares = broker.shards.iter().map(|shard| (shard.status.shard, shard.busy));
        shares.map(|(shard, busy)| ((broker.name.clone(), shard), busy))
    });
    PolledMetrics {
        busy: busy.collect(),
        in_rate: snapshot.in_rate,
        out_rate: snapshot.out_rate,
        delays: active.flat_map(queue_delays).filter(|(_, delay)| *delay >= DELAY_MIN).collect(),
        topics: topics.filter(|(_, rate)| *rate > 0.0).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_and_the_longest_delay_of_each_step() {
        let mut history = MetricsHistory::default();
        let key = || (Arc::from("billing"), Queue::new("orders", "broker-a", 5));
        for second in (0..4000).step_by(2) {
            let at = SystemTime::UNIX_EPOCH + Duration::from_secs(10_000 + second);
            let delay = if second == 3002 { 70 } else { 0 };
            let delays = vec![(key(), Duration::from_secs(delay))];
            let topics = vec![("orders".to_owned(), 3.0)];
            let busy = vec![(("broker-a".to_owned(), 2), 0.81)];
            history.push(at, PolledMetrics { in_rate: 5.0, out_rate: 7.0, delays, topics, busy });
        }
        let (at, arrived, sent) = history.rates();
        assert!((350..=361).contains(&at.len()), "{}", at.len());
        assert_eq!((arrived[9], sent[9]), (5.0, 7.0));
        assert_eq!(
            (
                history.topic_in_rate_series("orders").1[9],
                history.topic_in_rate_series("none").1[9]
            ),
            (3.0, 0.0)
        );
        assert_eq!(history.shard_utilization().1[&("broker-a".to_owned(), 2)][9], 81.0);
        let delays = history.queue_lag_time_series("billing");
        let line = delays.lines.values().next().expect("one queue was delayed");
        assert_eq!(line.iter().filter(|delay| **delay == 70.0).count(), 1);
        assert!(history.queue_lag_time_series("other").lines.is_empty());
    }
}
