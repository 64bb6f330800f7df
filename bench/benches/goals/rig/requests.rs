//! Batches and requests that are built before a measurement.

use ringmq_schema::admin::{CreateTopic, CreateTopicArgs, Topic, TopicArgs};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder, set_topic_and_queue};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Flush, Produce, ProduceArgs};

/// Messages for one queue, as records.
#[derive(Debug, Clone)]
pub struct PrebuiltBatch {
    pub topic: u32,
    pub queue: u32,
    pub records: u32,
    pub bytes: Vec<u8>,
}

impl PrebuiltBatch {
    /// `records` messages with bodies of `body_bytes`.
    pub fn new(topic: u32, queue: u32, records: u32, body_bytes: usize) -> PrebuiltBatch {
        PrebuiltBatch::keyed(topic, queue, records, body_bytes, |_| None)
    }

    /// A batch whose messages have the keys that `key` returns.
    pub fn keyed(
        topic: u32,
        queue: u32,
        records: u32,
        body_bytes: usize,
        key: impl Fn(u32) -> Option<String>,
    ) -> PrebuiltBatch {
        let mut batch = PrebuiltBatch::empty(topic, queue);
        let mut builder = RecordBuilder::new();
        let body = body(body_bytes);
        for number in 0..records {
            let key = key(number);
            let keys: Vec<&str> = key.iter().map(String::as_str).collect();
            batch
                .add(&mut builder, &MessageSpec { body: &body, keys: &keys, ..Default::default() });
        }
        batch
    }

    /// As many messages as fit into `bytes`.
    pub fn with_max_bytes(
        topic: u32,
        queue: u32,
        bytes: usize,
        body_bytes: usize,
    ) -> PrebuiltBatch {
        let one = PrebuiltBatch::new(topic, queue, 1, body_bytes).bytes.len();
        PrebuiltBatch::new(topic, queue, (bytes / one).max(1) as u32, body_bytes)
    }

    /// A batch for each queue of a topic.
    pub fn for_queues(
        topic: u32,
        queues: u32,
        records: u32,
        body_bytes: usize,
    ) -> Vec<PrebuiltBatch> {
        (0..queues).map(|queue| PrebuiltBatch::new(topic, queue, records, body_bytes)).collect()
    }

    /// A batch without messages.
    pub fn empty(topic: u32, queue: u32) -> PrebuiltBatch {
        PrebuiltBatch { topic, queue, records: 0, bytes: Vec::new() }
    }

    /// Adds a message.
    pub fn add(&mut self, builder: &mut RecordBuilder, message: &MessageSpec<'_>) {
        let added = builder.append(&mut self.bytes, self.topic, self.queue, message);
        added.expect("a benchmark's messages are within the protocol's limits");
        self.records += 1;
    }

    /// Rewrites the batch for another queue.
    pub fn readdress(&mut self, topic: u32, queue: u32) {
        set_topic_and_queue(&mut self.bytes, topic, queue);
        (self.topic, self.queue) = (topic, queue);
    }

    /// The FlatBuffers table of this batch's produce request.
    pub fn produce_table(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
        flush: Flush,
    ) -> WIPOffset<Produce<'static>> {
        let PrebuiltBatch { topic, queue, records, .. } = *self;
        Produce::create(
            fbb,
            &ProduceArgs { topic, queue, records, flush, timeout_ms: 30_000, ..Default::default() },
        )
    }

    /// The complete frame of this batch's produce request.
    pub fn produce_frame(&self, flush: Flush, correlation: u64) -> Vec<u8> {
        let mut frame = Vec::new();
        FrameBuilder::new().request(
            &mut frame,
            Opcode::Produce,
            0,
            correlation,
            &self.bytes,
            |fbb| self.produce_table(fbb, flush),
        );
        frame
    }
}

/// A body of this length.
pub fn body(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at * 31) as u8).collect()
}

/// The FlatBuffers table of a `CreateTopic` request.
pub fn create_topic_table(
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

/// The complete frame of a `CreateTopic` request.
pub fn create_topic_frame(name: &str, queues: u32) -> Vec<u8> {
    let mut frame = Vec::new();
    FrameBuilder::new().request(&mut frame, Opcode::CreateTopic, 0, 1, &[], |fbb| {
        create_topic_table(fbb, name, queues)
    });
    frame
}
