//! Generates a history of the days on which an application must not lose a message: failovers, restores,
//! new brokers and growth, while it sends and consumes.

use super::{GeneratorAction, HistoryGenerator};
use crate::driver::ClusterSetup;
use crate::history::OperatorHistory;
use crate::step::{
    HistoryBatch, HistoryBroker, HistoryStep, HistoryTopic, MasterEvent, MetadataObject,
    ObjectField, TRAFFIC_TOPIC,
};

const MIN_STEPS: u64 = 8;
const MAX_STEPS: u64 = 16;
/// With less, a history would hardly do more than wait.
const MIN_ACTION_WEIGHT: usize = 7;
/// The traffic fills several segments in this time.
const TRAFFIC_MS: u64 = 1200;

/// Each action, the percentage of histories that have it, and its weight in those.
const ACTIONS: [(GeneratorAction, u64, usize); 11] = [
    (HistoryGenerator::let_traffic_run, 100, 1),
    (HistoryGenerator::stop_or_start, 50, 2),
    (HistoryGenerator::add_broker, 50, 2),
    (HistoryGenerator::rebalance_traffic, 30, 2),
    (HistoryGenerator::retire, 25, 2),
    (HistoryGenerator::restore_around_move, 40, 3),
    (HistoryGenerator::back_up_and_restore, 25, 2),
    (HistoryGenerator::salvage_or_move_shard, 15, 2),
    (HistoryGenerator::run_on_empty_directory, 40, 3),
    (HistoryGenerator::grow_traffic, 35, 3),
    (HistoryGenerator::add_maintenance_step, 30, 2),
];

impl OperatorHistory {
    /// The history of a seed, with an application that sends and consumes throughout.
    pub fn under_traffic_from_seed(seed: u64) -> OperatorHistory {
        HistoryGenerator::new(seed).generate_under_traffic()
    }
}

impl HistoryGenerator {
    pub(super) fn generate_under_traffic(mut self) -> OperatorHistory {
        let HistoryGenerator { random, topology, topics, .. } = &mut self;
        let replica_set = random.percent(50).then_some(HistoryBroker(0));
        topology.setup = ClusterSetup {
            replica_set,
            controller: replica_set.is_some() && random.percent(60),
            access_control: false,
            has_traffic: true,
            has_short_default_retention: random.percent(20),
            ..topology.setup
        };
        // Other steps may delete their topic, and the traffic must go on.
        *topics = vec![HistoryTopic::Normal];
        let setup = self.topology.setup.clone();
        let mut actions = Vec::new();
        while actions.len() < MIN_ACTION_WEIGHT {
            actions = self.pick_actions(&ACTIONS);
        }
        if setup.replica_set.is_some() {
            actions.extend([HistoryGenerator::disturb_master as GeneratorAction; 10]);
        }
        for _ in 0..*self.random.pick(&[1, 2, 2, 2]) {
            self.add_broker();
        }
        if setup.has_short_default_retention {
            self.lengthen_retention();
            actions.extend([HistoryGenerator::add_broker, HistoryGenerator::rebalance_traffic]
                as [GeneratorAction; 2]);
        }
        for topic in [HistoryTopic::Normal, TRAFFIC_TOPIC] {
            let fields = vec![(ObjectField::Queues, 2)];
            self.push(HistoryStep::Create { object: MetadataObject::Topic(topic), fields });
        }
        self.let_traffic_run();
        let count = self.random.between(MIN_STEPS, MAX_STEPS) as usize;
        while self.steps.len() < count {
            self.random.pick(&actions)(&mut self);
        }
        if self.random.percent(25) {
            self.delete_and_restore_topic();
        }
        OperatorHistory { setup, steps: self.steps }
    }

    fn let_traffic_run(&mut self) {
        self.push(HistoryStep::Wait { ms: TRAFFIC_MS });
    }

    fn lengthen_retention(&mut self) {
        let brokers = self.topology.online.clone();
        if self.random.percent(30) {
            brokers.iter().for_each(|broker| self.push(HistoryStep::Backup(*broker)));
        }
        if self.random.percent(50) {
            return self.push(HistoryStep::LengthenRetention(None));
        }
        brokers.iter().for_each(|broker| self.push(HistoryStep::LengthenRetention(Some(*broker))));
    }

    fn disturb_master(&mut self) {
        use MasterEvent::{Failover, Kill, None, Stop};
        let Some(broker) = self.topology.setup.replica_set else { return };
        let event = *self.random.pick(&[Failover, Failover, Failover, Stop, Stop, Kill, None]);
        // The default `replica_lag` is between the two times.
        let slow_slave_ms =
            if event == None { 4000 } else { *self.random.pick(&[0, 0, 1000, 3000]) };
        self.push(HistoryStep::DisturbMaster { broker, slow_slave_ms, event });
    }

    fn rebalance_traffic(&mut self) {
        let wait = self.prepare_moves_and_pick_wait();
        self.push(HistoryStep::Rebalance { topic: TRAFFIC_TOPIC, wait });
        self.let_traffic_run();
    }

    /// Restores the source or the target of a move to a time before or during it.
    fn restore_around_move(&mut self) {
        self.start_all();
        let source = self.pick_online_broker();
        if self.topology.online.len() < 2 || self.random.percent(50) {
            self.add_broker();
        }
        let others = &self.topology.online - &[source].into();
        let Some(target) = self.pick_broker(others) else { return };
        let restored = if self.random.percent(75) { target } else { source };
        let retire = |wait| HistoryStep::Retire { broker: source, to: Some(target), wait };
        if self.random.percent(30) {
            self.push(HistoryStep::SetMoveRate { broker: source, bytes: 256 << 10 });
            self.push(retire(false));
        }
        self.push(HistoryStep::Backup(restored));
        self.push(retire(true));
        self.stop(restored);
        self.push(HistoryStep::Restore(restored));
        self.maybe_restart_name_servers();
        self.start(restored);
    }

    fn run_on_empty_directory(&mut self) {
        if self.topology.online.len() < 2 {
            self.add_broker();
        }
        let broker = self.pick_online_broker();
        self.stop(broker);
        self.maybe_restart_name_servers();
        let numbers = self.next_number..self.next_number + 12;
        self.next_number = numbers.end;
        let batch = HistoryBatch {
            topic: HistoryTopic::Normal,
            numbers,
            body_bytes: 32,
            keys: 7,
            pending: false,
        };
        self.push(HistoryStep::RunOnEmptyDirectory { broker, batch });
        self.maybe_restart_name_servers();
        self.start(broker);
    }

    fn delete_and_restore_topic(&mut self) {
        let topic = HistoryTopic::Normal;
        self.start_all();
        self.send();
        self.consume();
        self.topology.online.clone().into_iter().for_each(|it| self.push(HistoryStep::Backup(it)));
        self.push(HistoryStep::Delete { object: MetadataObject::Topic(topic), no_trash: false });
        let from = Vec::from_iter(&self.topology.backed_up & &self.topology.online);
        self.push(HistoryStep::RestoreTopic { topic, from });
    }

    fn maybe_restart_name_servers(&mut self) {
        if self.random.percent(50) {
            self.push(HistoryStep::RestartNameServers);
        }
    }

    fn grow_traffic(&mut self) {
        // Each growth doubles the queues.
        if self.steps.iter().filter(|it| **it == HistoryStep::GrowInOrder).count() < 2 {
            self.start_all();
            self.push(HistoryStep::GrowInOrder);
            self.let_traffic_run();
        }
    }
}
