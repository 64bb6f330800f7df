//! Chooses the broker of each queue: pure functions.
//!
//! Producers spread a topic's messages evenly over its queues. So traffic per shard is even when each
//! broker has a share of every topic's queues that matches its shards. Within those shares, stored
//! bytes are evened out.

/// An empty queue counts as this many bytes, so that empty ones are spread too.
const QUEUE_BASE_BYTES: u64 = 1 << 20;
/// A broker may have this much more than the average, per shard.
const MAX_LOAD_TO_AVERAGE_RATIO: f64 = 1.1;

/// A queue that may move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MovableQueue {
    /// Index of the broker that hosts the queue.
    pub(super) broker_index: usize,
    pub(super) bytes: u64,
}

#[derive(Debug)]
pub(super) struct QueueBalancer {
    /// Number of shards of each broker; 0: it gets no queues.
    shard_count_by_broker: Vec<u64>,
    bytes_by_broker: Vec<u64>,
    /// The queues of each topic, on each broker in the order of their numbers.
    pub(super) queues_by_topic: Vec<Vec<MovableQueue>>,
}

impl QueueBalancer {
    /// At least one broker must have shards.
    pub(super) fn new(shards: Vec<u64>, topics: Vec<Vec<MovableQueue>>) -> QueueBalancer {
        let mut loads = vec![0; shards.len()];
        topics
            .iter()
            .flatten()
            .for_each(|item| loads[item.broker_index] += item.bytes + QUEUE_BASE_BYTES);
        QueueBalancer {
            shard_count_by_broker: shards,
            bytes_by_broker: loads,
            queues_by_topic: topics,
        }
    }

    /// Moves all queues off a broker. Those of a topic for which `keeps_topic_together` holds stay with each other.
    pub(super) fn evacuate(&mut self, host: usize, keeps_topic_together: impl Fn(usize) -> bool) {
        for topic in 0..self.queues_by_topic.len() {
            let mut to = None;
            while let Some(at) =
                self.queues_by_topic[topic].iter().position(|it| it.broker_index == host)
            {
                to = to
                    .filter(|_| keeps_topic_together(topic))
                    .or_else(|| self.most_underloaded_broker(topic));
                let Some(to) = to else { return };
                self.assign(topic, at, to);
            }
        }
    }

    /// Evens out the brokers that have shards.
    pub(super) fn even_out(&mut self) {
        for topic in 0..self.queues_by_topic.len() {
            while let Some(to) = self.most_underloaded_broker(topic) {
                let excess = self.excess_queues_by_broker(topic);
                let Some(from) =
                    self.eligible_brokers().max_by(|a, b| excess[*a].total_cmp(&excess[*b]))
                else {
                    break;
                };
                // The highest numbers leave first, so the numbers that stay have no gaps.
                let last =
                    self.queues_by_topic[topic].iter().rposition(|it| it.broker_index == from);
                match last.filter(|_| excess[from] >= 1.0 || excess[to] <= -1.0) {
                    Some(at) => self.assign(topic, at, to),
                    None => break,
                }
            }
        }
        while self.move_queue_off_fullest_broker().is_some() {}
    }

    /// Moves a queue from the fullest broker to the emptiest. If that would violate the topic's
    /// shares, a smaller queue goes the other way.
    fn move_queue_off_fullest_broker(&mut self) -> Option<()> {
        let by_load = |a: &usize, b: &usize| {
            self.load_per_shard(*a, 0).total_cmp(&self.load_per_shard(*b, 0))
        };
        let from = self.eligible_brokers().max_by(by_load)?;
        let to = self.eligible_brokers().min_by(by_load)?;
        let total: u64 = self.eligible_brokers().map(|host| self.bytes_by_broker[host]).sum();
        if self.load_per_shard(from, 0)
            <= MAX_LOAD_TO_AVERAGE_RATIO * total as f64
                / self.shard_count_by_broker.iter().sum::<u64>() as f64
        {
            return None;
        }
        let mut best = None;
        for (topic, items) in self.queues_by_topic.iter().enumerate() {
            let excess = self.excess_queues_by_broker(topic);
            let on = |host| (0..items.len()).filter(move |at| items[*at].broker_index == host);
            let back = match on(to).min_by_key(|at| items[*at].bytes) {
                _ if excess[from] > 0.0 && excess[to] < 0.0 => None,
                None => continue,
                smallest => smallest,
            };
            for at in on(from) {
                let returned = back.map_or(0, |back| items[back].bytes + QUEUE_BASE_BYTES);
                let gain = (items[at].bytes + QUEUE_BASE_BYTES).saturating_sub(returned);
                // An exchange of similar queues would copy much for little.
                if gain > returned
                    && self.load_per_shard(to, gain) * MAX_LOAD_TO_AVERAGE_RATIO.sqrt()
                        < self.load_per_shard(from, 0)
                {
                    best = best.max(Some((gain, topic, at, back)));
                }
            }
        }
        let (_, topic, at, back) = best?;
        self.assign(topic, at, to);
        back.into_iter().for_each(|back| self.assign(topic, back, from));
        Some(())
    }

    fn eligible_brokers(&self) -> impl Iterator<Item = usize> {
        (0..self.shard_count_by_broker.len()).filter(|host| self.shard_count_by_broker[*host] > 0)
    }

    fn load_per_shard(&self, host: usize, extra_bytes: u64) -> f64 {
        (self.bytes_by_broker[host] + extra_bytes) as f64 / self.shard_count_by_broker[host] as f64
    }

    /// How many queues of a topic each broker has beyond its share.
    fn excess_queues_by_broker(&self, topic: usize) -> Vec<f64> {
        let mut counts = vec![0_u64; self.shard_count_by_broker.len()];
        self.queues_by_topic[topic].iter().for_each(|item| counts[item.broker_index] += 1);
        let queues: u64 = self.eligible_brokers().map(|host| counts[host]).sum();
        let total = self.shard_count_by_broker.iter().sum::<u64>() as f64;
        counts
            .iter()
            .zip(&self.shard_count_by_broker)
            .map(|(count, shards)| *count as f64 - (queues * shards) as f64 / total)
            .collect()
    }

    fn most_underloaded_broker(&self, topic: usize) -> Option<usize> {
        let excess = self.excess_queues_by_broker(topic);
        self.eligible_brokers().min_by(|a, b| {
            excess[*a]
                .total_cmp(&excess[*b])
                .then(self.load_per_shard(*a, 0).total_cmp(&self.load_per_shard(*b, 0)))
        })
    }

    fn assign(&mut self, topic: usize, queue_index: usize, host: usize) {
        let item = &mut self.queues_by_topic[topic][queue_index];
        self.bytes_by_broker[item.broker_index] -= item.bytes + QUEUE_BASE_BYTES;
        self.bytes_by_broker[host] += item.bytes + QUEUE_BASE_BYTES;
        item.broker_index = host;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::placement::mix_bits;

    fn queues(host: usize, count: usize, bytes: u64) -> Vec<MovableQueue> {
        vec![MovableQueue { broker_index: host, bytes }; count]
    }

    fn balanced(shards: &[u64], topics: Vec<Vec<MovableQueue>>) -> QueueBalancer {
        let mut balance = QueueBalancer::new(shards.to_vec(), topics);
        balance.even_out();
        balance
    }

    fn queue_counts_by_broker(balance: &QueueBalancer) -> Vec<usize> {
        let on = |host| {
            balance.queues_by_topic.iter().flatten().filter(|it| it.broker_index == host).count()
        };
        (0..balance.shard_count_by_broker.len()).map(on).collect()
    }

    #[test]
    fn brokers_get_queues_by_their_shards_and_the_first_ones_stay() {
        let balance = balanced(&[2, 4, 2, 0], vec![queues(0, 8, 1 << 30)]);
        assert_eq!(queue_counts_by_broker(&balance), [2, 4, 2, 0]);
        assert_eq!(balance.queues_by_topic[0][..2], queues(0, 2, 1 << 30));
    }

    #[test]
    fn topics_of_one_queue_are_spread() {
        assert_eq!(
            queue_counts_by_broker(&balanced(&[1, 1, 1], vec![queues(0, 1, 0); 6])),
            [2, 2, 2]
        );
    }

    #[test]
    fn queues_with_a_backlog_are_swapped_with_empty_ones() {
        let balance = balanced(&[1, 1], vec![[queues(0, 4, 1 << 30), queues(1, 4, 0)].concat()]);
        assert_eq!(
            (queue_counts_by_broker(&balance), balance.bytes_by_broker[0]),
            (vec![4, 4], balance.bytes_by_broker[1])
        );
    }

    #[test]
    fn an_evacuated_broker_is_empty_and_no_other_queue_moves() {
        let topics = vec![[queues(0, 4, 0), queues(1, 2, 0)].concat(), queues(0, 8, 0)];
        let mut balance = QueueBalancer::new(vec![0, 1, 1], topics);
        balance.evacuate(0, |topic| topic == 1);
        assert_eq!(
            (queue_counts_by_broker(&balance), &balance.queues_by_topic[0][4..]),
            (vec![0, 11, 3], &queues(1, 2, 0)[..])
        );
    }

    #[test]
    fn a_second_plan_is_empty() {
        for seed in 0..300 {
            let mut state = seed;
            let mut below = |n: u64| {
                state = mix_bits(state + 1);
                state % n
            };
            let shards: Vec<u64> = (0..2 + below(4)).map(|_| 1 + below(8)).collect();
            let mut topics = vec![Vec::new(); 1 + below(6) as usize];
            for topic in &mut topics {
                topic.extend((0..1 + below(20)).map(|_| MovableQueue {
                    broker_index: below(2) as usize,
                    bytes: 1 << below(34),
                }));
            }
            let first = balanced(&shards, topics);
            assert!(
                (0..first.queues_by_topic.len())
                    .flat_map(|it| first.excess_queues_by_broker(it))
                    .all(|it| it.abs() < 1.0)
            );
            assert_eq!(
                balanced(&shards, first.queues_by_topic.clone()).queues_by_topic,
                first.queues_by_topic,
                "seed {seed}"
            );
        }
    }
}
