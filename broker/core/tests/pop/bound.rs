//! Pops with `binds_by`: messages with one value of a property stay with one connection.

use super::{
    Asked, ack, attempts, change, committed, give_back, group, make_fifo, pass, popped, receipts,
};
use crate::desk::{Desk, Files, config};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::placement::mix;
use ringmq_schema::pop::Popped;
use ringmq_schema::produce::Flush;
use std::collections::{BTreeMap, BTreeSet};

type Got = Vec<(u64, Popped)>;

struct Queue {
    desk: Desk,
    topic: u32,
    group: u32,
    /// The value of each message; empty: it has none.
    values: Vec<String>,
}

impl Queue {
    fn new(config: ShardConfig) -> Queue {
        let mut desk = Desk::open(config, Files::default());
        let (topic, group) = (desk.create_topic("orders", 1), group(&mut desk, "billing"));
        Queue { desk, topic, group, values: Vec::new() }
    }

    /// Sends a message for each character, which is its value. `-` is none.
    fn send(&mut self, values: &str) {
        let (mut builder, mut run) = (RecordBuilder::new(), Vec::new());
        for value in values.chars().map(|value| value.to_string().replace('-', "")) {
            let number = self.values.len() as u64;
            let spec = MessageSpec {
                body: &number.to_le_bytes(),
                tag: Some(["even", "odd"][number as usize % 2]),
                group: Some(if value.is_empty() { "session" } else { &value }),
                properties: &[("other", "x"), ("key", &value)]
                    [..1 + usize::from(!value.is_empty())],
                ..MessageSpec::default()
            };
            builder.append(&mut run, self.topic, 0, &spec).unwrap();
            self.values.push(value);
        }
        self.desk.produce(self.topic, 0, &run, values.len() as u32, Flush::Sync);
        self.desk.handle(Input::TurnEnd);
    }

    fn asked(&mut self, connection: u64, max: u32) -> Asked<'static> {
        self.desk.connection = connection;
        Asked { max, binds_by: Some("key"), ..Asked::new(self.group, self.topic) }
    }

    fn take(&mut self, connection: u64, max: u32) -> Got {
        self.asked(connection, max).take(&mut self.desk)
    }

    fn wait(&mut self, connection: u64) -> u64 {
        let sent = Asked { wait_ms: 60_000, ..self.asked(connection, 32) }.send(&mut self.desk);
        self.desk.handle(Input::TurnEnd);
        sent
    }

    fn answer(&mut self, sent: u64) -> Option<Got> {
        self.desk.advance(0);
        self.desk.take(sent).map(|answer| popped(&answer))
    }

    fn ack(&mut self, got: &[(u64, Popped)]) {
        let statuses = ack(&mut self.desk, self.group, &receipts(self.topic, got));
        assert!(statuses.iter().all(|status| *status == Status::Ok));
    }

    fn give_back(&mut self, got: &[(u64, Popped)]) {
        let statuses = give_back(&mut self.desk, self.group, &receipts(self.topic, got));
        assert!(statuses.iter().all(|status| *status == Status::Ok));
    }
}

fn numbers(got: &Got) -> Vec<u64> {
    got.iter().map(|(number, _)| *number).collect()
}

#[test]
fn a_value_stays_with_its_connection_which_may_have_many_in_flight() {
    let mut queue = Queue::new(config());
    queue.send("aaba-b-a");
    let first = queue.take(1, 2);
    assert_eq!(numbers(&first), [0, 1]);
    let second = queue.take(2, 32);
    assert_eq!(numbers(&second), [2, 4, 5, 6], "messages without a value go to anybody");
    let rest = queue.take(1, 32);
    assert_eq!(numbers(&rest), [3, 7], "it has acknowledged nothing");
    [first, second, rest].iter().for_each(|got| queue.ack(got));
    // Also with nothing in flight, and whichever pop is served first.
    for _ in 0..3 {
        let (one, two) = (queue.wait(1), queue.wait(2));
        queue.send("ba");
        let sent = queue.values.len() as u64;
        for (pop, number) in [(one, sent - 1), (two, sent - 2)] {
            let got = queue.answer(pop).expect("its message");
            assert_eq!(numbers(&got), [number]);
            queue.ack(&got);
        }
    }
    assert_eq!(committed(&mut queue.desk, queue.group, queue.topic), 14);
}

#[test]
fn the_next_connection_waits_for_what_the_last_has() {
    let mut queue = Queue::new(config());
    queue.send("aaaa");
    let held = queue.take(1, 3);
    let waiting = queue.wait(2);
    queue.desk.handle(Input::ConnectionClosed { connection: 1 });
    assert!(queue.answer(waiting).is_none());
    queue.give_back(&held[..1]);
    assert_eq!(numbers(&queue.answer(waiting).unwrap()), [0]);
    let waiting = queue.wait(2);
    assert!(queue.answer(waiting).is_none(), "1 and 2 are out");
    change(&mut queue.desk, queue.group, &receipts(queue.topic, &held[1..]), 0);
    assert_eq!(attempts(&queue.answer(waiting).unwrap()), [(1, 2), (2, 2), (3, 1)]);
}

#[test]
fn released_messages_are_not_overtaken() {
    let mut queue = Queue::new(config());
    queue.send("aaaaaa");
    let held = queue.take(1, 4);
    queue.give_back(&held[2..3]);
    assert_eq!(numbers(&queue.take(1, 32)), [2]);
    queue.give_back(&held[3..]);
    assert_eq!(numbers(&queue.take(1, 32)), [3, 4, 5]);
}

#[test]
fn a_silent_connection_loses_its_values_and_one_that_renews_does_not() {
    let mut queue = Queue::new(config());
    queue.send("ab");
    let mut held = queue.take(1, 2);
    queue.ack(&[held.remove(0)]);
    queue.send("a");
    queue.desk.advance(20_000);
    change(&mut queue.desk, queue.group, &receipts(queue.topic, &held), 600_000);
    let waiting = queue.wait(2);
    pass(&mut queue.desk, 29_000);
    assert!(queue.answer(waiting).is_none());
    pass(&mut queue.desk, 2_000);
    assert_eq!(numbers(&queue.answer(waiting).unwrap()), [2]);
}

#[test]
fn a_fifo_topic_hands_out_one_message_of_a_value_at_a_time() {
    let mut queue = Queue::new(config());
    queue.send("aa--");
    make_fifo(&mut queue.desk, "orders");
    let first = queue.take(1, 32);
    assert_eq!(numbers(&first), [0, 2]);
    queue.ack(&first);
    assert_eq!(numbers(&queue.take(2, 32)), [3]);
    assert_eq!(numbers(&queue.take(1, 32)), [1]);
}

/// promise: bounded
#[test]
fn above_the_limit_the_least_recently_used_binding_ends() {
    let mut queue = Queue::new(ShardConfig { pop_bindings: 2, ..config() });
    queue.send("abac");
    let got = queue.take(1, 32);
    queue.ack(&got);
    queue.send("abc");
    assert_eq!(numbers(&queue.take(2, 1)), [5]);
}

/// Connections with and without filters take, settle and release messages, and close, with restarts.
#[test]
fn whatever_happens_a_value_is_with_one_connection_and_in_order() {
    const FILTERS: [Option<&str>; 4] = [None, None, Some("TAGS = 'odd'"), Some("TAGS = 'even'")];
    for seed in 0..200u64 {
        let mut state = seed << 32;
        let mut below = |end: u64| {
            state += 1;
            mix(state) % end
        };
        let has_filters = seed % 2 == 1;
        let config = || ShardConfig { pop_bindings: [2, 100][seed as usize / 2 % 2], ..config() };
        let mut queue = Queue::new(config());
        let mut connections = [1, 2, 3, 4];
        let (mut held, mut done) = (BTreeMap::<u64, (u64, Popped)>::new(), BTreeSet::new());
        for step in 0..10_000 {
            let member = below(4) as usize;
            let connection = connections[member];
            let mine = held.iter().filter(|(_, (holder, _))| *holder == connection);
            let mine: Got = mine.map(|(number, (_, one))| (*number, *one)).collect();
            let is_ending = step >= 150;
            match if is_ending { 2 + below(6) } else { below(11) } {
                0..=1 => {
                    let values = (0..=below(8)).map(|_| ['a', 'b', 'c', '-'][below(4) as usize]);
                    queue.send(&values.collect::<String>());
                }
                2..=5 => {
                    let sql = FILTERS[member].filter(|_| has_filters);
                    let asked = queue.asked(connection, 1 + below(6) as u32);
                    let asked =
                        Asked { sql, keep_unwanted: true, invisible_ms: 3_600_000, ..asked };
                    for (number, one) in asked.take(&mut queue.desk) {
                        let value = &queue.values[number as usize];
                        let alike = |other: &u64| {
                            !value.is_empty() && queue.values[*other as usize] == *value
                        };
                        // A filter skips what it does not want.
                        let is_wanted = |other: &u64| sql.is_none() || other % 2 == number % 2;
                        for earlier in (0..number).filter(alike).filter(|it| !done.contains(it)) {
                            match held.get(&earlier) {
                                Some((holder, _)) => assert_eq!(
                                    *holder, connection,
                                    "seed {seed}: {number} after {earlier}"
                                ),
                                None => assert!(
                                    !is_wanted(&earlier),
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
                    queue.give_back(released);
                    released.iter().for_each(|(number, _)| _ = held.remove(number));
                }
                9 if mine.is_empty() => {
                    queue.desk.handle(Input::ConnectionClosed { connection });
                    connections[member] += 4;
                }
                10 if below(3) == 0 => {
                    queue.desk =
                        Desk::open_at(config(), queue.desk.files.deep_copy(), queue.desk.now);
                }
                10 => queue.desk.advance(below(40_000)),
                _ => {}
            }
            if is_ending && done.len() == queue.values.len() {
                break;
            }
        }
        assert_eq!(done.len(), queue.values.len(), "seed {seed}: some are stuck");
    }
}
