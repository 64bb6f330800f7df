//! Pops with `sticky_property`: messages with one value of a property stay with one connection.

use super::{
    PopSpec, ack, attempts, change_invisible, committed_offset, make_fifo, numbers, parse_popped,
    pass_time, receipts, release, seeded_below,
};
use crate::harness::{TestShard, config};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::pop::Popped;
use std::collections::{BTreeMap, BTreeSet};

type PoppedBatch = Vec<(u64, Popped)>;

struct StickyPropertyPopFixture {
    shard: TestShard,
    topic: u32,
    group: u32,
    /// The value of the binding property of each message; empty if it has none.
    property_value_by_message: Vec<String>,
}

impl StickyPropertyPopFixture {
    fn new(config: ShardConfig) -> StickyPropertyPopFixture {
        let (shard, topic, group) = TestShard::with_topic_and_group(config);
        StickyPropertyPopFixture { shard, topic, group, property_value_by_message: Vec::new() }
    }

    /// Sends a message for each character, which is its value. `-` is none.
    fn send_one_per_property_value(&mut self, values: &str) {
        let mut builder = RecordBuilder::new();
        let mut run = Vec::new();
        for value in values.chars().map(|value| value.to_string().replace('-', "")) {
            let number = self.property_value_by_message.len() as u64;
            let spec = MessageSpec {
                body: &number.to_le_bytes(),
                tag: Some(["even", "odd"][number as usize % 2]),
                message_group: Some(if value.is_empty() { "session" } else { &value }),
                properties: &[("other", "x"), ("key", &value)]
                    [..1 + usize::from(!value.is_empty())],
                ..MessageSpec::default()
            };
            builder.append(&mut run, self.topic, 0, &spec).unwrap();
            self.property_value_by_message.push(value);
        }
        self.shard.store(self.topic, 0, &run, values.len() as u32);
    }

    fn sticky_pop_spec(&mut self, connection: u64, max: u32) -> PopSpec<'static> {
        self.shard.connection = connection;
        PopSpec { max, sticky_property: Some("key"), ..PopSpec::new(self.group, self.topic) }
    }

    fn pop(&mut self, connection: u64, max: u32) -> PoppedBatch {
        self.sticky_pop_spec(connection, max).pop(&mut self.shard)
    }

    fn long_poll(&mut self, connection: u64) -> u64 {
        PopSpec { wait_ms: 60_000, ..self.sticky_pop_spec(connection, 32) }
            .send_in_turn(&mut self.shard)
    }

    fn poll_result(&mut self, sent: u64) -> Option<PoppedBatch> {
        self.shard.advance(0);
        self.shard.take_response(sent).map(|response| parse_popped(&response))
    }

    fn ack(&mut self, got: &[(u64, Popped)]) {
        let statuses = ack(&mut self.shard, self.group, &receipts(self.topic, got));
        assert!(statuses.iter().all(|status| *status == Status::Ok));
    }

    fn release(&mut self, got: &[(u64, Popped)]) {
        let statuses = release(&mut self.shard, self.group, &receipts(self.topic, got));
        assert!(statuses.iter().all(|status| *status == Status::Ok));
    }
}

#[test]
fn a_value_stays_with_its_connection_which_may_have_many_in_flight() {
    let mut queue = StickyPropertyPopFixture::new(config());
    queue.send_one_per_property_value("aaba-b-a");
    let first = queue.pop(1, 2);
    assert_eq!(numbers(&first), [0, 1]);
    let second = queue.pop(2, 32);
    assert_eq!(numbers(&second), [2, 4, 5, 6], "messages without a value go to anybody");
    let rest = queue.pop(1, 32);
    assert_eq!(numbers(&rest), [3, 7], "it has acknowledged nothing");
    [first, second, rest].iter().for_each(|got| queue.ack(got));
    // The binding also holds with nothing in flight, and whichever pop is served first.
    for _ in 0..3 {
        let one = queue.long_poll(1);
        let two = queue.long_poll(2);
        queue.send_one_per_property_value("ba");
        let sent = queue.property_value_by_message.len() as u64;
        for (pop, number) in [(one, sent - 1), (two, sent - 2)] {
            let got = queue.poll_result(pop).expect("its message");
            assert_eq!(numbers(&got), [number]);
            queue.ack(&got);
        }
    }
    assert_eq!(committed_offset(&mut queue.shard, queue.group, queue.topic), 14);
}

#[test]
fn the_next_connection_waits_for_the_previous_ones_messages_in_flight() {
    let mut queue = StickyPropertyPopFixture::new(config());
    queue.send_one_per_property_value("aaaa");
    let held = queue.pop(1, 3);
    let waiting = queue.long_poll(2);
    queue.shard.handle(Input::ConnectionClosed { connection: 1 });
    assert!(queue.poll_result(waiting).is_none());
    queue.release(&held[..1]);
    assert_eq!(numbers(&queue.poll_result(waiting).unwrap()), [0]);
    let waiting = queue.long_poll(2);
    assert!(queue.poll_result(waiting).is_none(), "1 and 2 are out");
    change_invisible(&mut queue.shard, queue.group, &receipts(queue.topic, &held[1..]), 0);
    assert_eq!(attempts(&queue.poll_result(waiting).unwrap()), [(1, 2), (2, 2), (3, 1)]);
}

#[test]
fn released_messages_are_not_overtaken() {
    let mut queue = StickyPropertyPopFixture::new(config());
    queue.send_one_per_property_value("aaaaaa");
    let held = queue.pop(1, 4);
    queue.release(&held[2..3]);
    assert_eq!(numbers(&queue.pop(1, 32)), [2]);
    queue.release(&held[3..]);
    assert_eq!(numbers(&queue.pop(1, 32)), [3, 4, 5]);
}

#[test]
fn a_silent_connection_loses_its_values_and_one_that_renews_does_not() {
    let mut queue = StickyPropertyPopFixture::new(config());
    queue.send_one_per_property_value("ab");
    let mut held = queue.pop(1, 2);
    queue.ack(&[held.remove(0)]);
    queue.send_one_per_property_value("a");
    queue.shard.advance(20_000);
    change_invisible(&mut queue.shard, queue.group, &receipts(queue.topic, &held), 600_000);
    let waiting = queue.long_poll(2);
    pass_time(&mut queue.shard, 29_000);
    assert!(queue.poll_result(waiting).is_none());
    pass_time(&mut queue.shard, 2_000);
    assert_eq!(numbers(&queue.poll_result(waiting).unwrap()), [2]);
}

#[test]
fn a_fifo_topic_hands_out_one_message_of_a_value_at_a_time() {
    let mut queue = StickyPropertyPopFixture::new(config());
    queue.send_one_per_property_value("aa--");
    make_fifo(&mut queue.shard, "orders");
    let first = queue.pop(1, 32);
    assert_eq!(numbers(&first), [0, 2]);
    queue.ack(&first);
    assert_eq!(numbers(&queue.pop(2, 32)), [3]);
    assert_eq!(numbers(&queue.pop(1, 32)), [1]);
}

/// promise: bounded
#[test]
fn above_the_limit_the_least_recently_used_binding_ends() {
    let mut queue = StickyPropertyPopFixture::new(ShardConfig { pop_bindings: 2, ..config() });
    queue.send_one_per_property_value("abac");
    let got = queue.pop(1, 32);
    queue.ack(&got);
    queue.send_one_per_property_value("abc");
    assert_eq!(numbers(&queue.pop(2, 1)), [5]);
}

/// Connections with and without filters pop, acknowledge and release messages, and close, with
/// restarts.
#[test]
fn whatever_happens_a_value_is_with_one_connection_and_in_order() {
    const FILTERS: [Option<&str>; 4] = [None, None, Some("TAGS = 'odd'"), Some("TAGS = 'even'")];
    for seed in 0..200u64 {
        let mut below = seeded_below(seed);
        let has_filters = seed % 2 == 1;
        let config = || ShardConfig { pop_bindings: [2, 100][seed as usize / 2 % 2], ..config() };
        let mut queue = StickyPropertyPopFixture::new(config());
        let mut connections = [1, 2, 3, 4];
        let mut held = BTreeMap::<u64, (u64, Popped)>::new();
        let mut done = BTreeSet::new();
        for step in 0..10_000 {
            let member = below(4) as usize;
            let connection = connections[member];
            let mine = held.iter().filter(|(_, (holder, _))| *holder == connection);
            let mine: PoppedBatch = mine.map(|(number, (_, one))| (*number, *one)).collect();
            let is_ending = step >= 150;
            match if is_ending { 2 + below(6) } else { below(11) } {
                0..=1 => {
                    let values = (0..=below(8)).map(|_| ['a', 'b', 'c', '-'][below(4) as usize]);
                    queue.send_one_per_property_value(&values.collect::<String>());
                }
                2..=5 => {
                    let sql = FILTERS[member].filter(|_| has_filters);
                    let spec = queue.sticky_pop_spec(connection, 1 + below(6) as u32);
                    let spec =
                        PopSpec { sql, keeps_unmatched: true, invisible_ms: 3_600_000, ..spec };
                    for (number, one) in spec.pop(&mut queue.shard) {
                        let value = &queue.property_value_by_message[number as usize];
                        let alike = |other: &u64| {
                            !value.is_empty()
                                && queue.property_value_by_message[*other as usize] == *value
                        };
                        // A filter may skip messages that do not match it.
                        let is_match = |other: &u64| sql.is_none() || other % 2 == number % 2;
                        for earlier in (0..number).filter(alike).filter(|it| !done.contains(it)) {
                            match held.get(&earlier) {
                                Some((holder, _)) => assert_eq!(
                                    *holder, connection,
                                    "seed {seed}: {number} after {earlier}"
                                ),
                                None => assert!(
                                    !is_match(&earlier),
                                    "seed {seed}: {number} overtakes {earlier}"
                                ),
                            }
                        }
                        let is_new = held.insert(number, (connection, one)).is_none();
                        assert!(is_new && !done.contains(&number), "seed {seed}: {number} twice");
                    }
                }
                6..=7 if !mine.is_empty() => {
                    let settled = &mine[..1 + below(mine.len() as u64) as usize];
                    queue.ack(settled);
                    done.extend(settled.iter().map(|(number, _)| *number));
                    held.retain(|number, _| !done.contains(number));
                }
                8 if !mine.is_empty() => {
                    let released = &mine[below(mine.len() as u64) as usize..];
                    queue.release(released);
                    released.iter().for_each(|(number, _)| _ = held.remove(number));
                }
                9 if mine.is_empty() => {
                    queue.shard.handle(Input::ConnectionClosed { connection });
                    connections[member] += 4;
                }
                10 if below(3) == 0 => {
                    queue.shard = TestShard::open_at(
                        config(),
                        queue.shard.files.deep_copy(),
                        queue.shard.now,
                    );
                }
                10 => queue.shard.advance(below(40_000)),
                _ => {}
            }
            if is_ending && done.len() == queue.property_value_by_message.len() {
                break;
            }
        }
        assert_eq!(
            done.len(),
            queue.property_value_by_message.len(),
            "seed {seed}: some are stuck"
        );
    }
}
