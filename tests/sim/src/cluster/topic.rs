//! What operators and other brokers ask a broker about the run's FIFO topic.

use super::broker::Broker;
use crate::{Verdict, Violation, violation};
use ringmq_schema::admin::{self, MessageType, TopicArgs};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{Frame, read_table};
use ringmq_schema::layout::{Layout, PERMISSION_FIXED};
use ringmq_schema::opcode::Opcode;

const NAME: &str = "orders";

pub(super) fn ask<T>(
    broker: &mut Broker,
    opcode: Opcode,
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
) -> Verdict<Frame<'_>> {
    let mut request = Vec::new();
    FrameBuilder::new().request(&mut request, opcode, 0, 1, &[], build);
    accepted(opcode, broker.call(&request)?)
}

fn accepted(opcode: Opcode, response: Frame<'_>) -> Verdict<Frame<'_>> {
    match response.header.status() {
        Status::Ok => Ok(response),
        status => violation(format!("{} is refused: {status}", opcode.name())),
    }
}

pub(super) fn create(broker: &mut Broker, queues: u32) -> Verdict {
    let created = ask(broker, Opcode::CreateTopic, |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string(NAME)),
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

pub(super) fn fix(broker: &mut Broker, layout: &Layout) -> Verdict {
    let fixed = ask(broker, Opcode::AlterTopic, |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string(NAME)),
            layout: Some(fbb.create_vector(&layout.to_bytes())),
            permission: PERMISSION_FIXED,
            ..TopicArgs::default()
        };
        let topic = Some(admin::Topic::create(fbb, &args));
        admin::AlterTopic::create(fbb, &admin::AlterTopicArgs { topic })
    });
    fixed.map(drop)
}

pub(super) fn drain(broker: &mut Broker, drained: bool) -> Verdict {
    let args = admin::DrainBrokerArgs { drained, retired: false };
    ask(broker, Opcode::DrainBroker, |fbb| admin::DrainBroker::create(fbb, &args)).map(drop)
}

/// What a broker tells the others of its topics.
pub(super) fn definitions(broker: &mut Broker) -> Verdict<Vec<u8>> {
    let args = admin::QueryDefinitionsArgs { after: 0 };
    let page =
        ask(broker, Opcode::QueryDefinitions, |fbb| admin::QueryDefinitions::create(fbb, &args))?;
    Ok(page.table.to_vec())
}

/// A broker takes over what is newer in another one's [`definitions`].
pub(super) fn take(broker: &mut Broker, definitions: &[u8]) -> Verdict {
    let mut request = Vec::new();
    FrameBuilder::forward(&mut request, Opcode::TakeDefinitions, 1, definitions);
    loop {
        let taken = accepted(Opcode::TakeDefinitions, broker.call(&request)?)?;
        let taken = read_table::<admin::TakeDefinitionsAnswer<'_>>(taken.table);
        if taken.map_err(|error| Violation(error.to_string()))?.changed() == 0 {
            return Ok(());
        }
    }
}
