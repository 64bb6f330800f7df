//! Batches and requests that are made before they are needed.

use ringmq_schema::admin::{CreateTopic, CreateTopicArgs, Topic, TopicArgs};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder, readdress};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Flush, Produce, ProduceArgs};

/// Messages for one queue, as records.
#[derive(Debug, Clone)]
pub struct Batch {
    pub topic: u32,
    pub queue: u32,
    pub records: u32,
    pub bytes: Vec<u8>,
}

impl Batch {
    /// `records` messages with bodies of `body_bytes`.
    pub fn new(target: (u32, u32), records: u32, body_bytes: usize) -> Batch {
        Batch::keyed(target, records, body_bytes, |_| None)
    }

    /// The same, with the key that `key` gives each of them.
    pub fn keyed(
        target: (u32, u32),
        records: u32,
        body_bytes: usize,
        key: impl Fn(u32) -> Option<String>,
    ) -> Batch {
        let mut batch = Batch::empty(target);
        let (mut builder, body) = (RecordBuilder::new(), body(body_bytes));
        for number in 0..records {
            let key = key(number);
            let keys: Vec<&str> = key.iter().map(String::as_str).collect();
            batch
                .add(&mut builder, &MessageSpec { body: &body, keys: &keys, ..Default::default() });
        }
        batch
    }

    /// As many messages as fit into `bytes`.
    pub fn within(target: (u32, u32), bytes: usize, body_bytes: usize) -> Batch {
        let one = Batch::new(target, 1, body_bytes).bytes.len();
        Batch::new(target, (bytes / one).max(1) as u32, body_bytes)
    }

    /// A batch for each queue of a topic.
    pub fn for_queues(topic: u32, queues: u32, records: u32, body_bytes: usize) -> Vec<Batch> {
        (0..queues).map(|queue| Batch::new((topic, queue), records, body_bytes)).collect()
    }

    /// A batch without messages.
    pub fn empty((topic, queue): (u32, u32)) -> Batch {
        Batch { topic, queue, records: 0, bytes: Vec::new() }
    }

    /// Adds a message.
    pub fn add(&mut self, builder: &mut RecordBuilder, message: &MessageSpec<'_>) {
        let added = builder.append(&mut self.bytes, self.topic, self.queue, message);
        added.expect("a benchmark's messages are within the protocol's limits");
        self.records += 1;
    }

    /// Sends it to another queue from now on.
    pub fn readdress(&mut self, topic: u32, queue: u32) {
        readdress(&mut self.bytes, topic, queue);
        (self.topic, self.queue) = (topic, queue);
    }

    /// The table of the request that produces it.
    pub fn table(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
        flush: Flush,
    ) -> WIPOffset<Produce<'static>> {
        let Batch { topic, queue, records, .. } = *self;
        Produce::create(
            fbb,
            &ProduceArgs { topic, queue, records, flush, timeout_ms: 30_000, ..Default::default() },
        )
    }

    /// The whole request that produces it.
    pub fn frame(&self, flush: Flush, correlation: u64) -> Vec<u8> {
        let mut frame = Vec::new();
        FrameBuilder::new().request(
            &mut frame,
            Opcode::Produce,
            0,
            correlation,
            &self.bytes,
            |fbb| self.table(fbb, flush),
        );
        frame
    }
}

/// A body of this length.
pub fn body(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at * 31) as u8).collect()
}

/// The table of a request for a new topic.
pub fn topic_table(
    fbb: &mut FlatBufferBuilder<'static>,
    name: &str,
    queues: u32,
) -> WIPOffset<CreateTopic<'static>> {
    let name = Some(fbb.create_string(name));
    let args =
        TopicArgs { name, read_queues: queues, write_queues: queues, ..TopicArgs::default() };
    let topic = Some(Topic::create(fbb, &args));
    CreateTopic::create(fbb, &CreateTopicArgs { topic })
}

/// The whole request for a new topic.
pub fn topic_frame(name: &str, queues: u32) -> Vec<u8> {
    let mut frame = Vec::new();
    FrameBuilder::new()
        .request(&mut frame, Opcode::CreateTopic, 0, 1, &[], |fbb| topic_table(fbb, name, queues));
    frame
}
