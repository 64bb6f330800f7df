//! The queues over which the message groups of a topic that is not fixed are hashed.

use crate::harness::{TestResponse, TestShard, config, topic_args};
use ringmq_schema::admin::{AlterTopic, AlterTopicArgs, Topic, TopicArgs};
use ringmq_schema::field_ids::topic as field;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::ordering_layout::OrderingLayout;

fn layout(queues: u32) -> Vec<u8> {
    let queues = TopicLayout::new(vec![("a".into(), queues)]);
    queues.and_then(OrderingLayout::new).unwrap().to_bytes()
}

fn alter_and_describe(shard: &mut TestShard, layout: &[u8], args: &TopicArgs<'_>) -> TestResponse {
    shard.call(Opcode::AlterTopic, &[], |fbb| {
        let name = Some(fbb.create_string("t"));
        let ordering_layout = Some(fbb.create_vector(layout));
        let args = TopicArgs { name, ordering_layout, permission: 6, ..*args };
        let topic = Some(Topic::create(fbb, &args));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    shard.describe_topic("t")
}

#[test]
fn a_topic_without_a_layout_gets_one_with_the_first_change_of_its_queues() {
    let (mut shard, _) = TestShard::with_topic(config(), "t", 2);
    for (before, after) in [(2, 4), (4, 8)] {
        let args =
            TopicArgs { named: Some(field::ALL.with(field::RESIZE, false).0), ..topic_args(after) };
        let response = alter_and_describe(&mut shard, &layout(before), &args);
        let topic = response.topic();
        let stored = topic.ordering_layout().map(|it| it.bytes().to_vec());
        assert_eq!((topic.write_queues(), stored), (after, Some(layout(2))));
    }
}

#[test]
fn an_alter_that_brings_a_layout_changes_the_rates() {
    let (mut shard, _) = TestShard::with_topic(config(), "t", 2);
    let args = TopicArgs {
        max_send_rate: Some(5),
        max_consume_rate: Some(7),
        named: Some(0),
        ..topic_args(2)
    };
    let response = alter_and_describe(&mut shard, &layout(2), &args);
    let topic = response.topic();
    assert_eq!((topic.max_send_rate(), topic.max_consume_rate()), (Some(5), Some(7)));
    assert_eq!(topic.ordering_layout().map(|it| it.bytes().to_vec()), Some(layout(2)));
}
