//! Compares what producers were promised with what the topics hold and what the groups received.
//! Plain data: no I/O and no clock.
//!
//! Duplicates are allowed, and so are messages whose send failed: its outcome is unknown.

use crate::transactions::{Local, local};
use std::collections::{BTreeMap, BTreeSet};

/// An ordered message is in the message group of its number modulo this.
pub const MESSAGE_GROUPS: u64 = 3;

/// A kind of traffic. Each has its own topic, producer and consumer group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Sent in bursts, and read by a push consumer.
    Plain,
    /// Sent one by one in message groups, and read by an orderly consumer.
    Ordered,
    /// With a delivery time.
    Delayed,
    /// Committed, rolled back, or left to a check-back.
    Transactional,
    /// Read by a simple consumer, which lets some come again.
    Popped,
}

impl Kind {
    /// In the order of [`ByKind`].
    pub const ALL: [Kind; 5] =
        [Kind::Plain, Kind::Ordered, Kind::Delayed, Kind::Transactional, Kind::Popped];

    /// The name of its topic, and of its consumer group.
    pub fn topic(self) -> &'static str {
        ["plain", "ordered", "delayed", "transactional", "popped"][self as usize]
    }
}

/// One value for each [`Kind`].
pub type ByKind<T> = [T; 5];

/// A message that was read from its topic, or delivered to its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sighting {
    /// Producers count up from 0.
    pub number: u64,
    /// It was seen before its delivery time.
    pub is_early: bool,
}

/// The messages that broke each promise.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// How many acknowledged messages were looked for.
    pub acknowledged: usize,
    /// Acknowledged, and not in the topic.
    pub lost: Vec<(Kind, u64)>,
    /// Visible before their delivery time.
    pub early: Vec<(Kind, u64)>,
    /// First seen after a later message of their message group.
    pub out_of_order: Vec<(Kind, u64)>,
    /// Acknowledged and in the topic, and never delivered to the group.
    pub skipped: Vec<(Kind, u64)>,
    /// Visible, although their local transaction failed.
    pub uncommitted: Vec<(Kind, u64)>,
}

impl Verdict {
    /// Each list with its name.
    pub fn findings(&self) -> [(&'static str, &[(Kind, u64)]); 5] {
        [
            ("lost", &self.lost),
            ("early", &self.early),
            ("out of order", &self.out_of_order),
            ("skipped", &self.skipped),
            ("uncommitted", &self.uncommitted),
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
                let ((kind, first), (_, last)) = (of_kind[0], of_kind[of_kind.len() - 1]);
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

/// `owed` are the numbers that must be in the topics and have reached the groups. `stored` is in the
/// order of each queue, `delivered` in the order of delivery.
pub fn judge(
    owed: &ByKind<BTreeSet<u64>>,
    stored: &ByKind<Vec<Sighting>>,
    delivered: &ByKind<Vec<Sighting>>,
) -> Verdict {
    let mut verdict = Verdict::default();
    for kind in Kind::ALL {
        let at = kind as usize;
        let (owed, stored, delivered) = (&owed[at], &stored[at], &delivered[at]);
        let note = |list: &mut Vec<(Kind, u64)>, numbers: BTreeSet<u64>| {
            list.extend(numbers.into_iter().map(|number| (kind, number)));
        };
        let seen = || stored.iter().chain(delivered);
        verdict.acknowledged += owed.len();
        note(&mut verdict.lost, owed - &numbers(stored));
        note(&mut verdict.skipped, &(owed & &numbers(stored)) - &numbers(delivered));
        note(&mut verdict.early, numbers(seen().filter(|it| it.is_early)));
        if kind == Kind::Ordered {
            note(&mut verdict.out_of_order, &overtaken(owed, stored) | &overtaken(owed, delivered));
        }
        if kind == Kind::Transactional {
            let failed = seen().filter(|it| local(it.number) == Local::Fails);
            note(&mut verdict.uncommitted, numbers(failed));
        }
    }
    verdict
}

/// The numbers of these messages.
pub fn numbers<'a>(sightings: impl IntoIterator<Item = &'a Sighting>) -> BTreeSet<u64> {
    sightings.into_iter().map(|sighting| sighting.number).collect()
}

/// An acknowledged message was stored before the next one was sent, so no later one precedes it.
fn overtaken(owed: &BTreeSet<u64>, sightings: &[Sighting]) -> BTreeSet<u64> {
    let (mut seen, mut highest, mut late) = (BTreeSet::new(), BTreeMap::new(), BTreeSet::new());
    for Sighting { number, .. } in sightings.iter().filter(|it| seen.insert(it.number)) {
        let highest = highest.entry(number % MESSAGE_GROUPS).or_insert(*number);
        if *number < *highest && owed.contains(number) {
            late.insert(*number);
        }
        *highest = (*highest).max(*number);
    }
    late
}
