//! Checks how the members of a consumer group handed queues over to each other. promise: one-owner,
//! at-least-once, fifo.

use crate::member::ListenerCall;
use ringmq_test_support::safety::{ExcuseCounts, SafetyException};
use std::collections::BTreeMap;

/// The deliveries to one member of the group.
#[derive(Debug, Clone, Default)]
pub struct MemberHistory {
    /// The deliveries, in the order in which the member got them.
    pub deliveries: Vec<ListenerCall>,
    /// The member was killed, so it did not release its queues.
    pub was_killed: bool,
}

/// In what order a queue's messages are delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryOrder {
    /// By offset, each message after the listener has finished the previous one.
    Orderly,
    /// Several messages at once.
    Concurrent,
}

/// A broker that was killed.
#[derive(Debug, Clone)]
pub struct BrokerOutage {
    /// Its name.
    pub broker: String,
    /// When it was killed, on the clock of [`ListenerCall`].
    pub started_ns: u64,
}

/// Numbers of redelivered messages, by cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RedeliveryCounts {
    /// The member that had the message was killed.
    pub after_member_kill: u64,
    /// The broker of the queue or of the group was killed.
    pub after_broker_outage: u64,
}

impl RedeliveryCounts {
    /// The same, by the exception that allows them.
    pub fn excused(self) -> ExcuseCounts {
        let mut counts = ExcuseCounts::default();
        counts.add(
            SafetyException::ConsumerFailure,
            self.after_member_kill + self.after_broker_outage,
        );
        counts
    }
}

/// Checks every queue. An error says where two members consumed it at once, where messages were
/// skipped, or where one was redelivered for no reason.
pub fn check_handovers(
    members: &[MemberHistory],
    order: DeliveryOrder,
    outage: &BrokerOutage,
) -> Result<RedeliveryCounts, String> {
    let mut queues: BTreeMap<(&str, u32), Vec<(usize, &ListenerCall)>> = BTreeMap::new();
    for (member, history) in members.iter().enumerate() {
        for delivery in &history.deliveries {
            let (broker, queue, _) = &delivery.location;
            queues.entry((broker, *queue)).or_default().push((member, delivery));
        }
    }
    let mut redeliveries = RedeliveryCounts::default();
    for ((broker, queue), mut deliveries) in queues {
        deliveries.sort_by_key(|(_, delivery)| delivery.started_ns);
        let at = |text: String| format!("{broker}/{queue}: {text}");
        check_single_owner(&deliveries).map_err(at)?;
        if order == DeliveryOrder::Orderly {
            check_no_gaps(&deliveries).map_err(at)?;
        }
        count_redeliveries(members, &deliveries, outage, &mut redeliveries).map_err(at)?;
    }
    Ok(redeliveries)
}

/// Checks that no listener starts while that of another member is running.
fn check_single_owner(deliveries: &[(usize, &ListenerCall)]) -> Result<(), String> {
    let mut busy_until: BTreeMap<usize, u64> = BTreeMap::new();
    for (member, delivery) in deliveries {
        let mut others = busy_until.iter().filter(|(other, _)| *other != member);
        if let Some((other, _)) = others.find(|(_, until)| **until > delivery.started_ns) {
            return Err(format!("{other} was at work when {member} was given {delivery:?}"));
        }
        let until = busy_until.entry(*member).or_default();
        *until = (*until).max(delivery.ended_ns.unwrap_or(delivery.started_ns));
    }
    Ok(())
}

/// Checks that each delivery continues at the next offset, or at an earlier one.
fn check_no_gaps(deliveries: &[(usize, &ListenerCall)]) -> Result<(), String> {
    let mut next = 0;
    for (member, delivery) in deliveries {
        let (_, _, offset) = delivery.location;
        if offset > next {
            return Err(format!("{member} was given {offset}, and {next} was left out"));
        }
        next = offset + 1;
    }
    Ok(())
}

fn count_redeliveries(
    members: &[MemberHistory],
    deliveries: &[(usize, &ListenerCall)],
    outage: &BrokerOutage,
    redeliveries: &mut RedeliveryCounts,
) -> Result<(), String> {
    let mut last_delivery: BTreeMap<u64, usize> = BTreeMap::new();
    // A member works through what it has prefetched while the broker is offline, and cannot commit
    // it. So the queue rewinds once, over messages that were first delivered during the outage too.
    let mut rewound_at = None;
    for (at, (member, delivery)) in deliveries.iter().enumerate() {
        let (ref broker, _, offset) = delivery.location;
        let Some(before) = last_delivery.insert(offset, at) else { continue };
        let (previous_member, _) = deliveries[before];
        let is_after_kill = outage.started_ns < delivery.started_ns;
        let is_uncommitted =
            is_after_kill && *broker == outage.broker && before < *rewound_at.get_or_insert(at);
        let changed_hands = deliveries[before..at].iter().any(|(other, _)| other != member);
        match () {
            () if is_uncommitted => redeliveries.after_broker_outage += 1,
            () if members[previous_member].was_killed => redeliveries.after_member_kill += 1,
            () if changed_hands && is_after_kill => redeliveries.after_broker_outage += 1,
            () => return Err(format!("{member} was given {offset} twice")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member's deliveries: offset, from, until (0: it never ended).
    fn member(seen: &[(u64, u64, u64)]) -> MemberHistory {
        let delivery = |&(offset, begun_ns, until): &(u64, u64, u64)| ListenerCall {
            location: ("a".into(), 0, offset),
            body: String::new(),
            started_ns: begun_ns,
            ended_ns: (until > 0).then_some(until),
        };
        MemberHistory { deliveries: seen.iter().map(delivery).collect(), was_killed: false }
    }

    fn check_orderly(members: &[MemberHistory]) -> Result<RedeliveryCounts, String> {
        check_handovers(
            members,
            DeliveryOrder::Orderly,
            &BrokerOutage { broker: "a".into(), started_ns: 1000 },
        )
    }

    #[test]
    fn a_clean_handover_passes() {
        let members =
            [member(&[(0, 1, 2), (1, 2, 3), (4, 9, 10)]), member(&[(2, 3, 5), (3, 6, 8)])];
        assert_eq!(check_orderly(&members), Ok(RedeliveryCounts::default()));
    }

    #[test]
    fn two_concurrent_owners_are_detected() {
        let found = check_orderly(&[member(&[(0, 1, 5)]), member(&[(1, 4, 6)])]).unwrap_err();
        assert!(found.contains("a/0: 0 was at work when 1"), "{found}");
        // The overlap is detected even with another delivery in between.
        let members = [member(&[(0, 1, 9), (1, 2, 3)]), member(&[(2, 4, 6)])];
        let found = check_handovers(
            &members,
            DeliveryOrder::Concurrent,
            &BrokerOutage { broker: "b".into(), started_ns: 0 },
        );
        assert!(found.unwrap_err().contains("at work"));
    }

    #[test]
    fn skipped_messages_are_detected() {
        let found = check_orderly(&[member(&[(0, 1, 2)]), member(&[(2, 3, 4)])]).unwrap_err();
        assert!(found.contains("1 was left out"), "{found}");
    }

    #[test]
    fn redeliveries_are_counted_by_cause() {
        let mut killed = member(&[(0, 1, 2), (1, 3, 0)]);
        killed.was_killed = true;
        let expected = RedeliveryCounts { after_member_kill: 1, ..RedeliveryCounts::default() };
        assert_eq!(check_orderly(&[killed, member(&[(1, 5, 6)])]), Ok(expected));
        let released = check_orderly(&[member(&[(0, 1, 2)]), member(&[(0, 5, 6)])]);
        assert!(released.is_err(), "a member that leaves commits first");
        let expected = RedeliveryCounts { after_broker_outage: 1, ..RedeliveryCounts::default() };
        assert_eq!(check_orderly(&[member(&[(0, 1, 2), (0, 1001, 1002)])]), Ok(expected));
        let prefetched = [(0, 1001, 1002), (0, 1003, 1004), (0, 1005, 1006)];
        assert_eq!(check_orderly(&[member(&prefetched[..2])]), Ok(expected));
        assert!(check_orderly(&[member(&prefetched)]).is_err(), "the broker was killed once");
        let found = check_orderly(&[member(&[(0, 1, 2), (0, 5, 6)])]).unwrap_err();
        assert!(found.contains("0 was given 0 twice"), "{found}");
    }
}
