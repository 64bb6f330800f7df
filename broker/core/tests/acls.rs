//! Authorization follows from a user's current ACL rules, whatever was decided for earlier
//! requests.

use crate::harness::{TestShard, XorShiftRng, config, fetch_from};
use crate::pop::PopSpec;
use ringmq_access::scram::ScramKeys;
use ringmq_access::{
    AclRule, Action, ActionSet, Caller, PermissionCache, ResourceNames, ResourcePattern, User,
    authorization,
};
use ringmq_schema::access::{ChangeAccess, ChangeAccessArgs};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::consume::{Fetch, FetchArgs};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Produce, ProduceArgs};
use std::collections::BTreeMap;

/// The names of the existing topics, by id.
struct TopicNames(BTreeMap<u32, String>);

impl ResourceNames for TopicNames {
    fn topic_name(&self, id: u32) -> Option<&str> {
        self.0.get(&id).map(String::as_str)
    }

    fn group_name(&self, _: u32) -> Option<&str> {
        None
    }

    fn topic_of_transaction(&self, _: u64) -> Option<&str> {
        None
    }
}

fn random_user(random: &mut XorShiftRng, name: &str) -> User {
    let rule = |random: &mut XorShiftRng| {
        let name = ["", "a", "b", "aa", "ab"][random.below(5) as usize];
        let is_prefix = name.is_empty() || random.below(2) == 0;
        let action = [Action::Publish, Action::Subscribe][random.below(2) as usize];
        let source = ["10.0.0.0/8", "10.0.0.1"][random.below(2) as usize];
        AclRule {
            denies: random.below(4) == 0,
            resource_pattern: ResourcePattern::Topic(name.to_owned(), is_prefix),
            actions: ActionSet::default().with(action),
            sources: (random.below(8) == 0).then(|| source.parse().unwrap()).into_iter().collect(),
        }
    };
    // Brokers store equal rules once, and errors name rules by number.
    let mut rules = Vec::new();
    for _ in 0..random.below(4) {
        let rule = rule(random);
        if !rules.contains(&rule) {
            rules.push(rule);
        }
    }
    User {
        is_administrator: name == "ann",
        rules,
        ..User::new(name, ScramKeys::decoy_for_unknown_user(b"", name))
    }
}

pub(crate) fn administrator(name: &str) -> User {
    User { is_administrator: true, ..User::new(name, ScramKeys::decoy_for_unknown_user(b"", name)) }
}

pub(crate) fn change_user(shard: &mut TestShard, user: &User, creates: bool) {
    shard.call_ok(Opcode::ChangeAccess, |fbb| {
        let user = Some(user.write(fbb, true));
        let named = Some(ringmq_schema::field_ids::user::ALL.0);
        ChangeAccess::create(fbb, &ChangeAccessArgs { user, creates, named, ..Default::default() })
    });
}

#[test]
fn long_polls_end_when_a_user_loses_a_right_and_not_when_it_gains_one() {
    let (mut shard, topic) = TestShard::with_topic(config(), "a", 1);
    let group = shard.create_group("g");
    let mut random = XorShiftRng(1);
    change_user(&mut shard, &random_user(&mut random, "ann"), true);
    let mut bob = User { rules: Vec::new(), ..random_user(&mut random, "bob") };
    change_user(&mut shard, &bob, true);
    let subject = ResourcePattern::Topic("a".to_owned(), false);
    let actions = ActionSet::ALL;
    let allow = AclRule { denies: false, resource_pattern: subject, actions, sources: Vec::new() };
    let deny = AclRule { denies: true, ..allow.clone() };
    let mut polls = Vec::new();
    for (rules, ends) in [
        (vec![allow.clone()], false),
        (vec![allow.clone(), deny], true),
        (vec![allow], false),
        (vec![], true),
    ] {
        if polls.is_empty() {
            polls.push(shard.fetch(&[fetch_from(topic, 0, 0)], 20_000));
            polls.push(PopSpec { wait_ms: 20_000, ..PopSpec::new(group, topic) }.send(&mut shard));
        }
        bob.rules = rules;
        change_user(&mut shard, &bob, false);
        shard.advance(1);
        polls.retain(|poll| shard.take_response(*poll).is_none());
        assert_eq!(polls.len(), if ends { 0 } else { 2 }, "{:?}", bob.rules);
    }
}

/// A request to send to a topic, or to read some topics.
fn random_request(random: &mut XorShiftRng, topics: &[u32]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut any = || topics[random.below(topics.len() as u64) as usize];
    let first = any();
    let second = any();
    let reads = any() % 2 == 0;
    let mut frames = FrameBuilder::new();
    if reads {
        frames.request(&mut bytes, Opcode::Fetch, 0, 1, &[], |fbb| {
            let queues = [first, second].map(|topic| fetch_from(topic, 0, 0));
            let queues = Some(fbb.create_vector(&queues));
            Fetch::create(fbb, &FetchArgs { queues, ..FetchArgs::default() })
        });
    } else {
        frames.request(&mut bytes, Opcode::Produce, 0, 1, &[], |fbb| {
            Produce::create(fbb, &ProduceArgs { topic: first, ..ProduceArgs::default() })
        });
    }
    bytes
}

#[test]
fn earlier_decisions_never_outlive_a_change_of_rules_or_topics() {
    let mut random = XorShiftRng(11);
    let mut shard = TestShard::empty(config());
    let mut users = ["ann", "bob", "eve"].map(|name| random_user(&mut random, name));
    users.iter().for_each(|user| change_user(&mut shard, user, true));
    let mut topics = TopicNames(BTreeMap::new());
    // Deleted topics are requested too, and 0 stands for all.
    let mut numbers = vec![0, 77];
    let mut allowed = 0;
    let mut denied = 0;
    for round in 0..20_000 {
        if round % 500 == 0 {
            for name in ["a", "b", "aa", "abc"] {
                if let Some((id, _)) = topics.0.iter().find(|(_, topic)| *topic == name) {
                    let id = *id;
                    if random.below(2) == 0 {
                        continue;
                    }
                    shard.delete_topic(name);
                    topics.0.remove(&id);
                }
                let id = shard.create_topic(name, 1);
                topics.0.insert(id, name.to_owned());
                numbers.push(id);
            }
        }
        let at = random.below(3) as usize;
        if random.below(20) == 0 {
            users[at] = random_user(&mut random, &users[at].name);
            change_user(&mut shard, &users[at], false);
        }
        let user = &users[at];
        let bytes = random_request(&mut random, &numbers);
        let frame: Frame<'_> = frame::parse(&bytes, u32::MAX).unwrap().unwrap();
        let address = ["10.0.0.1", "10.0.0.2", "::1"][random.below(3) as usize].parse().unwrap();
        let caller = Caller::new(user.name.as_str().into(), address);
        let found = shard.core.authorize(&caller, &frame);
        let opcode = frame.header.opcode().unwrap();
        let expected = authorization::authorize(
            user,
            &PermissionCache::new(&user.rules),
            &caller,
            opcode,
            frame.table,
            &topics,
        );
        let expected = expected.map_err(|error| (error.status(), error.to_string()));
        assert_eq!(found, expected, "round {round}: {user:?}");
        if found.is_ok() { allowed += 1 } else { denied += 1 }
    }
    assert!(allowed > 5_000 && denied > 5_000, "both were tried: {allowed}, {denied}");
}
