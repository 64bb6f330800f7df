//! Requests that operators and other brokers send about the run's FIFO topic.

use super::broker::{SingleShardBroker, encode_request};
use crate::{CheckResult, Violation, violation};
use ringmq_schema::admin::{self, MessageType, TopicArgs};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{Frame, read_table};
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::opcode::Opcode;

const TOPIC_NAME: &str = "orders";

pub(super) fn call_ok<T>(
    broker: &mut SingleShardBroker,
    opcode: Opcode,
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
) -> CheckResult<Frame<'_>> {
    let request = encode_request(opcode, 0, &[], build);
    require_ok(opcode, broker.call(&request)?)
}

fn require_ok(opcode: Opcode, response: Frame<'_>) -> CheckResult<Frame<'_>> {
    match response.header.status() {
        Status::Ok => Ok(response),
        status => violation(format!("{} is refused: {status}", opcode.name())),
    }
}

pub(super) fn create_fifo_topic(broker: &mut SingleShardBroker, queues: u32) -> CheckResult {
    let created = call_ok(broker, Opcode::CreateTopic, |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string(TOPIC_NAME)),
            read_queues: queues,
            write_queues: queues,
            message_type: MessageType::Fifo,
            retention_ms: 86_400_000,
            shared: true,
            ..TopicArgs::default()
        };
        let topic = Some(admin::Topic::create(fbb, &args));
        admin::CreateTopic::create(fbb, &admin::CreateTopicArgs { topic })
    });
    created.map(drop)
}

pub(super) fn set_fixed_layout(
    broker: &mut SingleShardBroker,
    layout: &TopicLayout,
) -> CheckResult {
    let fixed = call_ok(broker, Opcode::AlterTopic, |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string(TOPIC_NAME)),
            layout: Some(fbb.create_vector(&layout.to_bytes())),
            ..TopicArgs::default()
        };
        let topic = Some(admin::Topic::create(fbb, &args));
        admin::AlterTopic::create(fbb, &admin::AlterTopicArgs { topic })
    });
    fixed.map(drop)
}

pub(super) fn drain(broker: &mut SingleShardBroker, drained: bool) -> CheckResult {
    let args = admin::DrainBrokerArgs { drained, retired: false };
    call_ok(broker, Opcode::DrainBroker, |fbb| admin::DrainBroker::create(fbb, &args)).map(drop)
}

/// Returns the definitions that a broker shares with its peers.
pub(super) fn query_definitions(broker: &mut SingleShardBroker) -> CheckResult<Vec<u8>> {
    let args = admin::QueryDefinitionsArgs { after: 0 };
    let page = call_ok(broker, Opcode::QueryDefinitions, |fbb| {
        admin::QueryDefinitions::create(fbb, &args)
    })?;
    Ok(page.table.to_vec())
}

/// Makes a broker adopt what is newer in a peer's result of [`query_definitions`].
pub(super) fn merge_definitions(broker: &mut SingleShardBroker, definitions: &[u8]) -> CheckResult {
    let mut request = Vec::new();
    FrameBuilder::forward_request(&mut request, Opcode::TakeDefinitions, 1, definitions);
    loop {
        let taken = require_ok(Opcode::TakeDefinitions, broker.call(&request)?)?;
        let taken = read_table::<admin::TakeDefinitionsAnswer<'_>>(taken.table);
        if taken.map_err(|error| Violation(error.to_string()))?.changed() == 0 {
            return Ok(());
        }
    }
}
