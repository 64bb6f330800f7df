//! Choosing the queue of a message, and avoiding brokers that fail.

use crate::error::{Error, ErrorKind, Result};
use crate::route::TopicRoute;
use crate::types::Queue;
use ringmq_schema::placement::{fnv1a, interleaved_queues, queue_of_hash};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A broker that has not responded for at least this many ms is avoided for this many seconds, and
/// also after such a slow response if the producer avoids slow brokers.
const AVOIDANCE_BY_LATENCY: [(u64, u64); 5] =
    [(15_000, 30), (5000, 10), (3000, 6), (1800, 5), (550, 2)];
/// A broker that failed is avoided for this long.
const FAILURE_AVOIDANCE: Duration = Duration::from_secs(10);

/// A queue that takes messages, and where it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SendTarget {
    pub(super) queue: Arc<Queue>,
    pub(super) shard: u16,
    pub(super) topic_id: u32,
    /// Its broker is connected to a name server, and accepts messages for it.
    pub(super) is_online: bool,
}

/// Returns the queues of a topic that take messages, [`interleaved_queues`].
///
/// This includes brokers that are offline, so that a message group keeps its queue while a broker
/// restarts. A fixed topic has the queues of its layout, whatever is known of their brokers.
pub(super) fn writable_targets(route: &TopicRoute) -> Vec<SendTarget> {
    let mut writable = route.write_queue_counts();
    if !route.is_read_only() {
        for (name, queues) in route.ordering_layout.iter().flat_map(|it| it.occupied_brokers()) {
            let mut known = route.brokers.iter().chain(&route.away);
            // Name servers that have restarted do not know the topics of an offline broker.
            if !known.any(|on| on.broker_id == 0 && on.broker == *name) {
                writable.push((Arc::clone(name), *queues));
            }
        }
        writable.sort();
    }
    let counts = match route.layout() {
        Some(layout) if !route.is_read_only() => layout,
        _ => &writable,
    };
    let target = |(at, id): (usize, u32)| {
        let queue = route.queue(&counts[at].0, id);
        let here = route.master(queue.host());
        let number = queue.number_on_host();
        let offline =
            || route.away.iter().find(|on| on.broker_id == 0 && on.broker == *queue.host());
        let known = here.or_else(offline);
        SendTarget {
            shard: known.map_or(0, |on| on.shard_of(number)),
            // No topic has the id 0: a broker that returns before its route rejects the batch.
            topic_id: known.map_or(0, |on| on.topic_id),
            is_online: here.is_some_and(|on| on.is_writable() && number < on.write_queues),
            queue: Arc::new(queue),
        }
    };
    interleaved_queues(counts).map(target).collect()
}

/// Which of a topic's [`writable_targets`] each message group goes to.
#[derive(Default)]
pub(super) struct MessageGroupTargets {
    /// The queues of the topic's layout. At least one is not vacated, if there is a target.
    queues: Vec<LayoutQueue>,
}

/// What becomes of the message groups that hash to a queue.
enum LayoutQueue {
    /// They go to the target with this index.
    Target(usize),
    /// Their sends fail, because this queue accepts no messages. Anywhere else they could overtake its
    /// messages.
    Closed(Queue),
    /// They are hashed again, because the queue's broker is forgotten or retired.
    Vacated,
}

impl MessageGroupTargets {
    pub(super) fn new(route: &TopicRoute, targets: &[SendTarget]) -> MessageGroupTargets {
        let layout = route.message_group_layout();
        let Some(layout) = layout.filter(|it| it.occupied_brokers().next().is_some()) else {
            let queues = (0..targets.len()).map(LayoutQueue::Target).collect();
            return MessageGroupTargets { queues };
        };
        let names = targets.iter().map(|target| (&*target.queue.broker, target.queue.id));
        let indexes: HashMap<(&str, u32), usize> = names.zip(0..).collect();
        let brokers = layout.brokers();
        let is_vacated = Vec::from_iter(brokers.iter().map(|(name, _)| layout.is_vacated(name)));
        let queue = |(at, id): (usize, u32)| match indexes.get(&(&*brokers[at].0, id)) {
            _ if is_vacated[at] => LayoutQueue::Vacated,
            Some(index) => LayoutQueue::Target(*index),
            None => LayoutQueue::Closed(route.queue(&brokers[at].0, id)),
        };
        let queues = interleaved_queues(brokers).map(queue).collect();
        MessageGroupTargets { queues }
    }

    /// The index of a message group's target. There must be a target.
    pub(super) fn target_of(&self, route: &TopicRoute, group: &str) -> Result<usize> {
        let mut hash = fnv1a(group.as_bytes());
        loop {
            // A message group always tries the same queues, so it stays when yet another broker is vacated.
            match &self.queues[queue_of_hash(hash, self.queues.len())] {
                LayoutQueue::Target(index) => return Ok(*index),
                LayoutQueue::Closed(queue) => return Err(closed_queue_error(route, queue)),
                LayoutQueue::Vacated => hash = hash.wrapping_add(1),
            }
        }
    }
}

#[cold]
fn closed_queue_error(route: &TopicRoute, queue: &Queue) -> Error {
    let Queue { topic, broker, id, .. } = queue;
    let mut known = route.brokers.iter().chain(&route.away);
    let remedy = if route.layout.is_some() {
        "the topic was fixed without it. Run `ringmq topic grow`".to_owned()
    } else if known.any(|on| on.broker == *broker && on.write_queues <= *id) {
        let count = route.ordering_layout.as_ref().map_or(0, |it| it.queue_count_on(broker));
        format!("the queue count was lowered. Run `ringmq topic alter {topic} --queues {count}`")
    } else {
        format!(
            "its broker is drained, or the topic is read-only there. Run `ringmq cluster undrain \
             {broker}`, or remove the broker with `ringmq cluster retire` or `forget`"
        )
    };
    let text = format!("the queue of the message group accepts no messages: {remedy}");
    Error::new(ErrorKind::Busy, "send", text).on(queue.to_string())
}

/// What is wrong with a broker, in ascending order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BrokerFault {
    None,
    /// The broker responds slowly.
    Slow,
    /// The broker failed, or does not respond at all.
    Failed,
}

/// Brokers that are avoided for a while.
#[derive(Debug)]
pub(super) struct BrokerFaultTracker {
    /// Whether a broker is still avoided after a slow response. Otherwise any response ends its
    /// avoidance.
    avoids_slow: bool,
    avoided_brokers: HashMap<Arc<str>, (BrokerFault, Instant)>,
    /// Shards whose disk is full or has failed, and until when they are avoided. Others may have another disk.
    shards_avoided_until: HashMap<(Arc<str>, u16), Instant>,
}

impl BrokerFaultTracker {
    pub(super) fn new(avoids_slow: bool) -> BrokerFaultTracker {
        BrokerFaultTracker {
            avoids_slow,
            avoided_brokers: HashMap::new(),
            shards_avoided_until: HashMap::new(),
        }
    }

    /// Records the latency of a response.
    pub(super) fn record_response(&mut self, broker: &Arc<str>, latency: Duration, now: Instant) {
        let is_late = self.avoids_slow && self.mark_slow_if_overdue(broker, latency, now);
        if !is_late && !self.avoided_brokers.is_empty() {
            self.mark_recovered(broker);
        }
    }

    /// Records how long a request has waited for its response. Returns whether that marks the
    /// broker as slow.
    pub(super) fn mark_slow_if_overdue(
        &mut self,
        broker: &Arc<str>,
        wait: Duration,
        now: Instant,
    ) -> bool {
        let wait_ms = wait.as_millis() as u64;
        let late = AVOIDANCE_BY_LATENCY.iter().find(|(min_ms, _)| wait_ms >= *min_ms);
        if let Some((_, seconds)) = late {
            let until = now + Duration::from_secs(*seconds);
            self.avoided_brokers.insert(Arc::clone(broker), (BrokerFault::Slow, until));
        }
        late.is_some()
    }

    pub(super) fn mark_recovered(&mut self, broker: &Arc<str>) {
        self.avoided_brokers.remove(broker);
    }

    /// Records that a request failed because of the broker.
    pub(super) fn mark_failed(&mut self, broker: &Arc<str>, now: Instant) {
        self.avoided_brokers
            .insert(Arc::clone(broker), (BrokerFault::Failed, now + FAILURE_AVOIDANCE));
    }

    /// Records that the shard of a target cannot write.
    pub(super) fn mark_shard_failed(&mut self, target: &SendTarget, now: Instant) {
        self.shards_avoided_until.retain(|_, until| *until > now);
        self.shards_avoided_until
            .insert((Arc::clone(target.queue.host()), target.shard), now + FAILURE_AVOIDANCE);
    }

    pub(super) fn avoids_shard(&self, target: &SendTarget, now: Instant) -> bool {
        let until =
            || self.shards_avoided_until.get(&(Arc::clone(target.queue.host()), target.shard));
        !self.shards_avoided_until.is_empty() && until().is_some_and(|until| *until > now)
    }

    /// The fault for which a broker is avoided, and until when.
    fn avoidance_fault_and_expiry(
        &self,
        broker: &str,
        now: Instant,
    ) -> Option<(BrokerFault, Instant)> {
        self.avoided_brokers.get(broker).filter(|(_, until)| *until > now).copied()
    }

    pub(super) fn fault_of(&self, broker: &str, now: Instant) -> BrokerFault {
        self.avoidance_fault_and_expiry(broker, now).map_or(BrokerFault::None, |(fault, _)| fault)
    }

    pub(super) fn is_avoided(&self, broker: &str, now: Instant) -> bool {
        self.avoidance_fault_and_expiry(broker, now).is_some()
    }

    /// Returns the next target from `cursor` on whose broker is connected, is not `excluded`, and
    /// is not avoided. If all are avoided, it returns one whose broker is avoided no longer than
    /// the others. Moves `cursor` past the result.
    pub(super) fn next_target(
        &self,
        targets: &[SendTarget],
        cursor: &mut usize,
        excluded: Option<&str>,
        now: Instant,
    ) -> Option<usize> {
        let count = targets.len();
        let order = (0..count).map(|step| (*cursor + step) % count);
        let faults = |index: &usize| {
            let target @ SendTarget { queue, is_online: is_here, .. } = &targets[*index];
            let avoided = self.avoidance_fault_and_expiry(queue.host(), now);
            // A message that already failed on another broker goes rather to a slow one than to one
            // that failed, too.
            let fault = excluded.and(avoided).map(|(fault, _)| fault);
            let until = avoided.map(|(_, until)| until);
            (
                !is_here,
                self.avoids_shard(target, now),
                excluded == Some(&**queue.host()),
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
pub(super) struct MessageIdGenerator {
    /// 42 random bits that identify this producer.
    random_producer_bits: u64,
    counter: u32,
}

impl MessageIdGenerator {
    pub(super) fn new() -> MessageIdGenerator {
        let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
        let (_, more) = uuid::Uuid::new_v4().as_u64_pair();
        MessageIdGenerator {
            random_producer_bits: (random ^ more.rotate_left(23)) & ((1 << 42) - 1),
            counter: 0,
        }
    }

    /// 48 bits time, version, 12 bits counter, variant, 20 bits counter, 42 bits producer.
    pub(super) fn next(&mut self, now_ms: i64) -> [u8; 16] {
        let counter = u64::from(self.counter);
        self.counter = self.counter.wrapping_add(1);
        let high = ((now_ms as u64) << 16) | 0x7000 | (counter >> 20);
        let low = (0b10 << 62) | ((counter & 0xf_ffff) << 42) | self.random_producer_bits;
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
    use ringmq_schema::layout::TopicLayout;
    use ringmq_schema::ordering_layout::OrderingLayout;
    use ringmq_schema::placement::{mix_bits, queue_of_message_group};

    fn broker(name: &str) -> BrokerRoute {
        BrokerRoute { read_queues: 3, write_queues: 3, ..BrokerRoute::for_test(name, 1) }
    }

    fn target(broker: &str, id: u32) -> SendTarget {
        let queue = Arc::new(Queue::new("t", broker, id));
        SendTarget { queue, shard: 0, topic_id: 1, is_online: true }
    }

    #[test]
    fn a_message_group_keeps_its_queue_while_a_broker_is_offline() {
        let mut route = TopicRoute::unknown("t".into());
        route.brokers = ["a", "b", "c"].map(broker).to_vec();
        let all = writable_targets(&route);
        route.away = vec![route.brokers.remove(1)];
        let left = writable_targets(&route);
        assert!(all.iter().map(|target| &target.queue).eq(left.iter().map(|t| &t.queue)));
        let now = Instant::now();
        let mut cursor = 0;
        for _ in 0..9 {
            let next =
                BrokerFaultTracker::new(false).next_target(&left, &mut cursor, None, now).unwrap();
            assert_ne!(&*left[next].queue.broker, "b", "other messages do not wait for it");
        }
    }

    /// Whether a message group changes its queue during random changes of a cluster, in which broker
    /// `a` stays as it is.
    fn message_group_changes_queue(seed: u64, is_fixed: bool) -> bool {
        let mut draws = (0..).map(|step| mix_bits(seed << 32 | step));
        let mut draw = |below: usize| (draws.next().unwrap() % below as u64) as usize;
        let names = ["a", "b", "c", "d", "e", "f"];
        let counts: Vec<u32> = names.iter().map(|_| 1 + draw(8) as u32).collect();
        let on = |at: usize| BrokerRoute { write_queues: counts[at], ..broker(names[at]) };
        let placement = |route: &TopicRoute| -> Vec<Arc<Queue>> {
            let targets = writable_targets(route);
            let index_of =
                |group: u32| queue_of_message_group(&format!("group-{group}"), targets.len());
            (0..24).map(|group| Arc::clone(&targets[index_of(group)].queue)).collect()
        };
        let mut route = TopicRoute::unknown("t".into());
        route.brokers = (0..2 + draw(3)).map(on).collect();
        let before = placement(&route);
        route.layout = TopicLayout::new(route.write_queue_counts()).ok().filter(|_| is_fixed);
        (0..40).any(|_| {
            let has_moved = placement(&route) != before;
            let at = 1 + draw(names.len() - 1);
            route.brokers.retain(|broker| *broker.broker != *names[at]);
            route.away.retain(|broker| *broker.broker != *names[at]);
            match draw(4) {
                // The broker is new, or it returns.
                0 => route.brokers.push(on(at)),
                // The broker is drained.
                1 => route.brokers.push(BrokerRoute { permission: 4, ..on(at) }),
                2 => route.away.push(on(at)),
                // The broker is forgotten, or the name servers restart without it.
                _ => {}
            }
            for target in writable_targets(&route).iter().filter(|target| target.is_online) {
                assert!(route.master(&target.queue.broker).unwrap().is_writable(), "seed {seed}");
            }
            has_moved
        })
    }

    #[test]
    fn no_change_of_brokers_moves_a_message_group_of_a_fixed_topic() {
        for seed in 0..100 {
            assert!(!message_group_changes_queue(seed, true), "seed {seed}");
            assert!(message_group_changes_queue(seed, false), "seed {seed} shows nothing");
        }
    }

    /// The queue of each of 200 message groups, or the error of its sends.
    fn placement(route: &TopicRoute) -> Vec<Result<Arc<Queue>, String>> {
        let targets = writable_targets(route);
        let groups = MessageGroupTargets::new(route, &targets);
        let queue_of = |group: u32| match groups.target_of(route, &group.to_string()) {
            Ok(at) => Ok(Arc::clone(&targets[at].queue)),
            Err(error) => Err(error.to_string()),
        };
        (0..200).map(queue_of).collect()
    }

    fn route_with_ordering_layout(brokers: &[&str]) -> TopicRoute {
        let mut route = TopicRoute::unknown("t".into());
        route.brokers = brokers.iter().copied().map(broker).collect();
        route.ordering_layout =
            TopicLayout::new(route.write_queue_counts()).and_then(OrderingLayout::new).ok();
        route
    }

    #[test]
    fn added_queues_and_unknown_brokers_move_no_message_group() {
        let mut route = route_with_ordering_layout(&["a", "c"]);
        let before = placement(&route);
        for (group, queue) in before.iter().enumerate() {
            let at = queue_of_message_group(&group.to_string(), 6);
            assert_eq!(
                *queue,
                Ok(writable_targets(&route).remove(at).queue),
                "as without a layout"
            );
        }
        route.brokers.insert(1, broker("b"));
        route.brokers[0].write_queues = 7;
        assert_eq!(placement(&route), before);
        route.layout = TopicLayout::new(route.write_queue_counts()).ok();
        assert_eq!(placement(&route), before, "making the topic fixed moves none");
        route.layout = None;
        route.brokers = vec![broker("b")];
        assert_eq!(placement(&route), before, "they wait for brokers that no name server knows");
    }

    #[test]
    fn sends_to_a_drained_or_removed_queue_fail_with_the_remedy() {
        let mut route = route_with_ordering_layout(&["a", "b"]);
        let before = placement(&route);
        route.brokers[0].write_queues = 1;
        route.brokers[1].permission = 4;
        for (old, new) in before.into_iter().zip(placement(&route)) {
            let old = old.unwrap();
            match (&*old.broker, old.id) {
                ("a", 0) => assert_eq!(new, Ok(Arc::clone(&old))),
                ("a", _) => assert!(new.unwrap_err().contains("topic alter t --queues 3")),
                _ => assert!(new.unwrap_err().contains("cluster undrain b")),
            }
        }
    }

    #[test]
    fn only_the_message_groups_of_a_vacated_broker_move_and_they_do_not_return() {
        let mut route = route_with_ordering_layout(&["a", "b", "c"]);
        for vacated in ["b", "c"] {
            let before = placement(&route);
            let layout = route.ordering_layout.take().unwrap();
            route.ordering_layout = layout.with_vacated(vacated, &[]).ok();
            for (old, new) in before.into_iter().zip(placement(&route)) {
                let (old, new) = (old.unwrap(), new.unwrap());
                assert_eq!(old != new, &*old.broker == vacated);
            }
        }
        assert!(placement(&route).into_iter().all(|queue| &*queue.unwrap().broker == "a"));
    }

    #[test]
    fn a_growth_sends_each_message_group_to_a_child_of_its_queue_after_brokers_have_changed() {
        let mut route = route_with_ordering_layout(&["a", "b", "c"]);
        route.ordering_layout = route.ordering_layout.take().unwrap().with_vacated("b", &[]).ok();
        route.brokers = ["a", "c", "d"].map(broker).to_vec();
        let mut fixed = TopicLayout::new(route.write_queue_counts()).unwrap();
        for count in [3, 6] {
            let before = placement(&route);
            fixed = fixed.with_growth(2, Vec::new()).unwrap();
            route.layout = Some(fixed.clone());
            let after = placement(&route);
            assert!(after.iter().flatten().any(|queue| queue.id >= count));
            for (old, new) in before.into_iter().zip(after) {
                let (old, new) = (old.unwrap(), new.unwrap());
                assert_eq!((&old.broker, old.id), (&new.broker, new.id % count));
            }
        }
    }

    #[test]
    fn ids_are_version_7_unique_and_sorted() {
        let mut ids = MessageIdGenerator::new();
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
        let mut faults = BrokerFaultTracker::new(true);
        let mut cursor = 0;
        let mut next = |faults: &BrokerFaultTracker, now| {
            faults.next_target(&targets, &mut cursor, None, now).unwrap()
        };
        assert_eq!((next(&faults, now), next(&faults, now)), (0, 1));
        faults.mark_failed(&"a".into(), now);
        assert_eq!((next(&faults, now), next(&faults, now)), (3, 1));
        assert_eq!(next(&faults, now + FAILURE_AVOIDANCE), 2);
        faults.record_response(&"a".into(), Duration::from_millis(2), now);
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
            faults.record_response(&"b".into(), Duration::from_millis(ms), now);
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
        let mut faults = BrokerFaultTracker::new(true);
        faults.mark_failed(&"a".into(), now);
        faults.record_response(&"b".into(), Duration::from_secs(15), now);
        faults.record_response(&"c".into(), Duration::from_secs(20), now + Duration::from_secs(1));
        assert_eq!(faults.next_target(&targets, &mut 1, None, now), Some(0), "10 s, 30 s and 31 s");
        assert_eq!(
            faults.next_target(&targets, &mut 0, Some("c"), now),
            Some(1),
            "slow, but it answers"
        );
        faults.record_response(&"c".into(), Duration::from_millis(600), now);
        assert_eq!(faults.next_target(&targets, &mut 0, None, now), Some(2), "2 s");
    }

    #[test]
    fn by_default_a_slow_response_ends_the_avoidance_of_a_broker() {
        let now = Instant::now();
        let broker = "a".into();
        let mut faults = BrokerFaultTracker::new(false);
        assert!(faults.mark_slow_if_overdue(&broker, Duration::from_secs(3), now));
        assert!(faults.is_avoided("a", now));
        faults.record_response(&broker, Duration::from_secs(4), now);
        assert!(!faults.is_avoided("a", now));
    }
}
