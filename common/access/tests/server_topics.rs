//! Topics of gateways are only for servers of the cluster, whatever ACL rules allow.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use ringmq_access::authorization::{self, AccessError, ResourceNames};
use ringmq_access::scram::ScramKeys;
use ringmq_access::{AclRule, ActionSet, PermissionCache, ResourcePattern, User, UserQuotas};
use ringmq_schema::admin::{DeleteTopic, DeleteTopicArgs, DescribeTopic, DescribeTopicArgs};
use ringmq_schema::consume::{GetMessage, GetMessageArgs};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::names::{SERVER_TOPICS, TRACE_TOPIC};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Produce, ProduceArgs};

/// Resolves topic id 1 to this name.
struct SingleTopicNames(&'static str);

impl ResourceNames for SingleTopicNames {
    fn topic_name(&self, id: u32) -> Option<&str> {
        (id == 1).then_some(self.0)
    }

    fn group_name(&self, _: u32) -> Option<&str> {
        None
    }

    fn topic_of_transaction(&self, _: u64) -> Option<&str> {
        Some(self.0)
    }
}

fn encode_table<T>(write: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let root = write(&mut fbb);
    fbb.finish_minimal(root);
    fbb.finished_data().to_vec()
}

#[test]
fn no_rule_allows_users_to_read_or_write_topics_of_gateways() {
    let everything = |subject| AclRule {
        denies: false,
        resource_pattern: subject,
        actions: ActionSet::ALL,
        sources: Vec::new(),
    };
    let user = |is_administrator| User {
        name: "ann".to_owned(),
        keys: ScramKeys::decoy_for_unknown_user(b"", "ann"),
        is_administrator,
        rules: vec![
            everything(ResourcePattern::Topic(String::new(), true)),
            everything(ResourcePattern::Topic("RMQ_SYS_GATEWAY".to_owned(), false)),
            everything(ResourcePattern::Group(String::new(), true)),
        ],
        quotas: UserQuotas::default(),
        access_keys: Vec::new(),
        creation_stamp: 0,
        limits: Default::default(),
    };
    let send = encode_table(|fbb| {
        let args = ProduceArgs { topic: 1, records: 1, ..ProduceArgs::default() };
        Produce::create(fbb, &args)
    });
    let read = encode_table(|fbb| {
        let args = GetMessageArgs { topic: 1, ..GetMessageArgs::default() };
        GetMessage::create(fbb, &args)
    });
    for name in SERVER_TOPICS.into_iter().chain([TRACE_TOPIC]) {
        let is_open = name == TRACE_TOPIC;
        let delete = encode_table(|fbb| {
            let name = Some(fbb.create_string(name));
            DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: false, change: 0 })
        });
        let describe = encode_table(|fbb| {
            let name = Some(fbb.create_string(name));
            DescribeTopic::create(fbb, &DescribeTopicArgs { name })
        });
        for is_administrator in [false, true] {
            let user = user(is_administrator);
            let cache = PermissionCache::new(&user.rules);
            let check = |opcode, table: &[u8]| {
                let from = "10.0.0.1".parse().unwrap();
                authorization::authorize(
                    &user,
                    &cache,
                    &authorization::Caller::new("ann".into(), from),
                    opcode,
                    table,
                    &SingleTopicNames(name),
                )
            };
            // The second round would hit a cached decision.
            for _ in 0..2 {
                for (opcode, table) in [(Opcode::Produce, &send), (Opcode::GetMessage, &read)] {
                    match check(opcode, table) {
                        Ok(()) => assert!(is_open, "{name}: {opcode:?}"),
                        Err(AccessError::ServerTopic { .. }) => assert!(!is_open),
                        Err(other) => panic!("{name}: {other}"),
                    }
                }
            }
            assert_eq!(check(Opcode::DeleteTopic, &delete).is_ok(), is_open || is_administrator);
            assert_eq!(check(Opcode::DescribeTopic, &describe), Ok(()));
        }
    }
}
