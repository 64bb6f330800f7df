//! Generates a history in which a topic is deleted, and restored from the backups of several brokers.
//!
//! Its queues move once or twice, and each broker is backed up before, between or after the moves.

use super::HistoryGenerator;
use crate::driver::ClusterSetup;
use crate::history::OperatorHistory;
use crate::step::{
    HistoryBatch, HistoryBroker, HistoryStep, HistoryTopic, MetadataObject, ObjectField,
};
use ringmq_test_support::random::SeededRng;

const BATCH_MESSAGES: u32 = 12;
/// A new broker learns of a topic in this time.
const GOSSIP_MS: u64 = 2500;

impl OperatorHistory {
    /// The history of a seed, with a restore of a topic whose queues have moved.
    pub fn with_topic_restore_from_seed(seed: u64) -> OperatorHistory {
        let mut generator = HistoryGenerator::new(seed);
        generator.random = SeededRng::new(seed);
        generator.generate_topic_restore()
    }
}

impl HistoryGenerator {
    fn generate_topic_restore(mut self) -> OperatorHistory {
        use HistoryTopic::{Delay, Fifo, Normal};
        // A replica set has no backups in a history.
        let setup = ClusterSetup {
            replica_set: None,
            controller: false,
            access_control: false,
            ..self.topology.setup.clone()
        };
        self.topology.setup = setup.clone();
        let topic = *self.random.pick(&[Delay, Delay, Normal, Fifo]);
        let moves = 1 + u8::from(self.random.percent(30));
        let rebalances = self.random.percent(25);
        // If a target's backup is older than its source's, neither serves the queues that have moved.
        let are_targets_older = self.random.percent(50);
        let moves_before_backup = Vec::from_iter((0..=moves).map(|broker| {
            let drawn = self.random.between(0, moves.into()) as u8;
            if are_targets_older { moves - broker } else { drawn }
        }));
        self.topics = vec![topic];

        // A rebalance moves only to a broker that has less than its share.
        let first_brokers = if rebalances { 1 } else { moves + 1 };
        (0..first_brokers).for_each(|_| self.add_broker());
        let object = MetadataObject::Topic(topic);
        self.push(HistoryStep::Create { object, fields: vec![(ObjectField::Queues, 3)] });
        if rebalances {
            self.push(HistoryStep::Fix(topic));
            (0..moves).for_each(|_| self.add_broker());
            self.push(HistoryStep::Wait { ms: GOSSIP_MS });
        }
        for done in 0..=moves {
            self.send_to_all_queues(topic);
            if self.random.percent(40) {
                self.consume();
            }
            for (broker, _) in (0..).zip(&moves_before_backup).filter(|it| *it.1 == done) {
                self.push(HistoryStep::Backup(HistoryBroker(broker)));
            }
            if done < moves {
                self.move_to_next_broker(HistoryBroker(done), topic, rebalances);
            }
        }
        self.push(HistoryStep::Delete { object, no_trash: false });
        let mut from = Vec::from_iter(self.topology.backed_up.iter().copied());
        if self.random.percent(10) {
            from.pop();
        }
        self.push(HistoryStep::RestoreTopic { topic, from });
        OperatorHistory { setup, steps: self.steps }
    }

    /// A topic for delayed messages also gets some that stay pending.
    fn send_to_all_queues(&mut self, topic: HistoryTopic) {
        for pending in [false, true].into_iter().filter(|it| !*it || topic == HistoryTopic::Delay) {
            let numbers = self.next_number..self.next_number + BATCH_MESSAGES;
            self.next_number = numbers.end;
            let batch = HistoryBatch { topic, numbers, body_bytes: 32, keys: 1000, pending };
            self.push(HistoryStep::Send(batch));
        }
    }

    fn move_to_next_broker(&mut self, from: HistoryBroker, topic: HistoryTopic, rebalances: bool) {
        if rebalances {
            return self.push(HistoryStep::Rebalance { topic, wait: true });
        }
        let to = Some(HistoryBroker(from.0 + 1));
        self.push(HistoryStep::Retire { broker: from, to, wait: true });
        if self.topology.backed_up.contains(&from) && self.random.percent(60) {
            self.push(HistoryStep::Decommission(from));
        }
    }
}
