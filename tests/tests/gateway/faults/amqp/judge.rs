//! What the AMQP clients have observed, and which promises that breaks.
//!
//! A queue with one receiver is FIFO. Only a message that is marked as redelivered may come late: a gateway
//! that was killed may have had it.

use super::super::USERS;
use super::super::judge::{Verdict, parts};
use std::collections::{BTreeMap, BTreeSet};

/// The JMS queue with one receiver, and the one with two.
pub(crate) const SOLE: &str = "fifo";
pub(crate) const SHARED: &str = "shared";

/// A team and one of its JMS queues.
type Queue = (&'static str, &'static str);

#[derive(Clone, Default)]
pub(crate) struct Journal {
    /// Numbers of messages, by team.
    accepted: BTreeMap<&'static str, BTreeSet<u64>>,
    /// Numbers of messages, and whether each was marked as redelivered.
    deliveries: BTreeMap<Queue, Vec<(u64, bool)>>,
}

impl Journal {
    pub(super) fn accepted(&mut self, team: &'static str, number: u64) {
        self.accepted.entry(team).or_default().insert(number);
    }

    pub(super) fn delivered(&mut self, queue: Queue, body: &str, is_redelivered: bool) {
        let (team, number) = parts(body);
        if team == queue.0 {
            self.deliveries.entry(queue).or_default().push((number, is_redelivered));
        }
    }

    /// Adds its findings. Each team must have had `least` messages.
    pub(crate) fn judge(&self, least: usize, verdict: &mut Verdict) {
        for team in USERS {
            let accepted = self.accepted.get(team).cloned().unwrap_or_default();
            let mut ordered = 0;
            for queue in [SOLE, SHARED] {
                let (mut missing, mut last) = (accepted.clone(), 0);
                for &(number, is_again) in self.deliveries.get(&(team, queue)).into_iter().flatten()
                {
                    if missing.remove(&number) && queue == SOLE && !is_again {
                        if number < last {
                            verdict.out_of_order.push(format!("AMQP {team}:{number} after {last}"));
                        }
                        (last, ordered) = (last.max(number), ordered + 1);
                    }
                }
                let lost = missing.iter().map(|number| format!("AMQP {team}:{number} by {queue}"));
                verdict.lost.extend(lost);
            }
            verdict.count(team, "AMQP messages", accepted.len(), least);
            verdict.count(team, "in FIFO order", ordered, least.max(accepted.len()) / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kinds of findings if messages 1 to 3 were accepted, and those in `marked` count as redelivered.
    fn found(sole: &[u64], shared: &[u64], marked: &[u64]) -> Vec<&'static str> {
        let (mut journal, mut verdict) = (Journal::default(), Verdict::default());
        (1..=3).for_each(|number| journal.accepted("red", number));
        for (queue, numbers) in [(SOLE, sole), (SHARED, shared)] {
            for number in numbers {
                journal.delivered(
                    ("red", queue),
                    &format!("red:{number}"),
                    marked.contains(number),
                );
            }
        }
        journal.judge(0, &mut verdict);
        verdict.kinds()
    }

    #[test]
    fn losses_and_reorderings_are_found() {
        assert!(found(&[1, 2, 1, 3], &[3, 2, 1], &[]).is_empty());
        assert!(found(&[2, 3, 1], &[1, 2, 3], &[1]).is_empty());
        assert_eq!(found(&[2, 3, 1], &[1, 2, 3], &[]), ["out of order"]);
        assert_eq!(found(&[1, 3], &[1, 2, 3], &[]), ["lost"]);
        assert_eq!(found(&[1, 2, 3], &[1, 2], &[]), ["lost"]);
        assert_eq!(found(&[3, 2, 1], &[1, 2, 3], &[1, 2, 3]), ["too few"]);
    }
}
