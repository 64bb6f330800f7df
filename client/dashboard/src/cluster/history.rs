//! Recent figures for the charts: the last five minutes as they were asked for, the last hour in
//! steps of ten seconds. Merged steps keep the longest delays.

use ringmq::Queue;
use ringmq_inspect::cluster::{GroupRow, Snapshot, State};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const FINE_SECONDS: u64 = 300;
const HOUR: u64 = 3600;
const STEP: u64 = 10;
/// Most queues whose delays a step remembers: those with the longest.
const DELAYS_MAX: usize = 300;
/// Most topics whose rates a step remembers: those with the highest.
const TOPICS_MAX: usize = 100;
/// Most shards whose busy shares a step remembers.
const SHARDS_MAX: usize = 256;

/// A delay below this is drawn as none.
const SHORT: Duration = Duration::from_secs(1);

type Place = (Arc<str>, Queue);
/// A broker and the number of its shard.
pub(crate) type Shard = (String, u16);

#[derive(Debug, Clone, Default)]
struct Point {
    /// Unix time in seconds.
    at: u64,
    arrived: f64,
    sent: f64,
    delays: BTreeMap<Place, u32>,
    /// Messages a second that arrived in topics.
    topics: BTreeMap<String, f64>,
    /// Busy shares of shards.
    busy: BTreeMap<Shard, f32>,
}

/// What is remembered of a look at the cluster.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// Messages a second that arrived, and that consumers got.
    pub(super) arrived: f64,
    pub(super) sent: f64,
    /// Of single queues of groups.
    pub(super) delays: Vec<(Place, Duration)>,
    /// Messages a second that arrived in topics.
    pub(super) topics: Vec<(String, f64)>,
    /// Busy shares of shards.
    pub(super) busy: Vec<(Shard, f64)>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct History {
    fine: VecDeque<Point>,
    coarse: VecDeque<Point>,
}

/// What a chart shows: for each time one value of each line.
#[derive(Debug, Default)]
pub(crate) struct Series {
    pub(crate) at: Vec<u64>,
    pub(crate) lines: BTreeMap<String, Vec<f64>>,
}

impl History {
    /// Adds what was found at this time.
    pub(super) fn push(&mut self, at: SystemTime, found: Found) {
        let Found { arrived, sent, mut delays, mut topics, mut busy } = found;
        busy.truncate(SHARDS_MAX);
        let busy = busy.into_iter().map(|(shard, share)| (shard, share as f32)).collect();
        topics.retain(|(_, rate)| *rate > 0.0);
        topics.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        topics.truncate(TOPICS_MAX);
        let topics = topics.into_iter().collect();
        delays.retain(|(_, delay)| *delay >= SHORT);
        delays.sort_by_key(|(_, delay)| std::cmp::Reverse(*delay));
        delays.truncate(DELAYS_MAX);
        let seconds = |delay: Duration| u32::try_from(delay.as_secs()).unwrap_or(u32::MAX);
        let delays = delays.into_iter().map(|(place, delay)| (place, seconds(delay))).collect();
        let at = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let point = Point { at, arrived, sent, delays, topics, busy };
        match self.coarse.back_mut().filter(|last| last.at / STEP == at / STEP) {
            Some(last) => last.merge(&point),
            None => self.coarse.push_back(point.clone()),
        }
        // After a change, the next look comes at once.
        match self.fine.back_mut().filter(|last| last.at == at) {
            Some(last) => last.merge(&point),
            None => self.fine.push_back(point),
        }
        let drop_before = |points: &mut VecDeque<Point>, begin: u64| {
            while points.front().is_some_and(|point| point.at < begin) {
                points.pop_front();
            }
        };
        drop_before(&mut self.fine, at.saturating_sub(FINE_SECONDS));
        drop_before(&mut self.coarse, at.saturating_sub(HOUR));
    }

    /// The points of the last hour, or all of a shorter history.
    fn points(&self) -> &VecDeque<Point> {
        let first = |points: &VecDeque<Point>| points.front().map(|point| point.at / STEP);
        if first(&self.fine) <= first(&self.coarse) { &self.fine } else { &self.coarse }
    }

    /// Messages a second that arrived and that consumers got.
    pub(super) fn rates(&self) -> (Vec<u64>, Vec<f64>, Vec<f64>) {
        let points = self.points();
        let of = |value: fn(&Point) -> f64| points.iter().map(value).collect();
        (points.iter().map(|p| p.at).collect(), of(|p| p.arrived), of(|p| p.sent))
    }

    /// Messages a second that arrived in a topic.
    pub(super) fn topic(&self, name: &str) -> (Vec<u64>, Vec<f64>) {
        let rate = |point: &Point| point.topics.get(name).copied().unwrap_or(0.0);
        self.points().iter().map(|point| (point.at, rate(point))).unzip()
    }

    /// Busy shares of each shard, in percent.
    pub(super) fn busy(&self) -> (Vec<u64>, BTreeMap<Shard, Vec<f64>>) {
        let points = self.points();
        let mut lines: BTreeMap<Shard, Vec<f64>> = BTreeMap::new();
        for (number, point) in points.iter().enumerate() {
            for (shard, share) in &point.busy {
                let line = lines.entry(shard.clone()).or_insert_with(|| vec![0.0; points.len()]);
                line[number] = f64::from(*share * 100.0).round();
            }
        }
        (points.iter().map(|point| point.at).collect(), lines)
    }

    /// Delays of each queue of a group that was ever delayed, in seconds, by the queue's name.
    pub(super) fn delays(&self, group: &str) -> Series {
        let points = self.points();
        let mut series =
            Series { at: points.iter().map(|point| point.at).collect(), ..Series::default() };
        for (number, point) in points.iter().enumerate() {
            for ((_, queue), delay) in point.delays.iter().filter(|((of, _), _)| **of == *group) {
                let line = series.lines.entry(queue.to_string());
                let line = line.or_insert_with(|| vec![0.0; points.len()]);
                line[number] = f64::from(*delay);
            }
        }
        series
    }
}

impl Point {
    /// Both are parts of one step: the rates are those of the later one.
    fn merge(&mut self, later: &Point) {
        (self.arrived, self.sent) = (later.arrived, later.sent);
        self.topics.clone_from(&later.topics);
        self.busy.clone_from(&later.busy);
        for (place, delay) in &later.delays {
            let known = self.delays.entry(place.clone()).or_default();
            *known = (*known).max(*delay);
        }
    }
}

/// What charts need of a snapshot.
pub(super) fn figures(snapshot: &Snapshot) -> Found {
    let of = |group: &GroupRow| {
        let name = Arc::clone(&group.name);
        let queues = group.queues.clone().into_iter();
        queues.map(move |queue| ((Arc::clone(&name), queue.queue), queue.delay))
    };
    let used = snapshot.groups.iter().filter(|group| group.state != State::Forgotten);
    let topics = snapshot.topics.iter().map(|topic| (topic.name.clone(), topic.arrived));
    let busy = snapshot.brokers.iter().filter(|broker| broker.silent_since.is_none());
    let busy = busy.flat_map(|broker| {
        let shares = broker.shards.iter().map(|shard| (shard.status.shard, shard.busy));
        shares.map(|(shard, busy)| ((broker.name.clone(), shard), busy))
    });
    Found {
        busy: busy.collect(),
        arrived: snapshot.arrived,
        sent: snapshot.sent,
        delays: used.flat_map(of).filter(|(_, delay)| *delay >= SHORT).collect(),
        topics: topics.filter(|(_, rate)| *rate > 0.0).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_and_the_longest_delay_of_each_step() {
        let mut history = History::default();
        let place = || (Arc::from("billing"), Queue::new("orders", "broker-a", 5));
        for second in (0..4000).step_by(2) {
            let at = UNIX_EPOCH + Duration::from_secs(10_000 + second);
            let delay = if second == 3002 { 70 } else { 0 };
            let delays = vec![(place(), Duration::from_secs(delay))];
            let topics = vec![("orders".to_owned(), 3.0)];
            let busy = vec![(("broker-a".to_owned(), 2), 0.81)];
            history.push(at, Found { arrived: 5.0, sent: 7.0, delays, topics, busy });
        }
        let (at, arrived, sent) = history.rates();
        assert!((350..=361).contains(&at.len()), "{}", at.len());
        assert_eq!((arrived[9], sent[9]), (5.0, 7.0));
        assert_eq!((history.topic("orders").1[9], history.topic("none").1[9]), (3.0, 0.0));
        assert_eq!(history.busy().1[&("broker-a".to_owned(), 2)][9], 81.0);
        let delays = history.delays("billing");
        let line = delays.lines.values().next().expect("one queue was delayed");
        assert_eq!(line.iter().filter(|delay| **delay == 70.0).count(), 1);
        assert!(history.delays("other").lines.is_empty());
    }
}
