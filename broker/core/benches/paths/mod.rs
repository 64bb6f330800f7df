//! The paths of messages through a shard, for counting and for timing.
#![allow(unreachable_pub)] // Each user is a program of its own.

#[path = "../../tests/bare/mod.rs"]
mod bare;
mod copy;

use bare::{NoIoShard, fetch_frame, open_shard, produce_frame, small_messages_produce_frame};
use ringmq_core::Input;
use ringmq_schema::admin::{CreateGroup, CreateGroupArgs};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::frame::{self, read_table};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Ack, AckArgs, Pop, PopAnswer, PopArgs, Receipt};

/// A benchmarked code path: its name, the messages per round, and a setup function that returns the
/// closure for one round.
pub struct HotPath {
    pub name: &'static str,
    pub messages_per_round: u64,
    pub setup: fn() -> Box<dyn FnMut()>,
}

pub const PATHS: [HotPath; 7] = [
    HotPath {
        name: "append, single messages, 64 in a turn",
        messages_per_round: 64,
        setup: append_singles,
    },
    HotPath {
        name: "append, batches of 100",
        messages_per_round: 100,
        setup: || append_batches(produce_frame(100)),
    },
    HotPath {
        name: "append 64 bytes, batches of 1000",
        messages_per_round: 1000,
        setup: || append_batches(small_messages_produce_frame(1000)),
    },
    HotPath {
        name: "append and fetch, batches of 100",
        messages_per_round: 100,
        setup: || append_and_fetch(None),
    },
    HotPath {
        name: "append and fetch by an expression, batches of 100",
        messages_per_round: 100,
        setup: || append_and_fetch(Some("region = 'eu' AND n < 10 AND missing IS NULL")),
    },
    HotPath {
        name: "append, pop and acknowledge, 32 at a time",
        messages_per_round: 32,
        setup: append_pop_and_ack,
    },
    HotPath {
        name: "append, and copy to a slave, batches of 100",
        messages_per_round: 100,
        setup: copy::append_and_replicate,
    },
];

fn append_singles() -> Box<dyn FnMut()> {
    let mut world = open_shard();
    let produce = produce_frame(1);
    Box::new(move || {
        (0..64).for_each(|_| world.request(&produce));
        world.handle(Input::TurnEnd);
    })
}

fn append_batches(produce: Vec<u8>) -> Box<dyn FnMut()> {
    let mut world = open_shard();
    Box::new(move || {
        world.request(&produce);
        world.handle(Input::TurnEnd);
    })
}

fn append_and_fetch(filter: Option<&'static str>) -> Box<dyn FnMut()> {
    let mut world = open_shard();
    let produce = produce_frame(100);
    let mut frames = FrameBuilder::new();
    let mut fetch = Vec::new();
    let mut offset = 0;
    Box::new(move || {
        fetch_frame(&mut frames, &mut fetch, offset, filter);
        world.request(&fetch);
        world.request(&produce);
        world.handle(Input::TurnEnd);
        offset += 100;
    })
}

fn append_pop_and_ack() -> Box<dyn FnMut()> {
    let mut world = open_shard();
    let produce = produce_frame(32);
    let mut frames = FrameBuilder::new();
    let mut bytes = Vec::new();
    frames.request(&mut bytes, Opcode::CreateGroup, 0, 3, &[], |fbb| {
        let name = Some(fbb.create_string("g"));
        CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None, declares: false })
    });
    world.request(&bytes);
    world.handle(Input::TurnEnd);
    let mut receipts = Vec::new();
    Box::new(move || {
        bytes.clear();
        frames.request(&mut bytes, Opcode::Pop, 0, 4, &[], |fbb| {
            let args = PopArgs {
                group: 1,
                topic: 1,
                start: -1,
                max_records: 32,
                max_bytes: 1 << 20,
                invisible_ms: 30_000,
                wait_ms: 1000,
                ..PopArgs::default()
            };
            Pop::create(fbb, &args)
        });
        world.request(&bytes);
        world.request(&produce);
        world.handle(Input::TurnEnd);
        read_receipts(&world, &mut receipts);
        bytes.clear();
        frames.request(&mut bytes, Opcode::Ack, 0, 5, &[], |fbb| {
            let receipts = Some(fbb.create_vector(&receipts));
            Ack::create(fbb, &AckArgs { group: 1, receipts })
        });
        world.request(&bytes);
        world.handle(Input::TurnEnd);
        assert_eq!(world.shard.metrics().popped_in_flight, 0, "all are acknowledged");
    })
}

/// Reads the receipts from the last response that had messages.
fn read_receipts(world: &NoIoShard, receipts: &mut Vec<Receipt>) {
    receipts.clear();
    // Only the part of a response before its records is kept. That is enough to read the table.
    let table = &world.last_response_head[size_of::<frame::FrameHeader>()..];
    let response = read_table::<PopAnswer<'_>>(table).expect("an answer to a pop");
    let popped = response.records().into_iter().flatten();
    receipts.extend(popped.map(|p| Receipt::new(1, p.queue(), p.offset(), p.nonce())));
    assert_eq!(receipts.len(), 32, "every appended message is popped");
}
