//! Which master wrote which part of a log. Two replicas use this to find where their logs diverge.
//!
//! Invariants:
//! - numbers and starts rise from epoch to epoch;
//! - an epoch with the same number, id and start in two logs was written by one master, so both logs
//!   are the same in it up to the shorter end, and in everything before it.

use crate::position::LogPosition;
use crate::reader::ByteReader;
use ringmq_schema::record::UnitHeader;
use ringmq_schema::replicate;

/// The part of a log that one master wrote without interruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Epoch {
    /// The epoch number, in the headers of its units.
    pub number: u32,
    /// Random; 0: written before epochs had ids.
    pub id: u64,
    /// Position of its first unit.
    pub start: LogPosition,
}

/// The number and id of an epoch, which together identify it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct EpochKey {
    pub(crate) number: u32,
    pub(crate) id: u64,
}

impl EpochKey {
    /// The epoch in which a unit was written.
    pub(crate) fn of(header: &UnitHeader) -> EpochKey {
        EpochKey { number: header.epoch.get(), id: header.epoch_id.get() }
    }
}

impl Epoch {
    pub(crate) fn key(&self) -> EpochKey {
        EpochKey { number: self.number, id: self.id }
    }
}

/// Maximum number of epochs in a history. The newest shared one is enough to find the common
/// prefix; a replica that was offline for more epochs does a full resync.
pub const EPOCHS_MAX: usize = 128;

/// The newest epochs of a log, at most [`EPOCHS_MAX`], oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EpochHistory(Vec<Epoch>);

impl EpochHistory {
    /// Epochs that another replica sent; those out of order are left out.
    pub(crate) fn from_wire(sent: impl Iterator<Item = replicate::Epoch>) -> EpochHistory {
        let mut epochs = EpochHistory::default();
        for epoch in sent.take(EPOCHS_MAX) {
            let number = epoch.number();
            let id = epoch.id();
            let start = LogPosition(epoch.start());
            if epochs.0.last().is_none_or(|last| number > last.number && start >= last.start) {
                epochs.0.push(Epoch { number, id, start });
            }
        }
        epochs
    }

    /// The epochs in the wire format.
    pub(crate) fn to_wire(&self) -> impl Iterator<Item = replicate::Epoch> {
        self.0.iter().map(|epoch| replicate::Epoch::new(epoch.number, 0, epoch.id, epoch.start.0))
    }

    /// The newest epoch.
    pub fn last(&self) -> Option<Epoch> {
        self.0.last().copied()
    }

    /// The epoch that wrote this position, if it is remembered and has an id.
    pub(crate) fn at(&self, position: LogPosition) -> Option<Epoch> {
        self.0.iter().rfind(|epoch| epoch.start <= position).copied().filter(|epoch| epoch.id != 0)
    }

    /// The first epoch with a higher number.
    pub(crate) fn after(&self, number: u32) -> Option<Epoch> {
        self.0.iter().find(|epoch| epoch.number > number).copied()
    }

    /// Whether this log was restored from a backup: a backup has no epochs, and the `other` replica
    /// knows who wrote it.
    pub(crate) fn is_restored_from_backup(&self, other: &EpochHistory) -> bool {
        let [Epoch { id: 0, .. }, next, ..] = self.0[..] else { return false };
        other.at(LogPosition(next.start.0.saturating_sub(1))).is_some()
    }

    /// Records the start of an epoch, and drops the epochs that it supersedes.
    pub fn begin(&mut self, epoch: Epoch) {
        self.0.retain(|known| known.number < epoch.number && known.start <= epoch.start);
        // An epoch without a unit leaves no trace in the log.
        self.0.pop_if(|last| last.start == epoch.start);
        self.0.push(epoch);
        let surplus = self.0.len().saturating_sub(EPOCHS_MAX);
        self.0.drain(..surplus);
        assert!(self.is_ascending(), "numbers and starts of epochs rise");
    }

    fn is_ascending(&self) -> bool {
        self.0.is_sorted_by(|a, b| a.number < b.number && a.start <= b.start)
    }

    /// Forgets the epochs that begin at or after the end of the log.
    pub fn truncate(&mut self, end: LogPosition) {
        self.0.retain(|epoch| epoch.start < end);
    }

    /// Up to where this log, which ends at `end`, is the same as another. `None`: they have no
    /// epoch in common.
    pub fn common_prefix_end(
        &self,
        end: LogPosition,
        other: &EpochHistory,
        other_end: LogPosition,
    ) -> Option<LogPosition> {
        let shared = self.0.iter().rposition(|epoch| other.0.contains(epoch))?;
        let in_other = other.0.iter().position(|epoch| *epoch == self.0[shared])?;
        let epoch_end =
            |epochs: &EpochHistory, at: usize, end| epochs.0.get(at + 1).map_or(end, |e| e.start);
        Some(epoch_end(self, shared, end).min(epoch_end(other, in_other, other_end)))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.0.len() as u32).to_le_bytes());
        for Epoch { number, id, start } in &self.0 {
            out.extend_from_slice(&number.to_le_bytes());
            out.extend_from_slice(&id.to_le_bytes());
            out.extend_from_slice(&start.0.to_le_bytes());
        }
    }

    pub(super) fn decode(reader: &mut ByteReader<'_>) -> Option<EpochHistory> {
        let count = reader.u32()? as usize;
        if count > EPOCHS_MAX {
            return None;
        }
        let mut epochs = Vec::with_capacity(count);
        for _ in 0..count {
            let number = reader.u32()?;
            let id = reader.u64()?;
            let start = LogPosition(reader.u64()?);
            epochs.push(Epoch { number, id, start });
        }
        Some(EpochHistory(epochs)).filter(EpochHistory::is_ascending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epochs(all: &[(u32, u64, u64)]) -> EpochHistory {
        let mut epochs = EpochHistory::default();
        all.iter().for_each(|(number, id, start)| {
            epochs.begin(Epoch { number: *number, id: *id, start: LogPosition(*start) });
        });
        epochs
    }

    #[test]
    fn logs_differ_from_the_end_of_the_last_epoch_that_they_share() {
        let master = epochs(&[(1, 7, 0), (2, 8, 100), (5, 9, 300)]);
        let common = |slave: &[(u32, u64, u64)], end| {
            master
                .common_prefix_end(LogPosition(400), &epochs(slave), LogPosition(end))
                .map(|common| common.0)
        };
        assert_eq!(common(&[(1, 7, 0), (2, 8, 100), (5, 9, 300)], 350), Some(350));
        assert_eq!(common(&[(1, 7, 0), (2, 8, 100), (5, 9, 300)], 500), Some(400));
        // The slave was master in an epoch of its own, even one with the same number.
        assert_eq!(common(&[(1, 7, 0), (2, 8, 100), (5, 1, 250)], 900), Some(250));
        assert_eq!(common(&[(1, 7, 0), (2, 8, 100), (3, 1, 350)], 900), Some(300));
        assert_eq!(common(&[(1, 7, 0)], 60), Some(60));
        assert_eq!(common(&[(1, 6, 0), (2, 8, 101)], 200), None);
        assert_eq!(common(&[], 0), None);
    }

    #[test]
    fn an_epoch_that_left_no_unit_is_forgotten() {
        let mut epochs = epochs(&[(1, 7, 0), (2, 8, 100), (3, 9, 100), (3, 4, 200)]);
        assert_eq!(epochs.last(), Some(Epoch { number: 3, id: 4, start: LogPosition(200) }));
        epochs.truncate(LogPosition(200));
        assert_eq!(epochs.last().map(|last| last.number), Some(1));
        epochs.truncate(LogPosition::ZERO);
        assert_eq!(epochs.last(), None);
    }
}
