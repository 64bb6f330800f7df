//! Draws a history from a seed.
//!
//! A history has few objects and only some kinds of action, so that its steps meet each other
//! ("Swarm Testing", Groce et al., 2012). The generator assumes that every command succeeds.

use crate::driver::{BROKERS_MAX, Setup, Status};
use crate::history::History;
use crate::random::Random;
use crate::step::{
    Batch, Broker, Field, Fields, Group, MessageNumber, Object, SHORT_RETENTION_S, Step, Topic,
};
use crate::topology::{Brokers, Topology};

const STEPS_MIN: u64 = 14;
const STEPS_MAX: u64 = 26;
const DAY_S: u64 = 86_400;
const LARGE_BODY_BYTES: u32 = 16 << 10;
const ACLS: u8 = 4;
/// Multiples of this have orderly groups. A draw would change the histories of the seeds that tests name.
const ORDERLY_SEEDS: u64 = 9;

type Action = fn(&mut Generator);

/// Each action, the percentage of histories that have it, and its weight in those.
const ACTIONS: [(Action, u64, usize); 19] = [
    (Generator::send, 100, 5),
    (Generator::take_turns, 40, 3),
    (Generator::miss_change, 60, 6),
    (Generator::replace_hosts, 15, 10),
    (Generator::stop_or_start, 60, 2),
    (Generator::add_broker, 40, 1),
    (Generator::alter_topic, 60, 5),
    (Generator::create_or_delete_topic, 45, 3),
    (Generator::consume, 60, 3),
    (Generator::change_group, 30, 3),
    (Generator::move_queues, 40, 3),
    (Generator::retire, 40, 2),
    (Generator::back_up_and_restore, 25, 4),
    (Generator::change_disk, 15, 5),
    (Generator::handle_messages, 35, 2),
    (Generator::handle_dead_letters, 10, 12),
    (Generator::change_function, 10, 4),
    (Generator::maintain, 35, 5),
    (Generator::wait, 50, 1),
];

struct Generator {
    random: Random,
    topology: Topology,
    topics: Vec<Topic>,
    groups: Vec<Group>,
    has_orderly: bool,
    /// The percentage of starts that use the last release.
    released_percent: u64,
    next_number: MessageNumber,
    steps: Vec<Step>,
}

impl History {
    /// The history of a seed.
    pub fn draw(seed: u64) -> History {
        Generator::new(seed).generate()
    }

    /// A history with servers or clients of the last release, and with upgrades and rollbacks.
    pub fn draw_mixed(seed: u64) -> History {
        let mut generator = Generator::new(seed);
        let Generator { random, topology, released_percent, .. } = &mut generator;
        *released_percent = *random.pick(&[0, 50, 50, 50]);
        topology.setup.released_client = *released_percent == 0 || random.percent(30);
        topology.setup.released_name_server = random.percent(30);
        generator.generate()
    }
}

impl Generator {
    fn new(seed: u64) -> Generator {
        let mut random = Random::new(seed);
        let replica_set = random.percent(10).then(|| Broker(random.below(2) as u8));
        let setup = Setup {
            shards: std::array::from_fn(|_| random.between(1, 2) as u16),
            replica_set,
            controller: replica_set.is_some() && random.percent(50),
            access_control: random.percent(12),
            ..Setup::default()
        };
        let count = if random.percent(25) { 2 } else { 1 };
        let mut topics: Vec<Topic> = (0..count).map(|_| *random.pick(&Topic::ALL)).collect();
        topics.dedup();
        Generator {
            groups: (0..random.between(1, 2)).map(|_| *random.pick(&Group::ALL)).collect(),
            random,
            topology: Topology::new(&setup),
            topics,
            has_orderly: seed.is_multiple_of(ORDERLY_SEEDS),
            released_percent: 0,
            next_number: 0,
            steps: Vec::new(),
        }
    }

    fn generate(mut self) -> History {
        let setup = self.topology.setup.clone();
        let mut actions: Vec<Action> = Vec::new();
        for (action, percent, weight) in ACTIONS {
            if self.random.percent(percent) {
                actions.extend(vec![action; weight]);
            }
        }
        self.push(Step::Start { broker: Broker(0), released: self.released_percent > 0 });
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
            self.push(Step::Create { object: Object::User, fields: Vec::new() });
            actions.extend([Generator::change_user as Action; 10]);
        }
        if self.has_orderly {
            self.groups.push(Group::Pop);
            actions.extend([Generator::change_group as Action; 5]);
            actions.extend([Generator::consume as Action; 2]);
        }
        if setup.replica_set.is_some() {
            actions.extend([Generator::change_replica_set as Action; 3]);
        }
        if self.released_percent > 0 {
            actions.extend([Generator::upgrade as Action; 2]);
        }
        let count = self.random.between(STEPS_MIN, STEPS_MAX) as usize;
        while self.steps.len() < count {
            self.random.pick(&actions)(&mut self);
        }
        self.follow_up();
        History { setup, steps: self.steps }
    }

    /// Adds commands that succeed only after certain others, and so rarely by chance.
    fn follow_up(&mut self) {
        let key = |value| Step::Alter {
            object: Object::User,
            fields: vec![(Field::AccessKey(0), value)],
            only_on: None,
        };
        if self.steps.contains(&key(1)) && self.random.percent(50) {
            self.push(key(0));
        }
        let moves = |step: &Step| matches!(step, Step::Rebalance { .. } | Step::Retire { .. });
        // An emptied trash would excuse what these lose.
        let needs_trash = |step: &Step| matches!(step, Step::Delete { .. } | Step::Restore(_));
        if self.steps.iter().any(moves) && !self.steps.iter().any(needs_trash) {
            let topic = self.topic();
            self.start_all();
            self.push_one_of(&[Step::EmptyTrash(topic), Step::Grow(topic)]);
        }
    }

    fn push(&mut self, step: Step) {
        if self.topology.allows(&step) {
            self.topology.apply(&step, &Status::Done);
            self.steps.push(step);
        }
    }

    fn push_one_of(&mut self, steps: &[Step]) {
        let step = self.random.pick(steps).clone();
        self.push(step);
    }

    fn topic(&mut self) -> Topic {
        *self.random.pick(&self.topics)
    }

    fn one_of(&mut self, brokers: Brokers) -> Option<Broker> {
        brokers.iter().nth(self.random.index(brokers.len())).copied()
    }

    fn online_broker(&mut self) -> Broker {
        self.one_of(self.topology.online.clone()).expect("every action leaves a broker online")
    }

    fn value(&mut self, field: Field) -> (Field, u64) {
        let value = match field {
            Field::Queues => self.random.between(1, 3),
            Field::Retention if self.random.percent(30) => SHORT_RETENTION_S,
            Field::Retention => self.random.between(4, 60) * DAY_S,
            Field::RetentionBytes => *self.random.pick(&[600_000, 700_000, 1_400_000]),
            Field::Flush => self.random.between(1, 2),
            Field::MaxAttempts | Field::Module => self.random.between(20, 99),
            Field::Acl(_) | Field::AccessKey(_) | Field::Orderly => {
                u64::from(self.random.percent(60))
            }
            Field::SendRate | Field::ConsumeRate | Field::MaxConnections | Field::MaxTopics => {
                self.random.between(5000, 9999)
            }
        };
        (field, value)
    }

    fn one_field(&mut self, fields: &[Field]) -> Fields {
        let field = *self.random.pick(fields);
        vec![self.value(field)]
    }

    fn start(&mut self, broker: Broker) {
        if self.random.percent(self.released_percent) {
            self.push(Step::Start { broker, released: true });
        }
        self.push(Step::Start { broker, released: false });
    }

    fn stop(&mut self, broker: Broker) {
        let kill = self.random.percent(30);
        self.push(Step::Stop { broker, kill });
    }

    fn add_broker(&mut self) {
        let count = self.topology.existing().len() + self.topology.decommissioned.len();
        if count < BROKERS_MAX {
            self.start(Broker(count as u8));
        }
    }

    fn stop_or_start(&mut self) {
        match self.one_of(self.topology.stopped.clone()) {
            Some(broker) => self.start(broker),
            None => self.take_turns(),
        }
    }

    /// Stops a broker or, if one is stopped, lets that one run alone.
    fn take_turns(&mut self) {
        if let Some(next) = self.one_of(self.topology.stopped.clone()) {
            for broker in self.topology.online.clone() {
                self.stop(broker);
            }
            return self.start(next);
        }
        let broker = self.online_broker();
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
            let broker = self.online_broker();
            self.stop(broker);
            return self.start(broker);
        }
        self.push(Step::RestartNameServers);
        for broker in self.topology.unfinalized.clone() {
            self.stop(broker);
            self.push(Step::Start { broker, released: false });
        }
        self.push(Step::Finalize);
    }

    /// A change of the cluster's metadata.
    fn change(&mut self) {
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
    fn miss_change(&mut self) {
        if self.topology.existing().len() < 2 {
            self.add_broker();
        }
        if self.topology.stopped.is_empty() {
            self.take_turns();
        }
        self.change();
        if self.random.percent(40) {
            self.send();
        }
        self.take_turns();
        for _ in 0..self.random.between(1, 2) {
            if self.random.percent(60) { self.send() } else { self.change() }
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
                self.push(Step::Backup(broker));
            }
            if self.random.percent(35) { self.move_queues() } else { self.change() }
        }
        for broker in &self.topology.backed_up & &self.topology.existing() {
            if self.random.percent(60) {
                self.stop(broker);
                self.push(Step::Restore(broker));
                self.start(broker);
            }
        }
    }

    fn change_disk(&mut self) {
        let broker = self.online_broker();
        let lost_shard = self.random.below(2) as u16;
        self.stop(broker);
        let salvage = Step::Salvage { broker, lost_shard };
        self.push_one_of(&[salvage.clone(), salvage, Step::MoveShard(broker)]);
        self.start(broker);
    }

    fn wait(&mut self) {
        let ms = *self.random.pick(&[300, 1200, 2500]);
        self.push(Step::Wait { ms });
    }

    fn maintain(&mut self) {
        let broker = self.online_broker();
        let topic = self.topic();
        let mut steps = vec![Step::RestartNameServers; 3];
        steps.extend([Step::Drain(broker), Step::EmptyTrash(topic), Step::Finalize]);
        steps.extend(self.topology.drained.iter().copied().map(Step::Undrain));
        steps.extend(self.topology.stopped.iter().copied().map(Step::Forget));
        self.push_one_of(&steps);
    }

    fn change_replica_set(&mut self) {
        let Some(broker) = self.topology.setup.replica_set else { return };
        let steps = [Step::Failover, Step::Failover, Step::ContinueAlone, Step::RepairSlave];
        self.push_one_of(&steps.map(|step| step(broker)));
    }

    fn create_topic(&mut self, topic: Topic) {
        let mut fields = vec![self.value(Field::Queues)];
        match self.random.below(5) {
            _ if self.topology.is_mixed() => {}
            0 => fields.push((Field::Retention, SHORT_RETENTION_S)),
            1 => fields.push(self.value(Field::RetentionBytes)),
            2 => fields.extend(self.one_field(&[Field::Retention, Field::Flush])),
            _ => {}
        }
        self.push(Step::Create { object: Object::Topic(topic), fields });
    }

    fn create_or_delete_topic(&mut self) {
        let topic = self.topic();
        let deletes = self.random.percent(75);
        if deletes {
            let no_trash = self.random.percent(10) && !self.topology.is_mixed();
            self.push(Step::Delete { object: Object::Topic(topic), no_trash });
        }
        if !deletes || self.random.percent(75) {
            self.create_topic(topic);
        }
    }

    fn alter_topic(&mut self) {
        use Field::{ConsumeRate, Flush, Queues, Retention, RetentionBytes, SendRate};
        let object = Object::Topic(self.topic());
        let only_on = self.random.percent(20).then(|| self.online_broker());
        let fields = match only_on {
            Some(_) => self.one_field(&[Queues, SendRate]),
            None if self.random.percent(50) => self.one_field(&[Retention]),
            None => self.one_field(&[Queues, RetentionBytes, Flush, SendRate, ConsumeRate]),
        };
        self.push(Step::Alter { object, fields, only_on });
    }

    /// What fills a topic to nine tenths of its size limit, if it has one.
    fn bytes_below_limit(&self, topic: Topic) -> Option<u64> {
        let mut limit = None;
        let mut sent = 0;
        for step in self.steps.iter().filter(|step| step.objects() == [Object::Topic(topic)]) {
            match step {
                Step::Send(batch) => {
                    sent += batch.numbers.len() as u64 * u64::from(batch.body_bytes)
                }
                Step::Create { fields, .. } | Step::Alter { fields, .. } => {
                    limit = fields.iter().find(|it| it.0 == Field::RetentionBytes).or(limit);
                }
                _ => {}
            }
        }
        limit.map(|(_, bytes)| (bytes * 9 / 10).saturating_sub(sent))
    }

    fn send(&mut self) {
        let topic = self.topic();
        let pending = matches!(topic, Topic::Delay | Topic::Transaction) && self.random.percent(35);
        // Large batches fill segments, without which nothing expires.
        let large = match self.bytes_below_limit(topic) {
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
        self.push(Step::Send(Batch { topic, numbers, body_bytes, keys, pending }));
        if pending && self.random.percent(25) {
            self.push(Step::Discard(topic));
        }
    }

    fn consume(&mut self) {
        let group = *self.random.pick(&self.groups);
        let topic = self.topic();
        let max = *self.random.pick(&[3, 1000]);
        self.push(Step::Consume { group, topic, max, reject: false });
    }

    fn change_group(&mut self) {
        let group = *self.random.pick(&self.groups);
        let object = Object::Group(group);
        let topic = self.topic();
        let fields = if self.has_orderly && !self.topology.is_mixed() && self.random.percent(70) {
            vec![self.value(Field::Orderly)]
        } else {
            self.one_field(&[Field::MaxAttempts, Field::ConsumeRate])
        };
        if !self.steps.iter().any(|step| step.objects().contains(&object)) {
            let consume = Step::Consume { group, topic, max: 3, reject: false };
            return self.push_one_of(&[Step::Create { object, fields }, consume]);
        }
        let step = match self.random.below(9) {
            0 => Step::Create { object, fields },
            1 => Step::Delete { object, no_trash: false },
            2 => Step::DeleteOffsets { group, topic },
            3..=5 => Step::Reset { group, topic, to_last: self.random.percent(50) },
            _ => Step::Alter { object, fields, only_on: None },
        };
        self.push(step);
    }

    fn handle_messages(&mut self) {
        let topic = self.topic();
        let mut steps = vec![Step::Purge(topic), Step::Resend(topic)];
        match topic {
            Topic::Delay => steps.extend(vec![Step::Discard(topic); 3]),
            Topic::Transaction => steps.extend([Step::Discard(topic), Step::Commit]),
            _ => {}
        }
        self.push_one_of(&steps);
    }

    fn handle_dead_letters(&mut self) {
        let reject = Step::Consume { group: Group::Pop, topic: self.topic(), max: 3, reject: true };
        if !self.steps.contains(&reject) {
            self.push(reject.clone());
            self.send();
            return self.push(reject);
        }
        self.push_one_of(&[
            reject,
            Step::RetryDeadLetters,
            Step::ResendDeadLetters,
            Step::DiscardDeadLetters,
        ]);
    }

    fn change_user(&mut self) {
        let object = Object::User;
        let acl = Field::Acl(self.random.below(ACLS.into()) as u8);
        let fields = match self.random.below(12) {
            0 => {
                self.push(Step::Delete { object, no_trash: false });
                let create = Step::Create { object, fields: self.one_field(&[Field::MaxTopics]) };
                return self.push_one_of(&[create, Step::RestartNameServers]);
            }
            1 => return self.push(Step::ChangePassword),
            2 | 3 => (0..ACLS).map(|number| (Field::Acl(number), 1)).collect(),
            4 | 5 => self.one_field(&[Field::MaxConnections, Field::MaxTopics]),
            _ => self.one_field(&[acl, Field::AccessKey(0)]),
        };
        self.push(Step::Alter { object, fields, only_on: None });
    }

    fn change_function(&mut self) {
        let object = Object::Function;
        let deploy = Step::Create { object, fields: self.one_field(&[Field::Module]) };
        self.push_one_of(&[deploy.clone(), deploy, Step::Delete { object, no_trash: false }]);
    }

    /// Whether a command waits for its moves, which wait for open transactions.
    fn prepare_moves(&mut self) -> bool {
        if self.random.percent(80) {
            self.start_all();
        }
        if (&self.topology.online - &self.topology.drained).len() < 2 || self.random.percent(40) {
            self.add_broker();
        }
        let wait = self.random.percent(70);
        if wait && self.topics.contains(&Topic::Transaction) {
            self.push(Step::Commit);
        }
        if !wait && self.random.percent(50) {
            let broker = self.online_broker();
            self.push(Step::SetMoveRate { broker, bytes: 256 << 10 });
        }
        wait
    }

    fn move_queues(&mut self) {
        let topic = self.topic();
        match self.random.below(6) {
            0 => self.push(Step::Fix(topic)),
            1 => self.push(Step::Grow(topic)),
            _ => {
                let wait = self.prepare_moves();
                self.push(Step::Rebalance { topic, wait });
                self.maybe_cancel(wait);
            }
        }
    }

    fn maybe_cancel(&mut self, has_waited: bool) {
        if !has_waited && self.random.percent(30) {
            self.push(Step::CancelMoves);
        }
    }

    /// Retires all brokers in favour of a new one.
    fn replace_hosts(&mut self) {
        self.start_all();
        let old = self.topology.online.clone();
        self.add_broker();
        let Some(new) = self.one_of(&self.topology.online - &old) else { return };
        if self.topics.contains(&Topic::Transaction) {
            self.push(Step::Commit);
        }
        for broker in old {
            self.push(Step::Retire { broker, to: Some(new), wait: true });
            self.push(Step::Decommission(broker));
        }
    }

    fn retire(&mut self) {
        let broker = self.online_broker();
        let wait = self.prepare_moves();
        let to = Some(self.online_broker()).filter(|to| *to != broker);
        self.push(Step::Retire { broker, to, wait });
        self.maybe_cancel(wait);
        if self.random.percent(75) {
            self.push(Step::Decommission(broker));
        }
        if self.random.percent(40) {
            self.push(Step::Forget(broker));
        }
    }
}
