//! Tests the diagnosis of each cause of lag.

use super::*;
use std::time::UNIX_EPOCH;

const LAG_THRESHOLD: Duration = Duration::from_secs(60);

fn queue(id: u32, delay: u64) -> GroupQueueRow {
    GroupQueueRow {
        queue: Queue::new("orders", "broker-a", id),
        oldest_unconsumed_age: Duration::from_secs(delay),
        waiting: 11,
        in_flight: 1,
        committed: 5,
        ordered_attempts: 0,
        max_offset: 16,
        in_rate: 10.0,
        consume_rate: 10.0,
    }
}

/// A lagging group with four queues and two consumers.
fn lagging_group() -> GroupRow {
    GroupRow {
        name: "billing".into(),
        topics: [("orders".to_owned(), None)].into(),
        queues: vec![queue(0, 70), queue(1, 0), queue(2, 0), queue(3, 0)],
        oldest: Duration::from_secs(70),
        waiting: 600,
        in_rate: 40.0,
        consume_rate: 40.0,
        consumers: ["a@1".to_owned(), "b@2".to_owned()].into(),
        ..GroupRow::default()
    }
}

fn evidence_for(group: &GroupRow) -> LagEvidence<'_> {
    let member = |name: &str| MemberActivity {
        name: name.to_owned(),
        queues: 2,
        ..MemberActivity::default()
    };
    LagEvidence {
        group,
        lag_threshold: LAG_THRESHOLD,
        consume_enabled: true,
        rate_limit_and_topic: None,
        members: Some(vec![member("a@1"), member("b@2")]),
        offline_brokers: &[],
        last_error: None,
        last_left: None,
        functions: Vec::new(),
        now: UNIX_EPOCH + Duration::from_secs(7200),
    }
}

fn diagnosis_text(evidence: &LagEvidence<'_>) -> String {
    find_cause(evidence).to_string()
}

#[test]
fn a_group_has_no_consumer() {
    let group = GroupRow { consumers: Default::default(), ..lagging_group() };
    let cause = find_cause(&LagEvidence { members: Some(Vec::new()), ..evidence_for(&group) });
    assert_eq!(cause.to_string(), "No consumer is connected. Its offsets are kept.");
    let mut new = group.clone();
    new.queues.iter_mut().for_each(|queue| queue.committed = 0);
    let never = diagnosis_text(&LagEvidence { members: Some(Vec::new()), ..evidence_for(&new) });
    assert_eq!(never, "No consumer is connected. It has never finished a message.");
    assert_eq!(cause.summary, "has no consumer");
    assert_ne!(
        find_cause(&LagEvidence { members: None, ..evidence_for(&group) }).summary,
        cause.summary
    );
}

#[test]
fn subscriptions_have_changed() {
    for (topic, expected) in [
        ("refunds", "No member subscribes to orders."),
        ("orders", "The consumers of orders have 2 different filters."),
    ] {
        let subscribed = [(topic.to_owned(), ["a", "b"].map(str::to_owned).into())].into();
        let text = diagnosis_text(&evidence_for(&GroupRow {
            consumer_filters_by_topic: subscribed,
            ..lagging_group()
        }));
        assert!(text.starts_with(expected), "{text}");
    }
}

#[test]
fn consumption_is_disabled() {
    let group = lagging_group();
    let text = diagnosis_text(&LagEvidence { consume_enabled: false, ..evidence_for(&group) });
    assert!(text.contains("is disabled. `ringmq group alter billing --consume on`"), "{text}");
}

#[test]
fn a_broker_is_offline() {
    let group = lagging_group();
    let offline = [("broker-a".to_owned(), SystemTime::now())];
    let text = diagnosis_text(&LagEvidence { offline_brokers: &offline, ..evidence_for(&group) });
    assert!(text.starts_with("broker-a has not responded since"), "{text}");
    assert!(text.ends_with("1 of 4 queues wait for it."), "{text}");
}

#[test]
fn one_message_holds_up_its_queue() {
    let group = lagging_group();
    let mut evidence = evidence_for(&group);
    let running = (Queue::new("orders", "broker-a", 0), 5, Duration::from_secs(69));
    evidence.members.as_mut().unwrap()[1].longest_running_message = Some(running);
    let cause = find_cause(&evidence);
    assert_eq!(cause.title, "Queue broker-a/0 of orders is stuck on one message");
    assert!(cause.detail.starts_with("Consumer b@2 received it at"), "{}", cause.detail);
    assert!(cause.detail.ends_with("past 10 later messages."), "{}", cause.detail);
    assert_eq!(cause.message.map(|(queue, offset)| (queue.id, offset)), Some((0, 5)));
}

#[test]
fn attempts_fail() {
    let group = GroupRow { recent_failures: 38, recent_attempts: 100, ..lagging_group() };
    let text = diagnosis_text(&LagEvidence {
        last_error: Some("no such card".to_owned()),
        ..evidence_for(&group)
    });
    assert_eq!(text, "38% of attempts fail. Last error: “no such card”.");
}

#[test]
fn a_group_keeps_rebalancing() {
    let group = GroupRow { reassignments: 14, ..lagging_group() };
    let text = diagnosis_text(&evidence_for(&group));
    assert_eq!(text, "Consumers keep joining and leaving. Queues moved 14 times in 5m.");
}

#[test]
fn one_queue_gets_most_messages() {
    let mut group = lagging_group();
    group.queues.iter_mut().for_each(|queue| queue.in_rate = 1.0);
    group.queues[0].in_rate = 97.0;
    let text = diagnosis_text(&evidence_for(&group));
    assert!(text.starts_with("97% of orders goes to queue broker-a/0."), "{text}");
}

#[test]
fn consumers_have_no_queue() {
    let group = lagging_group();
    let mut evidence = evidence_for(&group);
    evidence.members.as_mut().unwrap()[0].queues = 0;
    assert_eq!(
        diagnosis_text(&evidence),
        "1 of 2 consumers are idle. orders has only 4 queues. Add queues."
    );
}

#[test]
fn consumers_are_too_slow_or_are_catching_up() {
    let group = GroupRow { in_rate: 1240.0, consume_rate: 860.0, ..lagging_group() };
    let text = diagnosis_text(&evidence_for(&group));
    assert!(
        text.ends_with("1\u{202f}240 a second arrive, 2 consumers finish 860. Add consumers."),
        "{text}"
    );
    let group = GroupRow { in_rate: 10.0, consume_rate: 12.0, ..lagging_group() };
    let text = diagnosis_text(&evidence_for(&group));
    assert!(text.ends_with("At this rate it catches up in 5m 0s."), "{text}");
}

#[test]
fn an_unknown_cause_points_to_consumer_logs() {
    let group = lagging_group();
    assert!(diagnosis_text(&evidence_for(&group)).ends_with("Check the consumers' logs."));
}

#[test]
fn a_missing_function_is_the_cause() {
    let group = lagging_group();
    let evidence =
        LagEvidence { functions: vec![("big_order".to_owned(), None)], ..evidence_for(&group) };
    assert_eq!(find_cause(&evidence).title, "The function big_order is not deployed");
}

#[test]
fn retries_that_no_connected_consumer_reads_are_named() {
    let group = GroupRow { oldest: Duration::ZERO, overdue_retries: 3, ..lagging_group() };
    let text = diagnosis_text(&evidence_for(&group));
    assert!(text.starts_with("No consumer reads %RETRY%") && text.contains("3 messages"), "{text}");
    assert!(!GroupRow { has_retry_reader: true, ..group }.has_unread_retries());
}
