//! Topics of gateways are for servers of the cluster, whatever rules allow.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use ringmq_access::gate::{self, Names, Refused};
use ringmq_access::scram::Keys;
use ringmq_access::{Actions, Decisions, Quotas, Rule, Subject, User};
use ringmq_schema::admin::{DeleteTopic, DeleteTopicArgs, DescribeTopic, DescribeTopicArgs};
use ringmq_schema::consume::{GetMessage, GetMessageArgs};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::names::{SERVER_TOPICS, TRACE_TOPIC};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Produce, ProduceArgs};

/// Topic 1 has this name.
struct Named(&'static str);

impl Names for Named {
    fn topic(&self, id: u32) -> Option<&str> {
        (id == 1).then_some(self.0)
    }

    fn group(&self, _: u32) -> Option<&str> {
        None
    }

    fn topic_of_transaction(&self, _: u64) -> Option<&str> {
        Some(self.0)
    }
}

fn table<T>(write: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let root = write(&mut fbb);
    fbb.finish_minimal(root);
    fbb.finished_data().to_vec()
}

#[test]
fn no_rule_allows_users_to_read_or_write_topics_of_gateways() {
    let everything =
        |subject| Rule { denies: false, subject, actions: Actions::ALL, sources: Vec::new() };
    let user = |is_administrator| User {
        name: "ann".to_owned(),
        keys: Keys::of_nobody(b"", "ann"),
        is_administrator,
        rules: vec![
            everything(Subject::Topic(String::new(), true)),
            everything(Subject::Topic("RMQ_SYS_GATEWAY".to_owned(), false)),
            everything(Subject::Group(String::new(), true)),
        ],
        quotas: Quotas::default(),
        access_keys: Vec::new(),
        created: 0,
        limits: Default::default(),
    };
    let send = table(|fbb| {
        let args = ProduceArgs { topic: 1, records: 1, ..ProduceArgs::default() };
        Produce::create(fbb, &args)
    });
    let read = table(|fbb| {
        let args = GetMessageArgs { topic: 1, ..GetMessageArgs::default() };
        GetMessage::create(fbb, &args)
    });
    for name in SERVER_TOPICS.into_iter().chain([TRACE_TOPIC]) {
        let is_open = name == TRACE_TOPIC;
        let delete = table(|fbb| {
            let name = Some(fbb.create_string(name));
            DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: false, change: 0 })
        });
        let describe = table(|fbb| {
            let name = Some(fbb.create_string(name));
            DescribeTopic::create(fbb, &DescribeTopicArgs { name })
        });
        for is_administrator in [false, true] {
            let user = user(is_administrator);
            let known = Decisions::new(&user.rules);
            let check = |opcode, table: &[u8]| {
                let from = "10.0.0.1".parse().unwrap();
                gate::check(
                    (&user, &known),
                    &gate::Caller::new("ann".into(), from),
                    opcode,
                    table,
                    &Named(name),
                )
            };
            // The second time there is a decision that could be remembered.
            for _ in 0..2 {
                for (opcode, table) in [(Opcode::Produce, &send), (Opcode::GetMessage, &read)] {
                    match check(opcode, table) {
                        Ok(()) => assert!(is_open, "{name}: {opcode:?}"),
                        Err(Refused::OfServers { .. }) => assert!(!is_open),
                        Err(other) => panic!("{name}: {other}"),
                    }
                }
            }
            assert_eq!(check(Opcode::DeleteTopic, &delete).is_ok(), is_open || is_administrator);
            assert_eq!(check(Opcode::DescribeTopic, &describe), Ok(()));
        }
    }
}
