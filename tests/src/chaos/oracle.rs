//! Compares what producers were promised with what the topics hold and what the groups received.
//! Plain data: no I/O and no clock.
//!
//! Servers and connections fail throughout, so repeated deliveries are excused. A message whose send failed may
//! be there or not.

use crate::transactions::{LocalOutcome, local_outcome};
use ringmq_test_support::order;
use ringmq_test_support::safety::{ExcuseCounts, SafetyException};
use std::collections::BTreeSet;

/// An ordered message is in the message group of its number modulo this.
pub const MESSAGE_GROUPS: u64 = 3;

/// A kind of traffic. Each has its own topic, producer and consumer group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficKind {
    /// Sent in bursts, and read by a push consumer.
    Plain,
    /// Sent one by one in message groups, and read by an orderly consumer.
    Ordered,
    /// With a delivery time.
    Delayed,
    /// Committed, rolled back, or left to a check-back.
    Transactional,
    /// Read by a simple consumer, which lets some be redelivered.
    Popped,
}

impl TrafficKind {
    /// All kinds, in the order of [`PerTrafficKind`].
    pub const ALL: [TrafficKind; 5] = [
        TrafficKind::Plain,
        TrafficKind::Ordered,
        TrafficKind::Delayed,
        TrafficKind::Transactional,
        TrafficKind::Popped,
    ];

    /// The name of its topic, and of its consumer group.
    pub fn topic(self) -> &'static str {
        ["plain", "ordered", "delayed", "transactional", "popped"][self as usize]
    }
}

/// One value for each [`TrafficKind`].
pub type PerTrafficKind<T> = [T; 5];

/// A message that was read from its topic, or delivered to its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedMessage {
    /// The message's number. Producers count up from 0.
    pub number: u64,
    /// The broker that has stored it. If its queue has moved, that is unknown, and this is the queue.
    pub broker: String,
    /// It was seen before its delivery time.
    pub is_early: bool,
}

/// The messages for which the condition of an exception holds.
#[derive(Debug, Clone, Default)]
pub struct ExcusedMessages {
    /// A new master may lack them. Those that are there must reach their groups.
    pub at_risk: PerTrafficKind<BTreeSet<u64>>,
    /// Their sends took half of the timeout, after which a producer tries another broker.
    pub slow_sends: PerTrafficKind<BTreeSet<u64>>,
}

/// The messages that broke each promise.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChaosFindings {
    /// How many acknowledged messages were looked for.
    pub acknowledged: usize,
    /// Repeated deliveries, copies on other brokers, and messages that a new master lacks.
    pub excused: ExcuseCounts,
    /// Acknowledged, and not in the topic.
    pub lost: Vec<(TrafficKind, u64)>,
    /// In the topic more than once.
    pub stored_twice: Vec<(TrafficKind, u64)>,
    /// Visible before their delivery time.
    pub early: Vec<(TrafficKind, u64)>,
    /// First seen after a later message of their message group.
    pub out_of_order: Vec<(TrafficKind, u64)>,
    /// Acknowledged and in the topic, and never delivered to the group.
    pub never_delivered: Vec<(TrafficKind, u64)>,
    /// Visible, although their local transaction failed.
    pub visible_uncommitted: Vec<(TrafficKind, u64)>,
}

impl ChaosFindings {
    /// Each list of violating messages, with its name.
    pub fn findings(&self) -> [(&'static str, &[(TrafficKind, u64)]); 6] {
        [
            ("lost", &self.lost),
            ("stored twice", &self.stored_twice),
            ("early", &self.early),
            ("out of order", &self.out_of_order),
            ("skipped", &self.never_delivered),
            ("uncommitted", &self.visible_uncommitted),
        ]
    }

    /// Whether every promise was kept.
    pub fn is_clean(&self) -> bool {
        self.findings().iter().all(|(_, messages)| messages.is_empty())
    }

    /// What was found, with the count and the range of numbers for each topic.
    pub fn describe(&self) -> String {
        let mut parts = Vec::new();
        for (name, messages) in self.findings() {
            for of_kind in messages.chunk_by(|a, b| a.0 == b.0) {
                let (kind, first) = of_kind[0];
                let (_, last) = of_kind[of_kind.len() - 1];
                parts.push(format!(
                    "{} {name} in {} ({first} to {last})",
                    of_kind.len(),
                    kind.topic()
                ));
            }
        }
        format!("of {} acknowledged: {}", self.acknowledged, parts.join(", "))
    }
}

/// Checks all guarantees. `expected` has the numbers that must be in the topics and have reached
/// the groups. `stored` is in the order of each queue, `delivered` in the order of delivery.
pub fn check_guarantees(
    expected: &PerTrafficKind<BTreeSet<u64>>,
    stored: &PerTrafficKind<Vec<ObservedMessage>>,
    delivered: &PerTrafficKind<Vec<ObservedMessage>>,
) -> ChaosFindings {
    let mut verdict = ChaosFindings::default();
    for kind in TrafficKind::ALL {
        let at = kind as usize;
        let expected = &expected[at];
        let stored = &stored[at];
        let delivered = &delivered[at];
        let record = |list: &mut Vec<(TrafficKind, u64)>, numbers: BTreeSet<u64>| {
            list.extend(numbers.into_iter().map(|number| (kind, number)));
        };
        let seen = || stored.iter().chain(delivered);
        verdict.acknowledged += expected.len();
        record(&mut verdict.lost, expected - &numbers(stored));
        record(&mut verdict.never_delivered, &(expected & &numbers(stored)) - &numbers(delivered));
        let mut first_copies = BTreeSet::new();
        let copies = stored.iter().filter(|it| !first_copies.insert(it.number));
        record(&mut verdict.stored_twice, numbers(copies));
        record(&mut verdict.early, numbers(seen().filter(|it| it.is_early)));
        if kind == TrafficKind::Ordered {
            record(
                &mut verdict.out_of_order,
                &find_out_of_order(expected, stored) | &find_out_of_order(expected, delivered),
            );
        }
        if kind == TrafficKind::Transactional {
            let failed = seen().filter(|it| local_outcome(it.number) == LocalOutcome::Fails);
            record(&mut verdict.visible_uncommitted, numbers(failed));
        }
    }
    verdict
}

/// Like [`check_guarantees`], and counts what it excuses.
pub fn check_with_excuses(
    expected: &PerTrafficKind<BTreeSet<u64>>,
    ExcusedMessages { at_risk, slow_sends }: &ExcusedMessages,
    stored: &PerTrafficKind<Vec<ObservedMessage>>,
    delivered: &PerTrafficKind<Vec<ObservedMessage>>,
) -> ChaosFindings {
    let survivors = |at: usize| &at_risk[at] & &numbers(&stored[at]);
    let expected = std::array::from_fn(|at| &expected[at] | &survivors(at));
    let mut verdict = check_guarantees(&expected, stored, delivered);
    let is_rerouted = |(kind, number): &mut (TrafficKind, u64)| {
        let mut brokers = BTreeSet::new();
        let mut copies = stored[*kind as usize].iter().filter(|it| it.number == *number);
        !matches!(kind, TrafficKind::Ordered | TrafficKind::Delayed)
            && slow_sends[*kind as usize].contains(number)
            && copies.all(|it| brokers.insert(&it.broker))
    };
    let rerouted = verdict.stored_twice.extract_if(.., is_rerouted).count();
    verdict.excused.add(SafetyException::SendRetry, rerouted as u64);
    let copies = |seen: &[ObservedMessage]| (seen.len() - numbers(seen).len()) as u64;
    for at in 0..expected.len() {
        let lost = at_risk[at].difference(&expected[at]).count();
        verdict.excused.add(SafetyException::AsyncFailover, lost as u64);
        verdict.excused.add(SafetyException::ConsumerFailure, copies(&delivered[at]));
    }
    verdict
}

/// The numbers of these messages.
pub fn numbers<'a>(observed: impl IntoIterator<Item = &'a ObservedMessage>) -> BTreeSet<u64> {
    observed.into_iter().map(|message| message.number).collect()
}

/// Returns acknowledged messages first seen after a later one of their message group. Each was
/// stored before the next was sent, so this must not happen.
fn find_out_of_order(expected: &BTreeSet<u64>, observed: &[ObservedMessage]) -> BTreeSet<u64> {
    let late = order::find_out_of_order(observed.iter().map(|it| it.number), MESSAGE_GROUPS);
    late.into_iter().filter(|number| expected.contains(number)).collect()
}
