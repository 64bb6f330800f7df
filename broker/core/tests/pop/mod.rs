//! Pops: receipts, invisible times, message groups, and what a restart keeps of them.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

mod bound;
mod endings;
mod random;
mod receipts;
mod selection;
mod waiting;

use crate::desk::{Answer, Desk, numbers, run};
use ringmq_core::Input;
use ringmq_schema::admin::{
    AlterTopic, AlterTopicArgs, CreateGroup, CreateGroupArgs, GroupAnswer, MessageType, Topic,
    TopicArgs,
};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{QueryOffsets, QueryOffsetsAnswer, QueryOffsetsArgs, QueueRef};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{
    Ack, AckAnswer, AckArgs, ChangeInvisible, ChangeInvisibleAnswer, ChangeInvisibleArgs, Changed,
    Pop, PopAnswer, PopArgs, Popped, Receipt,
};
use ringmq_schema::produce::Flush;

const FIRST: i64 = -1;

const LAST: i64 = -2;

pub(crate) fn group(desk: &mut Desk, name: &str) -> u32 {
    let answer = desk.call(Opcode::CreateGroup, &[], |fbb| {
        let name = Some(fbb.create_string(name));
        CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None })
    });
    read_table::<GroupAnswer<'_>>(&answer.table).unwrap().group().unwrap().id()
}

/// Makes the topic one of type FIFO.
pub(crate) fn make_fifo(desk: &mut Desk, name: &str) {
    let answer = desk.call(Opcode::AlterTopic, &[], |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string(name)),
            read_queues: 1,
            write_queues: 1,
            permission: 6,
            message_type: MessageType::Fifo,
            ..TopicArgs::default()
        };
        let topic = Some(Topic::create(fbb, &args));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    assert_eq!(answer.status, Status::Ok);
}

#[derive(Clone, Copy)]
pub(crate) struct Asked<'a> {
    pub(crate) group: u32,
    pub(crate) topic: u32,
    pub(crate) max: u32,
    pub(crate) invisible_ms: u32,
    pub(crate) wait_ms: u32,
    pub(crate) start: i64,
    pub(crate) tags: &'a [u32],
    /// An expression instead of tags.
    pub(crate) sql: Option<&'a str>,
    pub(crate) keep_unwanted: bool,
    pub(crate) binds_by: Option<&'a str>,
}

impl Asked<'_> {
    pub(crate) fn new(group: u32, topic: u32) -> Asked<'static> {
        let (max, invisible_ms, wait_ms) = (32, 30_000, 0);
        let (sql, keep_unwanted) = (None, false);
        let start = FIRST;
        Asked {
            group,
            topic,
            max,
            invisible_ms,
            wait_ms,
            start,
            tags: &[],
            sql,
            keep_unwanted,
            binds_by: None,
        }
    }

    pub(crate) fn send(self, desk: &mut Desk) -> u64 {
        desk.send(Opcode::Pop, &[], |fbb| {
            let tags = Some(fbb.create_vector(self.tags));
            let sql = self.sql.map(|text| fbb.create_string(text));
            let binds_by = self.binds_by.map(|name| fbb.create_string(name));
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
                keep_unwanted: self.keep_unwanted,
                ..PopArgs::default()
            };
            Pop::create(fbb, &args)
        })
    }

    pub(crate) fn take(self, desk: &mut Desk) -> Vec<(u64, Popped)> {
        let sent = self.send(desk);
        desk.handle(Input::TurnEnd);
        let answer = desk.take(sent).expect("answered");
        popped(&answer)
    }
}

/// Body numbers and receipts in an answer.
pub(crate) fn popped(answer: &Answer) -> Vec<(u64, Popped)> {
    assert_eq!(answer.status, Status::Ok);
    let table = read_table::<PopAnswer<'_>>(&answer.table).unwrap();
    let records: Vec<Popped> = table.records().unwrap().iter().copied().collect();
    let numbers = numbers(&answer.run);
    assert_eq!(numbers.len(), records.len(), "one entry for each record");
    numbers.into_iter().zip(records).collect()
}

pub(crate) fn receipts(topic: u32, popped: &[(u64, Popped)]) -> Vec<Receipt> {
    let receipt = |(_, p): &(u64, Popped)| Receipt::new(topic, p.queue(), p.offset(), p.nonce());
    popped.iter().map(receipt).collect()
}

pub(crate) fn ack(desk: &mut Desk, group: u32, receipts: &[Receipt]) -> Vec<Status> {
    let answer = desk.call(Opcode::Ack, &[], |fbb| {
        let receipts = Some(fbb.create_vector(receipts));
        Ack::create(fbb, &AckArgs { group, receipts })
    });
    assert_eq!(answer.status, Status::Ok);
    let table = read_table::<AckAnswer<'_>>(&answer.table).unwrap();
    table.statuses().unwrap().iter().map(Status::from_code).collect()
}

fn ask_change(
    desk: &mut Desk,
    group: u32,
    receipts: &[Receipt],
    (invisible_ms, uncounted): (u32, bool),
) -> Answer {
    desk.call(Opcode::ChangeInvisible, &[], |fbb| {
        let receipts = Some(fbb.create_vector(receipts));
        let args =
            ChangeInvisibleArgs { group, receipts, invisible_ms, uncounted, ..Default::default() };
        ChangeInvisible::create(fbb, &args)
    })
}

fn changed(answer: &Answer) -> Vec<Changed> {
    assert_eq!(answer.status, Status::Ok);
    let table = read_table::<ChangeInvisibleAnswer<'_>>(&answer.table).unwrap();
    table.receipts().unwrap().iter().copied().collect()
}

fn change(desk: &mut Desk, group: u32, receipts: &[Receipt], invisible_ms: u32) -> Vec<Changed> {
    changed(&ask_change(desk, group, receipts, (invisible_ms, false)))
}

/// Gives messages back uncounted.
pub(crate) fn give_back(desk: &mut Desk, group: u32, receipts: &[Receipt]) -> Vec<Status> {
    let changed = changed(&ask_change(desk, group, receipts, (0, true)));
    assert!(changed.iter().all(|changed| changed.nonce() == 0), "they have no receipts");
    changed.iter().map(|changed| Status::from_code(changed.status())).collect()
}

pub(crate) fn produce(desk: &mut Desk, topic: u32, first: u64, count: u64) {
    let run = run(topic, 0, first, count, 100);
    let sent = desk.produce(topic, 0, &run, count as u32, Flush::Sync);
    desk.handle(Input::TurnEnd);
    assert_eq!(desk.take(sent).unwrap().status, Status::Ok);
}

pub(crate) fn committed(desk: &mut Desk, group: u32, topic: u32) -> i64 {
    let answer = desk.call(Opcode::QueryOffsets, &[], |fbb| {
        let queues = Some(fbb.create_vector(&[QueueRef::new(topic, 0)]));
        QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to: None })
    });
    let table = read_table::<QueryOffsetsAnswer<'_>>(&answer.table).unwrap();
    table.queues().unwrap().get(0).committed()
}

pub(crate) fn attempts(popped: &[(u64, Popped)]) -> Vec<(u64, u16)> {
    popped.iter().map(|(number, p)| (*number, p.attempt())).collect()
}

pub(crate) fn grouped(topic: u32, messages: &[(u64, &str)]) -> Vec<u8> {
    let mut builder = RecordBuilder::new();
    let mut out = Vec::new();
    for (number, group) in messages {
        let body = number.to_le_bytes();
        let group = Some(*group).filter(|group| !group.is_empty());
        let spec = MessageSpec { body: &body, group, ..MessageSpec::default() };
        builder.append(&mut out, topic, 0, &spec).unwrap();
    }
    out
}

/// Sends a tick only when the shard asks for one.
fn pass(desk: &mut Desk, ms: u64) {
    let end = desk.now.mono_us + ms * 1000;
    for _ in 0..1_000 {
        let wake = desk.shard.next_wake().unwrap_or(end).clamp(desk.now.mono_us, end);
        let wake_ms = (wake - desk.now.mono_us).div_ceil(1000).max(1);
        desk.advance(wake_ms);
        if desk.now.mono_us >= end {
            return;
        }
    }
    panic!("the shard always has something to do");
}
