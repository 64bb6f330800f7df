//! Pops: receipts, invisible times, message groups, and what a restart keeps of them.

mod bindings;
mod gaps;
mod random;
mod receipts;
mod selection;
mod suspects;
mod unacknowledged;
mod waiting;

use crate::harness::{TestResponse, TestShard, body_numbers, topic_args};
use ringmq_core::Input;
use ringmq_schema::admin::{MessageType, TopicArgs};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{QueryOffsets, QueryOffsetsAnswer, QueryOffsetsArgs, QueueRef};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::mix_bits;
use ringmq_schema::pop::{
    Ack, AckAnswer, AckArgs, ChangeInvisible, ChangeInvisibleAnswer, ChangeInvisibleArgs, Changed,
    Pop, PopAnswer, PopArgs, Popped, Receipt,
};

const FROM_FIRST: i64 = -1;

const FROM_LAST: i64 = -2;

/// Makes the topic one of type FIFO.
pub(crate) fn make_fifo(shard: &mut TestShard, name: &str) {
    let args = TopicArgs { permission: 6, message_type: MessageType::Fifo, ..topic_args(1) };
    assert_eq!(shard.upsert_topic(Opcode::AlterTopic, name, &args).status, Status::Ok);
}

#[derive(Clone, Copy)]
pub(crate) struct PopSpec<'a> {
    pub(crate) group: u32,
    pub(crate) topic: u32,
    pub(crate) max: u32,
    pub(crate) invisible_ms: u32,
    pub(crate) wait_ms: u32,
    pub(crate) start: i64,
    pub(crate) tags: &'a [u32],
    /// An SQL filter instead of tags.
    pub(crate) sql: Option<&'a str>,
    pub(crate) keeps_unmatched: bool,
    pub(crate) sticky_property: Option<&'a str>,
    pub(crate) isolates_suspects: bool,
}

impl PopSpec<'_> {
    pub(crate) fn new(group: u32, topic: u32) -> PopSpec<'static> {
        PopSpec {
            group,
            topic,
            max: 32,
            invisible_ms: 30_000,
            wait_ms: 0,
            start: FROM_FIRST,
            tags: &[],
            sql: None,
            keeps_unmatched: false,
            sticky_property: None,
            isolates_suspects: false,
        }
    }

    pub(crate) fn send(self, shard: &mut TestShard) -> u64 {
        shard.send(Opcode::Pop, &[], |fbb| {
            let tags = Some(fbb.create_vector(self.tags));
            let sql = self.sql.map(|text| fbb.create_string(text));
            let binds_by = self.sticky_property.map(|name| fbb.create_string(name));
            let args = PopArgs {
                binds_by,
                group: self.group,
                topic: self.topic,
                start: self.start,
                tags,
                sql,
                max_records: self.max,
                invisible_ms: self.invisible_ms,
                wait_ms: self.wait_ms,
                keep_unwanted: self.keeps_unmatched,
                isolates_suspects: self.isolates_suspects,
                ..PopArgs::default()
            };
            Pop::create(fbb, &args)
        })
    }

    /// Sends the pop, and ends the turn.
    pub(crate) fn send_in_turn(self, shard: &mut TestShard) -> u64 {
        let sent = self.send(shard);
        shard.handle(Input::TurnEnd);
        sent
    }

    pub(crate) fn pop(self, shard: &mut TestShard) -> Vec<(u64, Popped)> {
        let sent = self.send(shard);
        let response = shard.response_after_turn(sent);
        parse_popped(&response)
    }
}

/// Pops and acknowledges until nothing is left.
pub(crate) fn pop_and_ack(shard: &mut TestShard, spec: PopSpec<'_>) -> Vec<(u64, Popped)> {
    let mut all = Vec::new();
    loop {
        let popped = spec.pop(shard);
        if popped.is_empty() {
            return all;
        }
        assert!(popped.len() <= spec.max as usize);
        let statuses = ack(shard, spec.group, &receipts(spec.topic, &popped));
        assert!(statuses.iter().all(|status| *status == Status::Ok));
        all.extend(popped);
    }
}

pub(crate) fn numbers(popped: &[(u64, Popped)]) -> Vec<u64> {
    popped.iter().map(|(number, _)| *number).collect()
}

/// Returns a generator of numbers below a limit.
pub(crate) fn seeded_below(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut state = seed << 32;
    move |limit| {
        state += 1;
        mix_bits(state) % limit
    }
}

/// Body numbers and receipts in a pop response.
pub(crate) fn parse_popped(response: &TestResponse) -> Vec<(u64, Popped)> {
    let table = response.read_ok::<PopAnswer>();
    let records: Vec<Popped> = table.records().unwrap().iter().copied().collect();
    let numbers = body_numbers(&response.records);
    assert_eq!(numbers.len(), records.len(), "one entry for each record");
    numbers.into_iter().zip(records).collect()
}

pub(crate) fn receipts(topic: u32, popped: &[(u64, Popped)]) -> Vec<Receipt> {
    let receipt = |(_, p): &(u64, Popped)| Receipt::new(topic, p.queue(), p.offset(), p.nonce());
    popped.iter().map(receipt).collect()
}

pub(crate) fn ack(shard: &mut TestShard, group: u32, receipts: &[Receipt]) -> Vec<Status> {
    let response = shard.call(Opcode::Ack, &[], |fbb| {
        let receipts = Some(fbb.create_vector(receipts));
        Ack::create(fbb, &AckArgs { group, receipts })
    });
    let table = response.read_ok::<AckAnswer>();
    table.statuses().unwrap().iter().map(Status::from_code).collect()
}

fn call_change_invisible(
    shard: &mut TestShard,
    group: u32,
    receipts: &[Receipt],
    invisible_ms: u32,
    skips_attempt_count: bool,
) -> TestResponse {
    shard.call(Opcode::ChangeInvisible, &[], |fbb| {
        let receipts = Some(fbb.create_vector(receipts));
        let args = ChangeInvisibleArgs {
            group,
            receipts,
            invisible_ms,
            uncounted: skips_attempt_count,
            ..Default::default()
        };
        ChangeInvisible::create(fbb, &args)
    })
}

fn parse_changed(response: &TestResponse) -> Vec<Changed> {
    let table = response.read_ok::<ChangeInvisibleAnswer>();
    table.receipts().unwrap().iter().copied().collect()
}

fn change_invisible(
    shard: &mut TestShard,
    group: u32,
    receipts: &[Receipt],
    invisible_ms: u32,
) -> Vec<Changed> {
    parse_changed(&call_change_invisible(shard, group, receipts, invisible_ms, false))
}

/// Releases messages without counting the delivery attempt.
pub(crate) fn release(shard: &mut TestShard, group: u32, receipts: &[Receipt]) -> Vec<Status> {
    let changed = parse_changed(&call_change_invisible(shard, group, receipts, 0, true));
    assert!(changed.iter().all(|changed| changed.nonce() == 0), "they have no receipts");
    changed.iter().map(|changed| Status::from_code(changed.status())).collect()
}

pub(crate) fn produce(shard: &mut TestShard, topic: u32, first: u64, count: u64) {
    shard.store_numbered(topic, 0, first, count, 100);
}

pub(crate) fn committed_offset(shard: &mut TestShard, group: u32, topic: u32) -> i64 {
    let response = shard.call(Opcode::QueryOffsets, &[], |fbb| {
        let queues = Some(fbb.create_vector(&[QueueRef::new(topic, 0)]));
        QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to: None })
    });
    let table = response.read::<QueryOffsetsAnswer>();
    table.queues().unwrap().get(0).committed()
}

pub(crate) fn attempts(popped: &[(u64, Popped)]) -> Vec<(u64, u16)> {
    popped.iter().map(|(number, p)| (*number, p.attempt())).collect()
}

pub(crate) fn batch_with_message_groups(topic: u32, messages: &[(u64, &str)]) -> Vec<u8> {
    let mut builder = RecordBuilder::new();
    let mut out = Vec::new();
    for (number, group) in messages {
        let body = number.to_le_bytes();
        let group = Some(*group).filter(|group| !group.is_empty());
        let spec = MessageSpec { body: &body, message_group: group, ..MessageSpec::default() };
        builder.append(&mut out, topic, 0, &spec).unwrap();
    }
    out
}

/// Advances time by `ms`, with ticks only at the wake-ups that the shard requests and at the end.
fn pass_time(shard: &mut TestShard, ms: u64) {
    let end = shard.now.mono_us + ms * 1000;
    for _ in 0..1_000 {
        let wake = shard.core.next_wake().unwrap_or(end).clamp(shard.now.mono_us, end);
        let wake_ms = (wake - shard.now.mono_us).div_ceil(1000).max(1);
        shard.advance(wake_ms);
        if shard.now.mono_us >= end {
            return;
        }
    }
    panic!("the shard always has something to do");
}
