//! Choosing the queue of a message, and avoiding brokers that fail.

use crate::route::TopicRoute;
use crate::types::Queue;
use ringmq_schema::placement::interleaved;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A broker that has not answered for at least this many ms is avoided for this many seconds, and
/// also after such an answer if the producer avoids slow brokers (`docs/internals/guarantees.md`, "queue
/// choice").
const AVOID: [(u64, u64); 5] = [(15_000, 30), (5000, 10), (3000, 6), (1800, 5), (550, 2)];
/// A broker that failed is avoided for this long.
const AVOID_FAILED: Duration = Duration::from_secs(10);

/// A queue that takes messages, and where it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) queue: Arc<Queue>,
    pub(super) shard: u16,
    pub(super) topic_id: u32,
    /// Its broker is connected to a name server, and accepts messages for it.
    pub(super) is_here: bool,
}

/// Returns the queues of a topic that take messages, [`interleaved`].
///
/// This includes brokers that are away, so that a message group keeps its queue while a broker
/// restarts. A fixed topic has the queues of its layout, whatever is known of their brokers.
pub(super) fn targets(route: &TopicRoute) -> Vec<Target> {
    let writable = route.writable();
    let counts = match route.layout() {
        Some(layout) if !route.is_read_only() => layout,
        _ => &writable,
    };
    let target = |(at, id): (usize, u32)| {
        let queue = route.queue(&counts[at].0, id);
        let (here, number) = (route.master(queue.host()), queue.number());
        let away = || route.away.iter().find(|on| on.broker_id == 0 && on.broker == *queue.host());
        let known = here.or_else(away);
        Target {
            shard: known.map_or(0, |on| on.shard_of(number)),
            // No topic has the id 0: a broker that returns before its route refuses the batch.
            topic_id: known.map_or(0, |on| on.topic_id),
            is_here: here.is_some_and(|on| on.is_writable() && number < on.write_queues),
            queue: Arc::new(queue),
        }
    };
    interleaved(counts).map(target).collect()
}

/// What is wrong with a broker, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    None,
    /// It answers late.
    Slow,
    /// It failed, or does not answer at all.
    Failed,
}

/// Brokers that are avoided for a while.
#[derive(Debug)]
pub(super) struct Faults {
    /// Whether a broker is avoided after it answered late. Otherwise its answer ends that.
    avoids_slow: bool,
    known: HashMap<Arc<str>, (Fault, Instant)>,
    /// Shards whose disk is full or has failed, and until when they are avoided. Others may have another disk.
    shards: HashMap<(Arc<str>, u16), Instant>,
}

impl Faults {
    pub(super) fn new(avoids_slow: bool) -> Faults {
        Faults { avoids_slow, known: HashMap::new(), shards: HashMap::new() }
    }

    /// Notes that an answer took this long.
    pub(super) fn answered(&mut self, broker: &Arc<str>, latency: Duration, now: Instant) {
        let is_late = self.avoids_slow && self.waited(broker, latency, now);
        if !is_late && !self.known.is_empty() {
            self.returned(broker);
        }
    }

    /// Notes that a request has waited this long for its answer. Returns whether that is late.
    pub(super) fn waited(&mut self, broker: &Arc<str>, wait: Duration, now: Instant) -> bool {
        let wait_ms = wait.as_millis() as u64;
        let late = AVOID.iter().find(|(least, _)| wait_ms >= *least);
        if let Some((_, seconds)) = late {
            let until = now + Duration::from_secs(*seconds);
            self.known.insert(Arc::clone(broker), (Fault::Slow, until));
        }
        late.is_some()
    }

    /// Notes that a broker works again.
    pub(super) fn returned(&mut self, broker: &Arc<str>) {
        self.known.remove(broker);
    }

    /// Notes that a request failed because of the broker.
    pub(super) fn failed(&mut self, broker: &Arc<str>, now: Instant) {
        self.known.insert(Arc::clone(broker), (Fault::Failed, now + AVOID_FAILED));
    }

    /// Notes that the shard of a target cannot write.
    pub(super) fn shard_failed(&mut self, target: &Target, now: Instant) {
        self.shards.retain(|_, until| *until > now);
        self.shards.insert((Arc::clone(target.queue.host()), target.shard), now + AVOID_FAILED);
    }

    pub(super) fn avoids_shard(&self, target: &Target, now: Instant) -> bool {
        let until = || self.shards.get(&(Arc::clone(target.queue.host()), target.shard));
        !self.shards.is_empty() && until().is_some_and(|until| *until > now)
    }

    /// The fault for which a broker is avoided, and until when.
    fn avoided(&self, broker: &str, now: Instant) -> Option<(Fault, Instant)> {
        self.known.get(broker).filter(|(_, until)| *until > now).copied()
    }

    pub(super) fn of(&self, broker: &str, now: Instant) -> Fault {
        self.avoided(broker, now).map_or(Fault::None, |(fault, _)| fault)
    }

    pub(super) fn is_avoided(&self, broker: &str, now: Instant) -> bool {
        self.avoided(broker, now).is_some()
    }

    /// Returns the next target from `cursor` on whose broker is connected, is not `besides`, and is
    /// not avoided. If all are avoided, it returns one whose broker is avoided no longer than the
    /// others. Moves `cursor` past the result.
    pub(super) fn next(
        &self,
        targets: &[Target],
        cursor: &mut usize,
        besides: Option<&str>,
        now: Instant,
    ) -> Option<usize> {
        let count = targets.len();
        let order = (0..count).map(|step| (*cursor + step) % count);
        let faults = |index: &usize| {
            let target @ Target { queue, is_here, .. } = &targets[*index];
            let avoided = self.avoided(queue.host(), now);
            // A message that already failed on another broker goes rather to a slow one than to one
            // that failed, too.
            let fault = besides.and(avoided).map(|(fault, _)| fault);
            let until = avoided.map(|(_, until)| until);
            (
                !is_here,
                self.avoids_shard(target, now),
                besides == Some(&**queue.host()),
                fault,
                until,
            )
        };
        let chosen = order
            .clone()
            .find(|index| faults(index) == (false, false, false, None, None))
            .or_else(|| order.min_by_key(faults))?;
        *cursor = (chosen + 1) % count;
        Some(chosen)
    }
}

/// Generates message ids: UUIDs v7 with a counter, so that the ids of one producer sort in the
/// order of their creation.
#[derive(Debug)]
pub(super) struct Ids {
    /// 42 random bits that identify this producer.
    node: u64,
    counter: u32,
}

impl Ids {
    pub(super) fn new() -> Ids {
        let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
        let (_, more) = uuid::Uuid::new_v4().as_u64_pair();
        Ids { node: (random ^ more.rotate_left(23)) & ((1 << 42) - 1), counter: 0 }
    }

    /// 48 bits time, version, 12 bits counter, variant, 20 bits counter, 42 bits producer.
    pub(super) fn next(&mut self, now_ms: i64) -> [u8; 16] {
        let counter = u64::from(self.counter);
        self.counter = self.counter.wrapping_add(1);
        let high = ((now_ms as u64) << 16) | 0x7000 | (counter >> 20);
        let low = (0b10 << 62) | ((counter & 0xf_ffff) << 42) | self.node;
        let mut id = [0; 16];
        id[..8].copy_from_slice(&high.to_be_bytes());
        id[8..].copy_from_slice(&low.to_be_bytes());
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::BrokerRoute;
    use ringmq_schema::layout::Layout;
    use ringmq_schema::placement::{mix, of_message_group};

    fn broker(name: &str) -> BrokerRoute {
        BrokerRoute {
            cluster: "c".to_owned(),
            broker: name.into(),
            broker_id: 0,
            address: "x:1".into(),
            instance: 1,
            shards: 1,
            topic_id: 1,
            read_queues: 3,
            write_queues: 3,
            permission: 6,
            message_type: 0,
            latest_per_key: false,
        }
    }

    fn target(broker: &str, id: u32) -> Target {
        let queue = Arc::new(Queue::new("t", broker, id));
        Target { queue, shard: 0, topic_id: 1, is_here: true }
    }

    #[test]
    fn a_message_group_keeps_its_queue_while_a_broker_is_away() {
        let mut route = TopicRoute::unknown("t".into());
        route.brokers = ["a", "b", "c"].map(broker).to_vec();
        let all = targets(&route);
        route.away = vec![route.brokers.remove(1)];
        let left = targets(&route);
        assert!(all.iter().map(|target| &target.queue).eq(left.iter().map(|t| &t.queue)));
        let (now, mut cursor) = (Instant::now(), 0);
        for _ in 0..9 {
            let next = Faults::new(false).next(&left, &mut cursor, None, now).unwrap();
            assert_ne!(&*left[next].queue.broker, "b", "other messages do not wait for it");
        }
    }

    /// Whether a message group changes its queue during random changes of a cluster, in which broker
    /// `a` stays as it is.
    fn moves_a_group(seed: u64, is_fixed: bool) -> bool {
        let mut draws = (0..).map(|step| mix(seed << 32 | step));
        let mut draw = |below: usize| (draws.next().unwrap() % below as u64) as usize;
        let names = ["a", "b", "c", "d", "e", "f"];
        let counts: Vec<u32> = names.iter().map(|_| 1 + draw(8) as u32).collect();
        let on = |at: usize| BrokerRoute { write_queues: counts[at], ..broker(names[at]) };
        let placement = |route: &TopicRoute| -> Vec<Arc<Queue>> {
            let targets = targets(route);
            let of = |group: u32| of_message_group(&format!("group-{group}"), targets.len());
            (0..24).map(|group| Arc::clone(&targets[of(group)].queue)).collect()
        };
        let mut route = TopicRoute::unknown("t".into());
        route.brokers = (0..2 + draw(3)).map(on).collect();
        let before = placement(&route);
        route.layout = Layout::new(route.writable()).ok().filter(|_| is_fixed);
        (0..40).any(|_| {
            let has_moved = placement(&route) != before;
            let at = 1 + draw(names.len() - 1);
            route.brokers.retain(|broker| *broker.broker != *names[at]);
            route.away.retain(|broker| *broker.broker != *names[at]);
            match draw(4) {
                // It is new, or it returns.
                0 => route.brokers.push(on(at)),
                // It is drained.
                1 => route.brokers.push(BrokerRoute { permission: 4, ..on(at) }),
                2 => route.away.push(on(at)),
                // It is forgotten, or the name servers restart without it.
                _ => {}
            }
            for target in targets(&route).iter().filter(|target| target.is_here) {
                assert!(route.master(&target.queue.broker).unwrap().is_writable(), "seed {seed}");
            }
            has_moved
        })
    }

    #[test]
    fn no_change_of_brokers_moves_a_message_group_of_a_fixed_topic() {
        for seed in 0..100 {
            assert!(!moves_a_group(seed, true), "seed {seed}");
            assert!(moves_a_group(seed, false), "seed {seed} shows nothing");
        }
    }

    #[test]
    fn ids_are_version_7_unique_and_sorted() {
        let mut ids = Ids::new();
        ids.counter = 0xf_fff0;
        let all: Vec<[u8; 16]> = (0..64).map(|_| ids.next(1_700_000_000_000)).collect();
        assert!(all.windows(2).all(|pair| pair[0] < pair[1]));
        assert_eq!(uuid::Uuid::from_bytes(all[0]).get_version_num(), 7);
        assert_eq!(uuid::Uuid::from_bytes(all[0]).get_variant(), uuid::Variant::RFC4122);
    }

    #[test]
    fn brokers_that_failed_or_were_slow_are_skipped() {
        let now = Instant::now();
        let targets = [target("a", 0), target("b", 0), target("a", 1), target("b", 1)];
        let mut faults = Faults::new(true);
        let mut cursor = 0;
        let mut next =
            |faults: &Faults, now| faults.next(&targets, &mut cursor, None, now).unwrap();
        assert_eq!((next(&faults, now), next(&faults, now)), (0, 1));
        faults.failed(&"a".into(), now);
        assert_eq!((next(&faults, now), next(&faults, now)), (3, 1));
        assert_eq!(next(&faults, now + AVOID_FAILED), 2);
        faults.answered(&"a".into(), Duration::from_millis(2), now);
        assert!(!faults.is_avoided("a", now));
        let table = [
            (50, 0),
            (100, 0),
            (549, 0),
            (550, 2),
            (1800, 5),
            (3000, 6),
            (5000, 10),
            (15_000, 30),
            (60_000, 30),
        ];
        for (ms, seconds) in table {
            faults.answered(&"b".into(), Duration::from_millis(ms), now);
            let until = now + Duration::from_secs(seconds);
            assert!(!faults.is_avoided("b", until), "{ms} ms");
            let before = until - Duration::from_millis(1);
            assert_eq!(faults.is_avoided("b", before), seconds > 0, "{ms} ms");
        }
    }

    #[test]
    fn if_all_brokers_are_avoided_the_one_that_is_free_soonest_is_taken() {
        let now = Instant::now();
        let targets = [target("a", 0), target("b", 0), target("c", 0)];
        let mut faults = Faults::new(true);
        faults.failed(&"a".into(), now);
        faults.answered(&"b".into(), Duration::from_secs(15), now);
        faults.answered(&"c".into(), Duration::from_secs(20), now + Duration::from_secs(1));
        assert_eq!(faults.next(&targets, &mut 1, None, now), Some(0), "10 s, 30 s and 31 s");
        assert_eq!(faults.next(&targets, &mut 0, Some("c"), now), Some(1), "slow, but it answers");
        faults.answered(&"c".into(), Duration::from_millis(600), now);
        assert_eq!(faults.next(&targets, &mut 0, None, now), Some(2), "2 s");
    }

    #[test]
    fn by_default_a_late_answer_ends_the_avoidance_of_a_silent_broker() {
        let (now, broker) = (Instant::now(), "a".into());
        let mut faults = Faults::new(false);
        assert!(faults.waited(&broker, Duration::from_secs(3), now));
        assert!(faults.is_avoided("a", now));
        faults.answered(&broker, Duration::from_secs(4), now);
        assert!(!faults.is_avoided("a", now));
    }
}
