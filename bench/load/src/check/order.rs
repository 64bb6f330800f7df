//! The messages of one queue, sorted by their offsets.

use std::collections::{BTreeMap, HashMap};

use super::faults::Faults;

/// Messages of one queue that may wait for an earlier one. With more, the missing one is a gap. A
/// client holds far fewer of one queue (1000).
pub(super) const AHEAD_MAX: usize = 65_536;

/// A stream of a run: sequences count up within one.
pub(super) type StreamName = (u64, u32);

/// Stream and sequence of a message; `None` if its order does not matter.
pub(super) type Mark = Option<(StreamName, u64)>;

/// The messages of one queue.
#[derive(Debug, Default)]
pub(super) struct QueueWatch {
    /// All offsets below have come.
    pub(super) next: Option<u64>,
    /// Messages that wait for an earlier one.
    pub(super) ahead: BTreeMap<u64, Mark>,
    /// Highest sequence of each stream so far.
    last: HashMap<StreamName, u64>,
}

impl QueueWatch {
    /// For a queue whose first offset may be known.
    pub(super) fn starting_at(offset: Option<u64>) -> QueueWatch {
        QueueWatch { next: offset, ..QueueWatch::default() }
    }

    /// Adds a message, and continues as far as offsets are contiguous.
    pub(super) fn place(
        &mut self,
        broker: &str,
        queue: u32,
        offset: u64,
        mark: Mark,
        faults: &mut Faults,
    ) {
        match self.next {
            Some(next) if offset < next => return,
            Some(next) if offset == next => {
                self.follow(broker, queue as usize, offset, mark, faults);
            }
            _ => {
                self.ahead.entry(offset).or_insert(mark);
            }
        }
        self.catch_up(broker, queue as usize, faults);
        if self.ahead.len() > AHEAD_MAX {
            self.skip_gap(broker, queue as usize, faults);
        }
    }

    /// Continues with waiting messages until an offset is missing.
    fn catch_up(&mut self, broker: &str, queue: usize, faults: &mut Faults) {
        while let Some(next) = self.next {
            let Some(mark) = self.ahead.remove(&next) else { break };
            self.follow(broker, queue, next, mark, faults);
        }
    }

    /// Gives up the offsets before the first waiting message.
    pub(super) fn skip_gap(&mut self, broker: &str, queue: usize, faults: &mut Faults) {
        let Some((&first, _)) = self.ahead.first_key_value() else { return };
        let next = self.next.unwrap_or(first);
        if first > next {
            faults.note(
                |f| &mut f.offset_gaps,
                first - next,
                || format!("{broker}/{queue} has nothing at offset {next}"),
            );
        }
        self.next = Some(first);
        self.catch_up(broker, queue, faults);
    }

    fn follow(&mut self, broker: &str, queue: usize, offset: u64, mark: Mark, faults: &mut Faults) {
        self.next = Some(offset + 1);
        let Some((stream, sequence)) = mark else { return };
        let last = self.last.entry(stream).or_insert(sequence);
        let stream = stream.1;
        if sequence < *last {
            let last = *last;
            faults.note(
                |f| &mut f.out_of_order,
                1,
                || {
                    format!(
                        "message {sequence} of stream {stream} comes after {last} at \
                     {broker}/{queue}@{offset}"
                    )
                },
            );
        } else {
            *last = sequence;
        }
    }
}
