//! Messages whose bodies are their numbers, and the one check of them. It excuses nothing.

use ringmq::{Message, Record};
use ringmq_test_support::order::find_out_of_order;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

/// A message is in the message group of its number modulo this.
pub const MESSAGE_GROUPS: u64 = 8;
/// A report names this many numbers of each kind.
const REPORTED_NUMBERS_MAX: usize = 20;

/// Messages that were acknowledged, in the order of their numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NumberedMessages {
    /// Their topic.
    pub topic: String,
    /// Their numbers.
    pub numbers: Range<u64>,
}

/// What is wrong with the messages that a topic has, or that a consumer has got.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NumberFindings {
    /// Not seen.
    pub lost: Vec<u64>,
    /// Seen more than once.
    pub repeated: Vec<u64>,
    /// First seen after a later message of their message group.
    pub out_of_order: Vec<u64>,
}

impl NumberedMessages {
    /// The messages, ready to be sent.
    pub fn messages(&self) -> impl Iterator<Item = Message> {
        self.numbers.clone().map(|number| {
            Message::new(&*self.topic, number.to_string())
                .group((number % MESSAGE_GROUPS).to_string())
        })
    }

    /// Checks the numbers that were seen, in their order. It ignores those of other messages.
    pub fn check(&self, seen: impl IntoIterator<Item = u64>) -> NumberFindings {
        let seen = Vec::from_iter(seen.into_iter().filter(|number| self.numbers.contains(number)));
        let mut missing: BTreeSet<u64> = self.numbers.clone().collect();
        NumberFindings {
            repeated: seen.iter().copied().filter(|number| !missing.remove(number)).collect(),
            out_of_order: find_out_of_order(seen, MESSAGE_GROUPS),
            lost: missing.into_iter().collect(),
        }
    }
}

/// Fails with the acknowledged messages that are not there. They may be named in any way.
pub fn check_none_lost<T: fmt::Debug>(
    acknowledged: impl IntoIterator<Item = T>,
    is_there: impl Fn(&T) -> bool,
) -> Result<(), String> {
    let lost = Vec::from_iter(acknowledged.into_iter().filter(|it| !is_there(it)));
    let some = &lost[..lost.len().min(REPORTED_NUMBERS_MAX)];
    if lost.is_empty() { Ok(()) } else { Err(format!("{} lost: {some:?}", lost.len())) }
}

/// The number of a message, unless its body is something else.
pub fn number_of(record: &Record) -> Option<u64> {
    std::str::from_utf8(record.body()).ok()?.parse().ok()
}

impl NumberFindings {
    /// Whether each message was seen once, and in order.
    pub fn is_clean(&self) -> bool {
        *self == NumberFindings::default()
    }
}

impl fmt::Display for NumberFindings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = [
            ("lost", &self.lost),
            ("repeated", &self.repeated),
            ("out of order", &self.out_of_order),
        ];
        let parts = kinds.map(|(kind, numbers)| {
            format!(
                "{} {kind} {:?}",
                numbers.len(),
                &numbers[..numbers.len().min(REPORTED_NUMBERS_MAX)]
            )
        });
        out.write_str(&parts.join(", "))
    }
}
