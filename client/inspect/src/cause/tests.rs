//! Each cause, from what is known of a group.

use super::*;
use std::time::UNIX_EPOCH;

const LIMIT: Duration = Duration::from_secs(60);

fn queue(id: u32, delay: u64) -> QueueRow {
    QueueRow {
        queue: Queue::new("orders", "broker-a", id),
        delay: Duration::from_secs(delay),
        waiting: 11,
        held: 1,
        committed: 5,
        next: 16,
        arrived: 10.0,
        finished: 10.0,
    }
}

/// A late group with four queues and two consumers.
fn late() -> GroupRow {
    GroupRow {
        name: "billing".into(),
        topics: [("orders".to_owned(), None)].into(),
        queues: vec![queue(0, 70), queue(1, 0), queue(2, 0), queue(3, 0)],
        oldest: Duration::from_secs(70),
        waiting: 600,
        arrived: 40.0,
        finished: 40.0,
        consumers: ["a@1".to_owned(), "b@2".to_owned()].into(),
        ..GroupRow::default()
    }
}

fn known(group: &GroupRow) -> Known<'_> {
    let member = |name: &str| Member { name: name.to_owned(), queues: 2, ..Member::default() };
    Known {
        group,
        limit: LIMIT,
        consume_enabled: true,
        throttled: None,
        members: Some(vec![member("a@1"), member("b@2")]),
        away: &[],
        last_error: None,
        last_left: None,
        functions: Vec::new(),
        now: UNIX_EPOCH + Duration::from_secs(7200),
    }
}

fn said(known: &Known<'_>) -> String {
    find(known).to_string()
}

#[test]
fn nobody_consumes() {
    let group = GroupRow { consumers: Default::default(), ..late() };
    let cause = find(&Known { members: Some(Vec::new()), ..known(&group) });
    assert_eq!(cause.to_string(), "No consumer is connected. Its offsets are kept.");
    let mut new = group.clone();
    new.queues.iter_mut().for_each(|queue| queue.committed = 0);
    let never = said(&Known { members: Some(Vec::new()), ..known(&new) });
    assert_eq!(never, "No consumer is connected. It has never finished a message.");
    assert_eq!(cause.summary, "has no consumer");
    assert_ne!(find(&Known { members: None, ..known(&group) }).summary, cause.summary);
}

#[test]
fn subscriptions_have_changed() {
    for (topic, expected) in [
        ("refunds", "No member subscribes to orders."),
        ("orders", "The consumers of orders have 2 different filters."),
    ] {
        let subscribed = [(topic.to_owned(), ["a", "b"].map(str::to_owned).into())].into();
        let text = said(&known(&GroupRow { subscribed, ..late() }));
        assert!(text.starts_with(expected), "{text}");
    }
}

#[test]
fn consuming_is_switched_off() {
    let group = late();
    let text = said(&Known { consume_enabled: false, ..known(&group) });
    assert!(text.contains("is disabled. `ringmq group alter billing --consume on`"), "{text}");
}

#[test]
fn a_broker_is_away() {
    let group = late();
    let away = [("broker-a".to_owned(), SystemTime::now())];
    let text = said(&Known { away: &away, ..known(&group) });
    assert!(text.starts_with("broker-a has not responded since"), "{text}");
    assert!(text.ends_with("1 of 4 queues wait for it."), "{text}");
}

#[test]
fn one_message_holds_up_its_queue() {
    let group = late();
    let mut known = known(&group);
    let running = (Queue::new("orders", "broker-a", 0), 5, Duration::from_secs(69));
    known.members.as_mut().unwrap()[1].running = Some(running);
    let cause = find(&known);
    assert_eq!(cause.title, "Queue broker-a/0 of orders is stuck on one message");
    assert!(cause.detail.starts_with("Consumer b@2 received it at"), "{}", cause.detail);
    assert!(cause.detail.ends_with("past 10 later messages."), "{}", cause.detail);
    assert_eq!(cause.message.map(|(queue, offset)| (queue.id, offset)), Some((0, 5)));
}

#[test]
fn attempts_fail() {
    let group = GroupRow { failed: 15.2, ..late() };
    let text = said(&Known { last_error: Some("no such card".to_owned()), ..known(&group) });
    assert_eq!(text, "38% of attempts fail. Last error: “no such card”.");
}

#[test]
fn queues_keep_moving() {
    let group = GroupRow { moves: 14, ..late() };
    let text = said(&known(&group));
    assert_eq!(text, "Consumers keep joining and leaving. Queues moved 14 times in 5m.");
}

#[test]
fn one_queue_gets_most() {
    let mut group = late();
    group.queues.iter_mut().for_each(|queue| queue.arrived = 1.0);
    group.queues[0].arrived = 97.0;
    let text = said(&known(&group));
    assert!(text.starts_with("97% of orders goes to queue broker-a/0."), "{text}");
}

#[test]
fn consumers_have_no_queue() {
    let group = late();
    let mut known = known(&group);
    known.members.as_mut().unwrap()[0].queues = 0;
    assert_eq!(said(&known), "1 of 2 consumers are idle. orders has only 4 queues. Add queues.");
}

#[test]
fn more_arrives_than_is_finished_or_a_backlog_shrinks() {
    let group = GroupRow { arrived: 1240.0, finished: 860.0, ..late() };
    let text = said(&known(&group));
    assert!(
        text.ends_with("1\u{202f}240 a second arrive, 2 consumers finish 860. Add consumers."),
        "{text}"
    );
    let group = GroupRow { arrived: 10.0, finished: 12.0, ..late() };
    let text = said(&known(&group));
    assert!(text.ends_with("At this rate it catches up in 5m 0s."), "{text}");
}

#[test]
fn nothing_is_visible() {
    let group = late();
    assert!(said(&known(&group)).ends_with("Check the consumers' logs."));
}

#[test]
fn a_missing_function_is_the_cause() {
    let group = late();
    let known = Known { functions: vec![("big_order".to_owned(), None)], ..known(&group) };
    assert_eq!(find(&known).title, "The function big_order is not deployed");
}
