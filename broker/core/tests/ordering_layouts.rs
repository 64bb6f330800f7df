//! The queues over which the message groups of a topic that is not fixed are hashed.

use crate::harness::{TestShard, config};
use ringmq_schema::admin::{AlterTopic, AlterTopicArgs, Topic, TopicArgs};
use ringmq_schema::field_ids::topic as field;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::ordering_layout::OrderingLayout;

#[test]
fn a_topic_without_a_layout_gets_one_with_the_first_change_of_its_queues() {
    let (mut shard, _) = TestShard::with_topic(config(), "t", 2);
    let layout = |queues| {
        let queues = TopicLayout::new(vec![("a".into(), queues)]);
        queues.and_then(OrderingLayout::new).unwrap().to_bytes()
    };
    for (before, after) in [(2, 4), (4, 8)] {
        shard.call(Opcode::AlterTopic, &[], |fbb| {
            let args = TopicArgs {
                name: Some(fbb.create_string("t")),
                ordering_layout: Some(fbb.create_vector(&layout(before))),
                read_queues: after,
                write_queues: after,
                permission: 6,
                named: Some(field::ALL.with(field::RESIZE, false).0),
                ..TopicArgs::default()
            };
            let topic = Some(Topic::create(fbb, &args));
            AlterTopic::create(fbb, &AlterTopicArgs { topic })
        });
        let response = shard.describe_topic("t");
        let topic = response.topic();
        let stored = topic.ordering_layout().map(|it| it.bytes().to_vec());
        assert_eq!((topic.write_queues(), stored), (after, Some(layout(2))));
    }
}

#[test]
fn an_alter_that_brings_a_layout_changes_the_rates() {
    let (mut shard, _) = TestShard::with_topic(config(), "t", 2);
    let queues = TopicLayout::new(vec![("a".into(), 2)]);
    let layout = queues.and_then(OrderingLayout::new).unwrap().to_bytes();
    shard.call(Opcode::AlterTopic, &[], |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string("t")),
            ordering_layout: Some(fbb.create_vector(&layout)),
            read_queues: 2,
            write_queues: 2,
            permission: 6,
            max_send_rate: Some(5),
            max_consume_rate: Some(7),
            named: Some(0),
            ..TopicArgs::default()
        };
        let topic = Some(Topic::create(fbb, &args));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    let response = shard.describe_topic("t");
    let topic = response.topic();
    assert_eq!((topic.max_send_rate(), topic.max_consume_rate()), (Some(5), Some(7)));
    assert_eq!(topic.ordering_layout().map(|it| it.bytes().to_vec()), Some(layout));
}
