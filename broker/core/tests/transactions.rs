//! Transactions: nobody sees a half message before its commit, and no end is lost or changed.
#![allow(clippy::unwrap_used)]

use crate::desk::{Answer, Desk, Files, Random, numbered_body, numbers};
use ringmq_core::{DiskError, FlushMode, Input, ShardConfig};
use ringmq_schema::admin::{
    AlterTopic, AlterTopicArgs, DescribeTopic, DescribeTopicArgs, Topic, TopicAnswer, TopicArgs,
};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::client::{RegisterClients, RegisterClientsArgs, Registration, RegistrationArgs};
use ringmq_schema::connection::Refusal;
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::names::GIVEN_UP_TRANSACTIONS;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Flush, ProduceAnswer, SendStatus};
use ringmq_schema::record::NO_OFFSET;
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    CheckBack, CheckBackAnswer, CheckBackArgs, EndTransaction, EndTransactionAnswer,
    EndTransactionArgs, ListTransactions, ListTransactionsAnswer, ListTransactionsArgs, Outcome,
};
use std::collections::BTreeMap;

fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 64 << 10,
        unit_bytes: 16 << 10,
        small_unit_bytes: 8 << 10,
        tail_cache_bytes: 16 << 10,
        snapshot_bytes: 64 << 10,
        snapshot_pause_ms: 0,
        clock_hold_ms: 0,
        ..ShardConfig::new(0, 1, 77)
    }
}

fn record(topic: u32, number: u64, half_of: Option<&str>, check_ms: i64) -> Vec<u8> {
    let (mut builder, mut out) = (RecordBuilder::new(), Vec::new());
    let body = numbered_body(number, 100);
    let message_id = u128::from(number + 1).to_be_bytes();
    let spec = MessageSpec {
        body: &body,
        message_id,
        half_of,
        deliver_ms: check_ms,
        ..Default::default()
    };
    builder.append(&mut out, topic, 0, &spec).unwrap();
    out
}

pub(crate) fn send(desk: &mut Desk, run: &[u8], topic: u32) -> Answer {
    let sent = desk.produce(topic, 0, run, 1, Flush::Sync);
    desk.handle(Input::TurnEnd);
    desk.take(sent).expect("answered")
}

/// Begins one; returns its number.
pub(crate) fn begin(desk: &mut Desk, topic: u32, number: u64) -> u64 {
    let answer = send(desk, &record(topic, number, Some("shop"), 0), topic);
    assert_eq!(answer.status, Status::Ok);
    let table = read_table::<ProduceAnswer<'_>>(&answer.table).unwrap();
    assert_eq!(table.base_offset(), NO_OFFSET);
    StoredId { shard: 0, position: table.position() }.number(1)
}

fn end(desk: &mut Desk, transaction: u64, outcome: Outcome) -> Result<(Outcome, u64), Status> {
    let args = EndTransactionArgs { transaction, outcome, message_id: None, following: None };
    let answer = desk.call(Opcode::EndTransaction, &[], |fbb| EndTransaction::create(fbb, &args));
    if answer.status != Status::Ok {
        return Err(answer.status);
    }
    let table = read_table::<EndTransactionAnswer<'_>>(&answer.table).unwrap();
    Ok((table.outcome(), table.offset()))
}

/// Everything in the queue from there on.
pub(crate) fn fetch(desk: &mut Desk, topic: u32, from: u64) -> Vec<u64> {
    let (mut next, mut all) = (from, Vec::new());
    loop {
        let sent = desk.fetch(&[FetchQueue::new(topic, 0, next, 0, 0, 0)], 0);
        desk.handle(Input::TurnEnd);
        let answer = desk.take(sent).expect("answered at once");
        let table = read_table::<FetchAnswer<'_>>(&answer.table).unwrap();
        if let Some(told) = table.queues().and_then(|queues| queues.iter().next())
            && Status::from_code(told.status()) == Status::OffsetOutOfRange
        {
            next = told.min_offset();
            continue;
        }
        let found = numbers(&answer.run);
        next += found.len() as u64;
        if found.is_empty() {
            return all;
        }
        all.extend(found);
    }
}

/// What producers of these groups are asked: numbers of transactions, how often, and numbers of messages.
fn asked(desk: &mut Desk, groups: &[&str]) -> Vec<(u64, u32, u64)> {
    let answer = desk.call(Opcode::CheckBack, &[], |fbb| {
        let groups: Vec<_> = groups.iter().map(|group| fbb.create_string(group)).collect();
        let groups = Some(fbb.create_vector(&groups));
        CheckBack::create(fbb, &CheckBackArgs { groups, wait_ms: 0 })
    });
    questions(&answer)
}

fn questions(answer: &Answer) -> Vec<(u64, u32, u64)> {
    assert_eq!(answer.status, Status::Ok);
    let table = read_table::<CheckBackAnswer<'_>>(&answer.table).unwrap();
    let asked = table.transactions().into_iter().flatten();
    let asked: Vec<_> = asked.zip(numbers(&answer.run)).collect();
    asked.iter().map(|(one, number)| (one.transaction(), one.checks(), *number)).collect()
}

/// Open transactions: number, and whether it is given up.
fn list(desk: &mut Desk, max: u32) -> Vec<(u64, bool)> {
    let (mut all, mut after) = (Vec::new(), 0);
    loop {
        let args = ListTransactionsArgs { after, max, only: 0 };
        let answer =
            desk.call(Opcode::ListTransactions, &[], |fbb| ListTransactions::create(fbb, &args));
        let table = read_table::<ListTransactionsAnswer<'_>>(&answer.table).unwrap();
        let found = table.transactions().into_iter().flatten();
        all.extend(found.map(|one| (one.transaction(), one.is_given_up())));
        if !table.more() {
            return all;
        }
        after = all.last().unwrap().0;
    }
}

pub(crate) fn pass(desk: &mut Desk, ms: u64) {
    let end = desk.now.mono_us + ms * 1000;
    while desk.now.mono_us < end {
        let wake = desk.shard.next_wake().unwrap_or(end).max(desk.now.mono_us + 1000);
        let step_ms = (wake.min(end) - desk.now.mono_us).div_ceil(1000);
        desk.now.mono_us += step_ms * 1000;
        desk.now.wall_ms += step_ms as i64;
        desk.handle(Input::Tick);
    }
}

/// promise: prefix
#[test]
fn a_half_message_is_seen_after_its_commit_alone() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let (first, second, third) =
        (begin(&mut desk, topic, 1), begin(&mut desk, topic, 2), begin(&mut desk, topic, 3));
    send(&mut desk, &record(topic, 4, None, 0), topic);
    assert_eq!(fetch(&mut desk, topic, 0), [4]);
    assert_eq!(end(&mut desk, second, Outcome::Committed), Ok((Outcome::Committed, 1)));
    assert_eq!(end(&mut desk, first, Outcome::RolledBack), Ok((Outcome::RolledBack, NO_OFFSET)));
    assert_eq!(fetch(&mut desk, topic, 0), [4, 2]);
    for _ in 0..2 {
        // The first end decides, also after a restart.
        assert_eq!(end(&mut desk, second, Outcome::RolledBack), Ok((Outcome::Committed, 1)));
        assert_eq!(end(&mut desk, first, Outcome::Committed), Ok((Outcome::RolledBack, NO_OFFSET)));
        assert_eq!(end(&mut desk, first + 1, Outcome::Committed), Err(Status::NotFound));
        assert_eq!(list(&mut desk, 10), [(third, false)]);
        assert_eq!(fetch(&mut desk, topic, 0), [4, 2]);
        desk = desk.reopened();
    }
    assert_eq!(end(&mut desk, third, Outcome::Committed), Ok((Outcome::Committed, 2)));
    assert_eq!(fetch(&mut desk, topic, 2), [3]);
    assert_eq!(desk.shard.figures().transactions_open, 0);
}

#[test]
fn a_half_message_comes_alone_and_names_its_producers() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let both = [record(topic, 1, Some("shop"), 0), record(topic, 2, None, 0)].concat();
    let sent = desk.produce(topic, 0, &both, 2, Flush::Sync);
    assert_eq!(desk.take(sent).unwrap().status, Status::BadRecord);
    let nobody = record(topic, 1, Some(""), 0);
    assert_eq!(send(&mut desk, &nobody, topic).status, Status::BadRecord);
    assert_eq!(fetch(&mut desk, topic, 0), []);

    let mut desk = Desk::open(ShardConfig { transactions: 2, ..config() }, Files::default());
    let topic = desk.create_topic("orders", 1);
    let first = begin(&mut desk, topic, 1);
    begin(&mut desk, topic, 2);
    let third = record(topic, 3, Some("shop"), 0);
    assert_eq!(send(&mut desk, &third, topic).status, Status::Busy);
    end(&mut desk, first, Outcome::RolledBack).unwrap();
    assert_eq!(send(&mut desk, &third, topic).status, Status::Ok);
}

#[test]
fn producers_are_asked_until_an_end_comes() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let (first, second) = (begin(&mut desk, topic, 1), begin(&mut desk, topic, 2));
    // This one's producers know later.
    let later = record(topic, 3, Some("shop"), 20_000);
    assert_eq!(send(&mut desk, &later, topic).status, Status::Ok);
    pass(&mut desk, 5_900);
    assert_eq!(asked(&mut desk, &["shop"]), []);
    pass(&mut desk, 200);
    assert_eq!(asked(&mut desk, &["bakery"]), []);
    assert_eq!(asked(&mut desk, &["bakery", "shop"]), [(first, 1, 1), (second, 1, 2)]);
    assert_eq!(asked(&mut desk, &["shop"]), []);
    end(&mut desk, first, Outcome::Committed).unwrap();
    // A producer that waits is asked at once.
    let waiting = desk.send(Opcode::CheckBack, &[], |fbb| {
        let group = fbb.create_string("shop");
        let groups = Some(fbb.create_vector(&[group]));
        CheckBack::create(fbb, &CheckBackArgs { groups, wait_ms: 30_000 })
    });
    pass(&mut desk, 13_000);
    assert!(desk.take(waiting).is_none());
    pass(&mut desk, 1_000);
    assert_eq!(questions(&desk.take(waiting).unwrap())[0].2, 3);
    pass(&mut desk, 16_000);
    assert_eq!(asked(&mut desk, &["shop"]), [(second, 2, 2)]);
    // They are asked again after a restart.
    desk = desk.reopened();
    pass(&mut desk, 7_000);
    assert_eq!(asked(&mut desk, &["shop"]).len(), 2);
}

/// A client that registered is asked, on its connection, without naming its groups.
#[test]
fn registered_clients_are_asked_for_the_transactions_of_their_groups() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let first = begin(&mut desk, topic, 1);
    let wait = |desk: &mut Desk| {
        let args = CheckBackArgs { groups: None, wait_ms: 30_000 };
        desk.send(Opcode::CheckBack, &[], |fbb| CheckBack::create(fbb, &args))
    };
    let clients = |answer: &Answer| {
        let table = read_table::<CheckBackAnswer<'_>>(&answer.table).unwrap();
        table.clients().into_iter().flatten().map(str::to_owned).collect::<Vec<_>>()
    };
    let register = |desk: &mut Desk, client: &str, group: &str| {
        let answer = desk.call(Opcode::RegisterClients, &[], |fbb| {
            let (client, group) = (Some(fbb.create_string(client)), fbb.create_string(group));
            let producer_groups = Some(fbb.create_vector(&[group]));
            let args = RegistrationArgs { client, producer_groups, ..Default::default() };
            let client = Registration::create(fbb, &args);
            let clients = Some(fbb.create_vector(&[client]));
            RegisterClients::create(fbb, &RegisterClientsArgs { clients, gone: None })
        });
        assert_eq!(answer.status, Status::Ok);
    };
    let waiting = wait(&mut desk);
    pass(&mut desk, 6_100);
    register(&mut desk, "baker", "bakery");
    assert!(desk.take(waiting).is_none(), "it has no such producers");
    // The question was kept, and goes to the client that registers.
    register(&mut desk, "till 7", "shop");
    let answer = desk.take(waiting).expect("asked");
    assert_eq!(
        (questions(&answer), clients(&answer)),
        (vec![(first, 1, 1)], vec!["till 7".into()])
    );
    pass(&mut desk, 31_000);
    let waiting = wait(&mut desk);
    let answer = desk.take(waiting).expect("asked again");
    assert_eq!((questions(&answer)[0].1, clients(&answer).len()), (2, 1));
}

#[test]
fn what_no_producer_ends_is_kept_for_an_operator() {
    let config = ShardConfig { transaction_checks: 3, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", 1);
    let transaction = begin(&mut desk, topic, 1);
    // Questions that nobody got do not count: the producers may be away.
    pass(&mut desk, 1_000_000);
    assert_eq!(list(&mut desk, 10), [(transaction, false)]);
    for checks in 1..=3 {
        pass(&mut desk, 31_000);
        assert_eq!(asked(&mut desk, &["shop"]), [(transaction, checks, 1)]);
    }
    pass(&mut desk, 40_000);
    assert_eq!(desk.shard.figures().transaction_checks, 3);
    let answer = desk.call(Opcode::DescribeTopic, &[], |fbb| {
        let name = Some(fbb.create_string(GIVEN_UP_TRANSACTIONS));
        DescribeTopic::create(fbb, &DescribeTopicArgs { name })
    });
    let given_up = read_table::<TopicAnswer<'_>>(&answer.table).unwrap().topic().unwrap().id();
    assert_eq!(fetch(&mut desk, given_up, 0), [1]);
    for _ in 0..2 {
        assert_eq!(list(&mut desk, 10), [(transaction, true)]);
        pass(&mut desk, 100_000);
        desk = desk.reopened();
    }
    assert_eq!(fetch(&mut desk, topic, 0), []);
    assert_eq!(end(&mut desk, transaction, Outcome::Committed), Ok((Outcome::Committed, 0)));
    assert_eq!(fetch(&mut desk, topic, 0), [1]);
    assert_eq!(fetch(&mut desk, given_up, 0), [1]);
}

/// Messages before and after it expire; the half message does not, and is appended again.
#[test]
fn an_open_transaction_outlives_its_segment() {
    let config = ShardConfig { retention_ms: 60_000, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", 1);
    let (first, second) = (begin(&mut desk, topic, 1), begin(&mut desk, topic, 2));
    let mut number = 10;
    for _ in 0..10 {
        for _ in 0..500 {
            send(&mut desk, &record(topic, number, None, 0), topic);
            number += 1;
        }
        pass(&mut desk, 30_000);
    }
    let oldest = *desk.files.0.borrow().keys().next().unwrap();
    assert!(oldest > StoredId::from_number(second, 1).position, "the first segment is gone");
    assert_eq!(end(&mut desk, first, Outcome::Committed).unwrap().0, Outcome::Committed);
    desk = desk.reopened();
    assert_eq!(list(&mut desk, 1), [(second, false)]);
    assert_eq!(end(&mut desk, second, Outcome::Committed).unwrap().0, Outcome::Committed);
    let all = fetch(&mut desk, topic, 0);
    assert_eq!(all[all.len() - 2..], [1, 2]);
}

/// Whatever comes in between, restarts too: each message is in the queue once if its transaction was committed, and not
/// otherwise.
#[test]
fn queues_hold_what_was_committed_and_nothing_else() {
    for seed in 1..=20 {
        let mut random = Random(seed);
        let config = ShardConfig { retention_ms: 0, retention_bytes: 0, ..config() };
        let mut desk = Desk::open(config, Files::default());
        let topic = desk.create_topic("orders", 1);
        let (mut open, mut ended) = (BTreeMap::new(), BTreeMap::new());
        let mut expected = Vec::new();
        for number in 0..1_500 {
            match random.below(10) {
                0..4 => {
                    open.insert(begin(&mut desk, topic, number), number);
                }
                4..6 => {
                    send(&mut desk, &record(topic, number, None, 0), topic);
                    expected.push(number);
                }
                6..9 => {
                    let Some((&transaction, &of)) =
                        open.iter().nth(random.below(open.len() as u64 + 1) as usize)
                    else {
                        continue;
                    };
                    open.remove(&transaction);
                    let outcome =
                        [Outcome::Committed, Outcome::RolledBack][random.below(2) as usize];
                    let decided = end(&mut desk, transaction, outcome).unwrap();
                    assert_eq!(decided.0, outcome);
                    if outcome == Outcome::Committed {
                        assert_eq!(decided.1, expected.len() as u64);
                        expected.push(of);
                    }
                    ended.insert(transaction, decided);
                }
                _ if random.below(20) == 0 => desk = desk.reopened(),
                _ => pass(&mut desk, random.below(40)),
            }
        }
        assert_eq!(fetch(&mut desk, topic, 0), expected);
        assert!(list(&mut desk, 1_000).iter().map(|one| one.0).eq(open.keys().copied()));
        for (transaction, decided) in ended {
            let other = match decided.0 {
                Outcome::Committed => Outcome::RolledBack,
                _ => Outcome::Committed,
            };
            assert_eq!(end(&mut desk, transaction, other), Ok(decided));
        }
    }
}

#[test]
fn a_message_has_the_time_that_it_asked_for_after_a_restart_too() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    // It was born at 0, and its producers know more after ten minutes.
    let slow = record(topic, 1, Some("shop"), 600_000);
    assert_eq!(send(&mut desk, &slow, topic).status, Status::Ok);
    pass(&mut desk, 100_000);
    desk = desk.reopened();
    pass(&mut desk, 490_000);
    assert_eq!(asked(&mut desk, &["shop"]), []);
    pass(&mut desk, 20_000);
    assert_eq!(asked(&mut desk, &["shop"]).len(), 1);
}

#[test]
fn earlier_downtime_does_not_shorten_the_time_that_a_message_asked_for() {
    let mut desk = Desk::open(ShardConfig { clock_hold_ms: 600_000, ..config() }, Files::default());
    let topic = desk.create_topic("orders", 1);
    desk.now.wall_ms += 50_000;
    desk = desk.reopened();
    assert_eq!(send(&mut desk, &record(topic, 1, Some("shop"), 120_000), topic).status, Status::Ok);
    desk = desk.reopened();
    pass(&mut desk, 115_000);
    assert_eq!(asked(&mut desk, &["shop"]), []);
    pass(&mut desk, 10_000);
    assert_eq!(asked(&mut desk, &["shop"]).len(), 1);
}

/// Nobody was there for a day: an operator decides.
#[test]
fn a_transaction_that_nobody_is_asked_about_is_given_up_after_a_day() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let transaction = begin(&mut desk, topic, 1);
    pass(&mut desk, 86_000_000);
    assert_eq!(list(&mut desk, 10), [(transaction, false)]);
    pass(&mut desk, 500_000);
    assert_eq!(list(&mut desk, 10), [(transaction, true)]);
}

/// A runtime gives a tick whenever the shard wants one: one that can do nothing must not want any.
#[test]
fn a_shard_that_cannot_ask_wants_no_ticks() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    begin(&mut desk, topic, 1);
    desk.hold_writes = true;
    desk.handle(Input::Stop);
    desk.now.mono_us += 10_000_000;
    for _ in 0..3 {
        desk.handle(Input::Tick);
    }
    assert!(!desk.stopped && desk.shard.next_wake().is_none_or(|wake| wake > desk.now.mono_us));
}

/// promise: live. It asks no more, but the home shard of a broker with several may have failed
/// alone.
#[test]
fn a_shard_that_has_failed_answers_producers_that_wait_to_be_asked() {
    let mut desk = Desk::open(config(), Files::default());
    let error = DiskError { operation: "write".into(), reason: "EIO".into() };
    desk.handle(Input::DiskFailed { error });
    let waiting = desk.send(Opcode::CheckBack, &[], |fbb| {
        let group = fbb.create_string("shop");
        let groups = Some(fbb.create_vector(&[group]));
        CheckBack::create(fbb, &CheckBackArgs { groups, wait_ms: 500 })
    });
    pass(&mut desk, 1_000);
    assert_eq!(questions(&desk.take(waiting).expect("its time is over")), []);
}

/// The half message is read while the shard fails or stops: its producer has an answer all the same.
#[test]
fn a_shard_that_writes_no_more_refuses_ends() {
    for fails in [true, false] {
        let mut desk = Desk::open(config(), Files::default());
        let topic = desk.create_topic("orders", 1);
        let (first, second) = (begin(&mut desk, topic, 1), begin(&mut desk, topic, 2));
        end(&mut desk, first, Outcome::Committed).unwrap();
        for number in 10..500 {
            send(&mut desk, &record(topic, number, None, 0), topic);
        }
        desk.hold_reads = true;
        let args = EndTransactionArgs {
            transaction: second,
            outcome: Outcome::Committed,
            message_id: None,
            following: None,
        };
        let sent = desk.send(Opcode::EndTransaction, &[], |fbb| EndTransaction::create(fbb, &args));
        assert_eq!(desk.held_reads.len(), 1, "the half message is no longer in memory");
        if fails {
            desk.hold_writes = true;
            desk.produce(topic, 0, &record(topic, 500, None, 0), 1, Flush::Sync);
            desk.handle(Input::TurnEnd);
            let error = DiskError { operation: "write".into(), reason: "EIO".into() };
            let write = desk.held.pop().unwrap();
            desk.handle(Input::Written { write, result: Err(error) });
        } else {
            desk.handle(Input::Stop);
        }
        desk.hold_reads = false;
        desk.out.actions.append(&mut desk.held_reads);
        let writes = desk.writes.len();
        desk.carry_out();
        let expected = if fails { Status::ShardFailed } else { Status::NotReady };
        assert_eq!(desk.take(sent).map(|answer| answer.status), Some(expected));
        assert_eq!(desk.writes.len(), writes, "nothing is written any more");
        assert_eq!(end(&mut desk, first, Outcome::Committed), Err(expected));
    }
}

/// promise: ack-is-durable. After a power loss another transaction could have a number that was
/// told too early.
#[test]
fn a_half_message_is_acknowledged_when_it_is_durable_whatever_flush_mode_it_asks_for() {
    let mut desk =
        Desk::open(ShardConfig { flush: FlushMode::Async, ..config() }, Files::default());
    let topic = desk.create_topic("orders", 1);
    let half = |number: u64| {
        let (mut run, body) = (Vec::new(), number.to_le_bytes());
        let (half_of, flush) = (Some("shop"), Flush::Async.0);
        let spec = MessageSpec { body: &body, half_of, flush, ..Default::default() };
        RecordBuilder::new().append(&mut run, topic, 0, &spec).unwrap();
        run
    };
    for (number, flush) in (0..).zip([Flush::Default, Flush::Async, Flush::Sync]) {
        let sent = desk.produce(topic, 0, &half(number), 1, flush);
        desk.handle(Input::TurnEnd);
        let answer = desk.take(sent).expect("answered");
        let table = read_table::<ProduceAnswer<'_>>(&answer.table).unwrap();
        assert!(table.position() < desk.shard.figures().flushed, "{flush:?}");
    }
    // Other messages are acknowledged after some seconds as not durable in time. This one has to
    // wait for the disk.
    desk.hold_writes = true;
    let sent = desk.produce(topic, 0, &half(9), 1, Flush::Async);
    desk.handle(Input::TurnEnd);
    pass(&mut desk, 20_000);
    assert!(desk.take(sent).is_none());
    desk.hold_writes = false;
    desk.finish_writes();
    let answer = desk.take(sent).expect("answered");
    let table = read_table::<ProduceAnswer<'_>>(&answer.table).unwrap();
    assert_eq!((table.base_offset(), table.status()), (NO_OFFSET, SendStatus::SendOk));
    assert_eq!(list(&mut desk, 10).len(), 4);
}

/// After a crash another transaction could have its number.
#[test]
fn a_transaction_is_named_when_it_is_durable() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    desk.hold_writes = true;
    desk.produce(topic, 0, &record(topic, 1, Some("shop"), 0), 1, Flush::Sync);
    desk.handle(Input::TurnEnd);
    pass(&mut desk, 7_000);
    assert_eq!(list(&mut desk, 10), []);
    assert_eq!(asked(&mut desk, &["shop"]), []);
    desk.hold_writes = false;
    for write in std::mem::take(&mut desk.held) {
        desk.handle(Input::Written { write, result: Ok(()) });
    }
    pass(&mut desk, 2_000);
    assert_eq!(list(&mut desk, 10).len(), 1);
    assert_eq!(asked(&mut desk, &["shop"]).len(), 1);
}

#[test]
fn a_transaction_of_another_shard_is_refused_and_its_shard_named() {
    let config = ShardConfig::new(0, 2, 77);
    let mut desk = Desk::one_of_several(config, Files::default(), crate::desk::START);
    let elsewhere = StoredId { shard: 1, position: 4160 }.number(2);
    let only = ListTransactionsArgs { only: elsewhere, ..Default::default() };
    let end = EndTransactionArgs {
        transaction: elsewhere,
        outcome: Outcome::Committed,
        message_id: None,
        following: None,
    };
    let answers = [
        desk.call(Opcode::ListTransactions, &[], |fbb| ListTransactions::create(fbb, &only)),
        desk.call(Opcode::EndTransaction, &[], |fbb| EndTransaction::create(fbb, &end)),
    ];
    for answer in answers {
        let refusal = read_table::<Refusal<'_>>(&answer.table).unwrap();
        assert_eq!((answer.status, refusal.shard()), (Status::WrongShard, 1));
        assert!(refusal.message().unwrap().ends_with("ask that shard"), "{refusal:?}");
    }
}

/// The next start must not believe the time of such a half message.
#[test]
fn a_half_message_that_came_during_a_leap_of_the_clock_deletes_nothing() {
    // At the end of a segment or in a snapshot, the one write in flight is not the half message.
    let written = (1_000..1_010).filter(|count| crash_with_a_half_message_after(*count));
    assert!(written.count() > 0);
}

/// Returns whether the unacknowledged half message was written before the crash.
fn crash_with_a_half_message_after(count: u64) -> bool {
    const DAY: i64 = 86_400_000;
    let config = ShardConfig {
        retention_ms: 3 * DAY as u64,
        clock_hold_ms: 600_000,
        small_units_in_flight: 1,
        units_in_flight: 1,
        ..config()
    };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", 1);
    for number in 0..count {
        send(&mut desk, &record(topic, number, None, 0), topic);
    }
    desk.now.wall_ms += 4 * DAY;
    // The half message is the last that is written.
    desk.hold_writes = true;
    desk.produce(topic, 0, &record(topic, count, Some("shop"), 0), 1, Flush::Sync);
    desk.handle(Input::TurnEnd);
    let names_group = |file: &Vec<u8>| file.windows(5).any(|bytes| bytes == b"shop\0");
    let is_written = desk.files.0.borrow().values().rev().take(4).any(names_group);
    desk = desk.reopened();
    pass(&mut desk, 60_000);
    assert_eq!(fetch(&mut desk, topic, 0).len() as u64, count);
    assert_eq!(list(&mut desk, 10).len(), usize::from(is_written));
    is_written
}

#[test]
fn producers_are_asked_in_time_when_the_clock_was_set_back() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    begin(&mut desk, topic, 1);
    desk.now.wall_ms -= 3_600_000;
    desk = desk.reopened();
    pass(&mut desk, 7_000);
    assert_eq!(asked(&mut desk, &["shop"]).len(), 1);
}

#[test]
fn a_leap_of_the_clock_gives_up_nothing_and_forgets_no_end() {
    let mut desk = Desk::open(ShardConfig { clock_hold_ms: 600_000, ..config() }, Files::default());
    let topic = desk.create_topic("orders", 1);
    let first = begin(&mut desk, topic, 1);
    end(&mut desk, first, Outcome::Committed).unwrap();
    desk.now.wall_ms += 4 * 86_400_000;
    let second = begin(&mut desk, topic, 2);
    pass(&mut desk, 7_000);
    assert_eq!(asked(&mut desk, &["shop"]), [(second, 1, 2)]);
    assert_eq!(end(&mut desk, first, Outcome::RolledBack), Ok((Outcome::Committed, 0)));
}

/// A broker that was restored from a backup gives the number of a lost transaction to another one.
#[test]
fn an_end_that_names_another_message_decides_nothing() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("t", 1);
    let transaction = begin(&mut desk, topic, 7);
    let mut end_of = |number: u64, outcome| {
        let answer = desk.call(Opcode::EndTransaction, &[], |fbb| {
            let message_id = Some(fbb.create_vector(&u128::from(number + 1).to_be_bytes()));
            EndTransaction::create(
                fbb,
                &EndTransactionArgs { transaction, outcome, message_id, following: None },
            )
        });
        answer.status
    };
    assert_eq!(end_of(6, Outcome::Committed), Status::NotFound);
    assert_eq!(end_of(6, Outcome::RolledBack), Status::NotFound);
    assert_eq!(end_of(7, Outcome::Committed), Status::Ok);
    assert_eq!(fetch(&mut desk, topic, 0), [7]);
}

#[test]
fn a_surplus_queue_stays_open_for_its_open_transaction() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 2);
    let (body, mut run) = (numbered_body(7, 100), Vec::new());
    let spec = MessageSpec { body: &body, half_of: Some("shop"), ..Default::default() };
    RecordBuilder::new().append(&mut run, topic, 1, &spec).unwrap();
    desk.produce(topic, 1, &run, 1, Flush::Sync);
    desk.handle(Input::TurnEnd);
    let altered = desk.call(Opcode::AlterTopic, &[], |fbb| {
        let name = Some(fbb.create_string("orders"));
        let args = TopicArgs {
            name,
            read_queues: 2,
            write_queues: 1,
            closes_from: 1,
            ..Default::default()
        };
        let topic = Some(Topic::create(fbb, &args));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    assert_eq!(altered.status, Status::Ok);
    (0..5).for_each(|_| desk.advance(1_000));
    let (open, _) = list(&mut desk, 10)[0];
    assert_eq!(end(&mut desk, open, Outcome::Committed), Ok((Outcome::Committed, 0)));
    let fetched = desk.fetch(&[FetchQueue::new(topic, 1, 0, 0, 0, 0)], 0);
    desk.handle(Input::TurnEnd);
    assert_eq!(numbers(&desk.take(fetched).unwrap().run), [7]);
}
