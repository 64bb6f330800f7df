//! Which retained value an MQTT topic has after rejected publishes, at any number of gateways. No I/O.
//!
//! A record is a client's publish, or a gateway's *correction*: a copy of an earlier value, or a tombstone. Each
//! rejection is announced by a correction, because another gateway may be about to restore the rejected value.
//!
//! Invariants:
//! - readers ignore a correction whose writer had not read the newest publish, so none hides an accepted one;
//! - a writer reads its correction back, and writes another if what came in between has outdated it. So when all
//!   have finished, the last record, which compaction keeps, has the newest value that was not rejected.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;

/// The property of a record with its [`RetainedCorrection`], as JSON.
pub(crate) const CORRECTION_PROPERTY: &str = "mqtt.correction";

/// Where the value of a publish can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetainedValueLocation {
    /// The offset of the publish.
    origin: u64,
    /// The offset at which the value is stored: that of the publish or of a copy.
    pub(crate) offset: u64,
}

/// All publishes after `fallback` are rejected, up to the offset `last`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RejectedPublishRange {
    fallback: Option<RetainedValueLocation>,
    last: u64,
}

impl RejectedPublishRange {
    fn contains(&self, source: RetainedValueLocation) -> bool {
        source.origin <= self.last && self.fallback.is_none_or(|it| it.origin < source.origin)
    }
}

/// A gateway's record that restores an earlier retained value, or deletes the value.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RetainedCorrection {
    /// The offset of the newest publish that its writer had read.
    head: u64,
    /// The value that the correction restores. `None`: it is a tombstone.
    pub(crate) source: Option<RetainedValueLocation>,
    /// When the restored value was first stored, in ms since 1970, so that the same topic deletion
    /// removes the copy too.
    pub(crate) stored_ms: u64,
    rejected: Vec<RejectedPublishRange>,
}

/// A record of an MQTT topic, without its message.
#[derive(Debug, Clone)]
pub(crate) struct RetainedRevision {
    pub(crate) offset: u64,
    pub(crate) correction: Option<Arc<RetainedCorrection>>,
}

impl RetainedRevision {
    pub(crate) fn replaces(&self, old: &RetainedRevision) -> bool {
        self.correction.is_none() || self.newest_publish_offset() >= old.newest_publish_offset()
    }

    /// A correction that deletes this value, and no newer one.
    pub(crate) fn tombstone_correction(&self) -> RetainedCorrection {
        RetainedCorrection { head: self.newest_publish_offset(), ..RetainedCorrection::default() }
    }

    fn newest_publish_offset(&self) -> u64 {
        self.correction.as_ref().map_or(self.offset, |correction| correction.head)
    }

    fn value_location(&self) -> Option<RetainedValueLocation> {
        let origin = match &self.correction {
            Some(correction) => correction.source?.origin,
            None => self.offset,
        };
        Some(RetainedValueLocation { origin, offset: self.offset })
    }
}

/// The records of an MQTT topic since the oldest write of this gateway that is in flight.
#[derive(Default)]
pub(crate) struct RetainedWriteHistory {
    /// Each record with the value before it.
    records: VecDeque<(RetainedRevision, Option<RetainedValueLocation>)>,
    /// The last record that was not ignored.
    current: Option<RetainedRevision>,
    read_count: usize,
    /// The `read_count` at which each write began, in order.
    writer_start_counts: VecDeque<usize>,
}

impl RetainedWriteHistory {
    /// Adds a writer. Returns the argument for `remove_writer`.
    pub(crate) fn add_writer(&mut self) -> usize {
        self.writer_start_counts.push_back(self.read_count);
        self.read_count
    }

    /// Removes a writer. Returns whether it was the last.
    pub(crate) fn remove_writer(&mut self, start_count: usize) -> bool {
        self.writer_start_counts
            .remove(self.writer_start_counts.partition_point(|other| *other < start_count));
        let needed = self.writer_start_counts.front().map_or(0, |oldest| self.read_count - oldest);
        self.records.drain(..self.records.len().saturating_sub(needed));
        self.writer_start_counts.is_empty()
    }

    /// Applies the next record. `old`: what the table has so far.
    pub(crate) fn apply_record(&mut self, old: Option<&RetainedRevision>, new: &RetainedRevision) {
        if self.current.take_if(|current| current.offset >= new.offset).is_some() {
            // The compacted topic was replaced.
            self.records.clear();
        }
        let old = self.current.take().or_else(|| old.cloned());
        self.records
            .push_back((new.clone(), old.as_ref().and_then(RetainedRevision::value_location)));
        self.read_count += 1;
        self.current = old.filter(|old| !new.replaces(old)).or_else(|| Some(new.clone()));
    }

    /// The correction for the rejected publish at this offset.
    pub(crate) fn correction_for_rejected(&self, offset: u64) -> Option<RetainedCorrection> {
        let (_, before) = self.records.iter().find(|(record, _)| record.offset == offset)?;
        self.correction(vec![RejectedPublishRange {
            fallback: self.newest_unrejected_value(*before, &[]),
            last: offset,
        }])
    }

    /// What remains to be written after the correction at this offset, which has been read back.
    pub(crate) fn follow_up_correction(&self, offset: u64) -> Option<RetainedCorrection> {
        let index = self.records.iter().position(|(record, _)| record.offset == offset)?;
        let written = self.records[index].0.correction.as_ref()?;
        let mut rejected = written.rejected.clone();
        // A write that began only then knows no earlier rejection. It may fall back to the value of that
        // moment, or to one that the correction names.
        let value = match self.records.get(index + 1) {
            Some((_, before)) => *before,
            None => self.current.as_ref()?.value_location(),
        };
        if let Some(source) = value.filter(|_| self.newest_unrejected_value(value, &[]) != value) {
            rejected.push(RejectedPublishRange { fallback: Some(source), last: source.origin });
        }
        for range in &mut rejected {
            range.fallback = self.newest_unrejected_value(range.fallback, &[]);
        }
        let next = self.correction(rejected)?;
        let (last, _) = self.records.back()?;
        let is_done = next.rejected == written.rejected
            && next.head == last.newest_publish_offset()
            && next.source == last.value_location();
        (!is_done).then_some(next)
    }

    fn correction(&self, rejected: Vec<RejectedPublishRange>) -> Option<RetainedCorrection> {
        let current = self.current.as_ref()?;
        let source = self.newest_unrejected_value(current.value_location(), &rejected);
        Some(RetainedCorrection {
            head: current.newest_publish_offset(),
            source,
            stored_ms: 0,
            rejected,
        })
    }

    /// The newest value up to `source` that neither a record nor `also_rejected` rejects.
    fn newest_unrejected_value(
        &self,
        source: Option<RetainedValueLocation>,
        also_rejected: &[RejectedPublishRange],
    ) -> Option<RetainedValueLocation> {
        let corrections =
            self.records.iter().rev().filter_map(|(record, _)| record.correction.as_ref());
        let ranges = corrections.flat_map(|correction| &correction.rejected).chain(also_rejected);
        let mut source = source?;
        while let Some(range) = ranges.clone().find(|range| range.contains(source)) {
            source = range.fallback?;
        }
        Some(source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_test_support::random::SmallRng;

    /// A gateway, which reads the log at its own pace.
    #[derive(Default)]
    struct ModelGateway {
        next: usize,
        table: Option<RetainedRevision>,
        history: Option<RetainedWriteHistory>,
    }

    impl ModelGateway {
        fn read(&mut self, log: &[RetainedRevision]) {
            for record in log.iter().skip(self.next) {
                self.history.iter_mut().for_each(|it| it.apply_record(self.table.as_ref(), record));
                if self.table.as_ref().is_none_or(|old| record.replaces(old)) {
                    self.table = Some(record.clone());
                }
                self.next += 1;
            }
        }
    }

    /// The next step of a publish.
    enum WriteStep {
        Join,
        Append(Option<RetainedCorrection>),
        ReadBack(usize),
    }

    fn origin(record: Option<&RetainedRevision>) -> Option<u64> {
        Some(record?.value_location()?.origin)
    }

    fn interleave(seed: u64) {
        let mut random = SmallRng::xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut gateways: [ModelGateway; 4] = Default::default();
        let mut reader = ModelGateway::default();
        let mut log = Vec::new();
        let mut accepted = None;
        let mut writers = Vec::from_iter((0..8).map(|_| (random.below(4), 0, WriteStep::Join)));
        let in_flight = 2 + random.below(4);
        while !writers.is_empty() {
            gateways[random.below(4)].read(&log);
            let index = random.below(writers.len().min(in_flight));
            let (gateway, joined, step) = &mut writers[index];
            let gateway = &mut gateways[*gateway];
            match step {
                WriteStep::Join => {
                    *joined = gateway.history.get_or_insert_default().add_writer();
                    *step = WriteStep::Append(None);
                }
                WriteStep::Append(correction) => {
                    let correction = correction.take().map(Arc::new);
                    *step = WriteStep::ReadBack(log.len());
                    log.push(RetainedRevision { offset: log.len() as u64, correction });
                }
                WriteStep::ReadBack(at) => {
                    gateway.read(&log[..=*at]);
                    let history = gateway.history.as_ref().unwrap();
                    let next = match &log[*at].correction {
                        Some(_) => history.follow_up_correction(*at as u64),
                        None if random.below(5) > 0 => history.correction_for_rejected(*at as u64),
                        None => {
                            accepted = accepted.max(Some(*at as u64));
                            None
                        }
                    };
                    if next.is_some() {
                        *step = WriteStep::Append(next);
                    } else {
                        gateway.history.take_if(|history| history.remove_writer(*joined));
                        writers.remove(index);
                    }
                }
            }
            reader.read(&log);
            assert!(
                origin(reader.table.as_ref()) >= accepted && log.len() < 100,
                "seed {seed}: {log:?}"
            );
        }
        assert_eq!(
            [reader.table.as_ref(), log.last()].map(origin),
            [accepted; 2],
            "seed {seed}: {log:?}"
        );
    }

    #[test]
    fn the_newest_accepted_value_stays_in_any_order_of_writes() {
        (1..=3_000).for_each(interleave);
    }
}
