//! Generates a history from a seed.
//!
//! A history has few objects and only some kinds of action, so that its steps interact ("Swarm
//! Testing", Groce et al., 2012). The generator assumes that every command succeeds.

mod second_site;
mod topic_restore;
mod under_traffic;

use crate::driver::{ClusterSetup, MAX_BROKERS, StepStatus};
use crate::history::OperatorHistory;
use crate::step::{
    FieldValues, HistoryBatch, HistoryBroker, HistoryGroup, HistoryStep, HistoryTopic,
    MessageNumber, MetadataObject, ObjectField, SHORT_RETENTION_S,
};
use crate::topology::{ClusterTopology, HistoryBrokers};
use ringmq_test_support::random::SeededRng;
use ringmq_test_support::settings::SeedSettings;

const MIN_STEPS: u64 = 14;
const MAX_STEPS: u64 = 26;
const DAY_S: u64 = 86_400;
const LARGE_BODY_BYTES: u32 = 16 << 10;
const ACL_COUNT: u8 = 4;
/// Seeds that are multiples of this have orderly groups. A random draw would change the histories
/// of the seeds that tests name.
const ORDERLY_SEED_INTERVAL: u64 = 9;
/// Likewise, one broker has [`MANY_SHARDS`] in the seeds that leave this remainder.
const MANY_SHARDS_SEED_REMAINDER: u64 = 12;
const MANY_SHARDS_SEED_INTERVAL: u64 = 17;
/// More than a topic has queues, so that some shards stay empty.
const MANY_SHARDS: u16 = 16;

type GeneratorAction = fn(&mut HistoryGenerator);

/// Each action, the percentage of histories that have it, and its weight in those.
const ACTIONS: [(GeneratorAction, u64, usize); 19] = [
    (HistoryGenerator::send, 100, 5),
    (HistoryGenerator::swap_online_brokers, 40, 3),
    (HistoryGenerator::let_broker_miss_change, 60, 6),
    (HistoryGenerator::retire_all_for_new_broker, 15, 10),
    (HistoryGenerator::stop_or_start, 60, 2),
    (HistoryGenerator::add_broker, 40, 1),
    (HistoryGenerator::alter_topic, 60, 5),
    (HistoryGenerator::create_or_delete_topic, 45, 3),
    (HistoryGenerator::consume, 60, 3),
    (HistoryGenerator::change_group, 30, 3),
    (HistoryGenerator::move_queues, 40, 3),
    (HistoryGenerator::retire, 40, 2),
    (HistoryGenerator::back_up_and_restore, 25, 4),
    (HistoryGenerator::salvage_or_move_shard, 15, 5),
    (HistoryGenerator::add_message_admin_step, 35, 2),
    (HistoryGenerator::add_dead_letter_steps, 10, 12),
    (HistoryGenerator::change_function, 10, 4),
    (HistoryGenerator::add_maintenance_step, 35, 5),
    (HistoryGenerator::wait, 50, 1),
];

struct HistoryGenerator {
    random: SeededRng,
    topology: ClusterTopology,
    topics: Vec<HistoryTopic>,
    groups: Vec<HistoryGroup>,
    has_orderly_groups: bool,
    /// The percentage of starts that use the last release.
    last_release_start_percent: u64,
    next_number: MessageNumber,
    steps: Vec<HistoryStep>,
}

impl OperatorHistory {
    /// The history of a seed.
    pub fn from_seed(seed: u64) -> OperatorHistory {
        HistoryGenerator::new(seed).generate()
    }

    /// A history with servers or clients of the last release, and with upgrades and rollbacks.
    pub fn mixed_versions_from_seed(seed: u64) -> OperatorHistory {
        let mut generator = HistoryGenerator::new(seed);
        let HistoryGenerator {
            random, topology, last_release_start_percent: released_percent, ..
        } = &mut generator;
        *released_percent = *random.pick(&[0, 50, 50, 50]);
        topology.setup.released_client = *released_percent == 0 || random.percent(30);
        topology.setup.released_name_server = random.percent(30);
        generator.generate()
    }
}

impl HistoryGenerator {
    fn new(seed: u64) -> HistoryGenerator {
        let mut random = SeededRng::new(seed);
        let replica_set = random.percent(10).then(|| HistoryBroker(random.below(2) as u8));
        let mut setup = ClusterSetup {
            shards: std::array::from_fn(|_| random.between(1, 2) as u16),
            settings: SeedSettings::of(seed),
            has_async_master: !SeedSettings::of(seed).is_default() && seed % 4 == 3,
            replica_set,
            controller: replica_set.is_some() && random.percent(50),
            access_control: random.percent(12),
            // A draw from `random` would change the histories of the seeds that tests name.
            backup_fault_seed: SeededRng::new(!seed).percent(40).then_some(seed),
            ..ClusterSetup::default()
        };
        if seed % MANY_SHARDS_SEED_INTERVAL == MANY_SHARDS_SEED_REMAINDER {
            setup.shards[(seed / MANY_SHARDS_SEED_INTERVAL % 2) as usize] = MANY_SHARDS;
        }
        let count = if random.percent(25) { 2 } else { 1 };
        let mut topics: Vec<HistoryTopic> =
            (0..count).map(|_| *random.pick(&HistoryTopic::ALL)).collect();
        topics.dedup();
        HistoryGenerator {
            groups: (0..random.between(1, 2)).map(|_| *random.pick(&HistoryGroup::ALL)).collect(),
            random,
            topology: ClusterTopology::new(&setup),
            topics,
            has_orderly_groups: seed.is_multiple_of(ORDERLY_SEED_INTERVAL),
            last_release_start_percent: 0,
            next_number: 0,
            steps: Vec::new(),
        }
    }

    fn generate(mut self) -> OperatorHistory {
        let setup = self.topology.setup.clone();
        let mut actions = self.pick_actions(&ACTIONS);
        self.push(HistoryStep::Start {
            broker: HistoryBroker(0),
            released: self.last_release_start_percent > 0,
        });
        for _ in 0..*self.random.pick(&[0, 1, 1, 1, 1, 2]) {
            self.add_broker();
        }
        for topic in self.topics.clone() {
            self.create_topic(topic);
        }
        if self.random.percent(40) {
            self.consume();
        }
        if setup.access_control {
            self.push(HistoryStep::Create { object: MetadataObject::User, fields: Vec::new() });
            actions.extend([HistoryGenerator::change_user as GeneratorAction; 10]);
        }
        if self.has_orderly_groups {
            self.groups.push(HistoryGroup::Pop);
            actions.extend([HistoryGenerator::change_group as GeneratorAction; 5]);
            actions.extend([HistoryGenerator::consume as GeneratorAction; 2]);
        }
        if setup.replica_set.is_some() {
            actions.extend([HistoryGenerator::change_replica_set as GeneratorAction; 3]);
        }
        if self.last_release_start_percent > 0 {
            actions.extend([HistoryGenerator::upgrade as GeneratorAction; 2]);
        }
        let count = self.random.between(MIN_STEPS, MAX_STEPS) as usize;
        while self.steps.len() < count {
            self.random.pick(&actions)(&mut self);
        }
        self.add_follow_ups();
        OperatorHistory { setup, steps: self.steps }
    }

    /// Draws the kinds of action of this history, each as often as its weight.
    fn pick_actions(&mut self, all: &[(GeneratorAction, u64, usize)]) -> Vec<GeneratorAction> {
        let picked = all.iter().filter(|(_, percent, _)| self.random.percent(*percent));
        picked.flat_map(|(action, _, weight)| vec![*action; *weight]).collect()
    }

    /// Adds commands that succeed only after certain others, and so rarely by chance.
    fn add_follow_ups(&mut self) {
        let key = |value| HistoryStep::Alter {
            object: MetadataObject::User,
            fields: vec![(ObjectField::AccessKey(0), value)],
            only_on: None,
        };
        if self.steps.contains(&key(1)) && self.random.percent(50) {
            self.push(key(0));
        }
        let moves = |step: &HistoryStep| {
            matches!(step, HistoryStep::Rebalance { .. } | HistoryStep::Retire { .. })
        };
        // Emptying the trash would excuse any loss that these steps cause.
        let needs_trash = |step: &HistoryStep| {
            matches!(step, HistoryStep::Delete { .. } | HistoryStep::Restore(_))
        };
        if self.steps.iter().any(moves) && !self.steps.iter().any(needs_trash) {
            let topic = self.pick_topic();
            self.start_all();
            self.push_one_of(&[HistoryStep::EmptyTrash(topic), HistoryStep::Grow(topic)]);
        }
    }

    fn push(&mut self, step: HistoryStep) {
        if self.topology.allows(&step) {
            self.topology.apply(&step, &StepStatus::Done);
            self.steps.push(step);
        }
    }

    fn push_one_of(&mut self, steps: &[HistoryStep]) {
        let step = self.random.pick(steps).clone();
        self.push(step);
    }

    fn pick_topic(&mut self) -> HistoryTopic {
        *self.random.pick(&self.topics)
    }

    fn pick_broker(&mut self, brokers: HistoryBrokers) -> Option<HistoryBroker> {
        brokers.iter().nth(self.random.index(brokers.len())).copied()
    }

    fn pick_online_broker(&mut self) -> HistoryBroker {
        self.pick_broker(self.topology.online.clone()).expect("every action leaves a broker online")
    }

    fn pick_value(&mut self, field: ObjectField) -> (ObjectField, u64) {
        let value = match field {
            ObjectField::Queues => self.random.between(1, 3),
            ObjectField::Retention if self.random.percent(30) => SHORT_RETENTION_S,
            ObjectField::Retention => self.random.between(4, 60) * DAY_S,
            ObjectField::RetentionBytes => *self.random.pick(&[600_000, 700_000, 1_400_000]),
            ObjectField::Flush => self.random.between(1, 2),
            ObjectField::MaxAttempts | ObjectField::Module => self.random.between(20, 99),
            ObjectField::Acl(_) | ObjectField::AccessKey(_) | ObjectField::Orderly => {
                u64::from(self.random.percent(60))
            }
            ObjectField::SendRate
            | ObjectField::ConsumeRate
            | ObjectField::MaxConnections
            | ObjectField::MaxTopics => self.random.between(5000, 9999),
        };
        (field, value)
    }

    fn pick_field(&mut self, fields: &[ObjectField]) -> FieldValues {
        let field = *self.random.pick(fields);
        vec![self.pick_value(field)]
    }

    fn start(&mut self, broker: HistoryBroker) {
        if self.random.percent(self.last_release_start_percent) {
            self.push(HistoryStep::Start { broker, released: true });
        }
        self.push(HistoryStep::Start { broker, released: false });
    }

    fn stop(&mut self, broker: HistoryBroker) {
        let kill = self.random.percent(30);
        self.push(HistoryStep::Stop { broker, kill });
    }

    fn add_broker(&mut self) {
        let count = self.topology.existing().len() + self.topology.decommissioned.len();
        if count < MAX_BROKERS {
            self.start(HistoryBroker(count as u8));
        }
    }

    fn stop_or_start(&mut self) {
        match self.pick_broker(self.topology.stopped.clone()) {
            Some(broker) => self.start(broker),
            None => self.swap_online_brokers(),
        }
    }

    /// Stops a broker or, if one is stopped, lets that one run alone.
    fn swap_online_brokers(&mut self) {
        if let Some(next) = self.pick_broker(self.topology.stopped.clone()) {
            for broker in self.topology.online.clone() {
                self.stop(broker);
            }
            return self.start(next);
        }
        let broker = self.pick_online_broker();
        self.stop(broker);
        if self.topology.online.is_empty() {
            self.add_broker();
        }
        if self.topology.online.is_empty() {
            self.start(broker);
        }
    }

    fn upgrade(&mut self) {
        if self.random.percent(60) {
            let broker = self.pick_online_broker();
            self.stop(broker);
            return self.start(broker);
        }
        self.push(HistoryStep::RestartNameServers);
        for broker in self.topology.with_unfinalized_upgrade.clone() {
            self.stop(broker);
            self.push(HistoryStep::Start { broker, released: false });
        }
        self.push(HistoryStep::Finalize);
    }

    /// Adds a random change of the cluster's metadata.
    fn change_metadata(&mut self) {
        match self.random.below(8) {
            _ if self.topology.setup.access_control && self.random.percent(50) => {
                self.change_user()
            }
            0..=2 => self.create_or_delete_topic(),
            3..=5 => self.alter_topic(),
            6 => self.change_group(),
            _ => self.consume(),
        }
    }

    /// A broker misses a change, and is used before it meets one that knows of it. Independent draws
    /// would hardly ever give this order.
    fn let_broker_miss_change(&mut self) {
        if self.topology.existing().len() < 2 {
            self.add_broker();
        }
        if self.topology.stopped.is_empty() {
            self.swap_online_brokers();
        }
        self.change_metadata();
        if self.random.percent(40) {
            self.send();
        }
        self.swap_online_brokers();
        for _ in 0..self.random.between(1, 2) {
            if self.random.percent(60) { self.send() } else { self.change_metadata() }
        }
        if self.random.percent(60) {
            self.start_all();
        }
    }

    fn start_all(&mut self) {
        for broker in self.topology.stopped.clone() {
            self.start(broker);
        }
    }

    fn back_up_and_restore(&mut self) {
        if self.topology.backed_up.is_disjoint(&self.topology.existing()) {
            self.send();
            for broker in self.topology.existing() {
                self.push(HistoryStep::Backup(broker));
            }
            if self.random.percent(35) { self.move_queues() } else { self.change_metadata() }
        }
        for broker in &self.topology.backed_up & &self.topology.existing() {
            if self.random.percent(60) {
                self.stop(broker);
                self.push(HistoryStep::Restore(broker));
                self.start(broker);
            }
        }
    }

    fn salvage_or_move_shard(&mut self) {
        let broker = self.pick_online_broker();
        let lost_shard = self.random.below(2) as u16;
        self.stop(broker);
        let salvage = HistoryStep::Salvage { broker, lost_shard };
        self.push_one_of(&[salvage.clone(), salvage, HistoryStep::MoveShard(broker)]);
        self.start(broker);
    }

    fn wait(&mut self) {
        let ms = *self.random.pick(&[300, 1200, 2500]);
        self.push(HistoryStep::Wait { ms });
    }

    fn add_maintenance_step(&mut self) {
        let broker = self.pick_online_broker();
        let topic = self.pick_topic();
        let mut steps = vec![HistoryStep::RestartNameServers; 3];
        steps.extend([
            HistoryStep::Drain(broker),
            HistoryStep::EmptyTrash(topic),
            HistoryStep::Finalize,
        ]);
        steps.extend(self.topology.drained.iter().copied().map(HistoryStep::Undrain));
        steps.extend(self.topology.stopped.iter().copied().map(HistoryStep::Forget));
        self.push_one_of(&steps);
    }

    fn change_replica_set(&mut self) {
        let Some(broker) = self.topology.setup.replica_set else { return };
        let steps = [
            HistoryStep::Failover,
            HistoryStep::Failover,
            HistoryStep::ContinueAlone,
            HistoryStep::RepairSlave,
        ];
        self.push_one_of(&steps.map(|step| step(broker)));
    }

    fn create_topic(&mut self, topic: HistoryTopic) {
        let mut fields = vec![self.pick_value(ObjectField::Queues)];
        match self.random.below(5) {
            0 => fields.push((ObjectField::Retention, SHORT_RETENTION_S)),
            1 => fields.push(self.pick_value(ObjectField::RetentionBytes)),
            2 => fields.extend(self.pick_field(&[ObjectField::Retention, ObjectField::Flush])),
            _ => {}
        }
        self.push(HistoryStep::Create { object: MetadataObject::Topic(topic), fields });
    }

    fn create_or_delete_topic(&mut self) {
        let topic = self.pick_topic();
        let deletes = self.random.percent(75);
        if deletes {
            let no_trash = self.random.percent(10);
            self.push(HistoryStep::Delete { object: MetadataObject::Topic(topic), no_trash });
        }
        if !deletes || self.random.percent(75) {
            self.create_topic(topic);
        }
    }

    fn alter_topic(&mut self) {
        use ObjectField::{ConsumeRate, Flush, Queues, Retention, RetentionBytes, SendRate};
        let object = MetadataObject::Topic(self.pick_topic());
        let only_on = self.random.percent(20).then(|| self.pick_online_broker());
        let fields = match only_on {
            Some(_) => self.pick_field(&[Queues, SendRate]),
            None if self.random.percent(50) => self.pick_field(&[Retention]),
            None => self.pick_field(&[Queues, RetentionBytes, Flush, SendRate, ConsumeRate]),
        };
        self.push(HistoryStep::Alter { object, fields, only_on });
    }

    /// The number of bytes that fills a topic to nine tenths of its size limit, if it has one.
    fn bytes_to_nearly_fill_topic(&self, topic: HistoryTopic) -> Option<u64> {
        let mut limit = None;
        let mut sent = 0;
        for step in
            self.steps.iter().filter(|step| step.objects() == [MetadataObject::Topic(topic)])
        {
            match step {
                HistoryStep::Send(batch) => {
                    sent += batch.numbers.len() as u64 * u64::from(batch.body_bytes)
                }
                HistoryStep::Create { fields, .. } | HistoryStep::Alter { fields, .. } => {
                    limit = fields.iter().find(|it| it.0 == ObjectField::RetentionBytes).or(limit);
                }
                _ => {}
            }
        }
        limit.map(|(_, bytes)| (bytes * 9 / 10).saturating_sub(sent))
    }

    fn send(&mut self) {
        let topic = self.pick_topic();
        let pending = matches!(topic, HistoryTopic::Delay | HistoryTopic::Transaction)
            && self.random.percent(35);
        // Large batches fill segments, without which nothing expires.
        let large = match self.bytes_to_nearly_fill_topic(topic) {
            _ if pending => 0,
            Some(bytes) if self.random.percent(80) => bytes / u64::from(LARGE_BODY_BYTES),
            _ if self.random.percent(30) => self.random.between(10, 30),
            _ => 0,
        };
        let count = if large > 0 { large } else { self.random.between(4, 12) };
        let numbers = self.next_number..self.next_number + count as u32;
        self.next_number = numbers.end;
        let body_bytes = if large > 0 { LARGE_BODY_BYTES } else { 32 };
        let keys = *self.random.pick(&[1, 7, 7, 1000]);
        self.push(HistoryStep::Send(HistoryBatch { topic, numbers, body_bytes, keys, pending }));
        if pending && self.random.percent(25) {
            self.push(HistoryStep::Discard(topic));
        }
    }

    fn consume(&mut self) {
        let group = *self.random.pick(&self.groups);
        let topic = self.pick_topic();
        let max = *self.random.pick(&[3, 1000]);
        self.push(HistoryStep::Consume { group, topic, max, reject: false });
    }

    fn change_group(&mut self) {
        let group = *self.random.pick(&self.groups);
        let object = MetadataObject::Group(group);
        let topic = self.pick_topic();
        let fields = if self.has_orderly_groups && self.random.percent(70) {
            vec![self.pick_value(ObjectField::Orderly)]
        } else {
            self.pick_field(&[ObjectField::MaxAttempts, ObjectField::ConsumeRate])
        };
        if !self.steps.iter().any(|step| step.objects().contains(&object)) {
            let consume = HistoryStep::Consume { group, topic, max: 3, reject: false };
            return self.push_one_of(&[HistoryStep::Create { object, fields }, consume]);
        }
        let step = match self.random.below(9) {
            0 => HistoryStep::Create { object, fields },
            1 => HistoryStep::Delete { object, no_trash: false },
            2 => HistoryStep::DeleteOffsets { group, topic },
            3..=5 => HistoryStep::Reset { group, topic, to_last: self.random.percent(50) },
            _ => HistoryStep::Alter { object, fields, only_on: None },
        };
        self.push(step);
    }

    fn add_message_admin_step(&mut self) {
        let topic = self.pick_topic();
        let mut steps = vec![HistoryStep::Purge(topic), HistoryStep::Resend(topic)];
        match topic {
            HistoryTopic::Delay => steps.extend(vec![HistoryStep::Discard(topic); 3]),
            HistoryTopic::Transaction => {
                steps.extend([HistoryStep::Discard(topic), HistoryStep::Commit])
            }
            _ => {}
        }
        self.push_one_of(&steps);
    }

    fn add_dead_letter_steps(&mut self) {
        let reject = HistoryStep::Consume {
            group: HistoryGroup::Pop,
            topic: self.pick_topic(),
            max: 3,
            reject: true,
        };
        if !self.steps.contains(&reject) {
            self.push(reject.clone());
            self.send();
            return self.push(reject);
        }
        self.push_one_of(&[
            reject,
            HistoryStep::RetryDeadLetters,
            HistoryStep::ResendDeadLetters,
            HistoryStep::DiscardDeadLetters,
        ]);
    }

    fn change_user(&mut self) {
        let object = MetadataObject::User;
        let acl = ObjectField::Acl(self.random.below(ACL_COUNT.into()) as u8);
        let fields = match self.random.below(12) {
            0 => {
                self.push(HistoryStep::Delete { object, no_trash: false });
                let create = HistoryStep::Create {
                    object,
                    fields: self.pick_field(&[ObjectField::MaxTopics]),
                };
                return self.push_one_of(&[create, HistoryStep::RestartNameServers]);
            }
            1 => return self.push(HistoryStep::ChangePassword),
            2 | 3 => (0..ACL_COUNT).map(|number| (ObjectField::Acl(number), 1)).collect(),
            4 | 5 => self.pick_field(&[ObjectField::MaxConnections, ObjectField::MaxTopics]),
            _ => self.pick_field(&[acl, ObjectField::AccessKey(0)]),
        };
        self.push(HistoryStep::Alter { object, fields, only_on: None });
    }

    fn change_function(&mut self) {
        let object = MetadataObject::Function;
        let deploy =
            HistoryStep::Create { object, fields: self.pick_field(&[ObjectField::Module]) };
        self.push_one_of(&[
            deploy.clone(),
            deploy,
            HistoryStep::Delete { object, no_trash: false },
        ]);
    }

    /// Adds the steps that precede a move. Returns whether the command is to wait for its moves,
    /// which wait for open transactions.
    fn prepare_moves_and_pick_wait(&mut self) -> bool {
        if self.random.percent(80) {
            self.start_all();
        }
        if (&self.topology.online - &self.topology.drained).len() < 2 || self.random.percent(40) {
            self.add_broker();
        }
        let wait = self.random.percent(70);
        if wait && self.topics.contains(&HistoryTopic::Transaction) {
            self.push(HistoryStep::Commit);
        }
        if !wait && self.random.percent(50) {
            let broker = self.pick_online_broker();
            self.push(HistoryStep::SetMoveRate { broker, bytes: 256 << 10 });
        }
        wait
    }

    fn move_queues(&mut self) {
        let topic = self.pick_topic();
        match self.random.below(6) {
            0 => self.push(HistoryStep::Fix(topic)),
            1 => self.push(HistoryStep::Grow(topic)),
            _ => {
                let wait = self.prepare_moves_and_pick_wait();
                self.push(HistoryStep::Rebalance { topic, wait });
                self.maybe_cancel_moves(wait);
            }
        }
    }

    fn maybe_cancel_moves(&mut self, has_waited: bool) {
        if !has_waited && self.random.percent(30) {
            self.push(HistoryStep::CancelMoves);
        }
    }

    /// Retires all brokers in favour of a new one.
    fn retire_all_for_new_broker(&mut self) {
        self.start_all();
        let old = self.topology.online.clone();
        self.add_broker();
        let Some(new) = self.pick_broker(&self.topology.online - &old) else { return };
        if self.topics.contains(&HistoryTopic::Transaction) {
            self.push(HistoryStep::Commit);
        }
        for broker in old {
            self.push(HistoryStep::Retire { broker, to: Some(new), wait: true });
            self.push(HistoryStep::Decommission(broker));
        }
    }

    fn retire(&mut self) {
        let broker = self.pick_online_broker();
        let wait = self.prepare_moves_and_pick_wait();
        let to = Some(self.pick_online_broker()).filter(|to| *to != broker);
        self.push(HistoryStep::Retire { broker, to, wait });
        self.maybe_cancel_moves(wait);
        if self.random.percent(75) {
            self.push(HistoryStep::Decommission(broker));
        }
        if self.random.percent(40) {
            self.push(HistoryStep::Forget(broker));
        }
    }
}
