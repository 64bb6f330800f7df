//! Records what the AMQP clients observe, and checks it against the delivery guarantees.
//!
//! A queue with one receiver is FIFO. Only a message that is marked as redelivered may arrive out
//! of order: a gateway that was killed may have held it.

use super::super::PASSWORD_TEAMS;
use super::super::checker::{FaultRunVerdict, parse_team_and_number};
use ringmq_test_support::safety::SafetyException;
use std::collections::{BTreeMap, BTreeSet};

/// The JMS queue with one receiver, and the one with two.
pub(crate) const FIFO_QUEUE: &str = "fifo";
pub(crate) const SHARED_QUEUE: &str = "shared";

/// A team and one of its JMS queues.
type TeamJmsQueue = (&'static str, &'static str);

#[derive(Clone, Default)]
pub(crate) struct AmqpHistory {
    /// The sequence numbers of accepted messages, by team.
    accepted_numbers_by_team: BTreeMap<&'static str, BTreeSet<u64>>,
    /// The sequence numbers of delivered messages, and whether each was marked as redelivered.
    deliveries: BTreeMap<TeamJmsQueue, Vec<(u64, bool)>>,
}

impl AmqpHistory {
    pub(super) fn record_accepted(&mut self, team: &'static str, number: u64) {
        self.accepted_numbers_by_team.entry(team).or_default().insert(number);
    }

    pub(super) fn record_delivery(
        &mut self,
        queue: TeamJmsQueue,
        body: &str,
        is_redelivered: bool,
    ) {
        let (team, number) = parse_team_and_number(body);
        if team == queue.0 {
            self.deliveries.entry(queue).or_default().push((number, is_redelivered));
        }
    }

    /// Adds losses and reorderings to `verdict`. Each team must have sent at least `min_messages`.
    pub(crate) fn check(&self, min_messages: usize, verdict: &mut FaultRunVerdict) {
        for team in PASSWORD_TEAMS {
            let accepted = self.accepted_numbers_by_team.get(team).cloned().unwrap_or_default();
            let mut ordered = 0;
            for queue in [FIFO_QUEUE, SHARED_QUEUE] {
                let mut missing = accepted.clone();
                let mut last = 0;
                for &(number, is_redelivered) in
                    self.deliveries.get(&(team, queue)).into_iter().flatten()
                {
                    if !missing.remove(&number) || queue != FIFO_QUEUE {
                        continue;
                    }
                    if is_redelivered {
                        verdict.excused.add(SafetyException::Redelivery, u64::from(number < last));
                    } else {
                        if number < last {
                            verdict.out_of_order.push(format!("AMQP {team}:{number} after {last}"));
                        }
                        (last, ordered) = (last.max(number), ordered + 1);
                    }
                }
                let lost = missing.iter().map(|number| format!("AMQP {team}:{number} by {queue}"));
                verdict.lost.extend(lost);
            }
            verdict.record_coverage(team, "AMQP messages", accepted.len(), min_messages);
            verdict.record_coverage(
                team,
                "in FIFO order",
                ordered,
                min_messages.max(accepted.len()) / 2,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kinds of findings if messages 1 to 3 were accepted, and those in `redelivered` count as redelivered.
    fn finding_kinds(
        fifo_deliveries: &[u64],
        shared_deliveries: &[u64],
        redelivered: &[u64],
    ) -> Vec<&'static str> {
        let mut journal = AmqpHistory::default();
        let mut verdict = FaultRunVerdict::default();
        (1..=3).for_each(|number| journal.record_accepted("red", number));
        for (queue, numbers) in [(FIFO_QUEUE, fifo_deliveries), (SHARED_QUEUE, shared_deliveries)] {
            for number in numbers {
                journal.record_delivery(
                    ("red", queue),
                    &format!("red:{number}"),
                    redelivered.contains(number),
                );
            }
        }
        journal.check(0, &mut verdict);
        verdict.finding_kinds()
    }

    #[test]
    fn losses_and_reorderings_are_found() {
        assert!(finding_kinds(&[1, 2, 1, 3], &[3, 2, 1], &[]).is_empty());
        assert!(finding_kinds(&[2, 3, 1], &[1, 2, 3], &[1]).is_empty());
        assert_eq!(finding_kinds(&[2, 3, 1], &[1, 2, 3], &[]), ["out of order"]);
        assert_eq!(finding_kinds(&[1, 3], &[1, 2, 3], &[]), ["lost"]);
        assert_eq!(finding_kinds(&[1, 2, 3], &[1, 2], &[]), ["lost"]);
        assert_eq!(finding_kinds(&[3, 2, 1], &[1, 2, 3], &[1, 2, 3]), ["too few"]);
    }
}
