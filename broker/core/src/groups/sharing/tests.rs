//! Members and consumers of gateways in one group: whoever uses a queue is the only one.

use crate::groups::assignment::Placed;
use crate::groups::averagely::share_out;
use crate::groups::members::{GroupState, Heartbeat};
use crate::groups::sharing::{Gateway, SILENCE_US, Sharing};
use crate::groups::subscriptions::Subscription;
use crate::peer::{Member, QueueId};
use ringmq_schema::placement::mix;
use std::collections::{BTreeMap, BTreeSet};

const GRACE_US: u64 = 2_000_000;
/// Queues on the broker of the test. Another broker has five.
const QUEUES: u32 = 7;

fn placed() -> [Placed; 2] {
    [("a", QUEUES), ("b", 5)].map(|(broker, queues)| Placed {
        places: Default::default(),
        topic_name: "t".to_owned(),
        broker: broker.to_owned(),
        topic: 1,
        shards: 2,
        queues,
    })
}

/// A gateway, and which queues its consumers use.
#[derive(Default)]
struct Program {
    consumers: BTreeMap<String, BTreeSet<QueueId>>,
    heard_version: u64,
    known_version: u64,
}

struct World {
    group: GroupState,
    sharing: Sharing,
    programs: [Program; 2],
    /// Queues that each member uses.
    members: BTreeMap<Member, BTreeSet<QueueId>>,
    /// As the queues' shards have it.
    owners: BTreeMap<QueueId, Member>,
    now_us: u64,
    joined: u64,
}

impl World {
    fn new() -> World {
        World {
            group: GroupState::new(1, 0, 0),
            sharing: Sharing::new(0),
            programs: Default::default(),
            members: BTreeMap::new(),
            owners: BTreeMap::new(),
            now_us: 0,
            joined: 0,
        }
    }

    fn beat(&mut self, member: Member) {
        let answered = self.group.members.get(&member);
        let (known_version, queues) =
            answered.map(|s| (s.version, s.queues.clone())).unwrap_or_default();
        let held: BTreeSet<QueueId> = queues.iter().map(|(queue, _)| *queue).collect();
        self.members.insert(member, held.clone());
        let topic = "t".to_owned();
        let heartbeat = Heartbeat {
            group: "g".to_owned(),
            member,
            client: String::new(),
            model: 0,
            longest: None,
            blocked_bytes: 0,
            requires_same_subscriptions: false,
            subscriptions: vec![Subscription { topic, kind: 0, expression: "*".to_owned() }],
            session_timeout_us: 10_000_000,
            known_version,
            wait_us: 0,
            held,
            connection: 1,
            correlation: 1,
        };
        self.group.heartbeat(&heartbeat, self.now_us, 100, GRACE_US).unwrap();
        self.group.joining.cut_short();
    }

    /// A gateway says who its consumers are, and what they know.
    fn say(&mut self, program: usize) {
        let Program { consumers, known_version, .. } = &self.programs[program];
        let gateway = Gateway {
            consumers: consumers.keys().cloned().collect(),
            kept: BTreeSet::new(),
            known_version: *known_version,
            parked: None,
            connection: 2,
            closed_us: None,
            seen_us: self.now_us,
        };
        self.sharing.take(program as Member + 1, gateway);
    }

    /// The consumers of a gateway hear who is in the group. They give up what is not theirs any more, and
    /// take what is, unless a member owns it.
    fn hear(&mut self, program: usize) {
        let ids = self.sharing.ids();
        let program = &mut self.programs[program];
        program.heard_version = self.sharing.version;
        for (id, used) in &mut program.consumers {
            let only_it: Vec<_> = ids.iter().map(|(other, _)| (other == id).then_some(1)).collect();
            let own = share_out(&placed(), &only_it).into_keys();
            let own = own.filter(|(broker, _)| *broker == 0);
            let own = own.map(|(_, queue)| QueueId { topic: 1, queue });
            *used = own.filter(|queue| self.owners.get(queue).is_none_or(|it| *it == 0)).collect();
        }
    }

    /// Divides the queues again, as the group's shard does after each change.
    fn settle(&mut self) {
        let is_shared = !self.sharing.is_over();
        self.sharing.meet(self.group.clustering().collect());
        let consumers: Vec<_> = self.sharing.ids().into_iter().map(|(_, member)| member).collect();
        self.group.retarget(&placed(), "a", is_shared.then_some(&consumers));
        loop {
            let asked = self.group.reconcile(self.now_us, is_shared.then_some(&self.sharing));
            if asked.is_empty() {
                return;
            }
            for ownership in asked {
                assert_eq!(self.users(ownership.queue), 0, "{ownership:?} is still used");
                self.owners.insert(ownership.queue, ownership.member);
                self.group.assigned(&ownership);
                if ownership.member == 0 {
                    self.sharing.returned();
                }
            }
        }
    }

    /// Number of members that use a queue, and one more if consumers of gateways do.
    fn users(&self, queue: QueueId) -> usize {
        let members = self.members.values().filter(|used| used.contains(&queue)).count();
        let mut consumers = self.programs.iter().flat_map(|program| program.consumers.values());
        members + usize::from(consumers.any(|used| used.contains(&queue)))
    }

    fn step(&mut self, random: u64) {
        self.now_us += 1000;
        let program = (random >> 8) as usize % 2;
        let pick = (random >> 16) as usize;
        match random % 9 {
            0 if self.members.len() < 4 => {
                self.joined += 1;
                self.beat(mix(self.joined).into());
            }
            1 if !self.members.is_empty() => {
                let member = *self.members.keys().nth(pick % self.members.len()).unwrap();
                self.members.remove(&member);
                self.group.leave(member);
            }
            2 if self.programs[program].consumers.len() < 3 => {
                self.joined += 1;
                // Some ids are before those of members, and some after.
                let id = format!("{:x}@{}", mix(self.joined) % 16, self.joined);
                self.programs[program].consumers.insert(id, BTreeSet::new());
                self.say(program);
            }
            3 if !self.programs[program].consumers.is_empty() => {
                let consumers = &mut self.programs[program].consumers;
                let id = consumers.keys().nth(pick % consumers.len()).unwrap().clone();
                consumers.remove(&id);
                self.say(program);
            }
            4 | 5 => self.hear(program),
            6 => {
                self.programs[program].known_version = self.programs[program].heard_version;
                self.say(program);
            }
            _ => {
                let all: Vec<Member> = self.members.keys().copied().collect();
                all.into_iter().for_each(|member| self.beat(member));
            }
        }
        self.settle();
        for queue in (0..QUEUES).map(|queue| QueueId { topic: 1, queue }) {
            assert!(self.users(queue) <= 1, "{queue:?} has two users");
        }
    }
}

#[test]
fn members_and_other_consumers_never_use_one_queue_at_a_time() {
    let (mut mixed, mut moved) = (0, 0);
    for seed in 0..300 {
        let mut world = World::new();
        for step in 0..200 {
            world.step(mix(seed << 32 | step));
        }
        // Nothing changes any more, and everybody hears of it.
        for _ in 0..4 {
            for program in 0..2 {
                world.hear(program);
                world.programs[program].known_version = world.programs[program].heard_version;
                world.say(program);
            }
            world
                .members
                .keys()
                .copied()
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|m| world.beat(m));
            world.settle();
        }
        let consumers: usize = world.programs.iter().map(|it| it.consumers.len()).sum();
        let has_users = !world.members.is_empty() || consumers > 0;
        for queue in (0..QUEUES).map(|queue| QueueId { topic: 1, queue }) {
            assert_eq!(world.users(queue), usize::from(has_users), "seed {seed}: {queue:?}");
        }
        mixed += u32::from(!world.members.is_empty() && consumers > 0);
        moved += world.sharing.returned;
    }
    assert!(mixed > 50 && moved > 1000, "{mixed} {moved}: the test does what it is for");
}

#[test]
fn a_late_gateway_delays_members_for_a_while_and_a_locked_queue_for_longer() {
    let mut sharing = Sharing::new(10);
    let queue = |queue| QueueId { topic: 1, queue };
    let gateway = |kept: &[QueueId], known_version| Gateway {
        consumers: BTreeSet::from(["c".to_owned()]),
        kept: kept.iter().copied().collect(),
        known_version,
        parked: None,
        connection: 1,
        closed_us: None,
        seen_us: 0,
    };
    assert!(sharing.take(1, gateway(&[queue(0)], 0)).0);
    sharing.meet(BTreeSet::from([7]));
    let since = (5, sharing.version);
    assert!(!sharing.has_left(queue(1), since, 5 + SILENCE_US));
    assert!(sharing.has_left(queue(1), since, 6 + SILENCE_US), "it has not answered in time");
    assert!(!sharing.has_left(queue(0), since, u64::MAX), "a client has locked it");
    assert!(!sharing.take(1, gateway(&[], sharing.version)).0);
    assert!(sharing.has_left(queue(0), since, 5) && sharing.has_left(queue(1), since, 5));
    assert!(!sharing.expire(SILENCE_US, GRACE_US) && sharing.expire(SILENCE_US + 1, GRACE_US));
    assert!(sharing.is_over());
}

#[test]
fn ids_are_sorted_as_java_does() {
    let mut sharing = Sharing::new(0);
    // U+FF21 is above U+1F600 in UTF-16, and below it in UTF-8.
    let ids = ["\u{FF21}", "\u{1F600}", "10.0.0.9@1", "z"].map(str::to_owned);
    let gateway = Gateway {
        consumers: ids.into(),
        kept: BTreeSet::new(),
        known_version: 0,
        parked: None,
        connection: 1,
        closed_us: None,
        seen_us: 0,
    };
    sharing.take(1, gateway);
    sharing.meet(BTreeSet::from([0xabc]));
    let ids: Vec<String> = sharing.ids().into_iter().map(|(id, _)| id).collect();
    let member = "00000000000000000000000000000abc";
    assert_eq!(ids, [member, "10.0.0.9@1", "z", "\u{1F600}", "\u{FF21}"]);
}
