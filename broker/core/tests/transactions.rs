//! Transactions: a half message is invisible until it is committed, and no commit or rollback is
//! lost or changed.

use crate::harness::{
    MemoryFiles, TestResponse, TestShard, XorShiftRng, body_numbers, encode, numbered_body,
    tiny_segments,
};
use ringmq_core::{DiskError, FlushMode, Input, ShardConfig};
use ringmq_schema::admin::TopicArgs;
use ringmq_schema::build::MessageSpec;
use ringmq_schema::client::{RegisterClients, RegisterClientsArgs, Registration, RegistrationArgs};
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::names::ABANDONED_TRANSACTIONS_TOPIC;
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
    ShardConfig { snapshot_bytes: 64 << 10, clock_hold_ms: 0, ..tiny_segments() }
}

/// Encodes one message. With a producer group in `producer_group`, it is a half message.
fn record(topic: u32, number: u64, transaction_group: Option<&str>, check_ms: i64) -> Vec<u8> {
    let body = numbered_body(number, 100);
    let message_id = u128::from(number + 1).to_be_bytes();
    let spec = MessageSpec {
        body: &body,
        message_id,
        producer_group: transaction_group,
        deliver_ms: check_ms,
        ..Default::default()
    };
    encode(topic, 0, &spec)
}

/// Sends a half message of the producer group `shop`. Returns the transaction ID.
pub(crate) fn send_half(shard: &mut TestShard, topic: u32, number: u64) -> u64 {
    let response = shard.try_store(topic, 0, &record(topic, number, Some("shop"), 0), 1);
    let table = response.read_ok::<ProduceAnswer>();
    assert_eq!(table.base_offset(), NO_OFFSET);
    StoredId { shard: 0, position: table.position() }.to_number(1)
}

fn end_args(transaction: u64, outcome: Outcome) -> EndTransactionArgs<'static> {
    EndTransactionArgs { transaction, outcome, message_id: None, following: None }
}

fn resolve(
    shard: &mut TestShard,
    transaction: u64,
    outcome: Outcome,
) -> Result<(Outcome, u64), Status> {
    let args = end_args(transaction, outcome);
    let response =
        shard.call(Opcode::EndTransaction, &[], |fbb| EndTransaction::create(fbb, &args));
    if response.status != Status::Ok {
        return Err(response.status);
    }
    let table = response.read::<EndTransactionAnswer>();
    Ok((table.outcome(), table.offset()))
}

fn send_check_back_poll(shard: &mut TestShard, groups: &[&str], wait_ms: u32) -> u64 {
    shard.send(Opcode::CheckBack, &[], |fbb| {
        let groups: Vec<_> = groups.iter().map(|group| fbb.create_string(group)).collect();
        let groups = Some(fbb.create_vector(&groups));
        CheckBack::create(fbb, &CheckBackArgs { groups, wait_ms })
    })
}

/// Polls for the check-backs of these producer groups. Returns the transaction ID, check count and
/// message number of each.
fn poll_check_backs(shard: &mut TestShard, groups: &[&str]) -> Vec<(u64, u32, u64)> {
    let sent = send_check_back_poll(shard, groups, 0);
    decode_check_backs(&shard.finish_call(sent))
}

fn decode_check_backs(response: &TestResponse) -> Vec<(u64, u32, u64)> {
    let table = response.read_ok::<CheckBackAnswer>();
    let checks = table.transactions().into_iter().flatten();
    let checks: Vec<_> = checks.zip(body_numbers(&response.records)).collect();
    checks.iter().map(|(entry, number)| (entry.transaction(), entry.checks(), *number)).collect()
}

/// Lists the open transactions: the ID of each, and whether the broker has given up checking back.
fn list_open(shard: &mut TestShard, max: u32) -> Vec<(u64, bool)> {
    let mut all = Vec::new();
    let mut after = 0;
    loop {
        let args = ListTransactionsArgs { after, max, only: 0 };
        let response =
            shard.call(Opcode::ListTransactions, &[], |fbb| ListTransactions::create(fbb, &args));
        let table = response.read::<ListTransactionsAnswer>();
        let found = table.transactions().into_iter().flatten();
        all.extend(found.map(|entry| (entry.transaction(), entry.is_given_up())));
        if !table.more() {
            return all;
        }
        after = all.last().unwrap().0;
    }
}

/// Advances time by `ms`, with a tick at each wake-up time of the shard.
pub(crate) fn run_for(shard: &mut TestShard, ms: u64) {
    let end = shard.now.mono_us + ms * 1000;
    while shard.now.mono_us < end {
        let wake = shard.core.next_wake().unwrap_or(end).max(shard.now.mono_us + 1000);
        let step_ms = (wake.min(end) - shard.now.mono_us).div_ceil(1000);
        shard.advance(step_ms);
    }
}

/// promise: prefix
#[test]
fn a_half_message_is_visible_only_after_its_commit() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let first = send_half(&mut shard, topic, 1);
    let second = send_half(&mut shard, topic, 2);
    let third = send_half(&mut shard, topic, 3);
    shard.try_store(topic, 0, &record(topic, 4, None, 0), 1);
    assert_eq!(shard.read_queue(topic, 0, 0), [4]);
    assert_eq!(resolve(&mut shard, second, Outcome::Committed), Ok((Outcome::Committed, 1)));
    assert_eq!(
        resolve(&mut shard, first, Outcome::RolledBack),
        Ok((Outcome::RolledBack, NO_OFFSET))
    );
    assert_eq!(shard.read_queue(topic, 0, 0), [4, 2]);
    for _ in 0..2 {
        // The first commit or rollback wins, even after a restart.
        assert_eq!(resolve(&mut shard, second, Outcome::RolledBack), Ok((Outcome::Committed, 1)));
        assert_eq!(
            resolve(&mut shard, first, Outcome::Committed),
            Ok((Outcome::RolledBack, NO_OFFSET))
        );
        assert_eq!(resolve(&mut shard, first + 1, Outcome::Committed), Err(Status::NotFound));
        assert_eq!(list_open(&mut shard, 10), [(third, false)]);
        assert_eq!(shard.read_queue(topic, 0, 0), [4, 2]);
        shard = shard.reopen();
    }
    assert_eq!(resolve(&mut shard, third, Outcome::Committed), Ok((Outcome::Committed, 2)));
    assert_eq!(shard.read_queue(topic, 0, 2), [3]);
    assert_eq!(shard.core.metrics().transactions_open, 0);
}

#[test]
fn a_half_message_must_be_unbatched_and_name_its_producer_group() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let both = [record(topic, 1, Some("shop"), 0), record(topic, 2, None, 0)].concat();
    let sent = shard.produce(topic, 0, &both, 2, Flush::Sync);
    assert_eq!(shard.take_response(sent).unwrap().status, Status::BadRecord);
    let no_group = record(topic, 1, Some(""), 0);
    assert_eq!(shard.try_store(topic, 0, &no_group, 1).status, Status::BadRecord);
    assert_eq!(shard.read_queue(topic, 0, 0), []);

    let (mut shard, topic) =
        TestShard::with_topic(ShardConfig { transactions: 2, ..config() }, "orders", 1);
    let first = send_half(&mut shard, topic, 1);
    send_half(&mut shard, topic, 2);
    let third = record(topic, 3, Some("shop"), 0);
    assert_eq!(shard.try_store(topic, 0, &third, 1).status, Status::Busy);
    resolve(&mut shard, first, Outcome::RolledBack).unwrap();
    shard.store(topic, 0, &third, 1);
}

#[test]
fn check_backs_repeat_until_commit_or_rollback() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let first = send_half(&mut shard, topic, 1);
    let second = send_half(&mut shard, topic, 2);
    // This half message requests a later first check-back.
    let later = record(topic, 3, Some("shop"), 20_000);
    shard.store(topic, 0, &later, 1);
    run_for(&mut shard, 5_900);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]), []);
    run_for(&mut shard, 200);
    assert_eq!(poll_check_backs(&mut shard, &["bakery"]), []);
    assert_eq!(poll_check_backs(&mut shard, &["bakery", "shop"]), [(first, 1, 1), (second, 1, 2)]);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]), []);
    resolve(&mut shard, first, Outcome::Committed).unwrap();
    // A long-polling producer gets the check-back as soon as it is due.
    let waiting = send_check_back_poll(&mut shard, &["shop"], 30_000);
    run_for(&mut shard, 13_000);
    assert!(shard.take_response(waiting).is_none());
    run_for(&mut shard, 1_000);
    assert_eq!(decode_check_backs(&shard.take_response(waiting).unwrap())[0].2, 3);
    run_for(&mut shard, 16_000);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]), [(second, 2, 2)]);
    // Check-backs resume after a restart.
    shard = shard.reopen();
    run_for(&mut shard, 7_000);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]).len(), 2);
}

#[test]
fn half_messages_are_read_only_as_fast_as_producers_receive_them() {
    let (mut shard, topic) =
        TestShard::with_topic(ShardConfig { scrub_rate: 0, ..config() }, "orders", 1);
    let sent: Vec<u64> = (0..1_000).map(|number| send_half(&mut shard, topic, number)).collect();
    shard.store(topic, 0, &record(topic, 1_000, Some("bakery"), 0), 1);
    shard = shard.reopen();
    shard.hold_reads = true;
    run_for(&mut shard, 100_000);
    assert!((1..=32).contains(&shard.held_reads.len()), "{}", shard.held_reads.len());
    let before = shard.reads;
    shard.finish_reads();
    run_for(&mut shard, 29_000);
    assert!(shard.reads - before < 100, "{} reads without a producer", shard.reads - before);
    assert_eq!(poll_check_backs(&mut shard, &["bakery"]).len(), 1);
    let mut checked = std::collections::BTreeSet::new();
    for _ in 0..100 {
        checked.extend(poll_check_backs(&mut shard, &["shop"]).iter().map(|check| check.0));
        run_for(&mut shard, 50);
    }
    assert!(checked.into_iter().eq(sent));
}

#[test]
fn transactions_behind_a_full_window_are_given_up_in_time() {
    let config = ShardConfig { transaction_memory_ms: 100_000, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    (0..300).for_each(|number| _ = send_half(&mut shard, topic, number));
    run_for(&mut shard, 140_000);
    assert_eq!(shard.core.metrics().transactions_abandoned, 300);
}

/// A registered client gets check-backs on its connection, without naming its producer groups in
/// the poll.
#[test]
fn registered_clients_get_the_check_backs_of_their_producer_groups() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let first = send_half(&mut shard, topic, 1);
    let wait = |shard: &mut TestShard| {
        let args = CheckBackArgs { groups: None, wait_ms: 30_000 };
        shard.send(Opcode::CheckBack, &[], |fbb| CheckBack::create(fbb, &args))
    };
    let clients = |response: &TestResponse| {
        let table = response.read::<CheckBackAnswer>();
        table.clients().into_iter().flatten().map(str::to_owned).collect::<Vec<_>>()
    };
    let register = |shard: &mut TestShard, client: &str, group: &str| {
        shard.call_ok(Opcode::RegisterClients, |fbb| {
            let client = Some(fbb.create_string(client));
            let group = fbb.create_string(group);
            let producer_groups = Some(fbb.create_vector(&[group]));
            let args = RegistrationArgs { client, producer_groups, ..Default::default() };
            let client = Registration::create(fbb, &args);
            let clients = Some(fbb.create_vector(&[client]));
            RegisterClients::create(fbb, &RegisterClientsArgs { clients, gone: None })
        });
    };
    let waiting = wait(&mut shard);
    run_for(&mut shard, 6_100);
    register(&mut shard, "baker", "bakery");
    assert!(shard.take_response(waiting).is_none(), "it has no such producers");
    // The check-back stayed pending, and goes to the client that registers.
    register(&mut shard, "till 7", "shop");
    let response = shard.take_response(waiting).expect("asked");
    assert_eq!(
        (decode_check_backs(&response), clients(&response)),
        (vec![(first, 1, 1)], vec!["till 7".into()])
    );
    run_for(&mut shard, 31_000);
    let waiting = wait(&mut shard);
    let response = shard.take_response(waiting).expect("asked again");
    assert_eq!((decode_check_backs(&response)[0].1, clients(&response).len()), (2, 1));
}

#[test]
fn an_unresolved_transaction_is_kept_for_an_operator() {
    let config = ShardConfig { transaction_checks: 3, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    let transaction = send_half(&mut shard, topic, 1);
    // Undelivered check-backs do not count toward the limit: the producers may be offline.
    run_for(&mut shard, 1_000_000);
    assert_eq!(list_open(&mut shard, 10), [(transaction, false)]);
    for checks in 1..=3 {
        run_for(&mut shard, 31_000);
        assert_eq!(poll_check_backs(&mut shard, &["shop"]), [(transaction, checks, 1)]);
    }
    run_for(&mut shard, 40_000);
    assert_eq!(shard.core.metrics().transaction_checks, 3);
    let response = shard.describe_topic(ABANDONED_TRANSACTIONS_TOPIC);
    let given_up = response.topic().id();
    assert_eq!(shard.read_queue(given_up, 0, 0), [1]);
    for _ in 0..2 {
        assert_eq!(list_open(&mut shard, 10), [(transaction, true)]);
        run_for(&mut shard, 100_000);
        shard = shard.reopen();
    }
    assert_eq!(shard.read_queue(topic, 0, 0), []);
    assert_eq!(resolve(&mut shard, transaction, Outcome::Committed), Ok((Outcome::Committed, 0)));
    assert_eq!(shard.read_queue(topic, 0, 0), [1]);
    assert_eq!(shard.read_queue(given_up, 0, 0), [1]);
}

/// The messages around a half message expire. The half message does not, and is appended again.
#[test]
fn an_open_transaction_outlives_its_segment() {
    let config = ShardConfig { retention_ms: 60_000, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    let first = send_half(&mut shard, topic, 1);
    let second = send_half(&mut shard, topic, 2);
    let mut number = 10;
    for _ in 0..10 {
        for _ in 0..500 {
            shard.try_store(topic, 0, &record(topic, number, None, 0), 1);
            number += 1;
        }
        run_for(&mut shard, 30_000);
    }
    let oldest = *shard.files.0.borrow().keys().next().unwrap();
    assert!(oldest > StoredId::from_number(second, 1).position, "the first segment is gone");
    assert_eq!(resolve(&mut shard, first, Outcome::Committed).unwrap().0, Outcome::Committed);
    shard = shard.reopen();
    assert_eq!(list_open(&mut shard, 1), [(second, false)]);
    assert_eq!(resolve(&mut shard, second, Outcome::Committed).unwrap().0, Outcome::Committed);
    let all = shard.read_queue(topic, 0, 0);
    assert_eq!(all[all.len() - 2..], [1, 2]);
}

/// Under random operations and restarts, a message is in the queue exactly once if its transaction
/// was committed, and otherwise not at all.
#[test]
fn queues_hold_what_was_committed_and_nothing_else() {
    for seed in 1..=20 {
        let mut random = XorShiftRng(seed);
        let config = ShardConfig { retention_ms: 0, retention_bytes: 0, ..config() };
        let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
        let mut open = BTreeMap::new();
        let mut resolved = BTreeMap::new();
        let mut expected = Vec::new();
        for number in 0..1_500 {
            match random.below(10) {
                0..4 => {
                    open.insert(send_half(&mut shard, topic, number), number);
                }
                4..6 => {
                    shard.try_store(topic, 0, &record(topic, number, None, 0), 1);
                    expected.push(number);
                }
                6..9 => {
                    let Some((&transaction, &message)) =
                        open.iter().nth(random.below(open.len() as u64 + 1) as usize)
                    else {
                        continue;
                    };
                    open.remove(&transaction);
                    let outcome =
                        [Outcome::Committed, Outcome::RolledBack][random.below(2) as usize];
                    let decided = resolve(&mut shard, transaction, outcome).unwrap();
                    assert_eq!(decided.0, outcome);
                    if outcome == Outcome::Committed {
                        assert_eq!(decided.1, expected.len() as u64);
                        expected.push(message);
                    }
                    resolved.insert(transaction, decided);
                }
                _ if random.below(20) == 0 => shard = shard.reopen(),
                _ => run_for(&mut shard, random.below(40)),
            }
        }
        assert_eq!(shard.read_queue(topic, 0, 0), expected);
        assert!(list_open(&mut shard, 1_000).iter().map(|entry| entry.0).eq(open.keys().copied()));
        for (transaction, decided) in resolved {
            let other = match decided.0 {
                Outcome::Committed => Outcome::RolledBack,
                _ => Outcome::Committed,
            };
            assert_eq!(resolve(&mut shard, transaction, other), Ok(decided));
        }
    }
}

#[test]
fn a_requested_check_back_delay_survives_a_restart() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    // The born timestamp is 0, so this requests the first check-back after ten minutes.
    let slow = record(topic, 1, Some("shop"), 600_000);
    shard.store(topic, 0, &slow, 1);
    run_for(&mut shard, 100_000);
    shard = shard.reopen();
    run_for(&mut shard, 490_000);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]), []);
    run_for(&mut shard, 20_000);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]).len(), 1);
}

#[test]
fn earlier_downtime_does_not_shorten_a_requested_check_back_delay() {
    let (mut shard, topic) =
        TestShard::with_topic(ShardConfig { clock_hold_ms: 600_000, ..config() }, "orders", 1);
    shard.now.wall_ms += 50_000;
    shard = shard.reopen();
    shard.store(topic, 0, &record(topic, 1, Some("shop"), 120_000), 1);
    shard = shard.reopen();
    run_for(&mut shard, 115_000);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]), []);
    run_for(&mut shard, 10_000);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]).len(), 1);
}

/// If no producer polls for check-backs for a day, the transaction is left to an operator.
#[test]
fn a_transaction_without_a_reachable_producer_is_given_up_after_a_day() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let transaction = send_half(&mut shard, topic, 1);
    run_for(&mut shard, 86_000_000);
    assert_eq!(list_open(&mut shard, 10), [(transaction, false)]);
    run_for(&mut shard, 500_000);
    assert_eq!(list_open(&mut shard, 10), [(transaction, true)]);
}

/// An executor ticks a shard whenever its wake-up time is due, so a shard that cannot make progress
/// must not request ticks.
#[test]
fn a_shard_that_cannot_check_back_requests_no_ticks() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    send_half(&mut shard, topic, 1);
    shard.hold_writes = true;
    shard.handle(Input::Stop);
    shard.now.mono_us += 10_000_000;
    for _ in 0..3 {
        shard.handle(Input::Tick);
    }
    assert!(!shard.stopped && shard.core.next_wake().is_none_or(|wake| wake > shard.now.mono_us));
}

/// promise: live. Check-backs stop, but the home shard of a multi-shard broker may have failed
/// alone.
#[test]
fn a_failed_shard_still_responds_to_check_back_polls() {
    let mut shard = TestShard::empty(config());
    let error = DiskError { operation: "write".into(), reason: "EIO".into() };
    shard.handle(Input::DiskFailed { error });
    let waiting = send_check_back_poll(&mut shard, &["shop"], 500);
    run_for(&mut shard, 1_000);
    assert_eq!(decode_check_backs(&shard.take_response(waiting).expect("its time is over")), []);
}

#[test]
fn a_transaction_that_ends_while_it_is_read_for_display_is_not_found() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let transaction = send_half(&mut shard, topic, 1);
    for number in 10..500 {
        shard.try_store(topic, 0, &record(topic, number, None, 0), 1);
    }
    shard.hold_reads = true;
    let args = ListTransactionsArgs { only: transaction, ..Default::default() };
    let sent =
        shard.send(Opcode::ListTransactions, &[], |fbb| ListTransactions::create(fbb, &args));
    assert_eq!(shard.held_reads.len(), 1, "the half message is no longer in memory");
    resolve(&mut shard, transaction, Outcome::RolledBack).unwrap();
    shard.finish_reads();
    assert_eq!(shard.take_response(sent).map(|response| response.status), Some(Status::NotFound));
}

/// The half message is read while the shard fails or stops: its producer still gets a response.
#[test]
fn a_failed_or_stopping_shard_rejects_commits() {
    for fails in [true, false] {
        let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
        let first = send_half(&mut shard, topic, 1);
        let second = send_half(&mut shard, topic, 2);
        resolve(&mut shard, first, Outcome::Committed).unwrap();
        for number in 10..500 {
            shard.try_store(topic, 0, &record(topic, number, None, 0), 1);
        }
        shard.hold_reads = true;
        let args = end_args(second, Outcome::Committed);
        let sent =
            shard.send(Opcode::EndTransaction, &[], |fbb| EndTransaction::create(fbb, &args));
        assert_eq!(shard.held_reads.len(), 1, "the half message is no longer in memory");
        if fails {
            shard.hold_writes = true;
            shard.produce(topic, 0, &record(topic, 500, None, 0), 1, Flush::Sync);
            shard.handle(Input::TurnEnd);
            let error = DiskError { operation: "write".into(), reason: "EIO".into() };
            let write = shard.held_writes.pop().unwrap();
            shard.handle(Input::Written { write, result: Err(error) });
        } else {
            shard.handle(Input::Stop);
        }
        let writes = shard.writes.len();
        shard.finish_reads();
        let expected = if fails { Status::ShardFailed } else { Status::NotReady };
        assert_eq!(shard.take_response(sent).map(|response| response.status), Some(expected));
        assert_eq!(shard.writes.len(), writes, "nothing is written any more");
        assert_eq!(resolve(&mut shard, first, Outcome::Committed), Err(expected));
    }
}

/// promise: ack-is-durable. After a power loss another transaction could reuse an ID that was
/// returned too early.
#[test]
fn a_half_message_is_acknowledged_only_when_durable_in_every_flush_mode() {
    let (mut shard, topic) =
        TestShard::with_topic(ShardConfig { flush: FlushMode::Async, ..config() }, "orders", 1);
    let half = |number: u64| {
        let body = number.to_le_bytes();
        let half_of = Some("shop");
        let flush = Flush::Async.0;
        let spec =
            MessageSpec { body: &body, producer_group: half_of, flush, ..Default::default() };
        encode(topic, 0, &spec)
    };
    for (number, flush) in (0..).zip([Flush::Default, Flush::Async, Flush::Sync]) {
        let sent = shard.produce(topic, 0, &half(number), 1, flush);
        let response = shard.response_after_turn(sent);
        let table = response.read::<ProduceAnswer>();
        assert!(table.position() < shard.core.metrics().flushed, "{flush:?}");
    }
    // Other messages get a flush timeout status after a few seconds. A half message must wait for
    // the disk.
    shard.hold_writes = true;
    let sent = shard.produce(topic, 0, &half(9), 1, Flush::Async);
    shard.handle(Input::TurnEnd);
    run_for(&mut shard, 20_000);
    assert!(shard.take_response(sent).is_none());
    shard.resume_writes();
    let response = shard.take_response(sent).expect("answered");
    let table = response.read::<ProduceAnswer>();
    assert_eq!((table.base_offset(), table.status()), (NO_OFFSET, SendStatus::SendOk));
    assert_eq!(list_open(&mut shard, 10).len(), 4);
}

/// Until the half message is durable, another transaction could reuse its ID after a crash.
#[test]
fn a_transaction_is_listed_and_checked_back_only_when_durable() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    shard.hold_writes = true;
    shard.produce(topic, 0, &record(topic, 1, Some("shop"), 0), 1, Flush::Sync);
    shard.handle(Input::TurnEnd);
    run_for(&mut shard, 7_000);
    assert_eq!(list_open(&mut shard, 10), []);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]), []);
    shard.resume_writes();
    run_for(&mut shard, 2_000);
    assert_eq!(list_open(&mut shard, 10).len(), 1);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]).len(), 1);
}

#[test]
fn a_transaction_of_another_shard_is_rejected_and_its_shard_named() {
    let config = ShardConfig::new(0, 2, 77);
    let mut shard = TestShard::open_in_multi_shard_broker(
        config,
        MemoryFiles::default(),
        crate::harness::START,
    );
    let foreign = StoredId { shard: 1, position: 4160 }.to_number(2);
    let only = ListTransactionsArgs { only: foreign, ..Default::default() };
    let end = end_args(foreign, Outcome::Committed);
    let responses = [
        shard.call(Opcode::ListTransactions, &[], |fbb| ListTransactions::create(fbb, &only)),
        shard.call(Opcode::EndTransaction, &[], |fbb| EndTransaction::create(fbb, &end)),
    ];
    for response in responses {
        let error = response.read::<Refusal>();
        assert_eq!((response.status, error.shard()), (Status::WrongShard, 1));
        assert!(error.message().unwrap().ends_with("ask that shard"), "{error:?}");
    }
}

/// Recovery must not trust the store time of a half message that arrived while the clock was ahead.
#[test]
fn a_half_message_stored_during_a_clock_jump_deletes_nothing() {
    // At the end of a segment or in a snapshot, the one write in flight is not the half message.
    let written = (1_000..1_010).filter(|count| crash_with_a_half_message_after(*count));
    assert!(written.count() > 0);
}

/// Returns whether the unacknowledged half message was written before the crash.
fn crash_with_a_half_message_after(count: u64) -> bool {
    const DAY_MS: i64 = 86_400_000;
    let config = ShardConfig {
        is_retention_set: true,
        clock_hold_ms: 600_000,
        small_units_in_flight: 1,
        units_in_flight: 1,
        ..config()
    };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    for number in 0..count {
        shard.try_store(topic, 0, &record(topic, number, None, 0), 1);
    }
    shard.now.wall_ms += 4 * DAY_MS;
    // The half message is the last that is written.
    shard.hold_writes = true;
    shard.produce(topic, 0, &record(topic, count, Some("shop"), 0), 1, Flush::Sync);
    shard.handle(Input::TurnEnd);
    let names_group = |file: &Vec<u8>| file.windows(5).any(|bytes| bytes == b"shop\0");
    let is_written = shard.files.0.borrow().values().rev().take(4).any(names_group);
    shard = shard.reopen();
    run_for(&mut shard, 60_000);
    assert_eq!(shard.read_queue(topic, 0, 0).len() as u64, count);
    assert_eq!(list_open(&mut shard, 10).len(), usize::from(is_written));
    is_written
}

#[test]
fn check_backs_are_on_time_after_the_clock_was_set_back() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    send_half(&mut shard, topic, 1);
    shard.now.wall_ms -= 3_600_000;
    shard = shard.reopen();
    run_for(&mut shard, 7_000);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]).len(), 1);
}

#[test]
fn a_clock_jump_gives_up_no_transaction_and_forgets_no_outcome() {
    let (mut shard, topic) =
        TestShard::with_topic(ShardConfig { clock_hold_ms: 600_000, ..config() }, "orders", 1);
    let first = send_half(&mut shard, topic, 1);
    resolve(&mut shard, first, Outcome::Committed).unwrap();
    shard.now.wall_ms += 4 * 86_400_000;
    let second = send_half(&mut shard, topic, 2);
    run_for(&mut shard, 7_000);
    assert_eq!(poll_check_backs(&mut shard, &["shop"]), [(second, 1, 2)]);
    assert_eq!(resolve(&mut shard, first, Outcome::RolledBack), Ok((Outcome::Committed, 0)));
}

/// A broker that was restored from a backup reuses the ID of a lost transaction for another one.
#[test]
fn a_commit_or_rollback_with_the_wrong_message_id_has_no_effect() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", 1);
    let transaction = send_half(&mut shard, topic, 7);
    let mut resolve_as = |number: u64, outcome| {
        let response = shard.call(Opcode::EndTransaction, &[], |fbb| {
            let message_id = Some(fbb.create_vector(&u128::from(number + 1).to_be_bytes()));
            EndTransaction::create(
                fbb,
                &EndTransactionArgs { transaction, outcome, message_id, following: None },
            )
        });
        response.status
    };
    assert_eq!(resolve_as(6, Outcome::Committed), Status::NotFound);
    assert_eq!(resolve_as(6, Outcome::RolledBack), Status::NotFound);
    assert_eq!(resolve_as(7, Outcome::Committed), Status::Ok);
    assert_eq!(shard.read_queue(topic, 0, 0), [7]);
}

#[test]
fn a_surplus_queue_stays_open_for_its_open_transaction() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 2);
    let body = numbered_body(7, 100);
    let spec = MessageSpec { body: &body, producer_group: Some("shop"), ..Default::default() };
    shard.store(topic, 1, &encode(topic, 1, &spec), 1);
    let args =
        TopicArgs { read_queues: 2, write_queues: 1, closes_from: 1, ..TopicArgs::default() };
    shard.upsert_topic(Opcode::AlterTopic, "orders", &args).assert_ok();
    shard.advance_in_steps(5, 1_000);
    let (open, _) = list_open(&mut shard, 10)[0];
    assert_eq!(resolve(&mut shard, open, Outcome::Committed), Ok((Outcome::Committed, 0)));
    assert_eq!(body_numbers(&shard.fetch_in_turn(topic, 1, 0).records), [7]);
}
